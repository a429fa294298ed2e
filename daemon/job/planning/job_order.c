/* What a plan is made of, making it, and the plans that a job keeps beside that of its open step.
 */
#include "daemon/base/err.h"
#include "daemon/base/hash.h"
#include "daemon/base/vec.h"
#include "daemon/job/planning/planning.h"
#include "daemon/plan/cost/cost.h"
#include "daemon/plan/explain.h"
#include "daemon/plan/planner.h"
#include "daemon/plan/validate/validator.h"

#include <assert.h>
#include <math.h>
#include <seqsync/status.h>
#include <string.h>

/* Memory that is free is there for steps; of that, kept plans take a small part. */
#define KEPT_PART 8

/* By how much a step may wait for traffic, and by how much another plan may lengthen it. */
#define WAIT_MOST 1.01
#define LONGER_MOST (1 + PLAN_STEP_PERMILLE * 1e-3)

/* A longer search may take this part of a step, if that is worth beginning one. */
#define SEARCH_PART 0.01
#define MOVE_SECONDS 0.25e-6
#define MOVES_LEAST 100000
#define MOVES_MOST 400000

/* Times its share of the tokens that a rank may hold to save traffic. Sequences are also split
 * because they do not fit, and the daemon does not know the memory of a rank's activations. */
#define TOKENS_MOST 1.5

/* Queries may travel if all layers of the space can do with that. */
static void allow_loans(const struct job *job, struct plan_input *input)
{
    for (uint32_t e = 0; e < job->schema.exchange_count; e++) {
        const struct seqsync_exchange_shape *shape = &job->exchanges[e];
        const struct plan_layers layer = {.count = 1,
                                          .heads = shape->heads,
                                          .heads_kv = (uint32_t)shape->heads_kv,
                                          .head_dim = job_head_dim(job, e),
                                          .element_bytes = sizeof(float),
                                          .is_forward_only = shape->forward_only != 0};
        if (shape->space != SEQSYNC_SPACE_TOKENS || shape->split == SEQSYNC_SPLIT_HEADS) {
            continue;
        }
        if (shape->heads == 0 || shape->split == SEQSYNC_SPLIT_KEYS) {
            plan_forbid_loans(input);
            return;
        }
        plan_allow_loans(input, &layer);
    }
}

static void order_fail(struct plan_order *order, int32_t code, const char *error)
{
    order->code = code;
    order->error = error;
}

/* What ranks keep is not there for the step: it may have to go another way than the same batch did
 * before, on all nodes. */
static uint64_t order_key(const struct plan_order *order)
{
    struct hash hash;

    hash_init(&hash);
    hash_u64(&hash, job_machine_digest(&order->machine,
                                       plan_input_digest(&order->input, order->geometry_digest)));
    hash_u32(&hash, order->schema.exchange_count);
    hash_bytes(&hash, order->kept, order->job->world_size * sizeof(order->kept[0]));
    return hash_end(&hash);
}

static void take_workload(struct plan_order *order)
{
    const struct seqsync_workload *workload = &order->batch.workload;
    struct plan_input *input = &order->input;

    _Static_assert(SEQSYNC_TOKEN_WORK_MAX <= PLAN_TOKEN_WORK_MAX, "the planner takes it");
    input->token_work = workload->token_work > 0 ? workload->token_work : input->token_work;
    if (batch_own_layers(&order->batch) > 0) {
        for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
            const uint32_t layers = input->layers[s] + workload->layers[s];
            input->layers[s] = layers < PLAN_LAYERS_MAX ? layers : PLAN_LAYERS_MAX;
        }
        plan_forbid_loans(input);
        input->keeps_nodes = input->node_count > 1;
    }
}

void plan_order_init(struct plan_order *order, const struct job *job, const uint8_t *bytes,
                     size_t length)
{
    uint8_t *geometry = malloc(length);
    const char *why = geometry != NULL ? batch_decode(bytes, length, &order->room, &order->batch)
                                       : batch_no_memory;

    assert(why == NULL || why == batch_no_memory);
    order->job = job;
    order->schema = job->schema;
    if (why != NULL) {
        free(geometry);
        order_fail(order, SEQSYNC_ERR_NO_MEMORY, why);
        return;
    }
    order->seed = order->batch.seed;
    order->batch.seed = 0;
    order->batch.content_digest = 0;
    for (uint32_t i = 0; i < order->batch.sequence_count; i++) {
        order->room.sequences[i].sample_id = 0;
    }
    order->geometry_digest = batch_digest(geometry, batch_encode(&order->batch, geometry));
    free(geometry);
    order->input = (struct plan_input){.batch = &order->batch,
                                       .rank_nodes = job->rank_nodes,
                                       .rank_count = job->world_size,
                                       .node_count = job->node_count,
                                       .node = &job->host->node};
    for (uint32_t e = 0; e < job->schema.exchange_count; e++) {
        order->input.layers[job->exchanges[e].space]++;
    }
    order->input.token_work = job->token_work;
    allow_loans(job, &order->input);
    if (order->batch.share_count == job->world_size) {
        order->input.rank_speeds = order->batch.shares;
    } else if (order->batch.placement == SEQSYNC_PLACE_MEASURED) {
        memcpy(order->rank_speeds, job->speeds.rank_speeds,
               job->world_size * sizeof(order->rank_speeds[0]));
        order->input.rank_speeds = order->rank_speeds;
        order->input.token_work = job->speeds.plan_token_work;
    }
    take_workload(order);
    order->machine = job_machine(job, &order->batch);
    if (order->machine.links != 0 && plan_order_copy_links(order) < 0) {
        order_fail(order, SEQSYNC_ERR_NO_MEMORY, "out of memory while planning");
    }
    plan_order_budget(order);
    order->key = order_key(order);
}

void plan_order_deinit(struct plan_order *order)
{
    plan_order_free_links(order);
    batch_room_clear(&order->room);
    order->plan = plan_free(order->plan);
}

/* The same on all nodes: of other nodes' ranks a plan has what this takes. */
static int predict(const struct plan_order *order, struct cost *ret)
{
    struct cost_rank *ranks = vec_new(order->input.rank_count, sizeof(*ranks));
    struct plan_input input = order->input;

    input.model = &order->model;
    const int r = ranks != NULL ? cost_plan(order->plan, &input, ranks, ret) : err_origin(-ENOMEM);
    free(ranks);
    return r;
}

static void limit_shares(struct plan_order *order)
{
    const struct plan_space *space = &order->plan->spaces[SEQSYNC_SPACE_TOKENS];
    const int64_t most =
        1 + (int64_t)(TOKENS_MOST * (double)space->total / order->input.rank_count);

    for (uint32_t rank = 0; rank < order->input.rank_count; rank++) {
        order->rank_tokens[rank] = space->parts[rank].rows > most ? space->parts[rank].rows : most;
    }
    order->input.rank_tokens = order->rank_tokens;
}

/* Sets the order's model. On a known link it includes the layers that use Ulysses under the first
 * plan, since another plan may pass few K/V for them. Returns the first plan's seconds if there are
 * such layers, and otherwise INFINITY. */
static double make_model(struct plan_order *order)
{
    order->model = plan_order_model(order);
    if (order->batch.workload.rank_rate == 0 || order->job->member_count == 1) {
        return INFINITY;
    }
    plan_order_split(order, ORDER_SPLIT_BY_KEYS);
    const struct plan_model by_keys = plan_order_model(order);
    plan_order_split(order, ORDER_SPLIT_BY_PRICE);
    if (!by_keys.waits_in_layers || by_keys.layers == order->model.layers) {
        return INFINITY;
    }
    order->model = by_keys;
    return plan_order_seconds(order);
}

/*
 * The first plan is one of even work that reads little, found in some milliseconds. That is the
 * best where computing hides the traffic. Where it does not, plans for the shortest step are looked
 * for; and where steps are long, for longer.
 */
static int order_improve(struct plan_order *order)
{
    struct plan *first = order->plan;
    const double by_heads_seconds = make_model(order);
    struct cost before, after;

    if (!plan_may_choose(&order->batch) || order->model.layers == 0 || order->input.keeps_nodes) {
        return 0;
    }
    int r = predict(order, &before);
    if (r < 0) {
        return err_trace(r);
    }
    const bool waits =
        before.step_seconds > WAIT_MOST * before.imbalance * before.lower_bound_seconds;
    const double moves = before.step_seconds * SEARCH_PART / MOVE_SECONDS;
    if (!waits && moves < MOVES_LEAST) {
        return 0;
    }
    order->input.model = waits ? &order->model : NULL;
    order->input.moves = moves < MOVES_MOST ? (uint64_t)moves : MOVES_MOST;
    if (waits && order->model.waits_in_layers) {
        limit_shares(order);
        order->input.moves = 0; /* no rank announces its batch, so the step waits for the search */
    }
    order->plan = NULL;
    r = plan_order_make(order);
    order->input.rank_tokens = NULL;
    if (r == 0) {
        r = predict(order, &after);
    }
    if (r == 0 && after.step_seconds <= LONGER_MOST * before.step_seconds &&
        (isinf(by_heads_seconds) || plan_order_seconds(order) <= by_heads_seconds)) {
        plan_free(first);
        return 0;
    }
    plan_free(order->plan);
    order->plan = first;
    plan_order_split(order, ORDER_SPLIT_BY_PRICE);
    order->input.model = NULL;
    order->input.moves = 0;
    return err_trace(r);
}

static int order_search(struct plan_order *order)
{
    if (order->input.keeps_nodes) { /* only a model shows what crosses nodes */
        order->model = plan_order_model(order);
        order->input.model = &order->model;
    }
    int r = plan_order_make(order);

    if (r == 0) {
        r = order_improve(order);
    }
    return r == 0 ? plan_order_fit(order) : r;
}

/* Queries that travel take memory, too: where none is left for them, they stay. */
static int order_search_without_loans(struct plan_order *order)
{
    order->plan = plan_free(order->plan);
    order->input.rank_tokens = NULL;
    order->input.model = NULL;
    order->input.moves = 0;
    plan_forbid_loans(&order->input);
    return order_search(order);
}

void plan_order_run(struct plan_order *order)
{
    if (order->error == NULL && plan_order_fill_links(order) < 0) {
        order_fail(order, SEQSYNC_ERR_NO_MEMORY, "out of memory while planning");
    }
    if (order->error != NULL) {
        return;
    }
    if (order->plan != NULL) {
        (void)plan_order_settle(order);
        return;
    }
    const char *why = plan_input_explain(&order->input, order->text, sizeof(order->text));
    if (why != NULL) {
        order_fail(order, SEQSYNC_ERR_INVALID, why);
        return;
    }
    int r = order_search(order);
    if (r == 0 && !order->fits && order->input.query_bytes > 0 && !plan_order_must_lend(order)) {
        r = order_search_without_loans(order);
    }
    if (r < 0) {
        order_fail(order, SEQSYNC_ERR_NO_MEMORY, "out of memory while planning");
        return;
    }
    why = plan_validate(order->plan, &order->input);
    if (why != NULL) {
        /* It may have had no memory to look, which says nothing about the plan. */
        order_fail(order,
                   strcmp(why, "out of memory") == 0 ? SEQSYNC_ERR_NO_MEMORY : SEQSYNC_ERR_COVERAGE,
                   why);
    }
}

/* ---- kept plans ---- */

/* The cache keeps less than it did: what went is given back. */
static void discharge_kept(struct job *job, uint64_t before)
{
    assert(before >= job->kept_plans.bytes);
    job_discharge(job, before - job->kept_plans.bytes);
}

void job_keep_plan(struct job *job, uint64_t key, struct plan *plan)
{
    if (plan == NULL) {
        return;
    }
    const uint64_t bytes = explain_bytes(plan);
    if (bytes <= quota_room(job->host->quota, job->uid) / KEPT_PART &&
        job_charge(job, bytes, "a plan that is kept needs") == 0) {
        const uint64_t charged = job->kept_plans.bytes + bytes;
        plan_cache_add(&job->kept_plans, key, plan);
        discharge_kept(job, charged);
    }
    plan_free(plan);
}

struct plan *job_take_kept(struct job *job, uint64_t key)
{
    const uint64_t before = job->kept_plans.bytes;
    struct plan *plan = plan_cache_take(&job->kept_plans, key);

    discharge_kept(job, before);
    return plan;
}
