#include "client/trainer/model/cross.h"

#include <string.h>

#include "client/trainer/kernels/linear.h"
#include "client/trainer/model/attend.h"

static struct attend attend_of(struct pass *pass, const struct part *part, int32_t layer)
{
    return (struct attend){
        .keys = part->context,
        .exchange = model_exchange(&pass->model->shape, layer, SEQSYNC_SPACE_CONTEXT),
        .layer = &pass->layers[layer].cross,
    };
}

/* Where the weights of the values begin within those of keys and values. */
static size_t v_w_offset(const struct tensor *block)
{
    return block[BLOCK_CROSS_KV_W].offset +
           (size_t)(block[BLOCK_CROSS_KV_W].rows / 2 * block[BLOCK_CROSS_KV_W].columns);
}

/* The norm before the queries, into scratch h. */
static void first_norm(struct pass *pass, const struct rows *rows, int32_t layer)
{
    const struct tensor *block = pass->model->block;
    const float *values = pass->model->values[BUCKET_BLOCK(layer)];
    struct scratch *s = &pass->scratch;
    int64_t width = pass->model->shape.width;

    pass->kernels->normalize(pass->layers[layer].x_cross + rows->row * width, rows->count, width,
                             values + block[BLOCK_CROSS_SCALE].offset,
                             values + block[BLOCK_CROSS_SHIFT].offset, s->h, s->mean, s->rstd);
}

static void project(struct pass *pass, const struct part *part, int32_t layer, float *k, float *v)
{
    const struct tensor *block = pass->model->block;
    const float *values = pass->model->values[BUCKET_BLOCK(layer)];
    int64_t width = pass->model->shape.width;

    linear_forward(pass->context_rows, width, width, pass->context, width,
                   values + block[BLOCK_CROSS_KV_W].offset, NULL, k, width);
    linear_forward(pass->context_rows, width, width, pass->context, width,
                   values + v_w_offset(block), NULL, v, width);
    for (struct rows rows = {0}; rows_next(part, &rows);) {
        first_norm(pass, &rows, layer);
        linear_forward(rows.count, width, width, pass->scratch.h, width,
                       values + block[BLOCK_CROSS_Q_W].offset, NULL,
                       pass->layers[layer].cross.q + rows.row * width, width);
    }
}

int cross_forward(struct pass *pass, const struct part *part, struct link *link, int32_t layer)
{
    const struct attend attend = attend_of(pass, part, layer);
    const struct tensor *block = pass->model->block;
    const float *values = pass->model->values[BUCKET_BLOCK(layer)];
    struct layer_rows *l = &pass->layers[layer];
    int64_t width = pass->model->shape.width;
    const int r = attend_forward(pass, part, link, &attend, layer, project);

    if (r < 0) {
        return r;
    }
    linear_forward(pass->rows, width, width, l->cross.o, width,
                   values + block[BLOCK_CROSS_OUT_W].offset,
                   values + block[BLOCK_CROSS_OUT_B].offset, l->x, width);
    pass->kernels->add(l->x_cross, pass->rows * width, l->x);
    return 0;
}

static void output_backward(struct pass *pass, int32_t layer, float *gradient)
{
    const struct tensor *block = pass->model->block;
    const float *values = pass->model->values[BUCKET_BLOCK(layer)];
    int64_t width = pass->model->shape.width;

    linear_backward_weight(pass->rows, width, width, pass->d_x, width, pass->layers[layer].cross.o,
                           width, gradient + block[BLOCK_CROSS_OUT_W].offset);
    pass->kernels->add_columns(pass->d_x, pass->rows, width,
                               gradient + block[BLOCK_CROSS_OUT_B].offset);
    memset(pass->d_o, 0, (size_t)(pass->rows * width) * sizeof(float));
    linear_backward_input(pass->rows, width, width, pass->d_x, width,
                          values + block[BLOCK_CROSS_OUT_W].offset, pass->d_o, width);
}

static void queries_backward(struct pass *pass, const struct part *part, int32_t layer,
                             float *gradient)
{
    const struct tensor *block = pass->model->block;
    const float *values = pass->model->values[BUCKET_BLOCK(layer)];
    struct scratch *s = &pass->scratch;
    int64_t width = pass->model->shape.width;

    for (struct rows rows = {0}; rows_next(part, &rows);) {
        int64_t at = rows.row * width;

        first_norm(pass, &rows, layer);
        linear_backward_weight(rows.count, width, width, pass->d_q + at, width, s->h, width,
                               gradient + block[BLOCK_CROSS_Q_W].offset);
        memset(s->y, 0, (size_t)(rows.count * width) * sizeof(float));
        linear_backward_input(rows.count, width, width, pass->d_q + at, width,
                              values + block[BLOCK_CROSS_Q_W].offset, s->y, width);
        pass->kernels->normalize_backward(
            pass->layers[layer].x_cross + at, s->mean, s->rstd, rows.count, width,
            values + block[BLOCK_CROSS_SCALE].offset, s->y, pass->d_x + at,
            gradient + block[BLOCK_CROSS_SCALE].offset, gradient + block[BLOCK_CROSS_SHIFT].offset);
    }
}

static void keys_backward(struct pass *pass, int32_t layer, float *gradient)
{
    const struct tensor *block = pass->model->block;
    const float *values = pass->model->values[BUCKET_BLOCK(layer)];
    const size_t offsets[2] = {block[BLOCK_CROSS_KV_W].offset, v_w_offset(block)};
    const float *const d[2] = {pass->d_k, pass->d_v};
    int64_t width = pass->model->shape.width;

    for (int i = 0; i < 2; i++) {
        linear_backward_weight(pass->context_rows, width, width, d[i], width, pass->context, width,
                               gradient + offsets[i]);
        linear_backward_input(pass->context_rows, width, width, d[i], width, values + offsets[i],
                              pass->d_context, width);
    }
}

int cross_backward(struct pass *pass, const struct part *part, struct link *link, int32_t layer)
{
    const struct attend attend = attend_of(pass, part, layer);
    float *gradient = link->gradients[BUCKET_BLOCK(layer)];
    int r;

    output_backward(pass, layer, gradient);
    r = attend_backward(pass, link, &attend);
    if (r < 0) {
        return r;
    }
    queries_backward(pass, part, layer, gradient);
    r = attend_collect(pass, link, &attend);
    if (r < 0) {
        return r;
    }
    keys_backward(pass, layer, gradient);
    return 0;
}
