/*
 * Queries that travel (loan.h): those of this rank that other nodes' ranks compute with, and those
 * of others that it computes with itself. Each pass sends rows there and gets rows back. What comes
 * back is added in the order of loans. Does nothing on a rank that has to do with neither.
 */
#ifndef SEQSYNC_ATTENTION_GUESTS_H
#define SEQSYNC_ATTENTION_GUESTS_H

#include <seqsync/loan.h>

#include "client/attention/block.h"

struct guests {
    struct seqsync_attention *attention;
    struct seqsync_step *step;
    const struct seqsync_loan *loans; /* of own queries */
    uint32_t loan_count;
    int64_t lent;                          /* rows of these */
    int64_t rows;                          /* of others' queries */
    struct seqsync_collective *collective; /* under way, or NULL */

    /* One allocation, at @memory. */
    float *memory;
    float *lent_rows; /* as they travel, both */
    float *guest_rows;
    /* [rows][heads][head_dim] or [rows][heads], of others' queries. */
    float *q;
    float *o; /* backward: dO */
    float *dq;
    float *lse;
    float *delta;
};

/* Of a layer that goes by keys; exchanges of other spaces than SEQSYNC_SPACE_TOKENS have no guests.
 * The caller calls guests_deinit() in any case. SEQSYNC_ERR_NO_MEMORY. */
int guests_init(struct guests *guests, struct seqsync_attention *attention,
                struct seqsync_step *step, uint32_t exchange);
void guests_deinit(struct guests *guests);

/* Forward. Between receiving and returning, o and lse are to be computed; then they are merged. */
int guests_send_queries(struct guests *guests, const float *q, int64_t stride);
int guests_receive_queries(struct guests *guests);
int guests_return_outputs(struct guests *guests);
int guests_merge_outputs(struct guests *guests, float *o, int64_t stride, float *lse);

/* Backward, likewise with dq. Q is sent again: nothing is kept from the forward pass. */
int guests_send_gradients(struct guests *guests, const float *q, const float *d_o, int64_t stride,
                          const float *lse, const float *delta);
int guests_receive_gradients(struct guests *guests);
int guests_return_gradients(struct guests *guests);
int guests_add_gradients(struct guests *guests, float *dq, int64_t stride);

#endif
