/*
 * f32 attention on two threads against one, in turns. Long tiles have one head, the hardest case to
 * divide. Short documents are one tile each, and must not be slower with a second thread.
 */
#include <seqsync/attention.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "tests/support/bench.h"

#define ROUNDS 7

enum { Q, K, V, O, D_O, DQ, DK, DV, LSE, DELTA, ARRAYS_N };

struct workload {
    const char *name;
    int32_t heads;
    int32_t head_dim;
    int64_t tile_tokens;
    int64_t tiles;
    bool causal;
    double target;
    double reached[2]; /* forward and backward; 0 if none was recorded */
};

static const struct workload workloads[] = {
    {"d64", 1, 64, 8192, 1, false, 1.85, {1.78, 1.96}},
    {"d128", 1, 128, 8192, 1, false, 1.85, {1.85, 1.76}},
    {"d128_causal", 1, 128, 8192, 1, true, 1.85, {0, 0}},
    {"documents_4_heads", 4, 64, 50, 1000, true, 0.95, {0, 0}},
    {"documents_24_heads", 24, 128, 50, 100, true, 0.95, {0, 0}},
};

static void require(bool ok, const char *why)
{
    if (!ok) {
        (void)fprintf(stderr, "bench_attention_threads: %s\n", why);
        exit(EXIT_FAILURE);
    }
}

static double time_pass(const struct workload *what, float *const *a, int32_t threads,
                        bool backward)
{
    const struct seqsync_attention_shape shape = {.size = sizeof(shape),
                                                  .heads = what->heads,
                                                  .heads_kv = what->heads,
                                                  .head_dim = what->head_dim,
                                                  .threads = threads};
    const int64_t rows = what->tile_tokens * what->tiles;
    const int64_t stride = (int64_t)what->heads * what->head_dim;
    struct seqsync_attention *attention = NULL;
    const double start = bench_seconds();
    int r = seqsync_attention_new(&shape, &attention);

    require(r == 0, seqsync_attention_error());
    if (backward) {
        seqsync_attention_backward_begin(attention, rows, a[O], a[D_O], stride, a[DELTA]);
    } else {
        seqsync_attention_forward_begin(attention, rows, a[O], stride, a[LSE]);
    }
    for (int64_t row = 0; r == 0 && row < rows; row += what->tile_tokens) {
        const int64_t at = row * stride;
        const struct seqsync_tile tile = {.q_first = row,
                                          .k_first = row,
                                          .q_count = what->tile_tokens,
                                          .k_count = what->tile_tokens,
                                          .q_row = row,
                                          .band_low = SEQSYNC_BAND_NONE_LOW,
                                          .band_high = what->causal ? 0 : SEQSYNC_BAND_NONE_HIGH};

        r = backward ? seqsync_attention_backward_tile(attention, &tile, a[Q], stride, a[K] + at,
                                                       a[V] + at, stride, a[D_O], a[LSE], a[DELTA],
                                                       a[DQ], a[DK] + at, a[DV] + at, stride)
                     : seqsync_attention_forward_tile(attention, &tile, a[Q], stride, a[K] + at,
                                                      a[V] + at, stride, a[O], a[LSE]);
    }
    require(r == 0, seqsync_attention_error());
    seqsync_attention_free(attention);
    return bench_seconds() - start;
}

static void measure(const struct workload *what, struct bench_report *report)
{
    const size_t count = (size_t)(what->tile_tokens * what->tiles * what->heads * what->head_dim);
    float *arrays[ARRAYS_N];
    uint32_t state = 1;

    for (int i = 0; i < ARRAYS_N; i++) {
        const size_t n = i < LSE ? count : count / (size_t)what->head_dim;

        arrays[i] = malloc(n * sizeof(float));
        require(arrays[i] != NULL, "out of memory");
        for (size_t x = 0; x < n; x++) {
            state = state * 1664525u + 1013904223u;
            arrays[i][x] = (float)(state >> 8) * 0x1p-23f - 1;
        }
    }
    for (int backward = 0; backward < 2; backward++) {
        double speedups[ROUNDS];
        char name[64];

        for (int round = 0; round < ROUNDS; round++) {
            const double alone = time_pass(what, arrays, 1, backward);

            speedups[round] = alone / time_pass(what, arrays, 2, backward);
        }
        (void)snprintf(name, sizeof(name), "%s_%s_2_threads", backward ? "backward" : "forward",
                       what->name);
        bench_report_add(report, name, "speedup", speedups, ROUNDS, BENCH_AT_LEAST, what->target);
        bench_report_reached(report, BENCH_AT_LEAST, what->reached[backward], BENCH_TIME_SPREAD);
    }
    for (int i = 0; i < ARRAYS_N; i++) {
        free(arrays[i]);
    }
}

int main(int argc, char **argv)
{
    const bool json = argc == 2 && strcmp(argv[1], "--json") == 0;

    if (argc > 1 && !json) {
        (void)fprintf(stderr, "usage: bench_attention_threads [--json]\n");
        return 2;
    }
    seqsync_attention_init();
    struct bench_report *report = bench_report_new();

    bench_report_machine(report, "kernels", seqsync_attention_kernels());
    for (size_t i = 0; i < sizeof(workloads) / sizeof(workloads[0]); i++) {
        measure(&workloads[i], report);
    }
    const bool ok = bench_report_print(report, json);

    bench_report_free(report);
    return ok ? EXIT_SUCCESS : EXIT_FAILURE;
}
