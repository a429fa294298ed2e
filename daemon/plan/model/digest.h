/* The fingerprint by which nodes attest that they made the same plan. */
#ifndef SEQSYNC_PLAN_DIGEST_H
#define SEQSYNC_PLAN_DIGEST_H

#include "daemon/plan/model/plan.h"

/* XXH3-64 over what every node has of @plan: the batch, who holds what, areas, moves. Tiles,
 * sources, needs and sums follow from these, and are validated by whom they are of. Any thread. */
uint64_t plan_digest(const struct plan *plan);

#endif
