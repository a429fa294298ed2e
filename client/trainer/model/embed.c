#include "client/trainer/model/embed.h"

#include <string.h>

#include "client/trainer/kernels/linear.h"

static void patches_forward(struct pass *pass, const struct part *part, float *x)
{
    const struct model *model = pass->model;
    const float *values = model->values[BUCKET_EMBED];
    int64_t width = model->shape.width;

    for (struct rows rows = {0}; rows_next(part, &rows);) {
        linear_forward(rows.count, PATCH_VALUES, width, pass->noised + rows.row * PATCH_VALUES,
                       PATCH_VALUES, values + model->embed[EMBED_PATCH_W].offset,
                       values + model->embed[EMBED_PATCH_B].offset, x + rows.row * width, width);
        for (int64_t i = 0; i < rows.count; i++) {
            position_add(&pass->position, &pass->grids[rows.sequence], rows.position + i,
                         x + (rows.row + i) * width);
        }
    }
}

static void patches_backward(struct pass *pass, const struct part *part, float *gradient)
{
    const struct tensor *embed = pass->model->embed;
    int64_t width = pass->model->shape.width;

    for (struct rows rows = {0}; rows_next(part, &rows);) {
        const float *d = pass->d_x + rows.row * width;

        linear_backward_weight(rows.count, PATCH_VALUES, width, d, width,
                               pass->noised + rows.row * PATCH_VALUES, PATCH_VALUES,
                               gradient + embed[EMBED_PATCH_W].offset);
        pass->kernels->add_columns(d, rows.count, width, gradient + embed[EMBED_PATCH_B].offset);
    }
}

static void bytes_forward(struct pass *pass, const struct part *part, const uint8_t *bytes,
                          float *x)
{
    static const struct grid line = {1, 1, 1};
    const struct model *model = pass->model;
    const float *vectors = model->values[BUCKET_EMBED] + model->embed[EMBED_BYTES].offset;
    int64_t width = model->shape.width;

    for (struct rows rows = {0}; rows_next(part, &rows);) {
        for (int64_t i = 0; i < rows.count; i++) {
            float *out = x + (rows.row + i) * width;

            memcpy(out, vectors + bytes[rows.row + i] * width, (size_t)width * sizeof(*out));
            position_add(&pass->position, &line, rows.position + i, out);
        }
    }
}

static void bytes_backward(struct pass *pass, int64_t rows, const uint8_t *bytes, const float *d,
                           float *gradient)
{
    float *d_vectors = gradient + pass->model->embed[EMBED_BYTES].offset;
    int64_t width = pass->model->shape.width;

    for (int64_t i = 0; i < rows; i++) {
        pass->kernels->add(d + i * width, width, d_vectors + bytes[i] * width);
    }
}

void embed_forward(struct pass *pass, const struct part *part, float *x)
{
    if (pass->model->shape.input == INPUT_BYTES) {
        bytes_forward(pass, part, pass->bytes, x);
    } else {
        patches_forward(pass, part, x);
    }
    if (part->context) {
        bytes_forward(pass, part->context, pass->context_bytes, pass->context);
    }
}

void embed_backward(struct pass *pass, const struct part *part, float *gradient)
{
    if (pass->model->shape.input == INPUT_BYTES) {
        bytes_backward(pass, pass->rows, pass->bytes, pass->d_x, gradient);
    } else {
        patches_backward(pass, part, gradient);
    }
    if (part->context) {
        bytes_backward(pass, pass->context_rows, pass->context_bytes, pass->d_context, gradient);
    }
}
