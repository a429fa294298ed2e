/*
 * What forward and backward share: the scratch of a struct seqsync_attention, the copying of one
 * head's rows into it, and matrix products of a block that keep hidden values out.
 *
 * A block is at most BLOCK_Q queries times BLOCK_K keys of one head. Rows of Q, K, V and dO are
 * copied into contiguous scratch first: read at the stride of all heads, often a power of
 * two, they would fall into few cache sets.
 */
#ifndef SEQSYNC_ATTENTION_BLOCK_H
#define SEQSYNC_ATTENTION_BLOCK_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "client/attention/api.h"

#include "client/attention/band.h"
#include "client/attention/kernels.h"

/* Scores and their gradients, 204 KiB each, fit an L2 cache of 512 KiB. */
#define BLOCK_Q 192
#define BLOCK_K 256
#define BLOCK_STRIDE (BLOCK_K + 16) /* of a row of BLOCK_K columns; not a power of two */
#define BLOCK_GROUP 8 /* forward: most blocks of queries that share one copy of a block of keys */
#define HEAD_DIM_MAX 1024

struct seqsync_attention {
    int32_t heads;
    int32_t heads_kv;
    int32_t head_dim;
    int32_t value_dim;   /* never 0 */
    uint32_t dtype;      /* never 0 */
    int32_t threads;     /* never 0 */
    float scale;         /* of Q K^T */
    float scale_log2;    /* scale * log2(e): logits are kept to the base 2 */
    float softcap;       /* 0: none */
    float *alibi_slopes; /* [heads], or NULL */
    const struct kernels *kernels;

    /* The scratch of the calling thread. The threads of the pool have their own. */
    void *memory;
    size_t memory_bytes;

    /* Of seqsync_attention_backward(): rows x heads, grown to the most rows seen. */
    float *delta;
    size_t delta_count;
};

static inline int32_t attention_widest(const struct seqsync_attention *attention)
{
    return attention->head_dim > attention->value_dim ? attention->head_dim : attention->value_dim;
}

/*
 * The working memory of one thread; each array is aligned to 64 bytes. Copies of Q, K, V and dO are
 * f32, unless @bf16 is set: then each float holds a pair of bf16 values (struct bf16_kernels).
 */
struct scratch {
    const struct kernels *kernels;
    const struct bf16_kernels *bf16;
    uint32_t dtype;
    float *scores;   /* BLOCK_Q x BLOCK_K */
    float *d_scores; /* BLOCK_Q x BLOCK_K */
    float *q;        /* BLOCK_GROUP * BLOCK_Q x head_dim */
    float *out;      /* BLOCK_GROUP * BLOCK_Q x value_dim: forward, not yet normalised */
    float *d_o;      /* BLOCK_Q x value_dim */
    float *k;        /* BLOCK_K x head_dim */
    float *v;        /* BLOCK_K x value_dim */
    float *k_t;      /* head_dim x BLOCK_K */
    float *v_t;      /* value_dim x BLOCK_K */
    float *d_k;      /* BLOCK_K x head_dim */
    float *d_v;      /* BLOCK_K x value_dim */
    float *pairs;    /* for bf16_kernels.multiply_weights() */
    float *row_max;  /* BLOCK_GROUP * BLOCK_Q; backward: the shift */
    float *row_sum;  /* BLOCK_GROUP * BLOCK_Q; backward: delta */
    int32_t *first;  /* BLOCK_Q: columns seen by each row */
    int32_t *last;   /* BLOCK_Q */
};

/* Divides @memory among the arrays of @ret. Returns the bytes needed; @memory may be NULL. */
size_t scratch_init(struct scratch *ret, const struct seqsync_attention *attention, void *memory);

/* The floats that a copied row of @width elements takes. */
static inline int64_t scratch_pitch(const struct scratch *scratch, int32_t width)
{
    return scratch->bf16 ? (width + 1) / 2 : width;
}

/* The rows of one head of a tensor, in the dtype of the shape. */
struct head_rows {
    const char *data;
    int64_t stride_bytes;
    int32_t width;
};

/* A block of the tile being worked on, already trimmed to rows and columns that see something. */
struct block {
    struct band_rect rect;
    int32_t rows;
    int32_t columns;
    bool cut; /* holds hidden pairs */
};

/*
 * Makes @ret the block at @rect of the tile and fills first and last. False if nothing in it is
 * seen.
 */
bool block_init(struct block *ret, const struct scratch *scratch, const struct band *band,
                const struct band_rect *rect);

/* The block's scores, at scratch->scores, as the kernels take them. */
struct score_block block_view(const struct scratch *scratch, const struct block *block);

/* Copies rows begin .. end of @rows into @to, contiguously. */
void block_pack(const struct scratch *scratch, float *to, const struct head_rows *rows,
                int64_t begin, int64_t end);

/* The same, and also into the columns of @transposed, whose rows have BLOCK_STRIDE. */
void block_pack_transposed(const struct scratch *scratch, float *to, float *transposed,
                           const struct head_rows *rows, int64_t begin, int64_t end);

/* The size of equal pieces, at most @most long, into which @count is cut; a multiple of 16 unless
 * one is enough. */
int64_t block_size(int64_t count, int32_t most);

/*
 * scores = alpha * a b; a: rows x @width, from block_pack(); b: from block_pack_transposed(). Of
 * the hidden pairs some are computed, others left as they are.
 */
void block_scores(const struct scratch *scratch, const struct block *block, float alpha,
                  const float *a, const float *b, int32_t width, float *scores);

/*
 * to += alpha * weights from. weights: rows x columns of the block, 0 where hidden; from: columns x
 * @width, from block_pack(); to: rows x @width, row r at to + r * to_stride. A hidden pair
 * contributes nothing even where @from is NaN or infinite.
 */
void block_add(const struct scratch *scratch, const struct block *block, float alpha,
               const float *weights, const float *from, int32_t width, float *to,
               int64_t to_stride);

/* to += alpha * weights^T from; from: rows x @width, to: columns x @width, contiguous. Otherwise
 * the same. */
void block_add_transposed(const struct scratch *scratch, const struct block *block, float alpha,
                          const float *weights, const float *from, int32_t width, float *to);

/*
 * Merges into o (value_dim elements) and lse of one row and head what the same query found among
 * other keys: @other, divided by @other_sum, with the log-sum-exp @other_lse, which is not
 * -INFINITY.
 */
void forward_merge(const struct seqsync_attention *attention, float *o, float *lse,
                   const float *other, double other_lse, double other_sum);

#endif
