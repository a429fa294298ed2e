/* What loans change for everybody: keys that lent queries saw are read by nobody there any more, if
 * no other query of the node sees them, and by those who borrow the queries instead. Each node with
 * keys of a sequence is looked at once, with all queries of the sequence that go there. */
#include <string.h>

#include "daemon/base/err.h"
#include "daemon/base/vec.h"
#include "daemon/plan/model/geometry.h"
#include "daemon/plan/model/spans.h"
#include "daemon/plan/schedule/loan.h"

/* Loans of one sequence's queries to one node. */
struct group {
    const struct sort_item *items; /* [count]: by who borrows; value = index of the loan */
    uint32_t count;
    uint32_t sequence;
    uint32_t node;
    uint32_t number; /* from 1 */
    struct sight sight;
    int64_t offset; /* of the sequence */
};

/* Pieces of one sequence that a rank or a node holds. */
struct holding {
    const struct sort_item *items; /* [count]: value = piece */
    uint32_t count;
};

struct applier {
    struct plan *plan;
    const struct placement *tokens;
    struct seqsync_batch batch;
    struct sort_item *loans;    /* [loan_count] by place_of(), and as much to sort them */
    struct sort_item *pieces;   /* [piece_count], likewise */
    struct sort_item *readings; /* [reading_count] by reading_of(), likewise; value = first of
                                   @still, and in the lower half how many */
    uint32_t *piece_group;      /* [piece_count]: the last one that it is lent in */
    uint32_t *rank_group;       /* [rank_count]: the last one that the rank lends in */
    uint32_t *node_group;       /* [node_count]: likewise */
    struct spans spans;         /* keys that somebody sees, global indices */
    struct spans still; /* that nodes see without what they have lent, one after the other */
    struct seen kept;   /* of what was seen without loans */
    uint32_t reading_count;
    uint32_t reading_capacity;
    uint32_t run_capacity;
};

/* The first loan that does not come before one of these ranks and this query. */
static uint32_t find_loan(const struct plan *plan, uint32_t from, uint32_t to, int64_t first)
{
    uint32_t low = 0, high = plan->loan_count;

    while (low < high) {
        const uint32_t middle = low + (high - low) / 2;
        const struct seqsync_loan *loan = &plan->loans[middle];
        if (loan->from != from ? loan->from < from
            : loan->to != to   ? loan->to < to
                               : loan->first < first) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low;
}

void loan_mark(const struct plan *plan, uint32_t rank, int64_t first, uint32_t mark, uint32_t *ret)
{
    /* At most two searches for each borrower. */
    for (uint32_t to = 0;;) {
        const uint32_t at = find_loan(plan, rank, to, first);
        if (at == plan->loan_count || plan->loans[at].from != rank) {
            return;
        }
        const struct seqsync_loan *loan = &plan->loans[at];
        if (loan->first == first) {
            ret[plan->rank_nodes[loan->to]] = mark;
        }
        to = loan->first >= first ? loan->to + 1 : loan->to;
    }
}

uint32_t loan_sequence(const struct plan *plan, const struct seqsync_loan *loan)
{
    const int64_t *offsets = plan->offsets[SEQSYNC_SPACE_TOKENS];
    uint32_t low = 0, high = plan->sequence_count;

    while (low + 1 < high) {
        const uint32_t middle = low + (high - low) / 2;
        if (offsets[middle] <= loan->first) {
            low = middle;
        } else {
            high = middle;
        }
    }
    return low;
}

/* ---- who holds what ---- */

_Static_assert(SEQSYNC_SEQUENCES_MAX <= 1 << 20 && SEQSYNC_NODES_MAX <= 1 << 10 &&
                   SEQSYNC_RANKS_MAX <= 1 << 10,
               "fit in a key");

static int64_t place_of(const struct plan *plan, uint32_t sequence, uint32_t rank)
{
    return (int64_t)sequence << 20 | plan->rank_nodes[rank] << 10 | rank;
}

/* A node that reads keys, their sequence, and the node that has them. */
static int64_t reading_of(uint32_t reader, uint32_t sequence, uint32_t node)
{
    return (int64_t)reader << 30 | sequence << 10 | node;
}

/* The first item whose key is at least @key. */
static uint32_t find_item(const struct sort_item *items, uint32_t count, int64_t key)
{
    uint32_t low = 0, high = count;

    while (low < high) {
        const uint32_t middle = low + (high - low) / 2;
        if (items[middle].key < key) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low;
}

/* What is in places [first, end). */
static struct holding held_in(const struct applier *applier, int64_t first, int64_t end)
{
    const uint32_t count = applier->tokens->piece_count;
    const uint32_t at = find_item(applier->pieces, count, first);

    return (struct holding){.items = applier->pieces + at,
                            .count = find_item(applier->pieces, count, end) - at};
}

static struct holding held_by_node(const struct applier *applier, uint32_t sequence, uint32_t node)
{
    const int64_t place = (int64_t)sequence << 20 | node << 10;

    return held_in(applier, place, place + (1 << 10));
}

static int sort_all(struct applier *applier)
{
    const struct plan *plan = applier->plan;
    const struct placement *tokens = applier->tokens;
    const uint32_t loans = plan->loan_count, pieces = tokens->piece_count;

    applier->loans = vec_new(2 * (size_t)loans, sizeof(*applier->loans));
    applier->pieces = vec_new(2 * (size_t)pieces, sizeof(*applier->pieces));
    applier->piece_group = vec_new(pieces, sizeof(*applier->piece_group));
    applier->rank_group = vec_new(plan->rank_count, sizeof(*applier->rank_group));
    applier->node_group = vec_new(plan->node_count, sizeof(*applier->node_group));
    if (!applier->loans || !applier->pieces || !applier->piece_group || !applier->rank_group ||
        !applier->node_group) {
        return err_origin(-ENOMEM);
    }
    for (uint32_t i = 0; i < loans; i++) {
        const struct seqsync_loan *loan = &plan->loans[i];
        applier->loans[i].key = place_of(plan, loan_sequence(plan, loan), loan->to);
        applier->loans[i].value = i;
    }
    for (uint32_t p = 0; p < pieces; p++) {
        const struct piece *piece = &tokens->pieces[p];
        applier->pieces[p].key = place_of(plan, piece->sequence, piece->rank);
        applier->pieces[p].value = p;
    }
    sort_items(applier->loans, applier->loans + loans, loans);
    sort_items(applier->pieces, applier->pieces + pieces, pieces);
    return 0;
}

static void applier_deinit(struct applier *applier)
{
    free(applier->loans);
    free(applier->pieces);
    free(applier->readings);
    free(applier->piece_group);
    free(applier->rank_group);
    free(applier->node_group);
    spans_deinit(&applier->spans);
    spans_deinit(&applier->still);
    seen_deinit(&applier->kept);
}

static const struct seqsync_loan *loan_at(const struct applier *applier, const struct group *group,
                                          uint32_t i)
{
    return &applier->plan->loans[group->items[i].value];
}

/* ---- who computes what ---- */

static void move_area(const struct applier *applier, const struct group *group,
                      const struct seqsync_loan *loan)
{
    const struct holding keys = held_by_node(applier, group->sequence, group->node);
    struct plan_part *parts = applier->plan->spaces[SEQSYNC_SPACE_TOKENS].parts;
    int64_t area = 0;

    for (uint32_t k = 0; k < keys.count; k++) {
        const struct piece *piece = &applier->tokens->pieces[keys.items[k].value];
        const struct rect rect = {.q_first = loan->first - group->offset,
                                  .q_end = loan->first - group->offset + loan->count,
                                  .k_first = piece->first - group->offset,
                                  .k_end = piece->first - group->offset + piece->count};
        area += geometry_shown(&group->sight, &rect);
    }
    parts[loan->from].area -= area;
    parts[loan->to].area += area;
}

/* ---- who reads what ---- */

static int add_seen(struct applier *applier, const struct group *group, int64_t first,
                    int64_t count)
{
    const int64_t position = first - group->offset;
    const struct span keys = geometry_keys(&group->sight, position, position + count);

    return err_trace(
        spans_add(&applier->spans, group->offset + keys.first, group->offset + keys.end));
}

/* Finds what queries see, with those that are lent in the group or without, and what the loans
 * [first, end) of it do besides. */
static int see(struct applier *applier, const struct group *group, const struct holding *queries,
               bool with_lent, uint32_t first, uint32_t end)
{
    int r = 0;

    applier->spans.count = 0;
    for (uint32_t i = 0; r == 0 && i < queries->count; i++) {
        const uint64_t p = queries->items[i].value;
        if (with_lent || applier->piece_group[p] != group->number) {
            const struct piece *piece = &applier->tokens->pieces[p];
            r = add_seen(applier, group, piece->first, piece->count);
        }
    }
    for (uint32_t i = first; r == 0 && i < end; i++) {
        const struct seqsync_loan *loan = loan_at(applier, group, i);
        r = add_seen(applier, group, loan->first, loan->count);
    }
    return err_trace(r < 0 ? r : spans_merge(&applier->spans));
}

/* Rows among what was seen that other ranks than @rank hold on the group's node. */
static int64_t count_seen(const struct applier *applier, const struct group *group, uint32_t rank)
{
    const struct holding keys = held_by_node(applier, group->sequence, group->node);
    const struct sort_item *spans = applier->spans.items;
    const uint32_t count = applier->spans.count;
    int64_t rows = 0;

    for (uint32_t k = 0; k < keys.count; k++) {
        const struct piece *piece = &applier->tokens->pieces[keys.items[k].value];
        const int64_t first = piece->first, end = first + piece->count;
        uint32_t i = piece->rank == rank ? count : spans_find(spans, count, first);
        for (; i < count && spans[i].key < end; i++) {
            rows += spans_overlap(&spans[i], first, end);
        }
    }
    return rows;
}

/* @rank has lent some of its queries, or borrows those of the group's loans [first, end), and so
 * reads otherwise from the group's node. */
static int count_reading(struct applier *applier, const struct group *group, uint32_t rank,
                         uint32_t first, uint32_t end)
{
    const int64_t place = place_of(applier->plan, group->sequence, rank);
    const struct holding queries = held_in(applier, place, place + 1);
    int64_t *rows = &applier->plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank].return_rows;
    int r = see(applier, group, &queries, /* with_lent= */ true, 0, 0);

    if (r == 0) {
        *rows -= count_seen(applier, group, rank);
        r = see(applier, group, &queries, /* with_lent= */ false, first, end);
    }
    if (r == 0) {
        *rows += count_seen(applier, group, rank);
    }
    return err_trace(r);
}

/* Notes what @node still sees without what it has lent. */
static int note_reading(struct applier *applier, const struct group *group, uint32_t node)
{
    const struct holding queries = held_by_node(applier, group->sequence, node);
    const uint64_t first = applier->still.count;
    struct sort_item *readings =
        vec_grow(applier->readings, &applier->reading_capacity,
                 2 * ((uint64_t)applier->reading_count + 1), sizeof(*readings));
    if (!readings) {
        return err_origin(-ENOMEM);
    }
    applier->readings = readings;
    int r = see(applier, group, &queries, /* with_lent= */ false, 0, 0);
    for (uint32_t i = 0; r == 0 && i < applier->spans.count; i++) {
        const struct sort_item *span = &applier->spans.items[i];
        r = spans_add(&applier->still, span->key, (int64_t)span->value);
    }
    readings[applier->reading_count++] =
        (struct sort_item){.key = reading_of(node, group->sequence, group->node),
                           .value = first << 32 | applier->spans.count};
    return err_trace(r);
}

/* The piece that has the token. */
static uint32_t find_piece(const struct placement *tokens, int64_t token)
{
    uint32_t low = 0, high = tokens->piece_count;

    while (low + 1 < high) {
        const uint32_t middle = low + (high - low) / 2;
        if (tokens->pieces[middle].first <= token) {
            low = middle;
        } else {
            high = middle;
        }
    }
    return low;
}

static int apply_group(struct applier *applier, const struct group *group)
{
    int r = 0;

    for (uint32_t i = 0; i < group->count; i++) {
        const struct seqsync_loan *loan = loan_at(applier, group, i);
        applier->piece_group[find_piece(applier->tokens, loan->first)] = group->number;
        move_area(applier, group, loan);
    }
    for (uint32_t i = 0, end; r == 0 && i < group->count; i = end) {
        end = i + find_item(group->items + i, group->count - i, group->items[i].key + 1);
        r = count_reading(applier, group, loan_at(applier, group, i)->to, i, end);
    }
    for (uint32_t i = 0; r == 0 && i < group->count; i++) {
        const uint32_t rank = loan_at(applier, group, i)->from;
        const uint32_t node = applier->plan->rank_nodes[rank];
        if (applier->rank_group[rank] != group->number) {
            applier->rank_group[rank] = group->number;
            r = count_reading(applier, group, rank, 0, 0);
        }
        if (r == 0 && applier->node_group[node] != group->number) {
            applier->node_group[node] = group->number;
            r = note_reading(applier, group, node);
        }
    }
    return err_trace(r);
}

static int apply_groups(struct applier *applier)
{
    const struct plan *plan = applier->plan;
    uint32_t number = 0;
    int r = 0;

    for (uint32_t i = 0, end; r == 0 && i < plan->loan_count; i = end) {
        const int64_t place = applier->loans[i].key >> 10;
        const uint32_t sequence = (uint32_t)(place >> 10);
        end = find_item(applier->loans, plan->loan_count, (place + 1) << 10);
        const struct group group = {
            .items = applier->loans + i,
            .count = end - i,
            .sequence = sequence,
            .node = (uint32_t)place & 1023,
            .number = ++number,
            .sight = geometry_sight(&applier->batch, SEQSYNC_SPACE_TOKENS, sequence),
            .offset = plan->offsets[SEQSYNC_SPACE_TOKENS][sequence]};
        r = apply_group(applier, &group);
    }
    if (r == 0) {
        sort_items(applier->readings, applier->readings + applier->reading_count,
                   applier->reading_count);
    }
    return err_trace(r);
}

/* ---- what moves ---- */

static const struct seqsync_chunk *find_chunk(const struct plan_part *holder, int64_t row)
{
    uint32_t low = 0, high = holder->chunk_count;

    while (low + 1 < high) {
        const uint32_t middle = low + (high - low) / 2;
        if (holder->chunks[middle].row <= row) {
            low = middle;
        } else {
            high = middle;
        }
    }
    return &holder->chunks[low];
}

/* Keeps of a run what queries still see that its node has not lent. */
static int keep_seen(struct applier *applier, const struct seen_run *run)
{
    struct plan *plan = applier->plan;
    const struct seqsync_chunk *chunk =
        find_chunk(&plan->spaces[SEQSYNC_SPACE_TOKENS].parts[run->holder], run->holder_row);
    const int64_t key = reading_of(run->node, chunk->sequence, plan->rank_nodes[run->holder]);
    const uint32_t at = find_item(applier->readings, applier->reading_count, key);
    int r = 0;

    if (at == applier->reading_count || applier->readings[at].key != key) {
        return err_trace(seen_add(&applier->kept, &applier->run_capacity, run));
    }
    const struct sort_item *spans = applier->still.items + (applier->readings[at].value >> 32);
    const uint32_t count = (uint32_t)applier->readings[at].value;
    const int64_t first = chunk->first + (run->holder_row - chunk->row), end = first + run->count;
    plan->spared_rows[run->node] += run->count;
    for (uint32_t i = spans_find(spans, count, first); r == 0 && i < count && spans[i].key < end;
         i++) {
        struct seen_run kept = *run;
        kept.holder_row += spans[i].key > first ? spans[i].key - first : 0;
        kept.count = spans_overlap(&spans[i], first, end);
        plan->spared_rows[run->node] -= kept.count;
        r = seen_add(&applier->kept, &applier->run_capacity, &kept);
    }
    return err_trace(r);
}

int loan_apply(struct plan *plan, const struct placement *tokens, struct seen *seen)
{
    struct applier applier = {.plan = plan, .tokens = tokens, .batch = plan_batch(plan)};

    if (plan->loan_count == 0) {
        return 0;
    }
    int r = sort_all(&applier);
    if (r == 0) {
        r = apply_groups(&applier);
    }
    for (uint32_t i = 0; r == 0 && i < seen->run_count; i++) {
        r = keep_seen(&applier, &seen->runs[i]);
    }
    if (r == 0) {
        seen_deinit(seen);
        *seen = applier.kept;
        applier.kept = (struct seen){0};
    }
    applier_deinit(&applier);
    return err_trace(r);
}
