/*
 * What the usual ways to spread a batch would cost, beside the plan that was made: their traffic by
 * formula, over the links that there are between the nodes. Traffic is of one layer, forward; the
 * backward pass has as much. With h = heads x head_dim, g = heads_kv / heads, S tokens, P ranks and
 * N nodes, a rank takes from others
 *
 *   data parallelism   every sequence on one rank, the longest first to who has least work; nothing
 *   ring               every sequence over all ranks; all K/V go around: 2 g h S (P-1)/P
 *   ulysses            every rank has all tokens for some heads; Q, K, V and O change places:
 *                      (2 + 2g) h S/P (P-1)/P, and more if ranks share K/V heads. This is what
 *                      layers do that go by heads, with all that it costs: heads.h. If P does not
 *                      divide H, heads are dealt by count, which leaves ranks idle: a price only
 *   hybrid             by heads then: equal shares, fractions included. A node has H/N heads, or
 *                      so, and its ranks share their queries
 *   groups of four     ranks in groups of four, every sequence to the group with least work, in it
 *                      a ring. No formula: the plan that there would be is made and priced
 *
 * For a model that alternates spatial and temporal layers (temporal.h) the plan is named
 *
 *   space/time         the hidden state changes places once a switch, not once a layer, and K/V
 *                      move only where the plan cuts frames. The others are priced as if K/V or
 *                      heads of each layer travelled. Beside it is
 *   full mask by keys  as the ring, if each layer attended to whole sequences
 *
 * Between nodes K/V travel once to each node, as the plan has it, and not once to each rank.
 * Traffic is hidden behind computing, but for what goes by heads, which ranks wait for.
 */
#ifndef SEQSYNC_PLAN_STRATEGY_H
#define SEQSYNC_PLAN_STRATEGY_H

#include "daemon/plan/cost/cost.h"

enum strategy_kind {
    STRATEGY_PLANNED,
    STRATEGY_DATA_PARALLEL,
    STRATEGY_RING,
    STRATEGY_ULYSSES,
    STRATEGY_HYBRID,
    STRATEGY_GROUPS_OF_4,
    STRATEGY_FULL_MASK,
    STRATEGIES_N,
};

struct strategy {
    const char *name; /* NULL: it is not for this model or batch, and has no figures */
    const char *pin; /* what asks for it: a batch's placement or mask, or an exchange's split; NULL:
                        it has a price only */
    double imbalance;
    double bytes_per_rank; /* that a rank takes from others, the mean */
    double bytes_per_node; /* that the busiest node takes from others */
    double step_seconds;
};

/* Names of placements, as a user asks for them; NULL: one that needs measured speeds. */
extern const char *const strategy_places[SEQSYNC_PLACE_LAST + 1];

/* What @plan does: "data parallelism" where it could have cut sequences and did not, else how they
 * lie. Static. */
const char *strategy_name(const struct plan *plan);

/* @cost and @ranks: of @plan. Fills @ret[STRATEGIES_N], first with the plan, named for what it
 * does. 0, -ENOMEM. */
int strategies_of(const struct plan_input *input, const struct plan *plan, const struct cost *cost,
                  const struct cost_rank *ranks, struct strategy *ret);

#endif
