/*
 * Forward over one tile, for each head and group of queries: a softmax kept unnormalised over all
 * the tile's blocks of keys (FlashAttention-2, section 3.1.1), then one merge of the finished tile
 * into o and lse. A group is several blocks of queries, over which the copying of a block of keys
 * and values into scratch is spread.
 */
#include "client/attention/tile.h"

#include <math.h>
#include <string.h>

#include "client/attention/block.h"

struct forward {
    struct seqsync_attention *attention;
    const struct seqsync_tile *tile;
    struct band band;
    int64_t size_q; /* queries and keys of a block */
    int64_t size_k;
    float *o;
    int64_t o_stride;
    float *lse;
    int32_t head; /* being worked on, and its rows */
    struct head_rows q;
    struct head_rows k;
    struct head_rows v;
    int64_t begin; /* the group's queries */
    int64_t end;
};

static int64_t min_i64(int64_t a, int64_t b)
{
    return a < b ? a : b;
}

/*
 * The weights of the two sides are exp(a - lse) and exp(b - lse) with lse = max + log1p(exp(min -
 * max)), written so that they add up to 1 and no exponent is positive.
 */
void forward_merge(const struct seqsync_attention *attention, float *o, float *lse,
                   const float *other, double other_lse, double other_sum)
{
    const double before = (double)*lse;
    double greater;
    double share;
    double other_weight;

    if (before > other_lse) {
        share = exp(other_lse - before);
        greater = before;
        other_weight = share / (1 + share);
    } else {
        share = exp(before - other_lse);
        greater = other_lse;
        other_weight = 1 / (1 + share);
    }
    *lse = (float)(greater + log1p(share));
    attention->kernels->blend(o, (float)(1 - other_weight), other,
                              (float)(other_weight / other_sum), attention->head_dim);
}

/* Merges row r of the group into the state of row @row of the shard. */
static void merge_row(const struct forward *forward, int64_t row, int64_t r)
{
    const struct seqsync_attention *attention = forward->attention;
    const double sum = (double)attention->row_sum[r];

    if (sum == 0) {
        return; /* saw no key in this tile */
    }
    forward_merge(attention,
                  forward->o + row * forward->o_stride +
                      (int64_t)forward->head * attention->head_dim,
                  forward->lse + row * attention->heads + forward->head,
                  attention->out + r * attention->head_dim,
                  (double)attention->row_max[r] * M_LN2 + log(sum), sum);
}

/* One block, whose keys and values lie in the scratch from key @k_begin on. */
static void forward_block(const struct forward *forward, const struct block *block, int64_t k_begin)
{
    struct seqsync_attention *attention = forward->attention;
    int64_t row = block->rect.q_begin - forward->begin;
    int64_t at_q = row * attention->head_dim;
    int64_t column = block->rect.k_begin - k_begin;
    int64_t at_k = column * attention->head_dim;
    struct score_block scores = block_view(attention, block);

    block_scores(attention, block, attention->scale_log2, attention->q + at_q,
                 attention->k_t + column, attention->scores);
    attention->kernels->softmax(&scores, attention->row_max + row, attention->row_sum + row,
                                attention->out + at_q, attention->head_dim);
    block_add(attention, block, 1.0f, attention->scores, attention->v + at_k, attention->out + at_q,
              attention->head_dim);
}

/* The group's queries against keys begin .. end. */
static void forward_keys(const struct forward *forward, int64_t begin, int64_t end)
{
    struct seqsync_attention *attention = forward->attention;
    struct band_rect seen = {forward->begin, forward->end, begin, end};

    if (!band_trim(&forward->band, &seen)) {
        return;
    }
    block_pack_transposed(attention, attention->k_t, &forward->k, seen.k_begin, seen.k_end);
    block_pack(attention->v, &forward->v, seen.k_begin, seen.k_end, attention->head_dim);
    for (int64_t at = forward->begin; at < forward->end; at += forward->size_q) {
        struct band_rect rect = {at, min_i64(at + forward->size_q, forward->end), seen.k_begin,
                                 seen.k_end};
        struct block block;

        if (block_init(&block, attention, &forward->band, &rect)) {
            forward_block(forward, &block, seen.k_begin);
        }
    }
}

static void forward_group(const struct forward *forward)
{
    struct seqsync_attention *attention = forward->attention;
    int64_t rows = forward->end - forward->begin;
    int64_t keys = forward->tile->k_count;

    block_pack(attention->q, &forward->q, forward->begin, forward->end, attention->head_dim);
    memset(attention->out, 0, (size_t)(rows * attention->head_dim) * sizeof(float));
    for (int64_t r = 0; r < rows; r++) {
        attention->row_max[r] = -INFINITY;
        attention->row_sum[r] = 0;
    }
    for (int64_t at = 0; at < keys; at += forward->size_k) {
        forward_keys(forward, at, min_i64(at + forward->size_k, keys));
    }
    for (int64_t r = 0; r < rows; r++) {
        merge_row(forward, forward->tile->q_row + forward->begin + r, r);
    }
}

int seqsync_attention_forward_tile(struct seqsync_attention *attention,
                                   const struct seqsync_tile *tile, const float *q,
                                   int64_t q_stride, const float *k, const float *v,
                                   int64_t kv_stride, float *o, float *lse)
{
    struct forward forward = {
        .attention = attention, .tile = tile, .o = o, .o_stride = q_stride, .lse = lse};

    int r = tile_check(attention, tile, q_stride, kv_stride);
    if (r < 0) {
        return r;
    }
    if (!q || !k || !v || !o || !lse) {
        return SEQSYNC_ERR_INVALID;
    }
    forward.band = band_of_tile(tile);
    forward.size_q = block_size(tile->q_count, attention->block_q);
    forward.size_k = block_size(tile->k_count, attention->block_k);
    for (int32_t head = 0; head < attention->heads; head++) {
        int64_t q_offset = tile->q_row * q_stride + (int64_t)head * attention->head_dim;
        int64_t kv_column = tile_head_kv(attention, head) * (int64_t)attention->head_dim;

        forward.head = head;
        forward.q = (struct head_rows){q + q_offset, q_stride};
        forward.k = (struct head_rows){k + kv_column, kv_stride};
        forward.v = (struct head_rows){v + kv_column, kv_stride};
        for (int64_t at = 0; at < tile->q_count; at = forward.end) {
            forward.begin = at;
            forward.end = min_i64(at + attention->group * forward.size_q, tile->q_count);
            forward_group(&forward);
        }
    }
    return SEQSYNC_OK;
}
