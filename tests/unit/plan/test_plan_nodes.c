/* Nodes of all sizes over links of all speeds: a plan for all of them takes no clearly longer step
 * than one for some of them, who would leave the others idle. */
#include <math.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>

#include <cmocka.h>

#include "daemon/plan/cost/cost.h"
#include "daemon/plan/placement/placement.h"
#include "daemon/plan/planner.h"
#include "tests/unit/plan/test_plan_fixture.h"

#define NODES_MOST 4
#define NODE_RANKS_MOST 12
#define RANKS_MOST (NODES_MOST * NODE_RANKS_MOST)
#define CLUSTERS 150

struct cluster {
    struct fixture *fixture;
    struct plan_model model;
    uint32_t speeds[RANKS_MOST];
};

static int64_t random_below(uint64_t *state, int64_t end)
{
    return (int64_t)(fixture_random_u64(state) % (uint64_t)end);
}

/* Evenly by orders of magnitude. */
static double random_between(uint64_t *state, double low, double high)
{
    return low * pow(high / low, (double)random_below(state, 1000) / 1000);
}

/* Two to four nodes; ranks are alike, or nodes differ, or all do. */
static void cluster_draw(struct cluster *ret, uint64_t seed)
{
    const uint32_t nodes = 2 + (uint32_t)random_below(&seed, NODES_MOST - 1);
    const int64_t kind = random_below(&seed, 3);
    struct fixture *fixture = ret->fixture = fixture_new(1, nodes);
    uint32_t ranks = 0;

    for (uint32_t node = 0; node < nodes; node++) {
        const uint32_t speed = 3 + (uint32_t)random_below(&seed, 18);
        for (int64_t r = random_below(&seed, NODE_RANKS_MOST); r >= 0; r--) {
            ret->speeds[ranks] = kind < 2 ? speed : 3 + (uint32_t)random_below(&seed, 18);
            fixture->rank_nodes[ranks++] = node;
        }
    }
    fixture->input.rank_count = ranks;
    fixture->input.rank_speeds = kind > 0 ? ret->speeds : NULL;
    const uint32_t mask = random_below(&seed, 2) ? SEQSYNC_MASK_FULL : SEQSYNC_MASK_CAUSAL;
    for (int64_t s = random_below(&seed, 2) * random_below(&seed, 12); s >= 0; s--) {
        fixture_add(fixture, (int64_t)random_between(&seed, 100, 30000))->mask = mask;
    }
    ret->model = (struct plan_model){.layers = 12,
                                     .heads = 16,
                                     .heads_kv = 16,
                                     .head_dim = 32,
                                     .element_bytes = 4,
                                     .pair_seconds = 1.4e-10,
                                     .bandwidth = random_between(&seed, 1e8, 3e11)};
    fixture->input.model = &ret->model;
}

static double step_of(const struct plan_input *input)
{
    struct cost_rank ranks[RANKS_MOST];
    struct plan *plan;
    struct cost cost;

    assert_null(plan_input_check(input));
    assert_int_equal(plan_new(input, 1, &plan), 0);
    assert_int_equal(cost_plan(plan, input, ranks, &cost), 0);
    plan_free(plan);
    return cost.step_seconds;
}

/* If only the nodes of the bits in @set were there. */
static double step_on(const struct plan_input *all, uint32_t set)
{
    uint32_t rank_nodes[RANKS_MOST], speeds[RANKS_MOST];
    struct plan_model model = *all->model;
    struct plan_input some = *all;
    double slowness = INFINITY;

    some.rank_count = 0;
    for (uint32_t r = 0; r < all->rank_count; r++) {
        if (set >> all->rank_nodes[r] & 1) {
            slowness = fmin(slowness, cost_slowness(all, r));
            speeds[some.rank_count] = all->rank_speeds ? all->rank_speeds[r] : 1;
            rank_nodes[some.rank_count++] = all->rank_nodes[r];
        }
    }
    model.pair_seconds *= slowness; /* of the fastest that is there */
    some.model = &model;
    some.rank_nodes = rank_nodes;
    some.rank_speeds = speeds;
    return step_of(&some);
}

static void all_nodes_are_as_good_as_some(void **state)
{
    (void)state;
    for (uint64_t seed = 0; seed < CLUSTERS; seed++) {
        struct cluster cluster;
        cluster_draw(&cluster, seed);
        const struct plan_input *input = &cluster.fixture->input;
        const double step = step_of(input);
        for (uint32_t set = 1; set < (1U << input->node_count) - 1; set++) {
            const bool is_one = (set & (set - 1)) == 0;
            const double some = step_on(input, set);
            if (step > (is_one ? 1.05 : 1.25) * some) {
                fail_msg("seed %d: %g s, but %g s on nodes %#x", (int)seed, step, some, set);
            }
        }
        fixture_free(cluster.fixture);
    }
}

/* What ranks may hold is a limit: without one there is more to choose from. */
static void less_memory_makes_no_plan_faster(void **state)
{
    (void)state;
    for (uint64_t seed = 0; seed < CLUSTERS; seed++) {
        struct cluster cluster;
        int64_t room[RANKS_MOST], tokens = 0;
        cluster_draw(&cluster, seed);
        struct plan_input *input = &cluster.fixture->input;
        const double step = step_of(input);
        for (uint32_t s = 0; s < input->batch->sequence_count; s++) {
            tokens += input->batch->sequences[s].tokens;
        }
        input->rank_tokens = room;
        for (int64_t shares = 1; shares <= 4; shares *= 2) {
            for (uint32_t r = 0; r < input->rank_count; r++) {
                room[r] = 1 + tokens * shares / input->rank_count;
            }
            const double limited = step_of(input);
            if (step > 1.1 * limited) {
                fail_msg("seed %d: %g s, but %g s if ranks hold at most %d shares", (int)seed, step,
                         limited, (int)shares);
            }
        }
        fixture_free(cluster.fixture);
    }
}

/* One sequence over 10 Gbit/s, and ranks that do not divide by the nodes. */
static void a_sequence_goes_to_the_largest_node(void **state)
{
    static const uint32_t clusters[][2] = {{5, 2}, {15, 2}, {20, 3}, {30, 4}};
    const struct plan_model model = {.layers = 12,
                                     .heads = 16,
                                     .heads_kv = 16,
                                     .head_dim = 128,
                                     .element_bytes = 4,
                                     .pair_seconds = 2.8e-10,
                                     .bandwidth = 1.25e9};

    (void)state;
    for (size_t i = 0; i < sizeof(clusters) / sizeof(clusters[0]); i++) {
        const uint32_t ranks = clusters[i][0], nodes = clusters[i][1];
        for (uint32_t mask = SEQSYNC_MASK_FULL; mask <= SEQSYNC_MASK_CAUSAL; mask++) {
            struct fixture *fixture = fixture_new(ranks, nodes);
            const double pairs = mask == SEQSYNC_MASK_FULL ? 20000. * 20000 : 20000. * 20001 / 2;
            const uint32_t largest = (ranks + nodes - 1) / nodes;
            fixture_add(fixture, 20000)->mask = mask;
            fixture->input.model = &model;
            assert_true(step_of(&fixture->input) <=
                        1.01 * pairs * model.layers * model.pair_seconds / largest);
            fixture_free(fixture);
        }
    }
}

/* @queries that cost most, and one that makes what they cost @cost together. */
static int64_t add_costly(struct fixture *fixture, int64_t first, int64_t cost, int64_t tokens)
{
    const int64_t count = cost / (16 * tokens), rest = cost % (16 * tokens);

    fixture_add_rectangle(fixture, first, first + count, 0, tokens);
    fixture_add_rectangle(fixture, first + count, first + count + 1, 0, rest / 16);
    return first + count + 1;
}

/* What a rank may still do is then no whole number of pairs any more: that must not give it one
 * piece after the other. */
static void work_beyond_doubles_gives_ranks_a_piece_each(void **state)
{
    enum { RANKS = 32 };
    const int64_t tokens = SEQSYNC_TOKENS_MAX, all = INT64_C(1) << 59;
    const int64_t share = (int64_t)((double)all / RANKS * (1 + 1e-3));
    struct fixture *fixture = fixture_new(RANKS, 1);
    struct seqsync_sequence *sequence = fixture_add(fixture, tokens);
    int64_t rests[RANKS], ends[RANKS], next = 0, offset = 0;
    struct placement placement;

    (void)state;
    /* Each share ends 3 before a query that costs 4. */
    for (uint32_t r = 0; r < RANKS; r++) {
        const int64_t cost = r + 1 < RANKS ? share - 3 : all - (RANKS - 1) * (share + 1);
        ends[r] = next = add_costly(fixture, next, cost, tokens);
        rests[r] = cost % 16;
        next += r + 1 < RANKS;
    }
    sequence->mask = SEQSYNC_MASK_RECTANGLES;
    sequence->rectangle_count = fixture->batch.rectangle_count;
    struct seqsync_mask_shape *other = &fixture->masks[SEQSYNC_SPACE_TOKENS_2][0];
    *other = (struct seqsync_mask_shape){.mask = SEQSYNC_MASK_RECTANGLES,
                                         .first_rectangle = fixture->batch.rectangle_count};
    for (uint32_t r = 0; r < RANKS; r++) {
        fixture_add_rectangle(fixture, ends[r] - 1, ends[r], 0, rests[r]);
        if (r + 1 < RANKS) {
            fixture_add_rectangle(fixture, ends[r], ends[r] + 1, 0, 4);
        }
    }
    other->rectangle_count = fixture->batch.rectangle_count - other->first_rectangle;
    fixture->batch.masks[SEQSYNC_SPACE_TOKENS_2] = fixture->masks[SEQSYNC_SPACE_TOKENS_2];
    fixture->input.layers[SEQSYNC_SPACE_TOKENS] = 16;
    fixture->input.layers[SEQSYNC_SPACE_TOKENS_2] = 1;
    assert_null(plan_input_check(&fixture->input));
    assert_int_equal(placement_open(&placement, 1), 0);
    assert_int_equal(placement_by_nodes(&placement, &fixture->input, &offset, 1, 2), 0);
    assert_true(placement.piece_count <= RANKS);
    placement_deinit(&placement);
    fixture_free(fixture);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(all_nodes_are_as_good_as_some),
        cmocka_unit_test(less_memory_makes_no_plan_faster),
        cmocka_unit_test(a_sequence_goes_to_the_largest_node),
        cmocka_unit_test(work_beyond_doubles_gives_ranks_a_piece_each),
    };

    cmocka_set_test_filter(getenv("SEQSYNC_TEST_FILTER"));
    return cmocka_run_group_tests(tests, NULL, NULL);
}
