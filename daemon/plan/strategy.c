#include "daemon/plan/strategy.h"

#include <stdbool.h>
#include <string.h>

#include "daemon/base/err.h"
#include "daemon/base/vec.h"
#include "daemon/plan/cost/heads.h"
#include "daemon/plan/cost/temporal.h"
#include "daemon/plan/model/profile.h"
#include "daemon/plan/placement/deal.h"
#include "daemon/plan/placement/placement.h"
#include "daemon/plan/planner.h"

/* What the formulas need. */
struct setting {
    const struct plan_input *input;
    const struct plan_model *model;
    double tokens;
    double ranks;
    double width;                         /* h, in bytes */
    double kv_share;                      /* g */
    double node_ranks[SEQSYNC_NODES_MAX]; /* how many a node has */
    double best_step;                     /* the work, evenly */
};

/* Bytes that node @to takes from @from. */
typedef double (*link_bytes)(const struct setting *setting, uint32_t to, uint32_t from);

static double max_double(double a, double b)
{
    return a > b ? a : b;
}

static struct setting setting_of(const struct plan_input *input, const struct cost *cost)
{
    const struct plan_model *model = input->model ? input->model : &cost_model_default;
    struct setting setting = {
        .input = input,
        .model = model,
        .ranks = input->rank_count,
        .width = (double)model->heads * model->head_dim * model->element_bytes,
        .kv_share = (double)model->heads_kv / model->heads,
        .best_step = cost->lower_bound_seconds,
    };

    for (uint32_t s = 0; s < input->batch->sequence_count; s++) {
        setting.tokens += (double)input->batch->sequences[s].tokens;
    }
    for (uint32_t r = 0; r < input->rank_count; r++) {
        setting.node_ranks[input->rank_nodes[r]]++;
    }
    return setting;
}

/* ---- what goes over the links ---- */

static double tokens_of(const struct setting *setting, uint32_t node)
{
    return setting->tokens * setting->node_ranks[node] / setting->ranks;
}

static double ring_link(const struct setting *setting, uint32_t to, uint32_t from)
{
    return setting->node_ranks[to] > 0
               ? 2 * setting->kv_share * setting->width * tokens_of(setting, from)
               : 0;
}

static double ulysses_link(const struct setting *setting, uint32_t to, uint32_t from)
{
    return (2 + 2 * setting->kv_share) * setting->width * tokens_of(setting, from) *
           setting->node_ranks[to] / setting->ranks;
}

/* What one layer's forward pass sends, by node. */
struct traffic {
    double bytes[SEQSYNC_NODES_MAX];   /* that come */
    double receive[SEQSYNC_NODES_MAX]; /* seconds */
    double send[SEQSYNC_NODES_MAX];
};

static void add_link(struct traffic *traffic, const struct setting *setting, uint32_t to,
                     uint32_t from, double bytes)
{
    const double seconds =
        cost_link(setting->model, setting->input->node_count, to, from, to == from ? 0 : bytes);

    traffic->bytes[to] += to == from ? 0 : bytes;
    traffic->receive[to] += seconds;
    traffic->send[from] += seconds;
}

static void add_links(struct traffic *traffic, const struct setting *setting, link_bytes link)
{
    for (uint32_t to = 0; to < setting->input->node_count; to++) {
        for (uint32_t from = 0; from < setting->input->node_count; from++) {
            add_link(traffic, setting, to, from, link(setting, to, from));
        }
    }
}

/* ---- prices ---- */

static struct strategy price(const struct setting *setting, const char *name, double imbalance,
                             double bytes_per_rank, const struct traffic *traffic)
{
    double busiest = 0, seconds = 0;

    for (uint32_t node = 0; traffic && node < setting->input->node_count; node++) {
        busiest = max_double(busiest, traffic->bytes[node]);
        seconds = max_double(seconds, max_double(traffic->receive[node], traffic->send[node]));
    }
    return (struct strategy){.name = name,
                             .imbalance = imbalance,
                             .bytes_per_rank = bytes_per_rank,
                             .bytes_per_node = busiest,
                             .step_seconds = max_double(imbalance * setting->best_step,
                                                        2 * setting->model->layers * seconds)};
}

static struct strategy price_links(const struct setting *setting, const char *name,
                                   double imbalance, double bytes_per_rank, link_bytes link)
{
    struct traffic traffic = {{0}, {0}, {0}};

    add_links(&traffic, setting, link);
    return price(setting, name, imbalance, bytes_per_rank, &traffic);
}

/* @count things of one size, such as heads, dealt to @owners: the largest share by the mean. */
static double share_imbalance(int64_t count, uint32_t owners)
{
    return (double)((count + owners - 1) / owners) * owners / (double)count;
}

static double ulysses_bytes(const struct setting *setting)
{
    return (2 + 2 * setting->kv_share) * setting->width * setting->tokens / setting->ranks *
           (setting->ranks - 1) / setting->ranks;
}

/* As layers go that are pinned to heads, or choose them. */
static struct strategy by_heads(const struct setting *setting, const struct plan *plan,
                                const char *name)
{
    const struct heads_price price = heads_price(plan, setting->input, setting->model);

    return (struct strategy){.name = name,
                             .pin = "heads",
                             .imbalance = price.imbalance,
                             .bytes_per_rank = price.bytes_per_rank,
                             .bytes_per_node = price.bytes_per_node,
                             .step_seconds = price.imbalance * setting->best_step +
                                             setting->model->layers * price.wait_seconds};
}

const char *const strategy_places[] = {
    [SEQSYNC_PLACE_AUTO] = "auto",     [SEQSYNC_PLACE_CONTIGUOUS] = "contiguous",
    [SEQSYNC_PLACE_ZIGZAG] = "zigzag", [SEQSYNC_PLACE_SEARCHED] = "searched",
    [SEQSYNC_PLACE_WHOLE] = "whole",   [SEQSYNC_PLACE_GROUPS_OF_4] = "groups-of-4",
};

static const char GROUPS_OF_4[] = "groups of four";

const char *strategy_name(const struct plan *plan)
{
    if (plan->placement == SEQSYNC_PLACE_GROUPS_OF_4) {
        return GROUPS_OF_4;
    }
    const bool is_cut = plan->turns > 1 || plan->placement < SEQSYNC_PLACE_SEARCHED;

    return is_cut ? strategy_places[plan->placement] : "data parallelism";
}

/* The plan that was made, by what it does. */
static struct strategy planned(const struct setting *setting, const struct plan *plan,
                               const struct cost *cost, const struct cost_rank *ranks)
{
    const double row_bytes = 2 * setting->kv_share * setting->width;
    const struct weights weights = weights_of(setting->input);
    struct strategy strategy = {.name = strategy_name(plan),
                                .pin = strategy_places[plan->placement],
                                .imbalance = cost->imbalance,
                                .step_seconds = cost->step_seconds};

    for (uint32_t r = 0; r < plan->rank_count; r++) {
        strategy.bytes_per_rank += (double)ranks[r].rows_in * row_bytes / setting->ranks;
    }
    for (uint32_t node = 0; node < plan->node_count; node++) {
        double rows = 0;
        for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
            rows += (double)(weights.spaces[s] * plan->spaces[s].inbox_rows[node]) /
                    (double)weights.layers;
        }
        strategy.bytes_per_node = max_double(strategy.bytes_per_node, rows * row_bytes);
    }
    return strategy;
}

/* Priced as if it were the plan. */
static int groups_of_4(const struct setting *setting, const struct plan *plan, struct strategy *ret)
{
    const struct plan_input *input = setting->input;
    struct cost_rank *ranks = vec_new(input->rank_count, sizeof(*ranks));
    struct placement cut = {.pieces = NULL};
    struct plan *draft = NULL;
    struct cost cost;

    int r = ranks ? placement_open(&cut, plan->sequence_count) : err_origin(-ENOMEM);
    if (r == 0) {
        r = placement_cut(&cut, input, plan->offsets[SEQSYNC_SPACE_TOKENS],
                          SEQSYNC_PLACE_GROUPS_OF_4);
    }
    if (r == 0) {
        r = plan_draft(input, &cut, &draft);
    }
    if (r == 0) {
        r = cost_plan(draft, input, ranks, &cost);
    }
    if (r == 0) {
        *ret = planned(setting, draft, &cost, ranks);
        ret->name = GROUPS_OF_4;
        ret->pin = strategy_places[SEQSYNC_PLACE_GROUPS_OF_4];
    }
    plan_free(draft);
    placement_deinit(&cut);
    free(ranks);
    return err_trace(r);
}

/* The same for a model with temporal layers, which the plan is not for. */
static struct strategy space_time(const struct setting *setting, const struct plan *plan,
                                  const struct strategy *spatial)
{
    const double layers = setting->model->layers;
    const double share = 1 - temporal_layers(setting->input) / layers;
    const double switched = setting->width * setting->model->switches / layers;
    struct strategy strategy = *spatial;
    double busiest = 0;

    strategy.name = "space/time";
    strategy.pin = "spatial";
    strategy.bytes_per_rank *= share;
    for (uint32_t r = 0; r < plan->rank_count; r++) {
        strategy.bytes_per_rank += switched * temporal_tokens(plan, r, false) / setting->ranks;
    }
    for (uint32_t node = 0; node < plan->node_count; node++) {
        busiest = max_double(busiest, temporal_tokens(plan, node, true));
    }
    strategy.bytes_per_node = strategy.bytes_per_node * share + switched * busiest;
    return strategy;
}

/* What the same sequences cost if every token saw all of its own, and a ring moved the keys. */
static struct strategy full_mask(const struct setting *setting, double ring_bytes)
{
    struct setting full = *setting;
    double work = 0, speed = 0;

    for (uint32_t s = 0; s < setting->input->batch->sequence_count; s++) {
        const int64_t tokens = setting->input->batch->sequences[s].tokens;
        work += (double)tokens * (double)(tokens + setting->input->token_work);
    }
    for (uint32_t r = 0; r < setting->input->rank_count; r++) {
        speed += 1 / cost_slowness(setting->input, r);
    }
    full.best_step = work * setting->model->layers * setting->model->pair_seconds / speed;
    return price_links(&full, "full mask by keys", 1, ring_bytes, ring_link);
}

int strategies_of(const struct plan_input *input, const struct plan *plan, const struct cost *cost,
                  const struct cost_rank *ranks, struct strategy *ret)
{
    const struct setting setting = setting_of(input, cost);
    const double p = setting.ranks;
    const double ring = 2 * setting.kv_share * setting.width * setting.tokens * (p - 1) / p;
    double whole = 1;

    memset(ret, 0, STRATEGIES_N * sizeof(*ret));
    int r = deal_whole(input, 1, NULL, &whole);
    if (r == 0) {
        r = groups_of_4(&setting, plan, &ret[STRATEGY_GROUPS_OF_4]);
    }
    if (r < 0) {
        return err_trace(r);
    }
    ret[STRATEGY_PLANNED] = planned(&setting, plan, cost, ranks);
    ret[STRATEGY_DATA_PARALLEL] = price(&setting, "data parallelism", whole, 0, NULL);
    ret[STRATEGY_DATA_PARALLEL].pin = "whole";
    ret[STRATEGY_RING] = price_links(&setting, "ring", 1, ring, ring_link);
    ret[STRATEGY_RING].pin = "zigzag";
    const bool is_whole = setting.model->heads % input->rank_count == 0;
    if (heads_have_layers(input)) {
        ret[is_whole ? STRATEGY_ULYSSES : STRATEGY_HYBRID] =
            by_heads(&setting, plan, is_whole ? "ulysses" : "hybrid");
    }
    if (!ret[STRATEGY_ULYSSES].name) {
        ret[STRATEGY_ULYSSES] = price_links(
            &setting, "ulysses", share_imbalance(setting.model->heads, input->rank_count),
            ulysses_bytes(&setting), ulysses_link);
    }
    if (temporal_layers(input) > 0) {
        ret[STRATEGY_PLANNED] = space_time(&setting, plan, &ret[STRATEGY_PLANNED]);
        ret[STRATEGY_FULL_MASK] = full_mask(&setting, ring);
        ret[STRATEGY_FULL_MASK].pin = "full";
    }
    return 0;
}
