/*
 * What was said to a peer and is not acknowledged yet: it is kept, so that it can be said again on
 * another connection. No socket and no clock.
 *
 * Messages are numbered from 1 without gap. Memory is taken as they come, so that a peer who is
 * told nothing costs nothing.
 */
#ifndef SEQSYNC_IO_PEER_WINDOW_H
#define SEQSYNC_IO_PEER_WINDOW_H

#include <stddef.h>
#include <stdint.h>
#include <zmq.h>

enum peer_window_outcome {
    PEER_WINDOW_FULL = 1, /* @max messages are kept, or @bytes_max would be: nothing was added */
    PEER_WINDOW_GONE,     /* it was acknowledged before, and is not kept any longer */
    PEER_WINDOW_AHEAD,    /* it was never said */
};

/* All zero but for the bounds is an empty one. */
struct peer_window {
    uint32_t max;
    size_t bytes_max;
    zmq_msg_t *kept; /* ring of @room; NULL until the first message */
    uint32_t room;
    uint32_t head;
    uint32_t count;
    size_t bytes;
    uint64_t sequence; /* of the last message, 0 = none yet */
};

/* Copies the message and gives it the next number. 0, PEER_WINDOW_FULL or -ENOMEM. */
int peer_window_add(struct peer_window *window, const void *bytes, size_t length);

/* The peer has all up to @sequence. 0, or an outcome that changes nothing. */
int peer_window_heard(struct peer_window *window, uint64_t sequence);

/* The kept message @i, from 0 = the oldest. The window's own; not to be changed. */
zmq_msg_t *peer_window_at(struct peer_window *window, uint32_t i);

/* Forgets all that is kept, and numbers from 1 again. */
void peer_window_clear(struct peer_window *window);

/* Clears, and gives the memory back. */
void peer_window_deinit(struct peer_window *window);

#endif
