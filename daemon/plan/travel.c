#include "daemon/plan/travel.h"

#include "daemon/base/err.h"
#include "daemon/base/vec.h"
#include "daemon/plan/cost/cost.h"
#include "daemon/plan/planner.h"

/* Of the whole step: other layers may even out what these leave uneven, and wait for keys of their
 * own. -ENOMEM. */
static int price_of(const struct plan *plan, const struct plan_input *input,
                    const struct plan_model *model, struct cost *ret)
{
    struct cost_rank *ranks = vec_new(plan->rank_count, sizeof(*ranks));
    struct plan_input with = *input;

    with.model = model;
    const int r = ranks ? cost_plan(plan, &with, ranks, ret) : err_origin(-ENOMEM);
    free(ranks);
    return r;
}

static bool has_memory(const struct plan *plan, const struct plan_input *input)
{
    const struct plan_part *parts = plan->spaces[SEQSYNC_SPACE_TOKENS].parts;

    for (uint32_t r = 0; input->rank_tokens && r < plan->rank_count; r++) {
        if (parts[r].rows > input->rank_tokens[r]) {
            return false;
        }
    }
    return true;
}

/* Puts @other in the place of *@best, which it frees, if that is clearly faster than @seconds, and
 * of what was put there before: at all. Else frees @other. -ENOMEM. */
static int take_faster(struct plan **best, double *seconds, struct plan *other,
                       const struct plan_input *input, const struct plan_model *model)
{
    struct cost cost;
    const int r = price_of(other, input, model, &cost);
    const bool is_faster = r == 0 && cost.step_seconds < *seconds;

    plan_free(is_faster ? *best : other);
    *best = is_faster ? other : *best;
    *seconds = is_faster ? cost.step_seconds : *seconds;
    return r < 0 ? r : is_faster;
}

int travel_try(struct plan **plan, const struct plan_input *input, const struct plan_model *model)
{
    struct plan *other;
    struct cost cost;

    if (input->query_bytes == 0) {
        return 0;
    }
    int r = price_of(*plan, input, model, &cost);
    if (r < 0 || !cost_is_less(cost.lower_bound_seconds, cost.step_seconds)) {
        return r; /* keys come while ranks compute, all as long */
    }
    double seconds = COST_CLEARLY * cost.step_seconds;
    r = plan_lend(*plan, input, &other);
    int is_faster = r < 0 ? r : take_faster(plan, &seconds, other, input, model);
    if (is_faster < 0 || !plan_may_choose(input->batch)) {
        return err_trace(is_faster);
    }
    /* The ends of documents that are cut between nodes have short ways to their keys then. A search
     * that knows nothing of queries that travel does not find that. */
    r = plan_new_placed(*plan, input, SEQSYNC_PLACE_CONTIGUOUS, &other);
    if (r == 0 && !has_memory(other, input)) {
        plan_free(other);
        return is_faster;
    }
    r = r < 0 ? r : take_faster(plan, &seconds, other, input, model);
    return r < 0 ? err_trace(r) : is_faster || r;
}
