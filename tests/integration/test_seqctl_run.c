/* seqctl run with real daemons and workers: results, errors that name who, and nothing left. */
#include "tests/support/cluster.h"
#include "tests/support/run_place.h"

// clang-format off
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <cmocka.h>
// clang-format on
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define SOON_MS 60000
#define WORDS_MAX 32

/* seqctl run with two nodes and four workers of scenario_worker, with the words of @arguments. */
static void start(struct run_place *f, const char *arguments)
{
    char seqctl[TMP_PATH_MAX];
    char worker[TMP_PATH_MAX];
    char line[128];
    const char *words[WORDS_MAX] = {cluster_program("seqctl", seqctl),
                                    "run",
                                    "-n",
                                    "2",
                                    "-w",
                                    "4",
                                    "--peer-silence",
                                    "2s",
                                    "--step-timeout",
                                    "1h", /* so a job that fails has not waited for it */
                                    "--keep-logs",
                                    f->logs,
                                    "--",
                                    cluster_program("scenario_worker", worker)};
    size_t count = 14;
    snprintf(line, sizeof(line), "%s", arguments);
    for (char *word = strtok(line, " "); word; word = strtok(NULL, " ")) {
        words[count++] = word;
    }
    f->proc = proc_start(&(struct proc_options){
        .argv = words,
        .environment = (const char *const[]){f->runtime, f->marker, NULL},
    });
}

static void expect_line(const struct run_place *f, const char *format, int rank, const char *text)
{
    char line[256];
    snprintf(line, sizeof(line), "[rank %d] rank %d %s%s", rank, rank, format, text);
    if (!strstr(proc_out(f->proc), line)) {
        fail_msg("no line \"%s\" in\n%s\n%s", line, proc_out(f->proc), proc_err(f->proc));
    }
}

static void job_runs_over_two_daemons(void **state)
{
    struct run_place *f = *state;
    start(f, "10");
    assert_int_equal(run_place_end(f), 0);
    for (int rank = 0; rank < 4; rank++) {
        expect_line(f, "step 10", rank, "\n");
    }
    assert_true(run_place_is_empty(f));
}

static void killed_worker_ends_the_job_with_errors_that_name_it(void **state)
{
    struct run_place *f = *state;
    start(f, "1000 kill 1 3");
    assert_int_equal(run_place_end(f), 128 + SIGKILL);
    assert_non_null(strstr(proc_err(f->proc), "rank 1 on node-a was ended by signal 9"));
    for (int rank = 0; rank < 4; rank++) {
        if (rank != 1) {
            expect_line(f, "failed WORKER_LOST", rank, "");
        }
    }
    /* They ended by themselves, told by their daemons, and not by our force. */
    assert_null(strstr(proc_err(f->proc), "ending the workers that are left"));
    assert_true(run_place_is_empty(f));
}

static void killed_daemon_ends_the_job_with_errors_that_name_it(void **state)
{
    struct run_place *f = *state;
    char pattern[TMP_PATH_MAX + 32];
    char *out = NULL;
    start(f, "100000");
    assert_true(proc_wait_line(f->proc, "rank 3 step 2", NULL, SOON_MS));
    snprintf(pattern, sizeof(pattern), "--config %s/node-b.conf", f->logs);
    assert_int_equal(
        proc_run((const char *const[]){"pgrep", "-f", "--", pattern, NULL}, SOON_MS, &out), 0);
    assert_int_equal(kill((pid_t)strtol(out, NULL, 10), SIGKILL), 0);
    free(out);
    /* scenario_worker's status for an error of the library */
    assert_int_equal(run_place_end(f), 3);
    for (int rank = 0; rank < 4; rank++) {
        expect_line(f, rank < 2 ? "failed PEER_LOST" : "failed DAEMON_LOST", rank, "");
    }
    assert_non_null(strstr(proc_err(f->proc), "the daemon node-b was ended by signal 9"));
    assert_true(run_place_is_empty(f));
}

static void case_d44_interrupt_ends_everything(void **state)
{
    struct run_place *f = *state;
    start(f, "100000");
    assert_true(proc_wait_line(f->proc, "rank 0 step 2", NULL, SOON_MS));
    proc_signal(f->proc, SIGINT);
    assert_int_equal(run_place_end(f), 128 + SIGINT);
    assert_true(run_place_is_empty(f));
}

static void killed_seqctl_leaves_nothing(void **state)
{
    struct run_place *f = *state;
    start(f, "100000");
    assert_true(proc_wait_line(f->proc, "rank 0 step 2", NULL, SOON_MS));
    proc_signal(f->proc, SIGKILL);
    assert_int_equal(run_place_end(f), 128 + SIGKILL);
    assert_true(proc_wait_until(run_place_is_empty, f, SOON_MS));
}

static void setting_that_the_daemon_refuses_is_told_with_its_words(void **state)
{
    struct run_place *f = *state;
    char seqctl[TMP_PATH_MAX];
    f->proc = proc_start(&(struct proc_options){
        .argv = (const char *const[]){cluster_program("seqctl", seqctl), "run", "-n", "2", "-s",
                                      "timeouts.stp=1s", "true", NULL},
        .environment = (const char *const[]){f->runtime, f->marker, NULL},
    });
    assert_int_equal(run_place_end(f), 78);
    assert_non_null(strstr(proc_err(f->proc), "--set timeouts.stp=1s: unknown key"));
    assert_non_null(strstr(proc_err(f->proc), "step"));
    assert_true(run_place_is_empty(f));
}

static void folder_with_a_blank_is_passed_over(void **state)
{
    struct run_place *f = *state;
    char seqctl[TMP_PATH_MAX];
    char path[TMP_PATH_MAX];
    char variable[TMP_PATH_MAX + 16];
    assert_int_equal(mkdir(tmp_file(&f->tmp, path, "my files"), 0700), 0);
    snprintf(variable, sizeof(variable), "TMPDIR=%s", path);
    f->proc = proc_start(&(struct proc_options){
        .argv = (const char *const[]){cluster_program("seqctl", seqctl), "run", "-q", "-n", "2",
                                      "true", NULL},
        .environment = (const char *const[]){"XDG_RUNTIME_DIR", variable, f->marker, NULL},
    });
    assert_int_equal(run_place_end(f), 0);
    assert_string_equal(proc_err(f->proc), "");
}

static void options_win_over_the_environment(void **state)
{
    struct run_place *f = *state;
    char seqctl[TMP_PATH_MAX];
    char worker[TMP_PATH_MAX];
    char path[TMP_PATH_MAX + 16];
    f->proc = proc_start(&(struct proc_options){
        .argv =
            (const char *const[]){cluster_program("seqctl", seqctl), "run", "-w", "2",
                                  "--step-timeout", "1s", "-s", "log.level=notice", "--keep-logs",
                                  f->logs, "--", cluster_program("scenario_worker", worker), "10",
                                  "idle", "1", "1", NULL},
        .environment = (const char *const[]){"SEQSYNC_TIMEOUTS_STEP=1h", "SEQSYNC_LOG_LEVEL=error",
                                             f->runtime, f->marker, NULL},
    });
    assert_int_equal(run_place_end(f), 3);
    expect_line(f, "failed TIMEOUT", 0, "");
    snprintf(path, sizeof(path), "%s/node-a.log", f->logs);
    char *log = tmp_read(path);
    assert_non_null(strstr(log, "workers at"));
    free(log);
}

int main(int argc, char **argv)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, run_place_setup, run_place_teardown)
    const struct CMUnitTest tests[] = {
        TEST(job_runs_over_two_daemons),
        TEST(killed_worker_ends_the_job_with_errors_that_name_it),
        TEST(killed_daemon_ends_the_job_with_errors_that_name_it),
        TEST(case_d44_interrupt_ends_everything),
        TEST(killed_seqctl_leaves_nothing),
        TEST(setting_that_the_daemon_refuses_is_told_with_its_words),
        TEST(folder_with_a_blank_is_passed_over),
        TEST(options_win_over_the_environment),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
