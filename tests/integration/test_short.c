/*
 * Small collectives by the short way, in real workers with a real daemon: the values are those that
 * daemons give, and whatever goes wrong has the words, the culprit and the deadline that it has
 * without a short way.
 */
#include "tests/support/survivors.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <inttypes.h>
#include <seqsync/collective.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define RANKS_MAX 8
#define JOB_MS 120000
/* Far below the timeout of workers, and below the step timeout except in tests of that timeout. */
#define TOLD_MS 60000

static struct cluster cluster;
static const uint32_t one_node[RANKS_MAX];
static const uint32_t two_nodes[RANKS_MAX] = {1, 0, 0, 1, 1, 0, 1, 0};

static void start(uint32_t nodes, const char *step_timeout)
{
    const struct cluster_options options = {.nodes = nodes, .step_timeout = step_timeout};

    cluster_start(&cluster, &options);
}

static int start_1(void **state)
{
    (void)state;
    start(1, "1h");
    return 0;
}

static int start_2(void **state)
{
    (void)state;
    start(2, "1h");
    return 0;
}

static int start_with_deadline(void **state)
{
    (void)state;
    start(1, "3s");
    return 0;
}

static int stop(void **state)
{
    (void)state;
    return cluster_stop(&cluster) == 0 ? 0 : -1;
}

static void job_end(void)
{
    cluster_clear_workers(&cluster);
    assert_true(proc_wait_until(cluster_memory_is_gone, &cluster, 10000));
}

/* ---- jobs that succeed ---- */

struct outcome {
    uint64_t digest; /* of all results, the same on all ranks */
    uint64_t went_short;
    uint64_t calls;
};

static struct outcome run(uint32_t ranks, const uint32_t *nodes, const char *what, const char *arg)
{
    const char *const argv[] = {"short_worker", what, arg, NULL};
    int statuses[CLUSTER_WORKERS_MAX];
    struct outcome first = {0, 0, 0};

    cluster_run(&cluster, what, argv, ranks, nodes);
    assert_true(cluster_wait(&cluster, JOB_MS, statuses));
    for (uint32_t rank = 0; rank < ranks; rank++) {
        struct outcome outcome = {0, 0, 0};
        const char *at = strstr(proc_out(cluster.workers[rank]), " digest ");
        if (statuses[rank] != 0 || at == NULL ||
            sscanf(at, " digest %" SCNx64 " short %" SCNu64 " of %" SCNu64, &outcome.digest,
                   &outcome.went_short, &outcome.calls) != 3) {
            fail_msg("rank %u of %u, %s %s: status %d\n%s", rank, ranks, what, arg, statuses[rank],
                     proc_out(cluster.workers[rank]));
        }
        first = rank == 0 ? outcome : first;
        assert_int_equal(outcome.digest, first.digest);
        assert_int_equal(outcome.calls, first.calls);
    }
    job_end();
    return first;
}

/* On a busy machine somebody may be late now and then; most must have gone the short way. */
static void assert_went_short(const struct outcome *outcome)
{
    assert_in_range(outcome->went_short, outcome->calls / 2, outcome->calls);
}

static void values_have_the_bits_of_the_daemons_on_1_to_8_ranks(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= RANKS_MAX; ranks++) {
        const struct outcome near = run(ranks, one_node, "table", "-1");
        const struct outcome far = run(ranks, one_node, "table", "all");
        assert_went_short(&near);
        assert_int_equal(far.went_short, 0);
        assert_int_equal(near.digest, far.digest);
    }
}

static void ranks_follow_the_one_that_asks_the_daemon(void **state)
{
    (void)state;
    const struct outcome near = run(3, one_node, "table", "-1");
    const struct outcome mixed = run(3, one_node, "table", "1");
    assert_int_equal(mixed.went_short, 0);
    assert_int_equal(mixed.digest, near.digest);
}

static void a_hundred_thousand_in_a_row_are_right(void **state)
{
    (void)state;
    for (uint32_t ranks = 2; ranks <= 4; ranks += 2) {
        const struct outcome outcome = run(ranks, one_node, "many", "100000");
        assert_int_equal(outcome.calls, 100000);
        assert_went_short(&outcome);
    }
}

static void ranks_on_several_nodes_get_the_same_bits_without_a_short_way(void **state)
{
    (void)state;
    const struct outcome near = run(5, one_node, "table", "-1");
    const struct outcome far = run(5, two_nodes, "table", "-1");
    assert_went_short(&near);
    assert_int_equal(far.went_short, 0);
    assert_int_equal(near.digest, far.digest);
}

/* Of 16 KiB each: they go as data, summed, and not one by one to the conductor. */
static void what_many_ranks_add_leaves_their_node_once(void **state)
{
    enum { RANKS = 17, CALLS = 10 };
    uint32_t nodes[RANKS];

    (void)state;
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        nodes[rank] = rank % 2;
    }
    const uint64_t before = cluster_counter(&cluster, 1, "bulk_sent_bytes");
    (void)run(RANKS, nodes, "full", "10");
    const uint64_t sent = cluster_counter(&cluster, 1, "bulk_sent_bytes") - before;
    assert_int_equal(sent, CALLS * SEQSYNC_ALL_REDUCE_BYTES_MAX);
}

/* The first node conducts, and has none of the ranks. */
static void a_node_that_only_follows_has_a_short_way_of_its_own(void **state)
{
    static const uint32_t second[RANKS_MAX] = {1, 1, 1, 1, 1, 1, 1, 1};

    (void)state;
    const struct outcome near = run(3, second, "table", "-1");
    const struct outcome mixed = run(3, second, "table", "2");
    assert_went_short(&near);
    assert_int_equal(mixed.went_short, 0);
    assert_int_equal(mixed.digest, near.digest);
}

/* ---- jobs that fail ---- */

#define CULPRIT 2
#define FAULTY_RANKS 4

/* All others get @code ("" = any) and a text with @names. */
static void run_fault(const char *fault, const char *code, const char *names)
{
    const char *const argv[] = {"short_worker", fault, "2", NULL};
    char wanted[128], why[8192];

    cluster_run(&cluster, fault, argv, FAULTY_RANKS, one_node);
    snprintf(wanted, sizeof(wanted), "rank %d did %s", CULPRIT, fault);
    if (strcmp(fault, "overflow") != 0) {
        assert_true(proc_wait_line(cluster.workers[CULPRIT], wanted, NULL, JOB_MS));
    }
    if (!survivors_failed(&cluster, CULPRIT, code, names, TOLD_MS, why, sizeof(why))) {
        fail_msg("%s: %s", fault, why);
    }
    job_end();
    const struct outcome good = run(2, one_node, "many", "1000");
    assert_went_short(&good);
}

static void another_collective_is_named_with_its_rank_and_number(void **state)
{
    (void)state;
    run_fault("differ", "INVALID",
              "rank 2 on node-a called another collective than ranks 0,1,3 as collective 101");
}

static void a_sum_without_an_i64_is_named_with_its_number(void **state)
{
    (void)state;
    run_fault("overflow", "INVALID", "collective 101 has a sum that exceeds 64 bits");
}

static void who_does_not_come_is_named_at_the_deadline(void **state)
{
    (void)state;
    run_fault("idle", "TIMEOUT", "rank 2 on node-a has not entered collective 101 within 3 s");
}

static void a_worker_that_is_killed_is_named_at_once(void **state)
{
    (void)state;
    run_fault("kill", "WORKER_LOST", "rank 2 on node-a was lost");
}

static void a_worker_that_leaves_is_named_at_once(void **state)
{
    (void)state;
    run_fault("leave", "WORKER_LOST", "rank 2 on node-a left the job");
}

static void who_gave_up_can_join_again_at_once(void **state)
{
    (void)state;
    (void)run(1, one_node, "again", "");
}

/* What it writes may lead the others astray, for as long as the daemon waits at most. */
static void a_worker_that_scribbles_over_the_memory_keeps_nobody(void **state)
{
    (void)state;
    run_fault("scribble", "", "");
}

static void a_daemon_that_is_gone_is_noticed(void **state)
{
    static const char *const argv[] = {"short_worker", "endless", NULL};
    int statuses[RANKS_MAX];

    (void)state;
    cluster_run(&cluster, "endless", argv, 2, one_node);
    for (uint32_t rank = 0; rank < 2; rank++) {
        assert_true(proc_wait_line(cluster.workers[rank], "runs", NULL, JOB_MS));
    }
    proc_signal(cluster.daemons[0], SIGKILL);
    assert_true(cluster_wait(&cluster, TOLD_MS, statuses));
    for (uint32_t rank = 0; rank < 2; rank++) {
        assert_int_equal(statuses[rank], 3);
        assert_non_null(strstr(proc_out(cluster.workers[rank]), "failed DAEMON_LOST:"));
    }
    cluster_clear_workers(&cluster);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(values_have_the_bits_of_the_daemons_on_1_to_8_ranks,
                                        start_1, stop),
        cmocka_unit_test_setup_teardown(ranks_follow_the_one_that_asks_the_daemon, start_1, stop),
        cmocka_unit_test_setup_teardown(a_hundred_thousand_in_a_row_are_right, start_1, stop),
        cmocka_unit_test_setup_teardown(
            ranks_on_several_nodes_get_the_same_bits_without_a_short_way, start_2, stop),
        cmocka_unit_test_setup_teardown(what_many_ranks_add_leaves_their_node_once, start_2, stop),
        cmocka_unit_test_setup_teardown(a_node_that_only_follows_has_a_short_way_of_its_own,
                                        start_2, stop),
        cmocka_unit_test_setup_teardown(another_collective_is_named_with_its_rank_and_number,
                                        start_1, stop),
        cmocka_unit_test_setup_teardown(a_sum_without_an_i64_is_named_with_its_number, start_1,
                                        stop),
        cmocka_unit_test_setup_teardown(who_does_not_come_is_named_at_the_deadline,
                                        start_with_deadline, stop),
        cmocka_unit_test_setup_teardown(a_worker_that_is_killed_is_named_at_once, start_1, stop),
        cmocka_unit_test_setup_teardown(a_worker_that_leaves_is_named_at_once, start_1, stop),
        cmocka_unit_test_setup_teardown(who_gave_up_can_join_again_at_once, start_1, stop),
        cmocka_unit_test_setup_teardown(a_worker_that_scribbles_over_the_memory_keeps_nobody,
                                        start_with_deadline, stop),
        cmocka_unit_test_setup_teardown(a_daemon_that_is_gone_is_noticed, start_1, stop),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("short", tests, NULL, NULL);
}
