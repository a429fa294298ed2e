#include "daemon/plan/schedule/seen.h"

#include <string.h>

#include "daemon/base/err.h"
#include "daemon/base/vec.h"
#include "daemon/plan/model/geometry.h"
#include "daemon/plan/model/spans.h"

#define PIECE_NONE UINT32_MAX

/* The pieces of one sequence by who has them, a rank or a node: lists in the order of positions. */
struct owners {
    const struct placement *placement;
    uint32_t *next;                    /* [piece_count] */
    uint32_t first[SEQSYNC_RANKS_MAX]; /* PIECE_NONE between two sequences */
};

/* Working memory for one sequence after the other. */
struct reader {
    struct plan *plan;
    struct plan_space *space;
    uint32_t index; /* enum seqsync_space */
    bool is_replicated;
    struct seqsync_batch batch;
    struct sight sight; /* of the sequence */
    int64_t key_offset; /* likewise, in the space */
    struct owners queries;
    struct owners keys;
    struct spans spans; /* of keys that somebody sees, positions */
    struct seen found;  /* by sequence, as it is found */
    uint32_t run_capacity;
};

static uint32_t owner_of(const struct reader *reader, const struct piece *piece, bool is_node)
{
    return is_node ? reader->plan->rank_nodes[piece->rank] : piece->rank;
}

static void owners_link(const struct reader *reader, struct owners *owners, uint32_t sequence,
                        bool is_node)
{
    const struct placement *placement = owners->placement;

    for (uint32_t p = placement->sequence_first[sequence + 1];
         p-- > placement->sequence_first[sequence];) {
        const uint32_t owner = owner_of(reader, &placement->pieces[p], is_node);
        owners->next[p] = owners->first[owner];
        owners->first[owner] = p;
    }
}

static void owners_unlink(const struct reader *reader, struct owners *owners, uint32_t sequence,
                          bool is_node)
{
    const struct placement *placement = owners->placement;

    for (uint32_t p = placement->sequence_first[sequence];
         p < placement->sequence_first[sequence + 1]; p++) {
        owners->first[owner_of(reader, &placement->pieces[p], is_node)] = PIECE_NONE;
    }
}

/* Adds what queries [first, end), positions in the sequence, see. */
static int add_seen(struct reader *reader, int64_t first, int64_t end)
{
    const struct sight *sight = &reader->sight;
    int r = 0;

    if (sight->shape.mask != SEQSYNC_MASK_RECTANGLES) {
        const struct span keys = geometry_keys(sight, first, end);
        return spans_add(&reader->spans, keys.first, keys.end);
    }
    for (uint32_t i = 0; r == 0 && i < sight->rectangle_count; i++) {
        struct rect shown;
        struct reach reach;
        if (geometry_rectangle(sight, i, first, end, &shown, &reach)) {
            r = spans_add(&reader->spans, shown.k_first, shown.k_end);
        }
    }
    return err_trace(r);
}

/* Finds the keys that the queries of a list of pieces see. */
static int see(struct reader *reader, uint32_t piece)
{
    const struct placement *tokens = reader->queries.placement;
    const int64_t offset =
        reader->plan->offsets[SEQSYNC_SPACE_TOKENS][tokens->pieces[piece].sequence];
    int r = 0;

    reader->spans.count = 0;
    for (uint32_t p = piece; r == 0 && p != PIECE_NONE; p = reader->queries.next[p]) {
        const int64_t first = tokens->pieces[p].first - offset;
        r = add_seen(reader, first, first + tokens->pieces[p].count);
    }
    return err_trace(r < 0 ? r : spans_merge(&reader->spans));
}

/* Area and return rows of the rank that has the query pieces from @piece on. */
static int read_rank(struct reader *reader, uint32_t piece)
{
    const struct placement *tokens = reader->queries.placement, *keys = reader->keys.placement;
    const uint32_t rank = tokens->pieces[piece].rank;
    const int64_t offset =
        reader->plan->offsets[SEQSYNC_SPACE_TOKENS][tokens->pieces[piece].sequence];
    struct plan_part *part = &reader->space->parts[rank];

    for (uint32_t p = piece; p != PIECE_NONE; p = reader->queries.next[p]) {
        const int64_t first = tokens->pieces[p].first - offset;
        part->area += geometry_pairs(&reader->sight, first, first + tokens->pieces[p].count);
    }
    if (reader->is_replicated) {
        return 0;
    }
    int r = see(reader, piece);
    if (r < 0) {
        return err_trace(r);
    }
    for (uint32_t i = 0; i < reader->spans.count; i++) {
        part->return_rows += (int64_t)reader->spans.items[i].value - reader->spans.items[i].key;
    }
    uint32_t range = 0;
    for (uint32_t p = reader->keys.first[rank]; p != PIECE_NONE; p = reader->keys.next[p]) {
        const int64_t first = keys->pieces[p].first - reader->key_offset;
        const int64_t end = first + keys->pieces[p].count;
        while (range < reader->spans.count && (int64_t)reader->spans.items[range].value <= first) {
            range++;
        }
        for (uint32_t i = range; i < reader->spans.count && reader->spans.items[i].key < end; i++) {
            part->return_rows -= spans_overlap(&reader->spans.items[i], first, end);
        }
    }
    return 0;
}

int seen_add(struct seen *seen, uint32_t *capacity, const struct seen_run *run)
{
    struct seen_run *runs =
        vec_grow(seen->runs, capacity, (uint64_t)seen->run_count + 1, sizeof(*runs));
    if (!runs) {
        return err_origin(-ENOMEM);
    }
    seen->runs = runs;
    runs[seen->run_count++] = *run;
    return 0;
}

/* The runs of other nodes' rows that the node with the query pieces from @piece on needs. */
static int read_node(struct reader *reader, uint32_t piece)
{
    const struct placement *tokens = reader->queries.placement, *keys = reader->keys.placement;
    const uint32_t node = reader->plan->rank_nodes[tokens->pieces[piece].rank];
    const uint32_t sequence = tokens->pieces[piece].sequence;
    uint32_t range = 0;

    int r = see(reader, piece);
    for (uint32_t p = keys->sequence_first[sequence];
         r == 0 && p < keys->sequence_first[sequence + 1]; p++) {
        const struct piece *key = &keys->pieces[p];
        const int64_t first = key->first - reader->key_offset, end = first + key->count;
        while (range < reader->spans.count && (int64_t)reader->spans.items[range].value <= first) {
            range++;
        }
        if (range == reader->spans.count) {
            break;
        }
        for (uint32_t i = range; r == 0 && reader->plan->rank_nodes[key->rank] != node &&
                                 i < reader->spans.count && reader->spans.items[i].key < end;
             i++) {
            const int64_t from =
                first > reader->spans.items[i].key ? first : reader->spans.items[i].key;
            const struct seen_run run = {.holder_row = key->row + (from - first),
                                         .count =
                                             spans_overlap(&reader->spans.items[i], first, end),
                                         .holder = key->rank,
                                         .node = node};
            r = seen_add(&reader->found, &reader->run_capacity, &run);
        }
    }
    return err_trace(r);
}

/* Everybody who has queries of the sequence. */
static int read_owners(struct reader *reader, uint32_t sequence, bool is_node)
{
    const struct placement *tokens = reader->queries.placement;
    int r = 0;

    owners_link(reader, &reader->queries, sequence, is_node);
    owners_link(reader, &reader->keys, sequence, is_node);
    for (uint32_t p = tokens->sequence_first[sequence];
         r == 0 && p < tokens->sequence_first[sequence + 1]; p++) {
        if (reader->queries.first[owner_of(reader, &tokens->pieces[p], is_node)] == p) {
            r = (is_node ? read_node : read_rank)(reader, p);
        }
    }
    owners_unlink(reader, &reader->queries, sequence, is_node);
    owners_unlink(reader, &reader->keys, sequence, is_node);
    return err_trace(r);
}

/* The rank that has all of a sequence, as most short ones; SEQSYNC_RANKS_MAX if there is none. */
static uint32_t whole_owner(const struct placement *placement, uint32_t sequence)
{
    const uint32_t first = placement->sequence_first[sequence];

    return placement->sequence_first[sequence + 1] == first + 1 ? placement->pieces[first].rank
                                                                : SEQSYNC_RANKS_MAX;
}

/* Whether one node has all pieces of a sequence. */
static bool is_on_one_node(const struct reader *reader, const struct placement *placement,
                           uint32_t sequence, uint32_t node)
{
    for (uint32_t p = placement->sequence_first[sequence];
         p < placement->sequence_first[sequence + 1]; p++) {
        if (reader->plan->rank_nodes[placement->pieces[p].rank] != node) {
            return false;
        }
    }
    return true;
}

static int read_sequence(struct reader *reader, uint32_t sequence)
{
    const struct placement *tokens = reader->queries.placement, *keys = reader->keys.placement;
    const uint32_t owner = whole_owner(tokens, sequence);

    reader->sight = geometry_sight(&reader->batch, reader->index, sequence);
    if (reader->sight.keys == 0) {
        return 0;
    }
    if (owner < SEQSYNC_RANKS_MAX &&
        (reader->is_replicated || whole_owner(keys, sequence) == owner)) {
        /* Nobody reads of others. */
        reader->space->parts[owner].area += geometry_pairs(&reader->sight, 0, reader->sight.tokens);
        return 0;
    }
    reader->key_offset = reader->plan->offsets[reader->index][sequence];
    int r = read_owners(reader, sequence, /* is_node= */ false);
    const uint32_t node =
        reader->plan->rank_nodes[tokens->pieces[tokens->sequence_first[sequence]].rank];
    if (r == 0 && !reader->is_replicated && reader->plan->node_count > 1 &&
        !(is_on_one_node(reader, tokens, sequence, node) &&
          is_on_one_node(reader, keys, sequence, node))) {
        r = read_owners(reader, sequence, /* is_node= */ true);
    }
    return err_trace(r);
}

/* Counting sort by holder and node: sequences, and in them rows, ascend already. */
static int sort_runs(const struct reader *reader, struct seen *ret)
{
    const uint32_t nodes = reader->plan->node_count;
    const size_t places = (size_t)reader->plan->rank_count * nodes;
    uint32_t *next = vec_new(places + 1, sizeof(*next));

    ret->runs = vec_new(reader->found.run_count, sizeof(*ret->runs));
    ret->run_count = reader->found.run_count;
    if (!next || !ret->runs) {
        free(next);
        return err_origin(-ENOMEM);
    }
    for (uint32_t i = 0; i < reader->found.run_count; i++) {
        next[(size_t)reader->found.runs[i].holder * nodes + reader->found.runs[i].node + 1]++;
    }
    for (size_t place = 0; place < places; place++) {
        next[place + 1] += next[place];
    }
    for (uint32_t i = 0; i < reader->found.run_count; i++) {
        const struct seen_run *run = &reader->found.runs[i];
        ret->runs[next[(size_t)run->holder * nodes + run->node]++] = *run;
    }
    free(next);
    return 0;
}

int seen_init(struct seen *ret, struct plan *plan, uint32_t space, const struct placement *tokens,
              const struct placement *keys)
{
    struct reader *reader = calloc(1, sizeof(*reader));
    int r = 0;

    memset(ret, 0, sizeof(*ret));
    if (!reader) {
        return err_origin(-ENOMEM);
    }
    reader->plan = plan;
    reader->batch = plan_batch(plan);
    reader->space = &plan->spaces[space];
    reader->index = space;
    reader->is_replicated =
        space == SEQSYNC_SPACE_CONTEXT && plan->context_role == SEQSYNC_REPLICATED;
    reader->queries.placement = tokens;
    reader->keys.placement = keys;
    reader->queries.next = vec_new(tokens->piece_count, sizeof(*reader->queries.next));
    reader->keys.next = vec_new(keys->piece_count, sizeof(*reader->keys.next));
    if (!reader->queries.next || !reader->keys.next) {
        r = err_origin(-ENOMEM);
    }
    memset(reader->queries.first, 0xff, sizeof(reader->queries.first));
    memset(reader->keys.first, 0xff, sizeof(reader->keys.first));
    for (uint32_t s = 0; r == 0 && s < plan->sequence_count; s++) {
        r = read_sequence(reader, s);
    }
    if (r == 0) {
        r = sort_runs(reader, ret);
    }
    free(reader->queries.next);
    free(reader->keys.next);
    spans_deinit(&reader->spans);
    free(reader->found.runs);
    free(reader);
    return err_trace(r);
}

void seen_deinit(struct seen *seen)
{
    free(seen->runs);
    memset(seen, 0, sizeof(*seen));
}
