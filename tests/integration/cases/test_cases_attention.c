/*
 * Cases about attention and training by it, on real daemons and workers, compared with the same
 * kernels over whole sequences in one process, and with training on one rank.
 */
#include "tests/integration/cases/test_cases_fixture.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <seqsync/types.h>
#include <stdlib.h>

#define WEIGHTS 24
#define UPDATES 20
#define LOSS_BOUND 1e-6 /* invariant 2 */
/* Of the largest entry; likewise. Weights keep it too after all updates: other than a factor,
 * rounding does not add up. */
#define GRADIENT_BOUND 1e-5

static const char *const tensors[] = {"o", "dQ", "dK", "dV"};

/* Largest error as a part of the tensor's largest entry, whatever the number of ranks. */
static const struct tolerance {
    enum seqsync_dtype dtype;
    double bounds[4]; /* as in tensors */
} tolerances[] = {
    {SEQSYNC_F32, {1e-5, 1e-5, 1e-5, 1e-5}},
};

static void expect_errors(const struct tolerance *tolerance, uint32_t ranks,
                          const char *const *argv)
{
    char *text = cases_run(ranks, argv);

    for (int i = 0; i < 4; i++) {
        const double error = cases_value(text, "error", i);
        if (!(error <= tolerance->bounds[i])) {
            fail_msg("%u ranks: the error of %s is %g, not %g", ranks, tensors[i], error,
                     tolerance->bounds[i]);
        }
    }
    free(text);
}

/*
 * With steps of 2^-6 the central difference is off by 2^-12 / 6 times the third derivative, which
 * is below 1 here, and the loss by less than 1e-6, which 2^6 / 2 makes 3e-5. A rank's own keys in
 * the place of others' would show in the first digit.
 */
static void case_s22_gradients_over_ranks_are_the_slope_of_the_loss(void **state)
{
    (void)state;
    for (uint32_t ranks = 2; ranks <= 4; ranks++) {
        char *text = cases_run(ranks, CASE("slopes", "lengths=17,10", "mask=2", "placement=2"));
        for (int64_t input = 0; input < 3; input++) {
            assert_true(cases_value(text, "largest", input) > 0.05);
            assert_true(cases_value(text, "error", input) < 1e-4);
        }
        free(text);
    }
}

static void case_s45_a_document_that_changes_changes_no_other(void **state)
{
    static const char *const masks[] = {"mask=1", "mask=2", "mask=3"};

    (void)state;
    for (int i = 0; i < 3; i++) {
        free(cases_run(4, CASE("documents", "lengths=19,7,30", "placement=2", masks[i])));
        free(cases_run(3, CASE("documents", "lengths=19,7,30", "placement=1", masks[i])));
    }
}

/* One, two and three sequences of the same length, so that a batch could be taken for a head. */
static void case_s26_batches_of_one_two_and_three_sequences_are_exact(void **state)
{
    static const char *const lengths[] = {"lengths=29", "lengths=29,29", "lengths=29,29,29"};

    (void)state;
    for (int batch = 0; batch < 3; batch++) {
        expect_errors(&tolerances[0], 4, CASE("attend", lengths[batch]));
    }
}

static void case_s29_gradients_are_within_the_table_of_types(void **state)
{
    (void)state;
    for (size_t i = 0; i < sizeof(tolerances) / sizeof(tolerances[0]); i++) {
        for (uint32_t ranks = 1; ranks <= 8; ranks *= 2) {
            expect_errors(&tolerances[i], ranks,
                          CASE("attend", "lengths=67,31", "mask=2", "placement=2"));
        }
    }
}

static void case_s32_cross_attention_does_not_depend_on_the_ranks(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= 8; ranks *= 2) {
        expect_errors(&tolerances[0], ranks, CASE("attend", "lengths=41,23", "context=11"));
    }
}

/* A layer of local attention in a batch whose mask is full: the same placement, a mask of its own.
 */
static void local_attention_does_not_depend_on_the_ranks(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= 4; ranks *= 2) {
        expect_errors(&tolerances[0], ranks, CASE("attend", "lengths=41,23", "near=9"));
    }
}

/* Also with fewer heads than ranks, which share them, and K/V heads that several ranks read. */
static void attention_by_heads_is_that_by_keys(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= 8; ranks++) {
        expect_errors(&tolerances[0], ranks,
                      CASE("heads", "lengths=41,1,90", "heads=5", "mask=2", "placement=2"));
    }
    expect_errors(&tolerances[0], 4, CASE("heads", "lengths=67,31", "heads=3", "mask=3"));
    expect_errors(&tolerances[0], 7, CASE("heads", "lengths=67,31", "heads=2", "mask=4"));
    expect_errors(&tolerances[0], 6, CASE("heads", "lengths=2,1", "heads=1"));
    expect_errors(&tolerances[0], 3, CASE("heads", "lengths=67,31", "heads=8", "placement=4"));
}

/* Videos of several sizes, the second with a frame that is cut short, an image, a single token;
 * also more ranks than places. */
static void temporal_attention_is_that_of_the_definition(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= 8; ranks++) {
        expect_errors(&tolerances[0], ranks,
                      CASE("places", "lengths=60,40,7,1", "frame=12", "mask=6", "heads=3"));
    }
    expect_errors(&tolerances[0], 4, CASE("places", "lengths=14", "frame=2", "mask=6"));
    expect_errors(&tolerances[0], 3,
                  CASE("places", "lengths=90,31", "frame=9", "mask=6", "placement=2"));
}

/* Each rank holds all context tokens: what the ranks find for them adds up to the whole, once. */
static void case_s61_replicated_tokens_are_attended_once_on_any_ranks(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= 8; ranks *= 2) {
        expect_errors(&tolerances[0], ranks,
                      CASE("attend", "lengths=41,23", "context=11", "role=2"));
    }
}

static void expect_same_training(const char *text, const char *one)
{
    cases_expect_near(text, one, "loss", UPDATES, LOSS_BOUND);
    cases_expect_near(text, one, "norm", UPDATES, GRADIENT_BOUND);
    cases_expect_near(text, one, "weight", WEIGHTS, GRADIENT_BOUND);
}

/* The same eight sequences in an update: two at a time over four ranks each, and one a rank. */
static void case_s13_training_with_dp2_sp4_is_training_with_dp8(void **state)
{
    static const char lengths[] = "lengths=12,12,12,12,12,12,12,12";
    (void)state;
    char *dp8 = cases_run(8, CASE("train", "updates=20", lengths));
    char *dp2_sp4 = cases_run(8, CASE("train", "updates=20", "group=2", lengths));

    expect_same_training(dp2_sp4, dp8);
    free(dp8);
    free(dp2_sp4);
}

/* The worker has no arithmetic with the world size, and the weights end where one rank's do. */
static void case_s21_training_needs_no_factor_of_the_rank_count(void **state)
{
    (void)state;
    char *one = cases_run(1, CASE("train", "updates=20", "lengths=53,9"));

    assert_true(cases_value(one, "loss", UPDATES - 1) < 0.9 * cases_value(one, "loss", 0));
    for (uint32_t ranks = 2; ranks <= 8; ranks *= 2) {
        char *text = cases_run(ranks, CASE("train", "updates=20", "lengths=53,9"));
        expect_same_training(text, one);
        free(text);
    }
    free(one);
}

/* Losses of whole sequences: -log sigmoid of a score that several ranks add up. */
static void case_s58_the_curve_of_a_preference_loss_overlays_that_of_one_rank(void **state)
{
    (void)state;
    char *one = cases_run(1, CASE("train", "updates=20", "scored=1", "lengths=30,7,30", "mask=2"));

    assert_true(cases_value(one, "loss", UPDATES - 1) < 0.9 * cases_value(one, "loss", 0));
    for (uint32_t ranks = 2; ranks <= 8; ranks *= 2) {
        char *text = cases_run(ranks, CASE("train", "updates=20", "scored=1", "lengths=30,7,30",
                                           "mask=2", "placement=2"));
        expect_same_training(text, one);
        free(text);
    }
    free(one);
}

/* Of the first gradient, before any weight can differ. */
static void case_s60_the_gradient_norm_is_that_without_sequence_parallelism(void **state)
{
    (void)state;
    char *off = cases_run(1, CASE("train", "updates=1", "lengths=77"));

    for (uint32_t ranks = 2; ranks <= 8; ranks *= 2) {
        char *on = cases_run(ranks, CASE("train", "updates=1", "lengths=77"));
        cases_expect_near(on, off, "norm", 1, GRADIENT_BOUND);
        free(on);
    }
    free(off);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(case_s13_training_with_dp2_sp4_is_training_with_dp8),
        cmocka_unit_test(case_s21_training_needs_no_factor_of_the_rank_count),
        cmocka_unit_test(case_s22_gradients_over_ranks_are_the_slope_of_the_loss),
        cmocka_unit_test(case_s45_a_document_that_changes_changes_no_other),
        cmocka_unit_test(case_s26_batches_of_one_two_and_three_sequences_are_exact),
        cmocka_unit_test(case_s29_gradients_are_within_the_table_of_types),
        cmocka_unit_test(case_s32_cross_attention_does_not_depend_on_the_ranks),
        cmocka_unit_test(local_attention_does_not_depend_on_the_ranks),
        cmocka_unit_test(attention_by_heads_is_that_by_keys),
        cmocka_unit_test(temporal_attention_is_that_of_the_definition),
        cmocka_unit_test(case_s58_the_curve_of_a_preference_loss_overlays_that_of_one_rank),
        cmocka_unit_test(case_s60_the_gradient_norm_is_that_without_sequence_parallelism),
        cmocka_unit_test(case_s61_replicated_tokens_are_attended_once_on_any_ranks),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("cases of attention", tests, cases_start, cases_stop);
}
