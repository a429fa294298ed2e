/* What masks show, in the validator's own words. */
#include "daemon/plan/validate/validate.h"

struct validate_mask validate_mask_of(const struct validation *v, uint32_t sequence)
{
    const struct seqsync_batch *batch = v->input->batch;
    const struct seqsync_sequence *of = &batch->sequences[sequence];
    struct validate_mask mask = {.queries = of->tokens, .keys = of->tokens};

    switch (v->index) {
    case SEQSYNC_SPACE_TOKENS:
        mask.shape.window_left = of->window_left;
        mask.shape.window_right = of->window_right;
        mask.shape.mask = of->mask;
        break;
    case SEQSYNC_SPACE_CONTEXT:
        mask.keys = of->context_tokens;
        mask.shape.mask = SEQSYNC_MASK_FULL;
        break;
    default:
        if (batch->masks[v->index]) {
            mask.shape = batch->masks[v->index][sequence];
        } else {
            mask.keys = 0; /* there are no such layers */
            mask.shape.mask = SEQSYNC_MASK_FULL;
        }
    }
    if (mask.shape.mask == SEQSYNC_MASK_RECTANGLES) {
        mask.rectangles = batch->rectangles + mask.shape.first_rectangle;
        mask.bands = batch->bands ? batch->bands + mask.shape.first_rectangle : NULL;
    }
    return mask;
}

void validate_mask_band(const struct validate_mask *mask, int64_t order, int64_t lowest,
                        int64_t highest, int64_t *ret_low, int64_t *ret_high)
{
    const struct seqsync_mask_shape *shape = &mask->shape;

    *ret_low = lowest;
    *ret_high = highest;
    switch (shape->mask) {
    case SEQSYNC_MASK_CAUSAL:
        *ret_high = highest < 0 ? highest : 0;
        break;
    case SEQSYNC_MASK_BLOCKS:
        if (shape->block_tokens == 1 && order >= shape->prefix_tokens) {
            *ret_high = highest < 0 ? highest : 0;
        }
        break;
    case SEQSYNC_MASK_WINDOW:
        *ret_low = -shape->window_left > lowest ? -shape->window_left : lowest;
        *ret_high = shape->window_right < highest ? shape->window_right : highest;
        break;
    case SEQSYNC_MASK_SPATIAL:
        if (shape->block_tokens == 1) {
            *ret_low = *ret_high = 0;
        }
        break;
    case SEQSYNC_MASK_RECTANGLES:
        if (mask->bands) {
            *ret_low = mask->bands[order].low > lowest ? mask->bands[order].low : lowest;
            *ret_high = mask->bands[order].high < highest ? mask->bands[order].high : highest;
        }
        break;
    default:
        break;
    }
}

/* How many keys, from the first, query @q of a sequence of blocks sees. */
static int64_t seen_by(const struct validate_mask *mask, int64_t q)
{
    int64_t seen = mask->shape.prefix_tokens;

    if (q >= seen) {
        seen += mask->shape.block_tokens * ((q - seen) / mask->shape.block_tokens + 1);
    }
    return seen < mask->queries ? seen : mask->queries;
}

void validate_mask_keys(const struct validate_mask *mask, int64_t q, int64_t *ret_first,
                        int64_t *ret_end)
{
    *ret_first = 0;
    *ret_end = mask->keys;
    if (mask->shape.mask == SEQSYNC_MASK_CAUSAL) {
        *ret_end = q + 1;
    } else if (mask->shape.mask == SEQSYNC_MASK_BLOCKS) {
        *ret_end = seen_by(mask, q);
    } else if (mask->shape.mask == SEQSYNC_MASK_WINDOW) {
        *ret_first = q > mask->shape.window_left ? q - mask->shape.window_left : 0;
        *ret_end =
            mask->keys - q > mask->shape.window_right ? q + mask->shape.window_right + 1 : *ret_end;
    }
}

bool validate_mask_shows(const struct validate_mask *mask, const struct validate_rows *rows,
                         int64_t *ret_order)
{
    const struct seqsync_mask_shape *shape = &mask->shape;

    *ret_order = rows->q;
    if (shape->mask == SEQSYNC_MASK_BLOCKS) {
        return (shape->block_tokens == 1 && rows->q >= shape->prefix_tokens) ||
               seen_by(mask, rows->q) >= rows->k + rows->k_count;
    }
    if (shape->mask == SEQSYNC_MASK_SPATIAL) {
        const int64_t block = rows->q / shape->block_tokens;
        return shape->block_tokens == 1 ||
               (block == (rows->q + rows->q_count - 1) / shape->block_tokens &&
                block == rows->k / shape->block_tokens &&
                block == (rows->k + rows->k_count - 1) / shape->block_tokens);
    }
    if (shape->mask != SEQSYNC_MASK_RECTANGLES) {
        return true;
    }
    for (int64_t i = 0; i < shape->rectangle_count && mask->rectangles[i].q_first <= rows->q; i++) {
        const struct seqsync_rectangle *at = &mask->rectangles[i];
        if (rows->q + rows->q_count <= at->q_end && rows->k >= at->k_first &&
            rows->k + rows->k_count <= at->k_end) {
            *ret_order = i;
            return true;
        }
    }
    return false;
}

/* 0 + 1 + .. + (count - 1), but no term above @most. */
static int64_t sum_clipped(int64_t count, int64_t most)
{
    const int64_t rising = count < most + 1 ? count : most + 1;

    return rising * (rising - 1) / 2 + (count - rising) * most;
}

/* Pairs that a mask of blocks shows to the first @count queries. */
static int64_t blocks_pairs(const struct validate_mask *mask, int64_t count)
{
    const int64_t prefix =
        mask->shape.prefix_tokens < mask->queries ? mask->shape.prefix_tokens : mask->queries;
    const int64_t size = mask->shape.block_tokens;

    if (count <= prefix) {
        return count * prefix;
    }
    /* Each whole block sees one block more than the one before. */
    const int64_t blocks = (count - prefix) / size, left = (count - prefix) % size;
    return prefix * prefix + blocks * size * prefix + blocks * (blocks + 1) / 2 * size * size +
           (left > 0 ? left * seen_by(mask, count - 1) : 0);
}

/* Diagonal d has as many pairs as fit: rising, level, then falling. */
int64_t validate_band_pairs(const struct validate_rows *rows, int64_t low, int64_t high)
{
    const int64_t shorter = rows->q_count < rows->k_count ? rows->q_count : rows->k_count;
    const int64_t longer = rows->q_count < rows->k_count ? rows->k_count : rows->q_count;
    const int64_t lowest = rows->k - (rows->q + rows->q_count - 1);
    /* Diagonals numbered from 1; number n <= shorter has n pairs, number n > longer has
     * shorter + longer - n. */
    const int64_t ends[2] = {low - lowest, high - lowest + 1};
    int64_t sums[2];

    for (int i = 0; i < 2; i++) {
        const int64_t rising = ends[i] < shorter ? ends[i] : shorter;
        const int64_t level = ends[i] < longer ? ends[i] - rising : longer - rising;
        const int64_t falling = ends[i] > longer ? ends[i] - longer : 0;
        sums[i] = rising * (rising + 1) / 2 + level * shorter + falling * shorter -
                  falling * (falling + 1) / 2;
    }
    return sums[1] - sums[0];
}

static int64_t rectangles_pairs(const struct validate_mask *mask, int64_t count)
{
    int64_t pairs = 0;

    for (int64_t i = 0; i < mask->shape.rectangle_count && mask->rectangles[i].q_first < count;
         i++) {
        const struct seqsync_rectangle *at = &mask->rectangles[i];
        const int64_t end = at->q_end < count ? at->q_end : count;
        const struct validate_rows rows = {.q = at->q_first,
                                           .k = at->k_first,
                                           .q_count = end - at->q_first,
                                           .k_count = at->k_end - at->k_first};
        int64_t low, high;
        validate_mask_band(mask, i, at->k_first - (end - 1), at->k_end - 1 - at->q_first, &low,
                           &high);
        pairs += low <= high ? validate_band_pairs(&rows, low, high) : 0;
    }
    return pairs;
}

/* The last block is what is left. */
static int64_t spatial_pairs(const struct validate_mask *mask, int64_t count)
{
    const int64_t size = mask->shape.block_tokens, last = mask->queries % size;
    int64_t pairs = (count - count % size) * size;

    if (count > mask->queries - last) {
        return pairs + count % size * last;
    }
    return pairs + count % size * size;
}

int64_t validate_mask_pairs(const struct validate_mask *mask, int64_t count)
{
    const int64_t n = mask->queries;

    switch (mask->shape.mask) {
    case SEQSYNC_MASK_CAUSAL:
        return count * (count + 1) / 2;
    case SEQSYNC_MASK_BLOCKS:
        return blocks_pairs(mask, count);
    case SEQSYNC_MASK_RECTANGLES:
        return rectangles_pairs(mask, count);
    case SEQSYNC_MASK_SPATIAL:
        return spatial_pairs(mask, count);
    case SEQSYNC_MASK_WINDOW:
        /* Itself, what the window shows before it, and what it shows after it, counted from the
         * end. */
        return count + sum_clipped(count, mask->shape.window_left) +
               sum_clipped(n, mask->shape.window_right) -
               sum_clipped(n - count, mask->shape.window_right);
    default:
        return count * mask->keys;
    }
}
