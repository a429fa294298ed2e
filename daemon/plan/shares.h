/* Divides the tokens of a call among GPUs of unequal memory or speed. */
#ifndef SEQSYNC_PLAN_SHARES_H
#define SEQSYNC_PLAN_SHARES_H

#include <seqsync/types.h>

/* The shares add up to so many for each rank. Coarse ones stay the same from call to call. */
#define SHARES_PER_RANK 16
/* Equal shares are kept unless others are better by this factor. */
#define SHARES_GAIN 1.1

/*
 * Fills @ret[count] with shares of at least 1. Each fits its rank's free memory, if the call needs
 * @whole_bytes on one rank. Among such shares, it takes those with which the slowest rank is done
 * first. If none fit, or if @whole_bytes is 0 for unknown, all memories get equally full.
 */
void shares_plan(const struct seqsync_device *devices, uint32_t count, uint64_t whole_bytes,
                 uint32_t *ret);

#endif
