/* Small changes: each is made, judged, and undone if it does not please. */
#include "daemon/plan/search/search_change.h"

#include <assert.h>

/* At most two ranks and two sequences are touched by a change. */
struct change {
    uint32_t ranks[2];
    uint32_t sequences[2];
    int64_t over; /* tokens' worth beyond budgets that it adds */
    int64_t rows; /* that the two read before */
    int64_t threshold;
};

static int64_t rows_of(const struct search *search, const struct change *change)
{
    int64_t rows = 0;

    for (uint32_t i = 0; i < 2; i++) {
        rows += search_rows(search, change->ranks[i], change->sequences[0]);
        if (change->sequences[1] != change->sequences[0]) {
            rows += search_rows(search, change->ranks[i], change->sequences[1]);
        }
    }
    return rows;
}

/* Begins a change by which the first rank gives @cost and @tokens to the second; false if it will
 * not please whatever is read. That is cheap to say, and the most frequent answer. */
static bool begin(const struct search *search, struct change *change, int64_t cost, int64_t tokens)
{
    const uint32_t from = change->ranks[0], to = change->ranks[1];

    change->over = search_over(search, from, -cost, -tokens) +
                   search_over(search, to, cost, tokens) - search_over(search, from, 0, 0) -
                   search_over(search, to, 0, 0);
    if (change->threshold == CHANGE_ANY_ROWS) {
        return change->over < 0;
    }
    if (change->over > 0 && !search->is_soft) {
        return false;
    }
    change->rows = rows_of(search, change);
    return true;
}

/* Whether the change, which is made, pleases. */
static bool pleases(const struct search *search, const struct change *change)
{
    return change->threshold == CHANGE_ANY_ROWS ||
           rows_of(search, change) - change->rows + search->over_weight * change->over <=
               change->threshold;
}

static struct change change_of(const struct search *search, uint32_t slice, uint32_t rank,
                               int64_t threshold)
{
    const struct slice *at = &search->slices[slice];

    return (struct change){.ranks = {at->rank, rank},
                           .sequences = {at->sequence, at->sequence},
                           .threshold = threshold};
}

bool change_move(struct search *search, uint32_t slice, uint32_t rank, int64_t threshold)
{
    const struct slice *at = &search->slices[slice];
    struct change change = change_of(search, slice, rank, threshold);

    if (!begin(search, &change, at->cost, at->end - at->first)) {
        return false;
    }
    search_move(search, slice, rank);
    if (!pleases(search, &change)) {
        search_move(search, slice, change.ranks[0]);
        return false;
    }
    search_join(search, slice);
    return true;
}

bool change_swap(struct search *search, uint32_t slice, uint32_t other, int64_t threshold)
{
    const struct slice *a = &search->slices[slice], *b = &search->slices[other];
    struct change change = change_of(search, slice, b->rank, threshold);

    change.sequences[1] = b->sequence;
    if (!begin(search, &change, a->cost - b->cost, (a->end - a->first) - (b->end - b->first))) {
        return false;
    }
    search_move(search, slice, change.ranks[1]);
    search_move(search, other, change.ranks[0]);
    if (!pleases(search, &change)) {
        search_move(search, slice, change.ranks[0]);
        search_move(search, other, change.ranks[1]);
        return false;
    }
    search_join(search, slice);
    /* It may have been joined to the first one. */
    if (search->slices[other].sequence != SLICE_NONE) {
        search_join(search, other);
    }
    return true;
}

bool change_shift(struct search *search, uint32_t slice, int64_t border, int64_t threshold)
{
    const uint32_t next = search->slices[slice].after;
    const struct slice old = search->slices[slice];
    const int64_t end = search->slices[next].end;
    struct change change = change_of(search, slice, search->slices[next].rank, threshold);

    if (border <= old.first) {
        return change_move(search, slice, change.ranks[1], threshold);
    }
    if (border >= end) {
        return change_move(search, next, change.ranks[0], threshold);
    }
    const int64_t cost = profile_cost(&search->profiles[old.sequence], old.first, border);
    if (!begin(search, &change, old.cost - cost, old.end - border)) {
        return false;
    }
    search_resize(search, slice, old.first, border);
    search_resize(search, next, border, end);
    if (!pleases(search, &change)) {
        search_resize(search, slice, old.first, old.end);
        search_resize(search, next, old.end, end);
        return false;
    }
    return true;
}

bool change_split(struct search *search, uint32_t slice, uint32_t rank, int64_t count, bool is_high,
                  int64_t threshold)
{
    const struct slice old = search->slices[slice];
    const int64_t border = is_high ? old.end - count : old.first + count;
    const int64_t first = is_high ? border : old.first, end = is_high ? old.end : border;
    struct change change = change_of(search, slice, rank, threshold);

    if (!begin(search, &change, profile_cost(&search->profiles[old.sequence], first, end), count)) {
        return false;
    }
    search_resize(search, slice, is_high ? old.first : border, is_high ? border : old.end);
    const uint32_t made =
        search_add(search, old.sequence, first, end, rank, is_high ? slice : old.before);
    if (made != SLICE_NONE) {
        if (pleases(search, &change)) {
            search_join(search, made);
            return true;
        }
        search_remove(search, made);
    }
    search_resize(search, slice, old.first, old.end);
    return false;
}

bool change_exchange(struct search *search, uint32_t slice, int64_t count, uint32_t other,
                     int64_t other_count, int64_t threshold)
{
    const struct slice a = search->slices[slice], b = search->slices[other];
    const int64_t a_end = a.end - count, b_end = b.end - other_count;
    const int64_t cost = profile_cost(&search->profiles[a.sequence], a_end, a.end) -
                         profile_cost(&search->profiles[b.sequence], b_end, b.end);
    struct change change = change_of(search, slice, b.rank, threshold);

    change.sequences[1] = b.sequence;
    if (!begin(search, &change, cost, count - other_count)) {
        return false;
    }
    search_resize(search, slice, a.first, a_end);
    const uint32_t from_a = search_add(search, a.sequence, a_end, a.end, b.rank, slice);
    search_resize(search, other, b.first, b_end);
    const uint32_t from_b = search_add(search, b.sequence, b_end, b.end, a.rank, other);
    if (from_a != SLICE_NONE && from_b != SLICE_NONE && pleases(search, &change)) {
        search_join(search, from_a);
        if (search->slices[from_b].sequence != SLICE_NONE) {
            search_join(search, from_b);
        }
        return true;
    }
    if (from_b != SLICE_NONE) {
        search_remove(search, from_b);
    }
    search_resize(search, other, b.first, b.end);
    if (from_a != SLICE_NONE) {
        search_remove(search, from_a);
    }
    search_resize(search, slice, a.first, a.end);
    return false;
}
