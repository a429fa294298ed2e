/*
 * The short way of small collectives: the ranks of a job that lives on one node reduce among
 * themselves, in shared memory, without the daemon. The result has the same bits.
 *
 * Each collective takes one of two turns, by the parity of its number. A rank writes its values
 * into its slot of the turn and counts itself in; the last one to do so sums in rank order, writes
 * the result, and wakes who sleeps. Everybody else waits: a bounded spin, then a futex.
 *
 * The short way is for the good case only. Whenever something is not as it should be (ranks differ,
 * a sum overflows, somebody does not come soon, the memory makes no sense), the turn is closed to
 * the daemon's way, for all ranks alike: each of them asks the daemon for this collective instead,
 * which knows the deadlines and names who and what. Hence no failure has its words here.
 *
 * Why two turns suffice: a rank enters collective n + 2 only after it has returned from n + 1,
 * which takes, whichever way it went, that every rank has entered n + 1, and so has returned from
 * n. Nobody reads or writes anything of n then. Turn n % 2 is free, and is made new by the first to
 * come.
 *
 * Trust: every rank maps the segment for writing. A worker that lies in it can spoil the values of
 * its own job, as it could by handing in others, and can send ranks different ways; then the daemon
 * misses some of them, and its deadline ends the job. Nothing that is read there is an offset, a
 * size or a bound of a loop.
 */
#ifndef SEQSYNC_LIB_SHORT_H
#define SEQSYNC_LIB_SHORT_H

#include "client/lib/intranode/turn.h"
#include "proto/arena.h"

/* One rank's view. */
struct seqsync__short {
    uint8_t *data; /* the segment, borrowed; NULL = there is no short way */
    struct arena_short layout;
    uint32_t local;       /* our place among the ranks */
    uint32_t local_count; /* all ranks of the job */
    struct seqsync__patience patience;
};

struct seqsync__short_call {
    uint64_t number; /* of the collective, 1 .. 2^48 - 1; all ranks count alike */
    uint32_t dtype;
    uint32_t op;
    uint32_t bytes; /* a legal number for the type; 0 = a barrier, whatever type and operation */
};

enum seqsync__short_outcome {
    SEQSYNC__SHORT_DAEMON =
        SEQSYNC__TURN_DAEMON, /* all ranks must ask the daemon; the values are as they were */
};

/* For @data of arena_short_layout(local_count) bytes, zeroed when the first rank had it. */
void seqsync__short_init(struct seqsync__short *shortway, uint8_t *data, uint32_t local,
                         uint32_t local_count);

/* Reduces @values[call->bytes] in place: 0, or an outcome. One thread of a process at a time. */
int seqsync__short_reduce(const struct seqsync__short *shortway,
                          const struct seqsync__short_call *call, void *values);

/*
 * proto/allreduce.h in the default floating-point mode: slot r of @slots, @stride bytes apart, is
 * rank r's. False if a sum of i64 has no i64; *ret is written in any case.
 */
bool seqsync__short_compute(const uint8_t *slots, size_t stride, uint32_t rank_count,
                            const struct seqsync__short_call *call, uint8_t *ret);

#endif
