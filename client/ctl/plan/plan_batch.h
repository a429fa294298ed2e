/*
 * What `plan` reads: a batch, one JSON object a line, and a model. Whatever is not understood is
 * refused with its line.
 */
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

struct plan_known {
    struct plan_model model;
    double *bandwidths; /* those of the model, NULL if links are alike */
    double *latencies;
    int64_t token_work;
    uint32_t layers[SEQSYNC_SPACES_N];  /* with each mask; all 0: all with the sequences' own */
    uint32_t speeds[SEQSYNC_RANKS_MAX]; /* of ranks; those given are used in turn */
    int64_t memory_bytes[SEQSYNC_RANKS_MAX];
    bool has_model;
    bool has_speeds;
    bool has_memory;
};

/* Reads @path, "-" for standard input. @mask, or NULL for full, is that of lines without one.
 * EX_OK, or fills @error. */
int plan_batch_read(struct plan_batch *ret, const char *path, const char *mask,
                    struct error *error);

/* What ctl->plan asks for, or one for every 8 ranks. */
uint32_t plan_node_count(const struct ctl *ctl);

/* Reads what ctl->plan names of model, speeds and memory, for ctl->plan.ranks ranks. The model's
 * other masks become those of @batch. EX_OK, or fills @error. The caller calls plan_known_deinit()
 * in any case. */
int plan_known_read(struct plan_known *ret, const struct ctl *ctl, struct plan_batch *batch,
                    struct error *error);

/* After memory was found to be too small: a size without a unit is in bytes, as everywhere, but if
 * it is below a mebibyte, that was hardly meant, and @error says so. Returns its status. */
int plan_known_doubt(const struct ctl *ctl, struct error *error);

void plan_known_deinit(struct plan_known *known);

#endif
