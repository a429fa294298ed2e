#include "client/ctl/plan/plan_memory.h"
#include "client/ctl/plan/plan_work.h"
#include "daemon/plan/cost/heads.h"
#include "daemon/plan/planner.h"
#include "daemon/plan/travel.h"
#include "daemon/plan/validate/validator.h"

#include <seqsync/exchange.h>
#include <time.h>

/* How layers go whose split is not asked for. */
enum way {
    WAY_CHEAPEST,
    WAY_KEYS,
    WAY_HEADS,
    WAY_QUERIES, /* that travel, whatever it takes */
    WAYS_N,
};

static double now_microseconds(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return 1e6 * (double)now.tv_sec + 1e-3 * (double)now.tv_nsec;
}

/* As a daemon does it: first by heads, if that pays, and else with queries that travel. */
static int make_plan(struct plan_work *work, enum way way)
{
    const bool is_lending = work->split == SEQSYNC_SPLIT_QUERIES || way == WAY_QUERIES;
    struct plan_input input = work->input;

    input.query_bytes = is_lending ? input.query_bytes : 0;
    int r = plan_new(&input, 0, &work->made.plan);
    if (r < 0 || is_lending || work->split == SEQSYNC_SPLIT_KEYS ||
        !heads_have_layers(&work->input)) {
        return r;
    }
    const struct heads_price price = heads_price(work->made.plan, &work->input, work->input.model);
    const bool wants_heads = work->split == SEQSYNC_SPLIT_HEADS || way == WAY_HEADS ||
                             (way == WAY_CHEAPEST && heads_pay(&price));
    work->made.is_by_heads = wants_heads && heads_can(work->made.plan);
    if (work->made.is_by_heads || way == WAY_KEYS) {
        return 0;
    }
    r = travel_try(&work->made.plan, &work->input, work->input.model);
    return r < 0 ? r : 0;
}

static int fail_memory(struct error *error)
{
    return error_set(error, EX_OSERR, "NO_MEMORY", "out of memory for the plan");
}

static int price_plan(struct plan_work *work)
{
    struct plan_made *made = &work->made;
    const int r = cost_plan(made->plan, &work->input, made->ranks, &made->cost);

    if (r == 0 && made->is_by_heads) {
        heads_cost(made->plan, &work->input, made->ranks, &made->cost);
    }
    return r;
}

/* A plan that spares keys has much on few nodes, which is bad for layers by heads: all tokens
 * change hands there, the least if all ranks have as many. */
static int try_even_heads(struct plan_work *work, enum way way)
{
    const bool may = (work->split == SEQSYNC_SPLIT_AUTO && way == WAY_CHEAPEST) ||
                     work->split == SEQSYNC_SPLIT_HEADS;
    const struct plan_made first = work->made;

    if (!may || !heads_have_layers(&work->input) || !heads_can(first.plan) ||
        !plan_may_choose(work->input.batch) || work->input.rank_tokens ||
        !cost_is_less(first.cost.lower_bound_seconds, first.cost.step_seconds)) {
        return 0;
    }
    int r = plan_new_placed(first.plan, &work->input, SEQSYNC_PLACE_CONTIGUOUS, &work->made.plan);
    if (r < 0) {
        return r;
    }
    work->made.is_by_heads = true;
    r = price_plan(work);
    const bool is_faster =
        r == 0 && cost_is_less(work->made.cost.step_seconds, first.cost.step_seconds);
    plan_free(is_faster ? first.plan : work->made.plan);
    work->made = is_faster ? work->made : first;
    return r;
}

static int make_one(struct plan_work *work, enum way way, struct error *error)
{
    const double start = now_microseconds();

    work->made.plan = plan_free(work->made.plan);
    work->made.is_by_heads = false;
    work->made.is_apart = false;
    int r = make_plan(work, way);
    r = r == 0 ? price_plan(work) : r;
    r = r == 0 ? try_even_heads(work, way) : r;
    work->made.microseconds = now_microseconds() - start;
    const char *why = r == 0 ? plan_validate(work->made.plan, &work->input) : NULL;
    if (why) {
        return error_set(error, EX_SOFTWARE, "PLAN", "the plan is not exact: %s", why);
    }
    return r < 0 ? fail_memory(error) : EX_OK;
}

/* What else there is, beside the plan as it would be by keys. */
static int compare(struct plan_work *work)
{
    struct cost_rank ranks[SEQSYNC_RANKS_MAX];
    struct cost cost;

    if (!work->made.is_by_heads) {
        return strategies_of(&work->input, work->made.plan, &work->made.cost, work->made.ranks,
                             work->strategies);
    }
    int r = cost_plan(work->made.plan, &work->input, ranks, &cost);
    r = r < 0 ? r : strategies_of(&work->input, work->made.plan, &cost, ranks, work->strategies);
    /* That was the price of one kind of layer. */
    struct strategy *chosen = &work->strategies[plan_chosen(work)];
    chosen->step_seconds = work->made.cost.step_seconds;
    chosen->imbalance = work->made.cost.imbalance;
    return r;
}

/* Whether a plan is to be taken in the place of @best: ranks wait less for each other if all keys
 * are there at once. */
static bool is_better(const struct plan_made *made, const struct plan_made *best)
{
    return !best->plan || cost_is_less(made->cost.step_seconds, best->cost.step_seconds) ||
           (best->is_apart && !made->is_apart &&
            !cost_is_less(best->cost.step_seconds, made->cost.step_seconds));
}

/* Keeps the plan that was just made, if it fits and nothing better did before. */
static bool consider(struct plan_work *work, struct plan_made *best)
{
    const uint32_t ranks = work->input.rank_count;
    const bool fits = plan_memory_fits(&work->known, work->made.ranks, ranks);

    if (fits && is_better(&work->made, best)) {
        plan_free(best->plan);
        *best = work->made;
        work->made.plan = NULL;
    }
    return fits;
}

/* Makes a plan whose keys are there all at once, or else come one rank after the other; and says
 * what ranks may hold in that of @next_round, 0: there is none. True in *@ret_fits: all at once. */
static int attempt(struct plan_work *work, enum way way, uint32_t next_round,
                   struct plan_made *best, bool *ret_fits, struct error *error)
{
    const uint32_t ranks = work->input.rank_count;
    const int status = make_one(work, way, error);

    if (status != EX_OK) {
        return status;
    }
    if (next_round > 0) {
        plan_memory_limit(&work->known, work->made.ranks, ranks, next_round, work->tokens);
    }
    *ret_fits = consider(work, best);
    if (!*ret_fits && !work->made.is_by_heads) {
        work->made.is_apart = true;
        if (cost_apart(work->made.plan, &work->input, work->made.ranks, &work->made.cost) < 0) {
            return fail_memory(error);
        }
        (void)consider(work, best);
    }
    return EX_OK;
}

/* After a plan that does not follow what each rank has: what it takes would do, if all had it. */
static void note_enough(struct plan_work *work)
{
    const int64_t most = plan_memory_most(work->made.ranks, work->input.rank_count);

    work->enough = most < work->enough ? most : work->enough;
}

/* Not every placement can be had of every batch. */
static int attempt_ways(struct plan_work *work, struct plan_made *best, struct error *error)
{
    const enum way last = work->split == SEQSYNC_SPLIT_AUTO ? WAYS_N - 1 : WAY_KEYS;
    int status = EX_OK;
    bool fits;

    for (enum way way = WAY_KEYS;
         status == EX_OK && way <= last && plan_input_check(&work->input) == NULL; way++) {
        status = attempt(work, way, 0, best, &fits, error);
        note_enough(work);
    }
    return status;
}

/* Whatever may be asked for. */
static int attempt_placements(struct plan_work *work, struct plan_made *best, struct error *error)
{
    const uint32_t asked = work->described.placement;
    const uint32_t count = plan_may_choose(&work->described) ? PLAN_PLACEMENTS_N : 0;
    int status = attempt_ways(work, best, error);

    for (uint32_t i = 0; status == EX_OK && i < count; i++) {
        work->described.placement = plan_placements[i];
        status = attempt_ways(work, best, error);
    }
    work->described.placement = asked;
    return status;
}

/* Plans in which ranks hold less and less, until all keys fit at once. */
static int attempt_limits(struct plan_work *work, enum way way, struct plan_made *best,
                          struct error *error)
{
    int status = EX_OK;
    bool fits = false;

    for (uint32_t round = 0; status == EX_OK && !fits && round < PLAN_MEMORY_ROUNDS; round++) {
        work->input.rank_tokens = round > 0 ? work->tokens : NULL;
        status = attempt(work, way, (round + 1) % PLAN_MEMORY_ROUNDS, best, &fits, error);
    }
    note_enough(work); /* in the last round all may hold as much */
    work->input.rank_tokens = NULL;
    return status;
}

/* The first plan does not fit. The fastest of those that do: of any kind, or one where ranks hold
 * less. */
static int make_within_memory(struct plan_work *work, struct error *error)
{
    const bool may_choose = plan_may_choose(work->input.batch);
    struct plan_made best = {.plan = NULL};

    work->enough = INT64_MAX;
    int status = attempt_placements(work, &best, error);
    if (status == EX_OK && may_choose) {
        status = attempt_limits(work, WAY_KEYS, &best, error);
    }
    if (status == EX_OK && may_choose && work->split == SEQSYNC_SPLIT_AUTO) {
        status = attempt_limits(work, WAY_QUERIES, &best, error);
    }
    plan_free(work->made.plan);
    work->made = best;
    return status != EX_OK || best.plan
               ? status
               : plan_memory_refuse(work->enough, work->input.rank_count, error);
}

int plan_make(struct plan_work *work, struct error *error)
{
    int status = make_one(work, WAY_CHEAPEST, error);

    if (status == EX_OK &&
        !plan_memory_fits(&work->known, work->made.ranks, work->input.rank_count)) {
        status = make_within_memory(work, error);
    }
    return status == EX_OK && compare(work) < 0 ? fail_memory(error) : status;
}
