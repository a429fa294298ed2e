#include "daemon/math/reduce.h"

#include "daemon/math/kernel.h"
#include "daemon/math/reduce_generic.h"

#include <assert.h>
#include <string.h>

/* Elements between two looks at whether all was a number; then only so many are searched. */
#define REDUCE_BLOCK 4096

/*
 * Bytes that a reduction touches from which storing past the caches is faster: twice the last-level
 * cache of the machine it was measured on. There, it gained 10 to 30 % where 96 MiB are touched,
 * and lost where 48 are: below, lines of the result are in a cache already, and readers find them
 * there.
 */
#define REDUCE_STREAM_BYTES ((size_t)64 << 20)

const char *reduce_kernels(void)
{
    return kernel_chosen(KERNEL_WIDEST)->name;
}

bool reduce_streams(size_t bytes, uint32_t source_count)
{
    return bytes >= REDUCE_STREAM_BYTES / ((size_t)source_count + 1);
}

static bool is_finite(enum seqsync_dtype dtype, const void *array, size_t i)
{
    uint64_t wide;
    uint32_t word;
    uint16_t half;

    switch (dtype) {
    case SEQSYNC_F32:
        memcpy(&word, (const uint8_t *)array + i * sizeof(word), sizeof(word));
        return (word & 0x7F800000) != 0x7F800000;
    case SEQSYNC_F64:
        memcpy(&wide, (const uint8_t *)array + i * sizeof(wide), sizeof(wide));
        return (wide & UINT64_C(0x7FF0000000000000)) != UINT64_C(0x7FF0000000000000);
    case SEQSYNC_BF16:
        memcpy(&half, (const uint8_t *)array + i * sizeof(half), sizeof(half));
        return (half & 0x7F80) != 0x7F80;
    case SEQSYNC_F16:
        memcpy(&half, (const uint8_t *)array + i * sizeof(half), sizeof(half));
        return (half & 0x7C00) != 0x7C00;
    case SEQSYNC_I8:
    case SEQSYNC_U8:
    case SEQSYNC_I16:
    case SEQSYNC_I32:
    case SEQSYNC_I64:
        break;
    }
    return true;
}

/* The source of the first element in the block that has one which is not finite, -1 if all are. */
static int32_t find_culprit(const struct reduce *what, size_t first, size_t n)
{
    for (size_t i = first; i < first + n; i++) {
        if (what->op != SEQSYNC_SUM && is_finite(what->dtype, what->dst, i)) {
            continue; /* an infinity that was not chosen does no harm */
        }
        for (uint32_t s = 0; s < what->source_count; s++) {
            if (!is_finite(what->dtype, what->src[s], i)) {
                return (int32_t)s;
            }
        }
    }
    return -1;
}

static struct kernel_how how_to(const struct reduce *what)
{
    struct kernel_how how = kernel_divide_by(what->divisor);

    how.stream = what->store == REDUCE_STORE_STREAM ||
                 (what->store == REDUCE_STORE_AUTO &&
                  reduce_streams(what->n * seqsync_dtype_bytes(what->dtype), what->source_count));
    return how;
}

/* True if every result of the block is a number. */
static bool reduce_block(const struct reduce *what, kernel_reduce_fn *kernel, size_t first,
                         size_t n, const struct kernel_how *how)
{
    struct kernel_how again = *how;

    if (kernel(what->dst, what->src, what->source_count, first, n, how)) {
        return true;
    }
    if (how->scale == KERNEL_SCALE_RECIPROCAL) {
        /* An infinite sum must not become NaN. */
        again.scale = KERNEL_SCALE_DIVIDE;
        again.stream = false;
        kernel_fence();
        (void)kernel(what->dst, what->src, what->source_count, first, n, &again);
    }
    return false;
}

bool reduce(const struct reduce *what, int32_t *ret_source)
{
    const size_t element = seqsync_dtype_bytes(what->dtype);
    const bool divides = what->dtype != SEQSYNC_I32 && what->dtype != SEQSYNC_I64;
    bool numbers = true;
    int32_t culprit = -1;

    assert(element > 0);
    if (what->dtype > KERNEL_TYPES_N || what->op > KERNEL_OPS_N) {
        const bool overflow = reduce_generic(what);
        if (overflow) {
            *ret_source = -1;
        }
        return overflow;
    }
    assert(what->op >= SEQSYNC_SUM);
    assert(what->divisor == 1 || (divides && what->op == SEQSYNC_SUM && what->divisor >= 0));
    assert(what->op == SEQSYNC_SUM || what->source_count > 0);
    if (what->source_count == 0 || what->divisor == 0) {
        memset(what->dst, 0, what->n * element);
        return false;
    }
    const enum kernel_use use = what->beside_tcp ? KERNEL_BESIDE_TCP : KERNEL_WIDEST;
    kernel_reduce_fn *const kernel = kernel_chosen(use)->reduce[what->dtype - 1][what->op - 1];
    const struct kernel_how how = how_to(what);
    for (size_t first = 0; first < what->n; first += REDUCE_BLOCK) {
        const size_t length = what->n - first < REDUCE_BLOCK ? what->n - first : REDUCE_BLOCK;
        if (reduce_block(what, kernel, first, length, &how)) {
            continue;
        }
        numbers = false;
        if (culprit < 0) {
            culprit = find_culprit(what, first, length);
        }
    }
    if (how.stream) {
        kernel_fence();
    }
    if (!numbers) {
        *ret_source = culprit;
    }
    return !numbers;
}

bool reduce_sum_f32(float *restrict dst, const float *const *src, uint32_t source_count, size_t n,
                    int64_t divisor, int32_t *ret_source)
{
    const struct reduce what = {.dtype = SEQSYNC_F32,
                                .op = SEQSYNC_SUM,
                                .src = (const void *const *)(const void *)src,
                                .source_count = source_count,
                                .dst = dst,
                                .n = n,
                                .divisor = divisor};

    return reduce(&what, ret_source);
}
