/*
 * Queries that travel (loan.h): those of this rank that other nodes' ranks compute with, and those
 * of others that it computes with itself. Each pass sends rows there and gets rows back. What comes
 * back is added in the order of loans. Does nothing on a rank that has to do with neither.
 */
#ifndef SEQSYNC_ATTENTION_GUESTS_H
#define SEQSYNC_ATTENTION_GUESTS_H

#include <seqsync/loan.h>

#include "client/attention/layer.h"

/*
 * Rows are sent as 4-byte words. Q and dO keep their dtype and are padded to whole words:
 *
 *   forward   there: Q                    back: O (f32), lse
 *   backward  there: dO, lse, delta, Q    back: dQ (f32)
 */
struct guests {
    const struct layer *layer;
    const struct seqsync_loan *loans; /* of own queries */
    uint32_t loan_count;
    int64_t lent;                          /* rows of these */
    int64_t rows;                          /* of others' queries */
    struct seqsync_collective *collective; /* under way, or NULL */
    int64_t q_words;                       /* of a row of Q */
    int64_t there_words;                   /* of a row that is sent */
    int64_t back_words;                    /* of a row that comes back */

    /* One allocation, at @lent_rows. The other arrays are of others' queries. */
    float *lent_rows; /* as they are sent, and then as they come back */
    float *received;  /* [rows][there_words] */
    float *results;   /* [rows][back_words] */
    float *lse;       /* [rows][heads] */
    float *delta;     /* likewise; backward */
    float *q;         /* [rows][q_words]; forward: @received */
};

/* Of a layer that goes by keys; exchanges of other spaces than SEQSYNC_SPACE_TOKENS have no guests.
 * The caller calls guests_deinit() in any case. SEQSYNC_ERR_NO_MEMORY. */
int guests_init(struct guests *guests, const struct layer *layer);
void guests_deinit(struct guests *guests);

/* Points the tensors of queries in @operands at those of others' queries. */
void guests_operands(const struct guests *guests, struct seqsync_attention_operands *operands);

/* Forward. Between receiving and returning, o and lse are to be computed; then they are merged. */
int guests_send_queries(struct guests *guests);
int guests_receive_queries(struct guests *guests);
int guests_return_outputs(struct guests *guests);
int guests_merge_outputs(struct guests *guests, const struct layer_outputs *outputs);

/* Backward, likewise with dq. Q is sent again: nothing is kept from the forward pass. */
int guests_send_gradients(struct guests *guests);
int guests_receive_gradients(struct guests *guests);
int guests_return_gradients(struct guests *guests);
int guests_add_gradients(struct guests *guests);

#endif
