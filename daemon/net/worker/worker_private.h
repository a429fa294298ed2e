/*
 * What the files of the worker port share: a connection (worker_conn.c), what is said on it
 * (worker_message.c), and the port that has them (worker_port.c). Loop thread.
 */
#ifndef SEQSYNC_IO_WORKER_PRIVATE_H
#define SEQSYNC_IO_WORKER_PRIVATE_H

#include "daemon/net/worker/worker_accept.h"
#include "daemon/net/worker/worker_queue.h"
#include "proto/fragment.h"

#define WORKER_TEXT_MAX 256
#define WORKER_SLOT_BITS 12
_Static_assert(1u << WORKER_SLOT_BITS == WORKER_PORT_WORKERS_MAX,
               "a handle's low bits are its slot");

/* The moves are told in worker_conn.c. */
enum worker_conn_state { CONN_GREETING, CONN_LIVE, CONN_LOST, CONN_WORDS, CONN_CLOSED };

struct worker_conn {
    struct worker_port *port;
    struct loop_handles handles;
    uv_poll_t poll;
    uv_poll_t exit; /* of pidfd */
    uv_timer_t timer;
    uv_timer_t retry; /* active while stalled */
    struct worker_queue queue;
    struct fragments fragments; /* of a long message that is arriving */
    struct worker_conn *lost_next;
    struct worker_peer peer;
    enum worker_conn_state state;
    uint32_t worker;   /* handle */
    uint64_t features; /* the feature bits that both ends support */
    int fd;
    int pidfd;           /* -1 = none */
    uint64_t stalled_ns; /* since when the kernel takes nothing, 0 = it does */
    bool exited;
    bool ended;   /* nothing more can be read */
    bool shut;    /* WORDS: all is sent */
    bool tell;    /* LOST: its queue holds a Failure for it */
    int32_t code; /* LOST */
    char how[WORKER_TEXT_MAX];
};

struct worker_port {
    struct worker_port_config config;
    struct loop_handles handles;
    uv_idle_t later;
    struct worker_accept accept;
    bool accept_closed;
    bool closing;
    bool pidfd_warned;
    uint32_t conn_count; /* living or being closed */
    uint32_t generation;
    struct worker_conn **slots; /* [workers_max], NULL = free */
    struct worker_conn *lost;   /* to be reported */
    uid_t *users;               /* config.users */
    struct frame_memory *memory;
    struct worker_port_counters counters;
    uint8_t in[WIRE_WORKER_FRAME_MAX];
    uint8_t out[WIRE_WORKER_FRAME_MAX];
};

/* ---- worker_conn.c ---- */

/*
 * Takes @fd on success, of a peer that there is room for in @slot. Negative errno: there is no
 * memory, or no descriptor to watch the process.
 */
int worker_conn_open(struct worker_port *port, int fd, const struct worker_peer *peer,
                     uint32_t slot);

/* At once, without a word; once or more. The memory stays until the close callbacks. */
void worker_conn_close(struct worker_conn *conn);

/* Of a LIVE one: it is LOST from here on, and the port reports that in the next turn. */
void worker_conn_lose(struct worker_conn *conn, int32_t code, const char *how);

/* Takes a LOST one off the list of those to be reported. */
void worker_conn_unlose(struct worker_conn *conn);

/* The connection's end was seen, and all before it was read. */
void worker_conn_end(struct worker_conn *conn);

/* Ends it after what is queued is sent. */
void worker_conn_words(struct worker_conn *conn);

/*
 * Sends what it can. A message that is not delivered ends the session: a gap would never be found.
 */
void worker_conn_flush(struct worker_conn *conn);

/* ---- worker_message.c ---- */

/* Queues a Failure, if there is room for it; best effort. */
void worker_conn_tell(struct worker_conn *conn, uint64_t request, int32_t code, const char *text,
                      const char *hint);

/* Reads up to the budget. In WORDS it only looks for the end. */
void worker_conn_read(struct worker_conn *conn);

/* ---- worker_port.c ---- */

/* Reports losses. The list is taken first: what a callback loses comes in the next turn. */
void worker_port_on_later(uv_idle_t *handle);

/* Frees a port that is closed, with the last connection or handle of it. */
void worker_port_maybe_free(struct worker_port *port);

#endif
