/* Which inputs are legal, and what the refusal of the others says. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "daemon/plan/placement/placement.h"
#include "daemon/plan/planner.h"
#include "tests/unit/plan/test_plan_fixture.h"

/* A legal input but for one number. @part is a struct of the fixture, by its offset. */
struct change {
    const char *names; /* a word that the refusal must hold */
    size_t offset;     /* in struct fixture */
    size_t size;
    int64_t value;
};

#define AT(member, new_value, word)                                                                \
    {                                                                                              \
        (word), offsetof(struct fixture, member), sizeof(((struct fixture *)0)->member),           \
            (new_value)                                                                            \
    }

static const struct change changes[] = {
    AT(input.batch, 0, "batch"),
    AT(input.rank_nodes, 0, "rank_nodes"),
    AT(input.rank_count, 0, "rank_count"),
    AT(input.rank_count, SEQSYNC_RANKS_MAX + 1, "rank_count"),
    AT(input.rank_count, SEQSYNC_LOCAL_RANKS_MAX + 2, "64 ranks on a node"),
    AT(input.node_count, 0, "node_count"),
    AT(input.node_count, SEQSYNC_NODES_MAX + 1, "node_count"),
    AT(rank_nodes[1], 2, "node_count"),
    AT(batch.size, sizeof(struct seqsync_batch) - 1, "size"),
    AT(batch.sequences, 0, "sequence_count"),
    AT(batch.sequence_count, 0, "sequence_count"),
    AT(batch.sequence_count, SEQSYNC_SEQUENCES_MAX + 1, "sequence_count"),
    AT(batch.placement, SEQSYNC_PLACE_LAST + 1, "placement"),
    AT(batch.context_role, 0, "context_role"),
    AT(batch.context_role, SEQSYNC_PARTIAL, "context_role"),
    AT(batch.rectangle_count, SEQSYNC_RECTANGLES_MAX + 1, "rectangle_count"),
    AT(batch.rectangles, 0, "rectangle_count"),
    AT(rectangles[0].q_first, -1, "must not be empty"),
    AT(rectangles[0].k_end, 0, "must not be empty"),
    AT(bands[1].low, 1, "bands"),
    AT(bands[1].high, -4, "bands"),
    AT(rectangles[2].q_end, 6, "within the sequence"),
    AT(rectangles[1].k_end, 4, "must not overlap"),
    AT(rectangles[1].q_first, 0, "must ascend"),
    AT(masks[SEQSYNC_SPACE_TOKENS_2][0].rectangle_count, 4, "rectangles of the batch"),
    AT(masks[SEQSYNC_SPACE_TOKENS_2][0].rectangle_count, 0, "rectangles of the batch"),
    AT(masks[SEQSYNC_SPACE_TOKENS_2][0].first_rectangle, -1, "rectangles of the batch"),
    AT(masks[SEQSYNC_SPACE_TOKENS_2][1].mask, 0, "mask"),
    AT(masks[SEQSYNC_SPACE_TOKENS_2][1].reserved, 1, "reserved"),
    AT(batch.masks[SEQSYNC_SPACE_CONTEXT], 1, "SEQSYNC_SPACE_TOKENS_2 and _3 only"),
    AT(input.layers[1], PLAN_LAYERS_MAX + 1, "layers"),
    AT(sequences[1].tokens, 0, "at least 1"),
    AT(sequences[1].tokens, INT64_MIN, "at least 1"),
    AT(sequences[1].tokens, INT64_MAX, "at most 268435456"),
    AT(sequences[1].tokens, SEQSYNC_TOKENS_MAX, "in all"),
    AT(sequences[1].context_tokens, -1, "context_tokens"),
    AT(sequences[1].context_tokens, SEQSYNC_TOKENS_MAX, "context_tokens of the batch"),
    AT(sequences[1].mask, 0, "mask"),
    AT(sequences[1].mask, SEQSYNC_MASK_LAST + 1, "mask"),
    AT(sequences[1].mask, SEQSYNC_MASK_BLOCKS, "block_tokens"),
    AT(sequences[1].window_left, -1, "window_left"),
    AT(sequences[1].window_right, INT64_MIN, "window_right"),
    AT(sequences[1].window_left, SEQSYNC_TOKENS_MAX + INT64_C(1), "window_left"),
    AT(sequences[0].window_right, 1, "without a window mask"),
    AT(sequences[1].reserved, 1, "reserved"),
    AT(input.token_permille, 999, "token_permille"),
    AT(input.token_work, -1, "token_work"),
    AT(input.token_work, PLAN_TOKEN_WORK_MAX + 1, "token_work"),
};

static struct fixture *legal_fixture(void)
{
    struct fixture *fixture = fixture_new(2, 2);

    fixture_add(fixture, 5)->context_tokens = 1;
    fixture_add(fixture, 5)->mask = SEQSYNC_MASK_WINDOW;
    fixture_add_rectangle(fixture, 1, 2, 0, 1);
    fixture_add_rectangle(fixture, 2, 5, 1, 3);
    fixture_add_rectangle(fixture, 2, 5, 3, 5);
    struct seqsync_mask_shape *masks = fixture->masks[SEQSYNC_SPACE_TOKENS_2];
    masks[0] = (struct seqsync_mask_shape){.rectangle_count = 3, .mask = SEQSYNC_MASK_RECTANGLES};
    masks[1] = (struct seqsync_mask_shape){.mask = SEQSYNC_MASK_CAUSAL};
    fixture->batch.masks[SEQSYNC_SPACE_TOKENS_2] = masks;
    fixture->batch.bands = fixture->bands;
    assert_null(plan_input_check(&fixture->input));
    return fixture;
}

static void assert_refusal(const struct fixture *fixture, const char *names)
{
    const char *why = plan_input_check(&fixture->input);

    if (!why) {
        fail_msg("an input is accepted that should be refused for its %s", names);
    } else if (!strstr(why, names)) {
        fail_msg("\"%s\" does not speak of %s", why, names);
    }
}

static void illegal_inputs_are_refused_by_name(void **state)
{
    (void)state;
    for (size_t i = 0; i < sizeof(changes) / sizeof(changes[0]); i++) {
        struct fixture *fixture = legal_fixture();
        memcpy((char *)fixture + changes[i].offset, &changes[i].value, changes[i].size);
        assert_refusal(fixture, changes[i].names);
        fixture_free(fixture);
    }
}

/* They overlap with nothing; to the first one it could seem so. */
static void rectangles_out_of_order_are_called_so(void **state)
{
    struct fixture *fixture = fixture_new(1, 1);
    struct seqsync_sequence *sequence = fixture_add(fixture, 8);

    (void)state;
    fixture_add_rectangle(fixture, 4, 8, 2, 8);
    fixture_add_rectangle(fixture, 0, 4, 0, 4);
    sequence->mask = SEQSYNC_MASK_RECTANGLES;
    sequence->rectangle_count = 2;
    assert_refusal(fixture, "must ascend");
    fixture_free(fixture);
}

static void a_node_that_there_is_not_is_refused(void **state)
{
    struct fixture *fixture = legal_fixture();
    const uint32_t node = 2;

    (void)state;
    fixture->input.node = &node;
    assert_refusal(fixture, "node must be below node_count");
    fixture_free(fixture);
}

static struct fixture *many_causal_sequences(uint32_t ranks)
{
    struct fixture *fixture = fixture_new(ranks, 2);

    while (fixture->batch.sequence_count < FIXTURE_SEQUENCES_MAX) {
        fixture_add(fixture, 4096)->mask = SEQSYNC_MASK_CAUSAL;
    }
    return fixture;
}

static void plans_of_too_many_tiles_are_refused(void **state)
{
    struct fixture *fixture = many_causal_sequences(128);

    (void)state;
    fixture->batch.placement = SEQSYNC_PLACE_ZIGZAG;
    assert_refusal(fixture, "more than 16777216 tiles: use contiguous or automatic placement");
    char text[256];
    assert_non_null(
        strstr(plan_input_explain(&fixture->input, text, sizeof(text)),
               "batch.placement is zigzag (2048 sequences, 128 ranks, up to 67371008 tiles)"));
    fixture->batch.placement = SEQSYNC_PLACE_CONTIGUOUS;
    assert_null(plan_input_check(&fixture->input));
    fixture_free(fixture);
}

/* 2048 causal sequences over 128 ranks are 67 million tiles by zigzag; kept whole they are few. */
static void searched_plans_have_few_tiles(void **state)
{
    struct fixture *fixture = many_causal_sequences(128);
    int64_t tiles = 0;

    (void)state;
    fixture_plan(fixture);
    for (uint32_t r = 0; r < 128; r++) {
        tiles += fixture->plan->spaces[SEQSYNC_SPACE_TOKENS].parts[r].tile_count;
    }
    assert_in_range(tiles, FIXTURE_SEQUENCES_MAX, 4 * FIXTURE_SEQUENCES_MAX);
    fixture_free(fixture);
}

/* Whatever the batch, so that automatic placement never ends in a refusal. */
static void contiguous_plans_are_never_too_large(void **state)
{
    struct fixture *fixture = fixture_new(SEQSYNC_RANKS_MAX, 16);

    (void)state;
    fixture_add(fixture, SEQSYNC_TOKENS_MAX / 2)->context_tokens = SEQSYNC_TOKENS_MAX / 2;
    while (fixture->batch.sequence_count < FIXTURE_SEQUENCES_MAX) {
        fixture_add(fixture, 1 << 16)->context_tokens = 1 << 16;
    }
    assert_true(placement_tiles_at_most(&fixture->input, SEQSYNC_PLACE_CONTIGUOUS) <=
                PLAN_TILES_MAX / 4);
    assert_null(plan_input_check(&fixture->input));
    fixture_free(fixture);
}

static void extreme_lengths_are_planned(void **state)
{
    struct fixture *fixture = fixture_new(1, SEQSYNC_NODES_MAX);

    (void)state;
    fixture_add(fixture, SEQSYNC_TOKENS_MAX)->context_tokens = SEQSYNC_TOKENS_MAX;
    fixture_plan(fixture);
    assert_int_equal(fixture->plan->spaces[SEQSYNC_SPACE_TOKENS].parts[0].area, (int64_t)1 << 56);
    assert_int_equal(fixture->plan->spaces[SEQSYNC_SPACE_CONTEXT].parts[0].area, (int64_t)1 << 56);
    fixture_free(fixture);

    fixture = fixture_new(SEQSYNC_RANKS_MAX, 16);
    fixture_add(fixture, 1)->context_tokens = 1;
    fixture_plan(fixture);
    fixture_free(fixture);
}

static void extreme_windows_are_planned(void **state)
{
    struct fixture *fixture = fixture_new(3, 3);
    struct seqsync_sequence *sequence = fixture_add(fixture, SEQSYNC_TOKENS_MAX);

    (void)state;
    sequence->mask = SEQSYNC_MASK_WINDOW;
    sequence->window_left = SEQSYNC_TOKENS_MAX;
    sequence->window_right = SEQSYNC_TOKENS_MAX;
    fixture_plan(fixture);
    sequence->window_right = 0;
    fixture_plan(fixture);
    sequence->window_left = 0;
    fixture_plan(fixture);
    assert_int_equal(fixture->plan->spaces[SEQSYNC_SPACE_TOKENS].move_count, 0);
    fixture_free(fixture);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(illegal_inputs_are_refused_by_name),
        cmocka_unit_test(rectangles_out_of_order_are_called_so),
        cmocka_unit_test(a_node_that_there_is_not_is_refused),
        cmocka_unit_test(plans_of_too_many_tiles_are_refused),
        cmocka_unit_test(searched_plans_have_few_tiles),
        cmocka_unit_test(contiguous_plans_are_never_too_large),
        cmocka_unit_test(extreme_lengths_are_planned),
        cmocka_unit_test(extreme_windows_are_planned),
    };

    cmocka_set_test_filter(getenv("SEQSYNC_TEST_FILTER"));
    return cmocka_run_group_tests(tests, NULL, NULL);
}
