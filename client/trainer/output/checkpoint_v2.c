/*
 * Reads format 2, which the first release wrote: a header, the losses in f64; the parameters, m, v
 * and the residual in f32; and the XXH3-64 of all that.
 */
#include <stdlib.h>
#include <string.h>

#include <seqsync/parameter.h>

#include "client/trainer/output/checkpoint.h"

#define MAGIC CHECKPOINT_V2_START "trainer state "

struct header {
    char magic[24]; /* MAGIC and the format's number */
    int32_t shape[CHECKPOINT_SHAPE_N];
    uint64_t steps;
    uint64_t updates;  /* steps that were not skipped */
    uint64_t elements; /* of the model */
    uint64_t residual; /* elements of it: all or none */
    uint64_t sample_count;
    uint64_t sample_digest;
};

static int body_read(struct checkpoint *checkpoint, FILE *file, struct header *header)
{
    const size_t elements = checkpoint->model->elements_total;
    float *const sections[] = {
        (float *)(void *)header,      (float *)(void *)checkpoint->losses->values,
        checkpoint->model->values[0], checkpoint->optimizer->m[0],
        checkpoint->optimizer->v[0],  header->residual ? checkpoint->residual[0] : NULL};
    const struct seqsync_bucket_shape shapes[] = {{.elements = sizeof(*header) / sizeof(float)},
                                                  {.elements = 2 * header->steps},
                                                  {.elements = elements},
                                                  {.elements = elements},
                                                  {.elements = elements},
                                                  {.elements = header->residual ? elements : 0}};
    const uint32_t count = sizeof(shapes) / sizeof(*shapes);
    uint64_t stored = 0;
    int r = 0;

    for (uint32_t s = 1; s < count && r == 0; s++) {
        r = checkpoint_bytes_read(checkpoint, file, sections[s],
                                  shapes[s].elements * sizeof(float));
    }
    if (r == 0) {
        r = checkpoint_bytes_read(checkpoint, file, &stored, sizeof(stored));
    }
    if (r < 0) {
        return r;
    }
    return checkpoint_end_check(
        checkpoint, file,
        stored == seqsync_parameter_digest((const float *const *)sections, shapes, count));
}

int checkpoint_v2_read(struct checkpoint *checkpoint, size_t steps_max, FILE *file)
{
    const size_t start = strlen(CHECKPOINT_V2_START);
    struct header header = {.magic = CHECKPOINT_V2_START};
    char magic[sizeof(header.magic) + 1] = "";
    uint64_t format;
    int r =
        checkpoint_bytes_read(checkpoint, file, (char *)&header + start, sizeof(header) - start);

    if (r < 0) {
        return r;
    }
    memcpy(magic, header.magic, sizeof(header.magic));
    format = strncmp(magic, MAGIC, strlen(MAGIC)) ? 0 : strtoull(magic + strlen(MAGIC), NULL, 10);
    if (format != 2) {
        return checkpoint_refuse_format(checkpoint, format);
    }
    r = checkpoint_admit(checkpoint, header.shape, header.steps, header.updates,
                         header.residual != 0, steps_max);
    if (r < 0) {
        return r;
    }
    checkpoint->samples->count = header.sample_count;
    checkpoint->samples->digest = header.sample_digest;
    return body_read(checkpoint, file, &header);
}
