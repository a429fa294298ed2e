/*
 * The same numbers on any number of ranks (invariant 2 of the architecture): noise bit for bit,
 * loss within 1e-6, predictions and gradients within 1e-5 of the largest entry; and the same bits
 * on a repeated run.
 */
#include <math.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "client/trainer/learn/start.h"
#include "client/trainer/model/pass.h"
#include "test_trainer_fixture.h"

static const struct model_shape shape = {.width = 48, .layers = 2, .heads = 3};
static const struct grid grids[] = {{3, 4, 5}, {3, 4, 5}};
#define SEQUENCES 2u
#define TOKENS (3 * 4 * 5 * SEQUENCES)

static int setup(void **state)
{
    *state = problem_new(&shape, SEQUENCES, grids, NULL, 23);
    return 0;
}

static int teardown(void **state)
{
    problem_free(*state);
    return 0;
}

static struct answer *solve_alone(const struct problem *problem)
{
    uint32_t owner[TOKENS] = {0};

    assert_true(problem->tokens <= TOKENS);
    return problem_solve(problem, 1, owner);
}

static void predictions_equal(const struct problem *problem, const struct answer *got,
                              const struct answer *want)
{
    double most = 0;
    double error = 0;

    for (int64_t i = 0; i < problem->tokens * problem->model->outputs; i++) {
        most = fmax(most, fabs((double)want->predicted[i]));
        error = fmax(error, fabs((double)got->predicted[i] - (double)want->predicted[i]));
    }
    assert_true(error <= 1e-5 * most);
}

static void gradients_equal(const struct model *model, const struct answer *got,
                            const struct answer *want)
{
    for (uint32_t b = 0; b < want->buckets; b++) {
        double most = 0;
        double error = 0;

        for (size_t i = 0; i < model->elements[b]; i++) {
            most = fmax(most, fabs(want->gradient[b][i]));
            error = fmax(error, fabs(got->gradient[b][i] - want->gradient[b][i]));
        }
        if (!(error <= 1e-5 * most)) {
            fail_msg("bucket %u: error %.3g of %.3g", b, error, most);
        }
        assert_int_equal(got->counts[b], want->counts[b]);
    }
}

/* Query-key pairs that the mask shows, all sequences together. */
static int64_t pairs_seen(const struct problem *problem)
{
    int64_t pairs = 0;

    for (uint32_t s = 0; s < problem->sequences; s++) {
        const int64_t tokens = grid_tokens(&problem->grids[s]);

        pairs += problem->causal                          ? tokens * (tokens + 1) / 2
                 : problem->model->shape.spatial_temporal ? tokens * tokens / problem->grids[s].t
                                                          : tokens * tokens;
    }
    return pairs;
}

static void expect_same(const struct problem *problem, uint32_t ranks, const uint32_t *owner)
{
    struct answer *want = solve_alone(problem);
    struct answer *got = problem_solve(problem, ranks, owner);

    assert_memory_equal(got->noised, want->noised,
                        (size_t)problem->tokens * PATCH_VALUES * sizeof(float));
    assert_int_equal(got->count, want->count);
    assert_int_equal(got->pairs, pairs_seen(problem));
    assert_int_equal(want->pairs, pairs_seen(problem));
    assert_true(fabs(got->loss - want->loss) <= 1e-6 * want->loss);
    predictions_equal(problem, got, want);
    gradients_equal(problem->model, got, want);
    answer_free(got);
    answer_free(want);
}

static void contiguous_shards_give_the_numbers_of_one_rank(void **state)
{
    for (uint32_t ranks = 2; ranks <= 8; ranks++) {
        uint32_t owner[TOKENS];

        for (uint32_t g = 0; g < TOKENS; g++) {
            owner[g] = g * ranks / TOKENS;
        }
        expect_same(*state, ranks, owner);
    }
}

static void scattered_shards_give_the_numbers_of_one_rank(void **state)
{
    uint64_t random = 5;
    uint32_t owner[TOKENS];

    for (uint32_t g = 0; g < TOKENS; g++) {
        owner[g] = (uint32_t)((test_uniform(&random) + 1) * 2) % 4;
    }
    expect_same(*state, 4, owner);
}

static void causal_mask_gives_the_numbers_of_one_rank_and_of_the_definition(void **state)
{
    struct problem *problem = *state;
    uint32_t owner[TOKENS];
    struct answer *answer;
    double loss;

    problem->causal = true;
    /* Two chunks of each sequence for each of three ranks, one from either end. */
    for (uint32_t g = 0; g < TOKENS; g++) {
        uint32_t piece = g % (TOKENS / SEQUENCES) * 6 / (TOKENS / SEQUENCES);

        owner[g] = piece < 3 ? piece : 5 - piece;
    }
    expect_same(problem, 3, owner);
    answer = solve_alone(problem);
    loss = problem_reference(problem, answer, NULL, NULL);
    assert_true(fabs(answer->loss - loss) <= 1e-5 * loss);
    answer_free(answer);
}

static void rank_without_tokens_takes_part(void **state)
{
    uint32_t owner[TOKENS];

    for (uint32_t g = 0; g < TOKENS; g++) {
        owner[g] = g < TOKENS / 2 ? 0 : 2;
    }
    expect_same(*state, 4, owner);
}

/* Whole on one rank, cut and scattered: sequences are placed in every way. */
static void expect_same_however_placed(const struct problem *problem)
{
    uint32_t owner[TOKENS];
    uint64_t random = 3;

    for (uint32_t ranks = 2; ranks <= 5; ranks++) {
        for (uint32_t g = 0; g < problem->tokens; g++) {
            owner[g] = g * ranks / (uint32_t)problem->tokens;
        }
        expect_same(problem, ranks, owner);
    }
    for (uint32_t g = 0; g < problem->tokens; g++) {
        owner[g] = (uint32_t)((test_uniform(&random) + 1) * 2) % 4;
    }
    expect_same(problem, 4, owner);
}

static void clips_and_images_with_context_give_the_numbers_of_one_rank(void **state)
{
    const struct model_shape with_context = {.width = 36, .layers = 2, .heads = 3, .context = true};
    const struct grid sizes[] = {{3, 2, 4}, {1, 5, 4}, {6, 1, 2}, {1, 1, 1}};
    const int64_t contexts[] = {7, 0, 13, 2};
    struct problem *problem = problem_new(&with_context, 4, sizes, contexts, 29);

    (void)state;
    expect_same_however_placed(problem);
    problem->replicated = true;
    expect_same_however_placed(problem);
    problem_free(problem);
}

static void spatial_temporal_attention_gives_the_numbers_of_one_rank(void **state)
{
    const struct model_shape by_turns = {
        .width = 36, .layers = 4, .heads = 3, .context = true, .spatial_temporal = true};
    const struct grid sizes[] = {{3, 2, 4}, {1, 5, 4}, {6, 1, 2}, {1, 1, 1}};
    const int64_t contexts[] = {7, 0, 13, 2};
    struct problem *problem = problem_new(&by_turns, 4, sizes, contexts, 37);

    (void)state;
    expect_same_however_placed(problem);
    problem_free(problem);
}

static void packed_texts_give_the_numbers_of_one_rank(void **state)
{
    const struct model_shape text = {.width = 36, .layers = 2, .heads = 3, .input = INPUT_BYTES};
    const struct grid lines[] = {{31, 1, 1}, {1, 1, 1}, {40, 1, 1}, {9, 1, 1}};
    struct problem *problem = problem_new(&text, 4, lines, NULL, 31);

    (void)state;
    problem->causal = true;
    expect_same_however_placed(problem);
    problem_free(problem);
}

/* Against a look at every pair, for bands that cut the rectangle in every way. */
static void pairs_of_a_tile_are_those_that_its_band_shows(void **state)
{
    (void)state;
    for (int64_t low = -14; low <= 14; low++) {
        for (int64_t high = low - 1; high <= 14; high++) {
            const struct seqsync_tile tile = {.q_first = 10,
                                              .q_count = 5,
                                              .k_first = 8,
                                              .k_count = 7,
                                              .band_low = low == -14 ? SEQSYNC_BAND_NONE_LOW : low,
                                              .band_high =
                                                  high == 14 ? SEQSYNC_BAND_NONE_HIGH : high};
            int64_t pairs = 0;

            for (int64_t q = 10; q < 15; q++) {
                for (int64_t k = 8; k < 15; k++) {
                    pairs += k - q >= tile.band_low && k - q <= tile.band_high;
                }
            }
            assert_int_equal(tile_pairs(&tile), pairs);
        }
    }
}

/* What is attested is what was computed: a layer that skips a tile, or goes back over fewer, shows.
 */
static void a_layer_that_computes_other_pairs_is_reported(void **state)
{
    struct layer_rows layers[] = {{.self = {.pairs_forward = 36, .pairs_backward = -1}},
                                  {.self = {.pairs_forward = 36, .pairs_backward = -1}}};
    const struct model model = {.shape = {.layers = 2}};
    const struct pass pass = {.model = &model, .layers = layers};

    (void)state;
    assert_int_equal(pass_pairs(&pass), 36);
    layers[1].self.pairs_backward = 35;
    assert_int_equal(pass_pairs(&pass), 35);
    layers[1].self.pairs_forward = 30;
    assert_int_equal(pass_pairs(&pass), 30);
    layers[0].self.pairs_forward = 30;
    layers[0].self.pairs_backward = 30;
    layers[1].self.pairs_backward = 30;
    assert_int_equal(pass_pairs(&pass), 30);
}

static void repeated_run_has_equal_bits(void **state)
{
    const struct problem *problem = *state;
    uint32_t owner[TOKENS];
    struct answer *first;
    struct answer *second;

    for (uint32_t g = 0; g < TOKENS; g++) {
        owner[g] = g * 3 / TOKENS;
    }
    first = problem_solve(problem, 3, owner);
    second = problem_solve(problem, 3, owner);
    assert_memory_equal(first->predicted, second->predicted, TOKENS * PATCH_VALUES * sizeof(float));
    assert_memory_equal(&first->loss, &second->loss, sizeof(first->loss));
    for (uint32_t b = 0; b < first->buckets; b++) {
        assert_memory_equal(first->gradient[b], second->gradient[b],
                            problem->model->elements[b] * sizeof(double));
    }
    answer_free(first);
    answer_free(second);
}

/* A fresh model's gates are 0, so its blocks change nothing; a step must still be possible. */
static void fresh_model_predicts_zero_and_has_a_gradient(void **state)
{
    struct problem *problem = *state;
    struct answer *answer;
    double most = 0;

    model_start(problem->model, 3);
    answer = solve_alone(problem);
    for (size_t i = 0; i < TOKENS * PATCH_VALUES; i++) {
        assert_true(answer->predicted[i] == 0.0f);
    }
    for (size_t i = 0; i < problem->model->elements[BUCKET_HEAD(problem->model)]; i++) {
        most = fmax(most, fabs(answer->gradient[BUCKET_HEAD(problem->model)][i]));
    }
    assert_true(most > 0);
    answer_free(answer);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(contiguous_shards_give_the_numbers_of_one_rank, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(scattered_shards_give_the_numbers_of_one_rank, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(
            causal_mask_gives_the_numbers_of_one_rank_and_of_the_definition, setup, teardown),
        cmocka_unit_test_setup_teardown(rank_without_tokens_takes_part, setup, teardown),
        cmocka_unit_test(clips_and_images_with_context_give_the_numbers_of_one_rank),
        cmocka_unit_test(spatial_temporal_attention_gives_the_numbers_of_one_rank),
        cmocka_unit_test(packed_texts_give_the_numbers_of_one_rank),
        cmocka_unit_test_setup_teardown(pairs_of_a_tile_are_those_that_its_band_shows, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(a_layer_that_computes_other_pairs_is_reported, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(repeated_run_has_equal_bits, setup, teardown),
        cmocka_unit_test_setup_teardown(fresh_model_predicts_zero_and_has_a_gradient, setup,
                                        teardown),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
