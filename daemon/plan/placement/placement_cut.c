/* The usual ways to cut tokens into pieces, which need no search. */
#include <assert.h>
#include <string.h>

#include "daemon/base/err.h"
#include "daemon/base/vec.h"
#include "daemon/plan/placement/deal.h"
#include "daemon/plan/placement/placement.h"

int placement_open(struct placement *ret, uint32_t sequence_count)
{
    memset(ret, 0, sizeof(*ret));
    ret->sequence_first = vec_new((size_t)sequence_count + 1, sizeof(*ret->sequence_first));
    return ret->sequence_first ? 0 : err_origin(-ENOMEM);
}

int placement_push(struct placement *placement, int64_t first, int64_t count, uint32_t sequence,
                   uint32_t rank)
{
    if (placement->piece_count > 0) {
        struct piece *last = &placement->pieces[placement->piece_count - 1];
        if (last->rank == rank && last->sequence == sequence) {
            assert(last->first + last->count == first);
            last->count += count;
            return 0;
        }
    }
    struct piece *pieces = vec_grow(placement->pieces, &placement->piece_capacity,
                                    (uint64_t)placement->piece_count + 1, sizeof(*pieces));
    if (!pieces) {
        return err_origin(-ENOMEM);
    }
    placement->pieces = pieces;
    pieces[placement->piece_count++] =
        (struct piece){.first = first, .count = count, .sequence = sequence, .rank = rank};
    return 0;
}

int placement_contiguous(struct placement *placement, const int64_t *offsets,
                         uint32_t sequence_count, uint32_t rank_count)
{
    const int64_t total = offsets[sequence_count];
    const int64_t share = total / rank_count;
    const int64_t longer = total % rank_count;
    uint32_t rank = 0;
    int64_t rank_end = share + (longer > 0);

    for (uint32_t s = 0; s < sequence_count; s++) {
        int64_t at = offsets[s];
        placement->sequence_first[s] = placement->piece_count;
        while (at < offsets[s + 1]) {
            while (at == rank_end) {
                rank++;
                rank_end += share + (rank < longer);
            }
            const int64_t end = rank_end < offsets[s + 1] ? rank_end : offsets[s + 1];
            int r = placement_push(placement, at, end - at, s, rank);
            if (r < 0) {
                return err_trace(r);
            }
            at = end;
        }
    }
    placement->sequence_first[sequence_count] = placement->piece_count;
    return 0;
}

/* How the tokens left over by the 2P chunks of one sequence are dealt. */
struct deal {
    int64_t base; /* tokens of every chunk */
    uint32_t
        start; /* first slot that gets one more; slot p is rank p's low chunk, P + p its high */
    uint32_t extra; /* how many do, going around */
    uint32_t ranks;
};

/* How far the slot of @chunk lies from where the dealing starts. */
static uint32_t deal_distance(const struct deal *deal, uint32_t chunk)
{
    const uint32_t slots = 2 * deal->ranks;
    const uint32_t slot = chunk < deal->ranks ? chunk : 3 * deal->ranks - 1 - chunk;

    return (slot + slots - deal->start) % slots;
}

static int64_t deal_count(const struct deal *deal, uint32_t chunk)
{
    return deal->base + (deal_distance(deal, chunk) < deal->extra);
}

/* The first chunk from @chunk on that is not empty, or one beyond the last. A sequence shorter than
 * 2P has few, which are found without a walk over the ranks. */
static uint32_t deal_next(const struct deal *deal, uint32_t chunk)
{
    const uint32_t ranks = deal->ranks;

    if (deal->base > 0) {
        return chunk;
    }
    if (chunk < ranks) {
        const uint32_t distance = deal_distance(deal, chunk);
        if (distance < deal->extra) {
            return chunk;
        }
        chunk += 2 * ranks - distance;
        if (chunk < ranks) {
            return chunk;
        }
        chunk = ranks;
    }
    if (chunk < 2 * ranks) {
        /* Slots fall as the chunks of the high half rise. */
        const uint32_t distance = deal_distance(deal, chunk);
        if (distance >= deal->extra) {
            chunk += distance - (deal->extra - 1);
        }
    }
    /* Chunks beyond the high half would be slots of the low half again. */
    return chunk < 2 * ranks ? chunk : 2 * ranks;
}

/* @groups, of @rank_count ranks each: who has each sequence; NULL: there is one. */
static int place_zigzag(struct placement *placement, const int64_t *offsets,
                        uint32_t sequence_count, uint32_t rank_count, const uint32_t *groups)
{
    struct deal deal = {.ranks = rank_count};

    for (uint32_t s = 0; s < sequence_count; s++) {
        const int64_t tokens = offsets[s + 1] - offsets[s];
        const uint32_t first = groups ? groups[s] * rank_count : 0;
        int64_t at = offsets[s];
        deal.base = tokens / (2 * (int64_t)rank_count);
        deal.extra = (uint32_t)(tokens % (2 * (int64_t)rank_count));
        placement->sequence_first[s] = placement->piece_count;
        for (uint32_t c = deal_next(&deal, 0); c < 2 * rank_count; c = deal_next(&deal, c + 1)) {
            const int64_t count = deal_count(&deal, c);
            int r = placement_push(placement, at, count, s,
                                   first + (c < rank_count ? c : 2 * rank_count - 1 - c));
            if (r < 0) {
                return err_trace(r);
            }
            at += count;
        }
        assert(at == offsets[s + 1]);
        deal.start = (deal.start + deal.extra) % (2 * rank_count);
    }
    placement->sequence_first[sequence_count] = placement->piece_count;
    return 0;
}

/* Pushes the tokens from *@at to @end for @rank. They begin in the sequence *@sequence. */
static int push_range(struct placement *placement, const int64_t *offsets, uint32_t *sequence,
                      int64_t *at, int64_t end, uint32_t rank)
{
    int r = 0;

    while (r == 0 && *at < end) {
        const int64_t last = offsets[*sequence + 1];
        const int64_t stop = end < last ? end : last;

        r = placement_push(placement, *at, stop - *at, *sequence, rank);
        *at = stop;
        if (stop == last) {
            placement->sequence_first[++*sequence] = placement->piece_count;
        }
    }
    return err_trace(r);
}

/* Cuts the whole batch in the proportions of its shares, or with @is_zigzag each sequence twice. */
static int place_by_shares(struct placement *placement, const struct seqsync_batch *batch,
                           const int64_t *offsets, bool is_zigzag)
{
    const uint32_t ranks = batch->share_count;
    const uint32_t chunks = is_zigzag ? 2 * ranks : ranks;
    int64_t total = 0, at = 0;
    int r = 0;

    for (uint32_t rank = 0; rank < ranks; rank++) {
        total += (int64_t)batch->shares[rank] * (is_zigzag ? 2 : 1);
    }
    placement->sequence_first[0] = placement->piece_count;
    for (uint32_t s = 0; r == 0 && s < batch->sequence_count;) {
        const int64_t first = at;
        const int64_t tokens = offsets[is_zigzag ? s + 1 : batch->sequence_count] - first;
        int64_t dealt = 0;

        for (uint32_t c = 0; r == 0 && c < chunks; c++) {
            const uint32_t rank = c < ranks ? c : 2 * ranks - 1 - c;

            dealt += batch->shares[rank];
            const int64_t end = first + (tokens * dealt + total / 2) / total;
            r = push_range(placement, offsets, &s, &at, end, rank);
        }
    }
    return err_trace(r);
}

static int place_whole(struct placement *placement, const struct plan_input *input,
                       const int64_t *offsets)
{
    const uint32_t count = input->batch->sequence_count;
    uint32_t *ranks = vec_new(count, sizeof(*ranks));
    double imbalance;

    int r = ranks ? deal_whole(input, 1, ranks, &imbalance) : err_origin(-ENOMEM);
    for (uint32_t s = 0; r == 0 && s < count; s++) {
        placement->sequence_first[s] = placement->piece_count;
        r = placement_push(placement, offsets[s], offsets[s + 1] - offsets[s], s, ranks[s]);
    }
    placement->sequence_first[count] = placement->piece_count;
    free(ranks);
    return err_trace(r);
}

int placement_by_groups(struct placement *placement, const struct plan_input *input,
                        const int64_t *offsets, uint32_t size)
{
    const uint32_t count = input->batch->sequence_count;
    uint32_t *groups = vec_new(count, sizeof(*groups));
    double imbalance;

    int r = groups ? deal_whole(input, size, groups, &imbalance) : err_origin(-ENOMEM);
    if (r == 0) {
        r = place_zigzag(placement, offsets, count, size, groups);
    }
    free(groups);
    return err_trace(r);
}

int placement_cut(struct placement *placement, const struct plan_input *input,
                  const int64_t *offsets, uint32_t how)
{
    const uint32_t count = input->batch->sequence_count;

    if (input->batch->share_count == input->rank_count && how != SEQSYNC_PLACE_GROUPS_OF_4 &&
        how != SEQSYNC_PLACE_WHOLE) {
        return err_trace(
            place_by_shares(placement, input->batch, offsets, how == SEQSYNC_PLACE_ZIGZAG));
    }
    switch (how) {
    case SEQSYNC_PLACE_GROUPS_OF_4:
        return err_trace(placement_by_groups(placement, input, offsets,
                                             input->rank_count < 4 ? input->rank_count : 4));
    case SEQSYNC_PLACE_ZIGZAG:
        return err_trace(place_zigzag(placement, offsets, count, input->rank_count, NULL));
    case SEQSYNC_PLACE_WHOLE:
        return err_trace(place_whole(placement, input, offsets));
    default:
        return err_trace(placement_contiguous(placement, offsets, count, input->rank_count));
    }
}
