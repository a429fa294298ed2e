/* Sends and receives, tags and further reductions, with ranks on one, two and three nodes. */
#include "tests/support/survivors.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <string.h>

#define RANKS 3
#define JOB_MS 120000

static struct cluster cluster;

static int start(void **state)
{
    (void)state;
    cluster_start(&cluster, &(struct cluster_options){.nodes = RANKS, .step_timeout = "100s"});
    return 0;
}

static int stop(void **state)
{
    (void)state;
    return cluster_stop(&cluster) == 0 ? 0 : -1;
}

/* Every rank ends with @status and prints both texts. */
static void run_argv(const char *const *argv, int status, const char *text, const char *more)
{
    static const uint32_t layouts[][RANKS] = {{0, 0, 0}, {1, 0, 1}, {2, 1, 0}};
    int statuses[RANKS];

    for (size_t i = 0; i < sizeof(layouts) / sizeof(*layouts); i++) {
        cluster_run(&cluster, argv[1], argv, RANKS, layouts[i]);
        assert_true(cluster_wait(&cluster, JOB_MS, statuses));
        for (uint32_t rank = 0; rank < RANKS; rank++) {
            const char *out = proc_out(cluster.workers[rank]);
            if (statuses[rank] != status || strstr(out, text) == NULL ||
                strstr(out, more) == NULL) {
                fail_msg("layout %zu, rank %u: status %d\n%s", i, rank, statuses[rank], out);
            }
        }
        cluster_clear_workers(&cluster);
        assert_true(proc_wait_until(cluster_memory_is_gone, &cluster, 10000));
    }
}

static void run(const char *what, int status, const char *text)
{
    run_argv((const char *const[]){"transfer_worker", what, NULL}, status, text, "");
}

static void transfers_match_by_direction_and_tag(void **state)
{
    (void)state;
    run("transfers", 0, "done");
}

static void collectives_match_by_tag(void **state)
{
    (void)state;
    run("tags", 0, "done");
}

static void every_operation_gives_the_result_of_one_loop(void **state)
{
    (void)state;
    run("operations", 0, "done");
}

static void a_plain_sum_of_bytes_that_overflows_ends_the_job(void **state)
{
    (void)state;
    run("overflow", 3, "failed INVALID");
}

static void a_receive_of_another_count_ends_the_job(void **state)
{
    (void)state;
    run("counts", 3, "failed INVALID");
}

static void a_stale_handle_reaches_no_other_collective(void **state)
{
    (void)state;
    run("stale", 0, "done");
}

static void argument_errors_name_value_and_range(void **state)
{
    (void)state;
    run("arguments", 0, "done");
}

/* Up to 4,096 floats take another path than more do. */
static void all_reduces_of_different_counts_fail_at_once_with_the_counts(void **state)
{
    static const char *const cases[][4] = {
        {"4096", "4097", "all-reduce of 4096 elements", "all-reduce of 4097 elements"},
        {"4097", "4096", "all-reduce of 4096 elements", "all-reduce of 4097 elements"},
        {"0", "4097", "waits in seqsync_barrier()", "all-reduce of 4097 elements"},
        {"4095", "4096", "INVALID", "rank 0 reduces 4095 elements, rank 2 reduces 4096"},
        {"4097", "4098", "INVALID", "rank 0 reduces 4097 elements, rank 2 reduces 4098"},
    };

    (void)state;
    for (size_t i = 0; i < sizeof(cases) / sizeof(*cases); i++) {
        run_argv((const char *const[]){"transfer_worker", "reduce", cases[i][0], cases[i][1], NULL},
                 3, cases[i][2], cases[i][3]);
    }
    run("orders", 0, "done");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(transfers_match_by_direction_and_tag),
        cmocka_unit_test(collectives_match_by_tag),
        cmocka_unit_test(every_operation_gives_the_result_of_one_loop),
        cmocka_unit_test(a_plain_sum_of_bytes_that_overflows_ends_the_job),
        cmocka_unit_test(a_receive_of_another_count_ends_the_job),
        cmocka_unit_test(a_stale_handle_reaches_no_other_collective),
        cmocka_unit_test(argument_errors_name_value_and_range),
        cmocka_unit_test(all_reduces_of_different_counts_fail_at_once_with_the_counts),
    };

    return cmocka_run_group_tests_name("transfers", tests, start, stop);
}
