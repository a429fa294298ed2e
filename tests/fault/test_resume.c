/*
 * A training that loses a daemon or gets a signal goes on from what it has saved, and ends with the
 * bits of one that was not disturbed.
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
#include <unistd.h>

#define RANKS 3
#define SOON_MS 60000

static struct cluster cluster;
static const uint32_t rank_nodes[RANKS] = {0, 0, 1};

static void start(const char *stop_after, const char *checkpoint, const char *save_every)
{
    static char out[TMP_PATH_MAX];
    const char *const argv[] = {"seqsync-trainer",
                                "--synthetic",
                                "--size=64x48",
                                "--frames=4",
                                "--width=48",
                                "--layers=2",
                                "--steps=1000000",
                                "--no-evaluation",
                                "--save-every",
                                save_every,
                                "--out",
                                tmp_file(&cluster.tmp, out, "out"),
                                "--stop-after",
                                stop_after,
                                "--checkpoint",
                                checkpoint,
                                NULL};

    cluster_run(&cluster, "clip", argv, RANKS, rank_nodes);
}

/* @expected: the exit status of all ranks, or -1 for any failure. */
static void finish(int expected)
{
    int statuses[RANKS];

    assert_true(cluster_wait(&cluster, SOON_MS, statuses));
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        if (expected < 0 ? statuses[rank] == 0 : statuses[rank] != expected) {
            fail_msg("rank %u: status %d, %s", rank, statuses[rank],
                     proc_out(cluster.workers[rank]));
        }
    }
    cluster_clear_workers(&cluster);
}

static bool is_there(void *ctx)
{
    return access(ctx, R_OK) == 0;
}

static uint64_t steps_of(const char *path)
{
    FILE *file = fopen(path, "rb");
    json_t *header;
    uint64_t steps;

    assert_non_null(file);
    assert_int_equal(fseek(file, sizeof(uint64_t), SEEK_SET), 0);
    header = json_loadf(file, JSON_DISABLE_EOF_CHECK, NULL);
    assert_non_null(header);
    steps = (uint64_t)json_integer_value(
        json_array_get(json_object_get(json_object_get(header, "losses"), "shape"), 0));
    json_decref(header);
    fclose(file);
    return steps;
}

static void daemon_restart(uint32_t node)
{
    int status;

    assert_true(proc_wait_exit(cluster.daemons[node], SOON_MS, &status));
    cluster_start_daemon(&cluster, node);
    assert_true(cluster_wait_peers(&cluster, 0, 1, SOON_MS));
    assert_true(cluster_wait_peers(&cluster, 1, 1, SOON_MS));
}

/* Trains five more steps from @lost, and as many in all from the start. */
static void expect_undisturbed_end(const char *lost)
{
    char whole[TMP_PATH_MAX], last[32], *out = NULL;

    snprintf(last, sizeof(last), "%llu", (unsigned long long)steps_of(lost) + 5);
    start(last, lost, "1000000");
    finish(0);
    start(last, tmp_file(&cluster.tmp, whole, "whole"), "1000000");
    finish(0);
    if (proc_run((const char *const[]){"cmp", lost, whole, NULL}, SOON_MS, &out) != 0) {
        fail_msg("after %s steps: %s", last, out);
    }
    free(out);
    assert_int_equal(cluster_stop(&cluster), 0);
}

static void case_d37_a_training_goes_on_after_a_daemon_was_killed(void **state)
{
    char lost[TMP_PATH_MAX];

    (void)state;
    cluster_start(&cluster, &(struct cluster_options){.nodes = 2});
    start("1000000", tmp_file(&cluster.tmp, lost, "lost"), "2");
    assert_true(proc_wait_until(is_there, lost, SOON_MS));
    proc_signal(cluster.daemons[1], SIGKILL);
    finish(-1);
    daemon_restart(1);
    expect_undisturbed_end(lost);
}

/* Starts a job that saves only when it is stopped, and waits for its first step. Returns the steps
 * that were saved before. */
static uint64_t requeue(const char *path)
{
    const uint64_t steps = access(path, F_OK) == 0 ? steps_of(path) : 0;

    start("1000000", path, "1000000");
    assert_true(proc_wait_line(cluster.workers[0], "tokens/s", NULL, SOON_MS));
    return steps;
}

static void signal_all(int number)
{
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        proc_signal(cluster.workers[rank], number);
    }
}

static void a_signal_saves_and_the_same_command_line_resumes(void **state)
{
    char path[TMP_PATH_MAX];
    uint64_t steps;
    int status;

    (void)state;
    signal(SIGINT, SIG_DFL); /* a shell ignores it for commands in the background */
    cluster_start(&cluster, &(struct cluster_options){.nodes = 2, .step_timeout = "300s"});
    tmp_file(&cluster.tmp, path, "checkpoint");

    /* One rank gets it, and does not exit before the file is there. */
    requeue(path);
    proc_signal(cluster.workers[2], SIGTERM);
    assert_true(proc_wait_exit(cluster.workers[2], SOON_MS, &status));
    assert_true(steps_of(path) > 0);
    finish(128 + SIGTERM);

    steps = requeue(path);
    signal_all(SIGINT);
    finish(128 + SIGINT);
    assert_true(steps_of(path) > steps);

    /* Slurm signals every process of a job, and a daemon of `seqctl run` may be the first. */
    for (uint32_t node = 0; node < 2; node++) {
        steps = requeue(path);
        proc_signal(cluster.daemons[node], SIGTERM);
        finish(-1);
        assert_true(steps_of(path) > steps);
        daemon_restart(node);
    }

    /* The step cannot end. */
    steps = requeue(path);
    proc_signal(cluster.workers[1], SIGSTOP);
    signal_all(SIGTERM);
    assert_true(proc_wait_exit(cluster.workers[0], SOON_MS, &status));
    proc_signal(cluster.workers[1], SIGCONT);
    finish(128 + SIGTERM);
    assert_true(steps_of(path) > steps);

    expect_undisturbed_end(path);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(case_d37_a_training_goes_on_after_a_daemon_was_killed),
        cmocka_unit_test(a_signal_saves_and_the_same_command_line_resumes),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
