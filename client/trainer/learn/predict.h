/*
 * Prediction of the next byte of a text: cross-entropy of the head's logits with the bytes that
 * follow. A row's label is the byte that follows its own in the document, whoever holds that, or
 * -1.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_PREDICT_H
#define SEQSYNC_CLIENT_TRAINER_PREDICT_H

#include "client/trainer/learn/loss.h"
#include "client/trainer/model/pass.h"

/* After pass_forward: the loss of the rows of @part, in nats, by their labels[rows]. */
struct loss predict_loss(struct pass *pass, const struct part *part, const int16_t *labels);

/* The same, and backward through the head: d_x and the head's gradients of the sum. */
struct loss predict_loss_backward(struct pass *pass, const struct part *part, struct link *link,
                                  const int16_t *labels);

#endif
