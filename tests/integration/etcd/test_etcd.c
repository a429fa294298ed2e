/* Real daemons with one real etcd, which requires mutual TLS. Each test has its own prefix. */
#include "tests/support/cluster.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <netinet/in.h>
#include <resolv.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <sysexits.h>
#include <unistd.h>

#define SOON_MS 30000
#define ENDLESS "1000000000"
#define WORDS(...) ((const char *const[]){__VA_ARGS__, NULL})
#define TEXT_MAX 1024

static struct tmp files;
static char etcd_program[TMP_PATH_MAX];
static struct proc *etcd;
static char url[64];
static char prefix[32];
static struct cluster cluster;
static size_t seen[3]; /* of each worker's output */

/* Valid for the next 15 calls. */
__attribute__((format(printf, 1, 2))) static const char *text(const char *format, ...)
{
    static char texts[16][TEXT_MAX];
    static size_t next;
    char *out = texts[next++ % 16];
    va_list arguments;

    va_start(arguments, format);
    (void)vsnprintf(out, TEXT_MAX, format, arguments);
    va_end(arguments);
    return out;
}

/* A port that accepts connections and never answers; a free one if @ret_fd is NULL. */
static int open_port(int *ret_fd)
{
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t size = sizeof(address);
    const int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);

    assert_int_equal(bind(fd, (struct sockaddr *)&address, size), 0);
    assert_int_equal(getsockname(fd, (struct sockaddr *)&address, &size), 0);
    if (ret_fd != NULL) {
        assert_int_equal(listen(fd, 64), 0);
        *ret_fd = fd;
    } else {
        close(fd);
    }
    return ntohs(address.sin_port);
}

static struct proc *start_etcd(const char *name, const char *client_url, bool mutual)
{
    const char *peer = text("http://127.0.0.1:%d", open_port(NULL));
    struct proc *proc = proc_start(&(struct proc_options){
        .argv = WORDS(etcd_program, "--data-dir", name, "--listen-client-urls", client_url,
                      "--advertise-client-urls", client_url, "--listen-peer-urls", peer,
                      "--initial-advertise-peer-urls", peer, "--initial-cluster",
                      text("default=%s", peer), "--heartbeat-interval=10", "--election-timeout=100",
                      "--cert-file=etcd.pem", "--key-file=etcd.key",
                      mutual ? "--client-cert-auth" : NULL, "--trusted-ca-file=ca.pem"),
        .environment = WORDS("SSL_CERT_FILE=ca.pem"),
        .folder = files.path});

    assert_true(proc_wait_line(proc, "serving client requests on", NULL, SOON_MS));
    return proc;
}

static int start_all(void **state)
{
    struct proc *fetch =
        proc_start_argv(WORDS(SOURCE_FOLDER "/deploy/fetch-programs", "etcd-server"));
    int status = -1;

    (void)state;
    if (!proc_wait_exit(fetch, 100000, &status) || status != 0) {
        fail_msg("%s", proc_err(fetch));
    }
    (void)snprintf(etcd_program, sizeof(etcd_program), "%.*s/etcd",
                   (int)strcspn(proc_out(fetch), "\n"), proc_out(fetch));
    proc_free(fetch);
    tmp_make(&files);
    assert_int_equal(
        proc_run(WORDS(SOURCE_FOLDER "/tests/integration/etcd/make-certificates", files.path),
                 SOON_MS, NULL),
        0);
    (void)snprintf(url, sizeof(url), "https://127.0.0.1:%d", open_port(NULL));
    etcd = start_etcd("data", url, /* mutual= */ true);
    return 0;
}

static int stop_all(void **state)
{
    (void)state;
    proc_free(etcd);
    tmp_remove(&files);
    return 0;
}

static const char *base64(const char *plain)
{
    char coded[TEXT_MAX];

    assert_true(b64_ntop((const unsigned char *)plain, strlen(plain), coded, sizeof(coded)) >= 0);
    return text("%s", coded);
}

/* Reads @key, writes @value to it, or deletes it if that is "". Returns etcd's answer. */
static const char *call_etcd(const char *key, const char *value)
{
    const char *body = text("{\"key\":\"%s\",\"value\":\"%s\"}", base64(text("%s/%s", prefix, key)),
                            value != NULL ? base64(value) : "");
    const char *change = value != NULL && value[0] != '\0' ? "put" : "deleterange";
    const char *operation = value != NULL ? change : "range";
    char *out = NULL;

    assert_int_equal(
        proc_run(WORDS("curl", "-sSf", "--noproxy", "*", "--cacert", text("%s/ca.pem", files.path),
                       "--cert", text("%s/node.pem", files.path), "--key",
                       text("%s/node.key", files.path), "-d", body,
                       text("%s/v3/kv/%s", url, operation)),
                 SOON_MS, &out),
        0);
    const char *answer = text("%s", out);
    free(out);
    return answer;
}

static bool is_absent(void *key)
{
    return strstr(call_etcd(key, NULL), "\"kvs\"") == NULL;
}

static void start(uint32_t nodes, const char *urls)
{
    static int count;

    (void)snprintf(prefix, sizeof(prefix), "/test-%d", ++count);
    memset(seen, 0, sizeof(seen));
    cluster_start(&cluster,
                  &(struct cluster_options){
                      .nodes = nodes,
                      .keys = true,
                      .step_timeout = "60s",
                      .extra = WORDS("timeouts.regroup=200ms", text("cluster.etcd=%s", urls),
                                     text("cluster.prefix=%s", prefix),
                                     text("cluster.ca-file=%s/ca.pem", files.path),
                                     text("cluster.cert-file=%s/node.pem", files.path),
                                     text("cluster.key-file=%s/node.key", files.path))});
}

static int stop(void **state)
{
    (void)state;
    proc_signal(etcd, SIGCONT);
    return (int)cluster_stop(&cluster);
}

struct wanted {
    uint32_t node;
    const char *const *words;
    const char *text;
};

static bool is_shown(void *ctx)
{
    const struct wanted *wanted = ctx;
    char *out = NULL;

    (void)cluster_ctl(&cluster, wanted->node, wanted->words, &out);
    const bool found = strstr(out, wanted->text) != NULL;
    free(out);
    return found;
}

static void expect_shown(uint32_t node, const char *const *words, const char *wanted)
{
    if (!proc_wait_until(is_shown, &(struct wanted){node, words, wanted}, SOON_MS)) {
        char *out = NULL;
        (void)cluster_ctl(&cluster, node, words, &out);
        fail_msg("seqctl %s on node %u lacks \"%s\":\n%s", words[0], node, wanted, out);
    }
}

static void expect_line(uint32_t seat, const char *wanted)
{
    assert_true(proc_wait_line(cluster.workers[seat], wanted, &seen[seat], SOON_MS));
}

static void expect_log(uint32_t node, const char *wanted)
{
    assert_true(proc_wait_line(cluster.daemons[node], wanted, NULL, SOON_MS));
}

static uint32_t coordinator_of(uint32_t node)
{
    char *out = NULL;

    (void)cluster_ctl(&cluster, node, WORDS("status"), &out);
    const char *name = strstr(out, "conductor node-");
    assert_non_null(name);
    const uint32_t found = (uint32_t)(name[strlen("conductor node-")] - 'a');
    free(out);
    return found;
}

static int end_daemon(uint32_t node, int signum)
{
    int status = -1;

    proc_signal(cluster.daemons[node], signum);
    assert_true(proc_wait_exit(cluster.daemons[node], SOON_MS, &status));
    return status;
}

static void run_job(const char *name, const char *min_ranks, const char *steps, uint32_t ranks)
{
    static const uint32_t nodes[] = {0, 1, 2};

    memset(seen, 0, sizeof(seen));
    cluster_run(&cluster, name, WORDS("elastic_worker", min_ranks, steps), ranks, nodes);
    for (uint32_t seat = 0; seat < ranks; seat++) {
        expect_line(seat, "step 10");
    }
}

static void another_node_takes_over_from_a_dead_coordinator(void **state)
{
    (void)state;
    start(3, url);
    run_job("job", "2", ENDLESS, 3);
    assert_non_null(
        strstr(call_etcd(text("jobs/%u/job", getuid()), NULL),
               base64("{\"generation\":1,\"nodes\":[\"node-a\",\"node-b\",\"node-c\"]}")));
    const uint32_t first = coordinator_of(0);
    const uint32_t other = (first + 1) % 3;
    (void)end_daemon(first, SIGKILL);
    expect_line(other, " of 2 step ");
    assert_int_not_equal(coordinator_of(other), first);
    cluster_start_daemon(&cluster, first);
    expect_line(first, " of 3 step ");
    assert_int_equal(coordinator_of(first), coordinator_of(other));
    assert_int_equal(cluster_ctl(&cluster, first, WORDS("cancel", "job"), NULL), 0);
    assert_true(
        proc_wait_until(is_absent, (void *)strdupa(text("jobs/%u/job", getuid())), SOON_MS));
}

static void expect_ctl(uint32_t node, const char *const *words, int status, const char *wanted)
{
    char *out = NULL;
    const int got = cluster_ctl(&cluster, node, words, &out);

    if (got != status || strstr(out, wanted) == NULL) {
        fail_msg("wanted status %d and \"%s\", got %d:\n%s", status, wanted, got, out);
    }
    free(out);
}

static struct proc *start_seqsyncd(const char *const *words)
{
    char program[TMP_PATH_MAX];
    const char *argv[16] = {cluster_program("seqsyncd", program)};

    for (size_t i = 0; words[i] != NULL; i++) {
        argv[i + 1] = words[i];
    }
    return proc_start(
        &(struct proc_options){.argv = argv, .same_stderr = true, .folder = cluster.tmp.path});
}

static void expect_seqsyncd(const char *const *words, int status, const char *wanted)
{
    struct proc *proc = start_seqsyncd(words);
    int got = -1;

    assert_true(proc_wait_exit(proc, SOON_MS, &got));
    if (got != status || strstr(proc_out(proc), wanted) == NULL) {
        fail_msg("wanted status %d and \"%s\", got %d:\n%s", status, wanted, got, proc_out(proc));
    }
    proc_free(proc);
}

static const char *public_key(const char *file)
{
    struct proc *proc = start_seqsyncd(WORDS("--pubkey", file));

    assert_true(proc_wait_line(proc, "", NULL, SOON_MS));
    const char *key = text("%.40s", proc_out(proc));
    proc_free(proc);
    return key;
}

static const char *endpoint(const char *name)
{
    return text("ipc://%s/%s.peer", cluster.tmp.path, name);
}

static bool is_present(void *key)
{
    return !is_absent(key);
}

static void a_daemon_revokes_its_lease_but_not_that_of_a_running_one(void **state)
{
    char before[TEXT_MAX];

    (void)state;
    start(2, url);
    const uint32_t node = coordinator_of(0);
    assert_int_equal(end_daemon(1 - node, SIGTERM), 0);
    assert_true(proc_wait_until(is_present, "coordinator", SOON_MS));
    (void)snprintf(before, sizeof(before), "%s", strstr(call_etcd("coordinator", NULL), "\"kvs\""));
    expect_seqsyncd(WORDS("-c", text("node-%c.conf", 'a' + node)), EX_TEMPFAIL, "another");
    assert_non_null(strstr(call_etcd("coordinator", NULL), before));
    (void)end_daemon(node, SIGKILL);
    cluster_start_daemon(&cluster, node);
    expect_log(node, "revoking the lease of an earlier daemon");
    expect_log(node, "holds the coordinator's lease");
    assert_int_equal(end_daemon(node, SIGTERM), 0);
    assert_true(is_absent("coordinator"));
}

static void jobs_continue_and_daemons_wait_while_etcd_is_down(void **state)
{
    (void)state;
    start(3, url);
    run_job("job", "0", ENDLESS, 2);
    const uint32_t first = coordinator_of(0);
    const uint32_t node = first == 2 ? 0 : 2;
    proc_signal(etcd, SIGSTOP);
    struct proc *late =
        start_seqsyncd(WORDS("-c", "node-a.conf", "-s", "node.name=node-x", "-s", "peers.member="));
    expect_shown(node, WORDS("status"), "ETCD_DOWN");
    expect_shown(node, WORDS("doctor"), "etcdctl endpoint health");
    expect_ctl(node, WORDS("cluster", "remove", "node-b"), EX_TEMPFAIL, "etcd does not answer");
    assert_true(
        proc_wait_line(late, "waiting to start: etcd does not answer: https://", NULL, SOON_MS));
    proc_signal(etcd, SIGCONT);
    assert_true(proc_wait_line(late, "node-x is not in the member list", NULL, SOON_MS));
    proc_free(late);
    expect_log(node, "etcd answers again");
    expect_ctl(node, WORDS("jobs"), 0, "running");
    assert_int_equal(coordinator_of(node), first);
}

static void elastic_jobs_survive_member_changes_and_a_rolling_restart(void **state)
{
    (void)state;
    start(3, url);
    run_job("job", "2", ENDLESS, 3);
    expect_ctl(0, WORDS("cluster", "remove", "node-b", "-o", "name"), 0, "node-a\nnode-c\n");
    expect_line(2, "rank 1 of 2 step ");
    expect_log(1, "node-b is not in the member list");
    expect_ctl(2,
               WORDS("cluster", "add", text("node-b=%s", endpoint("node-b")), "--key",
                     public_key("node-b.key"), "-o", "name"),
               0, "node-a\nnode-c\nnode-b\n");
    expect_line(1, " of 3 step ");
    for (uint32_t node = 0; node < 3; node++) {
        assert_int_equal(end_daemon(node, SIGTERM), 0);
        proc_pump(0);
        seen[node] = strlen(proc_out(cluster.workers[node]));
        cluster_start_daemon(&cluster, node);
        expect_line(node, " of 3 step ");
    }
    assert_null(strstr(strstr(proc_out(cluster.workers[0]), "step 10"), " step 0\n"));
}

static void other_jobs_delay_a_change_unless_it_is_forced(void **state)
{
    char program[TMP_PATH_MAX];
    int status = -1;

    (void)state;
    start(3, url);
    run_job("fixed", "0", ENDLESS, 2);
    struct proc *ctl = proc_start_argv(WORDS(cluster_program("seqctl", program), "--admin",
                                             text("%s/node-a.admin", cluster.tmp.path), "cluster",
                                             "remove", "node-c"));
    assert_true(proc_wait_line(ctl, "waiting for job fixed", NULL, SOON_MS));
    proc_free(ctl);
    expect_ctl(0, WORDS("cluster", "members"), 0, "node-c active");

    (void)call_etcd("members", "[peers]\nmember = node-a\n");
    expect_shown(0, WORDS("status"), "MEMBERS_INVALID");
    /* As if the job had started just after the command's check. */
    (void)call_etcd("members", text("[peers]\nmember = node-a %s %s\nmember = node-b %s %s\n",
                                    endpoint("node-a"), public_key("node-a.key"),
                                    endpoint("node-b"), public_key("node-b.key")));
    for (uint32_t node = 0; node < 3; node++) {
        expect_shown(node, WORDS("status"), "MEMBERS_PENDING");
    }
    expect_ctl(0, WORDS("cluster", "members"), 0, "node-c leaving");
    expect_ctl(0, WORDS("jobs"), 0, "running");
    expect_ctl(0, WORDS("cluster", "remove", "node-c", "--force"), 0, "node-b active");
    assert_true(proc_wait_exit(cluster.workers[0], SOON_MS, &status));
    assert_non_null(strstr(proc_out(cluster.workers[0]), "failed "));
    expect_log(2, "node-c is not in the member list");
}

/* The first URL never answers. */
static void bad_changes_and_records_are_refused(void **state)
{
    int silent = -1;

    (void)state;
    start(2, text("https://127.0.0.1:%d, %s", open_port(&silent), url));
    expect_seqsyncd(WORDS("--genkey", "new.key"), 0, "");
    const char *key = strdupa(public_key("new.key"));
    expect_ctl(0, WORDS("cluster", "remove", "node-x"), EX_DATAERR, "node-x is not a member");
    expect_ctl(0, WORDS("cluster", "remove", "node-a"), EX_DATAERR, "on another member");
    expect_ctl(0, WORDS("cluster", "add", "x=127.0.0.1"), EX_DATAERR, "this cluster has keys");
    expect_ctl(0, WORDS("cluster", "add", "x=127.0.0.1", "--key", "short"), EX_DATAERR, "--pubkey");
    expect_ctl(0, WORDS("cluster", "add", "x=a\n[b]", "--key", key), EX_DATAERR, "NAME=HOST");
    expect_ctl(0, WORDS("cluster", "add", "node-b=127.0.0.1", "--key", key), EX_DATAERR,
               "remove it first");
    expect_ctl(0, WORDS("cluster", "add", text("x=%s", endpoint("node-b")), "--key", key),
               EX_DATAERR, "same endpoint");
    expect_ctl(0, WORDS("cluster", "add"), EX_USAGE, "remove NAME");
    expect_ctl(1, WORDS("cluster", "members", "--json"), 0, "\"etcd\"");

    const char *record = strdupa(text("jobs/%u/job", getuid()));
    (void)call_etcd(record, "{\"generation\":1,\"nodes\":[7]}");
    cluster_run(&cluster, "job", WORDS("elastic_worker", "1", ENDLESS), 1, (uint32_t[]){0});
    expect_shown(0, WORDS("jobs"), "run seqctl cancel job");
    expect_ctl(0, WORDS("cancel", "job"), 0, "");
    assert_true(proc_wait_until(is_absent, (void *)record, SOON_MS));
    close(silent);
}

/* The daemon cannot follow a node that it does not know, and so keeps its old term. */
static void a_former_coordinator_cannot_write_a_record(void **state)
{
    (void)state;
    start(2, url);
    const uint32_t node = coordinator_of(0);
    expect_log(node, "holds the coordinator's lease");
    assert_int_equal(end_daemon(1 - node, SIGTERM), 0);
    proc_signal(cluster.daemons[node], SIGSTOP);
    (void)call_etcd("coordinator", "");
    (void)call_etcd("coordinator", "node-x");
    proc_signal(cluster.daemons[node], SIGCONT);
    cluster_run(&cluster, "job", WORDS("elastic_worker", "1", ENDLESS), 1, &node);
    expect_log(node, "etcd has refused a change");
    assert_true(is_absent((void *)strdupa(text("jobs/%u/job", getuid()))));
    (void)call_etcd("coordinator", "");
    expect_line(0, "generation 1 rank 0 of 1");
}

static void mutual_tls_is_required(void **state)
{
    const char *open_url = strdupa(text("https://127.0.0.1:%d", open_port(NULL)));
    struct proc *open = start_etcd("open", open_url, /* mutual= */ false);
    char path[TMP_PATH_MAX];

    (void)state;
    start(2, url);
    expect_seqsyncd(WORDS("-c", "node-a.conf", "-s", text("cluster.etcd=%s", open_url)), EX_CONFIG,
                    "admits clients without a certificate");
    proc_free(open);
    struct proc *plain = start_seqsyncd(
        WORDS("-c", "node-a.conf", "-s", "cluster.cert-file=", "-s", "cluster.key-file="));
    struct proc *wary = start_seqsyncd(
        WORDS("-c", "node-a.conf", "-s", text("cluster.ca-file=%s/node.pem", files.path)));
    assert_true(proc_wait_line(plain, "waiting to start: etcd does not answer", NULL, SOON_MS));
    assert_true(proc_wait_line(wary, "SSL certificate problem", NULL, SOON_MS));
    proc_free(plain);
    proc_free(wary);
    expect_seqsyncd(
        WORDS("--check-config", "-c", "node-a.conf", "-s", "cluster.key-file=/none.key"), EX_CONFIG,
        "cannot read /none.key");

    /* --dump-config contacts nothing. */
    static const struct {
        const char *value;
        int status;
        const char *wanted;
    } cases[] = {
        {"http://192.0.2.1:2379", EX_CONFIG, "needs mutual TLS"},
        {"https://192.0.2.1:2379", EX_CONFIG, "needs mutual TLS"},
        {"http://127.0.0.1.example:2379", EX_CONFIG, "needs mutual TLS"},
        {"127.0.0.1:2379", EX_CONFIG, "must be URLs"},
        {"http://[::1]:1 ; http://[::1]:2", EX_CONFIG, "one URL per line"},
        {"HTTP://localhost:1/,http://[::1]:2 # two", 0,
         "etcd = http://localhost:1\netcd = http://[::1]:2\n"},
    };
    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        (void)tmp_write(&cluster.tmp, path, "urls.conf",
                        text("[cluster]\netcd = %s\n", cases[i].value));
        expect_seqsyncd(WORDS("--dump-config", "-c", path), cases[i].status, cases[i].wanted);
    }
}

static struct proc *start_etcd_from_yaml(const char *name, const char *client_url, const char *more)
{
    char path[TMP_PATH_MAX];

    (void)tmp_write(&files, path, "etcd.yml",
                    text("{data-dir: %s, listen-client-urls: '%s', advertise-client-urls: '%s', "
                         "listen-peer-urls: 'http://127.0.0.1:%d', heartbeat-interval: 10, "
                         "election-timeout: 100, %s}\n",
                         name, client_url, client_url, open_port(NULL), more));
    struct proc *proc = proc_start(&(struct proc_options){
        .argv = WORDS(etcd_program, "--config-file", path), .folder = files.path});
    assert_true(proc_wait_line(proc, "client requests on", NULL, SOON_MS));
    return proc;
}

static void a_gateway_that_is_off_is_named_with_its_setting(void **state)
{
    const char *yaml_url = strdupa(text("http://127.0.0.1:%d", open_port(NULL)));
    struct proc *yaml = start_etcd_from_yaml("no-gateway", yaml_url, "");

    (void)state;
    cluster_start(&cluster, &(struct cluster_options){.nodes = 2});
    proc_signal(cluster.daemons[0], SIGTERM);
    assert_true(proc_wait_exit(cluster.daemons[0], SOON_MS, &(int){0}));
    struct proc *daemon =
        start_seqsyncd(WORDS("-c", "node-a.conf", "-s", text("cluster.etcd=%s", yaml_url)));
    assert_true(proc_wait_line(daemon, "set enable-grpc-gateway: true", NULL, SOON_MS));
    proc_free(yaml);
    yaml = start_etcd_from_yaml("gateway", yaml_url, "enable-grpc-gateway: true");
    expect_shown(0, WORDS("cluster", "members"), "node-b");
    proc_signal(daemon, SIGTERM);
    assert_true(proc_wait_exit(daemon, SOON_MS, &(int){0}));
    proc_free(daemon);
    proc_free(yaml);
}

static void without_etcd_the_list_is_static(void **state)
{
    (void)state;
    cluster_start(&cluster, &(struct cluster_options){.nodes = 2});
    expect_ctl(0, WORDS("cluster", "members", "-o", "name"), 0, "node-a\nnode-b\n");
    expect_ctl(0, WORDS("cluster", "remove", "node-b"), EX_CONFIG, "seqsyncd --init-cluster");
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_teardown(another_node_takes_over_from_a_dead_coordinator, stop),
        cmocka_unit_test_teardown(a_daemon_revokes_its_lease_but_not_that_of_a_running_one, stop),
        cmocka_unit_test_teardown(jobs_continue_and_daemons_wait_while_etcd_is_down, stop),
        cmocka_unit_test_teardown(elastic_jobs_survive_member_changes_and_a_rolling_restart, stop),
        cmocka_unit_test_teardown(other_jobs_delay_a_change_unless_it_is_forced, stop),
        cmocka_unit_test_teardown(bad_changes_and_records_are_refused, stop),
        cmocka_unit_test_teardown(a_former_coordinator_cannot_write_a_record, stop),
        cmocka_unit_test_teardown(mutual_tls_is_required, stop),
        cmocka_unit_test_teardown(a_gateway_that_is_off_is_named_with_its_setting, stop),
        cmocka_unit_test_teardown(without_etcd_the_list_is_static, stop),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, start_all, stop_all);
}
