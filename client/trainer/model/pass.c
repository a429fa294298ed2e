#include "client/trainer/model/pass.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "client/trainer/model/block.h"
#include "client/trainer/model/cross.h"
#include "client/trainer/model/embed.h"

static float *floats_new(int64_t count)
{
    size_t bytes = ((size_t)count * sizeof(float) + 63) / 64 * 64;

    /* aligned_alloc(0) may answer NULL; a rank without rows still has arrays. */
    return aligned_alloc(64, bytes ? bytes : 64);
}

static bool scratch_init(struct scratch *s, const struct model *model)
{
    int64_t width = model->shape.width;
    int64_t wide = 4 * width > model->outputs ? 4 * width : model->outputs;

    s->h = floats_new(ROWS_MAX * width);
    s->x = floats_new(ROWS_MAX * width);
    s->y = floats_new(ROWS_MAX * width);
    s->wide = floats_new(ROWS_MAX * wide);
    s->deep = floats_new(ROWS_MAX * 4 * width);
    s->mean = floats_new(ROWS_MAX);
    s->rstd = floats_new(ROWS_MAX);
    s->cosine = floats_new(model->head_dim);
    s->sine = floats_new(model->head_dim);
    return s->h && s->x && s->y && s->wide && s->deep && s->mean && s->rstd && s->cosine && s->sine;
}

static void scratch_deinit(struct scratch *s)
{
    free(s->h);
    free(s->x);
    free(s->y);
    free(s->wide);
    free(s->deep);
    free(s->mean);
    free(s->rstd);
    free(s->cosine);
    free(s->sine);
    *s = (struct scratch){0};
}

int pass_init(struct pass *pass, const struct model *model, uint32_t sequences,
              const struct grid *longest)
{
    struct seqsync_attention_shape shape = {
        .size = sizeof(shape),
        .heads = model->shape.heads,
        .heads_kv = model->shape.heads,
        .head_dim = model->head_dim,
    };
    int r;

    *pass = (struct pass){.model = model, .kernels = trainer_kernels_get()};
    pass->layers = calloc((size_t)model->shape.layers, sizeof(*pass->layers));
    if (!pass->layers || !scratch_init(&pass->scratch, model)) {
        r = -ENOMEM;
        goto error;
    }
    r = position_init(&pass->position, model, longest);
    if (r < 0) {
        goto error;
    }
    r = condition_init(&pass->condition, model, sequences);
    if (r < 0) {
        goto error;
    }
    r = seqsync_attention_new(&shape, &pass->attention);
    if (r < 0) {
        goto error;
    }
    r = pass_resize(pass, &(struct part){0});
    if (r < 0) {
        goto error;
    }
    return 0;

error:
    pass_deinit(pass);
    return r;
}

void pass_deinit(struct pass *pass)
{
    free(pass->memory);
    free(pass->layers);
    scratch_deinit(&pass->scratch);
    position_deinit(&pass->position);
    condition_deinit(&pass->condition);
    seqsync_attention_free(pass->attention);
    *pass = (struct pass){0};
}

/* Places for arrays in one piece of memory; without memory it only counts. */
struct places {
    float *memory;
    size_t end;
};

static float *place(struct places *places, int64_t count)
{
    float *at = places->memory ? places->memory + places->end : NULL;

    places->end += ((size_t)count + 15) / 16 * 16; /* 64 bytes */
    return at;
}

static void attended_place(struct attended *attended, struct places *places, int64_t rows,
                           const struct model_shape *shape)
{
    attended->q = place(places, rows * shape->width);
    attended->o = place(places, rows * shape->width);
    attended->lse = place(places, rows * shape->heads);
}

static void layer_place(struct pass *pass, struct places *places, int32_t index)
{
    const struct model_shape *shape = &pass->model->shape;
    struct layer_rows *layer = &pass->layers[index];
    const int64_t width = shape->width;
    const bool temporal = model_is_temporal(shape, index);
    const int64_t rows = temporal ? pass->place_rows : pass->rows;
    const int64_t cross = shape->context && !temporal ? rows : 0;

    layer->x_cross = place(places, cross * width);
    attended_place(&layer->cross, places, cross, shape);
    layer->x = place(places, rows * width);
    layer->qk = place(places, rows * 2 * width);
    attended_place(&layer->self, places, rows, shape);
    layer->k = place(places, temporal ? rows * width : 0);
    layer->v = place(places, temporal ? rows * width : 0);
    layer->y_attention = place(places, rows * width);
    layer->u = place(places, rows * 4 * width);
    layer->y_mlp = place(places, rows * width);
}

static void rows_place(struct pass *pass, struct places *places)
{
    const struct model_shape *shape = &pass->model->shape;
    const int64_t width = shape->width;
    const int64_t rows = pass->rows;
    const int64_t context = pass->context_rows;
    const int64_t most = rows > pass->place_rows ? rows : pass->place_rows;
    const int64_t keys = most > context ? most : context;

    pass->noised = place(places, shape->input == INPUT_PATCHES ? rows * PATCH_VALUES : 0);
    pass->bytes = (uint8_t *)place(places, shape->input == INPUT_BYTES ? rows / 4 + 1 : 0);
    pass->context_bytes = (uint8_t *)place(places, context / 4 + 1);
    pass->context = place(places, context * width);
    pass->d_context = place(places, context * width);
    pass->x_last = place(places, rows * width);
    pass->d_x = place(places, most * width);
    pass->d_o = place(places, most * width);
    pass->d_q = place(places, most * width);
    pass->d_k = place(places, keys * width);
    pass->d_v = place(places, keys * width);
    pass->delta = place(places, rows * shape->heads);
    for (int32_t l = 0; l < shape->layers; l++) {
        layer_place(pass, places, l);
    }
}

/* The packed texts of each step give a rank about as many rows: the memory is kept for the next. */
int pass_resize(struct pass *pass, const struct part *part)
{
    struct places places = {0};

    pass->rows = part->rows;
    pass->context_rows = part->context ? part->context->rows : 0;
    pass->place_rows = part->places ? part->places->rows : 0;
    rows_place(pass, &places);
    if (!pass->memory || places.end > pass->memory_floats) {
        free(pass->memory);
        pass->memory = floats_new((int64_t)places.end);
        pass->memory_floats = pass->memory ? places.end : 0;
        if (!pass->memory) {
            return -ENOMEM;
        }
    }
    places = (struct places){.memory = pass->memory};
    rows_place(pass, &places);
    return 0;
}

/* Whether @layer begins with cross-attention. */
static bool layer_has_context(const struct pass *pass, int32_t layer)
{
    return pass->model->shape.context && !model_is_temporal(&pass->model->shape, layer);
}

/* Where the input of @layer is written, or that of the head. */
static float *layer_in(struct pass *pass, int32_t layer)
{
    if (layer == pass->model->shape.layers) {
        return pass->x_last;
    }
    return layer_has_context(pass, layer) ? pass->layers[layer].x_cross : pass->layers[layer].x;
}

/* Whether rows change places between @layer and the next, or the head. */
static bool layer_is_switch(const struct pass *pass, int32_t layer)
{
    const struct model_shape *shape = &pass->model->shape;

    return model_is_temporal(shape, layer) != model_is_temporal(shape, layer + 1);
}

/* From rows as its neighbour has them to those of @layer. */
static int layer_switch(struct pass *pass, struct link *link, int32_t layer, const float *from,
                        float *to)
{
    const bool temporal = model_is_temporal(&pass->model->shape, layer);

    return (temporal ? link->calls->places_gather
                     : link->calls->places_scatter)(link, pass->model->shape.width, from, to);
}

static int layer_forward(struct pass *pass, const struct part *part, struct link *link,
                         int32_t layer)
{
    const bool is_switch = layer_is_switch(pass, layer);
    const struct part *rows = model_is_temporal(&pass->model->shape, layer) ? part->places : part;
    float *next = layer_in(pass, layer + 1);
    int r = layer_has_context(pass, layer) ? cross_forward(pass, part, link, layer) : 0;

    /* The gradient's memory is free now. */
    r = r < 0 ? r : block_forward(pass, rows, link, layer, is_switch ? pass->d_x : next);
    return r < 0 || !is_switch ? r : layer_switch(pass, link, layer + 1, pass->d_x, next);
}

int pass_forward(struct pass *pass, const struct part *part, struct link *link, const double *t)
{
    for (int32_t l = 0; l < pass->model->shape.layers; l++) {
        pass->layers[l].self.pairs_forward = 0;
        pass->layers[l].self.pairs_backward = -1;
    }
    condition_forward(&pass->condition, pass->model, t);
    embed_forward(pass, part, layer_in(pass, 0));
    for (int32_t l = 0; l < pass->model->shape.layers; l++) {
        int r = layer_forward(pass, part, link, l);

        if (r < 0) {
            return r;
        }
    }
    return 0;
}

int64_t pass_pairs(const struct pass *pass)
{
    const int64_t first = pass->layers[0].self.pairs_forward;

    for (int32_t l = 0; l < pass->model->shape.layers; l++) {
        const struct attended *layer = &pass->layers[l].self;

        if (model_is_temporal(&pass->model->shape, l)) {
            continue;
        }
        if (layer->pairs_forward != first) {
            return layer->pairs_forward;
        }
        if (layer->pairs_backward >= 0 && layer->pairs_backward != first) {
            return layer->pairs_backward;
        }
    }
    return first;
}

static void gradient_clear(struct pass *pass, struct link *link, uint32_t bucket)
{
    memset(link->gradients[bucket], 0, pass->model->elements[bucket] * sizeof(float));
}

void pass_backward_begin(struct pass *pass, struct link *link)
{
    gradient_clear(pass, link, BUCKET_HEAD(pass->model));
    memset(pass->d_x, 0, (size_t)(pass->rows * pass->model->shape.width) * sizeof(float));
    memset(pass->d_context, 0,
           (size_t)(pass->context_rows * pass->model->shape.width) * sizeof(float));
}

/* The layer's modulation comes last of its bucket; then the bucket goes out. */
static int layer_done(struct pass *pass, struct link *link, int32_t layer, int64_t count)
{
    uint32_t bucket = BUCKET_BLOCK(layer);

    condition_backward_layer(&pass->condition, pass->model, layer, link->gradients[bucket]);
    return link->calls->bucket_ready(link, bucket, count);
}

static int layer_backward(struct pass *pass, const struct part *part, struct link *link,
                          int32_t layer)
{
    const struct part *rows = model_is_temporal(&pass->model->shape, layer) ? part->places : part;
    int r = 0;

    if (layer_is_switch(pass, layer)) {
        float *d_x = pass->d_o;

        r = layer_switch(pass, link, layer, pass->d_x, d_x);
        pass->d_o = pass->d_x;
        pass->d_x = d_x;
    }
    r = r < 0 ? r : block_backward(pass, rows, link, layer);
    return r < 0 || !layer_has_context(pass, layer) ? r : cross_backward(pass, part, link, layer);
}

int pass_backward(struct pass *pass, const struct part *part, struct link *link, int64_t count)
{
    int32_t layers = pass->model->shape.layers;
    int r = layer_done(pass, link, layers, count);

    if (r < 0) {
        return r;
    }
    for (int32_t l = layers - 1; l >= 0; l--) {
        gradient_clear(pass, link, BUCKET_BLOCK(l));
        r = layer_backward(pass, part, link, l);
        if (r < 0) {
            return r;
        }
        r = layer_done(pass, link, l, count);
        if (r < 0) {
            return r;
        }
    }
    gradient_clear(pass, link, BUCKET_EMBED);
    embed_backward(pass, part, link->gradients[BUCKET_EMBED]);
    condition_backward(&pass->condition, pass->model, link->gradients[BUCKET_EMBED]);
    return link->calls->bucket_ready(link, BUCKET_EMBED, count);
}
