/* Compares the bf16 products with the f32 product. Small integers make both exact. */
#include "client/attention/kernels.h"

#include <stdlib.h>

#include <seqsync/types.h>

/* Sizes that reach every width of a register tile, a partial vector and an unpaired row. */
#define ROWS 19
#define COLUMNS 119
#define DEPTH 51
#define SIDE 128

struct matrices {
    float a[SIDE * SIDE];
    float b[SIDE * SIDE];
    float pairs_a[SIDE * SIDE / 2];
    float pairs_b[SIDE * SIDE / 2];
    float expected[ROWS * SIDE];
    float found[ROWS * SIDE];
    float scratch[];
};

/* Adds the product to m->expected in f32, and returns it with m->found as its result. */
static struct product expect(const struct kernels *kernels, struct matrices *m, int64_t depth,
                             bool transposed)
{
    struct product p = {.rows = ROWS,
                        .columns = COLUMNS,
                        .depth = depth,
                        .alpha = 0.5f,
                        .add = true,
                        .a = m->a,
                        .a_row_stride = transposed ? 1 : SIDE,
                        .a_column_stride = transposed ? SIDE : 1,
                        .b = m->b,
                        .b_stride = SIDE,
                        .c = m->expected,
                        .c_stride = SIDE};

    kernels->multiply(&p);
    p.c = m->found;
    return p;
}

static void check_weights(const struct kernels *kernels, struct matrices *m, bool transposed)
{
    struct product p = expect(kernels, m, DEPTH, transposed);

    kernels->narrow(SEQSYNC_BF16, m->pairs_b, m->b, SIDE * SIDE);
    p.b = m->pairs_b;
    p.b_stride = SIDE / 2;
    kernels->bf16->multiply_weights(&p, m->scratch);
}

static void check_pairs(const struct kernels *kernels, struct matrices *m)
{
    struct product p = expect(kernels, m, DEPTH + 1, /* transposed= */ false);
    float pairs[SIDE][2];

    p.depth /= 2;
    kernels->narrow(SEQSYNC_BF16, m->pairs_a, m->a, ROWS * SIDE);
    for (int64_t k = 0; k < p.depth; k++) {
        for (int64_t i = 0; i < SIDE; i++) {
            pairs[i][0] = m->b[2 * k * SIDE + i];
            pairs[i][1] = m->b[(2 * k + 1) * SIDE + i];
        }
        kernels->narrow(SEQSYNC_BF16, m->pairs_b + k * SIDE, (const float *)pairs, 2 * SIDE);
    }
    p.a = m->pairs_a;
    p.a_row_stride = SIDE / 2;
    p.b = m->pairs_b;
    kernels->bf16->multiply(&p);
}

bool kernels_bf16_agree(const struct kernels *kernels)
{
    struct matrices *m = calloc(1, sizeof(*m) + bf16_scratch_floats(SIDE, COLUMNS) * sizeof(float));
    uint32_t state = 1;
    bool agree = true;

    if (!m) {
        return false;
    }
    for (int i = 0; i < SIDE * SIDE; i++) {
        state = state * 1664525u + 1013904223u;
        m->a[i] = (float)(state >> 26) - 32;
        m->b[i] = (float)(state >> 20 & 63) - 32;
    }
    check_pairs(kernels, m);
    check_weights(kernels, m, /* transposed= */ false);
    check_weights(kernels, m, /* transposed= */ true);
    for (int i = 0; i < ROWS * SIDE; i++) {
        agree = agree && m->found[i] == m->expected[i];
    }
    free(m);
    return agree;
}
