/*
 * Each pass gathers Q, K and V itself, so that its result depends on its arguments alone.
 * Heads are computed one by one with the state's scratch, so that any number of them will do, and
 * any grouping of query heads over K/V heads.
 */
#include "client/attention/heads.h"

#include <seqsync/exchange.h>
#include <seqsync/heads.h>
#include <stdlib.h>

#include "client/attention/tile.h"

/* What this rank has of the layer: runs of tokens of one head each. */
struct heads_layer {
    struct seqsync_heads heads;
    const struct seqsync_head_run *queries; /* [query_count] */
    const struct seqsync_head_run *keys;    /* [key_count], that these see */
    uint32_t query_count, key_count;
    int64_t rows, kv_rows; /* of all runs */
    float *q, *k, *v;      /* rows of one head */
    float *o;              /* backward: dO */
    float *lse;            /* [rows] */
};

static void layer_deinit(struct heads_layer *layer)
{
    free(layer->q);
    free(layer->k);
    free(layer->v);
    free(layer->o);
    free(layer->lse);
}

static float *floats(int64_t rows, int64_t width)
{
    return calloc((size_t)rows * (size_t)width + 1, sizeof(float));
}

static int64_t rows_of(const struct seqsync_head_run *runs, uint32_t count)
{
    return count > 0 ? runs[count - 1].row + runs[count - 1].count : 0;
}

/* Gathers @q and the exchange's K and V. The caller calls layer_deinit() in any case. */
static int layer_init(struct heads_layer *layer, const struct seqsync_attention *attention,
                      struct seqsync_step *step, uint32_t exchange, const float *q,
                      int64_t q_stride)
{
    const int32_t dim = attention->head_dim;
    const int64_t kv_stride = (int64_t)attention->heads_kv * dim;
    float *k, *v;

    *layer = (struct heads_layer){.heads = {attention->heads, attention->heads_kv}};
    int r = seqsync_kv_buffer(step, exchange, &k, &v);
    r = r < 0 ? r : seqsync_heads_own(step, &layer->heads, 0, &layer->queries, &layer->query_count);
    r = r < 0 ? r : seqsync_heads_own(step, &layer->heads, 1, &layer->keys, &layer->key_count);
    if (r < 0) {
        return r;
    }
    layer->rows = rows_of(layer->queries, layer->query_count);
    layer->kv_rows = rows_of(layer->keys, layer->key_count);
    layer->q = floats(layer->rows, dim);
    layer->o = floats(layer->rows, dim);
    layer->k = floats(layer->kv_rows, dim);
    layer->v = floats(layer->kv_rows, dim);
    layer->lse = floats(layer->rows, 1);
    if (!layer->q || !layer->o || !layer->k || !layer->v || !layer->lse) {
        return SEQSYNC_ERR_NO_MEMORY;
    }
    /* What is gathered is read only. */
    const struct seqsync_head_rows in[] = {
        {.rows = (float *)q, .runs = layer->q, .stride = q_stride, .head_dim = dim},
        {.rows = k, .runs = layer->k, .stride = kv_stride, .head_dim = dim, .kv = 1},
        {.rows = v, .runs = layer->v, .stride = kv_stride, .head_dim = dim, .kv = 1}};
    return seqsync_heads_gather(step, &layer->heads, in, 3);
}

/* ---- the mask of whole sequences as tiles ---- */

/* Some queries of a head, and the keys that they see. */
struct head {
    struct seqsync_attention *attention; /* of one head */
    const struct heads_layer *layer;
    const struct seqsync_head_run *queries;
    const struct seqsync_head_run *keys;
    const float *d_o; /* the rest: backward only */
    const float *delta;
    float *dq, *dk, *dv;
};

static int head_tile(const struct head *head, const struct seqsync_tile *tile)
{
    const struct heads_layer *layer = head->layer;
    const int64_t dim = head->attention->head_dim, at_kv = tile->k_row * dim;

    if (!head->d_o) {
        return seqsync_attention_forward_tile(head->attention, tile, layer->q, dim,
                                              layer->k + at_kv, layer->v + at_kv, dim, layer->o,
                                              layer->lse);
    }
    return seqsync_attention_backward_tile(
        head->attention, tile, layer->q, dim, layer->k + at_kv, layer->v + at_kv, dim, head->d_o,
        layer->lse, head->delta, head->dq, head->dk + at_kv, head->dv + at_kv, dim);
}

static int64_t min_i64(int64_t a, int64_t b)
{
    return a < b ? a : b;
}

static int64_t max_i64(int64_t a, int64_t b)
{
    return a > b ? a : b;
}

/* Queries [q, q_end) of the sequence that begins at @first, over its first @k_end keys: of both,
 * those that are here. */
static int head_part(const struct head *head, int64_t first, int64_t q, int64_t q_end,
                     int64_t k_end, int64_t low, int64_t high)
{
    const struct seqsync_head_run *queries = head->queries, *keys = head->keys;
    const int64_t q_first = max_i64(first + q, queries->first);
    const int64_t k_first = max_i64(first, keys->first);
    const struct seqsync_tile tile = {
        .q_first = q_first,
        .q_row = queries->row + q_first - queries->first,
        .q_count = min_i64(first + q_end, queries->first + queries->count) - q_first,
        .k_first = k_first,
        .k_row = keys->row + k_first - keys->first,
        .k_count = min_i64(first + k_end, keys->first + keys->count) - k_first,
        .return_row = -1,
        .band_low = low,
        .band_high = high};

    return tile.q_count > 0 && tile.k_count > 0 ? head_tile(head, &tile) : SEQSYNC_OK;
}

static int head_blocks(const struct head *head, const struct seqsync_sequence *sequence,
                       int64_t first)
{
    const int64_t tokens = sequence->tokens, size = sequence->block_tokens;
    const int64_t prefix = sequence->prefix_tokens < tokens ? sequence->prefix_tokens : tokens;
    int r =
        head_part(head, first, 0, prefix, prefix, SEQSYNC_BAND_NONE_LOW, SEQSYNC_BAND_NONE_HIGH);

    if (r == 0 && size == 1) {
        return head_part(head, first, prefix, tokens, tokens, SEQSYNC_BAND_NONE_LOW, 0);
    }
    for (int64_t q = prefix; r == 0 && q < tokens; q += size) {
        const int64_t end = tokens - q < size ? tokens : q + size;
        r = head_part(head, first, q, end, end, SEQSYNC_BAND_NONE_LOW, SEQSYNC_BAND_NONE_HIGH);
    }
    return r;
}

static int head_sequences(const struct head *head, const struct seqsync_step *step)
{
    uint32_t count;
    const struct seqsync_sequence *sequences = seqsync_step_sequences(step, &count);
    int64_t first = 0;
    int r = 0;

    for (uint32_t i = 0; r == 0 && i < count; first += sequences[i++].tokens) {
        const struct seqsync_sequence *sequence = &sequences[i];
        const int64_t n = sequence->tokens;
        const bool is_window = sequence->mask == SEQSYNC_MASK_WINDOW;
        if (sequence->mask == SEQSYNC_MASK_BLOCKS) {
            r = head_blocks(head, sequence, first);
            continue;
        }
        r = head_part(head, first, 0, n, n,
                      is_window ? -sequence->window_left : SEQSYNC_BAND_NONE_LOW,
                      is_window                               ? sequence->window_right
                      : sequence->mask == SEQSYNC_MASK_CAUSAL ? 0
                                                              : SEQSYNC_BAND_NONE_HIGH);
    }
    return r;
}

/* The @i-th run of queries. Each query sees itself, so that its keys are the run with it. */
static struct head head_of(struct seqsync_attention *one, const struct heads_layer *layer,
                           uint32_t i)
{
    const struct seqsync_head_run *queries = &layer->queries[i], *keys = layer->keys;
    const int64_t kv = (int64_t)queries->head * layer->heads.heads_kv / layer->heads.heads;

    while (keys->head != kv || queries->first < keys->first ||
           queries->first >= keys->first + keys->count) {
        keys++;
    }
    return (struct head){.attention = one, .layer = layer, .queries = queries, .keys = keys};
}

static struct seqsync_attention one_of(const struct seqsync_attention *attention)
{
    struct seqsync_attention one = *attention;

    one.heads = 1;
    one.heads_kv = 1;
    return one;
}

/* ---- forward ---- */

int heads_forward(struct seqsync_attention *attention, struct seqsync_step *step, uint32_t exchange,
                  const float *q, int64_t q_stride, float *o, float *lse)
{
    const int32_t dim = attention->head_dim;
    struct seqsync_attention one = one_of(attention);
    struct heads_layer layer;
    int r = layer_init(&layer, attention, step, exchange, q, q_stride);
    const struct seqsync_head_rows out[] = {
        {.rows = o, .runs = layer.o, .stride = q_stride, .head_dim = dim},
        {.rows = lse, .runs = layer.lse, .stride = attention->heads, .head_dim = 1}};

    if (r == 0) {
        seqsync_attention_forward_begin(&one, layer.rows, layer.o, dim, layer.lse);
    }
    for (uint32_t i = 0; r == 0 && i < layer.query_count; i++) {
        const struct head head = head_of(&one, &layer, i);
        r = head_sequences(&head, step);
    }
    r = r < 0 ? r : seqsync_heads_scatter(step, &layer.heads, out, 2);
    layer_deinit(&layer);
    return r;
}

/* ---- backward ---- */

/* What the backward pass finds, in runs as the layer has them. */
struct gradients {
    float *dq, *dk, *dv, *delta;
};

static void gradients_deinit(struct gradients *gradients)
{
    free(gradients->dq);
    free(gradients->dk);
    free(gradients->dv);
    free(gradients->delta);
}

static bool gradients_init(struct gradients *gradients, const struct heads_layer *layer,
                           int32_t head_dim)
{
    *gradients = (struct gradients){.dq = floats(layer->rows, head_dim),
                                    .dk = floats(layer->kv_rows, head_dim),
                                    .dv = floats(layer->kv_rows, head_dim),
                                    .delta = floats(layer->rows, 1)};
    return gradients->dq && gradients->dk && gradients->dv && gradients->delta;
}

static int compute_backward(struct seqsync_attention *attention, const struct seqsync_step *step,
                            const struct heads_layer *layer, const struct gradients *gradients)
{
    struct seqsync_attention one = one_of(attention);
    int r = 0;

    for (uint32_t i = 0; r == 0 && i < layer->query_count; i++) {
        struct head head = head_of(&one, layer, i);
        head.d_o = layer->o;
        head.delta = gradients->delta;
        head.dq = gradients->dq;
        head.dk = gradients->dk;
        head.dv = gradients->dv;
        r = head_sequences(&head, step);
    }
    return r;
}

int heads_backward(struct seqsync_attention *attention, struct seqsync_step *step,
                   uint32_t exchange, const float *q, const float *d_o, int64_t q_stride,
                   const float *lse, const float *delta, float *dq, float *dk, float *dv)
{
    const int32_t dim = attention->head_dim, heads = attention->heads;
    const int64_t kv_stride = (int64_t)attention->heads_kv * dim;
    struct gradients gradients = {.dq = NULL};
    struct heads_layer layer;
    int r = layer_init(&layer, attention, step, exchange, q, q_stride);

    if (r == 0 && !gradients_init(&gradients, &layer, dim)) {
        r = SEQSYNC_ERR_NO_MEMORY;
    }
    /* A second all-to-all, so that the shared buffers need not grow for the backward pass. */
    const struct seqsync_head_rows in[] = {
        {.rows = (float *)d_o, .runs = layer.o, .stride = q_stride, .head_dim = dim},
        {.rows = (float *)lse, .runs = layer.lse, .stride = heads, .head_dim = 1},
        {.rows = (float *)delta, .runs = gradients.delta, .stride = heads, .head_dim = 1}};
    const struct seqsync_head_rows out[] = {
        {.rows = dq, .runs = gradients.dq, .stride = q_stride, .head_dim = dim},
        {.rows = dk, .runs = gradients.dk, .stride = kv_stride, .head_dim = dim, .kv = 1},
        {.rows = dv, .runs = gradients.dv, .stride = kv_stride, .head_dim = dim, .kv = 1}};
    r = r < 0 ? r : seqsync_heads_gather(step, &layer.heads, in, 3);
    r = r < 0 ? r : compute_backward(attention, step, &layer, &gradients);
    r = r < 0 ? r : seqsync_heads_scatter(step, &layer.heads, out, 3);
    gradients_deinit(&gradients);
    layer_deinit(&layer);
    return r;
}
