/*
 * Collectives over groups, in real workers with a real daemon: right values for every kind, group,
 * type and count, and a named culprit for whatever goes wrong.
 */
#include "tests/support/sanitized.h"
#include "tests/support/survivors.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <jansson.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define RANKS_MAX 24
#define MANY 18 /* nodes: more than exchange directly */
#define JOB_MS 120000
/* Far below the timeout of workers, and below the step timeout except in tests of that timeout. */
#define TOLD_MS 60000

static struct cluster cluster;
static const uint32_t one_node[RANKS_MAX];

/* Waits of some seconds are for tests of deadlines: elsewhere a rank may wait for another that does
 * hundreds of collectives over other groups first. */
static int start_nodes(uint32_t nodes, const char *step_timeout)
{
    const struct cluster_options options = {.nodes = nodes, .step_timeout = step_timeout};

    cluster_start(&cluster, &options);
    return 0;
}

static int start(void **state)
{
    (void)state;
    return start_nodes(1, "3s");
}

static int start_patient(void **state)
{
    (void)state;
    return start_nodes(1, "100s");
}

/* Teams of two and three nodes, as many nodes are; and as many as have them by themselves. */
static int start_teams(void **state)
{
    static const char *const extra[] = {"peers.direct-nodes=3", NULL};
    const struct cluster_options options = {.nodes = 5, .step_timeout = "100s", .extra = extra};

    (void)state;
    cluster_start(&cluster, &options);
    return 0;
}

static int start_3_with_keys(void **state)
{
    (void)state;
    cluster_start(&cluster,
                  &(struct cluster_options){.nodes = 3, .step_timeout = "100s", .keys = true});
    return 0;
}

/* They may have to wait for a processor. */
static int start_many(void **state)
{
    const struct cluster_options options = {
        .nodes = MANY, .step_timeout = "100s", .peer_silence = "60s"};

    (void)state;
    cluster_start(&cluster, &options);
    return 0;
}

static int start_3(void **state)
{
    (void)state;
    return start_nodes(3, "3s");
}

static int start_3_patient(void **state)
{
    (void)state;
    return start_nodes(3, "100s");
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

static void run(uint32_t ranks, const uint32_t *nodes, const char *what, const char *arg)
{
    char layout[RANKS_MAX + 1] = "";
    const char *const argv[] = {"group_worker", what, arg, layout, NULL};
    int statuses[RANKS_MAX];

    for (uint32_t rank = 0; rank < ranks; rank++) {
        layout[rank] = (char)('0' + nodes[rank]);
    }
    cluster_run(&cluster, what, argv, ranks, nodes);
    assert_true(cluster_wait(&cluster, JOB_MS, statuses));
    bool right = true;
    for (uint32_t rank = 0; rank < ranks; rank++) {
        const char *out = proc_out(cluster.workers[rank]);
        if (statuses[rank] != 0 || strstr(out, " done") == NULL) {
            print_error("rank %u of %u, %s %s: status %d\n%s", rank, ranks, what, arg,
                        statuses[rank], out);
            right = false;
        }
    }
    assert_true(right);
    job_end();
}

static void every_kind_is_right_over_every_group_of_1_to_4_ranks(void **state)
{
    (void)state;
    /* Four ranks have groups of all these sizes, too, which is enough for a sanitizer. */
    for (uint32_t ranks = SANITIZED ? 4 : 1; ranks <= 4; ranks++) {
        run(ranks, one_node, "table", "shared");
        run(ranks, one_node, "table", "private");
    }
}

static void ranks_begin_groups_in_other_orders(void **state)
{
    (void)state;
    run(1, one_node, "async", "");
    run(2, one_node, "async", "");
    run(4, one_node, "async", "");
}

/* Neighbours together, every other one, and one each: also groups that lie on some of the nodes, or
 * on one that does not conduct. */
static const uint32_t together[RANKS_MAX] = {0, 0, 1, 1, 2, 2};
static const uint32_t mixed[RANKS_MAX] = {2, 0, 1, 2, 0};
static const uint32_t apart[RANKS_MAX] = {1, 0, 2};

static void every_kind_is_right_over_every_group_on_2_and_3_nodes(void **state)
{
    (void)state;
    run(2, apart, "table", "shared");
    run(3, apart, "table", "private");
    run(4, together, "table", "shared");
    run(5, mixed, "table", "shared");
}

static void streams_longer_than_a_window_are_right(void **state)
{
    (void)state;
    run(3, apart, "long", "shared");
    run(5, mixed, "long", "private");
}

static void long_streams_are_right_with_keys(void **state)
{
    (void)state;
    run(3, apart, "long", "shared");
}

static void ranks_on_3_nodes_begin_groups_in_other_orders(void **state)
{
    (void)state;
    run(3, apart, "async", "");
    run(6, together, "async", "");
}

static void all_kinds_are_under_way_at_once(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= 4; ranks++) {
        run(ranks, one_node, "flights", ranks % 2 == 0 ? "private" : "shared");
    }
}

static void all_kinds_are_under_way_at_once_between_nodes(void **state)
{
    (void)state;
    run(3, apart, "flights", "shared");
    run(5, mixed, "flights", "shared");
    run(6, together, "flights", "private");
}

/* The worker knows nothing of teams: it adds as the direct way does. */
static void every_kind_has_the_same_bits_in_teams(void **state)
{
    static const uint32_t each[RANKS_MAX] = {4, 0, 2, 1, 3}, shared[RANKS_MAX] = {0, 3, 1, 4, 2, 1};

    (void)state;
    run(5, each, "whole", "shared");
    run(6, shared, "whole", "private");
    run(6, shared, "flights", "shared"); /* groups on some of the nodes */
}

static void every_kind_has_the_same_bits_on_many_nodes(void **state)
{
    uint32_t nodes[RANKS_MAX];

    (void)state;
    for (uint32_t rank = 0; rank < MANY; rank++) {
        nodes[rank] = rank * 7 % MANY;
    }
    run(MANY, nodes, "brief", "shared");
}

/* One node of three: the group is all that counts. */
static void a_group_on_one_node_of_a_larger_cluster_is_served(void **state)
{
    static const uint32_t second[RANKS_MAX] = {1, 1, 1, 1, 1, 1, 1, 1};

    (void)state;
    run(3, second, "table", "shared");
}

static void case_s24_a_result_does_not_exist_before_it_has_arrived(void **state)
{
    (void)state;
    run(1, one_node, "late", "");
    run(3, one_node, "late", "");
}

static void case_s25_an_all_to_all_and_its_inverse_give_back_every_element(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= 5; ranks++) {
        run(ranks, one_node, "switch", "shared");
    }
    run(4, one_node, "switch", "private");
}

static void
case_s25_an_all_to_all_between_nodes_and_its_inverse_give_back_every_element(void **state)
{
    (void)state;
    run(3, apart, "switch", "shared");
    run(5, mixed, "switch", "private");
    run(4, together, "gather", "shared");
    run(5, mixed, "late", "");
}

static void case_s31_a_gather_along_the_last_axis_keeps_rows(void **state)
{
    (void)state;
    run(2, one_node, "gather", "shared");
    run(4, one_node, "gather", "private");
}

static void wrong_arguments_are_refused_and_change_nothing(void **state)
{
    (void)state;
    run(2, one_node, "misuse", "shared");
}

/* ---- what is shown ---- */

static json_t *ask(const char *const *args)
{
    char *out;

    assert_int_equal(cluster_ctl(&cluster, 0, args, &out), 0);
    json_t *root = json_loads(out, 0, NULL);
    free(out);
    assert_non_null(root);
    return root;
}

/* Of a job or a rank; its times are there if something came. */
static uint64_t shown_bytes(const json_t *of)
{
    const json_t *collectives = json_object_get(of, "collectives");
    const json_int_t bytes = json_integer_value(json_object_get(collectives, "bytes"));

    assert_int_equal(json_integer_value(json_object_get(json_object_get(of, "keys"), "bytes")), 0);
    assert_true(json_number_value(json_object_get(collectives, "busy_seconds")) > 0);
    assert_true(json_is_number(json_object_get(collectives, "wait_seconds")));
    return (uint64_t)bytes;
}

/* What group_worker's all-to-all brings to a node. */
static uint64_t counted_bytes(uint32_t ranks, uint32_t node)
{
    uint64_t bytes = 0;

    for (uint32_t from = 0; from < ranks; from++) {
        for (uint32_t to = 0; to < ranks; to++) {
            const bool comes = mixed[from] != node && mixed[to] == node;
            bytes += comes ? 1000 * (to + 1) * sizeof(float) : 0;
        }
    }
    return bytes;
}

/* Attention by heads is nothing else, and whoever looks for the time that it takes must find it. */
static void what_goes_by_collectives_is_counted_byte_by_byte(void **state)
{
    static const char *const argv[] = {"group_worker", "counted", NULL};
    static const char *const jobs[] = {"jobs", "--json", NULL};
    static const char *const shards[] = {"shards", "counted", "--json", NULL};
    const uint32_t ranks = 5;
    int statuses[RANKS_MAX];

    (void)state;
    cluster_run(&cluster, "counted", argv, ranks, mixed);
    for (uint32_t rank = 0; rank < ranks; rank++) {
        assert_true(proc_wait_line(cluster.workers[rank], " counted", NULL, JOB_MS));
    }
    json_t *root = ask(jobs);
    assert_int_equal(shown_bytes(json_array_get(json_object_get(root, "jobs"), 0)),
                     counted_bytes(ranks, 0) + counted_bytes(ranks, 1) + counted_bytes(ranks, 2));
    json_decref(root);
    root = ask(shards);
    for (uint32_t rank = 0; rank < ranks; rank++) {
        assert_int_equal(shown_bytes(json_array_get(json_object_get(root, "shards"), rank)),
                         counted_bytes(ranks, mixed[rank]));
    }
    json_decref(root);
    for (uint32_t rank = 0; rank < ranks; rank++) {
        proc_signal(cluster.workers[rank], SIGUSR1);
    }
    assert_true(cluster_wait(&cluster, JOB_MS, statuses));
    for (uint32_t rank = 0; rank < ranks; rank++) {
        assert_int_equal(statuses[rank], 0);
    }
    job_end();
}

/* ---- jobs that fail ---- */

#define CULPRIT 2
#define FAULTY_RANKS 4

/* All others get @code and a text with @names. */
static void run_fault(const char *fault, const uint32_t *nodes, const char *code, const char *names)
{
    const char *const argv[] = {"group_worker", fault, "2", NULL};
    char wanted[128], why[8192];

    cluster_run(&cluster, fault, argv, FAULTY_RANKS, nodes);
    snprintf(wanted, sizeof(wanted), "rank %d did %s", CULPRIT, fault);
    assert_true(proc_wait_line(cluster.workers[CULPRIT], wanted, NULL, JOB_MS));
    if (strcmp(fault, "endless") == 0) {
        proc_signal(cluster.workers[CULPRIT], SIGKILL);
    }
    if (!survivors_failed(&cluster, CULPRIT, code, names, TOLD_MS, why, sizeof(why))) {
        fail_msg("%s: %s", fault, why);
    }
    job_end();
    run(2, one_node, "gather", "shared");
}

static void another_collective_is_named(void **state)
{
    (void)state;
    run_fault("differ", one_node, "INVALID",
              "rank 2 on node-a called another collective than ranks 0,3 in the group of ranks "
              "0,2,3");
}

static void other_counts_are_named(void **state)
{
    (void)state;
    run_fault("counts", one_node, "INVALID",
              "rank 2 on node-a gives 999 elements to rank 0 in a collective, which takes 1000");
}

static void who_does_not_come_is_named_at_the_deadline(void **state)
{
    (void)state;
    run_fault("idle", one_node, "TIMEOUT", "rank 2 on node-a has not ");
}

static void a_member_that_is_killed_is_named_at_once(void **state)
{
    (void)state;
    run_fault("kill", one_node, "WORKER_LOST", "rank 2 on node-a was lost");
}

static void a_member_that_is_killed_in_the_middle_is_named_at_once(void **state)
{
    (void)state;
    for (int i = 0; i < 5; i++) {
        run_fault("endless", one_node, "WORKER_LOST", "rank 2 on node-a was lost");
    }
}

static void a_member_that_leaves_is_named_at_once(void **state)
{
    (void)state;
    run_fault("leave", one_node, "WORKER_LOST", "rank 2 on node-a left the job");
}

static void a_sum_that_its_integers_do_not_hold_is_named(void **state)
{
    (void)state;
    run_fault("overflow", one_node, "INVALID",
              "a collective of ranks 0,2,3 has a sum that its integer type does not hold");
}

/* Ranks 0, 2 and 3 are the group, 2 is the culprit. */
static const uint32_t beside[RANKS_MAX] = {0, 0, 1, 1};
static const uint32_t alone[RANKS_MAX] = {1, 0, 2, 1};

static void case_s63_who_is_wrong_on_another_node_is_named(void **state)
{
    (void)state;
    run_fault("differ", beside, "INVALID",
              "rank 2 on node-b called another collective than ranks 0,3 in the group of ranks "
              "0,2,3");
    run_fault("counts", alone, "INVALID",
              "rank 2 on node-c gives 999 elements to rank 0 in a collective, which takes 1000");
    run_fault("overflow", alone, "INVALID",
              "a collective of ranks 0,2,3 has a sum that its integer type does not hold");
}

static void case_s63_who_does_not_come_on_another_node_is_named(void **state)
{
    (void)state;
    run_fault("idle", beside, "TIMEOUT", "rank 2 on node-b has not ");
    run_fault("idle", alone, "TIMEOUT", "rank 2 on node-c has not ");
}

static void case_s63_who_is_gone_on_another_node_is_named_at_once(void **state)
{
    (void)state;
    run_fault("leave", alone, "WORKER_LOST", "rank 2 on node-c left the job");
    run_fault("kill", alone, "WORKER_LOST", "rank 2 on node-c was lost");
}

static void a_member_on_another_node_that_is_killed_in_the_middle_is_named_at_once(void **state)
{
    (void)state;
    for (int i = 0; i < 5; i++) {
        run_fault("endless", i % 2 == 0 ? beside : alone, "WORKER_LOST", "was lost");
    }
}

/* A whole node vanishes while its pieces are on their way, and in teams those that it passes on. */
static void lose_node_c(uint32_t nodes)
{
    const char *const argv[] = {"group_worker", "endless", "2", NULL};
    char why[8192];

    cluster_run(&cluster, "lost", argv, nodes, (const uint32_t[]){0, 1, 2, 3, 4});
    assert_true(proc_wait_line(cluster.workers[2], "rank 2 did endless", NULL, JOB_MS));
    proc_signal(cluster.daemons[2], SIGKILL);
    if (!survivors_failed(&cluster, 2, "PEER_LOST", "node-c", TOLD_MS, why, sizeof(why))) {
        fail_msg("%s", why);
    }
    job_end();
    run(2, (const uint32_t[]){0, 1}, "gather", "shared");
}

static void a_node_that_is_lost_in_the_middle_is_named(void **state)
{
    (void)state;
    lose_node_c(3);
}

static void a_node_that_is_lost_in_the_middle_is_named_beyond_its_team(void **state)
{
    (void)state;
    lose_node_c(5);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(every_kind_is_right_over_every_group_of_1_to_4_ranks,
                                        start_patient, stop),
        cmocka_unit_test_setup_teardown(ranks_begin_groups_in_other_orders, start_patient, stop),
        cmocka_unit_test_setup_teardown(every_kind_is_right_over_every_group_on_2_and_3_nodes,
                                        start_3_patient, stop),
        cmocka_unit_test_setup_teardown(streams_longer_than_a_window_are_right, start_3_patient,
                                        stop),
        cmocka_unit_test_setup_teardown(long_streams_are_right_with_keys, start_3_with_keys, stop),
        cmocka_unit_test_setup_teardown(ranks_on_3_nodes_begin_groups_in_other_orders,
                                        start_3_patient, stop),
        cmocka_unit_test_setup_teardown(every_kind_has_the_same_bits_in_teams, start_teams, stop),
        cmocka_unit_test_setup_teardown(every_kind_has_the_same_bits_on_many_nodes, start_many,
                                        stop),
        cmocka_unit_test_setup_teardown(all_kinds_are_under_way_at_once, start_patient, stop),
        cmocka_unit_test_setup_teardown(all_kinds_are_under_way_at_once_between_nodes,
                                        start_3_patient, stop),
        cmocka_unit_test_setup_teardown(a_group_on_one_node_of_a_larger_cluster_is_served,
                                        start_3_patient, stop),
        cmocka_unit_test_setup_teardown(case_s24_a_result_does_not_exist_before_it_has_arrived,
                                        start_patient, stop),
        cmocka_unit_test_setup_teardown(
            case_s25_an_all_to_all_and_its_inverse_give_back_every_element, start_patient, stop),
        cmocka_unit_test_setup_teardown(
            case_s25_an_all_to_all_between_nodes_and_its_inverse_give_back_every_element,
            start_3_patient, stop),
        cmocka_unit_test_setup_teardown(case_s31_a_gather_along_the_last_axis_keeps_rows,
                                        start_patient, stop),
        cmocka_unit_test_setup_teardown(what_goes_by_collectives_is_counted_byte_by_byte,
                                        start_3_patient, stop),
        cmocka_unit_test_setup_teardown(wrong_arguments_are_refused_and_change_nothing,
                                        start_patient, stop),
        cmocka_unit_test_setup_teardown(another_collective_is_named, start_patient, stop),
        cmocka_unit_test_setup_teardown(other_counts_are_named, start_patient, stop),
        cmocka_unit_test_setup_teardown(who_does_not_come_is_named_at_the_deadline, start, stop),
        cmocka_unit_test_setup_teardown(a_member_that_is_killed_is_named_at_once, start_patient,
                                        stop),
        cmocka_unit_test_setup_teardown(a_member_that_is_killed_in_the_middle_is_named_at_once,
                                        start_patient, stop),
        cmocka_unit_test_setup_teardown(a_member_that_leaves_is_named_at_once, start_patient, stop),
        cmocka_unit_test_setup_teardown(a_sum_that_its_integers_do_not_hold_is_named, start_patient,
                                        stop),
        cmocka_unit_test_setup_teardown(case_s63_who_is_wrong_on_another_node_is_named,
                                        start_3_patient, stop),
        cmocka_unit_test_setup_teardown(case_s63_who_does_not_come_on_another_node_is_named,
                                        start_3, stop),
        cmocka_unit_test_setup_teardown(case_s63_who_is_gone_on_another_node_is_named_at_once,
                                        start_3_patient, stop),
        cmocka_unit_test_setup_teardown(
            a_member_on_another_node_that_is_killed_in_the_middle_is_named_at_once, start_3_patient,
            stop),
        cmocka_unit_test_setup_teardown(a_node_that_is_lost_in_the_middle_is_named, start_3_patient,
                                        stop),
        cmocka_unit_test_setup_teardown(a_node_that_is_lost_in_the_middle_is_named_beyond_its_team,
                                        start_teams, stop),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("groups", tests, NULL, NULL);
}
