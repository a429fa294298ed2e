/* Whole sequences over groups of ranks, as data parallelism does it: the costliest first, each to
 * the group that is done with it first. */
#ifndef SEQSYNC_PLAN_DEAL_H
#define SEQSYNC_PLAN_DEAL_H

#include "daemon/plan/model/plan.h"

/*
 * Groups are of @size consecutive ranks, >= 1, and as fast as their first; ranks that fill none are
 * left out. Fills @ret_groups[sequence_count], which may be NULL, and gives the largest work by
 * speed over the mean. 0, -ENOMEM.
 */
int deal_whole(const struct plan_input *input, uint32_t size, uint32_t *ret_groups,
               double *ret_imbalance);

/* Shares of @total tokens as large as those of @weights[count], which are not negative, and not all
 * 0. None is smaller than that, so that together they are enough for all tokens. */
void deal_tokens(int64_t total, const double *weights, uint32_t count, int64_t *ret);

#endif
