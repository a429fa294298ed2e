/*
 * Buckets of every type, in real workers with real daemons: exact values, equal bits on all ranks
 * and for every spread of the ranks over nodes. And wire formats: how near, how small, and that all
 * ranks have the same.
 */
#include "tests/support/cluster.h"
#include "tests/support/sanitized.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define RANKS_MAX 5
#define NODES_MAX 3
#define JOB_MS 120000

static struct cluster cluster;
static const char *type; /* the worker's last argument, if there is one before it; NULL = none */
static const uint32_t spreads[NODES_MAX][RANKS_MAX] = {
    {0, 0, 0, 0, 0}, {1, 0, 0, 1, 1}, {2, 0, 1, 0, 2}};

static void start(uint32_t nodes)
{
    const struct cluster_options options = {.nodes = nodes, .step_timeout = "30s"};

    cluster_start(&cluster, &options);
}

/* Five nodes in teams of three and two, as many nodes are. */
static void start_teams(void)
{
    static const char *const extra[] = {"peers.direct-nodes=3", NULL};
    const struct cluster_options options = {
        .nodes = RANKS_MAX, .step_timeout = "60s", .extra = extra};

    cluster_start(&cluster, &options);
}

static int stop(void **state)
{
    (void)state;
    type = NULL;
    return cluster_stop(&cluster) == 0 ? 0 : -1;
}

static void job_end(void)
{
    cluster_clear_workers(&cluster);
    assert_true(proc_wait_until(cluster_memory_is_gone, &cluster, 10000));
}

static uint64_t went_short; /* sums of the last run that its ranks did without the daemon, each */

/* The digest of all results, the same on all ranks. @more: NULL, or another argument. */
static uint64_t run_with(uint32_t ranks, const uint32_t *nodes, const char *what, const char *arg,
                         const char *more)
{
    const char *const argv[] = {"bucket_worker", what, arg, more, more != NULL ? type : NULL, NULL};
    int statuses[RANKS_MAX];
    uint64_t first = 0;

    cluster_run(&cluster, what, argv, ranks, nodes);
    assert_true(cluster_wait(&cluster, JOB_MS, statuses));
    for (uint32_t rank = 0; rank < ranks; rank++) {
        uint64_t digest;
        const char *at = strstr(proc_out(cluster.workers[rank]), " digest ");
        if (statuses[rank] != 0 || at == NULL ||
            sscanf(at, " digest %" SCNx64 " short %" SCNu64, &digest, &went_short) != 2) {
            fail_msg("rank %u of %u, %s %s: status %d\n%s", rank, ranks, what, arg, statuses[rank],
                     proc_out(cluster.workers[rank]));
        }
        first = rank == 0 ? digest : first;
        assert_int_equal(digest, first);
    }
    job_end();
    return first;
}

static uint64_t run(uint32_t ranks, const uint32_t *nodes, const char *what, const char *arg)
{
    return run_with(ranks, nodes, what, arg, NULL);
}

static uint64_t digests[RANKS_MAX + 1];

static void every_type_is_exact_on_one_node(void **state)
{
    (void)state;
    start(1);
    for (uint32_t ranks = 1; ranks <= RANKS_MAX; ranks++) {
        digests[ranks] = run(ranks, spreads[0], "types", "2");
    }
}

static void every_type_has_the_same_bits_on_several_nodes(void **state)
{
    (void)state;
    start(NODES_MAX);
    for (uint32_t ranks = 2; ranks <= RANKS_MAX; ranks++) {
        for (uint32_t nodes = 2; nodes <= NODES_MAX; nodes++) {
            assert_int_equal(run(ranks, spreads[nodes - 1], "types", "2"), digests[ranks]);
        }
    }
}

/* Frames of one transfer go by all of them, and come in any order. */
static void every_type_has_the_same_bits_over_several_stripes(void **state)
{
    static const char *const extra[] = {"peers.bulk-stripes=4", "peers.io-threads=4", NULL};

    (void)state;
    cluster_start(&cluster, &(struct cluster_options){
                                .nodes = NODES_MAX, .step_timeout = "30s", .extra = extra});
    assert_int_equal(run(RANKS_MAX, spreads[2], "types", "2"), digests[RANKS_MAX]);
}

/* Rank 0, whose replicated buckets count, is in the one team, then in the other. */
static const uint32_t team_spreads[2][RANKS_MAX] = {{4, 0, 2, 1, 3}, {1, 3, 4, 0, 2}};

static void every_type_has_the_same_bits_in_teams(void **state)
{
    (void)state;
    start_teams();
    for (size_t i = 0; i < 2; i++) {
        assert_int_equal(run(RANKS_MAX, team_spreads[i], "types", "2"), digests[RANKS_MAX]);
    }
}

/* ---- wire formats ---- */

#define WIRE_STEPS "24"
#define WIRE_BYTES (24 * UINT64_C(300001) * 4) /* of the worker's f32, in all steps */

/* What one node sends in a run, which is done twice, with equal bits. */
static uint64_t measure(const char *what, const uint32_t *nodes, uint64_t *ret_digest)
{
    const uint64_t before = cluster_counter(&cluster, 0, "bulk_sent_bytes");
    *ret_digest = run_with(RANKS_MAX, nodes, what, WIRE_STEPS, "2");
    const uint64_t sent = cluster_counter(&cluster, 0, "bulk_sent_bytes") - before;

    assert_int_equal(run_with(RANKS_MAX, nodes, what, WIRE_STEPS, "2"), *ret_digest);
    return sent;
}

static void encoded_sums_are_small_near_and_equal_on_all_ranks(void **state)
{
    (void)state;
    uint64_t exact, bf16, int8;

    start(2);
    const uint64_t sent = measure("exact", spreads[1], &exact);
    const uint64_t sent_bf16 = measure("bf16", spreads[1], &bf16);
    const uint64_t sent_int8 = measure("int8", spreads[1], &int8);
    print_message("sent %" PRIu64 " bytes, in bf16 %" PRIu64 ", in int8 %" PRIu64 "\n", sent,
                  sent_bf16, sent_int8);
    /* Of n nodes, each has to send 2 (n - 1) / n of a sum's bytes. */
    assert_in_range(sent, WIRE_BYTES, WIRE_BYTES * 102 / 100);
    assert_in_range(sent_bf16 * 1000 / sent, 495, 505);
    assert_in_range(sent_int8 * 1000 / sent, 250, 66 * 1000 / 256 + 3);
    assert_int_not_equal(exact, bf16);
    assert_int_not_equal(exact, int8);
}

/* As they are, sums take 4 bytes of an element, and means 2. */
static void sums_of_bf16_and_f16_are_encoded_too(void **state)
{
    static const char *const types[] = {"bf16", "f16"};
    uint64_t exact, bf16, int8;

    (void)state;
    start(2);
    for (size_t i = 0; i < 2; i++) {
        type = types[i];
        const uint64_t sent = measure("exact", spreads[1], &exact);
        assert_in_range(measure("bf16", spreads[1], &bf16) * 1000 / sent, 662, 672);
        assert_in_range(measure("int8", spreads[1], &int8) * 1000 / sent, 335, 348);
        assert_int_not_equal(exact, bf16);
        assert_int_not_equal(exact, int8);
    }
}

static void encoded_sums_hold_their_bounds_on_three_nodes(void **state)
{
    (void)state;
    start(NODES_MAX);
    (void)run(RANKS_MAX, spreads[2], "bf16", "3");
    (void)run(RANKS_MAX, spreads[2], "int8", WIRE_STEPS);
}

static void encoded_sums_hold_their_bounds_in_teams(void **state)
{
    static const char *const formats[] = {"bf16", "int8"};

    (void)state;
    start_teams();
    for (size_t i = 0; i < 2; i++) {
        const uint64_t digest = run_with(RANKS_MAX, team_spreads[i], formats[i], "8", "3");
        assert_int_equal(run_with(RANKS_MAX, team_spreads[i], formats[i], "8", "3"), digest);
        type = "f16";
        (void)run_with(RANKS_MAX, team_spreads[i], formats[i], "8", "3");
        type = NULL;
    }
}

static void what_a_rank_lost_of_few_tokens_weighs_no_more_when_it_has_many(void **state)
{
    (void)state;
    start(2);
    (void)run(2, spreads[1], "uneven", "4");
}

static void a_skipped_or_empty_step_leaves_no_trace_in_the_residual(void **state)
{
    (void)state;
    start(2);
    assert_int_equal(run(3, spreads[1], "skip", "8"), run(3, spreads[1], "int8", "8"));
}

static void what_an_encoding_lost_is_handed_to_the_next_session(void **state)
{
    (void)state;
    start_teams();
    (void)run_with(RANKS_MAX, team_spreads[0], "resume", "8", "3");
    (void)run(3, spreads[1], "resume", "8");
}

static void one_node_encodes_nothing(void **state)
{
    (void)state;
    start(1);
    const uint64_t exact = run(3, spreads[0], "exact", "2");
    assert_int_equal(run(3, spreads[0], "bf16", "2"), exact);
    assert_int_equal(run(3, spreads[0], "int8", "2"), exact);
}

/* ---- small buckets ---- */

#define SMALL_STEPS "40" /* of which 30 are not skipped, with 3 or 4 sums that are waited for */

static void small_buckets_have_the_same_bits_whoever_sums_them(void **state)
{
    (void)state;
    start(1);
    for (uint32_t ranks = 1; ranks <= 3; ranks += 2) {
        const uint64_t near = run(ranks, spreads[0], "small", SMALL_STEPS);
        /* On a busy machine somebody may be late now and then. */
        assert_in_range(went_short, 60, 40 * 4);
        assert_int_equal(run_with(ranks, spreads[0], "small", SMALL_STEPS, "0"), near);
        assert_int_equal(went_short, 0);
        assert_int_equal(run_with(ranks, spreads[0], "small", SMALL_STEPS, "all"), near);
        assert_int_equal(went_short, 0);
    }
}

static void a_step_waits_for_no_page(void **state)
{
    (void)state;
#ifdef __SANITIZE_THREAD__
    print_message("skipped: ThreadSanitizer's own memory causes page faults\n");
    skip();
#endif
    start(1);
    /* A fault brings 16 pages that are read, so those of another rank's small bucket take 32 or
     * more. A sanitizer's own memory comes page by page. */
    (void)run_with(2, spreads[0], "pages", "2", SANITIZED ? "2048" : "24");
}

/* Only all five together are too much, and no node has more than one. */
static void counts_beyond_64_bits_are_the_callers_fault_on_several_nodes_too(void **state)
{
    static const char *const argv[] = {"bucket_worker", "overflow", "1", NULL};
    int statuses[RANKS_MAX];

    (void)state;
    start_teams();
    cluster_run(&cluster, "overflow", argv, RANKS_MAX, team_spreads[0]);
    assert_true(cluster_wait(&cluster, JOB_MS, statuses));
    for (uint32_t rank = 0; rank < RANKS_MAX; rank++) {
        const char *out = proc_out(cluster.workers[rank]);
        if (statuses[rank] != 3 || !strstr(out, "INVALID") || !strstr(out, "64 bits")) {
            fail_msg("rank %u: status %d\n%s", rank, statuses[rank], out);
        }
    }
    job_end();
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_teardown(every_type_is_exact_on_one_node, stop),
        cmocka_unit_test_teardown(every_type_has_the_same_bits_on_several_nodes, stop),
        cmocka_unit_test_teardown(every_type_has_the_same_bits_over_several_stripes, stop),
        cmocka_unit_test_teardown(every_type_has_the_same_bits_in_teams, stop),
        cmocka_unit_test_teardown(encoded_sums_are_small_near_and_equal_on_all_ranks, stop),
        cmocka_unit_test_teardown(sums_of_bf16_and_f16_are_encoded_too, stop),
        cmocka_unit_test_teardown(encoded_sums_hold_their_bounds_on_three_nodes, stop),
        cmocka_unit_test_teardown(encoded_sums_hold_their_bounds_in_teams, stop),
        cmocka_unit_test_teardown(what_a_rank_lost_of_few_tokens_weighs_no_more_when_it_has_many,
                                  stop),
        cmocka_unit_test_teardown(a_skipped_or_empty_step_leaves_no_trace_in_the_residual, stop),
        cmocka_unit_test_teardown(what_an_encoding_lost_is_handed_to_the_next_session, stop),
        cmocka_unit_test_teardown(one_node_encodes_nothing, stop),
        cmocka_unit_test_teardown(small_buckets_have_the_same_bits_whoever_sums_them, stop),
        cmocka_unit_test_teardown(a_step_waits_for_no_page, stop),
        cmocka_unit_test_teardown(counts_beyond_64_bits_are_the_callers_fault_on_several_nodes_too,
                                  stop),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("buckets", tests, NULL, NULL);
}
