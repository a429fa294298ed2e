#include "daemon/plan/cost/bound.h"

#include "daemon/plan/cost/cost.h"
#include "daemon/plan/cost/temporal.h"
#include "daemon/plan/model/profile.h"

static int64_t min_int(int64_t a, int64_t b)
{
    return a < b ? a : b;
}

static int64_t max_int(int64_t a, int64_t b)
{
    return a > b ? a : b;
}

static double max_double(double a, double b)
{
    return a > b ? a : b;
}

/* ---- traffic ---- */

/* Of a run of @tokens, with nodes filled one after the other. */
static int64_t run_rows(int64_t tokens, int64_t node_tokens)
{
    const int64_t full = tokens / node_tokens;

    return full * (full - 1) / 2 * node_tokens + full * (tokens % node_tokens);
}

static int64_t token_rows(const struct sight *sight, int64_t node_tokens)
{
    const struct seqsync_mask_shape *shape = &sight->shape;
    int64_t run = sight->tokens, sides = 1;

    switch (shape->mask) {
    case SEQSYNC_MASK_FULL:
        sides = 2;
        break;
    case SEQSYNC_MASK_CAUSAL:
    case SEQSYNC_MASK_BLOCKS:
        break;
    case SEQSYNC_MASK_WINDOW:
        run = min_int(run, max_int(shape->window_left, shape->window_right) + 1);
        break;
    case SEQSYNC_MASK_SPATIAL:
        run = min_int(run, shape->block_tokens);
        sides = 2;
        break;
    default:
        return 0;
    }
    return sides * (sight->tokens / run * run_rows(run, node_tokens) +
                    run_rows(sight->tokens % run, node_tokens));
}

static int64_t context_rows(const struct sight *sight, int64_t node_tokens)
{
    return (sight->tokens - 1) / node_tokens * sight->keys;
}

static int64_t space_rows(const struct seqsync_batch *batch, uint32_t space, int64_t node_tokens)
{
    const bool is_context = space == SEQSYNC_SPACE_CONTEXT;
    int64_t rows = 0;

    if (!geometry_has(batch, space) || (is_context && batch->context_role == SEQSYNC_REPLICATED)) {
        return 0;
    }
    for (uint32_t s = 0; s < batch->sequence_count; s++) {
        const struct sight sight = geometry_sight(batch, space, s);
        rows += (is_context ? context_rows : token_rows)(&sight, node_tokens);
    }
    return rows;
}

int64_t bound_row_bytes(const struct plan_input *input, uint32_t space)
{
    const struct plan_model *model = input->model ? input->model : &cost_model_default;
    uint32_t layers = model->layers;

    if (space == SEQSYNC_SPACE_TOKENS) {
        return input->key_bytes;
    }
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        layers = input->layers[s] > 0 ? input->layers[space] : layers;
    }
    /* K and V forward, and their gradients backward. */
    return 2 * (int64_t)temporal_others(input, layers) * 2 * model->heads_kv * model->head_dim *
           model->element_bytes;
}

int64_t bound_traffic(const struct plan_input *input, int64_t node_tokens)
{
    int64_t sum = 0;

    for (uint32_t space = 0; space < SEQSYNC_SPACES_N; space++) {
        const bool is_lending = space == SEQSYNC_SPACE_TOKENS && input->query_bytes > 0;
        const int64_t keys = bound_row_bytes(input, space);
        const int64_t row = is_lending ? min_int(input->query_bytes, keys) : keys;
        int64_t bytes;
        if (__builtin_mul_overflow(space_rows(input->batch, space, node_tokens), row, &bytes) ||
            __builtin_add_overflow(sum, bytes, &sum)) {
            return INT64_MAX;
        }
    }
    return sum;
}

/* ---- memory ---- */

/* Keys that one query sees: of three, the one that sees the most. */
static int64_t widest_query(const struct sight *sight)
{
    const int64_t queries[] = {0, sight->tokens / 2, sight->tokens - 1};
    int64_t keys = 0;

    for (int i = 0; i < 3; i++) {
        keys = max_int(keys, geometry_pairs(sight, queries[i], queries[i] + 1));
    }
    return keys;
}

int64_t bound_memory(const struct plan_input *input)
{
    const struct seqsync_batch *batch = input->batch;
    const struct plan_model *model = input->model ? input->model : &cost_model_default;
    const struct weights weights = weights_of(input);
    const double layers = model->layers - temporal_layers(input);
    const double gradients = cost_returning_layers(model, layers) * cost_gradient_bytes(model);
    const uint32_t readers = input->query_bytes > 0 ? input->node_count : 1; /* of one query */
    double held = 0, most = 0, widest = 0;

    for (uint32_t space = 0; space < SEQSYNC_SPACES_N; space++) {
        const bool is_whole =
            space == SEQSYNC_SPACE_CONTEXT && batch->context_role == SEQSYNC_REPLICATED;
        double rows = 0;
        for (uint32_t s = 0; geometry_has(batch, space) && s < batch->sequence_count; s++) {
            const struct sight sight = geometry_sight(batch, space, s);
            rows += (double)sight.keys;
            widest = max_double(widest, (double)widest_query(&sight) / readers);
        }
        rows /= is_whole ? 1 : input->rank_count;
        held += cost_held_layers(
                    model, layers * ((double)weights.spaces[space] / (double)weights.layers)) *
                rows;
        most = max_double(most, rows);
    }
    return (int64_t)max_double(held * cost_kv_bytes(model) + gradients * most, gradients * widest);
}
