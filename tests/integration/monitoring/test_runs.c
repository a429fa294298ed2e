/* A run on real daemons. Neither the coordinator nor the node that is asked has a rank of it. */
#include "tests/support/cluster.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define RANKS 4
#define ASKED 3
#define SOON_MS 60000
#define POLL_MS 200
#define STEP_TIMEOUT "15s"
#define SUSPENDED_SECONDS 16
#define WORDS(...) ((const char *const[]){__VA_ARGS__, NULL})

static struct cluster cluster;
static char *output; /* of the latest seqctl */

static void expect_line(uint32_t rank, const char *text)
{
    size_t seen = 0;

    if (!proc_wait_line(cluster.workers[rank], text, &seen, SOON_MS)) {
        fail_msg("rank %u: %s", rank, proc_out(cluster.workers[rank]));
    }
}

static void await(const char *const *words, const char *text)
{
    for (uint32_t ms = 0; ms < SOON_MS; ms += POLL_MS) {
        free(output);
        (void)cluster_ctl(&cluster, ASKED, words, &output);
        if (strstr(output, text) != NULL) {
            return;
        }
        usleep(1000 * POLL_MS);
    }
    fail_msg("no \"%s\" in:\n%s", text, output);
}

static int start(void **state)
{
    (void)state;
    cluster_start(&cluster, &(struct cluster_options){
                                .nodes = 4, .step_timeout = STEP_TIMEOUT, .peer_silence = "30s"});
    cluster_run(&cluster, "job", WORDS("run_worker"), RANKS, (const uint32_t[]){1, 2, 1, 2});
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        expect_line(rank, "ready");
    }
    await(WORDS("status"), "800 tokens/s   25% of batches split   summed 4.0 KiB");
    return 0;
}

static int stop(void **state)
{
    (void)state;
    free(output);
    output = NULL;
    return (int)cluster_stop(&cluster);
}

static void any_node_shows_and_cancels_the_run_as_one_job(void **state)
{
    (void)state;
    await(WORDS("jobs"), "waits for rank 3 on host1 (missing from a collective)");
    assert_non_null(strstr(output, "\nother "));
    assert_null(strstr(output, "\npart "));
    await(WORDS("jobs", "-o", "wide"), "part of job");
    await(WORDS("shards", "job", "-o", "csv"), "\n2,1,host0,");
    await(WORDS("status", "--json"), "\"peak_bytes\"");
    assert_int_equal(cluster_counter(&cluster, ASKED, "jobs_running"), 3);
    await(WORDS("status"), " 2 running ");
    await(WORDS("metrics"), "job_step{job_name=\"job\"} 7\n");
    assert_non_null(strstr(output, "bytes{job_name=\"job\",rank=\"3\",host=\"host1\"} 1003\n"));
    assert_non_null(strstr(output, "job_step{job_name=\"part\"} 7\n"));

    proc_signal(cluster.workers[2], SIGUSR1);
    assert_int_equal(cluster_ctl(&cluster, ASKED, WORDS("cancel", "job"), NULL), 0);
    expect_line(2, "was cancelled");
    await(WORDS("metrics"), "job_name=\"part\",state=\"failed\"");
    assert_non_null(strstr(output, "job_name=\"other\",state=\"running\""));
    await(WORDS("jobs"), "was cancelled");
    assert_null(strstr(output, "\npart "));
}

static void signal_all(int number)
{
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        proc_signal(cluster.workers[rank], number);
    }
}

static void deadlines_pause_while_all_ranks_are_stopped(void **state)
{
    (void)state;
    proc_signal(cluster.workers[1], SIGSTOP);
    await(WORDS("status"), "waits for rank 1 on host1 (stopped");
    proc_signal(cluster.workers[0], SIGUSR1);
    proc_signal(cluster.workers[2], SIGUSR1);
    sleep(1); /* for them to enter their barriers */
    signal_all(SIGSTOP);
    sleep(SUSPENDED_SECONDS);
    await(WORDS("metrics"), "job_suspended{job_name=\"job\"} 1\n");
    await(WORDS("metrics"), "job_suspended{job_name=\"other\"} 1\n");
    await(WORDS("metrics"), "seqsync_health 0\n");
    signal_all(SIGCONT);
    proc_signal(cluster.workers[1], SIGUSR1);
    proc_signal(cluster.workers[3], SIGUSR1);
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        expect_line(rank, "passed");
    }
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(any_node_shows_and_cancels_the_run_as_one_job, start, stop),
        cmocka_unit_test_setup_teardown(deadlines_pause_while_all_ranks_are_stopped, start, stop),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("runs", tests, NULL, NULL);
}
