/*
 * A step of the numerics tests through the daemons: one layer at a time, forward and backward, by
 * the public calls. One thread; a call that fails ends the program, saying why.
 */
#ifndef SEQSYNC_TESTS_INTEGRATION_NUMERICS_STEP_H
#define SEQSYNC_TESTS_INTEGRATION_NUMERICS_STEP_H

#include "tests/integration/numerics/numerics.h"

/* What this rank holds of one layer. */
struct held {
    const struct heads *h;
    int64_t rows, kv_rows;
    int64_t *token, *key; /* global index of each row, of each K/V row */
    float *q, *o, *lse, *d_o, *delta, *dq;
    float *k, *v, *dk, *dv; /* of the own K/V rows; dk and dv complete, unless keys are replicated:
                               then of the own queries only */
    double loss;            /* of the own tokens */
};

/* Ends the program unless @r is 0. */
void must(struct seqsync_session *session, int r, const char *what);

/* The rows of this rank in exchange @exchange, with data; nothing is published. */
void held_new(struct held *ret, struct seqsync_step *step, const struct model *model,
              const struct batch *batch, uint32_t exchange);
void held_free(struct held *held);

/* Publishes, attends, returns: everything in @held is there afterwards. */
void held_compute(struct held *held, struct seqsync_session *session, struct seqsync_step *step,
                  const struct batch *batch, uint32_t exchange);

/* Adds this rank's gradient of the layer's weights to @sum: of q, k and v. */
void held_add_weights(const struct held *held, double *sum);

/* Of the bits of o, dq, dk and dv. */
uint64_t held_digest(const struct held *held);

#endif
