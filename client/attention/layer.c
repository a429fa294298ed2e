/*
 * One attention layer of a step: the tiles of this rank, the keys of others awaited, their
 * gradients handed in. Own tiles are computed while those of others are still on their way; in the
 * backward pass it is the other way round, so that what others wait for leaves first. Both orders
 * are fixed, hence a repeated step has equal bits.
 *
 * Queries of others that this rank computes are a second layer of the same tiles (guests.h). They
 * are on their way while own tiles are computed, and so is what comes back.
 *
 * Where other nodes' keys come a few ranks at a time, both layers are computed over each source in
 * turn. That changes when tiles are computed, but in no row the order in which they add up.
 */
#include "client/attention/guests.h"
#include "client/attention/heads.h"
#include "client/attention/tile.h"

#include <seqsync/exchange.h>
#include <stdlib.h>
#include <string.h>

struct layer {
    struct seqsync_attention *attention;
    struct seqsync_step *step;
    uint32_t exchange;
    int64_t rows;    /* of queries */
    int64_t q_row;   /* that tiles call the first of them */
    int64_t kv_rows; /* of own keys and values */
    int64_t kv_width;
    const struct seqsync_tile *tiles;
    uint32_t tile_count;
    const float *q;
    int64_t q_stride;
    bool is_forward_only;
};

/* What is written, and for the backward pass from what. */
struct layer_rows {
    float *o; /* forward */
    float *lse;
    const float *d_o; /* backward */
    const float *lse_of_all;
    const float *delta;
    float *dq;
    float *dk; /* tiles of own keys add here at the key's row, those of others at the return row */
    float *dv;
};

/* One tile, whose first key and value are at @k and @v. */
typedef int layer_compute(const struct layer *layer, const struct layer_rows *rows,
                          const struct seqsync_tile *tile, const float *k, const float *v);

static int layer_init(struct layer *layer, struct seqsync_attention *attention,
                      struct seqsync_step *step, uint32_t exchange, const float *q,
                      int64_t q_stride)
{
    struct seqsync_exchange_shape shape;
    enum seqsync_space space;
    int r;

    if (!attention) {
        return SEQSYNC_ERR_INVALID;
    }
    r = seqsync_step_exchange(step, exchange, &shape);
    if (r < 0) {
        return r;
    }
    space = (enum seqsync_space)shape.space;
    *layer = (struct layer){.attention = attention,
                            .step = step,
                            .exchange = exchange,
                            .rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS),
                            .kv_rows = seqsync_step_rows(step, space),
                            .kv_width = (int64_t)shape.heads_kv * shape.head_dim,
                            .q = q,
                            .q_stride = q_stride,
                            .is_forward_only = shape.forward_only != 0};
    layer->tiles = seqsync_step_tiles(step, space, &layer->tile_count);
    if (shape.heads_kv != attention->heads_kv || shape.head_dim != attention->head_dim) {
        return SEQSYNC_ERR_LAYOUT;
    }
    if (layer->rows > 0 && !q) {
        return SEQSYNC_ERR_INVALID;
    }
    return strides_check(attention, q_stride, layer->kv_width);
}

/* The tiles of others' queries. */
static struct layer guests_layer(const struct layer *layer, const struct guests *guests)
{
    struct layer ret = *layer;

    ret.rows = guests->rows;
    ret.q_row = layer->rows;
    ret.q = guests->q;
    ret.q_stride = (int64_t)layer->attention->heads * layer->attention->head_dim;
    return ret;
}

/* Computes the tiles of own keys, or those of others' keys as they arrive. */
static int layer_tiles(const struct layer *layer, const struct layer_rows *rows, bool own,
                       layer_compute *compute)
{
    for (uint32_t i = 0; i < layer->tile_count; i++) {
        struct seqsync_tile tile = layer->tiles[i];
        int64_t from = tile.k_row * layer->kv_width;
        const float *k;
        const float *v;
        int r;

        tile.q_row -= layer->q_row;
        if ((tile.return_row < 0) != own || tile.q_row < 0 || tile.q_row >= layer->rows) {
            continue;
        }
        r = seqsync_kv_wait(layer->step, layer->exchange, tile.source, &k, &v);
        if (r < 0) {
            return r;
        }
        r = compute(layer, rows, &tile, k + from, v + from);
        if (r < 0) {
            return r;
        }
    }
    return SEQSYNC_OK;
}

/* What is computed together: own queries, and those of others. */
struct layer_pair {
    const struct layer *layers[2];
    const struct layer_rows *rows[2];
};

/* The tiles of one source: *first is the first, and becomes that of the next. */
static int source_tiles(const struct layer_pair *pair, uint32_t source, int64_t return_row,
                        const struct layer_rows *returns, uint32_t *first, layer_compute *compute)
{
    const struct layer *layer = pair->layers[0];
    const uint32_t begin = *first;
    const float *k;
    const float *v;
    int r = seqsync_kv_wait(layer->step, layer->exchange, source, &k, &v);

    for (int i = 0; i < 2; i++) {
        const struct layer *of = pair->layers[i];
        struct layer_rows rows = *pair->rows[i];
        rows.dk = returns->dk;
        rows.dv = returns->dv;
        for (*first = begin; *first < of->tile_count && of->tiles[*first].source == source;
             (*first)++) {
            struct seqsync_tile tile = of->tiles[*first];
            const int64_t from = tile.k_row * of->kv_width;
            tile.q_row -= of->q_row;
            tile.return_row -= return_row;
            if (r == 0 && tile.q_row >= 0 && tile.q_row < of->rows) {
                r = compute(of, &rows, &tile, k + from, v + from);
            }
        }
    }
    return r;
}

/* Computes the tiles of others' keys where those of other nodes come a few ranks at a time, in a
 * pass that has begun. @returns: where dK and dV for ranks of this node go; in the forward pass
 * both are NULL. */
static int layer_in_turn(const struct layer_pair *pair, const struct layer_rows *returns,
                         layer_compute *compute)
{
    const struct layer *layer = pair->layers[0];
    const bool backward = returns->dk != NULL;
    uint32_t count, tile = 0;
    const struct seqsync_source *sources =
        seqsync_step_sources(layer->step, SEQSYNC_SPACE_TOKENS, &count);
    int r = SEQSYNC_OK;

    for (uint32_t i = 0; r == 0 && i < count; i++) {
        struct layer_rows rows = *returns;
        int64_t first = 0;
        if (sources[i].return_row < 0) { /* itself */
            while (tile < layer->tile_count && layer->tiles[tile].source == i) {
                tile++;
            }
            continue;
        }
        if (backward && !sources[i].local) {
            first = sources[i].return_row;
            r = seqsync_return_berth(layer->step, layer->exchange, i, &rows.dk, &rows.dv);
        }
        r = r < 0 ? r : source_tiles(pair, i, first, &rows, &tile, compute);
        if (r == 0 && !sources[i].local) {
            r = seqsync_kv_release(layer->step, layer->exchange, i);
        }
    }
    return r;
}

static int forward_tile(const struct layer *layer, const struct layer_rows *rows,
                        const struct seqsync_tile *tile, const float *k, const float *v)
{
    return seqsync_attention_forward_tile(layer->attention, tile, layer->q, layer->q_stride, k, v,
                                          layer->kv_width, rows->o, rows->lse);
}

/* What others asked for, over all keys of this node. */
static int forward_guests(const struct layer *layer, struct guests *guests)
{
    const struct layer_rows rows = {.o = guests->o, .lse = guests->lse};
    int r = guests_receive_queries(guests);
    const struct layer of = guests_layer(layer, guests);

    if (r == 0 && of.rows > 0) {
        seqsync_attention_forward_begin(of.attention, of.rows, rows.o, of.q_stride, rows.lse);
        r = layer_tiles(&of, &rows, /* own= */ true, forward_tile);
        r = r < 0 ? r : layer_tiles(&of, &rows, /* own= */ false, forward_tile);
    }
    return r < 0 ? r : guests_return_outputs(guests);
}

/* Own keys, and then those of others in turn, for own queries and for others'. */
static int forward_in_turn(const struct layer *layer, const struct layer_rows *rows,
                           struct guests *guests)
{
    const struct layer_rows guest_rows = {.o = guests->o, .lse = guests->lse}, none = {.dk = NULL};
    int r = seqsync_kv_pass(layer->step, layer->exchange, /* backward= */ 0);

    /* The first rows of others are on their way meanwhile. */
    r = r < 0 ? r : layer_tiles(layer, rows, /* own= */ true, forward_tile);
    r = r < 0 ? r : guests_receive_queries(guests);
    const struct layer of = guests_layer(layer, guests);
    const struct layer_pair pair = {{layer, &of}, {rows, &guest_rows}};
    if (r == 0 && of.rows > 0) {
        seqsync_attention_forward_begin(of.attention, of.rows, guests->o, of.q_stride, guests->lse);
        r = layer_tiles(&of, &guest_rows, /* own= */ true, forward_tile);
    }
    r = r < 0 ? r : layer_in_turn(&pair, &none, forward_tile);
    return r < 0 ? r : guests_return_outputs(guests);
}

static int forward(const struct layer *layer, const struct layer_rows *rows)
{
    struct guests guests;
    int r = guests_init(&guests, layer->attention, layer->step, layer->exchange);

    r = r < 0 ? r : guests_send_queries(&guests, layer->q, layer->q_stride);
    if (r == 0 && seqsync_step_berths(layer->step, layer->exchange) > 0) {
        r = forward_in_turn(layer, rows, &guests);
    } else {
        r = r < 0 ? r : layer_tiles(layer, rows, /* own= */ true, forward_tile);
        r = r < 0 ? r : forward_guests(layer, &guests);
        r = r < 0 ? r : layer_tiles(layer, rows, /* own= */ false, forward_tile);
    }
    r = r < 0 ? r : guests_merge_outputs(&guests, rows->o, layer->q_stride, rows->lse);
    guests_deinit(&guests);
    return r;
}

int seqsync_attention_forward(struct seqsync_attention *attention, struct seqsync_step *step,
                              uint32_t exchange, const float *q, int64_t q_stride, float *o,
                              float *lse)
{
    const struct layer_rows rows = {.o = o, .lse = lse};
    struct layer layer;
    int r = layer_init(&layer, attention, step, exchange, q, q_stride);

    if (r < 0) {
        return r;
    }
    if (layer.rows > 0 && (!o || !lse)) {
        return SEQSYNC_ERR_INVALID;
    }
    if (seqsync_step_by_heads(step, exchange)) {
        return heads_forward(attention, step, exchange, q, q_stride, o, lse);
    }
    seqsync_attention_forward_begin(attention, layer.rows, o, q_stride, lse);
    return forward(&layer, &rows);
}

static int backward_tile(const struct layer *layer, const struct layer_rows *rows,
                         const struct seqsync_tile *tile, const float *k, const float *v)
{
    int64_t to = (tile->return_row < 0 ? tile->k_row : tile->return_row) * layer->kv_width;

    return seqsync_attention_backward_tile(
        layer->attention, tile, layer->q, layer->q_stride, k, v, layer->kv_width, rows->d_o,
        rows->lse_of_all, rows->delta, rows->dq, rows->dk + to, rows->dv + to, layer->kv_width);
}

/* What others wait for: their dK and dV over the queries that this rank computes. */
static int backward_others(const struct layer *layer, const struct layer_rows *own,
                           struct guests *guests, const struct layer_rows *guest_rows)
{
    struct layer_rows rows = *own, others = *guest_rows;
    int r = seqsync_return_buffer(layer->step, layer->exchange, &rows.dk, &rows.dv);

    others.dk = rows.dk;
    others.dv = rows.dv;
    if (r == 0 && seqsync_step_berths(layer->step, layer->exchange) > 0) {
        r = seqsync_kv_pass(layer->step, layer->exchange, /* backward= */ 1);
        r = r < 0 ? r : guests_receive_gradients(guests);
        const struct layer of = guests_layer(layer, guests);
        const struct layer_pair pair = {{layer, &of}, {&rows, &others}};
        const struct layer_rows returns = {.dk = rows.dk, .dv = rows.dv};
        r = r < 0 ? r : layer_in_turn(&pair, &returns, backward_tile);
        return r < 0 ? r : seqsync_return_publish(layer->step, layer->exchange);
    }
    r = r < 0 ? r : layer_tiles(layer, &rows, /* own= */ false, backward_tile);
    r = r < 0 ? r : guests_receive_gradients(guests);
    if (r == 0) {
        const struct layer of = guests_layer(layer, guests);
        r = layer_tiles(&of, &others, /* own= */ false, backward_tile);
    }
    return r < 0 ? r : seqsync_return_publish(layer->step, layer->exchange);
}

/* Own dK and dV, over the queries of all. */
static int backward_own(const struct layer *layer, const struct layer_rows *rows,
                        struct guests *guests, const struct layer_rows *guest_rows)
{
    const struct layer of = guests_layer(layer, guests);
    int64_t count = layer->kv_rows * layer->kv_width;
    const float *sum_k;
    const float *sum_v;
    int r = layer_tiles(&of, guest_rows, /* own= */ true, backward_tile);

    r = r < 0 ? r : guests_return_gradients(guests);
    r = r < 0 ? r : layer_tiles(layer, rows, /* own= */ true, backward_tile);
    r = r < 0 ? r : guests_add_gradients(guests, rows->dq, layer->q_stride);
    r = r < 0 ? r : seqsync_return_wait(layer->step, layer->exchange, &sum_k, &sum_v);
    if (r < 0) {
        return r;
    }
    for (int64_t i = 0; i < count; i++) {
        rows->dk[i] += sum_k[i];
        rows->dv[i] += sum_v[i];
    }
    return SEQSYNC_OK;
}

static int backward(const struct layer *layer, const struct layer_rows *rows)
{
    struct guests guests;
    int r = guests_init(&guests, layer->attention, layer->step, layer->exchange);
    const struct layer_rows guest_rows = {.d_o = guests.o,
                                          .lse_of_all = guests.lse,
                                          .delta = guests.delta,
                                          .dq = guests.dq,
                                          .dk = rows->dk,
                                          .dv = rows->dv};

    r = r < 0 ? r
              : guests_send_gradients(&guests, layer->q, rows->d_o, layer->q_stride,
                                      rows->lse_of_all, rows->delta);
    r = r < 0 ? r : backward_others(layer, rows, &guests, &guest_rows);
    r = r < 0 ? r : backward_own(layer, rows, &guests, &guest_rows);
    guests_deinit(&guests);
    return r;
}

static int delta_grow(struct seqsync_attention *attention, int64_t rows)
{
    size_t count = (size_t)rows * (size_t)attention->heads;

    if (count > attention->delta_count) {
        float *delta = malloc(count * sizeof(*delta));

        if (!delta) {
            return SEQSYNC_ERR_NO_MEMORY;
        }
        free(attention->delta);
        attention->delta = delta;
        attention->delta_count = count;
    }
    return SEQSYNC_OK;
}

static void clear_rows(float *rows, int64_t count, int64_t stride, int64_t width)
{
    for (int64_t r = 0; r < count; r++) {
        memset(rows + r * stride, 0, (size_t)width * sizeof(*rows));
    }
}

int seqsync_attention_backward(struct seqsync_attention *attention, struct seqsync_step *step,
                               uint32_t exchange, const float *q, const float *o, const float *d_o,
                               int64_t q_stride, const float *lse, float *dq, float *dk, float *dv)
{
    struct layer_rows rows = {.d_o = d_o, .lse_of_all = lse, .dq = dq, .dk = dk, .dv = dv};
    struct layer layer;
    int r = layer_init(&layer, attention, step, exchange, q, q_stride);

    if (r < 0) {
        return r;
    }
    if ((layer.rows > 0 && (!o || !d_o || !lse || !dq)) || (layer.kv_rows > 0 && (!dk || !dv))) {
        return SEQSYNC_ERR_INVALID;
    }
    r = delta_grow(attention, layer.rows);
    if (r < 0) {
        return r;
    }
    seqsync_attention_backward_begin(attention, layer.rows, o, d_o, q_stride, attention->delta);
    if (seqsync_step_by_heads(step, exchange)) {
        return layer.is_forward_only ? SEQSYNC_ERR_INVALID
                                     : heads_backward(attention, step, exchange, q, d_o, q_stride,
                                                      lse, attention->delta, dq, dk, dv);
    }
    clear_rows(dq, layer.rows, q_stride, (int64_t)attention->heads * attention->head_dim);
    clear_rows(dk, layer.kv_rows, layer.kv_width, layer.kv_width);
    clear_rows(dv, layer.kv_rows, layer.kv_width, layer.kv_width);
    rows.delta = attention->delta;
    return backward(&layer, &rows);
}
