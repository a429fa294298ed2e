#include "client/bench/compute.h"

#include <cblas.h>
#include <seqsync/attention.h>
#include <stdlib.h>
#include <time.h>

#define SGEMM_SIDE 2048
#define ROW_HEADS 8
#define HEAD_DIM_MAX 128

/* Names of the arrays: three matrices, and the tensors of one layer. */
enum {
    ARRAY_A,
    ARRAY_B,
    ARRAY_C,
    ARRAY_Q,
    ARRAY_K,
    ARRAY_V,
    ARRAY_O,
    ARRAY_D_O,
    ARRAY_DQ,
    ARRAY_DK,
    ARRAY_DV,
    ARRAY_LSE,
    ARRAY_DELTA,
    ARRAYS_N,
};

struct compute {
    int64_t tokens;
    int32_t heads;
    float *arrays[ARRAYS_N];
};

const struct compute_case compute_cases[COMPUTE_CASES_N] = {
    {.name = "forward_d64", .head_dim = 64},
    {.name = "backward_d64", .head_dim = 64, .backward = true},
    {.name = "forward_d128", .head_dim = 128},
    {.name = "backward_d128", .head_dim = 128, .backward = true},
    {.name = "forward_d64_causal", .head_dim = 64, .causal = true},
    {.name = "backward_d64_causal", .head_dim = 64, .backward = true, .causal = true},
    {.name = "forward_d128_causal", .head_dim = 128, .causal = true},
    {.name = "backward_d128_causal", .head_dim = 128, .backward = true, .causal = true},
};

static double seconds_now(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + 1e-9 * (double)now.tv_nsec;
}

/* Uniform in -1 .. 1, the same in every run; NULL if there is no memory. */
static float *make_values(size_t n, uint32_t *state)
{
    float *values = aligned_alloc(64, (n * sizeof(float) + 63) / 64 * 64);
    for (size_t i = 0; values && i < n; i++) {
        *state = *state * 1664525u + 1013904223u;
        values[i] = (float)(*state >> 8) * 0x1p-23f - 1.0f;
    }
    return values;
}

struct compute *compute_new(int64_t tokens, int32_t heads)
{
    struct compute *compute = calloc(1, sizeof(*compute));
    uint32_t state = 1;
    if (!compute) {
        return NULL;
    }
    compute->tokens = tokens;
    compute->heads = heads;
    for (int i = 0; i < ARRAYS_N; i++) {
        size_t n = (size_t)tokens * ROW_HEADS * HEAD_DIM_MAX;
        if (i <= ARRAY_C) {
            n = (size_t)SGEMM_SIDE * SGEMM_SIDE;
        } else if (i >= ARRAY_LSE) {
            n = (size_t)tokens * (size_t)heads;
        }
        compute->arrays[i] = make_values(n, &state);
        if (!compute->arrays[i]) {
            return compute_free(compute);
        }
    }
    return compute;
}

struct compute *compute_free(struct compute *compute)
{
    for (int i = 0; compute && i < ARRAYS_N; i++) {
        free(compute->arrays[i]);
    }
    free(compute);
    return NULL;
}

double compute_sgemm(struct compute *compute)
{
    double start = seconds_now();
    cblas_sgemm(CblasRowMajor, CblasNoTrans, CblasNoTrans, SGEMM_SIDE, SGEMM_SIDE, SGEMM_SIDE, 1.0f,
                compute->arrays[ARRAY_A], SGEMM_SIDE, compute->arrays[ARRAY_B], SGEMM_SIDE, 0.0f,
                compute->arrays[ARRAY_C], SGEMM_SIDE);
    return 2e-9 * SGEMM_SIDE * SGEMM_SIDE * SGEMM_SIDE / (seconds_now() - start);
}

/* Seconds of the tile's forward, or of its backward. */
static double time_tile(const struct compute *compute, const struct compute_case *what,
                        struct seqsync_attention *attention)
{
    float *const *a = compute->arrays;
    const int64_t stride = (int64_t)ROW_HEADS * what->head_dim;
    const struct seqsync_tile tile = {
        .q_count = compute->tokens,
        .k_count = compute->tokens,
        .band_low = SEQSYNC_BAND_NONE_LOW,
        .band_high = what->causal ? 0 : SEQSYNC_BAND_NONE_HIGH,
    };
    seqsync_attention_forward_begin(attention, compute->tokens, a[ARRAY_O], stride, a[ARRAY_LSE]);
    double start = seconds_now();
    seqsync_attention_forward_tile(attention, &tile, a[ARRAY_Q], stride, a[ARRAY_K], a[ARRAY_V],
                                   stride, a[ARRAY_O], a[ARRAY_LSE]);
    if (what->backward) {
        start = seconds_now();
        seqsync_attention_backward_begin(attention, compute->tokens, a[ARRAY_O], a[ARRAY_D_O],
                                         stride, a[ARRAY_DELTA]);
        seqsync_attention_backward_tile(
            attention, &tile, a[ARRAY_Q], stride, a[ARRAY_K], a[ARRAY_V], stride, a[ARRAY_D_O],
            a[ARRAY_LSE], a[ARRAY_DELTA], a[ARRAY_DQ], a[ARRAY_DK], a[ARRAY_DV], stride);
    }
    return seconds_now() - start;
}

double compute_case(struct compute *compute, const struct compute_case *what)
{
    const struct seqsync_attention_shape shape = {.size = sizeof(shape),
                                                  .heads = compute->heads,
                                                  .heads_kv = compute->heads,
                                                  .head_dim = what->head_dim,
                                                  .threads = 1};
    const double tokens = (double)compute->tokens;
    struct seqsync_attention *attention;
    if (seqsync_attention_new(&shape, &attention)) {
        return -1;
    }
    double seconds = time_tile(compute, what, attention);
    seqsync_attention_free(attention);
    return (what->backward ? 10e-9 : 4e-9) * (what->causal ? 0.5 : 1) * tokens * tokens *
           what->head_dim * compute->heads / seconds;
}
