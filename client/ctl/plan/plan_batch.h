/* Reads the batch file of `plan`. Anything ambiguous is refused with its line. */
#ifndef SEQSYNC_CTL_PLAN_BATCH_H
#define SEQSYNC_CTL_PLAN_BATCH_H

#include "client/ctl/common/ctl.h"
#include "client/ctl/common/error.h"
#include "daemon/plan/model/plan.h"

struct plan_batch {
    struct seqsync_sequence sequences[SEQSYNC_SEQUENCES_MAX];
    struct seqsync_mask_shape masks[SEQSYNC_SPACES_N][SEQSYNC_SEQUENCES_MAX];
    struct seqsync_rectangle rectangles[SEQSYNC_RECTANGLES_MAX];
    struct seqsync_band bands[SEQSYNC_RECTANGLES_MAX];
    struct plan_frames {
        int64_t frame_tokens; /* 0: no video */
        int64_t text_tokens;  /* before the frames */
    } frames[SEQSYNC_SEQUENCES_MAX];
    uint32_t count;
    uint32_t rectangle_count;
    bool has_bands; /* some rectangle was given one */
};

/* Reads ctl->plan.batch, with ctl->plan.mask and ctl->plan.compression. Prints notes and warnings.
 * Returns EX_OK, or fills @error. */
int plan_batch_read(struct plan_batch *ret, const struct ctl *ctl, struct error *error);

#endif
