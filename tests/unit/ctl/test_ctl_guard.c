/*
 * seqctl run where its own surroundings are odd: signals that were ignored, readers that are slow
 * or gone, disks that are full, several ends at once. The daemons are stand-ins.
 *
 * The program is also the odd surroundings, see run_as_helper().
 */
#include "tests/support/proc.h"
#include "tests/support/tmp.h"

// clang-format off
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <cmocka.h>
// clang-format on
#include <fcntl.h>
#include <jansson.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define SOON_MS 30000
#define WORDS_MAX 32

struct fixture {
    struct tmp tmp;
    char runtime[TMP_PATH_MAX + 32]; /* "XDG_RUNTIME_DIR=..": where run makes its directory */
    char go[TMP_PATH_MAX];           /* a file for scripts to wait for, as $GO */
    char go_variable[TMP_PATH_MAX + 8];
    struct proc *proc;
};

static int setup(void **state)
{
    struct fixture *f = calloc(1, sizeof(*f));
    char path[TMP_PATH_MAX];
    tmp_make(&f->tmp);
    mkdir(tmp_file(&f->tmp, path, "run"), 0700);
    snprintf(f->runtime, sizeof(f->runtime), "XDG_RUNTIME_DIR=%s", path);
    tmp_file(&f->tmp, f->go, "go");
    snprintf(f->go_variable, sizeof(f->go_variable), "GO=%s", f->go);
    *state = f;
    return 0;
}

static int teardown(void **state)
{
    struct fixture *f = *state;
    proc_free(f->proc);
    tmp_remove(&f->tmp);
    free(f);
    return 0;
}

/* Starts the NULL-ended @words in an environment where `seqctl run` finds the stand-in. */
static void start(struct fixture *f, const char *const *words)
{
    f->proc = proc_free(f->proc);
    f->proc = proc_start(&(struct proc_options){
        .argv = words,
        .environment = (const char *const[]){"SEQSYNCD=" STAND_IN, f->runtime, f->go_variable,
                                             "SEQCTL=" SEQCTL, "SELF=" SELF, NULL},
    });
}

static int end(struct fixture *f)
{
    int status = -1;
    assert_true(proc_wait_exit(f->proc, SOON_MS, &status));
    return status;
}

static void let_go(const struct fixture *f)
{
    FILE *file = fopen(f->go, "we");
    assert_non_null(file);
    fclose(file);
}

/* For scripts. */
#define WAIT_TO_GO "until [ -e $GO ]; do sleep 0.05; done; "

static void signals_that_the_parent_ignored_are_left_alone(void **state)
{
    struct fixture *f = *state;
    /* HUP as nohup leaves it, INT and QUIT as a shell does for a command in the background. */
    start(f, (const char *const[]){SELF, "ignore", "1,2,3", SEQCTL, "run", "-q", "-w", "2", "--",
                                   "sh", "-c", "echo up; " WAIT_TO_GO "echo done", NULL});
    assert_true(proc_wait_line(f->proc, "[rank 0] up", NULL, SOON_MS));
    assert_true(proc_wait_line(f->proc, "[rank 1] up", NULL, SOON_MS));
    proc_signal(f->proc, SIGHUP);
    proc_signal(f->proc, SIGINT);
    proc_signal(f->proc, SIGQUIT);
    let_go(f);
    assert_int_equal(end(f), 0);
    assert_non_null(strstr(proc_out(f->proc), "[rank 0] done\n"));
    assert_non_null(strstr(proc_out(f->proc), "[rank 1] done\n"));
    assert_string_equal(proc_err(f->proc), "");
}

static void signals_that_are_not_ignored_still_end_the_job(void **state)
{
    struct fixture *f = *state;
    start(f, (const char *const[]){SELF, "ignore", "1", SEQCTL, "run", "-q", "--", "sh", "-c",
                                   "echo up; " WAIT_TO_GO, NULL});
    assert_true(proc_wait_line(f->proc, "up", NULL, SOON_MS));
    proc_signal(f->proc, SIGHUP);
    proc_signal(f->proc, SIGTERM);
    assert_int_equal(end(f), 128 + SIGTERM);
}

static void ends_are_noticed_though_the_parent_ignored_sigchld(void **state)
{
    struct fixture *f = *state;
    start(f, (const char *const[]){SELF, "ignore", "17", SEQCTL, "run", "-q", "-w", "2", "--", "sh",
                                   "-c", "[ $RANK = 1 ] && exit 7; exit 0", NULL});
    assert_int_equal(end(f), 7);
    assert_non_null(strstr(proc_err(f->proc), "rank 1 on node-a ended with status 7"));
}

/* The worker has told its count, and the daemon, which ends after it, has ended. */
static bool only_output_is_left(void *ctx)
{
    struct fixture *f = ctx;
    char path[TMP_PATH_MAX + 8];
    snprintf(path, sizeof(path), "%s.count", f->go);
    if (access(path, F_OK)) {
        return false;
    }
    char *text = tmp_read(tmp_file(&f->tmp, path, "logs/node-a.conf.pid"));
    pid_t pid = text ? (pid_t)strtol(text, NULL, 10) : 0;
    free(text);
    return pid > 0 && kill(pid, 0) != 0;
}

/* What a full pipeline holds is more than what the guard queues: the last of it is in the pipes. */
static void last_words_reach_a_reader_that_is_slow(void **state)
{
    struct fixture *f = *state;
    char path[TMP_PATH_MAX + 8];
    char script[512];
    snprintf(script, sizeof(script),
             "$SEQCTL run -q --keep-logs %.200s -- $SELF fill $GO.count | { " WAIT_TO_GO
             "wc -c; }; echo ${PIPESTATUS[0]}",
             tmp_file(&f->tmp, path, "logs"));
    start(f, (const char *const[]){"bash", "-c", script, NULL});
    assert_true(proc_wait_until(only_output_is_left, f, SOON_MS));
    let_go(f);
    assert_int_equal(end(f), 0);
    snprintf(path, sizeof(path), "%s.count", f->go);
    char *count = tmp_read(path);
    char expected[64];
    snprintf(expected, sizeof(expected), "%ld\n0\n", strtol(count, NULL, 10));
    assert_true(strtol(count, NULL, 10) > 1024 * 1024);
    assert_string_equal(proc_out(f->proc), expected);
    free(count);
}

static void signal_cuts_the_wait_for_a_slow_reader_short(void **state)
{
    struct fixture *f = *state;
    char path[TMP_PATH_MAX];
    char script[512];
    snprintf(script, sizeof(script),
             "exec $SEQCTL run -q --keep-logs %.200s -- $SELF fill $GO.count > >(" WAIT_TO_GO
             "cat)",
             tmp_file(&f->tmp, path, "logs"));
    start(f, (const char *const[]){"bash", "-c", script, NULL});
    assert_true(proc_wait_until(only_output_is_left, f, SOON_MS));
    assert_true(proc_is_running(f->proc));
    proc_signal(f->proc, SIGTERM);
    assert_int_equal(end(f), 128 + SIGTERM);
    let_go(f);
}

/* Runs a script of bash to its end; its exit status. */
static int run_script(struct fixture *f, const char *script)
{
    start(f, (const char *const[]){"bash", "-c", script, NULL});
    return end(f);
}

static void output_that_cannot_be_written_is_told_with_its_reason(void **state)
{
    struct fixture *f = *state;
    static const char *const scripts[] = {
        "$SEQCTL run -q -w 2 -- echo hello >/dev/full",
        /* A worker that would go on for ever is ended. */
        "$SEQCTL run -q -w 2 -- sh -c 'while :; do echo hello; done' >/dev/full",
        "$SEQCTL --help >/dev/full",
        "$SEQCTL completion bash >/dev/full",
        "$SEQCTL --json version --admin /nonexistent >/dev/full",
    };
    for (size_t i = 0; i < sizeof(scripts) / sizeof(scripts[0]); i++) {
        assert_int_equal(run_script(f, scripts[i]), 74);
        assert_string_equal(proc_err(f->proc), "error: cannot write standard output (NO_OUTPUT)\n"
                                               "  No space left on device\n");
    }
    assert_int_equal(run_script(f, "$SEQCTL run -q -- sh -c 'echo hello >&2' 2>/dev/full"), 74);
    /* What went wrong before it remains the status. */
    assert_int_equal(run_script(f, "$SEQCTL run -q -- sh -c 'exit 7' 2>/dev/full"), 7);
}

static void reader_that_went_away_is_told_as_shells_tell_it(void **state)
{
    struct fixture *f = *state;
    /* true reads nothing; who writes notices at once or in the end. */
    assert_int_equal(run_script(f, "$SELF closed $SEQCTL run -q -- echo hello"), 141);
    assert_string_equal(proc_err(f->proc), "");
    /* Also where SIGPIPE was ignored and does not end it. */
    assert_int_equal(run_script(f, "$SELF ignore 13 $SELF closed $SEQCTL --help"), 141);
    assert_string_equal(proc_err(f->proc), "");
}

/* The JSON object that standard output ends with, and nothing else begins like one. */
static json_t *error_object(const struct fixture *f)
{
    const char *text = strstr(proc_out(f->proc), "{\n");
    json_error_t why;
    assert_non_null(text);
    json_t *root = json_loads(text, 0, &why);
    if (!root) {
        fail_msg("%s: %s", why.text, text);
    }
    assert_string_equal(json_string_value(json_object_get(root, "schema")), "seqctl.error/1");
    return root;
}

static void expect_error(struct fixture *f, const char *code, const char *message, const char *node,
                         int rank, const char *cause)
{
    json_t *root = error_object(f);
    const json_t *error = json_object_get(root, "error");
    const json_t *why = json_array_get(json_object_get(error, "cause"), 0);
    assert_string_equal(json_string_value(json_object_get(error, "code")), code);
    assert_non_null(strstr(json_string_value(json_object_get(error, "message")), message));
    if (node) {
        assert_string_equal(json_string_value(json_object_get(error, "node")), node);
    } else {
        assert_true(json_is_null(json_object_get(error, "node")));
    }
    if (rank >= 0) {
        assert_int_equal(json_integer_value(json_object_get(error, "rank")), rank);
    } else {
        assert_true(json_is_null(json_object_get(error, "rank")));
    }
    if (cause) {
        assert_string_equal(json_string_value(why), cause);
    }
    json_decref(root);
}

static void failures_are_objects_where_json_is_asked_for(void **state)
{
    struct fixture *f = *state;
    static const struct {
        const char *script;
        int status;
        const char *code;
        const char *message;
        const char *node;
        int rank;
        const char *cause;
    } cases[] = {
        {"$SEQCTL --json run -q -n 2 -w 2 -- sh -c 'echo hello; [ $RANK = 1 ] && exit 7; exit 0'",
         7, "WORKER_FAILED", "rank 1 on node-b ended with status 7", "node-b", 1, NULL},
        {"$SEQCTL --json run -q -w 2 --grace 100ms -- sh -c '[ $RANK = 0 ] && kill -9 $$; sleep "
         "99'",
         137, "WORKER_FAILED", "rank 0 on node-a was ended by signal 9", "node-a", 0, NULL},
        {"STAND_IN=fail $SEQCTL --json run -q -- true", 78, "DAEMON_LOST",
         "the daemon node-a ended with status 78", "node-a", -1, "this is why"},
        {"$SEQCTL --json run -q -- /nonexistent/program", 127, "NO_COMMAND",
         "cannot run /nonexistent/program", NULL, -1, "No such file or directory"},
        {"SEQSYNCD=/ $SEQCTL --json run -q -- true", 69, "NO_DAEMON", "is no program", NULL, -1,
         NULL},
        {"$SEQCTL --json run -q -- sh -c 'kill -TERM $(ps -o ppid= -p $(ps -o ppid= -p $$)); "
         "sleep 99'",
         143, "INTERRUPTED", "ended by signal 15", NULL, -1, NULL},
    };
    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        assert_int_equal(run_script(f, cases[i].script), cases[i].status);
        expect_error(f, cases[i].code, cases[i].message, cases[i].node, cases[i].rank,
                     cases[i].cause);
    }
    assert_int_equal(run_script(f, "$SEQCTL --json run -q -- echo hello"), 0);
    assert_string_equal(proc_out(f->proc), "hello\n");
}

static void lost_daemon_is_the_object_though_workers_end_by_force(void **state)
{
    struct fixture *f = *state;
    char path[TMP_PATH_MAX];
    char script[512];
    snprintf(script, sizeof(script),
             "exec $SEQCTL --json run -q -n 2 -w 2 --grace 100ms --keep-logs %.200s -- "
             "sh -c 'echo up; exec sleep 1000'",
             tmp_file(&f->tmp, path, "logs"));
    start(f, (const char *const[]){"bash", "-c", script, NULL});
    assert_true(proc_wait_line(f->proc, "[rank 1] up", NULL, SOON_MS));
    char *text = tmp_read(tmp_file(&f->tmp, path, "logs/node-b.conf.pid"));
    kill((pid_t)strtol(text, NULL, 10), SIGKILL);
    free(text);
    assert_int_equal(end(f), 69);
    expect_error(f, "DAEMON_LOST", "the daemon node-b was ended by signal 9", "node-b", -1, NULL);
}

/* The processes whose parent is @pid, at most @most; how many there are. */
static int children_of(pid_t pid, pid_t *children, int most)
{
    char path[64];
    int count = 0;
    int child;
    snprintf(path, sizeof(path), "/proc/%d/task/%d/children", (int)pid, (int)pid);
    FILE *file = fopen(path, "re");
    assert_non_null(file);
    while (count < most && fscanf(file, "%d", &child) == 1) {
        children[count++] = child;
    }
    fclose(file);
    return count;
}

static bool is_zombie(pid_t pid)
{
    char path[64];
    char *text;
    snprintf(path, sizeof(path), "/proc/%d/stat", (int)pid);
    text = tmp_read(path);
    const char *end = text ? strrchr(text, ')') : NULL;
    bool zombie = end && end[1] == ' ' && end[2] == 'Z';
    free(text);
    return zombie;
}

/* All children of the guard but its one daemon. */
static bool workers_are_zombies(void *ctx)
{
    struct fixture *f = ctx;
    pid_t guard = 0;
    pid_t children[16];
    int zombies = 0;
    assert_int_equal(children_of(proc_pid(f->proc), &guard, 1), 1);
    int count = children_of(guard, children, 16);
    for (int i = 0; i < count; i++) {
        zombies += is_zombie(children[i]);
    }
    return zombies == count - 1;
}

/* Runs three workers whose ends, of which the last word is @script, the guard sees all at once. */
static int run_to_one_batch(struct fixture *f, const char *script)
{
    char whole[256];
    pid_t guard = 0;
    unlink(f->go);
    snprintf(whole, sizeof(whole), "echo up; " WAIT_TO_GO "%s", script);
    start(f, (const char *const[]){SEQCTL, "run", "-q", "-w", "3", "--", "sh", "-c", whole, NULL});
    for (int rank = 0; rank < 3; rank++) {
        char line[32];
        snprintf(line, sizeof(line), "[rank %d] up", rank);
        assert_true(proc_wait_line(f->proc, line, NULL, SOON_MS));
    }
    assert_int_equal(children_of(proc_pid(f->proc), &guard, 1), 1);
    kill(guard, SIGSTOP);
    let_go(f);
    assert_true(proc_wait_until(workers_are_zombies, f, SOON_MS));
    kill(guard, SIGCONT);
    return end(f);
}

static void cause_is_told_from_its_effects_when_all_ended_at_once(void **state)
{
    struct fixture *f = *state;
    static const struct {
        const char *script;
        int status;
        const char *told;
    } cases[] = {
        {"[ $RANK = 2 ] && kill -9 $$; exit 3", 137, "rank 2 on node-a was ended by signal 9"},
        {"[ $RANK = 1 ] && exit 7; exit 75", 7, "rank 1 on node-a ended with status 7"},
        {"[ $RANK = 2 ] && exit 5; [ $RANK = 1 ] && exit 69; exit 0", 5,
         "rank 2 on node-a ended with status 5"},
        {"[ $RANK = 1 ] && exit 75; exit 0", 75, "rank 1 on node-a ended with status 75"},
        {"exit 0", 0, NULL},
    };
    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        assert_int_equal(run_to_one_batch(f, cases[i].script), cases[i].status);
        if (cases[i].told) {
            assert_non_null(strstr(proc_err(f->proc), cases[i].told));
            assert_ptr_equal(strstr(proc_err(f->proc), "rank "),
                             strstr(proc_err(f->proc), cases[i].told));
        }
    }
}

/* ignore 1,2 COMMAND ...: runs it with those signals ignored. */
static int helper_ignore(char **argv)
{
    for (char *word = strtok(argv[0], ","); word; word = strtok(NULL, ",")) {
        signal((int)strtol(word, NULL, 10), SIG_IGN);
    }
    execv(argv[1], argv + 1);
    return 127;
}

/* closed COMMAND ...: runs it with a pipe that nobody reads as standard output. */
static int helper_closed(char **argv)
{
    int fds[2];
    if (pipe(fds) || dup2(fds[1], STDOUT_FILENO) < 0) {
        return 126;
    }
    close(fds[0]);
    close(fds[1]);
    execv(argv[0], argv);
    return 127;
}

/* fill FILE: writes lines until nobody has taken any for a while; FILE gets the number of bytes. */
static int helper_fill(const char *path)
{
    char line[64];
    long count = 0;
    struct pollfd entry = {.fd = STDOUT_FILENO, .events = POLLOUT};
    memset(line, 'x', sizeof(line));
    line[sizeof(line) - 1] = '\n';
    fcntl(STDOUT_FILENO, F_SETPIPE_SZ, 256 * 1024); /* more than is read at one time */
    fcntl(STDOUT_FILENO, F_SETFL, O_NONBLOCK);
    while (poll(&entry, 1, 500) > 0) {
        ssize_t written = write(STDOUT_FILENO, line, sizeof(line));
        count += written > 0 ? written : 0;
    }
    FILE *file = fopen(path, "we");
    return !file || fprintf(file, "%ld\n", count) < 0 || fclose(file) ? 1 : 0;
}

/* -1 = no helper was asked for. */
static int run_as_helper(int argc, char **argv)
{
    if (argc > 3 && strcmp(argv[1], "ignore") == 0) {
        return helper_ignore(argv + 2);
    }
    if (argc > 2 && strcmp(argv[1], "closed") == 0) {
        return helper_closed(argv + 2);
    }
    if (argc == 3 && strcmp(argv[1], "fill") == 0) {
        return helper_fill(argv[2]);
    }
    return -1;
}

int main(int argc, char **argv)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
    const struct CMUnitTest tests[] = {
        TEST(signals_that_the_parent_ignored_are_left_alone),
        TEST(signals_that_are_not_ignored_still_end_the_job),
        TEST(ends_are_noticed_though_the_parent_ignored_sigchld),
        TEST(last_words_reach_a_reader_that_is_slow),
        TEST(signal_cuts_the_wait_for_a_slow_reader_short),
        TEST(output_that_cannot_be_written_is_told_with_its_reason),
        TEST(reader_that_went_away_is_told_as_shells_tell_it),
        TEST(failures_are_objects_where_json_is_asked_for),
        TEST(lost_daemon_is_the_object_though_workers_end_by_force),
        TEST(cause_is_told_from_its_effects_when_all_ended_at_once),
    };
    int status = run_as_helper(argc, argv);
    if (status >= 0) {
        return status;
    }
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
