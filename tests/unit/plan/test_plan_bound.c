/* Lower bounds against every placement of a few tokens, and every way to move what that needs. */
#include "daemon/plan/cost/bound.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "daemon/plan/cost/cost.h"
#include "daemon/plan/planner.h"
#include "tests/unit/plan/test_plan_fixture.h"

#define TOKENS_MAX 6
#define NODES_MAX 3

/* One sequence on nodes of one rank each. Sets of tokens are bits. */
struct world {
    const struct seqsync_sequence *sequence;
    uint32_t seen[TOKENS_MAX]; /* keys, by query */
    uint32_t held[NODES_MAX];
    uint32_t nodes;
};

static bool shows(const struct seqsync_sequence *sequence, int64_t q, int64_t k)
{
    switch (sequence->mask) {
    case SEQSYNC_MASK_FULL:
        return true;
    case SEQSYNC_MASK_CAUSAL:
        return k <= q;
    case SEQSYNC_MASK_WINDOW:
        return k >= q - sequence->window_left && k <= q + sequence->window_right;
    case SEQSYNC_MASK_BLOCKS:
        return k / sequence->block_tokens <= q / sequence->block_tokens;
    default: /* SEQSYNC_MASK_SPATIAL */
        return k / sequence->block_tokens == q / sequence->block_tokens;
    }
}

static const struct seqsync_sequence masks[] = {
    {.mask = SEQSYNC_MASK_FULL},
    {.mask = SEQSYNC_MASK_CAUSAL},
    {.mask = SEQSYNC_MASK_WINDOW, .window_left = 2},
    {.mask = SEQSYNC_MASK_WINDOW, .window_left = 1, .window_right = 3},
    {.mask = SEQSYNC_MASK_BLOCKS, .block_tokens = 2},
    {.mask = SEQSYNC_MASK_SPATIAL, .block_tokens = 4},
};

static void world_init(struct world *world, const struct seqsync_sequence *sequence, uint32_t nodes)
{
    *world = (struct world){.sequence = sequence, .nodes = nodes};
    for (int64_t q = 0; q < sequence->tokens; q++) {
        for (int64_t k = 0; k < sequence->tokens; k++) {
            world->seen[q] |= (uint32_t)shows(sequence, q, k) << k;
        }
    }
}

/* The next of all placements; false after the last. */
static bool place(struct world *world, uint32_t index)
{
    for (uint32_t n = 0; n < world->nodes; n++) {
        world->held[n] = 0;
    }
    for (int64_t t = 0; t < world->sequence->tokens; t++) {
        world->held[index % world->nodes] |= 1u << t;
        index /= world->nodes;
    }
    return index == 0;
}

static int64_t count(uint32_t set)
{
    return __builtin_popcount(set);
}

static int64_t most_held(const struct world *world)
{
    int64_t most = 0;

    for (uint32_t n = 0; n < world->nodes; n++) {
        most = count(world->held[n]) > most ? count(world->held[n]) : most;
    }
    return most;
}

/* Keys that @queries see. */
static uint32_t keys_of(const struct world *world, uint32_t queries)
{
    uint32_t keys = 0;

    for (int64_t q = 0; q < world->sequence->tokens; q++) {
        keys |= queries >> q & 1 ? world->seen[q] : 0;
    }
    return keys;
}

/* The cheapest way for queries of one node to meet keys of another: any of them may travel. */
static int64_t meet(const struct world *world, uint32_t queries, uint32_t keys,
                    const struct plan_input *input)
{
    int64_t least = INT64_MAX;

    for (uint32_t lent = queries;; lent = (lent - 1) & queries) {
        if (lent == 0 || input->query_bytes > 0) {
            const int64_t bytes = count(lent) * input->query_bytes +
                                  count(keys_of(world, queries & ~lent) & keys) * input->key_bytes;
            least = bytes < least ? bytes : least;
        }
        if (lent == 0) {
            return least;
        }
    }
}

static int64_t traffic(const struct world *world, const struct plan_input *input)
{
    int64_t bytes = 0;

    for (uint32_t to = 0; to < world->nodes; to++) {
        for (uint32_t from = 0; from < world->nodes; from++) {
            bytes += to == from ? 0 : meet(world, world->held[to], world->held[from], input);
        }
    }
    return bytes;
}

/* @is_tight: there is a placement that moves no more. */
static void check_traffic(struct fixture *fixture, bool is_tight)
{
    int64_t least[TOKENS_MAX + 1];
    struct world world;

    for (int64_t most = 1; most <= TOKENS_MAX; most++) {
        least[most] = INT64_MAX;
    }
    world_init(&world, fixture->sequences, fixture->input.node_count);
    for (uint32_t i = 0; place(&world, i); i++) {
        const int64_t bytes = traffic(&world, &fixture->input);
        for (int64_t most = most_held(&world); most <= TOKENS_MAX; most++) {
            least[most] = bytes < least[most] ? bytes : least[most];
        }
    }
    for (int64_t most = 1; most <= TOKENS_MAX; most++) {
        if (least[most] < INT64_MAX) {
            const int64_t bound = bound_traffic(&fixture->input, most);
            assert_true(is_tight ? bound == least[most] : bound <= least[most]);
        }
    }
}

static void no_placement_moves_less(void **state)
{
    static const int64_t query_bytes[] = {0, 5, 10, 14};

    (void)state;
    for (size_t m = 0; m < sizeof(masks) / sizeof(masks[0]); m++) {
        for (uint32_t i = 0; i < 4 * 2 * TOKENS_MAX; i++) {
            struct fixture *fixture = fixture_new(2 + i / 4 % 2, 2 + i / 4 % 2);
            struct seqsync_sequence *sequence = fixture_add(fixture, 1);
            *sequence = masks[m];
            sequence->tokens = 1 + i / 8;
            fixture->input.query_bytes = query_bytes[i % 4];
            fixture->input.key_bytes = 10;
            assert_null(plan_input_check(&fixture->input));
            check_traffic(fixture,
                          sequence->mask == SEQSYNC_MASK_CAUSAL ||
                              (sequence->mask == SEQSYNC_MASK_FULL && query_bytes[i % 4] == 10));
            fixture_free(fixture);
        }
    }
}

/* Seven tokens on nodes of at most three, two of which have to be told of five tokens of context.
 */
static void context_goes_to_every_other_node_of_its_sequence(void **state)
{
    struct fixture *fixture = fixture_new(3, 3);
    const int64_t row_bytes = bound_row_bytes(&fixture->input, SEQSYNC_SPACE_CONTEXT);

    (void)state;
    assert_int_equal(row_bytes, 2 * 2 * 8 * 64 * 4); /* of the usual model's one layer */
    fixture_add(fixture, 7)->context_tokens = 5;
    assert_int_equal(bound_traffic(&fixture->input, 3), 2 * 5 * row_bytes);
    assert_int_equal(bound_traffic(&fixture->input, 7), 0);
    fixture->input.layers[SEQSYNC_SPACE_TOKENS] = 2;
    fixture->input.layers[SEQSYNC_SPACE_CONTEXT] = 3;
    assert_int_equal(bound_traffic(&fixture->input, 3), 3 * 2 * 5 * row_bytes);
    fixture->batch.context_role = SEQSYNC_REPLICATED;
    assert_int_equal(bound_traffic(&fixture->input, 3), 0);
    fixture_free(fixture);
}

/* Of the rank that takes the most: rows of one layer and of its gradients. Queries in @lent are
 * computed on the other nodes, with the keys of these. */
static int64_t most_rows(const struct world *world, uint32_t lent)
{
    int64_t most = 0;

    for (uint32_t n = 0; n < world->nodes; n++) {
        const int64_t rows = 2 * count(keys_of(world, world->held[n] & ~lent) | world->held[n]);
        most = rows > most ? rows : most;
    }
    return most;
}

static int64_t least_rows(struct world *world, bool is_lending)
{
    const uint32_t sets = is_lending ? 1u << world->sequence->tokens : 1;
    int64_t least = INT64_MAX;

    for (uint32_t i = 0; place(world, i); i++) {
        for (uint32_t lent = 0; lent < sets; lent++) {
            const int64_t rows = most_rows(world, lent);
            least = rows < least ? rows : least;
        }
    }
    return least;
}

static void no_placement_takes_less_memory(void **state)
{
    static const struct plan_model model = {.layers = 1,
                                            .heads = 1,
                                            .heads_kv = 1,
                                            .head_dim = 1,
                                            .element_bytes = 4,
                                            .pair_seconds = 1};
    const int64_t row_bytes = 8;

    (void)state;
    for (size_t m = 0; m < sizeof(masks) / sizeof(masks[0]); m++) {
        for (uint32_t i = 0; i < 2 * TOKENS_MAX; i++) {
            const bool is_lending = i % 2;
            const uint32_t nodes = is_lending ? 2 : 3;
            struct fixture *fixture = fixture_new(nodes, nodes);
            struct seqsync_sequence *sequence = fixture_add(fixture, 1);
            struct world world;
            *sequence = masks[m];
            sequence->tokens = 1 + i / 2;
            fixture->input.model = &model;
            fixture->input.query_bytes = fixture->input.key_bytes = is_lending;
            world_init(&world, sequence, nodes);
            /* Half of the tokens twice, or the keys that the last query sees. */
            const int64_t known =
                is_lending ? sequence->tokens : count(world.seen[sequence->tokens - 1]);
            assert_in_range(bound_memory(&fixture->input), row_bytes * known,
                            row_bytes * least_rows(&world, is_lending));
            fixture_free(fixture);
        }
    }
}

/* Random batches, masks, layers, ranks and nodes, as the planner places them. */
static void no_plan_is_below(void **state)
{
    (void)state;
    for (uint64_t seed = 0; seed < 2000; seed++) {
        struct fixture *fixture = fixture_random(seed);
        struct cost_rank ranks[SEQSYNC_RANKS_MAX];
        struct cost cost;
        int64_t held[SEQSYNC_NODES_MAX] = {0}, node_tokens = 0, memory_bytes = 0, bytes = 0;
        if (seed % 2) {
            fixture_lend(fixture, seed);
        } else {
            fixture->input.key_bytes = 8;
        }
        fixture_plan(fixture);
        assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
        for (uint32_t r = 0; r < fixture->input.rank_count; r++) {
            int64_t *at = &held[fixture->rank_nodes[r]];
            *at += ranks[r].tokens;
            node_tokens = *at > node_tokens ? *at : node_tokens;
            memory_bytes =
                ranks[r].memory_bytes > memory_bytes ? ranks[r].memory_bytes : memory_bytes;
        }
        for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
            const struct plan_space *space = &fixture->plan->spaces[s];
            for (uint32_t i = 0; i < space->move_count; i++) {
                bytes += space->moves[i].rows * bound_row_bytes(&fixture->input, s);
            }
        }
        for (uint32_t i = 0; i < fixture->plan->loan_count; i++) {
            bytes += fixture->plan->loans[i].count * fixture->input.query_bytes;
        }
        if (bound_traffic(&fixture->input, node_tokens) > bytes ||
            bound_memory(&fixture->input) > memory_bytes) {
            fail_msg("the plan of seed %llu is below its bounds", (unsigned long long)seed);
        }
        fixture_free(fixture);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(no_placement_moves_less),
        cmocka_unit_test(context_goes_to_every_other_node_of_its_sequence),
        cmocka_unit_test(no_placement_takes_less_memory),
        cmocka_unit_test(no_plan_is_below),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
