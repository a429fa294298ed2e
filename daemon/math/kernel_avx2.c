/* Built with -mavx2 -mfma -mf16c. */
#define VECTOR_BYTES 32
#include "daemon/math/checksum_body.h"
#include "daemon/math/codec_body.h"
#include "daemon/math/half_body.h"
#include "daemon/math/reduce_loops.h"

static bool runs(void)
{
    return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma") && kernel_has_f16c();
}

const struct kernel kernel_avx2 = {.name = "avx2",
                                   .vector_bytes = VECTOR_BYTES,
                                   .runs_here = runs,
                                   .checksum = checksum_here,
                                   .codec = &codec_kernels_here,
                                   .half = half_kernels_here,
                                   .reduce = REDUCE_KERNELS_OF_WIDTH};
