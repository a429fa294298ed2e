/*
 * Chooses the calls that get a turn, when every rank has a call of its own and memory is short.
 *
 * The ranks of a group compute the calls with a turn one after another, the longest first. Then
 * they run all others at once, each on its owner. All groups get the same number of turns, and so
 * make the same number of passes, as sharded weights need.
 */
#ifndef SEQSYNC_PLAN_TURNS_H
#define SEQSYNC_PLAN_TURNS_H

#include "daemon/plan/calls.h"

struct turns_input {
    struct calls_input calls;
    uint32_t group_size;       /* divides calls.rank_count */
    const uint8_t *fits_whole; /* [rank_count]; a call with 0 always gets a turn */
    uint64_t weight_bytes;     /* that all ranks exchange in each pass, while they compute */
    uint32_t least_size;       /* of smaller groups that may be chosen; 0 = none */
};

/*
 * Fills @ret, [rank_count], with the fewest turns whose step is the shortest, up to CALLS_SLACK. If
 * all calls fit whole, turns must bring the step down to CALLS_STEP_SHARE. Returns 0 or -ENOMEM.
 *
 * The smaller sizes are the powers of two that divide group_size. Each needs more memory than the
 * larger ones, so it must bring their step down to CALLS_STEP_SHARE too.
 */
int turns_plan(const struct turns_input *input, struct seqsync_call_group *ret);

#endif
