/* The kernels for AVX-512, with and without the bf16 products of kernels_avx512_bf16.c. */
#include "client/attention/kernels.h"

#if defined(__x86_64__)
#include "client/attention/vec_avx512.h"

#define KERNEL_NAME "avx512"
#define KERNEL_TABLE kernels_avx512
#define KERNEL_TARGET __attribute__((target("avx512f")))

#define TILE_VECTORS 4
#include "client/attention/multiply_body.h"

#include "client/attention/kernels_body.h"

const struct kernels kernels_avx512_bf16 = {
    .name = "avx512bf16", .bf16 = &bf16_avx512, KERNEL_FUNCTIONS};
#else
typedef int kernels_avx512_are_for_x86_64;
#endif
