/*
 * The backward pass follows its arguments under every split: after repeated forward calls with
 * other queries, with o and lse changed by the caller, and with another attention object.
 */
#include "tests/support/cluster.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <seqsync/exchange.h>
#include <stdio.h>
#include <string.h>

#define NODES 3
#define RANKS 6
#define SEEDS 4
#define JOB_MS 120000

static struct cluster roomy, narrow;

static int start(void **state)
{
    static const char *const extra[] = {"arena.limit=4MiB", "arena.per-user-limit=4MiB", NULL};

    (void)state;
    cluster_start(&roomy, &(struct cluster_options){.nodes = NODES, .step_timeout = "60s"});
    cluster_start(&narrow,
                  &(struct cluster_options){.nodes = NODES, .step_timeout = "60s", .extra = extra});
    return 0;
}

static int stop(void **state)
{
    (void)state;
    const uint32_t wrong = cluster_stop(&roomy);
    return wrong + cluster_stop(&narrow) == 0 ? 0 : -1;
}

/* @plan: what split_worker must say that the plan did. */
static void run(struct cluster *cluster, enum seqsync_split split, uint32_t seed, const char *plan)
{
    const bool is_narrow = cluster == &narrow;
    const uint32_t ranks = is_narrow || seed % 2 == 0 ? RANKS : NODES;
    char split_text[16], seed_text[16];
    const char *const argv[] = {
        "split_worker",        split_text, seed_text, is_narrow ? "900" : "200",
        is_narrow ? "6" : "2", NULL};
    uint32_t nodes[RANKS];
    int statuses[RANKS];

    snprintf(split_text, sizeof(split_text), "%d", (int)split);
    snprintf(seed_text, sizeof(seed_text), "%u", seed);
    for (uint32_t rank = 0; rank < ranks; rank++) {
        nodes[rank] = rank * NODES / ranks;
    }
    cluster_run(cluster, "job", argv, ranks, nodes);
    bool right = cluster_wait(cluster, JOB_MS, statuses);
    for (uint32_t rank = 0; rank < ranks; rank++) {
        const char *out = proc_out(cluster->workers[rank]);
        if (!right || statuses[rank] != 0 || strstr(out, plan) == NULL) {
            print_error("split %d, seed %u, rank %u: %s", (int)split, seed, rank, out);
            right = false;
        }
    }
    cluster_clear_workers(cluster);
    assert_true(right);
}

static void backward_follows_its_arguments_under_every_split(void **state)
{
    (void)state;
    for (uint32_t seed = 1; seed <= SEEDS; seed++) {
        run(&roomy, SEQSYNC_SPLIT_AUTO, seed, "slots 0");
        run(&roomy, SEQSYNC_SPLIT_KEYS, seed, "heads 0 guests 0 slots 0");
        run(&roomy, SEQSYNC_SPLIT_HEADS, seed, "heads 1 guests 0 slots 0");
        run(&roomy, SEQSYNC_SPLIT_QUERIES, seed, "heads 0 guests 1 slots 0");
    }
}

static void backward_follows_its_arguments_with_staging_slots(void **state)
{
    (void)state;
    run(&narrow, SEQSYNC_SPLIT_KEYS, 1, "heads 0 guests 0 slots 1");
    run(&narrow, SEQSYNC_SPLIT_QUERIES, 2, "heads 0 guests 1 slots 1");
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(backward_follows_its_arguments_under_every_split),
        cmocka_unit_test(backward_follows_its_arguments_with_staging_slots),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("splits", tests, start, stop);
}
