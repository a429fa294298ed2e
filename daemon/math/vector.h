/*
 * Vectors of VECTOR_BYTES, which is what one register of the instruction set holds: compilers split
 * wider ones badly. Included by each kernel_*.c after it has defined VECTOR_BYTES; the build says
 * which instructions that file may use. Every function here is elementwise and gives the same bits
 * at every width; no contraction may join two roundings (the build says -ffp-contract=off).
 *
 * Suffix v: a whole register; h: half of one, what widens to or narrows from a whole.
 */
#ifndef SEQSYNC_MATH_VECTOR_H
#define SEQSYNC_MATH_VECTOR_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>
#if defined(__SSE2__)
#include <immintrin.h>
#endif

#define INLINE static inline __attribute__((always_inline, unused))

typedef float f32v __attribute__((vector_size(VECTOR_BYTES)));
typedef float f32h __attribute__((vector_size(VECTOR_BYTES / 2)));
typedef double f64v __attribute__((vector_size(VECTOR_BYTES)));
typedef int32_t i32v __attribute__((vector_size(VECTOR_BYTES)));
typedef int32_t i32h __attribute__((vector_size(VECTOR_BYTES / 2)));
typedef int64_t i64v __attribute__((vector_size(VECTOR_BYTES)));
typedef uint64_t u64v __attribute__((vector_size(VECTOR_BYTES)));
typedef uint32_t u32v __attribute__((vector_size(VECTOR_BYTES)));
typedef uint16_t u16v __attribute__((vector_size(VECTOR_BYTES)));
typedef uint16_t u16h __attribute__((vector_size(VECTOR_BYTES / 2)));

#define VECTOR_LANES_32 (VECTOR_BYTES / 4)
#define VECTOR_LANES_64 (VECTOR_BYTES / 8)

/* Two halves in one register. With __builtin_shufflevector, GCC emits more moves. */
INLINE i32v join_i32h(i32h low, i32h high)
{
#if VECTOR_BYTES == 64 && defined(__AVX512F__)
    return (i32v)_mm512_inserti64x4(_mm512_castsi256_si512((__m256i)low), (__m256i)high, 1);
#elif VECTOR_BYTES == 32 && defined(__AVX2__)
    return (i32v)_mm256_set_m128i((__m128i)high, (__m128i)low);
#else
    return (i32v)(i64v){(int64_t)low, (int64_t)high};
#endif
}

/* Halves of a whole register of 32-bit lanes. */
INLINE f32h low_f32v(f32v a)
{
    f32h half;
    memcpy(&half, &a, sizeof(half));
    return half;
}

INLINE f32h high_f32v(f32v a)
{
    f32h half;
    memcpy(&half, (const char *)&a + sizeof(half), sizeof(half));
    return half;
}

/* From memory of any alignment. */
#define VECTOR_READ(type)                                                                          \
    INLINE type read_##type(const void *at)                                                        \
    {                                                                                              \
        type value;                                                                                \
        memcpy(&value, at, sizeof(value));                                                         \
        return value;                                                                              \
    }
VECTOR_READ(f32v)
VECTOR_READ(f32h)
VECTOR_READ(f64v)
VECTOR_READ(i32v)
VECTOR_READ(i32h)
VECTOR_READ(i64v)
VECTOR_READ(u16h)

/* Whole registers to memory; past the caches if @stream, and then @at is aligned to one. */
INLINE void write_i32v(void *at, i32v value, bool stream)
{
    if (!stream) {
        memcpy(at, &value, sizeof(value));
        return;
    }
#if VECTOR_BYTES == 64 && defined(__AVX512F__)
    _mm512_stream_si512((__m512i *)at, (__m512i)value);
#elif VECTOR_BYTES == 32 && defined(__AVX2__)
    _mm256_stream_si256((__m256i *)at, (__m256i)value);
#elif VECTOR_BYTES == 16 && defined(__SSE2__)
    _mm_stream_si128((__m128i *)at, (__m128i)value);
#else
    memcpy(at, &value, sizeof(value));
#endif
}

INLINE i32v select_i32v(i32v mask, i32v yes, i32v no)
{
    return (mask & yes) | (~mask & no);
}

INLINE i64v select_i64v(i64v mask, i64v yes, i64v no)
{
    return (mask & yes) | (~mask & no);
}

INLINE f32v abs_f32v(f32v a)
{
    return (f32v)((i32v)a & INT32_MAX);
}

INLINE bool any_i32v(i32v mask)
{
    int32_t any = 0;

    for (size_t lane = 0; lane < VECTOR_LANES_32; lane++) {
        any |= mask[lane];
    }
    return any != 0;
}

/* Compilers make more of these than they are. */
INLINE u32v widen_u16h(u16h a)
{
#if VECTOR_BYTES == 64 && defined(__AVX512F__)
    return (u32v)_mm512_cvtepu16_epi32((__m256i)a);
#elif VECTOR_BYTES == 32 && defined(__AVX2__)
    return (u32v)_mm256_cvtepu16_epi32((__m128i)a);
#else
    return __builtin_convertvector(a, u32v);
#endif
}

INLINE i64v widen_i32h(i32h a)
{
#if VECTOR_BYTES == 64 && defined(__AVX512F__)
    return (i64v)_mm512_cvtepi32_epi64((__m256i)a);
#elif VECTOR_BYTES == 32 && defined(__AVX2__)
    return (i64v)_mm256_cvtepi32_epi64((__m128i)a);
#else
    return __builtin_convertvector(a, i64v);
#endif
}

/* ---- f64 ---- */

INLINE f64v widen_f32h(f32h a)
{
#if VECTOR_BYTES == 64 && defined(__AVX512F__)
    return (f64v)_mm512_cvtps_pd((__m256)a);
#elif VECTOR_BYTES == 32 && defined(__AVX__)
    return (f64v)_mm256_cvtps_pd((__m128)a);
#else
    return __builtin_convertvector(a, f64v);
#endif
}

INLINE f32v narrow_f64v(f64v low, f64v high)
{
    return (f32v)join_i32h((i32h) __builtin_convertvector(low, f32h),
                           (i32h) __builtin_convertvector(high, f32h));
}

/*
 * a / divisor, correctly rounded, without a division (Markstein, IBM J. Res. Dev. 34, 1990): with
 * y = RN(1 / d) and q = RN(a y), RN(q - RN(d q - a) y) is RN(a / d).
 *
 * For an integer d of at most 2^50 this holds always. Scale a by a power of two so that a / d lies
 * in [2^52, 2^53), where f64 are the integers; then a is an integer, since a >= 2^52 d and has 53
 * bits. q is off from a / d by 2 or hardly more, and a multiple of 1/2, so d q - a is a multiple of
 * 1/2 below 2^52, which f64 holds exactly. What is rounded last differs from a / d by the error of
 * y alone, hence by at most 2 (1 + 2^-50) 2^-53. The nearest number halfway between two f64 is
 * further away: it is M / 2 with an odd M of 54 bits, so a / d is not M / 2 (a = d M / 2 has more
 * than 53 bits), and |a / d - M / 2| >= 1 / (2 d) >= 2^-51. (At the ends of the range the nearest
 * one is 1/4 or more away.) No step underflows, as a is 0 or at least 2^-149.
 *
 * The signs are such that -0 stays -0. An infinite a gives NaN.
 */
INLINE f64v divide_by_reciprocal(f64v a, f64v divisor, f64v reciprocal)
{
#if VECTOR_BYTES == 64 && defined(__AVX512F__)
    const f64v q = a * reciprocal;
    const __m512d off = _mm512_fmsub_pd((__m512d)divisor, (__m512d)q, (__m512d)a);
    return (f64v)_mm512_fnmadd_pd(off, (__m512d)reciprocal, (__m512d)q);
#elif VECTOR_BYTES == 32 && defined(__FMA__)
    const f64v q = a * reciprocal;
    const __m256d off = _mm256_fmsub_pd((__m256d)divisor, (__m256d)q, (__m256d)a);
    return (f64v)_mm256_fnmadd_pd(off, (__m256d)reciprocal, (__m256d)q);
#else
    (void)reciprocal;
    return a / divisor;
#endif
}

/* ---- bf16: the upper half of an f32 ---- */

INLINE f32v widen_bf16(u16h a)
{
    return (f32v)(widen_u16h(a) << 16);
}

INLINE u32v bits_of_bf16(f32v a)
{
    const u32v bits = (u32v)a;
    const u32v even = bits + 0x7FFF + ((bits >> 16) & 1); /* carries into what is kept */
    const i32v is_nan = a != a;
    const u32v quiet = bits | 0x00400000; /* a NaN whose lower half is cut off must stay one */

    return (u32v)select_i32v(is_nan, (i32v)quiet, (i32v)even) >> 16;
}

INLINE u16v narrow_u32v(u32v low, u32v high)
{
#if VECTOR_BYTES == 32 && defined(__AVX2__)
    const __m256i packed = _mm256_packus_epi32((__m256i)low, (__m256i)high);
    return (u16v)_mm256_permute4x64_epi64(packed, 0xD8); /* packs each half of the register */
#else
    return (u16v)join_i32h((i32h) __builtin_convertvector(low, u16h),
                           (i32h) __builtin_convertvector(high, u16h));
#endif
}

/* Rounded to nearest, ties to even; NaN stays NaN. */
INLINE u16v narrow_bf16(f32v low, f32v high)
{
    return narrow_u32v(bits_of_bf16(low), bits_of_bf16(high));
}

/* ---- f16 ---- */

INLINE f32v widen_f16(u16h a)
{
#if VECTOR_BYTES == 64 && defined(__AVX512F__)
    return (f32v)_mm512_cvtph_ps((__m256i)a);
#elif VECTOR_BYTES == 32 && defined(__F16C__)
    return (f32v)_mm256_cvtph_ps((__m128i)a);
#else
    const u32v bits = widen_u16h(a);
    const u32v rest = (bits & 0x7FFF) << 13;
    /* Exponent and fraction stand where f32 has them, too small by 2^(127 - 15). */
    const u32v finite = (u32v)((f32v)rest * 0x1p112f);
    const i32v is_finite = (i32v)rest < 0x7C00 << 13;
    const u32v quiet = (u32v)((i32v)rest > 0x7C00 << 13) & 0x00400000;
    const u32v wide = (u32v)select_i32v(is_finite, (i32v)finite, (i32v)(rest | quiet | 0x7F800000));
    return (f32v)(wide | (bits & 0x8000) << 16);
#endif
}

/* Without instructions for it. */
INLINE u32v bits_of_f16(f32v a)
{
    const u32v bits = (u32v)a, sign = bits >> 16 & 0x8000, rest = bits & 0x7FFFFFFF;
    const u32v normal = (rest + (0xC8000FFF + (rest >> 13 & 1))) >> 13;
    /* Adding 1/2 rounds at 2^-24, the unit of subnormal f16. */
    const u32v small = (u32v)((f32v)rest + 0.5f) - 0x3F000000;
    const u32v large = (u32v)((i32v)rest > 0x7F800000) & (0x200 | (rest >> 13 & 0x3FF));
    const i32v is_small = (i32v)rest < 0x38800000;  /* 2^-14 */
    const i32v is_large = (i32v)rest >= 0x477FF000; /* halfway from the largest to the next */
    const i32v other = select_i32v(is_large, (i32v)(large | 0x7C00), (i32v)normal);

    return (u32v)select_i32v(is_small, (i32v)small, other) | sign;
}

/* Rounded to nearest, ties to even; NaN stays NaN. */
INLINE u16v narrow_f16(f32v low, f32v high)
{
#if VECTOR_BYTES == 64 && defined(__AVX512F__)
    /* Without optimisation the intrinsic is a macro that gives a mask as -1. */
#pragma GCC diagnostic push
#pragma GCC diagnostic ignored "-Wsign-conversion"
    return (u16v)join_i32h((i32h)_mm512_cvtps_ph((__m512)low, _MM_FROUND_TO_NEAREST_INT),
                           (i32h)_mm512_cvtps_ph((__m512)high, _MM_FROUND_TO_NEAREST_INT));
#pragma GCC diagnostic pop
#elif VECTOR_BYTES == 32 && defined(__F16C__)
    return (u16v)join_i32h((i32h)_mm256_cvtps_ph((__m256)low, _MM_FROUND_TO_NEAREST_INT),
                           (i32h)_mm256_cvtps_ph((__m256)high, _MM_FROUND_TO_NEAREST_INT));
#else
    return narrow_u32v(bits_of_f16(low), bits_of_f16(high));
#endif
}

#endif
