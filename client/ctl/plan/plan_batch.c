#include "client/ctl/plan/plan_batch.h"

#include "client/ctl/common/text.h"
#include "client/ctl/plan/plan_keys.h"
#include "daemon/plan/cost/cost.h"

#include <ctype.h>
#include <errno.h>
#include <jansson.h>
#include <stdlib.h>
#include <string.h>

#define LINE_MAX_BYTES 131072 /* as many rectangles with bands as a mask can have */
#define RANKS_PER_NODE 8
#define MEBIBYTE (1 << 20)

#define TEXT(words) #words
#define TEXT_OF(macro) TEXT(macro)

static int batch_error(struct error *error, const char *path, uint32_t line, const char *why)
{
    error_set(error, EX_DATAERR, "BATCH", "line %u of %s is not a sequence", line, path);
    return error_cause(error, "%s", why);
}

#define MASKS "full, causal, window:LEFT[,RIGHT], prefix:N, blocks:N[,PREFIX], frames and spatial"

/* One or two numbers with a comma between them; how many, 0 if it is something else. */
static int parse_numbers(const char *text, int64_t ret[2])
{
    for (int count = 1; count <= 2; count++) {
        char *end;
        if (text[0] < '0' || text[0] > '9') {
            return 0;
        }
        ret[count - 1] = strtoll(text, &end, 10);
        if (ret[count - 1] > SEQSYNC_TOKENS_MAX) {
            return 0;
        }
        if (*end == '\0') {
            return count;
        }
        if (*end != ',') {
            return 0;
        }
        text = end + 1;
    }
    return 0;
}

/* One of MASKS, which is not that of rectangles; the last two need the frames of the sequence, and
 * no text for "spatial", which is for models that attend to it by cross-attention. */
static bool parse_mask(const char *text, const struct plan_frames *frames,
                       struct seqsync_mask_shape *ret)
{
    int64_t numbers[2] = {0};

    *ret = (struct seqsync_mask_shape){0};
    if (strcmp(text, "full") == 0 || strcmp(text, "causal") == 0) {
        ret->mask = text[0] == 'f' ? SEQSYNC_MASK_FULL : SEQSYNC_MASK_CAUSAL;
        return true;
    }
    if (strncmp(text, "window:", 7) == 0 && parse_numbers(text + 7, numbers) > 0) {
        ret->mask = SEQSYNC_MASK_WINDOW;
        ret->window_left = numbers[0];
        ret->window_right = numbers[1];
        return true;
    }
    if (strcmp(text, "spatial") == 0) {
        ret->mask = SEQSYNC_MASK_SPATIAL;
        ret->block_tokens = frames->frame_tokens;
        return frames->frame_tokens > 0 && frames->text_tokens == 0;
    }
    ret->mask = SEQSYNC_MASK_BLOCKS;
    if (strcmp(text, "frames") == 0 && frames->frame_tokens > 0) {
        ret->block_tokens = frames->frame_tokens;
        ret->prefix_tokens = frames->text_tokens;
        return true;
    }
    if (strncmp(text, "prefix:", 7) == 0 && parse_numbers(text + 7, numbers) == 1) {
        ret->block_tokens = 1;
        ret->prefix_tokens = numbers[0];
        return true;
    }
    if (strncmp(text, "blocks:", 7) == 0 && parse_numbers(text + 7, numbers) > 0 &&
        numbers[0] > 0) {
        ret->block_tokens = numbers[0];
        ret->prefix_tokens = numbers[1];
        return true;
    }
    return false;
}

/* Of a mask that parse_mask() does not take. */
static const char *refuse_mask(const char *text, const struct plan_frames *frames)
{
    const bool is_spatial = text && strcmp(text, "spatial") == 0;

    return is_spatial && frames->frame_tokens > 0
               ? "with the mask spatial, frames see no text: give the text as \"context\""
               : "its mask is none of " MASKS ", which need frames";
}

/* @key of @object, @otherwise if it is not there; -1 if it is no count within the limit. */
static int64_t count_of(const json_t *object, const char *key, int64_t otherwise)
{
    const json_t *value = json_object_get(object, key);

    if (!value) {
        return otherwise;
    }
    const int64_t count = json_is_integer(value) ? json_integer_value(value) : -1;
    return count >= 0 && count <= SEQSYNC_TOKENS_MAX ? count : -1;
}

/* One side of a band: a whole number, or null for @none. */
static bool parse_side(const json_t *side, int64_t none, int64_t *ret)
{
    *ret = json_is_integer(side) ? json_integer_value(side) : none;
    return json_is_integer(side) || json_is_null(side);
}

/* What follows the four ends of a rectangle: nothing, "causal", or both sides of a band. */
static bool parse_band(const json_t *item, struct seqsync_band *ret)
{
    const char *word = json_string_value(json_array_get(item, 4));

    *ret = (struct seqsync_band){.low = SEQSYNC_BAND_NONE_LOW, .high = SEQSYNC_BAND_NONE_HIGH};
    if (json_array_size(item) == 5) {
        ret->high = 0;
        return word && strcmp(word, "causal") == 0;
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
        int64_t ends[4];
        for (size_t n = 0; n < 4; n++) {
            const json_t *end = json_array_get(item, n);
            ends[n] = json_is_integer(end) ? json_integer_value(end) : -1;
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

/* The mask of a line, @otherwise if it has none. */
static const char *parse_own_mask(const json_t *object, const char *otherwise,
                                  struct plan_batch *batch, struct seqsync_mask_shape *ret)
{
    const json_t *own = json_object_get(object, "mask");

    if (json_is_array(own)) {
        return parse_rectangles(own, batch, ret);
    }
    if (own && !json_is_string(own)) {
        return "its mask is neither a text nor a list of rectangles";
    }
    const char *text = own ? json_string_value(own) : otherwise;
    const struct plan_frames *frames = &batch->frames[batch->count];
    return parse_mask(text ? text : "full", frames, ret) ? NULL : refuse_mask(text, frames);
}

/* A video has as many tokens as its frames, with their text. */
static bool is_told_twice(const json_t *object)
{
    return json_object_get(object, "tokens") &&
           (json_object_get(object, "frames") || json_object_get(object, "height") ||
            json_object_get(object, "width") || json_object_get(object, "text"));
}

/* Adds the sequence of a line. */
static const char *parse_sequence(const json_t *object, const char *mask, struct plan_batch *batch)
{
    const int64_t frames = count_of(object, "frames", 0), height = count_of(object, "height", 1);
    const int64_t width = count_of(object, "width", 1), text = count_of(object, "text", 0);
    struct seqsync_sequence *ret = &batch->sequences[batch->count];
    struct seqsync_mask_shape shape;

    *ret = (struct seqsync_sequence){.tokens = count_of(object, "tokens", 0),
                                     .context_tokens = count_of(object, "context", 0)};
    if (ret->tokens < 0 || ret->context_tokens < 0 || frames < 0 || height < 0 || width < 0 ||
        text < 0) {
        return "tokens, frames, height, width, text and context are whole numbers up to 268435456";
    }
    if (is_told_twice(object)) {
        return "its tokens are said twice: either \"tokens\", or \"frames\", \"height\", "
               "\"width\" and \"text\"";
    }
    batch->frames[batch->count] = (struct plan_frames){0};
    if (frames > 0 && !(json_object_get(object, "height") && json_object_get(object, "width"))) {
        return "it has frames without their \"height\" and \"width\", in tokens";
    }
    if (frames > 0) {
        int64_t tokens;
        if (__builtin_mul_overflow(frames * height, width, &tokens) ||
            tokens > SEQSYNC_TOKENS_MAX) {
            return "frames x height x width are more than 268435456 tokens";
        }
        ret->tokens = tokens + text;
        batch->frames[batch->count] =
            (struct plan_frames){.frame_tokens = height * width, .text_tokens = text};
    }
    if (ret->tokens < 1) {
        return "it has neither \"tokens\" nor \"frames\", \"height\" and \"width\"";
    }
    const char *why = parse_own_mask(object, mask, batch, &shape);
    if (!why) {
        ret->window_left = shape.window_left;
        ret->window_right = shape.window_right;
        ret->mask = shape.mask;
        batch->count++;
    }
    return why;
}

static int read_lines(struct plan_batch *ret, FILE *file, const char *path, const char *mask,
                      struct error *error)
{
    static const char *const keys[] = {"tokens", "frames", "height",  "width",
                                       "text",   "mask",   "context", NULL};
    char line[LINE_MAX_BYTES];
    struct plan_unknown unknown;

    for (uint32_t number = 1; fgets(line, sizeof(line), file); number++) {
        json_error_t reason;
        if (line[strspn(line, " \t\r\n")] == '\0') {
            continue;
        }
        if (ret->count == SEQSYNC_SEQUENCES_MAX) {
            return batch_error(error, path, number,
                               "a batch has at most " TEXT_OF(SEQSYNC_SEQUENCES_MAX) " sequences");
        }
        json_t *object = json_loads(line, JSON_REJECT_DUPLICATES, &reason);
        const char *why = json_is_object(object) ? plan_keys_check(object, keys, &unknown)
                          : line[strspn(line, " \t")] == '{'
                              ? reason.text
                              : "each line is a JSON object, such as {\"tokens\": 70000}";
        why = why ? why : parse_sequence(object, mask, ret);
        const int status = why ? batch_error(error, path, number, why) : EX_OK;
        json_decref(object);
        if (status != EX_OK) {
            return status;
        }
    }
    if (ferror(file)) {
        return error_set(error, EX_NOINPUT, "BATCH", "cannot read %s: %s", path, strerror(errno));
    }
    if (ret->count == 0) {
        return error_set(error, EX_DATAERR, "BATCH", "%s has no sequences", path);
    }
    return EX_OK;
}

int plan_batch_read(struct plan_batch *ret, const char *path, const char *mask, struct error *error)
{
    const struct plan_frames any = {.frame_tokens = 1};
    struct seqsync_mask_shape ignored;
    const bool is_input = strcmp(path, "-") == 0;

    ret->count = ret->rectangle_count = 0;
    ret->has_bands = false;
    if (mask && !parse_mask(mask, &any, &ignored)) {
        error_set(error, EX_USAGE, "USAGE", "--mask cannot be \"%s\"", mask);
        return error_cause(error, "expected one of " MASKS);
    }
    FILE *file = is_input ? stdin : fopen(path, "re");
    if (!file) {
        return error_set(error, EX_NOINPUT, "BATCH", "cannot open %s: %s", path, strerror(errno));
    }
    const int status = read_lines(ret, file, path, mask, error);
    if (!is_input) {
        (void)fclose(file);
    }
    return status;
}

/* A number of the model; @otherwise if it is not there. */
static double number_of(const json_t *object, const char *key, double otherwise)
{
    const json_t *value = json_object_get(object, key);

    return !value ? otherwise : json_is_number(value) ? json_number_value(value) : -1;
}

static uint32_t whole_of(const json_t *object, const char *key, uint32_t otherwise)
{
    const int64_t count = count_of(object, key, otherwise);

    return count < 0 ? 0 : (uint32_t)count;
}

/* "masks" of a model: [{"layers": 28, "mask": "window:4096"}], of all its layers those that see
 * sequences another way than the batch says. */
static const char *parse_masks(struct plan_known *ret, const json_t *list, struct plan_batch *batch)
{
    uint32_t layers = 0;

    if (list && (!json_is_array(list) || json_array_size(list) > SEQSYNC_SPACES_N - 2)) {
        return "its masks are no list of at most two";
    }
    for (size_t i = 0; i < json_array_size(list); i++) {
        const json_t *item = json_array_get(list, i);
        const char *text = json_string_value(json_object_get(item, "mask"));
        const uint32_t space = SEQSYNC_SPACE_TOKENS_2 + (uint32_t)i;
        ret->layers[space] = whole_of(item, "layers", 0);
        if (ret->layers[space] == 0 || ret->layers[space] > ret->model.layers - layers) {
            return "its masks are of no layers, or of more than the model has";
        }
        layers += ret->layers[space];
        for (uint32_t s = 0; s < batch->count; s++) {
            if (!text || !parse_mask(text, &batch->frames[s], &batch->masks[space][s])) {
                return refuse_mask(text, &batch->frames[s]);
            }
        }
    }
    ret->layers[SEQSYNC_SPACE_TOKENS] = ret->model.layers - layers;
    ret->layers[SEQSYNC_SPACE_CONTEXT] = ret->model.layers;
    return NULL;
}

/* "links" of a model: [{"nodes": [0, 2], "bandwidth": 1e8, "latency": 1e-3}], of those between two
 * nodes, both ways, what is not as for all. */
static const char *parse_links(struct plan_known *ret, const json_t *list, uint32_t nodes)
{
    const size_t pairs = (size_t)nodes * nodes;

    if (!list) {
        return NULL;
    }
    if (!json_is_array(list) || ret->model.bandwidth <= 0) {
        return "its links are no list, or it has no bandwidth for the others";
    }
    ret->model.bandwidths = ret->bandwidths = calloc(pairs, sizeof(*ret->bandwidths));
    ret->model.latencies = ret->latencies = calloc(pairs, sizeof(*ret->latencies));
    if (!ret->bandwidths || !ret->latencies) {
        return "there is no memory for its links";
    }
    for (size_t i = 0; i < pairs; i++) {
        ret->bandwidths[i] = ret->model.bandwidth;
        ret->latencies[i] = ret->model.latency;
    }
    for (size_t i = 0; i < json_array_size(list); i++) {
        const json_t *item = json_array_get(list, i), *ends = json_object_get(item, "nodes");
        const json_t *a = json_array_get(ends, 0), *b = json_array_get(ends, 1);
        const json_int_t from = json_is_integer(a) ? json_integer_value(a) : -1;
        const json_int_t to = json_is_integer(b) ? json_integer_value(b) : -1;
        if (json_array_size(ends) != 2 || from < 0 || from >= nodes || to < 0 || to >= nodes ||
            from == to) {
            return "\"nodes\" of a link are not two of those that there are, counted from 0";
        }
        const size_t there = (size_t)to * nodes + (size_t)from;
        const size_t back = (size_t)from * nodes + (size_t)to;
        ret->bandwidths[there] = ret->bandwidths[back] =
            number_of(item, "bandwidth", ret->model.bandwidth);
        ret->latencies[there] = ret->latencies[back] =
            number_of(item, "latency", ret->model.latency);
    }
    return NULL;
}

/* Those of the model, and of what it has lists of. */
static const char *check_model_keys(json_t *root, struct plan_unknown *unknown)
{
    static const char *const keys[] = {"layers",        "heads",      "heads_kv", "head_dim",
                                       "element_bytes", "token_work", "flops",    "pair_seconds",
                                       "bandwidth",     "latency",    "switches", "masks",
                                       "links",         "transient",  NULL};
    static const char *const mask_keys[] = {"layers", "mask", NULL};
    static const char *const link_keys[] = {"nodes", "bandwidth", "latency", NULL};
    const json_t *masks = json_object_get(root, "masks"), *links = json_object_get(root, "links");
    const char *why = plan_keys_check(root, keys, unknown);

    for (size_t i = 0; !why && i < json_array_size(masks); i++) {
        why = plan_keys_check(json_array_get(masks, i), mask_keys, unknown);
    }
    for (size_t i = 0; !why && i < json_array_size(links); i++) {
        why = plan_keys_check(json_array_get(links, i), link_keys, unknown);
    }
    return why;
}

static int read_model(struct plan_known *ret, const char *path, uint32_t nodes,
                      struct plan_batch *batch, struct error *error)
{
    struct plan_unknown unknown;
    json_error_t reason;
    json_t *root = json_load_file(path, JSON_REJECT_DUPLICATES, &reason);

    if (!root && json_error_code(&reason) == json_error_cannot_open_file) {
        return error_set(error, EX_NOINPUT, "MODEL", "cannot open %s: %s", path, strerror(errno));
    }
    if (!json_is_object(root)) {
        json_decref(root);
        error_set(error, EX_DATAERR, "MODEL", "%s is not a model", path);
        return error_cause(error, "%s", root ? "it is not a JSON object" : reason.text);
    }
    const struct plan_model *usual = &cost_model_default;
    ret->model.layers = whole_of(root, "layers", usual->layers);
    ret->model.heads = whole_of(root, "heads", usual->heads);
    ret->model.heads_kv = whole_of(root, "heads_kv", ret->model.heads);
    ret->model.head_dim = whole_of(root, "head_dim", usual->head_dim);
    ret->model.element_bytes = whole_of(root, "element_bytes", usual->element_bytes);
    ret->model.switches = (uint32_t)count_of(root, "switches", 0); /* refused if -1 */
    /* A pair costs 4 operations an element of a head, and 3.5 times that with the backward pass. */
    const double operations = 3.5 * 4 * ret->model.heads * ret->model.head_dim;
    ret->model.pair_seconds =
        number_of(root, "pair_seconds", operations / number_of(root, "flops", 50e9));
    ret->model.bandwidth = number_of(root, "bandwidth", 0);
    ret->model.latency = number_of(root, "latency", 0);
    ret->token_work = count_of(root, "token_work", 0);
    const json_t *transient = json_object_get(root, "transient");
    ret->model.transient = json_is_true(transient);
    ret->has_model = true;
    const char *why = check_model_keys(root, &unknown);
    if (!why && transient && !json_is_boolean(transient)) {
        why = "\"transient\" must be true or false";
    }
    if (!why && !(number_of(root, "flops", 1) > 0)) {
        why = "its flops are not positive";
    }
    if (!why) {
        why = parse_masks(ret, json_object_get(root, "masks"), batch);
    }
    if (!why) {
        why = parse_links(ret, json_object_get(root, "links"), nodes);
    }
    json_decref(root);
    if (why) {
        error_set(error, EX_DATAERR, "MODEL", "%s is not a model", path);
        return error_cause(error, "%s", why);
    }
    return EX_OK;
}

static int list_error(struct error *error, const char *option, const char *text,
                      const char *expected)
{
    error_set(error, EX_USAGE, "USAGE", "--%s cannot be \"%s\"", option, text);
    return error_cause(error, "expected %s", expected);
}

/* Numbers between commas, with suffixes if they are bytes; used in turn for all ranks. */
static uint32_t parse_list(const char *text, bool is_bytes, double *ret)
{
    static const char *const units[] = {"B", "KiB", "MiB", "GiB", "TiB"};
    uint32_t count = 0;

    while (count < SEQSYNC_RANKS_MAX) {
        char *end;
        double value = strtod(text, &end);
        if (end == text || !(value > 0) || value > 1e18) {
            return 0;
        }
        for (int i = 0; is_bytes && i < 5; i++) {
            if (strncmp(end, units[i], strlen(units[i])) == 0) {
                value *= (double)(UINT64_C(1) << (10 * i));
                end += strlen(units[i]);
                break;
            }
        }
        ret[count++] = value;
        if (*end == '\0') {
            return count;
        }
        if (*end != ',') {
            return 0;
        }
        text = end + 1;
    }
    return 0;
}

uint32_t plan_node_count(const struct ctl *ctl)
{
    return ctl->plan.nodes ? ctl->plan.nodes
                           : (ctl->plan.ranks + RANKS_PER_NODE - 1) / RANKS_PER_NODE;
}

int plan_known_read(struct plan_known *ret, const struct ctl *ctl, struct plan_batch *batch,
                    struct error *error)
{
    double values[SEQSYNC_RANKS_MAX];

    memset(ret, 0, sizeof(*ret));
    ret->model = cost_model_default;
    if (ctl->plan.model &&
        read_model(ret, ctl->plan.model, plan_node_count(ctl), batch, error) != EX_OK) {
        return error->exit_status;
    }
    if (ctl->plan.speeds) {
        const uint32_t count = parse_list(ctl->plan.speeds, false, values);
        double fastest = 0;
        for (uint32_t i = 0; i < count; i++) {
            fastest = values[i] > fastest ? values[i] : fastest;
        }
        if (count == 0) {
            return list_error(error, "speeds", ctl->plan.speeds, "numbers such as 1,1,0.6");
        }
        for (uint32_t r = 0; r < ctl->plan.ranks; r++) {
            const double speed = values[r % count] / fastest * PLAN_SPEED_MAX;
            ret->speeds[r] = speed > 1 ? (uint32_t)speed : 1;
        }
        ret->has_speeds = true;
    }
    if (ctl->plan.memory) {
        const uint32_t count = parse_list(ctl->plan.memory, true, values);
        if (count == 0) {
            return list_error(error, "memory", ctl->plan.memory, "sizes such as 8GiB,8GiB,4GiB");
        }
        for (uint32_t r = 0; r < ctl->plan.ranks; r++) {
            ret->memory_bytes[r] = (int64_t)values[r % count];
        }
        ret->has_memory = true;
    }
    return EX_OK;
}

int plan_known_doubt(const struct ctl *ctl, struct error *error)
{
    const char *text = ctl->plan.memory;

    while (text) {
        const int length = (int)strcspn(text, ",");
        if (isdigit((unsigned char)text[length - 1]) && strtod(text, NULL) < MEBIBYTE) {
            return error_cause(error, "%.*s bytes: did you mean %.*sMiB?", length, text, length,
                               text);
        }
        text = text[length] == ',' ? text + length + 1 : NULL;
    }
    return error->exit_status;
}

void plan_known_deinit(struct plan_known *known)
{
    free(known->bandwidths);
    free(known->latencies);
}
