/*
 * Hidden pairs in a product. Rows and columns that see nothing at all are trimmed away before
 * anything is computed, so their values are never touched. In a block that the band cuts, a hidden
 * pair has weight 0, and 0 times a finite value adds nothing; but 0 * NaN is NaN. Therefore the
 * operand of a cut block is searched for non-finite values first, and if it has any, the seen pairs
 * alone are added one by one. Cut blocks are few (those on the edges of the band), and non-finite
 * values mean that the training step is lost anyway, so this path has to be right, not fast.
 */
#include "client/attention/block.h"

#include <string.h>
#if defined(__x86_64__)
#include <xmmintrin.h>
#endif

#include "client/attention/pool.h"

/* Rows of a stripe: fewer make the products slower than the columns saved are worth. */
#define STRIPE_ROWS 96

/* Hands out the next @count floats of the scratch, or only measures while @memory is NULL. */
static void *scratch_take(void *memory, size_t *used, size_t count)
{
    size_t at = *used;

    *used += (count * sizeof(float) + POOL_ALIGNMENT - 1) / POOL_ALIGNMENT * POOL_ALIGNMENT;
    return memory ? (char *)memory + at : NULL;
}

size_t scratch_init(struct scratch *ret, const struct seqsync_attention *attention, void *memory)
{
    const size_t group = BLOCK_GROUP * BLOCK_Q;
    const size_t dim = (size_t)attention->head_dim;
    const size_t value_dim = (size_t)attention->value_dim;
    const bool is_bf16 = attention->dtype == SEQSYNC_BF16;
    size_t used = 0;

    ret->kernels = attention->kernels;
    ret->bf16 = is_bf16 ? attention->kernels->bf16 : NULL;
    ret->dtype = attention->dtype;
    ret->scores = scratch_take(memory, &used, BLOCK_Q * BLOCK_STRIDE);
    ret->d_scores = scratch_take(memory, &used, BLOCK_Q * BLOCK_STRIDE);
    ret->q = scratch_take(memory, &used, group * dim);
    ret->out = scratch_take(memory, &used, group * value_dim);
    ret->d_o = scratch_take(memory, &used, BLOCK_Q * value_dim);
    ret->k = scratch_take(memory, &used, BLOCK_K * dim);
    ret->v = scratch_take(memory, &used, BLOCK_K * value_dim);
    ret->k_t = scratch_take(memory, &used, dim * BLOCK_STRIDE);
    ret->v_t = scratch_take(memory, &used, value_dim * BLOCK_STRIDE);
    ret->d_k = scratch_take(memory, &used, BLOCK_K * dim);
    ret->d_v = scratch_take(memory, &used, BLOCK_K * value_dim);
    ret->row_max = scratch_take(memory, &used, group);
    ret->row_sum = scratch_take(memory, &used, group);
    ret->first = scratch_take(memory, &used, BLOCK_Q);
    ret->last = scratch_take(memory, &used, BLOCK_Q);
    ret->pairs = scratch_take(
        memory, &used, is_bf16 ? bf16_scratch_floats(BLOCK_K, attention_widest(attention)) : 0);
    return used;
}

bool block_init(struct block *ret, const struct scratch *scratch, const struct band *band,
                const struct band_rect *rect)
{
    struct band_rect seen = *rect;

    if (!band_trim(band, &seen)) {
        return false;
    }
    ret->rect = seen;
    ret->rows = (int32_t)(seen.q_end - seen.q_begin);
    ret->columns = (int32_t)(seen.k_end - seen.k_begin);
    ret->cut = band_cuts(band, &seen);
    band_ranges(band, &seen, scratch->first, scratch->last);
    return true;
}

struct score_block block_view(const struct scratch *scratch, const struct block *block)
{
    return (struct score_block){
        .scores = scratch->scores,
        .stride = BLOCK_STRIDE,
        .rows = block->rows,
        .columns = block->columns,
        .first = scratch->first,
        .last = scratch->last,
    };
}

void block_pack(const struct scratch *scratch, float *to, const struct head_rows *rows,
                int64_t begin, int64_t end)
{
    const int64_t pitch = scratch_pitch(scratch, rows->width);
    const size_t bytes = (size_t)rows->width * seqsync_dtype_bytes(scratch->dtype);

    for (int64_t r = begin; r < end; r++, to += pitch) {
        const char *from = rows->data + r * rows->stride_bytes;

        if (scratch->dtype == SEQSYNC_F32) {
            memcpy(to, from, bytes);
        } else if (scratch->bf16) {
            to[pitch - 1] = 0; /* completes the last pair of an odd width */
            memcpy(to, from, bytes);
        } else {
            scratch->kernels->widen(scratch->dtype, to, from, rows->width);
        }
    }
}

/* Moves bits and never computes, so it serves pairs of bf16 as well. */
static void transpose(float *to, const float *from, int64_t rows, int64_t pitch)
{
    int64_t r = 0;

#if defined(__x86_64__)
    for (; pitch % 4 == 0 && r + 4 <= rows; r += 4) {
        for (int64_t i = 0; i < pitch; i += 4) {
            __m128 a = _mm_loadu_ps(from + r * pitch + i);
            __m128 b = _mm_loadu_ps(from + (r + 1) * pitch + i);
            __m128 c = _mm_loadu_ps(from + (r + 2) * pitch + i);
            __m128 d = _mm_loadu_ps(from + (r + 3) * pitch + i);

            _MM_TRANSPOSE4_PS(a, b, c, d);
            _mm_storeu_ps(to + i * BLOCK_STRIDE + r, a);
            _mm_storeu_ps(to + (i + 1) * BLOCK_STRIDE + r, b);
            _mm_storeu_ps(to + (i + 2) * BLOCK_STRIDE + r, c);
            _mm_storeu_ps(to + (i + 3) * BLOCK_STRIDE + r, d);
        }
    }
#endif
    for (; r < rows; r++) {
        for (int64_t i = 0; i < pitch; i++) {
            memcpy(to + i * BLOCK_STRIDE + r, from + r * pitch + i, sizeof(*to));
        }
    }
}

void block_pack_transposed(const struct scratch *scratch, float *to, float *transposed,
                           const struct head_rows *rows, int64_t begin, int64_t end)
{
    block_pack(scratch, to, rows, begin, end);
    transpose(transposed, to, end - begin, scratch_pitch(scratch, rows->width));
}

int64_t block_size(int64_t count, int32_t most)
{
    if (count <= most) {
        return count;
    }
    int64_t pieces = (count + most - 1) / most;
    int64_t size = (count + pieces - 1) / pieces;

    return (size + 15) / 16 * 16;
}

/* Written over the bits, which the compiler may vectorise, as it may not reorder float additions.
 */
static bool all_finite(const struct scratch *scratch, const float *x, int64_t n)
{
    const uint32_t exponent = 0x7f800000;
    const uint32_t second = scratch->bf16 ? exponent >> 16 : exponent;
    uint32_t found = 0;

    for (int64_t i = 0; i < n; i++) {
        uint32_t bits;

        memcpy(&bits, x + i, sizeof(bits));
        found |= ((bits & exponent) == exponent) | ((bits & second) == second);
    }
    return !found;
}

/*
 * Rows begin .. end of a block and the columns that any of them sees. A cut block is computed in
 * stripes, as most of what lies beyond the band's edge is then left out: half a block on the
 * diagonal of a causal mask.
 */
struct stripe {
    int32_t begin;
    int32_t end;
    int32_t first;
    int32_t columns;
};

static struct stripe stripe_at(const struct scratch *scratch, const struct block *block,
                               int32_t begin)
{
    int32_t end =
        block->cut && block->rows - begin > STRIPE_ROWS ? begin + STRIPE_ROWS : block->rows;
    int32_t first = scratch->first[begin];

    /* Both ends of what a row sees only move to the right from row to row. */
    return (struct stripe){begin, end, first, scratch->last[end - 1] - first};
}

void block_scores(const struct scratch *scratch, const struct block *block, float alpha,
                  const float *a, const float *b, int32_t width, float *scores)
{
    const int64_t pitch = scratch_pitch(scratch, width);

    for (int32_t row = 0; row < block->rows;) {
        struct stripe stripe = stripe_at(scratch, block, row);

        (scratch->bf16 ? scratch->bf16->multiply : scratch->kernels->multiply)(
            &(struct product){.rows = stripe.end - stripe.begin,
                              .columns = stripe.columns,
                              .depth = pitch,
                              .alpha = alpha,
                              .a = a + stripe.begin * pitch,
                              .a_row_stride = pitch,
                              .a_column_stride = 1,
                              .b = b + stripe.first,
                              .b_stride = BLOCK_STRIDE,
                              .c = scores + stripe.begin * BLOCK_STRIDE + stripe.first,
                              .c_stride = BLOCK_STRIDE});
        row = stripe.end;
    }
}

/* to[r] += alpha * sum over the seen c of weights[r][c] * from[c], or with the roles of r and c
 * exchanged. */
static void add_seen(const struct scratch *scratch, const struct block *block, float alpha,
                     const float *weights, const float *from, int32_t width, float *to,
                     int64_t to_stride, bool transposed)
{
    float widened[HEAD_DIM_MAX];

    for (int32_t r = 0; r < block->rows; r++) {
        for (int32_t c = scratch->first[r]; c < scratch->last[r]; c++) {
            float weight = alpha * weights[r * BLOCK_STRIDE + c];
            const float *source = from + (transposed ? r : c) * scratch_pitch(scratch, width);
            float *target = to + (transposed ? c : r) * to_stride;

            if (scratch->bf16) {
                scratch->kernels->widen(SEQSYNC_BF16, widened, source, width);
                source = widened;
            }
            for (int32_t i = 0; i < width; i++) {
                target[i] += weight * source[i];
            }
        }
    }
}

static inline void multiply_weights(const struct scratch *scratch, const struct product *product)
{
    if (scratch->bf16) {
        scratch->bf16->multiply_weights(product, scratch->pairs);
    } else {
        scratch->kernels->multiply(product);
    }
}

void block_add(const struct scratch *scratch, const struct block *block, float alpha,
               const float *weights, const float *from, int32_t width, float *to, int64_t to_stride)
{
    const int64_t pitch = scratch_pitch(scratch, width);

    if (block->cut && !all_finite(scratch, from, block->columns * pitch)) {
        add_seen(scratch, block, alpha, weights, from, width, to, to_stride,
                 /* transposed= */ false);
        return;
    }
    for (int32_t row = 0; row < block->rows;) {
        struct stripe stripe = stripe_at(scratch, block, row);

        multiply_weights(
            scratch, &(struct product){.rows = stripe.end - stripe.begin,
                                       .columns = width,
                                       .depth = stripe.columns,
                                       .alpha = alpha,
                                       .add = true,
                                       .a = weights + stripe.begin * BLOCK_STRIDE + stripe.first,
                                       .a_row_stride = BLOCK_STRIDE,
                                       .a_column_stride = 1,
                                       .b = from + stripe.first * pitch,
                                       .b_stride = pitch,
                                       .c = to + stripe.begin * to_stride,
                                       .c_stride = to_stride});
        row = stripe.end;
    }
}

void block_add_transposed(const struct scratch *scratch, const struct block *block, float alpha,
                          const float *weights, const float *from, int32_t width, float *to)
{
    const int64_t pitch = scratch_pitch(scratch, width);

    if (block->cut && !all_finite(scratch, from, block->rows * pitch)) {
        add_seen(scratch, block, alpha, weights, from, width, to, width, /* transposed= */ true);
        return;
    }
    for (int32_t row = 0; row < block->rows;) {
        struct stripe stripe = stripe_at(scratch, block, row);

        multiply_weights(
            scratch, &(struct product){.rows = stripe.columns,
                                       .columns = width,
                                       .depth = stripe.end - stripe.begin,
                                       .alpha = alpha,
                                       .add = true,
                                       .a = weights + stripe.begin * BLOCK_STRIDE + stripe.first,
                                       .a_row_stride = 1,
                                       .a_column_stride = BLOCK_STRIDE,
                                       .b = from + stripe.begin * pitch,
                                       .b_stride = pitch,
                                       .c = to + (int64_t)stripe.first * width,
                                       .c_stride = width});
        row = stripe.end;
    }
}
