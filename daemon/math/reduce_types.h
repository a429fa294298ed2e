/* What reduce.h says of each type and operation, four vectors at a time: how sources join, and how
 * results are scaled, checked and rounded. */
#ifndef SEQSYNC_MATH_REDUCE_TYPES_H
#define SEQSYNC_MATH_REDUCE_TYPES_H

#include "daemon/math/kernel.h"
#include "daemon/math/vector.h"

/* ---- results ---- */

/* Times 0 a number is 0, and what is none is NaN, which stays. */
INLINE void finish_f32(float *at, f32v value, bool stream, f32v *bad)
{
    *bad += value * 0.0f;
    write_i32v(at, (i32v)value, stream);
}

INLINE void finish4_f32(float *at, f32v a, f32v b, f32v c, f32v d, const struct kernel_how *how,
                        bool stream, f32v *bad)
{
    (void)how;
    finish_f32(at, a, stream, bad);
    finish_f32(at + VECTOR_LANES_32, b, stream, bad);
    finish_f32(at + 2 * VECTOR_LANES_32, c, stream, bad);
    finish_f32(at + 3 * VECTOR_LANES_32, d, stream, bad);
}

INLINE f64v scale_f64(f64v a, const struct kernel_how *how)
{
    const f64v zero = {0};

    switch (how->scale) {
    case KERNEL_SCALE_NONE:
        break;
    case KERNEL_SCALE_RECIPROCAL:
        return divide_by_reciprocal(a, zero + how->divisor, zero + how->reciprocal);
    case KERNEL_SCALE_DIVIDE:
        return a / how->divisor;
    }
    return a;
}

INLINE void finish4_f32_wide(float *at, f64v a, f64v b, f64v c, f64v d,
                             const struct kernel_how *how, bool stream, f32v *bad)
{
    const f32v low = narrow_f64v(scale_f64(a, how), scale_f64(b, how));
    const f32v high = narrow_f64v(scale_f64(c, how), scale_f64(d, how));

    finish_f32(at, low, stream, bad);
    finish_f32(at + VECTOR_LANES_32, high, stream, bad);
}

INLINE void finish_f64(double *at, f64v value, const struct kernel_how *how, bool stream, f64v *bad)
{
    value = how->scale == KERNEL_SCALE_NONE ? value : value / how->divisor;
    *bad += value * 0.0;
    write_i32v(at, (i32v)value, stream);
}

INLINE void finish4_f64(double *at, f64v a, f64v b, f64v c, f64v d, const struct kernel_how *how,
                        bool stream, f64v *bad)
{
    finish_f64(at, a, how, stream, bad);
    finish_f64(at + VECTOR_LANES_64, b, how, stream, bad);
    finish_f64(at + 2 * VECTOR_LANES_64, c, how, stream, bad);
    finish_f64(at + 3 * VECTOR_LANES_64, d, how, stream, bad);
}

/* Sums of halves, in f32: @limit is the first magnitude that rounds to infinity. */
INLINE f32v finish_half(f32v value, float limit, const struct kernel_how *how, i32v *bad)
{
    value = how->scale == KERNEL_SCALE_NONE ? value : value / (float)how->divisor;
    *bad |= ~(i32v)(abs_f32v(value) < limit);
    return value;
}

#define FINISH4_HALF(type, limit)                                                                  \
    INLINE void finish4_##type(uint16_t *at, f32v a, f32v b, f32v c, f32v d,                       \
                               const struct kernel_how *how, bool stream, i32v *bad)               \
    {                                                                                              \
        a = finish_half(a, limit, how, bad);                                                       \
        b = finish_half(b, limit, how, bad);                                                       \
        c = finish_half(c, limit, how, bad);                                                       \
        d = finish_half(d, limit, how, bad);                                                       \
        write_i32v(at, (i32v)narrow_##type(a, b), stream);                                         \
        write_i32v(at + 2 * VECTOR_LANES_32, (i32v)narrow_##type(c, d), stream);                   \
    }
FINISH4_HALF(bf16, 0x1.ffp127f)
FINISH4_HALF(f16, 65520.0f)

#define FINISH4_INTEGER(type, element, lanes)                                                      \
    INLINE void finish4_##type(element *at, type a, type b, type c, type d,                        \
                               const struct kernel_how *how, bool stream, i32v *bad)               \
    {                                                                                              \
        (void)how;                                                                                 \
        (void)bad;                                                                                 \
        write_i32v(at, (i32v)a, stream);                                                           \
        write_i32v(at + (lanes), (i32v)b, stream);                                                 \
        write_i32v(at + 2 * (lanes), (i32v)c, stream);                                             \
        write_i32v(at + 3 * (lanes), (i32v)d, stream);                                             \
    }
FINISH4_INTEGER(i32v, int32_t, VECTOR_LANES_32)
FINISH4_INTEGER(i64v, int64_t, VECTOR_LANES_64)

INLINE i32v narrow_i64v(i64v low, i64v high, i32v *bad)
{
    const i32h l = __builtin_convertvector(low, i32h), h = __builtin_convertvector(high, i32h);

    *bad |= (i32v)(widen_i32h(l) != low);
    *bad |= (i32v)(widen_i32h(h) != high);
    return join_i32h(l, h);
}

INLINE void finish4_i32_wide(int32_t *at, i64v a, i64v b, i64v c, i64v d,
                             const struct kernel_how *how, bool stream, i32v *bad)
{
    (void)how;
    write_i32v(at, narrow_i64v(a, b, bad), stream);
    write_i32v(at + VECTOR_LANES_32, narrow_i64v(c, d, bad), stream);
}

/* ---- i64 in 128 bits, so that a sum within the range is right whatever lies on the way ---- */

struct i128v {
    i64v low;
    i64v over; /* how often @low went over the top, less how often below the bottom */
};

INLINE struct i128v widen_i64v(i64v a)
{
    return (struct i128v){.low = a};
}

INLINE struct i128v add_i128v(struct i128v a, struct i128v b)
{
    const i64v sum = (i64v)((u64v)a.low + (u64v)b.low), zero = {0};
    const i64v wrapped = ((a.low ^ sum) & (b.low ^ sum)) < zero;
    const i64v direction = (b.low < zero) | 1;

    return (struct i128v){.low = sum, .over = a.over + (wrapped & direction)};
}

INLINE void finish4_i128(int64_t *at, struct i128v a, struct i128v b, struct i128v c,
                         struct i128v d, const struct kernel_how *how, bool stream, i32v *bad)
{
    *bad |= (i32v)(a.over | b.over | c.over | d.over);
    finish4_i64v(at, a.low, b.low, c.low, d.low, how, stream, bad);
}

/* ---- smallest and largest: the first of equals, and the last NaN if there is one ---- */

INLINE f32v min_f32v(f32v a, f32v b)
{
    return (f32v)select_i32v((b < a) | (b != b), (i32v)b, (i32v)a);
}

INLINE f32v max_f32v(f32v a, f32v b)
{
    return (f32v)select_i32v((b > a) | (b != b), (i32v)b, (i32v)a);
}

INLINE f64v min_f64v(f64v a, f64v b)
{
    return (f64v)select_i64v((b < a) | (b != b), (i64v)b, (i64v)a);
}

INLINE f64v max_f64v(f64v a, f64v b)
{
    return (f64v)select_i64v((b > a) | (b != b), (i64v)b, (i64v)a);
}

INLINE i32v min_i32v(i32v a, i32v b)
{
    return select_i32v(b < a, b, a);
}

INLINE i32v max_i32v(i32v a, i32v b)
{
    return select_i32v(b > a, b, a);
}

INLINE i64v min_i64v(i64v a, i64v b)
{
    return select_i64v(b < a, b, a);
}

INLINE i64v max_i64v(i64v a, i64v b)
{
    return select_i64v(b > a, b, a);
}

#endif
