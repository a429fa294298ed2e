/*
 * How accurately daemons measure their links: bench_links [--json]
 *
 * Three network namespaces, one limited to 40 Mbit/s and two to 160 Mbit/s, run 12 steps of
 * link_worker, placed by measured speeds. Needs the right to create namespaces, and tc.
 *
 *   link_rate_error_max     largest relative error of a link's rate in `seqctl shards`
 *   peer_rate_error_max     the same in `seqctl nodes`, after the job has ended
 *   link_latency_max        largest latency of a link in `seqctl shards`
 *   gradient_busy_by_link   time that the slow node reports for its gradient sums, divided by the
 *                           time that its link needs for their bytes
 *   kv_rows_slow_links      K/V rows that the last plan sends to or from the slow node
 *   kv_rows_fast_links      those between the other two, where splitting a sequence still pays
 */
#include <jansson.h>
#include <math.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "tests/support/bench.h"
#include "tests/support/cluster.h"

#define HOSTS 3
#define SLOW 1
#define SLOW_NAME "node-b"
#define SLOW_MBITS 40
#define FAST_MBITS 160
#define RATE_ERROR_MAX 0.3
#define SLOW_ROWS_MAX 2000 /* an eighth of those of a plan that ignores link speeds */
#define JOB "measured"
#define JOB_MS 120000

static struct netns *netns;
static struct cluster cluster;

static _Noreturn void give_up(const char *what)
{
    (void)fprintf(stderr, "bench_links: %s\n", what);
    if (cluster.nodes > 0) {
        (void)cluster_stop(&cluster);
    }
    netns_free(netns);
    exit(EXIT_FAILURE);
}

static json_t *ask(uint32_t node, const char *command, const char *job)
{
    const char *const args[] = {"--json", command, job, NULL};
    char *out = NULL;

    json_t *root = cluster_ctl(&cluster, node, args, &out) == 0 ? json_loads(out, 0, NULL) : NULL;
    free(out);
    if (root == NULL) {
        give_up("seqctl gives no answer");
    }
    return root;
}

static double number(const json_t *object, const char *key)
{
    return json_number_value(json_object_get(object, key));
}

static bool names_slow(const json_t *object, const char *key)
{
    const char *name = json_string_value(json_object_get(object, key));

    return name != NULL && strcmp(name, SLOW_NAME) == 0;
}

static double shaped_rate(bool is_slow)
{
    return (is_slow ? SLOW_MBITS : FAST_MBITS) * 1e6 / 8;
}

static double rate_error(const json_t *link, bool is_slow)
{
    return fabs(number(link, "bytes_per_second") / shaped_rate(is_slow) - 1);
}

static void add_links(struct bench_report *report, const json_t *links)
{
    double error = 0, latency_ms = 0;

    for (uint32_t i = 0; i < HOSTS * (HOSTS - 1); i++) {
        const json_t *link = json_array_get(links, i); /* a missing one has the error 1 */
        error = fmax(error, rate_error(link, names_slow(link, "from") || names_slow(link, "to")));
        latency_ms = fmax(latency_ms, 1e3 * number(link, "latency_seconds"));
    }
    bench_report_add(report, "link_rate_error_max", "", &error, 1, BENCH_TIME_AT_MOST,
                     RATE_ERROR_MAX);
    bench_report_add(report, "link_latency_max", "ms", &latency_ms, 1, BENCH_TIME_AT_MOST, 50);
}

static void add_rows(struct bench_report *report, const json_t *shards)
{
    double slow = 0, fast = 0;

    for (uint32_t rank = 0; rank < HOSTS; rank++) {
        const json_t *cells = json_object_get(json_array_get(shards, rank), "cells");
        for (size_t c = 0; c < json_array_size(cells); c++) {
            const json_t *cell = json_array_get(cells, c);
            const uint32_t source = (uint32_t)number(cell, "source");
            if (source != rank) {
                *(rank == SLOW || source == SLOW ? &slow : &fast) += number(cell, "need_rows");
            }
        }
    }
    bench_report_add(report, "kv_rows_slow_links", "", &slow, 1, BENCH_AT_MOST, SLOW_ROWS_MAX);
    bench_report_add(report, "kv_rows_fast_links", "", &fast, 1, BENCH_AT_LEAST, 1);
}

static void add_job(struct bench_report *report)
{
    json_t *root = ask(0, "shards", JOB);

    add_links(report, json_object_get(root, "links"));
    add_rows(report, json_object_get(root, "shards"));
    json_decref(root);

    root = ask(SLOW, "shards", JOB);
    const json_t *sums =
        json_object_get(json_array_get(json_object_get(root, "shards"), SLOW), "gradients");
    double busy = number(sums, "busy_seconds") * shaped_rate(true) / number(sums, "bytes");
    bench_report_add(report, "gradient_busy_by_link", "x", &busy, 1, BENCH_TIME_AT_MOST, 2);
    json_decref(root);
}

static void add_peers(struct bench_report *report)
{
    json_t *root = ask(0, "nodes", NULL);
    double error = 0;

    for (uint32_t node = 1; node < HOSTS; node++) {
        const json_t *peer = json_array_get(json_object_get(root, "nodes"), node);
        error = fmax(error, rate_error(peer, node == SLOW));
    }
    bench_report_add(report, "peer_rate_error_max", "", &error, 1, BENCH_TIME_AT_MOST,
                     RATE_ERROR_MAX);
    json_decref(root);
}

static void start(void)
{
    char why[256];

    netns = netns_new(HOSTS, why, sizeof(why));
    if (netns == NULL) {
        give_up(why);
    }
    for (uint32_t host = 0; host < HOSTS; host++) {
        if (!netns_shape(netns, host, host == SLOW ? SLOW_MBITS : FAST_MBITS)) {
            give_up("tc cannot limit the rate of a link");
        }
    }
    cluster_start(&cluster,
                  &(struct cluster_options){.nodes = HOSTS, .netns = netns, .step_timeout = "60s"});
}

/* After their last step the workers wait for a signal, so that the job can be queried. */
static void run_steps(void)
{
    static const char *const argv[] = {"link_worker", JOB, "12", NULL};
    static const uint32_t nodes[HOSTS] = {0, 1, 2};

    cluster_run(&cluster, JOB, argv, HOSTS, nodes);
    for (uint32_t rank = 0; rank < HOSTS; rank++) {
        if (!proc_wait_line(cluster.workers[rank], " done", NULL, JOB_MS)) {
            give_up("a worker does not get to its last step");
        }
    }
}

static void end_job(void)
{
    int statuses[HOSTS];

    for (uint32_t rank = 0; rank < HOSTS; rank++) {
        proc_signal(cluster.workers[rank], SIGUSR1);
    }
    if (!cluster_wait(&cluster, JOB_MS, statuses)) {
        give_up("a worker does not end");
    }
}

int main(int argc, char **argv)
{
    const bool is_json = argc == 2 && strcmp(argv[1], "--json") == 0;

    if (argc > 1 && !is_json) {
        (void)fprintf(stderr, "usage: bench_links [--json]\n");
        return 2;
    }
    start();
    run_steps();
    struct bench_report *report = bench_report_new();
    add_job(report);
    end_job();
    add_peers(report);
    (void)cluster_stop(&cluster);
    netns_free(netns);
    const bool is_met = bench_report_print(report, is_json);
    bench_report_free(report);
    return is_met ? EXIT_SUCCESS : EXIT_FAILURE;
}
