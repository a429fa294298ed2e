/*
 * Layers whose keys of other nodes do not fit into the daemons' memory: they come a few ranks at a
 * time, and what is computed has the bits of a run with room for all of them.
 */
#include "tests/support/cluster.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <jansson.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define NODES 3
#define RANKS 6
#define LIMIT "4MiB" /* the job below wants three times as much */
#define JOB_MS 120000
#define TOLD_MS 20000 /* the deadline of a step, and some */

/* Neither is the order of nodes, nor that of ranks on them. */
static const uint32_t blocks[RANKS] = {0, 0, 1, 1, 2, 2}, mixed[RANKS] = {2, 0, 1, 0, 2, 1};

static struct cluster roomy, narrow;

static int start_with(const char *step_timeout)
{
    static const char *const extra[] = {"arena.limit=" LIMIT, "arena.per-user-limit=" LIMIT, NULL};
    struct cluster_options options = {.nodes = NODES, .step_timeout = step_timeout};

    cluster_start(&roomy, &options);
    options.extra = extra;
    cluster_start(&narrow, &options);
    return 0;
}

/* On a busy machine, a healthy step can take longer than the timeout that other cases wait for. */
static int start(void **state)
{
    (void)state;
    return start_with("60s");
}

static int start_impatient(void **state)
{
    (void)state;
    return start_with("8s");
}

static int stop(void **state)
{
    (void)state;
    const uint32_t wrong = cluster_stop(&roomy);
    return wrong + cluster_stop(&narrow) == 0 ? 0 : -1;
}

static uint64_t shown(struct cluster *cluster, uint32_t node, const char *key)
{
    static const char *const args[] = {"shards", "job", "--json", NULL};
    char *out;

    assert_int_equal(cluster_ctl(cluster, node, args, &out), 0);
    json_t *root = json_loads(out, 0, NULL);
    const json_int_t value = json_integer_value(json_object_get(root, key));
    json_decref(root);
    free(out);
    return (uint64_t)value;
}

/* The same for people. */
static void expect_shown(struct cluster *cluster, const char *words)
{
    static const char *const args[] = {"shards", "job", NULL};
    char *out;

    assert_int_equal(cluster_ctl(cluster, 0, args, &out), 0);
    assert_non_null(strstr(out, words));
    free(out);
}

/* Runs the job, until it holds. */
static void begin(struct cluster *cluster, const uint32_t *nodes, const char *split)
{
    /* So many that berths which leave no room for queries that travel would be too many. */
    const char *const argv[] = {"berth_worker", "940", "2", split, NULL};

    cluster_run(cluster, "job", argv, RANKS, nodes);
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        if (!proc_wait_line(cluster->workers[rank], "holds", NULL, JOB_MS)) {
            fail_msg("rank %u: %s", rank, proc_out(cluster->workers[rank]));
        }
    }
}

/* Ends it. What rank 0 printed of its tensors; the caller frees it. */
static char *end(struct cluster *cluster)
{
    int statuses[RANKS];

    for (uint32_t rank = 0; rank < RANKS; rank++) {
        proc_signal(cluster->workers[rank], SIGUSR1);
    }
    assert_true(cluster_wait(cluster, JOB_MS, statuses));
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        assert_int_equal(statuses[rank], 0);
    }
    const char *tensors = strstr(proc_out(cluster->workers[0]), "layer 0 ");
    char *text = tensors != NULL ? strdup(tensors) : NULL;
    assert_non_null(text);
    cluster_clear_workers(cluster);
    return text;
}

static void compare(const uint32_t *nodes, const char *split)
{
    begin(&roomy, nodes, split);
    for (uint32_t node = 0; node < NODES; node++) {
        assert_int_equal(shown(&roomy, node, "kv_layers_apart"), 0);
        assert_int_equal(shown(&roomy, node, "kv_ranks_at_once"), shown(&roomy, node, "kv_ranks"));
    }
    const uint64_t once = shown(&roomy, 0, "kv_planned_bytes");
    assert_int_equal(strstr(proc_out(roomy.workers[0]), "guests 0\n") == NULL, split[0] == '3');
    char *want = end(&roomy);
    begin(&narrow, nodes, split);
    for (uint32_t node = 0; node < NODES; node++) {
        assert_true(shown(&narrow, node, "kv_layers_apart") > 0);
        assert_in_range(shown(&narrow, node, "kv_ranks_at_once"), 1,
                        shown(&narrow, node, "kv_ranks") - 1);
        assert_int_equal(shown(&narrow, node, "kv_moved_bytes"),
                         shown(&narrow, node, "kv_planned_bytes"));
    }
    assert_in_range(shown(&narrow, 0, "kv_planned_bytes"), once + 1, 2 * once);
    expect_shown(&narrow, "of 4 remote ranks fit at a time, in ");
    char *got = end(&narrow);
    assert_string_equal(got, want);
    free(want);
    free(got);
}

static void few_ranks_at_a_time_give_the_bits_of_all_at_once(void **state)
{
    (void)state;
    compare(blocks, "1");
    compare(mixed, "1");
    compare(blocks, "3");
}

/* Of the 4 ranks on other nodes, each 3 times. The job does not end for it. */
static void rows_are_released_once_they_came_and_once(void **state)
{
    static const char *const argv[] = {"berth_worker", "900", "1", "1", "careless", NULL};

    (void)state;
    cluster_run(&narrow, "job", argv, RANKS, blocks);
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        if (!proc_wait_line(narrow.workers[rank], "holds", NULL, JOB_MS)) {
            fail_msg("rank %u: %s", rank, proc_out(narrow.workers[rank]));
        }
        assert_non_null(strstr(proc_out(narrow.workers[rank]), "refused 12 times\n"));
    }
    free(end(&narrow));
}

/* A rank that takes rows and keeps them: everybody else waits for a berth, or for who does. */
static void run_hanging(uint32_t hanging, const char *split, bool killed, const char *code)
{
    const char number[] = {(char)('0' + hanging), '\0'};
    const char *const argv[] = {"berth_worker", "900", "3", split, "hang", number, NULL};
    char wanted[64], said[64], culprit[64];
    int status;

    snprintf(said, sizeof(said), "rank %u hangs", hanging);
    snprintf(culprit, sizeof(culprit), "rank %u on node-%c", hanging, 'a' + (int)blocks[hanging]);
    cluster_run(&narrow, "job", argv, RANKS, blocks);
    assert_true(proc_wait_line(narrow.workers[hanging], said, NULL, JOB_MS));
    if (killed) {
        proc_signal(narrow.workers[hanging], SIGKILL);
    }
    snprintf(wanted, sizeof(wanted), "failed %s:", code);
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        if (rank == hanging) {
            continue;
        }
        assert_true(proc_wait_exit(narrow.workers[rank], TOLD_MS, &status));
        const char *out = proc_out(narrow.workers[rank]), *at = strstr(out, wanted);
        if (status != 3 || at == NULL || strstr(at, culprit) == NULL) {
            const char *why = strstr(out, "failed");
            fail_msg("rank %u ended with %d, not with %s of %s: %s", rank, status, code, culprit,
                     why != NULL ? why : out);
        }
    }
    cluster_clear_workers(&narrow);
    assert_true(proc_wait_until(cluster_memory_is_gone, &narrow, 10000));
}

static void who_does_not_release_rows_is_named(void **state)
{
    (void)state;
    run_hanging(3, "1", false, "TIMEOUT");
}

/* Ranks of all nodes wait for its queries, and keep rows as well. */
static void who_keeps_others_from_releasing_rows_is_named(void **state)
{
    (void)state;
    run_hanging(5, "3", false, "TIMEOUT");
}

static void who_is_killed_with_rows_that_others_wait_to_replace_is_named(void **state)
{
    (void)state;
    run_hanging(3, "1", true, "WORKER_LOST");
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(few_ranks_at_a_time_give_the_bits_of_all_at_once),
        cmocka_unit_test(rows_are_released_once_they_came_and_once),
        cmocka_unit_test(who_is_killed_with_rows_that_others_wait_to_replace_is_named),
    };
    const struct CMUnitTest timeouts[] = {
        cmocka_unit_test(who_does_not_release_rows_is_named),
        cmocka_unit_test(who_keeps_others_from_releasing_rows_is_named),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("berths", tests, start, stop) +
           cmocka_run_group_tests_name("timeouts", timeouts, start_impatient, stop);
}
