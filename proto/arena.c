#include "proto/arena.h"

#include "proto/wire.h"

#define XXH_INLINE_ALL
#include <string.h>
#include <xxhash.h>

/* A size that grows by checked steps; once it overflowed it stays so. */
struct extent {
    size_t bytes;
    bool ok;
};

/* Takes @count items of @size bytes at an aligned offset. */
static size_t extent_take(struct extent *extent, size_t count, size_t size)
{
    size_t bytes, start, end;

    if (!extent->ok || __builtin_add_overflow(extent->bytes, ARENA_ALIGN - 1, &start)) {
        extent->ok = false;
        return 0;
    }
    start &= ~(size_t)(ARENA_ALIGN - 1);
    extent->ok = !__builtin_mul_overflow(count, size, &bytes) &&
                 !__builtin_add_overflow(start, bytes, &end) &&
                 end <= (size_t)INT64_MAX - ARENA_PAGE;
    if (extent->ok) {
        extent->bytes = end;
    }
    return start;
}

/* Size of the segment: whole pages, at least one. */
static size_t extent_pages(const struct extent *extent)
{
    const size_t bytes = (extent->bytes + ARENA_PAGE - 1) / ARENA_PAGE * ARENA_PAGE;

    return bytes == 0 ? ARENA_PAGE : bytes;
}

/* @first: the first exchange of each space, or NULL. */
static const char *window_check(const struct seqsync_exchange_shape *shape,
                                const struct seqsync_exchange_shape **first)
{
    const struct seqsync_exchange_shape **window = &first[shape->space];

    if (shape->window_left > SEQSYNC_TOKENS_MAX || shape->window_right > SEQSYNC_TOKENS_MAX) {
        return "an exchange's window is larger than SEQSYNC_TOKENS_MAX";
    }
    if (shape->space < SEQSYNC_SPACE_TOKENS_2 && shape->window_left + shape->window_right > 0) {
        return "an exchange has a window where the mask is the batch's";
    }
    *window = *window != NULL ? *window : shape;
    return (*window)->window_left == shape->window_left &&
                   (*window)->window_right == shape->window_right
               ? NULL
               : "exchanges of one space have different windows";
}

/* @windows: the first exchange of each space, or NULL. */
static const char *exchange_check(const struct seqsync_exchange_shape *shape,
                                  const struct seqsync_exchange_shape **windows)
{
    if (shape->space >= SEQSYNC_SPACES_N || shape->forward_only > 1) {
        return "an exchange's space or forward_only is out of its limits";
    }
    if (shape->heads_kv < 1 || shape->head_dim < 1 || shape->heads_kv > 65536 ||
        shape->head_dim > 65536 || (int64_t)shape->heads_kv * shape->head_dim > 1 << 24) {
        return "an exchange's heads_kv x head_dim is out of its limits";
    }
    const char *why = window_check(shape, windows);
    if (why != NULL) {
        return why;
    }
    if (shape->heads > 65536 || shape->split > SEQSYNC_SPLIT_QUERIES ||
        (shape->heads == 0
             ? shape->split > SEQSYNC_SPLIT_KEYS
             : shape->heads < (uint32_t)shape->heads_kv || shape->space != SEQSYNC_SPACE_TOKENS)) {
        return "an exchange's heads or split are out of their limits";
    }
    return NULL;
}

static const char *bucket_check(const struct seqsync_bucket_shape *shape)
{
    const enum seqsync_dtype dtype = arena_bucket_dtype(shape);

    if (shape->elements < 1 || shape->elements > UINT64_C(1) << 40) {
        return "a bucket's elements are out of their limits";
    }
    if (shape->role != SEQSYNC_PARTIAL && shape->role != SEQSYNC_REPLICATED) {
        return "a bucket's role must be partial or replicated: what is sharded needs no sum";
    }
    if (arena_bucket_element_bytes(shape) == 0) {
        return "a bucket's type is none of enum seqsync_dtype";
    }
    if (dtype > SEQSYNC_I32) {
        return "a bucket's type cannot be i8, u8 or i16, which are for collectives only";
    }
    if (shape->wire > SEQSYNC_WIRE_INT8) {
        return "a bucket's wire format is none of enum seqsync_wire";
    }
    if (shape->wire != SEQSYNC_WIRE_EXACT && dtype != SEQSYNC_F32 && dtype != SEQSYNC_BF16 &&
        dtype != SEQSYNC_F16) {
        return "a wire format is for buckets of f32, bf16 and f16: this bucket is of another type";
    }
    return NULL;
}

const char *arena_schema_check(const struct arena_schema *schema, int32_t *ret_index)
{
    const struct seqsync_exchange_shape *windows[SEQSYNC_SPACES_N] = {NULL};
    const char *why = NULL;
    int32_t unused;

    ret_index = ret_index != NULL ? ret_index : &unused;
    *ret_index = -1;
    if (schema->exchange_count > SEQSYNC_EXCHANGES_MAX) {
        return "more exchanges than SEQSYNC_EXCHANGES_MAX";
    }
    if (schema->bucket_count > SEQSYNC_BUCKETS_MAX) {
        return "more buckets than SEQSYNC_BUCKETS_MAX";
    }
    if (schema->world_size < 1 || schema->world_size > SEQSYNC_RANKS_MAX ||
        schema->local_count < 1 || schema->local_count > SEQSYNC_LOCAL_RANKS_MAX ||
        schema->local_count > schema->world_size) {
        return "the number of ranks is out of its limits";
    }
    for (uint32_t i = 0; i < schema->exchange_count && why == NULL; i++) {
        *ret_index = (int32_t)i;
        why = exchange_check(&schema->exchanges[i], windows);
    }
    for (uint32_t i = 0; i < schema->bucket_count && why == NULL; i++) {
        *ret_index = (int32_t)i;
        why = bucket_check(&schema->buckets[i]);
    }
    return why;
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
        const struct seqsync_exchange_shape *shape = &schema->exchanges[i];
        const int64_t fields[8] = {shape->space,        shape->heads_kv,    shape->head_dim,
                                   shape->forward_only, shape->heads,       shape->split,
                                   shape->window_left,  shape->window_right};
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

bool arena_page_layout(const struct arena_schema *schema, struct arena_page *ret)
{
    struct extent extent = {0, true};
    struct arena_page page;
    const size_t exchanges = schema->exchange_count, buckets = schema->bucket_count;

    page.state = extent_take(&extent, 1, sizeof(uint32_t));
    page.kv_ready = extent_take(&extent, exchanges * schema->world_size, sizeof(uint32_t));
    page.return_ready = extent_take(&extent, exchanges * schema->local_count, sizeof(uint32_t));
    page.return_free = extent_take(&extent, exchanges, sizeof(uint32_t));
    page.bucket_ready = extent_take(&extent, buckets, sizeof(uint32_t));
    page.bucket_skip = extent_take(&extent, buckets, sizeof(uint32_t));
    page.bucket_count = extent_take(&extent, buckets, sizeof(int64_t));
    page.collective_ready =
        extent_take(&extent, (size_t)schema->local_count * WIRE_COLLECT_SLOTS, sizeof(uint32_t));
    page.collective_last = extent_take(&extent, schema->local_count, sizeof(uint32_t));
    page.bytes = extent_pages(&extent);
    if (extent.ok) {
        *ret = page;
    }
    return extent.ok;
}

bool arena_bucket_offset(const struct arena_schema *schema, uint32_t bucket, size_t *ret)
{
    struct extent extent = {0, true};
    size_t offset;

    if (bucket > schema->bucket_count) {
        return false;
    }
    for (uint32_t i = 0; i < bucket; i++) {
        (void)extent_take(&extent, schema->buckets[i].elements,
                          arena_bucket_element_bytes(&schema->buckets[i]));
    }
    offset = bucket == schema->bucket_count ? extent_pages(&extent) : extent_take(&extent, 0, 1);
    if (extent.ok) {
        *ret = offset;
    }
    return extent.ok;
}

/* f32 elements of @rows rows of an exchange; more than can be had if @rows is no count. */
static size_t rows_elements(const struct seqsync_exchange_shape *shape, int64_t rows)
{
    size_t elements;

    if (rows < 0 || __builtin_mul_overflow((size_t)rows, arena_row_elements(shape), &elements)) {
        return SIZE_MAX;
    }
    return elements;
}

static bool goes_by_keys(const struct arena_schema *schema, uint32_t exchange)
{
    return schema->by_heads == NULL || !schema->by_heads[exchange];
}

static bool has_berths(const struct arena_schema *schema, uint32_t exchange)
{
    return schema->berths.exchanges != NULL && schema->berths.exchanges[exchange];
}

int64_t arena_near_rows(const int64_t (*local_rows)[SEQSYNC_SPACES_N], uint32_t local_count,
                        uint32_t local)
{
    int64_t rows = 0;

    for (uint32_t i = 0; i < local_count; i++) {
        if (i != local &&
            __builtin_add_overflow(rows, local_rows[i][SEQSYNC_SPACE_TOKENS], &rows)) {
            return -1; /* no layout has room for it */
        }
    }
    return rows;
}

/* Room for the exchange with the longest rows; if @returns only, of those that return anything. */
static struct arena_moorings take_berths(struct extent *extent, const struct arena_schema *schema,
                                         bool returns)
{
    struct arena_moorings moorings = {0};
    size_t most = 0;

    for (uint32_t e = 0; e < schema->exchange_count; e++) {
        const struct seqsync_exchange_shape *shape = &schema->exchanges[e];
        if (has_berths(schema, e) && !(returns && shape->forward_only != 0)) {
            const size_t elements = rows_elements(shape, schema->berths.rows);
            most = elements > most ? elements : most;
        }
    }
    if (most > 0) {
        for (uint32_t i = 0; i < 2 * schema->berths.count && extent->ok; i++) {
            const size_t at = extent_take(extent, most, sizeof(float));
            moorings.first = i == 0 ? at : moorings.first;
            moorings.plane_bytes = i == 1 ? at - moorings.first : moorings.plane_bytes;
        }
    }
    return moorings;
}

/* Elements of the largest exchange that uses @slot for dK or dV of @rows[space]; or, if it has
 * berths, of @near_rows. */
static size_t slot_elements(const struct arena_schema *schema, const int64_t rows[SEQSYNC_SPACES_N],
                            int64_t near_rows, uint32_t slot)
{
    size_t most = 0;

    for (uint32_t e = slot; e < schema->exchange_count; e += ARENA_RETURN_SLOTS) {
        const struct seqsync_exchange_shape *shape = &schema->exchanges[e];
        const int64_t all = rows[shape->space];
        const bool is_near = has_berths(schema, e) && near_rows < all;
        const size_t elements = rows_elements(shape, is_near ? near_rows : all);
        const bool returns = shape->forward_only == 0 && goes_by_keys(schema, e);
        most = returns && elements > most ? elements : most;
    }
    return most;
}

bool arena_rank_layout(const struct arena_schema *schema, const struct arena_rows *rows,
                       struct arena_rank *ret)
{
    struct extent extent = {0, true};
    struct arena_rank rank = {0};

    rank.kv_ready = extent_take(&extent, schema->exchange_count, sizeof(uint32_t));
    for (uint32_t e = 0; e < schema->exchange_count; e++) {
        const struct seqsync_exchange_shape *shape = &schema->exchanges[e];
        const size_t elements = rows_elements(shape, rows->rows[shape->space]);
        rank.k[e] = extent_take(&extent, elements, sizeof(float));
        rank.v[e] = extent_take(&extent, elements, sizeof(float));
    }
    for (uint32_t slot = 0; slot < ARENA_RETURN_SLOTS; slot++) {
        const size_t elements = slot_elements(schema, rows->return_rows, rows->near_rows, slot);
        rank.return_k[slot] = extent_take(&extent, elements, sizeof(float));
        rank.return_v[slot] = extent_take(&extent, elements, sizeof(float));
    }
    rank.berths = take_berths(&extent, schema, /* returns= */ true);
    rank.bytes = extent_pages(&extent);
    if (extent.ok) {
        *ret = rank;
    }
    return extent.ok;
}

bool arena_inbox_layout(const struct arena_schema *schema,
                        const int64_t inbox_rows[SEQSYNC_SPACES_N],
                        const int64_t (*local_rows)[SEQSYNC_SPACES_N], struct arena_inbox *ret)
{
    struct extent extent = {0, true};
    struct arena_inbox inbox = {0};

    for (uint32_t e = 0; e < schema->exchange_count; e++) {
        const struct seqsync_exchange_shape *shape = &schema->exchanges[e];
        const size_t elements = goes_by_keys(schema, e) && !has_berths(schema, e)
                                    ? rows_elements(shape, inbox_rows[shape->space])
                                    : 0;
        inbox.k[e] = extent_take(&extent, elements, sizeof(float));
        inbox.v[e] = extent_take(&extent, elements, sizeof(float));
    }
    for (uint32_t local = 0; local < schema->local_count; local++) {
        for (uint32_t slot = 0; slot < ARENA_RETURN_SLOTS; slot++) {
            const size_t elements = slot_elements(schema, local_rows[local], INT64_MAX, slot);
            inbox.sum_k[local][slot] = extent_take(&extent, elements, sizeof(float));
            inbox.sum_v[local][slot] = extent_take(&extent, elements, sizeof(float));
        }
    }
    inbox.berths = take_berths(&extent, schema, /* returns= */ false);
    inbox.bytes = extent_pages(&extent);
    if (extent.ok) {
        *ret = inbox;
    }
    return extent.ok;
}

bool arena_short_layout(uint32_t local_count, struct arena_short *ret)
{
    struct extent extent = {0, true};
    struct arena_short layout;
    const size_t slot = sizeof(struct arena_short_head) + SEQSYNC_ALL_REDUCE_BYTES_MAX;

    layout.slot_bytes = (slot + ARENA_ALIGN - 1) / ARENA_ALIGN * ARENA_ALIGN;
    for (uint32_t turn = 0; turn < ARENA_SHORT_TURNS; turn++) {
        /* A pair of lines: the neighbour is fetched along with the one that is asked for. */
        layout.state[turn] = extent_take(&extent, 1, 2 * (size_t)ARENA_ALIGN);
        layout.slots[turn] = extent_take(&extent, (size_t)local_count + 1, layout.slot_bytes);
    }
    layout.bytes = extent_pages(&extent);
    if (extent.ok) {
        *ret = layout;
    }
    return extent.ok;
}

static bool is_small_bucket(const struct arena_schema *schema,
                            const struct seqsync_bucket_shape *shape)
{
    return schema->local_count == schema->world_size && shape->role == SEQSYNC_PARTIAL &&
           arena_bucket_dtype(shape) == SEQSYNC_F32 &&
           shape->elements <= ARENA_SUM_BYTES_MAX / sizeof(float);
}

bool arena_sums_layout(const struct arena_schema *schema, struct arena_sums *ret)
{
    const size_t head = 4 * sizeof(uint64_t);
    struct extent extent = {0, true};

    *ret = (struct arena_sums){.bytes = 0};
    for (uint32_t i = 0; i < schema->bucket_count; i++) {
        const struct seqsync_bucket_shape *shape = &schema->buckets[i];
        if (is_small_bucket(schema, shape) &&
            extent.bytes + shape->elements * sizeof(float) <= ARENA_SUMS_BYTES_MAX) {
            const size_t shares = schema->local_count * sizeof(struct arena_share);
            const size_t state = extent_take(&extent, 1, head + shares);
            ret->buckets[i] =
                (struct arena_sum){.state = state,
                                   .count = state + sizeof(uint64_t),
                                   .taken = state + 2 * sizeof(uint64_t),
                                   .summed = state + 3 * sizeof(uint64_t),
                                   .shares = state + head,
                                   .result = extent_take(&extent, shape->elements, sizeof(float))};
        }
    }
    ret->bytes = extent.bytes > 0 ? extent_pages(&extent) : 0;
    return extent.ok;
}
