/* The lanes of the vector type of kernels_body.h as integers, with the operators of C. */
#ifndef SEQSYNC_ATTENTION_BITS_BODY_H
#define SEQSYNC_ATTENTION_BITS_BODY_H

#include <stdint.h>
#include <string.h>

typedef uint32_t bits __attribute__((vector_size(VEC_WIDTH * 4)));
typedef int32_t signed_bits __attribute__((vector_size(VEC_WIDTH * 4)));

KERNEL_TARGET static inline bits bits_of(vec x)
{
    bits ret;

    memcpy(&ret, &x, sizeof(ret));
    return ret;
}

KERNEL_TARGET static inline vec vec_of(bits x)
{
    vec ret;

    memcpy(&ret, &x, sizeof(ret));
    return ret;
}

/* The first @n >= 1 floats at @p, or a whole vector of them; the other lanes are 0. */
KERNEL_TARGET static inline vec vec_load_upto(const float *p, int64_t n)
{
    return n >= VEC_WIDTH ? vec_load(p) : vec_part_load(p, n, 0.0f);
}

/* The same of 16-bit values, each in the low half of its lane. */
KERNEL_TARGET static inline bits bits_load_upto(const void *p, int64_t n)
{
    if (n >= VEC_WIDTH) {
        return vec_load_16(p);
    }
    uint16_t part[VEC_WIDTH] = {0};

    memcpy(part, p, (size_t)n * sizeof(part[0]));
    return vec_load_16((const void *)part);
}

KERNEL_TARGET static inline void vec_store_upto(float *p, int64_t n, vec x)
{
    if (n >= VEC_WIDTH) {
        vec_store(p, x);
    } else {
        vec_part_store(p, n, x);
    }
}

#endif
