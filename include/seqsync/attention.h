/*
 * Blockwise attention on the CPU: forward and backward over a list of tiles, with running
 * log-sum-exp, never an S x S matrix. A library of its own, libseqsync-attention, so that
 * libseqsync brings no OpenBLAS with it.
 *
 * Two ways to use it. seqsync_attention_forward() and _backward() compute this rank's part of one
 * attention layer of a step, and wait for keys and gradients of other ranks themselves. The calls
 * on tiles know no session: for other orders, for work between the waits, and for use without a
 * daemon.
 *
 * Shapes. Q, O, dO, dQ: row r at q + r * q_stride, then [heads][head_dim]. K, V, dK, dV: row r at k
 * + r * kv_stride, then [heads_kv][head_dim]. f32, strides in elements. Query head h reads K/V head
 * h * heads_kv / heads  (heads need not be a multiple of heads_kv). lse: [rows][heads], natural
 * logarithm of the softmax denominator, -INFINITY for a row that saw no key, or only keys with
 * logit -INFINITY (its output is 0 and its gradients are 0; but where a seen Q or K is infinite
 * itself, and not only their product, gradients may be NaN, as 0 times infinity is).
 *
 * Formulas: Milakov & Gimelshein, "Online normalizer calculation for softmax", section 3;
 * FlashAttention-2 (Dao 2023), section 3.1 (forward, backward); the merge of two blocks is m =
 * max(a, b), lse = m + log1p(exp(min - m)).
 *
 * Order. Tiles are added in the order of the calls, blocks inside a tile in a fixed order: the same
 * calls give the same bits on one machine. Accumulation is f32 or wider. What a mask hides is never
 * read into a result: NaN there stays there.
 *
 * Options. With the global indices q and k of a pair and its query head h, the logit is
 * x = scale * Q K^T, then softcap * tanh(x / softcap), then x - alibi_slopes[h] * |q - k|.
 *
 * Dropout follows the softmax, so lse does not depend on it. Kept weights are divided by
 * 1 - dropout; dropout 1 gives zeros. The mask depends on seed, h, q and k alone. In unsigned
 * arithmetic, with 64 bits in mix() (SplitMix64) and 32 bits in x:
 *
 *     mix(s, i): z = s + (i + 1) * 0x9e3779b97f4a7c15
 *                z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9
 *                z = (z ^ (z >> 27)) * 0x94d049bb133111eb
 *                return z ^ (z >> 31)
 *     a, b = low and high 32 bits of mix(mix(seed, h), q)
 *     x = a + k * 0x9e3779b9
 *     x = (x ^ (x >> 16)) * 0x85ebca6b + b
 *     x = (x ^ (x >> 13)) * 0xc2b2ae35
 *     the pair is kept if (x >> 8) >= floor(dropout * 2^24), dropout being the f32 value
 *
 * bf16 and f16. Blocks are converted to f32 as they are read. Only the "avx512bf16" kernels (see
 * seqsync_attention_kernels()) multiply in bf16: they round the softmax weights and their gradients
 * to bf16 first, and treat subnormal numbers as 0.
 *
 * Threads. Calls on different states may run on different threads; one state belongs to one thread
 * at a time. A tile is computed by up to shape.threads threads, the caller included, with the same
 * bits for any count. The forward pass is divided by heads and blocks of up to 192 queries, the
 * backward pass by heads and blocks of up to 256 keys; a small tile stays on the calling thread.
 * The other threads belong to one pool for the process. They start when first needed, sleep
 * between tiles, use the caller's floating-point mode, and are started again after fork().
 * OpenBLAS must run with one thread per caller: seqsync_attention_init() asks for that.
 */
#ifndef SEQSYNC_ATTENTION_H
#define SEQSYNC_ATTENTION_H

#include <seqsync/status.h>
#include <seqsync/types.h>

#ifdef __cplusplus
extern "C" {
#endif

struct seqsync_step; /* <seqsync/plan.h> */
/*
 * Scratch blocks and the shape; its size does not depend on the number of tokens. No call leaves
 * anything in it that a later call reads.
 */
struct seqsync_attention;

struct seqsync_attention_shape {
    size_t size;               /* sizeof(struct seqsync_attention_shape) */
    int32_t heads;             /* >= 1 */
    int32_t heads_kv;          /* 1 .. heads */
    int32_t head_dim;          /* 1 .. 1024 */
    float scale;               /* of Q K^T; 0 means 1 / sqrt(head_dim) */
    int32_t value_dim;         /* of a head of V and O, 1 .. 1024; 0 means head_dim */
    uint32_t dtype;            /* of Q, K, V, O and dO: SEQSYNC_F32 (or 0), _BF16 or _F16 */
    int32_t threads;           /* 1 .. 1024; 0 means OMP_NUM_THREADS, or 1 if that is not set */
    float softcap;             /* 1e-10 .. 1e10, see Options above; 0: none */
    const float *alibi_slopes; /* [heads], copied: adds -slope * |q - k| after the cap; or NULL */
};

/*
 * The tensors of one attention call. Q, O and dO have the dtype of the shape; strides are in
 * elements, and 0 means dense rows. Gradients are f32. The backward pass needs the dropout and the
 * sinks of the forward pass.
 */
struct seqsync_attention_call {
    size_t size;      /* sizeof(struct seqsync_attention_call) */
    const void *q;    /* [rows][heads][head_dim] */
    void *o;          /* [rows][heads][value_dim]; the backward pass reads it */
    float *lse;       /* [rows][heads]; likewise */
    int64_t q_stride; /* of q and dq */
    int64_t o_stride; /* of o and d_o */
    const void *d_o;  /* backward only, as are the next four */
    float *dq;
    float *dk;           /* [K/V rows of this rank][heads_kv][head_dim], dense */
    float *dv;           /* [K/V rows of this rank][heads_kv][value_dim], dense */
    float *d_sinks;      /* [heads], summed over this rank's rows; or NULL */
    const float *sinks;  /* [heads]: one more logit in each softmax, without a value; or NULL */
    uint64_t seed;       /* of the dropout mask, equal on all ranks */
    float dropout;       /* 0 .. 1: the probability that an attention weight is dropped */
    uint32_t accumulate; /* 1: the backward pass adds to dk and dv; 0: it overwrites them */
};

/* Both passes of a layer (layer.h) with every option. Otherwise as seqsync_attention_forward() and
 * seqsync_attention_backward(). */
int seqsync_attention_forward_call(struct seqsync_attention *attention, struct seqsync_step *step,
                                   uint32_t layer, const struct seqsync_attention_call *call);
int seqsync_attention_backward_call(struct seqsync_attention *attention, struct seqsync_step *step,
                                    uint32_t layer, const struct seqsync_attention_call *call);

/* Why the calling thread's last failed call of this library failed. Never NULL. */
const char *seqsync_attention_error(void);

/*
 * The tensors of one tile, for every dtype and option. Rows are found as in
 * seqsync_attention_forward_tile() and seqsync_attention_backward_tile(). Everything that tiles add
 * to is f32. Strides are in elements, and 0 means dense rows.
 */
struct seqsync_attention_operands {
    size_t size; /* sizeof(struct seqsync_attention_operands) */
    const void *q;
    const void *k;
    const void *v;
    const void *d_o; /* backward */
    float *o;        /* forward */
    float *lse;
    const float *delta; /* backward, as are the next three */
    float *dq;
    float *dk;
    float *dv;
    int64_t q_stride; /* of q and dq */
    int64_t k_stride; /* of k and dk */
    int64_t v_stride; /* of v and dv */
    int64_t o_stride; /* of o and d_o */
    uint64_t seed;
    float dropout;
    /* 0: the tensors have all heads. h + 1: they have one head each, which is query head h for
     * dropout and ALiBi; lse and delta then have one element a row. */
    int32_t single_head;
};

/*
 * seqsync_attention_forward_tile() and seqsync_attention_backward_tile() for every dtype and
 * option, with the same errors. SEQSYNC_ERR_INVALID also: dropout outside 0 .. 1, single_head
 * outside 0 .. heads. Both passes need the same seed and dropout.
 */
int seqsync_attention_forward_operands(struct seqsync_attention *attention,
                                       const struct seqsync_tile *tile,
                                       const struct seqsync_attention_operands *operands);
int seqsync_attention_backward_operands(struct seqsync_attention *attention,
                                        const struct seqsync_tile *tile,
                                        const struct seqsync_attention_operands *operands);

/* Makes scratch for @shape. The caller frees it. SEQSYNC_ERR_INVALID, SEQSYNC_ERR_NO_MEMORY. */
int seqsync_attention_new(const struct seqsync_attention_shape *shape,
                          struct seqsync_attention **ret);

/* Accepts NULL; returns NULL. */
struct seqsync_attention *seqsync_attention_free(struct seqsync_attention *attention);

/*
 * Forward of one attention layer: o and lse of all rows of this rank (seqsync_step_rows() of
 * SEQSYNC_SPACE_TOKENS), over all tiles of @exchange. The own K and V must be published: other
 * ranks' are waited for here, after the own tiles have been computed, in plan order. The order is
 * fixed. Borrows everything during the call; pointers may be NULL where this rank has no rows.
 * May be called several times for one published exchange, also with different @q.
 *
 * SEQSYNC_ERR_INVALID: the exchange is not registered, a NULL pointer. SEQSYNC_ERR_LAYOUT: it was
 * registered with another heads_kv x head_dim than @attention has, a stride that a tile could not
 * have. Else as seqsync_kv_wait(). On failure
 * o and lse are undefined. The step's session is used: same thread.
 *
 * If the layer goes by heads (seqsync_step_by_heads()), this call and the next are collective: all
 * ranks make them in the same order. Errors are then NO_MEMORY and those of seqsync_heads_gather().
 * If queries travel in this step, they are collective among the ranks that lend or compute them,
 * with the errors of seqsync_loan_begin(), too. If keys of other nodes come a few ranks at a time
 * (seqsync_step_berths()), all ranks make these calls for their layers in the same order.
 */
int seqsync_attention_forward(struct seqsync_attention *attention, struct seqsync_step *step,
                              uint32_t exchange, const float *q, int64_t q_stride, float *o,
                              float *lse);

/*
 * Backward of the layer, from o and lse of the forward and d_o: writes dq of this rank's rows, and
 * dk and dv of the rows that this rank holds in the exchange's space, contiguous like
 * seqsync_kv_buffer(), summed over the queries of all ranks. (Replicated context: over this rank's
 * queries, as every rank has its own copy.) What other ranks wait for is computed and handed in
 * first. Call it once per exchange and step, also with no rows: others wait for it. Nothing has to
 * be cleared before; o, d_o and dq have stride @q_stride.
 *
 * Under every split the result depends only on the arguments and the published K and V. @o and @lse
 * may have been changed since the forward pass, for an attention sink say, and @attention may be
 * another one of the same shape. With head parallelism Q, K and V are therefore exchanged again,
 * and with query passing Q.
 *
 * Errors as forward, and as seqsync_return_buffer(), _publish() and _wait(); NO_MEMORY. On failure
 * dq, dk and dv are undefined.
 */
int seqsync_attention_backward(struct seqsync_attention *attention, struct seqsync_step *step,
                               uint32_t exchange, const float *q, const float *o, const float *d_o,
                               int64_t q_stride, const float *lse, float *dq, float *dk, float *dv);

/* Clears o (f32, rows x heads x value_dim, stride @q_stride) to 0 and lse to -INFINITY: the state
 * before any tile. */
void seqsync_attention_forward_begin(struct seqsync_attention *attention, int64_t rows, float *o,
                                     int64_t q_stride, float *lse);

/*
 * Adds one tile: rows q_row .. q_row + q_count of Q against rows 0 .. k_count of @k and @v, which
 * point at the tile's first key. After each call o is normalised and lse complete for all tiles so
 * far. Before the first tile, seqsync_attention_forward_begin() is required: an lse that is merely
 * cleared to 0 counts as a key with logit 0, which every row then sees. Borrows everything during
 * the call.
 *
 * Applies softcap, alibi_slopes and value_dim of the shape; a stride must fit the wider of its two
 * tensors.
 *
 * With nothing changed: SEQSYNC_ERR_INVALID: a shape whose dtype is not f32, counts below 1 or
 * above 2^31 - 1, a negative first index or row, a NULL pointer; SEQSYNC_ERR_LAYOUT: a stride
 * shorter than a row or above 2^31 - 1.
 */
int seqsync_attention_forward_tile(struct seqsync_attention *attention,
                                   const struct seqsync_tile *tile, const float *q,
                                   int64_t q_stride, const float *k, const float *v,
                                   int64_t kv_stride, float *o, float *lse);

/*
 * delta[row][head] = sum_d o * do, needed by every backward tile of those rows (FlashAttention-2,
 * algorithm 2, line 4). o and d_o are f32, rows x heads x value_dim.
 */
void seqsync_attention_backward_begin(struct seqsync_attention *attention, int64_t rows,
                                      const float *o, const float *d_o, int64_t q_stride,
                                      float *delta);

/*
 * Adds one tile's share to dq (rows q_row ..), and to dk and dv, which point at the gradients of
 * the tile's first key. lse is that of the whole forward, over all tiles of the row; delta is what
 * seqsync_attention_backward_begin() gave. Accumulates: clear dq, dk, dv to 0 before the first
 * tile. Errors as forward_tile.
 */
int seqsync_attention_backward_tile(struct seqsync_attention *attention,
                                    const struct seqsync_tile *tile, const float *q,
                                    int64_t q_stride, const float *k, const float *v,
                                    int64_t kv_stride, const float *d_o, const float *lse,
                                    const float *delta, float *dq, float *dk, float *dv,
                                    int64_t dkv_stride);

/*
 * Temporal attention: each row of @chunks, which are those of seqsync_places_chunks() (places.h),
 * sees the rows of its place in all frames of its sequence. Writes o and lse, [rows][heads], whose
 * order is that of places, for the backward pass alone. Borrows everything during the call. Errors
 * as forward_tile; LAYOUT also: rows of a frame's own places have 2^31 elements or more together;
 * INVALID also: a shape with alibi_slopes.
 */
int seqsync_attention_forward_places(struct seqsync_attention *attention,
                                     const struct seqsync_chunk *chunks, uint32_t chunk_count,
                                     const float *q, int64_t q_stride, const float *k,
                                     const float *v, int64_t kv_stride, float *o, float *lse);

/* Its backward pass: adds to dq, which has stride @q_stride like o and d_o, and to dk and dv, which
 * have that of k. Errors as forward, and NO_MEMORY. */
int seqsync_attention_backward_places(struct seqsync_attention *attention,
                                      const struct seqsync_chunk *chunks, uint32_t chunk_count,
                                      const float *q, const float *o, const float *d_o,
                                      int64_t q_stride, const float *k, const float *v,
                                      int64_t kv_stride, const float *lse, float *dq, float *dk,
                                      float *dv);

/* Sets OpenBLAS to one thread in this process. Call it before the first tile, from one thread. */
void seqsync_attention_init(void);

/*
 * Name of the kernels chosen at run time, and OpenBLAS's core, e.g. "avx2, OpenBLAS Zen". Static.
 * The kernels are the widest of "avx512", "avx2" and "portable" that the processor runs, or the one
 * of these that the environment variable SEQSYNC_KERNELS names, if it runs here. Decided at the
 * first use in the process. Only "portable" calls OpenBLAS.
 *
 * "avx512bf16" is "avx512" with bf16 tensors multiplied by AVX512-BF16 instructions. It is the
 * default on AMD processors that have them; on others SEQSYNC_KERNELS must name it. If it fails a
 * comparison with "avx512" at the first use, a line on stderr says so and "avx512" is used.
 */
const char *seqsync_attention_kernels(void);

#ifdef __cplusplus
}
#endif
#endif
