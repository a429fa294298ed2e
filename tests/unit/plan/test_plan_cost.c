/* Predicted steps and the prices of strategies, on batches whose figures follow by hand. */
#include <math.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "daemon/plan/cost/heads.h"
#include "daemon/plan/model/profile.h"
#include "daemon/plan/strategy.h"
#include "tests/unit/plan/test_plan_fixture.h"

static const struct plan_model model = {.layers = 3,
                                        .heads = 4,
                                        .heads_kv = 2,
                                        .head_dim = 8,
                                        .element_bytes = 4,
                                        .pair_seconds = 1e-6,
                                        .bandwidth = 1e6,
                                        .latency = 1e-3};

static uint32_t counts; /* of pairs */

int64_t __real_geometry_pairs(const struct sight *sight, int64_t q_first, int64_t q_end);
int64_t __wrap_geometry_pairs(const struct sight *sight, int64_t q_first, int64_t q_end);

int64_t __wrap_geometry_pairs(const struct sight *sight, int64_t q_first, int64_t q_end)
{
    counts++;
    return __real_geometry_pairs(sight, q_first, q_end);
}

static bool is_near(double a, double b)
{
    return fabs(a - b) <= 1e-12 * fabs(b);
}

/* Two nodes of one rank, 100 tokens each, that read each other's: 100 rows of 2 x 2 x 8 x 4 bytes.
 */
static void a_step_is_the_longer_of_work_and_traffic(void **state)
{
    struct fixture *fixture = fixture_new(2, 2);
    struct plan_model fast = model;
    struct cost_rank ranks[2];
    struct cost cost;

    (void)state;
    fixture_add(fixture, 200);
    fixture->batch.placement = SEQSYNC_PLACE_CONTIGUOUS;
    fixture->input.model = &fast;
    fixture->input.token_work = 50;
    fixture_plan(fixture);
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
    const double compute = (100 * 200 + 100 * 50) * 3 * 1e-6;
    const double traffic = 2 * 3 * (1e-3 + 100 * 128 / 1e6);
    assert_true(traffic > compute);
    assert_true(is_near(ranks[0].compute_seconds, compute));
    assert_true(is_near(ranks[1].traffic_seconds, traffic));
    assert_true(is_near(cost.step_seconds, traffic));
    assert_true(is_near(cost.lower_bound_seconds, compute));
    assert_true(is_near(cost.remote_kv_ratio, 1));
    assert_int_equal(ranks[0].bytes_in, 100 * 128);
    assert_int_equal(ranks[0].bytes_out, 100 * 128);
    /* Three layers' keys of both ranks, and gradients that come back; others of two layers. */
    assert_int_equal(ranks[0].memory_bytes, (3 * 200 + 3 * 100 + 2 * 200) * 128);
    fast.bandwidth = 1e9;
    fast.latency = 0;
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
    assert_true(is_near(cost.step_seconds, compute));
    fixture_free(fixture);
}

static void links_of_their_own_are_heeded(void **state)
{
    const double bandwidths[] = {1, 1e6, 5e5, 1};
    struct fixture *fixture = fixture_new(2, 2);
    struct plan_model uneven = model;
    struct cost_rank ranks[2];
    struct cost cost;

    (void)state;
    fixture_add(fixture, 200);
    fixture->batch.placement = SEQSYNC_PLACE_CONTIGUOUS;
    uneven.latency = 0;
    uneven.bandwidths = bandwidths;
    fixture->input.model = &uneven;
    fixture_plan(fixture);
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
    /* Node 1 receives at half the rate, and so node 0 is as long busy sending. */
    assert_true(is_near(ranks[0].traffic_seconds, 2 * 3 * 100 * 128 / 5e5));
    assert_true(is_near(ranks[1].traffic_seconds, 2 * 3 * 100 * 128 / 5e5));
    fixture_free(fixture);
}

/* Four ranks on four nodes, sequences of 300 and 100 tokens; h = 128 bytes, g = 1/2. */
static void strategies_are_priced_by_their_formulas(void **state)
{
    struct fixture *fixture = fixture_new(4, 4);
    struct strategy strategies[STRATEGIES_N];
    struct cost_rank ranks[4];
    struct cost cost;

    (void)state;
    fixture_add(fixture, 300);
    fixture_add(fixture, 100);
    fixture->input.model = &model;
    fixture_plan(fixture);
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
    assert_int_equal(strategies_of(&fixture->input, fixture->plan, &cost, ranks, strategies), 0);
    const double area = 300 * 300 + 100 * 100;
    assert_true(is_near(strategies[STRATEGY_DATA_PARALLEL].imbalance, 300 * 300 / (area / 4)));
    assert_true(strategies[STRATEGY_DATA_PARALLEL].bytes_per_rank < 1);
    assert_true(is_near(strategies[STRATEGY_RING].bytes_per_rank, 2 * .5 * 128 * 400 * 3 / 4));
    /* One group of four is all there is. */
    assert_true(is_near(strategies[STRATEGY_GROUPS_OF_4].bytes_per_rank,
                        strategies[STRATEGY_RING].bytes_per_rank));
    /* Ranks have a head each, and two of them the same K/V head, on two nodes. */
    assert_true(
        is_near(strategies[STRATEGY_ULYSSES].bytes_per_rank, 2 * 8 * 4 * 400 * (1 + 1) * 3 / 4.));
    assert_true(is_near(strategies[STRATEGY_ULYSSES].imbalance, 1));
    assert_true(is_near(strategies[STRATEGY_PLANNED].step_seconds, cost.step_seconds));
    fixture_free(fixture);
}

/* Four ranks. Of four heads each has one, and may ask for it; of six, two have one more. */
static void ulysses_is_what_layers_do_by_whole_heads(void **state)
{
    struct fixture *fixture = fixture_new(4, 4);
    struct strategy strategies[STRATEGIES_N];
    struct plan_model shape = model;
    struct cost_rank ranks[4];
    struct cost cost;

    (void)state;
    fixture_add(fixture, 400);
    fixture->input.model = &shape;
    for (uint32_t heads = 4; heads <= 6; heads += 2) {
        const struct strategy *ulysses = &strategies[STRATEGY_ULYSSES];
        const bool is_whole = heads == 4;
        shape.heads = shape.heads_kv = heads;
        fixture_plan(fixture);
        assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
        assert_int_equal(strategies_of(&fixture->input, fixture->plan, &cost, ranks, strategies),
                         0);
        assert_string_equal(ulysses->name, "ulysses");
        assert_true(
            is_near(ulysses->bytes_per_rank, (2 + 2) * 8 * 4 * (double)heads * 100 * 3 / 4));
        assert_true(is_near(ulysses->imbalance, is_whole ? 1 : 2 * 4 / 6.));
        assert_int_equal(ulysses->pin != NULL, is_whole);
        assert_int_equal(strategies[STRATEGY_HYBRID].name == NULL, is_whole);
    }
    fixture_free(fixture);
}

/* What is asked for costs what it was said to, and is placed so. */
static void groups_of_four_can_be_asked_for(void **state)
{
    static const int64_t lengths[] = {90, 40, 50, 30, 20};
    static const uint32_t groups[] = {0, 1, 1, 1, 1};
    struct fixture *fixture = fixture_new(9, 3);
    struct strategy strategies[STRATEGIES_N];
    struct cost_rank ranks[9];
    struct cost cost;

    (void)state;
    for (size_t s = 0; s < sizeof(lengths) / sizeof(lengths[0]); s++) {
        fixture_add(fixture, lengths[s])->mask = SEQSYNC_MASK_CAUSAL;
    }
    fixture->input.model = &model;
    fixture_plan(fixture);
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
    assert_int_equal(strategies_of(&fixture->input, fixture->plan, &cost, ranks, strategies), 0);
    const struct strategy priced = strategies[STRATEGY_GROUPS_OF_4];
    assert_string_equal(priced.pin, "groups-of-4");
    fixture->batch.placement = SEQSYNC_PLACE_GROUPS_OF_4;
    fixture_plan(fixture);
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
    assert_true(is_near(priced.step_seconds, cost.step_seconds));
    assert_true(is_near(priced.imbalance, cost.imbalance));
    for (uint32_t r = 0; r < 9; r++) {
        const struct plan_part *part = &fixture->plan->spaces[SEQSYNC_SPACE_TOKENS].parts[r];
        for (uint32_t c = 0; c < part->chunk_count; c++) {
            assert_int_equal(groups[part->chunks[c].sequence], r / 4);
        }
        assert_int_equal(part->chunk_count > 0, r < 8);
    }
    fixture_free(fixture);
}

/* Two nodes of two ranks: K/V travel once to each node, heads only between nodes. */
static void strategies_pay_for_links_between_nodes_only(void **state)
{
    struct fixture *fixture = fixture_new(4, 2);
    struct plan_model even = model;
    struct strategy strategies[STRATEGIES_N];
    struct cost_rank ranks[4];
    struct cost cost;

    (void)state;
    fixture_add(fixture, 200);
    fixture_add(fixture, 200);
    even.latency = 0;
    even.pair_seconds = 1e-12;
    fixture->input.model = &even;
    fixture_plan(fixture);
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
    assert_int_equal(strategies_of(&fixture->input, fixture->plan, &cost, ranks, strategies), 0);
    const struct strategy *ring = &strategies[STRATEGY_RING];
    const struct strategy *ulysses = &strategies[STRATEGY_ULYSSES];
    assert_true(is_near(ring->bytes_per_node, 2 * .5 * 128 * 200));
    assert_true(is_near(ring->step_seconds, 2 * 3 * 2 * .5 * 128 * 200 / 1e6));
    /* Of 8 elements each: two query heads and a K/V head come, and two heads' outputs go back, with
     * a logarithm each. */
    assert_true(is_near(ulysses->bytes_per_node, (2 * 8 + 2 * 8 + 2 * 9) * 200 * 4));
    fixture_free(fixture);
}

/* Three frames on each of two nodes, of one rank; 2 of 4 layers are temporal. h = 128 bytes. */
static void temporal_layers_cost_their_work_and_the_switches(void **state)
{
    struct fixture *fixture = fixture_new(2, 2);
    struct plan_model by_turns = model;
    struct strategy strategies[STRATEGIES_N];
    struct cost_rank ranks[2];
    struct cost cost;

    (void)state;
    struct seqsync_sequence *sequence = fixture_add(fixture, 600);
    sequence->mask = SEQSYNC_MASK_SPATIAL;
    sequence->block_tokens = 100;
    by_turns.layers = 4;
    by_turns.switches = 4;
    by_turns.latency = 0;
    fixture->input.model = &by_turns;
    fixture->batch.placement = SEQSYNC_PLACE_CONTIGUOUS;
    fixture_plan(fixture);
    assert_int_equal(fixture->plan->spaces[SEQSYNC_SPACE_TOKENS].move_count, 0);
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
    const double work = (2 * 300 * 100 + 2 * 300 * 6) * model.pair_seconds;
    const double bytes = 128 * 300 / 2.;
    assert_true(is_near(ranks[0].compute_seconds, work));
    assert_true(is_near(cost.step_seconds, work + 2 * 4 * bytes / model.bandwidth));
    assert_int_equal(strategies_of(&fixture->input, fixture->plan, &cost, ranks, strategies), 0);
    assert_string_equal(strategies[STRATEGY_PLANNED].name, "space/time");
    assert_true(is_near(strategies[STRATEGY_PLANNED].bytes_per_rank, bytes));
    assert_true(is_near(strategies[STRATEGY_PLANNED].bytes_per_node, bytes));
    assert_true(strategies[STRATEGY_FULL_MASK].step_seconds >= 4 * 300 * 600 * model.pair_seconds);
    by_turns.switches = 0;
    assert_int_equal(strategies_of(&fixture->input, fixture->plan, &cost, ranks, strategies), 0);
    assert_string_not_equal(strategies[STRATEGY_PLANNED].name, "space/time");
    assert_null(strategies[STRATEGY_FULL_MASK].name);
    /* Over links this slow, a video that stays whole is done sooner. */
    by_turns.switches = 4;
    fixture->batch.placement = SEQSYNC_PLACE_AUTO;
    fixture_plan(fixture);
    const double split = cost.step_seconds;
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
    assert_true(cost.step_seconds < split);
    fixture_free(fixture);
}

static struct heads_price price_of(struct fixture *fixture, const struct plan_model *of)
{
    fixture->input.model = of;
    fixture_plan(fixture);
    return heads_price(fixture->plan, &fixture->input, of);
}

/* Slow links, full attention and as many K/V heads as heads: between two nodes both ways send as
 * much, and by keys nobody waits. */
static void heads_pay_from_three_nodes_on(void **state)
{
    (void)state;
    for (uint32_t nodes = 1; nodes <= 4; nodes++) {
        struct fixture *fixture = fixture_new(nodes, nodes);
        struct plan_model wide = model;
        fixture_add(fixture, 120 * nodes);
        fixture->batch.placement = SEQSYNC_PLACE_CONTIGUOUS;
        wide.heads = wide.heads_kv = 12;
        wide.pair_seconds = 1e-9;
        wide.latency = 0;
        const struct heads_price slow = price_of(fixture, &wide);
        assert_int_equal(heads_pay(&slow), nodes > 2);
        /* Where links cost nothing, nothing is gained. */
        wide.bandwidth = 0;
        const struct heads_price fast = price_of(fixture, &wide);
        assert_false(heads_pay(&fast));
        fixture_free(fixture);
    }
}

/* Causal attention over runs of tokens: the last rank has 7 of 16 parts of the work, by heads a
 * quarter, also of five heads. */
static void heads_pay_where_they_even_out_the_work(void **state)
{
    struct fixture *fixture = fixture_new(4, 1);
    struct plan_model five = model;

    (void)state;
    fixture_add(fixture, 400000)->mask = SEQSYNC_MASK_CAUSAL;
    fixture->batch.placement = SEQSYNC_PLACE_CONTIGUOUS;
    five.heads = five.heads_kv = 5;
    const struct heads_price uneven = price_of(fixture, &five);
    assert_true(fabs(uneven.keys_seconds / uneven.heads_seconds - 7 / 4.) < 0.01);
    assert_true(is_near(uneven.imbalance, 1));
    assert_true(heads_pay(&uneven) && heads_can(fixture->plan));
    fixture->batch.placement = SEQSYNC_PLACE_ZIGZAG;
    const struct heads_price even = price_of(fixture, &five);
    assert_false(heads_pay(&even));
    /* A query of rectangles need not see itself. */
    fixture->sequences[0].mask = SEQSYNC_MASK_RECTANGLES;
    fixture->sequences[0].first_rectangle = fixture_add_rectangle(fixture, 0, 10, 10, 20);
    fixture->sequences[0].rectangle_count = 1;
    fixture_plan(fixture);
    assert_false(heads_can(fixture->plan));
    fixture_free(fixture);
}

static void whole_sequences_are_data_parallelism(void **state)
{
    static const int64_t lengths[] = {10, 70, 50, 60, 30};
    static const uint32_t holders[] = {3, 0, 2, 1, 2};
    static const uint32_t speeds[] = {4, 4, 4, 1};
    struct fixture *fixture = fixture_new(4, 2);
    struct strategy strategies[STRATEGIES_N];
    struct cost_rank ranks[4];
    struct cost cost;

    (void)state;
    for (size_t s = 0; s < sizeof(lengths) / sizeof(lengths[0]); s++) {
        fixture_add(fixture, lengths[s])->context_tokens = 8;
    }
    fixture->batch.placement = SEQSYNC_PLACE_WHOLE;
    fixture->input.rank_speeds = speeds;
    fixture_plan(fixture);
    for (uint32_t r = 0; r < 4; r++) {
        for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
            const struct plan_part *part = &fixture->plan->spaces[s].parts[r];
            for (uint32_t c = 0; c < part->chunk_count; c++) {
                assert_int_equal(holders[part->chunks[c].sequence], r);
            }
        }
    }
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
    assert_int_equal(strategies_of(&fixture->input, fixture->plan, &cost, ranks, strategies), 0);
    assert_string_equal(strategies[STRATEGY_PLANNED].name, "data parallelism");
    assert_true(is_near(strategies[STRATEGY_DATA_PARALLEL].imbalance, cost.imbalance));
    fixture_free(fixture);
}

/* Where links are slow, whole sequences on few ranks are faster than even work. */
static void slow_links_keep_sequences_whole(void **state)
{
    struct fixture *fixture = fixture_new(4, 4);
    struct plan_model slow = model;
    struct cost_rank ranks[4];
    struct cost cost;

    (void)state;
    for (int i = 0; i < 6; i++) {
        fixture_add(fixture, 1000)->mask = SEQSYNC_MASK_CAUSAL;
    }
    slow.pair_seconds = 1e-9;
    slow.bandwidth = 1e3;
    fixture->input.model = &slow;
    fixture_plan(fixture);
    assert_int_equal(fixture->plan->spaces[SEQSYNC_SPACE_TOKENS].move_count, 0);
    /* Where they are fast, work is even. */
    slow.bandwidth = 1e12;
    slow.latency = 0;
    fixture_plan(fixture);
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
    assert_true(cost.step_seconds <= 1.05 * cost.lower_bound_seconds);
    fixture_free(fixture);
}

/* ... and a single one is shared by the ranks of a node, whom links cost nothing. */
static void slow_links_keep_a_sequence_on_the_ranks_of_a_node(void **state)
{
    struct fixture *fixture = fixture_new(8, 4);
    struct plan_model slow = model;
    struct cost_rank ranks[8];
    struct cost cost;

    (void)state;
    fixture_add(fixture, 2000);
    slow.pair_seconds = 1e-9;
    slow.bandwidth = 1e3;
    fixture->input.model = &slow;
    fixture_plan(fixture);
    assert_int_equal(fixture->plan->spaces[SEQSYNC_SPACE_TOKENS].move_count, 0);
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
    assert_true(is_near(cost.step_seconds, 3 * 1000 * 2000 * 1e-9));
    /* Also if the cluster has nodes that the job is not on. */
    fixture->input.node_count = 9;
    fixture_plan(fixture);
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
    assert_true(is_near(cost.step_seconds, 3 * 1000 * 2000 * 1e-9));
    fixture_free(fixture);
}

/* Of four nodes, 0 and 2 are near each other, and 1 and 3. */
static void sequences_are_cut_between_nodes_that_are_near(void **state)
{
    struct fixture *fixture = fixture_new(4, 4);
    struct plan_model uneven = model;
    double bandwidths[16];
    struct cost_rank ranks[4];
    struct cost alike, heeded;

    (void)state;
    fixture_add(fixture, 2000);
    fixture_add(fixture, 2000);
    for (uint32_t i = 0; i < 16; i++) {
        bandwidths[i] = (i / 4 + i % 4) % 2 == 0 ? 1e6 : 1e5;
    }
    uneven.latency = 0;
    uneven.pair_seconds = 2e-7;
    fixture->input.model = &uneven;
    fixture_plan(fixture);
    uneven.bandwidths = bandwidths;
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &alike), 0);
    fixture_plan(fixture);
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &heeded), 0);
    assert_true(heeded.step_seconds < alike.step_seconds / 2);
    /* Links that are all alike are as one rate for all. */
    const uint64_t digest = fixture->plan->digest;
    for (uint32_t i = 0; i < 16; i++) {
        bandwidths[i] = uneven.bandwidth;
    }
    fixture_plan(fixture);
    const uint64_t same = fixture->plan->digest;
    uneven.bandwidths = NULL;
    fixture_plan(fixture);
    assert_int_equal(fixture->plan->digest, same);
    assert_int_not_equal(digest, same);
    fixture_free(fixture);
}

/* Of five nodes the job has all but the one in the middle, whose links are fast. Nothing goes over
 * those, so that they bring nobody nearer to anybody. */
static void nodes_without_ranks_are_between_nobody(void **state)
{
    static const uint32_t places[] = {0, 1, 3, 4};
    struct fixture *alone = fixture_new(4, 4), *part = fixture_new(4, 5);
    struct plan_model models[2] = {model, model};
    double few[16], many[25];

    (void)state;
    for (uint32_t i = 0; i < 25; i++) {
        many[i] = 1e8;
    }
    for (uint32_t i = 0; i < 16; i++) {
        few[i] = (i / 4 + i % 4) % 2 == 0 ? 1e6 : 1e5;
        many[places[i / 4] * 5 + places[i % 4]] = few[i];
    }
    for (uint32_t i = 0; i < 2; i++) {
        struct fixture *fixture = i == 0 ? alone : part;
        fixture_add(fixture, 2000);
        fixture_add(fixture, 2000);
        models[i].latency = 0;
        models[i].pair_seconds = 2e-7;
        models[i].bandwidths = i == 0 ? few : many;
        fixture->input.model = &models[i];
    }
    memcpy(part->rank_nodes, places, sizeof(places));
    fixture_plan(alone);
    fixture_plan(part);
    for (uint32_t r = 0; r < 4; r++) {
        const struct plan_part *a = &alone->plan->spaces[SEQSYNC_SPACE_TOKENS].parts[r];
        const struct plan_part *b = &part->plan->spaces[SEQSYNC_SPACE_TOKENS].parts[r];
        assert_int_equal(a->chunk_count, b->chunk_count);
        assert_memory_equal(a->chunks, b->chunks, a->chunk_count * sizeof(*a->chunks));
    }
    fixture_free(alone);
    fixture_free(part);
}

/* Ranks have hardly more memory than it takes, each another share of it, and keys between nodes
 * take for ever: documents are cut on a node, if at all. */
static void little_memory_cuts_nothing_between_nodes(void **state)
{
    static const int64_t memory[] = {900, 500, 700, 700, 1100, 300, 400, 1000};
    const struct plan_model slow = {.layers = 1,
                                    .heads = 1,
                                    .heads_kv = 1,
                                    .head_dim = 64,
                                    .element_bytes = 4,
                                    .pair_seconds = 1e-8,
                                    .bandwidth = 1e3};
    struct fixture *fixture = fixture_new(8, 4);
    struct cost_rank ranks[8];
    struct cost cost;
    int64_t tokens = 0;

    (void)state;
    for (uint32_t s = 0; s < 12; s++) {
        tokens += fixture_add(fixture, 640 - 40 * (int64_t)s)->tokens;
    }
    assert_int_equal(tokens, 5040); /* of 5600 */
    fixture->input.rank_tokens = memory;
    fixture->input.model = &slow;
    fixture->batch.placement = SEQSYNC_PLACE_SEARCHED;
    fixture_plan(fixture);
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
    for (uint32_t r = 0; r < 8; r++) {
        assert_true(ranks[r].tokens <= memory[r]);
        assert_int_equal(ranks[r].bytes_in, 0);
    }
    fixture_free(fixture);
}

/* A rank that has all its work already takes queries that see nothing, of which there may be
 * millions, and none that sees a key. */
static void queries_that_cost_nothing_are_not_tried_one_by_one(void **state)
{
    struct fixture *fixture = fixture_new(2, 1);
    struct seqsync_sequence *sequence = fixture_add(fixture, 1000000);

    (void)state;
    sequence->mask = SEQSYNC_MASK_RECTANGLES;
    sequence->first_rectangle = fixture_add_rectangle(fixture, 700000, 1000000, 0, 5);
    sequence->rectangle_count = 1;
    const struct weights weights = weights_of(&fixture->input);
    const struct profile profile = profile_of(&fixture->input, &weights, 0);
    counts = 0;
    assert_int_equal(profile_fit_low(&profile, 0, 1000000, 0), 700000);
    assert_int_equal(profile_fit_high(&profile, 0, 1000000, 0), 0);
    assert_true(counts < 100);
    fixture_free(fixture);
}

/* A few sequences, most of them short: what a search finds within its work is far from even, where
 * pairs of early and late tokens are. */
static void long_and_short_sequences_are_dealt_evenly(void **state)
{
    static const struct {
        uint32_t ranks;
        int64_t tokens[18];
    } rows[] = {
        {40, {101000, 51000, 2000, 2000}},
        {96, {63000, 7000, 2000, 1000, 146000}},
        {56, {94000, 8000, 33000, 226000, 3000, 2000, 1000, 2000, 10000}},
    };

    (void)state;
    for (size_t i = 0; i < sizeof(rows) / sizeof(rows[0]); i++) {
        struct fixture *fixture = fixture_new(rows[i].ranks, rows[i].ranks / 8);
        struct cost_rank ranks[SEQSYNC_RANKS_MAX];
        struct cost cost;
        for (const int64_t *tokens = rows[i].tokens; *tokens > 0; tokens++) {
            fixture_add(fixture, *tokens);
        }
        fixture_plan(fixture);
        assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
        assert_true(cost.imbalance < 1.05);
        fixture_free(fixture);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_step_is_the_longer_of_work_and_traffic),
        cmocka_unit_test(links_of_their_own_are_heeded),
        cmocka_unit_test(strategies_are_priced_by_their_formulas),
        cmocka_unit_test(ulysses_is_what_layers_do_by_whole_heads),
        cmocka_unit_test(groups_of_four_can_be_asked_for),
        cmocka_unit_test(strategies_pay_for_links_between_nodes_only),
        cmocka_unit_test(temporal_layers_cost_their_work_and_the_switches),
        cmocka_unit_test(heads_pay_from_three_nodes_on),
        cmocka_unit_test(heads_pay_where_they_even_out_the_work),
        cmocka_unit_test(whole_sequences_are_data_parallelism),
        cmocka_unit_test(slow_links_keep_sequences_whole),
        cmocka_unit_test(slow_links_keep_a_sequence_on_the_ranks_of_a_node),
        cmocka_unit_test(sequences_are_cut_between_nodes_that_are_near),
        cmocka_unit_test(nodes_without_ranks_are_between_nobody),
        cmocka_unit_test(little_memory_cuts_nothing_between_nodes),
        cmocka_unit_test(queries_that_cost_nothing_are_not_tried_one_by_one),
        cmocka_unit_test(long_and_short_sequences_are_dealt_evenly),
    };

    cmocka_set_test_filter(getenv("SEQSYNC_TEST_FILTER"));
    return cmocka_run_group_tests(tests, NULL, NULL);
}
