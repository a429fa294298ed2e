/*
 * The first layer: noised patches to tokens, with their sine-cosine position, or bytes to vectors;
 * and the context's bytes to vectors, with their position too.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_EMBED_H
#define SEQSYNC_CLIENT_TRAINER_EMBED_H

#include "client/trainer/model/pass.h"

/* x[rows][width] from the pass's noised patches or bytes, and its context. */
void embed_forward(struct pass *pass, const struct part *part, float *x);

/* The gradients of the weights from the pass's d_x and d_context; @gradient is the embedding's
 * bucket. */
void embed_backward(struct pass *pass, const struct part *part, float *gradient);

#endif
