/*
 * Chooses how many ranks compute each call of a model, when every rank has a call of its own.
 *
 * A call runs on a block that contains its owner: an aligned run of 2^k ranks, cut off at the last
 * rank. Two blocks are nested or disjoint. So if larger blocks run first, no rank waits, and its
 * time is the sum of the calls that it takes part in.
 */
#ifndef SEQSYNC_PLAN_CALLS_H
#define SEQSYNC_PLAN_CALLS_H

#include <seqsync/types.h>

/* No call is split unless the step takes at most this share of its time without splitting. */
#define CALLS_STEP_SHARE 0.95
/* A step may take so many times the least time, if that leaves short calls whole. */
#define CALLS_SLACK 1.01
/* Shards are never quite even, and smaller matrix products are less efficient. */
#define CALLS_SPLIT_FACTOR 1.05

struct calls_input {
    const struct seqsync_call_cost *costs; /* [rank_count] */
    const uint32_t *rank_nodes;            /* [rank_count], each below SEQSYNC_NODES_MAX */
    uint32_t rank_count;                   /* 1 .. SEQSYNC_RANKS_MAX */
    struct seqsync_call_rates rates;       /* each at least 1 */
};

/* The cost model, which turns.h shares. */

/* The number of nodes that have the ranks from @first to below @end. */
uint32_t calls_nodes(const struct calls_input *input, uint32_t first, uint32_t end);
/* Of the bytes of @cost, among so many @ranks on so many @nodes. */
double calls_traffic_seconds(const struct calls_input *input, const struct seqsync_call_cost *cost,
                             uint32_t ranks, uint32_t nodes);
double calls_whole_seconds(const struct calls_input *input, uint32_t owner);
double calls_split_seconds(const struct calls_input *input, uint32_t owner, uint32_t ranks,
                           uint32_t nodes);

/*
 * Fills @ret, [rank_count]. Of all plans in which each block takes the longest calls that are left
 * in it, this has the shortest step, up to CALLS_SLACK. A call that does not hold the step up stays
 * with its owner. Takes O(n log n) time. Returns 0 or -ENOMEM.
 */
int calls_plan(const struct calls_input *input, struct seqsync_call_group *ret);

#endif
