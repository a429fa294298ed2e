/*
 * Whether ranks have memory for their part of a plan. What a rank takes is more than what it holds:
 * keys that it reads from others depend on where these lie, so that this is found out by planning
 * again with other limits.
 */
#ifndef SEQSYNC_CTL_PLAN_MEMORY_H
#define SEQSYNC_CTL_PLAN_MEMORY_H

#include "client/ctl/common/error.h"
#include "client/ctl/plan/plan_known.h"
#include "daemon/plan/cost/cost.h"

/* Plans with other limits, one after the other, that take less and less memory. */
#define PLAN_MEMORY_ROUNDS 12

/* True if each rank has at least what it takes of memory. */
bool plan_memory_fits(const struct plan_known *known, const struct cost_rank *ranks,
                      uint32_t rank_count);

/* Of the rank that takes the most. */
int64_t plan_memory_most(const struct cost_rank *ranks, uint32_t rank_count);

/*
 * Sets @tokens[rank_count], which ranks may hold in the plan of @round, after one in which they
 * held and took what @ranks says. Limits follow what ranks have in relation to each other: with
 * more memory for all there are the same plans, and one that did still does. In the last round all
 * may hold as much.
 */
void plan_memory_limit(const struct plan_known *known, const struct cost_rank *ranks,
                       uint32_t rank_count, uint32_t round, int64_t *tokens);

/* Fills @error; @enough: bytes that would do, if every rank had them. */
int plan_memory_refuse(int64_t enough, uint32_t rank_count, struct error *error);

#endif
