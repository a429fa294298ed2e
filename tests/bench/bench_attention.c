/*
 * Attention against the matrix product it is made of: each round times sgemm of 2048 x 2048 x 2048
 * and then every case once; a case's fraction is its rate by the rate of sgemm in the same round.
 * What is timed, and what is counted, says client/bench/compute.h.
 * With OPENBLAS_CORETYPE=Prescott, sgemm runs on SSE3 and the GFLOP/s of attention must stay.
 */
#include <cblas.h>
#include <seqsync/attention.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "client/bench/compute.h"
#include "client/trainer/kernels/blas.h"
#include "tests/support/bench.h"

#define ROUNDS_MAX 16

struct setting {
    bool json;
    int64_t tokens;
    int32_t heads;
    size_t rounds;
};

/* The fraction of sgemm that a case must reach, 0 = none. */
static double target_of(const struct compute_case *what)
{
    if (what->causal) {
        return 0;
    }
    return what->backward ? 0.60 : 0.72;
}

static void run(const struct setting *setting, struct bench_report *report)
{
    static double gflops[COMPUTE_CASES_N][ROUNDS_MAX];
    static double fractions[COMPUTE_CASES_N][ROUNDS_MAX];
    double sgemm[ROUNDS_MAX];
    struct compute *compute = compute_new(setting->tokens, setting->heads);

    if (!compute) {
        (void)fprintf(stderr, "bench_attention: out of memory\n");
        exit(EXIT_FAILURE);
    }
    (void)compute_sgemm(compute); /* OpenBLAS maps its buffer on the first call */
    for (size_t round = 0; round < setting->rounds; round++) {
        sgemm[round] = compute_sgemm(compute);
        for (size_t i = 0; i < COMPUTE_CASES_N; i++) {
            gflops[i][round] = compute_case(compute, &compute_cases[i]);
            if (gflops[i][round] < 0) {
                (void)fprintf(stderr, "bench_attention: no scratch\n");
                exit(EXIT_FAILURE);
            }
            fractions[i][round] = gflops[i][round] / sgemm[round];
        }
    }
    bench_report_add(report, "sgemm_2048", "GFLOP/s", sgemm, setting->rounds, BENCH_NO_TARGET, 0);
    for (size_t i = 0; i < COMPUTE_CASES_N; i++) {
        const double target = target_of(&compute_cases[i]);
        char name[64];

        bench_report_add(report, compute_cases[i].name, "GFLOP/s", gflops[i], setting->rounds,
                         BENCH_NO_TARGET, 0);
        (void)snprintf(name, sizeof(name), "%s_of_sgemm", compute_cases[i].name);
        bench_report_add(report, name, "fraction", fractions[i], setting->rounds,
                         target > 0 ? BENCH_TIME_AT_LEAST : BENCH_NO_TARGET, target);
    }
    compute_free(compute);
}

static int parse_argv(int argc, char **argv, struct setting *ret)
{
    *ret = (struct setting){.tokens = 8192, .heads = 2, .rounds = 5};
    for (int i = 1; i < argc; i++) {
        if (strcmp(argv[i], "--json") == 0) {
            ret->json = true;
        } else if (strcmp(argv[i], "--quick") == 0) {
            ret->tokens = 2048;
            ret->heads = 1;
        } else {
            (void)fprintf(stderr, "usage: bench_attention [--json] [--quick]\n");
            return -1;
        }
    }
    return 0;
}

int main(int argc, char **argv)
{
    struct setting setting;
    struct bench_report *report;
    char tokens[32];
    bool ok;

    if (parse_argv(argc, argv, &setting) < 0) {
        return 2;
    }
    setenv("OMP_NUM_THREADS", "1", 1);
    blas_avoid_fallback(); /* a slow sgemm would inflate the fractions */
    seqsync_attention_init();
    report = bench_report_new();
    (void)snprintf(tokens, sizeof(tokens), "%lld", (long long)setting.tokens);
    bench_report_machine(report, "openblas", openblas_get_config());
    bench_report_machine(report, "kernels", seqsync_attention_kernels());
    bench_report_machine(report, "tokens", tokens);
    run(&setting, report);
    ok = bench_report_print(report, setting.json);
    bench_report_free(report);
    return ok ? EXIT_SUCCESS : EXIT_FAILURE;
}
