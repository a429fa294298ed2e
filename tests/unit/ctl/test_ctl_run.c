/*
 * seqctl run: places, output, exit status, and that nothing is left behind, whoever is killed. The
 * daemons are stand-ins; tests/integration has the same with real ones.
 */
#include "tests/support/run_place.h"

// clang-format off
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <cmocka.h>
// clang-format on
#include <poll.h>
#include <pty.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ptrace.h>
#include <sys/wait.h>
#include <unistd.h>

#define SOON_MS 30000
#define WORDS_MAX 32

/* Starts `seqctl run OPTIONS -- sh -c SCRIPT`; OPTIONS are words of one line. */
static struct proc *start(struct run_place *f, const char *mode, const char *options,
                          const char *script)
{
    static char line[512];
    static char variable[64];
    const char *words[WORDS_MAX] = {SEQCTL, "run"};
    int count = 2;
    snprintf(line, sizeof(line), "%s", options);
    for (char *word = strtok(line, " "); word; word = strtok(NULL, " ")) {
        words[count++] = word;
    }
    words[count++] = "--";
    words[count++] = "sh";
    words[count++] = "-c";
    words[count++] = script;
    snprintf(variable, sizeof(variable), "STAND_IN=%s", mode);
    proc_free(f->proc);
    f->proc = proc_start(&(struct proc_options){
        .argv = words,
        .environment = (const char *const[]){"SEQSYNCD=" STAND_IN, "SEQSYNC_RANK=9", f->runtime,
                                             f->marker, variable, NULL},
    });
    return f->proc;
}

/* The only child of the front. */
static pid_t guard_of(const struct proc *proc)
{
    char path[64];
    int pid = 0;
    snprintf(path, sizeof(path), "/proc/%d/task/%d/children", (int)proc_pid(proc),
             (int)proc_pid(proc));
    FILE *file = fopen(path, "r");
    assert_non_null(file);
    assert_int_equal(fscanf(file, "%d", &pid), 1);
    fclose(file);
    return pid;
}

/* When run has ended, everything is gone already: no waiting here. */
static void expect_nothing_left(struct run_place *f)
{
    assert_true(run_place_is_empty(f));
}

static void workers_are_placed_in_blocks_and_told_their_places(void **state)
{
    struct run_place *f = *state;
    start(f, "", "-n 2 -w 5 --job demo --quiet",
          "echo $RANK/$WORLD_SIZE local $LOCAL_RANK/$LOCAL_WORLD_SIZE node $GROUP_RANK"
          " ${SEQSYNC_SOCKET##*/} ${SEQSYNC_ADMIN##*/} $SEQSYNC_JOB ${SEQSYNC_RANK-none}"
          " $OPENBLAS_NUM_THREADS ${NOTIFY_SOCKET-none}; cat");
    assert_int_equal(run_place_end(f), 0);
    static const char *const expected[] = {
        "[rank 0] 0/5 local 0/3 node 0 a.sock a.admin demo none 1 none\n",
        "[rank 1] 1/5 local 1/3 node 0 a.sock a.admin demo none 1 none\n",
        "[rank 2] 2/5 local 2/3 node 0 a.sock a.admin demo none 1 none\n",
        "[rank 3] 3/5 local 0/2 node 1 b.sock b.admin demo none 1 none\n",
        "[rank 4] 4/5 local 1/2 node 1 b.sock b.admin demo none 1 none\n",
    };
    for (size_t i = 0; i < 5; i++) {
        assert_non_null(strstr(proc_out(f->proc), expected[i]));
    }
    assert_string_equal(proc_err(f->proc), "");
    expect_nothing_left(f);
}

static void prefix_is_for_several_workers_unless_asked_otherwise(void **state)
{
    struct run_place *f = *state;
    start(f, "", "-q", "echo one; echo two >&2");
    assert_int_equal(run_place_end(f), 0);
    assert_string_equal(proc_out(f->proc), "one\n");
    assert_string_equal(proc_err(f->proc), "two\n");
    start(f, "", "-q --prefix always", "echo one");
    assert_int_equal(run_place_end(f), 0);
    assert_string_equal(proc_out(f->proc), "[rank 0] one\n");
    start(f, "", "-q -w 2 --prefix never", "echo one");
    assert_int_equal(run_place_end(f), 0);
    assert_string_equal(proc_out(f->proc), "one\none\n");
}

static void lines_of_workers_are_whole(void **state)
{
    struct run_place *f = *state;
    start(f, "", "-q -w 3",
          "i=0; while [ $i -lt 3000 ]; do echo $RANK:$i:abcdefghijklmnopqrstuvwxyz;"
          " i=$((i + 1)); done");
    assert_int_equal(run_place_end(f), 0);
    int next[3] = {0, 0, 0};
    const char *line = proc_out(f->proc);
    for (int i = 0; i < 9000; i++) {
        int rank;
        int again;
        int number;
        int length = 0;
        assert_int_equal(sscanf(line, "[rank %d] %d:%d:abcdefghijklmnopqrstuvwxyz%n", &rank, &again,
                                &number, &length),
                         3);
        assert_true(length > 0 && line[length] == '\n');
        assert_int_equal(rank, again);
        assert_int_equal(number, next[rank]++);
        line += length + 1;
    }
    assert_string_equal(line, "");
}

static void first_failure_is_the_exit_status_and_ends_the_others(void **state)
{
    struct run_place *f = *state;
    start(f, "", "-n 2 -w 3 --grace 200ms",
          "[ $RANK = 1 ] && exit 7; trap 'exit 9' TERM; sleep 1000 & wait");
    assert_int_equal(run_place_end(f), 7);
    assert_non_null(strstr(proc_err(f->proc), "rank 1 on node-a ended with status 7"));
    assert_null(strstr(proc_err(f->proc), "status 9"));
    expect_nothing_left(f);
}

static void signal_that_ends_a_worker_is_told_as_shells_tell_it(void **state)
{
    struct run_place *f = *state;
    start(f, "", "-w 2 --grace 100ms", "[ $RANK = 1 ] && kill -SEGV $$; exec sleep 1000");
    assert_int_equal(run_place_end(f), 128 + SIGSEGV);
    assert_non_null(strstr(proc_err(f->proc), "rank 1 on node-a was ended by signal 11"));
    expect_nothing_left(f);
}

static void others_may_end_by_themselves_within_the_grace(void **state)
{
    struct run_place *f = *state;
    /* Rank 0 ends when rank 1 is gone, as if its daemon had told it. */
    start(f, "", "-w 2 --grace 1h",
          "d=${SEQSYNC_SOCKET%/*}; if [ $RANK = 1 ]; then echo $$ >$d/pid; exit 3; fi;"
          " until [ -s $d/pid ]; do :; done; while kill -0 $(cat $d/pid) 2>/dev/null; do :; done;"
          " echo saw it; exit 4");
    assert_int_equal(run_place_end(f), 3);
    assert_non_null(strstr(proc_out(f->proc), "[rank 0] saw it\n"));
    expect_nothing_left(f);
}

static void worker_that_ignores_sigterm_is_killed(void **state)
{
    struct run_place *f = *state;
    start(f, "", "-w 2 --grace 100ms",
          "trap '' TERM INT; [ $RANK = 1 ] && exit 5; while :; do sleep 1; done");
    assert_int_equal(run_place_end(f), 5);
    expect_nothing_left(f);
}

static void interrupt_is_passed_on_and_told_in_the_status(void **state)
{
    struct run_place *f = *state;
    start(f, "", "-n 2 -w 2 --grace 1h",
          "trap 'echo got it; exit 0' INT; echo up; "
          "while :; do sleep 0.1; done");
    assert_true(proc_wait_line(f->proc, "[rank 0] up", NULL, SOON_MS));
    assert_true(proc_wait_line(f->proc, "[rank 1] up", NULL, SOON_MS));
    proc_signal(f->proc, SIGINT);
    assert_int_equal(run_place_end(f), 128 + SIGINT);
    assert_non_null(strstr(proc_out(f->proc), "[rank 0] got it"));
    assert_non_null(strstr(proc_out(f->proc), "[rank 1] got it"));
    expect_nothing_left(f);
}

static void second_interrupt_kills(void **state)
{
    struct run_place *f = *state;
    start(f, "", "-w 2 --grace 1h",
          "trap 'echo not yet' INT TERM; echo up; while :; do sleep 0.1; echo still here; done");
    assert_true(proc_wait_line(f->proc, "[rank 1] up", NULL, SOON_MS));
    assert_true(proc_wait_line(f->proc, "[rank 0] up", NULL, SOON_MS));
    proc_signal(f->proc, SIGTERM);
    size_t from = 0;
    assert_true(proc_wait_line(f->proc, "[rank 0] not yet", &from, SOON_MS));
    for (int i = 0; i < 4; i++) { /* as long as somebody needs to press Ctrl-C again */
        assert_true(proc_wait_line(f->proc, "[rank 0] still here", &from, SOON_MS));
    }
    proc_signal(f->proc, SIGTERM);
    assert_int_equal(run_place_end(f), 128 + SIGTERM);
    expect_nothing_left(f);
}

/* Starts a worker that takes its time to save, signals one, and the front meanwhile. */
static void expect_saved(struct run_place *f, bool guard_first, int signum)
{
    start(f, "", "--grace 1h",
          "trap 'for i in 1 2 3 4 5 6 7 8 9; do echo saving $i; sleep 0.1; done; echo saved;"
          " exit 0' TERM HUP; echo up; while :; do sleep 0.1; done");
    assert_true(proc_wait_line(f->proc, "up", NULL, SOON_MS));
    kill(guard_first ? guard_of(f->proc) : proc_pid(f->proc), signum);
    assert_true(proc_wait_line(f->proc, "saving 5", NULL, SOON_MS));
    proc_signal(f->proc, signum);
    assert_int_equal(run_place_end(f), 128 + signum);
    assert_non_null(strstr(proc_out(f->proc), "saved\n"));
    expect_nothing_left(f);
}

static void one_request_that_comes_twice_leaves_the_whole_grace(void **state)
{
    expect_saved(*state, /* guard_first= */ true, SIGTERM); /* systemd signals all of a unit */
    expect_saved(*state, /* guard_first= */ false, SIGHUP); /* so do a shell and the kernel */
}

static void interrupt_while_daemons_start_ends_everything(void **state)
{
    struct run_place *f = *state;
    char path[TMP_PATH_MAX];
    char options[TMP_PATH_MAX + 64];
    snprintf(options, sizeof(options), "-n 2 -w 2 --keep-logs %s", f->logs);
    start(f, "silent", options, "echo never");
    snprintf(path, sizeof(path), "%.200s/node-b.conf.pid", f->logs);
    while (access(path, F_OK)) {
        proc_pump(10);
        assert_true(proc_is_running(f->proc));
    }
    proc_signal(f->proc, SIGINT);
    assert_int_equal(run_place_end(f), 128 + SIGINT);
    assert_string_equal(proc_out(f->proc), "");
    expect_nothing_left(f);
}

/* What a worker starts and forgets, in a session of its own. */
#define LEAVE_ORPHANS "setsid sleep 1000 >/dev/null 2>&1 & setsid sleep 1000 & "

static void orphans_of_workers_are_ended(void **state)
{
    struct run_place *f = *state;
    start(f, "", "-w 2 -q", LEAVE_ORPHANS "echo done");
    assert_int_equal(run_place_end(f), 0);
    expect_nothing_left(f);
}

static void run_within_a_run_leaves_nothing_either(void **state)
{
    struct run_place *f = *state;
    start(f, "", "-q",
          "export UP=${SEQSYNC_SOCKET%/*}/up; " SEQCTL
          " run -q -- sh -c 'echo >$UP; exec sleep 1000' & until [ -s $UP ]; do :; done");
    assert_int_equal(run_place_end(f), 0);
    expect_nothing_left(f);
}

/* Who becomes seqctl by exec may have children, which are not the job's. */
static void children_that_seqctl_did_not_start_are_spared(void **state)
{
    struct run_place *f = *state;
    static const char *const scripts[] = {
        "exec 3< <(exec sleep 100); echo $! >&2; exec " SEQCTL " run -q -- echo done",
        "exec 3< <(exec sleep 100); echo $! >&2; exec " SEQCTL " run -q --"
        " sh -c '" LEAVE_ORPHANS "kill -KILL $(ps -o ppid= -p $$)'",
    };
    static const int statuses[] = {0, 128 + SIGKILL};
    for (size_t i = 0; i < 2; i++) {
        f->proc = proc_free(f->proc);
        f->proc = proc_start(&(struct proc_options){
            .argv = (const char *const[]){"bash", "-c", scripts[i], NULL},
            .environment = (const char *const[]){"SEQSYNCD=" STAND_IN, f->runtime, f->marker, NULL},
        });
        assert_int_equal(run_place_end(f), statuses[i]);
        pid_t spared = (pid_t)strtol(proc_err(f->proc), NULL, 10);
        assert_true(spared > 0);
        assert_int_equal(proc_count_matching(f->marker), 1); /* of the job nobody is left */
        assert_int_equal(kill(spared, SIGKILL), 0);
        assert_true(proc_wait_until(run_place_has_nobody, f, SOON_MS));
    }
}

/* Runs @script as root that may not kill other users' processes, and ends the one that is left. */
static void expect_left(struct run_place *f, const char *script, int signum)
{
    f->proc = proc_free(f->proc);
    f->proc = proc_start(&(struct proc_options){
        .argv = (const char *const[]){"setpriv", "--bounding-set", "-kill", SEQCTL, "run", "-q",
                                      "--grace", "100ms", "--", "sh", "-c", script, NULL},
        .environment = (const char *const[]){"SEQSYNCD=" STAND_IN, f->runtime, f->marker, NULL},
    });
    assert_true(proc_wait_line(f->proc, "up", NULL, SOON_MS));
    proc_signal(f->proc, signum);
    assert_int_equal(run_place_end(f), 128 + signum);
    const char *told = strstr(proc_err(f->proc), "which cannot be ended: ");
    assert_non_null(told);
    pid_t left = (pid_t)strtol(strchr(told, ':') + 1, NULL, 10);
    assert_non_null(strstr(told, " (sleep)\n"));
    assert_int_equal(kill(left, SIGKILL), 0);
    assert_true(proc_wait_until(run_place_is_empty, f, SOON_MS));
}

/* Says so once nobody of ours can end it any more. */
#define OTHER_USER "setpriv --reuid 65534 --clear-groups sh -c 'echo up; exec sleep 100'"

static void processes_of_other_users_are_left_and_named(void **state)
{
    if (geteuid() != 0) {
        print_message("skipped: only root can be another user\n");
        skip();
    }
    expect_left(*state, "setsid " OTHER_USER " & wait", SIGINT);
    expect_left(*state, "exec " OTHER_USER, SIGTERM); /* the worker itself */
}

/* Only its debugger can collect what ended in its hands. */
static void process_that_a_debugger_holds_is_left_and_named(void **state)
{
    struct run_place *f = *state;
    char told[64];
    int ended;
    start(f, "", "-q --grace 100ms", "echo $$ is up; while :; do sleep 1; done");
    assert_true(proc_wait_line(f->proc, "is up", NULL, SOON_MS));
    pid_t held = (pid_t)strtol(proc_out(f->proc), NULL, 10);
    if (ptrace(PTRACE_SEIZE, held, NULL, NULL)) {
        print_message("skipped: nobody may be traced here\n");
        skip();
    }
    proc_signal(f->proc, SIGINT);
    int status = run_place_end(f);
    kill(held, SIGKILL);
    while (waitpid(held, &ended, __WALL) == held && WIFSTOPPED(ended)) {
    }
    assert_int_equal(status, 128 + SIGINT);
    snprintf(told, sizeof(told), "which cannot be ended: %d (sh)\n", (int)held);
    assert_non_null(strstr(proc_err(f->proc), told));
    expect_nothing_left(f);
}

static bool has_ended(void *ctx)
{
    return !proc_is_running(ctx);
}

/* As one that has much memory to give back: here a debugger keeps it at its exit. */
static void process_that_takes_long_to_end_is_waited_for(void **state)
{
    struct run_place *f = *state;
    int stopped = 0;
    start(f, "", "-q", "setsid sleep 1000 & echo $! is up; wait");
    assert_true(proc_wait_line(f->proc, "is up", NULL, SOON_MS));
    pid_t slow = (pid_t)strtol(proc_out(f->proc), NULL, 10);
    if (ptrace(PTRACE_SEIZE, slow, NULL, PTRACE_O_TRACEEXIT)) {
        print_message("skipped: nobody may be traced here\n");
        skip();
    }
    proc_signal(f->proc, SIGINT);
    while (waitpid(slow, &stopped, __WALL) == slow && stopped >> 16 != PTRACE_EVENT_EXIT) {
        assert_true(WIFSTOPPED(stopped));
        ptrace(PTRACE_CONT, slow, NULL, WSTOPSIG(stopped));
    }
    assert_false(proc_wait_until(has_ended, f->proc, 3000));
    assert_int_equal(ptrace(PTRACE_DETACH, slow, NULL, NULL), 0);
    assert_int_equal(run_place_end(f), 128 + SIGINT);
    assert_null(strstr(proc_err(f->proc), "cannot be ended"));
    expect_nothing_left(f);
}

static void killed_front_leaves_nothing(void **state)
{
    struct run_place *f = *state;
    start(f, "", "-n 2 -w 2", LEAVE_ORPHANS "trap '' TERM INT HUP; echo up; sleep 1000");
    assert_true(proc_wait_line(f->proc, "[rank 0] up", NULL, SOON_MS));
    assert_true(proc_wait_line(f->proc, "[rank 1] up", NULL, SOON_MS));
    proc_signal(f->proc, SIGKILL);
    assert_int_equal(run_place_end(f), 128 + SIGKILL);
    assert_true(proc_wait_until(run_place_is_empty, f, SOON_MS));
}

static bool terminal_is_full(void *ctx)
{
    struct pollfd entry = {.fd = *(const int *)ctx, .events = POLLOUT};
    return poll(&entry, 1, 0) == 0;
}

/* As behind a connection that hangs, or where somebody scrolls back. */
static void terminal_that_nobody_reads_keeps_nobody(void **state)
{
    struct run_place *f = *state;
    int master;
    int slave;
    assert_int_equal(openpty(&master, &slave, NULL, NULL, NULL), 0);
    f->proc = proc_start(&(struct proc_options){
        .argv = (const char *const[]){SEQCTL, "run", "-q", "--", "sh", "-c",
                                      "exec yes $(printf %04000d 0)", NULL},
        .environment = (const char *const[]){"SEQSYNCD=" STAND_IN, f->runtime, f->marker, NULL},
        .terminal_fd = slave,
    });
    assert_true(proc_wait_until(terminal_is_full, &slave, SOON_MS));
    proc_signal(f->proc, SIGKILL);
    assert_int_equal(run_place_end(f), 128 + SIGKILL);
    assert_true(proc_wait_until(run_place_is_empty, f, SOON_MS));
    close(master);
    close(slave);
}

static void killed_guard_leaves_nothing(void **state)
{
    struct run_place *f = *state;
    start(f, "", "-n 2 -w 2", LEAVE_ORPHANS "trap '' TERM INT HUP; echo up; sleep 1000");
    assert_true(proc_wait_line(f->proc, "[rank 0] up", NULL, SOON_MS));
    assert_true(proc_wait_line(f->proc, "[rank 1] up", NULL, SOON_MS));
    kill(guard_of(f->proc), SIGKILL);
    assert_int_equal(run_place_end(f), 128 + SIGKILL);
    expect_nothing_left(f);
}

static void daemon_that_fails_to_start_is_told_with_its_log(void **state)
{
    struct run_place *f = *state;
    start(f, "fail", "-n 2 -w 2", "echo never");
    assert_int_equal(run_place_end(f), 78);
    assert_non_null(strstr(proc_err(f->proc), "ended with status 78 before the job did"));
    assert_non_null(strstr(proc_err(f->proc), ": this is why\n"));
    assert_string_equal(proc_out(f->proc), "");
    expect_nothing_left(f);
}

static pid_t daemon_pid(const struct run_place *f, const char *name)
{
    char path[TMP_PATH_MAX];
    snprintf(path, sizeof(path), "%.200s/%s.conf.pid", f->logs, name);
    char *text = tmp_read(path);
    assert_non_null(text);
    pid_t pid = (pid_t)strtol(text, NULL, 10);
    free(text);
    return pid;
}

static void lost_daemon_ends_the_job(void **state)
{
    struct run_place *f = *state;
    char options[TMP_PATH_MAX + 64];
    snprintf(options, sizeof(options), "-n 2 -w 2 --grace 100ms --keep-logs %s", f->logs);
    start(f, "", options, "echo up; exec sleep 1000");
    assert_true(proc_wait_line(f->proc, "[rank 1] up", NULL, SOON_MS));
    kill(daemon_pid(f, "node-b"), SIGKILL);
    assert_int_equal(run_place_end(f), 69);
    assert_non_null(strstr(proc_err(f->proc), "the daemon node-b was ended by signal 9"));
    expect_nothing_left(f);
}

/* A signal counts as the second one only when the daemons' turn to end has come. */
static bool ended_by_signals(void *ctx)
{
    struct run_place *f = ctx;
    proc_signal(f->proc, SIGTERM);
    return !proc_is_running(f->proc);
}

static void daemon_that_does_not_end_is_killed_by_a_second_signal(void **state)
{
    struct run_place *f = *state;
    start(f, "stubborn", "-n 1 -w 1",
          "trap 'echo bye; exit 0' TERM; echo up; while :; do sleep 0.1; done");
    assert_true(proc_wait_line(f->proc, "up", NULL, SOON_MS));
    proc_signal(f->proc, SIGTERM);
    assert_true(proc_wait_line(f->proc, "bye", NULL, SOON_MS));
    assert_true(proc_wait_until(ended_by_signals, f, SOON_MS));
    assert_int_equal(run_place_end(f), 128 + SIGTERM);
    assert_null(strstr(proc_err(f->proc), "a daemon does not end")); /* said at the deadline */
    expect_nothing_left(f);
}

static void logs_and_configuration_are_kept_when_asked(void **state)
{
    struct run_place *f = *state;
    char options[TMP_PATH_MAX + 128];
    char path[TMP_PATH_MAX];
    snprintf(options, sizeof(options),
             "-n 2 -q --step-timeout 2s --keep-logs %s -s lanes.count=1 -s timeouts.step=3s",
             f->logs);
    start(f, "", options, "true");
    assert_int_equal(run_place_end(f), 0);
    snprintf(path, sizeof(path), "%.200s/node-b.conf", f->logs);
    char *text = tmp_read(path);
    assert_non_null(strstr(text, "[node]\nname = node-b\n"));
    assert_non_null(strstr(text, "member = node-a ipc:///"));
    assert_non_null(strstr(text, "[lanes]\ncount = 1\n"));
    assert_non_null(strstr(text, "[timeouts]\nstep = 3s\n")); /* the last word is the user's */
    assert_null(strstr(text, "2000000000ns"));
    free(text);
    snprintf(path, sizeof(path), "%.200s/node-a.log", f->logs);
    text = tmp_read(path);
    assert_non_null(strstr(text, "--set timeouts.step=2000000000ns --set lanes.count=1 "
                                 "--set timeouts.step=3s\n")); /* here, too */
    free(text);
    expect_nothing_left(f);
}

static void commands_that_cannot_run_have_the_status_of_shells(void **state)
{
    struct run_place *f = *state;
    static const struct {
        const char *command;
        const char *daemon;
        int status;
        const char *message;
    } cases[] = {
        {"/nonexistent/program", "SEQSYNCD=" STAND_IN, 127, "cannot run /nonexistent/program"},
        {"/", "SEQSYNCD=" STAND_IN, 126, "cannot run /"},
        {"true", "SEQSYNCD=/nonexistent/daemon", 69, "SEQSYNCD=/nonexistent/daemon is no program"},
        {"true", "SEQSYNCD=/", 69, "is no program"},
    };
    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        f->proc = proc_free(f->proc);
        f->proc = proc_start(&(struct proc_options){
            .argv = (const char *const[]){SEQCTL, "run", "-w", "2", cases[i].command, NULL},
            .environment = (const char *const[]){cases[i].daemon, f->runtime, f->marker, NULL},
        });
        assert_int_equal(run_place_end(f), cases[i].status);
        assert_non_null(strstr(proc_err(f->proc), cases[i].message));
        expect_nothing_left(f);
    }
}

static void lost_reader_ends_the_job(void **state)
{
    struct run_place *f = *state;
    f->proc = proc_start(&(struct proc_options){
        .argv = (const char *const[]){"bash", "-c",
                                      SEQCTL " run -q -w 2 -- sh -c 'while :; do echo y; done' |"
                                             " head -n 1; echo ${PIPESTATUS[0]}",
                                      NULL},
        .environment = (const char *const[]){"SEQSYNCD=" STAND_IN, f->runtime, f->marker, NULL},
    });
    assert_int_equal(run_place_end(f), 0);
    assert_non_null(strstr(proc_out(f->proc), "] y\n141\n"));
    expect_nothing_left(f);
}

int main(int argc, char **argv)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, run_place_setup, run_place_teardown)
    const struct CMUnitTest tests[] = {
        TEST(workers_are_placed_in_blocks_and_told_their_places),
        TEST(prefix_is_for_several_workers_unless_asked_otherwise),
        TEST(lines_of_workers_are_whole),
        TEST(first_failure_is_the_exit_status_and_ends_the_others),
        TEST(signal_that_ends_a_worker_is_told_as_shells_tell_it),
        TEST(others_may_end_by_themselves_within_the_grace),
        TEST(worker_that_ignores_sigterm_is_killed),
        TEST(interrupt_is_passed_on_and_told_in_the_status),
        TEST(second_interrupt_kills),
        TEST(one_request_that_comes_twice_leaves_the_whole_grace),
        TEST(interrupt_while_daemons_start_ends_everything),
        TEST(orphans_of_workers_are_ended),
        TEST(run_within_a_run_leaves_nothing_either),
        TEST(children_that_seqctl_did_not_start_are_spared),
        TEST(processes_of_other_users_are_left_and_named),
        TEST(process_that_a_debugger_holds_is_left_and_named),
        TEST(process_that_takes_long_to_end_is_waited_for),
        TEST(killed_front_leaves_nothing),
        TEST(terminal_that_nobody_reads_keeps_nobody),
        TEST(killed_guard_leaves_nothing),
        TEST(daemon_that_fails_to_start_is_told_with_its_log),
        TEST(lost_daemon_ends_the_job),
        TEST(daemon_that_does_not_end_is_killed_by_a_second_signal),
        TEST(logs_and_configuration_are_kept_when_asked),
        TEST(commands_that_cannot_run_have_the_status_of_shells),
        TEST(lost_reader_ends_the_job),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
