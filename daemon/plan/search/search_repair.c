/* The second stage: ranks that have too much are relieved. */
#include "daemon/plan/search/search_change.h"

/* A chain of borders may have to move, one after the other; each step makes a slice more. Who holds
 * hundreds of short sequences gets rid of too many tokens in as many steps. */
#define ROUNDS 6
#define TRIES 400

/* Of a rank. */
#define SLICES_TRIED 64

/* Work of a repair, see choice.h: where budgets can be kept, that was enough for all packs of
 * documents and videos that were tried. Where they cannot, there would be no end. */
#define REPAIR_WORK 15000
#define REPAIR_WORK_PER_SLICE 25
#define REPAIR_WORK_PER_RANK 200

/* Likewise: to find how much fits into a rank, and to try a change, or an exchange. */
#define FIT_WORK 6
#define CHANGE_WORK 8
#define EXCHANGE_WORK 20

/* How many queries at one end of @slice relieve its rank and fit into @rank. 0 if none do. */
static int64_t relief(struct search *search, uint32_t slice, uint32_t rank, bool is_high)
{
    const struct slice *at = &search->slices[slice];
    const struct profile *profile = &search->profiles[at->sequence];
    const struct search_room over = search_room(search, at->rank);
    const struct search_room room = search_room(search, rank);
    const int64_t length = at->end - at->first;
    const int64_t most = room.tokens < length ? room.tokens : length;

    if (most <= 0 || room.cost <= 0) {
        return 0;
    }
    *search->work -= FIT_WORK;
    const int64_t fits = is_high ? profile_fit_high(profile, at->end - most, at->end, room.cost)
                                 : profile_fit_low(profile, at->first, at->first + most, room.cost);
    if (fits == 0) {
        return 0;
    }
    int64_t wanted = over.tokens < 0 ? -over.tokens : 1;
    if (over.cost < 0) {
        const int64_t less = is_high ? profile_fit_high(profile, at->first, at->end, -over.cost - 1)
                                     : profile_fit_low(profile, at->first, at->end, -over.cost - 1);
        wanted = less + 1 > wanted ? less + 1 : wanted;
    }
    return fits < wanted ? fits : wanted < length ? wanted : length;
}

static bool relieve_to(struct search *search, uint32_t slice, uint32_t rank, int64_t threshold)
{
    const int64_t length = search->slices[slice].end - search->slices[slice].first;

    if (search->slices[slice].rank == rank) {
        return false;
    }
    for (int is_high = 1; is_high >= 0; is_high--) {
        const int64_t count = relief(search, slice, rank, is_high);
        *search->work -= count > 0 ? CHANGE_WORK : 1;
        if (count == length && change_move(search, slice, rank, threshold)) {
            return true;
        }
        if (count > 0 && count < length &&
            change_split(search, slice, rank, count, is_high, threshold)) {
            return true;
        }
    }
    return false;
}

static bool relieve(struct search *search, uint32_t rank, int64_t threshold)
{
    const uint32_t to = search_roomiest(search);
    uint32_t slices[SLICES_TRIED], count = 0;

    /* What is tried and undone changes its place in the list. */
    for (uint32_t at = search->ranks[rank].first_slice; at != SLICE_NONE && count < SLICES_TRIED;
         at = search->slices[at].rank_after) {
        slices[count++] = at;
    }
    for (uint32_t i = 0; i < count; i++) {
        const uint32_t at = slices[i];
        const uint32_t before = search->slices[at].before, after = search->slices[at].after;
        if ((before != SLICE_NONE &&
             relieve_to(search, at, search->slices[before].rank, threshold)) ||
            (after != SLICE_NONE &&
             relieve_to(search, at, search->slices[after].rank, threshold)) ||
            relieve_to(search, at, to, threshold)) {
            return true;
        }
    }
    return false;
}

/* The slice of @rank whose queries cost most, or least, on average; SLICE_NONE if it has none that
 * can be cut. */
static uint32_t extreme_slice(const struct search *search, uint32_t rank, bool is_most)
{
    uint32_t best = SLICE_NONE;
    double best_cost = 0;

    for (uint32_t at = search->ranks[rank].first_slice; at != SLICE_NONE;
         at = search->slices[at].rank_after) {
        const struct slice *slice = &search->slices[at];
        const double cost = (double)slice->cost / (double)(slice->end - slice->first);
        if (slice->end - slice->first > 1 &&
            (best == SLICE_NONE || (is_most ? cost > best_cost : cost < best_cost))) {
            best = at;
            best_cost = cost;
        }
    }
    return best;
}

/* The rank with most room for cost, whatever it holds. */
static uint32_t idlest(const struct search *search)
{
    uint32_t best = 0;

    for (uint32_t r = 1; r < search->rank_count; r++) {
        if (search_room(search, r).cost > search_room(search, best).cost) {
            best = r;
        }
    }
    return best;
}

/* The rank with most room for tokens, whatever it computes. */
static uint32_t emptiest(const struct search *search)
{
    uint32_t best = 0;

    for (uint32_t r = 1; r < search->rank_count; r++) {
        if (search_room(search, r).tokens > search_room(search, best).tokens) {
            best = r;
        }
    }
    return best;
}

/* Costly queries against cheap ones, for those who have room for work but not for tokens. */
static bool relieve_by_exchange(struct search *search, uint32_t rank)
{
    const uint32_t to = idlest(search);
    const uint32_t slice = extreme_slice(search, rank, true);
    const uint32_t other = extreme_slice(search, to, false);

    *search->work -= EXCHANGE_WORK;
    if (to == rank || slice == SLICE_NONE || other == SLICE_NONE) {
        return false;
    }
    const struct slice *a = &search->slices[slice], *b = &search->slices[other];
    const int64_t gain = a->cost / (a->end - a->first) - b->cost / (b->end - b->first);
    const int64_t over = -search_room(search, rank).cost, room = search_room(search, to).cost;
    if (gain <= 0 || over <= 0 || room <= 0) {
        return false;
    }
    int64_t count = (over < room ? over : room) / gain + 1;
    const int64_t shorter =
        a->end - a->first < b->end - b->first ? a->end - a->first - 1 : b->end - b->first - 1;
    count = count < shorter ? count : shorter;
    for (; count > 0; count /= 2) {
        if (change_exchange(search, slice, count, other, count, CHANGE_ANY_ROWS)) {
            return true;
        }
    }
    return false;
}

/* Many cheap queries against few costly ones, for those who have too many tokens where nobody has
 * room for work. */
static bool relieve_of_tokens(struct search *search, uint32_t rank)
{
    const uint32_t to = emptiest(search);
    const uint32_t slice = extreme_slice(search, rank, false);
    const uint32_t other = extreme_slice(search, to, true);

    *search->work -= EXCHANGE_WORK;
    if (to == rank || slice == SLICE_NONE || other == SLICE_NONE) {
        return false;
    }
    const struct slice *a = &search->slices[slice], *b = &search->slices[other];
    const int64_t cheap = a->cost / (a->end - a->first) + 1;
    const int64_t costly = b->cost / (b->end - b->first) + 1;
    const int64_t over = -search_room(search, rank).tokens, room = search_room(search, to).tokens;
    if (costly <= cheap || over <= 0 || room <= 0) {
        return false;
    }
    int64_t count = (over < room ? over : room) * costly / (costly - cheap) + 1;
    count = count < a->end - a->first - 1 ? count : a->end - a->first - 1;
    for (; count > 1; count /= 2) {
        const int64_t cost = profile_cost(&search->profiles[a->sequence], a->end - count, a->end);
        const int64_t back =
            profile_fit_high(&search->profiles[b->sequence], b->first + 1, b->end, cost);
        if (back > 0 && change_exchange(search, slice, count, other, back, CHANGE_ANY_ROWS)) {
            return true;
        }
    }
    return false;
}

/* First what is worth its rows, then whatever there is. */
static bool relieve_somehow(struct search *search, uint32_t rank)
{
    return relieve(search, rank, 0) || relieve(search, rank, CHANGE_ANY_ROWS) ||
           relieve_by_exchange(search, rank) || relieve_of_tokens(search, rank);
}

void search_repair(struct search *search)
{
    const int64_t most = REPAIR_WORK + REPAIR_WORK_PER_SLICE * (int64_t)search->slice_count +
                         REPAIR_WORK_PER_RANK * (int64_t)search->rank_count;
    const int64_t end = *search->work > most ? *search->work - most : 0;
    bool is_moving = true;

    for (uint32_t round = 0; is_moving && round < ROUNDS; round++) {
        is_moving = false;
        for (uint32_t i = 0; i<search->rank_count && * search->work> end; i++) {
            const uint32_t r = search->rank_order[i];
            for (uint32_t tries = 0; tries < TRIES && search_over(search, r, 0, 0) > 0; tries++) {
                if (*search->work <= end || !relieve_somehow(search, r)) {
                    break;
                }
                is_moving = true;
            }
        }
    }
}
