/*
 * Cross-attention, with which a layer of a model with context begins: every token attends to all
 * context tokens of its sequence. x += w_out attention(w_q norm(x), w_k c, w_v c) + b, c being the
 * vectors of the context's bytes. w_out starts as 0, so that the context is brought in by learning.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_CROSS_H
#define SEQSYNC_CLIENT_TRAINER_CROSS_H

#include "client/trainer/model/pass.h"

/* From the layer's x_cross to its x. */
int cross_forward(struct pass *pass, const struct part *part, struct link *link, int32_t layer);

/*
 * The pass's d_x goes from the gradient of x to that of x_cross. The gradients of the tensors go to
 * the layer's bucket, those of the context's vectors are added to d_context.
 */
int cross_backward(struct pass *pass, const struct part *part, struct link *link, int32_t layer);

#endif
