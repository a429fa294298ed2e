#include "client/trainer/output/checkpoint.h"

#include <errno.h>
#include <inttypes.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#define XXH_INLINE_ALL
#include <xxhash.h>

#include "client/trainer/output/whole_file.h"

_Static_assert(__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "safetensors is little endian");

#define HEADER_BYTES_MAX 100000000 /* as in the safetensors package */
#define METADATA "__metadata__"
#define FORMAT_KEY "seqsync_trainer_format"
#define BUCKET_TENSORS_MAX BLOCK_N

_Static_assert((int)EMBED_N <= BUCKET_TENSORS_MAX && (int)HEAD_N <= BUCKET_TENSORS_MAX,
               "a block has the most tensors");

static const struct {
    const char *key;
    const char *option;
    const char *words[2]; /* for 0 and 1; NULL: the value is shown as a number */
} shape_fields[CHECKPOINT_SHAPE_N] = {
    {"width", "--width", {NULL}},
    {"layers", "--layers", {NULL}},
    {"heads", "--heads", {NULL}},
    {"text", "--task", {"video", "text"}},
    {"captions", "captions", {"off", "on"}},
    {"spatial_temporal", "--attention", {"full", "spatial-temporal"}},
};

struct entry {
    char name[64];
    json_t *type; /* "dtype" and "shape" */
    void *values;
    size_t size;
};

/* The tensors of a checkpoint, in the order in which they are written. */
struct entries {
    struct entry *items;
    size_t count;
};

static int32_t shape_field(const struct model_shape *shape, int index)
{
    const int32_t values[CHECKPOINT_SHAPE_N] = {shape->width,   shape->layers,
                                                shape->heads,   (int32_t)shape->input,
                                                shape->context, shape->spatial_temporal};

    return values[index];
}

static void bucket_list(struct entries *entries, const struct model *model, uint32_t bucket,
                        const char *prefix, float *values)
{
    size_t count;
    const struct tensor *tensors = model_tensors(model, bucket, &count);
    char block[24];

    snprintf(block, sizeof(block), "blocks.%" PRIu32, bucket - BUCKET_BLOCK(0));
    const char *module = bucket == BUCKET_EMBED         ? "embed"
                         : bucket == BUCKET_HEAD(model) ? "head"
                                                        : block;
    for (const struct tensor *t = tensors; t < tensors + count; t++) {
        const json_int_t rows = t->rows;
        const json_int_t columns = t->columns;

        if (columns == 0) {
            continue;
        }
        struct entry *entry = &entries->items[entries->count++];
        snprintf(entry->name, sizeof(entry->name), "%s.%s.%s", prefix, module, t->name);
        entry->type = rows == 1 ? json_pack("{ss s[I]}", "dtype", "F32", "shape", columns)
                                : json_pack("{ss s[II]}", "dtype", "F32", "shape", rows, columns);
        entry->values = values + t->offset;
        entry->size = (size_t)(rows * columns) * sizeof(float);
    }
}

/* The losses come first, so that every tensor is aligned to its element size. */
static int entries_init(struct entries *entries, const struct checkpoint *checkpoint, bool residual)
{
    static const char *const prefixes[] = {"model", "exp_avg", "exp_avg_sq", "residual"};
    const struct model *model = checkpoint->model;
    const size_t steps = checkpoint->losses->count;
    const size_t kinds = residual ? 4 : 3;
    float **const arrays[] = {model->values, checkpoint->optimizer->m, checkpoint->optimizer->v,
                              checkpoint->residual};

    entries->items =
        calloc(1 + kinds * model->bucket_count * BUCKET_TENSORS_MAX, sizeof(*entries->items));
    if (!entries->items) {
        return -ENOMEM;
    }
    entries->items[entries->count++] =
        (struct entry){.name = "losses",
                       .type = json_pack("{ss s[I]}", "dtype", "F64", "shape", (json_int_t)steps),
                       .values = checkpoint->losses->values,
                       .size = steps * sizeof(double)};
    for (size_t kind = 0; kind < kinds; kind++) {
        for (uint32_t b = 0; b < model->bucket_count; b++) {
            bucket_list(entries, model, b, prefixes[kind], arrays[kind][b]);
        }
    }
    return 0;
}

static void entries_deinit(struct entries *entries)
{
    for (size_t i = 0; i < entries->count; i++) {
        json_decref(entries->items[i].type);
    }
    free(entries->items);
}

/* Of the metadata and the tensors. The order of both in the file does not matter, so a file that
 * another safetensors library has rewritten still loads. */
static uint64_t checksum_of(json_t *metadata, const struct entries *entries)
{
    uint64_t sum = 0;
    const char *key;
    json_t *value;

    json_object_foreach(metadata, key, value)
    {
        if (strcmp(key, "checksum") != 0) {
            sum += XXH3_64bits_withSeed(json_string_value(value), json_string_length(value),
                                        XXH3_64bits(key, strlen(key)));
        }
    }
    for (size_t i = 0; i < entries->count; i++) {
        sum = XXH3_64bits_withSeed(entries->items[i].values, entries->items[i].size, sum);
    }
    return sum;
}

/* Metadata values are strings. Nonzero: out of memory. */
static int number_set(json_t *metadata, const char *key, uint64_t value)
{
    return json_object_set_new(metadata, key, json_sprintf("%" PRIu64, value));
}

static bool number_get(const json_t *metadata, const char *key, uint64_t *ret)
{
    const char *text = json_string_value(json_object_get(metadata, key));
    char *end;

    if (!text || *text < '0' || *text > '9') {
        return false;
    }
    *ret = strtoull(text, &end, 10);
    return *end == '\0';
}

/* The caller frees it. NULL: out of memory. */
static char *header_text(const struct checkpoint *checkpoint, const struct entries *entries)
{
    json_t *metadata = checkpoint->metadata ? json_copy(checkpoint->metadata) : json_object();
    json_t *header = json_pack("{sO}", METADATA, metadata);
    json_int_t at = 0;
    int failed = number_set(metadata, FORMAT_KEY, CHECKPOINT_FORMAT);

    for (int i = 0; i < CHECKPOINT_SHAPE_N; i++) {
        failed |= number_set(metadata, shape_fields[i].key,
                             (uint64_t)shape_field(&checkpoint->model->shape, i));
    }
    failed |= number_set(metadata, "steps", checkpoint->losses->count);
    failed |= number_set(metadata, "updates", (uint64_t)checkpoint->optimizer->steps_done);
    failed |= number_set(metadata, "residual", checkpoint->residual != NULL);
    failed |= number_set(metadata, "sample_count", checkpoint->samples->count);
    failed |= number_set(metadata, "sample_digest", checkpoint->samples->digest);
    failed |= number_set(metadata, "checksum", checksum_of(metadata, entries));
    for (const struct entry *e = entries->items; e < entries->items + entries->count; e++) {
        const json_int_t end = at + (json_int_t)e->size;

        failed |= json_object_set_new(e->type, "data_offsets", json_pack("[II]", at, end));
        failed |= json_object_set(header, e->name, e->type);
        at = end;
    }
    char *text = failed ? NULL : json_dumps(header, JSON_COMPACT);
    json_decref(metadata);
    json_decref(header);
    return text;
}

static int file_write(const char *path, const char *header, const struct entries *entries)
{
    const uint64_t length = (strlen(header) + 7) / 8 * 8; /* padded with spaces */
    struct whole_file file;
    bool good;
    int r = whole_file_open(&file, path);

    if (r < 0) {
        return r;
    }
    errno = 0;
    good = fwrite(&length, sizeof(length), 1, file.stream) == 1 &&
           fprintf(file.stream, "%-*s", (int)length, header) >= 0;
    for (const struct entry *e = entries->items; good && e < entries->items + entries->count; e++) {
        good = fwrite(e->values, 1, e->size, file.stream) == e->size;
    }
    return whole_file_close(&file, good ? 0 : errno ? -errno : -EIO);
}

int checkpoint_write(const struct checkpoint *checkpoint, const char *path)
{
    struct entries entries = {0};
    int r = entries_init(&entries, checkpoint, checkpoint->residual != NULL);
    char *header = r == 0 ? header_text(checkpoint, &entries) : NULL;

    r = header ? file_write(path, header, &entries) : -ENOMEM;
    free(header);
    entries_deinit(&entries);
    return r;
}

/* Appends to the error. */
__attribute__((format(printf, 2, 3))) static void explain(struct checkpoint *checkpoint,
                                                          const char *format, ...)
{
    const size_t used = strlen(checkpoint->error);
    va_list arguments;

    va_start(arguments, format);
    vsnprintf(checkpoint->error + used, sizeof(checkpoint->error) - used, format, arguments);
    va_end(arguments);
}

static int damaged(struct checkpoint *checkpoint, const char *how)
{
    explain(checkpoint, "is damaged: %s", how);
    return -EBADMSG;
}

int checkpoint_refuse_format(struct checkpoint *checkpoint, uint64_t format)
{
    if (format == 0) {
        explain(checkpoint, "is not a checkpoint of seqsync-trainer");
        return -EBADMSG;
    }
    explain(checkpoint, "has %s checkpoint format, %" PRIu64 "; this trainer reads 2 and %d",
            format > CHECKPOINT_FORMAT ? "a newer" : "an unsupported", format, CHECKPOINT_FORMAT);
    return -ENOTSUP;
}

int checkpoint_bytes_read(struct checkpoint *checkpoint, FILE *file, void *ret, size_t size)
{
    errno = 0;
    /* NOLINTNEXTLINE(clang-analyzer-unix.Stream): no caller reads on after a failure */
    if (size == 0 || fread(ret, 1, size, file) == size) {
        return 0;
    }
    return ferror(file) && errno ? -errno : damaged(checkpoint, "it is truncated");
}

int checkpoint_end_check(struct checkpoint *checkpoint, FILE *file, bool checksum_matches)
{
    if (!checksum_matches) {
        return damaged(checkpoint, "its checksum does not match");
    }
    return fgetc(file) == EOF ? 0 : damaged(checkpoint, "bytes follow its end");
}

int checkpoint_admit(struct checkpoint *checkpoint, const int32_t shape[CHECKPOINT_SHAPE_N],
                     uint64_t steps, uint64_t updates, bool residual, size_t steps_max)
{
    for (int i = 0; i < CHECKPOINT_SHAPE_N; i++) {
        const int32_t own = shape_field(&checkpoint->model->shape, i);
        const char *const *words = shape_fields[i].words;

        if (shape[i] == own) {
            continue;
        }
        explain(
            checkpoint, "%s %s ",
            checkpoint->error[0] ? ";" : "holds a model of another shape:", shape_fields[i].option);
        if (words[0]) {
            explain(checkpoint, "%s, not %s", words[shape[i] != 0], words[own]);
        } else {
            explain(checkpoint, "%" PRId32 ", not %" PRId32, shape[i], own);
        }
    }
    if (checkpoint->error[0]) {
        return -EINVAL;
    }
    if (updates > steps) {
        return damaged(checkpoint, "it has more updates than steps");
    }
    if (steps > steps_max) {
        explain(checkpoint, "has more steps than are asked for: %" PRIu64 ", not %zu", steps,
                steps_max);
        return -ERANGE;
    }
    checkpoint->losses->count = steps;
    checkpoint->optimizer->steps_done = (int64_t)updates;
    if (residual && !checkpoint->residual) {
        checkpoint->residual = model_array_new(checkpoint->model);
    }
    return residual && !checkpoint->residual ? -ENOMEM : 0;
}

static int header_read(struct checkpoint *checkpoint, FILE *file, uint64_t length, json_t **ret)
{
    char *text;
    int r;

    if (length < 2 || length > HEADER_BYTES_MAX) {
        return checkpoint_refuse_format(checkpoint, 0);
    }
    text = malloc(length);
    r = text ? checkpoint_bytes_read(checkpoint, file, text, length) : -ENOMEM;
    if (r == 0) {
        *ret = json_loadb(text, length, JSON_REJECT_DUPLICATES, NULL);
        r = *ret ? 0 : damaged(checkpoint, "its header is not valid JSON");
    }
    free(text);
    return r;
}

static int metadata_take(struct checkpoint *checkpoint, size_t steps_max, uint64_t *ret_residual,
                         uint64_t *ret_checksum)
{
    const json_t *metadata = checkpoint->metadata;
    int32_t shape[CHECKPOINT_SHAPE_N];
    uint64_t number = 0;
    uint64_t steps;
    uint64_t updates;

    if (!number_get(metadata, FORMAT_KEY, &number) || number != CHECKPOINT_FORMAT) {
        return checkpoint_refuse_format(checkpoint, number > CHECKPOINT_FORMAT ? number : 0);
    }
    bool whole = number_get(metadata, "steps", &steps) &&
                 number_get(metadata, "updates", &updates) &&
                 number_get(metadata, "residual", ret_residual) &&
                 number_get(metadata, "sample_count", &checkpoint->samples->count) &&
                 number_get(metadata, "sample_digest", &checkpoint->samples->digest) &&
                 number_get(metadata, "checksum", ret_checksum);
    for (int i = 0; i < CHECKPOINT_SHAPE_N && whole; i++) {
        whole = number_get(metadata, shape_fields[i].key, &number);
        shape[i] = (int32_t)number;
    }
    return whole ? checkpoint_admit(checkpoint, shape, steps, updates, *ret_residual, steps_max)
                 : damaged(checkpoint, "its metadata is incomplete");
}

/* Leaves the file behind the last tensor. Seeks only if the tensors are in another order than the
 * trainer's, so that a pipe can be read. */
static int tensors_read(struct checkpoint *checkpoint, FILE *file, const json_t *header,
                        const struct entries *entries)
{
    json_int_t total = 0;
    json_int_t at = 0;

    if (json_object_size(header) != entries->count + 1) {
        return damaged(checkpoint, "it has the wrong number of tensors");
    }
    for (size_t i = 0; i < entries->count; i++) {
        total += (json_int_t)entries->items[i].size;
    }
    for (const struct entry *e = entries->items; e < entries->items + entries->count; e++) {
        json_t *stored = json_object_get(header, e->name);
        json_int_t begin;
        json_int_t end;

        if (json_unpack(stored, "{s[II!]}", "data_offsets", &begin, &end) != 0 ||
            json_object_del(stored, "data_offsets") != 0 || !json_equal(stored, e->type) ||
            begin < 0 || end < begin || end > total || (size_t)(end - begin) != e->size) {
            explain(checkpoint, "is damaged: %s is missing or has another shape or type", e->name);
            return -EBADMSG;
        }
        if (begin != at && fseeko(file, begin - at, SEEK_CUR) != 0) {
            return -errno;
        }
        int r = checkpoint_bytes_read(checkpoint, file, e->values, e->size);
        if (r < 0) {
            return r;
        }
        at = end;
    }
    return at == total || fseeko(file, total - at, SEEK_CUR) == 0 ? 0 : -errno;
}

static int safetensors_read(struct checkpoint *checkpoint, size_t steps_max, FILE *file,
                            uint64_t header_length)
{
    struct entries entries = {0};
    json_t *header = NULL;
    uint64_t residual = 0;
    uint64_t checksum = 0;
    int r = header_read(checkpoint, file, header_length, &header);

    if (r == 0) {
        checkpoint->metadata = json_incref(json_object_get(header, METADATA));
        r = metadata_take(checkpoint, steps_max, &residual, &checksum);
    }
    if (r == 0) {
        r = entries_init(&entries, checkpoint, residual != 0);
    }
    if (r == 0) {
        r = tensors_read(checkpoint, file, header, &entries);
    }
    if (r == 0) {
        r = checkpoint_end_check(checkpoint, file,
                                 checksum == checksum_of(checkpoint->metadata, &entries));
    }
    entries_deinit(&entries);
    json_decref(header);
    return r;
}

int checkpoint_read(struct checkpoint *checkpoint, size_t steps_max, const char *path)
{
    FILE *file;
    uint64_t start = 0;
    int r;

    checkpoint->error[0] = '\0';
    json_decref(checkpoint->metadata);
    checkpoint->metadata = NULL;
    file = fopen(path, "rbe");
    if (!file) {
        return -errno;
    }
    r = checkpoint_bytes_read(checkpoint, file, &start, sizeof(start));
    if (r == 0) {
        r = memcmp(&start, CHECKPOINT_V2_START, sizeof(start)) == 0
                ? checkpoint_v2_read(checkpoint, steps_max, file)
                : safetensors_read(checkpoint, steps_max, file, start);
    }
    fclose(file);
    return r;
}
