/*
 * The kernels behind reduce.h, codec.h and checksum.h: one table for each set of instructions. All
 * tables give the same bits, so that which one a processor gets is a matter of speed alone.
 */
#ifndef SEQSYNC_MATH_KERNEL_H
#define SEQSYNC_MATH_KERNEL_H

#include "daemon/math/codec.h"

#include <seqsync/types.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KERNEL_TYPES_N 6 /* enum seqsync_dtype, less 1 */
#define KERNEL_OPS_N 3   /* enum seqsync_op, less 1 */

/* How a sum is divided. */
enum kernel_scale {
    KERNEL_SCALE_NONE,       /* not at all */
    KERNEL_SCALE_RECIPROCAL, /* as below, but faster; right for finite sums only */
    KERNEL_SCALE_DIVIDE,
};

struct kernel_how {
    double divisor;
    double reciprocal; /* 1 / divisor, rounded to nearest */
    enum kernel_scale scale;
    bool stream; /* store past the caches; the caller fences */
};

/* Largest divisor that KERNEL_SCALE_RECIPROCAL is proven for (vector.h). */
#define KERNEL_RECIPROCAL_MAX (INT64_C(1) << 50)

/* The fastest way to divide by @divisor >= 1, rightly for finite sums; not streamed. */
struct kernel_how kernel_divide_by(int64_t divisor);

/*
 * dst[i] = src[0][i] op src[1][i] ..., first <= i < first + n, source_count >= 1, as reduce.h says
 * for the type. True if every result is a number of the type: finite, within its range.
 */
typedef bool kernel_reduce_fn(void *dst, const void *const *src, uint32_t source_count,
                              size_t first, size_t n, const struct kernel_how *how);

/* XXH3-64 of @bytes bytes at @data, which is not NULL. */
typedef uint64_t kernel_checksum_fn(const void *data, size_t bytes);

/* Of codec.h, for @blocks whole blocks. True if all values are finite. */
typedef bool kernel_encode_fn(const float *src, const float *residual, float *ret_residual,
                              size_t blocks, uint8_t *wire);

struct codec_kernels {
    kernel_encode_fn *encode[CODECS_N]; /* none of CODEC_F32 */
    /* acc[i] += x'[i], or = for the @first. */
    void (*add[CODECS_N])(double *acc, const uint8_t *wire, size_t blocks, bool first);
    void (*decode[CODECS_N])(float *dst, const uint8_t *wire, size_t blocks);
    /* dst[i] = acc[i] / divisor. True if all are finite. */
    bool (*finish)(float *dst, const double *acc, size_t blocks, const struct kernel_how *how);
};

#define KERNEL_HALF_GROUP 64

/* Of half.h, for @groups of KERNEL_HALF_GROUP elements. True if all results are finite. */
struct half_kernels {
    /* dst[i] += src[i], or = for the @first. */
    bool (*add)(float *dst, const uint16_t *src, size_t groups, bool first);
    bool (*narrow)(uint16_t *dst, const float *src, size_t groups);
};

struct kernel {
    const char *name;
    size_t vector_bytes;
    bool (*runs_here)(void);
    const struct codec_kernels *codec;
    const struct half_kernels *half; /* [2]: of bf16, and of f16 */
    kernel_checksum_fn *checksum;
    kernel_reduce_fn *reduce[KERNEL_TYPES_N][KERNEL_OPS_N];
};

/* All that were built, the widest last; *ret_count of them, the first runs everywhere. Static. */
const struct kernel *const *kernel_list(size_t *ret_count);

enum kernel_use {
    KERNEL_WIDEST,     /* the kernel's own time is what counts */
    KERNEL_BESIDE_TCP, /* sums and checksums of frames, which take longer to move than to read */
    KERNEL_USES_N,
};

/* The widest vectors that pay for such work on this processor. */
size_t kernel_vector_bytes_max(enum kernel_use use);

/* Of those that run here the one called @wanted, which may be NULL; else the widest within
 * @vector_bytes_max, or the first. */
const struct kernel *kernel_choose(const char *wanted, size_t vector_bytes_max);

/* That choice for such work, with what SEQSYNC_KERNELS in the environment wants. Decided at the
 * first call. Any thread. */
const struct kernel *kernel_chosen(enum kernel_use use);

/* Makes what was stored past the caches visible to other threads as ordinary stores are. */
void kernel_fence(void);

/* Whether the processor converts f16, which not every compiler can ask. */
bool kernel_has_f16c(void);

extern const struct kernel kernel_portable;
#if defined(__x86_64__)
extern const struct kernel kernel_avx2;
extern const struct kernel kernel_avx512;
#endif

#endif
