/*
 * The two stages of sums of bf16 and f16, against a reference that adds f32 one by one and decodes
 * and rounds halves by ldexp() and rint().
 */
#include "daemon/math/half.h"
#include "daemon/math/reduce.h"

#include <math.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#define SOURCES 5
#define N 9001 /* two blocks and what is left, no whole group */

struct form {
    enum seqsync_dtype dtype;
    int bits;   /* of the fraction */
    int lowest; /* exponent of the smallest normal number */
    int bias;
    float limit; /* first magnitude that rounds to infinity */
};
static const struct form forms[] = {{SEQSYNC_BF16, 7, -126, 127, 0x1.ffp127f},
                                    {SEQSYNC_F16, 10, -14, 15, 65520.0f}};

static float decode(const struct form *form, uint16_t word)
{
    const int exponent = (word & 0x7FFF) >> form->bits, fraction = word & ((1 << form->bits) - 1);
    const double value =
        exponent == 0 ? ldexp(fraction, form->lowest - form->bits)
                      : ldexp((1 << form->bits) + fraction, exponent - form->bias - form->bits);

    return (float)((word & 0x8000) != 0 ? -value : value);
}

/* rint() is to nearest, ties to even, in units of the last place that @value has in the form. */
static float rounded(const struct form *form, float value)
{
    int exponent;

    if (fabsf(value) >= form->limit) {
        return copysignf(INFINITY, value);
    }
    (void)frexpf(value, &exponent);
    exponent = (exponent - 1 < form->lowest ? form->lowest : exponent - 1) - form->bits;
    return (float)ldexp(rint(ldexp((double)value, -exponent)), exponent);
}

static uint16_t halves[SOURCES][N];
static float partials[SOURCES][N];

/* Numbers of all magnitudes up to a limit that leaves sums finite. */
static void fill(const struct form *form)
{
    uint64_t seed = 7;

    for (uint32_t s = 0; s < SOURCES; s++) {
        for (size_t i = 0; i < N; i++) {
            seed = seed * UINT64_C(6364136223846793005) + UINT64_C(1442695040888963407);
            uint16_t word = (uint16_t)(seed >> 48);
            const int exponent = (word & 0x7FFF) >> form->bits;
            halves[s][i] = exponent > 2 * form->bias - 4 ? word & 0x8FFF & ~0x4000 : word;
        }
    }
}

static void a_sum_is_that_of_f32_in_order(void **state)
{
    (void)state;
    for (size_t f = 0; f < 2; f++) {
        const void *sources[SOURCES];
        float sum[N];
        int32_t culprit = 77;
        fill(&forms[f]);
        for (uint32_t count = 0; count <= SOURCES; count++) {
            for (uint32_t s = 0; s < count; s++) {
                sources[s] = halves[s];
            }
            assert_false(half_sum(sum, forms[f].dtype, sources, count, N, &culprit));
            assert_int_equal(culprit, 77);
            for (size_t i = 0; i < N; i++) {
                float wanted = 0;
                for (uint32_t s = 0; s < count; s++) {
                    wanted += decode(&forms[f], halves[s][i]);
                }
                assert_true(sum[i] == wanted);
            }
        }
    }
}

static void a_mean_is_rounded_once_more_at_the_end(void **state)
{
    (void)state;
    static const int64_t divisors[] = {0, 1, 3, 1000, INT64_C(1) << 40};
    for (size_t f = 0; f < 2; f++) {
        const float *sources[SOURCES];
        const float scale = forms[f].dtype == SEQSYNC_F16 ? 1.0f : 0x1p100f;
        for (uint32_t s = 0; s < SOURCES; s++) {
            sources[s] = partials[s];
            for (size_t i = 0; i < N; i++) {
                partials[s][i] = scale * (float)(int)((i * 7919 + s * 104729) % 20011 - 9973) / 7;
            }
        }
        for (size_t d = 0; d < sizeof(divisors) / sizeof(divisors[0]); d++) {
            static uint16_t mean[N];
            static float wide[N];
            int32_t culprit;
            assert_false(
                half_mean(mean, forms[f].dtype, sources, SOURCES, N, divisors[d], &culprit));
            assert_false(reduce_sum_f32(wide, sources, SOURCES, N, divisors[d], &culprit));
            for (size_t i = 0; i < N; i++) {
                assert_true(decode(&forms[f], mean[i]) == rounded(&forms[f], wide[i]));
            }
        }
    }
}

static void what_is_not_finite_is_found_with_its_source(void **state)
{
    (void)state;
    for (size_t f = 0; f < 2; f++) {
        const struct form *form = &forms[f];
        const uint16_t infinity = (uint16_t)((2 * form->bias + 1) << form->bits);
        const void *sources[SOURCES];
        const float *wide[2] = {partials[0], partials[1]};
        static uint16_t mean[N];
        static float sum[N];
        for (size_t at = 0; at < N - 1; at += 1500) {
            int32_t culprit = 77;
            memset(halves, 0, sizeof(halves));
            for (uint32_t s = 0; s < SOURCES; s++) {
                sources[s] = halves[s];
            }
            halves[3][at] = infinity;
            halves[2][N - 1] = infinity + 1;
            assert_true(half_sum(sum, form->dtype, sources, SOURCES, N, &culprit));
            assert_int_equal(culprit, 3);
            assert_true(isinf(sum[at]) && isnan(sum[N - 1]));

            memset(partials, 0, sizeof(partials));
            partials[0][at] = partials[1][at] = form->limit / 2;
            assert_true(half_mean(mean, form->dtype, wide, 2, N, 1, &culprit));
            assert_int_equal(culprit, -1);
            assert_int_equal(mean[at], infinity);
            assert_false(half_mean(mean, form->dtype, wide, 2, N, 2, &culprit));
            partials[1][at] = NAN;
            assert_true(half_mean(mean, form->dtype, wide, 2, N, 2, &culprit));
            assert_int_equal(culprit, 1);
        }
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_sum_is_that_of_f32_in_order),
        cmocka_unit_test(a_mean_is_rounded_once_more_at_the_end),
        cmocka_unit_test(what_is_not_finite_is_found_with_its_source),
    };

    return cmocka_run_group_tests_name("half", tests, NULL, NULL);
}
