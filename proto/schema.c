/* The exchanges and buckets of a job: their limits, their digest, and pools of transient layers. */
#include "proto/arena.h"

#define XXH_INLINE_ALL
#include <stdio.h>
#include <string.h>
#include <xxhash.h>

#define DIMENSION_MAX 65536
#define ROW_ELEMENTS_MAX (1 << 24)
#define BUCKET_ELEMENTS_MAX (INT64_C(1) << 40)

struct range {
    const char *name;
    int64_t value, low, high;
    const char *note; /* appended to the message, or NULL */
};

static bool ranges_check(const char *prefix, const struct range *ranges, size_t count, char *why)
{
    for (const struct range *r = ranges; r < ranges + count; r++) {
        char valid[64];
        if (r->value >= r->low && r->value <= r->high) {
            continue;
        }
        if (r->low == r->high) {
            (void)snprintf(valid, sizeof(valid), "%lld", (long long)r->low);
        } else {
            (void)snprintf(valid, sizeof(valid), "%lld to %lld", (long long)r->low,
                           (long long)r->high);
        }
        (void)snprintf(why, ARENA_WHY_MAX, "%s%s is %lld; it must be %s%s", prefix, r->name,
                       (long long)r->value, valid, r->note != NULL ? r->note : "");
        return false;
    }
    return true;
}

#define RANGES_CHECK(prefix, ranges, why)                                                          \
    ranges_check(prefix, ranges, sizeof(ranges) / sizeof((ranges)[0]), why)

/* The first of the @count exchanges that is of @space, or NULL. */
static const struct seqsync_exchange_shape *first_of_space(const struct arena_schema *schema,
                                                           uint32_t count, uint32_t space)
{
    for (uint32_t i = 0; i < count; i++) {
        if (schema->exchanges[i].space == space) {
            return &schema->exchanges[i];
        }
    }
    return NULL;
}

/* @other: an earlier exchange of the same space, or NULL. */
static bool exchange_check(const char *prefix, const struct seqsync_exchange_shape *shape,
                           const struct seqsync_exchange_shape *other, char *why)
{
    const bool has_heads = shape->heads > 0, is_tokens = shape->space == SEQSYNC_SPACE_TOKENS;
    const int64_t window = shape->space >= SEQSYNC_SPACE_TOKENS_2 ? SEQSYNC_TOKENS_MAX : 0;
    const char *no_window = window > 0 ? NULL : " in spaces 0 and 1, whose mask is the batch's";
    const char *same = ", the window of the other exchanges of this space";
    const struct seqsync_exchange_shape *first = other != NULL ? other : shape;
    const struct range ranges[] = {
        {"space", shape->space, 0, SEQSYNC_SPACES_N - 1, NULL},
        {"forward_only", shape->forward_only, 0, 1, NULL},
        {"heads_kv", shape->heads_kv, 1, DIMENSION_MAX, NULL},
        {"head_dim", shape->head_dim, 1, DIMENSION_MAX, NULL},
        {"heads_kv x head_dim", (int64_t)shape->heads_kv * shape->head_dim, 1, ROW_ELEMENTS_MAX,
         NULL},
        {"window_left", shape->window_left, 0, window, no_window},
        {"window_right", shape->window_right, 0, window, no_window},
        {"window_left", shape->window_left, first->window_left, first->window_left, same},
        {"window_right", shape->window_right, first->window_right, first->window_right, same},
        {"heads", shape->heads, 0, is_tokens ? INT64_MAX : 0, " outside SEQSYNC_SPACE_TOKENS"},
        {"heads", shape->heads, has_heads ? shape->heads_kv : 0, DIMENSION_MAX, ", or 0"},
        {"split", shape->split, 0, has_heads ? SEQSYNC_SPLIT_QUERIES : SEQSYNC_SPLIT_KEYS,
         has_heads ? NULL : " if heads is 0"},
    };

    return RANGES_CHECK(prefix, ranges, why);
}

static bool is_float(uint32_t dtype)
{
    return dtype == 0 || dtype == SEQSYNC_F32 || dtype == SEQSYNC_BF16 || dtype == SEQSYNC_F16;
}

static bool bucket_check(const char *prefix, const struct seqsync_bucket_shape *shape, char *why)
{
    const bool encodes = is_float(shape->dtype);
    const struct range ranges[] = {
        {"elements", (int64_t)shape->elements, 1, BUCKET_ELEMENTS_MAX, NULL},
        {"role", shape->role, SEQSYNC_REPLICATED, SEQSYNC_PARTIAL,
         " (SEQSYNC_REPLICATED or SEQSYNC_PARTIAL): a sharded tensor needs no sum"},
        {"dtype", shape->dtype, 0, SEQSYNC_I32, "; i8, u8 and i16 are for collectives only"},
        {"wire", shape->wire, 0, encodes ? SEQSYNC_WIRE_INT8 : SEQSYNC_WIRE_EXACT,
         encodes ? NULL : " unless the type is f32, bf16 or f16"},
    };

    return RANGES_CHECK(prefix, ranges, why);
}

bool arena_schema_check(const struct arena_schema *schema, char why[ARENA_WHY_MAX])
{
    const struct range ranges[] = {
        {"exchange_count", schema->exchange_count, 0, SEQSYNC_EXCHANGES_MAX, NULL},
        {"bucket_count", schema->bucket_count, 0, SEQSYNC_BUCKETS_MAX, NULL},
        {"the number of ranks", schema->world_size, 1, SEQSYNC_RANKS_MAX, NULL},
        {"the number of local ranks", schema->local_count, 1,
         schema->world_size < SEQSYNC_LOCAL_RANKS_MAX ? schema->world_size
                                                      : SEQSYNC_LOCAL_RANKS_MAX,
         NULL},
    };
    char prefix[32];
    bool ok = RANGES_CHECK("", ranges, why);

    for (uint32_t i = 0; ok && i < schema->exchange_count; i++) {
        const struct seqsync_exchange_shape *shape = &schema->exchanges[i];
        (void)snprintf(prefix, sizeof(prefix), "exchanges[%u].", i);
        ok = exchange_check(prefix, shape, first_of_space(schema, i, shape->space), why);
    }
    for (uint32_t i = 0; ok && i < schema->bucket_count; i++) {
        (void)snprintf(prefix, sizeof(prefix), "buckets[%u].", i);
        ok = bucket_check(prefix, &schema->buckets[i], why);
    }
    return ok;
}

bool arena_layer_check(const struct arena_schema *schema, const struct seqsync_layer *layer,
                       uint32_t count, char why[ARENA_WHY_MAX])
{
    const struct seqsync_exchange_shape *shape = &layer->shape;
    const struct range ranges[] = {
        {"count", count, 1, SEQSYNC_EXCHANGES_MAX, NULL},
        {"the number of layers with these", (int64_t)schema->exchange_count + count, 1,
         SEQSYNC_EXCHANGES_MAX, NULL},
        {"layer.dtype", layer->dtype, 0, is_float(layer->dtype) ? SEQSYNC_F16 : 0,
         " or 1 (f32), 4 (bf16) or 5 (f16)"},
        {"layer.value_dim", layer->value_dim, 0, DIMENSION_MAX, NULL},
        {"layer.shape.heads_kv x value_dim", (int64_t)shape->heads_kv * layer->value_dim, 0,
         ROW_ELEMENTS_MAX, NULL},
        {"layer.transient", layer->transient, 0, 1, NULL},
        {"layer.reserved", layer->reserved, 0, 0, NULL},
    };

    return exchange_check("layer.shape.", shape,
                          first_of_space(schema, schema->exchange_count, shape->space), why) &&
           RANGES_CHECK("", ranges, why);
}

static struct seqsync_layer with_defaults(struct seqsync_layer layer)
{
    layer.dtype = layer.dtype != 0 ? layer.dtype : SEQSYNC_F32;
    layer.value_dim = layer.value_dim != 0 ? layer.value_dim : layer.shape.head_dim;
    return layer;
}

struct seqsync_layer arena_layer(const struct arena_schema *schema, uint32_t exchange)
{
    const struct arena_format format = arena_format(schema, exchange);

    return with_defaults((struct seqsync_layer){.size = sizeof(struct seqsync_layer),
                                                .shape = schema->exchanges[exchange],
                                                .dtype = format.dtype,
                                                .value_dim = format.value_dim,
                                                .transient = format.transient});
}

bool arena_layers_equal(const struct seqsync_layer *a, const struct seqsync_layer *b)
{
    const struct seqsync_layer x = with_defaults(*a), y = with_defaults(*b);

    return memcmp(&x.shape, &y.shape, sizeof(x.shape)) == 0 && x.dtype == y.dtype &&
           x.value_dim == y.value_dim && x.transient == y.transient;
}

void arena_layers_append(struct seqsync_exchange_shape *exchanges, struct arena_format *formats,
                         uint32_t first, const struct seqsync_layer *layer, uint32_t count)
{
    const struct arena_schema schema = {.exchanges = exchanges, .formats = formats};
    uint32_t pool = first, members = 0;

    for (uint32_t e = first; layer->transient != 0 && e-- > 0;) {
        const struct seqsync_layer other = arena_layer(&schema, e);
        if (arena_layers_equal(&other, layer)) {
            pool = e;
            members++;
        }
    }
    for (uint32_t i = 0; i < count; i++) {
        exchanges[first + i] = layer->shape;
        formats[first + i] = (struct arena_format){.value_dim = layer->value_dim,
                                                   .pool = (uint16_t)pool,
                                                   .dtype = (uint8_t)layer->dtype,
                                                   .transient = layer->transient != 0,
                                                   .is_alias = layer->transient != 0 &&
                                                               members + i >= SEQSYNC_LAYER_SLOTS};
    }
}

struct arena_row arena_row(const struct arena_schema *schema, uint32_t exchange)
{
    const struct seqsync_layer layer = arena_layer(schema, exchange);
    const size_t k = arena_row_elements(&layer.shape), bytes = seqsync_dtype_bytes(layer.dtype);
    const size_t v = (size_t)layer.shape.heads_kv * (size_t)layer.value_dim;

    return (struct arena_row){k * bytes, v * bytes, k * sizeof(float), v * sizeof(float)};
}

uint64_t arena_schema_digest(const struct arena_schema *schema)
{
    const uint64_t counts[2] = {schema->exchange_count, schema->bucket_count};
    XXH3_state_t state;
    uint64_t digest;

    XXH3_INITSTATE(&state);
    (void)XXH3_64bits_reset(&state);
    (void)XXH3_64bits_update(&state, counts, sizeof(counts));
    for (uint32_t i = 0; i < schema->exchange_count; i++) {
        const struct seqsync_layer layer = arena_layer(schema, i);
        const struct seqsync_exchange_shape *shape = &layer.shape;
        const int64_t fields[] = {shape->space,        shape->heads_kv,     shape->head_dim,
                                  shape->forward_only, shape->heads,        shape->split,
                                  shape->window_left,  shape->window_right, layer.dtype,
                                  layer.value_dim,     layer.transient};
        (void)XXH3_64bits_update(&state, fields, sizeof(fields));
    }
    for (uint32_t i = 0; i < schema->bucket_count; i++) {
        const struct seqsync_bucket_shape *shape = &schema->buckets[i];
        const uint64_t fields[4] = {shape->elements, shape->role, arena_bucket_dtype(shape),
                                    shape->wire};
        (void)XXH3_64bits_update(&state, fields, sizeof(fields));
    }
    digest = XXH3_64bits_digest(&state);
    return digest != 0 ? digest : 1;
}
