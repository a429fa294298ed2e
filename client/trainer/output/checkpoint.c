#include "client/trainer/output/checkpoint.h"

#include <errno.h>
#include <stdio.h>
#include <string.h>

#include <seqsync/parameter.h>

#include "client/trainer/output/whole_file.h"

struct header {
    char magic[24];
    int32_t shape[6]; /* of the model */
    uint64_t steps;
    uint64_t updates;  /* steps that were not skipped */
    uint64_t elements; /* of the model */
    uint64_t residual; /* elements of it: all or none */
    struct seqsync_samples samples;
};

/* In the order of the file. */
enum section {
    SECTION_HEADER,
    SECTION_LOSSES,
    SECTION_PARAMETERS,
    SECTION_M,
    SECTION_V,
    SECTION_RESIDUAL,
    SECTION_N,
};

/* All of it is of whole floats, so that the digest of parameters does for all. */
struct sections {
    float *values[SECTION_N];
    struct seqsync_bucket_shape shapes[SECTION_N];
};

static struct header header_of(const struct checkpoint *checkpoint)
{
    const struct model *model = checkpoint->model;
    const struct model_shape *shape = &model->shape;

    return (struct header){
        .magic = "seqsync-trainer state 2",
        .shape = {shape->width, shape->layers, shape->heads, (int32_t)shape->input, shape->context,
                  shape->spatial_temporal},
        .steps = checkpoint->losses->count,
        .updates = (uint64_t)checkpoint->optimizer->steps_done,
        .elements = model->elements_total,
        .residual = checkpoint->residual ? model->elements_total : 0,
        .samples = *checkpoint->samples,
    };
}

static struct sections sections_of(const struct checkpoint *checkpoint, struct header *header)
{
    const uint64_t floats[SECTION_N] = {
        [SECTION_HEADER] = sizeof(*header) / sizeof(float),
        [SECTION_LOSSES] = header->steps * (sizeof(double) / sizeof(float)),
        [SECTION_PARAMETERS] = header->elements,
        [SECTION_M] = header->elements,
        [SECTION_V] = header->elements,
        [SECTION_RESIDUAL] = header->residual,
    };
    struct sections sections = {
        .values = {
            [SECTION_HEADER] = (float *)(void *)header,
            [SECTION_LOSSES] = (float *)(void *)checkpoint->losses->values,
            [SECTION_PARAMETERS] = checkpoint->model->values[0],
            [SECTION_M] = checkpoint->optimizer->m[0],
            [SECTION_V] = checkpoint->optimizer->v[0],
            [SECTION_RESIDUAL] = checkpoint->residual ? checkpoint->residual[0] : NULL,
        }};

    for (int s = 0; s < SECTION_N; s++) {
        sections.shapes[s].elements = floats[s];
    }
    return sections;
}

static uint64_t digest_of(const struct sections *sections)
{
    return seqsync_parameter_digest((const float *const *)sections->values, sections->shapes,
                                    SECTION_N);
}

int checkpoint_write(const struct checkpoint *checkpoint, const char *path)
{
    struct header header = header_of(checkpoint);
    const struct sections sections = sections_of(checkpoint, &header);
    const uint64_t digest = digest_of(&sections);
    struct whole_file file;
    bool good = true;
    int r = whole_file_open(&file, path);

    if (r < 0) {
        return r;
    }
    errno = 0;
    for (int s = 0; s < SECTION_N && good; s++) {
        const size_t count = sections.shapes[s].elements;

        good = count == 0 || fwrite(sections.values[s], sizeof(float), count, file.stream) == count;
    }
    good = good && fwrite(&digest, sizeof(digest), 1, file.stream) == 1;
    return whole_file_close(&file, good ? 0 : errno ? -errno : -EIO);
}

/* Whether @count floats came; what is missing is an error of the disk, or the file's end. */
static int floats_read(FILE *file, float *ret, size_t count)
{
    errno = 0;
    if (count == 0 || fread(ret, sizeof(float), count, file) == count) {
        return 0;
    }
    return ferror(file) && errno ? -errno : -EBADMSG;
}

static int header_read(FILE *file, struct checkpoint *checkpoint, size_t steps_max,
                       struct header *ret)
{
    const struct header own = header_of(checkpoint);
    int r = floats_read(file, (float *)(void *)ret, sizeof(*ret) / sizeof(float));

    if (r < 0) {
        return r;
    }
    if (memcmp(ret->magic, own.magic, sizeof(own.magic)) != 0 || ret->updates > ret->steps ||
        (ret->residual != 0 && ret->residual != ret->elements)) {
        return -EBADMSG;
    }
    if (memcmp(ret->shape, own.shape, sizeof(own.shape)) != 0 || ret->elements != own.elements) {
        return -EINVAL;
    }
    return ret->steps > steps_max ? -ERANGE : 0;
}

static int body_read(FILE *file, struct checkpoint *checkpoint, struct header *header)
{
    uint64_t digest;
    int r = 0;

    if (header->residual && !checkpoint->residual) {
        checkpoint->residual = model_array_new(checkpoint->model);
        if (!checkpoint->residual) {
            return -ENOMEM;
        }
    }
    const struct sections sections = sections_of(checkpoint, header);
    for (int s = SECTION_HEADER + 1; s < SECTION_N && r == 0; s++) {
        r = floats_read(file, sections.values[s], sections.shapes[s].elements);
    }
    if (r < 0) {
        return r;
    }
    if (fread(&digest, sizeof(digest), 1, file) != 1 || fgetc(file) != EOF ||
        digest != digest_of(&sections)) {
        return -EBADMSG;
    }
    checkpoint->losses->count = header->steps;
    *checkpoint->samples = header->samples;
    checkpoint->optimizer->steps_done = (int64_t)header->updates;
    return 0;
}

int checkpoint_read(struct checkpoint *checkpoint, size_t steps_max, const char *path)
{
    struct header header;
    FILE *file = fopen(path, "rbe");
    int r;

    if (!file) {
        return -errno;
    }
    r = header_read(file, checkpoint, steps_max, &header);
    if (r == 0) {
        r = body_read(file, checkpoint, &header);
    }
    fclose(file);
    return r;
}
