/*
 * Shared memory and traffic of transient attention layers, in real jobs with K/V passing. The
 * figures are counts of bytes, so one run gives them.
 *
 * The first rows have one worker on each of 4 nodes, 4,096 tokens and 4 heads of 64. Shared memory
 * is all that the daemons hold for the job. The Open-Sora shape is not allocated: a daemon with
 * little memory refuses its step, and the refusal says how much the step needs.
 */
#include "tests/integration/api/api_jobs.h"
#include "tests/support/bench.h"

#include <seqsync/types.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define NODES 4
#define MIB (1024.0 * 1024.0)

static struct cluster cluster;
static struct bench_report *report;

static void add(const char *name, const char *unit, double value, double most)
{
    bench_report_add(report, name, unit, &value, 1, most > 0 ? BENCH_AT_MOST : BENCH_NO_TARGET,
                     most);
}

static bool measure(int64_t layers, bool forward_only, int64_t dtype, struct api_memory *ret)
{
    const struct api_job job = {"memory", NODES, NODES, {layers, forward_only, dtype, 4096, 4, 64}};

    return api_job_memory(&cluster, &job, ret);
}

static bool add_growth(const char *kind, bool forward_only)
{
    struct api_memory few;
    struct api_memory many;
    char name[80];

    if (!measure(4, forward_only, SEQSYNC_F32, &few) ||
        !measure(32, forward_only, SEQSYNC_F32, &many)) {
        return false;
    }
    (void)snprintf(name, sizeof(name), "shared_memory_%s_32_layers", kind);
    add(name, "MiB/node", (double)many.daemon_bytes / NODES / MIB, 0);
    (void)snprintf(name, sizeof(name), "shared_memory_%s_32_against_4_layers", kind);
    add(name, "times", (double)many.daemon_bytes / (double)few.daemon_bytes, 1.25);
    return true;
}

/* Forward-only, so that the nodes send nothing but K/V. */
static bool add_traffic(void)
{
    struct api_memory f32;
    struct api_memory bf16;

    if (!measure(4, true, SEQSYNC_F32, &f32) || !measure(4, true, SEQSYNC_BF16, &bf16)) {
        return false;
    }
    add("kv_bytes_between_nodes_bf16", "MiB", (double)bf16.sent_bytes / MIB, 0);
    add("kv_bytes_between_nodes_bf16_against_f32", "times",
        (double)bf16.sent_bytes / (double)f32.sent_bytes, 0.5);
    return true;
}

static bool add_open_sora(void)
{
    static const char needs[] = "the step needs ";
    const struct api_job job = {"memory", 4, 1, {57, 0, SEQSYNC_BF16, 76544, 24, 128}};
    int statuses[4];
    char *unit = NULL;

    api_job_start(&cluster, &job);
    const bool ended = cluster_wait(&cluster, API_JOB_MS, statuses);
    const char *out = proc_out(cluster.workers[0]);
    const char *found = ended ? strstr(out, needs) : NULL;
    const double mib = found != NULL ? strtod(found + strlen(needs), &unit) : 0;
    const bool ok = unit != NULL && strncmp(unit, " MiB", 4) == 0;
    if (ok) {
        add("open_sora_bf16_checkpointed_shared_memory", "GiB", mib / 1024, 18);
    } else {
        (void)fprintf(stderr, "bench_layers: the daemon did not report the step's need: %s\n", out);
    }
    cluster_clear_workers(&cluster);
    return ok;
}

int main(int argc, char **argv)
{
    static const char *const extra[] = {"arena.limit=256MiB", "arena.per-user-limit=256MiB", NULL};
    bool json = false;

    for (int i = 1; i < argc; i++) {
        json |= strcmp(argv[i], "--json") == 0;
        if (strcmp(argv[i], "--json") != 0 && strcmp(argv[i], "--quick") != 0) {
            (void)fprintf(stderr, "usage: bench_layers [--json] [--quick]\n");
            return 2;
        }
    }
    report = bench_report_new();
    cluster_start(&cluster, &(struct cluster_options){
                                .nodes = NODES, .step_timeout = "120s", .extra = extra});
    bool ok = add_growth("checkpointed", false) && add_growth("forward_only", true) &&
              add_traffic() && add_open_sora();
    ok = cluster_stop(&cluster) == 0 && ok;
    ok = bench_report_print(report, json) && ok;
    bench_report_free(report);
    return ok ? EXIT_SUCCESS : EXIT_FAILURE;
}
