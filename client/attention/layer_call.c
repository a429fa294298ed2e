/* The public calls on a layer of a step: they check the arguments and choose the split's code. */
#include "client/attention/layer.h"

#include <seqsync/layer.h>
#include <stdlib.h>

#include "client/attention/heads.h"
#include "client/lib/sized.h"

int layer_session_status(const struct layer *layer, int status)
{
    if (status >= 0) {
        return status;
    }
    return attention_fail(status, "%s", seqsync_session_error(seqsync_step_session(layer->step)));
}

int layer_allocate(const struct layer *layer, int64_t bytes, void **ret)
{
    *ret = calloc(bytes > 0 ? (size_t)bytes : 1, 1);
    if (!*ret) {
        (void)attention_fail(SEQSYNC_ERR_NO_MEMORY,
                             "out of memory: attention of layer %u cannot allocate %lld bytes",
                             layer->index, (long long)bytes);
        return SEQSYNC_ERR_NO_MEMORY;
    }
    return SEQSYNC_OK;
}

/* ---- arguments ---- */

/* How a public function was called. */
struct entry {
    const char *function;
    bool is_backward;
    bool is_f32; /* takes float pointers and one stride, for which 0 does not mean dense rows */
};

static const char *dtype_name(uint32_t dtype)
{
    if (dtype == SEQSYNC_F32) {
        return "f32";
    }
    return dtype == SEQSYNC_BF16 ? "bf16" : "f16";
}

static int check_shape(const struct layer *layer, const struct entry *entry,
                       const struct seqsync_layer *added)
{
    const struct seqsync_attention *attention = layer->attention;

    if (added->shape.heads_kv != attention->heads_kv ||
        added->shape.head_dim != attention->head_dim || added->value_dim != attention->value_dim ||
        added->dtype != attention->dtype) {
        return attention_fail(SEQSYNC_ERR_LAYOUT,
                              "%s: attention has heads_kv %d, head_dim %d, value_dim %d and dtype "
                              "%s, but layer %u has %d, %d, %d and %s",
                              entry->function, attention->heads_kv, attention->head_dim,
                              attention->value_dim, dtype_name(attention->dtype), layer->index,
                              added->shape.heads_kv, added->shape.head_dim, added->value_dim,
                              dtype_name(added->dtype));
    }
    if (entry->is_f32 && attention->dtype != SEQSYNC_F32) {
        return attention_fail(SEQSYNC_ERR_LAYOUT, "%s: takes f32, but layer %u is %s; use %s_call",
                              entry->function, layer->index, dtype_name(attention->dtype),
                              entry->function);
    }
    if (attention->alibi_slopes && !seqsync_space_is_tokens(layer->space)) {
        return attention_fail(SEQSYNC_ERR_INVALID,
                              "%s: layer %u is cross-attention, where ALiBi has no distance "
                              "between query and key; alibi_slopes must be NULL",
                              entry->function, layer->index);
    }
    if (entry->is_backward && added->shape.forward_only) {
        return attention_fail(SEQSYNC_ERR_INVALID,
                              "%s: layer %u has forward_only 1; a backward pass needs 0",
                              entry->function, layer->index);
    }
    return SEQSYNC_OK;
}

static int check_pointers(const struct layer *layer, const struct entry *entry)
{
    const struct seqsync_attention_call *call = &layer->call;
    const struct {
        const char *name;
        const void *pointer;
        int64_t rows;
    } tensors[] = {{"q", call->q, layer->rows},     {"o", call->o, layer->rows},
                   {"lse", call->lse, layer->rows}, {"d_o", call->d_o, layer->rows},
                   {"dq", call->dq, layer->rows},   {"dk", call->dk, layer->kv_rows},
                   {"dv", call->dv, layer->kv_rows}};
    const size_t count = entry->is_backward ? sizeof(tensors) / sizeof(*tensors) : 3;

    for (size_t i = 0; i < count; i++) {
        if (!tensors[i].pointer && tensors[i].rows > 0) {
            return attention_fail(SEQSYNC_ERR_INVALID,
                                  "%s: %s is NULL, but this rank has %lld rows of it",
                                  entry->function, tensors[i].name, (long long)tensors[i].rows);
        }
    }
    if (entry->is_backward && call->d_sinks && !call->sinks) {
        return attention_fail(SEQSYNC_ERR_INVALID, "%s: d_sinks is given, but sinks is NULL",
                              entry->function);
    }
    return SEQSYNC_OK;
}

static int resolve_stride(const struct entry *entry, const char *name, int64_t *stride,
                          int64_t width)
{
    if (*stride == 0 && !entry->is_f32) {
        *stride = width;
    }
    if (*stride < width || *stride > INT32_MAX) {
        return attention_fail(SEQSYNC_ERR_LAYOUT, "%s: %s is %lld, but must be %lld to %d%s",
                              entry->function, name, (long long)*stride, (long long)width,
                              INT32_MAX, entry->is_f32 ? "" : ", or 0 for dense rows");
    }
    return SEQSYNC_OK;
}

static int check_options(const struct layer *layer, const struct entry *entry)
{
    const struct seqsync_attention_call *call = &layer->call;

    if (!(call->dropout >= 0 && call->dropout <= 1)) {
        return attention_fail(SEQSYNC_ERR_INVALID, "%s: dropout is %g, but must be 0 to 1",
                              entry->function, (double)call->dropout);
    }
    if (call->accumulate > 1) {
        return attention_fail(SEQSYNC_ERR_INVALID, "%s: accumulate is %u, but must be 0 or 1",
                              entry->function, call->accumulate);
    }
    if (!seqsync_layer_is_published(layer->step, layer->index)) {
        return attention_fail(SEQSYNC_ERR_INVALID,
                              "%s: layer %u is not published, or was released; write its K and V "
                              "and call seqsync_kv_publish() first",
                              entry->function, layer->index);
    }
    return SEQSYNC_OK;
}

/* Fills in the rest of @layer, which has its state, step, index and call. */
static int layer_init(struct layer *layer, const struct entry *entry)
{
    const struct seqsync_attention *attention = layer->attention;
    struct seqsync_layer added = {.size = sizeof(added)};
    int r = layer_session_status(layer, seqsync_step_layer(layer->step, layer->index, &added));

    if (r < 0) {
        return r;
    }
    layer->space = (enum seqsync_space)added.shape.space;
    layer->is_backward = entry->is_backward;
    layer->rows = seqsync_step_rows(layer->step, SEQSYNC_SPACE_TOKENS);
    layer->kv_rows = seqsync_step_rows(layer->step, layer->space);
    layer->q_width = (int64_t)attention->heads * attention->head_dim;
    layer->k_width = (int64_t)attention->heads_kv * attention->head_dim;
    layer->v_width = (int64_t)attention->heads_kv * attention->value_dim;
    layer->o_width = (int64_t)attention->heads * attention->value_dim;
    layer->element_bytes = (int64_t)seqsync_dtype_bytes(attention->dtype);
    r = check_shape(layer, entry, &added);
    r = r < 0 ? r : check_pointers(layer, entry);
    r = r < 0 ? r : resolve_stride(entry, "q_stride", &layer->call.q_stride, layer->q_width);
    r = r < 0 ? r
              : resolve_stride(entry, entry->is_f32 ? "q_stride" : "o_stride",
                               &layer->call.o_stride, layer->o_width);
    return r < 0 ? r : check_options(layer, entry);
}

/* ---- passes ---- */

static int backward(struct layer *layer, bool by_heads)
{
    void *delta;
    int r = layer_allocate(layer, layer->rows * layer->attention->heads * (int64_t)sizeof(float),
                           &delta);

    if (r < 0) {
        return r;
    }
    layer_delta(layer, delta);
    layer->delta = delta;
    layer_sink_gradients(layer);
    r = by_heads ? heads_backward(layer) : layer_backward(layer);
    free(delta);
    return r;
}

static int run(const struct entry *entry, struct seqsync_attention *attention,
               struct seqsync_step *step, uint32_t index, const struct seqsync_attention_call *call)
{
    struct layer layer = {.attention = attention, .step = step, .index = index};
    char why[256];

    if (!attention || !step) {
        return attention_fail(SEQSYNC_ERR_INVALID, "%s: %s is NULL", entry->function,
                              attention ? "step" : "attention");
    }
    if (!call) {
        return attention_fail(SEQSYNC_ERR_INVALID, "%s: call is NULL", entry->function);
    }
    if (!sized_read(SIZED_ATTENTION_CALL, &layer.call, call, why, sizeof(why))) {
        return attention_fail(SEQSYNC_ERR_INVALID, "%s: %s", entry->function, why);
    }
    const int r = layer_init(&layer, entry);
    if (r < 0) {
        return r;
    }
    const bool by_heads = seqsync_step_by_heads(step, index) != 0;
    if (entry->is_backward) {
        return backward(&layer, by_heads);
    }
    return by_heads ? heads_forward(&layer) : layer_forward(&layer);
}

int seqsync_attention_forward_call(struct seqsync_attention *attention, struct seqsync_step *step,
                                   uint32_t layer, const struct seqsync_attention_call *call)
{
    const struct entry entry = {.function = __func__};

    return run(&entry, attention, step, layer, call);
}

int seqsync_attention_backward_call(struct seqsync_attention *attention, struct seqsync_step *step,
                                    uint32_t layer, const struct seqsync_attention_call *call)
{
    const struct entry entry = {.function = __func__, .is_backward = true};

    return run(&entry, attention, step, layer, call);
}

int seqsync_attention_forward(struct seqsync_attention *attention, struct seqsync_step *step,
                              uint32_t exchange, const float *q, int64_t q_stride, float *o,
                              float *lse)
{
    const struct entry entry = {.function = __func__, .is_f32 = true};
    const struct seqsync_attention_call call = {.size = sizeof(call),
                                                .q = q,
                                                .o = o,
                                                .lse = lse,
                                                .q_stride = q_stride,
                                                .o_stride = q_stride};

    return run(&entry, attention, step, exchange, &call);
}

int seqsync_attention_backward(struct seqsync_attention *attention, struct seqsync_step *step,
                               uint32_t exchange, const float *q, const float *o, const float *d_o,
                               int64_t q_stride, const float *lse, float *dq, float *dk, float *dv)
{
    const struct entry entry = {.function = __func__, .is_backward = true, .is_f32 = true};
    const struct seqsync_attention_call call = {.size = sizeof(call),
                                                .q = q,
                                                .o = (void *)o, /* only read, as is lse */
                                                .lse = (float *)lse,
                                                .q_stride = q_stride,
                                                .o_stride = q_stride,
                                                .d_o = d_o,
                                                .dq = dq,
                                                .dk = dk,
                                                .dv = dv};

    return run(&entry, attention, step, exchange, &call);
}
