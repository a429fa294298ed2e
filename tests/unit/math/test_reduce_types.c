/*
 * Reductions of every type and operation against a plain reference that shares nothing with them:
 * halves are decoded by ldexp() and rounded by comparing distances, integers are summed in 128
 * bits. The kernels of every instruction set that runs here must give the same bits.
 */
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
#define ELEMENTS_MAX 65536
#define SHIFT_MAX 16

struct fixture {
    uint8_t *memory[SOURCES_MAX + 1];
    const void *sources[SOURCES_MAX];
    void *to;
    uint64_t seed;
};

static int setup(void **state)
{
    struct fixture *f = calloc(1, sizeof(*f));

    for (uint32_t s = 0; s <= SOURCES_MAX; s++) {
        f->memory[s] = aligned_alloc(64, (ELEMENTS_MAX + 2 * SHIFT_MAX) * 8);
        assert_non_null(f->memory[s]);
    }
    f->seed = 1;
    *state = f;
    return 0;
}

static int teardown(void **state)
{
    struct fixture *f = *state;

    for (uint32_t s = 0; s <= SOURCES_MAX; s++) {
        free(f->memory[s]);
    }
    free(f);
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

static const enum seqsync_dtype dtypes[] = {SEQSYNC_F32,  SEQSYNC_F64, SEQSYNC_I64,
                                            SEQSYNC_BF16, SEQSYNC_F16, SEQSYNC_I32};
#define DTYPES_N (sizeof(dtypes) / sizeof(dtypes[0]))

/* ---- halves, by their definition ---- */

struct half {
    int bits;         /* of the fraction */
    int exponent_max; /* of finite values */
};
static const struct half bf16 = {7, 127}, f16 = {10, 15};

static uint16_t half_infinity(const struct half *half)
{
    return (uint16_t)((2 * half->exponent_max + 1) << half->bits);
}

static double half_decode(const struct half *half, uint16_t word)
{
    const int magnitude = word & 0x7FFF;
    const int exponent = magnitude >> half->bits, fraction = magnitude & ((1 << half->bits) - 1);
    double value;

    if (magnitude >= half_infinity(half)) {
        value = fraction == 0 ? INFINITY : NAN;
    } else if (exponent == 0) {
        value = ldexp(fraction, 1 - half->exponent_max - half->bits);
    } else {
        value = ldexp((1 << half->bits) + fraction, exponent - half->exponent_max - half->bits);
    }
    return word & 0x8000 ? -value : value;
}

/* The nearest of all magnitudes, by bisection; of two that are as near, the even one. Infinity
 * stands where the next value would. */
static uint16_t half_encode(const struct half *half, double value)
{
    const uint16_t sign = signbit(value) ? 0x8000 : 0;
    const double magnitude = fabs(value);
    uint16_t low = 0, high = half_infinity(half);

    if (isnan(value)) {
        return 0x7FFF;
    }
    while (high - low > 1) {
        const uint16_t middle = (uint16_t)((low + high) / 2);
        if (half_decode(half, middle) <= magnitude) {
            low = middle;
        } else {
            high = middle;
        }
    }
    const double below = half_decode(half, low);
    const double above =
        high == half_infinity(half) ? ldexp(1, half->exponent_max + 1) : half_decode(half, high);
    const double down = magnitude - below, up = above - magnitude;
    if (isinf(magnitude) || up < down || (up == down && low % 2 == 1)) {
        return (uint16_t)(sign | high);
    }
    return (uint16_t)(sign | low);
}

static bool half_same(const struct half *half, uint16_t a, uint16_t b)
{
    return a == b || ((a & 0x7FFF) > half_infinity(half) && (b & 0x7FFF) > half_infinity(half));
}

static const struct half *half_of(enum seqsync_dtype dtype)
{
    return dtype == SEQSYNC_BF16 ? &bf16 : &f16;
}

/* ---- the reference ---- */

struct value {
    double real;
    __int128 whole;
};

static bool is_integer(enum seqsync_dtype dtype)
{
    return dtype == SEQSYNC_I32 || dtype == SEQSYNC_I64;
}

static struct value value_at(enum seqsync_dtype dtype, const void *array, size_t i)
{
    switch (dtype) {
    case SEQSYNC_F32:
        return (struct value){.real = ((const float *)array)[i]};
    case SEQSYNC_F64:
        return (struct value){.real = ((const double *)array)[i]};
    case SEQSYNC_I64:
        return (struct value){.whole = ((const int64_t *)array)[i]};
    case SEQSYNC_I32:
        return (struct value){.whole = ((const int32_t *)array)[i]};
    case SEQSYNC_BF16:
    case SEQSYNC_F16:
        break;
    default:
        abort();
    }
    return (struct value){.real = half_decode(half_of(dtype), ((const uint16_t *)array)[i])};
}

static struct value join(enum seqsync_dtype dtype, enum seqsync_op op, struct value a,
                         struct value b)
{
    const bool f32 = dtype == SEQSYNC_BF16 || dtype == SEQSYNC_F16;

    if (op == SEQSYNC_SUM) {
        const double sum = f32 ? (double)((float)a.real + (float)b.real) : a.real + b.real;
        return (struct value){.real = sum, .whole = a.whole + b.whole};
    }
    if (isnan(a.real) || isnan(b.real)) {
        return (struct value){.real = NAN};
    }
    if (is_integer(dtype)) {
        return (op == SEQSYNC_MIN) == (b.whole < a.whole) && a.whole != b.whole ? b : a;
    }
    return (op == SEQSYNC_MIN) == (b.real < a.real) && a.real != b.real ? b : a;
}

/* Whether element @i of @to is what the header says. */
static bool is_right(enum seqsync_dtype dtype, struct value value, int64_t divisor, const void *to,
                     size_t i)
{
    const float narrow = (float)(value.real / (double)divisor);
    const double wide = value.real / (double)divisor;
    const float by = (float)divisor;

    switch (dtype) {
    case SEQSYNC_F32:
        return memcmp(&narrow, (const float *)to + i, sizeof(narrow)) == 0 ||
               (isnan(narrow) && isnan(((const float *)to)[i]));
    case SEQSYNC_F64:
        return memcmp(&wide, (const double *)to + i, sizeof(wide)) == 0 ||
               (isnan(wide) && isnan(((const double *)to)[i]));
    case SEQSYNC_I64:
        return ((const uint64_t *)to)[i] == (uint64_t)value.whole;
    case SEQSYNC_I32:
        return ((const uint32_t *)to)[i] == (uint32_t)value.whole;
    case SEQSYNC_BF16:
    case SEQSYNC_F16:
        break;
    default:
        abort();
    }
    return half_same(half_of(dtype), ((const uint16_t *)to)[i],
                     half_encode(half_of(dtype), (double)((float)value.real / by)));
}

static void expect_right(const struct fixture *f, enum seqsync_dtype dtype, enum seqsync_op op,
                         uint32_t count, size_t n, int64_t divisor)
{
    for (size_t i = 0; i < n; i++) {
        struct value value = value_at(dtype, f->sources[0], i);
        for (uint32_t s = 1; s < count; s++) {
            value = join(dtype, op, value, value_at(dtype, f->sources[s], i));
        }
        if (!is_right(dtype, value, divisor, f->to, i)) {
            fail_msg("type %d, op %d, %u sources: element %zu of %zu is wrong", (int)dtype, (int)op,
                     count, i, n);
        }
    }
}

/* ---- sources ---- */

/* Any bits that are a number; of magnitudes that meet. */
static void put(struct fixture *f, enum seqsync_dtype dtype, void *array, size_t i)
{
    const uint64_t r = next(f);
    const double unit = (double)(r >> 11) * 0x1p-52 - 1;
    const double real = ldexp(unit, (int)(r % 32) - 20);

    switch (dtype) {
    case SEQSYNC_F32:
        ((float *)array)[i] = (float)real;
        break;
    case SEQSYNC_F64:
        ((double *)array)[i] = real;
        break;
    case SEQSYNC_I64:
        ((int64_t *)array)[i] = (int64_t)r / 16;
        break;
    case SEQSYNC_I32:
        ((int32_t *)array)[i] = (int32_t)(r >> 32) / 16;
        break;
    case SEQSYNC_BF16:
    case SEQSYNC_F16:
        ((uint16_t *)array)[i] = half_encode(half_of(dtype), real / 4);
        break;
    default:
        abort();
    }
}

/* Each array is moved by another number of elements. */
static void place(struct fixture *f, enum seqsync_dtype dtype)
{
    const size_t element = seqsync_dtype_bytes(dtype);

    for (uint32_t s = 0; s < SOURCES_MAX; s++) {
        f->sources[s] = f->memory[s] + next(f) % SHIFT_MAX * element;
    }
    memset(f->memory[SOURCES_MAX], 0xAB, (ELEMENTS_MAX + 2 * SHIFT_MAX) * 8);
    f->to = f->memory[SOURCES_MAX] + (1 + next(f) % SHIFT_MAX) * element;
}

static void fill(struct fixture *f, enum seqsync_dtype dtype, size_t n)
{
    place(f, dtype);
    for (uint32_t s = 0; s < SOURCES_MAX; s++) {
        for (size_t i = 0; i < n; i++) {
            put(f, dtype, (void *)(uintptr_t)f->sources[s], i);
        }
    }
}

static bool run(const struct fixture *f, enum seqsync_dtype dtype, enum seqsync_op op,
                uint32_t count, size_t n, int64_t divisor, enum reduce_store store,
                int32_t *ret_source)
{
    const struct reduce what = {.dtype = dtype,
                                .op = op,
                                .src = f->sources,
                                .source_count = count,
                                .store = store,
                                .dst = f->to,
                                .n = n,
                                .divisor = divisor};

    return reduce(&what, ret_source);
}

static void expect_nothing_beside(const struct fixture *f, enum seqsync_dtype dtype, size_t n)
{
    const uint8_t *to = f->to;

    assert_int_equal(to[-1], 0xAB);
    assert_int_equal(to[n * seqsync_dtype_bytes(dtype)], 0xAB);
}

/* ---- tests ---- */

static void every_type_and_operation_gives_the_reference(void **state)
{
    struct fixture *f = *state;
    static const size_t sizes[] = {0,  1,   2,   7,    31,   32,   33,  63,
                                   64, 127, 129, 1000, 4096, 4160, 9001};
    static const uint32_t counts[] = {1, 2, 3, 4, 8};
    static const int64_t by[] = {1, 3, 1000003, INT64_C(1) << 51};
    int32_t culprit = -7;

    for (size_t t = 0; t < DTYPES_N; t++) {
        for (size_t i = 0; i < sizeof(sizes) / sizeof(sizes[0]); i++) {
            for (int op = SEQSYNC_SUM; op <= SEQSYNC_MAX; op++) {
                const uint32_t count = counts[(i + (size_t)op) % 5];
                const bool divides = op == SEQSYNC_SUM && !is_integer(dtypes[t]);
                const int64_t divisor = divides ? by[i % 4] : 1;
                const enum reduce_store store = i % 2 ? REDUCE_STORE_STREAM : REDUCE_STORE_CACHED;
                fill(f, dtypes[t], sizes[i]);
                assert_false(run(f, dtypes[t], (enum seqsync_op)op, count, sizes[i], divisor, store,
                                 &culprit));
                expect_right(f, dtypes[t], (enum seqsync_op)op, count, sizes[i], divisor);
                expect_nothing_beside(f, dtypes[t], sizes[i]);
            }
        }
    }
    assert_int_equal(culprit, -7);
}

/* Case D18: what runs on other processors, or on another number of threads, gives the same bits. */
static void case_d18_every_kernel_gives_the_same_bits(void **state)
{
    struct fixture *f = *state;
    enum { N = 4999 };
    size_t kernel_count;
    const struct kernel *const *kernels = kernel_list(&kernel_count);
    uint8_t *first = malloc(N * 8);
    const struct kernel_how how = {.divisor = 1, .reciprocal = 1};

    for (size_t t = 0; t < DTYPES_N; t++) {
        const size_t bytes = N * seqsync_dtype_bytes(dtypes[t]);
        fill(f, dtypes[t], N);
        for (int op = 0; op < KERNEL_OPS_N; op++) {
            for (size_t k = 0; k < kernel_count; k++) {
                if (!kernels[k]->runs_here()) {
                    continue;
                }
                assert_true(
                    kernels[k]->reduce[dtypes[t] - 1][op](f->to, f->sources, 5, 0, N, &how));
                if (k == 0) {
                    memcpy(first, f->to, bytes);
                }
                assert_memory_equal(first, f->to, bytes);
            }
        }
    }
    free(first);
}

/* Case D41 (nccl#1497): bits must not depend on how an array is cut, nor on how it is stored. */
static void case_d41_bits_do_not_depend_on_the_cut(void **state)
{
    struct fixture *f = *state;
    enum { N = 10007 };
    uint8_t *whole = malloc(N * 8);
    int32_t culprit;

    for (size_t t = 0; t < DTYPES_N; t++) {
        const size_t element = seqsync_dtype_bytes(dtypes[t]);
        const int64_t divisor = is_integer(dtypes[t]) ? 1 : 7;
        fill(f, dtypes[t], N);
        assert_false(run(f, dtypes[t], SEQSYNC_SUM, 5, N, divisor, REDUCE_STORE_CACHED, &culprit));
        memcpy(whole, f->to, N * element);
        for (int round = 0; round < 6; round++) {
            struct fixture piece = *f;
            memset(f->to, 0, N * element);
            for (size_t at = 0, length; at < N; at += length) {
                length = 1 + next(f) % (round < 3 ? 40 : 5000);
                length = length < N - at ? length : N - at;
                for (uint32_t s = 0; s < 5; s++) {
                    piece.sources[s] = (const uint8_t *)f->sources[s] + at * element;
                }
                piece.to = (uint8_t *)f->to + at * element;
                assert_false(run(&piece, dtypes[t], SEQSYNC_SUM, 5, length, divisor,
                                 round % 2 ? REDUCE_STORE_STREAM : REDUCE_STORE_CACHED, &culprit));
            }
            assert_memory_equal(whole, f->to, N * element);
        }
    }
    free(whole);
}

/* Every kernel, all 65,536 values: each comes back as it is, NaN as NaN, and is reported. */
static void all_halves_survive(void **state)
{
    struct fixture *f = *state;
    size_t kernel_count;
    const struct kernel *const *kernels = kernel_list(&kernel_count);
    const struct kernel_how how = {.divisor = 1, .reciprocal = 1};

    for (int t = 0; t < 2; t++) {
        const enum seqsync_dtype dtype = t == 0 ? SEQSYNC_BF16 : SEQSYNC_F16;
        const struct half *half = half_of(dtype);
        place(f, dtype);
        uint16_t *source = (uint16_t *)(uintptr_t)f->sources[0];
        for (size_t i = 0; i < 65536; i++) {
            source[i] = (uint16_t)i;
        }
        for (size_t k = 0; k < kernel_count; k++) {
            if (!kernels[k]->runs_here()) {
                continue;
            }
            for (int op = 0; op < KERNEL_OPS_N; op++) {
                kernel_reduce_fn *const fn = kernels[k]->reduce[dtype - 1][op];
                memset(f->to, 0, 65536 * 2);
                assert_false(fn(f->to, f->sources, 1, 0, 65536, &how));
                for (size_t i = 0; i < 65536; i++) {
                    const bool number = (i & 0x7FFF) < half_infinity(half);
                    assert_true(half_same(half, ((uint16_t *)f->to)[i], (uint16_t)i));
                    if (i % 97 == 0 || (i & 0x7FFF) == half_infinity(half)) {
                        assert_true(fn(f->to, f->sources, 1, i, 1, &how) == number);
                    }
                }
            }
        }
    }
}

/*
 * Case D32 (pytorch#152300): sums of two are those of a reference with as many bits as it takes,
 * also where they leave the range: every value, each with others that make ties, subnormal results,
 * and results at the end of the range.
 */
static void case_d32_sums_of_two_halves_are_correctly_rounded(void **state)
{
    struct fixture *f = *state;
    int32_t culprit;

    for (int t = 0; t < 2; t++) {
        const enum seqsync_dtype dtype = t == 0 ? SEQSYNC_BF16 : SEQSYNC_F16;
        const struct half *half = half_of(dtype);
        for (int round = 0; round < 12; round++) {
            place(f, dtype);
            uint16_t *a = (uint16_t *)(uintptr_t)f->sources[0];
            uint16_t *b = (uint16_t *)(uintptr_t)f->sources[1];
            for (size_t i = 0; i < 65536; i++) {
                const int steps = round % (half->bits + 4);
                a[i] = (uint16_t)i;
                /* Some powers of two below it, where sums are ties; or anything. */
                b[i] = round < 8 ? half_encode(half, ldexp(half_decode(half, a[i]), -steps))
                                 : (uint16_t)next(f);
            }
            (void)run(f, dtype, SEQSYNC_SUM, 2, 65536, 1, REDUCE_STORE_CACHED, &culprit);
            for (size_t i = 0; i < 65536; i++) {
                const double sum = half_decode(half, a[i]) + half_decode(half, b[i]);
                const uint16_t want = half_encode(half, sum);
                if (!half_same(half, ((uint16_t *)f->to)[i], want)) {
                    fail_msg("type %d: %04x + %04x is %04x and not %04x", (int)dtype, a[i], b[i],
                             ((uint16_t *)f->to)[i], want);
                }
            }
        }
    }
}

/* Case D31 (horovod#1699): shares in f16 whose sum leaves f16, and whose mean does not, give the
 * mean; a sum that leaves the range is found, and nobody's fault. */
static void case_d31_low_precision_overflow_is_avoided_or_found(void **state)
{
    (void)state;
    const uint16_t large = 0x7BFF, other = 0x7BFE; /* 65504, 65472 */
    const void *const sources[] = {&large, &other, &large, &other};
    uint16_t to = 0;
    struct reduce what = {.dtype = SEQSYNC_F16,
                          .op = SEQSYNC_SUM,
                          .src = sources,
                          .source_count = 4,
                          .dst = &to,
                          .n = 1,
                          .divisor = 4};
    int32_t culprit = -7;

    assert_false(reduce(&what, &culprit));
    assert_int_equal(to, 0x7BFE); /* 65488 is halfway: to even */
    what.divisor = 1;
    assert_true(reduce(&what, &culprit));
    assert_int_equal(to, 0x7C00);
    assert_int_equal(culprit, -1);
}

/* 64 small shares in bf16 reach the sum, each of which bf16 would drop. */
static void small_halves_survive_large_ones(void **state)
{
    (void)state;
    const uint16_t large = 0x4380, small = 0x3F80; /* 256, 1: 256 + 1 is 256 in bf16 */
    const void *sources[65];
    uint16_t to = 0;
    int32_t culprit;

    sources[0] = &large;
    for (int s = 1; s < 65; s++) {
        sources[s] = &small;
    }
    const struct reduce what = {.dtype = SEQSYNC_BF16,
                                .op = SEQSYNC_SUM,
                                .src = sources,
                                .source_count = 65,
                                .dst = &to,
                                .n = 1,
                                .divisor = 1};
    assert_false(reduce(&what, &culprit));
    assert_true(half_decode(&bf16, to) == 320);
}

/* Case D17: NaN is never masked, whichever source, element and operation; Inf in a sum neither. */
static void case_d17_what_is_not_finite_is_found(void **state)
{
    struct fixture *f = *state;
    static const size_t places[] = {0, 1, 63, 64, 4095, 4096, 4999};
    static const enum seqsync_dtype floats[] = {SEQSYNC_F32, SEQSYNC_F64, SEQSYNC_BF16,
                                                SEQSYNC_F16};
    static const uint64_t nans[] = {0x7FC00001, UINT64_C(0x7FF8000000000001), 0x7F81, 0x7C01};
    static const uint64_t infinities[] = {0xFF800000, UINT64_C(0xFFF0000000000000), 0xFF80, 0xFC00};

    for (size_t t = 0; t < 4; t++) {
        const size_t element = seqsync_dtype_bytes(floats[t]);
        fill(f, floats[t], 5000);
        for (size_t p = 0; p < sizeof(places) / sizeof(places[0]); p++) {
            for (uint32_t s = 0; s < 3; s++) {
                uint8_t *at = (uint8_t *)(uintptr_t)f->sources[s] + places[p] * element;
                uint64_t good;
                memcpy(&good, at, element);
                for (int op = SEQSYNC_SUM; op <= SEQSYNC_MAX; op++) {
                    int32_t culprit = -7;
                    memcpy(at, &nans[t], element);
                    assert_true(run(f, floats[t], (enum seqsync_op)op, 3, 5000, 1,
                                    REDUCE_STORE_CACHED, &culprit));
                    assert_int_equal(culprit, s);
                    /* -Inf is the smallest and in every sum; it is not the largest of three. */
                    culprit = -7;
                    memcpy(at, &infinities[t], element);
                    const bool found = run(f, floats[t], (enum seqsync_op)op, 3, 5000, 1,
                                           REDUCE_STORE_CACHED, &culprit);
                    assert_true(found == (op != SEQSYNC_MAX));
                    assert_int_equal(culprit, found ? (int32_t)s : -7);
                }
                memcpy(at, &good, element);
            }
        }
    }
}

/* An infinite mean is infinite, though the fast division would make it NaN. */
static void an_infinite_mean_is_infinite(void **state)
{
    (void)state;
    const float values[2][3] = {{1, INFINITY, 5}, {2, 1, -0.0f}};
    const float *const sources[] = {values[0], values[1]};
    float to[3];
    int32_t culprit = -7;

    assert_true(reduce_sum_f32(to, sources, 2, 3, 3, &culprit));
    assert_true(to[0] == 1 && isinf(to[1]) && to[2] == 5.0f / 3);
    assert_int_equal(culprit, 0);
}

static void negative_zero_stays(void **state)
{
    (void)state;
    const float zeros[40] = {0}; /* more than a group, and an odd rest */
    float negative[40], to[40];
    int32_t culprit;

    for (int i = 0; i < 40; i++) {
        negative[i] = -zeros[i];
    }
    const float *const sources[] = {negative, negative, negative};
    for (int64_t divisor = 1; divisor < 5; divisor++) {
        assert_false(reduce_sum_f32(to, sources, 3, 40, divisor, &culprit));
        for (int i = 0; i < 40; i++) {
            assert_true(signbit(to[i]) && to[i] == 0);
        }
    }
}

/* The division without a division is the division: f64 sums of three that need all their bits, by
 * divisors that are hard (close to a power of two, odd with many bits) and by any. */
static void means_are_correctly_rounded_for_any_count(void **state)
{
    struct fixture *f = *state;
    enum { N = 2048 };
    int32_t culprit;

    for (int round = 0; round < 300; round++) {
        const int shift = (int)(next(f) % 50);
        int64_t divisor = (INT64_C(1) << (shift + 1)) - (int64_t)(next(f) % 3);
        divisor = round % 3 == 0 ? 1 + (int64_t)(next(f) >> (14 + shift % 49)) : divisor;
        divisor = divisor > 0 ? divisor : 1;
        place(f, SEQSYNC_F32);
        for (uint32_t s = 0; s < 3; s++) {
            for (size_t i = 0; i < N; i++) {
                const double unit = (double)(next(f) >> 40) * 0x1p-24 + 1;
                /* Some quotients are ties of f32: an odd integer of 25 bits, times the divisor. */
                const double product = (double)((0x1000001 + 2 * (next(f) >> 45)) * 3);
                ((float *)(uintptr_t)f->sources[s])[i] =
                    (float)(i % 4 == 0 ? product : ldexp(unit, -14 * (int)s));
            }
        }
        assert_false(
            run(f, SEQSYNC_F32, SEQSYNC_SUM, 3, N, divisor, REDUCE_STORE_CACHED, &culprit));
        expect_right(f, SEQSYNC_F32, SEQSYNC_SUM, 3, N, divisor);
    }
}

/* Sums within the range are exact, whatever lies on the way; others are reported, modulo 2^64. */
static void integer_sums_are_exact_or_reported(void **state)
{
    struct fixture *f = *state;
    const int64_t wide[5][3] = {{INT64_MAX, INT64_MAX, INT64_MIN},
                                {1, 1, -1},
                                {INT64_MIN, 5, INT64_MIN},
                                {INT64_MAX, 0, INT64_MAX},
                                {0, INT64_MIN, 1}};
    const int32_t narrow[3][2] = {{INT32_MAX, INT32_MAX}, {INT32_MAX, 1}, {INT32_MIN, 0}};
    int32_t culprit = -7;

    for (uint32_t s = 0; s < 5; s++) {
        f->sources[s] = wide[s];
    }
    f->to = f->memory[SOURCES_MAX];
    /* Elements 0 and 1 leave the range and come back. */
    assert_false(run(f, SEQSYNC_I64, SEQSYNC_SUM, 5, 2, 1, REDUCE_STORE_CACHED, &culprit));
    assert_true(((int64_t *)f->to)[0] == INT64_MAX);
    assert_true(((int64_t *)f->to)[1] == 5);
    assert_int_equal(culprit, -7);
    assert_true(run(f, SEQSYNC_I64, SEQSYNC_SUM, 5, 3, 1, REDUCE_STORE_CACHED, &culprit));
    assert_int_equal(culprit, -1);
    assert_true(((uint64_t *)f->to)[2] == (uint64_t)INT64_MAX);
    for (uint32_t s = 0; s < 3; s++) {
        f->sources[s] = narrow[s];
    }
    assert_false(run(f, SEQSYNC_I32, SEQSYNC_SUM, 3, 1, 1, REDUCE_STORE_CACHED, &culprit));
    assert_int_equal(((int32_t *)f->to)[0], INT32_MAX - 1);
    assert_true(run(f, SEQSYNC_I32, SEQSYNC_SUM, 3, 2, 1, REDUCE_STORE_CACHED, &culprit));
    assert_int_equal(((int32_t *)f->to)[1], INT32_MIN);
}

static void large_results_are_stored_past_the_caches(void **state)
{
    (void)state;
    assert_false(reduce_streams(64 << 10, 2));
    assert_false(reduce_streams((size_t)8 << 20, 2));
    assert_true(reduce_streams((size_t)64 << 20, 2));
    assert_true(reduce_streams((size_t)64 << 20, 1));
    for (size_t t = 0; t < DTYPES_N; t++) {
        assert_true(seqsync_dtype_bytes(dtypes[t]) >= 2);
    }
    assert_int_equal(seqsync_dtype_bytes((enum seqsync_dtype)0), 0);
}

int main(int argc, char **argv)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
    const struct CMUnitTest tests[] = {
        TEST(every_type_and_operation_gives_the_reference),
        TEST(case_d18_every_kernel_gives_the_same_bits),
        TEST(case_d41_bits_do_not_depend_on_the_cut),
        TEST(all_halves_survive),
        TEST(case_d32_sums_of_two_halves_are_correctly_rounded),
        TEST(case_d31_low_precision_overflow_is_avoided_or_found),
        TEST(small_halves_survive_large_ones),
        TEST(case_d17_what_is_not_finite_is_found),
        TEST(an_infinite_mean_is_infinite),
        TEST(negative_zero_stays),
        TEST(means_are_correctly_rounded_for_any_count),
        TEST(integer_sums_are_exact_or_reported),
        TEST(large_results_are_stored_past_the_caches),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
