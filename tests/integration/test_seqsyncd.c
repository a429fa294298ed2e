/* seqsyncd as a service: configuration, readiness, signals, sockets that are taken. */
#include "tests/support/cluster.h"

// clang-format off
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <cmocka.h>
// clang-format on
#include <dirent.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#define SOON_MS 20000
#define CONF SOURCE_FOLDER "/deploy/conf/seqsync.conf"
#define MANUAL SOURCE_FOLDER "/deploy/man/seqsync.conf.5"

struct fixture {
    struct tmp tmp;
    char program[TMP_PATH_MAX];
    char config[TMP_PATH_MAX];
    char notify[TMP_PATH_MAX + 32]; /* "NOTIFY_SOCKET=.." */
    int notify_fd;
    struct proc *proc;
};

static int setup(void **state)
{
    struct fixture *f = calloc(1, sizeof(*f));
    char path[TMP_PATH_MAX];
    char text[2 * TMP_PATH_MAX];
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    tmp_make(&f->tmp);
    cluster_program("seqsyncd", f->program);
    snprintf(text, sizeof(text), "[node]\nname = alone\nruntime-dir = %s\nstate-dir = %s\n",
             f->tmp.path, f->tmp.path);
    tmp_write(&f->tmp, f->config, "conf", text);
    snprintf(f->notify, sizeof(f->notify), "NOTIFY_SOCKET=%s", tmp_file(&f->tmp, path, "notify"));
    f->notify_fd = socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    assert_true(strlen(path) < sizeof(address.sun_path));
    memcpy(address.sun_path, path, strlen(path) + 1);
    if (bind(f->notify_fd, (struct sockaddr *)&address, sizeof(address))) {
        return -1;
    }
    *state = f;
    return 0;
}

static int teardown(void **state)
{
    struct fixture *f = *state;
    proc_free(f->proc);
    close(f->notify_fd);
    tmp_remove(&f->tmp);
    free(f);
    return 0;
}

static struct proc *start(struct fixture *f, const char *more_1, const char *more_2)
{
    return proc_start(&(struct proc_options){
        .argv = (const char *const[]){f->program, "--config", f->config, more_1, more_2, NULL},
        .environment = (const char *const[]){f->notify, NULL},
    });
}

/* Waits until the daemon has told systemd @text. */
static bool notified(struct fixture *f, const char *text)
{
    uint64_t deadline = proc_now_ms() + SOON_MS;
    char bytes[1024];
    while (proc_now_ms() < deadline) {
        struct pollfd entry = {.fd = f->notify_fd, .events = POLLIN};
        proc_pump(0);
        if (poll(&entry, 1, 20) == 1) {
            ssize_t length = recv(f->notify_fd, bytes, sizeof(bytes) - 1, 0);
            bytes[length > 0 ? length : 0] = '\0';
            if (strstr(bytes, text)) {
                return true;
            }
        }
    }
    return false;
}

static int run_daemon(struct fixture *f, const char *more_1, const char *more_2, char **ret_out)
{
    const char *const argv[] = {f->program, "--config", f->config, more_1, more_2, NULL};
    return proc_run(argv, SOON_MS, ret_out);
}

static void shipped_configuration_is_valid(void **state)
{
    struct fixture *f = *state;
    char *out = NULL;
    const char *const argv[] = {f->program, "--config", CONF, "--check-config", NULL};
    int status = proc_run(argv, SOON_MS, &out);
    if (status != 0) {
        fail_msg("%s", out);
    }
    free(out);
}

/* Every key that the daemon knows is in the shipped file and in the manual. */
static void every_key_is_documented(void **state)
{
    struct fixture *f = *state;
    char *out = NULL;
    char *conf = tmp_read(CONF);
    char *manual = tmp_read(MANUAL);
    int keys = 0;
    assert_int_equal(run_daemon(f, "--dump-config", NULL, &out), 0);
    for (char *line = strtok(out, "\n"); line; line = strtok(NULL, "\n")) {
        char key[64];
        char wanted[80];
        if (sscanf(line, "%63[a-z-] =", key) != 1 || !strstr(line, " =")) {
            continue;
        }
        keys++;
        snprintf(wanted, sizeof(wanted), "%s =", key);
        if (!strstr(conf, wanted)) {
            fail_msg("%s is not in seqsync.conf", key);
        }
        snprintf(wanted, sizeof(wanted), ".It Cm %s", key);
        if (!strstr(manual, wanted)) {
            fail_msg("%s is not in seqsync.conf(5)", key);
        }
    }
    assert_true(keys >= 15);
    free(out);
    free(conf);
    free(manual);
}

/* Every status that main.c can end with is in the manual, and no other: 0 and 1 besides those of
 * sysexits.h. */
static void every_exit_status_is_documented(void **state)
{
    static const struct {
        const char *name;
        int status;
    } known[] = {{"EX_USAGE", 64},     {"EX_DATAERR", 65}, {"EX_NOINPUT", 66},
                 {"EX_NOUSER", 67},    {"EX_NOHOST", 68},  {"EX_UNAVAILABLE", 69},
                 {"EX_SOFTWARE", 70},  {"EX_OSERR", 71},   {"EX_OSFILE", 72},
                 {"EX_CANTCREAT", 73}, {"EX_IOERR", 74},   {"EX_TEMPFAIL", 75},
                 {"EX_PROTOCOL", 76},  {"EX_NOPERM", 77},  {"EX_CONFIG", 78}};
    char *code = tmp_read(SOURCE_FOLDER "/daemon/main.c");
    char *manual = tmp_read(SOURCE_FOLDER "/deploy/man/seqsyncd.8");
    const char *section = strstr(manual, ".Sh EXIT STATUS");
    (void)state;
    assert_non_null(section);
    for (size_t i = 0; i < sizeof(known) / sizeof(known[0]); i++) {
        char item[32];
        snprintf(item, sizeof(item), ".It %d\n", known[i].status);
        if ((strstr(code, known[i].name) != NULL) != (strstr(section, item) != NULL)) {
            fail_msg("main.c and seqsyncd(8) do not agree about %s, %d", known[i].name,
                     known[i].status);
        }
    }
    free(code);
    free(manual);
}

static void typo_is_named_with_file_and_line_and_guessed(void **state)
{
    struct fixture *f = *state;
    char *out = NULL;
    tmp_write(&f->tmp, f->config, "conf", "[node]\nname = x\n\n[timeouts]\njion = 5s\n");
    assert_int_equal(run_daemon(f, "--check-config", NULL, &out), 78);
    assert_non_null(strstr(out, "conf:5"));
    assert_non_null(strstr(out, "jion"));
    assert_non_null(strstr(out, "join"));
    free(out);
    assert_int_equal(run_daemon(f, NULL, NULL, &out), 78); /* nor does it start */
    free(out);
}

static void missing_configuration_is_an_error_if_it_was_named(void **state)
{
    struct fixture *f = *state;
    char *out = NULL;
    tmp_file(&f->tmp, f->config, "nothing");
    assert_int_equal(run_daemon(f, "--check-config", NULL, &out), 78);
    assert_non_null(strstr(out, "nothing"));
    free(out);
}

static void daemon_tells_systemd_of_its_life(void **state)
{
    struct fixture *f = *state;
    int status;
    f->proc = start(f, NULL, NULL);
    assert_true(notified(f, "READY=1"));
    assert_true(notified(f, "STATUS="));
    proc_signal(f->proc, SIGTERM);
    assert_true(notified(f, "STOPPING=1"));
    assert_true(proc_wait_exit(f->proc, SOON_MS, &status));
    assert_int_equal(status, 0);
}

/* systemd names the process that it watches, which is not known before it runs: a shell becomes it.
 */
static void daemon_feeds_the_watchdog_while_it_runs(void **state)
{
    struct fixture *f = *state;
    const char *const argv[] = {
        "sh", "-c", "WATCHDOG_PID=$$ exec \"$0\" --config \"$1\"", f->program, f->config, NULL};
    const char *const environment[] = {f->notify, "WATCHDOG_USEC=200000", NULL};
    f->proc = proc_start(&(struct proc_options){.argv = argv, .environment = environment});
    assert_true(notified(f, "READY=1"));
    for (int sign = 0; sign < 3; sign++) {
        assert_true(notified(f, "WATCHDOG=1"));
    }
    assert_true(proc_is_running(f->proc));
}

/* Threads of a process whose name begins with @name. */
static uint32_t threads_named(pid_t pid, const char *name)
{
    char path[320];
    uint32_t count = 0;
    snprintf(path, sizeof(path), "/proc/%d/task", (int)pid);
    DIR *dir = opendir(path);
    assert_non_null(dir);
    for (const struct dirent *entry = readdir(dir); entry; entry = readdir(dir)) {
        char comm[64] = "";
        snprintf(path, sizeof(path), "/proc/%d/task/%.20s/comm", (int)pid, entry->d_name);
        FILE *file = fopen(path, "r");
        if (file) {
            count += fgets(comm, sizeof(comm), file) && strncmp(comm, name, strlen(name)) == 0;
            fclose(file);
        }
    }
    closedir(dir);
    return count;
}

/* Each gives itself its name, some time after it was made. */
static bool has_four_io_threads(void *ctx)
{
    const struct fixture *f = ctx;
    const uint32_t count = threads_named(proc_pid(f->proc), "ZMQbg/IO/");
    assert_true(count <= 4);
    return count == 4;
}

static void libzmq_has_as_many_threads_as_are_configured(void **state)
{
    struct fixture *f = *state;
    f->proc = start(f, "--set", "peers.io-threads=4");
    assert_true(notified(f, "READY=1"));
    assert_true(proc_wait_until(has_four_io_threads, f, SOON_MS));
}

/* Threads besides the first one that SIGTERM may interrupt. */
static uint32_t threads_that_take_signals(pid_t pid)
{
    char path[320];
    uint32_t count = 0, threads = 0;
    snprintf(path, sizeof(path), "/proc/%d/task", (int)pid);
    DIR *dir = opendir(path);
    assert_non_null(dir);
    for (const struct dirent *entry = readdir(dir); entry; entry = readdir(dir)) {
        unsigned long long blocked = 0;
        char line[256];
        snprintf(path, sizeof(path), "/proc/%d/task/%.20s/status", (int)pid, entry->d_name);
        FILE *file =
            entry->d_name[0] != '.' && atoi(entry->d_name) != pid ? fopen(path, "r") : NULL;
        while (file && fgets(line, sizeof(line), file)) {
            if (sscanf(line, "SigBlk: %llx", &blocked) == 1) {
                threads++;
                count += (blocked >> (SIGTERM - 1) & 1) == 0;
            }
        }
        if (file) {
            fclose(file);
        }
    }
    closedir(dir);
    assert_true(threads > 2); /* lanes and libzmq's */
    return count;
}

static void signals_come_to_the_first_thread(void **state)
{
    struct fixture *f = *state;
    f->proc = start(f, NULL, NULL);
    assert_true(notified(f, "READY=1"));
    assert_int_equal(threads_that_take_signals(proc_pid(f->proc)), 0);
}

/* What a shell gives by default is too little for some hundred workers. */
static void descriptors_are_raised_to_what_is_allowed(void **state)
{
    struct fixture *f = *state;
    struct rlimit hard, low, seen;
    assert_int_equal(getrlimit(RLIMIT_NOFILE, &hard), 0);
    low = (struct rlimit){.rlim_cur = 200, .rlim_max = hard.rlim_max};
    assert_int_equal(setrlimit(RLIMIT_NOFILE, &low), 0);
    f->proc = start(f, NULL, NULL);
    assert_int_equal(setrlimit(RLIMIT_NOFILE, &hard), 0);
    assert_true(notified(f, "READY=1"));
    assert_int_equal(prlimit(proc_pid(f->proc), RLIMIT_NOFILE, NULL, &seen), 0);
    assert_int_equal(seen.rlim_cur, hard.rlim_max);
}

static void signals_that_only_ask_do_not_end_it(void **state)
{
    struct fixture *f = *state;
    f->proc = start(f, NULL, NULL);
    assert_true(notified(f, "READY=1"));
    proc_signal(f->proc, SIGHUP);
    assert_true(proc_wait_line(f->proc, "SIGHUP: no setting can be changed", NULL, SOON_MS));
    proc_signal(f->proc, SIGUSR1);
    assert_true(proc_wait_line(f->proc, "state: 0 jobs, 0 workers", NULL, SOON_MS));
    assert_true(proc_is_running(f->proc));
}

static void sockets_are_gone_after_the_end(void **state)
{
    struct fixture *f = *state;
    char path[TMP_PATH_MAX];
    int status;
    f->proc = start(f, NULL, NULL);
    assert_true(notified(f, "READY=1"));
    assert_int_equal(access(tmp_file(&f->tmp, path, "seqsync.sock"), F_OK), 0);
    assert_int_equal(access(tmp_file(&f->tmp, path, "admin.sock"), F_OK), 0);
    proc_signal(f->proc, SIGTERM);
    assert_true(proc_wait_exit(f->proc, SOON_MS, &status));
    assert_int_not_equal(access(tmp_file(&f->tmp, path, "seqsync.sock"), F_OK), 0);
    assert_int_not_equal(access(tmp_file(&f->tmp, path, "admin.sock"), F_OK), 0);
}

/* ZeroMQ would let the second one steal the socket of the first. */
static void second_daemon_on_the_same_sockets_refuses_to_start(void **state)
{
    struct fixture *f = *state;
    char *out = NULL;
    f->proc = start(f, NULL, NULL);
    assert_true(notified(f, "READY=1"));
    int status = run_daemon(f, NULL, NULL, &out);
    assert_int_equal(status, 75);
    assert_true(strstr(out, f->tmp.path) != NULL);
    assert_non_null(strstr(out, "try: is another seqsyncd running?"));
    assert_true(proc_is_running(f->proc));
    free(out);
}

static void its_folder_is_made_but_none_above_it(void **state)
{
    struct fixture *f = *state;
    char text[3 * TMP_PATH_MAX];
    char made[TMP_PATH_MAX + 8];
    char deep[TMP_PATH_MAX + 64];
    struct stat status;
    char *out = NULL;
    snprintf(made, sizeof(made), "%s/made", f->tmp.path);
    snprintf(deep, sizeof(deep), "node.runtime-dir=%s/deep/er", f->tmp.path);
    snprintf(text, sizeof(text), "[node]\nname = a\nruntime-dir = %s\nstate-dir = %s\n", made,
             f->tmp.path);
    tmp_write(&f->tmp, f->config, "conf", text);
    f->proc = start(f, NULL, NULL);
    assert_true(notified(f, "READY=1"));
    assert_int_equal(stat(made, &status), 0);
    assert_int_equal(status.st_mode & 0777, 0755);
    assert_int_not_equal(run_daemon(f, "--set", deep, &out), 0);
    if (!strstr(out, "/deep/er does not exist") || !strstr(out, "try: mkdir -p ")) {
        fail_msg("%s", out);
    }
    free(out);
}

static void daemon_that_was_killed_can_be_started_again(void **state)
{
    struct fixture *f = *state;
    int status;
    f->proc = start(f, NULL, NULL);
    assert_true(notified(f, "READY=1"));
    proc_signal(f->proc, SIGKILL);
    assert_true(proc_wait_exit(f->proc, SOON_MS, &status));
    proc_free(f->proc);
    f->proc = start(f, NULL, NULL);
    assert_true(notified(f, "READY=1"));
}

static void daemon_follows_its_parents_descriptor(void **state)
{
    struct fixture *f = *state;
    char script[4 * TMP_PATH_MAX];
    int status;
    /* The shell holds the other end: when the daemon's parent dies, the daemon reads end of file.
     */
    snprintf(script, sizeof(script),
             "cd %s; mkfifo fifo; %s --config %s --exit-with-fd 3 3<fifo & exec 4>fifo;"
             " until [ -S seqsync.sock ]; do :; done; exec 4>&-; wait $! && echo ended",
             f->tmp.path, f->program, f->config);
    f->proc = proc_start(&(struct proc_options){
        .argv = (const char *const[]){"sh", "-c", script, NULL},
        .environment = (const char *const[]){f->notify, NULL},
    });
    assert_true(proc_wait_line(f->proc, "ended", NULL, SOON_MS));
    assert_true(proc_wait_exit(f->proc, SOON_MS, &status));
    assert_int_equal(status, 0);
}

static void without_keys_it_refuses_to_listen_beyond_this_machine(void **state)
{
    struct fixture *f = *state;
    char *out = NULL;
    char text[3 * TMP_PATH_MAX];
    snprintf(text, sizeof(text),
             "[node]\nname = a\nruntime-dir = %s\nstate-dir = %s\n"
             "[peers]\nmember = a tcp://192.0.2.2:7410\nmember = b tcp://192.0.2.1:7410\n",
             f->tmp.path, f->tmp.path);
    tmp_write(&f->tmp, f->config, "conf", text);
    int status = run_daemon(f, NULL, NULL, &out);
    assert_in_range(status, 64, 78);
    assert_non_null(strstr(out, "key"));
    free(out);
    assert_int_equal(run_daemon(f, "--check-config", NULL, &out), 78); /* it knows before */
    assert_non_null(strstr(out, "allow-plaintext"));
    free(out);
}

/* Checks a configuration of nodes a and b with @more in it. */
static void expect_refused(struct fixture *f, const char *more, const char *why)
{
    char text[3 * TMP_PATH_MAX];
    char *out = NULL;
    snprintf(text, sizeof(text), "[node]\nname = a\nruntime-dir = %s\nstate-dir = %s\n%s",
             f->tmp.path, f->tmp.path, more);
    tmp_write(&f->tmp, f->config, "conf", text);
    const int status = run_daemon(f, "--check-config", NULL, &out);
    if (status != 78 || strstr(out, why) == NULL) {
        fail_msg("%d, and \"%s\" is not in: %s", status, why, out);
    }
    free(out);
}

static void what_cannot_start_is_found_by_the_check(void **state)
{
    struct fixture *f = *state;
    char more[2 * TMP_PATH_MAX];
    expect_refused(f, "admin-endpoint = tcp://0.0.0.0:7420\n", "admin-endpoint");
    snprintf(more, sizeof(more),
             "[peers]\nmember = a ipc://%s/a Yne@$w-vo<fVvi]a<NY6T1ed:M$fCG*[IaLV{hID\n"
             "member = b ipc://%s/b Zne@$w-vo<fVvi]a<NY6T1ed:M$fCG*[IaLV{hID\n"
             "[security]\nsecret-key-file = %s/nothing\n",
             f->tmp.path, f->tmp.path, f->tmp.path);
    expect_refused(f, more, "nothing: No such file");
    /* What many a hosts file does to a machine's own name. */
    expect_refused(f, "[peers]\nmember = a tcp://localhost:7410\nmember = b tcp://192.0.2.1:7410\n",
                   "which only this machine can reach, and b is elsewhere");
}

/* Before the network is there, a machine's own name may be a loopback address, and others unknown:
 * the unit is to try again. */
static void a_name_that_only_this_machine_can_reach_may_become_another(void **state)
{
    struct fixture *f = *state;
    static const struct {
        const char *own, *other;
        int status;
    } cases[] = {{"localhost", "no-such-host.invalid", 71},
                 {"localhost", "192.0.2.1", 71},
                 {"127.0.0.1", "192.0.2.1", 78}};
    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        char more[256];
        char *out = NULL;
        snprintf(more, sizeof(more),
                 "[peers]\nmember = a tcp://%s:7410\nmember = b tcp://%s:7410\n", cases[i].own,
                 cases[i].other);
        expect_refused(f, more, "which only this machine can reach");
        assert_int_equal(run_daemon(f, NULL, NULL, &out), cases[i].status);
        free(out);
    }
}

/* The database of groups may be late at boot: the unit is to try again. */
static void a_group_that_is_not_there_may_come(void **state)
{
    struct fixture *f = *state;
    const char *const group = "security.worker-group=no-such-group-here";
    char *out = NULL;
    expect_refused(f, "[security]\nworker-group = no-such-group-here\n", "there is no group");
    assert_int_equal(run_daemon(f, NULL, NULL, &out), 75);
    free(out);
    tmp_write(&f->tmp, f->config, "conf", "[timeouts]\nping = 3s\n"); /* this stays wrong */
    assert_int_equal(run_daemon(f, "--set", group, &out), 78);
    free(out);
}

static void members_on_one_machine_may_use_its_own_addresses(void **state)
{
    struct fixture *f = *state;
    char text[3 * TMP_PATH_MAX];
    char *out = NULL;
    snprintf(text, sizeof(text),
             "[node]\nname = a\nruntime-dir = %s\nstate-dir = %s\n"
             "[peers]\nmember = a tcp://localhost:7410\nmember = b tcp://127.0.0.1:7420\n",
             f->tmp.path, f->tmp.path);
    tmp_write(&f->tmp, f->config, "conf", text);
    const int status = run_daemon(f, "--check-config", NULL, &out);
    if (status != 0 || !strstr(out, ": fine; a, 2 members, without keys\n")) {
        fail_msg("%d: %s", status, out);
    }
    free(out);
}

static void key_is_made_once_and_for_its_owner_only(void **state)
{
    struct fixture *f = *state;
    char path[TMP_PATH_MAX];
    char *out = NULL;
    struct stat status;
    tmp_file(&f->tmp, path, "key");
    const char *const argv[] = {f->program, "--genkey", path, NULL};
    assert_int_equal(proc_run(argv, SOON_MS, &out), 0);
    assert_int_equal(strcspn(out, "\n"), 40); /* Z85 of 32 bytes */
    assert_int_equal(stat(path, &status), 0);
    assert_int_equal(status.st_mode & 0777, 0600);
    free(out);
    char *before = tmp_read(path);
    assert_int_not_equal(proc_run(argv, SOON_MS, &out), 0);
    char *after = tmp_read(path);
    assert_string_equal(before, after);
    free(out);
    free(before);
    free(after);
}

/* As a node is between --genkey and its [peers], or when it has left a cluster. */
static void a_node_by_itself_may_have_a_key(void **state)
{
    struct fixture *f = *state;
    char path[TMP_PATH_MAX], key[TMP_PATH_MAX + 32];
    char *out = NULL;
    const char *const argv[] = {f->program, "--genkey", tmp_file(&f->tmp, path, "key"), NULL};
    assert_int_equal(proc_run(argv, SOON_MS, NULL), 0);
    snprintf(key, sizeof(key), "security.secret-key-file=%s", path);
    const char *const check[] = {f->program, "--config",       f->config, "--set",
                                 key,        "--check-config", NULL};
    const int status = proc_run(check, SOON_MS, &out);
    if (status != 0) {
        fail_msg("%d: %s", status, out);
    }
    free(out);
    f->proc = start(f, "--set", key);
    assert_true(notified(f, "READY=1"));
}

int main(int argc, char **argv)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
    const struct CMUnitTest tests[] = {
        TEST(shipped_configuration_is_valid),
        TEST(every_key_is_documented),
        TEST(every_exit_status_is_documented),
        TEST(typo_is_named_with_file_and_line_and_guessed),
        TEST(missing_configuration_is_an_error_if_it_was_named),
        TEST(daemon_tells_systemd_of_its_life),
        TEST(daemon_feeds_the_watchdog_while_it_runs),
        TEST(signals_come_to_the_first_thread),
        TEST(libzmq_has_as_many_threads_as_are_configured),
        TEST(descriptors_are_raised_to_what_is_allowed),
        TEST(signals_that_only_ask_do_not_end_it),
        TEST(sockets_are_gone_after_the_end),
        TEST(second_daemon_on_the_same_sockets_refuses_to_start),
        TEST(its_folder_is_made_but_none_above_it),
        TEST(daemon_that_was_killed_can_be_started_again),
        TEST(daemon_follows_its_parents_descriptor),
        TEST(without_keys_it_refuses_to_listen_beyond_this_machine),
        TEST(what_cannot_start_is_found_by_the_check),
        TEST(a_name_that_only_this_machine_can_reach_may_become_another),
        TEST(a_group_that_is_not_there_may_come),
        TEST(members_on_one_machine_may_use_its_own_addresses),
        TEST(key_is_made_once_and_for_its_owner_only),
        TEST(a_node_by_itself_may_have_a_key),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
