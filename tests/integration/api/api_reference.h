/* Attention with every option, pair by pair in double precision, on the tensors of datum(). */
#ifndef SEQSYNC_TESTS_INTEGRATION_API_REFERENCE_H
#define SEQSYNC_TESTS_INTEGRATION_API_REFERENCE_H

#include "tests/integration/api/api_worker.h"

struct problem {
    struct seqsync_step *step;
    struct seqsync_exchange_shape layer;
    struct seqsync_attention_shape shape; /* with dtype and value_dim */
    const float *sinks;
    float dropout;
    uint64_t seed;
    uint32_t q_tensor; /* dO is the next one */
    uint32_t k_tensor; /* V is the next one */
};

/* For this rank's queries. Rows are dense. */
struct reference {
    double *o;
    double *lse;
    double *dq;
    double *dk; /* of all keys, by global index */
    double *dv;
    double *d_sinks;
};

/* The caller calls reference_free(). */
struct reference reference_compute(const struct problem *problem);
void reference_free(struct reference *reference);

#endif
