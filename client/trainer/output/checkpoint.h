/*
 * The state that a training needs to resume, as one safetensors file. It does not depend on the
 * number of ranks. docs/c/trainer.md lists the tensors and the metadata.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_CHECKPOINT_H
#define SEQSYNC_CLIENT_TRAINER_CHECKPOINT_H

#include <jansson.h>
#include <stdio.h>

#include "client/trainer/learn/optimizer.h"
#include "client/trainer/model/model.h"
#include "client/trainer/output/summary.h"

#define CHECKPOINT_FORMAT 3

/* All borrowed but the residual and the metadata. */
struct checkpoint {
    struct model *model;
    struct optimizer *optimizer;
    struct losses *losses; /* one for each step that is done */
    struct seqsync_samples *samples;
    float **residual; /* [bucket], model_array_new(); NULL: nothing is owed */
    json_t *metadata; /* an object of strings, stored beside the format's own keys; may be NULL */
    char error[200];  /* why a file was refused, to follow its name; else "" */
};

/* Replaces @path once all is written. Negative errno; what was there stays then. */
int checkpoint_write(const struct checkpoint *checkpoint, const char *path);

/*
 * Fills in what @checkpoint points to; there is room for @steps_max losses. Sets the residual and
 * the metadata if the file has them: the caller frees both, also after an error.
 *
 * Sets @error and returns -EBADMSG for a damaged or foreign file, -ENOTSUP for another format,
 * -EINVAL for another model, and -ERANGE for too many steps. Else a negative errno. After an error
 * the values are undefined.
 */
int checkpoint_read(struct checkpoint *checkpoint, size_t steps_max, const char *path);

/* The rest is shared by the readers of the two formats. */

#define CHECKPOINT_SHAPE_N 6
#define CHECKPOINT_V2_START "seqsync-" /* as the length of a safetensors header, far too large */

/* Reads the rest of a format 2 file, of which CHECKPOINT_V2_START has been read. */
int checkpoint_v2_read(struct checkpoint *checkpoint, size_t steps_max, FILE *file);

/* Checks a file's counts and model shape. Allocates the residual if the file has one. */
int checkpoint_admit(struct checkpoint *checkpoint, const int32_t shape[CHECKPOINT_SHAPE_N],
                     uint64_t steps, uint64_t updates, bool residual, size_t steps_max);

/* Reads exactly @size bytes. */
int checkpoint_bytes_read(struct checkpoint *checkpoint, FILE *file, void *ret, size_t size);

/* Checks that the file ends here. */
int checkpoint_end_check(struct checkpoint *checkpoint, FILE *file, bool checksum_matches);

int checkpoint_refuse_format(struct checkpoint *checkpoint, uint64_t format);

#endif
