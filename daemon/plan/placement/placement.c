#include "daemon/plan/placement/placement.h"

#include <assert.h>
#include <stdbool.h>
#include <string.h>

#include "daemon/base/err.h"
#include "daemon/base/sort.h"
#include "daemon/base/vec.h"

static struct seqsync_chunk chunk_of(const struct placement *placement, uint32_t at,
                                     const int64_t *offsets, uint32_t rank)
{
    const struct piece *piece = &placement->pieces[at];
    const uint32_t first = placement->sequence_first[piece->sequence];
    const bool is_last = at + 1 == placement->sequence_first[piece->sequence + 1];

    return (struct seqsync_chunk){
        .first = piece->first,
        .count = piece->count,
        .row = piece->row,
        .position = piece->first - offsets[piece->sequence],
        .sequence = piece->sequence,
        .rank = rank,
        .previous_rank = at == first ? -1 : (int32_t)placement->pieces[at - 1].rank,
        .next_rank = is_last ? -1 : (int32_t)placement->pieces[at + 1].rank,
        .turn = at - first};
}

static int hand_out(struct placement *placement, struct plan_space *space, const int64_t *offsets,
                    uint32_t rank_count)
{
    for (uint32_t i = 0; i < placement->piece_count; i++) {
        struct piece *piece = &placement->pieces[i];
        struct plan_part *part = &space->parts[piece->rank];
        piece->row = part->rows;
        part->rows += piece->count;
        part->chunk_count++;
    }
    for (uint32_t r = 0; r < rank_count; r++) {
        struct plan_part *part = &space->parts[r];
        part->chunks = vec_new(part->chunk_count, sizeof(*part->chunks));
        if (!part->chunks) {
            return err_origin(-ENOMEM);
        }
        part->chunk_count = 0;
    }
    for (uint32_t i = 0; i < placement->piece_count; i++) {
        const struct piece *piece = &placement->pieces[i];
        struct plan_part *part = &space->parts[piece->rank];
        part->chunks[part->chunk_count++] = chunk_of(placement, i, offsets, piece->rank);
    }
    return 0;
}

/* Every rank holds everything, in the order of the global index. */
static int hand_out_replicated(struct placement *placement, struct plan_space *space,
                               const int64_t *offsets, uint32_t rank_count)
{
    for (uint32_t i = 0; i < placement->piece_count; i++) {
        placement->pieces[i].row = placement->pieces[i].first;
    }
    for (uint32_t r = 0; r < rank_count; r++) {
        struct plan_part *part = &space->parts[r];
        part->rows = space->total;
        part->chunks = vec_new(placement->piece_count, sizeof(*part->chunks));
        if (!part->chunks) {
            return err_origin(-ENOMEM);
        }
        part->chunk_count = placement->piece_count;
        for (uint32_t i = 0; i < placement->piece_count; i++) {
            part->chunks[i] = chunk_of(placement, i, offsets, r);
        }
    }
    return 0;
}

/* Cuts each sequence's context in proportion to the pieces of its tokens. */
static int place_near(struct placement *placement, const struct plan *plan,
                      const struct placement *tokens)
{
    const int64_t *offsets = plan->offsets[SEQSYNC_SPACE_CONTEXT];

    for (uint32_t s = 0; s < plan->sequence_count; s++) {
        const int64_t whole = plan->sequences[s].tokens;
        const int64_t count = offsets[s + 1] - offsets[s];
        int64_t before = 0, at = 0;
        placement->sequence_first[s] = placement->piece_count;
        for (uint32_t p = tokens->sequence_first[s]; p < tokens->sequence_first[s + 1]; p++) {
            before += tokens->pieces[p].count;
            const int64_t end = count * before / whole;
            if (end > at) {
                int r =
                    placement_push(placement, offsets[s] + at, end - at, s, tokens->pieces[p].rank);
                if (r < 0) {
                    return err_trace(r);
                }
            }
            at = end;
        }
    }
    placement->sequence_first[plan->sequence_count] = placement->piece_count;
    return 0;
}

int placement_hand_out(struct placement *placement, struct plan *plan, uint32_t space)
{
    const bool is_replicated =
        space == SEQSYNC_SPACE_CONTEXT && plan->context_role == SEQSYNC_REPLICATED;

    for (uint32_t s = 0; space == SEQSYNC_SPACE_TOKENS && s < plan->sequence_count; s++) {
        const uint32_t pieces = placement->sequence_first[s + 1] - placement->sequence_first[s];
        plan->turns = pieces > plan->turns ? pieces : plan->turns;
    }
    return err_trace((is_replicated ? hand_out_replicated : hand_out)(
        placement, &plan->spaces[space], plan->offsets[space], plan->rank_count));
}

int placement_init(struct placement *ret, struct plan *plan, const struct plan_input *input,
                   uint32_t space, const struct placement *tokens)
{
    const int64_t *offsets = plan->offsets[space];
    const bool is_replicated =
        space == SEQSYNC_SPACE_CONTEXT && plan->context_role == SEQSYNC_REPLICATED;
    const bool is_context = space == SEQSYNC_SPACE_CONTEXT;
    const bool is_uneven =
        plan->placement != SEQSYNC_PLACE_CONTIGUOUS && plan->placement != SEQSYNC_PLACE_ZIGZAG;

    if (!is_context && space != SEQSYNC_SPACE_TOKENS) {
        /* Other layers' keys are the same tokens. */
        return err_trace(placement_again(ret, plan, plan, space));
    }
    int r = placement_open(ret, plan->sequence_count);
    if (r < 0) {
        return err_trace(r);
    }
    if (is_context) {
        r = is_uneven && !is_replicated
                ? place_near(ret, plan, tokens)
                : placement_contiguous(ret, offsets, plan->sequence_count,
                                       is_replicated ? 1 : plan->rank_count);
    } else {
        r = placement_cut(ret, input, offsets, plan->placement);
    }
    return err_trace(r < 0 ? r : placement_hand_out(ret, plan, space));
}

int placement_like(struct placement *ret, struct plan *plan, const struct placement *cut)
{
    int r = placement_open(ret, plan->sequence_count);

    ret->pieces = vec_new(cut->piece_count, sizeof(*ret->pieces));
    if (r < 0 || !ret->pieces) {
        return err_origin(-ENOMEM);
    }
    memcpy(ret->pieces, cut->pieces, cut->piece_count * sizeof(*ret->pieces));
    memcpy(ret->sequence_first, cut->sequence_first,
           ((size_t)plan->sequence_count + 1) * sizeof(*ret->sequence_first));
    ret->piece_count = ret->piece_capacity = cut->piece_count;
    return err_trace(placement_hand_out(ret, plan, SEQSYNC_SPACE_TOKENS));
}

/* The pieces are the chunks of all ranks, in the order of their global indices. */
static int gather_pieces(struct placement *placement, const struct plan_space *placed,
                         uint32_t rank_count)
{
    uint32_t count = 0;

    for (uint32_t r = 0; r < rank_count; r++) {
        count += placed->parts[r].chunk_count;
    }
    struct sort_item *items = vec_new(count, sizeof(*items));
    struct sort_item *scratch = vec_new(count, sizeof(*scratch));
    placement->pieces = vec_new(count, sizeof(*placement->pieces));
    const int r = items && scratch && placement->pieces ? 0 : err_origin(-ENOMEM);
    for (uint32_t rank = 0, i = 0; r == 0 && rank < rank_count; rank++) {
        for (uint32_t c = 0; c < placed->parts[rank].chunk_count; c++, i++) {
            items[i] = (struct sort_item){.key = placed->parts[rank].chunks[c].first,
                                          .value = (uint64_t)rank << 32 | c};
        }
    }
    if (r == 0) {
        sort_items(items, scratch, count);
        placement->piece_count = placement->piece_capacity = count;
    }
    for (uint32_t i = 0; i < placement->piece_count; i++) {
        const uint32_t rank = (uint32_t)(items[i].value >> 32);
        const struct seqsync_chunk *chunk = &placed->parts[rank].chunks[(uint32_t)items[i].value];
        placement->pieces[i] = (struct piece){.first = chunk->first,
                                              .count = chunk->count,
                                              .sequence = chunk->sequence,
                                              .rank = rank};
    }
    free(items);
    free(scratch);
    return r;
}

int placement_again(struct placement *ret, struct plan *plan, const struct plan *placed,
                    uint32_t space)
{
    const bool is_replicated =
        space == SEQSYNC_SPACE_CONTEXT && plan->context_role == SEQSYNC_REPLICATED;

    int r = placement_open(ret, plan->sequence_count);
    if (r < 0) {
        return err_trace(r);
    }
    const uint32_t like = seqsync_space_is_tokens(space) ? SEQSYNC_SPACE_TOKENS : space;
    r = gather_pieces(ret, &placed->spaces[like], is_replicated ? 1 : plan->rank_count);
    if (r < 0) {
        return err_trace(r);
    }
    for (uint32_t i = 0; i < ret->piece_count; i++) {
        ret->sequence_first[ret->pieces[i].sequence + 1] = i + 1;
    }
    for (uint32_t s = 0; s < plan->sequence_count; s++) {
        /* A sequence without pieces, of context, begins where the one before ends. */
        if (ret->sequence_first[s + 1] < ret->sequence_first[s]) {
            ret->sequence_first[s + 1] = ret->sequence_first[s];
        }
    }
    return err_trace(placement_hand_out(ret, plan, space));
}

void placement_deinit(struct placement *placement)
{
    free(placement->pieces);
    free(placement->sequence_first);
    memset(placement, 0, sizeof(*placement));
}
