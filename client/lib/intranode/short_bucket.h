/*
 * The short way of small buckets: the ranks of a job that lives on one node sum them in shared
 * memory, without the daemon. The result has the same bits.
 *
 * A rank notes its contribution and counts itself in. When all have, they are summed where they
 * lie, in the ranks' own gradient arenas, into the segment that all ranks share: by the last one,
 * which takes it some microseconds, or if there is more to do, by all who wait for it, a part each
 * (see turn.h). The daemon hears nothing of it: by the commit either all have contributed, or it
 * was asked.
 *
 * As in short.h, this is for the good case only. When a rank waits for too long, a mean is not
 * finite or a count overflows, the bucket's turn is closed, and whoever finds it so tells the
 * daemon, which then takes the contributions of all ranks that have noted one: those need not come
 * by for it. From there on it is as if they had told the daemon at once.
 *
 * Why one turn suffices: who contributes in the next step has seen this one committed, and so have
 * all others, who then no longer read the result; gradient.h says so.
 *
 * Trust: that of short.h.
 */
#ifndef SEQSYNC_LIB_SHORT_BUCKET_H
#define SEQSYNC_LIB_SHORT_BUCKET_H

#include "client/lib/intranode/turn.h"
#include "proto/arena.h"

/* One bucket, as a rank sees it. */
struct seqsync__short_bucket {
    uint8_t *data; /* the segment, borrowed */
    const struct arena_sum *at;
    const float *contributions[SEQSYNC_LOCAL_RANKS_MAX]; /* by place, ascending rank */
    size_t elements;
    uint32_t local; /* our place */
    uint32_t local_count;
};

/* Notes a contribution of @count >= 0: 0, or SEQSYNC__TURN_DAEMON. */
int seqsync__short_bucket_add(const struct seqsync__short_bucket *bucket, uint64_t step,
                              int64_t count);

/* Notes it, and closes the turn: SEQSYNC__TURN_DAEMON. */
int seqsync__short_bucket_refuse(const struct seqsync__short_bucket *bucket, uint64_t step,
                                 int64_t count);

/* Waits for the result, and helps to make it: 0, or SEQSYNC__TURN_DAEMON. */
int seqsync__short_bucket_wait(const struct seqsync__short_bucket *bucket, uint64_t step,
                               const struct seqsync__patience *patience);

/* Leaves the bucket to the daemon unless the result is there: 0 if it is, or SEQSYNC__TURN_DAEMON.
 */
int seqsync__short_bucket_close(const struct seqsync__short_bucket *bucket, uint64_t step);

#endif
