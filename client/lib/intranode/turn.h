/*
 * A turn: ranks of one node meet in a word of shared memory, to do something among themselves that
 * the daemon would do as well. Each counts itself in; the last one does it and ends the turn, or
 * opens it for all who wait to do it together. Waiting is a bounded spin, then a futex.
 *
 * Whenever something is not as it should be, the turn is closed to the daemon's way, for all ranks
 * alike, whoever closes it. It has ended one way or the other then, for good.
 *
 * A word serves one turn after the other, by ascending numbers. Whoever uses it sees to it that
 * nobody enters a turn while another still looks at the one before.
 */
#ifndef SEQSYNC_LIB_TURN_H
#define SEQSYNC_LIB_TURN_H

#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>

/* Who has not come in that time is left to the daemon to wait for. */
#define SEQSYNC__PATIENCE_MS 50u

/* How to wait. */
struct seqsync__patience {
    uint32_t spins;  /* looks before the processor is offered to others */
    uint32_t yields; /* offers before we sleep */
    uint32_t ms;     /* then the turn is closed */
};

enum seqsync__turn_outcome {
    SEQSYNC__TURN_DAEMON = 1, /* all ranks must ask the daemon */
    SEQSYNC__TURN_OPEN = 2,   /* all are in, and what is to be done can be shared */
};

/* For @rank_count ranks on this machine. */
void seqsync__patience_init(struct seqsync__patience *patience, uint32_t rank_count);

/* Counts this rank in, for turn 1 .. 2^48 - 1. 0 if that makes no sense any more, else how many are
 * in; what they wrote before is visible. */
uint32_t seqsync__turn_enter(_Atomic uint64_t *state, uint64_t number, uint32_t rank_count);

/* Waits until the turn has ended, or if we can @help, is open; when patience ends, it ends by that.
 * 0, or an outcome. */
int seqsync__turn_wait(_Atomic uint64_t *state, uint64_t number,
                       const struct seqsync__patience *patience, bool help);

/* Opens the turn, unless it has ended, and wakes all. */
void seqsync__turn_open(_Atomic uint64_t *state, uint64_t number);

/* Ends the turn, @done or closed, unless it has ended, and wakes all. 0, or an outcome: how it
 * ended. */
int seqsync__turn_end(_Atomic uint64_t *state, uint64_t number, bool done);

#endif
