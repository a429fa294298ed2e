/*
 * Forward over one tile, for each head and group of queries: a softmax kept unnormalised over all
 * the tile's blocks of keys (FlashAttention-2, section 3.1.1), then one merge of the finished tile
 * into o and lse. A group is several blocks of queries, over which the copying of a block of keys
 * and values into scratch is spread.
 *
 * Threads take groups. A row is computed by one thread, and its result depends on the blocks but
 * not on how they are grouped.
 */
#include "client/attention/tile.h"

#include <math.h>
#include <stdatomic.h>
#include <string.h>

#include "client/attention/pool.h"

struct forward {
    struct tile_pass pass;
    int32_t threads;
    _Atomic int64_t left; /* blocks of queries, of all heads, that no thread has taken */
};

/* What one thread works on. */
struct group {
    const struct tile_pass *pass;
    struct scratch scratch;
    struct tile_head head;
    int64_t begin; /* queries */
    int64_t end;
};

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
                              (float)(other_weight / other_sum), attention->value_dim);
}

/* Merges row r of the group into o and lse. */
static void merge_row(const struct group *group, int64_t r)
{
    const struct tile_pass *pass = group->pass;
    const struct seqsync_attention_operands *of = &pass->operands;
    const int64_t row = pass->tile->q_row + group->begin + r;
    const int64_t width = pass->attention->value_dim;
    const double sum = (double)group->scratch.row_sum[r];

    if (sum == 0) {
        return; /* saw no key in this tile */
    }
    forward_merge(pass->attention, of->o + row * of->o_stride + group->head.index * width,
                  of->lse + row * pass->heads + group->head.index, group->scratch.out + r * width,
                  (double)group->scratch.row_max[r] * M_LN2 + log(sum), sum);
}

/* One block, whose keys and values lie in the scratch from key @k_begin on. */
static void forward_block(const struct group *group, const struct block *block, int64_t k_begin)
{
    const struct seqsync_attention *attention = group->pass->attention;
    const struct scratch *scratch = &group->scratch;
    const int32_t dim = attention->head_dim;
    const int32_t value_dim = attention->value_dim;
    const int64_t row = block->rect.q_begin - group->begin;
    const int64_t column = block->rect.k_begin - k_begin;
    const struct score_block scores = block_view(scratch, block);
    const struct score_options options = tile_pass_options(group->pass, group->head.index, block);
    float *out = scratch->out + row * value_dim;

    block_scores(scratch, block, attention->scale_log2,
                 scratch->q + row * scratch_pitch(scratch, dim), scratch->k_t + column, dim,
                 scratch->scores);
    if (options.cap != 0 || options.slope != 0) {
        scratch->kernels->adjust(&scores, &options);
    }
    scratch->kernels->softmax(&scores, scratch->row_max + row, scratch->row_sum + row, out,
                              value_dim);
    if (options.drop_below > 0) {
        scratch->kernels->drop(&scores, &options);
    }
    block_add(scratch, block, group->pass->keep_scale, scratch->scores,
              scratch->v + column * scratch_pitch(scratch, value_dim), value_dim, out, value_dim);
}

/* The group's queries against keys begin .. end. */
static void forward_keys(const struct group *group, int64_t begin, int64_t end)
{
    const struct tile_pass *pass = group->pass;
    const struct scratch *scratch = &group->scratch;
    struct band_rect seen = {group->begin, group->end, begin, end};

    if (!band_trim(&pass->band, &seen)) {
        return;
    }
    block_pack_transposed(scratch, scratch->k, scratch->k_t, &group->head.k, seen.k_begin,
                          seen.k_end);
    block_pack(scratch, scratch->v, &group->head.v, seen.k_begin, seen.k_end);
    for (int64_t at = group->begin; at < group->end; at += pass->size_q) {
        struct band_rect rect = {at, min_i64(at + pass->size_q, group->end), seen.k_begin,
                                 seen.k_end};
        struct block block;

        if (block_init(&block, scratch, &pass->band, &rect)) {
            forward_block(group, &block, seen.k_begin);
        }
    }
}

static void forward_group(const struct group *group)
{
    const struct tile_pass *pass = group->pass;
    const struct scratch *scratch = &group->scratch;
    const int64_t rows = group->end - group->begin;
    const int64_t keys = pass->tile->k_count;

    block_pack(scratch, scratch->q, &group->head.q, group->begin, group->end);
    memset(scratch->out, 0, (size_t)(rows * pass->attention->value_dim) * sizeof(float));
    for (int64_t r = 0; r < rows; r++) {
        scratch->row_max[r] = -INFINITY;
        scratch->row_sum[r] = 0;
    }
    for (int64_t at = 0; at < keys; at += pass->size_k) {
        forward_keys(group, at, min_i64(at + pass->size_k, keys));
    }
    for (int64_t r = 0; r < rows; r++) {
        merge_row(group, r);
    }
}

/*
 * Takes the next group; false if none is left. Groups shrink towards the end, so that the threads
 * finish together. A head's last queries come first, because under a causal mask they cost most.
 */
static bool group_take(struct forward *forward, struct group *group)
{
    const struct tile_pass *pass = &forward->pass;
    int64_t left = atomic_load(&forward->left);
    int64_t end;
    int64_t count;

    do {
        if (left == 0) {
            return false;
        }
        end = (left - 1) % pass->blocks_q + 1;
        count = min_i64(end, BLOCK_GROUP);
        if (forward->threads > 1) {
            count = min_i64(count, 1 + left / (3 * forward->threads));
        }
    } while (!atomic_compare_exchange_weak(&forward->left, &left, left - count));
    group->head = tile_pass_head(pass, pass->heads - 1 - (int32_t)((left - 1) / pass->blocks_q));
    group->begin = (end - count) * pass->size_q;
    group->end = min_i64(end * pass->size_q, pass->tile->q_count);
    return true;
}

static void forward_work(void *shared, void *memory)
{
    struct forward *forward = shared;
    struct group group = {.pass = &forward->pass};

    (void)scratch_init(&group.scratch, forward->pass.attention, memory);
    while (group_take(forward, &group)) {
        forward_group(&group);
    }
}

static int forward_run(const char *function, const struct seqsync_attention *attention,
                       const struct seqsync_tile *tile, const struct seqsync_attention_operands *of)
{
    struct forward forward;
    int r = tile_pass_init(function, attention, tile, of, &forward.pass);

    r = r < 0 ? r : POINTERS_CHECK(function, "q k v o lse", of->q, of->k, of->v, of->o, of->lse);
    if (r < 0) {
        return r;
    }
    const int64_t blocks = forward.pass.heads * forward.pass.blocks_q;

    atomic_init(&forward.left, blocks);
    forward.threads = tile_pass_threads(&forward.pass, blocks, /* products= */ 2);
    pool_run(forward.threads, forward_work, &forward, attention->memory, attention->memory_bytes);
    return SEQSYNC_OK;
}

int seqsync_attention_forward_operands(struct seqsync_attention *attention,
                                       const struct seqsync_tile *tile,
                                       const struct seqsync_attention_operands *operands)
{
    struct seqsync_attention_operands own;
    const int r = operands_read(__func__, attention, operands, &own);

    return r < 0 ? r : forward_run(__func__, attention, tile, &own);
}

int seqsync_attention_forward_tile(struct seqsync_attention *attention,
                                   const struct seqsync_tile *tile, const float *q,
                                   int64_t q_stride, const float *k, const float *v,
                                   int64_t kv_stride, float *o, float *lse)
{
    const struct seqsync_attention_operands operands = {.q = q,
                                                        .k = k,
                                                        .v = v,
                                                        .o = o,
                                                        .lse = lse,
                                                        .q_stride = q_stride,
                                                        .k_stride = kv_stride,
                                                        .v_stride = kv_stride,
                                                        .o_stride = q_stride};
    const int r = f32_check(__func__, attention, q_stride, kv_stride);

    return r < 0 ? r : forward_run(__func__, attention, tile, &operands);
}
