/* Checks a batch against the limits of types.h. */
#include "proto/batch.h"

#include <inttypes.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>

/* The array element that is being checked, and the totals so far. */
struct check {
    const struct seqsync_batch *batch;
    struct batch_why *why;
    const char *array; /* NULL: the batch's own fields */
    uint32_t index;
    int64_t blocks;
    int64_t rectangles;
};

/* Writes the message, behind the name of what is being checked. Always false. */
__attribute__((format(printf, 2, 3))) static bool fail(struct check *check, const char *format, ...)
{
    char *text = check->why->text;
    const size_t size = sizeof(check->why->text);
    va_list arguments;

    const int used = check->array != NULL
                         ? snprintf(text, size, "batch.%s[%u].", check->array, check->index)
                         : snprintf(text, size, "batch.");
    va_start(arguments, format);
    (void)vsnprintf(text + used, size - (size_t)used, format, arguments);
    va_end(arguments);
    return false;
}

/* @note follows the range in the message. */
static inline bool within(struct check *check, const char *field, int64_t value, int64_t low,
                          int64_t high, const char *note)
{
    if (value >= low && value <= high) {
        return true;
    }
    if (low == high) {
        return fail(check, "%s is %" PRId64 ", but must be %" PRId64 "%s", field, value, low, note);
    }
    return fail(check, "%s is %" PRId64 ", but must be from %" PRId64 " to %" PRId64 "%s", field,
                value, low, high, note);
}

static bool total_within(struct check *check, const char *field, int64_t value, const char *what,
                         int64_t total, int64_t most)
{
    return total <= most || fail(check,
                                 "%s is %" PRId64 ", which brings the batch to %" PRId64
                                 " %s, but it may have at most %" PRId64,
                                 field, value, total, what, most);
}

static bool rectangle_ok(struct check *check, uint32_t index)
{
    const struct seqsync_rectangle *at = &check->batch->rectangles[index];
    const char *const visible = ", so that some pair of the rectangle is visible";

    check->array = "rectangles";
    check->index = index;
    if (!within(check, "q_first", at->q_first, 0, SEQSYNC_TOKENS_MAX - 1, "") ||
        !within(check, "q_end", at->q_end, at->q_first + 1, SEQSYNC_TOKENS_MAX, "") ||
        !within(check, "k_first", at->k_first, 0, SEQSYNC_TOKENS_MAX - 1, "") ||
        !within(check, "k_end", at->k_end, at->k_first + 1, SEQSYNC_TOKENS_MAX, "")) {
        return false;
    }
    if (check->batch->bands == NULL) {
        return true;
    }
    const struct seqsync_band *band = &check->batch->bands[index];
    const int64_t lowest = at->k_first - (at->q_end - 1);
    const int64_t highest = at->k_end - 1 - at->q_first;
    const int64_t least = band->low > lowest ? band->low : lowest;
    check->array = "bands";
    if (band->low > highest) {
        return fail(check, "low is %" PRId64 ", but must be at most %" PRId64 "%s", band->low,
                    highest, visible);
    }
    return band->high >= least ||
           fail(check, "high is %" PRId64 ", but must be at least %" PRId64 "%s", band->high, least,
                visible);
}

/* Rectangles [first, end) lie in a sequence of @tokens and ascend. */
static bool rectangles_ascend(const struct check *mask, uint32_t first, uint32_t end,
                              int64_t tokens)
{
    struct check check = {.why = mask->why, .array = "rectangles"};

    for (check.index = first; check.index < end; check.index++) {
        const struct seqsync_rectangle *at = &mask->batch->rectangles[check.index];
        if (at->q_end > tokens || at->k_end > tokens) {
            const bool is_q = at->q_end > tokens;
            return fail(&check,
                        "%s is %" PRId64 ", but must be at most %" PRId64
                        ", the tokens of batch.sequences[%u]",
                        is_q ? "q_end" : "k_end", is_q ? at->q_end : at->k_end, tokens,
                        mask->index);
        }
        if (check.index > first &&
            (!within(&check, "q_first", at->q_first, at[-1].q_first, tokens - 1,
                     ": a mask's rectangles ascend by q_first") ||
             !within(&check, "k_first", at->k_first,
                     at->q_first == at[-1].q_first ? at[-1].k_first : 0, tokens - 1,
                     ": rectangles with the same q_first ascend by k_first"))) {
            return false;
        }
    }
    return true;
}

/* The same rectangles, once they are known to ascend, do not overlap. */
static bool rectangles_apart(const struct check *mask, uint32_t first, uint32_t end)
{
    const struct seqsync_rectangle *all = mask->batch->rectangles;
    struct check check = {.why = mask->why};

    for (uint32_t i = first; i < end; i++) {
        for (uint32_t j = i + 1; j < end && all[j].q_first < all[i].q_end; j++) {
            if (all[i].k_first < all[j].k_end && all[j].k_first < all[i].k_end) {
                return fail(&check,
                            "rectangles[%u] and [%u] both contain query %" PRId64
                            " and key %" PRId64 ", but the rectangles of batch.%s[%u] must not "
                            "overlap",
                            i, j, all[j].q_first,
                            all[i].k_first > all[j].k_first ? all[i].k_first : all[j].k_first,
                            mask->array, mask->index);
            }
        }
    }
    return true;
}

static bool mask_rectangles_ok(struct check *check, const struct seqsync_mask_shape *shape,
                               int64_t tokens)
{
    const int64_t have = check->batch->rectangle_count;
    const int64_t first = shape->first_rectangle;
    const int64_t count = shape->rectangle_count;
    const char *const note = ", to stay within batch.rectangle_count";

    if (have == 0) {
        return fail(check,
                    "mask is SEQSYNC_MASK_RECTANGLES, but batch.rectangle_count is 0; it must be "
                    "from 1 to %d",
                    SEQSYNC_RECTANGLES_MAX);
    }
    if (!within(check, "first_rectangle", first, 0, have - 1, note) ||
        !within(check, "rectangle_count", count, 1, have - first, note) ||
        !within(check, "rectangle_count", count, 1, SEQSYNC_RECTANGLES_PER_MASK_MAX, "")) {
        return false;
    }
    check->rectangles += count;
    return total_within(check, "rectangle_count", count, "uses of rectangles", check->rectangles,
                        SEQSYNC_RECTANGLES_USED_MAX) &&
           rectangles_ascend(check, (uint32_t)first, (uint32_t)(first + count), tokens) &&
           rectangles_apart(check, (uint32_t)first, (uint32_t)(first + count));
}

static bool mask_blocks_ok(struct check *check, const struct seqsync_mask_shape *shape,
                           int64_t tokens)
{
    const bool is_spatial = shape->mask == SEQSYNC_MASK_SPATIAL;

    if (!within(check, "prefix_tokens", shape->prefix_tokens, 0,
                is_spatial ? 0 : SEQSYNC_TOKENS_MAX,
                is_spatial ? " with SEQSYNC_MASK_SPATIAL" : "") ||
        !within(check, "block_tokens", shape->block_tokens, 1, SEQSYNC_TOKENS_MAX, "")) {
        return false;
    }
    /* Blocks of one token are cut by a band, and count for nothing. */
    check->blocks += shape->block_tokens > 1 ? (tokens - 1) / shape->block_tokens + 1 : 0;
    return total_within(check, "block_tokens", shape->block_tokens, "blocks", check->blocks,
                        SEQSYNC_BLOCKS_MAX);
}

static bool shape_ok(struct check *check, const struct seqsync_mask_shape *shape, int64_t tokens)
{
    if (!within(check, "mask", shape->mask, SEQSYNC_MASK_FULL, SEQSYNC_MASK_LAST,
                " (enum seqsync_mask)") ||
        !within(check, "reserved", shape->reserved, 0, 0, "")) {
        return false;
    }
    if (shape->mask == SEQSYNC_MASK_BLOCKS || shape->mask == SEQSYNC_MASK_SPATIAL) {
        return mask_blocks_ok(check, shape, tokens);
    }
    if (shape->mask == SEQSYNC_MASK_RECTANGLES) {
        return mask_rectangles_ok(check, shape, tokens);
    }
    const int64_t most = shape->mask == SEQSYNC_MASK_WINDOW ? SEQSYNC_TOKENS_MAX : 0;
    const char *note = most > 0 ? "" : " unless the mask is SEQSYNC_MASK_WINDOW";
    return within(check, "window_left", shape->window_left, 0, most, note) &&
           within(check, "window_right", shape->window_right, 0, most, note);
}

/* Adds the sequence's tokens to *@tokens and *@context. */
static bool sequence_ok(struct check *check, uint32_t index, int64_t *tokens, int64_t *context)
{
    static const char *const arrays[SEQSYNC_SPACES_N] = {
        [SEQSYNC_SPACE_TOKENS_2] = "masks[2]", [SEQSYNC_SPACE_TOKENS_3] = "masks[3]"};
    const struct seqsync_batch *batch = check->batch;
    const struct seqsync_sequence *at = &batch->sequences[index];
    const struct seqsync_mask_shape own = batch_shape_of(at);

    check->array = "sequences";
    check->index = index;
    if (!within(check, "tokens", at->tokens, 1, SEQSYNC_TOKENS_MAX, "") ||
        !within(check, "context_tokens", at->context_tokens, 0, SEQSYNC_TOKENS_MAX, "")) {
        return false;
    }
    *tokens += at->tokens;
    *context += at->context_tokens;
    bool ok = total_within(check, "tokens", at->tokens, "tokens", *tokens, SEQSYNC_TOKENS_MAX) &&
              total_within(check, "context_tokens", at->context_tokens, "context tokens", *context,
                           SEQSYNC_TOKENS_MAX) &&
              shape_ok(check, &own, at->tokens);
    for (uint32_t s = SEQSYNC_SPACE_TOKENS_2; ok && s < SEQSYNC_SPACES_N; s++) {
        check->array = arrays[s];
        ok = batch->masks[s] == NULL || shape_ok(check, &batch->masks[s][index], at->tokens);
    }
    return ok;
}

/* The batch's own fields, except context_role. */
static bool workload_ok(struct check *check)
{
    const struct seqsync_workload *load = &check->batch->workload;
    const int64_t layers = batch_own_layers(check->batch);
    const int64_t least = layers > 0, most = least * SEQSYNC_WORKLOAD_SIZE_MAX;

    return within(check, "workload.rank_rate", load->rank_rate, 0, INT64_MAX, "") &&
           within(check, "workload.link_rate", load->link_rate, 0, INT64_MAX, "") &&
           within(check, "workload.token_work", load->token_work, 0, SEQSYNC_TOKEN_WORK_MAX, "") &&
           within(check, "workload.layers", layers, 0, SEQSYNC_WORKLOAD_SIZE_MAX, " in all") &&
           within(check, "workload.heads", load->heads, least, most, "") &&
           within(check, "workload.heads_kv", load->heads_kv, least, load->heads, "") &&
           within(check, "workload.head_dim", load->head_dim, least, most, "") &&
           within(check, "workload.element_bytes", load->element_bytes, least, 8 * least, "");
}

static bool head_ok(struct check *check)
{
    const struct seqsync_batch *batch = check->batch;

    if (!within(check, "size", (int64_t)batch->size, sizeof(*batch), sizeof(*batch), "") ||
        !within(check, "sequence_count", batch->sequence_count, 1, SEQSYNC_SEQUENCES_MAX, "") ||
        !within(check, "placement", batch->placement, 0, SEQSYNC_PLACE_LAST,
                " (enum seqsync_placement)") ||
        !within(check, "rectangle_count", batch->rectangle_count, 0, SEQSYNC_RECTANGLES_MAX, "")) {
        return false;
    }
    if (batch->sequences == NULL) {
        return fail(check, "sequences is NULL, but batch.sequence_count is %u",
                    batch->sequence_count);
    }
    if (batch->rectangle_count > 0 && batch->rectangles == NULL) {
        return fail(check, "rectangles is NULL, but batch.rectangle_count is %u",
                    batch->rectangle_count);
    }
    for (uint32_t s = 0; s < SEQSYNC_SPACE_TOKENS_2; s++) {
        if (batch->masks[s] != NULL) {
            return fail(check,
                        "masks[%u] is set, but must be NULL: only spaces 2 and 3 "
                        "(SEQSYNC_SPACE_TOKENS_2 and _3) have masks of their own",
                        s);
        }
    }
    return true;
}

static bool shares_ok(struct check *check)
{
    const struct seqsync_batch *batch = check->batch;
    const int64_t most = batch->shares != NULL ? SEQSYNC_RANKS_MAX : 0;
    bool ok = within(check, "share_count", batch->share_count, 0, most, " (0 if shares is NULL)");

    for (uint32_t i = 0; ok && batch->shares != NULL && i < batch->share_count; i++) {
        ok = within(check, "one of shares", batch->shares[i], 1, SEQSYNC_SHARE_MAX, "");
    }
    return ok;
}

const char *batch_check(const struct seqsync_batch *batch, struct batch_why *why)
{
    struct check check = {.batch = batch, .why = why};
    int64_t tokens = 0;
    int64_t context = 0;
    bool ok = head_ok(&check) && shares_ok(&check) && workload_ok(&check);

    for (uint32_t i = 0; ok && i < batch->rectangle_count; i++) {
        ok = rectangle_ok(&check, i);
    }
    for (uint32_t i = 0; ok && i < batch->sequence_count; i++) {
        ok = sequence_ok(&check, i, &tokens, &context);
    }
    check.array = NULL;
    ok = ok && within(&check, "context_role", batch->context_role,
                      context > 0 ? SEQSYNC_SHARDED : 0, SEQSYNC_REPLICATED,
                      " (SEQSYNC_SHARDED or SEQSYNC_REPLICATED; 0 only without context tokens)");
    return ok ? NULL : why->text;
}

const char *batch_check_exchanges(const struct seqsync_batch *batch,
                                  const struct seqsync_exchange_shape *exchanges, uint32_t count,
                                  struct batch_why *why)
{
    struct check check = {.why = why};

    for (uint32_t i = 0; i < count; i++) {
        const uint32_t space = exchanges[i].space;
        if (space >= SEQSYNC_SPACE_TOKENS_2 && batch->masks[space] == NULL) {
            (void)fail(&check,
                       "masks[%u] is NULL, but exchange %u is of that space "
                       "(SEQSYNC_SPACE_TOKENS_%u) and needs a mask for each of the %u sequences",
                       space, i, space, batch->sequence_count);
            return why->text;
        }
    }
    return NULL;
}
