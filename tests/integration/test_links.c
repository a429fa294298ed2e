/*
 * Links whose speeds daemons measure: three hosts, one of them behind a slow port. What they tell
 * is that port's rate, all agree on it, and plans by measured speeds cut no sequence across it.
 * tests/unit/net/test_link_meter.c and test_plan_links.c have the rules.
 */
#include "tests/support/cluster.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <inttypes.h>
#include <jansson.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define HOSTS 3
#define SLOW 1
#define SLOW_MBITS 40
#define FAST_MBITS 160
#define TOLERANCE 0.3 /* of the shaped rate, on a machine that does other work, too */
#define JOB_MS 120000

static struct netns *netns;
static struct cluster cluster;
static const uint32_t rank_nodes[HOSTS] = {0, 1, 2};

static int start(void **state)
{
    char why[256];

    (void)state;
    netns = netns_new(HOSTS, why, sizeof(why));
    if (netns == NULL) {
        print_message("no network namespaces: %s\n", why);
        return -1;
    }
    for (uint32_t host = 0; host < HOSTS; host++) {
        if (!netns_shape(netns, host, host == SLOW ? SLOW_MBITS : FAST_MBITS)) {
            print_message("tc shapes no link\n");
            return -1;
        }
    }
    cluster_start(&cluster,
                  &(struct cluster_options){.nodes = HOSTS, .netns = netns, .step_timeout = "60s"});
    return 0;
}

static int stop(void **state)
{
    (void)state;
    const uint32_t wrong = cluster_stop(&cluster);
    netns = netns_free(netns);
    return wrong == 0 ? 0 : -1;
}

/* Runs all steps; the workers then wait. */
static void run(const char *placement, const char *steps)
{
    const char *const argv[] = {"link_worker", placement, steps, NULL};

    cluster_run(&cluster, placement, argv, HOSTS, rank_nodes);
    for (uint32_t r = 0; r < HOSTS; r++) {
        if (!proc_wait_line(cluster.workers[r], " done", NULL, JOB_MS)) {
            fail_msg("rank %u: %s", r, proc_out(cluster.workers[r]));
        }
    }
}

static void end(void)
{
    int statuses[HOSTS];

    for (uint32_t r = 0; r < HOSTS; r++) {
        proc_signal(cluster.workers[r], SIGUSR1);
    }
    assert_true(cluster_wait(&cluster, JOB_MS, statuses));
    for (uint32_t r = 0; r < HOSTS; r++) {
        assert_int_equal(statuses[r], 0);
    }
    cluster_clear_workers(&cluster);
}

static json_t *ask(uint32_t node, const char *a, const char *b)
{
    const char *const args[] = {"--json", a, b, NULL};
    char *out;

    assert_int_equal(cluster_ctl(&cluster, node, args, &out), 0);
    json_t *root = json_loads(out, 0, NULL);
    assert_non_null(root);
    free(out);
    return root;
}

/* Key rows that ranks read of each other, between the slow node and others, and between these. */
static void count_rows(const char *job, int64_t *ret_slow, int64_t *ret_fast)
{
    json_t *root = ask(0, "shards", job), *shard, *cell;
    size_t i, c;

    *ret_slow = 0;
    *ret_fast = 0;
    json_array_foreach(json_object_get(root, "shards"), i, shard)
    {
        json_array_foreach(json_object_get(shard, "cells"), c, cell)
        {
            const json_int_t source = json_integer_value(json_object_get(cell, "source"));
            const bool is_slow = i == SLOW || source == SLOW;
            *(is_slow ? ret_slow : ret_fast) +=
                (json_int_t)i == source ? 0
                                        : json_integer_value(json_object_get(cell, "need_rows"));
        }
    }
    json_decref(root);
    print_message("%s: %" PRId64 " rows over slow links, %" PRId64 " over others\n", job, *ret_slow,
                  *ret_fast);
}

static void expect_rate(const char *what, const char *from, const char *to, bool is_slow,
                        double rate)
{
    const double shaped = (is_slow ? SLOW_MBITS : FAST_MBITS) * 1e6 / 8;

    print_message("%s: %s to %s %.3g MB/s of %.3g\n", what, from, to, rate / 1e6, shaped / 1e6);
    if (rate < shaped * (1 - TOLERANCE) || rate > shaped * (1 + TOLERANCE)) {
        fail_msg("%s: %s to %s is told as %.3g MB/s, and shaped to %.3g", what, from, to,
                 rate / 1e6, shaped / 1e6);
    }
}

/* As any node tells it. */
static void expect_links(uint32_t node)
{
    json_t *root = ask(node, "shards", "measured"), *links = json_object_get(root, "links"), *link;
    size_t i;

    assert_int_equal(json_array_size(links), HOSTS * (HOSTS - 1));
    json_array_foreach(links, i, link)
    {
        const char *from = json_string_value(json_object_get(link, "from"));
        const char *to = json_string_value(json_object_get(link, "to"));
        const bool is_slow = strcmp(from, "node-b") == 0 || strcmp(to, "node-b") == 0;
        const double latency = json_real_value(json_object_get(link, "latency_seconds"));
        expect_rate("told", from, to, is_slow,
                    json_real_value(json_object_get(link, "bytes_per_second")));
        assert_true(latency >= 0 && latency < 0.05);
        assert_true(json_real_value(json_object_get(link, "planned_bytes_per_second")) > 0);
    }
    json_decref(root);
}

/* Each slice of the bucket is one frame, of which nothing is seen before it is whole. */
static void expect_busy(void)
{
    json_t *root = ask(SLOW, "shards", "measured");
    json_t *sums =
        json_object_get(json_array_get(json_object_get(root, "shards"), SLOW), "gradients");
    const double seconds =
        json_number_value(json_object_get(sums, "bytes")) / (SLOW_MBITS * 1e6 / 8);
    const double busy = json_number_value(json_object_get(sums, "busy_seconds"));

    json_decref(root);
    print_message("sums were under way for %.2f s, and take %.2f s of the link\n", busy, seconds);
    assert_true(seconds > 0 && busy > seconds / 2 && busy < 2 * seconds);
}

/* Work is evener if one of the short sequences is cut there, and its keys come while others are
 * computed: whether that is worth it depends on what was measured. */
static void plans_read_hardly_anything_across_a_slow_port(void **state)
{
    int64_t unaware, slow, fast;

    (void)state;
    run("auto", "1");
    count_rows("auto", &unaware, &fast);
    assert_true(unaware > 0);
    end();
    run("measured", "12");
    count_rows("measured", &slow, &fast);
    assert_true(8 * slow <= unaware);
    assert_true(fast > 0);
    for (uint32_t node = 0; node < HOSTS; node++) {
        expect_links(node);
    }
    expect_busy();
    end();
}

/* Of a node's own links, also when no job is there. */
static void nodes_say_how_fast_peers_are_reached(void **state)
{
    json_t *root = ask(0, "nodes", NULL), *nodes = json_object_get(root, "nodes");

    (void)state;
    for (uint32_t node = 1; node < HOSTS; node++) {
        json_t *peer = json_array_get(nodes, node);
        expect_rate("node-a", "node-a", json_string_value(json_object_get(peer, "name")),
                    node == SLOW, json_real_value(json_object_get(peer, "bytes_per_second")));
    }
    json_decref(root);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(plans_read_hardly_anything_across_a_slow_port),
        cmocka_unit_test(nodes_say_how_fast_peers_are_reached),
    };
    char why[256];

    netns = netns_new(1, why, sizeof(why));
    const bool can_shape = netns != NULL && netns_shape(netns, 0, SLOW_MBITS);
    netns = netns_free(netns);
    if (!can_shape) {
        print_message("skipped: no network namespaces with shaped links here\n");
        return 77;
    }
    return cmocka_run_group_tests_name("links", tests, start, stop);
}
