/* The first stage: ranks are filled one after the other from both ends of the batch. */
#include <assert.h>

#include "daemon/base/err.h"
#include "daemon/base/vec.h"
#include "daemon/plan/search/search.h"

/* In looks at a slice, for each sequence. */
#define BUILD_WORK 10

/* What is not placed yet. Sequences are numbered by their place in by_work. */
struct builder {
    struct search *search;
    struct rest *rests;   /* [sequence_count] */
    int64_t *tokens_from; /* [sequence_count + 1]: of whole sequences from there to the last */
    int64_t *cost_from;
    uint32_t heavy; /* the first that is not placed */
    uint32_t light; /* one beyond the last that is not placed */
};

/* The queries [first, end) of a sequence. */
struct rest {
    int64_t first;
    int64_t end;
    uint32_t low_slice; /* the last slice below, SLICE_NONE if there is none */
};

static uint32_t sequence_at(const struct builder *b, uint32_t at)
{
    return b->search->by_work[at];
}

static int64_t cost_at(const struct builder *b, uint32_t at, int64_t first, int64_t end)
{
    return profile_cost(&b->search->profiles[sequence_at(b, at)], first, end);
}

/* A new slice behind the last one below, unless it makes a neighbour longer. */
static void place(struct builder *b, uint32_t at, int64_t first, int64_t end, uint32_t rank)
{
    struct search *search = b->search;
    const uint32_t sequence = sequence_at(b, at);
    struct rest *rest = &b->rests[at];
    const uint32_t low = rest->low_slice;
    const uint32_t high = low != SLICE_NONE ? search->slices[low].after : search->firsts[sequence];
    const bool is_low = first == rest->first;

    if (is_low && low != SLICE_NONE && search->slices[low].rank == rank) {
        search_resize(search, low, search->slices[low].first, end);
    } else if (!is_low && high != SLICE_NONE && search->slices[high].rank == rank) {
        search_resize(search, high, first, search->slices[high].end);
    } else {
        const uint32_t made = search_add(search, sequence, first, end, rank, low);
        assert(made != SLICE_NONE);
        rest->low_slice = is_low ? made : low;
    }
    if (is_low) {
        rest->first = end;
    } else {
        rest->end = first;
    }
}

/* What about @tokens tokens from the light end cost. */
static int64_t light_cost(const struct builder *b, int64_t tokens)
{
    const uint32_t last = b->light - 1;
    const struct rest *rest = &b->rests[last];
    const int64_t count = rest->end - rest->first;

    if (last == b->heavy) {
        return cost_at(b, last, rest->first, rest->first + (tokens < count ? tokens : count));
    }
    if (tokens <= count) {
        return cost_at(b, last, rest->end - tokens, rest->end);
    }
    /* Whole sequences, found by their sums; then a part of the next. */
    uint32_t low = b->heavy + 1, high = last;
    tokens -= count;
    while (low < high) {
        const uint32_t middle = low + (high - low) / 2;
        if (b->tokens_from[middle] - b->tokens_from[last] <= tokens) {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    int64_t cost =
        cost_at(b, last, rest->first, rest->end) + b->cost_from[low] - b->cost_from[last];
    tokens -= b->tokens_from[low] - b->tokens_from[last];
    if (tokens > 0 && low > b->heavy + 1) {
        const int64_t end = b->rests[low - 1].end;
        cost += cost_at(b, low - 1, end > tokens ? end - tokens : 0, end);
    }
    return cost;
}

/* Whether a rank with room for @cost may take the last @count queries of the heavy sequence and the
 * rest of @tokens from the light end. */
static bool fits(const struct builder *b, int64_t count, int64_t tokens, int64_t cost)
{
    const int64_t end = b->rests[b->heavy].end;

    return cost_at(b, b->heavy, end - count, end) + light_cost(b, tokens - count) <= cost;
}

/* As many queries from the tail of the heavy sequence as leave room for light tokens. */
static int64_t heavy_count(const struct builder *b, int64_t tokens, int64_t cost)
{
    const struct rest *rest = &b->rests[b->heavy];
    const int64_t most = rest->end - rest->first;
    int64_t low = 0, high = most < tokens ? most : tokens;

    /* Most short sequences are taken as they are. */
    if (fits(b, high, tokens, cost)) {
        return high;
    }
    for (high -= high > 0; low < high;) {
        const int64_t middle = high - (high - low) / 2;
        if (fits(b, middle, tokens, cost)) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    return low;
}

/* Whether a sequence that is not cut yet should stay whole though it is more than the share that is
 * left: if it fits the budgets, and half of it the share. */
static bool stays_whole(const struct builder *b, const struct search_rank *rank, int64_t tokens)
{
    const struct rest *rest = &b->rests[b->heavy];
    const int64_t count = rest->end - rest->first;

    return count == b->search->profiles[sequence_at(b, b->heavy)].tokens &&
           count / 2 <= tokens - rank->tokens && count <= rank->token_most - rank->tokens &&
           cost_at(b, b->heavy, rest->first, rest->end) <= rank->cost_most - rank->cost;
}

/* Whether it is left to another rank, that has enough room for all of it: only where work may be so
 * uneven that this one may stay as it is. */
static bool is_left(const struct builder *b, const struct search_rank *rank, uint32_t at)
{
    const struct rest *rest = &b->rests[at];
    const int64_t count = rest->end - rest->first;

    return rank->tokens > 0 && rank->cost_most / 11 >= rank->cost_share / 10 &&
           count == b->search->profiles[sequence_at(b, at)].tokens && count <= rank->token_most &&
           cost_at(b, at, rest->first, rest->end) <= rank->cost_most;
}

static void take_heavy(struct builder *b, uint32_t rank_index, int64_t tokens)
{
    const struct search_rank *rank = &b->search->ranks[rank_index];

    while (b->heavy < b->light && rank->tokens < tokens && rank->cost < rank->cost_most) {
        struct rest *rest = &b->rests[b->heavy];
        int64_t count = heavy_count(b, tokens - rank->tokens, rank->cost_most - rank->cost);
        if (stays_whole(b, rank, tokens)) {
            count = rest->end - rest->first;
        } else if (is_left(b, rank, b->heavy)) {
            break;
        }
        if (count > 0) {
            place(b, b->heavy, rest->end - count, rest->end, rank_index);
        }
        if (rest->first < rest->end) {
            break;
        }
        b->heavy++;
    }
}

static void take_light(struct builder *b, uint32_t rank_index, int64_t tokens)
{
    const struct search_rank *rank = &b->search->ranks[rank_index];

    while (b->light > b->heavy && rank->tokens < tokens) {
        struct rest *rest = &b->rests[b->light - 1];
        const int64_t count = rest->end - rest->first;
        const int64_t room = tokens - rank->tokens;
        if (b->light - 1 == b->heavy) {
            const int64_t fits =
                profile_fit_low(&b->search->profiles[sequence_at(b, b->heavy)], rest->first,
                                rest->first + (count < room ? count : room),
                                rank->cost_most > rank->cost ? rank->cost_most - rank->cost : 0);
            if (fits > 0) {
                place(b, b->heavy, rest->first, rest->first + fits, rank_index);
            }
            b->heavy += rest->first == rest->end;
            return;
        }
        const int64_t whole = b->search->profiles[sequence_at(b, b->light - 1)].tokens;
        /* A short sequence stays whole, if need be by half of what a rank may have beyond its
         * share. */
        const int64_t more =
            count == whole && rank->token_most > tokens ? (rank->token_most - tokens) / 2 : 0;
        if (count <= room + more) {
            place(b, b->light - 1, rest->first, rest->end, rank_index);
            b->light--;
        } else if (is_left(b, rank, b->light - 1)) {
            return;
        } else if (count > rank->token_most / 2 || count < whole) {
            place(b, b->light - 1, rest->end - room, rest->end, rank_index);
        } else {
            return;
        }
    }
}

/* What no rank took: to those who have room, else to those who are least beyond their budget. */
static void place_rest(struct builder *b)
{
    for (; b->light > b->heavy; b->light--) {
        struct rest *rest = &b->rests[b->light - 1];
        while (rest->first < rest->end) {
            const uint32_t rank = search_roomiest(b->search);
            const struct search_room room = search_room(b->search, rank);
            int64_t count = rest->end - rest->first;
            const int64_t most = room.tokens < count ? room.tokens : count;
            const int64_t fits =
                most > 0 && room.cost > 0
                    ? profile_fit_high(&b->search->profiles[sequence_at(b, b->light - 1)],
                                       rest->end - most, rest->end, room.cost)
                    : 0;
            /* Ever smaller pieces would never end. */
            const bool is_worth_it = fits >= count || fits > b->search->ranks[rank].token_share / 8;
            if (b->search->slice_count + (b->light - b->heavy) + 1 < b->search->slice_capacity &&
                is_worth_it) {
                count = fits < count ? fits : count;
            }
            place(b, b->light - 1, rest->end - count, rest->end, rank);
        }
    }
}

static void fill(struct builder *b)
{
    struct search *search = b->search;
    int64_t tokens_left = search->tokens, shares_left = 0;

    for (uint32_t r = 0; r < search->rank_count; r++) {
        shares_left += search->ranks[r].token_share;
    }
    for (uint32_t i = 0; i < search->rank_count && b->heavy < b->light; i++) {
        const uint32_t r = search->rank_order[i];
        struct search_rank *rank = &search->ranks[r];
        /* As many of the tokens that are left as of the shares that are left. */
        int64_t tokens = shares_left > 0
                             ? (int64_t)((__int128)tokens_left * rank->token_share / shares_left)
                             : tokens_left;
        tokens = tokens > rank->token_most ? rank->token_most : tokens;
        take_heavy(b, r, tokens);
        take_light(b, r, tokens);
        tokens_left -= rank->tokens;
        shares_left -= rank->token_share;
    }
    place_rest(b);
}

/* Parts that were placed from two ends may touch. */
static void join_all(struct search *search)
{
    for (uint32_t s = 0; s < search->sequence_count; s++) {
        for (uint32_t at = search->firsts[s]; at != SLICE_NONE; at = search->slices[at].after) {
            search_join(search, at);
        }
    }
}

int search_build(struct search *search)
{
    const uint32_t count = search->sequence_count;
    struct builder b = {.search = search,
                        .rests = vec_new(count, sizeof(*b.rests)),
                        .tokens_from = vec_new((size_t)count + 1, sizeof(*b.tokens_from)),
                        .cost_from = vec_new((size_t)count + 1, sizeof(*b.cost_from)),
                        .light = count};
    int r = b.rests && b.tokens_from && b.cost_from ? 0 : err_origin(-ENOMEM);

    search_clear(search);
    *search->work -= BUILD_WORK * (int64_t)count;
    for (uint32_t at = count; r == 0 && at-- > 0;) {
        const int64_t tokens = search->profiles[sequence_at(&b, at)].tokens;
        b.rests[at] = (struct rest){.end = tokens, .low_slice = SLICE_NONE};
        b.tokens_from[at] = b.tokens_from[at + 1] + tokens;
        b.cost_from[at] = b.cost_from[at + 1] + cost_at(&b, at, 0, tokens);
    }
    if (r == 0) {
        fill(&b);
        join_all(search);
    }
    free(b.rests);
    free(b.tokens_from);
    free(b.cost_from);
    return r;
}

/* Cuts the batch into runs, as long as ranks may have. */
void search_build_within_memory(struct search *search)
{
    uint32_t rank = 0;
    int64_t left = search->ranks[0].token_most;

    search_clear(search);
    for (uint32_t s = 0; s < search->sequence_count; s++) {
        uint32_t before = SLICE_NONE;
        for (int64_t at = 0; at < search->profiles[s].tokens;) {
            while (left == 0) {
                left = search->ranks[++rank].token_most;
            }
            const int64_t rest = search->profiles[s].tokens - at;
            const int64_t count = rest < left ? rest : left;
            before = search_add(search, s, at, at + count, rank, before);
            assert(before != SLICE_NONE);
            at += count;
            left -= count;
        }
    }
}
