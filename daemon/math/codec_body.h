/* The kernels of codec.h at the width of vector.h, for whole blocks; and their table,
 * codec_kernels_here. Included once by each kernel_*.c. */
#include "daemon/math/codec.h"
#include "daemon/math/reduce_types.h"

#define BLOCK_VECTORS (CODEC_BLOCK / VECTOR_LANES_32)
#define INT8_BLOCK_BYTES (2 + CODEC_BLOCK)
/* Values are asked for so many others early, and their places when they are written: they come from
 * memory, and the processor's own prefetcher stops at every page. */
#define AHEAD 512

/* ---- bytes and vectors of 32 bits ---- */

INLINE i32v read_int8(const int8_t *at)
{
#if VECTOR_BYTES == 64 && defined(__AVX512F__)
    return (i32v)_mm512_cvtepi8_epi32(_mm_loadu_si128((const __m128i_u *)(const void *)at));
#elif VECTOR_BYTES == 32 && defined(__AVX2__)
    return (i32v)_mm256_cvtepi8_epi32(_mm_loadl_epi64((const __m128i_u *)(const void *)at));
#else
    i32v value;

    for (size_t lane = 0; lane < VECTOR_LANES_32; lane++) {
        value[lane] = at[lane];
    }
    return value;
#endif
}

/* Four vectors of numbers that a byte holds. */
INLINE void write_int8(int8_t *at, const i32v q[4])
{
#if VECTOR_BYTES == 64 && defined(__AVX512F__)
    for (size_t v = 0; v < 4; v++) {
        _mm_storeu_si128((__m128i_u *)(void *)(at + v * VECTOR_LANES_32),
                         _mm512_cvtepi32_epi8((__m512i)q[v]));
    }
#elif VECTOR_BYTES == 32 && defined(__AVX2__)
    const __m256i low = _mm256_packs_epi32((__m256i)q[0], (__m256i)q[1]);
    const __m256i high = _mm256_packs_epi32((__m256i)q[2], (__m256i)q[3]);
    const __m256i mixed = _mm256_packs_epi16(low, high); /* packs each half of the register */
    const __m256i order = _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7);
    _mm256_storeu_si256((__m256i_u *)(void *)at, _mm256_permutevar8x32_epi32(mixed, order));
#elif VECTOR_BYTES == 16 && defined(__SSE2__)
    const __m128i low = _mm_packs_epi32((__m128i)q[0], (__m128i)q[1]);
    const __m128i high = _mm_packs_epi32((__m128i)q[2], (__m128i)q[3]);
    _mm_storeu_si128((__m128i_u *)(void *)at, _mm_packs_epi16(low, high));
#else
    for (size_t v = 0; v < 4; v++) {
        for (size_t lane = 0; lane < VECTOR_LANES_32; lane++) {
            at[v * VECTOR_LANES_32 + lane] = (int8_t)q[v][lane];
        }
    }
#endif
}

INLINE float float_of_bits(uint32_t bits)
{
    float value;

    memcpy(&value, &bits, sizeof(value));
    return value;
}

/* Of lanes that are not negative. */
INLINE int32_t largest_lane(i32v a)
{
#if VECTOR_BYTES == 64 && defined(__AVX512F__)
    return _mm512_reduce_max_epi32((__m512i)a);
#else
    int32_t most = 0;

    for (size_t lane = 0; lane < VECTOR_LANES_32; lane++) {
        most = a[lane] > most ? a[lane] : most;
    }
    return most;
#endif
}

/* ---- the values of int8 ---- */

#define LEAST_SCALE_BITS 0x30000000 /* 2^-31, whose fourth power is still a normal number */

INLINE f32v square_root(f32v a)
{
#if VECTOR_BYTES == 64 && defined(__AVX512F__)
    return (f32v)_mm512_sqrt_ps((__m512)a);
#elif VECTOR_BYTES == 32 && defined(__AVX2__)
    return (f32v)_mm256_sqrt_ps((__m256)a);
#elif VECTOR_BYTES == 16 && defined(__SSE2__)
    return (f32v)_mm_sqrt_ps((__m128)a);
#else
    for (size_t lane = 0; lane < VECTOR_LANES_32; lane++) {
        a[lane] = __builtin_sqrtf(a[lane]);
    }
    return a;
#endif
}

INLINE f32v fourth_root(f32v a)
{
    return square_root(square_root(a));
}

/* The magnitude that @q stands for. */
INLINE f32v int8_magnitude(i32v q, float scale)
{
    const f32v root = __builtin_convertvector(q, f32v) * scale;
    const f32v square = root * root;

    return square * square;
}

/* @magnitude, with the highest bit of @sign. */
INLINE f32v with_sign(f32v magnitude, i32v sign)
{
    return (f32v)((i32v)magnitude | (sign & INT32_MIN));
}

/* ---- encoding ---- */

/*
 * Blocks of int8 are encoded as many at a time as a vector has lanes: a block's scale needs all of
 * its values, two roots and two divisions, which the next block need not wait for.
 */
#define GROUP_BLOCKS VECTOR_LANES_32

INLINE f32v sum_with_residual(const float *src, const float *residual, size_t i)
{
    const f32v x = read_f32v(src + i);

    return residual ? x + read_f32v(residual + i) : x;
}

/* The bits of a block's largest magnitude; a NaN's are the largest. */
INLINE int32_t largest_magnitude(const float *src, const float *residual)
{
    i32v most = {0};

    for (size_t i = 0; i < CODEC_BLOCK; i += VECTOR_LANES_32) {
        most = max_i32v(most, (i32v)sum_with_residual(src, residual, i) & INT32_MAX);
    }
    return largest_lane(most);
}

/* The scales of blocks whose largest magnitudes have these bits. */
INLINE f32v int8_scales(i32v most)
{
    const i32v least = (i32v){0} + LEAST_SCALE_BITS;
    const u32v step = (u32v)(fourth_root((f32v)most) / 127.0f);

    return (f32v)max_i32v((i32v)((step + 0xFFFF) & 0xFFFF0000), least);
}

/* A block without a finite form. */
static void encode_int8_none(const float *residual, float *ret_residual, uint8_t *wire)
{
    const uint16_t none = 0x7FC0;

    memcpy(wire, &none, sizeof(none));
    memset(wire + sizeof(none), 0, CODEC_BLOCK);
    if (ret_residual && residual) {
        memmove(ret_residual, residual, CODEC_BLOCK * sizeof(float));
    } else if (ret_residual) {
        memset(ret_residual, 0, CODEC_BLOCK * sizeof(float));
    }
}

INLINE void encode_int8_block(const float *src, const float *residual, float *ret_residual,
                              uint32_t scale_bits, float inverse, uint8_t *wire)
{
    const float scale = float_of_bits(scale_bits);
    const uint16_t word = (uint16_t)(scale_bits >> 16);
    /* The residuals of an idle block would stay subnormal, which is slow on some processors. */
    const int32_t kept = scale_bits == LEAST_SCALE_BITS ? 0 : -1;
    i32v q[BLOCK_VECTORS];

    memcpy(wire, &word, sizeof(word));
    for (size_t v = 0; v < BLOCK_VECTORS; v++) {
        const size_t i = v * VECTOR_LANES_32;
        const f32v x = sum_with_residual(src, residual, i);
        const f32v size = abs_f32v(x);
        /* Rounding the root could more than double a small value, which then never comes to rest.
         * So the values on both sides are compared. A comparison gives -1 where it holds. */
        i32v low = __builtin_convertvector(fourth_root(size) * inverse, i32v);
        low += low > 126;
        const f32v below = int8_magnitude(low, scale), above = int8_magnitude(low + 1, scale);
        const i32v is_above = size - below > above - size;
        const i32v is_negative = (i32v)x >> 31;
        q[v] = ((low - is_above) ^ is_negative) - is_negative;
        if (ret_residual) {
            const f32v sent = (f32v)select_i32v(is_above, (i32v)above, (i32v)below);
            write_i32v(ret_residual + i, (i32v)(x - with_sign(sent, (i32v)x)) & kept, false);
        }
    }
    for (size_t v = 0; v < BLOCK_VECTORS; v += 4) {
        write_int8((int8_t *)wire + sizeof(word) + v * VECTOR_LANES_32, q + v);
    }
}

/* @count blocks of a group. */
INLINE bool encode_int8_group(const float *src, const float *residual, float *ret_residual,
                              size_t count, uint8_t *wire)
{
    int32_t most[GROUP_BLOCKS] = {0};
    bool finite = true;

    for (size_t b = 0; b < count; b++) {
        const size_t at = b * CODEC_BLOCK;
        for (size_t i = at + AHEAD; i < at + AHEAD + CODEC_BLOCK; i += 16) {
            __builtin_prefetch(src + i);
            if (ret_residual) {
                __builtin_prefetch(ret_residual + i, 1);
            }
        }
        most[b] = largest_magnitude(src + at, residual ? residual + at : NULL);
    }
    const f32v scales = int8_scales(read_i32v(most)), inverses = 1.0f / scales;
    for (size_t b = 0; b < count; b++) {
        const size_t at = b * CODEC_BLOCK;
        const float *before = residual ? residual + at : NULL;
        float *after = ret_residual ? ret_residual + at : NULL;
        if (float_of_bits((uint32_t)most[b]) <= CODEC_INT8_MAX) {
            encode_int8_block(src + at, before, after, ((u32v)scales)[b], inverses[b],
                              wire + b * INT8_BLOCK_BYTES);
        } else {
            encode_int8_none(before, after, wire + b * INT8_BLOCK_BYTES);
            finite = false;
        }
    }
    return finite;
}

static bool encode_int8(const float *src, const float *residual, float *ret_residual, size_t blocks,
                        uint8_t *wire)
{
    bool finite = true;

    for (size_t b = 0; b < blocks; b += GROUP_BLOCKS) {
        const size_t at = b * CODEC_BLOCK;
        const size_t count = blocks - b < GROUP_BLOCKS ? blocks - b : GROUP_BLOCKS;
        finite &= encode_int8_group(src + at, residual ? residual + at : NULL,
                                    ret_residual ? ret_residual + at : NULL, count,
                                    wire + b * INT8_BLOCK_BYTES);
    }
    return finite;
}

/* The bf16 of a vector, in the upper half of each lane, and its residual. */
INLINE u32v encode_bf16_vector(const float *src, const float *residual, float *ret_residual,
                               i32v *bad)
{
    const f32v old = residual ? read_f32v(residual) : (f32v){0};
    const f32v x = residual ? read_f32v(src) + old : read_f32v(src);
    const u32v bits = bits_of_bf16(x);
    const f32v decoded = (f32v)(bits << 16);
    const i32v is_bad = (i32v)(bits << 16 & 0x7FFFFFFF) >= 0x7F800000;

    *bad |= is_bad;
    if (ret_residual) {
        write_i32v(ret_residual, select_i32v(is_bad, (i32v)old, (i32v)(x - decoded)), false);
    }
    return bits;
}

static bool encode_bf16(const float *src, const float *residual, float *ret_residual, size_t blocks,
                        uint8_t *wire)
{
    i32v bad = {0};

    for (size_t i = 0; i < blocks * CODEC_BLOCK; i += 2 * VECTOR_LANES_32) {
        const size_t j = i + VECTOR_LANES_32;
        const u32v low = encode_bf16_vector(src + i, residual ? residual + i : NULL,
                                            ret_residual ? ret_residual + i : NULL, &bad);
        const u32v high = encode_bf16_vector(src + j, residual ? residual + j : NULL,
                                             ret_residual ? ret_residual + j : NULL, &bad);
        write_i32v(wire + 2 * i, (i32v)narrow_u32v(low, high), false);
    }
    return !any_i32v(bad);
}

/* ---- decoding ---- */

INLINE f32v decode_f32_vector(const uint8_t *wire, size_t i)
{
    return read_f32v(wire + 4 * i);
}

INLINE f32v decode_bf16_vector(const uint8_t *wire, size_t i)
{
    return widen_bf16(read_u16h(wire + 2 * i));
}

INLINE f32v decode_int8_vector(const uint8_t *wire, size_t i)
{
    const uint8_t *block = wire + i / CODEC_BLOCK * INT8_BLOCK_BYTES;
    uint16_t word;

    memcpy(&word, block, sizeof(word));
    const i32v q = read_int8((const int8_t *)block + sizeof(word) + i % CODEC_BLOCK);
    return with_sign(int8_magnitude(q, float_of_bits((uint32_t)word << 16)), q);
}

/* acc[i] = or += x', and dst[i] = x'. */
#define CODEC_LOOPS(name)                                                                          \
    static void add_##name(double *acc, const uint8_t *wire, size_t blocks, bool first)            \
    {                                                                                              \
        for (size_t i = 0; i < blocks * CODEC_BLOCK; i += VECTOR_LANES_32) {                       \
            const f32v x = decode_##name##_vector(wire, i);                                        \
            __builtin_prefetch(wire + (i + AHEAD) * WIRE_OF_##name);                               \
            f64v low = widen_f32h(low_f32v(x)), high = widen_f32h(high_f32v(x));                   \
            if (!first) {                                                                          \
                low = read_f64v(acc + i) + low;                                                    \
                high = read_f64v(acc + i + VECTOR_LANES_64) + high;                                \
            }                                                                                      \
            write_i32v(acc + i, (i32v)low, false);                                                 \
            write_i32v(acc + i + VECTOR_LANES_64, (i32v)high, false);                              \
        }                                                                                          \
    }                                                                                              \
    static void decode_##name(float *dst, const uint8_t *wire, size_t blocks)                      \
    {                                                                                              \
        for (size_t i = 0; i < blocks * CODEC_BLOCK; i += VECTOR_LANES_32) {                       \
            __builtin_prefetch(dst + i + AHEAD, 1);                                                \
            write_i32v(dst + i, (i32v)decode_##name##_vector(wire, i), false);                     \
        }                                                                                          \
    }
#define WIRE_OF_f32 4
#define WIRE_OF_bf16 2
#define WIRE_OF_int8 1
CODEC_LOOPS(f32)
CODEC_LOOPS(bf16)
CODEC_LOOPS(int8)

static bool finish_sums(float *dst, const double *acc, size_t blocks, const struct kernel_how *how)
{
    f32v bad = {0};

    for (size_t i = 0; i < blocks * CODEC_BLOCK; i += 4 * VECTOR_LANES_64) {
        __builtin_prefetch(dst + i + AHEAD, 1);
        __builtin_prefetch(dst + i + AHEAD + 2 * VECTOR_LANES_64, 1);
        finish4_f32_wide(dst + i, read_f64v(acc + i), read_f64v(acc + i + VECTOR_LANES_64),
                         read_f64v(acc + i + 2 * VECTOR_LANES_64),
                         read_f64v(acc + i + 3 * VECTOR_LANES_64), how, false, &bad);
    }
    return !any_i32v((i32v)(bad != bad));
}

static const struct codec_kernels codec_kernels_here = {
    .encode = {[CODEC_BF16] = encode_bf16, [CODEC_INT8] = encode_int8},
    .add = {[CODEC_F32] = add_f32, [CODEC_BF16] = add_bf16, [CODEC_INT8] = add_int8},
    .decode = {[CODEC_F32] = decode_f32, [CODEC_BF16] = decode_bf16, [CODEC_INT8] = decode_int8},
    .finish = finish_sums,
};
