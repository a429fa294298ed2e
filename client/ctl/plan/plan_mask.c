#include "client/ctl/plan/plan_mask.h"

#include "client/ctl/plan/plan_keys.h"

#include <stdlib.h>
#include <string.h>

/* Parses one or two numbers with a comma between them. Returns how many, or 0 for other text. */
static int parse_numbers(const char *text, int64_t ret[2])
{
    for (int count = 1; count <= 2; count++) {
        char *end;
        text += strspn(text, " ");
        if (text[0] < '0' || text[0] > '9') {
            return 0;
        }
        ret[count - 1] = strtoll(text, &end, 10);
        end += strspn(end, " ");
        if (ret[count - 1] > SEQSYNC_TOKENS_MAX || (*end != '\0' && *end != ',')) {
            return 0;
        }
        if (*end == '\0') {
            return count;
        }
        text = end + 1;
    }
    return 0;
}

const char *plan_mask_parse(const char *text, const struct plan_frames *frames,
                            struct seqsync_mask_shape *ret)
{
    const char *colon = strchr(text, ':');
    int64_t numbers[2] = {0};
    const int count = colon ? parse_numbers(colon + 1, numbers) : 0;
    char name[32];

    (void)snprintf(name, sizeof(name), "%.*s", (int)strcspn(text, ":"), text);
    *ret = (struct seqsync_mask_shape){.mask = SEQSYNC_MASK_BLOCKS};
    if (plan_name_is(text, "full causal")) {
        ret->mask = plan_name_is(text, "full") ? SEQSYNC_MASK_FULL : SEQSYNC_MASK_CAUSAL;
    } else if (plan_name_is(name, "window") && count > 0) {
        ret->mask = SEQSYNC_MASK_WINDOW;
        ret->window_left = numbers[0];
        ret->window_right = numbers[1];
    } else if (plan_name_is(name, "prefix") && count == 1) {
        ret->block_tokens = 1;
        ret->prefix_tokens = numbers[0];
    } else if (plan_name_is(name, "blocks") && count > 0 && numbers[0] > 0) {
        ret->block_tokens = numbers[0];
        ret->prefix_tokens = numbers[1];
    } else if (!plan_name_is(text, "frames spatial")) {
        return "the mask is none of " PLAN_MASKS;
    } else if (frames->frame_tokens == 0) {
        return "the masks frames and spatial need \"frames\", \"height\" and \"width\"";
    } else if (plan_name_is(text, "frames")) {
        ret->block_tokens = frames->frame_tokens;
        ret->prefix_tokens = frames->text_tokens;
    } else if (frames->text_tokens > 0) {
        return "with the mask spatial, frames see no text: give the text as \"context\"";
    } else {
        ret->mask = SEQSYNC_MASK_SPATIAL;
        ret->block_tokens = frames->frame_tokens;
    }
    return NULL;
}

/* One side of a band: a whole number, or null for @none. */
static bool parse_side(const json_t *side, int64_t none, int64_t *ret)
{
    *ret = none;
    return json_is_null(side) || plan_whole(side, ret);
}

/* What follows the four ends of a rectangle: nothing, "causal", or both sides of a band. */
static bool parse_band(const json_t *item, struct seqsync_band *ret)
{
    const char *word = json_string_value(json_array_get(item, 4));

    *ret = (struct seqsync_band){.low = SEQSYNC_BAND_NONE_LOW, .high = SEQSYNC_BAND_NONE_HIGH};
    if (json_array_size(item) == 5) {
        ret->high = 0;
        return word && plan_name_is(word, "causal");
    }
    return json_array_size(item) == 4 ||
           (json_array_size(item) == 6 &&
            parse_side(json_array_get(item, 4), SEQSYNC_BAND_NONE_LOW, &ret->low) &&
            parse_side(json_array_get(item, 5), SEQSYNC_BAND_NONE_HIGH, &ret->high));
}

/* A list of [first query, end, first key, end], each perhaps with a band. Whether they fit together
 * is checked with the whole batch. */
static const char *parse_rectangles(const json_t *list, struct plan_batch *batch,
                                    struct seqsync_mask_shape *ret)
{
    *ret = (struct seqsync_mask_shape){.first_rectangle = batch->rectangle_count,
                                       .rectangle_count = (int64_t)json_array_size(list),
                                       .mask = SEQSYNC_MASK_RECTANGLES};
    if (json_array_size(list) == 0 || json_array_size(list) > SEQSYNC_RECTANGLES_PER_MASK_MAX ||
        json_array_size(list) > SEQSYNC_RECTANGLES_MAX - batch->rectangle_count) {
        return "a mask has 1 to 1024 rectangles, and a batch at most 262144";
    }
    for (size_t i = 0; i < json_array_size(list); i++) {
        const json_t *item = json_array_get(list, i);
        int64_t ends[4] = {-1, -1, -1, -1};
        for (size_t n = 0; n < 4; n++) {
            (void)plan_whole(json_array_get(item, n), &ends[n]);
        }
        if (ends[0] < 0 || ends[0] >= ends[1] || ends[2] < 0 || ends[2] >= ends[3]) {
            return "a rectangle is [first query, end, first key, end], and not empty";
        }
        if (!parse_band(item, &batch->bands[batch->rectangle_count])) {
            return "a rectangle is [first query, end, first key, end], optionally followed by "
                   "\"causal\", or by the lowest and the highest key - query (null: no limit)";
        }
        batch->has_bands |= json_array_size(item) > 4;
        batch->rectangles[batch->rectangle_count++] = (struct seqsync_rectangle){
            .q_first = ends[0], .q_end = ends[1], .k_first = ends[2], .k_end = ends[3]};
    }
    return NULL;
}

const char *plan_mask_read(const json_t *value, struct plan_batch *batch,
                           struct seqsync_mask_shape *ret)
{
    const char *text = json_string_value(value);

    if (json_is_array(value)) {
        return parse_rectangles(value, batch, ret);
    }
    if (!text || strlen(text) != json_string_length(value)) {
        return "the mask is neither a name nor a list of rectangles";
    }
    if (text[0] != '[') {
        return plan_mask_parse(text, &batch->frames[batch->count], ret);
    }
    json_t *list = json_loads(text, 0, NULL); /* in a cell of a CSV file */
    const char *why = list ? parse_rectangles(list, batch, ret) : "the mask is not valid JSON";
    json_decref(list);
    return why;
}

bool plan_is_mask(const json_t *value)
{
    const struct plan_frames any = {.frame_tokens = 1};
    const char *text = json_string_value(value);
    struct seqsync_mask_shape shape;

    return text ? strncmp(text, "[[", 2) == 0 || !plan_mask_parse(text, &any, &shape)
                : json_is_array(json_array_get(value, 0));
}
