#include "daemon/plan/schedule/move.h"

#include <assert.h>

#include "daemon/base/err.h"
#include "daemon/base/vec.h"

/* Room for moves and ranges. */
struct mover {
    uint32_t move_capacity;
    uint32_t range_capacity;
};

static int open_move(struct mover *mover, struct plan_space *space, uint32_t holder, uint32_t node)
{
    struct plan_move *moves = vec_grow(space->moves, &mover->move_capacity,
                                       (uint64_t)space->move_count + 1, sizeof(*moves));
    if (!moves) {
        return err_origin(-ENOMEM);
    }
    space->moves = moves;
    moves[space->move_count++] = (struct plan_move){.holder = holder,
                                                    .node = node,
                                                    .first_range = space->range_count,
                                                    .inbox_row = space->inbox_rows[node]};
    return 0;
}

/* Adds a run to the last move; it follows those before, with a gap or without. */
static int add_run(struct mover *mover, struct plan_space *space, const struct seen_run *run)
{
    struct plan_move *move = &space->moves[space->move_count - 1];
    struct plan_range *last = move->range_count > 0 ? &space->ranges[space->range_count - 1] : NULL;

    if (last && last->holder_row + last->count == run->holder_row) {
        last->count += run->count;
    } else {
        struct plan_range *ranges = vec_grow(space->ranges, &mover->range_capacity,
                                             (uint64_t)space->range_count + 1, sizeof(*ranges));
        if (!ranges) {
            return err_origin(-ENOMEM);
        }
        space->ranges = ranges;
        ranges[space->range_count++] = (struct plan_range){.holder_row = run->holder_row,
                                                           .row = move->inbox_row + move->rows,
                                                           .count = run->count};
        move->range_count++;
    }
    move->rows += run->count;
    space->inbox_rows[run->node] += run->count;
    return 0;
}

/* The move of @holder's rows to @node, or NULL. */
static const struct plan_move *find_move(const struct plan_space *space, uint32_t holder,
                                         uint32_t node)
{
    uint32_t low = 0, high = space->move_count;

    while (low < high) {
        const uint32_t middle = low + (high - low) / 2;
        const struct plan_move *at = &space->moves[middle];
        if (at->holder < holder || (at->holder == holder && at->node < node)) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low < space->move_count && space->moves[low].holder == holder &&
                   space->moves[low].node == node
               ? &space->moves[low]
               : NULL;
}

/* From the holder's row of a tile's first key to its row in the node's view. A tile reads a run of
 * one piece, and the union over a node only joins runs, so the tile lies in one range. */
static int64_t view_row(const struct plan_space *space, const struct plan_move *move,
                        const struct seqsync_tile *tile)
{
    const struct plan_range *ranges = &space->ranges[move->first_range];
    uint32_t low = 0, high = move->range_count;

    while (low + 1 < high) {
        const uint32_t middle = low + (high - low) / 2;
        if (ranges[middle].holder_row <= tile->k_row) {
            low = middle;
        } else {
            high = middle;
        }
    }
    assert(tile->k_row >= ranges[low].holder_row);
    assert(tile->k_row + tile->k_count <= ranges[low].holder_row + ranges[low].count);
    return ranges[low].row - move->inbox_row + (tile->k_row - ranges[low].holder_row);
}

static void refer_to_inbox(struct plan *plan, const struct plan_space *space, uint32_t rank)
{
    struct plan_part *part = &space->parts[rank];
    const uint32_t node = plan->rank_nodes[rank];
    uint32_t tile = 0, visits = 0, holder = 0;

    while (plan->rank_nodes[holder] != node) { /* remote sources begin after the node's first */
        holder++;
    }
    for (uint32_t s = 0; s < part->source_count; s++) {
        struct seqsync_source *source = &part->sources[s];
        const struct plan_move *move = NULL;
        if (!source->local) {
            for (; holder != source->rank; holder = (holder + 1) % plan->rank_count) {
                visits += find_move(space, holder, node) != NULL;
            }
            source->visit = visits;
            move = find_move(space, source->rank, node);
            assert(move);
            source->view_rows = move->rows;
            source->inbox_row = move->inbox_row;
        }
        for (; tile < part->tile_count && part->tiles[tile].source == s; tile++) {
            if (move) {
                part->tiles[tile].k_row = view_row(space, move, &part->tiles[tile]);
            }
        }
    }
}

int move_init(struct plan *plan, uint32_t space, const struct seen *seen)
{
    struct plan_space *of = &plan->spaces[space];
    struct mover mover = {0};
    int r = 0;

    for (uint32_t i = 0; r == 0 && i < seen->run_count; i++) {
        const struct seen_run *run = &seen->runs[i];
        const struct plan_move *last = of->move_count > 0 ? &of->moves[of->move_count - 1] : NULL;
        if (!last || last->holder != run->holder || last->node != run->node) {
            r = open_move(&mover, of, run->holder, run->node);
        }
        if (r == 0) {
            r = add_run(&mover, of, run);
        }
    }
    return err_trace(r);
}

void move_refer(struct plan *plan, uint32_t space)
{
    for (uint32_t rank = 0; rank < plan->rank_count; rank++) {
        if (plan_has(plan, plan->rank_nodes[rank])) {
            refer_to_inbox(plan, &plan->spaces[space], rank);
        }
    }
}
