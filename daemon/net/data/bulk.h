/*
 * Bulk plane: tensors between daemons. Each node has some stripes, each with a thread of its own,
 * one PULL socket that receives from all peers and one PUSH socket to each peer. A transfer is cut
 * into frames, and the next frame goes by whichever stripe has credit: so throughput grows with the
 * stripes, and a stripe whose connection is slow or gone delays no other.
 *
 * A **transfer** is a run of bytes with a key (job, kind, id, part, sender) and a step. The
 * receiver must expect it before the sender may send it (the engine's GATHER_PLAN sees to that), so
 * that every payload goes straight from libzmq's buffer to its place, or is read there; what nobody
 * expects is dropped and counted. A wrong length breaks the job and names the sender.
 *
 * Frames are counted and acknowledged (bulk_window.h). What a reconnect lost is sent again, what
 * comes twice is dropped; a frame whose checksum does not fit is asked for again, and if that keeps
 * failing the job is broken: the wire is bad, or a worker wrote to what it had published.
 *
 * With keys, frames are encrypted (record.h), and their tags take the place of checksums.
 *
 * Bounds: BULK_CREDITS frames a peer and stripe are under way; the rest of a send is a descriptor
 * here, not bytes. Some 32 payloads wait to be read where they are, then others are copied. A
 * receiver never waits for anything but the lock of the table.
 */
#ifndef SEQSYNC_IO_BULK_H
#define SEQSYNC_IO_BULK_H

#include "daemon/net/data/link_meter.h"
#include "daemon/net/zmq/endpoint.h"
#include "proto/bulk.h"

#include <seqsync/types.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <uv.h>

#define BULK_PIECES_MAX 2 /* that a transfer is expected in */

struct bulk;
struct bulk_message;
struct curve;

struct bulk_piece {
    void *data;
    size_t bytes;
};

struct bulk_key {
    uint64_t job;
    uint32_t id;
    uint16_t part;
    uint16_t piece;
    uint16_t node; /* sender */
    uint8_t kind;  /* enum bulk_kind */
};

/* A whole transfer has arrived. */
struct bulk_arrival {
    struct bulk_key key;
    uint64_t step;
    uint64_t bytes;    /* payload of the whole transfer */
    uint64_t begun_ns; /* when its first frame began to come, if the link's speed is known; else
                          when it had */
    int64_t count;
    struct bulk_message *message; /* of bulk_expect_message(): the payload is here and not in its
                                     place; its receiver's. Else NULL */
    uint16_t part;
    uint16_t node;
    bool nonfinite;
};

/* Both are called in the loop's thread, never inside a call of this module. */
struct bulk_ops {
    void (*on_arrival)(void *ctx, const struct bulk_arrival *arrival);
    void (*on_broken)(void *ctx, uint64_t job, uint32_t node, int32_t code, const char *text);
};

struct bulk_config {
    uv_loop_t *loop;
    void *zmq;            /* context */
    struct curve *curve;  /* NULL = no keys */
    bool allow_plaintext; /* beyond this machine without keys */
    uint32_t node;
    uint32_t node_count;
    uint64_t incarnation;
    const char *const *names;           /* [node_count], borrowed for life */
    const char *const *endpoints;       /* [node_count], bulk endpoints; stripe i: see
                                           config_value_stripe(). Where one has a name, nobody is
                                           connected to before bulk_peer_at() */
    const struct endpoint_list *listen; /* all of this node's control addresses, or NULL */
    uint32_t stripes; /* 1 .. WIRE_BULK_STRIPES_MAX; two nodes use what both have */
    bool heartbeats;  /* are sent to every peer that is up, for bulk_take_unheard() */
    struct bulk_ops ops;
    void *ctx;
};

struct bulk_counters {
    uint64_t sent_bytes; /* payload handed to libzmq */
    uint64_t received_bytes;
    uint64_t unexpected_frames; /* stale or unknown: dropped */
    uint64_t rejected_frames;   /* malformed, or from somebody else than they say */
    uint64_t checksum_errors;   /* asked for again */
    uint64_t duplicate_frames;  /* dropped */
    uint64_t resent_frames;     /* by this node */
    uint64_t rescues;           /* as zsock.h has them; of the stripes' threads */
};

/* Binds, connects, starts the threads. With one node there are no sockets. Negative errno; the
 * reason in @ret_text[size]. */
int bulk_open(const struct bulk_config *config, struct bulk **ret, char *ret_text, size_t size);

/*
 * A peer is up with this incarnation, or lost (0); one that was silent may keep its own. Frames of
 * other incarnations are ignored. What is under way to the peer is given up: the engine has ended
 * the jobs that it was for, and their sends are done soon. Loop thread.
 */
void bulk_peer(struct bulk *bulk, uint32_t node, uint64_t incarnation);

/* A control message to @node has had a round trip of @round_ns. The shortest one decides whether
 * the peer is distant, and so gets a larger send buffer. Loop thread. */
void bulk_peer_round_trip(struct bulk *bulk, uint32_t node, uint64_t round_ns);

/* With keys: a peer's secret of WIRE_DATA_SECRET_BYTES has come; nothing is sent to it before. */
void bulk_peer_secret(struct bulk *bulk, uint32_t node, const uint8_t *secret, bool aes);

/* Where a peer's bulk endpoint is, with a number for the name: from the next bulk_peer() on. Loop
 * thread. */
void bulk_peer_at(struct bulk *bulk, uint32_t node, const char *endpoint);

/*
 * Stops the threads and closes the sockets. What libzmq still holds is let go of by zmq_ctx_term(),
 * which comes next; then bulk_free() reports the last sends as done and frees all in a close
 * callback. Both accept NULL.
 */
void bulk_close(struct bulk *bulk);
void bulk_free(struct bulk *bulk);

/*
 * Expects the transfer @key of @step into @pieces (in order, together the whole transfer). Replaces
 * an expectation of the same key that is complete or of an earlier step. The memory must stay until
 * bulk_forget(). -ENOMEM.
 */
int bulk_expect(struct bulk *bulk, const struct bulk_key *key, uint64_t generation, uint64_t step,
                const struct bulk_piece *pieces, uint32_t piece_count);

/* The same for what is read only once, in one piece: it may stay in the message that brings it, see
 * bulk_message.h. */
int bulk_expect_message(struct bulk *bulk, const struct bulk_key *key, uint64_t generation,
                        uint64_t step, const struct bulk_piece *piece);

/* The same for a transfer of no more bytes than @piece has room for: the arrival says how many. */
int bulk_expect_at_most(struct bulk *bulk, const struct bulk_key *key, uint64_t generation,
                        uint64_t step, const struct bulk_piece *piece);

/* Drops the expectation of @key; afterwards no thread writes to its memory. */
void bulk_forget(struct bulk *bulk, const struct bulk_key *key);

/* Drops all of a job. */
void bulk_forget_job(struct bulk *bulk, uint64_t job);

/* Drops those of a job whose memory depends on the plan: BULK_KV and BULK_RETURN. */
void bulk_forget_steps(struct bulk *bulk, uint64_t job);

/* What a thread tells the loop; made before it is needed, so that nothing is lost without memory.
 */
struct bulk_report {
    struct bulk_report *next;
    bool broken;
    bool owned;           /* by the list: freed when told */
    uint64_t first_ns;    /* when the first frame of its transfer had come, */
    uint32_t first_bytes; /* and how long that was */
    struct bulk_arrival arrival;
    uint64_t job; /* broken: whose, and why */
    uint32_t node;
    int32_t code;
    const char *text;
};

/* One transfer to send. Allocated by the caller with room for its pieces; belongs to bulk until
 * done(). */
struct bulk_send {
    void (*done)(struct bulk_send *send); /* loop thread: the peer has all of it, or the send was
                                             cancelled; nobody reads its memory any more */
    struct bulk_header
        header;    /* job, generation, step, id, part, kind, count, flags: set by the caller */
    uint32_t node; /* to */
    uint32_t piece_count;
    const struct bulk_piece *pieces; /* in order; stays until done(). May be empty: then one frame
                                        without payload goes */
    uint32_t priority;               /* lower goes first; equal ones in the order of submission */
    atomic_bool cancelled;
    /* bulk's own */
    struct bulk_send *next;
    uint64_t order; /* by priority, then by submission */
    uint32_t piece;
    size_t piece_offset;
    atomic_uint outstanding; /* frames under way, and 1 while it is queued */
    atomic_bool reported;
    struct bulk_report report; /* of damage */
};

void bulk_submit(struct bulk *bulk, struct bulk_send *send);

/* The rest of the send is not wanted any more; done() comes when libzmq let go of what it has. */
void bulk_cancel(struct bulk *bulk, struct bulk_send *send);

void bulk_counters(struct bulk *bulk, struct bulk_counters *ret);

/* The stripes that both nodes have, and on which nothing has come from @node since the last call,
 * as bits. */
uint32_t bulk_take_unheard(struct bulk *bulk, uint32_t node);

/* How fast the link to @node is. @round_ns: the last round trip of a control message, 0 = none. */
struct link_speed bulk_link_speed(struct bulk *bulk, uint32_t node, uint64_t round_ns);

#endif
