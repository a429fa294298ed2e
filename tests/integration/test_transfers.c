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

/* Every rank ends with @status and prints @text. */
static void run(const char *what, int status, const char *text)
{
    static const uint32_t layouts[][RANKS] = {{0, 0, 0}, {1, 0, 1}, {2, 1, 0}};
    const char *const argv[] = {"transfer_worker", what, NULL};
    int statuses[RANKS];

    for (size_t i = 0; i < sizeof(layouts) / sizeof(*layouts); i++) {
        cluster_run(&cluster, what, argv, RANKS, layouts[i]);
        assert_true(cluster_wait(&cluster, JOB_MS, statuses));
        for (uint32_t rank = 0; rank < RANKS; rank++) {
            const char *out = proc_out(cluster.workers[rank]);
            if (statuses[rank] != status || strstr(out, text) == NULL) {
                fail_msg("layout %zu, rank %u: status %d\n%s", i, rank, statuses[rank], out);
            }
        }
        cluster_clear_workers(&cluster);
        assert_true(proc_wait_until(cluster_memory_is_gone, &cluster, 10000));
    }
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

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(transfers_match_by_direction_and_tag),
        cmocka_unit_test(collectives_match_by_tag),
        cmocka_unit_test(every_operation_gives_the_result_of_one_loop),
        cmocka_unit_test(a_plain_sum_of_bytes_that_overflows_ends_the_job),
        cmocka_unit_test(a_receive_of_another_count_ends_the_job),
    };

    return cmocka_run_group_tests_name("transfers", tests, start, stop);
}
