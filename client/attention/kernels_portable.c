/* The kernels in plain C, one element at a time: for any processor, and the yardstick of the
 * others. */
#include "client/attention/kernels.h"

#include <cblas.h>
#include <math.h>
#include <string.h>

#define KERNEL_NAME "portable"
#define KERNEL_TABLE kernels_portable
#define KERNEL_TARGET
#define VEC_WIDTH 1

typedef float vec;

static inline vec vec_set(float x)
{
    return x;
}

static inline vec vec_load(const float *p)
{
    return *p;
}

static inline void vec_store(float *p, vec x)
{
    *p = x;
}

/* A vector of one element has no parts; the calls exist for the compiler's sake. */
static inline vec vec_part_load(const float *p, int64_t n, float fill)
{
    return n > 0 ? *p : fill;
}

static inline void vec_part_store(float *p, int64_t n, vec x)
{
    if (n > 0) {
        *p = x;
    }
}

static inline vec vec_add(vec a, vec b)
{
    return a + b;
}

static inline vec vec_sub(vec a, vec b)
{
    return a - b;
}

static inline vec vec_mul(vec a, vec b)
{
    return a * b;
}

static inline vec vec_fma(vec a, vec b, vec c)
{
    return a * b + c;
}

static inline vec vec_max(vec a, vec b)
{
    return a > b ? a : b;
}

static inline vec vec_min(vec a, vec b)
{
    return a < b ? a : b;
}

static inline vec vec_exponent(vec t)
{
    uint32_t bits;

    memcpy(&bits, &t, sizeof(bits));
    bits <<= 23;
    memcpy(&t, &bits, sizeof(t));
    return t;
}

static inline float vec_reduce_max(vec x)
{
    return x;
}

static inline float vec_reduce_add(vec x)
{
    return x;
}

static inline vec vec_div(vec a, vec b)
{
    return a / b;
}

static inline uint32_t load_16(const void *p)
{
    uint16_t half;

    memcpy(&half, p, sizeof(half));
    return half;
}

#define vec_load_16(p) ((bits){load_16(p)})

static inline vec vec_load_f16(const void *p)
{
    const uint32_t half = load_16(p);
    const uint32_t rest = half & 0x7fff;
    const uint32_t word = rest >= 0x7c00 ? rest << 13 | 0x7f800000 : (rest << 13) + (112u << 23);
    float x;

    memcpy(&x, &word, sizeof(x));
    x = rest < 0x400 ? (float)rest * 0x1p-24f : x;
    return half & 0x8000 ? -x : x;
}

/* In integers, so that the rounding mode does not matter. */
static inline void vec_store_f16(void *p, vec x)
{
    uint32_t word;
    uint32_t half;

    memcpy(&word, &x, sizeof(word));
    const uint32_t rest = word & 0x7fffffff;
    const uint32_t exponent = rest >> 23;

    if (exponent > 142) {
        half = rest > 0x7f800000 ? 0x7e00 : 0x7c00;
    } else if (exponent < 102) {
        half = 0;
    } else {
        const bool normal = exponent > 112;
        const uint32_t shift = normal ? 13 : 126 - exponent;
        const uint32_t value = normal ? rest - (112u << 23) : (rest & 0x7fffff) | 0x800000;

        half = (value + (1u << (shift - 1)) - 1 + (value >> shift & 1)) >> shift;
    }
    memcpy(p, &(uint16_t){(uint16_t)(half | (word >> 16 & 0x8000))}, sizeof(uint16_t));
}

static void multiply(const struct product *p)
{
    const bool transposed = p->a_column_stride != 1;

    cblas_sgemm(CblasRowMajor, transposed ? CblasTrans : CblasNoTrans, CblasNoTrans,
                (blasint)p->rows, (blasint)p->columns, (blasint)p->depth, p->alpha, p->a,
                (blasint)(transposed ? p->a_column_stride : p->a_row_stride), p->b,
                (blasint)p->b_stride, p->add ? 1.0f : 0.0f, p->c, (blasint)p->c_stride);
}

#include "client/attention/kernels_body.h"
