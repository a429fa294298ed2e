/* The bf16 products for AVX512-BF16. */
#include "client/attention/kernels.h"

#if defined(__x86_64__)
#include "client/attention/vec_avx512.h"

#define BF16_TABLE bf16_avx512
#define KERNEL_TARGET __attribute__((target("avx512f,avx512bw,avx512bf16")))

#define vec_dot(a, b, sum) _mm512_dpbf16_ps(sum, (__m512bh)(a), (__m512bh)(b))
/* The instruction puts its last operand into the low half. */
#define vec_round(first, second) ((vec)_mm512_cvtne2ps_pbh(second, first))
#define vec_permute_16(x, order)                                                                   \
    ((vec)_mm512_permutexvar_epi16(_mm512_loadu_si512(order), (__m512i)(x)))

#include "client/attention/bf16_body.h"
#else
typedef int kernels_avx512_bf16_are_for_x86_64;
#endif
