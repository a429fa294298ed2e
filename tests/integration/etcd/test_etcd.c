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

/* Reads @key, or writes @value to it. Returns etcd's answer. */
static const char *call_etcd(const char *key, const char *value)
{
    const char *body = text("{\"key\":\"%s\",\"value\":\"%s\"}", base64(text("%s/%s", prefix, key)),
                            value != NULL ? base64(value) : "");
    char *out = NULL;

    assert_int_equal(
        proc_run(WORDS("curl", "-sSf", "--noproxy", "*", "--cacert", text("%s/ca.pem", files.path),
                       "--cert", text("%s/node.pem", files.path), "--key",
                       text("%s/node.key", files.path), "-d", body,
                       text("%s/v3/kv/%s", url, value != NULL ? "put" : "range")),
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
    cluster_start(&cluster, &(struct cluster_options){
                                .nodes = nodes,
                                .keys = true,
                                .step_timeout = "60s",
                                .extra = WORDS(text("cluster.etcd=%s", urls),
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

__attribute__((unused)) static void expect_shown(uint32_t node, const char *const *words,
                                                 const char *wanted)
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

__attribute__((unused)) static void expect_log(uint32_t node, const char *wanted)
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

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_teardown(another_node_takes_over_from_a_dead_coordinator, stop),
    };
    return cmocka_run_group_tests(tests, start_all, stop_all);
}
