#include "daemon/plan/validate/validate.h"

uint32_t validate_chunk_from(const struct plan_part *part, int64_t first)
{
    uint32_t low = 0, high = part->chunk_count;

    while (low < high) {
        const uint32_t middle = low + (high - low) / 2;
        if (part->chunks[middle].first + part->chunks[middle].count <= first) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low;
}

int64_t validate_find_chunk(const struct plan_part *part, int64_t first, int64_t count)
{
    const uint32_t at = validate_chunk_from(part, first);

    if (at == part->chunk_count ||
        !validate_within(first, count, part->chunks[at].first,
                         part->chunks[at].first + part->chunks[at].count)) {
        return -1;
    }
    return at;
}

/* Pairs that the mask shows to a rank's queries, and to those of others that it computes. */
static int64_t rank_pairs(const struct validation *v, uint32_t rank)
{
    const struct plan_part *queries = &v->plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank];
    int64_t pairs = validate_loan_balance(v, rank);

    for (uint32_t c = 0; c < queries->chunk_count; c++) {
        const struct seqsync_chunk *chunk = &queries->chunks[c];
        const struct validate_mask mask = validate_mask_of(v, chunk->sequence);
        pairs += validate_mask_pairs(&mask, chunk->position + chunk->count) -
                 validate_mask_pairs(&mask, chunk->position);
    }
    return pairs;
}

/* Where a tile stands among those of its source: in ascending order, nothing is there twice. */
struct place {
    int64_t q_chunk;
    int64_t k_chunk;
    int64_t first; /* query, or rectangle */
    int64_t end;
};

/* The queries of a tile: a chunk of the rank, or one that it has of another, which then comes
 * behind its own. */
static const char *find_queries(const struct validation *v, uint32_t rank,
                                const struct seqsync_tile *tile, struct place *place,
                                struct seqsync_chunk *ret)
{
    const struct plan_part *own = &v->plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank];
    const uint32_t source = v->space->parts[rank].sources[tile->source].rank;
    const uint32_t node = v->input->rank_nodes[source];

    if (v->index != SEQSYNC_SPACE_TOKENS || tile->q_row < own->rows) {
        place->q_chunk = validate_find_chunk(own, tile->q_first, tile->q_count);
        if (place->q_chunk < 0) {
            return "a tile's queries are not inside one chunk of its rank";
        }
        *ret = own->chunks[place->q_chunk];
        return v->index == SEQSYNC_SPACE_TOKENS &&
                       validate_is_lent(v, rank, tile->q_first, tile->q_count, node)
                   ? "a tile's queries are lent to the node of its keys"
                   : NULL;
    }
    const struct seqsync_loan *loan = validate_find_guest(v, rank, tile->q_row - own->rows);
    if (!loan ||
        !validate_within(tile->q_first, tile->q_count, loan->first, loan->first + loan->count)) {
        return "a tile's queries are not inside one loan";
    }
    if (node != v->input->rank_nodes[rank]) {
        return "a tile shows others' queries keys of another node";
    }
    const struct plan_part *holder = &v->space->parts[loan->from];
    const int64_t chunk = validate_find_chunk(holder, loan->first, loan->count);
    *ret = holder->chunks[chunk];
    ret->position += loan->first - ret->first;
    ret->first = loan->first;
    ret->row = own->rows + loan->guest_row;
    place->q_chunk = own->chunk_count + (loan - v->plan->loans);
    return NULL;
}

/* One tile: its chunks, rows and band. Its area is added to *area. */
static const char *check_tile(const struct validation *v, uint32_t rank,
                              const struct seqsync_tile *tile, struct place *place, int64_t *area)
{
    const struct plan_part *part = &v->space->parts[rank];
    const struct plan_part *keys = &v->space->parts[part->sources[tile->source].rank];
    struct seqsync_chunk queries;
    const struct seqsync_chunk *q = &queries;
    const char *why = find_queries(v, rank, tile, place, &queries);
    int64_t low, high;

    if (why) {
        return why;
    }
    place->k_chunk = validate_find_chunk(keys, tile->k_first, tile->k_count);
    if (place->k_chunk < 0) {
        return "a tile's keys are not inside one chunk of its source";
    }
    const struct seqsync_chunk *k = &keys->chunks[place->k_chunk];
    if (q->sequence != k->sequence) {
        return "a tile spans two sequences";
    }
    if (tile->q_row != q->row + (tile->q_first - q->first)) {
        return "a tile's query row is not where its queries are";
    }
    if (validate_holder_row(v, rank, tile) != k->row + (tile->k_first - k->first)) {
        return "a tile's key row is not where its keys are";
    }
    if (tile->reserved != 0) {
        return "reserved of a tile is not 0";
    }
    const int64_t lowest = tile->k_first - (tile->q_first + tile->q_count - 1);
    const int64_t highest = tile->k_first + tile->k_count - 1 - tile->q_first;
    const struct validate_mask mask = validate_mask_of(v, q->sequence);
    const struct validate_rows rows = {.q = q->position + (tile->q_first - q->first),
                                       .k = k->position + (tile->k_first - k->first),
                                       .q_count = tile->q_count,
                                       .k_count = tile->k_count};
    if (!validate_mask_shows(&mask, &rows, &place->first)) {
        return "a tile shows a pair that the mask hides";
    }
    place->end = place->first + (mask.shape.mask == SEQSYNC_MASK_RECTANGLES ? 1 : tile->q_count);
    validate_mask_band(&mask, place->first, lowest, highest, &low, &high);
    if (low > high) {
        return "a tile shows no pair";
    }
    /* Its borders each hold a pair that is shown, and therefore so do these two corners. */
    const int64_t first = tile->k_first - tile->q_first;
    const int64_t last = first + tile->k_count - tile->q_count;
    if (first < low || first > high || last < low || last > high) {
        return "a tile is larger than the pairs that it shows";
    }
    if ((tile->band_low < lowest ? lowest : tile->band_low) != low ||
        (tile->band_high > highest ? highest : tile->band_high) != high) {
        return "a tile's band is not the mask's";
    }
    const struct validate_rows global = {
        .q = tile->q_first, .k = tile->k_first, .q_count = tile->q_count, .k_count = tile->k_count};
    *area += validate_band_pairs(&global, low, high);
    return NULL;
}

/* Where @holder stands in the order in which @rank visits holders; @first: of its node. */
static uint32_t visit_order(const struct validation *v, uint32_t rank, uint32_t first,
                            uint32_t holder)
{
    const uint32_t *nodes = v->input->rank_nodes;
    const uint32_t ranks = v->input->rank_count;

    return nodes[holder] == nodes[rank] ? (holder + ranks - rank) % ranks
                                        : ranks + (holder + ranks - first) % ranks;
}

/* Holders from @from on and before @to, around the ring, whose rows move to @node. */
static uint32_t count_visits(const struct validation *v, uint32_t node, uint32_t from, uint32_t to)
{
    uint32_t visits = 0;

    for (uint32_t holder = from; holder != to; holder = (holder + 1) % v->input->rank_count) {
        visits += validate_find_move(v->space, holder, node) != NULL;
    }
    return visits;
}

static const char *check_sources(const struct validation *v, uint32_t rank)
{
    const struct plan_part *part = &v->space->parts[rank];
    const uint32_t *nodes = v->input->rank_nodes;
    uint32_t first = 0, visited, visits = 0;

    while (nodes[first] != nodes[rank]) {
        first++;
    }
    visited = first;
    for (uint32_t s = 0; s < part->source_count; s++) {
        const struct seqsync_source *source = &part->sources[s];
        if (source->rank >= v->input->rank_count || source->node != nodes[source->rank] ||
            source->local != (source->node == nodes[rank]) ||
            (source->local && source->visit != 0)) {
            return "a source's rank, node or place is wrong";
        }
        if (s > 0 && visit_order(v, rank, first, part->sources[s - 1].rank) >=
                         visit_order(v, rank, first, source->rank)) {
            return "sources are not in the order of use";
        }
        if (v->is_replicated && source->rank != rank) {
            return "a rank reads a replicated context from another";
        }
        if (source->local) {
            if (source->view_rows != v->space->parts[source->rank].rows ||
                source->inbox_row != -1) {
                return "a local source's view is not its holder's shard";
            }
            continue;
        }
        const struct plan_move *move = validate_find_move(v->space, source->rank, nodes[rank]);
        if (!move || source->view_rows != move->rows || source->inbox_row != move->inbox_row) {
            return "a remote source's view is not what moves to its node";
        }
        visits += count_visits(v, nodes[rank], visited, source->rank);
        visited = source->rank;
        if (source->visit != visits) {
            return "a remote source's visit is not its place among what moves to its node";
        }
    }
    return NULL;
}

/* True if no pair can be in both: of two chunks, queries or rectangles are not there twice. */
static bool is_before(const struct place *a, const struct place *b)
{
    if (a->q_chunk != b->q_chunk) {
        return a->q_chunk < b->q_chunk;
    }
    return a->k_chunk != b->k_chunk ? a->k_chunk < b->k_chunk : a->end <= b->first;
}

static const char *check_part(const struct validation *v, uint32_t rank)
{
    const struct plan_part *part = &v->space->parts[rank];
    const char *why = check_sources(v, rank);
    struct place last = {.q_chunk = -1};
    int64_t area = 0;
    uint32_t used = 0; /* sources that have had a tile */

    for (uint32_t t = 0; !why && t < part->tile_count; t++) {
        const struct seqsync_tile *tile = &part->tiles[t];
        struct place place;
        if (tile->source >= part->source_count || tile->source > used || tile->source + 1 < used) {
            return "tiles are not grouped by the sources in their order";
        }
        if (tile->source == used) {
            used++;
            last.q_chunk = -1;
        }
        why = check_tile(v, rank, tile, &place, &area);
        if (!why && !is_before(&last, &place)) {
            why = "tiles of a source do not ascend by query chunk, key chunk and query";
        }
        last = place;
    }
    if (!why && used != part->source_count) {
        why = "a source has no tile";
    }
    /* Tiles show only pairs of the mask and none twice, so if there are as many, they are all. */
    if (!why && part->area != area) {
        why = "a pair that the mask shows to a rank is not computed";
    }
    return why;
}

const char *validate_tiles(const struct validation *v)
{
    const char *why = NULL;

    for (uint32_t r = 0; !why && r < v->input->rank_count; r++) {
        const struct plan_part *part = &v->space->parts[r];
        if (part->area != rank_pairs(v, r)) {
            why = "a rank's area is not what the mask shows to its queries";
        } else if (plan_has(v->plan, v->input->rank_nodes[r])) {
            why = check_part(v, r);
        } else if (part->tile_count > 0 || part->source_count > 0) {
            why = "there are tiles of a node that the plan does not have";
        }
    }
    return why;
}
