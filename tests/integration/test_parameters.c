/* seqsync_parameter_publish() and seqsync_parameter_pull(), with real workers and daemons. */
#include "tests/support/cluster.h"
#include "tests/support/sanitized.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <string.h>

#define RANKS 4u
#define ODD_RANK 2u /* of parameter_worker.c */

static struct cluster cluster;
static const uint32_t one_node[RANKS] = {0, 0, 0, 0}, three_nodes[RANKS] = {1, 0, 2, 1};

static int start(void **state)
{
    static const char *const extra[] = {"arena.per-user-limit=128MiB", NULL};

    (void)state;
    cluster_start(&cluster,
                  &(struct cluster_options){.nodes = 5, .step_timeout = "60s", .extra = extra});
    return 0;
}

static int start_with_short_timeout(void **state)
{
    (void)state;
    cluster_start(&cluster, &(struct cluster_options){.nodes = 3, .step_timeout = "3s"});
    return 0;
}

static int stop(void **state)
{
    (void)state;
    return cluster_stop(&cluster) == 0 ? 0 : -1;
}

/* Each rank must fail with @status and @text, or succeed if these are NULL. */
static void run(const char *scenario, uint32_t ranks, const uint32_t *nodes, const char *status,
                const char *text)
{
    const char *const argv[] = {"parameter_worker", scenario, NULL};
    int statuses[CLUSTER_WORKERS_MAX];

    cluster_run(&cluster, scenario, argv, ranks, nodes);
    assert_true(cluster_wait(&cluster, 120000, statuses));
    for (uint32_t rank = 0; rank < ranks; rank++) {
        const char *out = proc_out(cluster.workers[rank]);
        const bool succeeds =
            status == NULL || (rank == ODD_RANK && strcmp(scenario, "leave") == 0);
        if (succeeds
                ? statuses[rank] != 0
                : statuses[rank] != 1 || strstr(out, status) == NULL || strstr(out, text) == NULL) {
            fail_msg("%s: rank %u exited with %d: %s", scenario, rank, statuses[rank], out);
        }
    }
    cluster_clear_workers(&cluster);
    assert_true(proc_wait_until(cluster_memory_is_gone, &cluster, 10000));
}

static void every_rank_can_publish_every_type(void **state)
{
    (void)state;
    run("every-root", RANKS, three_nodes, NULL, NULL);
    run("every-root", 2, one_node, NULL, NULL);
    run("every-root", 1, one_node, NULL, NULL);
    run("every-root-no-buckets", RANKS, three_nodes, NULL, NULL);
}

static void parameters_travel_between_steps_only(void **state)
{
    (void)state;
    run("steps", RANKS, three_nodes, NULL, NULL);
}

static void pending_collectives_and_tags_do_not_interfere(void **state)
{
    (void)state;
    run("pending", RANKS, three_nodes, NULL, NULL);
}

static void a_digest_mismatch_names_the_rank(void **state)
{
    (void)state;
    run("overlap", RANKS, three_nodes, "PARAMETER_MISMATCH", "from those of rank 0: rank 2;");
}

static void a_rank_that_calls_something_else_is_named(void **state)
{
    (void)state;
    run("other-root", RANKS, three_nodes, "INVALID", "rank 2 on node-c");
    run("other-root", RANKS, one_node, "INVALID", "rank 2 on node-a");
    run("other-root-no-buckets", RANKS, three_nodes, "INVALID", "rank 2 on node-c");
    run("barrier", RANKS, three_nodes, "INVALID", "rank 2 on node-c");
    run("leave", RANKS, three_nodes, "WORKER_LOST", "rank 2 on node-c");
}

static void parameters_arrive_under_a_full_or_tight_quota(void **state)
{
    /* Beyond 16 ranks the small all-reduce shrinks. On 5 nodes, some nodes relay chunks. */
    static const uint32_t five_nodes[] = {0, 2, 1, 3, 4, 0, 2, 3, 4, 0, 2, 3, 4, 0, 2, 3, 4};

    (void)state;
    run("quota", RANKS, three_nodes, NULL, NULL);
    if (!SANITIZED) {
        run("quota", sizeof(five_nodes) / sizeof(five_nodes[0]), five_nodes, NULL, NULL);
    }
}

static void a_rank_that_does_not_call_is_named(void **state)
{
    (void)state;
    run("absent", RANKS, three_nodes, "TIMEOUT", "rank 2 on node-c");
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(every_rank_can_publish_every_type, start, stop),
        cmocka_unit_test_setup_teardown(parameters_travel_between_steps_only, start, stop),
        cmocka_unit_test_setup_teardown(pending_collectives_and_tags_do_not_interfere, start, stop),
        cmocka_unit_test_setup_teardown(a_digest_mismatch_names_the_rank, start, stop),
        cmocka_unit_test_setup_teardown(a_rank_that_calls_something_else_is_named, start, stop),
        cmocka_unit_test_setup_teardown(parameters_arrive_under_a_full_or_tight_quota, start, stop),
        cmocka_unit_test_setup_teardown(a_rank_that_does_not_call_is_named,
                                        start_with_short_timeout, stop),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("parameters", tests, NULL, NULL);
}
