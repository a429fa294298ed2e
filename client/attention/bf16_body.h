/*
 * struct bf16_kernels of kernels.h over vectors of 16 floats. Besides the operations of
 * multiply_body.h and bits_body.h, the including file defines BF16_TABLE and three instructions:
 *
 *   vec_dot(a, b, sum)       vdpbf16ps: adds the products of the pairs in a and b to sum
 *   vec_round(first, second) vcvtne2ps2bf16: 32 values of bf16, those of @first first
 *   vec_permute_16(x, order) vpermw: the i-th 16 bits of the result are the order[i]-th of x
 *
 * With both operands in pairs along the depth, the product is that of multiply_body.h at half the
 * depth.
 */
#include "client/attention/bits_body.h"

/* 6 x 4 sums, 4 vectors of B and one factor take 29 of the 32 registers. */
#define TILE_VECTORS 4
#include "client/attention/multiply_body.h"

static const uint16_t alternating[32] = {0,  16, 1,  17, 2,  18, 3,  19, 4,  20, 5,
                                         21, 6,  22, 7,  23, 8,  24, 9,  25, 10, 26,
                                         11, 27, 12, 28, 13, 29, 14, 30, 15, 31};

/* Room for whole vectors, and one more against strides that are a power of two. */
static inline int64_t padded(int64_t count)
{
    return (count + VEC_WIDTH - 1) / VEC_WIDTH * VEC_WIDTH + VEC_WIDTH;
}

/* Rounds @rows x @n floats and pairs neighbors in a row. A missing partner is 0, here and below. */
KERNEL_TARGET static void round_along_rows(float *to, int64_t to_stride, const float *from,
                                           int64_t stride, int64_t rows, int64_t n)
{
    for (int64_t r = 0; r < rows; r++, to += to_stride, from += stride) {
        int64_t i = 0;

        for (; i + 2 * VEC_WIDTH <= n; i += 2 * VEC_WIDTH) {
            vec_store(to + i / 2, vec_round(vec_load(from + i), vec_load(from + i + VEC_WIDTH)));
        }
        if (i < n) {
            const int64_t next = i + VEC_WIDTH;
            const vec second = next < n ? vec_load_upto(from + next, n - next) : vec_set(0);

            vec_store(to + i / 2, vec_round(vec_load_upto(from + i, n - i), second));
        }
    }
}

/* Rounds @rows x @n floats and pairs each even row with the next. */
KERNEL_TARGET static void round_across_rows(float *to, int64_t to_stride, const float *from,
                                            int64_t stride, int64_t rows, int64_t n)
{
    for (int64_t r = 0; r < rows; r += 2, to += to_stride) {
        for (int64_t i = 0; i < n; i += VEC_WIDTH) {
            const float *at = from + r * stride + i;
            const vec second = r + 1 < rows ? vec_load_upto(at + stride, n - i) : vec_set(0);

            vec_store(to + i,
                      vec_permute_16(vec_round(vec_load_upto(at, n - i), second), alternating));
        }
    }
}

/* The same for rows that are bf16 already. */
KERNEL_TARGET static void pair_across_rows(float *to, int64_t to_stride, const float *from,
                                           int64_t stride, int64_t rows, int64_t n)
{
    for (int64_t r = 0; r < rows; r += 2, to += to_stride) {
        for (int64_t i = 0; i < n; i += VEC_WIDTH) {
            const float *at = from + r * stride + i / 2;
            const bits second = r + 1 < rows ? bits_load_upto(at + stride, n - i) : (bits){0};

            vec_store(to + i, vec_of(bits_load_upto(at, n - i) | second << 16));
        }
    }
}

KERNEL_TARGET static void multiply_weights(const struct product *product, float *scratch)
{
    struct product p = *product;

    p.depth = (product->depth + 1) / 2;
    p.b = scratch;
    p.b_stride = padded(p.columns);
    pair_across_rows(scratch, p.b_stride, product->b, product->b_stride, product->depth, p.columns);

    float *a = scratch + p.depth * p.b_stride;

    p.a = a;
    if (product->a_column_stride == 1) {
        p.a_row_stride = padded(p.depth);
        round_along_rows(a, p.a_row_stride, product->a, product->a_row_stride, p.rows,
                         product->depth);
    } else {
        p.a_column_stride = padded(p.rows);
        round_across_rows(a, p.a_column_stride, product->a, product->a_column_stride,
                          product->depth, p.rows);
    }
    multiply(&p);
}

const struct bf16_kernels BF16_TABLE = {.multiply = multiply, .multiply_weights = multiply_weights};
