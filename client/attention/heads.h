/* A layer that is computed by heads: this rank has some heads, or a part of one. */
#ifndef SEQSYNC_ATTENTION_HEADS_H
#define SEQSYNC_ATTENTION_HEADS_H

#include "client/attention/block.h"

/* As seqsync_attention_forward() and _backward(), for exchanges of which seqsync_step_by_heads() is
 * true; @delta is that of seqsync_attention_backward_begin(). */
int heads_forward(struct seqsync_attention *attention, struct seqsync_step *step, uint32_t exchange,
                  const float *q, int64_t q_stride, float *o, float *lse);
int heads_backward(struct seqsync_attention *attention, struct seqsync_step *step,
                   uint32_t exchange, const float *q, const float *d_o, int64_t q_stride,
                   const float *lse, const float *delta, float *dq, float *dk, float *dv);

#endif
