/*
 * Change of places between tokens and heads: a rank that has its own tokens of all heads gets the
 * tokens that it needs of its own heads, and back. Attention can then be computed head by head
 * without any other rank's keys. seqsync_attention_forward() and _backward() do this by themselves
 * where it pays (exchange.h: enum seqsync_split); these calls are for attention kernels of one's
 * own.
 *
 * Heads are dealt in equal shares, whatever their number: of H query heads laid end to end, rank r
 * of P has [r H / P, (r + 1) H / P). Of a head that falls to several ranks each has consecutive
 * queries, so many that the mask's area is as even as whole queries can make it; and the keys that
 * these see, in the K/V head that the query head reads: query head h reads K/V head
 * h * heads_kv / heads. Neither number need be a multiple of anything. Where ranks of one node lie
 * side by side, a node of N so has about H/N heads, which its ranks share.
 *
 * What a rank has is a list of runs: consecutive tokens of one head. Shapes, f32. Own tokens:
 * [seqsync_step_rows(TOKENS)], a stride apart, each [heads or heads_kv][head_dim]. Runs:
 * [rows of all runs][head_dim], one run after another.
 *
 * Between nodes a key travels once to each node that needs it, whatever the number of ranks that
 * read it there, and its gradient comes back as one sum; these sums are added in the order of
 * ranks, first in each node, then over the nodes.
 *
 * All calls but the first are collective, over all ranks, in the same order with the same heads on
 * each: all-to-alls (collective.h), with its errors and limits. INVALID also: a shape that cannot
 * be.
 */
#ifndef SEQSYNC_HEADS_H
#define SEQSYNC_HEADS_H

#include <seqsync/collective.h>
#include <seqsync/plan.h>

#ifdef __cplusplus
extern "C" {
#endif

struct seqsync_heads {
    int32_t heads;    /* >= 1 */
    int32_t heads_kv; /* 1 .. heads */
};

/* Tokens [first, first + count), by global index, of one head. */
struct seqsync_head_run {
    int64_t first;
    int64_t count; /* >= 1 */
    int64_t row;   /* of the first token, in the rows of all runs */
    int32_t head;
    uint32_t reserved; /* 0 */
};

/* What changes places. */
struct seqsync_head_rows {
    float *rows;      /* of own tokens */
    float *runs;      /* of own heads */
    int64_t stride;   /* of @rows, in elements */
    int32_t head_dim; /* >= 1 */
    uint32_t kv;      /* 1: K/V heads, 0: query heads */
};

/* This rank's own runs, of query heads, or of K/V heads if @kv is 1. The step's memory, valid until
 * it ends. Collective the first time in a step. INVALID, NO_MEMORY. */
int seqsync_heads_own(struct seqsync_step *step, const struct seqsync_heads *heads, uint32_t kv,
                      const struct seqsync_head_run **ret_runs, uint32_t *ret_count);

/* From rows to runs, all @count tensors at once. */
int seqsync_heads_gather(struct seqsync_step *step, const struct seqsync_heads *heads,
                         const struct seqsync_head_rows *tensors, uint32_t count);

/* The way back. What several ranks have of one K/V head is summed. */
int seqsync_heads_scatter(struct seqsync_step *step, const struct seqsync_heads *heads,
                          const struct seqsync_head_rows *tensors, uint32_t count);

/* Like struct seqsync_head_rows, with an element type. Elements are sent as they are. */
struct seqsync_head_tensor {
    void *rows;
    void *runs;
    int64_t stride;
    int32_t head_dim;
    uint32_t kv;
    uint32_t dtype;      /* SEQSYNC_F32, _BF16 or _F16. Scattering K/V heads sums them: f32 only */
    uint32_t accumulate; /* 1: scattering K/V heads adds to @rows; 0: it overwrites them */
};

/* seqsync_heads_gather() and _scatter() for such tensors, whose types may differ. */
int seqsync_heads_gather_tensors(struct seqsync_step *step, const struct seqsync_heads *heads,
                                 const struct seqsync_head_tensor *tensors, uint32_t count);
int seqsync_heads_scatter_tensors(struct seqsync_step *step, const struct seqsync_heads *heads,
                                  const struct seqsync_head_tensor *tensors, uint32_t count);

#ifdef __cplusplus
}
#endif
#endif
