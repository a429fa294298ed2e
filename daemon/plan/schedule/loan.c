#include "daemon/plan/schedule/loan.h"

#include <string.h>

#include "daemon/base/err.h"
#include "daemon/base/sort.h"
#include "daemon/base/vec.h"
#include "daemon/plan/model/profile.h"

#define PIECE_NONE UINT32_MAX

/* A loan of fewer queries is made only if they are all that is left: each is a tile more for every
 * piece of keys. */
#define LOAN_ROWS_LEAST 16

/* Ranks that lend have room for others' queries, which may be given to them next time. */
#define LOAN_ROUNDS 4

/* Rows of more bytes stay where they are: a batch of them could not be counted. */
#define LOAN_BYTES_MAX (INT64_C(1) << 32)

/* Queries of one node that could go to another. */
struct offer {
    int64_t gain;   /* bytes that do not travel */
    int64_t cost;   /* of its pairs; 0: not looked at yet */
    uint32_t piece; /* the first that goes; so do those behind it on its node */
    uint32_t keys;  /* the other node's first piece of the sequence */
    bool is_taken;
};

struct lender {
    struct plan *plan;
    const struct plan_input *input;
    const struct placement *tokens;
    struct sight *sights; /* [sequence_count] */
    int64_t weight;       /* of a pair */
    int64_t *rooms;       /* [rank_count]: cost that a rank can still take */
    uint32_t *next;       /* [piece_count]: the next of the sequence on the same node */
    struct span *spans;   /* [piece_count]: keys that the piece sees, global indices */
    int64_t *fresh;       /* [piece_count]: keys of the other node that no piece before sees */
    struct offer *offers;
    uint32_t offer_count;
    uint32_t offer_capacity;
    uint32_t loan_capacity;
    bool is_full; /* there would have been too many loans */
};

static struct span overlap(const struct span *span, const struct piece *keys)
{
    const int64_t end = keys->first + keys->count;

    return (struct span){.first = span->first > keys->first ? span->first : keys->first,
                         .end = span->end < end ? span->end : end};
}

/* Pairs of queries [first, end), global indices, and the pieces of a node from @keys on. */
static int64_t area_over(const struct lender *lender, int64_t first, int64_t end, uint32_t keys)
{
    const uint32_t sequence = lender->tokens->pieces[keys].sequence;
    const struct sight *sight = &lender->sights[sequence];
    const int64_t offset = lender->plan->offsets[SEQSYNC_SPACE_TOKENS][sequence];
    int64_t area = 0;

    for (uint32_t k = keys; k != PIECE_NONE; k = lender->next[k]) {
        const struct piece *piece = &lender->tokens->pieces[k];
        const struct rect rect = {.q_first = first - offset,
                                  .q_end = end - offset,
                                  .k_first = piece->first - offset,
                                  .k_end = piece->first - offset + piece->count};
        area += geometry_shown(sight, &rect);
    }
    return area;
}

/* ---- what could be lent ---- */

static int add_offer(struct lender *lender, const struct offer *offer)
{
    struct offer *offers = vec_grow(lender->offers, &lender->offer_capacity,
                                    (uint64_t)lender->offer_count + 1, sizeof(*offers));
    if (!offers) {
        return err_origin(-ENOMEM);
    }
    lender->offers = offers;
    offers[lender->offer_count++] = *offer;
    return 0;
}

/* The best offer of the node with the pieces from @queries on to that with those from @keys on. */
static int find_offer(struct lender *lender, uint32_t queries, uint32_t keys)
{
    const struct piece *pieces = lender->tokens->pieces;
    int64_t rows = 0, count = 0; /* that pieces from the current one on read, and have */

    for (uint32_t q = queries; q != PIECE_NONE; q = lender->next[q]) {
        lender->fresh[q] = -1;
    }
    for (uint32_t k = keys; k != PIECE_NONE; k = lender->next[k]) {
        int64_t seen = 0;
        for (uint32_t q = queries; q != PIECE_NONE; q = lender->next[q]) {
            const struct span span = overlap(&lender->spans[q], &pieces[k]);
            if (span.first >= span.end) {
                continue;
            }
            const int64_t first = span.first > seen ? span.first : seen;
            const int64_t fresh = span.end > first ? span.end - first : 0;
            count += lender->fresh[q] < 0 ? pieces[q].count : 0;
            lender->fresh[q] = (lender->fresh[q] < 0 ? 0 : lender->fresh[q]) + fresh;
            rows += fresh;
            seen = span.end > seen ? span.end : seen;
        }
    }
    struct offer best = {.keys = keys, .piece = PIECE_NONE, .gain = 1};
    for (uint32_t q = queries; q != PIECE_NONE; q = lender->next[q]) {
        if (lender->fresh[q] < 0) {
            continue;
        }
        const int64_t gain = rows * lender->input->key_bytes - count * lender->input->query_bytes;
        if (gain >= best.gain) {
            best.gain = gain;
            best.piece = q;
        }
        rows -= lender->fresh[q];
        count -= pieces[q].count;
    }
    return best.piece == PIECE_NONE ? 0 : err_trace(add_offer(lender, &best));
}

static int offer_sequence(struct lender *lender, uint32_t sequence)
{
    const struct placement *tokens = lender->tokens;
    const uint32_t first = tokens->sequence_first[sequence];
    const uint32_t end = tokens->sequence_first[sequence + 1];
    const struct sight *sight = &lender->sights[sequence];
    const int64_t offset = lender->plan->offsets[SEQSYNC_SPACE_TOKENS][sequence];
    uint32_t firsts[SEQSYNC_NODES_MAX], nodes[SEQSYNC_NODES_MAX], node_count = 0;
    int r = 0;

    memset(firsts, 0xff, lender->plan->node_count * sizeof(*firsts));
    for (uint32_t p = end; p-- > first;) {
        const struct piece *piece = &tokens->pieces[p];
        const uint32_t node = lender->plan->rank_nodes[piece->rank];
        const struct span keys =
            geometry_keys(sight, piece->first - offset, piece->first - offset + piece->count);
        lender->spans[p] = (struct span){.first = offset + keys.first, .end = offset + keys.end};
        lender->next[p] = firsts[node];
        if (firsts[node] == PIECE_NONE) {
            nodes[node_count++] = node;
        }
        firsts[node] = p;
    }
    /* Rectangles may show anything: what is right for a hull of keys is not for them. And who sees
     * only its own block hardly reads from others. */
    const bool can_lend =
        sight->shape.mask != SEQSYNC_MASK_RECTANGLES && sight->shape.mask != SEQSYNC_MASK_SPATIAL;
    for (uint32_t i = 0; i < node_count && can_lend; i++) {
        for (uint32_t j = 0; r == 0 && j < node_count; j++) {
            r = i == j ? 0 : find_offer(lender, firsts[nodes[i]], firsts[nodes[j]]);
        }
    }
    return err_trace(r);
}

/* ---- what is lent ---- */

/* Counts @area of @loan for the one that computes it, or, negative, gives it back. */
static void charge(const struct lender *lender, const struct seqsync_loan *loan, int64_t area)
{
    lender->rooms[loan->from] += area * lender->weight;
    lender->rooms[loan->to] -= area * lender->weight;
}

static uint32_t roomiest(const struct lender *lender, uint32_t keys)
{
    uint32_t rank = lender->tokens->pieces[keys].rank;

    for (uint32_t k = keys; k != PIECE_NONE; k = lender->next[k]) {
        const uint32_t other = lender->tokens->pieces[k].rank;
        rank = lender->rooms[other] > lender->rooms[rank] ? other : rank;
    }
    return rank;
}

/* The most queries from @first on, at most up to @end, whose pairs cost no more than @room; 0 if
 * they are too few for a loan. */
static int64_t fit(const struct lender *lender, int64_t first, int64_t end, uint32_t keys,
                   int64_t room)
{
    const int64_t least = end - first < LOAN_ROWS_LEAST ? end - first : LOAN_ROWS_LEAST;
    int64_t low = least, high = end - first;

    if (area_over(lender, first, first + least, keys) * lender->weight > room) {
        return 0;
    }
    if (area_over(lender, first, end, keys) * lender->weight <= room) {
        return high;
    }
    while (low < high) {
        const int64_t middle = high - (high - low) / 2;
        if (area_over(lender, first, first + middle, keys) * lender->weight <= room) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    return low;
}

static int add_loan(struct lender *lender, const struct seqsync_loan *loan)
{
    struct plan *plan = lender->plan;
    struct seqsync_loan *loans = vec_grow(plan->loans, &lender->loan_capacity,
                                          (uint64_t)plan->loan_count + 1, sizeof(*loans));
    if (!loans) {
        return err_origin(-ENOMEM);
    }
    plan->loans = loans;
    loans[plan->loan_count++] = *loan;
    return 0;
}

/* 1 if the piece is lent, 0 if there is no room for it, or for another loan, -ENOMEM. */
static int lend_piece(struct lender *lender, const struct piece *piece, uint32_t keys)
{
    const int64_t end = piece->first + piece->count;

    for (int64_t first = piece->first; first < end;) {
        if (lender->plan->loan_count == PLAN_LOANS_MAX) {
            lender->is_full = true;
            return 0;
        }
        struct seqsync_loan loan = {.first = first,
                                    .row = piece->row + (first - piece->first),
                                    .from = piece->rank,
                                    .to = roomiest(lender, keys)};
        loan.count = fit(lender, first, end, keys, lender->rooms[loan.to]);
        if (loan.count == 0) {
            return 0;
        }
        int r = add_loan(lender, &loan);
        if (r < 0) {
            return err_trace(r);
        }
        charge(lender, &loan, area_over(lender, first, first + loan.count, keys));
        first += loan.count;
    }
    return 1;
}

/* No less than what ranks with the pieces from @keys on can still take together. */
static __int128 rooms_at_most(const struct lender *lender, uint32_t keys)
{
    __int128 rooms = 0;

    for (uint32_t k = keys; k != PIECE_NONE; k = lender->next[k]) {
        const int64_t room = lender->rooms[lender->tokens->pieces[k].rank];
        rooms += room > 0 ? room : 0;
    }
    return rooms;
}

static int64_t cost_of(const struct lender *lender, const struct offer *offer)
{
    int64_t area = 0;

    for (uint32_t q = offer->piece; q != PIECE_NONE; q = lender->next[q]) {
        const struct piece *piece = &lender->tokens->pieces[q];
        area += area_over(lender, piece->first, piece->first + piece->count, offer->keys);
    }
    return area * lender->weight;
}

/* All of it or nothing: keys that one piece still needs are not spared. 1, 0, -ENOMEM. */
static int take_offer(struct lender *lender, struct offer *offer)
{
    struct plan *plan = lender->plan;
    const uint32_t loan_count = plan->loan_count;
    int r = 1;

    /* Most offers end here, round after round. */
    offer->cost = offer->cost > 0 ? offer->cost : cost_of(lender, offer);
    if (offer->cost > rooms_at_most(lender, offer->keys)) {
        return 0;
    }
    for (uint32_t q = offer->piece; r == 1 && q != PIECE_NONE; q = lender->next[q]) {
        const struct piece *piece = &lender->tokens->pieces[q];
        if (area_over(lender, piece->first, piece->first + piece->count, offer->keys) > 0) {
            r = lend_piece(lender, piece, offer->keys);
        }
    }
    while (r == 0 && plan->loan_count > loan_count) {
        const struct seqsync_loan *loan = &plan->loans[--plan->loan_count];
        charge(lender, loan,
               -area_over(lender, loan->first, loan->first + loan->count, offer->keys));
    }
    return r;
}

/* The best offers first, until there are as many loans as a plan may have. */
static int take_offers(struct lender *lender)
{
    const uint32_t count = lender->offer_count;
    struct sort_item *order = vec_new(2 * (size_t)count, sizeof(*order));
    int r = order ? 0 : err_origin(-ENOMEM);
    bool is_done = false;

    for (uint32_t i = 0; r == 0 && i < count; i++) {
        order[i] = (struct sort_item){.key = -lender->offers[i].gain, .value = i};
    }
    if (r == 0) {
        sort_items(order, order + count, count);
    }
    for (uint32_t round = 0; r == 0 && !is_done && round < LOAN_ROUNDS; round++) {
        is_done = true;
        for (uint32_t i = 0; r >= 0 && !lender->is_full && i < count; i++) {
            struct offer *offer = &lender->offers[order[i].value];
            r = offer->is_taken ? 0 : take_offer(lender, offer);
            if (r == 1) {
                offer->is_taken = true;
                is_done = false;
            }
        }
        r = r < 0 ? r : 0;
    }
    free(order);
    return err_trace(r);
}

/* By lender, borrower and query; a borrower's guests lie in the same order. */
static int sort_loans(struct plan *plan)
{
    const uint32_t count = plan->loan_count;
    struct sort_item *order = vec_new(2 * (size_t)count, sizeof(*order));
    struct seqsync_loan *sorted = vec_new(count, sizeof(*sorted));
    int64_t *guests = vec_new(plan->rank_count, sizeof(*guests));
    const int r = order && sorted && guests ? 0 : err_origin(-ENOMEM);

    _Static_assert(SEQSYNC_RANKS_MAX <= 1 << 10 && SEQSYNC_TOKENS_MAX <= 1 << 28, "fit in a key");
    if (r == 0) {
        for (uint32_t i = 0; i < count; i++) {
            const struct seqsync_loan *loan = &plan->loans[i];
            order[i].key = (int64_t)loan->from << 38 | (int64_t)loan->to << 28 | loan->first;
            order[i].value = i;
        }
        sort_items(order, order + count, count);
        for (uint32_t i = 0; i < count; i++) {
            sorted[i] = plan->loans[order[i].value];
            sorted[i].guest_row = guests[sorted[i].to];
            guests[sorted[i].to] += sorted[i].count;
        }
        free(plan->loans);
        plan->loans = sorted;
    } else {
        free(sorted);
    }
    free(order);
    free(guests);
    return r;
}

/* ---- who has room ---- */

static void measure_rooms(struct lender *lender)
{
    const struct plan_input *input = lender->input;
    const struct weights weights = weights_of(input);
    const uint32_t ranks = input->rank_count;
    uint64_t speeds = 0;
    __int128 cost = 0, permille = PLAN_COST_PERMILLE;

    lender->weight = weights.spaces[SEQSYNC_SPACE_TOKENS];
    for (uint32_t s = 0; s < input->batch->sequence_count; s++) {
        const struct profile profile = profile_of(input, &weights, s);
        const int64_t offset = lender->plan->offsets[SEQSYNC_SPACE_TOKENS][s];
        for (uint32_t p = lender->tokens->sequence_first[s];
             p < lender->tokens->sequence_first[s + 1]; p++) {
            const struct piece *piece = &lender->tokens->pieces[p];
            const int64_t first = piece->first - offset;
            const int64_t of = profile_cost(&profile, first, first + piece->count);
            lender->rooms[piece->rank] -= of;
            cost += of;
        }
    }
    for (uint32_t r = 0; r < ranks; r++) {
        speeds += input->rank_speeds ? input->rank_speeds[r] : 1;
    }
    for (uint32_t r = 0; r < ranks; r++) {
        const __int128 share = cost * (input->rank_speeds ? input->rank_speeds[r] : 1) / speeds;
        const __int128 has = share > 0 ? -(__int128)lender->rooms[r] * 1000 / share : 0;
        permille = has > permille ? has : permille;
    }
    for (uint32_t r = 0; r < ranks; r++) {
        const __int128 share = cost * (input->rank_speeds ? input->rank_speeds[r] : 1) / speeds;
        const __int128 most = share * permille / 1000;
        lender->rooms[r] += (int64_t)(most < cost ? most : cost); /* nobody needs room for more */
    }
}

int loan_init(struct plan *plan, const struct plan_input *input, const struct placement *tokens)
{
    struct lender lender = {.plan = plan,
                            .input = input,
                            .tokens = tokens,
                            .sights = vec_new(plan->sequence_count, sizeof(*lender.sights)),
                            .rooms = vec_new(plan->rank_count, sizeof(*lender.rooms)),
                            .next = vec_new(tokens->piece_count, sizeof(*lender.next)),
                            .spans = vec_new(tokens->piece_count, sizeof(*lender.spans)),
                            .fresh = vec_new(tokens->piece_count, sizeof(*lender.fresh))};
    const struct seqsync_batch batch = plan_batch(plan);
    int r = lender.sights && lender.rooms && lender.next && lender.spans && lender.fresh
                ? 0
                : err_origin(-ENOMEM);

    const bool is_allowed = input->query_bytes > 0 && input->query_bytes <= LOAN_BYTES_MAX;
    for (uint32_t s = 0; r == 0 && is_allowed && s < plan->sequence_count; s++) {
        lender.sights[s] = geometry_sight(&batch, SEQSYNC_SPACE_TOKENS, s);
        r = offer_sequence(&lender, s);
    }
    if (r == 0 && lender.offer_count > 0) {
        measure_rooms(&lender);
        r = take_offers(&lender);
    }
    if (r == 0 && plan->loan_count > 0) {
        r = sort_loans(plan);
    }
    free(lender.sights);
    free(lender.rooms);
    free(lender.next);
    free(lender.spans);
    free(lender.fresh);
    free(lender.offers);
    return err_trace(r);
}
