/*
 * The sockets of real daemons, from outside: readers that stall, frames that claim more than there
 * is, nested bombs, unknown keys. A job goes on meanwhile, or is told who is at fault.
 */
#include "tests/support/cluster.h"
#include "tests/support/sanitized.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <errno.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>
#include <zmq.h>

#define RANKS 4
#define SOON_MS 20000

static struct cluster cluster;
static const uint32_t two_nodes[RANKS] = {0, 0, 1, 1};

/* What listens at a node for anybody who can reach it. */
static const struct {
    const char *suffix;
    const char *speaker; /* the type that a caller says it is */
    int type;
} doors[] = {{"peer", "DEALER", ZMQ_DEALER},
             {"peer.bulk", "PUSH", ZMQ_PUSH},
             {"admin", "DEALER", ZMQ_DEALER}};
#define DOORS (sizeof(doors) / sizeof(doors[0]))

static void start(bool keys)
{
    cluster_start(&cluster, &(struct cluster_options){.nodes = 2, .keys = keys});
}

static void stop(void)
{
    assert_int_equal(cluster_stop(&cluster), 0);
}

static void start_job(void)
{
    static const char *const argv[] = {"scenario_worker", "1000000", NULL};
    cluster_run(&cluster, "busy", argv, RANKS, two_nodes);
    assert_true(proc_wait_line(cluster.workers[0], "step 2", NULL, SOON_MS));
}

static void expect_job_goes_on(void)
{
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        size_t from = strlen(proc_out(cluster.workers[rank]));
        for (int line = 0; line < 5; line++) {
            assert_true(proc_wait_line(cluster.workers[rank], " step ", &from, SOON_MS));
        }
    }
}

/* ---- readers that stall ---- */

static bool is_past(void *ctx)
{
    return proc_now_ms() >= *(const uint64_t *)ctx;
}

/* Shorter than [timeouts] peer-silence, which is 2 s: what was sent waits, and none of it is lost,
 * for each message is numbered, and a gap would end the job. */
static void case_d1_d2_a_daemon_that_stalls_under_load_costs_no_job(void **state)
{
    (void)state;
    start(false);
    start_job();
    for (int round = 0; round < 3; round++) {
        uint64_t end_ms = proc_now_ms() + 700;
        proc_signal(cluster.daemons[round % 2], SIGSTOP);
        assert_true(proc_wait_until(is_past, &end_ms, SOON_MS));
        proc_signal(cluster.daemons[round % 2], SIGCONT);
        expect_job_goes_on();
    }
    stop();
}

static void signal_all(int number)
{
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        proc_signal(cluster.workers[rank], number);
    }
    for (uint32_t node = 0; node < cluster.nodes; node++) {
        proc_signal(cluster.daemons[node], number);
    }
}

/* For longer than [timeouts] peer-silence, and than any call of a worker may wait: all timers are
 * overdue before anything that came is read. */
static void a_suspended_job_goes_on(void **state)
{
    (void)state;
    cluster_start(&cluster, &(struct cluster_options){.nodes = 2, .patience = "10000"});
    start_job();
    uint64_t end_ms = proc_now_ms() + 12000;
    signal_all(SIGSTOP);
    assert_true(proc_wait_until(is_past, &end_ms, SOON_MS));
    signal_all(SIGCONT);
    expect_job_goes_on();
    stop();
}

static void case_d1_a_daemon_that_stalls_for_too_long_is_named_and_comes_back(void **state)
{
    int statuses[RANKS];
    (void)state;
    start(false);
    start_job();
    proc_signal(cluster.daemons[1], SIGSTOP);
    for (uint32_t rank = 0; rank < 2; rank++) { /* those of the node that can still speak */
        assert_true(proc_wait_exit(cluster.workers[rank], SOON_MS, &statuses[rank]));
        assert_int_equal(statuses[rank], 3);
        assert_non_null(strstr(proc_out(cluster.workers[rank]), "node-b"));
    }
    proc_signal(cluster.daemons[1], SIGCONT);
    assert_true(cluster_wait(&cluster, SOON_MS, statuses));
    assert_int_equal(statuses[2], 3);
    assert_int_equal(statuses[3], 3);
    cluster_clear_workers(&cluster);
    assert_true(cluster_wait_peers(&cluster, 0, 1, SOON_MS));
    assert_true(cluster_wait_peers(&cluster, 1, 1, SOON_MS));
    stop();
}

/* ---- frames that claim more than there is ---- */

static int door_connect(uint32_t door, uint32_t node)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    snprintf(address.sun_path, sizeof(address.sun_path), "%s/node-%c.%s", cluster.tmp.path,
             'a' + (int)node, doors[door].suffix);
    assert_true(fd >= 0);
    assert_int_equal(connect(fd, (const struct sockaddr *)(const void *)&address, sizeof(address)),
                     0);
    return fd;
}

/* As ZMTP 3.0 has it: greeting, READY, and then a frame of @bytes of which only a few come. */
static size_t claim(uint32_t door, uint64_t bytes, uint8_t out[256])
{
    const char *type = doors[door].speaker;
    const size_t type_bytes = strlen(type);
    size_t n = 64;
    memset(out, 0, 256);
    out[0] = 0xff;
    out[8] = 1;
    out[9] = 0x7f;
    out[10] = 3;
    memcpy(out + 12, "NULL", 4);
    out[n++] = 4; /* a command */
    out[n++] = (uint8_t)(6 + 12 + 4 + type_bytes);
    memcpy(out + n, "\x05READY\x0bSocket-Type", 18);
    n += 18 + 3;
    out[n++] = (uint8_t)type_bytes;
    memcpy(out + n, type, type_bytes);
    n += type_bytes;
    out[n++] = 2; /* a long frame */
    for (int shift = 56; shift >= 0; shift -= 8) {
        out[n++] = (uint8_t)(bytes >> shift);
    }
    return n + 16;
}

static bool has_hung_up(void *ctx)
{
    char bytes[512];
    ssize_t n = recv(*(const int *)ctx, bytes, sizeof(bytes), MSG_DONTWAIT);
    return n == 0 || (n < 0 && errno != EAGAIN);
}

static long resident_kib(uint32_t node)
{
    char path[64];
    long total = 0, resident = 0;
    snprintf(path, sizeof(path), "/proc/%d/statm", (int)proc_pid(cluster.daemons[node]));
    FILE *file = fopen(path, "r");
    assert_non_null(file);
    assert_int_equal(fscanf(file, "%ld %ld", &total, &resident), 2);
    fclose(file);
    return resident * (sysconf(_SC_PAGESIZE) / 1024);
}

static void case_d14_frames_that_claim_a_huge_length_cost_no_memory(void **state)
{
    static const uint64_t claims[] = {1ull << 26, 1ull << 32, (1ull << 62) - 1, 1ull << 63,
                                      UINT64_MAX};
    uint8_t bytes[256], probe[56];
    (void)state;
    memset(probe, 0xff, sizeof(probe));
    start(false);
    start_job();
    long before_kib = resident_kib(0);
    for (uint32_t door = 0; door < DOORS; door++) {
        for (size_t i = 0; i < 4 * sizeof(claims) / sizeof(claims[0]); i++) {
            size_t length = claim(door, claims[i / 4], bytes);
            int fd = door_connect(door, 0);
            assert_int_equal(send(fd, bytes, length, MSG_NOSIGNAL), length);
            assert_true(proc_wait_until(has_hung_up, &fd, SOON_MS));
            close(fd);
            fd = door_connect(door, 0);
            assert_int_equal(send(fd, probe, sizeof(probe), MSG_NOSIGNAL), sizeof(probe));
            close(fd);
        }
    }
    /* A quarter of the smallest claim. AddressSanitizer keeps what was freed for a while. */
    assert_true(SANITIZED || resident_kib(0) - before_kib < 16 * 1024);
    expect_job_goes_on();
    stop();
}

/* Fields inside fields, and counts of fields, as many as a frame can hold: libprotobuf-c would use
 * 1 KiB of stack a level, and count in 32 bits. */
static size_t bomb(uint32_t kind, uint8_t *bytes, size_t size)
{
    size_t used = 0;
    if (kind == 0) { /* groups of which none ends */
        memset(bytes, 0x0b, size);
        return size;
    }
    if (kind == 1) { /* one-byte fields */
        for (used = 0; used + 2 <= size; used += 2) {
            bytes[used] = 0x08;
            bytes[used + 1] = 1;
        }
        return used;
    }
    /* Messages inside messages, from the inside out; field 1 .. 15 in turn. */
    for (size_t at = size; at > 4; used = size - at) {
        uint8_t head[4];
        size_t head_bytes = 0;
        size_t inner = used;
        head[head_bytes++] = (uint8_t)((kind - 1) << 3 | 2);
        while (inner >= 0x80) {
            head[head_bytes++] = (uint8_t)(inner | 0x80);
            inner >>= 7;
        }
        head[head_bytes++] = (uint8_t)inner;
        at -= head_bytes;
        memcpy(bytes + at, head, head_bytes);
    }
    memmove(bytes, bytes + size - used, used);
    return used;
}
#define BOMBS 17

static void throw_bombs(void *context, uint32_t door)
{
    static uint8_t bytes[4096]; /* what all doors let in */
    const int linger = 1000;
    char endpoint[TMP_PATH_MAX + 16];
    void *socket = zmq_socket(context, doors[door].type);
    snprintf(endpoint, sizeof(endpoint), "ipc://%s/node-a.%s", cluster.tmp.path,
             doors[door].suffix);
    zmq_setsockopt(socket, ZMQ_LINGER, &linger, sizeof(linger));
    assert_int_equal(zmq_connect(socket, endpoint), 0);
    for (uint32_t kind = 0; kind < BOMBS; kind++) {
        size_t length = bomb(kind, bytes, sizeof(bytes));
        assert_int_equal(zmq_send(socket, bytes, length, 0), length);
    }
    zmq_close(socket);
}

static void throw_bombs_as_a_worker(void)
{
    static uint8_t bytes[65536];
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    snprintf(address.sun_path, sizeof(address.sun_path), "%s/node-a.sock", cluster.tmp.path);
    for (uint32_t kind = 0; kind < BOMBS; kind++) {
        int fd = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);
        size_t length = bomb(kind, bytes, sizeof(bytes));
        assert_int_equal(
            connect(fd, (const struct sockaddr *)(const void *)&address, sizeof(address)), 0);
        assert_int_equal(send(fd, bytes, length, MSG_NOSIGNAL), length);
        assert_true(proc_wait_until(has_hung_up, &fd, SOON_MS));
        close(fd);
    }
}

static void case_d15_d16_bombs_of_depth_and_number_are_refused_during_a_job(void **state)
{
    void *context = zmq_ctx_new();
    (void)state;
    start(false);
    start_job();
    throw_bombs_as_a_worker();
    for (uint32_t door = 0; door < DOORS; door++) {
        throw_bombs(context, door);
    }
    assert_int_equal(zmq_ctx_term(context), 0); /* all is delivered */
    expect_job_goes_on();
    stop();
}

/* ---- unknown keys ---- */

/* The event with which the handshake of a stranger ends who knows only the daemon's public key. */
static uint16_t stranger_handshake(void *context, uint32_t door, const char *server_key)
{
    static uint32_t serial; /* libzmq gives a name back some time after the close */
    char public[41], secret[41], endpoint[TMP_PATH_MAX + 16], name[64];
    const int linger = 0, patience_ms = SOON_MS;
    uint8_t frame[6] = {0};
    uint16_t event = 0;
    void *socket = zmq_socket(context, doors[door].type);
    void *monitor = zmq_socket(context, ZMQ_PAIR);
    zmq_setsockopt(socket, ZMQ_LINGER, &linger, sizeof(linger));
    zmq_setsockopt(monitor, ZMQ_LINGER, &linger, sizeof(linger));
    zmq_setsockopt(monitor, ZMQ_RCVTIMEO, &patience_ms, sizeof(patience_ms));
    if (server_key != NULL && doors[door].type == ZMQ_PUSH) { /* node 1, with a wrong password */
        zmq_setsockopt(socket, ZMQ_PLAIN_USERNAME, "\1\0\0\0\xfe\xff\xff\xff\0\0\0\0", 12);
        zmq_setsockopt(socket, ZMQ_PLAIN_PASSWORD, server_key, 32);
    } else if (server_key != NULL) {
        assert_int_equal(zmq_curve_keypair(public, secret), 0);
        zmq_setsockopt(socket, ZMQ_CURVE_SERVERKEY, server_key, 40);
        zmq_setsockopt(socket, ZMQ_CURVE_PUBLICKEY, public, 40);
        zmq_setsockopt(socket, ZMQ_CURVE_SECRETKEY, secret, 40);
    }
    snprintf(name, sizeof(name), "inproc://stranger-%u", serial++);
    assert_int_equal(zmq_socket_monitor(
                         socket, name,
                         ZMQ_EVENT_HANDSHAKE_SUCCEEDED | ZMQ_EVENT_HANDSHAKE_FAILED_NO_DETAIL |
                             ZMQ_EVENT_HANDSHAKE_FAILED_PROTOCOL | ZMQ_EVENT_HANDSHAKE_FAILED_AUTH),
                     0);
    assert_int_equal(zmq_connect(monitor, name), 0);
    snprintf(endpoint, sizeof(endpoint), "ipc://%s/node-a.%s", cluster.tmp.path,
             doors[door].suffix);
    assert_int_equal(zmq_connect(socket, endpoint), 0);
    if (zmq_recv(monitor, frame, sizeof(frame), 0) == (int)sizeof(frame)) {
        memcpy(&event, frame, sizeof(event));
    }
    zmq_socket_monitor(socket, NULL, 0);
    zmq_close(monitor);
    zmq_close(socket);
    return event;
}

static void expect_strangers_refused(const char *server_key)
{
    void *context = zmq_ctx_new();
    for (uint32_t door = 0; door < 2; door++) { /* peer and bulk */
        assert_int_equal(stranger_handshake(context, door, server_key),
                         ZMQ_EVENT_HANDSHAKE_FAILED_AUTH);
        uint16_t event = stranger_handshake(context, door, NULL); /* in plain text */
        assert_int_not_equal(event, 0);
        assert_int_not_equal(event, ZMQ_EVENT_HANDSHAKE_SUCCEEDED);
    }
    assert_int_equal(zmq_ctx_term(context), 0);
}

static void case_d50_an_unknown_key_opens_no_door_at_start_and_after_a_restart(void **state)
{
    char path[TMP_PATH_MAX + 16], public[41];
    int status;
    (void)state;
    start(true);
    snprintf(path, sizeof(path), "%s/node-a.key", cluster.tmp.path);
    char *secret = tmp_read(path);
    assert_true(strlen(secret) >= 40);
    secret[40] = 0;
    assert_int_equal(zmq_curve_public(public, secret), 0);
    free(secret);
    start_job();
    expect_strangers_refused(public);
    expect_job_goes_on();
    proc_signal(cluster.daemons[0], SIGKILL);
    assert_true(proc_wait_exit(cluster.daemons[0], SOON_MS, &status));
    cluster_clear_workers(&cluster);
    cluster_start_daemon(&cluster, 0);
    assert_true(cluster_wait_peers(&cluster, 0, 1, SOON_MS));
    expect_strangers_refused(public);
    stop();
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(case_d1_d2_a_daemon_that_stalls_under_load_costs_no_job),
        cmocka_unit_test(a_suspended_job_goes_on),
        cmocka_unit_test(case_d1_a_daemon_that_stalls_for_too_long_is_named_and_comes_back),
        cmocka_unit_test(case_d14_frames_that_claim_a_huge_length_cost_no_memory),
        cmocka_unit_test(case_d15_d16_bombs_of_depth_and_number_are_refused_during_a_job),
        cmocka_unit_test(case_d50_an_unknown_key_opens_no_door_at_start_and_after_a_restart),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
