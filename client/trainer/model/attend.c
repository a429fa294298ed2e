#include "client/trainer/model/attend.h"

#include <string.h>

/* K and V of the last source that was waited for: tiles of one source often follow each other. */
struct keys {
    uint32_t source;
    const float *k;
    const float *v;
};
#define KEYS_NULL                                                                                  \
    {                                                                                              \
        .source = UINT32_MAX                                                                       \
    }

static int keys_wait(struct keys *keys, struct link *link, uint32_t exchange, uint32_t source)
{
    int r;

    if (keys->source == source) {
        return 0;
    }
    r = link->calls->kv_wait(link, exchange, source, &keys->k, &keys->v);
    if (r < 0) {
        return r;
    }
    keys->source = source;
    return 0;
}

static int forward_tiles(struct pass *pass, struct link *link, const struct attend *attend,
                         bool own)
{
    const struct part *part = attend->keys;
    struct attended *l = attend->layer;
    int64_t width = pass->model->shape.width;
    struct keys keys = KEYS_NULL;

    for (uint32_t i = 0; i < part->tile_count; i++) {
        const struct seqsync_tile *tile = &part->tiles[i];
        int r;

        if ((tile->source == part->own_source) != own) {
            continue;
        }
        r = keys_wait(&keys, link, attend->exchange, tile->source);
        if (r < 0) {
            return r;
        }
        r = seqsync_attention_forward_tile(pass->attention, tile, l->q, width,
                                           keys.k + tile->k_row * width,
                                           keys.v + tile->k_row * width, width, l->o, l->lse);
        if (r < 0) {
            return r;
        }
        l->pairs_forward += tile_pairs(tile);
    }
    return 0;
}

static int attend_tiles(struct pass *pass, struct link *link, const struct attend *attend)
{
    const struct attended *l = attend->layer;
    int r;

    seqsync_attention_forward_begin(pass->attention, pass->rows, l->o, pass->model->shape.width,
                                    l->lse);
    r = forward_tiles(pass, link, attend, /* own= */ true);
    if (r < 0) {
        return r;
    }
    return forward_tiles(pass, link, attend, /* own= */ false);
}

int attend_forward(struct pass *pass, const struct part *part, struct link *link,
                   const struct attend *attend, int32_t layer, attend_project *project)
{
    struct attended *l = attend->layer;
    float *k;
    float *v;
    int r = link->calls->kv_rows(link, attend->exchange, &k, &v);

    if (r < 0) {
        return r;
    }
    project(pass, part, layer, k, v);
    r = link->calls->kv_publish(link, attend->exchange);
    if (r < 0) {
        return r;
    }
    if (!link->calls->is_left(link, attend->exchange)) {
        return attend_tiles(pass, link, attend);
    }
    l->pairs_forward = -1;
    return link->calls->layer_forward(link, attend->exchange, pass->attention, l->q,
                                      pass->model->shape.width, l->o, l->lse);
}

/* Own tiles add to @dk and @dv at the key's row, tiles of others at the tile's return row. */
static int backward_tiles(struct pass *pass, struct link *link, const struct attend *attend,
                          bool own, float *dk, float *dv)
{
    const struct part *part = attend->keys;
    struct attended *l = attend->layer;
    int64_t width = pass->model->shape.width;
    struct keys keys = KEYS_NULL;

    for (uint32_t i = 0; i < part->tile_count; i++) {
        const struct seqsync_tile *tile = &part->tiles[i];
        int64_t at = (own ? tile->k_row : tile->return_row) * width;
        int r;

        if ((tile->source == part->own_source) != own) {
            continue;
        }
        r = keys_wait(&keys, link, attend->exchange, tile->source);
        if (r < 0) {
            return r;
        }
        r = seqsync_attention_backward_tile(pass->attention, tile, l->q, width,
                                            keys.k + tile->k_row * width,
                                            keys.v + tile->k_row * width, width, pass->d_o, l->lse,
                                            pass->delta, pass->d_q, dk + at, dv + at, width);
        if (r < 0) {
            return r;
        }
        l->pairs_backward += tile_pairs(tile);
    }
    return 0;
}

int attend_backward(struct pass *pass, struct link *link, const struct attend *attend)
{
    const struct attended *l = attend->layer;
    int64_t width = pass->model->shape.width;
    size_t query_bytes = (size_t)(pass->rows * width) * sizeof(float);
    size_t key_bytes = (size_t)(attend->keys->rows * width) * sizeof(float);
    float *return_dk;
    float *return_dv;
    int r;

    if (link->calls->is_left(link, attend->exchange)) {
        return link->calls->layer_backward(link, attend->exchange, pass->attention, l->q, l->o,
                                           pass->d_o, width, l->lse, pass->d_q, pass->d_k,
                                           pass->d_v);
    }
    seqsync_attention_backward_begin(pass->attention, pass->rows, l->o, pass->d_o, width,
                                     pass->delta);
    attend->layer->pairs_backward = 0;
    memset(pass->d_q, 0, query_bytes);
    memset(pass->d_k, 0, key_bytes);
    memset(pass->d_v, 0, key_bytes);
    r = link->calls->return_rows(link, attend->exchange, &return_dk, &return_dv);
    if (r < 0) {
        return r;
    }
    r = backward_tiles(pass, link, attend, /* own= */ false, return_dk, return_dv);
    if (r < 0) {
        return r;
    }
    r = link->calls->return_publish(link, attend->exchange);
    if (r < 0) {
        return r;
    }
    return backward_tiles(pass, link, attend, /* own= */ true, pass->d_k, pass->d_v);
}

int attend_collect(struct pass *pass, struct link *link, const struct attend *attend)
{
    int64_t count = attend->keys->rows * pass->model->shape.width;
    const float *dk;
    const float *dv;
    int r;

    if (link->calls->is_left(link, attend->exchange)) {
        return 0;
    }
    r = link->calls->return_wait(link, attend->exchange, &dk, &dv);
    if (r < 0) {
        return r;
    }
    pass->kernels->add(dk, count, pass->d_k);
    pass->kernels->add(dv, count, pass->d_v);
    return 0;
}
