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

/* Runs pause_worker under daemons whose timeouts are 100 ms; @variables: two, or fewer and NULL. */
static void expect_pause(struct run_place *f, const char *const arguments[3],
                         const char *const variables[2], const char *text)
{
    char seqctl[TMP_PATH_MAX];
    char worker[TMP_PATH_MAX];
    const char *const words[] = {cluster_program("seqctl", seqctl),
                                 "run",
                                 "--nodes=2",
                                 "--workers=4",
                                 "--step-timeout=100ms",
                                 "--join-timeout=100ms",
                                 "--grace=500ms",
                                 "--set=timeouts.job-max=1h",
                                 "--",
                                 cluster_program("pause_worker", worker),
                                 arguments[0],
                                 arguments[1],
                                 arguments[2],
                                 NULL};

    f->proc = proc_free(f->proc);
    f->proc = proc_start(&(struct proc_options){
        .argv = words,
        .environment =
            (const char *const[]){f->runtime, f->marker, variables[0], variables[1], NULL},
    });
    const int status = run_place_end(f);
    if ((status == 0) != (strstr(text, "done") != NULL) || !strstr(proc_out(f->proc), text)) {
        fail_msg("status %d, \"%s\" expected in\n%s\n%s", status, text, proc_out(f->proc),
                 proc_err(f->proc));
    }
}

static void a_program_that_asks_for_long_waits_may_pause_anywhere(void **state)
{
    static const char *const places[] = {"start", "barrier", "step", "end"};
    for (size_t i = 0; i < sizeof(places) / sizeof(places[0]); i++) {
        expect_pause(*state, (const char *const[]){places[i], "500", "7200000"},
                     (const char *const[]){NULL, NULL}, "rank 3 done, step timeout 3600000\n");
    }
}

static void variables_set_the_timeouts_and_errors_name_them(void **state)
{
    const char *const join = "SEQSYNC_JOIN_TIMEOUT=10min";
    expect_pause(*state, (const char *const[]){"barrier", "500", "0"},
                 (const char *const[]){join, "SEQSYNC_STEP_TIMEOUT=90 s"},
                 "rank 3 done, step timeout 90000\n");
    expect_pause(*state, (const char *const[]){"start", "60000", "0"},
                 (const char *const[]){NULL, NULL}, "raise SEQSYNC_JOIN_TIMEOUT");
    expect_pause(*state, (const char *const[]){"step", "60000", "0"},
                 (const char *const[]){join, NULL}, "raise SEQSYNC_STEP_TIMEOUT");
    expect_pause(*state, (const char *const[]){"end", "0", "0"},
                 (const char *const[]){"SEQSYNC_STEP_TIMEOUT=2h", NULL}, "allows at most 3600 s");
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
        TEST(a_program_that_asks_for_long_waits_may_pause_anywhere),
        TEST(variables_set_the_timeouts_and_errors_name_them),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
