/* The last stage: small changes are tried in an order that looks random but follows from a seed. */
#include "daemon/plan/search/search_change.h"

/* Where a part of @slice could go: to a rank that has a near part of its sequence, or to any. */
static uint32_t pick_rank(struct search *search, uint32_t slice)
{
    const struct slice *at = &search->slices[slice];

    if (search_below(search, 2) == 0 || (at->before == SLICE_NONE && at->after == SLICE_NONE)) {
        return search_below(search, search->rank_count);
    }
    const bool is_after =
        at->before == SLICE_NONE || (at->after != SLICE_NONE && search_below(search, 2) == 0);
    uint32_t near = is_after ? at->after : at->before;
    for (uint32_t hops = search_below(search, 8); hops > 0; hops--) {
        const uint32_t next = is_after ? search->slices[near].after : search->slices[near].before;
        near = next != SLICE_NONE ? next : near;
    }
    return search->slices[near].rank;
}

static bool refine_shift(struct search *search, uint32_t slice, int64_t threshold)
{
    const uint32_t next = search->slices[slice].after;

    if (next == SLICE_NONE || search->slices[next].rank == search->slices[slice].rank) {
        return false;
    }
    const struct slice *a = &search->slices[slice], *b = &search->slices[next];
    const uint32_t how = search_below(search, 4);
    int64_t border = a->end;
    if (how == 0) {
        border += (int64_t)search_below(search, 129) - 64;
    } else if (how == 1) {
        border = a->first + (int64_t)search_below(search, (uint32_t)(b->end - a->first) + 1);
    } else {
        /* As far as one of the two has room. */
        const struct search_room room = search_room(search, how == 2 ? a->rank : b->rank);
        const struct slice *from = how == 2 ? b : a;
        const int64_t cost = from->cost / (from->end - from->first) + 1;
        int64_t count = room.cost / cost;
        count = count < room.tokens ? count : room.tokens;
        border += how == 2 ? count : -count;
    }
    return border != a->end && change_shift(search, slice, border, threshold);
}

static bool refine_split(struct search *search, uint32_t slice, int64_t threshold)
{
    const struct slice *at = &search->slices[slice];
    const int64_t length = at->end - at->first;

    if (length < 2) {
        return false;
    }
    const uint32_t rank = pick_rank(search, slice);
    int64_t count = 1 + (int64_t)search_below(search, (uint32_t)length - 1);
    if (search_below(search, 2) == 0) {
        const int64_t room = search_room(search, rank).tokens;
        count = count < room ? count : room;
    }
    return rank != at->rank && count > 0 &&
           change_split(search, slice, rank, count, search_below(search, 2) == 0, threshold);
}

static bool refine_swap(struct search *search, uint32_t slice, int64_t threshold)
{
    const uint32_t other = search_below(search, search->slice_count);

    return search->slices[other].sequence != SLICE_NONE &&
           search->slices[other].rank != search->slices[slice].rank &&
           change_swap(search, slice, other, threshold);
}

/* One change of one slice, if it pleases. */
static void refine_once(struct search *search, int64_t threshold)
{
    const uint32_t slice = search_below(search, search->slice_count);
    const uint32_t kind = search_below(search, 10);

    if (search->slices[slice].sequence == SLICE_NONE) {
        return;
    }
    if (kind < 4) {
        const uint32_t rank = pick_rank(search, slice);
        if (rank != search->slices[slice].rank) {
            (void)change_move(search, slice, rank, threshold);
        }
    } else if (kind < 6) {
        (void)refine_swap(search, slice, threshold);
    } else if (kind < 8) {
        (void)refine_shift(search, slice, threshold);
    } else {
        (void)refine_split(search, slice, threshold);
    }
}

void search_align(struct search *search)
{
    for (uint32_t s = 0; s < search->sequence_count; s++) {
        const struct seqsync_mask_shape *shape = &search->profiles[s].sights[0].sight.shape;
        const int64_t size = shape->mask == SEQSYNC_MASK_SPATIAL ? shape->block_tokens : 1;
        for (uint32_t at = search->firsts[s]; size > 1 && at != SLICE_NONE;
             at = search->slices[at].after) {
            const struct slice *slice = &search->slices[at];
            const int64_t low = slice->end - slice->end % size, high = low + size;
            if (slice->after == SLICE_NONE || low == slice->end) {
                continue;
            }
            /* Both slices stay, so that none is joined with another. */
            const bool is_high = high < search->slices[slice->after].end;
            if (low <= slice->first || !change_shift(search, at, low, 0)) {
                (void)(is_high && change_shift(search, at, high, 0));
            }
        }
    }
}

void search_refine(struct search *search, uint64_t moves, uint64_t seed)
{
    /* The first moves may add a twenty-fifth of a rank's share, the last ones none. */
    const double widest = (double)(search->tokens / search->rank_count) / 25;
    const uint64_t soft = moves / 5 * 3;

    search->random = seed;
    *search->work -= SEARCH_MOVE_WORK * (int64_t)moves;
    for (uint64_t i = 0; i < moves && search->rank_count > 1; i++) {
        const double left = (double)(moves - i) / (double)moves;
        search->is_soft = i < soft;
        if (i == soft) {
            search_repair(search);
        }
        refine_once(search, (int64_t)(widest * left * left));
    }
    search->is_soft = false;
}
