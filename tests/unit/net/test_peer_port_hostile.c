/* Node 0 against a node 1 that does not keep to the contract, strangers, scans, and wrong keys. */
#include "test_peer_port_fixture.h"

#include "daemon/net/control/peer_private.h"
#include "daemon/net/zmq/curve_private.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>

/* A fake node 1 that node 0 takes for up. */
static void fake_up(struct fake *fake, struct fixture *f)
{
    fake_open(fake, f, 1, NULL);
    fixture_open(f, 0, 2);
    assert_int_equal(fake_receive(fake)->body_case, SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO);
    fake_hello(fake);
    fixture_until_up(f, 0, 1);
}

/* Hears the first Hello of node 0's next connection. On the one before there may be messages left.
 */
static void fake_is_met(struct fake *fake)
{
    Seqsync__Peer__PeerMessage *message = NULL;
    do {
        message = fake_receive(fake);
    } while (!fake->fresh);
    assert_int_equal(message->body_case, SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO);
}

/*
 * After a violation node 0 begins anew by a new connection; an answer to its Hello there is enough
 * to be up again.
 */
static void fake_recovers(struct fake *fake, struct fixture *f)
{
    uint32_t up = f->nodes[0].peers[1].up;
    fake_is_met(fake);
    fake_begin_anew(fake);
    fake_hello(fake);
    fixture_until_count(f, &f->nodes[0].peers[1].up, up + 1);
    fake_join(fake, 1);
    fixture_until_count(f, &f->nodes[0].peers[1].messages, f->nodes[0].peers[1].messages + 1);
}

/* The fake is told in a Hello that it is not heard any more, and goes on by a new connection. */
static void fake_goes_on(struct fake *fake, uint64_t heard)
{
    Seqsync__Peer__PeerMessage *message = NULL;
    do {
        message = fake_receive(fake);
    } while (message->body_case != SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO ||
             message->hello->hears != fake->incarnation || message->hello->hears_on != 0);
    assert_int_equal(message->heard, heard);
    fake->sequence = heard;
    fake_connect(fake, NULL);
    fake_hello(fake);
}

static void what_is_missing_is_asked_for_again(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    fake_up(&fake, f);
    fake_join(&fake, 1);
    fake.sequence++; /* 2 is lost, and 3 tells so */
    fake_join(&fake, 3);
    fake_goes_on(&fake, 1);
    fake_join(&fake, 2);
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 2);
    fake.sequence++; /* 3 is lost, and there is no other message for a while */
    fake_ping(&fake);
    fake_goes_on(&fake, 2);
    fake_join(&fake, 3);
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 3);
    assert_int_equal(f->nodes[0].peers[1].disorder, 0);
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    fake_close(&fake);
}

static void a_repeated_message_is_a_loss(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    fake_up(&fake, f);
    fake_join(&fake, 1);
    fake.sequence--;
    fake_join(&fake, 1);
    fixture_until_count(f, &f->nodes[0].peers[1].lost, 1);
    assert_int_equal(f->nodes[0].peers[1].messages, 1);
    fake_recovers(&fake, f);
    fake_close(&fake);
}

static void another_incarnation_on_the_same_connection_is_a_loss(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    fake_up(&fake, f);
    fake.incarnation++;
    fake_join(&fake, 1);
    fixture_until_count(f, &f->nodes[0].peers[1].lost, 1);
    fake_close(&fake);
}

/* Node 0's connection to the fake breaks, and libzmq makes another one; the fake hears its Hello.
 */
static void break_connection(struct fake *fake, struct fixture *f)
{
    peer_reset(&f->nodes[0].port->peers[1]);
    fake_is_met(fake);
}

/* The next message but Hellos, which is the Join of that number. */
static void expect_join(struct fake *fake, uint32_t number)
{
    Seqsync__Peer__PeerMessage *message = NULL;
    do {
        message = fake_receive(fake);
    } while (message->body_case == SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO);
    assert_int_equal(message->body_case, SEQSYNC__PEER__PEER_MESSAGE__BODY_JOIN);
    assert_int_equal(message->job, number);
    assert_int_equal(message->sequence, number);
}

static void send_joins(struct fixture *f, uint32_t first, uint32_t last)
{
    for (uint32_t number = first; number <= last; number++) {
        assert_int_equal(node_send(&f->nodes[0], 1, number), 0);
    }
}

static void what_a_broken_connection_took_along_is_said_again(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    struct peer_port_counters counters;
    fake_up(&fake, f);
    send_joins(f, 1, 5);
    expect_join(&fake, 1);
    expect_join(&fake, 2);
    break_connection(&fake, f);
    fake.heard = 2;      /* the others were lost on their way */
    send_joins(f, 6, 6); /* while nobody has answered */
    fake_hello(&fake);
    for (uint32_t number = 3; number <= 6; number++) {
        expect_join(&fake, number);
    }
    send_joins(f, 7, 7);
    expect_join(&fake, 7);
    peer_port_counters(f->nodes[0].port, &counters);
    assert_int_equal(counters.again, 4);
    assert_int_equal(f->nodes[0].peers[1].up, 1);
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    fake_close(&fake);
}

static void a_new_connection_of_a_peer_goes_on_where_the_one_before_broke(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    Seqsync__Peer__PeerMessage *message = NULL;
    fake_up(&fake, f);
    fake_join(&fake, 1);
    fake_join(&fake, 2);
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 2);
    fake_connect(&fake, NULL);
    fake_hello(&fake);
    do { /* is told where to go on */
        message = fake_receive(&fake);
    } while (message->hello->hears_on != 2);
    assert_int_equal(message->hello->hears, fake.incarnation);
    assert_int_equal(message->heard, 2);
    fake_join(&fake, 3);
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 3);
    assert_int_equal(f->nodes[0].peers[1].disorder, 0);
    assert_int_equal(f->nodes[0].peers[1].up, 1);
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    fake_close(&fake);
}

static void a_late_hello_of_an_older_connection_changes_nothing(void **state)
{
    struct fixture *f = *state;
    struct fake fake, late;
    struct peer_port_counters counters;
    fake_up(&fake, f);
    late = fake; /* its first connection, on which a Hello is still under way */
    fake.dealer = NULL;
    fake_connect(&fake, NULL);
    fake_hello(&fake);
    fake_join(&fake, 1);
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 1);
    fake_hello(&late);
    fake_join(&late, 1);
    do {
        fixture_blocking_turn(f);
        peer_port_counters(f->nodes[0].port, &counters);
    } while (counters.stale < 2);
    fake_join(&fake, 2);
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 2);
    assert_int_equal(f->nodes[0].peers[1].disorder, 0);
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    fixture_socket_close(f, late.dealer);
    fake_close(&fake);
}

/* A peer that lacks what it had acknowledged, or has what was never said, cannot be helped. */
static void a_gap_that_cannot_be_filled_is_a_loss(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    fake_up(&fake, f);
    send_joins(f, 1, 3);
    expect_join(&fake, 1);
    expect_join(&fake, 2);
    fake_join(&fake, 1); /* acknowledges them */
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 1);
    break_connection(&fake, f);
    fake.heard = 1;
    fake_hello(&fake);
    fixture_until_count(f, &f->nodes[0].peers[1].lost, 1);
    assert_string_equal(f->nodes[0].peers[1].how,
                        "it has heard up to message 1, and 1 up to 3 are kept");
    fake_recovers(&fake, f);
    fake.heard = 1;
    fake_join(&fake, 2);
    fixture_until_count(f, &f->nodes[0].peers[1].lost, 2);
    assert_string_equal(f->nodes[0].peers[1].how, "it has heard message 1, and 0 was the last");
    fake_recovers(&fake, f);
    fake_close(&fake);
}

/* It tells nothing of its own, so the messages themselves do not say that they came. */
static void who_only_listens_acknowledges_now_and_then(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    Seqsync__Peer__PeerMessage *message = NULL;
    fake_up(&fake, f);
    for (uint32_t number = 1; number <= 3 * PEER_TELL_AFTER; number++) {
        fake_join(&fake, number);
    }
    for (uint32_t i = 1; i <= 3; i++) {
        do {
            message = fake_receive(&fake);
        } while (message->body_case == SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO);
        assert_int_equal(message->body_case, SEQSYNC__PEER__PEER_MESSAGE__BODY_PONG);
        assert_int_equal(message->heard, i * PEER_TELL_AFTER);
    }
    fake_close(&fake);
}

static void a_new_incarnation_is_a_restart_and_the_old_one_is_not_believed_again(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    struct peer_port_counters counters;
    fake_up(&fake, f);
    fake_connect(&fake, NULL);
    fake.incarnation++;
    fake_begin_anew(&fake);
    fake_hello(&fake);
    fixture_until_count(f, &f->nodes[0].peers[1].lost, 1);
    assert_string_equal(f->nodes[0].peers[1].how,
                        "it was restarted, or a second daemon uses its node file");
    fake_is_met(&fake);
    fake_hello(&fake);
    fixture_until_count(f, &f->nodes[0].peers[1].up, 2);
    /* A Hello of the incarnation before, as if delayed on its old connection. */
    void *current = fake.dealer;
    uint64_t sequence = fake.sequence;
    fake.dealer = NULL;
    fake_connect(&fake, NULL);
    fake.incarnation--;
    fake_hello(&fake);
    do {
        fixture_blocking_turn(f);
        peer_port_counters(f->nodes[0].port, &counters);
    } while (counters.stale == 0);
    assert_int_equal(f->nodes[0].peers[1].lost, 1);
    fixture_socket_close(f, fake.dealer);
    fake.dealer = current;
    fake.sequence = sequence;
    fake.incarnation++;
    fake_join(&fake, 1);
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 1);
    fake_close(&fake);
}

struct refusal {
    uint32_t protocol;
    const char *name;
    uint64_t digest;
    const char *reason;
};

static const struct refusal refusals[] = {
    {WIRE_PROTOCOL + 1, "node-b", 77, "(version 9.9.9), this node"},
    {WIRE_PROTOCOL, "node-x", 77, "it calls itself node-x"},
    {WIRE_PROTOCOL, "node-b", 78, "its list of members differs from ours"},
};

static void a_hello_that_does_not_fit_is_refused_with_a_reason(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    fake_open(&fake, f, 1, NULL);
    fixture_open(f, 0, 2);
    for (size_t i = 0; i < sizeof(refusals) / sizeof(refusals[0]); i++) {
        fake.protocol = refusals[i].protocol;
        fake.name = refusals[i].name;
        fake.digest = refusals[i].digest;
        fake_hello(&fake);
        fake_join(&fake, 1);
        fixture_until_reason(f, 0, 1, refusals[i].reason);
        fixture_turns(f, 5);
        assert_false(peer_port_is_up(f->nodes[0].port, 1));
    }
    assert_int_equal(f->nodes[0].peers[1].messages, 0);
    assert_int_equal(f->nodes[0].peers[1].heard, 0);
    fake_close(&fake);
}

/* It knows of no checksums: that its messages have none is no damage. */
static void an_older_version_is_told_of(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    fake_open(&fake, f, 1, NULL);
    fixture_open(f, 0, 2);
    fake.protocol = WIRE_PROTOCOL - 1;
    fake.unsealed = true;
    fake_hello(&fake);
    fixture_until_reason(f, 0, 1, "(version 9.9.9), this node");
    assert_int_equal(node_damaged(&f->nodes[0]), 0);
    fake_close(&fake);
}

/* In the other node's list the members stand in another order: it says that it has our number. */
static void a_list_of_another_order_is_told_of(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    fake_open(&fake, f, 1, NULL);
    fixture_open(f, 0, 2);
    fake.index = 0;
    fake.digest++;
    fake_hello(&fake);
    fake_join(&fake, 1);
    fixture_until_reason(f, 0, 1, "its list of members differs from ours");
    fixture_turns(f, 5);
    assert_false(peer_port_is_up(f->nodes[0].port, 1));
    assert_int_equal(f->nodes[0].peers[1].messages, 0);
    /* With a list like ours it is welcome. */
    fake_is_met(&fake);
    fake.index = 1;
    fake.digest--;
    fake.sequence = 0;
    fake_connect(&fake, NULL);
    fake_hello(&fake);
    fixture_until_up(f, 0, 1);
    fake_close(&fake);
}

static void a_peer_that_says_no_hello_is_told_of(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    fake_open(&fake, f, 1, NULL);
    struct node *node = fixture_configure(f, 0, 2);
    node->config.handshake_ms = 100;
    assert_int_equal(peer_port_open(&node->config, &node->port, f->text, sizeof(f->text)), 0);
    fixture_until_reason(f, 0, 1, "it is connected, but says no Hello");
    fake_close(&fake);
}

static int raw_listen(const char *endpoint, int backlog)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    snprintf(address.sun_path, sizeof(address.sun_path), "%.100s", endpoint + 6);
    int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    assert_int_equal(bind(fd, (const struct sockaddr *)&address, sizeof(address)), 0);
    assert_int_equal(listen(fd, backlog), 0);
    return fd;
}

/* libzmq keeps the timers of a connection, so the test reads what it was told for an endpoint. */
static struct {
    const char *endpoint; /* NULL = none */
    int handshake_ms;
    int pause_max_ms; /* before it tries again */
} dialed;

int __real_zmq_connect(void *socket, const char *endpoint);
int __wrap_zmq_connect(void *socket, const char *endpoint);

int __wrap_zmq_connect(void *socket, const char *endpoint)
{
    size_t size = sizeof(int);
    if (dialed.endpoint != NULL && strcmp(endpoint, dialed.endpoint) == 0) {
        zmq_getsockopt(socket, ZMQ_HANDSHAKE_IVL, &dialed.handshake_ms, &size);
        zmq_getsockopt(socket, ZMQ_RECONNECT_IVL_MAX, &dialed.pause_max_ms, &size);
    }
    return __real_zmq_connect(socket, endpoint);
}

/* Every way of connecting has an end in time: who accepts and is silent, and who does not accept.
 */
static void case_d33_connecting_to_who_does_not_answer_ends_in_time(void **state)
{
    struct fixture *f = *state;
    int silent = raw_listen(f->endpoints[1], 128);
    int full = raw_listen(f->endpoints[2], 0);
    int taken = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    snprintf(address.sun_path, sizeof(address.sun_path), "%.100s", f->endpoints[2] + 6);
    assert_int_equal(connect(taken, (const struct sockaddr *)&address, sizeof(address)), 0);
    struct node *node = fixture_configure(f, 0, 3);
    node->config.handshake_ms = 200;
    dialed.endpoint = f->endpoints[1];
    assert_int_equal(peer_port_open(&node->config, &node->port, f->text, sizeof(f->text)), 0);
    fixture_until_reason(f, 0, 1, "no handshake with ipc://");
    fixture_until_reason(f, 0, 2, "Resource temporarily unavailable");
    dialed.endpoint = NULL;
    assert_int_equal(dialed.handshake_ms, 200);
    assert_in_range(dialed.pause_max_ms, 1, 1000);
    close(taken);
    close(full);
    close(silent);
    fixture_close(f, 0);
    assert_int_equal(unlink(f->endpoints[1] + 6), 0);
    assert_int_equal(unlink(f->endpoints[2] + 6), 0);
}

/* libzmq does not try again where the handshake was refused. But it may be another one's port for a
 * while, or the keys may be mended. */
static void who_refused_the_handshake_is_tried_again(void **state)
{
    struct fixture *f = *state;
    const int one = 1;
    void *other = fixture_socket(f, ZMQ_ROUTER);
    assert_int_equal(zmq_setsockopt(other, ZMQ_PLAIN_SERVER, &one, sizeof(one)), 0);
    assert_int_equal(zmq_bind(other, f->endpoints[1]), 0);
    fixture_open(f, 0, 2);
    fixture_until_reason(f, 0, 1, "one of us uses keys and the other does not");
    fixture_socket_close(f, other);
    fixture_open(f, 1, 2);
    fixture_until_up(f, 0, 1);
    fixture_until_up(f, 1, 0);
}

static void a_ping_is_answered_with_what_it_held(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    Seqsync__Peer__PeerMessage *message = NULL;
    fake_up(&fake, f);
    fake_ping(&fake);
    do {
        message = fake_receive(&fake);
    } while (message->body_case == SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO);
    assert_int_equal(message->body_case, SEQSYNC__PEER__PEER_MESSAGE__BODY_PONG);
    assert_int_equal(message->pong->sent_ns, 4711);
    assert_int_equal(message->node, 0);
    fake_close(&fake);
}

static const char *const garbage[] = {
    "\xff",
    "\x08",
    "\x32\xff\xff\xff\xff\x0f",
    "GET / HTTP/1.0\r\n\r\n",
    "\x08\x01\x10\x01\x18\x02",
};

static void what_comes_damaged_is_asked_for_again(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    fake_up(&fake, f);
    for (uint32_t i = 0; i < sizeof(garbage) / sizeof(garbage[0]); i++) {
        fake_send_bytes(&fake, garbage[i], strlen(garbage[i]));
        fake_join(&fake, 0); /* what follows is not heard */
        fake_goes_on(&fake, i);
        fake_join(&fake, i + 1);
        fixture_until_count(f, &f->nodes[0].peers[1].messages, i + 1);
    }
    assert_int_equal(node_damaged(&f->nodes[0]), sizeof(garbage) / sizeof(garbage[0]));
    assert_int_equal(f->nodes[0].peers[1].disorder, 0);
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    fake_close(&fake);
}

static void what_comes_damaged_each_time_is_a_loss(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    fake_up(&fake, f);
    for (uint32_t i = 0; i < PEER_DAMAGED_MAX; i++) {
        fake_send_bytes(&fake, "?", 1);
        fake_goes_on(&fake, 0);
    }
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    fake_send_bytes(&fake, "?", 1);
    fixture_until_count(f, &f->nodes[0].peers[1].lost, 1);
    assert_non_null(strstr(f->nodes[0].peers[1].how, "its messages come damaged"));
    fake_recovers(&fake, f);
    fake_close(&fake);
}

/* The other way round: node 0 is told that the fake does not hear it any more. */
static void who_is_not_heard_any_more_says_it_again(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    fake_up(&fake, f);
    send_joins(f, 1, 3);
    expect_join(&fake, 1);
    fake.hears_on = 0;
    fake_hello(&fake);
    fake_is_met(&fake);
    fake.heard = 1;
    fake_hello(&fake);
    expect_join(&fake, 2);
    expect_join(&fake, 3);
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    fake_close(&fake);
}

/* Its answer was damaged, say: so it must be new to be answered again. */
static void a_hello_without_an_answer_is_said_again(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    fake_open(&fake, f, 1, NULL);
    fixture_open(f, 0, 2);
    for (uint32_t i = 0; i < 3; i++) {
        assert_int_equal(fake_receive(&fake)->body_case, SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO);
        assert_int_equal(fake.hears_on, i + 1);
    }
    fake.hears_on--; /* the answer to the one before comes late */
    fake_hello(&fake);
    fixture_until_up(f, 0, 1);
    send_joins(f, 1, 1);
    expect_join(&fake, 1);
    fake_close(&fake);
}

/* As the Hello says that is said again on a connection without an answer. */
static void who_is_deaf_hears_what_is_new(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    fake_up(&fake, f);
    fake_send_bytes(&fake, "?", 1);
    fake.connection++;
    fake_hello(&fake);
    fake_join(&fake, 1);
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 1);
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    fake_close(&fake);
}

/* Two that are deaf to each other would never come to an end. */
static void a_hello_that_says_nothing_new_is_not_answered(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    struct peer_port_counters counters;
    fake_open(&fake, f, 1, NULL);
    fixture_open(f, 0, 2);
    assert_int_equal(fake_receive(&fake)->body_case, SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO);
    fake.hears_on = 0;
    for (uint32_t i = 0; i < 1000; i++) {
        fake_hello(&fake);
    }
    do {
        fixture_blocking_turn(f);
        peer_port_counters(f->nodes[0].port, &counters);
    } while (counters.received < 1000);
    assert_true(counters.sent < 50); /* some by the clock */
    fake_close(&fake);
}

static void a_bad_message_ends_the_talk(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    fake_up(&fake, f);
    for (uint32_t i = 0; i < sizeof(garbage) / sizeof(garbage[0]); i++) {
        fake_send_sealed(&fake, garbage[i], strlen(garbage[i]));
        fixture_until_count(f, &f->nodes[0].peers[1].lost, i + 1);
        assert_non_null(strstr(f->nodes[0].peers[1].how, "it sent a bad message"));
        fake_recovers(&fake, f);
    }
    fake_close(&fake);
}

static void garbage_from_elsewhere_ends_nothing(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    struct fake stranger = {.f = f, .index = 1, .name = "node-b", .incarnation = 1};
    fake_up(&fake, f);
    fake_connect(&stranger, NULL);
    for (uint32_t i = 0; i < sizeof(garbage) / sizeof(garbage[0]); i++) {
        fake_send_bytes(&stranger, garbage[i], strlen(garbage[i]));
    }
    stranger.index = 0; /* node 0 itself */
    fake_hello(&stranger);
    stranger.index = 2; /* nobody */
    fake_hello(&stranger);
    zmq_send(stranger.dealer, "a", 1, ZMQ_SNDMORE);
    zmq_send(stranger.dealer, "b", 1, 0);
    zmq_send(stranger.dealer, "", 0, 0);
    while (node_rejected(&f->nodes[0]) < sizeof(garbage) / sizeof(garbage[0]) + 4) {
        fixture_blocking_turn(f);
    }
    assert_int_equal(node_damaged(&f->nodes[0]), 0);
    assert_true(peer_port_is_up(f->nodes[0].port, 1));
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    fake_join(&fake, 1);
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 1);
    fixture_socket_close(f, stranger.dealer);
    fake_close(&fake);
}

/* libzmq ends a connection with a frame beyond MAXMSGSIZE by itself, before it has memory for it.
 */
static void a_frame_that_is_too_large_never_arrives(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    static char huge[WIRE_PEER_FRAME_MAX + WIRE_CURVE_SLACK_BYTES + 1];
    fake_up(&fake, f);
    fake_send_bytes(&fake, huge, sizeof(huge));
    fake_join(&fake, 1); /* is lost with it, and said again */
    fake_connect(&fake, NULL);
    fake_hello(&fake);
    fake.sequence = 0;
    fake_join(&fake, 1);
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 1);
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    assert_int_equal(node_rejected(&f->nodes[0]), 0);
    fake_close(&fake);
}

/* D51: a stranger on a reused address gets our Hello and nothing else, and gives nothing. */
static void case_d51_a_stranger_on_a_reused_address_gets_and_gives_nothing(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    struct fake stranger = {.f = f, .index = 1, .name = "node-b"};
    fake_up(&fake, f);
    fixture_socket_close(f, fake.router); /* the node dies ... */
    fixture_until_count(f, &f->nodes[0].peers[1].lost, 1);
    stranger.memory = frame_memory_new();
    stranger.router = fixture_socket(f, ZMQ_ROUTER); /* ... and somebody else gets its address */
    while (zmq_bind(stranger.router, f->endpoints[1]) != 0) {
        assert_int_equal(zmq_errno(), EADDRINUSE);
        fixture_check_deadline(f);
    }
    assert_int_equal(fake_receive(&stranger)->body_case, SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO);
    /* What it says comes on no connection with a Hello. */
    fake_join(&fake, 1);
    assert_int_equal(node_send(&f->nodes[0], 1, 1), PEER_PORT_DOWN);
    peer_port_ping(f->nodes[0].port, 1);
    fixture_turns(f, 50);
    assert_int_equal(f->nodes[0].peers[1].messages, 0);
    assert_false(peer_port_is_up(f->nodes[0].port, 1));
    char bytes[64];
    assert_int_equal(zmq_recv(stranger.router, bytes, sizeof(bytes), ZMQ_DONTWAIT), -1);
    fixture_socket_close(f, stranger.router);
    fixture_socket_close(f, fake.dealer);
    frame_memory_free(stranger.memory);
    frame_memory_free(fake.memory);
}

/* The same while it is not known yet that the node is gone: what waits for it is not the
 * stranger's. */
static void case_d51_a_stranger_in_the_midst_of_a_talk_gets_none_of_it(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    struct fake stranger = {.f = f, .index = 1, .name = "node-b"};
    fake_up(&fake, f);
    send_joins(f, 1, 3);
    stranger.memory = frame_memory_new();
    stranger.router = fixture_socket(f, ZMQ_ROUTER);
    assert_int_equal(zmq_bind(stranger.router, f->endpoints[1]), 0); /* libzmq lets it be stolen */
    break_connection(&stranger, f);
    send_joins(f, 4, 4);
    peer_port_ping(f->nodes[0].port, 1);
    fixture_turns(f, 50);
    char bytes[64];
    assert_int_equal(zmq_recv(stranger.router, bytes, sizeof(bytes), ZMQ_DONTWAIT), -1);
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    fixture_socket_close(f, stranger.router);
    frame_memory_free(stranger.memory);
    fake_close(&fake);
}

static void a_peer_that_does_not_read_is_lost_and_not_inside_the_call(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    uint32_t number = 0;
    fake_up(&fake, f);
    while (node_send(&f->nodes[0], 1, number + 1) == 0) {
        number++;
        if (number % 500 == 0) {
            fixture_turns(f, 1);
        }
        assert_true(number < 1000000);
    }
    assert_true(number >= PEER_PORT_OUT_MAX);
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    assert_false(peer_port_is_up(f->nodes[0].port, 1));
    fixture_until_count(f, &f->nodes[0].peers[1].lost, 1);
    assert_non_null(strstr(f->nodes[0].peers[1].how, "it takes no messages"));
    fake_close(&fake);
}

/* Long before PEER_PORT_OUT_MAX messages, if they are large. */
static void bytes_that_wait_for_a_peer_are_bounded(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    Seqsync__Peer__Agreed agreed = SEQSYNC__PEER__AGREED__INIT;
    Seqsync__Peer__PeerMessage message = SEQSYNC__PEER__PEER_MESSAGE__INIT;
    static uint8_t payload[WIRE_PEER_FRAME_MAX - 1024];
    uint32_t number = 0;
    agreed.payload.data = payload;
    agreed.payload.len = sizeof(payload);
    message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_AGREED;
    message.agreed = &agreed;
    fake_up(&fake, f);
    while (peer_port_pending(f->nodes[0].port) > 0) { /* a last Hello */
        fixture_blocking_turn(f);
    }
    f->inside_call = true; /* no turn of the loop, so nothing leaves the queue */
    while (peer_port_send(f->nodes[0].port, 1, &message) == 0) {
        number++;
        assert_int_equal(peer_port_pending(f->nodes[0].port), number);
    }
    f->inside_call = false;
    /* A message is its payload and less than 1 KiB around it. */
    assert_in_range(number, PEER_PORT_OUT_BYTES_MAX / WIRE_PEER_FRAME_MAX,
                    PEER_PORT_OUT_BYTES_MAX / sizeof(payload));
    assert_true(number < PEER_PORT_OUT_MAX);
    assert_int_equal(peer_port_pending(f->nodes[0].port), 0); /* thrown away */
    assert_int_equal(peer_port_send(f->nodes[0].port, 1, &message), PEER_PORT_DOWN);
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    fixture_until_count(f, &f->nodes[0].peers[1].lost, 1);
    assert_non_null(strstr(f->nodes[0].peers[1].how, "bytes wait for it"));
    fake_recovers(&fake, f);
    fake_close(&fake);
}

static int raw_connect(const char *endpoint)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    snprintf(address.sun_path, sizeof(address.sun_path), "%.100s", endpoint + 6);
    int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (connect(fd, (const struct sockaddr *)&address, sizeof(address)) != 0) {
        close(fd);
        return -1;
    }
    return fd;
}

static long resident_kib(void)
{
    long total = 0;
    long resident = 0;
    FILE *file = fopen("/proc/self/statm", "r");
    assert_non_null(file);
    assert_int_equal(fscanf(file, "%ld %ld", &total, &resident), 2);
    fclose(file);
    return resident * (sysconf(_SC_PAGESIZE) / 1024);
}

static bool has_hung_up(struct fixture *f, void *ctx)
{
    char bytes[256];
    (void)f;
    ssize_t n = recv(*(int *)ctx, bytes, sizeof(bytes), MSG_DONTWAIT);
    return n == 0 || (n < 0 && errno == ECONNRESET);
}

/* D14: 56 bytes that claim a huge length. D39: scans. Nobody's memory or job is touched. */
static void case_d14_probes_and_scans_are_dropped(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    char probe[56];
    struct node *node = fixture_configure(f, 0, 2);
    fake_open(&fake, f, 1, NULL);
    node->config.handshake_ms = 200;
    assert_int_equal(peer_port_open(&node->config, &node->port, f->text, sizeof(f->text)), 0);
    assert_int_equal(fake_receive(&fake)->body_case, SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO);
    fake_hello(&fake);
    fixture_until_up(f, 0, 1);
    long before_kib = resident_kib();
    memset(probe, 0xff, sizeof(probe));
    for (uint32_t i = 0; i < 100; i++) {
        int fd = raw_connect(f->endpoints[0]);
        if (fd < 0) {
            fixture_turns(f, 1);
            continue;
        }
        assert_int_equal(send(fd, probe, i % 2 == 0 ? sizeof(probe) : 1, MSG_NOSIGNAL),
                         i % 2 == 0 ? sizeof(probe) : 1);
        if (i % 10 == 0) {
            fixture_until(f, has_hung_up,
                          &fd); /* also those that go silent, by the handshake's time */
        }
        close(fd);
    }
    assert_true(resident_kib() - before_kib < 16 * 1024);
    assert_true(peer_port_is_up(node->port, 1));
    assert_int_equal(node->peers[1].lost, 0);
    fake_join(&fake, 1);
    fixture_until_count(f, &node->peers[1].messages, 1);
    fake_close(&fake);
}

/* ---- with keys ---- */

struct keys {
    char files[3][300];
    char public[3][CURVE_KEY_BYTES];
    const char *publics[3];
};

static void open_keys(struct fixture *f, struct keys *keys)
{
    for (uint32_t i = 0; i < 3; i++) {
        snprintf(keys->files[i], sizeof(keys->files[i]), "%s/key-%u", f->dir, (unsigned)i);
        assert_int_equal(curve_generate(keys->files[i], keys->public[i]), 0);
        keys->publics[i] = keys->public[i];
    }
    struct curve_config config = {.zmq = f->zmq,
                                  .secret_key_file = keys->files[0],
                                  .node = 0,
                                  .node_count = 3,
                                  .names = f->names,
                                  .public_keys = keys->publics};
    assert_int_equal(curve_open(&config, &f->curve, f->text, sizeof(f->text)), 0);
}

static void with_keys_a_member_is_up_and_only_as_itself(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    struct keys keys;
    open_keys(f, &keys);
    fake_open(&fake, f, 1, keys.files[1]);
    fixture_open(f, 0, 3);
    assert_int_equal(fake_receive(&fake)->body_case, SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO);
    fake_hello(&fake);
    fixture_until_up(f, 0, 1);
    fake_join(&fake, 1);
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 1);
    /* It says that it is node-c, with node-b's key. */
    fake.index = 2;
    fake.name = "node-c";
    fake_hello(&fake);
    fixture_until_count(f, &f->nodes[0].peers[1].lost, 1);
    assert_int_equal(node_rejected(&f->nodes[0]), 1);
    assert_false(peer_port_is_up(f->nodes[0].port, 2));
    fake_close(&fake);
}

/* The owner of the address has another key than the config says: not even our Hello is given away.
 */
static void with_keys_an_impostor_gets_nothing_at_all(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    struct keys keys;
    char bytes[64];
    open_keys(f, &keys);
    fake_open(&fake, f, 1, keys.files[2]);
    fixture_open(f, 0, 3);
    fixture_until_reason(f, 0, 1, "no handshake with");
    fixture_turns(f, 20);
    assert_int_equal(zmq_recv(fake.router, bytes, sizeof(bytes), ZMQ_DONTWAIT), -1);
    fake_close(&fake);
}

static void with_keys_plaintext_is_not_heard(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    struct keys keys;
    open_keys(f, &keys);
    fake_open(&fake, f, 1, NULL);
    fixture_open(f, 0, 3);
    fake_hello(&fake);
    fixture_until_reason(f, 0, 1, "no handshake with");
    fixture_turns(f, 20);
    assert_int_equal(f->nodes[0].peers[1].up, 0);
    assert_int_equal(node_rejected(&f->nodes[0]), 0);
    fake_close(&fake);
}

/*
 * D50: libzmq lets every key in when the key check is dead. Whoever comes in then is nobody by
 * name, so nothing of what they say is taken.
 */
static void case_d50_with_a_dead_key_check_a_stranger_is_not_believed(void **state)
{
    struct fixture *f = *state;
    struct fake fake;
    struct keys keys;
    open_keys(f, &keys);
    struct fake stranger = {.f = f, .index = 1, .name = "node-b", .incarnation = 9, .digest = 77};
    stranger.protocol = WIRE_PROTOCOL;
    fake_open(&fake, f, 1, keys.files[1]);
    fixture_open(f, 0, 3);
    assert_int_equal(fake_receive(&fake)->body_case, SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO);
    fake_hello(&fake);
    fixture_until_up(f, 0, 1);
    zap_stop(f->curve->zap);
    f->curve->zap = NULL;
    assert_int_equal(curve_probe(f->curve, 10000), -EKEYREJECTED); /* in they are */
    char unknown[300];
    char public[CURVE_KEY_BYTES];
    snprintf(unknown, sizeof(unknown), "%s/key-unknown", f->dir);
    assert_int_equal(curve_generate(unknown, public), 0);
    fake_connect(&stranger, unknown);
    fake_hello(&stranger);
    fake_join(&stranger, 1);
    while (node_rejected(&f->nodes[0]) < 2) {
        fixture_blocking_turn(f);
    }
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    fake_join(&fake, 1); /* the connection that was let in by name goes on */
    fixture_until_count(f, &f->nodes[0].peers[1].messages, 1);
    fixture_socket_close(f, stranger.dealer);
    fake_close(&fake);
}

int main(int argc, char **argv)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, fixture_setup, fixture_teardown)
    const struct CMUnitTest tests[] = {
        TEST(what_is_missing_is_asked_for_again),
        TEST(a_repeated_message_is_a_loss),
        TEST(another_incarnation_on_the_same_connection_is_a_loss),
        TEST(what_a_broken_connection_took_along_is_said_again),
        TEST(a_new_connection_of_a_peer_goes_on_where_the_one_before_broke),
        TEST(a_late_hello_of_an_older_connection_changes_nothing),
        TEST(a_gap_that_cannot_be_filled_is_a_loss),
        TEST(who_only_listens_acknowledges_now_and_then),
        TEST(a_new_incarnation_is_a_restart_and_the_old_one_is_not_believed_again),
        TEST(a_hello_that_does_not_fit_is_refused_with_a_reason),
        TEST(an_older_version_is_told_of),
        TEST(a_list_of_another_order_is_told_of),
        TEST(a_peer_that_says_no_hello_is_told_of),
        TEST(case_d33_connecting_to_who_does_not_answer_ends_in_time),
        TEST(who_refused_the_handshake_is_tried_again),
        TEST(a_ping_is_answered_with_what_it_held),
        TEST(what_comes_damaged_is_asked_for_again),
        TEST(what_comes_damaged_each_time_is_a_loss),
        TEST(who_is_not_heard_any_more_says_it_again),
        TEST(a_hello_without_an_answer_is_said_again),
        TEST(who_is_deaf_hears_what_is_new),
        TEST(a_hello_that_says_nothing_new_is_not_answered),
        TEST(a_bad_message_ends_the_talk),
        TEST(garbage_from_elsewhere_ends_nothing),
        TEST(a_frame_that_is_too_large_never_arrives),
        TEST(case_d51_a_stranger_on_a_reused_address_gets_and_gives_nothing),
        TEST(case_d51_a_stranger_in_the_midst_of_a_talk_gets_none_of_it),
        TEST(a_peer_that_does_not_read_is_lost_and_not_inside_the_call),
        TEST(bytes_that_wait_for_a_peer_are_bounded),
        TEST(case_d14_probes_and_scans_are_dropped),
        TEST(with_keys_a_member_is_up_and_only_as_itself),
        TEST(with_keys_an_impostor_gets_nothing_at_all),
        TEST(with_keys_plaintext_is_not_heard),
        TEST(case_d50_with_a_dead_key_check_a_stranger_is_not_believed),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
