/* Dtypes, value_dim, soft-capping, ALiBi and dropout, with every set of kernels that runs here. */
#include "tests/unit/attention/test_attention_operands.h"

#include <cblas.h>
#include <math.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <string.h>

#include <cmocka.h>

#define F32_ERROR 2e-5
#define BF16_ERROR 0x1p-7 /* weights and their gradients are rounded to 8 bits */
#define NO_BAND .band_low = SEQSYNC_BAND_NONE_LOW, .band_high = SEQSYNC_BAND_NONE_HIGH

static const float slopes[] = {0.5f, 0, 0.0625f, 0.004f};
static const uint32_t dtypes[] = {SEQSYNC_F32, SEQSYNC_BF16, SEQSYNC_F16};
static struct kernels emulated;
static const struct kernels *sets[5];
static size_t set_count;
static int blas_calls;

/* The linker sends the library's calls of cblas_sgemm() here. */
__typeof__(cblas_sgemm) __real_cblas_sgemm, __wrap_cblas_sgemm;

void __wrap_cblas_sgemm(enum CBLAS_ORDER order, enum CBLAS_TRANSPOSE turn_a,
                        enum CBLAS_TRANSPOSE turn_b, blasint m, blasint n, blasint k, float alpha,
                        const float *a, blasint lda, const float *b, blasint ldb, float beta,
                        float *c, blasint ldc)
{
    blas_calls++;
    __real_cblas_sgemm(order, turn_a, turn_b, m, n, k, alpha, a, lda, b, ldb, beta, c, ldc);
}

static int find_sets(void **state)
{
    static const char *const names[] = {"portable", "avx2", "avx512", "avx512bf16"};

    (void)state;
    seqsync_attention_init();
    for (size_t i = 0; i < sizeof(names) / sizeof(names[0]); i++) {
        sets[set_count] = kernels_find(names[i]);
        if (sets[set_count]) {
            set_count++;
        } else {
            print_message("skipped: this processor lacks the instructions of %s\n", names[i]);
        }
    }
    emulated = *kernels_get();
    emulated.name = "emulated bf16";
    emulated.bf16 = &bf16_emulated;
    sets[set_count++] = &emulated;
    return 0;
}

static void assert_defined(struct example *example)
{
    struct results reference = results_by_definition(example);

    example->shape.threads = 1;
    for (size_t i = 0; i < set_count; i++) {
        if (sets[i]->bf16 && example->shape.dtype != SEQSYNC_BF16) {
            continue;
        }
        example->kernels = sets[i];
        blas_calls = 0;
        struct results found = results_compute(example);

        for (int t = 0; t < RESULTS_N; t++) {
            const double error = results_error(example, &found, &reference, t);

            if (error > (sets[i]->bf16 && t != RESULT_LSE ? BF16_ERROR : F32_ERROR)) {
                fail_msg("%s, dtype %u, result %d: error %g", sets[i]->name, example->shape.dtype,
                         t, error);
            }
        }
        /* OpenBLAS may be running its SSE3 kernels. */
        assert_true(blas_calls == 0 || sets[i]->multiply == kernels_portable.multiply);
        results_free(&found);
    }
    results_free(&reference);
}

static struct example example_with(unsigned options, uint32_t dtype)
{
    const int64_t first = INT64_C(1) << 32; /* the 32 bits of the mask's key index wrap here */

    return (struct example){
        .shape = {.heads = 4,
                  .heads_kv = 2,
                  .head_dim = 11,
                  .value_dim = options & 1 ? 18 : 11,
                  .dtype = dtype,
                  .softcap = options & 2 ? 1.5f : 0,
                  .alibi_slopes = options & 4 ? slopes : NULL},
        .tile = {.q_first = first - 9,
                 .k_first = first - 20,
                 .q_count = 29,
                 .k_count = 45,
                 .q_row = 2,
                 .band_low = options & 16 ? -21 : SEQSYNC_BAND_NONE_LOW,
                 .band_high = options & 16 ? 0 : SEQSYNC_BAND_NONE_HIGH},
        .seed = UINT64_C(0xfedcba9876543210),
        .dropout = options & 8 ? 0.3f : 0,
        .second_tile = 7,
    };
}

static void every_combination_of_options_equals_its_definition(void **state)
{
    (void)state;
    for (unsigned i = 0; i < 3 * 32; i++) {
        struct example example = example_with(i % 32, dtypes[i / 32]);

        example_init(&example, 2);
        assert_defined(&example);
        example_deinit(&example);
    }
}

static void options_follow_the_indices_over_several_blocks(void **state)
{
    (void)state;
    for (unsigned i = 0; i < 2; i++) {
        struct example example = example_with(15, dtypes[i]);

        example.shape.heads = 1;
        example.shape.heads_kv = 1;
        example.shape.alibi_slopes = slopes + 3;
        example.tile = (struct seqsync_tile){
            .q_first = 150, .q_count = 401, .k_count = 533, .band_low = -301, .band_high = 4};
        example_init(&example, 2);
        assert_defined(&example);
        example_deinit(&example);
    }
}

static void bf16_products_handle_every_edge(void **state)
{
    static const int32_t sizes[][4] = {{1, 1, 1, 2},     {64, 64, 7, 64},    {128, 119, 13, 33},
                                       {129, 3, 6, 119}, {1024, 1024, 3, 5}, {2, 33, 192, 256},
                                       {16, 17, 17, 31}};

    (void)state;
    for (size_t i = 0; i < sizeof(sizes) / sizeof(sizes[0]); i++) {
        struct example example = {
            .shape = {.heads = 1,
                      .heads_kv = 1,
                      .head_dim = sizes[i][0],
                      .value_dim = sizes[i][1],
                      .dtype = SEQSYNC_BF16},
            .tile = {.q_count = sizes[i][2], .k_count = sizes[i][3], NO_BAND}};

        example_init(&example, 1);
        assert_defined(&example);
        example_deinit(&example);
    }
}

static void caps_are_accurate_from_tiny_to_huge(void **state)
{
    static const float caps[] = {0.3f, 50, 1e4f, 1e10f};

    (void)state;
    for (size_t i = 0; i < sizeof(caps) / sizeof(caps[0]); i++) {
        struct example example = example_with(0, SEQSYNC_F32);

        example.shape.softcap = caps[i];
        example_init(&example, 4);
        assert_defined(&example);
        example_deinit(&example);
    }
}

/* A NaN in one row of an input reaches only the rows that the mask connects with it. */
static void a_hidden_nan_stays_hidden(void **state)
{
    (void)state;
    for (int i = 0; i < 3 * INPUTS_N * 2; i++) {
        struct example example = example_with(1 | 2 | 4 | 16, dtypes[i % 3]);
        const int tensor = i / 3 % INPUTS_N;
        const int odd = i / (3 * INPUTS_N);

        example.tile.band_low = -4;
        example.dropout = 0.1f;
        example_init(&example, 1);
        example.inputs[tensor][(20 + odd) * example_stride(&example, tensor) + 4 + odd] = NAN;
        for (size_t s = 0; s < set_count; s++) {
            example.kernels = sets[s];
            example.shape.threads = 1;
            struct results found = results_compute(&example);

            for (int t = 0; t < RESULTS_N; t++) {
                const int64_t stride = example_stride(&example, t);
                int64_t rows = 0;

                for (int64_t at = 0; at < example_count(&example, t); at += stride) {
                    bool any = false;

                    for (int64_t x = 0; x < stride; x++) {
                        any = any || isnan(found.of[t][at + x]);
                    }
                    rows += any;
                }
                /* Five queries see a key, and they see nine keys together. */
                assert_in_range(rows, t == RESULT_DQ, t == RESULT_DK || t == RESULT_DV ? 9 : 5);
            }
            results_free(&found);
        }
        example_deinit(&example);
    }
}

static void single_heads_give_the_bits_of_all_heads(void **state)
{
    struct example example = example_with(31, SEQSYNC_BF16);

    (void)state;
    example.second_tile = 0;
    example_init(&example, 2);
    struct results together = results_compute(&example);
    example.by_head = true;
    struct results apart = results_compute(&example);

    assert_true(results_equal(&example, &together, &apart));
    results_free(&together);
    results_free(&apart);
    example_deinit(&example);
}

static void dropout_of_one_gives_zeros_and_the_same_lse(void **state)
{
    struct example example = example_with(0, SEQSYNC_F32);

    (void)state;
    example_init(&example, 2);
    struct results kept = results_compute(&example);
    example.dropout = 1;
    struct results dropped = results_compute(&example);

    assert_true(results_error(&example, &dropped, &kept, RESULT_LSE) == 0);
    for (int t = 0; t < RESULT_LSE; t++) {
        for (int64_t i = 0; i < example_count(&example, t); i++) {
            assert_true(dropped.of[t][i] == 0);
        }
    }
    results_free(&kept);
    results_free(&dropped);
    example_deinit(&example);
}

/* The rate, and the correlation with neighbors in each argument, within five standard deviations.
 */
static void the_dropout_mask_looks_random(void **state)
{
    enum { SIDE = 256 };
    static const int steps[][4] = {{1, 0, 0, 0},   {0, 1, 0, 0},  {0, 0, 1, 0},  {0, 0, 0, 1},
                                   {0, 0, 0, 2},   {0, 0, 1, 1},  {0, 0, 0, 16}, {0, 0, 0, 65536},
                                   {0, 0, 0, 987}, {1, -1, 0, 0}, {0, 1, -1, 0}};
    static const float rates[] = {0.1f, 0.5f};

    (void)state;
    for (size_t i = 0; i < 2 * sizeof(steps) / sizeof(steps[0]); i++) {
        const int *step = steps[i / 2];
        const float rate = rates[i % 2];
        const double p = (double)rate;
        double sum = 0;
        double products = 0;

        for (int64_t q = 1; q <= SIDE; q++) {
            for (int64_t k = 0; k < SIDE; k++) {
                const double a = !pair_is_kept(0, 1, q, k, rate) - p;
                const double b =
                    !pair_is_kept((uint64_t)step[0], 1 + step[1], q + step[2], k + step[3], rate) -
                    p;

                sum += a;
                products += a * b;
            }
        }
        assert_true(fabs(sum) < 5 * SIDE * sqrt(p * (1 - p)));
        assert_true(fabs(products) < 5 * SIDE * p * (1 - p));
    }
}

static double value_of(uint32_t dtype, uint32_t half)
{
    const int bits = dtype == SEQSYNC_BF16 ? 7 : 10;
    const int bias = dtype == SEQSYNC_BF16 ? 127 : 15;
    const int exponent = (int)((half & 0x7fff) >> bits);
    const uint32_t fraction = half & ((1u << bits) - 1);
    const double size = exponent ? ldexp(fraction + (1u << bits), exponent - bias - bits)
                                 : ldexp(fraction, 1 - bias - bits);

    return half & 0x8000 ? -size : size;
}

static void assert_converts(const struct kernels *kernels, uint32_t dtype, uint32_t half)
{
    const uint32_t infinity = dtype == SEQSYNC_BF16 ? 0x7f80 : 0x7c00;
    const uint16_t from = (uint16_t)half;
    float values[4] = {0};
    uint16_t found[5] = {0};

    kernels->widen(dtype, values, &from, 1);
    if ((half & 0x7fff) >= infinity) {
        kernels->narrow(dtype, found, values, 1);
        assert_true((half & 0x7fff) == infinity
                        ? isinf(values[0]) && found[0] == half
                        : isnan(values[0]) && (found[0] & 0x7fffu) > infinity);
        return;
    }
    assert_true((double)values[0] == value_of(dtype, half));
    values[1] = (float)((value_of(dtype, half) + value_of(dtype, half + 1)) / 2);
    values[2] = nextafterf(values[1], 0);
    values[3] = nextafterf(values[1], values[1] * INFINITY);
    kernels->narrow(dtype, found, values, 4);
    assert_true(found[0] == half && found[1] == half + (half & 1) && found[2] == half &&
                found[3] == half + 1 && found[4] == 0);
}

static void all_16_bit_values_convert_and_ties_go_to_even(void **state)
{
    const uint32_t low_nan = 0x7f800001;
    float nan;

    (void)state;
    memcpy(&nan, &low_nan, sizeof(nan));
    for (size_t i = 0; i < 2 * set_count; i++) {
        const uint32_t dtype = dtypes[1 + i % 2];
        uint16_t half;
        float back;

        for (uint32_t value = 0; !sets[i / 2]->bf16 && value <= UINT16_MAX; value++) {
            assert_converts(sets[i / 2], dtype, value);
        }
        sets[i / 2]->narrow(dtype, &half, &nan, 1);
        sets[i / 2]->widen(dtype, &back, &half, 1);
        assert_true(isnan(back));
    }
}

static void multiply_without_last_row(const struct product *product, float *scratch)
{
    struct product shorter = *product;

    shorter.depth -= shorter.depth % 2;
    bf16_emulated.multiply_weights(&shorter, scratch);
}

static void the_self_test_passes_right_products_and_rejects_wrong_ones(void **state)
{
    const struct bf16_kernels wrong[] = {{bf16_emulated.multiply, multiply_without_last_row},
                                         {emulated.multiply, bf16_emulated.multiply_weights}};
    struct kernels kernels = emulated;

    (void)state;
    for (size_t i = 0; i < set_count; i++) {
        assert_true(!sets[i]->bf16 || kernels_bf16_agree(sets[i]));
    }
    for (size_t i = 0; i < 2; i++) {
        kernels.bf16 = &wrong[i];
        assert_false(kernels_bf16_agree(&kernels));
    }
}

static void assert_says(int status, int expected, const char *text)
{
    assert_int_equal(status, expected);
    if (!strstr(seqsync_attention_error(), text)) {
        fail_msg("\"%s\" lacks \"%s\"", seqsync_attention_error(), text);
    }
}

#define ASSERT_SHAPE(field, value, text)                                                           \
    do {                                                                                           \
        struct seqsync_attention_shape bad = good;                                                 \
        bad.field = (value);                                                                       \
        assert_says(seqsync_attention_new(&bad, &attention), SEQSYNC_ERR_INVALID, text);           \
    } while (0)

static void a_bad_shape_is_named_with_its_range(void **state)
{
    const struct seqsync_attention_shape good = {
        .size = sizeof(good), .heads = 2, .heads_kv = 1, .head_dim = 4};
    const float nan_slopes[] = {1, NAN};
    struct seqsync_attention *attention = NULL;

    (void)state;
    ASSERT_SHAPE(size, 8, "seqsync_attention_shape.size is 8");
    ASSERT_SHAPE(heads, 0, "seqsync_attention_new: heads is 0, but must be 1 to 2147483647");
    ASSERT_SHAPE(heads_kv, 3, "heads_kv is 3, but must be 1 to 2");
    ASSERT_SHAPE(head_dim, 1025, "head_dim is 1025, but must be 1 to 1024");
    ASSERT_SHAPE(value_dim, -1, "value_dim is -1, but must be 0 to 1024");
    ASSERT_SHAPE(threads, 1025, "threads is 1025, but must be 0 to 1024");
    ASSERT_SHAPE(scale, INFINITY, "scale is inf");
    ASSERT_SHAPE(dtype, SEQSYNC_F64, "dtype is 2, but must be 0 or 1");
    ASSERT_SHAPE(softcap, -1, "softcap is -1, but must be 0 or 1e-10 to 1e+10");
    ASSERT_SHAPE(softcap, NAN, "softcap is nan");
    ASSERT_SHAPE(alibi_slopes, nan_slopes, "alibi_slopes[1] is nan");
    assert_says(seqsync_attention_new(&good, NULL), SEQSYNC_ERR_INVALID, "ret is NULL");
    assert_null(attention);
}

#define ASSERT_OPERANDS(field, value, status, text)                                                \
    do {                                                                                           \
        struct seqsync_attention_operands bad = good;                                              \
        bad.field = (value);                                                                       \
        assert_says(seqsync_attention_forward_operands(attention, &tile, &bad), status, text);     \
        assert_says(seqsync_attention_backward_operands(attention, &tile, &bad), status, text);    \
    } while (0)

static void bad_operands_are_named_with_their_range(void **state)
{
    const struct seqsync_attention_shape shape = {.size = sizeof(shape),
                                                  .heads = 2,
                                                  .heads_kv = 1,
                                                  .head_dim = 4,
                                                  .value_dim = 6,
                                                  .dtype = SEQSYNC_BF16};
    float x[16] = {0};
    const struct seqsync_attention_operands good = {.size = sizeof(good),
                                                    .q = x,
                                                    .k = x,
                                                    .v = x,
                                                    .d_o = x,
                                                    .o = x,
                                                    .lse = x,
                                                    .delta = x,
                                                    .dq = x,
                                                    .dk = x};
    struct seqsync_tile tile = {.q_count = 1, .k_count = 1};
    struct seqsync_attention *attention = NULL;

    (void)state;
    assert_int_equal(seqsync_attention_new(&shape, &attention), SEQSYNC_OK);
    ASSERT_OPERANDS(size, 16, SEQSYNC_ERR_INVALID, "seqsync_attention_operands.size is 16");
    ASSERT_OPERANDS(dropout, 1.5f, SEQSYNC_ERR_INVALID, "dropout is 1.5, but must be 0 to 1");
    ASSERT_OPERANDS(dropout, NAN, SEQSYNC_ERR_INVALID, "dropout is nan");
    ASSERT_OPERANDS(single_head, 3, SEQSYNC_ERR_INVALID, "single_head is 3, but must be 0 to 2");
    ASSERT_OPERANDS(q_stride, 7, SEQSYNC_ERR_LAYOUT, "q_stride is 7, but must be 8 (2 heads x 4)");
    ASSERT_OPERANDS(k_stride, -4, SEQSYNC_ERR_LAYOUT, "k_stride is -4, but must be 4");
    ASSERT_OPERANDS(v_stride, 4, SEQSYNC_ERR_LAYOUT, "v_stride is 4, but must be 6");
    ASSERT_OPERANDS(o_stride, 8, SEQSYNC_ERR_LAYOUT, "o_stride is 8, but must be 12");
    ASSERT_OPERANDS(lse, NULL, SEQSYNC_ERR_INVALID, "_operands: lse is NULL");
    assert_says(seqsync_attention_backward_operands(attention, &tile, &good), SEQSYNC_ERR_INVALID,
                "dv is NULL");
    assert_says(seqsync_attention_forward_tile(attention, &tile, x, 12, x, x, 6, x, x),
                SEQSYNC_ERR_INVALID, "shape.dtype is 4, but must be 1");
    assert_says(seqsync_attention_forward_places(attention, NULL, 0, x, 12, x, x, 6, x, x),
                SEQSYNC_ERR_INVALID, "shape.dtype is 4");
    tile.k_count = 0;
    ASSERT_OPERANDS(seed, 0, SEQSYNC_ERR_INVALID, "tile.k_count is 0, but must be 1 to 2147483647");
    seqsync_attention_free(attention);
}

/* One query and one key: lse is the logit, and the output is the value. */
static void the_f32_calls_apply_the_shape_or_refuse_it(void **state)
{
    float slope = 0.5f;
    const struct seqsync_attention_shape shape = {.size = sizeof(shape),
                                                  .heads = 1,
                                                  .heads_kv = 1,
                                                  .head_dim = 1,
                                                  .value_dim = 2,
                                                  .softcap = 2,
                                                  .alibi_slopes = &slope};
    const struct seqsync_tile tile = {.q_first = 3, .q_count = 1, .k_count = 1, NO_BAND};
    const float x[] = {2, 5};
    struct seqsync_attention *attention = NULL;
    float o[2];
    float lse;

    (void)state;
    assert_int_equal(seqsync_attention_new(&shape, &attention), SEQSYNC_OK);
    slope = NAN;
    seqsync_attention_forward_begin(attention, 1, o, 2, &lse);
    assert_says(seqsync_attention_forward_tile(attention, &tile, x, 1, x, x, 2, o, &lse),
                SEQSYNC_ERR_LAYOUT, "q_stride is 1, but must be 2");
    assert_int_equal(seqsync_attention_forward_tile(attention, &tile, x, 2, x, x, 2, o, &lse),
                     SEQSYNC_OK);
    assert_true(fabs((double)lse - (2 * tanh(2) - 1.5)) < 1e-6 && o[0] == 2 && o[1] == 5);
    assert_says(seqsync_attention_forward_places(attention, NULL, 0, x, 2, x, x, 2, o, &lse),
                SEQSYNC_ERR_INVALID, "alibi_slopes must be NULL");
    seqsync_attention_free(attention);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(every_combination_of_options_equals_its_definition),
        cmocka_unit_test(options_follow_the_indices_over_several_blocks),
        cmocka_unit_test(bf16_products_handle_every_edge),
        cmocka_unit_test(caps_are_accurate_from_tiny_to_huge),
        cmocka_unit_test(a_hidden_nan_stays_hidden),
        cmocka_unit_test(single_heads_give_the_bits_of_all_heads),
        cmocka_unit_test(dropout_of_one_gives_zeros_and_the_same_lse),
        cmocka_unit_test(the_dropout_mask_looks_random),
        cmocka_unit_test(all_16_bit_values_convert_and_ties_go_to_even),
        cmocka_unit_test(the_self_test_passes_right_products_and_rejects_wrong_ones),
        cmocka_unit_test(a_bad_shape_is_named_with_its_range),
        cmocka_unit_test(bad_operands_are_named_with_their_range),
        cmocka_unit_test(the_f32_calls_apply_the_shape_or_refuse_it),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, find_sets, NULL);
}
