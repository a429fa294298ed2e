#include "client/ctl/plan/plan_batch.h"

#include "client/ctl/plan/plan_csv.h"
#include "client/ctl/plan/plan_mask.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>

/* 144p in pixels. In tokens, even a 4K frame at 16 x 16 pixels per token is smaller. */
#define PIXELS_LIKELY ((int64_t)144 * 256)
#define COMPRESSION                                                                                \
    "--compression T,H,W: the model's VAE compression times its patch size, such as 4,16,16"

enum { TOKENS, FRAMES, HEIGHT, WIDTH, TEXT, CONTEXT, MASK, KEYS };

static const struct plan_key keys[KEYS + 1] = {
    [TOKENS] = {"tokens", plan_is_number}, [FRAMES] = {"frames num_frames", plan_is_number},
    [HEIGHT] = {"height", plan_is_number}, [WIDTH] = {"width", plan_is_number},
    [TEXT] = {"text", plan_is_number},     [CONTEXT] = {"context", plan_is_number},
    [MASK] = {"mask", plan_is_mask},
};

struct batch_reader {
    struct plan_reader reader;
    struct plan_batch *batch;
    const char *mask;      /* of sequences without one */
    double compression[3]; /* frames, rows and columns of pixels per token; 0: sizes are tokens */
    uint32_t pixels_line;  /* the first whose sizes look like pixels; 0: none */
    /* Whether strings under "text" are captions or counts is decided for the whole file, since a
     * caption may be "1984". The first pass ignores them, and a second one counts them. */
    bool has_strings;
    bool has_captions;
    bool counts_strings;
};

static bool parse_compression(const char *text, double ret[3])
{
    for (int i = 0; i < 3; i++) {
        char *end;

        ret[i] = strtod(text, &end);
        if (!(ret[i] >= 1 && ret[i] <= SEQSYNC_TOKENS_MAX) ||
            (i < 2 ? *end != ',' && *end != 'x' : *end != '\0')) {
            return false;
        }
        text = end + 1;
    }
    return true;
}

static bool is_open_sora(const struct plan_field *fields)
{
    return fields[FRAMES].value && plan_name_is(fields[FRAMES].name, "num_frames");
}

/* Data sets keep the caption or the document under "text". Such a value is ignored. */
static void drop_caption(struct batch_reader *in, struct plan_field *fields)
{
    const char *text = json_string_value(fields[TEXT].value);

    if (!text || (in->counts_strings && !fields[TOKENS].value)) {
        return;
    }
    if (fields[TOKENS].value) {
        json_object_set_new(in->reader.ignored, "text", json_null());
    } else if (strspn(text, "0123456789+-.") == 0 ||
               (is_open_sora(fields) && !plan_is_number(fields[TEXT].value))) {
        json_object_set_new(in->reader.ignored, "text", json_null());
        in->has_captions = true;
    } else {
        in->has_strings = true;
    }
    fields[TEXT].value = NULL;
}

/* Returns the tokens of a video with its text, and fills @ret. */
static int64_t read_video(struct batch_reader *in, const struct plan_field *fields,
                          struct plan_frames *ret)
{
    struct plan_reader *reader = &in->reader;
    const bool is_pixels = in->compression[0] > 0;
    int64_t sizes[3];
    int64_t tokens;

    if (!fields[HEIGHT].value || !fields[WIDTH].value) {
        plan_refuse(reader, "it has frames without their \"height\" and \"width\"");
    }
    if (!is_pixels && is_open_sora(fields)) {
        plan_refuse(reader,
                    "with \"num_frames\", sizes are in frames and pixels; pass " COMPRESSION);
    }
    for (int i = 0; i < 3; i++) {
        sizes[i] = plan_count(reader, fields[FRAMES + i], 1, 1);
        if (is_pixels) {
            /* Rounded up, but not by the error of a fraction such as 3.4. */
            sizes[i] = (int64_t)ceil((double)sizes[i] / in->compression[i] * (1 - 1e-12));
        }
    }
    *ret = (struct plan_frames){.frame_tokens = sizes[1] * sizes[2],
                                .text_tokens = plan_count(reader, fields[TEXT], 0, 0)};
    if (__builtin_mul_overflow(sizes[0], ret->frame_tokens, &tokens) ||
        tokens > SEQSYNC_TOKENS_MAX) {
        plan_refuse(reader, "frames x height x width are more than %d tokens%s", SEQSYNC_TOKENS_MAX,
                    is_pixels ? "" : "; if they are pixels, pass " COMPRESSION);
        return 0;
    }
    if (!is_pixels && ret->frame_tokens >= PIXELS_LIKELY && in->pixels_line == 0) {
        in->pixels_line = reader->cursor.record_line;
    }
    return tokens + ret->text_tokens;
}

static bool add_sequence(struct batch_reader *in, json_t *object)
{
    const uint32_t optional = PLAN_KEY(CONTEXT) | PLAN_KEY(MASK);
    struct plan_reader *reader = &in->reader;
    struct plan_batch *batch = in->batch;
    struct plan_field fields[KEYS];
    struct seqsync_mask_shape shape;

    if (batch->count == SEQSYNC_SEQUENCES_MAX) {
        return plan_refuse(reader, "a batch has at most %d sequences", SEQSYNC_SEQUENCES_MAX);
    }
    plan_keys_match(reader, object, keys, fields);
    drop_caption(in, fields);
    plan_keys_check_spelling(reader, object, keys, fields,
                             fields[TOKENS].value   ? optional
                             : fields[FRAMES].value ? ~PLAN_KEY(TOKENS)
                                                    : UINT32_MAX);
    if (!fields[TOKENS].value && !fields[FRAMES].value) {
        return plan_refuse(reader, "it has neither \"tokens\" nor \"frames\", \"height\" and "
                                   "\"width\"; expected a sequence such as {\"tokens\": 70000}");
    }
    const char *name;
    json_t *value;
    json_object_foreach(object, name, value)
    {
        if (!fields[MASK].value && plan_name_is(name, "causal iscausal") &&
            plan_flag(reader, (struct plan_field){name, json_is_null(value) ? NULL : value},
                      false)) {
            return plan_refuse(reader, "\"%.48s\" is not known: write \"mask\": \"causal\"", name);
        }
    }
    for (int i = FRAMES; fields[TOKENS].value && i <= TEXT; i++) {
        if (fields[i].value) {
            return plan_refuse(reader,
                               "it has both \"tokens\" and \"%.48s\": give either \"tokens\", or "
                               "\"frames\", \"height\", \"width\" and \"text\"",
                               fields[i].name);
        }
    }
    struct seqsync_sequence *ret = &batch->sequences[batch->count];
    struct plan_frames *frames = &batch->frames[batch->count];
    *frames = (struct plan_frames){0};
    *ret = (struct seqsync_sequence){.tokens = fields[TOKENS].value
                                                   ? plan_count(reader, fields[TOKENS], 1, 0)
                                                   : read_video(in, fields, frames)};
    ret->context_tokens = plan_count(reader, fields[CONTEXT], 0, 0);

    const char *why = fields[MASK].value ? plan_mask_read(fields[MASK].value, batch, &shape)
                                         : plan_mask_parse(in->mask, frames, &shape);
    if (why || plan_is_refused(reader)) {
        return plan_refuse(reader, "%s", why ? why : "");
    }
    ret->window_left = shape.window_left;
    ret->window_right = shape.window_right;
    ret->mask = shape.mask;
    batch->count++;
    return true;
}

static void read_sequences(struct batch_reader *in)
{
    struct plan_reader *reader = &in->reader;
    const bool is_json = reader->is_json;
    struct plan_csv csv = {0};

    in->batch->count = in->batch->rectangle_count = 0;
    in->batch->has_bands = false;
    plan_reader_rewind(reader);
    if (!is_json && !plan_csv_begin(&csv, reader, keys, PLAN_KEY(TOKENS) | PLAN_KEY(FRAMES))) {
        plan_refuse(reader, "expected JSON objects such as {\"tokens\": 70000}, or CSV whose "
                            "header has \"tokens\", \"frames\" or \"num_frames\"");
    }
    for (bool more = !plan_is_refused(reader); more;) {
        json_t *object = is_json ? plan_reader_next_json(reader) : plan_csv_next(&csv, reader);
        more = object && add_sequence(in, object);
        json_decref(object);
    }
    json_decref(csv.header);
}

static int read_file(struct batch_reader *in, struct error *error)
{
    struct plan_reader *reader = &in->reader;

    if (reader->file.bytes[strspn(reader->file.bytes, " \t\n")] != '\0') {
        read_sequences(in);
    }
    if (in->has_strings && !in->has_captions && !plan_is_refused(reader)) {
        in->counts_strings = true;
        read_sequences(in);
    }
    if (plan_is_refused(reader)) {
        error_set(error, EX_DATAERR, "BATCH", "line %u of %s is not a sequence",
                  reader->cursor.record_line, reader->path);
        return error_cause(error, "%s", reader->why);
    }
    if (in->batch->count == 0) {
        return error_set(error, EX_DATAERR, "BATCH", "%s has no sequences", reader->path);
    }
    return EX_OK;
}

int plan_batch_read(struct plan_batch *ret, const struct ctl *ctl, struct error *error)
{
    const struct plan_frames any = {.frame_tokens = 1};
    struct batch_reader in = {.batch = ret, .mask = ctl->plan.mask ? ctl->plan.mask : "full"};
    struct seqsync_mask_shape ignored;

    ret->count = 0;
    if (plan_mask_parse(in.mask, &any, &ignored)) {
        error_set(error, EX_USAGE, "USAGE", "--mask cannot be \"%s\"", in.mask);
        return error_cause(error, "expected one of " PLAN_MASKS);
    }
    if (ctl->plan.compression && !parse_compression(ctl->plan.compression, in.compression)) {
        error_set(error, EX_USAGE, "USAGE", "--compression cannot be \"%s\"",
                  ctl->plan.compression);
        return error_cause(error, "expected three numbers of at least 1, such as 4,16,16");
    }
    int status = plan_reader_open(&in.reader, ctl->plan.batch, "BATCH", error);
    if (status == EX_OK) {
        status = read_file(&in, error);
    }
    if (status == EX_OK) {
        plan_reader_note_ignored(&in.reader, ctl);
    }
    if (status == EX_OK && in.pixels_line > 0) {
        error_note(ctl, "warning",
                   "line %u of %s: \"height\" and \"width\" count tokens but look like pixels; if "
                   "they are, pass " COMPRESSION,
                   in.pixels_line, ctl->plan.batch);
    }
    plan_reader_close(&in.reader);
    return status;
}
