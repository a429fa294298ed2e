/*
 * How a rank's model reaches the other ranks: keys and values of each layer, their gradients, and
 * the gradient buckets. The model sees only this; link_session.c carries it over libseqsync, the
 * unit tests carry it inside one process.
 *
 * Each attention of a layer has an exchange, by the numbers of model_exchange(). Order of calls:
 * forward, for each exchange kv_rows, kv_publish, kv_wait of each source. Backward, for each
 * exchange from the last: kv_wait again, return_rows, return_publish, return_wait; bucket_ready
 * once for each bucket, head first. An exchange that is left to the library has layer_forward in
 * place of the waits, and layer_backward in place of the returns. Where spatial and temporal layers
 * meet, places_gather or places_scatter. All pointers are borrowed: keys and values until the step
 * ends, the others until the same call for another exchange.
 *
 * Each call returns 0 or a negative code of the implementation, which the model passes up unchanged
 * and at once.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_LINK_H
#define SEQSYNC_CLIENT_TRAINER_LINK_H

#include <stdbool.h>
#include <stdint.h>

struct link;
struct seqsync_attention;

struct link_calls {
    /* Where to write K and V of the own rows. */
    int (*kv_rows)(struct link *link, uint32_t exchange, float **ret_k, float **ret_v);
    int (*kv_publish)(struct link *link, uint32_t exchange);
    /* Keys and values of @source, row 0 being the row that tiles count from. */
    int (*kv_wait)(struct link *link, uint32_t exchange, uint32_t source, const float **ret_k,
                   const float **ret_v);
    /* Cleared space for dK and dV of the rows of others. */
    int (*return_rows)(struct link *link, uint32_t exchange, float **ret_dk, float **ret_dv);
    int (*return_publish)(struct link *link, uint32_t exchange);
    /* The others' dK and dV for the own rows. */
    int (*return_wait)(struct link *link, uint32_t exchange, const float **ret_dk,
                       const float **ret_dv);
    /* Whether the layer is left to the library: this rank does not attend for its own tokens, but
     * in a share of the heads, or has to do with queries that travel. */
    bool (*is_left)(struct link *link, uint32_t exchange);
    /* As seqsync_attention_forward() and _backward(). */
    int (*layer_forward)(struct link *link, uint32_t exchange, struct seqsync_attention *attention,
                         const float *q, int64_t stride, float *o, float *lse);
    int (*layer_backward)(struct link *link, uint32_t exchange, struct seqsync_attention *attention,
                          const float *q, const float *o, const float *d_o, int64_t stride,
                          const float *lse, float *dq, float *dk, float *dv);
    /* From rows of own tokens to those of own places, each of @width, and back. */
    int (*places_gather)(struct link *link, int64_t width, const float *rows, float *places);
    int (*places_scatter)(struct link *link, int64_t width, const float *places, float *rows);
    /* The bucket's gradient is complete: sums over the own tokens, @count values of the loss. */
    int (*bucket_ready)(struct link *link, uint32_t bucket, int64_t count);
};

/* Embedded by value in the implementation's own struct. */
struct link {
    const struct link_calls *calls;
    float *const *gradients; /* per bucket: where this rank's sums are written */
};

#endif
