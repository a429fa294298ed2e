/* The model and the hardware that `plan` assumes: --model, --speeds and --memory. */
#ifndef SEQSYNC_CTL_PLAN_KNOWN_H
#define SEQSYNC_CTL_PLAN_KNOWN_H

#include "client/ctl/plan/plan_batch.h"

#define PLAN_ASSUMED_FLOPS 50e9 /* of a rank, unless the model has a speed */

struct plan_known {
    struct plan_model model;
    double *bandwidths; /* those of the model, NULL if links are alike */
    double *latencies;
    int64_t token_work;
    uint32_t layers[SEQSYNC_SPACES_N];  /* with each mask; all 0: all with the sequences' own */
    uint32_t speeds[SEQSYNC_RANKS_MAX]; /* of ranks; those given are used in turn */
    int64_t memory_bytes[SEQSYNC_RANKS_MAX];
    bool has_model;
    bool has_flops;
    bool has_speeds;
    bool has_memory;
};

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
