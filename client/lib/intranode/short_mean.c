#include "client/lib/intranode/short_mean.h"

#include "client/lib/intranode/float_mode.h"

#include <string.h>
#if defined(__x86_64__)
#include <immintrin.h>
#endif

static bool mean_plain(float *to, const float *const *from, uint32_t rank_count, size_t n,
                       double divisor)
{
    bool finite = true;

    for (size_t i = 0; i < n; i++) {
        double sum = (double)from[0][i];
        for (uint32_t rank = 1; rank < rank_count; rank++) {
            sum += (double)from[rank][i];
        }
        to[i] = (float)(sum / divisor);
        finite &= to[i] - to[i] == 0;
    }
    return finite;
}

#if defined(__x86_64__)

#define RECIPROCAL_MAX ((int64_t)1 << 50)

/*
 * a / divisor, correctly rounded, without a division: the product with the reciprocal, set right by
 * what it is off. daemon/math/vector.h has the proof. An infinite @a gives NaN.
 */
__attribute__((target("avx2,fma"))) static inline __m256d divide(__m256d a, __m256d divisor,
                                                                 __m256d reciprocal)
{
    const __m256d q = _mm256_mul_pd(a, reciprocal);

    return _mm256_fnmadd_pd(_mm256_fmsub_pd(divisor, q, a), reciprocal, q);
}

__attribute__((target("avx2,fma"))) static bool
mean_avx2(float *to, const float *const *from, uint32_t rank_count, size_t n, double divisor)
{
    const __m256d by = _mm256_set1_pd(divisor), reciprocal = _mm256_set1_pd(1 / divisor);
    __m256 odd = _mm256_setzero_ps();

    for (size_t i = 0; i < n; i += 8) {
        __m256d low = _mm256_cvtps_pd(_mm_loadu_ps(from[0] + i));
        __m256d high = _mm256_cvtps_pd(_mm_loadu_ps(from[0] + i + 4));
        for (uint32_t rank = 1; rank < rank_count; rank++) {
            low = _mm256_add_pd(low, _mm256_cvtps_pd(_mm_loadu_ps(from[rank] + i)));
            high = _mm256_add_pd(high, _mm256_cvtps_pd(_mm_loadu_ps(from[rank] + i + 4)));
        }
        const __m256 mean = _mm256_set_m128(_mm256_cvtpd_ps(divide(high, by, reciprocal)),
                                            _mm256_cvtpd_ps(divide(low, by, reciprocal)));
        _mm256_storeu_ps(to + i, mean);
        /* 0 of what is finite, else NaN, which stays. */
        odd = _mm256_add_ps(odd, _mm256_sub_ps(mean, mean));
    }
    return _mm256_movemask_ps(_mm256_cmp_ps(odd, odd, _CMP_UNORD_Q)) == 0;
}

/* The same, twice as wide. */
__attribute__((target("avx512f"))) static inline __m512d divide_wide(__m512d a, __m512d divisor,
                                                                     __m512d reciprocal)
{
    const __m512d q = _mm512_mul_pd(a, reciprocal);

    return _mm512_fnmadd_pd(_mm512_fmsub_pd(divisor, q, a), reciprocal, q);
}

__attribute__((target("avx512f,avx512dq"))) static bool
mean_avx512(float *to, const float *const *from, uint32_t rank_count, size_t n, double divisor)
{
    const __m512d by = _mm512_set1_pd(divisor), reciprocal = _mm512_set1_pd(1 / divisor);
    __m512 odd = _mm512_setzero_ps();

    for (size_t i = 0; i < n; i += SEQSYNC__MEAN_GROUP) {
        __m512d low = _mm512_cvtps_pd(_mm256_loadu_ps(from[0] + i));
        __m512d high = _mm512_cvtps_pd(_mm256_loadu_ps(from[0] + i + 8));
        for (uint32_t rank = 1; rank < rank_count; rank++) {
            low = _mm512_add_pd(low, _mm512_cvtps_pd(_mm256_loadu_ps(from[rank] + i)));
            high = _mm512_add_pd(high, _mm512_cvtps_pd(_mm256_loadu_ps(from[rank] + i + 8)));
        }
        const __m256 first = _mm512_cvtpd_ps(divide_wide(low, by, reciprocal));
        const __m256 second = _mm512_cvtpd_ps(divide_wide(high, by, reciprocal));
        const __m512 mean = _mm512_insertf32x8(_mm512_castps256_ps512(first), second, 1);
        _mm512_storeu_ps(to + i, mean);
        odd = _mm512_add_ps(odd, _mm512_sub_ps(mean, mean));
    }
    return _mm512_cmp_ps_mask(odd, odd, _CMP_UNORD_Q) == 0;
}

#endif

enum seqsync__mean_kernel seqsync__mean_widest(void)
{
#if defined(__x86_64__)
    if (__builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512dq")) {
        return SEQSYNC__MEAN_AVX512;
    }
    if (__builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma")) {
        return SEQSYNC__MEAN_AVX2;
    }
#endif
    return SEQSYNC__MEAN_PLAIN;
}

static __attribute__((noinline)) bool mean_any(float *to, const float *const *from,
                                               uint32_t rank_count, size_t n, int64_t divisor,
                                               enum seqsync__mean_kernel kernel)
{
#if defined(__x86_64__)
    if (kernel == SEQSYNC__MEAN_AVX512 && divisor <= RECIPROCAL_MAX) {
        return mean_avx512(to, from, rank_count, n, (double)divisor);
    }
    if (kernel == SEQSYNC__MEAN_AVX2 && divisor <= RECIPROCAL_MAX) {
        return mean_avx2(to, from, rank_count, n, (double)divisor);
    }
#else
    (void)kernel;
#endif
    return mean_plain(to, from, rank_count, n, (double)divisor);
}

bool seqsync__short_mean(float *to, const float *const *from, uint32_t rank_count, size_t n,
                         int64_t divisor, enum seqsync__mean_kernel kernel)
{
    if (divisor == 0) {
        memset(to, 0, n * sizeof(*to));
        return true;
    }
    const unsigned mode = seqsync__float_mode_begin();
    const bool finite = mean_any(to, from, rank_count, n, divisor, kernel);
    seqsync__float_mode_end(mode);
    return finite;
}
