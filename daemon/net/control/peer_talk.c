/*
 * What is said to a peer. In a talk each message is counted and kept until the peer has it, so that
 * a connection that breaks costs none of them; Hello, Ping and Pong are of one connection only.
 * A Hello that changes nothing is said again, since it may have come damaged.
 */
#include "daemon/net/control/peer_private.h"

#include "daemon/host/log.h"
#include "daemon/net/control/peer_seal.h"

#include <seqsync/version.h>
#include <stdio.h>
#include <string.h>

/* Into the port's buffer; 0 = it is larger than a message may be. */
static size_t talk_encode(struct peer *peer, uint64_t sequence, Seqsync__Peer__PeerMessage *message)
{
    struct peer_port *port = peer->port;
    message->node = port->config.node;
    message->incarnation = port->config.incarnation;
    message->sequence = sequence;
    message->heard = peer->in.sequence;
    message->checksum = PEER_SEAL_BLANK;
    const size_t length = frame_encode(&message->base, port->out, sizeof(port->out));
    if (length > 0) {
        peer_seal(port->out, length);
    }
    return length;
}

static int talk_refuse(struct peer *peer, int r)
{
    const struct peer_window *window = &peer->window;
    char how[PEER_PORT_TEXT_MAX];
    if (r < 0) {
        snprintf(how, sizeof(how), "a message to it cannot be sent: %s", strerror(-r));
    } else {
        snprintf(how, sizeof(how), "it takes no messages: %u with %zu bytes wait for it",
                 (unsigned)window->count, window->bytes);
    }
    peer_cut(peer, how);
    return PEER_PORT_DOWN;
}

/* Gives the link what it was not given yet, in order and as far as may be under way. */
static int talk_give(struct peer *peer)
{
    const struct peer_window *window = &peer->window;
    const uint64_t heard = window->sequence - window->count;
    peer->given = peer->given > heard ? peer->given : heard;
    while (peer->answered && peer->given < window->sequence &&
           peer->given - heard < PEER_GIVEN_MAX) {
        zmq_msg_t *kept = peer_window_at(&peer->window, (uint32_t)(peer->given - heard));
        const int r = peer_link_send(
            &peer->link, &(struct zsock_part){.bytes = zmq_msg_size(kept), .kept = kept});
        if (r != 0) {
            return r;
        }
        peer->given++;
    }
    return 0;
}

int peer_send(struct peer *peer, Seqsync__Peer__PeerMessage *message)
{
    struct peer_port *port = peer->port;
    const size_t length = talk_encode(peer, peer->window.sequence + 1, message);
    if (length == 0) {
        peer_cut(peer, "a message to it is larger than one may be");
        return PEER_PORT_DOWN;
    }
    int r = peer_window_add(&peer->window, port->out, length);
    if (r == 0) {
        r = talk_give(peer);
    }
    if (r != 0) {
        return talk_refuse(peer, r);
    }
    if (peer->given == peer->window.sequence) { /* else it tells the peer so later */
        peer->in.told = peer->in.sequence;
    }
    port->counters.sent++;
    return 0;
}

void peer_send_more(struct peer *peer)
{
    const int r = talk_give(peer);
    if (r != 0) {
        (void)talk_refuse(peer, r);
    }
}

void peer_send_again(struct peer *peer)
{
    peer->given = 0;
    peer->port->counters.again += peer->window.count;
    peer_send_more(peer);
}

void peer_hush(struct peer *peer)
{
    peer->answered = false; /* on this connection nothing more is said */
    peer->since = peer->connection + 1;
    peer_window_clear(&peer->window);
    peer->given = 0;
}

/* ---- what is not counted ---- */

static bool talk_say(struct peer *peer, Seqsync__Peer__PeerMessage *message)
{
    struct peer_port *port = peer->port;
    const bool is_hello = message->body_case == SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO;
    const size_t length = talk_encode(peer, is_hello ? 0 : peer->given, message);
    if (length == 0 || peer_link_send(&peer->link, &(struct zsock_part){.data = port->out,
                                                                        .bytes = length}) != 0) {
        return false;
    }
    peer->in.told = peer->in.sequence;
    port->counters.sent++;
    return true;
}

void peer_say_hello(struct peer *peer)
{
    const struct peer_port_config *config = &peer->port->config;
    Seqsync__Peer__Hello hello = SEQSYNC__PEER__HELLO__INIT;
    Seqsync__Peer__PeerMessage message = SEQSYNC__PEER__PEER_MESSAGE__INIT;
    char name[SEQSYNC_NAME_MAX + 1];
    char bulk[ENDPOINT_MAX];
    char version[PEER_VERSION_MAX];
    if (!peer->link.connected || peer->connection < peer->since) {
        return; /* it will be the first message of the connection that is due */
    }
    snprintf(name, sizeof(name), "%s", config->names[config->node]);
    snprintf(bulk, sizeof(bulk), "%s", config->bulk_endpoint);
    snprintf(version, sizeof(version), "%s", SEQSYNC_VERSION_STRING);
    hello.protocol = WIRE_PROTOCOL;
    hello.version = version;
    hello.name = name;
    hello.cluster_digest = config->cluster_digest;
    hello.bulk_endpoint = bulk;
    hello.connection = peer->connection;
    hello.since = peer->since;
    hello.hears = peer->in.known ? peer->in.incarnation : 0;
    hello.hears_on = peer->in.known && !peer->in.deaf ? peer->in.connection : 0;
    message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO;
    message.hello = &hello;
    if (!talk_say(peer, &message)) {
        log_msg(LOG_LEVEL_ERROR, "node %s: Hello cannot be sent, connecting again",
                config->names[peer->node]);
        peer_reset(peer);
        return;
    }
    if (!peer->answered || peer->in.deaf) {
        peer_port_try_again(peer->port);
    }
}

void peer_say_hello_again(struct peer *peer)
{
    /* Nothing but Hellos was said on a connection that nobody has answered on. */
    if (peer->link.connected && !peer->answered && peer->connection >= peer->since) {
        peer->connection++;
    }
    peer_say_hello(peer);
}

bool peer_say_ping(struct peer *peer, uint64_t sent_ns)
{
    Seqsync__Peer__Ping ping = SEQSYNC__PEER__PING__INIT;
    Seqsync__Peer__PeerMessage message = SEQSYNC__PEER__PEER_MESSAGE__INIT;
    ping.sent_ns = sent_ns;
    message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_PING;
    message.ping = &ping;
    return peer->answered && talk_say(peer, &message);
}

void peer_say_pong(struct peer *peer, uint64_t sent_ns)
{
    Seqsync__Peer__Pong pong = SEQSYNC__PEER__PONG__INIT;
    Seqsync__Peer__PeerMessage message = SEQSYNC__PEER__PEER_MESSAGE__INIT;
    pong.sent_ns = sent_ns;
    message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_PONG;
    message.pong = &pong;
    if (peer->answered) {
        (void)talk_say(peer, &message); /* if it cannot be sent, the asker finds us silent */
    }
}

void peer_acknowledge(struct peer *peer)
{
    if (peer->in.sequence - peer->in.told >= PEER_TELL_AFTER) {
        peer_say_pong(peer, 0);
    }
}
