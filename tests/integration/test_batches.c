/* Batches at the limits of types.h, and answers that share a prompt, on real daemons. */
#include "tests/support/cluster.h"
#include "tests/support/sanitized.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <seqsync/types.h>
#include <stdio.h>

#define NODES 2
#define RANKS 4
#define JOB_MS 120000

static struct cluster cluster;

static int start(void **state)
{
    (void)state;
    cluster_start(&cluster, &(struct cluster_options){.nodes = NODES, .step_timeout = "60s"});
    return 0;
}

static int stop(void **state)
{
    (void)state;
    return cluster_stop(&cluster) == 0 ? 0 : -1;
}

static void run(const char *mode, uint32_t n, uint32_t placement)
{
    static const uint32_t nodes[RANKS] = {0, 0, 1, 1};
    char n_text[16];
    char placement_text[16];
    const char *const argv[] = {"batch_worker", mode, n_text, placement_text, NULL};
    int statuses[RANKS];

    (void)snprintf(n_text, sizeof(n_text), "%u", n);
    (void)snprintf(placement_text, sizeof(placement_text), "%u", placement);
    cluster_run(&cluster, "job", argv, RANKS, nodes);
    bool right = cluster_wait(&cluster, JOB_MS, statuses);
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        if (!right || statuses[rank] != 0) {
            print_error("%s %u, placement %u, rank %u: %s", mode, n, placement, rank,
                        proc_out(cluster.workers[rank]));
            right = false;
        }
    }
    cluster_clear_workers(&cluster);
    assert_true(right);
}

static void short_documents_are_planned_under_every_placement(void **state)
{
    (void)state;
    for (uint32_t placement = 0; placement <= SEQSYNC_PLACE_LAST; placement++) {
        run("documents", 2622, placement); /* 128 Ki tokens */
    }
}

static void the_most_sequences_are_planned(void **state)
{
    (void)state;
    run("documents", SEQSYNC_SEQUENCES_MAX, SEQSYNC_PLACE_AUTO);
}

static void packed_trees_are_planned(void **state)
{
    (void)state;
    run("trees", SANITIZED ? 4096 : SEQSYNC_RECTANGLES_MAX / 6, SEQSYNC_PLACE_AUTO);
}

static void answers_share_a_prompt_under_every_placement(void **state)
{
    (void)state;
    for (uint32_t placement = 0; placement <= SEQSYNC_PLACE_LAST; placement++) {
        run("tree", placement == SEQSYNC_PLACE_AUTO ? 300 : 41, placement);
    }
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(short_documents_are_planned_under_every_placement),
        cmocka_unit_test(the_most_sequences_are_planned),
        cmocka_unit_test(packed_trees_are_planned),
        cmocka_unit_test(answers_share_a_prompt_under_every_placement),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, start, stop);
}
