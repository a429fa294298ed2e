/* One pass of an attention layer of a step, with checked arguments, and what all splits share. */
#ifndef SEQSYNC_ATTENTION_LAYER_H
#define SEQSYNC_ATTENTION_LAYER_H

#include "client/attention/tile.h"

struct layer {
    struct seqsync_attention *attention;
    struct seqsync_step *step;
    uint32_t index;
    enum seqsync_space space;
    bool is_backward;
    struct seqsync_attention_call call; /* with its strides filled in */
    int64_t rows;                       /* of this rank's queries */
    int64_t kv_rows;                    /* of this rank's keys and values */
    int64_t q_width;                    /* elements of a row of Q; likewise the next three */
    int64_t k_width;
    int64_t v_width;
    int64_t o_width;
    int64_t element_bytes; /* of Q, K, V, O and dO */
    const float *delta;    /* backward: [rows][heads] */
};

/* f32 outputs that tiles add to, of the query heads first_head .. first_head + heads - 1. */
struct layer_outputs {
    float *o; /* [rows][heads][value_dim] */
    int64_t stride;
    float *lse; /* [rows][heads] */
    int64_t rows;
    int32_t first_head;
    int32_t heads;
};

/* --- layer.c --- */

/* The passes of a layer whose K/V are passed between ranks. */
int layer_forward(const struct layer *layer);
int layer_backward(const struct layer *layer);

/* --- layer_call.c --- */

/* Returns @status of a libseqsync call. If that failed, keeps the session's error message. */
int layer_session_status(const struct layer *layer, int status);

/* Sets *ret to @bytes of zeroed memory, which the caller frees. SEQSYNC_ERR_NO_MEMORY. */
int layer_allocate(const struct layer *layer, int64_t bytes, void **ret);

/* --- layer_rows.c --- */

void layer_clear_rows(float *rows, int64_t count, int64_t stride, int64_t width);

/* Sets the state before the first tile. */
void layer_outputs_begin(const struct layer *layer, const struct layer_outputs *outputs);

/* After the last tile: adds the sinks to the softmax. Unless the dtype is f32, then rounds the
 * outputs into the rows of @to. */
void layer_outputs_end(const struct layer *layer, const struct layer_outputs *outputs, void *to,
                       int64_t to_stride);

/* delta[row][head] = sum over d of O * dO. */
void layer_delta(const struct layer *layer, float *delta);

/* Writes call.d_sinks, if the caller gave it. Needs layer->delta. */
void layer_sink_gradients(const struct layer *layer);

#endif
