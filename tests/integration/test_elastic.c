/* Elastic jobs on real daemons, without etcd. */
#include "tests/support/cluster.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define RANKS 4
#define SOON_MS 30000
#define ENDLESS "1000000000"
#define WORDS(...) ((const char *const[]){__VA_ARGS__, NULL})

static const uint32_t nodes[RANKS] = {0, 1, 1, 2};
static struct cluster cluster;
static size_t seen[RANKS]; /* of each worker's output */

static void expect_line(uint32_t seat, const char *text)
{
    assert_true(proc_wait_line(cluster.workers[seat], text, &seen[seat], SOON_MS));
}

/* The deadline is for each line of progress, since the whole job is slow on a busy machine. */
static void follow_until_done(uint32_t seat)
{
    while (strstr(proc_out(cluster.workers[seat]), "done ") == NULL) {
        expect_line(seat, " ");
    }
}

static void start(const char *const *argv, const char *step_timeout)
{
    memset(seen, 0, sizeof(seen));
    cluster_start(&cluster, &(struct cluster_options){.nodes = 3, .step_timeout = step_timeout});
    cluster_run(&cluster, "job", argv, RANKS, nodes);
    expect_line(0, "seat 0 generation 1 rank 0 of 4 step 0");
    expect_line(0, "step 10");
}

static void replace(uint32_t seat, const char *const *argv)
{
    seen[seat] = 0;
    cluster_restart_worker(&cluster, "job", argv, seat);
}

static int stop(void **state)
{
    (void)state;
    return (int)cluster_stop(&cluster);
}

struct wanted {
    uint32_t node;
    const char *text;
};

static bool is_listed(void *ctx)
{
    const struct wanted *wanted = ctx;
    char *out = NULL;

    (void)cluster_ctl(&cluster, wanted->node, WORDS("jobs"), &out);
    const bool found = strstr(out, wanted->text) != NULL;
    free(out);
    return found;
}

static void expect_listed(const char *text)
{
    for (uint32_t node = 0; node < cluster.nodes; node++) {
        if (!proc_wait_until(is_listed, &(struct wanted){node, text}, SOON_MS)) {
            fail_msg("seqctl jobs on node %u lacks \"%s\"", node, text);
        }
    }
}

static void a_job_shrinks_waits_below_its_minimum_and_grows(void **state)
{
    const char *const *argv = WORDS("elastic_worker", "3", ENDLESS);
    (void)state;

    start(argv, NULL);
    proc_signal(cluster.workers[1], SIGKILL);
    expect_line(3, "seat 3 generation 2 rank 2 of 3");
    expect_listed(" 3/4 ");
    expect_listed("re-formed: rank 1 on node-b was lost");
    proc_signal(cluster.workers[0], SIGKILL);
    expect_listed("waits for ranks 0,1 to join (it has 2 and needs 3)");
    char *members = NULL;
    assert_int_equal(cluster_ctl(&cluster, 0, WORDS("cluster", "members", "-o", "name"), &members),
                     0);
    assert_string_equal(members, "node-a\nnode-b\nnode-c\n");
    free(members);
    replace(1, argv);
    expect_line(1, "seat 1 generation 3 rank 0 of 3");
    assert_null(strstr(proc_out(cluster.workers[1]), " step 0\n"));
    replace(0, argv);
    expect_line(0, "seat 0 generation 4 rank 0 of 4");
    expect_listed("re-formed: the launcher's rank 0 joined");

    assert_int_equal(cluster_ctl(&cluster, 2, WORDS("cancel", "job"), NULL), 0);
    for (uint32_t seat = 0; seat < RANKS; seat++) {
        expect_line(seat, "failed JOB_FAILED: job job was cancelled");
    }
}

static void a_stopped_worker_is_left_out_and_learns_of_the_end(void **state)
{
    (void)state;
    start(WORDS("elastic_worker", "2", ENDLESS), "1s");
    proc_signal(cluster.workers[2], SIGSTOP);
    expect_line(3, "rank 2 of 3");
    proc_signal(cluster.workers[2], SIGCONT);
    expect_line(2, "seat 2 generation 3 rank 2 of 4");
    proc_signal(cluster.workers[2], SIGSTOP);
    expect_line(3, "rank 2 of 3");
    assert_int_equal(cluster_ctl(&cluster, 0, WORDS("cancel", "job"), NULL), 0);
    proc_signal(cluster.workers[2], SIGCONT);
    expect_line(2, "failed JOB_FAILED: job job has ended while this worker was away");
}

/* The state is larger than one broadcast, and no multiple of its elements. */
static void every_process_dies_once_and_no_step_is_lost(void **state)
{
    const char *const *argv = WORDS("elastic_worker", "4", "1500", "9000001");
    char done[64];
    (void)state;

    start(argv, NULL);
    for (uint32_t seat = 0; seat < RANKS; seat++) {
        proc_signal(cluster.workers[seat], SIGKILL);
        replace(seat, argv);
        expect_line(seat, " of 4 step ");
    }
    for (uint32_t node = 0; node < cluster.nodes; node++) {
        expect_line(3, "step ");
        proc_signal(cluster.daemons[node], SIGKILL);
        cluster_start_daemon(&cluster, node);
        expect_line(3, " of 4 step ");
    }
    follow_until_done(0);
    (void)snprintf(done, sizeof(done), "%s", strstr(proc_out(cluster.workers[0]), "done "));
    for (uint32_t seat = 1; seat < RANKS; seat++) {
        expect_line(seat, "done ");
        assert_non_null(strstr(proc_out(cluster.workers[seat]), done));
    }
    cluster_clear_workers(&cluster);
    cluster_run(&cluster, "alone", WORDS("elastic_worker", "0", "1500", "9000001"), 1, nodes);
    seen[0] = 0;
    follow_until_done(0);
    assert_non_null(strstr(proc_out(cluster.workers[0]), done));
}

static void a_worker_that_does_not_fit_is_named(void **state)
{
    (void)state;
    start(WORDS("elastic_worker", "3", ENDLESS), NULL);
    proc_signal(cluster.workers[3], SIGKILL);
    expect_line(0, "rank 0 of 3");
    replace(3, WORDS("elastic_worker", "0", ENDLESS));
    expect_line(3,
                "failed INVALID: rank 3 joins job job with min_ranks 0, but others joined with 3");
    replace(3, WORDS("elastic_worker", "3", ENDLESS, "77"));
    expect_line(3, "failed SCHEMA_MISMATCH: ");
    expect_line(0, "ranks 0 and 3 differ in the number or sizes");
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_teardown(a_job_shrinks_waits_below_its_minimum_and_grows, stop),
        cmocka_unit_test_teardown(a_stopped_worker_is_left_out_and_learns_of_the_end, stop),
        cmocka_unit_test_teardown(every_process_dies_once_and_no_step_is_lost, stop),
        cmocka_unit_test_teardown(a_worker_that_does_not_fit_is_named, stop),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
