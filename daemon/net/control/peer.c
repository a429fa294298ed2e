/*
 * Two nodes A and B come up like this, in any order of the two halves:
 *
 *   A's DEALER connects to B: A says Hello, with its number of this connection
 *   B hears it, and says Hello (again), if it is connected: it hears A on that connection
 *   A hears that: B is up, and is told whatever is meant for it; before, only Hello
 *
 * So who is told anything has proven to be at the other end, and to be there now. What they say
 * from here on is a talk, which is over when either of them gives it up (on_lost).
 *
 * A connection that breaks ends no talk. The same steps are gone through with the next one; in its
 * Hello each side says up to where it has heard, and what it lacks is said again. Meanwhile
 * messages are kept. Both directions do so for themselves: while one is broken, the other one goes
 * on.
 *
 * Connections are counted, and a talk begins with a new one: a Hello that names an earlier one is
 * late, and whoever hears of another beginning knows that the talk before is over. A Hello that is
 * not answered counts as of another one when it is said again, for only what is new is answered.
 * Nobody says a message of a talk on a connection that was not answered; so what libzmq sends by
 * itself on a next one, before we know of it, has had no Hello there and is dropped, and is then
 * said again. A Hello of the incarnation before the present one is dropped too while the present
 * one is up. Otherwise it is taken: the present one may be a second daemon with the peer's name and
 * key.
 *
 * A message that came damaged, or not at all, breaks a connection, too: who notices is deaf there,
 * but for Hellos, and says so in one; then the other side connects again.
 *
 * Who finds something wrong gives up: the talk ends on its side, and its next Hello tells the
 * other.
 */
#include "daemon/net/control/peer_private.h"

#include "daemon/base/err.h"
#include "daemon/host/log.h"

#include <inttypes.h>
#include <seqsync/version.h>
#include <stdio.h>
#include <string.h>

/* ---- up and lost ---- */

/* Why a peer is not up. Of one that is, a stranger who claims to be it has nothing to tell. */
static void peer_explain(struct peer *peer, const char *text)
{
    if (!peer->up && strcmp(peer->reason, text) != 0) {
        snprintf(peer->reason, sizeof(peer->reason), "%s", text);
        log_msg(LOG_LEVEL_NOTICE, "node %s: %s, trying on", peer->port->config.names[peer->node],
                text);
    }
}

void peer_report(struct peer *peer)
{
    struct peer_port *port = peer->port;
    if (!peer->lost || port->closing) {
        return;
    }
    peer->lost = false;
    char how[PEER_PORT_TEXT_MAX];
    memcpy(how, peer->how, sizeof(how));
    port->config.ops.on_lost(port->config.ctx, peer->node, how);
}

/* Ends the talk on our side; the next one begins with our next connection. */
static void peer_end(struct peer *peer, const char *how)
{
    peer_hush(peer);
    peer->in.known = false;
    peer->in.since = peer->in.sequence = peer->in.told = 0;
    /* A callback may have closed the port: then nobody is told, and no handle may start again. */
    if (!peer->up || peer->port->closing) {
        return;
    }
    peer->up = false;
    peer->lost = true;
    snprintf(peer->how, sizeof(peer->how), "%s", how);
    snprintf(peer->reason, sizeof(peer->reason), "%s", how);
    uv_idle_start(&peer->port->later, peer_port_on_later);
}

void peer_cut(struct peer *peer, const char *how)
{
    peer_end(peer, how);
    peer_reset(peer);
}

void peer_break(struct peer *peer, const char *how)
{
    peer_cut(peer, how);
    peer_report(peer);
}

static void peer_rise(struct peer *peer)
{
    struct peer_port *port = peer->port;
    peer_report(peer);
    if (port->closing || !peer->in.known) {
        return;
    }
    peer->up = true;
    peer->ping_ns = 0;
    port->config.ops.on_up(port->config.ctx, peer->node);
}

/* ---- the link ---- */

void peer_reset(struct peer *peer)
{
    peer->answered = false;
    if (peer->address[0] == '\0') {
        return; /* peer_seek() comes back */
    }
    peer_link_reset(&peer->link, peer->address);
}

static struct peer *peer_of(struct peer_link *link)
{
    return loop_owner(link, struct peer, link);
}

static void peer_on_connected(struct peer_link *link)
{
    struct peer *peer = peer_of(link);
    peer->begun = ++peer->connection;
    peer->unreachable[0] = '\0';
    peer_say_hello(peer);
}

static void peer_on_disconnected(struct peer_link *link)
{
    struct peer *peer = peer_of(link);
    peer->answered = false;
    peer_port_try_again(peer->port);
    if (peer->up) {
        snprintf(peer->reason, sizeof(peer->reason), "the connection to it ended");
    } else if (strcmp(peer->reason, PEER_LIST_DIFFERS) != 0) {
        /* The other side may hang up because of what its Hello told us. */
        peer_explain(peer, "it ended the connection");
    }
}

static void peer_on_failed(struct peer_link *link, const char *text)
{
    struct peer *peer = peer_of(link);
    char reason[PEER_PORT_TEXT_MAX];
    snprintf(reason, sizeof(reason), "no handshake with %s: %s",
             peer->port->config.endpoints[peer->node], text);
    peer->unreachable[0] = '\0'; /* somebody is there */
    peer_port_try_again(peer->port);
    peer_explain(peer, reason);
}

static void peer_explain_unreachable(struct peer *peer, const char *text)
{
    char unreachable[PEER_PORT_TEXT_MAX];
    snprintf(unreachable, sizeof(unreachable), "cannot connect to %s: %s",
             peer->port->config.endpoints[peer->node], text);
    if (strcmp(peer->unreachable, unreachable) != 0) {
        snprintf(peer->unreachable, sizeof(peer->unreachable), "%s", unreachable);
        log_msg(LOG_LEVEL_NOTICE, "node %s: %s, trying on", peer->port->config.names[peer->node],
                unreachable);
    }
}

static void peer_on_unreachable(struct peer_link *link, const char *text, bool deserted)
{
    struct peer *peer = peer_of(link);
    peer_explain_unreachable(peer, text);
    if (peer->up && deserted) {
        /* A daemon that lives listens; this one need not be waited for. */
        peer_end(peer, "the connection to it ended, and nobody listens at its address");
        peer_report(peer);
    }
}

static void peer_on_stranded(struct peer_link *link, int r, bool again)
{
    struct peer *peer = peer_of(link);
    if (!again) {
        log_msg(LOG_LEVEL_WARNING, "node %s: cannot connect: %s, trying on",
                peer->port->config.names[peer->node], zmq_strerror(-r));
    }
    peer_port_try_again(peer->port);
}

static void peer_on_closed(struct peer_link *link)
{
    peer_port_one_closed(peer_of(link)->port);
}

void peer_seek(struct peer *peer)
{
    struct peer_port *port = peer->port;
    const uint64_t now_ns = loop_now_ns();
    char address[ENDPOINT_MAX];
    if (peer->lookup == NULL) {
        if (!peer->answered && now_ns - peer->sought_ns >= PEER_SEEK_NS &&
            port->seeks < PEER_SEEKS_MAX) {
            peer->lookup = lookup_begin(port->config.endpoints[peer->node]);
            port->seeks += peer->lookup != NULL;
        }
        return;
    }
    const int r = lookup_take(peer->lookup, address);
    if (r == -EAGAIN) {
        return;
    }
    peer->lookup = NULL;
    peer->sought_ns = now_ns;
    port->seeks--;
    if (r < 0 && peer->address[0] == '\0') {
        peer_explain_unreachable(peer, "the name is not known");
    } else if (r == 0 && !peer->answered && strcmp(address, peer->address) != 0) {
        memcpy(peer->address, address, sizeof(address));
        peer_reset(peer);
    }
}

int peer_open(struct peer *peer)
{
    const struct peer_port_config *config = &peer->port->config;
    const char *endpoint = config->endpoints[peer->node];
    peer->has_name = endpoint_has_name(endpoint);
    snprintf(peer->address, sizeof(peer->address), "%s", peer->has_name ? "" : endpoint);
    peer->window.max = PEER_PORT_OUT_MAX;
    peer->window.bytes_max = PEER_PORT_OUT_BYTES_MAX;
    peer_hush(peer);
    return err_trace(peer_link_open(
        &peer->link,
        &(struct peer_link_config){
            .loop = config->loop,
            .zmq = config->zmq,
            .curve = config->curve,
            .node = peer->node,
            .handshake_ms = config->handshake_ms,
            .out_max = PEER_GIVEN_MAX + PEER_LOOSE_MAX,
            .out_bytes_max = PEER_PORT_OUT_BYTES_MAX + PEER_LOOSE_MAX * PEER_LOOSE_BYTES_MAX,
            .ops = {.on_connected = peer_on_connected,
                    .on_disconnected = peer_on_disconnected,
                    .on_failed = peer_on_failed,
                    .on_unreachable = peer_on_unreachable,
                    .on_stranded = peer_on_stranded,
                    .on_closed = peer_on_closed},
        },
        peer->address));
}

/* ---- receiving ---- */

/* Whether a Hello fits our config; if not, why, in @ret_text. */
static bool hello_fits(const struct peer *peer, const Seqsync__Peer__Hello *hello,
                       char ret_text[PEER_PORT_TEXT_MAX])
{
    const struct peer_port_config *config = &peer->port->config;
    if (hello->protocol != WIRE_PROTOCOL) {
        snprintf(ret_text, PEER_PORT_TEXT_MAX,
                 "it speaks protocol %u (version %.32s), this node %u (version %s): run the same "
                 "release on all nodes",
                 (unsigned)hello->protocol, hello->version, (unsigned)WIRE_PROTOCOL,
                 SEQSYNC_VERSION_STRING);
        return false;
    }
    if (strcmp(hello->name, config->names[peer->node]) != 0) {
        snprintf(ret_text, PEER_PORT_TEXT_MAX,
                 "it calls itself %.63s: its [node] name or its place in [peers] is wrong",
                 hello->name);
        return false;
    }
    if (hello->cluster_digest != config->cluster_digest) {
        snprintf(ret_text, PEER_PORT_TEXT_MAX, PEER_LIST_DIFFERS);
        return false;
    }
    return true;
}

bool peer_is_of_another_list(struct peer *peer, const Seqsync__Peer__Hello *hello)
{
    const struct peer_port_config *config = &peer->port->config;
    if (hello->protocol != WIRE_PROTOCOL || hello->cluster_digest == config->cluster_digest ||
        strcmp(hello->name, config->names[peer->node]) != 0) {
        return false;
    }
    peer_explain(peer, PEER_LIST_DIFFERS);
    return true;
}

static bool peer_is_late(const struct peer *peer, zmq_msg_t *id,
                         const Seqsync__Peer__PeerMessage *message)
{
    const struct peer_in *in = &peer->in;
    const uint64_t connection = message->hello->connection;
    if (message->incarnation != in->incarnation) {
        return peer->up && message->incarnation == in->incarnation_before;
    }
    return connection < in->connection ||
           (connection == in->connection && (zmq_msg_size(id) != in->id_bytes ||
                                             memcmp(zmq_msg_data(id), in->id, in->id_bytes) != 0));
}

/* True if the peer does not know yet that we hear it there. */
static bool in_take_hello(struct peer_in *in, zmq_msg_t *id,
                          const Seqsync__Peer__PeerMessage *message)
{
    const Seqsync__Peer__Hello *hello = message->hello;
    const bool restarted = message->incarnation != in->incarnation;
    const bool fresh = restarted || !in->known || hello->connection != in->connection;
    if (restarted) {
        in->incarnation_before = in->incarnation;
        in->incarnation = message->incarnation;
    }
    if (restarted || hello->since != in->since) {
        in->since = hello->since;
        in->sequence = in->told = 0;
    }
    in->known = true;
    in->deaf = in->deaf && !fresh;
    in->connection = hello->connection;
    in->id_bytes = zmq_msg_size(id);
    memcpy(in->id, zmq_msg_data(id), in->id_bytes);
    return fresh;
}

/* The peer hears us in our present talk: on connection @hears_on, and up to message @heard. */
static void peer_go_on(struct peer *peer, uint64_t hears_on, uint64_t heard)
{
    struct peer_port *port = peer->port;
    if (peer_window_heard(&peer->window, heard) != 0) {
        char how[PEER_PORT_TEXT_MAX];
        port->counters.rejected++;
        snprintf(how, sizeof(how),
                 "it has heard up to message %" PRIu64 ", and %u up to %" PRIu64 " are kept", heard,
                 (unsigned)peer->window.count, peer->window.sequence);
        peer_break(peer, how);
        return;
    }
    if (!peer->answered && peer->link.connected && hears_on >= peer->begun) {
        if (peer->up) {
            log_msg(LOG_LEVEL_NOTICE, "node %s: connected again, saying %u messages again",
                    port->config.names[peer->node], (unsigned)peer->window.count);
        }
        peer->answered = true;
        peer->reason[0] = '\0';
        peer_send_again(peer);
    }
    peer->pings = 0;
    if (peer->up) {
        port->config.ops.on_heard(port->config.ctx, peer->node);
    } else {
        peer_rise(peer);
    }
    if (peer->up && !port->closing) {
        peer_send_more(peer);
    }
}

void peer_take_hello(struct peer *peer, zmq_msg_t *id, const Seqsync__Peer__PeerMessage *message)
{
    struct peer_port *port = peer->port;
    const Seqsync__Peer__Hello *hello = message->hello;
    char refusal[PEER_PORT_TEXT_MAX];
    if (!hello_fits(peer, hello, refusal)) {
        port->counters.rejected++;
        peer_explain(peer, refusal);
        return;
    }
    if (peer_is_late(peer, id, message)) {
        port->counters.stale++;
        return;
    }
    if (peer->up && message->incarnation != peer->in.incarnation) {
        /* A restart usually ends our connection first. */
        peer_break(peer, peer->answered ? "it was restarted, or a second daemon uses its node file"
                                        : "it was restarted");
    } else if (peer->up && hello->since != peer->in.since) {
        peer_break(peer, "it gave this node up, and begins anew");
    }
    if (port->closing) {
        return;
    }
    if (message->incarnation == peer->in.incarnation_before) {
        log_msg(
            LOG_LEVEL_WARNING,
            "node %s: its previous daemon still runs; check whether two machines use its node file",
            port->config.names[peer->node]);
    }
    port->counters.received++;
    snprintf(peer->version, sizeof(peer->version), "%.63s", hello->version);
    const bool hears = hello->hears == port->config.incarnation;
    const bool fresh = in_take_hello(&peer->in, id, message);
    if (hears && hello->hears_on == 0 && peer->answered) {
        log_msg(LOG_LEVEL_NOTICE, "node %s: what it heard was damaged, connecting again",
                port->config.names[peer->node]);
        peer_reset(peer);
        return;
    }
    if (fresh) {
        peer_say_hello(peer);
    }
    if (hears && hello->hears_on >= peer->since) {
        peer_go_on(peer, hello->hears_on, message->heard);
    }
}

void peer_take_damage(struct peer *peer)
{
    struct peer_in *in = &peer->in;
    const uint64_t now_ns = loop_now_ns();
    if (in->deaf) {
        return;
    }
    const bool again = in->damaged_at == in->sequence && now_ns - in->damaged_ns < PEER_DAMAGED_NS;
    in->damaged = again ? in->damaged + 1 : 1;
    in->damaged_at = in->sequence;
    in->damaged_ns = now_ns;
    if (in->damaged > PEER_DAMAGED_MAX) {
        in->damaged = 0;
        peer_break(peer, "its messages come damaged, or not at all, however often they are sent: "
                         "look at the network between the two nodes");
        return;
    }
    in->deaf = true;
    peer_say_hello(peer);
}

static void peer_take_pong(struct peer *peer, const Seqsync__Peer__Pong *pong)
{
    if (peer->ping_ns != 0 && pong->sent_ns == peer->ping_ns) {
        peer->rtt_ns = loop_now_ns() - peer->ping_ns;
        peer->ping_ns = 0;
        if (peer->port->config.ops.on_pong != NULL) {
            peer->port->config.ops.on_pong(peer->port->config.ctx, peer->node);
        }
    }
}

/* The number of the message that is due, if it is of the kind of @message. */
static uint64_t in_due(const struct peer_in *in, const Seqsync__Peer__PeerMessage *message)
{
    const bool counted = message->body_case != SEQSYNC__PEER__PEER_MESSAGE__BODY_PING &&
                         message->body_case != SEQSYNC__PEER__PEER_MESSAGE__BODY_PONG;
    return in->sequence + counted;
}

/* Whether the message is the next one, or of those that are not counted; if not, what is wrong. */
static bool peer_expects(struct peer *peer, const Seqsync__Peer__PeerMessage *message,
                         char ret_text[PEER_PORT_TEXT_MAX])
{
    struct peer_in *in = &peer->in;
    const uint64_t due = in_due(in, message);
    if (message->incarnation != in->incarnation || message->sequence != due) {
        snprintf(ret_text, PEER_PORT_TEXT_MAX, "message %" PRIu64 " came where %" PRIu64 " was due",
                 message->sequence, due);
        return false;
    }
    /* What was said again names as heard what was when it was first said. */
    if (peer_window_heard(&peer->window, message->heard) == PEER_WINDOW_AHEAD) {
        snprintf(ret_text, PEER_PORT_TEXT_MAX,
                 "it has heard message %" PRIu64 ", and %" PRIu64 " was the last", message->heard,
                 peer->window.sequence);
        return false;
    }
    in->sequence = due;
    return true;
}

void peer_take(struct peer *peer, const Seqsync__Peer__PeerMessage *message)
{
    struct peer_port *port = peer->port;
    char how[PEER_PORT_TEXT_MAX];
    if (!peer->up || peer->in.deaf) {
        port->counters.stale++; /* of a talk that is over, or said again; our Hello tells so */
        return;
    }
    if (message->incarnation == peer->in.incarnation &&
        message->sequence > in_due(&peer->in, message)) {
        /* libzmq drops what is damaged so that it looks like a command. */
        port->counters.damaged++;
        peer_take_damage(peer);
        return;
    }
    if (!peer_expects(peer, message, how)) {
        port->counters.rejected++;
        peer_break(peer, how);
        return;
    }
    port->counters.received++;
    peer->pings = 0;
    port->config.ops.on_heard(port->config.ctx, peer->node);
    if (port->closing || !peer->up) {
        return;
    }
    peer_send_more(peer);
    if (!peer->up) {
        return;
    }
    switch (message->body_case) {
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_PING:
        peer_say_pong(peer, message->ping->sent_ns);
        break;
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_PONG:
        peer_take_pong(peer, message->pong);
        break;
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_BYE:
        port->config.ops.on_message(port->config.ctx, peer->node, message);
        peer_end(peer, "it was shut down");
        peer_report(peer);
        break;
    default:
        port->config.ops.on_message(port->config.ctx, peer->node, message);
        if (!port->closing) {
            peer_acknowledge(peer);
        }
        break;
    }
}
