/* Reads the model file of `plan`, which may be a Hugging Face config.json. */
#ifndef SEQSYNC_CTL_PLAN_MODEL_H
#define SEQSYNC_CTL_PLAN_MODEL_H

#include "client/ctl/plan/plan_keys.h"
#include "client/ctl/plan/plan_known.h"

/* The keys that describe a model, as seqctl(1) lists them. */
#define PLAN_MODEL_KEYS 14
extern const struct plan_key plan_model_keys[];

/* Reads ctl->plan.model into @ret, and the model's masks into @batch. Prints notes. Returns EX_OK,
 * or fills @error. */
int plan_model_read(struct plan_known *ret, const struct ctl *ctl, struct plan_batch *batch,
                    struct error *error);

#endif
