/*
 * Sums, smallest and largest of contributions. Elementwise, so that bits depend on the order of the
 * sources and on nothing else: not on SIMD width, alignment, stores past the caches or how an array
 * is cut.
 */
#ifndef SEQSYNC_MATH_REDUCE_H
#define SEQSYNC_MATH_REDUCE_H

#include <seqsync/types.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Where results go. Bits are the same. */
enum reduce_store {
    REDUCE_STORE_AUTO,   /* as reduce_streams() says for this call's size */
    REDUCE_STORE_CACHED, /* for results that are read again at once */
    REDUCE_STORE_STREAM, /* past the caches: no line is read to be overwritten */
};

struct reduce {
    enum seqsync_dtype dtype; /* of the sources and the result */
    enum seqsync_op op;
    const void *const *src; /* source_count arrays of n elements, each at its type's alignment */
    uint32_t source_count;
    enum reduce_store store;
    void *dst; /* overlaps no source */
    size_t n;
    int64_t divisor; /* of SEQSYNC_SUM of floats, >= 0; 1 with anything else */
    bool beside_tcp; /* see kernel.h; the bits are the same */
};

/*
 * dst[i] = src[0][i] op src[1][i] op ..., i < n, in the order of the sources.
 *
 * SEQSYNC_SUM, divided by the divisor where that is not 1:
 *   f32        accumulated in f64, divided there, rounded to f32 once. Since each f64 addition is
 *              wrong by 2^-53 of its sum at most, so is the result by half an ulp and hardly more,
 *              for any number of sources, unless what is left of terms that cancel is less than
 *              2^-28 of them. Sums of two are f32 additions, which give the same bits.
 *   f64        in f64: no wider type is fast. Each addition and the division are rounded.
 *   bf16, f16  in f32, divided there by the divisor rounded to f32, rounded to nearest, ties to
 *              even, once: their 8 and 11 bits leave f32 at least 13 for the terms of a sum. Sums
 *              of two, undivided, are correctly rounded (24 bits are 2 x 11 + 2); so f16 near the
 *              end of its range is what a reference with more bits gives.
 *   i32        in i64, exact.
 *   i64        in 128 bits, exact.
 * The divisor of f32 and f64 is rounded to f64, which matters above 2^53. Divisor 0 writes zeros,
 * whatever the sources hold (nothing was counted); no sources are zeros.
 *
 * SEQSYNC_MIN, SEQSYNC_MAX: at least one source. The first of those that are equal, as -0 and +0
 * are; NaN if any source has NaN there.
 *
 * i8, u8 and i16 are like i32. SEQSYNC_SUM_WRAP, SEQSYNC_PRODUCT and the bitwise operations: at
 * least one source, of the types in seqsync/types.h; the answer is false. SEQSYNC_AVG is the
 * caller's: a SEQSYNC_SUM with a divisor.
 *
 * True if a result is no number of the type: NaN or infinite, or an integer sum that is out of
 * range, which then lies in @dst modulo 2^bits. *ret_source is then, for sums, the first
 * source with a value that is not finite at the first element that has one; for MIN and MAX the
 * same among elements whose result is not finite; -1 if there is none, because a sum of finite
 * values overflowed. It is not written otherwise. (Which NaN a result is, its payload, is not among
 * the bits that are promised.)
 *
 * Results are visible to whoever sees what the caller stores next. Any thread; no thread's floating
 * point mode is other than the default.
 */
bool reduce(const struct reduce *what, int32_t *ret_source);

/* The f32 sum of the above. */
bool reduce_sum_f32(float *restrict dst, const float *const *src, uint32_t source_count, size_t n,
                    int64_t divisor, int32_t *ret_source);

/* Whether results of @bytes in all, from @source_count sources, are better stored past the caches.
 * Who cuts a reduction into pieces asks for the whole. */
bool reduce_streams(size_t bytes, uint32_t source_count);

/* The widest kernels: "avx512", "avx2" or "portable"; SEQSYNC_KERNELS in the environment chooses.
 * Static. */
const char *reduce_kernels(void);

#endif
