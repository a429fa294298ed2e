/*
 * What makes a stripe reliable: counted frames, a window of them that may be under way (the
 * receiver's credit), acknowledgements, and what is to be sent again. Pure: no socket, no clock.
 *
 * ZeroMQ keeps the order of a connection but loses what is under way when it breaks, may deliver an
 * old connection's rest after a new one's beginning, and says nothing of either. So frames are
 * counted (see proto/bulk.h), and
 * - the receiver takes each sequence once, in any order within the window;
 * - the sender sends again what a later acknowledged frame has overtaken, and what was damaged; and
 * the newest frame if nothing has been acknowledged for a while, which then tells of the others;
 * but never what libzmq has not let go of.
 *
 * Bound: BULK_CREDITS frames of one sender and stripe are under way, so libzmq holds no more at
 * either end, whatever its own limits are.
 *
 * A sender has one window per peer and stripe, used by the stripe's thread; libzmq's threads call
 * window_release() only.
 */
#ifndef SEQSYNC_IO_BULK_WINDOW_H
#define SEQSYNC_IO_BULK_WINDOW_H

#include "proto/bulk.h"

#include <stdatomic.h>
#include <stdbool.h>

#define BULK_CREDITS 32
#define BULK_RESENDS_MAX 8 /* of one damaged frame: then the damage is named */
#define BULK_HELD_MAX 8    /* frames of a window that libzmq has: urgent ones wait behind them */
/* And no more than the link carries in so long, once that is known, or two full frames. */
#define BULK_HELD_NS UINT64_C(8000000)
#define BULK_STUCK_NS UINT64_C(50000000) /* without an acknowledgement, see window_is_stuck() */
/* Frames that share an acknowledgement, see inbound_defer(). */
#define BULK_ACK_FRAMES 4
#define BULK_ACK_SPAN_NS UINT64_C(6000000)
#define BULK_ACK_DELAY_NS UINT64_C(20000000)
/* A connection that lives loses nothing, so these are for what nobody has thought of. */
#define BULK_RETRY_NS_MIN UINT64_C(2000000000)
#define BULK_RETRY_NS_MAX UINT64_C(8000000000)

_Static_assert(BULK_CREDITS <= BULK_ACK_BITS, "an acknowledgement can name the whole window");
_Static_assert(BULK_ACK_SPAN_NS + BULK_ACK_DELAY_NS < BULK_STUCK_NS, "who defers is not stuck");

struct bulk_send;

/* A frame that is under way. */
struct bulk_slot {
    struct bulk_window *window;
    struct bulk_send *send;    /* whose it is, while refs > 0 */
    const uint8_t *data;       /* payload, borrowed from the send */
    struct bulk_header header; /* as it was first sent: a frame's checksum is that of its first
                                  sending, so what changes in between does not go unnoticed */
    uint64_t sent_ns;
    uint64_t order;       /* of its last sending, among all of the window */
    uint64_t first_order; /* of the first sending that may have arrived */
    uint32_t held_bytes;  /* of the message that libzmq has, if any */
    uint32_t damaged;     /* times that the receiver found it so */
    bool acknowledged;
    bool voided; /* its transfer was cancelled */
    bool resend;
    atomic_uint refs; /* of the payload: 1 until acknowledged or void, 1 for each message that
                         libzmq holds */
};

struct bulk_window {
    void *owner;     /* for window_release()'s caller */
    uint64_t base;   /* first sequence that is not acknowledged */
    uint64_t next;   /* of the next new frame */
    uint64_t sender; /* our incarnation */
    uint64_t retry_ns;
    uint64_t order; /* of the next sending */
    uint64_t acknowledged_bytes;
    uint64_t bytes_per_second; /* of the link, see window_set_speed(); 0 = not known */
    uint64_t run_ns;           /* when a frame was added to none the last time, */
    uint64_t run_bytes;        /* and acknowledged_bytes then */
    atomic_uint held;          /* messages that libzmq has */
    atomic_uint held_bytes;
    uint32_t session;
    uint32_t stripe;
    struct bulk_slot slots[BULK_CREDITS]; /* of sequence s: s % BULK_CREDITS */
};

/* Whoever holds the payload's memory is told when a frame does not need it any more: the frame is
 * acknowledged or void, and libzmq has let go of it. Any thread. */
typedef void window_unref_fn(void *owner, struct bulk_send *send);

void window_init(struct bulk_window *window, void *owner, uint64_t sender, uint32_t stripe);

/* A frame can be added: there is credit, and its slot's last message is let go of. */
bool window_has_room(const struct bulk_window *window);

/* Frames that are not acknowledged; and whether the peer has taken none of them for so long that
 * others should not wait for it. */
uint32_t window_under_way(const struct bulk_window *window);
bool window_is_stuck(const struct bulk_window *window, uint64_t now_ns);

/* Adds a new frame of @send: @header says what it is, and is counted here. The slot has one
 * reference, for its acknowledgement; the caller adds those for libzmq. */
struct bulk_slot *window_add(struct bulk_window *window, struct bulk_send *send,
                             const uint8_t *data, const struct bulk_header *header,
                             uint64_t now_ns);

/* After an acknowledgement: the link has been measured at so many bytes a second, 0 = not yet. What
 * the present run has shown counts if it is more: a stall may be all that was ever measured of a
 * link that has only short runs. */
void window_set_speed(struct bulk_window *window, uint64_t measured, uint64_t now_ns);

/* How long the link takes for @bytes, which are less than 2^32; 0 if its speed is not known. */
uint64_t window_wire_ns(const struct bulk_window *window, uint64_t bytes);

/* How many messages libzmq has, and whether it may be given another; and that it was given, or has
 * let go of, one with this slot's payload. window_release(): any thread. */
uint32_t window_held(const struct bulk_window *window);
bool window_may_send(const struct bulk_window *window);
void window_hold(struct bulk_slot *slot);
void window_release(struct bulk_slot *slot, window_unref_fn *unref);

/*
 * Takes an acknowledgement of this window's session; others are ignored. The number of frames that
 * are newly acknowledged; @ret_broken: a send one of whose frames arrives damaged however often it
 * is sent, or NULL.
 */
uint32_t window_acknowledge(struct bulk_window *window, const struct bulk_ack *ack, uint64_t now_ns,
                            window_unref_fn *unref, struct bulk_send **ret_broken);

/* The next frame to send again, or NULL. The caller sends it, and tells window_resent(). */
struct bulk_slot *window_due(struct bulk_window *window, uint64_t now_ns);
void window_resent(struct bulk_slot *slot, uint64_t now_ns);

/* The connection is a new one: what was not acknowledged on the old one was lost with it, for all
 * that can be known. */
void window_reconnected(struct bulk_window *window);

/* When window_due() may have something that it does not have now, or the peer be stuck that is not
 * yet; UINT64_MAX = never. */
uint64_t window_deadline_ns(const struct bulk_window *window, uint64_t now_ns);

/* Frames of cancelled sends become void: their memory is not needed any more. @is_cancelled is
 * asked of each. */
void window_void(struct bulk_window *window, bool (*is_cancelled)(const struct bulk_send *send),
                 window_unref_fn *unref);

/* Gives up what is under way and begins a new session. */
void window_restart(struct bulk_window *window, window_unref_fn *unref);

/* ---- the receiving end ---- */

struct bulk_inbound {
    uint64_t sender;     /* incarnation, 0 = none seen */
    uint64_t cumulative; /* received up to here */
    uint64_t received;   /* bit i: cumulative + 1 + i */
    uint64_t damaged;    /* sequence of the last damaged frame, 0 = none since the last ack */
    uint32_t session;
    uint32_t unacknowledged; /* frames since the last ack */
    uint64_t due_ns;         /* of the ack for those */
    uint64_t prompt_ns;      /* when the last frame came whose ack was due at once */
    /* The last damaged frame of a session of which none has come whole, if it is what it says: it
     * is asked for again, but no session begins with it. */
    uint64_t new_sender;
    uint32_t new_session;
    uint32_t new_damaged; /* its sequence, 0 = none since the last ack */
};

enum inbound_outcome {
    INBOUND_NEW = 0,
    INBOUND_DUPLICATE, /* acknowledge again, then drop */
    INBOUND_STALE,     /* of a session that is over: drop */
    INBOUND_BEYOND,    /* beyond the window: no honest sender does that */
};

/* What a frame is, before its payload is looked at. A newer session begins here. */
enum inbound_outcome inbound_classify(struct bulk_inbound *inbound,
                                      const struct bulk_header *header);

/* The frame is taken (or was looked at and is dropped for good). */
void inbound_take(struct bulk_inbound *inbound, uint64_t sequence);

/*
 * After inbound_take(): decides when the frame is acknowledged. That wakes five threads on two
 * nodes, so up to BULK_ACK_FRAMES frames share it if they say BULK_MORE and come within
 * BULK_ACK_SPAN_NS: on a slow link each has its own. Should none follow after all, it is due after
 * BULK_ACK_DELAY_NS.
 */
void inbound_defer(struct bulk_inbound *inbound, const struct bulk_header *header, uint64_t now_ns);

/* When what was taken must be acknowledged; UINT64_MAX = it is. */
uint64_t inbound_deadline_ns(const struct bulk_inbound *inbound);

/* Whether the frame was taken before. */
bool inbound_has(const struct bulk_inbound *inbound, const struct bulk_header *header);

/* Notes a frame whose checksum does not fit, as far as its header can be believed. Whether there is
 * something to say. */
bool inbound_damage(struct bulk_inbound *inbound, const struct bulk_header *header);

/* What there is to say; resets the count. Whether there is more, for another ack. */
bool inbound_acknowledge(struct bulk_inbound *inbound, struct bulk_ack *ret);

#endif
