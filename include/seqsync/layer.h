/*
 * Attention layers with more options than struct seqsync_exchange_shape has: bf16 or f16 K/V, a
 * value dimension of their own, and K/V that are released within a step. Layers and exchanges share
 * one numbering, and every call of exchange.h and attention.h takes a layer's index.
 *
 * A transient layer holds shared memory only from seqsync_layer_buffer() to
 * seqsync_layer_release(). It can be published any number of times in a step:
 *
 *   forward   layer_buffer, write K and V, kv_publish, attention forward, layer_release
 *   backward  layer_buffer, write K and V, kv_publish, attention backward, layer_release
 *
 * Any number of forward and backward passes may use one publication, for layers that share K/V.
 * Each backward pass after the first sends K/V again. All ranks publish and release transient
 * layers in the same order and make the same backward passes; otherwise the job fails with INVALID.
 *
 * Transient layers that are equal in every field share SEQSYNC_LAYER_SLOTS buffers, which limits
 * how many of them can be held at once. Release a layer early: its buffer is free again once the
 * ranks that read it have released it too. The commit releases what is still held.
 */
#ifndef SEQSYNC_LAYER_H
#define SEQSYNC_LAYER_H

#include <seqsync/exchange.h>

#ifdef __cplusplus
extern "C" {
#endif

#define SEQSYNC_LAYER_SLOTS 2

struct seqsync_layer {
    size_t size; /* sizeof(struct seqsync_layer) */
    struct seqsync_exchange_shape shape;
    uint32_t dtype;    /* of K and V: SEQSYNC_F32 (or 0), _BF16 or _F16. dK and dV are always f32 */
    int32_t value_dim; /* of a head of V and dV; 0: shape.head_dim */
    uint32_t
        transient;     /* 1: seqsync_layer_release() frees its K/V; 0: they stay until the commit */
    uint32_t reserved; /* 0 */
};

/*
 * Adds @count layers like @layer. Their indices start at *ret_first, which may be NULL. Call it
 * after seqsync_session_register(), before any step or between two steps. Collective.
 *
 * INVALID: a step is open, a field is out of range, or the job would have more than
 * SEQSYNC_EXCHANGES_MAX layers. SCHEMA_MISMATCH: the ranks add different layers; none is added.
 */
int seqsync_session_add_layers(struct seqsync_session *session, const struct seqsync_layer *layer,
                               uint32_t count, uint32_t *ret_first);

/* Describes any layer or exchange, with dtype and value_dim filled in. Set ret->size first. */
int seqsync_step_layer(struct seqsync_step *step, uint32_t layer, struct seqsync_layer *ret);

/*
 * seqsync_kv_buffer() and seqsync_kv_wait() for any dtype; those two return LAYOUT unless it is
 * f32. K is [rows][heads_kv][head_dim] and V is [rows][heads_kv][value_dim].
 *
 * For a transient layer that is not held, seqsync_layer_buffer() waits for a free buffer. It
 * returns INVALID if this rank holds them all.
 */
int seqsync_layer_buffer(struct seqsync_step *step, uint32_t layer, void **ret_k, void **ret_v);
int seqsync_layer_wait(struct seqsync_step *step, uint32_t layer, uint32_t source,
                       const void **ret_k, const void **ret_v);

/* 1 if this rank has published the layer in this step and has not released it since, else 0. */
int seqsync_layer_is_published(const struct seqsync_step *step, uint32_t layer);

/*
 * This rank is done with a transient layer's K/V and dK/dV. All pointers to them become invalid.
 * It waits for no other rank. INVALID: the layer is not transient or not published.
 */
int seqsync_layer_release(struct seqsync_step *step, uint32_t layer);

#ifdef __cplusplus
}
#endif
#endif
