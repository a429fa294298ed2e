/*
 * What a training needs to go on as if nothing had happened, in one file: parameters, the
 * optimizer's averages and count, the losses so far, which samples they are of, and what the wire
 * format of the gradients still owes. All else follows from the options and the number of the step.
 * The file does not depend on how many ranks there were, or will be.
 *
 *     header, losses in f64, and in f32, by bucket: parameters, m, v, residual; XXH3-64 of all this
 *
 * in the byte order of the machine.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_CHECKPOINT_H
#define SEQSYNC_CLIENT_TRAINER_CHECKPOINT_H

#include "client/trainer/learn/optimizer.h"
#include "client/trainer/model/model.h"
#include "client/trainer/output/summary.h"

/* All borrowed but the residual. */
struct checkpoint {
    struct model *model;
    struct optimizer *optimizer;
    struct losses *losses; /* one for each step that is done */
    struct seqsync_samples *samples;
    float **residual; /* [bucket], model_array_new(); NULL: nothing is owed */
};

/* Replaces @path once all is written. Negative errno; what was there stays then. */
int checkpoint_write(const struct checkpoint *checkpoint, const char *path);

/*
 * Fills in what @checkpoint points to; there is room for @steps_max losses. Makes the residual if
 * the file has one: it is the caller's, also after an error.
 *
 * -EBADMSG: it is no checkpoint, or not whole; -EINVAL: of another model; -ERANGE: of more steps.
 * Else a negative errno. After an error the values are undefined.
 */
int checkpoint_read(struct checkpoint *checkpoint, size_t steps_max, const char *path);

#endif
