/* Which batches and rank tables are legal: of batches, those that proto/batch.h lets pass, and that
 * are not cut into too many tiles. */
#include <float.h>
#include <inttypes.h>
#include <stdbool.h>
#include <stdio.h>

#include "daemon/plan/placement/placement.h"
#include "daemon/plan/planner.h"

/* The sentences below name limits by their numbers. */
_Static_assert(SEQSYNC_TOKENS_MAX == 268435456, "tokens");
_Static_assert(SEQSYNC_SEQUENCES_MAX == 65536, "sequences");
_Static_assert(SEQSYNC_BLOCKS_MAX == 4194304, "blocks");
_Static_assert(SEQSYNC_RECTANGLES_MAX == 262144 && SEQSYNC_RECTANGLES_USED_MAX == 524288 &&
                   SEQSYNC_RECTANGLES_PER_MASK_MAX == 1024,
               "rectangles");
_Static_assert(SEQSYNC_RANKS_MAX == 1024, "ranks");
_Static_assert(SEQSYNC_NODES_MAX == 1024, "nodes");
_Static_assert(SEQSYNC_LOCAL_RANKS_MAX == 64, "local ranks");
_Static_assert(PLAN_TILES_MAX == 16777216, "tiles");
_Static_assert(PLAN_SPEED_MAX == 1048576, "speed");
_Static_assert(PLAN_TOKEN_WORK_MAX == 16777216, "work");
_Static_assert(PLAN_LAYERS_MAX == 4096 && PLAN_HEADS_MAX == 4096, "model");

static const char too_many_tiles[] =
    "the batch would be cut into more than 16777216 tiles: use contiguous or automatic "
    "placement, fewer sequences or fewer ranks";

/* What masks have between them. */
struct uses {
    int64_t blocks;
    int64_t rectangles;
};

/* Rectangles of one mask: in the sequence, in order, and apart. Of the last nothing can be said
 * before the whole list is in order. */
static const char *check_rectangles(const struct seqsync_rectangle *rectangles, int64_t count,
                                    int64_t tokens)
{
    for (int64_t i = 0; i < count; i++) {
        const struct seqsync_rectangle *at = &rectangles[i];
        if (at->q_end > tokens || at->k_end > tokens) {
            return "rectangles of a mask must lie within the sequence";
        }
        if (i > 0 && (at->q_first < at[-1].q_first ||
                      (at->q_first == at[-1].q_first && at->k_first < at[-1].k_first))) {
            return "rectangles of a mask must ascend by their first query, equal ones by their "
                   "first key";
        }
    }
    for (int64_t i = 0; i < count; i++) {
        const struct seqsync_rectangle *at = &rectangles[i];
        for (int64_t j = i + 1; j < count && rectangles[j].q_first < at->q_end; j++) {
            if (rectangles[j].k_first < at->k_end && rectangles[j].k_end > at->k_first) {
                return "rectangles of a mask must not overlap";
            }
        }
    }
    return NULL;
}

/* A mask and its two numbers, of a sequence of @tokens. */
static const char *check_shape(const struct seqsync_batch *batch,
                               const struct seqsync_mask_shape *shape, int64_t tokens,
                               struct uses *uses)
{
    const bool is_within = shape->window_left >= 0 && shape->window_left <= SEQSYNC_TOKENS_MAX &&
                           shape->window_right >= 0 && shape->window_right <= SEQSYNC_TOKENS_MAX;

    if (shape->reserved != 0) {
        return "reserved of a mask must be 0";
    }
    switch (shape->mask) {
    case SEQSYNC_MASK_FULL:
    case SEQSYNC_MASK_CAUSAL:
        return shape->window_left == 0 && shape->window_right == 0
                   ? NULL
                   : "window_left and window_right without a window mask must be 0";
    case SEQSYNC_MASK_WINDOW:
        return is_within ? NULL : "window_left and window_right must be 0 to 268435456";
    case SEQSYNC_MASK_BLOCKS:
    case SEQSYNC_MASK_SPATIAL:
        if (!is_within || shape->block_tokens < 1) {
            return "prefix_tokens must be 0 to 268435456, and block_tokens at least 1";
        }
        if (shape->mask == SEQSYNC_MASK_SPATIAL && shape->prefix_tokens != 0) {
            return "prefix_tokens without a mask of blocks must be 0";
        }
        uses->blocks += shape->block_tokens > 1 ? (tokens - 1) / shape->block_tokens + 1 : 0;
        return NULL;
    case SEQSYNC_MASK_RECTANGLES:
        if (!is_within || shape->rectangle_count < 1 ||
            shape->first_rectangle + shape->rectangle_count > batch->rectangle_count) {
            return "first_rectangle and rectangle_count must name rectangles of the batch";
        }
        if (shape->rectangle_count > SEQSYNC_RECTANGLES_PER_MASK_MAX) {
            return "rectangle_count of a mask must be at most 1024";
        }
        uses->rectangles += shape->rectangle_count;
        if (uses->rectangles > SEQSYNC_RECTANGLES_USED_MAX) {
            return "masks of the batch must use at most 524288 rectangles in all";
        }
        return check_rectangles(&batch->rectangles[shape->first_rectangle], shape->rectangle_count,
                                tokens);
    default:
        return "mask must be full, causal, window, blocks, rectangles or spatial";
    }
}

static const char *check_sequence(const struct seqsync_batch *batch, uint32_t index,
                                  struct uses *uses)
{
    const struct seqsync_sequence *sequence = &batch->sequences[index];
    const struct seqsync_mask_shape own = {.window_left = sequence->window_left,
                                           .window_right = sequence->window_right,
                                           .mask = sequence->mask,
                                           .reserved = sequence->reserved};

    if (sequence->tokens < 1) {
        return "tokens of a sequence must be at least 1";
    }
    if (sequence->tokens > SEQSYNC_TOKENS_MAX) {
        return "tokens of a sequence must be at most 268435456";
    }
    if (sequence->context_tokens < 0 || sequence->context_tokens > SEQSYNC_TOKENS_MAX) {
        return "context_tokens of a sequence must be 0 to 268435456";
    }
    const char *why = check_shape(batch, &own, sequence->tokens, uses);
    for (uint32_t space = 0; !why && space < SEQSYNC_SPACES_N; space++) {
        if (batch->masks[space]) {
            why = check_shape(batch, &batch->masks[space][index], sequence->tokens, uses);
        }
    }
    return why;
}

/* What is said of the batch as a whole. */
static const char *check_lists(const struct seqsync_batch *batch)
{
    if (batch->size != sizeof(*batch)) {
        return "size of the batch must be sizeof(struct seqsync_batch)";
    }
    if (!batch->sequences || batch->sequence_count < 1 ||
        batch->sequence_count > SEQSYNC_SEQUENCES_MAX) {
        return "sequence_count of the batch must be 1 to 65536";
    }
    if (batch->placement > SEQSYNC_PLACE_LAST) {
        return "placement of the batch must be auto, contiguous, zigzag, searched, whole, "
               "measured or groups of 4";
    }
    if (batch->masks[SEQSYNC_SPACE_TOKENS] || batch->masks[SEQSYNC_SPACE_CONTEXT]) {
        return "masks of the batch must be of SEQSYNC_SPACE_TOKENS_2 and _3 only";
    }
    if (batch->rectangle_count > SEQSYNC_RECTANGLES_MAX ||
        (batch->rectangle_count > 0 && !batch->rectangles)) {
        return "rectangle_count of the batch must be 0 to 262144, and they must be there";
    }
    for (uint32_t i = 0; i < batch->rectangle_count; i++) {
        const struct seqsync_rectangle *at = &batch->rectangles[i];
        if (at->q_first < 0 || at->q_first >= at->q_end || at->q_end > SEQSYNC_TOKENS_MAX ||
            at->k_first < 0 || at->k_first >= at->k_end || at->k_end > SEQSYNC_TOKENS_MAX) {
            return "rectangles of the batch must not be empty, and lie in 0 to 268435456";
        }
        const struct seqsync_band *band = batch->bands ? &batch->bands[i] : NULL;
        if (band && (band->low > band->high || band->low >= at->k_end - at->q_first ||
                     band->high <= at->k_first - at->q_end)) {
            return "bands of the batch must leave a pair of their rectangle";
        }
    }
    return NULL;
}

static const char *check_batch(const struct seqsync_batch *batch)
{
    int64_t tokens = 0, context_tokens = 0;
    struct uses uses = {0};
    const char *why = check_lists(batch);

    if (why) {
        return why;
    }
    for (uint32_t s = 0; s < batch->sequence_count; s++) {
        why = check_sequence(batch, s, &uses);
        if (why) {
            return why;
        }
        tokens += batch->sequences[s].tokens;
        context_tokens += batch->sequences[s].context_tokens;
    }
    if (uses.blocks > SEQSYNC_BLOCKS_MAX) {
        return "blocks of the batch must be at most 4194304 in all";
    }
    if (tokens > SEQSYNC_TOKENS_MAX) {
        return "tokens of the batch must be at most 268435456 in all";
    }
    if (context_tokens > SEQSYNC_TOKENS_MAX) {
        return "context_tokens of the batch must be at most 268435456 in all";
    }
    if (batch->context_role != SEQSYNC_SHARDED && batch->context_role != SEQSYNC_REPLICATED &&
        !(batch->context_role == 0 && context_tokens == 0)) {
        return "context_role of the batch must be sharded or replicated";
    }
    return NULL;
}

static const char *check_ranks(const struct plan_input *input)
{
    uint32_t local_counts[SEQSYNC_NODES_MAX] = {0};

    if (input->rank_count < 1 || input->rank_count > SEQSYNC_RANKS_MAX) {
        return "rank_count must be 1 to 1024";
    }
    if (input->node_count < 1 || input->node_count > SEQSYNC_NODES_MAX) {
        return "node_count must be 1 to 1024";
    }
    if (!input->rank_nodes) {
        return "rank_nodes must be given";
    }
    if (input->node && *input->node >= input->node_count) {
        return "node must be below node_count";
    }
    for (uint32_t r = 0; r < input->rank_count; r++) {
        if (input->rank_nodes[r] >= input->node_count) {
            return "rank_nodes must be below node_count";
        }
        if (++local_counts[input->rank_nodes[r]] > SEQSYNC_LOCAL_RANKS_MAX) {
            return "rank_nodes must put at most 64 ranks on a node";
        }
    }
    return NULL;
}

static bool is_positive(double value)
{
    return value > 0 && value <= DBL_MAX;
}

static const char *check_model(const struct plan_input *input)
{
    const struct plan_model *model = input->model;
    const uint32_t pairs = input->node_count * input->node_count;

    if (model->layers < 1 || model->layers > PLAN_LAYERS_MAX) {
        return "layers of the model must be 1 to 4096";
    }
    if (model->heads < 1 || model->heads > PLAN_HEADS_MAX || model->heads_kv < 1 ||
        model->heads_kv > model->heads) {
        return "heads of the model must be 1 to 4096, and heads_kv at most as many";
    }
    if (model->head_dim < 1 || model->head_dim > PLAN_HEADS_MAX) {
        return "head_dim of the model must be 1 to 4096";
    }
    if (model->element_bytes < 1 || model->element_bytes > 8) {
        return "element_bytes of the model must be 1 to 8";
    }
    if (model->switches > model->layers) {
        return "switches of the model must be at most its layers";
    }
    if (!is_positive(model->pair_seconds)) {
        return "pair_seconds of the model must be positive";
    }
    if (!(model->bandwidth == 0 || is_positive(model->bandwidth)) ||
        !(model->latency == 0 || is_positive(model->latency))) {
        return "bandwidth and latency of the model must be 0 or positive";
    }
    for (uint32_t i = 0; model->bandwidths && i < pairs; i++) {
        if (!is_positive(model->bandwidths[i])) {
            return "bandwidths of the model must be positive";
        }
    }
    for (uint32_t i = 0; model->latencies && i < pairs; i++) {
        if (!(model->latencies[i] == 0 || is_positive(model->latencies[i]))) {
            return "latencies of the model must be 0 or positive";
        }
    }
    return NULL;
}

static const char *check_knowledge(const struct plan_input *input)
{
    if (input->token_permille != 0 && input->token_permille < 1000) {
        return "token_permille must be 0 or at least 1000";
    }
    if (input->token_work < 0 || input->token_work > PLAN_TOKEN_WORK_MAX) {
        return "token_work must be 0 to 16777216";
    }
    for (uint32_t r = 0; input->rank_speeds && r < input->rank_count; r++) {
        if (input->rank_speeds[r] < 1 || input->rank_speeds[r] > PLAN_SPEED_MAX) {
            return "rank_speeds must be 1 to 1048576";
        }
    }
    if (input->query_bytes < 0 || input->key_bytes < (input->query_bytes > 0)) {
        return "query_bytes must be at least 0, and key_bytes 1 if queries travel";
    }
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        if (input->layers[s] > PLAN_LAYERS_MAX) {
            return "layers must be at most 4096 of each space";
        }
    }
    int64_t room = 0, tokens = 0;
    for (uint32_t r = 0; input->rank_tokens && r < input->rank_count; r++) {
        if (input->rank_tokens[r] < 0) {
            return "rank_tokens must be at least 0";
        }
        /* More than a batch can have is as good as that. */
        room +=
            input->rank_tokens[r] < SEQSYNC_TOKENS_MAX ? input->rank_tokens[r] : SEQSYNC_TOKENS_MAX;
    }
    for (uint32_t s = 0; s < input->batch->sequence_count; s++) {
        tokens += input->batch->sequences[s].tokens;
    }
    if (input->rank_tokens && room < tokens) {
        return "rank_tokens must be at least the batch's tokens in all";
    }
    return input->model ? check_model(input) : NULL;
}

void plan_allow_loans(struct plan_input *input, const struct plan_layers *layers)
{
    const int64_t passes = layers->is_forward_only ? 1 : 2, heads = layers->heads;
    const int64_t row = heads * layers->head_dim * layers->element_bytes;
    const int64_t row_kv = (int64_t)layers->heads_kv * layers->head_dim * layers->element_bytes;
    /* Q there, O and the log-sum-exp back; then Q, dO, the log-sum-exp and delta, and dQ back. */
    const int64_t logarithms = (layers->is_forward_only ? 1 : 3) * heads * (int64_t)sizeof(float);

    input->query_bytes += layers->count * ((layers->is_forward_only ? 2 : 5) * row + logarithms);
    input->key_bytes += layers->count * passes * 2 * row_kv;
}

void plan_forbid_loans(struct plan_input *input)
{
    input->query_bytes = 0;
    input->key_bytes = 0;
}

const char *plan_input_check(const struct plan_input *input)
{
    if (!input->batch) {
        return "batch must be given";
    }
    const char *why = check_ranks(input);
    if (!why) {
        why = check_batch(input->batch);
    }
    if (!why) {
        why = check_knowledge(input);
    }
    if (why) {
        return why;
    }
    /* Only zigzag that was asked for can be too much: P ranks cut a batch into P contiguous runs,
     * hence no sequence, nor its context, into more than P + 1; and a search falls back to that. */
    const bool is_zigzag = input->batch->placement == SEQSYNC_PLACE_ZIGZAG;
    if (is_zigzag && placement_tiles_at_most(input, SEQSYNC_PLACE_ZIGZAG) > PLAN_TILES_MAX) {
        return too_many_tiles;
    }
    return NULL;
}

const char *plan_input_explain(const struct plan_input *input, char *text, size_t size)
{
    const char *why = plan_input_check(input);

    if (why != too_many_tiles) {
        return why;
    }
    (void)snprintf(text, size,
                   "batch.placement is zigzag (%u sequences, %u ranks, up to %" PRId64
                   " tiles), so %s",
                   input->batch->sequence_count, input->rank_count,
                   placement_tiles_at_most(input, SEQSYNC_PLACE_ZIGZAG), why);
    return text;
}
