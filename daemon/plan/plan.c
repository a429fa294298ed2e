#include "daemon/plan/planner.h"

#include <assert.h>
#include <string.h>

#include "daemon/base/err.h"
#include "daemon/base/vec.h"
#include "daemon/plan/choice.h"
#include "daemon/plan/model/digest.h"
#include "daemon/plan/model/geometry.h"
#include "daemon/plan/placement/placement.h"
#include "daemon/plan/schedule/loan.h"
#include "daemon/plan/schedule/move.h"
#include "daemon/plan/schedule/need.h"
#include "daemon/plan/schedule/seen.h"
#include "daemon/plan/schedule/sum.h"
#include "daemon/plan/schedule/tiling.h"

static void *copy_array(const void *items, size_t count, size_t size)
{
    void *copy = vec_new(count, size);

    if (copy && count > 0) {
        memcpy(copy, items, count * size);
    }
    return copy;
}

static int copy_masks(struct plan *plan, const struct seqsync_batch *batch)
{
    plan->rectangles =
        copy_array(batch->rectangles, batch->rectangle_count, sizeof(*plan->rectangles));
    plan->rectangle_count = batch->rectangle_count;
    bool is_whole = plan->rectangles != NULL;
    if (batch->bands) {
        plan->bands = copy_array(batch->bands, batch->rectangle_count, sizeof(*plan->bands));
        is_whole = is_whole && plan->bands;
    }
    for (uint32_t space = 0; space < SEQSYNC_SPACES_N; space++) {
        if (batch->masks[space]) {
            plan->masks[space] =
                copy_array(batch->masks[space], batch->sequence_count, sizeof(*plan->masks[space]));
            is_whole = is_whole && plan->masks[space];
        }
    }
    return is_whole ? 0 : err_origin(-ENOMEM);
}

static int copy_batch(struct plan *plan, const struct seqsync_batch *batch)
{
    const uint32_t count = batch->sequence_count;

    plan->sequences = copy_array(batch->sequences, count, sizeof(*plan->sequences));
    if (!plan->sequences) {
        return err_origin(-ENOMEM);
    }
    plan->sequence_count = count;
    plan->placement = plan_may_choose(batch) ? SEQSYNC_PLACE_SEARCHED : batch->placement;
    plan->context_role = batch->context_role;
    plan->seed = batch->seed;
    for (uint32_t space = 0; space < SEQSYNC_SPACES_N; space++) {
        int64_t *offsets = vec_new((size_t)count + 1, sizeof(*offsets));
        if (!offsets) {
            return err_origin(-ENOMEM);
        }
        plan->offsets[space] = offsets;
        for (uint32_t i = 0; i < count && geometry_has(batch, space); i++) {
            offsets[i + 1] = offsets[i] + geometry_sight(batch, space, i).keys;
        }
        plan->spaces[space].total = offsets[count];
    }
    return err_trace(copy_masks(plan, batch));
}

static int space_new(struct plan_space *space, uint32_t rank_count, uint32_t node_count)
{
    space->parts = vec_new(rank_count, sizeof(*space->parts));
    space->inbox_rows = vec_new(node_count, sizeof(*space->inbox_rows));
    space->moves = vec_new(0, sizeof(*space->moves));
    space->ranges = vec_new(0, sizeof(*space->ranges));
    space->sums = vec_new(0, sizeof(*space->sums));
    space->terms = vec_new(0, sizeof(*space->terms));
    if (!space->parts || !space->inbox_rows || !space->moves || !space->ranges || !space->sums ||
        !space->terms) {
        return err_origin(-ENOMEM);
    }
    return 0;
}

/* What follows from who holds what in one space. */
static int plan_space(struct plan *plan, uint32_t space, const struct placement *placements)
{
    const struct placement *keys = &placements[space];
    struct need_index index = {0};
    struct seen seen = {0};

    int r = seen_init(&seen, plan, space, &placements[SEQSYNC_SPACE_TOKENS], keys);
    if (r == 0 && space == SEQSYNC_SPACE_TOKENS) {
        r = loan_apply(plan, keys, &seen);
    }
    if (r == 0) {
        r = move_init(plan, space, &seen);
    }
    seen_deinit(&seen);
    if (r < 0 || plan->node == PLAN_NODE_NONE) {
        return err_trace(r);
    }
    r = tiling_init(plan, space, keys);
    if (r == 0) {
        r = need_init(plan, space);
    }
    if (r < 0 || (space == SEQSYNC_SPACE_CONTEXT && plan->context_role == SEQSYNC_REPLICATED)) {
        /* Everybody has a copy and its whole gradient: nothing moves, nothing is summed here. */
        return err_trace(r);
    }
    move_refer(plan, space);
    r = need_index_init(&index, plan, space);
    if (r == 0) {
        r = sum_init(plan, space, &index);
    }
    need_index_deinit(&index);
    return err_trace(r);
}

/* An empty plan for @node; NULL stands for all. NULL if there is no memory. */
static struct plan *plan_empty(uint32_t rank_count, uint32_t node_count, const uint32_t *rank_nodes,
                               const uint32_t *node)
{
    struct plan *plan = calloc(1, sizeof(*plan));

    if (!plan) {
        return NULL;
    }
    plan->references = 1;
    plan->rank_count = rank_count;
    plan->node_count = node_count;
    plan->node = node ? *node : PLAN_NODE_ALL;
    plan->rank_nodes = vec_new(rank_count, sizeof(*plan->rank_nodes));
    plan->spared_rows = vec_new(node_count, sizeof(*plan->spared_rows));
    int r = plan->rank_nodes && plan->spared_rows ? 0 : -ENOMEM;
    for (uint32_t space = 0; r == 0 && space < SEQSYNC_SPACES_N; space++) {
        r = space_new(&plan->spaces[space], rank_count, node_count);
    }
    if (r < 0) {
        return plan_free(plan);
    }
    memcpy(plan->rank_nodes, rank_nodes, rank_count * sizeof(*plan->rank_nodes));
    return plan;
}

/* Where the tokens of a space are: as @placed or @cut has it, or decided by @input. Likewise for
 * queries that travel, by @input first. */
struct origin {
    const struct plan_input *input;
    const struct plan *placed;
    const struct placement *cut; /* of the tokens */
};

static int plan_place(struct plan *plan, const struct origin *origin, uint32_t space,
                      struct placement *placements)
{
    if (origin->placed) {
        return err_trace(placement_again(&placements[space], plan, origin->placed, space));
    }
    if (origin->cut && space == SEQSYNC_SPACE_TOKENS) {
        return err_trace(placement_like(&placements[space], plan, origin->cut));
    }
    if (space == SEQSYNC_SPACE_TOKENS && plan->placement == SEQSYNC_PLACE_SEARCHED) {
        int r = placement_open(&placements[space], plan->sequence_count);

        r = r < 0 ? r : choice_make(origin->input, &placements[space]);
        return err_trace(r < 0 ? r : placement_hand_out(&placements[space], plan, space));
    }
    return err_trace(placement_init(&placements[space], plan, origin->input, space,
                                    &placements[SEQSYNC_SPACE_TOKENS]));
}

static int plan_loans(struct plan *plan, const struct origin *origin,
                      const struct placement *tokens)
{
    const struct plan *placed = origin->placed;

    if (plan->node == PLAN_NODE_NONE) {
        return 0; /* a draft */
    }
    if (origin->input) {
        return err_trace(loan_init(plan, origin->input, tokens));
    }
    plan->loans = copy_array(placed->loans, placed->loan_count, sizeof(*plan->loans));
    plan->loan_count = placed->loan_count;
    return plan->loans ? 0 : err_origin(-ENOMEM);
}

static int plan_fill(struct plan *plan, const struct origin *origin, struct plan **ret)
{
    struct placement placements[SEQSYNC_SPACES_N] = {0};
    int r = 0;

    for (uint32_t space = 0; r == 0 && space < SEQSYNC_SPACES_N; space++) {
        if (plan->spaces[space].total == 0) {
            continue; /* nobody attends there */
        }
        r = plan_place(plan, origin, space, placements);
        if (r == 0 && space == SEQSYNC_SPACE_TOKENS) {
            r = plan_loans(plan, origin, &placements[space]);
        }
        if (r == 0) {
            r = plan_space(plan, space, placements);
        }
    }
    for (uint32_t space = 0; space < SEQSYNC_SPACES_N; space++) {
        placement_deinit(&placements[space]);
    }
    if (r < 0) {
        plan_free(plan);
        return err_trace(r);
    }
    plan->digest = plan->node == PLAN_NODE_NONE ? 0 : plan_digest(plan);
    *ret = plan;
    return 0;
}

static int plan_begin(const struct plan_input *input, const uint32_t *node, struct plan **ret)
{
    struct plan *plan = plan_empty(input->rank_count, input->node_count, input->rank_nodes, node);
    int r = plan ? copy_batch(plan, input->batch) : err_origin(-ENOMEM);

    if (r < 0) {
        plan_free(plan);
        return err_trace(r);
    }
    *ret = plan;
    return 0;
}

int plan_new_cut(const struct plan_input *input, uint64_t batch_digest, const struct placement *cut,
                 struct plan **ret)
{
    struct plan *plan = NULL;

    assert(plan_input_check(input) == NULL);
    int r = plan_begin(input, input->node, &plan);
    if (r < 0) {
        return err_trace(r);
    }
    plan->batch_digest = batch_digest;
    return err_trace(plan_fill(plan, &(struct origin){.input = input, .cut = cut}, ret));
}

int plan_new(const struct plan_input *input, uint64_t batch_digest, struct plan **ret)
{
    return err_trace(plan_new_cut(input, batch_digest, NULL, ret));
}

const uint32_t plan_placements[PLAN_PLACEMENTS_N] = {
    SEQSYNC_PLACE_WHOLE, SEQSYNC_PLACE_CONTIGUOUS, SEQSYNC_PLACE_ZIGZAG, SEQSYNC_PLACE_GROUPS_OF_4};

int plan_new_placed(const struct plan *plan, const struct plan_input *input, uint32_t placement,
                    struct plan **ret)
{
    struct placement cut;

    int r = placement_open(&cut, plan->sequence_count);
    if (r == 0) {
        r = placement_cut(&cut, input, plan->offsets[SEQSYNC_SPACE_TOKENS], placement);
    }
    if (r == 0) {
        r = plan_new_cut(input, plan->batch_digest, &cut, ret);
    }
    placement_deinit(&cut);
    return err_trace(r);
}

int plan_draft(const struct plan_input *input, const struct placement *cut, struct plan **ret)
{
    const uint32_t nobody = PLAN_NODE_NONE;
    struct plan *plan = NULL;

    int r = plan_begin(input, &nobody, &plan);
    return err_trace(r < 0 ? r
                           : plan_fill(plan, &(struct origin){.input = input, .cut = cut}, ret));
}

/* The batch of @plan on the same ranks, placed as there. */
static int plan_again(const struct plan *plan, const struct plan_input *input, const uint32_t *node,
                      struct plan **ret)
{
    const struct seqsync_batch batch = plan_batch(plan);
    struct plan *again = plan_empty(plan->rank_count, plan->node_count, plan->rank_nodes, node);

    int r = again ? copy_batch(again, &batch) : err_origin(-ENOMEM);
    if (r < 0) {
        plan_free(again);
        return err_trace(r);
    }
    again->batch_digest = plan->batch_digest;
    return err_trace(plan_fill(again, &(struct origin){.input = input, .placed = plan}, ret));
}

int plan_widen(const struct plan *plan, struct plan **ret)
{
    return err_trace(plan_again(plan, /* input= */ NULL, /* node= */ NULL, ret));
}

int plan_lend(const struct plan *plan, const struct plan_input *input, struct plan **ret)
{
    return err_trace(plan_again(plan, input, input->node, ret));
}

static void space_free(struct plan_space *space, uint32_t rank_count)
{
    for (uint32_t r = 0; space->parts && r < rank_count; r++) {
        free(space->parts[r].chunks);
        free(space->parts[r].tiles);
        free(space->parts[r].sources);
        free(space->parts[r].needs);
    }
    free(space->parts);
    free(space->moves);
    free(space->ranges);
    free(space->sums);
    free(space->terms);
    free(space->inbox_rows);
}

struct plan *plan_ref(struct plan *plan)
{
    plan->references++;
    return plan;
}

struct plan *plan_free(struct plan *plan)
{
    if (plan && --plan->references == 0) {
        for (uint32_t space = 0; space < SEQSYNC_SPACES_N; space++) {
            space_free(&plan->spaces[space], plan->rank_count);
            free(plan->offsets[space]);
            free(plan->masks[space]);
        }
        free(plan->loans);
        free(plan->spared_rows);
        free(plan->sequences);
        free(plan->rectangles);
        free(plan->bands);
        free(plan->rank_nodes);
        free(plan);
    }
    return NULL;
}
