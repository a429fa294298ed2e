/* Parameter initialization. */
#ifndef SEQSYNC_TRAINER_LEARN_START_H
#define SEQSYNC_TRAINER_LEARN_START_H

#include "client/trainer/model/model.h"

/* Starting values: a pure function of shape and @seed. */
void model_start(struct model *model, uint64_t seed);

#endif
