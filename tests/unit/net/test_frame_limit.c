/* A message of too many frames ends its connection, on every socket, and nothing else does. */
#include "daemon/net/zmq/zsock.h"
#include "proto/zmq/frame_limit.h"
#include "tests/support/cluster.h"

#include <poll.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <cmocka.h>

#define SOON_MS 10000
#define SOCKETS_MAX 8
#define MANY 2000
#define ENDPOINT_BYTES (TMP_PATH_MAX + 16)
#define WORDS(...) ((const char *const[]){__VA_ARGS__, nullptr})
#define BYTES(literal) literal, sizeof(literal) - 1

struct fixture {
    struct tmp tmp;
    struct cluster cluster;
    struct proc *seqctl;
    uv_loop_t loop;
    void *zmq;
    void *sockets[SOCKETS_MAX];
    uint32_t socket_count;
    int raw;
    struct zsock server;
    char endpoint[ENDPOINT_BYTES];
    char public_key[41]; /* of both ends; "" = no CURVE */
    char secret_key[41];
};

static const uint8_t zeros[4000];

static int setup(void **state)
{
    struct fixture *f = calloc(1, sizeof(*f));

    assert_non_null(f);
    *state = f;
    tmp_make(&f->tmp);
    (void)snprintf(f->endpoint, sizeof(f->endpoint), "ipc://%s/socket", f->tmp.path);
    f->zmq = zmq_ctx_new();
    f->raw = -1;
    return zmq_ctx_set(f->zmq, ZMQ_BLOCKY, 0) | uv_loop_init(&f->loop);
}

static int teardown(void **state)
{
    struct fixture *f = *state;

    proc_free(f->seqctl);
    for (uint32_t i = 0; i < f->socket_count; i++) {
        zmq_socket_monitor(f->sockets[i], nullptr, 0);
        zmq_close(f->sockets[i]);
    }
    if (f->raw >= 0) {
        close(f->raw);
    }
    if (f->server.config.socket != nullptr) {
        zsock_close(&f->server);
    }
    uv_run(&f->loop, UV_RUN_DEFAULT);
    int r = uv_loop_close(&f->loop) | zmq_ctx_term(f->zmq);
    r |= f->cluster.nodes > 0 ? (int)cluster_stop(&f->cluster) : 0;
    tmp_remove(&f->tmp);
    free(f);
    return r;
}

static void set_int(void *socket, int option, int value)
{
    assert_int_equal(zmq_setsockopt(socket, option, &value, sizeof(value)), 0);
}

static void set_key(void *socket, int option, const char *key)
{
    assert_int_equal(zmq_setsockopt(socket, option, key, strlen(key)), 0);
}

static void *new_socket(struct fixture *f, int type)
{
    assert_true(f->socket_count < SOCKETS_MAX);
    void *socket = zmq_socket(f->zmq, type);
    assert_non_null(socket);
    f->sockets[f->socket_count++] = socket;
    set_int(socket, ZMQ_RCVTIMEO, SOON_MS);
    set_int(socket, ZMQ_SNDTIMEO, SOON_MS);
    return socket;
}

/* @ret_monitor gets an event when the connection ends. It is not made again. */
static void *new_client(struct fixture *f, int type, void **ret_monitor)
{
    void *client = new_socket(f, type);
    char name[32];

    (void)snprintf(name, sizeof(name), "inproc://monitor-%u", f->socket_count);
    *ret_monitor = new_socket(f, ZMQ_PAIR);
    assert_int_equal(zmq_socket_monitor(client, name, ZMQ_EVENT_DISCONNECTED), 0);
    assert_int_equal(zmq_connect(*ret_monitor, name), 0);
    set_int(client, ZMQ_RECONNECT_IVL, -1);
    set_int(client, ZMQ_SNDHWM, 0);
    if (f->public_key[0] != '\0') {
        set_key(client, ZMQ_CURVE_SERVERKEY, f->public_key);
        set_key(client, ZMQ_CURVE_PUBLICKEY, f->public_key);
        set_key(client, ZMQ_CURVE_SECRETKEY, f->secret_key);
    }
    assert_int_equal(zmq_connect(client, f->endpoint), 0);
    return client;
}

static void on_message(struct zsock * /*zsock*/, zmq_msg_t * /*parts*/, uint32_t /*part_count*/)
{
}

/* It takes one message in each turn of the loop, so its queue is full whenever a client is fast. */
static void open_server(struct fixture *f, bool curve)
{
    void *socket = zmq_socket(f->zmq, ZMQ_ROUTER);
    size_t size = sizeof(f->endpoint);

    set_int(socket, ZMQ_RCVHWM, FRAME_LIMIT_CURVE_HWM);
    if (curve) {
        assert_int_equal(zmq_curve_keypair(f->public_key, f->secret_key), 0);
        set_int(socket, ZMQ_CURVE_SERVER, 1);
        set_key(socket, ZMQ_CURVE_SECRETKEY, f->secret_key);
    }
    assert_int_equal(zmq_bind(socket, f->endpoint), 0);
    assert_int_equal(zmq_getsockopt(socket, ZMQ_LAST_ENDPOINT, f->endpoint, &size), 0);
    assert_int_equal(zsock_init(&f->server, &(struct zsock_config){.loop = &f->loop,
                                                                   .socket = socket,
                                                                   .out_max = 1,
                                                                   .out_bytes_max = 1,
                                                                   .budget = 1,
                                                                   .on_message = on_message}),
                     0);
}

static void run_until(struct fixture *f, const uint64_t *counter, uint64_t count)
{
    const uint64_t deadline_ms = proc_now_ms() + SOON_MS;

    while (*counter < count && proc_now_ms() < deadline_ms) {
        uv_run(&f->loop, UV_RUN_ONCE);
    }
    assert_int_equal(*counter, count);
}

/* A failure shows in what arrives. */
static void send_frames(void *socket, uint32_t frames, size_t bytes)
{
    for (uint32_t i = 1; i <= frames; i++) {
        if (zmq_send(socket, zeros, bytes, i < frames ? ZMQ_SNDMORE : 0) < 0) {
            return;
        }
    }
}

static void expect_dropped(struct fixture *f, int type, uint32_t frames, size_t bytes)
{
    void *monitor = nullptr;
    uint8_t event[6];

    send_frames(new_client(f, type, &monitor), frames, bytes);
    assert_int_equal(zmq_recv(monitor, event, sizeof(event), 0), sizeof(event));
}

static void raw_connect(struct fixture *f)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};

    if (f->raw >= 0) {
        close(f->raw);
    }
    (void)snprintf(address.sun_path, sizeof(address.sun_path), "%s/socket", f->tmp.path);
    f->raw = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    assert_true(f->raw >= 0);
    assert_int_equal(connect(f->raw, (struct sockaddr *)&address, sizeof(address)), 0);
}

static void raw_send(const struct fixture *f, const void *bytes, size_t count)
{
    (void)send(f->raw, bytes, count, MSG_NOSIGNAL);
}

static void raw_handshake(struct fixture *f)
{
    static const char greeting[64] = "\xff\0\0\0\0\0\0\0\0\x7f\3\0NULL";
    char answer[256];
    size_t count = 0;

    raw_connect(f);
    raw_send(f, greeting, sizeof(greeting));
    raw_send(f, BYTES("\4\x1c\5READY\x0bSocket-Type\0\0\0\6DEALER"));
    while (memmem(answer, count, BYTES("READY")) == nullptr) {
        assert_int_equal(poll(&(struct pollfd){.fd = f->raw, .events = POLLIN}, 1, SOON_MS), 1);
        const ssize_t more = read(f->raw, answer + count, sizeof(answer) - count);
        assert_true(more > 0);
        count += (size_t)more;
    }
}

static void raw_expect_closed(const struct fixture *f)
{
    assert_int_equal(poll(&(struct pollfd){.fd = f->raw, .events = POLLRDHUP}, 1, SOON_MS), 1);
}

static void the_limit_is_exact_and_spares_other_clients(void **state)
{
    struct fixture *f = *state;
    void *monitor = nullptr;

    open_server(f, /* curve= */ false);
    void *other = new_client(f, ZMQ_DEALER, &monitor);
    expect_dropped(f, ZMQ_DEALER, FRAME_LIMIT_PARTS + 1, 0);
    /* With these sizes, reads end inside short and long headers. */
    for (size_t i = 0; i < MANY; i++) {
        send_frames(other, FRAME_LIMIT_PARTS, i % 400);
    }
    run_until(f, &f->server.malformed, MANY);
}

static void a_command_does_not_end_a_message(void **state)
{
    struct fixture *f = *state;

    open_server(f, /* curve= */ false);
    raw_handshake(f);
    for (int i = 0; i < FRAME_LIMIT_PARTS; i++) {
        raw_send(f, BYTES("\1\1x\4\7\4PING\0\0"));
    }
    raw_expect_closed(f);
}

static void older_versions_of_zmtp_are_refused(void **state)
{
    struct fixture *f = *state;

    open_server(f, /* curve= */ false);
    raw_connect(f);
    raw_send(f, BYTES("\1\0"));
    raw_expect_closed(f);
    raw_connect(f);
    raw_send(f, BYTES("\xff\0\0\0\0\0\0\0\1\0"));
    raw_expect_closed(f);
    raw_connect(f);
    raw_send(f, BYTES("\xff\0\0\0\0\0\0\0\1\x7f\1\5"));
    raw_expect_closed(f);
}

static void a_reused_descriptor_starts_anew(void **state)
{
    struct fixture *f = *state;

    open_server(f, /* curve= */ false);
    for (uint64_t i = 1; i <= 4; i++) {
        raw_handshake(f);
        raw_send(f, BYTES("\0\1x\1\1x\1\x40half a frame"));
        run_until(f, &f->server.received, i);
        assert_int_equal(shutdown(f->raw, SHUT_WR), 0);
        raw_expect_closed(f);
    }
}

static void expect_curve_bounded(struct fixture *f)
{
    void *monitor = nullptr;

    open_server(f, /* curve= */ true);
    void *fast = new_client(f, ZMQ_DEALER, &monitor);
    /* One read has hundreds of the first kind, and at most three of the second. */
    for (size_t i = 0; i < MANY; i++) {
        send_frames(fast, 1, i < MANY / 2 ? 0 : sizeof(zeros));
    }
    /* libzmq's one thread serves both, so the queue of the fast one fills meanwhile. */
    expect_dropped(f, ZMQ_DEALER, MANY, sizeof(zeros));
    run_until(f, &f->server.received, MANY);
    assert_int_equal(f->server.malformed, 0);
}

static void under_curve_a_full_queue_is_spared_on_a_unix_socket(void **state)
{
    expect_curve_bounded(*state);
}

static void under_curve_a_full_queue_is_spared_over_tcp(void **state)
{
    struct fixture *f = *state;

    (void)snprintf(f->endpoint, sizeof(f->endpoint), "tcp://127.0.0.1:*");
    expect_curve_bounded(f);
}

static void every_port_of_the_daemon_drops_the_sender(void **state)
{
    static const struct {
        const char *name;
        int type;
    } ports[] = {{"admin", ZMQ_DEALER},
                 {"admin.user", ZMQ_DEALER},
                 {"peer", ZMQ_DEALER},
                 {"peer.bulk", ZMQ_PUSH}};
    struct fixture *f = *state;
    char text[64];

    cluster_start(&f->cluster, &(struct cluster_options){
                                   .nodes = 2, .extra = WORDS("security.worker-user=root")});
    for (size_t i = 0; i < sizeof(ports) / sizeof(ports[0]); i++) {
        (void)snprintf(f->endpoint, sizeof(f->endpoint), "ipc://%s/node-a.%s", f->cluster.tmp.path,
                       ports[i].name);
        expect_dropped(f, ports[i].type, MANY, 1);
    }
    (void)snprintf(text, sizeof(text), "closed the connection with process %d ", getpid());
    assert_true(proc_wait_line(f->cluster.daemons[0], text, nullptr, SOON_MS));
    assert_true(cluster_wait_peers(&f->cluster, 0, 1, SOON_MS));
}

static void seqctl_drops_an_answer_of_too_many_frames(void **state)
{
    struct fixture *f = *state;
    void *router = new_socket(f, ZMQ_ROUTER);
    char program[TMP_PATH_MAX];
    uint8_t id[256];

    assert_int_equal(zmq_bind(router, f->endpoint), 0);
    f->seqctl = proc_start_argv(
        WORDS(cluster_program("seqctl", program), "--admin", f->endpoint, "status"));
    const int id_bytes = zmq_recv(router, id, sizeof(id), 0);
    assert_true(id_bytes > 0);
    assert_int_equal(zmq_send(router, id, (size_t)id_bytes, ZMQ_SNDMORE), id_bytes);
    send_frames(router, MANY, 1);
    assert_true(proc_wait_line(f->seqctl, "a message of too many frames", nullptr, SOON_MS));
}

int main(int argc, char **argv)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
    const struct CMUnitTest tests[] = {
        TEST(the_limit_is_exact_and_spares_other_clients),
        TEST(a_command_does_not_end_a_message),
        TEST(older_versions_of_zmtp_are_refused),
        TEST(a_reused_descriptor_starts_anew),
        TEST(under_curve_a_full_queue_is_spared_on_a_unix_socket),
        TEST(under_curve_a_full_queue_is_spared_over_tcp),
        TEST(every_port_of_the_daemon_drops_the_sender),
        TEST(seqctl_drops_an_answer_of_too_many_frames),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, nullptr, nullptr);
}
