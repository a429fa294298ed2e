/*
 * What ranks and nodes read of others, from who holds what and what the mask shows, without a tile:
 * the keys that a rank's or a node's queries see and that it does not hold. So every node knows
 * what moves between all of them and how much each rank computes, and makes tiles for its own only.
 */
#ifndef SEQSYNC_PLAN_SEEN_H
#define SEQSYNC_PLAN_SEEN_H

#include "daemon/plan/placement/placement.h"

/* Rows of one holder that a node elsewhere needs; those of one piece. */
struct seen_run {
    int64_t holder_row;
    int64_t count;
    uint32_t holder;
    uint32_t node;
};

/* By holder, then node, then row. */
struct seen {
    struct seen_run *runs;
    uint32_t run_count;
};

/*
 * Fills area and return_rows of all parts of @space, and @ret, which is empty where the context is
 * replicated. @tokens and @keys are where queries and keys lie. The caller calls seen_deinit(@ret)
 * in any case. 0, -ENOMEM.
 */
int seen_init(struct seen *ret, struct plan *plan, uint32_t space, const struct placement *tokens,
              const struct placement *keys);
void seen_deinit(struct seen *seen);

/* Puts @run behind the others, in memory for *@capacity of them, both 0 at first. -ENOMEM. */
int seen_add(struct seen *seen, uint32_t *capacity, const struct seen_run *run);

#endif
