/*
 * Cases about losses, counts and divisors, on real daemons and workers. All sums are exact, so what
 * the ranks print is compared bit for bit with a formula over all tokens, whatever the number of
 * ranks.
 */
#include "tests/integration/cases/test_cases_fixture.h"

#include "tests/integration/cases/case_data.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

/* What is divided once, in f64, and rounded once. */
static double mean_of(double sum, int64_t count)
{
    return count > 0 ? (double)(float)(sum / (double)count) : 0;
}

static double mean_gradient(int64_t tokens, int element)
{
    double sum = 0;

    for (int64_t token = 0; token < tokens; token++) {
        sum += case_gradient(token, element);
    }
    return mean_of(sum, tokens);
}

static double mean_weight(int64_t tokens, int input, int output)
{
    double sum = 0;

    for (int64_t token = 0; token < tokens; token++) {
        sum += case_weight_gradient(token, input, output);
    }
    return mean_of(sum, tokens);
}

static double mean_loss(int64_t tokens)
{
    double sum = 0;

    for (int64_t token = 0; token < tokens; token++) {
        sum += case_loss(token);
    }
    return tokens > 0 ? sum / (double)tokens : 0;
}

static void expect_bits(const char *text, const char *name, int64_t index, double wanted)
{
    const double value = cases_value(text, name, index);

    if (!(value == wanted)) {
        fail_msg("%s[%lld] is %a, not %a", name, (long long)index, value, wanted);
    }
}

static void expect_means(const char *text, int64_t tokens)
{
    for (int e = 0; e < CASE_ELEMENTS; e++) {
        expect_bits(text, "mean", e, mean_gradient(tokens, e));
    }
}

static void expect_whole(const char *text, int64_t tokens)
{
    for (int e = 0; e < CASE_WHOLE; e++) {
        expect_bits(text, "whole", e, mean_gradient(tokens, e));
    }
}

/* Only the first five tokens count: with two ranks or more the other shards are masked out. */
static void case_s4_a_metric_is_finite_where_whole_shards_are_masked(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= 8; ranks *= 2) {
        char *text = cases_run(ranks, CASE("sum", "lengths=64", "valid=5"));
        expect_bits(text, "loss", 0, mean_loss(5));
        assert_true(cases_shown_loss() == mean_loss(5));
        free(text);
    }
}

static void case_s5_ones_average_to_one_on_eight_ranks(void **state)
{
    (void)state;
    char *text = cases_run(8, CASE("sum", "lengths=61"));

    expect_bits(text, "mean", CASE_ONE, 1.0);
    expect_bits(text, "count", 0, 61);
    free(text);
}

/* seqctl shows the mean over the ranks that report one: a sum of eight equal numbers, each addition
 * rounded. */
static void case_s6_the_loss_that_is_reported_does_not_depend_on_the_ranks(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= 8; ranks *= 2) {
        char *text = cases_run(ranks, CASE("sum", "lengths=61,7"));
        expect_bits(text, "loss", 0, mean_loss(68));
        assert_true(fabs(cases_shown_loss() - mean_loss(68)) <= 8 * 0x1p-53 * mean_loss(68));
        free(text);
    }
}

/* Three micro-batches of 100, 10 and 1 tokens weigh as 111 tokens, not as three means. */
static void case_s7_an_update_over_micro_batches_has_one_divisor(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= 8; ranks *= 2) {
        char *text = cases_run(ranks, CASE("sum", "group=1", "lengths=100,10,1"));
        expect_bits(text, "count", 0, 111);
        expect_bits(text, "loss", 0, mean_loss(111));
        expect_means(text, 111);
        free(text);
    }
}

/* Two sequences, each of them on two ranks: four ranks' tokens, not those of two groups. */
static void case_s8_tokens_are_counted_over_data_and_sequence_ranks(void **state)
{
    (void)state;
    char *text = cases_run(4, CASE("sum", "lengths=32,32", "valid=50"));

    cases_expect_all(text, "sources besides oneself", (const int64_t[]){1}, 1);
    expect_bits(text, "count", 0, 50);
    expect_means(text, 50);
    free(text);
}

/* Five of eight ranks hold nothing of three tokens, and scale nothing. */
static void case_s10_ranks_without_data_do_not_scale_the_loss(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= 8; ranks *= 2) {
        char *text = cases_run(ranks, CASE("sum", "lengths=3"));
        expect_bits(text, "loss", 0, mean_loss(3));
        expect_means(text, 3);
        expect_whole(text, 3);
        free(text);
    }
}

static void case_s11_the_gradient_of_many_ranks_is_that_of_one(void **state)
{
    (void)state;
    char *one = cases_run(1, CASE("sum", "lengths=97,5,30"));

    for (uint32_t ranks = 1; ranks <= 8; ranks *= 2) {
        char *text = cases_run(ranks, CASE("sum", "lengths=97,5,30", "placement=2"));
        expect_means(text, 132);
        cases_expect_near(text, one, "mean", CASE_ELEMENTS, 0);
        free(text);
    }
    free(one);
}

static void case_s12_the_gradient_norm_has_no_factor_of_the_ranks(void **state)
{
    (void)state;
    char *one = cases_run(1, CASE("sum", "lengths=129"));
    char *four = cases_run(4, CASE("sum", "lengths=129"));

    assert_true(cases_value(four, "norm", 0) / cases_value(one, "norm", 0) == 1.0);
    free(one);
    free(four);
}

/*
 * The same eight sequences on eight ranks: two at a time, each over four ranks, and all at once,
 * each on one rank, which then reads nobody's keys.
 */
static void case_s13_dp2_sp4_equals_dp8_on_the_same_global_batch(void **state)
{
    static const char lengths[] = "lengths=12,12,12,12,12,12,12,12";
    (void)state;
    char *dp2_sp4 = cases_run(8, CASE("sum", "group=2", lengths));
    char *dp8 = cases_run(8, CASE("sum", "group=8", lengths));

    cases_expect_all(dp2_sp4, "sources besides oneself", (const int64_t[]){3}, 1);
    cases_expect_all(dp8, "sources besides oneself", (const int64_t[]){0}, 1);
    expect_means(dp2_sp4, 96);
    cases_expect_near(dp2_sp4, dp8, "mean", CASE_ELEMENTS, 0);
    cases_expect_near(dp2_sp4, dp8, "whole", CASE_WHOLE, 0);
    cases_expect_near(dp2_sp4, dp8, "loss", 1, 0);
    free(dp2_sp4);
    free(dp8);
}

/* Every rank computes the whole sum, as from an output that was gathered. */
static void case_s14_a_replicated_loss_counts_once(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= 8; ranks *= 2) {
        char *text = cases_run(ranks, CASE("sum", "lengths=50"));
        expect_bits(text, "count", 1, 50);
        expect_whole(text, 50);
        free(text);
    }
}

static void case_s15_a_gradient_that_lacks_a_rank_is_not_released(void **state)
{
    (void)state;
    cases_run_failing(4, CASE("forgotten", "lengths=40", "rank=3"), "INVALID", "rank 3");
}

/* The same quantity in one step, as sums of shards and as whole copies. */
static void case_s16_each_tensor_says_whether_ranks_hold_parts_or_copies(void **state)
{
    (void)state;
    char *text = cases_run(4, CASE("sum", "lengths=75"));

    for (int e = 0; e < CASE_WHOLE; e++) {
        assert_true(mean_gradient(75, e) != 0);
        expect_bits(text, "mean", e, mean_gradient(75, e));
        expect_bits(text, "whole", e, mean_gradient(75, e));
    }
    free(text);
}

/* g = g1 + g2 over the ranks of a sequence, and a mean over three sequences. */
static void case_s18_losses_of_sequences_add_up_over_ranks_and_average_over_sequences(void **state)
{
    static const int64_t lengths[] = {5, 40, 17};

    (void)state;
    for (uint32_t ranks = 1; ranks <= 8; ranks *= 2) {
        char *text = cases_run(ranks, CASE("score", "lengths=5,40,17"));
        expect_bits(text, "count", 0, 3);
        for (int e = 0; e < CASE_ELEMENTS; e++) {
            double sum = 0;
            for (int64_t i = 0, first = 0; i < 3; first += lengths[i++]) {
                double score = 0, gradient = 0;
                for (int64_t token = first; token < first + lengths[i]; token++) {
                    score += case_score(token);
                    gradient += case_gradient(token, e);
                }
                sum += score * gradient;
            }
            expect_bits(text, "mean", e, mean_of(sum, 3));
        }
        free(text);
    }
}

/* bf16 has 8 bits: it knows no number between 1 and 1 + 1/128. */
static void case_s19_gradients_are_not_summed_in_bf16(void **state)
{
    (void)state;
    char *text = cases_run(8, CASE("sum", "lengths=8"));

    expect_bits(text, "mean", CASE_FINE, 1 + 3.5 / 1024);
    free(text);
}

static void case_s20_a_replicated_gradient_counts_once_in_the_norm(void **state)
{
    double square = 0;

    (void)state;
    for (int e = 0; e < CASE_ELEMENTS; e++) {
        square += mean_gradient(90, e) * mean_gradient(90, e);
    }
    for (int e = 0; e < CASE_WHOLE; e++) {
        square += mean_gradient(90, e) * mean_gradient(90, e);
    }
    for (int i = 0; i < CASE_INPUTS * CASE_OUTPUTS; i++) {
        const double mean = mean_weight(90, i / CASE_OUTPUTS, i % CASE_OUTPUTS);
        square += mean * mean;
    }
    for (uint32_t ranks = 1; ranks <= 8; ranks *= 2) {
        char *text = cases_run(ranks, CASE("sum", "lengths=90"));
        expect_bits(text, "norm", 0, sqrt(square));
        free(text);
    }
}

/* Tokens are rows of the input and of what comes back; the weight has neither's order. */
static void case_s31_a_weight_gradient_keeps_its_rows_and_columns(void **state)
{
    (void)state;
    char *text = cases_run(4, CASE("sum", "lengths=83"));

    for (int input = 0; input < CASE_INPUTS; input++) {
        for (int output = 0; output < CASE_OUTPUTS; output++) {
            expect_bits(text, "weight", input * CASE_OUTPUTS + output,
                        mean_weight(83, input, output));
        }
    }
    free(text);
}

/* What all ranks find is what is shown, also after the job. */
static void verify(uint32_t ranks, const char *near, double ret[2])
{
    char *text = cases_run(ranks, CASE("verify", "lengths=61,7,1", near));

    cases_shown_verdict(ret);
    expect_bits(text, "difference", 0, ret[0]);
    expect_bits(text, "difference", 1, ret[1]);
    free(text);
}

/* All sums are exact: right code has no difference at all, and one that counts tokens on each rank
 * has one that nobody takes for rounding. */
static void cut_sequences_are_compared_with_whole_ones(void **state)
{
    double difference[2];

    (void)state;
    for (uint32_t ranks = 1; ranks <= 8; ranks *= 2) {
        verify(ranks, "near=0", difference);
        assert_true(difference[0] == 0 && difference[1] == 0);
    }
    verify(4, "near=1", difference);
    assert_true(difference[0] > 0.01 && difference[1] > 0.01);
}

/* 2 and 3, in one bucket at a time; then 2 and what is no number. */
static void gradients_of_every_type_are_compared(void **state)
{
    (void)state;
    char *text = cases_run(2, CASE("verify types", "lengths=5"));

    for (int64_t bucket = 0; bucket < 6; bucket++) {
        expect_bits(text, "difference", bucket, 0.5);
    }
    expect_bits(text, "difference", 6, (double)INFINITY);
    free(text);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(case_s4_a_metric_is_finite_where_whole_shards_are_masked),
        cmocka_unit_test(case_s5_ones_average_to_one_on_eight_ranks),
        cmocka_unit_test(case_s6_the_loss_that_is_reported_does_not_depend_on_the_ranks),
        cmocka_unit_test(case_s7_an_update_over_micro_batches_has_one_divisor),
        cmocka_unit_test(case_s8_tokens_are_counted_over_data_and_sequence_ranks),
        cmocka_unit_test(case_s10_ranks_without_data_do_not_scale_the_loss),
        cmocka_unit_test(case_s11_the_gradient_of_many_ranks_is_that_of_one),
        cmocka_unit_test(case_s12_the_gradient_norm_has_no_factor_of_the_ranks),
        cmocka_unit_test(case_s13_dp2_sp4_equals_dp8_on_the_same_global_batch),
        cmocka_unit_test(case_s14_a_replicated_loss_counts_once),
        cmocka_unit_test(case_s15_a_gradient_that_lacks_a_rank_is_not_released),
        cmocka_unit_test(case_s16_each_tensor_says_whether_ranks_hold_parts_or_copies),
        cmocka_unit_test(case_s18_losses_of_sequences_add_up_over_ranks_and_average_over_sequences),
        cmocka_unit_test(case_s19_gradients_are_not_summed_in_bf16),
        cmocka_unit_test(case_s20_a_replicated_gradient_counts_once_in_the_norm),
        cmocka_unit_test(case_s31_a_weight_gradient_keeps_its_rows_and_columns),
        cmocka_unit_test(cut_sequences_are_compared_with_whole_ones),
        cmocka_unit_test(gradients_of_every_type_are_compared),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("cases of losses", tests, cases_start, cases_stop);
}
