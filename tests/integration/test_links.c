/*
 * Links whose speeds daemons measure: three hosts, one of them behind a slow port. Every link gets
 * a rate, all nodes agree on it, and plans by measured speeds cut no long sequence across the slow
 * port. Load only slows links down, which changes none of this. tests/bench/bench_links.c measures
 * the accuracy; tests/unit/net/test_link_meter.c and test_plan_links.c have the rules.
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
#define LONG_TOKENS 12000 /* of the longest sequence of link_worker */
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
    cluster_start(&cluster, &(struct cluster_options){.nodes = HOSTS,
                                                      .netns = netns,
                                                      .step_timeout = "60s",
                                                      .peer_silence = "60s"});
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

/* Key rows that ranks read of each other, between the slow node and others. */
static int64_t count_slow_rows(const char *job)
{
    json_t *root = ask(0, "shards", job), *shard, *cell;
    int64_t rows = 0;
    size_t i, c;

    json_array_foreach(json_object_get(root, "shards"), i, shard)
    {
        json_array_foreach(json_object_get(shard, "cells"), c, cell)
        {
            const json_int_t source = json_integer_value(json_object_get(cell, "source"));
            if ((i == SLOW) != (source == SLOW)) {
                rows += json_integer_value(json_object_get(cell, "need_rows"));
            }
        }
    }
    json_decref(root);
    print_message("%s: %" PRId64 " rows over slow links\n", job, rows);
    return rows;
}

static double number(const json_t *object, const char *key)
{
    assert_true(json_is_number(json_object_get(object, key)));
    return json_number_value(json_object_get(object, key));
}

/* Load can make a link seem arbitrarily slow, but not much faster than it is shaped. */
static void expect_rate(double rate, bool is_slow)
{
    assert_in_range((uint64_t)rate, 1, 2 * (is_slow ? SLOW_MBITS : FAST_MBITS) * 1000000 / 8);
}

static bool is_slow_node(const json_t *name)
{
    return strcmp(json_string_value(name), "node-b") == 0;
}

/* Every link was measured, and @node reports the same rates as node 0. */
static void expect_links(uint32_t node)
{
    json_t *first = ask(0, "shards", "measured"), *root = ask(node, "shards", "measured");
    json_t *links = json_object_get(root, "links"), *link;
    size_t i;

    assert_int_equal(json_array_size(links), HOSTS * (HOSTS - 1));
    json_array_foreach(links, i, link)
    {
        static const char *const same[] = {"from", "to", "bytes_per_second",
                                           "planned_bytes_per_second"};
        const json_t *other = json_array_get(json_object_get(first, "links"), i);
        for (size_t k = 0; k < sizeof(same) / sizeof(same[0]); k++) {
            assert_true(
                json_equal(json_object_get(link, same[k]), json_object_get(other, same[k])));
        }
        expect_rate(number(link, "bytes_per_second"),
                    is_slow_node(json_object_get(link, "from")) ||
                        is_slow_node(json_object_get(link, "to")));
        assert_true(number(link, "planned_bytes_per_second") > 0);
        assert_true(number(link, "latency_seconds") >= 0);
    }
    json_decref(root);
    json_decref(first);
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
    assert_true(seconds > 0 && busy > seconds / 2);
}

/* Cutting the long sequence there sends all of its rows across. Whether it is worth cutting a short
 * one depends on what was measured. */
static void plans_cut_no_long_sequence_across_a_slow_port(void **state)
{
    (void)state;
    run("auto", "1");
    assert_true(count_slow_rows("auto") >= LONG_TOKENS);
    end();
    run("measured", "12");
    assert_true(count_slow_rows("measured") < LONG_TOKENS);
    for (uint32_t node = 1; node < HOSTS; node++) {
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
        expect_rate(number(json_array_get(nodes, node), "bytes_per_second"), node == SLOW);
    }
    json_decref(root);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(plans_cut_no_long_sequence_across_a_slow_port),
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
