/*
 * Attention from frame to frame: each place is a tile of its own, whose rows lie as far apart as a
 * frame has own places.
 */
#include <stdlib.h>

#include "client/attention/tile.h"

/* One place after the other. Begin with the first two. */
struct place {
    const struct seqsync_chunk *chunks;
    uint32_t chunk_count;
    uint32_t first; /* chunks of the place's sequence, one a frame */
    uint32_t end;
    int64_t index; /* among the first frame's */
    int64_t row;
    int64_t apart;  /* rows from frame to frame */
    int64_t before; /* rows of the places before */
    struct seqsync_tile tile;
};

static bool place_next(struct place *place)
{
    place->before += place->tile.q_count;
    if (place->end == 0 || ++place->index == place->apart) {
        if (place->end == place->chunk_count) {
            return false;
        }
        place->first = place->end;
        place->index = 0;
        place->apart = place->chunks[place->first].count;
        while (place->end < place->chunk_count &&
               place->chunks[place->end].sequence == place->chunks[place->first].sequence) {
            place->end++;
        }
    }
    /* The last frame may be shorter. */
    const int64_t frames =
        place->end - place->first - (place->index >= place->chunks[place->end - 1].count);
    place->row = place->chunks[place->first].row + place->index;
    place->tile = (struct seqsync_tile){.q_count = frames,
                                        .k_count = frames,
                                        .return_row = -1,
                                        .band_low = SEQSYNC_BAND_NONE_LOW,
                                        .band_high = SEQSYNC_BAND_NONE_HIGH};
    return true;
}

static int places_check(const char *function, const struct seqsync_attention *attention,
                        int64_t q_stride, int64_t kv_stride)
{
    const int r = f32_check(function, attention, q_stride, kv_stride);

    if (r == 0 && attention->alibi_slopes) {
        return attention_fail(
            SEQSYNC_ERR_INVALID,
            "%s: shape.alibi_slopes must be NULL; temporal attention has no ALiBi", function);
    }
    return r;
}

int seqsync_attention_forward_places(struct seqsync_attention *attention,
                                     const struct seqsync_chunk *chunks, uint32_t chunk_count,
                                     const float *q, int64_t q_stride, const float *k,
                                     const float *v, int64_t kv_stride, float *o, float *lse)
{
    struct place place = {.chunks = chunks, .chunk_count = chunk_count};

    int r = places_check(__func__, attention, q_stride, kv_stride);
    if (r == 0 && chunk_count > 0) {
        r = POINTERS_CHECK(__func__, "chunks q k v o lse", chunks, q, k, v, o, lse);
    }
    while (r == 0 && place_next(&place)) {
        const int64_t at = place.row * q_stride, at_kv = place.row * kv_stride;
        const int64_t apart = place.apart * q_stride;
        float *const lse_of = lse + place.before * attention->heads;
        seqsync_attention_forward_begin(attention, place.tile.q_count, o + at, apart, lse_of);
        r = seqsync_attention_forward_tile(attention, &place.tile, q + at, apart, k + at_kv,
                                           v + at_kv, place.apart * kv_stride, o + at, lse_of);
    }
    return r;
}

int seqsync_attention_backward_places(struct seqsync_attention *attention,
                                      const struct seqsync_chunk *chunks, uint32_t chunk_count,
                                      const float *q, const float *o, const float *d_o,
                                      int64_t q_stride, const float *k, const float *v,
                                      int64_t kv_stride, const float *lse, float *dq, float *dk,
                                      float *dv)
{
    struct place place = {.chunks = chunks, .chunk_count = chunk_count};

    int r = places_check(__func__, attention, q_stride, kv_stride);
    if (r == 0 && chunk_count > 0) {
        r = POINTERS_CHECK(__func__, "chunks q o d_o k v lse dq dk dv", chunks, q, o, d_o, k, v,
                           lse, dq, dk, dv);
    }
    if (r < 0) {
        return r;
    }
    /* No place has more rows than there are chunks. */
    float *delta = malloc(((size_t)chunk_count * (size_t)attention->heads + 1) * sizeof(*delta));
    if (!delta) {
        return attention_fail(SEQSYNC_ERR_NO_MEMORY, "%s: out of memory", __func__);
    }
    while (r == 0 && place_next(&place)) {
        const int64_t at = place.row * q_stride, at_kv = place.row * kv_stride;
        const int64_t apart = place.apart * q_stride, apart_kv = place.apart * kv_stride;
        seqsync_attention_backward_begin(attention, place.tile.q_count, o + at, d_o + at, apart,
                                         delta);
        r = seqsync_attention_backward_tile(attention, &place.tile, q + at, apart, k + at_kv,
                                            v + at_kv, apart_kv, d_o + at,
                                            lse + place.before * attention->heads, delta, dq + at,
                                            dk + at_kv, dv + at_kv, apart_kv);
    }
    free(delta);
    return r;
}
