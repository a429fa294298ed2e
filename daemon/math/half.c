#include "daemon/math/half.h"

#include "daemon/math/kernel.h"
#include "daemon/math/reduce.h"

#include <assert.h>
#include <string.h>

/* Elements that go through both stages' memory at a time: 16 KiB of f32, which stay in the nearest
 * cache. A multiple of KERNEL_HALF_GROUP. */
#define BLOCK ((size_t)4096)

static const struct half_kernels *kernels_of(enum seqsync_dtype dtype)
{
    assert(dtype == SEQSYNC_BF16 || dtype == SEQSYNC_F16);
    return &kernel_chosen(KERNEL_WIDEST)->half[dtype == SEQSYNC_F16];
}

static bool half_is_finite(enum seqsync_dtype dtype, uint16_t bits)
{
    const uint16_t exponent = dtype == SEQSYNC_BF16 ? 0x7F80 : 0x7C00;

    return (bits & exponent) != exponent;
}

static int32_t find_culprit(enum seqsync_dtype dtype, const void *const *src, uint32_t source_count,
                            size_t first, size_t n)
{
    for (size_t i = first; i < first + n; i++) {
        for (uint32_t s = 0; s < source_count; s++) {
            if (!half_is_finite(dtype, ((const uint16_t *)src[s])[i])) {
                return (int32_t)s;
            }
        }
    }
    return -1;
}

/* A block's rest, less than a group, goes through a group of the stack. */
static bool sum_block(float *dst, const struct half_kernels *kernels, const void *const *src,
                      uint32_t source_count, size_t first, size_t n)
{
    const size_t groups = n / KERNEL_HALF_GROUP, whole = groups * KERNEL_HALF_GROUP;
    float sums[KERNEL_HALF_GROUP];
    bool finite = true, rest_finite = true;

    for (uint32_t s = 0; s < source_count; s++) {
        const uint16_t *from = (const uint16_t *)src[s] + first;
        uint16_t rest[KERNEL_HALF_GROUP] = {0};
        finite = kernels->add(dst + first, from, groups, s == 0);
        memcpy(rest, from + whole, (n - whole) * sizeof(rest[0]));
        rest_finite = kernels->add(sums, rest, 1, s == 0);
    }
    memcpy(dst + first + whole, sums, (n - whole) * sizeof(sums[0]));
    return finite && rest_finite;
}

bool half_sum(float *dst, enum seqsync_dtype dtype, const void *const *src, uint32_t source_count,
              size_t n, int32_t *ret_source)
{
    const struct half_kernels *const kernels = kernels_of(dtype);
    bool finite = true;
    int32_t culprit = -1;

    if (source_count == 0) {
        memset(dst, 0, n * sizeof(dst[0]));
        return false;
    }
    for (size_t first = 0; first < n; first += BLOCK) {
        const size_t length = n - first < BLOCK ? n - first : BLOCK;
        if (sum_block(dst, kernels, src, source_count, first, length)) {
            continue;
        }
        finite = false;
        if (culprit < 0) {
            culprit = find_culprit(dtype, src, source_count, first, length);
        }
    }
    if (!finite) {
        *ret_source = culprit;
    }
    return !finite;
}

static bool narrow_block(uint16_t *dst, const struct half_kernels *kernels, float *src, size_t n)
{
    const size_t groups = n / KERNEL_HALF_GROUP, whole = groups * KERNEL_HALF_GROUP;
    float rest[KERNEL_HALF_GROUP] = {0};
    uint16_t narrow[KERNEL_HALF_GROUP];
    const bool finite = kernels->narrow(dst, src, groups);

    memcpy(rest, src + whole, (n - whole) * sizeof(rest[0]));
    const bool rest_finite = kernels->narrow(narrow, rest, 1);
    memcpy(dst + whole, narrow, (n - whole) * sizeof(narrow[0]));
    return finite && rest_finite;
}

bool half_mean(void *dst, enum seqsync_dtype dtype, const float *const *src, uint32_t source_count,
               size_t n, int64_t divisor, int32_t *ret_source)
{
    const struct half_kernels *const kernels = kernels_of(dtype);
    const float *at[SEQSYNC_NODES_MAX];
    float means[BLOCK];
    bool finite = true;
    int32_t culprit = -1;

    assert(source_count <= SEQSYNC_NODES_MAX);
    for (size_t first = 0; first < n; first += BLOCK) {
        const size_t length = n - first < BLOCK ? n - first : BLOCK;
        int32_t of_block = -1;
        for (uint32_t s = 0; s < source_count; s++) {
            at[s] = src[s] + first;
        }
        bool bad = reduce_sum_f32(means, at, source_count, length, divisor, &of_block);
        bad |= !narrow_block((uint16_t *)dst + first, kernels, means, length);
        finite &= !bad;
        culprit = culprit < 0 ? of_block : culprit;
    }
    if (!finite) {
        *ret_source = culprit;
    }
    return !finite;
}
