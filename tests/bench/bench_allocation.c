/*
 * How long a worker waits for a 4 KiB shared buffer while another allocates 256 MiB on the same
 * node. A sample is the slowest of all small buffers during one large allocation.
 *
 * usage: bench_allocation [--json] [--quick]
 *
 * Its two workers are itself: bench_allocation --worker.
 */
#include "tests/support/bench.h"
#include "tests/support/cluster.h"

#include <seqsync/collective.h>
#include <seqsync/exchange.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define ROUNDS_MAX 15
#define JOB_TIMEOUT_MS 120000
#define TARGET_MS 15.0

/* Creates and frees a buffer. *slowest_ms keeps the longest time for creating one. */
static int allocate(struct seqsync_session *session, size_t bytes, double *slowest_ms)
{
    struct seqsync_buffer *buffer = NULL;
    const double start = bench_seconds();
    const int r = seqsync_buffer_create(session, bytes, &buffer);
    const double ms = 1e3 * (bench_seconds() - start);

    *slowest_ms = ms > *slowest_ms ? ms : *slowest_ms;
    seqsync_buffer_free(buffer);
    return r;
}

/* Rank 0 allocates small buffers until rank 1 has its large one. Each prints its slowest. */
static int work(void)
{
    struct seqsync_session *session = NULL;
    struct seqsync_collective *end = NULL;
    double slowest_ms = 0;
    int r = seqsync_session_open(NULL, &session);

    r = r != 0 ? r : seqsync_session_register(session, NULL, 0, NULL, 0);
    if (r == 0 && seqsync_session_rank(session) == 1) {
        r = allocate(session, (size_t)256 << 20, &slowest_ms);
    }
    r = r != 0 ? r : seqsync_barrier_begin(session, NULL, &end);
    while (r == 0 && seqsync_session_rank(session) == 0 && !seqsync_collective_test(end)) {
        r = allocate(session, 4096, &slowest_ms);
        (void)seqsync_collective_sleep(session, 0, 1);
    }
    r = r != 0 ? r : seqsync_collective_wait(end, NULL);
    printf("%f %s\n", slowest_ms, r != 0 ? seqsync_session_error(session) : "");
    seqsync_session_close(session);
    return r == 0 ? EXIT_SUCCESS : EXIT_FAILURE;
}

static bool run_round(struct cluster *cluster, double *ret_small_ms, double *ret_large_ms)
{
    static const char *const argv[] = {"bench_allocation", "--worker", NULL};
    static const uint32_t one_node[2];
    int statuses[2];

    cluster_run(cluster, "bench", argv, 2, one_node);
    const bool ok =
        cluster_wait(cluster, JOB_TIMEOUT_MS, statuses) && statuses[0] == 0 && statuses[1] == 0;
    *ret_small_ms = strtod(proc_out(cluster->workers[0]), NULL);
    *ret_large_ms = strtod(proc_out(cluster->workers[1]), NULL);
    if (!ok) {
        (void)fprintf(stderr, "%s%s", proc_out(cluster->workers[0]), proc_out(cluster->workers[1]));
    }
    cluster_clear_workers(cluster);
    return ok && proc_wait_until(cluster_memory_is_gone, cluster, JOB_TIMEOUT_MS);
}

int main(int argc, char **argv)
{
    double small_ms[ROUNDS_MAX];
    double large_ms[ROUNDS_MAX];
    struct cluster cluster;
    size_t rounds = ROUNDS_MAX;
    bool json = false;
    bool ok = true;

    for (int i = 1; i < argc; i++) {
        if (strcmp(argv[i], "--worker") == 0) {
            return work();
        }
        if (strcmp(argv[i], "--json") == 0) {
            json = true;
        } else if (strcmp(argv[i], "--quick") == 0) {
            rounds = 3;
        } else {
            (void)fprintf(stderr, "usage: bench_allocation [--json] [--quick]\n");
            return 2;
        }
    }
    cluster_start(&cluster, &(struct cluster_options){.nodes = 1, .step_timeout = "60s"});
    for (size_t round = 0; round < rounds && ok; round++) {
        ok = run_round(&cluster, &small_ms[round], &large_ms[round]);
    }
    if (cluster_stop(&cluster) != 0 || !ok) {
        return EXIT_FAILURE;
    }
    struct bench_report *report = bench_report_new();
    bench_report_add(report, "buffer_4_kib_beside_256_mib_slowest_ms", "ms", small_ms, rounds,
                     BENCH_AT_MOST, TARGET_MS);
    bench_report_add(report, "buffer_256_mib_ms", "ms", large_ms, rounds, BENCH_NO_TARGET, 0);
    const bool met = bench_report_print(report, json);
    bench_report_free(report);
    return met ? EXIT_SUCCESS : EXIT_FAILURE;
}
