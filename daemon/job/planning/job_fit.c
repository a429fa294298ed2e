/* Of the ways to do a step for which all nodes have memory, the fastest. */
#include "daemon/job/planning/planning.h"
#include "daemon/plan/cost/cost.h"
#include "daemon/plan/planner.h"

#include <math.h>

#define FIT_ROUNDS 4 /* rows that are read from others do not shrink as those that are held do */

static bool moor_split(struct plan_order *order, enum order_split split)
{
    lanes_progress();
    plan_order_split(order, split);
    return plan_order_moor(order);
}

bool plan_order_settle(struct plan_order *order)
{
    enum order_split best = ORDER_SPLIT_BY_PRICE;
    double least = INFINITY;

    order->is_squeezed = false;
    order->fits = moor_split(order, ORDER_SPLIT_BY_PRICE);
    if (order->fits && order->berth_count == 0) {
        return true;
    }
    order->is_squeezed = true;
    for (enum order_split split = 0; split < ORDER_SPLITS_N; split++) {
        const double seconds = moor_split(order, split) ? plan_order_seconds(order) : INFINITY;
        if (seconds < least) {
            best = split;
            least = seconds;
        }
    }
    (void)moor_split(order, best);
    order->fits = least < INFINITY;
    return order->fits;
}

static void put_back(struct plan_order *order, struct plan *kept)
{
    if (order->plan != kept) {
        plan_free(order->plan);
    }
    order->plan = kept;
}

/* In the place of the order's plan, which is not freed if it is @kept; that one is back if there is
 * no memory. @rank_tokens: limits, or NULL. */
static int make_another(struct plan_order *order, struct plan *kept, const int64_t *rank_tokens)
{
    put_back(order, kept);
    order->input.rank_tokens = rank_tokens;
    order->plan = NULL;
    const int r = plan_order_make(order);
    if (r < 0) {
        plan_free(order->plan);
        order->plan = kept;
    }
    return r;
}

/* Makes others for as long as they are too large for some nodes and not for all. */
static int limit_tokens(struct plan_order *order, struct plan *kept)
{
    int r = 0;

    for (uint32_t i = 0; i < FIT_ROUNDS && r == 0; i++) {
        plan_order_split(order, ORDER_SPLIT_BY_PRICE);
        if (plan_order_exceeds(order) <= 0) {
            break;
        }
        r = make_another(order, kept, order->rank_tokens);
    }
    return r;
}

/* What might be asked for, unless it cannot be had of the batch; then @kept is the order's plan. */
static int make_placed(struct plan_order *order, struct plan *kept, uint32_t placement)
{
    struct seqsync_batch batch = order->batch;
    struct plan_input input = order->input;

    put_back(order, kept);
    order->input.rank_tokens = input.rank_tokens = NULL;
    batch.placement = placement;
    input.batch = &batch;
    return plan_input_check(&input) == NULL
               ? plan_new_placed(kept, &order->input, placement, &order->plan)
               : 0;
}

/* Until one fits; in the last, all get as much as they have memory for. */
static int make_others(struct plan_order *order, struct plan *kept)
{
    int r = 0;

    for (uint32_t i = 0; i < PLAN_PLACEMENTS_N; i++) {
        r = make_placed(order, kept, plan_placements[i]);
        if (r < 0 || plan_order_settle(order)) {
            return r;
        }
    }
    put_back(order, kept);
    if (plan_order_share_memory(order)) {
        r = make_another(order, kept, order->rank_tokens);
        (void)(r == 0 && plan_order_settle(order));
    }
    return r;
}

/* Limits may be met by placing much where there is room, which takes longer than keys that come bit
 * by bit. */
int plan_order_fit(struct plan_order *order)
{
    struct plan *first = order->plan;
    const bool fits = plan_order_settle(order);

    if ((fits && !order->is_squeezed) || !plan_may_choose(&order->batch)) {
        return 0;
    }
    const double seconds = plan_order_seconds(order);
    int r = limit_tokens(order, first);
    const bool other_fits = r == 0 && plan_order_settle(order);
    if (r == 0 && !fits && !other_fits) {
        r = make_others(order, first);
    }
    if (order->plan == first) {
        if (r == 0) {
            (void)plan_order_settle(order); /* what goes by heads or in berths was another's */
        }
        return r;
    }
    if (fits && (!other_fits || cost_is_less(seconds, plan_order_seconds(order)))) {
        put_back(order, first);
        order->input.rank_tokens = NULL;
        (void)plan_order_settle(order);
        return r;
    }
    plan_free(first);
    return r;
}
