/*
 * The bf16 products of the library over an emulation of their three instructions, as the Intel
 * Software Developer's Manual defines them: subnormals count as 0, and rounding is to nearest even.
 */
#include "tests/unit/attention/test_attention_operands.h"

#include <math.h>
#include <string.h>

#define BF16_TABLE bf16_emulated
#define KERNEL_TARGET
#define VEC_WIDTH 16

typedef float vec __attribute__((vector_size(64)));
typedef uint32_t words __attribute__((vector_size(64)));
typedef uint16_t halves __attribute__((vector_size(64)));

static inline vec vec_set(float x)
{
    return (vec){x, x, x, x, x, x, x, x, x, x, x, x, x, x, x, x};
}

static inline vec vec_part_load(const float *p, int64_t n, float fill)
{
    vec x = vec_set(fill);

    memcpy(&x, p, (size_t)n * sizeof(*p));
    return x;
}

static inline void vec_part_store(float *p, int64_t n, vec x)
{
    memcpy(p, &x, (size_t)n * sizeof(*p));
}

#define vec_load(p) vec_part_load(p, VEC_WIDTH, 0)
#define vec_store(p, x) vec_part_store(p, VEC_WIDTH, x)

static __attribute__((noinline)) vec vec_fma(vec a, vec b, vec c)
{
    for (int i = 0; i < VEC_WIDTH; i++) {
        c[i] = fmaf(a[i], b[i], c[i]);
    }
    return c;
}

static words vec_load_16(const void *p)
{
    uint16_t from[VEC_WIDTH];
    words x = {0};

    memcpy(from, p, sizeof(from));
    for (int i = 0; i < VEC_WIDTH; i++) {
        x[i] = from[i];
    }
    return x;
}

static inline float flushed(float x)
{
    return fabsf(x) < 0x1p-126f ? copysignf(0, x) : x;
}

/* The product is exact in double, and double is wide enough to round the sum twice without harm. */
static inline float multiply_add(float a, float b, float sum)
{
    return flushed((float)((double)flushed(a) * (double)flushed(b) + (double)flushed(sum)));
}

static __attribute__((noinline)) vec emulated_dot(vec a, vec b, vec sum)
{
    const vec a_high = (vec)((words)a & 0xffff0000);
    const vec b_high = (vec)((words)b & 0xffff0000);
    const vec a_low = (vec)((words)a << 16);
    const vec b_low = (vec)((words)b << 16);

    for (int i = 0; i < VEC_WIDTH; i++) {
        sum[i] = multiply_add(a_low[i], b_low[i], multiply_add(a_high[i], b_high[i], sum[i]));
    }
    return sum;
}

#define vec_dot emulated_dot

static vec vec_round(vec first, vec second)
{
    halves result = {0};

    for (int i = 0; i < 2 * VEC_WIDTH; i++) {
        const float x = flushed(i < VEC_WIDTH ? first[i] : second[i - VEC_WIDTH]);
        uint32_t word;

        memcpy(&word, &x, sizeof(word));
        result[i] =
            (uint16_t)((isnan(x) ? word | 0x400000 : word + 0x7fff + (word >> 16 & 1)) >> 16);
    }
    return (vec)result;
}

static vec vec_permute_16(vec x, const uint16_t *order)
{
    const halves from = (halves)x;
    halves result = {0};

    for (int i = 0; i < 2 * VEC_WIDTH; i++) {
        result[i] = from[order[i] & 31];
    }
    return (vec)result;
}

#include "client/attention/bf16_body.h"
