/* Plans of random batches: SEQSYNC_TEST_SEED=n tries that seed alone, SEQSYNC_TEST_SEEDS=n the
 * first n; those from FIXTURE_LARGE on are large. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "daemon/plan/cache.h"
#include "daemon/plan/cost/cost.h"
#include "daemon/plan/model/profile.h"
#include "daemon/plan/planner.h"
#include "daemon/plan/validate/validator.h"
#include "tests/support/sanitized.h"
#include "tests/unit/plan/test_plan_fixture.h"

#define SEEDS (SANITIZED ? 1000 : 4000)
#define LARGE_SEEDS (SANITIZED ? 4 : 40)

/* Each was once drawn for a fault, and is tried before all others. */
static const uint64_t kept_seeds[] = {
    26, /* fixed groups of four ranks were faster than the chosen plan */
};

/* What is wrong with the plans of a random batch, or NULL. */
typedef const char *check_fn(struct fixture *fixture, uint64_t seed);

static uint64_t number_of(const char *name, uint64_t otherwise)
{
    const char *value = getenv(name);

    return value ? strtoull(value, NULL, 0) : otherwise;
}

static void try_seed(check_fn *check, uint64_t seed)
{
    struct fixture *fixture = fixture_random(seed);
    const char *why = check(fixture, seed);

    fixture_free(fixture);
    if (why) {
        fail_msg("seed %llu: %s", (unsigned long long)seed, why);
    }
}

static void try_seeds(check_fn *check)
{
    const uint64_t only = number_of("SEQSYNC_TEST_SEED", UINT64_MAX);
    const uint64_t count = number_of("SEQSYNC_TEST_SEEDS", SEEDS);

    if (only != UINT64_MAX) {
        try_seed(check, only);
        return;
    }
    for (size_t i = 0; i < sizeof(kept_seeds) / sizeof(kept_seeds[0]); i++) {
        try_seed(check, kept_seeds[i]);
    }
    for (uint64_t seed = 0; seed < count; seed++) {
        try_seed(check, seed);
    }
    for (uint64_t seed = FIXTURE_LARGE; seed < FIXTURE_LARGE + LARGE_SEEDS; seed++) {
        try_seed(check, seed);
    }
}

/* The oracle looks at each pair of tokens, which are too many in a large batch. */
static const char *ask_oracle(const struct fixture *fixture, uint64_t seed)
{
    return seed < FIXTURE_LARGE ? fixture_oracle(fixture) : NULL;
}

#define SAME(a, b, items, count)                                                                   \
    ((a)->count == (b)->count &&                                                                   \
     ((a)->count == 0 || memcmp((a)->items, (b)->items, (a)->count * sizeof(*(a)->items)) == 0))

static bool parts_equal(const struct plan_part *a, const struct plan_part *b)
{
    return SAME(a, b, tiles, tile_count) && SAME(a, b, sources, source_count) &&
           SAME(a, b, needs, need_count) && SAME(a, b, chunks, chunk_count);
}

/* The sums of the nodes that @part has are those of @whole, with equal terms. */
static bool sums_equal(const struct plan *whole, const struct plan *part, uint32_t space)
{
    const struct plan_space *a = &whole->spaces[space], *b = &part->spaces[space];
    uint32_t next = 0;

    for (uint32_t i = 0; i < a->sum_count; i++) {
        struct plan_sum sum = a->sums[i];
        if (!plan_has(part, sum.node)) {
            continue;
        }
        if (next == b->sum_count ||
            memcmp(&a->terms[sum.first_term], &b->terms[b->sums[next].first_term],
                   sum.term_count * sizeof(*a->terms)) != 0) {
            return false;
        }
        sum.first_term = b->sums[next].first_term;
        if (memcmp(&sum, &b->sums[next++], sizeof(sum)) != 0) {
            return false;
        }
    }
    return next == b->sum_count;
}

static const char *compare(const struct plan *whole, const struct plan *part)
{
    if (part->digest != whole->digest) {
        return "a node's plan has another digest than the whole one";
    }
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        for (uint32_t r = 0; r < whole->rank_count; r++) {
            if (plan_has(part, whole->rank_nodes[r]) &&
                !parts_equal(&whole->spaces[s].parts[r], &part->spaces[s].parts[r])) {
                return "a node's plan differs from the whole one";
            }
        }
        if (!sums_equal(whole, part, s)) {
            return "a node's sums differ from those of the whole plan";
        }
    }
    return NULL;
}

/* What each node plans for itself is its part of the whole plan, proves itself, and can be made the
 * whole plan again. */
static const char *check_nodes(const struct fixture *fixture)
{
    const char *why = NULL;

    for (uint32_t n = 0; !why && n < fixture->input.node_count; n++) {
        struct plan_input input = fixture->input;
        struct plan *part = NULL, *wide = NULL;
        input.node = &n;
        if (plan_new(&input, 11, &part) < 0 || plan_widen(part, &wide) < 0) {
            why = "out of memory";
        } else {
            why = plan_validate(part, &input);
            why = why ? why : compare(fixture->plan, part);
            why = why ? why : compare(fixture->plan, wide);
        }
        plan_free(part);
        plan_free(wide);
    }
    return why;
}

static const char *check_exact(struct fixture *fixture, uint64_t seed)
{
    struct plan *again = NULL;

    if (seed % 2) {
        fixture_lend(fixture, seed);
    }
    const char *why = plan_input_check(&fixture->input);
    if (why) {
        return why;
    }
    if (plan_new(&fixture->input, 11, &fixture->plan) < 0 ||
        plan_new(&fixture->input, 11, &again) < 0) {
        return "out of memory";
    }
    why = plan_validate(fixture->plan, &fixture->input);
    why = why ? why : ask_oracle(fixture, seed);
    if (!why && compare(fixture->plan, again) != NULL) {
        why = "the same input gives two plans";
    }
    plan_free(again);
    return why ? why : check_nodes(fixture);
}

static void plans_of_random_batches_are_exact(void **state)
{
    (void)state;
    try_seeds(check_exact);
}

static const char *check_shares(struct fixture *fixture, uint64_t seed)
{
    static char text[128];

    (void)seed;
    assert_int_equal(plan_new(&fixture->input, 11, &fixture->plan), 0);
    const struct plan_space *space = &fixture->plan->spaces[SEQSYNC_SPACE_TOKENS];
    const int64_t share = space->total / fixture->plan->rank_count;
    const int64_t is_uneven = space->total % fixture->plan->rank_count != 0;
    if (fixture->plan->placement >= SEQSYNC_PLACE_SEARCHED) {
        return NULL;
    }
    for (uint32_t r = 0; r < fixture->plan->rank_count; r++) {
        const int64_t rows = space->parts[r].rows;
        if (rows != share && rows != share + is_uneven) {
            (void)snprintf(text, sizeof(text), "rank %u holds %lld tokens, its share is %lld", r,
                           (long long)rows, (long long)share);
            return text;
        }
    }
    return NULL;
}

/* The ranks' shares of tokens differ by at most one, whatever is cut and however. */
static void shares_of_random_batches_are_even(void **state)
{
    (void)state;
    try_seeds(check_shares);
}

#define NODES_MOST 12 /* of fixture_random() */

/* What else an input may say, by a seed of its own. */
struct machine {
    uint32_t speeds[SEQSYNC_RANKS_MAX];
    int64_t tokens[SEQSYNC_RANKS_MAX];
    int64_t less[SEQSYNC_RANKS_MAX];
    struct plan_model model;
    double bandwidths[NODES_MOST * NODES_MOST];
};

static void know_machine(struct fixture *fixture, struct machine *machine, uint64_t seed)
{
    struct plan_input *input = &fixture->input;
    uint64_t state = ~seed;
    int64_t total = 0, room = 0;

    for (uint32_t s = 0; s < fixture->batch.sequence_count; s++) {
        total += fixture->sequences[s].tokens;
    }
    for (uint32_t r = 0; r < input->rank_count; r++) {
        machine->speeds[r] = 1 + (uint32_t)(fixture_random_u64(&state) % 9);
        machine->tokens[r] = (int64_t)(fixture_random_u64(&state) % (uint64_t)total);
        room += machine->tokens[r];
    }
    /* Often just enough. */
    machine->tokens[fixture_random_u64(&state) % input->rank_count] +=
        room < total ? total - room : 0;
    machine->model =
        (struct plan_model){.layers = 2,
                            .heads = 4,
                            .heads_kv = 2,
                            .head_dim = 8,
                            .element_bytes = 4,
                            .pair_seconds = 1e-8,
                            .latency = fixture_random_u64(&state) % 2 ? 1e-7 : 0,
                            .bandwidth = (double)(1 + fixture_random_u64(&state) % 1000000000)};
    fixture->batch.placement = SEQSYNC_PLACE_SEARCHED;
    input->rank_speeds = fixture_random_u64(&state) % 2 ? machine->speeds : NULL;
    input->rank_tokens = fixture_random_u64(&state) % 2 ? machine->tokens : NULL;
    input->model = fixture_random_u64(&state) % 2 ? &machine->model : NULL;
    input->token_work =
        (int64_t)(fixture_random_u64(&state) % 2 ? fixture_random_u64(&state) % 50 : 0);
    input->token_permille = fixture_random_u64(&state) % 2 ? 1000 : 0;
    input->moves = fixture_random_u64(&state) % 200;
    assert_true(input->node_count <= NODES_MOST);
    for (uint32_t i = 0; i < input->node_count * input->node_count; i++) {
        machine->bandwidths[i] = (double)(1 + fixture_random_u64(&state) % 1000000000);
    }
    machine->model.bandwidths = fixture_random_u64(&state) % 2 ? machine->bandwidths : NULL;
}

/* Room for one token less than there are is refused, and the refusal names it. */
static const char *check_refusal(const struct fixture *fixture, struct machine *machine)
{
    struct plan_input input = fixture->input;
    int64_t left = -1;

    for (uint32_t s = 0; s < fixture->batch.sequence_count; s++) {
        left += fixture->sequences[s].tokens;
    }
    for (uint32_t r = 0; r < input.rank_count; r++) {
        machine->less[r] = machine->tokens[r] < left ? machine->tokens[r] : left;
        left -= machine->less[r];
    }
    input.rank_tokens = machine->less;
    const char *why = plan_input_check(&input);
    return why && strstr(why, "rank_tokens") ? NULL : "too little memory is accepted";
}

/* Exact, within every rank's memory, and the same again. */
static const char *check_machine(struct fixture *fixture, uint64_t seed)
{
    static struct machine machine;
    struct plan *again;

    know_machine(fixture, &machine, seed);
    const char *why = plan_input_check(&fixture->input);

    if (why) {
        return why;
    }
    if (plan_new(&fixture->input, 11, &fixture->plan) < 0 ||
        plan_new(&fixture->input, 11, &again) < 0) {
        return "out of memory";
    }
    why = again->digest != fixture->plan->digest ? "the same input gives two plans"
                                                 : plan_validate(fixture->plan, &fixture->input);
    plan_free(again);
    for (uint32_t r = 0; !why && fixture->input.rank_tokens && r < fixture->plan->rank_count; r++) {
        const int64_t rows = fixture->plan->spaces[SEQSYNC_SPACE_TOKENS].parts[r].rows;
        why =
            rows > fixture->input.rank_tokens[r] ? "a rank has no memory for what it holds" : NULL;
    }
    why = why ? why : ask_oracle(fixture, seed);
    return why ? why : check_refusal(fixture, &machine);
}

static void plans_for_random_machines_are_exact(void **state)
{
    (void)state;
    try_seeds(check_machine);
}

/* Predicted seconds of a step with @placement, if the planner knows @model; 0 if a rank has no
 * memory for what it holds. */
static double step_of(struct fixture *fixture, uint32_t placement, const struct plan_model *model)
{
    const struct plan_model *known = fixture->input.model;
    struct cost_rank ranks[SEQSYNC_RANKS_MAX];
    struct cost cost;

    fixture->batch.placement = placement;
    fixture->input.model = model;
    fixture->plan = plan_free(fixture->plan);
    assert_int_equal(plan_new(&fixture->input, 11, &fixture->plan), 0);
    fixture->input.model = known;
    assert_int_equal(cost_plan(fixture->plan, &fixture->input, ranks, &cost), 0);
    for (uint32_t r = 0; fixture->input.rank_tokens && r < fixture->input.rank_count; r++) {
        if (ranks[r].tokens > fixture->input.rank_tokens[r]) {
            return 0;
        }
    }
    return cost.step_seconds;
}

/* On any machine: runs, pairs of early and late tokens, whole sequences, and what would be chosen
 * if all links were alike. */
static const char *check_choice(struct fixture *fixture, uint64_t seed)
{
    static const char *const names[] = {"contiguous", "zigzag", "whole", "groups of four",
                                        "blind to links"};
    static const uint32_t placements[] = {SEQSYNC_PLACE_CONTIGUOUS, SEQSYNC_PLACE_ZIGZAG,
                                          SEQSYNC_PLACE_WHOLE, SEQSYNC_PLACE_GROUPS_OF_4,
                                          SEQSYNC_PLACE_SEARCHED};
    static struct machine machine;
    static char text[128];

    know_machine(fixture, &machine, seed);
    /* Sharded, it lies near its tokens only if the planner chooses. */
    fixture->batch.context_role = SEQSYNC_REPLICATED;
    const struct plan_model *model = fixture->input.model;
    struct plan_model blind = machine.model;
    blind.bandwidths = NULL;
    const double chosen = step_of(fixture, SEQSYNC_PLACE_SEARCHED, model);
    for (uint32_t i = 0; i < 5; i++) {
        const double other = step_of(fixture, placements[i], i == 4 && model ? &blind : model);
        if (other > 0 && !(chosen <= other * (1 + PLAN_STEP_PERMILLE * 1e-3) * (1 + 1e-9))) {
            (void)snprintf(text, sizeof(text), "the chosen step takes %g s, %s %g s", chosen,
                           names[i], other);
            return text;
        }
    }
    return NULL;
}

static void no_simple_placement_is_faster_than_the_chosen_one(void **state)
{
    (void)state;
    try_seeds(check_choice);
}

/* The search reads costs and keys of rectangles from steps; the plan computes them directly. */
static const char *check_steps(struct fixture *fixture, uint64_t seed)
{
    static struct profile_step room[4 * FIXTURE_RECTANGLES_MAX + 1];

    for (uint32_t s = 0; s < fixture->batch.sequence_count; s++) {
        const struct sight sight = geometry_sight(&fixture->batch, SEQSYNC_SPACE_TOKENS, s);
        struct profile profile = {.sights = {{.sight = sight, .weight = 1}}, .sight_count = 1};
        if (sight.rectangle_count == 0) {
            continue;
        }
        if (profile_make_steps(profile.sights, room) > profile_steps_at_most(&sight)) {
            return "there are more steps than there is room for";
        }
        for (int i = 0; i < 20; i++) {
            const int64_t first = (int64_t)(fixture_random_u64(&seed) % (uint64_t)sight.tokens);
            const int64_t end =
                first + 1 + (int64_t)(fixture_random_u64(&seed) % (uint64_t)(sight.tokens - first));
            const struct span got = profile_keys(profile.sights, first, end);
            const struct span want = geometry_keys(&sight, first, end);
            if (profile_cost(&profile, first, end) != geometry_pairs(&sight, first, end) ||
                got.first != want.first || got.end != want.end) {
                return "steps give other costs or keys than their rectangles";
            }
        }
    }
    return NULL;
}

static void steps_agree_with_rectangles_and_bands(void **state)
{
    (void)state;
    try_seeds(check_steps);
}

static void bands_tell_inputs_and_plans_apart(void **state)
{
    struct fixture *fixture = fixture_new(2, 1);
    uint64_t inputs[3], plans[3];

    (void)state;
    *fixture_add(fixture, 8) = (struct seqsync_sequence){
        .tokens = 8, .rectangle_count = 1, .mask = SEQSYNC_MASK_RECTANGLES};
    fixture_add_rectangle(fixture, 0, 8, 0, 8);
    for (int i = 0; i < 3; i++) {
        /* The same mask each time, so that only the bands themselves differ. */
        fixture->batch.bands = i > 0 ? fixture->bands : NULL;
        fixture->bands[0].high = 8 + i;
        fixture_plan(fixture);
        inputs[i] = plan_input_digest(&fixture->input, 1);
        plans[i] = fixture->plan->digest;
        for (int j = 0; j < i; j++) {
            assert_true(inputs[i] != inputs[j] && plans[i] != plans[j]);
        }
    }
    fixture_free(fixture);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(plans_of_random_batches_are_exact),
        cmocka_unit_test(steps_agree_with_rectangles_and_bands),
        cmocka_unit_test(bands_tell_inputs_and_plans_apart),
        cmocka_unit_test(shares_of_random_batches_are_even),
        cmocka_unit_test(plans_for_random_machines_are_exact),
        cmocka_unit_test(no_simple_placement_is_faster_than_the_chosen_one),
    };

    cmocka_set_test_filter(getenv("SEQSYNC_TEST_FILTER"));
    return cmocka_run_group_tests(tests, NULL, NULL);
}
