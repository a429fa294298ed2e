/*
 * Queries that go to their keys, on three nodes: the last 10 tokens of a sequence are on the last
 * node, and the rest on the two before.
 */
#include "tests/integration/cases/test_cases_fixture.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <jansson.h>
#include <signal.h>
#include <stdlib.h>

#define NODES 3
#define HOLDS_MS 60000
#define BOUND 1e-5 /* of the largest entry of a tensor: invariant 2 */
#define LENGTHS "split=3", "lengths=40,30,340,10,20,160", "heads=5"

static int start(void **state)
{
    (void)state;
    cases_start_on(NODES);
    return 0;
}

static void queries_that_travel_find_what_others_do(void **state)
{
    static const char *const masks[] = {"mask=1", "mask=2"};

    (void)state;
    for (uint32_t ranks = NODES; ranks <= 2 * NODES; ranks += NODES) {
        for (int i = 0; i < 2; i++) {
            char *text = cases_run(ranks, CASE("heads", LENGTHS, masks[i]));
            char *again = cases_run(ranks, CASE("heads", LENGTHS, masks[i]));
            assert_true(cases_value(text, "guests", 0) >= 10);
            assert_string_equal(text, again);
            for (int64_t j = 0; j < 4; j++) {
                assert_true(cases_value(text, "error", j) <= BOUND);
            }
            free(text);
            free(again);
        }
    }
}

/* Of the job that runs, as a node tells it; 0 if it does not. */
static uint64_t shown(uint32_t node, const char *key)
{
    const char *const args[] = {"shards", cases_job(), "--json", NULL};
    char *out;

    assert_int_equal(cluster_ctl(cases_cluster(), node, args, &out), 0);
    json_t *root = json_loads(out, 0, NULL);
    const json_int_t value = json_integer_value(json_object_get(root, key));
    json_decref(root);
    free(out);
    return (uint64_t)value;
}

/* What moves is what is planned on every node, of queries as of keys, and less than the keys that
 * need not. */
static void expect_bytes(uint32_t ranks, const char *mask)
{
    const struct cluster *cluster = cases_cluster();
    uint64_t spared = 0, moved = 0;

    cases_begin(ranks, CASE("heads", LENGTHS, mask, "holds=1"));
    for (uint32_t rank = 0; rank < ranks; rank++) {
        assert_true(proc_wait_line(cluster->workers[rank], "holds", NULL, HOLDS_MS));
    }
    for (uint32_t node = 0; node < NODES; node++) {
        assert_int_equal(shown(node, "query_moved_bytes"), shown(node, "query_planned_bytes"));
        assert_int_equal(shown(node, "kv_moved_bytes"), shown(node, "kv_planned_bytes"));
        moved += shown(node, "query_moved_bytes");
        spared += 2 * shown(node, "kv_spared_bytes"); /* and as many of their gradients */
    }
    for (uint32_t rank = 0; rank < ranks; rank++) {
        proc_signal(cluster->workers[rank], SIGUSR1);
    }
    free(cases_end());
    assert_true(moved > 0 && moved < spared);
}

static void queries_that_travel_are_fewer_bytes(void **state)
{
    (void)state;
    for (uint32_t ranks = NODES; ranks <= 2 * NODES; ranks += NODES) {
        expect_bytes(ranks, "mask=1");
        expect_bytes(ranks, "mask=2");
    }
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(queries_that_travel_find_what_others_do),
        cmocka_unit_test(queries_that_travel_are_fewer_bytes),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("cases of loans", tests, start, cases_stop);
}
