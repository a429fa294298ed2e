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
#include "client/attention/layer.h"

#include <seqsync/layer.h>
#include <stdlib.h>

#include "client/attention/guests.h"

/* Queries that are computed here: this rank's own, or those of other ranks. */
struct queries {
    int64_t first_row; /* as tiles count them */
    int64_t rows;
    struct seqsync_attention_operands operands; /* without K, V, dK and dV */
};

/* dK and dV, in which tiles count rows from @first_row. Empty in the forward pass. */
struct gradients {
    float *dk;
    float *dv;
    int64_t first_row;
};

struct pass {
    const struct layer *layer;
    const struct seqsync_tile *tiles;
    uint32_t tile_count;
    struct guests guests;
    struct queries own;
    struct queries others;
    struct gradients own_keys; /* by the key's row */
    struct gradients returns;  /* by the return row */
};

/* The K and V planes of a source. */
struct keys {
    const void *k;
    const void *v;
};

/* The caller calls guests_deinit() in any case. */
static int pass_init(struct pass *pass, const struct layer *layer)
{
    const struct seqsync_attention_call *call = &layer->call;
    const struct guests *guests = &pass->guests;

    *pass = (struct pass){.layer = layer, .own_keys = {call->dk, call->dv, 0}};
    pass->tiles = seqsync_step_tiles(layer->step, layer->space, &pass->tile_count);
    const int r = guests_init(&pass->guests, layer);
    pass->own = (struct queries){.rows = layer->rows,
                                 .operands = {.size = sizeof(pass->own.operands),
                                              .q = call->q,
                                              .d_o = call->d_o,
                                              .lse = call->lse,
                                              .delta = layer->delta,
                                              .dq = call->dq,
                                              .q_stride = call->q_stride,
                                              .k_stride = layer->k_width,
                                              .v_stride = layer->v_width,
                                              .o_stride = call->o_stride,
                                              .seed = call->seed,
                                              .dropout = call->dropout}};
    pass->others = (struct queries){layer->rows, guests->rows, pass->own.operands};
    guests_operands(guests, &pass->others.operands);
    return r;
}

static bool has_tile(const struct queries *queries, const struct seqsync_tile *tile)
{
    return tile->q_row >= queries->first_row && tile->q_row < queries->first_row + queries->rows;
}

static int wait_keys(const struct layer *layer, uint32_t source, struct keys *ret)
{
    return layer_session_status(
        layer, seqsync_layer_wait(layer->step, layer->index, source, &ret->k, &ret->v));
}

static int compute(const struct layer *layer, const struct queries *queries,
                   struct seqsync_tile tile, const struct keys *keys, const struct gradients *to)
{
    struct seqsync_attention_operands operands = queries->operands;

    tile.q_row -= queries->first_row;
    operands.k = (const char *)keys->k + tile.k_row * layer->k_width * layer->element_bytes;
    operands.v = (const char *)keys->v + tile.k_row * layer->v_width * layer->element_bytes;
    if (!layer->is_backward) {
        return seqsync_attention_forward_operands(layer->attention, &tile, &operands);
    }
    const int64_t row = tile.return_row < 0 ? tile.k_row : tile.return_row - to->first_row;
    operands.dk = to->dk + row * layer->k_width;
    operands.dv = to->dv + row * layer->v_width;
    return seqsync_attention_backward_operands(layer->attention, &tile, &operands);
}

/* Computes the tiles of own keys, or those of others' keys as they arrive. */
static int compute_tiles(const struct pass *pass, const struct queries *queries, bool own_keys)
{
    const struct gradients *to = own_keys ? &pass->own_keys : &pass->returns;
    struct keys keys = {NULL, NULL};
    uint32_t source = UINT32_MAX; /* of @keys */
    int r = SEQSYNC_OK;

    for (uint32_t i = 0; r == 0 && i < pass->tile_count; i++) {
        const struct seqsync_tile *tile = &pass->tiles[i];
        if ((tile->return_row < 0) != own_keys || !has_tile(queries, tile)) {
            continue;
        }
        if (tile->source != source) {
            source = tile->source;
            r = wait_keys(pass->layer, source, &keys);
        }
        r = r < 0 ? r : compute(pass->layer, queries, *tile, &keys, to);
    }
    return r;
}

/* ---- K/V streaming ---- */

static bool is_streamed(const struct layer *layer)
{
    return seqsync_step_berths(layer->step, layer->index) > 0;
}

static int begin_streaming(const struct layer *layer)
{
    return layer_session_status(layer,
                                seqsync_kv_pass(layer->step, layer->index, layer->is_backward));
}

/* Computes the tiles @begin .. @end - 1, which are those of source @index, another rank. */
static int stream_source(const struct pass *pass, const struct seqsync_source *source,
                         uint32_t index, uint32_t begin, uint32_t end)
{
    const struct layer *layer = pass->layer;
    const struct queries *queries[] = {&pass->own, &pass->others};
    struct gradients to = pass->returns;
    struct keys keys;
    int r = SEQSYNC_OK;

    if (layer->is_backward && !source->local) {
        to.first_row = source->return_row;
        r = layer_session_status(
            layer, seqsync_return_berth(layer->step, layer->index, index, &to.dk, &to.dv));
    }
    r = r < 0 ? r : wait_keys(layer, index, &keys);
    for (int k = 0; k < 2; k++) {
        for (uint32_t i = begin; r == 0 && i < end; i++) {
            if (has_tile(queries[k], &pass->tiles[i])) {
                r = compute(layer, queries[k], pass->tiles[i], &keys, &to);
            }
        }
    }
    if (r == 0 && !source->local) {
        r = layer_session_status(layer, seqsync_kv_release(layer->step, layer->index, index));
    }
    return r;
}

/* Computes the tiles of others' keys source by source, after begin_streaming(). */
static int stream_sources(const struct pass *pass)
{
    uint32_t count;
    const struct seqsync_source *sources =
        seqsync_step_sources(pass->layer->step, pass->layer->space, &count);
    uint32_t end = 0;
    int r = SEQSYNC_OK;

    for (uint32_t i = 0; r == 0 && i < count; i++) {
        const uint32_t begin = end;
        while (end < pass->tile_count && pass->tiles[end].source == i) {
            end++;
        }
        if (sources[i].return_row >= 0) { /* not this rank */
            r = stream_source(pass, &sources[i], i, begin, end);
        }
    }
    return r;
}

/* ---- forward ---- */

static int forward(struct pass *pass)
{
    const bool streamed = is_streamed(pass->layer);
    int r = guests_send_queries(&pass->guests);

    if (r == 0 && streamed) { /* the first rows of others are on their way meanwhile */
        r = begin_streaming(pass->layer);
    }
    r = r < 0 ? r : compute_tiles(pass, &pass->own, /* own_keys= */ true);
    r = r < 0 ? r : guests_receive_queries(&pass->guests);
    r = r < 0 ? r : compute_tiles(pass, &pass->others, /* own_keys= */ true);
    if (streamed) {
        r = r < 0 ? r : stream_sources(pass);
        return r < 0 ? r : guests_return_outputs(&pass->guests);
    }
    r = r < 0 ? r : compute_tiles(pass, &pass->others, /* own_keys= */ false);
    r = r < 0 ? r : guests_return_outputs(&pass->guests);
    return r < 0 ? r : compute_tiles(pass, &pass->own, /* own_keys= */ false);
}

int layer_forward(const struct layer *layer)
{
    const struct seqsync_attention_call *call = &layer->call;
    struct layer_outputs outputs = {.o = call->o,
                                    .stride = call->o_stride,
                                    .lse = call->lse,
                                    .rows = layer->rows,
                                    .heads = layer->attention->heads};
    void *unrounded = NULL;
    struct pass pass;
    int r = pass_init(&pass, layer);

    if (r == 0 && layer->attention->dtype != SEQSYNC_F32) {
        r = layer_allocate(layer, layer->rows * layer->o_width * (int64_t)sizeof(float),
                           &unrounded);
        outputs.o = unrounded;
        outputs.stride = layer->o_width;
    }
    if (r == 0) {
        pass.own.operands.o = outputs.o;
        pass.own.operands.o_stride = outputs.stride;
        layer_outputs_begin(layer, &outputs);
        r = forward(&pass);
    }
    r = r < 0 ? r : guests_merge_outputs(&pass.guests, &outputs);
    if (r == 0) {
        layer_outputs_end(layer, &outputs, call->o, call->o_stride);
    }
    free(unrounded);
    guests_deinit(&pass.guests);
    return r;
}

/* ---- backward ---- */

/* What others wait for: their dK and dV over the queries that this rank computes. */
static int backward_others(struct pass *pass)
{
    const struct layer *layer = pass->layer;
    int r;

    if (is_streamed(layer)) {
        r = begin_streaming(layer);
        r = r < 0 ? r : guests_receive_gradients(&pass->guests);
        r = r < 0 ? r : stream_sources(pass);
    } else {
        r = compute_tiles(pass, &pass->own, /* own_keys= */ false);
        r = r < 0 ? r : guests_receive_gradients(&pass->guests);
        r = r < 0 ? r : compute_tiles(pass, &pass->others, /* own_keys= */ false);
    }
    return r < 0 ? r
                 : layer_session_status(layer, seqsync_return_publish(layer->step, layer->index));
}

static int add_returns(const struct layer *layer)
{
    const float *sum_k;
    const float *sum_v;
    const int r = seqsync_return_wait(layer->step, layer->index, &sum_k, &sum_v);

    if (r < 0) {
        return layer_session_status(layer, r);
    }
    for (int64_t i = 0; i < layer->kv_rows * layer->k_width; i++) {
        layer->call.dk[i] += sum_k[i];
    }
    for (int64_t i = 0; i < layer->kv_rows * layer->v_width; i++) {
        layer->call.dv[i] += sum_v[i];
    }
    return SEQSYNC_OK;
}

/* Own dK and dV, over the queries of all. */
static int backward_own(struct pass *pass)
{
    int r = compute_tiles(pass, &pass->others, /* own_keys= */ true);

    r = r < 0 ? r : guests_return_gradients(&pass->guests);
    r = r < 0 ? r : compute_tiles(pass, &pass->own, /* own_keys= */ true);
    r = r < 0 ? r : guests_add_gradients(&pass->guests);
    return r < 0 ? r : add_returns(pass->layer);
}

int layer_backward(const struct layer *layer)
{
    const struct seqsync_attention_call *call = &layer->call;
    struct pass pass;
    int r = pass_init(&pass, layer);

    r = r < 0 ? r : guests_send_gradients(&pass.guests);
    /* Before any K/V pointer is taken: a repeated backward pass may move K and V. */
    r = r < 0 ? r
              : layer_session_status(layer,
                                     seqsync_return_buffer(layer->step, layer->index,
                                                           &pass.returns.dk, &pass.returns.dv));
    if (r == 0) {
        const int64_t cleared = call->accumulate ? 0 : layer->kv_rows;
        layer_clear_rows(call->dq, layer->rows, call->q_stride, layer->q_width);
        layer_clear_rows(call->dk, cleared, layer->k_width, layer->k_width);
        layer_clear_rows(call->dv, cleared, layer->v_width, layer->v_width);
        r = backward_others(&pass);
    }
    r = r < 0 ? r : backward_own(&pass);
    guests_deinit(&pass.guests);
    return r;
}
