/*
 * widen() and narrow() of kernels.h; a part of kernels_body.h. vec_load_f16() and vec_store_f16()
 * convert VEC_WIDTH values of f16, and vec_load_16() loads as many 16-bit integers.
 */
#include <seqsync/types.h>

typedef uint16_t halves __attribute__((vector_size(VEC_WIDTH * 2)));

KERNEL_TARGET static inline vec vec_widen(uint32_t dtype, const void *from)
{
    return dtype == SEQSYNC_F16 ? vec_load_f16(from) : vec_of(vec_load_16(from) << 16);
}

KERNEL_TARGET static inline void vec_narrow(uint32_t dtype, void *to, vec x)
{
    if (dtype == SEQSYNC_F16) {
        vec_store_f16(to, x);
        return;
    }
    const bits word = bits_of(x);
    const bits is_nan = (bits)((signed_bits)(word & 0x7fffffff) > 0x7f800000);
    const bits rounded = word + 0x7fff + (word >> 16 & 1);
    const halves result =
        __builtin_convertvector(((rounded & ~is_nan) | ((word | 0x400000) & is_nan)) >> 16, halves);

    memcpy(to, &result, sizeof(result));
}

KERNEL_TARGET static void widen(uint32_t dtype, float *to, const void *from, int64_t n)
{
    int64_t i = 0;

    for (; i + VEC_WIDTH <= n; i += VEC_WIDTH) {
        vec_store(to + i, vec_widen(dtype, (const uint16_t *)from + i));
    }
    if (i < n) {
        uint16_t part[VEC_WIDTH] = {0};

        memcpy(part, (const uint16_t *)from + i, (size_t)(n - i) * sizeof(part[0]));
        vec_part_store(to + i, n - i, vec_widen(dtype, part));
    }
}

KERNEL_TARGET static void narrow(uint32_t dtype, void *to, const float *from, int64_t n)
{
    int64_t i = 0;

    for (; i + VEC_WIDTH <= n; i += VEC_WIDTH) {
        vec_narrow(dtype, (uint16_t *)to + i, vec_load(from + i));
    }
    if (i < n) {
        uint16_t part[VEC_WIDTH];

        vec_narrow(dtype, part, vec_part_load(from + i, n - i, 0.0f));
        memcpy((uint16_t *)to + i, part, (size_t)(n - i) * sizeof(part[0]));
    }
}
