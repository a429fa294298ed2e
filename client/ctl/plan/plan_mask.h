/* Parses the masks of --mask, a batch file and a model file. */
#ifndef SEQSYNC_CTL_PLAN_MASK_H
#define SEQSYNC_CTL_PLAN_MASK_H

#include "client/ctl/plan/plan_batch.h"

#include <jansson.h>

#define PLAN_MASKS                                                                                 \
    "full, causal, window:LEFT[,RIGHT], prefix:N, blocks:N[,PREFIX], frames and spatial"

/* Parses one of PLAN_MASKS, in any letter case, for a sequence with @frames. Returns NULL, or the
 * reason to refuse it. */
const char *plan_mask_parse(const char *text, const struct plan_frames *frames,
                            struct seqsync_mask_shape *ret);

/* The same for the next sequence of @batch. @value may also be a list of rectangles, which are
 * added to @batch. */
const char *plan_mask_read(const json_t *value, struct plan_batch *batch,
                           struct seqsync_mask_shape *ret);

/* Whether @value looks like a mask. */
bool plan_is_mask(const json_t *value);

#endif
