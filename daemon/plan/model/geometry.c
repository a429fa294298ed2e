#include "daemon/plan/model/geometry.h"

static int64_t min_i64(int64_t a, int64_t b)
{
    return a < b ? a : b;
}

static int64_t max_i64(int64_t a, int64_t b)
{
    return a > b ? a : b;
}

bool geometry_has(const struct seqsync_batch *batch, uint32_t space)
{
    return space == SEQSYNC_SPACE_TOKENS || space == SEQSYNC_SPACE_CONTEXT ||
           batch->masks[space] != NULL;
}

struct sight geometry_sight(const struct seqsync_batch *batch, uint32_t space, uint32_t index)
{
    const struct seqsync_sequence *sequence = &batch->sequences[index];
    struct sight sight = {.tokens = sequence->tokens, .keys = sequence->tokens};

    if (space == SEQSYNC_SPACE_CONTEXT) {
        sight.keys = sequence->context_tokens;
        sight.shape.mask = SEQSYNC_MASK_FULL;
    } else if (space == SEQSYNC_SPACE_TOKENS) {
        sight.shape = (struct seqsync_mask_shape){.window_left = sequence->window_left,
                                                  .window_right = sequence->window_right,
                                                  .mask = sequence->mask};
    } else {
        sight.shape = batch->masks[space][index];
    }
    if (sight.shape.mask == SEQSYNC_MASK_RECTANGLES) {
        sight.rectangles = &batch->rectangles[sight.shape.first_rectangle];
        sight.bands = batch->bands ? &batch->bands[sight.shape.first_rectangle] : NULL;
        sight.rectangle_count = (uint32_t)sight.shape.rectangle_count;
    }
    return sight;
}

struct reach geometry_reach(const struct sight *sight)
{
    struct reach reach = {.before = SEQSYNC_TOKENS_MAX, .after = SEQSYNC_TOKENS_MAX};

    if (sight->shape.mask == SEQSYNC_MASK_CAUSAL) {
        reach.after = 0;
    } else if (sight->shape.mask == SEQSYNC_MASK_WINDOW) {
        reach.before = min_i64(reach.before, sight->shape.window_left);
        reach.after = min_i64(reach.after, sight->shape.window_right);
    } else if (sight->shape.mask == SEQSYNC_MASK_SPATIAL) {
        reach.before = reach.after = sight->shape.block_tokens - 1;
    }
    return reach;
}

struct strip geometry_strip(const struct sight *sight, int64_t q)
{
    const struct seqsync_mask_shape *shape = &sight->shape;
    const int64_t tokens = sight->tokens;
    struct strip strip = {.q_end = tokens, .k_end = sight->keys, .reach = geometry_reach(sight)};

    if (shape->mask == SEQSYNC_MASK_SPATIAL && shape->block_tokens > 1) {
        strip.k_first = q - q % shape->block_tokens;
        strip.q_end = min_i64(strip.k_first + shape->block_tokens, tokens);
        strip.k_end = strip.q_end;
    }
    if (shape->mask != SEQSYNC_MASK_BLOCKS) {
        return strip;
    }
    const int64_t prefix = min_i64(shape->prefix_tokens, tokens);
    if (q < prefix) {
        strip.q_end = prefix;
        strip.k_end = prefix;
    } else if (shape->block_tokens == 1) {
        strip.reach.after = 0;
    } else {
        const int64_t block = (q - prefix) / shape->block_tokens;
        strip.q_end = min_i64(prefix + (block + 1) * shape->block_tokens, tokens);
        strip.k_end = strip.q_end;
    }
    return strip;
}

struct strip geometry_strip_over(const struct sight *sight, int64_t q, int64_t k_end)
{
    struct strip strip = geometry_strip(sight, q);

    if (sight->shape.mask == SEQSYNC_MASK_BLOCKS && strip.k_end >= k_end && strip.reach.after > 0) {
        strip.q_end = sight->tokens;
    }
    return strip;
}

int64_t geometry_first_query(const struct sight *sight, int64_t k)
{
    const struct seqsync_mask_shape *shape = &sight->shape;

    if (shape->mask != SEQSYNC_MASK_BLOCKS && shape->mask != SEQSYNC_MASK_SPATIAL) {
        return max_i64(0, k - geometry_reach(sight).after);
    }
    return k < shape->prefix_tokens ? 0 : k - (k - shape->prefix_tokens) % shape->block_tokens;
}

int64_t geometry_blocks(const struct sight *sight)
{
    const uint32_t mask = sight->shape.mask;

    return (mask == SEQSYNC_MASK_BLOCKS || mask == SEQSYNC_MASK_SPATIAL) &&
                   sight->shape.block_tokens > 1
               ? sight->tokens / sight->shape.block_tokens + 1
               : 0;
}

int64_t geometry_tiles(const struct sight *sight, int64_t chunks, int64_t pieces)
{
    const int64_t rectangles = sight->rectangle_count;

    if (sight->keys == 0) {
        return 0;
    }
    if (geometry_reach(sight).after == 0) {
        /* Keys lie like queries, and a chunk sees pieces up to its own. */
        return chunks * (pieces + 1) / 2;
    }
    /* A prefix is cut off from the rest, and blocks from each other where they meet. So are
     * rectangles that do not overlap: each edge of a chunk cuts no more of them than there are. */
    return chunks * pieces + 2 * chunks + geometry_blocks(sight) +
           rectangles * (chunks + pieces + 1);
}

/* Pairs of queries [0, end) of a sequence of blocks. */
static int64_t blocks_pairs(const struct sight *sight, int64_t end)
{
    const int64_t prefix = min_i64(sight->shape.prefix_tokens, sight->tokens);

    if (end <= prefix) {
        return end * prefix;
    }
    const int64_t size = sight->shape.block_tokens;
    const int64_t whole = (end - prefix) / size, rest = (end - prefix) % size;
    const int64_t last = min_i64(prefix + (whole + 1) * size, sight->tokens);
    return prefix * prefix + whole * size * prefix + size * size * (whole * (whole + 1) / 2) +
           rest * last;
}

/* Pairs of queries [0, end) that see their own block. */
static int64_t spatial_pairs(const struct sight *sight, int64_t end)
{
    const int64_t size = sight->shape.block_tokens;
    const int64_t whole = end / size, rest = end % size;

    return whole * size * size + rest * min_i64(size, sight->tokens - whole * size);
}

bool geometry_rectangle(const struct sight *sight, uint32_t index, int64_t first, int64_t end,
                        struct rect *ret_rect, struct reach *ret_reach)
{
    const struct seqsync_rectangle *at = &sight->rectangles[index];

    if (at->q_first >= end || at->q_end <= first) {
        return false;
    }
    *ret_rect = (struct rect){.q_first = max_i64(first, at->q_first),
                              .q_end = min_i64(end, at->q_end),
                              .k_first = at->k_first,
                              .k_end = at->k_end};
    *ret_reach = (struct reach){.before = SEQSYNC_TOKENS_MAX, .after = SEQSYNC_TOKENS_MAX};
    if (sight->bands) {
        ret_reach->before = -max_i64(sight->bands[index].low, -SEQSYNC_TOKENS_MAX);
        ret_reach->after = min_i64(sight->bands[index].high, SEQSYNC_TOKENS_MAX);
    }
    return geometry_trim(ret_reach, ret_rect);
}

int64_t geometry_pairs(const struct sight *sight, int64_t first, int64_t end)
{
    const struct rect rect = {.q_first = first, .q_end = end, .k_first = 0, .k_end = sight->keys};
    int64_t pairs = 0;

    if (first >= end || sight->keys == 0) {
        return 0;
    }
    if (sight->shape.mask == SEQSYNC_MASK_BLOCKS) {
        return blocks_pairs(sight, end) - blocks_pairs(sight, first);
    }
    if (sight->shape.mask == SEQSYNC_MASK_SPATIAL) {
        return spatial_pairs(sight, end) - spatial_pairs(sight, first);
    }
    if (sight->shape.mask != SEQSYNC_MASK_RECTANGLES) {
        const struct reach reach = geometry_reach(sight);
        return geometry_area(&rect, -reach.before, reach.after);
    }
    for (uint32_t i = 0; i < sight->rectangle_count && sight->rectangles[i].q_first < end; i++) {
        struct rect shown;
        struct reach reach;
        if (geometry_rectangle(sight, i, first, end, &shown, &reach)) {
            pairs += geometry_area(&shown, -reach.before, reach.after);
        }
    }
    return pairs;
}

int64_t geometry_shown(const struct sight *sight, const struct rect *rect)
{
    const int64_t first = geometry_first_query(sight, rect->k_first);
    int64_t pairs = 0;

    for (int64_t q = max_i64(first, rect->q_first); q < rect->q_end;) {
        const struct strip strip = geometry_strip_over(sight, q, rect->k_end);
        const struct rect part = {.q_first = q,
                                  .q_end = min_i64(strip.q_end, rect->q_end),
                                  .k_first = max_i64(strip.k_first, rect->k_first),
                                  .k_end = min_i64(strip.k_end, rect->k_end)};
        if (part.k_first < part.k_end) {
            pairs += geometry_area(&part, -strip.reach.before, strip.reach.after);
        }
        q = part.q_end;
    }
    return pairs;
}

/* The hull of what rectangles show to queries [first, end). */
static struct span rectangles_keys(const struct sight *sight, int64_t first, int64_t end)
{
    struct span span = {.first = sight->keys, .end = 0};

    for (uint32_t i = 0; i < sight->rectangle_count && sight->rectangles[i].q_first < end; i++) {
        struct rect shown;
        struct reach reach;
        if (geometry_rectangle(sight, i, first, end, &shown, &reach)) {
            span.first = min_i64(span.first, shown.k_first);
            span.end = max_i64(span.end, shown.k_end);
        }
    }
    return span.first < span.end ? span : (struct span){0};
}

struct span geometry_keys(const struct sight *sight, int64_t first, int64_t end)
{
    if (sight->shape.mask == SEQSYNC_MASK_RECTANGLES) {
        return rectangles_keys(sight, first, end);
    }
    if (sight->shape.mask == SEQSYNC_MASK_BLOCKS) {
        const struct strip strip = geometry_strip(sight, end - 1);
        return (struct span){.first = 0, .end = strip.reach.after == 0 ? end : strip.k_end};
    }
    if (sight->shape.mask == SEQSYNC_MASK_SPATIAL) {
        const int64_t size = sight->shape.block_tokens;
        return (struct span){.first = first - first % size,
                             .end = min_i64(sight->keys, (end - 1) / size * size + size)};
    }
    const struct reach reach = geometry_reach(sight);
    return (struct span){.first = max_i64(0, first - reach.before),
                         .end = min_i64(sight->keys, end + reach.after)};
}

bool geometry_trim(const struct reach *reach, struct rect *rect)
{
    rect->q_first = max_i64(rect->q_first, rect->k_first - reach->after);
    rect->q_end = min_i64(rect->q_end, rect->k_end + reach->before);
    if (rect->q_first >= rect->q_end) {
        return false;
    }
    /* Every query left sees a key, and the keys seen by neighbours touch: none between is hidden
     * from all. */
    rect->k_first = max_i64(rect->k_first, rect->q_first - reach->before);
    rect->k_end = min_i64(rect->k_end, rect->q_end + reach->after);
    return true;
}

void geometry_band(const struct reach *reach, const struct rect *rect, int64_t *ret_low,
                   int64_t *ret_high)
{
    const int64_t lowest = rect->k_first - (rect->q_end - 1);
    const int64_t highest = rect->k_end - 1 - rect->q_first;

    *ret_low = -reach->before <= lowest ? SEQSYNC_BAND_NONE_LOW : -reach->before;
    *ret_high = reach->after >= highest ? SEQSYNC_BAND_NONE_HIGH : reach->after;
}

/* Sum over j <= last of j clamped to 0 .. limit. */
static int64_t clamped_series(int64_t last, int64_t limit)
{
    if (last <= 0) {
        return 0;
    }
    const int64_t rising = min_i64(last, limit);
    return rising * (rising + 1) / 2 + (last - rising) * limit;
}

/* Pairs of @rect with k - q <= high. */
static int64_t area_below(const struct rect *rect, int64_t high)
{
    const int64_t q_count = rect->q_end - rect->q_first;
    const int64_t k_count = rect->k_end - rect->k_first;
    const int64_t lowest = rect->k_first - (rect->q_end - 1);
    const int64_t highest = rect->k_end - 1 - rect->q_first;

    if (high >= highest) {
        return q_count * k_count;
    }
    if (high < lowest) {
        return 0;
    }
    /* Query q_first + i sees its first keys up to number seen + i, clamped to 0 .. k_count. */
    const int64_t seen = rect->q_first + high - rect->k_first + 1;
    return clamped_series(seen + q_count - 1, k_count) - clamped_series(seen - 1, k_count);
}

int64_t geometry_area(const struct rect *rect, int64_t low, int64_t high)
{
    const int64_t above = low == SEQSYNC_BAND_NONE_LOW ? 0 : area_below(rect, low - 1);

    return area_below(rect, high) - above;
}
