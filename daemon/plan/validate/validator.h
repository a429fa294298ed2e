/* Entry point of the plan validator. */
#ifndef SEQSYNC_PLAN_VALIDATE_VALIDATOR_H
#define SEQSYNC_PLAN_VALIDATE_VALIDATOR_H

#include "daemon/plan/model/plan.h"

/*
 * Checks invariants 1 and 6 with code that shares nothing with plan_new(): every token held once,
 * tiles cover exactly the pairs the mask shows and each once, needs are what the tiles read, moves
 * are the union of needs per node, sums cover every holder row once with the right terms: all of it
 * for the node that the plan is of. Moves between others are theirs to prove, and the same to all
 * by the digest. NULL if it holds, else a static sentence naming the violation. O(tiles + pairs of
 * chunks); allocates scratch: -ENOMEM is reported as "out of memory".
 */
const char *plan_validate(const struct plan *plan, const struct plan_input *input);

#endif
