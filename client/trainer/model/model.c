#include "client/trainer/model/model.h"

#include <stdlib.h>

const char *model_shape_fault(const struct model_shape *shape)
{
    if (shape->width < 1 || shape->width > MODEL_WIDTH_MAX) {
        return "the width must be 1 to 8192";
    }
    if (shape->layers < 1 || shape->layers > MODEL_LAYERS_MAX) {
        return "the number of layers must be 1 to 128";
    }
    if (shape->heads < 1 || shape->width % shape->heads != 0) {
        return "the width must be a multiple of the number of heads";
    }
    if (shape->width / shape->heads > 1024) {
        return "a head may have at most 1024 elements: use more heads";
    }
    if (shape->context && shape->input != INPUT_PATCHES) {
        return "a text has no context";
    }
    if (shape->spatial_temporal && (shape->input != INPUT_PATCHES || shape->layers < 2)) {
        return "spatial-temporal attention needs a video, and at least 2 layers";
    }
    return NULL;
}

const char *grid_fault(const struct grid *grid)
{
    if (grid->t < 1 || grid->h < 1 || grid->w < 1 || grid->t > 65536 || grid->h > 4096 ||
        grid->w > 4096) {
        return "the clip must have 1 to 65536 x 4096 x 4096 patches";
    }
    return NULL;
}

int64_t grid_tokens(const struct grid *grid)
{
    return (int64_t)grid->t * grid->h * grid->w;
}

bool model_is_temporal(const struct model_shape *shape, int32_t layer)
{
    return shape->spatial_temporal && layer % 2 == 1 && layer < shape->layers;
}

uint32_t model_exchanges(const struct model_shape *shape)
{
    const int32_t layers = shape->spatial_temporal ? (shape->layers + 1) / 2 : shape->layers;

    return (uint32_t)layers * (shape->context ? 2 : 1);
}

/* Neighbours of the backward pass are even and odd: an exchange of each kind has a return buffer.
 */
uint32_t model_exchange(const struct model_shape *shape, int32_t layer, enum seqsync_space space)
{
    const uint32_t index = (uint32_t)layer / (shape->spatial_temporal ? 2 : 1);

    return shape->context ? 2 * index + (space == SEQSYNC_SPACE_TOKENS ? 1 : 0) : index;
}

static void tensor_lay(struct tensor *tensor, const char *name, int64_t rows, int64_t columns,
                       enum tensor_start start, size_t *end)
{
    *tensor = (struct tensor){
        .name = name, .rows = rows, .columns = columns, .offset = *end, .start = start};
    *end += (size_t)(rows * columns);
}

/* What only one of the tasks needs has 0 columns in the other. */
static size_t embed_lay(struct tensor *t, const struct model_shape *shape)
{
    const int64_t width = shape->width;
    const bool patches = shape->input == INPUT_PATCHES;
    const int64_t patch = patches ? PATCH_VALUES : 0;
    const int64_t video = patches ? width : 0;
    const int64_t bytes = !patches || shape->context ? width : 0;
    size_t end = 0;

    tensor_lay(&t[EMBED_PATCH_W], "patch_w", width, patch, START_COSINE, &end);
    tensor_lay(&t[EMBED_PATCH_B], "patch_b", 1, video, START_ZERO, &end);
    tensor_lay(&t[EMBED_TIME1_W], "time1_w", width, video, START_LINEAR, &end);
    tensor_lay(&t[EMBED_TIME1_B], "time1_b", 1, video, START_ZERO, &end);
    tensor_lay(&t[EMBED_TIME2_W], "time2_w", width, video, START_LINEAR, &end);
    tensor_lay(&t[EMBED_TIME2_B], "time2_b", 1, video, START_ZERO, &end);
    tensor_lay(&t[EMBED_BYTES], "bytes", BYTE_VALUES, bytes, START_NORMAL, &end);
    return end;
}

static size_t block_lay(struct tensor *t, const struct model_shape *shape)
{
    const int64_t width = shape->width;
    const int64_t head_dim = width / shape->heads;
    const bool patches = shape->input == INPUT_PATCHES;
    const int64_t video = patches ? width : 0;
    const int64_t cross = shape->context ? width : 0;
    size_t end = 0;

    tensor_lay(&t[BLOCK_MODULATION_W], "modulation_w", 6 * width, video, START_ZERO, &end);
    tensor_lay(&t[BLOCK_MODULATION_B], "modulation_b", 1, 6 * width,
               patches ? START_ZERO : START_GATES, &end);
    tensor_lay(&t[BLOCK_QKV_W], "qkv_w", 3 * width, width, START_LINEAR, &end);
    tensor_lay(&t[BLOCK_Q_SCALE], "q_scale", 1, head_dim, START_ONE, &end);
    tensor_lay(&t[BLOCK_K_SCALE], "k_scale", 1, head_dim, START_ONE, &end);
    tensor_lay(&t[BLOCK_OUT_W], "out_w", width, width, START_LINEAR, &end);
    tensor_lay(&t[BLOCK_OUT_B], "out_b", 1, width, START_ZERO, &end);
    tensor_lay(&t[BLOCK_MLP1_W], "mlp1_w", 4 * width, width, START_LINEAR, &end);
    tensor_lay(&t[BLOCK_MLP1_B], "mlp1_b", 1, 4 * width, START_ZERO, &end);
    tensor_lay(&t[BLOCK_MLP2_W], "mlp2_w", width, 4 * width, START_LINEAR, &end);
    tensor_lay(&t[BLOCK_MLP2_B], "mlp2_b", 1, width, START_ZERO, &end);
    tensor_lay(&t[BLOCK_CROSS_SCALE], "cross_scale", 1, cross, START_ZERO, &end);
    tensor_lay(&t[BLOCK_CROSS_SHIFT], "cross_shift", 1, cross, START_ZERO, &end);
    tensor_lay(&t[BLOCK_CROSS_Q_W], "cross_q_w", width, cross, START_LINEAR, &end);
    tensor_lay(&t[BLOCK_CROSS_KV_W], "cross_kv_w", 2 * width, cross, START_LINEAR, &end);
    tensor_lay(&t[BLOCK_CROSS_OUT_W], "cross_out_w", width, cross, START_ZERO, &end);
    tensor_lay(&t[BLOCK_CROSS_OUT_B], "cross_out_b", 1, cross, START_ZERO, &end);
    return end;
}

static size_t head_lay(struct tensor *t, const struct model_shape *shape, int64_t outputs)
{
    const int64_t width = shape->width;
    const int64_t video = shape->input == INPUT_PATCHES ? width : 0;
    size_t end = 0;

    tensor_lay(&t[HEAD_MODULATION_W], "modulation_w", 2 * width, video, START_ZERO, &end);
    tensor_lay(&t[HEAD_MODULATION_B], "modulation_b", 1, 2 * width, START_ZERO, &end);
    tensor_lay(&t[HEAD_OUT_W], "out_w", outputs, width, START_ZERO, &end);
    tensor_lay(&t[HEAD_OUT_B], "out_b", 1, outputs, START_ZERO, &end);
    return end;
}

float **model_array_new(const struct model *model)
{
    float **array = calloc(model->bucket_count, sizeof(*array));

    if (!array) {
        return NULL;
    }
    array[0] = calloc(model->elements_total, sizeof(**array));
    if (!array[0]) {
        return model_array_free(array);
    }
    for (uint32_t b = 1; b < model->bucket_count; b++) {
        array[b] = array[b - 1] + model->elements[b - 1];
    }
    return array;
}

float **model_array_free(float **array)
{
    if (array) {
        free(array[0]);
    }
    free(array);
    return NULL;
}

struct model *model_new(const struct model_shape *shape)
{
    struct model *model = calloc(1, sizeof(*model));
    size_t block_elements;

    if (!model) {
        return NULL;
    }
    model->shape = *shape;
    model->head_dim = shape->width / shape->heads;
    model->outputs = shape->input == INPUT_BYTES ? BYTE_VALUES : PATCH_VALUES;
    model->bucket_count = (uint32_t)shape->layers + 2;
    model->elements = calloc(model->bucket_count, sizeof(*model->elements));
    if (!model->elements) {
        return model_free(model);
    }

    model->elements[BUCKET_EMBED] = embed_lay(model->embed, shape);
    block_elements = block_lay(model->block, shape);
    for (int32_t l = 0; l < shape->layers; l++) {
        model->elements[BUCKET_BLOCK(l)] =
            model_is_temporal(shape, l) ? model->block[BLOCK_CROSS_SCALE].offset : block_elements;
    }
    model->elements[BUCKET_HEAD(model)] = head_lay(model->head, shape, model->outputs);
    for (uint32_t b = 0; b < model->bucket_count; b++) {
        model->elements_total += model->elements[b];
    }

    model->values = model_array_new(model);
    return model->values ? model : model_free(model);
}

struct model *model_free(struct model *model)
{
    if (model) {
        model_array_free(model->values);
        free(model->elements);
        free(model);
    }
    return NULL;
}

const struct tensor *model_tensors(const struct model *model, uint32_t bucket, size_t *ret_count)
{
    if (bucket == BUCKET_EMBED) {
        *ret_count = EMBED_N;
        return model->embed;
    }
    if (bucket == BUCKET_HEAD(model)) {
        *ret_count = HEAD_N;
        return model->head;
    }
    *ret_count = model_is_temporal(&model->shape, (int32_t)(bucket - BUCKET_BLOCK(0)))
                     ? BLOCK_CROSS_SCALE
                     : BLOCK_N;
    return model->block;
}
