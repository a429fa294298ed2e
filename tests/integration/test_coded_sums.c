/* Sums that travel in bf16 or int8, with ranks on one to four nodes. */
#include "tests/support/survivors.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <string.h>

#define RANKS 4
#define JOB_MS 120000
#define ELEMENTS 5000003 /* of the worker's largest sum */

static const uint32_t one_node[RANKS] = {0, 0, 0, 0}, two_nodes[RANKS] = {1, 0, 1, 0},
                      three_nodes[RANKS] = {2, 1, 0, 2}, four_nodes[RANKS] = {0, 1, 2, 3};
static struct cluster cluster;

static int start(void **state)
{
    static const char *const extra[] = {"peers.direct-nodes=3", NULL};

    (void)state;
    cluster_start(&cluster, &(struct cluster_options){
                                .nodes = RANKS, .step_timeout = "100s", .extra = extra});
    return 0;
}

static int stop(void **state)
{
    (void)state;
    return cluster_stop(&cluster) == 0 ? 0 : -1;
}

/* Every rank ends with @status and prints @text. */
static void run(const char *what, const uint32_t *nodes, int status, const char *text)
{
    int statuses[RANKS];

    cluster_run(&cluster, what, (const char *const[]){"coded_worker", what, NULL}, RANKS, nodes);
    assert_true(cluster_wait(&cluster, JOB_MS, statuses));
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        const char *out = proc_out(cluster.workers[rank]);
        if (statuses[rank] != status || strstr(out, text) == NULL) {
            fail_msg("rank %u: status %d\n%s", rank, statuses[rank], out);
        }
    }
    cluster_clear_workers(&cluster);
    assert_true(proc_wait_until(cluster_memory_is_gone, &cluster, 10000));
}

static void all_ranks_get_the_same_rounded_sum(void **state)
{
    (void)state;
    run("sums", three_nodes, 0, "done");
}

/* Node 0 only receives the broadcasts by which the ranks compare their results. */
static void an_element_takes_two_bytes_or_one(void **state)
{
    const double expected = ELEMENTS * (2 + 66.0 / 64);
    const double before = (double)cluster_counter(&cluster, 0, "bulk_sent_bytes");

    (void)state;
    run("sums", two_nodes, 0, "done");
    const double sent = (double)cluster_counter(&cluster, 0, "bulk_sent_bytes") - before;
    assert_true(sent >= expected && sent < 1.01 * expected);
}

static void one_node_encodes_nothing(void **state)
{
    (void)state;
    run("exact", one_node, 0, "done");
}

static void errors_of_rounding_do_not_add_up(void **state)
{
    (void)state;
    run("feedback", two_nodes, 0, "done");
    run("feedback", three_nodes, 0, "done");
}

static void what_is_not_finite_reaches_all_ranks_and_no_residual(void **state)
{
    (void)state;
    run("nonfinite", three_nodes, 0, "done");
}

static void wrong_arguments_change_nothing(void **state)
{
    (void)state;
    run("arguments", two_nodes, 0, "done");
}

static void different_formats_end_the_job(void **state)
{
    (void)state;
    run("formats", two_nodes, 3, "failed INVALID");
}

static void a_job_on_too_many_nodes_is_refused_and_goes_on(void **state)
{
    (void)state;
    run("teams", four_nodes, 0, "done");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(all_ranks_get_the_same_rounded_sum),
        cmocka_unit_test(an_element_takes_two_bytes_or_one),
        cmocka_unit_test(one_node_encodes_nothing),
        cmocka_unit_test(errors_of_rounding_do_not_add_up),
        cmocka_unit_test(what_is_not_finite_reaches_all_ranks_and_no_residual),
        cmocka_unit_test(wrong_arguments_change_nothing),
        cmocka_unit_test(different_formats_end_the_job),
        cmocka_unit_test(a_job_on_too_many_nodes_is_refused_and_goes_on),
    };

    return cmocka_run_group_tests_name("coded sums", tests, start, stop);
}
