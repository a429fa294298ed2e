/*
 * Whether queries travel to the keys of other nodes (loan.h), where the batch leaves that to the
 * planner: if a step is clearly shorter then, since ranks wait for fewer keys, or share the work
 * more evenly.
 */
#ifndef SEQSYNC_PLAN_TRAVEL_H
#define SEQSYNC_PLAN_TRAVEL_H

#include "daemon/plan/model/plan.h"

/*
 * @plan, made of @input, has no loans; the input says what a row of queries and of keys takes, and
 * @model how long the layers take. Puts the same plan with loans, or one of contiguous runs with
 * loans if the planner may choose, in the place of *@plan, which it frees, if that is better: 1;
 * else 0. -ENOMEM.
 */
int travel_try(struct plan **plan, const struct plan_input *input, const struct plan_model *model);

#endif
