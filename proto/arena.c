#include "proto/arena.h"

#include "proto/wire.h"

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

bool arena_page_layout(const struct arena_schema *schema, struct arena_page *ret)
{
    struct extent extent = {0, true};
    struct arena_page page;
    const size_t buckets = schema->bucket_count;

    page.state = extent_take(&extent, 1, sizeof(uint32_t));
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

/* Bytes of @rows rows; more than can be had if @rows is no count. */
static size_t rows_bytes(int64_t rows, size_t row_bytes)
{
    size_t bytes;

    return rows < 0 || __builtin_mul_overflow((size_t)rows, row_bytes, &bytes) ? SIZE_MAX : bytes;
}

static size_t max_size(size_t a, size_t b)
{
    return a > b ? a : b;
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
        const bool forward_only = schema->exchanges[e].forward_only != 0;
        if (has_berths(schema, e) && !(returns && forward_only)) {
            const struct arena_row row = arena_row(schema, e);
            const size_t widest = forward_only ? max_size(row.k, row.v) : max_size(row.dk, row.dv);
            most = max_size(most, rows_bytes(schema->berths.rows, widest));
        }
    }
    if (most > 0) {
        for (uint32_t i = 0; i < 2 * schema->berths.count && extent->ok; i++) {
            const size_t at = extent_take(extent, most, 1);
            moorings.first = i == 0 ? at : moorings.first;
            moorings.plane_bytes = i == 1 ? at - moorings.first : moorings.plane_bytes;
        }
    }
    return moorings;
}

/* Planes for dK and dV of @rows[space] in the largest exchange that uses @slot; or, if it has
 * berths, of @near_rows. */
static void take_slot(struct extent *extent, const struct arena_schema *schema,
                      const int64_t rows[SEQSYNC_SPACES_N], int64_t near_rows, uint32_t slot,
                      size_t *ret_dk, size_t *ret_dv)
{
    size_t dk = 0, dv = 0;

    for (uint32_t e = 0; e < schema->exchange_count; e++) {
        const struct seqsync_exchange_shape *shape = &schema->exchanges[e];
        if (arena_return_slot(schema, e) == slot && shape->forward_only == 0 &&
            goes_by_keys(schema, e)) {
            const int64_t all = rows[shape->space];
            const int64_t count = has_berths(schema, e) && near_rows < all ? near_rows : all;
            const struct arena_row row = arena_row(schema, e);
            dk = max_size(dk, rows_bytes(count, row.dk));
            dv = max_size(dv, rows_bytes(count, row.dv));
        }
    }
    *ret_dk = extent_take(extent, dk, 1);
    *ret_dv = extent_take(extent, dv, 1);
}

/* K and V planes of @rows rows of exchange @e. */
static void take_planes(struct extent *extent, const struct arena_schema *schema, uint32_t e,
                        int64_t rows, size_t *planes)
{
    const struct arena_row row = arena_row(schema, e);
    const int64_t count = arena_format(schema, e).is_alias ? 0 : rows;
    const size_t k = extent_take(extent, rows_bytes(count, row.k), 1);
    const size_t v = extent_take(extent, rows_bytes(count, row.v), 1);

    if (planes != NULL) {
        planes[e] = k;
        planes[schema->exchange_count + e] = v;
    }
}

bool arena_rank_layout(const struct arena_schema *schema, const struct arena_rows *rows,
                       size_t *planes, struct arena_rank *ret)
{
    struct extent extent = {0, true};
    struct arena_rank rank = {.k = planes,
                              .v = planes != NULL ? planes + schema->exchange_count : NULL};

    rank.kv_ready = extent_take(&extent, schema->exchange_count, sizeof(uint32_t));
    for (uint32_t e = 0; e < schema->exchange_count; e++) {
        take_planes(&extent, schema, e, rows->rows[schema->exchanges[e].space], planes);
    }
    for (uint32_t slot = 0; slot < ARENA_RETURN_SLOTS; slot++) {
        take_slot(&extent, schema, rows->return_rows, rows->near_rows, slot, &rank.return_k[slot],
                  &rank.return_v[slot]);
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
                        const int64_t (*local_rows)[SEQSYNC_SPACES_N], size_t *planes,
                        struct arena_inbox *ret)
{
    const size_t exchanges = schema->exchange_count;
    struct extent extent = {0, true};
    struct arena_inbox inbox = {.k = planes, .v = planes != NULL ? planes + exchanges : NULL};

    inbox.kv_ready = extent_take(&extent, exchanges * schema->world_size, sizeof(uint32_t));
    inbox.return_ready = extent_take(&extent, exchanges * schema->local_count, sizeof(uint32_t));
    inbox.return_free = extent_take(&extent, exchanges, sizeof(uint32_t));
    inbox.round_ready = extent_take(&extent, exchanges, sizeof(uint32_t));
    for (uint32_t e = 0; e < schema->exchange_count; e++) {
        const bool has_rows = goes_by_keys(schema, e) && !has_berths(schema, e);
        take_planes(&extent, schema, e, has_rows ? inbox_rows[schema->exchanges[e].space] : 0,
                    planes);
    }
    for (uint32_t local = 0; local < schema->local_count; local++) {
        for (uint32_t slot = 0; slot < ARENA_RETURN_SLOTS; slot++) {
            take_slot(&extent, schema, local_rows[local], INT64_MAX, slot,
                      &inbox.sum_k[local][slot], &inbox.sum_v[local][slot]);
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
    for (uint32_t i = 0; i < schema->bucket_count && i < ARENA_SUM_BUCKETS_MAX; i++) {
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
