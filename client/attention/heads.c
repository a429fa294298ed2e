/*
 * Each pass gathers Q, K and V itself, so that its result depends on its arguments alone.
 * Heads are computed one by one with the state's scratch, so that any number of them will do, and
 * any grouping of query heads over K/V heads.
 */
#include "client/attention/heads.h"

#include <seqsync/heads.h>
#include <seqsync/layer.h>
#include <stdlib.h>

/* Those from TENSOR_DELTA on exist in the backward pass only. Neighbors are sent together. */
enum tensor {
    TENSOR_Q,
    TENSOR_K,
    TENSOR_V,
    TENSOR_O, /* backward: dO */
    TENSOR_LSE,
    TENSOR_DELTA,
    TENSOR_DQ,
    TENSOR_DK,
    TENSOR_DV,
    TENSORS_N,
};

/* What this rank has of the layer: runs of tokens of one head each. */
struct shard {
    const struct layer *layer;
    struct seqsync_heads heads;
    const struct seqsync_head_run *queries; /* [query_count] */
    const struct seqsync_head_run *keys;    /* [key_count], that these see */
    uint32_t query_count, key_count;
    struct seqsync_head_tensor tensors[TENSORS_N]; /* owns their runs */
};

static int64_t rows_of(const struct seqsync_head_run *runs, uint32_t count)
{
    return count > 0 ? runs[count - 1].row + runs[count - 1].count : 0;
}

static int64_t row_bytes(const struct seqsync_head_tensor *tensor)
{
    return tensor->head_dim * (int64_t)seqsync_dtype_bytes(tensor->dtype);
}

/* The first row of @run in a tensor. */
static void *run_data(const struct shard *shard, enum tensor which,
                      const struct seqsync_head_run *run)
{
    const struct seqsync_head_tensor *tensor = &shard->tensors[which];

    return tensor->runs ? (char *)tensor->runs + run->row * row_bytes(tensor) : NULL;
}

/* What is gathered is read only. */
static struct seqsync_head_tensor tensor_of(const void *rows, int64_t stride, int32_t dim,
                                            uint32_t dtype)
{
    return (struct seqsync_head_tensor){
        .rows = (void *)rows, .stride = stride, .head_dim = dim, .dtype = dtype};
}

static void shard_describe(struct shard *shard, const void *k, const void *v)
{
    const struct layer *layer = shard->layer;
    const struct seqsync_attention_call *call = &layer->call;
    const int32_t dim = layer->attention->head_dim, value_dim = layer->attention->value_dim;
    const uint32_t dtype = layer->attention->dtype;
    struct seqsync_head_tensor *tensors = shard->tensors;

    tensors[TENSOR_Q] = tensor_of(call->q, call->q_stride, dim, dtype);
    tensors[TENSOR_K] = tensor_of(k, layer->k_width, dim, dtype);
    tensors[TENSOR_V] = tensor_of(v, layer->v_width, value_dim, dtype);
    tensors[TENSOR_O] =
        tensor_of(layer->is_backward ? call->d_o : call->o, call->o_stride, value_dim, dtype);
    tensors[TENSOR_LSE] = tensor_of(call->lse, shard->heads.heads, 1, SEQSYNC_F32);
    tensors[TENSOR_DELTA] = tensor_of(layer->delta, shard->heads.heads, 1, SEQSYNC_F32);
    tensors[TENSOR_DQ] = tensor_of(call->dq, call->q_stride, dim, SEQSYNC_F32);
    tensors[TENSOR_DK] = tensor_of(call->dk, layer->k_width, dim, SEQSYNC_F32);
    tensors[TENSOR_DV] = tensor_of(call->dv, layer->v_width, value_dim, SEQSYNC_F32);
    tensors[TENSOR_K].kv = tensors[TENSOR_V].kv = tensors[TENSOR_DK].kv = tensors[TENSOR_DV].kv = 1;
    tensors[TENSOR_DK].accumulate = tensors[TENSOR_DV].accumulate = call->accumulate;
}

static int shard_gather(const struct shard *shard, enum tensor first, uint32_t count)
{
    return layer_session_status(shard->layer,
                                seqsync_heads_gather_tensors(shard->layer->step, &shard->heads,
                                                             &shard->tensors[first], count));
}

static int shard_scatter(const struct shard *shard, enum tensor first, uint32_t count)
{
    return layer_session_status(shard->layer,
                                seqsync_heads_scatter_tensors(shard->layer->step, &shard->heads,
                                                              &shard->tensors[first], count));
}

/* Frees the runs of the tensors before @end. */
static void shard_free(struct shard *shard, enum tensor end)
{
    for (uint32_t i = 0; i < end; i++) {
        free(shard->tensors[i].runs);
        shard->tensors[i].runs = NULL;
    }
}

/* Gathers Q, K and V. The caller calls shard_free() in any case. */
static int shard_init(struct shard *shard, const struct layer *layer)
{
    struct seqsync_step *step = layer->step;
    void *k, *v;

    *shard = (struct shard){.layer = layer,
                            .heads = {layer->attention->heads, layer->attention->heads_kv}};
    int r = seqsync_layer_buffer(step, layer->index, &k, &v);
    r = r < 0 ? r : seqsync_heads_own(step, &shard->heads, 0, &shard->queries, &shard->query_count);
    r = r < 0 ? r : seqsync_heads_own(step, &shard->heads, 1, &shard->keys, &shard->key_count);
    if (r < 0) {
        return layer_session_status(layer, r);
    }
    shard_describe(shard, k, v);
    for (uint32_t i = 0; r == 0 && i < (layer->is_backward ? TENSORS_N : TENSOR_DELTA); i++) {
        struct seqsync_head_tensor *tensor = &shard->tensors[i];
        const int64_t rows = tensor->kv ? rows_of(shard->keys, shard->key_count)
                                        : rows_of(shard->queries, shard->query_count);
        r = layer_allocate(layer, rows * row_bytes(tensor), &tensor->runs);
    }
    return r < 0 ? r : shard_gather(shard, TENSOR_Q, 3);
}

/* ---- the mask of whole sequences as tiles ---- */

/* Some queries of a head, and the keys that they see. */
struct head {
    const struct layer *layer;
    const struct seqsync_head_run *queries;
    const struct seqsync_head_run *keys;
    struct seqsync_attention_operands operands; /* at the first rows of both runs */
};

static int head_tile(const struct head *head, const struct seqsync_tile *tile)
{
    const struct layer *layer = head->layer;
    struct seqsync_attention_operands operands = head->operands;
    const int64_t at_k = tile->k_row * operands.k_stride, at_v = tile->k_row * operands.v_stride;

    operands.k = (const char *)operands.k + at_k * layer->element_bytes;
    operands.v = (const char *)operands.v + at_v * layer->element_bytes;
    if (!layer->is_backward) {
        return seqsync_attention_forward_operands(layer->attention, tile, &operands);
    }
    operands.dk += at_k;
    operands.dv += at_v;
    return seqsync_attention_backward_operands(layer->attention, tile, &operands);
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
        .q_row = q_first - queries->first,
        .q_count = min_i64(first + q_end, queries->first + queries->count) - q_first,
        .k_first = k_first,
        .k_row = k_first - keys->first,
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
    /* Only the blocks that have queries of this run. */
    const int64_t skipped = max_i64(head->queries->first - first - prefix, 0) / size * size;
    const int64_t q_end = min_i64(tokens, head->queries->first + head->queries->count - first);
    for (int64_t q = prefix + skipped; r == 0 && q < q_end; q += size) {
        const int64_t end = tokens - q < size ? tokens : q + size;
        r = head_part(head, first, q, end, end, SEQSYNC_BAND_NONE_LOW, SEQSYNC_BAND_NONE_HIGH);
    }
    return r;
}

static int head_sequences(const struct head *head)
{
    uint32_t count;
    const struct seqsync_sequence *sequences = seqsync_step_sequences(head->layer->step, &count);
    const int64_t end = head->queries->first + head->queries->count;
    int64_t first = 0;
    int r = 0;

    for (uint32_t i = 0; r == 0 && i < count && first < end; first += sequences[i++].tokens) {
        const struct seqsync_sequence *sequence = &sequences[i];
        const int64_t n = sequence->tokens;
        const bool is_window = sequence->mask == SEQSYNC_MASK_WINDOW;
        if (first + n <= head->queries->first) {
            continue;
        }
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
static struct head head_of(const struct shard *shard, uint32_t i)
{
    const struct layer *layer = shard->layer;
    const struct seqsync_head_run *queries = &shard->queries[i], *keys = shard->keys;
    const int64_t kv = (int64_t)queries->head * shard->heads.heads_kv / shard->heads.heads;

    while (keys->head != kv || queries->first < keys->first ||
           queries->first >= keys->first + keys->count) {
        keys++;
    }
    const struct seqsync_attention_operands operands = {
        .size = sizeof(operands),
        .q = run_data(shard, TENSOR_Q, queries),
        .k = run_data(shard, TENSOR_K, keys),
        .v = run_data(shard, TENSOR_V, keys),
        .d_o = layer->is_backward ? run_data(shard, TENSOR_O, queries) : NULL,
        .lse = run_data(shard, TENSOR_LSE, queries),
        .delta = run_data(shard, TENSOR_DELTA, queries),
        .dq = run_data(shard, TENSOR_DQ, queries),
        .dk = run_data(shard, TENSOR_DK, keys),
        .dv = run_data(shard, TENSOR_DV, keys),
        .q_stride = layer->attention->head_dim,
        .k_stride = layer->attention->head_dim,
        .v_stride = layer->attention->value_dim,
        .o_stride = layer->attention->value_dim,
        .seed = layer->call.seed,
        .dropout = layer->call.dropout,
        .single_head = queries->head + 1};
    return (struct head){.layer = layer, .queries = queries, .keys = keys, .operands = operands};
}

/* ---- forward ---- */

/* Computes the @i-th run of queries: in @unrounded, unless that is NULL because O is f32. */
static int forward_run(const struct shard *shard, uint32_t i, float *unrounded)
{
    struct head head = head_of(shard, i);
    void *o = run_data(shard, TENSOR_O, head.queries);
    const struct layer_outputs outputs = {.o = unrounded ? unrounded : o,
                                          .stride = head.operands.o_stride,
                                          .lse = head.operands.lse,
                                          .rows = head.queries->count,
                                          .first_head = head.queries->head,
                                          .heads = 1};

    head.operands.o = outputs.o;
    layer_outputs_begin(shard->layer, &outputs);
    const int r = head_sequences(&head);
    if (r == 0) {
        layer_outputs_end(shard->layer, &outputs, o, outputs.stride);
    }
    return r;
}

int heads_forward(const struct layer *layer)
{
    void *unrounded = NULL;
    struct shard shard;
    int r = shard_init(&shard, layer);

    if (r == 0 && layer->attention->dtype != SEQSYNC_F32) {
        int64_t rows = 0;
        for (uint32_t i = 0; i < shard.query_count; i++) {
            rows = max_i64(rows, shard.queries[i].count);
        }
        r = layer_allocate(layer, rows * layer->attention->value_dim * (int64_t)sizeof(float),
                           &unrounded);
    }
    for (uint32_t i = 0; r == 0 && i < shard.query_count; i++) {
        r = forward_run(&shard, i, unrounded);
    }
    free(unrounded);
    shard_free(&shard, TENSOR_O);
    r = r < 0 ? r : shard_scatter(&shard, TENSOR_O, 2);
    shard_free(&shard, TENSORS_N);
    return r;
}

/* ---- backward ---- */

int heads_backward(const struct layer *layer)
{
    struct shard shard;
    int r = shard_init(&shard, layer);

    /* A second all-to-all, so that the shared buffers need not grow for the backward pass. */
    r = r < 0 ? r : shard_gather(&shard, TENSOR_O, 3);
    for (uint32_t i = 0; r == 0 && i < shard.query_count; i++) {
        const struct head head = head_of(&shard, i);
        r = head_sequences(&head);
    }
    shard_free(&shard, TENSOR_DQ);
    r = r < 0 ? r : shard_scatter(&shard, TENSOR_DQ, 3);
    shard_free(&shard, TENSORS_N);
    return r;
}
