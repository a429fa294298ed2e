/* For every processor; with instructions that every x86-64 has. */
#define VECTOR_BYTES 16
#include "daemon/math/checksum_body.h"
#include "daemon/math/codec_body.h"
#include "daemon/math/half_body.h"
#include "daemon/math/reduce_loops.h"

static bool runs(void)
{
    return true;
}

const struct kernel kernel_portable = {.name = "portable",
                                       .vector_bytes = VECTOR_BYTES,
                                       .runs_here = runs,
                                       .checksum = checksum_here,
                                       .codec = &codec_kernels_here,
                                       .half = half_kernels_here,
                                       .reduce = REDUCE_KERNELS_OF_WIDTH};
