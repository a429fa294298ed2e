/* Between the files of the verb `plan`: what one call works with. */
#ifndef SEQSYNC_CTL_PLAN_WORK_H
#define SEQSYNC_CTL_PLAN_WORK_H

#include "client/ctl/common/ctl.h"
#include "client/ctl/common/error.h"
#include "client/ctl/plan/plan_known.h"
#include "daemon/plan/cost/cost.h"
#include "daemon/plan/strategy.h"

/* A plan, and what it takes. */
struct plan_made {
    struct plan *plan;
    struct cost cost;
    struct cost_rank ranks[SEQSYNC_RANKS_MAX];
    double microseconds;
    bool is_by_heads; /* layers with the sequences' own masks */
    bool is_apart;
};

/* Everything of one call. */
struct plan_work {
    struct plan_batch batch;
    struct plan_known known;
    uint32_t split;                    /* enum seqsync_split */
    int64_t tokens[SEQSYNC_RANKS_MAX]; /* that each rank may hold, if memory is short */
    int64_t enough;                    /* bytes, if every rank had them */
    struct plan_made made;
    uint32_t rank_nodes[SEQSYNC_RANKS_MAX];
    struct seqsync_batch described;
    struct plan_input input;
    struct strategy strategies[STRATEGIES_N];
};
/* Of a legal input: fills work->made and work->strategies. */
int plan_make(struct plan_work *work, struct error *error);

/* What the plan does, of its strategies. */
static inline uint32_t plan_chosen(const struct plan_work *work)
{
    const uint32_t by_heads =
        work->strategies[STRATEGY_HYBRID].name ? STRATEGY_HYBRID : STRATEGY_ULYSSES;

    return work->made.is_by_heads ? by_heads : STRATEGY_PLANNED;
}

/* Tells what was made, as ctl's format wants it. */
int plan_answer(const struct plan_work *work, const struct ctl *ctl, struct error *error);

#endif
