/*
 * The matrix product of kernels.h over the vector type of kernels_body.h. The including file also
 * defines TILE_VECTORS: TILE_ROWS x TILE_VECTORS sums, one row of B and one factor fill the
 * registers.
 *
 * The operands of an attention block already lie in the L2 cache, so A is read in place and only a
 * narrow panel of B is copied. An element of C is summed in the same order wherever it lies in the
 * matrix.
 */
#include <stdbool.h>
#include <stdint.h>

#ifndef vec_dot /* bf16_body.h has its own */
#define vec_dot(a, b, sum) vec_fma(a, b, sum)
#endif

#define TILE_ROWS 6
#define TILE_DEPTH (256 / TILE_VECTORS) /* rows of a panel of B, which stays in the L1 cache */

/*
 * At most TILE_ROWS rows of C from @row on. @vectors and @partial are constants at each call, so
 * the loops unroll. A partial tile is one vector of p->columns elements.
 */
KERNEL_TARGET static inline __attribute__((always_inline)) void
multiply_tile(const struct product *p, const vec *panel, int64_t row, const int vectors,
              const bool partial)
{
    const int64_t rows = p->rows - row < TILE_ROWS ? p->rows - row : TILE_ROWS;
    const float *a[TILE_ROWS];
    vec sums[TILE_ROWS][TILE_VECTORS];

#pragma GCC unroll 6
    for (int r = 0; r < TILE_ROWS; r++) {
        a[r] = p->a + (row + (r < rows ? r : 0)) * p->a_row_stride;
#pragma GCC unroll 4
        for (int v = 0; v < vectors; v++) {
            sums[r][v] = vec_set(0);
        }
    }
#pragma GCC unroll 2
    for (int64_t k = 0; k < p->depth; k++) {
        const vec *b = panel + k * vectors;

#pragma GCC unroll 6
        for (int r = 0; r < TILE_ROWS; r++) {
            const vec factor = vec_set(a[r][k * p->a_column_stride]);

#pragma GCC unroll 4
            for (int v = 0; v < vectors; v++) {
                sums[r][v] = vec_dot(factor, b[v], sums[r][v]);
            }
        }
    }
#pragma GCC unroll 6
    for (int r = 0; r < TILE_ROWS; r++) {
#pragma GCC unroll 4
        for (int64_t v = 0; v < vectors; v++) {
            if (r < rows) {
                float *to = p->c + (row + r) * p->c_stride + v * VEC_WIDTH;
                vec before = !p->add   ? vec_set(0)
                             : partial ? vec_part_load(to, p->columns, 0)
                                       : vec_load(to);
                vec after = vec_fma(vec_set(p->alpha), sums[r][v], before);

                if (partial) {
                    vec_part_store(to, p->columns, after);
                } else {
                    vec_store(to, after);
                }
            }
        }
    }
}

KERNEL_TARGET static inline __attribute__((always_inline)) int64_t
multiply_columns(struct product p, const int vectors, const bool partial)
{
    vec panel[TILE_DEPTH * TILE_VECTORS];

    for (int64_t k = 0; k < p.depth; k++) {
        const float *from = p.b + k * p.b_stride;

        for (int64_t v = 0; v < vectors; v++) {
            panel[k * vectors + v] =
                partial ? vec_part_load(from, p.columns, 0) : vec_load(from + v * VEC_WIDTH);
        }
    }
    for (int64_t row = 0; row < p.rows; row += TILE_ROWS) {
        multiply_tile(&p, panel, row, vectors, partial);
    }
    return partial ? p.columns : (int64_t)vectors * VEC_WIDTH;
}

KERNEL_TARGET static void multiply(const struct product *product)
{
    for (int64_t k = 0; k < product->depth; k += TILE_DEPTH) {
        struct product p = *product;

        p.a += k * p.a_column_stride;
        p.b += k * p.b_stride;
        p.depth = p.depth - k < TILE_DEPTH ? p.depth - k : TILE_DEPTH;
        p.add = p.add || k > 0;
        while (p.columns > 0) {
            int64_t done;

            if (p.columns >= (int64_t)TILE_VECTORS * VEC_WIDTH) {
                done = multiply_columns(p, TILE_VECTORS, false);
            } else if (TILE_VECTORS > 2 && p.columns >= (int64_t)2 * VEC_WIDTH) {
                done = multiply_columns(p, 2, false);
            } else if (p.columns >= VEC_WIDTH) {
                done = multiply_columns(p, 1, false);
            } else {
                done = multiply_columns(p, 1, true);
            }
            p.b += done;
            p.c += done;
            p.columns -= done;
        }
    }
}
