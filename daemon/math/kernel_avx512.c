/* Built with -mavx512f -mavx512vl -mavx512dq -mavx512bw, and what kernel_avx2.c has. */
#define VECTOR_BYTES 64
#include "daemon/math/checksum_body.h"
#include "daemon/math/codec_body.h"
#include "daemon/math/half_body.h"
#include "daemon/math/reduce_loops.h"

static bool runs(void)
{
    return __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512vl") &&
           __builtin_cpu_supports("avx512dq") && __builtin_cpu_supports("avx512bw") &&
           __builtin_cpu_supports("fma") && kernel_has_f16c();
}

const struct kernel kernel_avx512 = {.name = "avx512",
                                     .vector_bytes = VECTOR_BYTES,
                                     .runs_here = runs,
                                     .checksum = checksum_here,
                                     .codec = &codec_kernels_here,
                                     .half = half_kernels_here,
                                     .reduce = REDUCE_KERNELS_OF_WIDTH};
