/* Nodes that find each other, lose each other, and find each other again. */
#include "daemon/net/control/peer_private.h"

#include "test_peer_port_fixture.h"

#include <arpa/inet.h>
#include <errno.h>
#include <netinet/in.h>
#include <sys/socket.h>

static void a_single_node_opens_nothing(void **state)
{
    struct fixture *f = *state;
    fixture_open(f, 0, 1);
    fixture_turns(f, 2);
    assert_int_equal(peer_port_pending(f->nodes[0].port), 0);
    assert_int_equal(access(f->endpoints[0] + 6, F_OK), -1);
}

static void two_nodes_come_up_in_either_order(void **state)
{
    struct fixture *f = *state;
    fixture_open(f, 0, 2);
    fixture_turns(f, 20);
    assert_false(peer_port_is_up(f->nodes[0].port, 1));
    assert_non_null(strstr(peer_port_reason(f->nodes[0].port, 1), "it has not answered yet"));
    fixture_open(f, 1, 2);
    fixture_until_up(f, 0, 1);
    fixture_until_up(f, 1, 0);
    assert_int_equal(f->nodes[0].peers[1].up, 1);
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    assert_string_equal(peer_port_reason(f->nodes[0].port, 1), "");
    assert_string_equal(peer_port_version(f->nodes[0].port, 1),
                        peer_port_version(f->nodes[1].port, 0));
}

static void messages_come_in_order_between_all(void **state)
{
    struct fixture *f = *state;
    for (uint32_t i = 0; i < 4; i++) {
        fixture_open(f, i, 4);
    }
    for (uint32_t i = 0; i < 16; i++) {
        if (i / 4 != i % 4) {
            fixture_until_up(f, i / 4, i % 4);
        }
    }
    for (uint32_t number = 1; number <= 500; number++) {
        for (uint32_t i = 0; i < 16; i++) {
            if (i / 4 != i % 4) {
                assert_int_equal(node_send(&f->nodes[i / 4], i % 4, number), 0);
            }
        }
        if (number % 50 == 0) {
            fixture_turns(f, 1);
        }
    }
    for (uint32_t i = 0; i < 16; i++) {
        if (i / 4 == i % 4) {
            continue;
        }
        struct record *record = &f->nodes[i / 4].peers[i % 4];
        fixture_until_count(f, &record->messages, 500);
        assert_int_equal(record->disorder, 0);
        assert_int_equal(record->lost, 0);
        assert_true(record->heard >= 500);
        struct peer_port_counters counters;
        peer_port_counters(f->nodes[i / 4].port, &counters);
        assert_int_equal(counters.rejected, 0);
    }
}

static bool has_rtt(struct fixture *f, void *ctx)
{
    (void)ctx;
    return peer_port_rtt_ns(f->nodes[0].port, 1) > 0;
}

#define BURST 5000

/* In one turn of the loop, as many workers may begin something. */
static void a_burst_waits_until_it_is_taken(void **state)
{
    struct fixture *f = *state;
    struct peer_port_counters counters;
    fixture_open(f, 0, 2);
    fixture_open(f, 1, 2);
    fixture_until_up(f, 0, 1);
    fixture_until_up(f, 1, 0);
    for (uint32_t number = 1; number <= BURST; number++) {
        assert_int_equal(node_send(&f->nodes[0], 1, number), 0);
        assert_int_equal(node_send(&f->nodes[1], 0, number), 0);
    }
    peer_port_ping(f->nodes[0].port, 1); /* does not wait with them */
    fixture_until(f, has_rtt, NULL);
    assert_true(f->nodes[1].peers[0].messages < BURST);
    for (uint32_t i = 0; i < 2; i++) {
        fixture_until_count(f, &f->nodes[i].peers[1 - i].messages, BURST);
        assert_int_equal(f->nodes[i].peers[1 - i].disorder, 0);
        assert_int_equal(f->nodes[i].peers[1 - i].lost, 0);
        peer_port_counters(f->nodes[i].port, &counters);
        assert_int_equal(counters.again, 0);
        assert_int_equal(counters.damaged, 0);
        assert_int_equal(counters.rejected, 0);
    }
}

static void a_ping_is_answered_and_timed(void **state)
{
    struct fixture *f = *state;
    fixture_open(f, 0, 2);
    fixture_open(f, 1, 2);
    fixture_until_up(f, 0, 1);
    fixture_until_up(f, 1, 0);
    assert_int_equal(peer_port_rtt_ns(f->nodes[0].port, 1), 0);
    uint64_t begun_ns = loop_now_ns();
    peer_port_ping(f->nodes[0].port, 1);
    fixture_until(f, has_rtt, NULL);
    assert_true(peer_port_rtt_ns(f->nodes[0].port, 1) <= loop_now_ns() - begun_ns);
    assert_true(f->nodes[1].peers[0].heard >= 1);
    assert_int_equal(f->nodes[1].peers[0].messages, 0); /* pings stay inside */
}

static void a_node_that_goes_is_lost_and_comes_back_as_another(void **state)
{
    struct fixture *f = *state;
    fixture_open(f, 0, 2);
    fixture_open(f, 1, 2);
    fixture_until_up(f, 0, 1);
    fixture_until_up(f, 1, 0);
    fixture_close(f, 1);
    fixture_until_count(f, &f->nodes[0].peers[1].lost, 1);
    assert_string_equal(f->nodes[0].peers[1].how,
                        "the connection to it ended, and nobody listens at its address");
    fixture_until_reason(f, 0, 1, "nobody listens at its address; cannot connect to ipc://");
    assert_int_equal(node_send(&f->nodes[0], 1, 1), PEER_PORT_DOWN);
    fixture_open(f, 1, 2);
    fixture_until_count(f, &f->nodes[0].peers[1].up, 2);
    fixture_until_up(f, 1, 0);
    assert_int_equal(node_send(&f->nodes[0], 1, 1), 0);
    fixture_until_count(f, &f->nodes[1].peers[0].messages, 1);
    assert_int_equal(f->nodes[0].peers[1].lost, 1);
}

static void a_reset_begins_anew_on_both_sides(void **state)
{
    struct fixture *f = *state;
    fixture_open(f, 0, 2);
    fixture_open(f, 1, 2);
    fixture_until_up(f, 0, 1);
    fixture_until_up(f, 1, 0);
    for (uint32_t round = 1; round <= 10; round++) {
        f->inside_call = true;
        peer_port_reset(f->nodes[0].port, 1);
        f->inside_call = false;
        assert_int_equal(node_send(&f->nodes[0], 1, 1), PEER_PORT_DOWN);
        fixture_until_count(f, &f->nodes[0].peers[1].up, round + 1);
        fixture_until_count(f, &f->nodes[1].peers[0].up, round + 1);
        assert_int_equal(f->nodes[0].peers[1].lost, round);
        assert_int_equal(f->nodes[1].peers[0].lost, round);
        assert_int_equal(node_send(&f->nodes[0], 1, 1), 0);
        assert_int_equal(node_send(&f->nodes[1], 0, 1), 0);
        fixture_until_count(f, &f->nodes[0].peers[1].messages, round);
        fixture_until_count(f, &f->nodes[1].peers[0].messages, round);
    }
}

/* Whatever the two do at the same time, it ends with both up and messages flowing. */
static void crossing_resets_end_well(void **state)
{
    struct fixture *f = *state;
    uint32_t seed = 5;
    fixture_open(f, 0, 2);
    fixture_open(f, 1, 2);
    for (int i = 0; i < 60; i++) {
        seed = seed * 1664525u + 1013904223u;
        peer_port_reset(f->nodes[seed >> 31].port, 1 - (seed >> 31));
        fixture_turns(f, (int)(seed >> 8) % 20);
    }
    fixture_until_up(f, 0, 1);
    fixture_until_up(f, 1, 0);
    /* A message may meet a last Hello on its way; then both are told, and the next one goes
     * through. */
    for (uint32_t i = 0; i < 2; i++) {
        struct record *record = &f->nodes[1 - i].peers[i];
        uint32_t before = record->messages;
        while (record->messages == before) {
            fixture_until_up(f, i, 1 - i);
            node_send(&f->nodes[i], 1 - i, 1);
            fixture_turns(f, 5);
        }
    }
}

static void a_goodbye_is_heard_before_the_loss(void **state)
{
    struct fixture *f = *state;
    Seqsync__Peer__Bye bye = SEQSYNC__PEER__BYE__INIT;
    Seqsync__Peer__PeerMessage message = SEQSYNC__PEER__PEER_MESSAGE__INIT;
    char reason[] = "maintenance";
    bye.reason = reason;
    message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_BYE;
    message.bye = &bye;
    fixture_open(f, 0, 2);
    fixture_open(f, 1, 2);
    fixture_until_up(f, 0, 1);
    fixture_until_up(f, 1, 0);
    assert_int_equal(peer_port_send(f->nodes[1].port, 0, &message), 0);
    assert_true(peer_port_pending(f->nodes[1].port) >= 1); /* beside it perhaps a last Hello */
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 1);
    assert_int_equal(peer_port_pending(f->nodes[1].port), 0);
    fixture_close(f, 1);
    fixture_until_count(f, &f->nodes[0].peers[1].lost, 1);
    fixture_turns(f, 20); /* the end of the connection is no second loss */
    assert_int_equal(f->nodes[0].peers[1].lost, 1);
    assert_int_equal(f->nodes[0].peers[1].body, SEQSYNC__PEER__PEER_MESSAGE__BODY_BYE);
    assert_string_equal(f->nodes[0].peers[1].how, "it was shut down");
}

/* After a gap nothing could be believed; the peer must not go on as if there were none. */
static void a_message_that_cannot_be_sent_ends_the_connection(void **state)
{
    struct fixture *f = *state;
    static char reason[WIRE_PEER_FRAME_MAX + 1];
    Seqsync__Peer__Bye bye = SEQSYNC__PEER__BYE__INIT;
    Seqsync__Peer__PeerMessage message = SEQSYNC__PEER__PEER_MESSAGE__INIT;
    memset(reason, 'x', sizeof(reason) - 1);
    bye.reason = reason;
    message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_BYE;
    message.bye = &bye;
    fixture_open(f, 0, 2);
    fixture_open(f, 1, 2);
    fixture_until_up(f, 0, 1);
    fixture_until_up(f, 1, 0);
    assert_int_equal(peer_port_send(f->nodes[1].port, 0, &message), PEER_PORT_DOWN);
    fixture_until_count(f, &f->nodes[1].peers[0].lost, 1);
    assert_string_equal(f->nodes[1].peers[0].how, "a message to it is larger than one may be");
    fixture_until_up(f, 1, 0); /* and begins anew */
    fixture_until_up(f, 0, 1);
}

/* Node 2 of the fixture claims to be node 1, and listens where nobody connects. */
static void a_node_comes_back_while_a_second_daemon_uses_its_name(void **state)
{
    struct fixture *f = *state;
    const char *const endpoints[] = {f->endpoints[0], f->endpoints[2]};
    fixture_open(f, 0, 2);
    const struct node *real = fixture_open(f, 1, 2);
    fixture_until_up(f, 0, 1);
    fixture_until_up(f, 1, 0);
    struct node *second = fixture_configure(f, 2, 2);
    second->config.node = 1;
    second->config.endpoints = endpoints;
    assert_int_equal(peer_port_open(&second->config, &second->port, f->text, sizeof(f->text)), 0);
    fixture_until_count(f, &f->nodes[0].peers[1].up, 2);
    fixture_until_count(f, &f->nodes[1].peers[0].up, 2);
    assert_non_null(strstr(f->nodes[0].peers[1].how, "a second daemon"));
    assert_int_equal(peer_port_incarnation(f->nodes[0].port, 1), real->config.incarnation);
    fixture_close(f, 2);
    assert_int_equal(node_send(&f->nodes[1], 0, 1), 0);
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 1);
}

/* Counts down the calls of zmq_socket() and zmq_connect(); the one that makes it 0 fails. */
static uint32_t calls_to_failure;

static bool call_fails(void)
{
    if (calls_to_failure == 0 || --calls_to_failure > 0) {
        return false;
    }
    errno = EMFILE;
    return true;
}

void *__real_zmq_socket(void *zmq, int type);
void *__wrap_zmq_socket(void *zmq, int type);
int __real_zmq_connect(void *socket, const char *endpoint);
int __wrap_zmq_connect(void *socket, const char *endpoint);

void *__wrap_zmq_socket(void *zmq, int type)
{
    return call_fails() ? NULL : __real_zmq_socket(zmq, type);
}

int __wrap_zmq_connect(void *socket, const char *endpoint)
{
    return call_fails() ? -1 : __real_zmq_connect(socket, endpoint);
}

/* A reset makes and connects two sockets. Each of these four calls fails once. */
static void a_link_that_cannot_connect_tries_again(void **state)
{
    struct fixture *f = *state;
    fixture_open(f, 0, 2);
    fixture_open(f, 1, 2);
    fixture_until_up(f, 0, 1);
    fixture_until_up(f, 1, 0);
    for (uint32_t call = 1; call <= 4; call++) {
        calls_to_failure = call;
        peer_port_reset(f->nodes[0].port, 1);
        fixture_turns(f, 1);
        assert_int_equal(calls_to_failure, 0);
        assert_true(f->nodes[0].port->peers[1].link.stranded);
        fixture_until_count(f, &f->nodes[0].peers[1].up, call + 1);
        fixture_until_count(f, &f->nodes[1].peers[0].up, call + 1);
        assert_false(f->nodes[0].port->peers[1].link.stranded);
    }
}

/* The port closes while its link waits for the old sockets to close, or has no socket at all. */
static void a_port_may_close_in_the_midst_of_a_reset(void **state)
{
    struct fixture *f = *state;
    fixture_open(f, 0, 2);
    fixture_open(f, 1, 2);
    fixture_until_up(f, 0, 1);
    fixture_until_up(f, 1, 0);
    calls_to_failure = 1;
    peer_port_reset(f->nodes[0].port, 1);
    fixture_turns(f, 1);
    assert_int_equal(f->nodes[0].port->peers[1].link.open, 0);
    peer_port_reset(f->nodes[1].port, 0);
    fixture_close(f, 0);
    fixture_close(f, 1); /* the teardown checks that nothing is left */
}

/* An event of a monitor that a test waits for. */
struct awaited {
    void *monitor;
    uint16_t event;
    int32_t fd; /* of the connection; -1 = any, and it is set when the event comes */
};

static bool has_come(struct fixture *f, void *ctx)
{
    struct awaited *awaited = ctx;
    char part[ENDPOINT_MAX];
    uint16_t event;
    int32_t fd;
    (void)f;
    if (zmq_recv(awaited->monitor, part, sizeof(part), ZMQ_DONTWAIT) < 0) {
        return false;
    }
    memcpy(&event, part, sizeof(event));
    memcpy(&fd, part + sizeof(event), sizeof(fd));
    assert_true(zmq_recv(awaited->monitor, part, sizeof(part), ZMQ_DONTWAIT) >= 0);
    if (event != awaited->event || (awaited->fd >= 0 && fd != awaited->fd)) {
        return false;
    }
    awaited->fd = fd;
    return true;
}

/* Waits for @event without a turn of the loop, and returns its descriptor. */
static int32_t await_while_busy(struct fixture *f, void *monitor, uint16_t event)
{
    struct awaited awaited = {.monitor = monitor, .event = event, .fd = -1};
    zmq_pollitem_t item = {.socket = monitor, .events = ZMQ_POLLIN};
    assert_int_equal(zmq_poll(&item, 1, PATIENCE_MS), 1);
    assert_true(has_come(f, &awaited));
    return awaited.fd;
}

/*
 * The connection breaks just after a reset, and libzmq makes it again while the loop is busy. After
 * zmq_disconnect() it would stay for good, and take every second message.
 */
static void a_reset_leaves_no_connection_behind(void **state)
{
    struct fixture *f = *state;
    const int events = ZMQ_EVENT_ACCEPTED | ZMQ_EVENT_HANDSHAKE_SUCCEEDED | ZMQ_EVENT_DISCONNECTED;
    struct fake fake;
    fake_open(&fake, f, 1, NULL);
    struct peer *peer = &fixture_open(f, 0, 2)->port->peers[1];
    fake_receive(&fake);
    /* The next connection goes elsewhere, so that the old one is the only one to be seen. */
    snprintf(peer->address, sizeof(peer->address), "%.100s", f->endpoints[2]);
    peer_port_reset(f->nodes[0].port, 1);
    fake_close(&fake);

    void *router = fixture_socket(f, ZMQ_ROUTER);
    void *monitor = fixture_socket(f, ZMQ_PAIR);
    assert_int_equal(zmq_socket_monitor(router, "inproc://events", events), 0);
    assert_int_equal(zmq_connect(monitor, "inproc://events"), 0);
    assert_int_equal(zmq_bind(router, f->endpoints[1]), 0);
    struct awaited end = {.monitor = monitor, .event = ZMQ_EVENT_DISCONNECTED};
    end.fd = await_while_busy(f, monitor, ZMQ_EVENT_ACCEPTED);
    await_while_busy(f, monitor, ZMQ_EVENT_HANDSHAKE_SUCCEEDED);
    fixture_until(f, has_come, &end);
    zmq_socket_monitor(router, NULL, 0);
}

static uint16_t free_port(void)
{
    struct sockaddr_in address = {.sin_family = AF_INET};
    socklen_t length = sizeof(address);
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    assert_int_equal(bind(fd, (const struct sockaddr *)&address, length), 0);
    assert_int_equal(getsockname(fd, (struct sockaddr *)&address, &length), 0);
    close(fd);
    return ntohs(address.sin_port);
}

static void nodes_talk_over_tcp_and_names(void **state)
{
    struct fixture *f = *state;
    snprintf(f->endpoints[0], sizeof(f->endpoints[0]), "tcp://127.0.0.1:%u", free_port());
    snprintf(f->endpoints[1], sizeof(f->endpoints[1]), "tcp://localhost:%u", free_port());
    fixture_open(f, 0, 2);
    fixture_open(f, 1, 2);
    fixture_until_up(f, 0, 1);
    fixture_until_up(f, 1, 0);
    peer_port_reset(f->nodes[0].port, 1); /* by a name, too */
    fixture_until_count(f, &f->nodes[0].peers[1].up, 2);
}

static int open_at(struct fixture *f, const char *endpoint, bool allow_plaintext)
{
    struct node *node = fixture_configure(f, 0, 2);
    snprintf(f->endpoints[0], sizeof(f->endpoints[0]), "%s", endpoint);
    node->config.allow_plaintext = allow_plaintext;
    int r = peer_port_open(&node->config, &node->port, f->text, sizeof(f->text));
    if (r < 0) {
        node->port = NULL;
    }
    return r;
}

/* The phase, the address, and the system's word for what is wrong. */
static void case_d22_an_address_where_nobody_is_gets_a_reason(void **state)
{
    struct fixture *f = *state;
    char refused[400], missing[400];
    snprintf(f->endpoints[1], sizeof(f->endpoints[1]), "tcp://127.0.0.1:%u", free_port());
    snprintf(f->endpoints[2], sizeof(f->endpoints[2]), "tcp://no-such-host.invalid:1");
    fixture_open(f, 0, 4);
    snprintf(refused, sizeof(refused), "cannot connect to %s: Connection refused", f->endpoints[1]);
    snprintf(missing, sizeof(missing), "cannot connect to %s: No such file or directory",
             f->endpoints[3]);
    fixture_until_reason(f, 0, 1, refused);
    fixture_until_reason(f, 0, 2, "cannot connect to tcp://no-such-host.invalid:1: the name is");
    fixture_until_reason(f, 0, 3, missing);
    fixture_open(f, 1, 4); /* and when somebody is, that is past */
    fixture_until_up(f, 0, 1);
    assert_string_equal(peer_port_reason(f->nodes[0].port, 1), "");
    fixture_close(f, 1);
    fixture_until_reason(f, 0, 1, refused);
}

static void without_keys_nobody_beyond_this_machine_is_listened_to(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(open_at(f, "tcp://0.0.0.0:*", false), -EPERM);
    assert_non_null(strstr(f->text, "allow-plaintext = yes"));
    assert_non_null(strstr(f->text, "node-a"));
    assert_int_equal(open_at(f, "tcp://[::]:*", false), -EPERM);
    assert_int_equal(open_at(f, "tcp://0.0.0.0:*", true), 0);
}

static void bad_endpoints_are_named(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(open_at(f, "tcp://*:*", true), -EINVAL);
    assert_non_null(strstr(f->text, "tcp://*:*"));
    assert_int_equal(open_at(f, "udp://x", true), -EINVAL);
    assert_int_equal(open_at(f, "tcp://no-such-host.invalid:1", true), -EADDRNOTAVAIL);
    assert_int_equal(open_at(f, "tcp://192.0.2.1:1", true), -EADDRNOTAVAIL); /* not ours */
}

static void an_ipc_endpoint_cannot_be_stolen(void **state)
{
    struct fixture *f = *state;
    struct peer_port *second = NULL;
    fixture_open(f, 0, 2);
    assert_int_equal(peer_port_open(&f->nodes[0].config, &second, f->text, sizeof(f->text)),
                     -EADDRINUSE);
    fixture_open(f, 1, 2);
    fixture_until_up(f, 1, 0);
}

static void close_self(struct node *node, uint32_t peer)
{
    (void)peer;
    if (node->index == 0) {
        fixture_close(node->f, 0);
    }
}

static void a_callback_may_close_the_port(void **state)
{
    struct fixture *f = *state;
    fixture_open(f, 0, 2);
    fixture_open(f, 1, 2);
    f->hook = close_self;
    fixture_until_count(f, &f->nodes[0].peers[1].up, 1);
    assert_null(f->nodes[0].port);
}

static void close_self_at_bye(struct node *node, uint32_t peer)
{
    if (node->peers[peer].body == SEQSYNC__PEER__PEER_MESSAGE__BODY_BYE) {
        close_self(node, peer);
    }
}

static void a_goodbye_may_be_answered_by_closing_the_port(void **state)
{
    struct fixture *f = *state;
    Seqsync__Peer__Bye bye = SEQSYNC__PEER__BYE__INIT;
    Seqsync__Peer__PeerMessage message = SEQSYNC__PEER__PEER_MESSAGE__INIT;
    char reason[] = "maintenance";
    bye.reason = reason;
    message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_BYE;
    message.bye = &bye;
    fixture_open(f, 0, 2);
    fixture_open(f, 1, 2);
    fixture_until_up(f, 0, 1);
    fixture_until_up(f, 1, 0);
    f->hook = close_self_at_bye;
    assert_int_equal(peer_port_send(f->nodes[1].port, 0, &message), 0);
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 1);
    assert_null(f->nodes[0].port);
    fixture_turns(f, 10);
    assert_int_equal(f->nodes[0].peers[1].lost, 0); /* no callback after close */
}

static void the_digest_is_of_names_order_and_endpoints(void **state)
{
    (void)state;
    const char *const names[] = {"a", "b"};
    const char *const swapped[] = {"b", "a"};
    const char *const glued[] = {"ab", ""};
    uint64_t digest = peer_port_digest(2, names, names, names);
    assert_true(digest == peer_port_digest(2, names, names, names));
    assert_false(digest == peer_port_digest(2, swapped, names, names));
    assert_false(digest == peer_port_digest(2, names, swapped, names));
    assert_false(digest == peer_port_digest(2, names, names, swapped));
    assert_false(digest == peer_port_digest(2, glued, names, names));
    assert_false(digest == peer_port_digest(1, names, names, names));
}

int main(int argc, char **argv)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, fixture_setup, fixture_teardown)
    const struct CMUnitTest tests[] = {
        TEST(a_single_node_opens_nothing),
        TEST(two_nodes_come_up_in_either_order),
        TEST(messages_come_in_order_between_all),
        TEST(a_burst_waits_until_it_is_taken),
        TEST(a_ping_is_answered_and_timed),
        TEST(a_node_that_goes_is_lost_and_comes_back_as_another),
        TEST(a_node_comes_back_while_a_second_daemon_uses_its_name),
        TEST(a_reset_begins_anew_on_both_sides),
        TEST(crossing_resets_end_well),
        TEST(a_goodbye_is_heard_before_the_loss),
        TEST(a_message_that_cannot_be_sent_ends_the_connection),
        TEST(a_link_that_cannot_connect_tries_again),
        TEST(a_port_may_close_in_the_midst_of_a_reset),
        TEST(a_reset_leaves_no_connection_behind),
        TEST(nodes_talk_over_tcp_and_names),
        TEST(case_d22_an_address_where_nobody_is_gets_a_reason),
        TEST(without_keys_nobody_beyond_this_machine_is_listened_to),
        TEST(bad_endpoints_are_named),
        TEST(an_ipc_endpoint_cannot_be_stolen),
        TEST(a_callback_may_close_the_port),
        TEST(a_goodbye_may_be_answered_by_closing_the_port),
        TEST(the_digest_is_of_names_order_and_endpoints),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
