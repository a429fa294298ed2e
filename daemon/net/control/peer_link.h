/*
 * Our end of the way to one peer: a DEALER that only sends, and the monitor that says when its
 * connection is made and lost.
 *
 * A reset replaces both sockets, because zmq_disconnect() of libzmq 4.3.4 can succeed and leave the
 * connection alive: soon after zmq_connect(), or if the connection breaks at the same time. The
 * DEALER then has two connections for good, and sends every second message on the wrong one.
 */
#ifndef SEQSYNC_IO_PEER_LINK_H
#define SEQSYNC_IO_PEER_LINK_H

#include "daemon/net/control/peer_probe.h"
#include "daemon/net/zmq/endpoint.h"
#include "daemon/net/zmq/zsock.h"

struct curve;
struct peer_link;

/* Loop thread. Never inside a call of the link, except on_stranded and on_closed of a link that
 * has no socket. */
struct peer_link_ops {
    void (*on_connected)(
        struct peer_link *link); /* the handshake succeeded: nothing was sent yet */
    void (*on_disconnected)(struct peer_link *link);
    void (*on_failed)(struct peer_link *link, const char *text); /* a handshake, and why */
    /* A connect, and why; @deserted: the address is reached, and nobody listens there. */
    void (*on_unreachable)(struct peer_link *link, const char *text, bool deserted);
    /* A reset has failed with negative errno @r; @again: the link was stranded before. */
    void (*on_stranded)(struct peer_link *link, int r, bool again);
    void (*on_closed)(struct peer_link *link); /* after peer_link_close(): the memory may go */
};

struct peer_link_config {
    uv_loop_t *loop;
    void *zmq;
    const struct curve *curve;
    uint32_t node; /* the peer's index */
    uint32_t handshake_ms;
    uint32_t out_max; /* as in zsock.h */
    size_t out_bytes_max;
    struct peer_link_ops ops;
};

struct peer_link {
    struct peer_link_config config;
    struct zsock out;
    struct zsock monitor;
    struct peer_probe probe;
    char endpoint[ENDPOINT_MAX];
    uint32_t open; /* zsocks */
    bool connected;
    bool closing;
    bool stranded; /* it is not even connecting: there is no address yet, or a reset has failed */
    bool resting;  /* a connection has ended, or was refused, and libzmq has not tried again yet:
                      where  the other side broke the protocol, it never does */
    uint64_t connected_ns;
    uint64_t rescues; /* of the zsocks that are closed */
};

/* Starts connecting to @endpoint, which is numeric; "" = not known yet: a reset will tell. Negative
 * errno; then the link may need turns of the loop all the same: on_closed comes. */
int peer_link_open(struct peer_link *link, const struct peer_link_config *config,
                   const char *endpoint);

/* Queues a message of one part; 0, ZSOCK_FULL, -ENOMEM. */
int peer_link_send(struct peer_link *link, const struct zsock_part *part);

/* Drops the connection and what waits, and connects to @endpoint at the end of the loop's turn;
 * on_disconnected does not come. If it cannot connect, e.g. for lack of descriptors, the link is
 * stranded until a later reset. Does nothing after peer_link_close(). */
void peer_link_reset(struct peer_link *link, const char *endpoint);

/* The sum of zsock.rescues over all sockets that the link has had. */
uint64_t peer_link_rescues(const struct peer_link *link);

void peer_link_close(struct peer_link *link);

/* Options that all control sockets have. 0 or negative errno. */
int peer_link_socket_options(void *socket, uint32_t handshake_ms);

#endif
