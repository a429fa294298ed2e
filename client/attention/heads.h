/* A layer that is computed by heads: this rank has some heads, or a part of one. */
#ifndef SEQSYNC_ATTENTION_HEADS_H
#define SEQSYNC_ATTENTION_HEADS_H

#include "client/attention/layer.h"

/* The passes of a layer of which seqsync_step_by_heads() is true. */
int heads_forward(const struct layer *layer);
int heads_backward(const struct layer *layer);

#endif
