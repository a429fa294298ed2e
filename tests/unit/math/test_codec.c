/* The wire's forms of f32 against the formulas of the header, computed one value at a time. */
#include "daemon/math/codec.h"
#include "daemon/math/kernel.h"
#include "daemon/math/reduce.h"

#include <float.h>
#include <math.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#define SOURCES_MAX 8
#define ELEMENTS_MAX 5000

struct fixture {
    float src[SOURCES_MAX][ELEMENTS_MAX];
    float residual[ELEMENTS_MAX];
    float lost[ELEMENTS_MAX];
    float decoded[SOURCES_MAX][ELEMENTS_MAX];
    uint8_t wire[SOURCES_MAX][4 * ELEMENTS_MAX + 1];
    uint8_t expected[4 * ELEMENTS_MAX];
    float to[ELEMENTS_MAX];
    uint64_t seed;
};

static int setup(void **state)
{
    struct fixture *f = calloc(1, sizeof(*f));

    assert_non_null(f);
    f->seed = 1;
    *state = f;
    return 0;
}

static int teardown(void **state)
{
    free(*state);
    return 0;
}

static uint64_t next(struct fixture *f)
{
    f->seed += 0x9E3779B97F4A7C15u;
    uint64_t z = f->seed;
    z = (z ^ (z >> 30)) * 0xBF58476D1CE4E5B9u;
    z = (z ^ (z >> 27)) * 0x94D049BB133111EBu;
    return z ^ (z >> 31);
}

static float unit(struct fixture *f)
{
    return (float)(next(f) >> 40) / (float)(1 << 23) - 1;
}

static uint32_t bits_of(float value)
{
    uint32_t bits;

    memcpy(&bits, &value, sizeof(bits));
    return bits;
}

static float of_bits(uint32_t bits)
{
    float value;

    memcpy(&value, &bits, sizeof(value));
    return value;
}

/*
 * Values that are hard to encode: blocks of any magnitude, from subnormal to the largest; some
 * whose scale is a power of two, with ties and their neighbours; some with one large value.
 */
static void fill(struct fixture *f, float *to, size_t n)
{
    for (size_t first = 0; first < n; first += CODEC_BLOCK) {
        const uint64_t kind = next(f) % 5;
        const int exponent = kind == 0 ? (int)(next(f) % 275) - 149 : (int)(next(f) % 20) - 10;
        for (size_t i = first; i < first + CODEC_BLOCK && i < n; i++) {
            float value = ldexpf(unit(f), exponent);
            if (kind == 1) {
                const int q = (int)(next(f) % 127);
                const float tie =
                    ldexpf(powf((float)q, 4) + powf((float)q + 1, 4), 4 * exponent - 1);
                const float ways[] = {tie, nextafterf(tie, 0), nextafterf(tie, INFINITY), -tie};
                value = i == first ? ldexpf(powf(127, 4), 4 * exponent) : ways[next(f) % 4];
            } else if (kind == 2) {
                value = i == first ? value * 1000 : value / 1000;
            } else if (kind == 3) {
                value = i % 3 == 0 ? 0 : value;
            }
            to[i] = value;
        }
    }
}

/* ---- the formulas ---- */

static uint32_t bf16_of(float x)
{
    const uint32_t low = bits_of(x) & 0xFFFF0000;
    const float below = of_bits(low), above = of_bits(low + 0x10000);
    const double down = fabs((double)x - (double)below);
    /* Infinity stands where the next value would. */
    const double up =
        isinf(above) ? ldexp(1, 128) - fabs((double)x) : fabs((double)above - (double)x);

    if (up < down || (up == down && (low & 0x10000) != 0)) {
        return low + 0x10000;
    }
    return low;
}

static float int8_scale(const float *x, size_t n)
{
    float most = 0;

    for (size_t i = 0; i < n; i++) {
        most = fmaxf(most, fabsf(x[i]));
    }
    volatile float step = sqrtf(sqrtf(most)) / 127;
    const uint32_t low = bits_of(step) & 0xFFFF0000;
    const float scale = of_bits(low) < step ? of_bits(low + 0x10000) : of_bits(low);

    return fmaxf(scale, 0x1p-31f);
}

static float int8_value(int q, float scale)
{
    const float square = ((float)q * scale) * ((float)q * scale);

    return square * square;
}

/* It tries all values, and takes the smaller of two that are equally near. */
static int8_t nearest_int8(float x, float scale)
{
    int q = 0;

    while (q < 127 && fabsf(x) - int8_value(q, scale) > int8_value(q + 1, scale) - fabsf(x)) {
        q++;
    }
    return (int8_t)(x < 0 ? -q : q);
}

static void expect_int8(const float *x, size_t n, uint8_t *wire)
{
    for (size_t first = 0; first < n; first += CODEC_BLOCK) {
        const size_t count = n - first < CODEC_BLOCK ? n - first : CODEC_BLOCK;
        const float scale = int8_scale(x + first, count);
        const uint16_t word = (uint16_t)(bits_of(scale) >> 16);
        memcpy(wire, &word, 2);
        for (size_t i = 0; i < count; i++) {
            wire[2 + i] = (uint8_t)nearest_int8(x[first + i], scale);
        }
        wire += 2 + count;
    }
}

static void expect_wire(enum codec codec, const float *x, size_t n, uint8_t *wire)
{
    if (codec == CODEC_INT8) {
        expect_int8(x, n, wire);
        return;
    }
    for (size_t i = 0; i < n; i++) {
        const uint16_t half = (uint16_t)(bf16_of(x[i]) >> 16);
        memcpy(wire + 2 * i, &half, sizeof(half));
    }
}

static const enum codec lossy[] = {CODEC_BF16, CODEC_INT8};
static const size_t sizes[] = {0, 1, 2, 63, 64, 65, 127, 128, 200, 511, 512, 513, 1000, 4999};
#define SIZES_N (sizeof(sizes) / sizeof(sizes[0]))

/* ---- tests ---- */

static void the_wire_is_as_much_smaller_as_it_should(void **state)
{
    (void)state;
    assert_int_equal(codec_bytes(CODEC_F32, 1000), 4000);
    assert_int_equal(codec_bytes(CODEC_BF16, 1000), 2000);
    assert_int_equal(codec_bytes(CODEC_INT8, 0), 0);
    assert_int_equal(codec_bytes(CODEC_INT8, 1), 3);
    assert_int_equal(codec_bytes(CODEC_INT8, 64), 66);
    assert_int_equal(codec_bytes(CODEC_INT8, 65), 69);
    assert_true(4.0 * (1 << 20) / (double)codec_bytes(CODEC_INT8, 1 << 20) >= 3.6);
    assert_true(4.0 * (1 << 20) / (double)codec_bytes(CODEC_BF16, 1 << 20) >= 1.9);
}

static void case_d36_encoding_follows_the_formula(void **state)
{
    struct fixture *f = *state;
    size_t element = 7777;

    for (int round = 0; round < 20; round++) {
        for (size_t i = 0; i < SIZES_N; i++) {
            const size_t n = sizes[i];
            fill(f, f->src[0], n);
            for (int c = 0; c < 2; c++) {
                const size_t bytes = codec_bytes(lossy[c], n);
                memset(f->wire[0], 0xAB, bytes + 1);
                assert_false(
                    codec_encode(lossy[c], f->src[0], NULL, NULL, n, f->wire[0], &element));
                expect_wire(lossy[c], f->src[0], n, f->expected);
                assert_memory_equal(f->wire[0], f->expected, bytes);
                assert_int_equal(f->wire[0][bytes], 0xAB);
            }
        }
    }
    assert_int_equal(element, 7777);
}

/* All 65,536 upper halves, each with lower halves that round down, up, and to even. */
static void bf16_is_rounded_to_nearest_even(void **state)
{
    struct fixture *f = *state;
    static const uint32_t lower[] = {0, 1, 0x7FFF, 0x8000, 0x8001, 0xFFFF};
    enum { N = sizeof(lower) / sizeof(lower[0]) * 256 };

    for (uint32_t upper = 0; upper < 65536; upper += 256) {
        size_t element = 7777;
        bool all = true;
        for (uint32_t i = 0; i < N; i++) {
            f->src[0][i] = of_bits((upper + i % 256) << 16 | lower[i / 256]);
        }
        const bool bad = codec_encode(CODEC_BF16, f->src[0], NULL, NULL, N, f->wire[0], &element);
        codec_decode(CODEC_BF16, f->wire[0], N, f->decoded[0]);
        for (uint32_t i = 0; i < N; i++) {
            const float x = f->src[0][i], got = f->decoded[0][i];
            if (isnan(x)) {
                assert_true(isnan(got));
            } else if (isinf(x)) {
                assert_true(got == x);
            } else {
                assert_int_equal(bits_of(got), bf16_of(x));
            }
            if (!isfinite(got) && all) {
                assert_int_equal(element, i);
                all = false;
            }
        }
        assert_true(bad == !all);
    }
}

/* x = x' + residual, and the residual is as small as the header says. */
static void what_is_lost_is_kept(void **state)
{
    struct fixture *f = *state;
    enum { N = 4990 };
    size_t element;

    for (int round = 0; round < 60; round++) {
        fill(f, f->src[0], N);
        fill(f, f->residual, N);
        for (int c = 0; c < 2; c++) {
            const bool bad =
                codec_encode(lossy[c], f->src[0], f->residual, f->lost, N, f->wire[0], &element);
            assert_false(bad);
            codec_decode(lossy[c], f->wire[0], N, f->decoded[0]);
            for (size_t i = 0; i < N; i++) {
                volatile float x = f->src[0][i] + f->residual[i];
                const double lost = (double)f->lost[i];
                f->to[i] = x;
                if (c == 0) {
                    assert_true((double)f->decoded[0][i] + lost == (double)x);
                    assert_true(fabs(lost) <= fmax(0x1p-8 * fabs((double)x), 0x1p-134));
                }
            }
            for (size_t i = 0; c == 1 && i < N; i++) {
                const size_t first = i / CODEC_BLOCK * CODEC_BLOCK;
                const size_t count = N - first < CODEC_BLOCK ? N - first : CODEC_BLOCK;
                const float scale = int8_scale(f->to + first, count);
                const float error = f->to[i] - f->decoded[0][i];
                assert_true(f->lost[i] == (scale == 0x1p-31f ? 0 : error));
                assert_true(fabsf(error) <= fabsf(f->to[i]));
                assert_true(fabsf(error) <= 0.016f * int8_value(127, scale));
            }
        }
    }
}

/* Over many steps, what was received and the last residual are what went in. */
static void sums_over_steps_account_for_everything(void **state)
{
    struct fixture *f = *state;
    enum { N = 300, STEPS = 200 };
    size_t element;

    for (int c = 0; c < 2; c++) {
        long double in[N] = {0}, out[N] = {0}, bound[N] = {0};
        memset(f->residual, 0, sizeof(f->residual));
        for (int step = 0; step < STEPS; step++) {
            for (size_t i = 0; i < N; i++) {
                f->src[0][i] = unit(f) * (i % 7 == 0 ? 1000.0f : 1.0f);
                volatile float x = f->src[0][i] + f->residual[i];
                in[i] += (long double)f->src[0][i];
                bound[i] += (c == 0 ? 0x1p-24L : 0x1p-23L) * fabsl((long double)x);
            }
            assert_false(codec_encode(lossy[c], f->src[0], f->residual, f->residual, N, f->wire[0],
                                      &element));
            codec_decode(lossy[c], f->wire[0], N, f->decoded[0]);
            for (size_t i = 0; i < N; i++) {
                out[i] += (long double)f->decoded[0][i];
            }
        }
        for (size_t i = 0; i < N; i++) {
            assert_true(fabsl(out[i] + (long double)f->residual[i] - in[i]) <= bound[i]);
            /* It does not grow: half a step of a block whose largest is 1000 and a residual. */
            assert_true(fabsf(f->residual[i]) <= 0.0165f * 1017);
        }
    }
}

/* A share that is less than half a step is sent in time, and never without the feedback. */
static void small_values_arrive_by_the_feedback(void **state)
{
    struct fixture *f = *state;
    enum { STEPS = 100 };
    float with = 0, without = 0;
    size_t element;

    f->src[0][0] = 2.58e8f; /* so the smallest value is about 1 */
    f->src[0][1] = 0.25f;
    for (int step = 0; step < STEPS; step++) {
        (void)codec_encode(CODEC_INT8, f->src[0], f->residual, f->residual, 2, f->wire[0],
                           &element);
        codec_decode(CODEC_INT8, f->wire[0], 2, f->to);
        with += f->to[1];
        (void)codec_encode(CODEC_INT8, f->src[0], NULL, NULL, 2, f->wire[0], &element);
        codec_decode(CODEC_INT8, f->wire[0], 2, f->to);
        without += f->to[1];
    }
    assert_true(without == 0);
    assert_true(fabsf(with - 0.25f * STEPS) <= 0.52f);
}

/* Adam moves a weight by the mean of its gradients over their root mean square. */
static void a_small_gradient_keeps_its_size_beside_a_large_one(void **state)
{
    struct fixture *f = *state;
    static const float ratios[] = {100, 1e3f, 1e4f, 1e6f};
    size_t element;

    for (size_t r = 0; r < sizeof(ratios) / sizeof(ratios[0]); r++) {
        float sums[2] = {0}, squares[2] = {0};
        memset(f->residual, 0, sizeof(f->residual));
        for (int step = 0; step < 1000; step++) {
            f->src[0][0] = ratios[r] * (1 + unit(f));
            f->src[0][1] = 1 + unit(f);
            (void)codec_encode(CODEC_INT8, f->src[0], f->residual, f->residual, 2, f->wire[0],
                               &element);
            codec_decode(CODEC_INT8, f->wire[0], 2, f->to);
            const float values[] = {f->src[0][1], f->to[1]};
            for (int i = 0; i < 2; i++) {
                sums[i] += values[i];
                squares[i] += values[i] * values[i];
            }
        }
        assert_true(sums[1] / sqrtf(squares[1]) >= 0.9f * sums[0] / sqrtf(squares[0]));
    }
}

static void the_residuals_of_an_idle_block_become_zero(void **state)
{
    struct fixture *f = *state;
    size_t element;

    for (size_t i = 0; i < CODEC_BLOCK; i++) {
        f->residual[i] = unit(f);
    }
    for (int step = 0; step < 20; step++) {
        (void)codec_encode(CODEC_INT8, f->src[0], f->residual, f->residual, CODEC_BLOCK, f->wire[0],
                           &element);
    }
    assert_memory_equal(f->residual, f->src[0], CODEC_BLOCK * sizeof(float));
}

/* Of sums over 8000 and 100 in turn, a residual that joined as it is would be 80 times too large in
 * every other mean. Where nothing is counted, it waits. */
static void a_residual_is_made_good_in_the_measure_of_the_sum(void **state)
{
    static const float counts[] = {8000, 100, 0};
    struct fixture *f = *state;
    enum { N = 1300, STEPS = 60 };
    double in[N] = {0}, out[N] = {0};
    float before = 1;
    size_t element;

    for (int step = 0; step < STEPS; step++) {
        const float count = counts[step % 3];
        for (size_t i = 0; i < N; i++) {
            const float mean = unit(f);
            f->src[0][i] = mean * count;
            in[i] += count > 0 ? (double)mean : 0;
        }
        assert_false(codec_encode_scaled(CODEC_INT8, f->src[0], f->residual, count / before,
                                         f->lost, N, f->wire[0], &element));
        codec_decode(CODEC_INT8, f->wire[0], N, f->decoded[0]);
        memcpy(f->residual, f->lost, sizeof(f->residual));
        for (size_t i = 0; i < N && count > 0; i++) {
            out[i] += (double)(f->decoded[0][i] / count);
        }
        before = count > 0 ? count : before;
        for (size_t i = 0; i < N; i++) {
            assert_true(fabs(out[i] + (double)(f->residual[i] / before) - in[i]) <= 1e-5);
            assert_true(fabsf(f->residual[i] / before) <= 0.0165f * 1.02f);
        }
    }
}

/* What one kernel makes of f->src[0] and f->residual. */
struct made {
    uint8_t wire[20 * CODEC_BLOCK * 2];
    float lost[20 * CODEC_BLOCK];
    float decoded[20 * CODEC_BLOCK];
    double acc[20 * CODEC_BLOCK];
    float sums[20 * CODEC_BLOCK];
};

static bool make(const struct fixture *f, const struct codec_kernels *kernels, enum codec codec,
                 struct made *ret)
{
    const struct kernel_how how = kernel_divide_by(3);

    memset(ret, 0, sizeof(*ret));
    const bool finite = kernels->encode[codec](f->src[0], f->residual, ret->lost, 20, ret->wire);
    kernels->decode[codec](ret->decoded, ret->wire, 20);
    kernels->add[CODEC_F32](ret->acc, (const uint8_t *)f->src[1], 20, true);
    kernels->add[codec](ret->acc, ret->wire, 20, false);
    (void)kernels->finish(ret->sums, ret->acc, 20, &how);
    return finite;
}

static void every_kernel_gives_the_same_bits(void **state)
{
    struct fixture *f = *state;
    struct made first, other;
    size_t kernel_count;
    const struct kernel *const *kernels = kernel_list(&kernel_count);

    for (int round = 0; round < 20; round++) {
        fill(f, f->src[0], 20 * CODEC_BLOCK);
        fill(f, f->src[1], 20 * CODEC_BLOCK);
        fill(f, f->residual, 20 * CODEC_BLOCK);
        for (int c = 0; c < 2; c++) {
            assert_true(make(f, kernels[0]->codec, lossy[c], &first));
            for (size_t k = 1; k < kernel_count; k++) {
                if (kernels[k]->runs_here()) {
                    assert_true(make(f, kernels[k]->codec, lossy[c], &other));
                    assert_memory_equal(&first, &other, sizeof(first));
                }
            }
        }
    }
}

static void encode_sources(struct fixture *f, uint32_t count, size_t n, struct codec_source *ret)
{
    size_t element;

    for (uint32_t s = 0; s < count; s++) {
        const enum codec codec = (enum codec)(next(f) % CODECS_N);
        uint8_t *wire = f->wire[s] + s % 2; /* of any alignment */
        fill(f, f->src[s], n);
        (void)codec_encode(codec, f->src[s], NULL, NULL, n, wire, &element);
        codec_decode(codec, wire, n, f->decoded[s]);
        ret[s] = (struct codec_source){.codec = codec, .data = wire};
    }
}

/* The sum from the wire is the sum of what was decoded, whichever forms meet. */
static void sums_are_those_of_the_decoded(void **state)
{
    struct fixture *f = *state;
    static const int64_t divisors[] = {1, 3, 1000003, INT64_C(1) << 52};
    struct codec_source sources[SOURCES_MAX];
    const float *decoded[SOURCES_MAX];
    float *expected = malloc(ELEMENTS_MAX * sizeof(float));
    int32_t culprit = -7, other = -7;

    for (int round = 0; round < 10; round++) {
        for (size_t i = 0; i < SIZES_N; i++) {
            const size_t n = sizes[i];
            const uint32_t count = 1 + (uint32_t)(next(f) % SOURCES_MAX);
            const int64_t divisor = divisors[next(f) % 4];
            encode_sources(f, count, n, sources);
            for (uint32_t s = 0; s < count; s++) {
                decoded[s] = f->decoded[s];
            }
            f->to[n] = 77;
            const bool bad = codec_sum(f->to, sources, count, n, divisor, &culprit);
            assert_true(bad == reduce_sum_f32(expected, decoded, count, n, divisor, &other));
            assert_int_equal(culprit, other);
            assert_memory_equal(f->to, expected, n * sizeof(float));
            assert_true(f->to[n] == 77);
            /* In pieces of whole blocks. */
            memset(f->to, 0, n * sizeof(float));
            for (size_t at = 0, length; at < n; at += length) {
                struct codec_source piece[SOURCES_MAX];
                length = CODEC_BLOCK * (1 + next(f) % 12);
                length = length < n - at ? length : n - at;
                for (uint32_t s = 0; s < count; s++) {
                    piece[s] = sources[s];
                    piece[s].data =
                        (const uint8_t *)piece[s].data + codec_bytes(piece[s].codec, at);
                }
                (void)codec_sum(f->to + at, piece, count, length, divisor, &culprit);
            }
            assert_memory_equal(f->to, expected, n * sizeof(float));
            culprit = other = -7;
        }
    }
    free(expected);
}

static void nothing_counted_is_zero(void **state)
{
    struct fixture *f = *state;
    const float nan = NAN;
    const struct codec_source source = {.codec = CODEC_F32, .data = &nan};
    int32_t culprit = -7;

    f->to[0] = 5;
    assert_false(codec_sum(f->to, &source, 1, 1, 0, &culprit));
    assert_true(f->to[0] == 0);
    f->to[0] = 5;
    assert_false(codec_sum(f->to, NULL, 0, 1, 1, &culprit));
    assert_true(f->to[0] == 0);
    assert_int_equal(culprit, -7);
}

/* Case D17: what is not finite is reported where it is encoded, arrives, and is found there; the
 * residual of its block stays. In place and not, in whole blocks and the rest. */
static void case_d17_what_is_not_finite_is_reported_and_arrives(void **state)
{
    struct fixture *f = *state;
    /* The first has the bits of memory that is filled with 0xFF. */
    const float values[] = {
        __builtin_nanf("0x7FFFFF"), NAN, INFINITY, -INFINITY, FLT_MAX, -FLT_MAX};
    static const size_t places[] = {0, 1, 63, 64, 300, 511, 512, 640, 699};
    enum { N = 700, VALUES = sizeof(values) / sizeof(values[0]) };
    struct codec_source sources[2];

    for (int c = 0; c < 2; c++) {
        for (size_t v = 0; v < VALUES; v++) {
            for (size_t p = 0; p < sizeof(places) / sizeof(places[0]); p++) {
                const size_t at = places[p];
                size_t element = 7777;
                int32_t culprit = -7;
                for (size_t i = 0; i < N; i++) {
                    f->src[0][i] = unit(f);
                    f->residual[i] = f->lost[i] = 0.001f * unit(f);
                }
                const float kept = f->residual[at];
                f->src[0][at] = values[v];
                f->src[0][N - 1] = at % 2 ? values[v] : f->src[0][N - 1]; /* a later one, too */
                float *const lost = p % 2 ? f->residual : f->lost;
                assert_true(
                    codec_encode(lossy[c], f->src[0], f->residual, lost, N, f->wire[0], &element));
                assert_int_equal(element, at);
                assert_true(lost[at] == kept);
                codec_decode(lossy[c], f->wire[0], N, f->decoded[0]);
                assert_true(!isfinite(f->decoded[0][at]));
                if (c == 0 && !isnan(values[v])) { /* the largest f32 rounds to infinity */
                    assert_true(f->decoded[0][at] == copysignf(INFINITY, values[v]));
                }
                for (size_t i = 0; i < N; i++) {
                    assert_true(isfinite(lost[i]));
                }
                (void)codec_encode(CODEC_F32, f->residual, NULL, NULL, N, f->wire[1], &element);
                sources[0] = (struct codec_source){.codec = CODEC_F32, .data = f->wire[1]};
                sources[1] = (struct codec_source){.codec = lossy[c], .data = f->wire[0]};
                assert_true(codec_sum(f->to, sources, 2, N, 3, &culprit));
                assert_int_equal(culprit, 1);
                assert_true(!isfinite(f->to[at]));
                assert_true(c == 1 || isnan(values[v]) || isinf(f->to[at]));
            }
        }
    }
}

/* The source may be memory of a worker that writes to it meanwhile: here, what is lost goes there.
 */
static void a_value_that_has_changed_is_sought_in_its_block_only(void **state)
{
    struct fixture *f = *state;
    enum { N = 2 * CODEC_BLOCK + 10 };

    f->src[0][N] = NAN; /* no value of it */
    for (size_t block = 0; block < N; block += CODEC_BLOCK) {
        size_t element = 7777;
        f->src[0][block + 5] = NAN;
        assert_true(
            codec_encode(CODEC_INT8, f->src[0], f->residual, f->src[0], N, f->wire[0], &element));
        assert_true(f->src[0][block + 5] == 0);
        assert_int_equal(element, block);
    }
}

static void f32_is_reported_too(void **state)
{
    struct fixture *f = *state;
    size_t element = 7777;

    for (size_t i = 0; i < 100; i++) {
        f->src[0][i] = -FLT_MAX;
    }
    assert_false(codec_encode(CODEC_F32, f->src[0], NULL, NULL, 100, f->wire[0], &element));
    assert_memory_equal(f->src[0], f->wire[0], 400);
    f->src[0][42] = -INFINITY;
    f->src[0][99] = NAN;
    assert_true(codec_encode(CODEC_F32, f->src[0], NULL, NULL, 100, f->wire[0], &element));
    assert_int_equal(element, 42);
}

int main(int argc, char **argv)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
    const struct CMUnitTest tests[] = {
        TEST(the_wire_is_as_much_smaller_as_it_should),
        TEST(case_d36_encoding_follows_the_formula),
        TEST(bf16_is_rounded_to_nearest_even),
        TEST(what_is_lost_is_kept),
        TEST(sums_over_steps_account_for_everything),
        TEST(small_values_arrive_by_the_feedback),
        TEST(a_small_gradient_keeps_its_size_beside_a_large_one),
        TEST(the_residuals_of_an_idle_block_become_zero),
        TEST(a_residual_is_made_good_in_the_measure_of_the_sum),
        TEST(every_kernel_gives_the_same_bits),
        TEST(sums_are_those_of_the_decoded),
        TEST(nothing_counted_is_zero),
        TEST(case_d17_what_is_not_finite_is_reported_and_arrives),
        TEST(a_value_that_has_changed_is_sought_in_its_block_only),
        TEST(f32_is_reported_too),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
