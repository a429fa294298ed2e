/* Halos on top of the K/V exchange: a row's first half is its key, the second its value. */
#include <seqsync/halo.h>

#include "client/lib/session_private.h"

#include <string.h>

struct halo {
    struct seqsync_step *step;
    uint32_t exchange;
    int64_t left;  /* rows before each chunk */
    int64_t right; /* rows after it */
    size_t half;   /* f32 elements of a key */
    int64_t rows;  /* own */
    const struct seqsync_chunk *chunks;
    const struct seqsync_tile *tiles;
    uint32_t chunk_count;
    uint32_t tile_count;
};

static int halo_init(struct halo *halo, struct seqsync_step *step, uint32_t exchange,
                     const void *memory)
{
    struct seqsync_exchange_shape shape;
    const int r = seqsync_step_exchange(step, exchange, &shape);

    if (r != 0) {
        return r;
    }
    const enum seqsync_space space = (enum seqsync_space)shape.space;
    if (shape.window_left + shape.window_right == 0) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "exchange %u has no halo: it was registered without a window",
                             exchange);
    }
    const struct arena_row row = arena_row(&step->session->schema, exchange);
    if (row.k != row.dk || row.v != row.k) {
        return seqsync__fail(step->session, SEQSYNC_ERR_LAYOUT,
                             "layer %u is no halo: its dtype must be f32 and its value_dim %d",
                             exchange, shape.head_dim);
    }
    *halo = (struct halo){.step = step,
                          .exchange = exchange,
                          .left = shape.window_left,
                          .right = shape.window_right,
                          .half = arena_row_elements(&shape),
                          .rows = seqsync_step_rows(step, space)};
    halo->chunks = seqsync_step_chunks(step, space, &halo->chunk_count);
    halo->tiles = seqsync_step_tiles(step, space, &halo->tile_count);
    return memory != NULL || halo->rows == 0
               ? 0
               : seqsync__fail(step->session, SEQSYNC_ERR_INVALID, "no rows are given");
}

static int64_t halo_rows(const struct halo *halo)
{
    return halo->rows + halo->chunk_count * (halo->left + halo->right);
}

/* The padded row of a tile's first key: tiles are those of one chunk's queries. */
static int64_t padded_row(const struct halo *halo, const struct seqsync_tile *tile)
{
    uint32_t low = 0, high = halo->chunk_count;

    while (high - low > 1) {
        const uint32_t mid = low + (high - low) / 2;
        if (halo->chunks[mid].row <= tile->q_row) {
            low = mid;
        } else {
            high = mid;
        }
    }
    const struct seqsync_chunk *chunk = &halo->chunks[low];
    return chunk->row + low * (halo->left + halo->right) + halo->left +
           (tile->k_first - chunk->first);
}

int seqsync_halo_rows(struct seqsync_step *step, uint32_t exchange, int64_t *ret)
{
    struct halo halo;
    int r = halo_init(&halo, step, exchange, ret);

    r = r != 0 ? r : seqsync__results_check(step->session, ret, ret);
    if (r == 0) {
        *ret = halo_rows(&halo);
    }
    return r;
}

int seqsync_halo_publish(struct seqsync_step *step, uint32_t exchange, const float *rows)
{
    struct halo halo;
    float *first, *second;
    int r = halo_init(&halo, step, exchange, rows);

    r = r != 0 ? r : seqsync_kv_buffer(step, exchange, &first, &second);
    if (r != 0) {
        return r;
    }
    const size_t half = halo.half;
    for (size_t row = 0; row < (size_t)halo.rows; row++) {
        memcpy(first + row * half, rows + 2 * row * half, half * sizeof(float));
        memcpy(second + row * half, rows + (2 * row + 1) * half, half * sizeof(float));
    }
    return seqsync_kv_publish(step, exchange);
}

int seqsync_halo_wait(struct seqsync_step *step, uint32_t exchange, float *padded)
{
    struct halo halo;
    const float *first, *second;
    int r = halo_init(&halo, step, exchange, padded);

    if (r != 0) {
        return r;
    }
    const size_t half = halo.half;
    if (halo.chunk_count > 0) {
        memset(padded, 0, (size_t)halo_rows(&halo) * 2 * half * sizeof(float));
    }
    for (uint32_t t = 0; t < halo.tile_count; t++) {
        const struct seqsync_tile *tile = &halo.tiles[t];
        float *to = padded + (size_t)padded_row(&halo, tile) * 2 * half;
        r = seqsync_kv_wait(step, exchange, tile->source, &first, &second);
        if (r != 0) {
            return r;
        }
        for (size_t i = 0; i < (size_t)tile->k_count; i++) {
            const size_t from = ((size_t)tile->k_row + i) * half;
            memcpy(to + 2 * i * half, first + from, half * sizeof(float));
            memcpy(to + (2 * i + 1) * half, second + from, half * sizeof(float));
        }
    }
    return 0;
}

static void add(float *to, const float *from, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        to[i] += from[i];
    }
}

/* Gradients go back in a round that has also moved rows. The backward pass reads none of them, so a
 * transient halo that was released publishes whatever its buffer holds. */
static int halo_return_buffer(const struct halo *halo, float **ret_first, float **ret_second)
{
    struct seqsync_step *step = halo->step;
    const uint32_t exchange = halo->exchange;
    const bool transient = step->session->formats[exchange].transient;
    const float *first, *second;
    int r = transient && !seqsync_layer_is_published(step, exchange)
                ? seqsync_kv_publish(step, exchange)
                : 0;

    r = r != 0 ? r : seqsync_return_buffer(step, exchange, ret_first, ret_second);
    for (uint32_t t = 0; transient && r == 0 && t < halo->tile_count; t++) {
        r = seqsync_kv_wait(step, exchange, halo->tiles[t].source, &first, &second);
    }
    return r;
}

/* A row may be in the halos of several chunks: in the order of the tiles. */
int seqsync_halo_return(struct seqsync_step *step, uint32_t exchange, const float *padded,
                        float *rows)
{
    struct halo halo;
    float *first, *second;
    int r = halo_init(&halo, step, exchange, rows != NULL ? padded : NULL);

    r = r != 0 ? r : halo_return_buffer(&halo, &first, &second);
    if (r != 0) {
        return r;
    }
    const size_t half = halo.half;
    if (halo.rows > 0) {
        memset(rows, 0, (size_t)halo.rows * 2 * half * sizeof(float));
    }
    for (uint32_t t = 0; t < halo.tile_count; t++) {
        const struct seqsync_tile *tile = &halo.tiles[t];
        const float *from = padded + (size_t)padded_row(&halo, tile) * 2 * half;
        for (size_t i = 0; i < (size_t)tile->k_count; i++) {
            if (tile->return_row < 0) {
                add(rows + ((size_t)tile->k_row + i) * 2 * half, from + 2 * i * half, 2 * half);
            } else {
                const size_t at = ((size_t)tile->return_row + i) * half;
                add(first + at, from + 2 * i * half, half);
                add(second + at, from + (2 * i + 1) * half, half);
            }
        }
    }
    return seqsync_return_publish(step, exchange);
}

int seqsync_halo_return_wait(struct seqsync_step *step, uint32_t exchange, float *rows)
{
    struct halo halo;
    const float *first, *second;
    int r = halo_init(&halo, step, exchange, rows);

    r = r != 0 ? r : seqsync_return_wait(step, exchange, &first, &second);
    if (r != 0) {
        return r;
    }
    const size_t half = halo.half;
    for (size_t row = 0; row < (size_t)halo.rows; row++) {
        add(rows + 2 * row * half, first + row * half, half);
        add(rows + (2 * row + 1) * half, second + row * half, half);
    }
    return 0;
}
