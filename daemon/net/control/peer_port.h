/*
 * The control plane between daemons. Each node binds a ROUTER, on which it only receives, and
 * connects a DEALER to every other node's, on which it only sends.
 *
 * A connection begins with Hello. A peer is **up** when it has said in its Hello that it hears us:
 * so both directions have stood, and a stranger who took over a peer's address is never sent more
 * than our Hello. A Hello that is new is answered by a Hello, so the order of connecting does not
 * matter.
 *
 * From then on everything arrives once and in order, or the peer is **lost**. Messages are counted
 * and kept until they are acknowledged, by the messages that go the other way and by pings. When a
 * connection breaks, libzmq makes another one, and what was under way is said again: nobody is
 * told, and nothing is noticed but a delay. A peer is lost that was restarted or shut down; whose
 * address takes no connections any more, since a daemon that lives listens; who breaks this
 * contract; or who gives us up. After that the two begin anew by themselves.
 *
 * Bounds: PEER_PORT_OUT_MAX messages of PEER_PORT_OUT_BYTES_MAX bytes in all are kept for a peer;
 * at either bound it is lost and what is kept is thrown away, for after a gap nothing could be
 * believed. A budget of messages per turn of the loop; no state is kept for connections without an
 * accepted Hello.
 *
 * A name in an endpoint is looked up aside, and again while the peer does not answer: it may have
 * another address.
 *
 * Silence is not judged here, nor how long a broken connection may take to be mended, which is the
 * same: on_heard says that a peer lives, peer_port_ping() makes it say something.
 */
#ifndef SEQSYNC_IO_PEER_PORT_H
#define SEQSYNC_IO_PEER_PORT_H

#include "daemon/net/zmq/endpoint.h"
#include "daemon/runtime/loop.h"
#include "proto/frame.h"

/* The conductor hears of what workers begin, and they may do so all at once: 4096 of them, each an
 * all-reduce and 129 collectives, sends and receives (see driver_private.h). */
#define PEER_PORT_OUT_MAX (4096 * (1 + 129))
#define PEER_PORT_OUT_BYTES_MAX (4096 * (17 * 1024ul + 129 * 256ul))
#define PEER_PORT_TEXT_MAX 256

struct curve;
struct peer_port;

enum peer_port_outcome {
    PEER_PORT_DOWN = 1, /* the peer is not up: nothing was sent */
};

/* Called in the loop's thread, never inside a call of the port. @how is borrowed for the call. */
struct peer_port_ops {
    void (*on_up)(void *ctx, uint32_t node);
    void (*on_heard)(void *ctx, uint32_t node); /* with every valid message of a peer that is up */
    void (*on_lost)(void *ctx, uint32_t node, const char *how); /* only after on_up */
    /* Anything but Hello, Ping, Pong. Borrowed for the call. A Bye is followed by on_lost. */
    void (*on_message)(void *ctx, uint32_t node, const Seqsync__Peer__PeerMessage *message);
    void (*on_pong)(void *ctx, uint32_t node); /* the latest ping is answered; may be NULL */
};

struct peer_port_config {
    uv_loop_t *loop;
    void *zmq;
    struct curve *curve;  /* NULL = no keys */
    bool allow_plaintext; /* beyond this machine without keys */
    uint32_t node;
    uint32_t node_count;
    const char *const *names;           /* [node_count], borrowed for life */
    const char *const *endpoints;       /* [node_count], control endpoints; borrowed for life */
    const char *bulk_endpoint;          /* of this node; borrowed for life */
    const struct endpoint_list *listen; /* all of this node's control addresses, or NULL */
    uint64_t incarnation;               /* random, not 0, drawn at start */
    uint64_t cluster_digest;            /* see peer_port_digest() */
    uint32_t handshake_ms;
    struct peer_port_ops ops;
    void *ctx;
};

struct peer_port_counters {
    uint64_t sent;
    uint64_t again;    /* said once more, after a connection broke */
    uint64_t received; /* valid messages */
    uint64_t rejected; /* malformed, misnumbered, from a stranger, or not from whom they say */
    uint64_t damaged;  /* a peer's, on their way, or missing: to be said again */
    uint64_t stale;    /* of a connection that was replaced or has not said Hello: dropped */
    uint64_t rescues;  /* see zsock.h */
};

/* Digest of the ordered member list: names and both endpoints, never 0. */
uint64_t peer_port_digest(uint32_t node_count, const char *const *names,
                          const char *const *endpoints, const char *const *bulk_endpoints);

/*
 * Binds and starts connecting; with one node there are no sockets. Negative errno with the reason
 * in @ret_text[size]; -EPERM = refuses to listen beyond this machine without keys.
 */
int peer_port_open(const struct peer_port_config *config, struct peer_port **ret, char *ret_text,
                   size_t size);

/* No callback comes from here on; freed in its last close callback. What is queued is lost. Accepts
 * NULL. */
void peer_port_close(struct peer_port *port);

/*
 * Sends to a peer that is up, now or when it is connected again. Node, incarnation and what counts
 * messages are filled in. 0 or PEER_PORT_DOWN. A message that cannot be sent, because too much is
 * not acknowledged, it is too large or there is no memory, loses the peer: PEER_PORT_DOWN, on_lost
 * later.
 */
int peer_port_send(struct peer_port *port, uint32_t node, Seqsync__Peer__PeerMessage *message);

/* Sends a Ping if the peer is up and connected, and not many are unanswered. Its answer is
 * on_heard, and a new round trip time. */
void peer_port_ping(struct peer_port *port, uint32_t node);

/*
 * Begins anew with a peer, e.g. one that was silent for too long: both sides get on_lost, if it was
 * up there, and on_up when it answers.
 */
void peer_port_reset(struct peer_port *port, uint32_t node);

/* Messages not yet handed to libzmq, over all peers: 0 = an orderly shutdown may close. */
uint32_t peer_port_pending(const struct peer_port *port);

bool peer_port_is_up(const struct peer_port *port, uint32_t node);

/* Which daemon it is that is up, or was. */
uint64_t peer_port_incarnation(const struct peer_port *port, uint32_t node);

/* Where a peer that is up is: its endpoint, with a number for the name. Valid until it is lost. */
const char *peer_port_address(const struct peer_port *port, uint32_t node);

/* Of the last answered ping, 0 = none. */
uint64_t peer_port_rtt_ns(const struct peer_port *port, uint32_t node);

/* Version that the peer said, "" = none. Valid until the next turn of the loop. */
const char *peer_port_version(const struct peer_port *port, uint32_t node);

/*
 * Why a peer is not up, in words, e.g. "its list of members differs from ours"; with the phase, the
 * address and the system's reason while no connection can be made: "it has not answered yet; cannot
 * connect to tcp://192.0.2.1:7410: No route to host". "" if it is up and connected. Valid until the
 * next call.
 */
const char *peer_port_reason(struct peer_port *port, uint32_t node);

void peer_port_counters(const struct peer_port *port, struct peer_port_counters *ret);

#endif
