#include "daemon/plan/schedule/tiling.h"

#include <assert.h>
#include <string.h>

#include "daemon/base/err.h"
#include "daemon/base/sort.h"
#include "daemon/base/vec.h"
#include "daemon/plan/model/geometry.h"
#include "daemon/plan/schedule/loan.h"

/* Working memory for one rank after the other. */
struct tiling {
    struct seqsync_tile *tiles; /* as found: by query chunk, then by key; source = holder's rank */
    uint32_t *counts;           /* [rank_count]: tiles by holder, then where its next tile goes */
    struct seqsync_tile
        *unsorted;           /* of one query chunk, with items and scratch: as rectangles are */
    struct sort_item *items; /* key = piece */
    struct sort_item *scratch;
    uint32_t *lent;       /* [node_count]: number of the last query chunk lent to the node */
    uint32_t chunk_count; /* so far, which numbers them */
    uint32_t tile_count;
    uint32_t tile_capacity;
    uint32_t unsorted_capacity;
    uint32_t item_capacity;
    uint32_t scratch_capacity;
};

/* One query chunk and what it sees. */
struct query {
    const struct plan *plan;
    const struct seqsync_chunk *chunk;
    bool is_guest;        /* computed here over the keys of this node only */
    const uint32_t *lent; /* [node_count]: @number if the node computes it over its keys */
    uint32_t number;
    struct sight sight;
    int64_t q_offset; /* of the sequence among the queries, and among the keys */
    int64_t k_offset;
    bool is_replicated;
};

/* The first piece of the query's sequence that ends after key @first, a position in it. */
static uint32_t first_piece(const struct placement *keys, const struct query *query, int64_t first)
{
    uint32_t low = keys->sequence_first[query->chunk->sequence];
    uint32_t high = keys->sequence_first[query->chunk->sequence + 1];

    while (low < high) {
        const uint32_t middle = low + (high - low) / 2;
        if (keys->pieces[middle].first + keys->pieces[middle].count <= query->k_offset + first) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low;
}

/* @rect is in positions of the sequence, tiles are in global indices. */
static struct seqsync_tile tile_of(const struct query *query, const struct piece *piece,
                                   const struct reach *reach, const struct rect *rect)
{
    const struct seqsync_chunk *chunk = query->chunk;
    struct seqsync_tile tile = {
        .q_first = query->q_offset + rect->q_first,
        .k_first = query->k_offset + rect->k_first,
        .q_count = rect->q_end - rect->q_first,
        .k_count = rect->k_end - rect->k_first,
        .q_row = chunk->row + (rect->q_first - chunk->position),
        .k_row = piece->row + (query->k_offset + rect->k_first - piece->first),
        .return_row = -1,
        .source = query->is_replicated ? chunk->rank : piece->rank,
    };

    geometry_band(reach, rect, &tile.band_low, &tile.band_high);
    return tile;
}

/* True if another rank computes the chunk with these keys. */
static bool is_elsewhere(const struct query *query, const struct piece *piece)
{
    const uint32_t *nodes = query->plan->rank_nodes;

    if (query->is_guest) {
        return nodes[piece->rank] != nodes[query->chunk->rank];
    }
    return query->lent[nodes[piece->rank]] == query->number;
}

/* Adds the tile of what @rect shows, if anything. */
static int add_tile(struct tiling *tiling, const struct query *query, const struct piece *piece,
                    const struct reach *reach, struct rect *rect)
{
    if (rect->k_first >= rect->k_end || !geometry_trim(reach, rect)) {
        return 0;
    }
    struct seqsync_tile *tiles = vec_grow(tiling->tiles, &tiling->tile_capacity,
                                          (uint64_t)tiling->tile_count + 1, sizeof(*tiles));
    if (!tiles) {
        return err_origin(-ENOMEM);
    }
    tiling->tiles = tiles;
    tiles[tiling->tile_count] = tile_of(query, piece, reach, rect);
    tiling->counts[tiles[tiling->tile_count++].source]++;
    return 0;
}

/* The tiles of one query chunk and one piece of keys, strip by strip. */
static int add_strips(struct tiling *tiling, const struct query *query, const struct piece *piece)
{
    const struct sight *sight = &query->sight;
    const int64_t q_end = query->chunk->position + query->chunk->count;
    const int64_t k_first = piece->first - query->k_offset, k_end = k_first + piece->count;
    const int64_t first = geometry_first_query(sight, k_first);
    int64_t q = first > query->chunk->position ? first : query->chunk->position;
    int r = 0;

    while (r == 0 && q < q_end) {
        const struct strip strip = geometry_strip_over(sight, q, k_end);
        if (strip.k_first >= k_end) {
            break;
        }
        const int64_t end = strip.q_end > q_end ? q_end : strip.q_end;
        struct rect rect = {.q_first = q,
                            .q_end = end,
                            .k_first = k_first > strip.k_first ? k_first : strip.k_first,
                            .k_end = k_end < strip.k_end ? k_end : strip.k_end};
        r = add_tile(tiling, query, piece, &strip.reach, &rect);
        q = end;
    }
    return err_trace(r);
}

/* The tiles of one query chunk under a mask of strips. */
static int find_strips(struct tiling *tiling, const struct placement *keys,
                       const struct query *query)
{
    const struct seqsync_chunk *chunk = query->chunk;
    const uint32_t end = keys->sequence_first[chunk->sequence + 1];
    const struct span seen =
        geometry_keys(&query->sight, chunk->position, chunk->position + chunk->count);
    int r = 0;

    for (uint32_t at = first_piece(keys, query, seen.first); r == 0 && at < end; at++) {
        const struct piece *piece = &keys->pieces[at];
        if (geometry_first_query(&query->sight, piece->first - query->k_offset) >=
            chunk->position + chunk->count) {
            break; /* all further keys lie beyond the reach */
        }
        r = is_elsewhere(query, piece) ? 0 : add_strips(tiling, query, piece);
    }
    return err_trace(r);
}

/* Puts the tiles from @first on, found rectangle by rectangle, in the order of their pieces. */
static int sort_tiles(struct tiling *tiling, uint32_t first)
{
    const uint32_t count = tiling->tile_count - first;
    struct sort_item *scratch =
        vec_grow(tiling->scratch, &tiling->scratch_capacity, count, sizeof(*scratch));
    if (scratch) {
        tiling->scratch = scratch;
    }
    struct seqsync_tile *unsorted =
        vec_grow(tiling->unsorted, &tiling->unsorted_capacity, count, sizeof(*unsorted));
    if (unsorted) {
        tiling->unsorted = unsorted;
    }
    if (count > 0 && (!scratch || !unsorted)) {
        return err_origin(-ENOMEM);
    }
    sort_items(tiling->items, scratch, count);
    if (count > 0) {
        memcpy(unsorted, &tiling->tiles[first], count * sizeof(*unsorted));
    }
    for (uint32_t i = 0; i < count; i++) {
        tiling->tiles[first + i] = unsorted[tiling->items[i].value];
    }
    return 0;
}

/* The tiles of one query chunk under a mask of rectangles. */
static int find_rectangles(struct tiling *tiling, const struct placement *keys,
                           const struct query *query)
{
    const struct seqsync_chunk *chunk = query->chunk;
    const uint32_t first = tiling->tile_count;
    const uint32_t end = keys->sequence_first[chunk->sequence + 1];

    for (uint32_t i = 0; i < query->sight.rectangle_count; i++) {
        struct rect of;
        struct reach reach;
        if (!geometry_rectangle(&query->sight, i, chunk->position, chunk->position + chunk->count,
                                &of, &reach)) {
            continue;
        }
        for (uint32_t at = first_piece(keys, query, of.k_first);
             at < end && keys->pieces[at].first - query->k_offset < of.k_end; at++) {
            const struct piece *piece = &keys->pieces[at];
            const int64_t k_first = piece->first - query->k_offset, k_end = k_first + piece->count;
            struct rect rect = {.q_first = of.q_first,
                                .q_end = of.q_end,
                                .k_first = of.k_first > k_first ? of.k_first : k_first,
                                .k_end = of.k_end < k_end ? of.k_end : k_end};
            struct sort_item *items =
                vec_grow(tiling->items, &tiling->item_capacity,
                         (uint64_t)tiling->tile_count - first + 1, sizeof(*items));
            if (!items) {
                return err_origin(-ENOMEM);
            }
            tiling->items = items;
            items[tiling->tile_count - first] =
                (struct sort_item){.key = at, .value = tiling->tile_count - first};
            int r = add_tile(tiling, query, piece, &reach, &rect);
            if (r < 0) {
                return err_trace(r);
            }
        }
    }
    return err_trace(sort_tiles(tiling, first));
}

/* Finds the tiles of one query chunk. */
static int find_tiles(struct tiling *tiling, const struct plan *plan, uint32_t space,
                      const struct placement *keys, const struct seqsync_chunk *chunk,
                      bool is_guest)
{
    const struct seqsync_batch batch = plan_batch(plan);
    const struct query query = {
        .plan = plan,
        .chunk = chunk,
        .is_guest = is_guest,
        .lent = tiling->lent,
        .number = ++tiling->chunk_count,
        .sight = geometry_sight(&batch, space, chunk->sequence),
        .q_offset = plan->offsets[SEQSYNC_SPACE_TOKENS][chunk->sequence],
        .k_offset = plan->offsets[space][chunk->sequence],
        .is_replicated = space == SEQSYNC_SPACE_CONTEXT && plan->context_role == SEQSYNC_REPLICATED,
    };

    if (space == SEQSYNC_SPACE_TOKENS && !is_guest) {
        loan_mark(plan, chunk->rank, chunk->first, query.number, tiling->lent);
    }
    return err_trace((query.sight.shape.mask == SEQSYNC_MASK_RECTANGLES
                          ? find_rectangles
                          : find_strips)(tiling, keys, &query));
}

/* Makes a source of @holder if it has tiles, and turns its count into the place of its first. */
static void open_source(struct tiling *tiling, const struct plan_space *space,
                        const uint32_t *rank_nodes, uint32_t rank, uint32_t holder,
                        uint32_t *next_tile)
{
    struct plan_part *part = &space->parts[rank];
    const uint32_t count = tiling->counts[holder];

    if (count == 0) {
        return;
    }
    part->sources[part->source_count++] =
        (struct seqsync_source){.rank = holder,
                                .node = rank_nodes[holder],
                                .local = rank_nodes[holder] == rank_nodes[rank],
                                .view_rows = space->parts[holder].rows,
                                .inbox_row = -1,
                                .return_row = -1};
    tiling->counts[holder] = *next_tile;
    *next_tile += count;
}

/* Copies the tiles found into the part, grouped by source, and clears the counts. */
static void group_tiles(struct tiling *tiling, const struct plan *plan,
                        const struct plan_space *space, uint32_t rank)
{
    const uint32_t ranks = plan->rank_count;
    struct plan_part *part = &space->parts[rank];
    uint32_t next_tile = 0, first = 0;

    while (plan->rank_nodes[first] != plan->rank_nodes[rank]) {
        first++;
    }
    open_source(tiling, space, plan->rank_nodes, rank, rank, &next_tile);
    for (uint32_t is_remote = 0; is_remote < 2; is_remote++) {
        for (uint32_t step = 1; step < ranks; step++) {
            const uint32_t holder = ((is_remote ? first : rank) + step) % ranks;
            if ((plan->rank_nodes[holder] != plan->rank_nodes[rank]) == is_remote) {
                open_source(tiling, space, plan->rank_nodes, rank, holder, &next_tile);
            }
        }
    }
    assert(next_tile == tiling->tile_count);
    for (uint32_t i = 0; i < tiling->tile_count; i++) {
        part->tiles[tiling->counts[tiling->tiles[i].source]++] = tiling->tiles[i];
    }
    memset(tiling->counts, 0, ranks * sizeof(*tiling->counts));
    for (uint32_t i = 0, source = 0; i < tiling->tile_count; i++) {
        source += part->tiles[i].source != part->sources[source].rank;
        part->tiles[i].source = source;
    }
}

/* Finds the tiles of others' queries: chunks behind those of the rank's own shard. */
static int find_guests(struct tiling *tiling, const struct plan *plan, const struct placement *keys,
                       uint32_t rank)
{
    const int64_t rows = plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank].rows;
    int r = 0;

    for (uint32_t i = 0; r == 0 && i < plan->loan_count; i++) {
        const struct seqsync_loan *loan = &plan->loans[i];
        if (loan->to != rank) {
            continue;
        }
        const uint32_t sequence = loan_sequence(plan, loan);
        const struct seqsync_chunk guest = {
            .first = loan->first,
            .count = loan->count,
            .row = rows + loan->guest_row,
            .position = loan->first - plan->offsets[SEQSYNC_SPACE_TOKENS][sequence],
            .sequence = sequence,
            .rank = rank};
        r = find_tiles(tiling, plan, SEQSYNC_SPACE_TOKENS, keys, &guest, /* is_guest= */ true);
    }
    return err_trace(r);
}

static int tile_rank(struct tiling *tiling, struct plan *plan, uint32_t space,
                     const struct placement *keys, uint32_t rank)
{
    const struct plan_part *queries = &plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank];
    struct plan_part *part = &plan->spaces[space].parts[rank];
    uint32_t holder_count = 0;

    tiling->tile_count = 0;
    for (uint32_t c = 0; c < queries->chunk_count; c++) {
        int r = find_tiles(tiling, plan, space, keys, &queries->chunks[c], /* is_guest= */ false);
        if (r < 0) {
            return err_trace(r);
        }
    }
    int r = space == SEQSYNC_SPACE_TOKENS ? find_guests(tiling, plan, keys, rank) : 0;
    if (r < 0) {
        return err_trace(r);
    }
    for (uint32_t h = 0; h < plan->rank_count; h++) {
        holder_count += tiling->counts[h] > 0;
    }
    part->tiles = vec_new(tiling->tile_count, sizeof(*part->tiles));
    part->sources = vec_new(holder_count, sizeof(*part->sources));
    if (!part->tiles || !part->sources) {
        return err_origin(-ENOMEM);
    }
    part->tile_count = tiling->tile_count;
    group_tiles(tiling, plan, &plan->spaces[space], rank);
    return 0;
}

int tiling_init(struct plan *plan, uint32_t space, const struct placement *keys)
{
    struct tiling tiling = {.counts = vec_new(plan->rank_count, sizeof(*tiling.counts)),
                            .lent = vec_new(plan->node_count, sizeof(*tiling.lent))};
    int r = tiling.counts && tiling.lent ? 0 : err_origin(-ENOMEM);

    for (uint32_t rank = 0; r == 0 && rank < plan->rank_count; rank++) {
        if (!plan_has(plan, plan->rank_nodes[rank])) {
            continue;
        }
        r = tile_rank(&tiling, plan, space, keys, rank);
    }
    free(tiling.tiles);
    free(tiling.counts);
    free(tiling.lent);
    free(tiling.unsorted);
    free(tiling.items);
    free(tiling.scratch);
    return err_trace(r);
}
