/*
 * What the files of the peer port share: another node as this one sees it (peer.c), what is said to
 * it (peer_talk.c), the socket on which all are heard (peer_router.c), and the port that has them
 * (peer_port.c). Loop thread.
 */
#ifndef SEQSYNC_IO_PEER_PRIVATE_H
#define SEQSYNC_IO_PEER_PRIVATE_H

#include "daemon/host/lock.h"
#include "daemon/net/control/peer_link.h"
#include "daemon/net/control/peer_port.h"
#include "daemon/net/control/peer_window.h"
#include "daemon/net/zmq/lookup.h"

#define PEER_BUDGET 64 /* messages per turn of the loop */
/* Until a link that does not try by itself connects again, and a Hello that changed nothing is said
 * again. */
#define PEER_RETRY_MS 1000
/* Until a name is looked up again whose address does not answer, or is not known. */
#define PEER_SEEK_NS (2000 * LOOP_NS_PER_MS)
#define PEER_SEEK_LOOK_MS 100
#define PEER_SEEKS_MAX 32 /* at a time */
/* Messages that were given to the link and are not acknowledged. More wait until some are. */
#define PEER_GIVEN_MAX 1024
/* Messages that are not counted, and may wait beside those that are. */
#define PEER_LOOSE_MAX 64
#define PEER_LOOSE_BYTES_MAX 1024
/* Pings that a silent peer is sent: it will find them all on the connection, however late. */
#define PEER_PINGS_MAX 32
/* A peer that has said so many, and was told nothing, is told that they came. */
#define PEER_TELL_AFTER 64
/* A peer is given up if the same message comes damaged more often, each time so soon after the
 * last.
 */
#define PEER_DAMAGED_MAX 8
#define PEER_DAMAGED_NS (10000 * LOOP_NS_PER_MS)
#define PEER_ROUTING_ID_MAX 255
#define PEER_VERSION_MAX 64
#define PEER_LIST_DIFFERS                                                                          \
    "its list of members differs from ours; make [peers] the same on all nodes"

/* The connection that a peer is heard on, and what came on it and on those before. */
struct peer_in {
    bool known; /* its Hello was taken, and the talk goes on */
    bool deaf;  /* something is to be said again: only Hellos are taken on this connection */
    size_t id_bytes;
    uint8_t id[PEER_ROUTING_ID_MAX];
    uint64_t incarnation; /* this and the next two are kept when the talk is over */
    uint64_t incarnation_before;
    uint64_t connection; /* the peer's number of it */
    uint64_t since;      /* the connection with which its talk began; 0 = it is over */
    uint64_t sequence;   /* of the last message in this talk */
    uint64_t told;       /* the last one that the peer was told of */
    uint64_t damaged_ns; /* when something came damaged the last time, */
    uint64_t damaged_at; /* behind which message, */
    uint32_t damaged;    /* and how often there */
};

struct peer {
    struct peer_port *port;
    struct peer_link link;
    struct peer_in in;
    struct peer_window window; /* of our talk; empty before the peer is up */
    uint64_t given;            /* the last message of it that the present link was given */
    uint32_t node;
    uint64_t connection; /* counts ours to it, */
    uint64_t begun;      /* and was this when the present one was made */
    uint64_t since;      /* the one with which our talk begins; it may be the next */
    bool answered;       /* the peer hears us on the present one, and is told all that is new */
    bool up;
    bool lost; /* to be reported */
    char how[PEER_PORT_TEXT_MAX];
    char reason[PEER_PORT_TEXT_MAX];      /* why it is not up, or not answered */
    char unreachable[PEER_PORT_TEXT_MAX]; /* why there is no connection to it, "" = there was one */
    char version[PEER_VERSION_MAX];
    uint64_t ping_ns; /* unanswered, 0 = none */
    uint32_t pings;   /* since the peer was last heard */
    uint64_t rtt_ns;
    char address[ENDPOINT_MAX]; /* its endpoint with a number for the name, "" = not known yet */
    bool has_name;
    struct lookup *lookup; /* under way */
    uint64_t sought_ns;    /* when one ended */
};

struct peer_port {
    struct peer_port_config config;
    struct loop_handles handles;
    uv_idle_t later;
    uv_timer_t retry; /* active while a link is stranded */
    uv_timer_t seek;  /* active if peers have names */
    uint32_t seeks;   /* lookups under way */
    uint32_t turns;   /* of seeking */
    struct zsock router;
    struct lock lock;        /* of an ipc endpoint */
    char path[ENDPOINT_MAX]; /* of its socket; "" = none */
    uint32_t open;           /* links, router, and handles as one */
    bool closing;
    struct frame_memory *memory;
    struct peer *peers; /* [node_count]; ours is unused */
    struct peer_port_counters counters;
    char reason[2 * PEER_PORT_TEXT_MAX + 2]; /* what was last said in peer_port_reason() */
    uint8_t out[WIRE_PEER_FRAME_MAX];
};

/* ---- peer.c ---- */

/*
 * Starts connecting to peers[@node]. Negative errno; its link's end is reported to
 * peer_port_one_closed() in any case.
 */
int peer_open(struct peer *peer);

/* Drops the connection to the peer and begins another, now or as soon as that can be. */
void peer_reset(struct peer *peer);

/* Sees to the address of a peer whose endpoint has a name, while it does not answer. Called again
 * and again. */
void peer_seek(struct peer *peer);

/* The talk is over, and the next one needs another connection. Inside calls of the port that is
 * only noted; the idle handle reports it in the next turn. */
void peer_cut(struct peer *peer, const char *how);

/* Tells of a loss that was noted; before anything else is told of that peer. */
void peer_report(struct peer *peer);

/* Something is wrong with what comes from the peer: begin anew, which its side notices by our new
 * Hello. */
void peer_break(struct peer *peer, const char *how);

/* If a Hello is @peer's, by its name, and it has another list of members, in which numbers of nodes
 * mean nothing to us: notes it as the reason why the peer is not up. */
bool peer_is_of_another_list(struct peer *peer, const Seqsync__Peer__Hello *hello);

/* Something came damaged, or is missing, on the connection that the peer is heard on: it is to say
 * it again. */
void peer_take_damage(struct peer *peer);

/* A Hello on the connection of routing id @id. */
void peer_take_hello(struct peer *peer, zmq_msg_t *id, const Seqsync__Peer__PeerMessage *message);

/* Any other message of the connection that the peer is heard on. */
void peer_take(struct peer *peer, const Seqsync__Peer__PeerMessage *message);

/* ---- peer_talk.c ---- */

/* Says it to a peer that is up, now or when it is connected again. 0, or PEER_PORT_DOWN: that
 * cannot be, and the talk is over. */
int peer_send(struct peer *peer, Seqsync__Peer__PeerMessage *message);

/* Says again what the peer has not acknowledged, on a connection where it has answered. */
void peer_send_again(struct peer *peer);

/* Says what has waited until the peer acknowledged something. */
void peer_send_more(struct peer *peer);

/* Ends our side of the talk: what was said in it is forgotten. */
void peer_hush(struct peer *peer);

/* If there is a connection that may carry our talk. */
void peer_say_hello(struct peer *peer);
void peer_say_hello_again(struct peer *peer); /* since it has changed nothing */

/* If the peer answers: nothing is kept of these. False if it was not sent. */
bool peer_say_ping(struct peer *peer, uint64_t sent_ns);
void peer_say_pong(struct peer *peer, uint64_t sent_ns);

/* Tells the peer how much has come, if it was long not told by other messages. */
void peer_acknowledge(struct peer *peer);

/* ---- peer_router.c ---- */

/* Binds. Negative errno with the reason in @ret_text[size]. */
int peer_router_open(struct peer_port *port, char *ret_text, size_t size);

/* ---- peer_port.c ---- */

/* Reports the losses that were noted. */
void peer_port_on_later(uv_idle_t *handle);

/* After a while, links that do not try by themselves connect again, and Hellos that changed nothing
 * are said again. */
void peer_port_try_again(struct peer_port *port);

/* Of the links, the router, and the handles, one is closed. The last one frees the port. */
void peer_port_one_closed(struct peer_port *port);

#endif
