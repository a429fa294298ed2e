/* Entry points of the planner. The data structures are in model/plan.h. */
#ifndef SEQSYNC_PLAN_PLANNER_H
#define SEQSYNC_PLAN_PLANNER_H

#include "daemon/plan/model/plan.h"

/* Lets queries travel as far as @layers are concerned: adds their share to the input's bytes. All
 * layers of the space must be there in the end, or queries stay. */
void plan_allow_loans(struct plan_input *input, const struct plan_layers *layers);
void plan_forbid_loans(struct plan_input *input);

/*
 * NULL if @input is legal, else a static sentence naming the field and the limit. Any thread.
 */
const char *plan_input_check(const struct plan_input *input);

/* Likewise, but a batch with too many tiles is described in @text[size], with its numbers. */
const char *plan_input_explain(const struct plan_input *input, char *text, size_t size);

/*
 * Makes the plan of a legal input; asserts legality. @batch_digest is batch_digest() of
 * proto/batch.h and is only carried along. The caller frees it. -ENOMEM. Any thread; no global
 * state.
 */
int plan_new(const struct plan_input *input, uint64_t batch_digest, struct plan **ret);

/* Likewise, with the tokens cut as @cut has them. */
struct placement;
int plan_new_cut(const struct plan_input *input, uint64_t batch_digest, const struct placement *cut,
                 struct plan **ret);

/* Placements that may be asked for besides the search, and are tried where memory is short. */
#define PLAN_PLACEMENTS_N 4
extern const uint32_t plan_placements[PLAN_PLACEMENTS_N];

/* Likewise, of the batch of @plan, in which the planner takes @placement by its own choice. */
int plan_new_placed(const struct plan *plan, const struct plan_input *input, uint32_t placement,
                    struct plan **ret);

/* What such a plan is priced by: who holds and computes how much, and what moves. It has no tiles,
 * sources, needs, sums and digest, and no queries travel. Likewise. */
int plan_draft(const struct plan_input *input, const struct placement *cut, struct plan **ret);

/*
 * The same plan with the tiles, sources, needs and sums of all nodes, from where @plan places the
 * tokens: nothing is searched. The caller frees it. -ENOMEM.
 */
int plan_widen(const struct plan *plan, struct plan **ret);

/* The same plan, with queries that travel as @input says: nothing is searched. Likewise. */
int plan_lend(const struct plan *plan, const struct plan_input *input, struct plan **ret);

/* One holder more, who calls plan_free(), too; returns @plan. Holders are of one thread at a time.
 */
struct plan *plan_ref(struct plan *plan);

/* One holder less; the last one frees it. Accepts NULL; returns NULL. */
struct plan *plan_free(struct plan *plan);

#endif
