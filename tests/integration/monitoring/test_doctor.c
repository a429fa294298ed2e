/* seqctl doctor: each check passes on a healthy cluster, and can fail. */
#include "client/ctl/doctor/check.h"
#include "tests/support/cluster.h"

// clang-format off
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <cmocka.h>
// clang-format on
#include <seqsync/version.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define SOON_MS 20000
#define LIST(...) ((const char *const[]){__VA_ARGS__, NULL})
/* For processors that are newer than OpenBLAS. */
#define KNOWN_CORE LIST("env", "OPENBLAS_CORETYPE=Nehalem")

static struct cluster cluster;
static json_t *report;
static char seqctl[TMP_PATH_MAX];
static char seqsyncd[TMP_PATH_MAX];

static int start_with(const struct cluster_options *options)
{
    cluster_program("seqctl", seqctl);
    cluster_program("seqsyncd", seqsyncd);
    cluster_start(&cluster, options);
    return 0;
}

static int start(void **state)
{
    (void)state;
    return start_with(&(struct cluster_options){.nodes = 2, .keys = true});
}

static int start_alone(void **state)
{
    (void)state;
    return start_with(&(struct cluster_options){.nodes = 1});
}

static int start_badly(void **state)
{
    (void)state;
    return start_with(&(struct cluster_options){
        .nodes = 2, .extra = LIST("arena.limit=100%", "security.allow-plaintext=yes")});
}

static int stop(void **state)
{
    (void)state;
    json_decref(report);
    report = NULL;
    return cluster_stop(&cluster) == 0 ? 0 : -1;
}

/* Runs `PREFIX... seqctl doctor --json [FILE]` against socket @admin; returns the exit status. */
static int doctor(const char *const *prefix, const char *admin, const char *file)
{
    char socket[TMP_PATH_MAX];
    char config[TMP_PATH_MAX];
    const char *const words[] = {seqctl,
                                 "doctor",
                                 "--json",
                                 "--admin",
                                 tmp_file(&cluster.tmp, socket, admin),
                                 file ? tmp_file(&cluster.tmp, config, file) : NULL};
    const char *argv[16] = {NULL};
    size_t count = 0;
    int status = -1;

    while (prefix && prefix[count]) {
        argv[count] = prefix[count];
        count++;
    }
    memcpy(argv + count, words, sizeof(words));
    struct proc *proc = proc_start_argv(argv);
    assert_true(proc_wait_exit(proc, SOON_MS, &status));
    json_decref(report);
    report = json_loads(proc_out(proc), 0, NULL);
    if (!report) {
        fail_msg("%s%s", proc_out(proc), proc_err(proc));
    }
    proc_free(proc);
    return status;
}

static const char *field(const json_t *object, const char *name)
{
    return json_string_value(json_object_get(object, name));
}

/* The report has such a finding, and a remedy unless it is "ok". Returns the remedy. */
static const char *expect(const char *check, const char *result, const char *text)
{
    const json_t *findings = json_object_get(report, "findings");

    for (size_t i = 0; i < json_array_size(findings); i++) {
        const json_t *finding = json_array_get(findings, i);
        if (strcmp(field(finding, "check"), check) == 0 &&
            strcmp(field(finding, "result"), result) == 0 && strstr(field(finding, "text"), text)) {
            assert_int_equal(field(finding, "remedy") == NULL, strcmp(result, "ok") == 0);
            return field(finding, "remedy");
        }
    }
    json_dumpf(report, stderr, JSON_INDENT(1));
    fail_msg("no finding %s, %s, \"%s\"", check, result, text);
    return "";
}

static void skip_unless(const char *const *argv, const char *why)
{
    if (proc_run(argv, SOON_MS, NULL) != 0) {
        printf("skipped: %s\n", why);
        skip();
    }
}

static void a_healthy_cluster_passes(void **state)
{
    (void)state;
    assert_in_range(doctor(KNOWN_CORE, "node-a.admin", NULL), 0, 1); /* 1 while the daemon is new */
    expect("daemon", "ok", "node-a");
    expect("config", "ok", "node-a.conf");
    expect("keys", "ok", "matches");
    expect("versions", "ok", "2 running daemons");
    expect("blas", "ok", "OpenBLAS");
    expect("control-ports", "ok", "1 of 1");
    expect("memory", "ok", "arena limit");
    expect("pid-namespace", "ok", "");
}

static void a_single_node_exits_with_0(void **state)
{
    (void)state;
    assert_int_equal(doctor(KNOWN_CORE, "node-a.admin", NULL), 0);
    assert_string_equal(field(report, "result"), "ok");
}

static void files_are_checked_without_a_daemon(void **state)
{
    char path[TMP_PATH_MAX];
    char other[TMP_PATH_MAX];

    (void)state;
    assert_int_equal(doctor(NULL, "nobody.admin", "node-a.conf"), 2);
    expect("daemon", "critical", "nobody.admin");
    expect("config", "ok", "2 members");
    expect("keys", "ok", "matches");
    expect("control-ports", "unchecked", "");
    expect("memory", "unchecked", "");

    tmp_write(&cluster.tmp, path, "typo.conf", "[arena]\nlimt = 1GiB\n");
    assert_int_equal(doctor(NULL, "node-a.admin", "typo.conf"), 2);
    expect("config", "critical", "typo.conf:2");
    expect("keys", "unchecked", "");

    assert_int_equal(rename(tmp_file(&cluster.tmp, other, "node-b.key"),
                            tmp_file(&cluster.tmp, path, "node-a.key")),
                     0);
    assert_int_equal(doctor(NULL, "node-a.admin", NULL), 2);
    expect("config", "critical", "does not belong to this node");
}

static void a_daemon_that_runs_another_configuration_is_found(void **state)
{
    char path[TMP_PATH_MAX];

    (void)state;
    proc_signal(cluster.daemons[1], SIGTERM);
    assert_true(cluster_wait_peers(&cluster, 0, 0, SOON_MS));
    /* Changes the endpoint of node-b, and adds a key. */
    assert_int_equal(
        proc_run(LIST("sed", "-i", "-e", "s/node-b.peer/node-x.peer/", "-e",
                      "$a[limits]\\nworkers = 777", tmp_file(&cluster.tmp, path, "node-a.conf")),
                 SOON_MS, NULL),
        0);
    assert_int_equal(doctor(NULL, "node-a.admin", NULL), 1);
    expect("config", "warn", "restart to apply [peers] member, [limits] workers");
    assert_null(strstr(expect("control-ports", "warn", "node-b"), "firewall"));
    tmp_write(&cluster.tmp, path, "node-a.conf", "[node]\nname = node-a\n");
    assert_int_equal(doctor(NULL, "node-a.admin", NULL), 1);
    expect("config", "warn", "[security] secret-key-file");
    assert_int_equal(unlink(path), 0);
    assert_int_equal(doctor(NULL, "node-a.admin", NULL), 1);
    expect("config", "unchecked", "does not exist");
}

static void a_lost_peer_is_named(void **state)
{
    (void)state;
    proc_signal(cluster.daemons[0], SIGTERM);
    assert_true(cluster_wait_peers(&cluster, 1, 0, SOON_MS));
    assert_int_equal(doctor(NULL, "node-b.admin", NULL), 2);
    expect("control-ports", "critical", "node-a.peer");
    expect("data-ports", "unchecked", "1 of 1 peers are down");
}

static void plaintext_and_a_full_arena_draw_warnings(void **state)
{
    (void)state;
    assert_int_equal(doctor(NULL, "node-a.admin", NULL), 1);
    expect("keys", "warn", "no keys");
    expect("memory", "warn", "no memory for the daemon");
}

static void another_or_a_hanging_seqsyncd_is_found(void **state)
{
    char path[TMP_PATH_MAX];
    char variable[TMP_PATH_MAX + 16];

    (void)state;
    tmp_write(&cluster.tmp, path, "old", "#!/bin/sh\necho warning: odd\necho seqsyncd 0.0.1\n");
    assert_int_equal(chmod(path, 0700), 0);
    (void)snprintf(variable, sizeof(variable), "SEQSYNCD=%s", path);
    assert_int_equal(doctor(LIST("env", variable), "node-a.admin", NULL), 1);
    expect("versions", "warn", "0.0.1");
    expect("config", "warn", "odd");

    tmp_write(&cluster.tmp, path, "old", "#!/bin/sh\nexec sleep 600\n");
    doctor(LIST("env", variable, "sh", "-c", "exec \"$@\" --timeout 100ms", "sh"), "nobody.admin",
           NULL);
    expect("config", "unchecked", "--timeout");
    assert_int_equal(doctor(LIST("env", "SEQSYNCD=/dev/null"), "node-a.admin", NULL), 1);
    expect("versions", "unchecked", "not found");
    assert_string_not_equal(field(report, "result"), "ok");
}

static void slow_kernels_are_found(void **state)
{
    (void)state;
    skip_unless(LIST("grep", "-qw", "avx2", "/proc/cpuinfo"), "the processor has no AVX2");
    assert_int_equal(doctor(LIST("env", "OPENBLAS_CORETYPE=Prescott"), "node-a.admin", NULL), 1);
    expect("blas", "warn", "Prescott");
    assert_int_equal(doctor(LIST("env", "SEQSYNC_KERNELS=portable"), "node-a.admin", NULL), 1);
    expect("blas", "warn", "portable");
}

static void a_pid_namespace_of_its_own_is_found(void **state)
{
    char config[TMP_PATH_MAX];
    int status = 0;

    (void)state;
    skip_unless(LIST("unshare", "-rpf", "true"), "no permission to make a PID namespace");
    proc_signal(cluster.daemons[1], SIGTERM);
    assert_true(proc_wait_exit(cluster.daemons[1], SOON_MS, &status));
    struct proc *daemon =
        proc_start_argv(LIST("unshare", "-rpf", "--kill-child", seqsyncd, "--config",
                             tmp_file(&cluster.tmp, config, "node-b.conf")));
    assert_true(proc_wait_line(daemon, "workers at", NULL, SOON_MS));
    assert_int_not_equal(doctor(NULL, "node-b.admin", NULL), 0);
    expect("pid-namespace", "warn", "of its own");
    assert_int_equal(kill(-proc_pid(daemon), SIGTERM), 0);
    assert_true(proc_wait_exit(daemon, SOON_MS, &status));
    proc_free(daemon);
}

/* In a user namespace without a mapping, even root is an ordinary owner of its files. */
static void missing_permission_is_neither_ok_nor_critical(void **state)
{
    char path[TMP_PATH_MAX];

    (void)state;
    skip_unless(LIST("unshare", "-U", "true"), "no permission to make a user namespace");
    assert_int_equal(chmod(tmp_file(&cluster.tmp, path, "node-a.admin"), 0), 0);
    assert_int_equal(chmod(tmp_file(&cluster.tmp, path, "node-a.conf"), 0), 0);
    assert_int_equal(doctor(LIST("unshare", "-U"), "node-a.admin", "node-a.conf"), 1);
    expect("config", "unchecked", "Permission denied");
    assert_string_equal(expect("keys", "unchecked", ""), DOCTOR_SUDO);
    assert_string_equal(expect("versions", "unchecked", "permission"), DOCTOR_SUDO);
    assert_string_equal(expect("memory", "unchecked", "permission"), DOCTOR_SUDO);
}

/* What two daemons of one build on one machine do not show. */
static void problems_in_the_daemons_answers_are_findings(void **state)
{
    Seqsync__Admin__Node nodes[2] = {SEQSYNC__ADMIN__NODE__INIT, SEQSYNC__ADMIN__NODE__INIT};
    Seqsync__Admin__Answer answer = SEQSYNC__ADMIN__ANSWER__INIT;
    Seqsync__Admin__Status status = SEQSYNC__ADMIN__STATUS__INIT;
    Seqsync__Admin__Host host = SEQSYNC__ADMIN__HOST__INIT;
    struct doctor checks = {.ctl = &(struct ctl){.quiet = true, .timeout_ns = 5000000000U},
                            .findings = json_array(),
                            .status = &status,
                            .nodes = &answer,
                            .host = &host};

    (void)state;
    nodes[0].state = nodes[1].state = "up";
    nodes[0].version = SEQSYNC_VERSION_STRING;
    nodes[1].name = "far";
    nodes[1].version = "9.9.9";
    nodes[1].data_problem = "port 7411 does not answer";
    answer.nodes = (Seqsync__Admin__Node *[]){&nodes[0], &nodes[1]};
    answer.n_nodes = 2;
    status.problems = (char *[]){"JOB_STALLED job waits for rank 3"};
    status.n_problems = 1;
    status.arena_limit_bytes = 4U << 20;
    host.memory_limit_bytes = 1U << 20; /* a cgroup limit that was lowered later */
    assert_int_equal(setenv("SEQSYNCD", seqsyncd, 1), 0);
    check_versions(&checks);
    check_daemon(&checks);
    assert_int_equal(unsetenv("SEQSYNCD"), 0);
    nodes[1].data_problem = "";
    check_daemon(&checks);
    status.uptime_ns = 60000000000U;
    check_daemon(&checks);
    report = json_pack("{s:o}", "findings", checks.findings);
    expect("versions", "warn", "far runs seqsyncd 9.9.9");
    expect("data-ports", "warn", "7411");
    expect("data-ports", "unchecked", "long enough");
    expect("data-ports", "ok", "none is blocked");
    expect("status", "warn", "rank 3");
    expect("memory", "warn", "4.0 MiB of the 1.0 MiB");
    expect("pid-namespace", "unchecked", "");
}

int main(void)
{
#define CASE(name) cmocka_unit_test_setup_teardown(name, start, stop)
    const struct CMUnitTest tests[] = {
        CASE(a_healthy_cluster_passes),
        cmocka_unit_test_setup_teardown(a_single_node_exits_with_0, start_alone, stop),
        CASE(files_are_checked_without_a_daemon),
        CASE(a_daemon_that_runs_another_configuration_is_found),
        CASE(a_lost_peer_is_named),
        cmocka_unit_test_setup_teardown(plaintext_and_a_full_arena_draw_warnings, start_badly,
                                        stop),
        cmocka_unit_test_setup_teardown(another_or_a_hanging_seqsyncd_is_found, start_alone, stop),
        cmocka_unit_test_setup_teardown(slow_kernels_are_found, start_alone, stop),
        CASE(a_pid_namespace_of_its_own_is_found),
        CASE(missing_permission_is_neither_ok_nor_critical),
        cmocka_unit_test_setup_teardown(problems_in_the_daemons_answers_are_findings, start_alone,
                                        stop),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
