#include "client/attention/tile.h"

#include <inttypes.h>
#include <limits.h>
#include <math.h>
#include <string.h>

#include "client/lib/sized.h"

/* About 0.15 ms of one core; waking a thread and waiting for it costs a fraction of that. */
#define FLOPS_PER_THREAD 8e6

int range_check(const char *function, const char *name, int64_t value, int64_t least, int64_t most)
{
    if (value >= least && value <= most) {
        return SEQSYNC_OK;
    }
    return attention_fail(SEQSYNC_ERR_INVALID,
                          "%s: %s is %" PRId64 ", but must be %" PRId64 " to %" PRId64, function,
                          name, value, least, most);
}

int pointers_check(const char *function, const char *names, const void *const *pointers,
                   size_t count)
{
    for (size_t i = 0; i < count; i++) {
        if (pointers[i]) {
            continue;
        }
        for (size_t skipped = 0; skipped < i; skipped++) {
            names += strcspn(names, " ") + 1;
        }
        return attention_fail(SEQSYNC_ERR_INVALID, "%s: %.*s is NULL", function,
                              (int)strcspn(names, " "), names);
    }
    return SEQSYNC_OK;
}

int stride_check(const char *function, const char *name, int64_t stride, int32_t heads,
                 int32_t width)
{
    const int64_t least = (int64_t)heads * width;

    /* BLAS takes strides as int. */
    if (stride >= least && stride <= INT_MAX) {
        return SEQSYNC_OK;
    }
    return attention_fail(SEQSYNC_ERR_LAYOUT,
                          "%s: %s is %" PRId64 ", but must be %" PRId64 " (%d heads x %d) to %d",
                          function, name, stride, least, heads, width, INT_MAX);
}

int f32_check(const char *function, const struct seqsync_attention *attention, int64_t q_stride,
              int64_t kv_stride)
{
    if (!attention) {
        return attention_fail(SEQSYNC_ERR_INVALID, "%s: attention is NULL", function);
    }
    if (attention->dtype != SEQSYNC_F32) {
        return attention_fail(SEQSYNC_ERR_INVALID,
                              "%s: shape.dtype is %u, but must be %d (SEQSYNC_F32); the _operands "
                              "and _call functions take 16-bit tensors",
                              function, attention->dtype, SEQSYNC_F32);
    }
    const int32_t width = attention_widest(attention);
    const int r = stride_check(function, "q_stride", q_stride, attention->heads, width);

    return r < 0 ? r : stride_check(function, "kv_stride", kv_stride, attention->heads_kv, width);
}

static int stride_read(const char *function, const char *name, int64_t *stride, int32_t heads,
                       int32_t width)
{
    if (*stride == 0) {
        *stride = (int64_t)heads * width;
    }
    return stride_check(function, name, *stride, heads, width);
}

int operands_read(const char *function, const struct seqsync_attention *attention,
                  const struct seqsync_attention_operands *operands,
                  struct seqsync_attention_operands *ret)
{
    char why[256];

    if (!attention || !operands) {
        return attention_fail(SEQSYNC_ERR_INVALID, "%s: %s is NULL", function,
                              attention ? "operands" : "attention");
    }
    if (!sized_read(SIZED_ATTENTION_OPERANDS, ret, operands, why, sizeof(why))) {
        return attention_fail(SEQSYNC_ERR_INVALID, "%s: %s", function, why);
    }
    if (!(ret->dropout >= 0 && ret->dropout <= 1)) {
        return attention_fail(SEQSYNC_ERR_INVALID, "%s: dropout is %.9g, but must be 0 to 1",
                              function, (double)ret->dropout);
    }
    const int32_t heads = ret->single_head ? 1 : attention->heads;
    const int32_t heads_kv = ret->single_head ? 1 : attention->heads_kv;
    const int32_t dim = attention->head_dim;
    const int32_t value_dim = attention->value_dim;
    int r = range_check(function, "single_head", ret->single_head, 0, attention->heads);

    r = r < 0 ? r : stride_read(function, "q_stride", &ret->q_stride, heads, dim);
    r = r < 0 ? r : stride_read(function, "k_stride", &ret->k_stride, heads_kv, dim);
    r = r < 0 ? r : stride_read(function, "v_stride", &ret->v_stride, heads_kv, value_dim);
    return r < 0 ? r : stride_read(function, "o_stride", &ret->o_stride, heads, value_dim);
}

int tile_pass_init(const char *function, const struct seqsync_attention *attention,
                   const struct seqsync_tile *tile,
                   const struct seqsync_attention_operands *operands, struct tile_pass *ret)
{
    if (!tile) {
        return attention_fail(SEQSYNC_ERR_INVALID, "%s: tile is NULL", function);
    }
    int r = range_check(function, "tile.q_count", tile->q_count, 1, INT32_MAX);

    r = r < 0 ? r : range_check(function, "tile.k_count", tile->k_count, 1, INT32_MAX);
    r = r < 0 ? r : range_check(function, "tile.q_first", tile->q_first, 0, INT64_MAX);
    r = r < 0 ? r : range_check(function, "tile.k_first", tile->k_first, 0, INT64_MAX);
    r = r < 0 ? r : range_check(function, "tile.q_row", tile->q_row, 0, INT64_MAX);
    if (r < 0) {
        return r;
    }
    *ret = (struct tile_pass){
        .attention = attention,
        .tile = tile,
        .operands = *operands,
        .heads = operands->single_head ? 1 : attention->heads,
        .band = band_of_tile(tile),
        .size_q = block_size(tile->q_count, BLOCK_Q),
        .size_k = block_size(tile->k_count, BLOCK_K),
        .keep_scale = operands->dropout < 1 ? (float)(1 / (1 - (double)operands->dropout)) : 0,
    };
    ret->blocks_q = (tile->q_count - 1) / ret->size_q + 1;
    ret->blocks_k = (tile->k_count - 1) / ret->size_k + 1;
    return SEQSYNC_OK;
}

int32_t tile_pass_threads(const struct tile_pass *pass, int64_t tasks, int products)
{
    const struct seqsync_attention *attention = pass->attention;
    struct band_rect seen = {0, pass->tile->q_count, 0, pass->tile->k_count};

    if (attention->threads == 1 || !band_trim(&pass->band, &seen)) {
        return 1;
    }
    const double flops = (double)(seen.q_end - seen.q_begin) * (double)(seen.k_end - seen.k_begin) *
                         pass->heads * products * (attention->head_dim + attention->value_dim);

    return (int32_t)fmax(1,
                         fmin(fmin(attention->threads, (double)tasks), flops / FLOPS_PER_THREAD));
}

static struct head_rows rows_at(const struct tile_pass *pass, const void *tensor, int64_t stride,
                                int64_t row, int32_t head, int32_t width)
{
    const int64_t bytes = (int64_t)seqsync_dtype_bytes(pass->attention->dtype);
    const int64_t at = (row * stride + (int64_t)head * width) * bytes;

    return (struct head_rows){tensor ? (const char *)tensor + at : NULL, stride * bytes, width};
}

struct tile_head tile_pass_head(const struct tile_pass *pass, int32_t head)
{
    const struct seqsync_attention_operands *of = &pass->operands;
    const int32_t head_kv = tile_head_kv(pass->attention, head);
    const int32_t dim = pass->attention->head_dim;
    const int32_t value_dim = pass->attention->value_dim;

    return (struct tile_head){
        .index = head,
        .index_kv = head_kv,
        .q = rows_at(pass, of->q, of->q_stride, pass->tile->q_row, head, dim),
        .k = rows_at(pass, of->k, of->k_stride, 0, head_kv, dim),
        .v = rows_at(pass, of->v, of->v_stride, 0, head_kv, value_dim),
        .d_o = rows_at(pass, of->d_o, of->o_stride, pass->tile->q_row, head, value_dim),
    };
}

struct score_options tile_pass_options(const struct tile_pass *pass, int32_t head,
                                       const struct block *block)
{
    const struct seqsync_attention *attention = pass->attention;
    const struct seqsync_attention_operands *of = &pass->operands;

    if (attention->softcap == 0 && !attention->alibi_slopes && of->dropout == 0) {
        return (struct score_options){0};
    }
    const int32_t query_head = of->single_head ? of->single_head - 1 : head;
    const float slope = attention->alibi_slopes ? attention->alibi_slopes[query_head] : 0;

    return (struct score_options){
        .query = (uint64_t)pass->tile->q_first + (uint64_t)block->rect.q_begin,
        .key = (uint64_t)pass->tile->k_first + (uint64_t)block->rect.k_begin,
        .cap = (float)((double)attention->softcap * M_LOG2E),
        .slope = (float)((double)slope * M_LOG2E),
        .drop_below = (int32_t)(of->dropout * 0x1p24f),
        .head_seed = dropout_mix(of->seed, (uint64_t)query_head),
    };
}
