/*
 * Matrix products and the passes over a block of scores. One source, kernels_body.h, compiled
 * for several vector widths; kernels_get() picks the widest that the processor runs. Free functions
 * on plain arrays, no allocation.
 *
 * A block is rows x columns of f32, row r at scores + r * stride. Row r sees columns first[r] ..
 * last[r] (exclusive); the values outside are hidden: they are overwritten by 0 and never read.
 */
#ifndef SEQSYNC_ATTENTION_KERNELS_H
#define SEQSYNC_ATTENTION_KERNELS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct score_block {
    float *scores; /* base-2 logits in, weights out */
    int64_t stride;
    int32_t rows;
    int32_t columns;
    const int32_t *first;
    const int32_t *last;
};

/* Soft-capping, ALiBi and dropout of a block. */
struct score_options {
    uint64_t query; /* global indices of row 0 and column 0 */
    uint64_t key;
    float cap;          /* to the base 2, like the logits; 0: none */
    float slope;        /* likewise */
    int32_t drop_below; /* a pair is dropped if its 24 random bits are less */
    uint64_t head_seed; /* dropout_mix(seed, head) */
};

/* mix() of the dropout mask in <seqsync/attention.h>: output @index of SplitMix64 from @seed. */
static inline uint64_t dropout_mix(uint64_t seed, uint64_t index)
{
    uint64_t z = seed + (index + 1) * UINT64_C(0x9e3779b97f4a7c15);

    z = (z ^ (z >> 30)) * UINT64_C(0xbf58476d1ce4e5b9);
    z = (z ^ (z >> 27)) * UINT64_C(0x94d049bb133111eb);
    return z ^ (z >> 31);
}

/* C = alpha A B, or C += alpha A B. Rows of B and C are contiguous; one stride of A is 1. */
struct product {
    int64_t rows;    /* of A and C */
    int64_t columns; /* of B and C */
    int64_t depth;   /* columns of A and rows of B, at least 1 */
    float alpha;
    bool add;
    const float *a;
    int64_t a_row_stride;
    int64_t a_column_stride;
    const float *b;
    int64_t b_stride;
    float *c;
    int64_t c_stride;
};

/*
 * Products on a processor's bf16 dot-product instruction, which multiplies pairs of bf16 values and
 * adds both products to an f32 sum. A pair travels as the bits of one float, first value in the low
 * half. Strides count floats.
 */
struct bf16_kernels {
    /* A and B hold pairs along the depth, and the depth counts pairs. */
    void (*multiply)(const struct product *product);

    /*
     * A is f32 and is rounded to bf16. A row of B is plain bf16, that is, pairs along the columns.
     * @scratch has bf16_scratch_floats().
     */
    void (*multiply_weights)(const struct product *product, float *scratch);
};

/* For products whose rows and depth are at most @side, a multiple of 32. */
static inline size_t bf16_scratch_floats(int32_t side, int32_t columns)
{
    return (size_t)side * (size_t)(side / 2 + 16) + (size_t)(side / 2) * (size_t)(columns + 32);
}

struct kernels {
    const char *name;
    const struct bf16_kernels *bf16; /* NULL: bf16 operands are converted to f32 */

    void (*multiply)(const struct product *product);

    /*
     * Online softmax of one more block (Milakov & Gimelshein, section 3): raises row_max to the
     * block's maximum, rescales row_sum and the row of out (rows x width, contiguous) by what the
     * rise demands, turns logits x into 2^(x - row_max) and adds their sum to row_sum. A row
     * without any weight so far has row_max -INFINITY. NaN logits make row_sum NaN.
     */
    void (*softmax)(const struct score_block *block, float *row_max, float *row_sum, float *out,
                    int64_t width);

    /*
     * scores: logits x in, p = 2^(x - shift[r]) out. d_scores, laid out alike: dP in, p * (dP -
     * delta[r]) out. A shift of +INFINITY makes p 0.
     */
    void (*softmax_gradient)(const struct score_block *block, float *d_scores, const float *shift,
                             const float *delta);

    /* Caps the seen logits, then adds the ALiBi bias. */
    void (*adjust)(const struct score_block *block, const struct score_options *options);

    /* Sets the weights of dropped pairs to 0. */
    void (*drop)(const struct score_block *block, const struct score_options *options);

    /*
     * softmax_gradient() for logits before adjust(). scores get the weights after drop(), and
     * d_scores the gradient of the logits before the cap.
     */
    void (*options_gradient)(const struct score_block *block, const struct score_options *options,
                             float *d_scores, const float *shift, const float *delta);

    /* Convert @n elements from and to @dtype, SEQSYNC_BF16 or SEQSYNC_F16, to nearest even. */
    void (*widen)(uint32_t dtype, float *to, const void *from, int64_t n);
    void (*narrow)(uint32_t dtype, void *to, const float *from, int64_t n);

    /* out[i] = a * out[i] + b * add[i], n elements, no overlap. */
    void (*blend)(float *out, float a, const float *add, float b, int64_t n);
};

/*
 * The kernels of this process: the widest that run here, or the ones that the environment variable
 * SEQSYNC_KERNELS
 * ("portable", "avx2", "avx512", "avx512bf16") asks for, if they run here. Decided once; any
 * thread.
 */
const struct kernels *kernels_get(void);

/* The kernels called @name, or NULL if there are none such or this processor cannot run them. */
const struct kernels *kernels_find(const char *name);

/* Whether the bf16 products of @kernels give the results of its f32 product on a small example. */
bool kernels_bf16_agree(const struct kernels *kernels);

extern const struct kernels kernels_portable;
#if defined(__x86_64__)
extern const struct kernels kernels_avx2;
extern const struct kernels kernels_avx512;
extern const struct kernels kernels_avx512_bf16;
extern const struct bf16_kernels bf16_avx512;
#endif

#endif
