/* Queries that others compute. */
#include "daemon/base/vec.h"
#include "daemon/plan/validate/validate.h"

/* Positions of the keys that query @q sees in a chunk; if none, of where they would be. */
struct seen {
    int64_t first;
    int64_t end;
};

static int64_t clamp(int64_t value, int64_t least, int64_t most)
{
    return value < least ? least : value > most ? most : value;
}

static struct seen seen_of(const struct validate_mask *mask, int64_t q,
                           const struct seqsync_chunk *keys)
{
    const int64_t last = keys->position + keys->count;
    struct seen seen;

    validate_mask_keys(mask, q, &seen.first, &seen.end);
    return (struct seen){.first = clamp(seen.first, keys->position, last),
                         .end = clamp(seen.end, keys->position, last)};
}

/* Pairs of queries [begin, end). The later a query, the later are the keys that it sees: if the
 * first and the last see the same, so do all between. Mostly it is all of the chunk or nothing. */
static int64_t count_seen(const struct validate_mask *mask, int64_t begin, int64_t end,
                          const struct seqsync_chunk *keys)
{
    const struct seen first = seen_of(mask, begin, keys), last = seen_of(mask, end - 1, keys);
    const int64_t middle = begin + (end - begin) / 2;

    return first.first == last.first && first.end == last.end
               ? (end - begin) * (first.end - first.first)
               : count_seen(mask, begin, middle, keys) + count_seen(mask, middle, end, keys);
}

/* Keys that the loan's queries see on the node where they go. */
static int64_t count_pairs(const struct validation *v, const struct seqsync_loan *loan,
                           const struct seqsync_chunk *queries)
{
    const struct validate_mask mask = validate_mask_of(v, queries->sequence);
    const int64_t position = queries->position + (loan->first - queries->first);
    int64_t pairs = 0;

    for (uint32_t r = 0; r < v->input->rank_count; r++) {
        const struct plan_part *part = &v->space->parts[r];
        if (v->input->rank_nodes[r] != v->input->rank_nodes[loan->to]) {
            continue;
        }
        for (uint32_t c = validate_chunk_from(part, v->offsets[queries->sequence]);
             c < part->chunk_count && part->chunks[c].sequence == queries->sequence; c++) {
            pairs += count_seen(&mask, position, position + loan->count, &part->chunks[c]);
        }
    }
    return pairs;
}

/* True if @a comes before @b in the order that loans must have. */
static bool is_before(const struct seqsync_loan *a, const struct seqsync_loan *b)
{
    if (a->from != b->from) {
        return a->from < b->from;
    }
    return a->to != b->to ? a->to < b->to : a->first + a->count <= b->first;
}

static const char *check_loan(const struct validation *v, uint32_t i, int64_t *guests)
{
    const struct seqsync_loan *loan = &v->plan->loans[i];
    const uint32_t *nodes = v->input->rank_nodes;

    if (loan->from >= v->input->rank_count || loan->to >= v->input->rank_count ||
        nodes[loan->from] == nodes[loan->to]) {
        return "a loan is not between ranks of two nodes";
    }
    const struct plan_part *holder = &v->space->parts[loan->from];
    const int64_t chunk = validate_find_chunk(holder, loan->first, loan->count);
    if (chunk < 0 ||
        loan->row != holder->chunks[chunk].row + (loan->first - holder->chunks[chunk].first)) {
        return "a loan's queries are not inside one chunk of its lender";
    }
    if (i > 0 && !is_before(loan - 1, loan)) {
        return "loans are not sorted by lender, borrower and query";
    }
    if (loan->guest_row != guests[loan->to]) {
        return "a loan's guest rows do not follow the loan before";
    }
    guests[loan->to] += loan->count;
    const uint32_t mask = validate_mask_of(v, holder->chunks[chunk].sequence).shape.mask;
    if (mask == SEQSYNC_MASK_RECTANGLES || mask == SEQSYNC_MASK_SPATIAL) {
        return "queries under a mask of rectangles, or that see their own block only, are lent";
    }
    v->loan_pairs[i] = count_pairs(v, loan, &holder->chunks[chunk]);
    return v->loan_pairs[i] > 0 ? NULL : "queries are lent to a node where they see nothing";
}

_Static_assert(SEQSYNC_RANKS_MAX <= 1 << 10 && SEQSYNC_NODES_MAX <= 1 << 10 &&
                   SEQSYNC_TOKENS_MAX <= 1 << 28,
               "fit in a key");

/* Of a query that @rank holds, or the end of some, and that is lent to @node. */
static int64_t lent_key(uint32_t rank, uint32_t node, int64_t query)
{
    return ((int64_t)rank << 10 | node) * (2 * (int64_t)SEQSYNC_TOKENS_MAX) + query;
}

/* Loans are looked for by each tile. */
static const char *sort_loans(const struct validation *v)
{
    const struct seqsync_loan *loans = v->plan->loans;
    const uint32_t count = v->plan->loan_count;
    struct sort_item *scratch = vec_new(count, sizeof(*scratch));

    if (!scratch) {
        return "out of memory";
    }
    for (uint32_t i = 0; i < count; i++) {
        const uint32_t node = v->input->rank_nodes[loans[i].to];
        v->lent[i] = (struct sort_item){lent_key(loans[i].from, node, loans[i].first), i};
        v->guests[i] = (struct sort_item){loans[i].to, i};
    }
    sort_items(v->lent, scratch, count);
    sort_items(v->guests, scratch, count);
    free(scratch);
    for (uint32_t i = 1; i < count; i++) {
        if (v->lent[i].key < v->lent[i - 1].key + loans[v->lent[i - 1].value].count) {
            return "a query is lent to a node twice";
        }
    }
    return NULL;
}

const char *validate_loans(const struct validation *v)
{
    if (v->index != SEQSYNC_SPACE_TOKENS || v->plan->loan_count == 0) {
        return NULL;
    }
    if (v->input->query_bytes == 0) {
        return "queries are lent that must stay where they are held";
    }
    if (v->plan->loan_count > PLAN_LOANS_MAX) {
        return "there are more loans than a plan may have";
    }
    int64_t *guests = vec_new(v->input->rank_count, sizeof(*guests));
    const char *why = guests ? NULL : "out of memory";
    for (uint32_t i = 0; !why && i < v->plan->loan_count; i++) {
        why = check_loan(v, i, guests);
    }
    free(guests);
    return why ? why : sort_loans(v);
}

int64_t validate_loan_balance(const struct validation *v, uint32_t rank)
{
    int64_t pairs = 0;

    for (uint32_t i = 0; v->index == SEQSYNC_SPACE_TOKENS && i < v->plan->loan_count; i++) {
        pairs += v->plan->loans[i].to == rank ? v->loan_pairs[i] : 0;
        pairs -= v->plan->loans[i].from == rank ? v->loan_pairs[i] : 0;
    }
    return pairs;
}

bool validate_is_lent(const struct validation *v, uint32_t rank, int64_t first, int64_t count,
                      uint32_t node)
{
    const int64_t begin = lent_key(rank, node, first), end = lent_key(rank, node, first + count);
    uint32_t low = 0, high = v->plan->loan_count;

    /* The last loan before @end: those before it end earlier. */
    while (low < high) {
        const uint32_t middle = low + (high - low) / 2;
        if (v->lent[middle].key < end) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low > 0 && v->lent[low - 1].key + v->plan->loans[v->lent[low - 1].value].count > begin;
}

const struct seqsync_loan *validate_find_guest(const struct validation *v, uint32_t rank,
                                               int64_t guest_row)
{
    const struct seqsync_loan *loans = v->plan->loans;
    uint32_t low = 0, high = v->plan->loan_count;

    /* The last one of @rank that begins at the row or before it. */
    while (low < high) {
        const uint32_t middle = low + (high - low) / 2;
        const struct seqsync_loan *loan = &loans[v->guests[middle].value];
        if (loan->to < rank || (loan->to == rank && loan->guest_row <= guest_row)) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    const struct seqsync_loan *loan = low > 0 ? &loans[v->guests[low - 1].value] : NULL;
    return loan && loan->to == rank && guest_row - loan->guest_row < loan->count ? loan : NULL;
}
