/* Which calls get a turn. */
#include "daemon/plan/turns.h"

#include <math.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>
#include <string.h>

#include <cmocka.h>

#define RATE UINT64_C(1000)
#define SECOND_NS UINT64_C(1000000000)

static struct seqsync_call_cost costs[SEQSYNC_RANKS_MAX];
static struct seqsync_call_group groups[SEQSYNC_RANKS_MAX];
static uint32_t nodes[SEQSYNC_RANKS_MAX];
static uint8_t fits[SEQSYNC_RANKS_MAX];

/* Calls on one node that take @seconds when whole, and fit up to @limit. A turn adds a second. */
static struct turns_input turns_of(const uint32_t *seconds, uint32_t count, uint32_t size,
                                   uint32_t limit)
{
    for (uint32_t rank = 0; rank < count; rank++) {
        costs[rank] =
            (struct seqsync_call_cost){.flops = RATE * seconds[rank], .overhead_ns = SECOND_NS};
        nodes[rank] = 0;
        fits[rank] = seconds[rank] <= limit;
    }
    return (struct turns_input){{costs, nodes, count, {RATE, RATE, RATE}}, size, fits, 0, 0};
}

/* @expected has a T for each call with a turn, and a dot for the others. */
static void expect(const struct turns_input *input, const char *expected)
{
    char found[16] = "";

    assert_int_equal(turns_plan(input, groups), 0);
    for (uint32_t rank = 0; rank < input->calls.rank_count; rank++) {
        found[rank] = groups[rank].rank_count > 1 ? 'T' : '.';
    }
    assert_string_equal(found, expected);
}

static void a_call_gets_a_turn_if_it_does_not_fit_or_holds_the_others_up(void **state)
{
    static const struct {
        uint32_t size;
        uint32_t limit;
        uint32_t seconds[8];
        const char *expected;
    } cases[] = {
        {4, 10, {9, 8, 9, 7}, "...."},
        {4, 0, {9, 8, 9, 7}, "TTTT"},
        {4, 10, {2, 80, 2, 2}, ".T.."},
        {4, 100, {2, 80, 2, 2}, ".T.."},  /* it fits, but the others would wait */
        {4, 100, {1, 2, 1, 1}, "...."},   /* for less than a turn costs */
        {4, 100, {40, 80, 2, 2}, "TT.."}, /* the second holds the step up too */
        {2, 100, {100, 85}, ".."},
        {2, 99, {100, 1}, "T."},
        {2, 99, {100, 85}, "TT"},       /* alone, it would leave a rank idle */
        {2, 10, {80, 1, 1, 2}, "T..T"}, /* the other group takes as many turns */
        {2, 10, {80, 80, 1, 2}, "TTTT"},
        {4, 10, {1, 1, 1, 90, 1, 1, 1, 1}, "...TT..."},
    };
    (void)state;

    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        const uint32_t count = (uint32_t)strlen(cases[i].expected);
        const struct turns_input input =
            turns_of(cases[i].seconds, count, cases[i].size, cases[i].limit);
        expect(&input, cases[i].expected);
    }
}

static void each_pass_over_sharded_weights_counts(void **state)
{
    const uint32_t seconds[] = {2, 40, 2, 2};
    struct turns_input input = turns_of(seconds, 4, 4, 100);
    (void)state;

    expect(&input, ".T..");
    input.weight_bytes = 40 * RATE; /* a pass takes 30 s */
    expect(&input, "....");
    input.calls.rates.local_rate *= 100;
    expect(&input, ".T..");
    nodes[2] = nodes[3] = 1; /* 20 s on the link */
    expect(&input, "....");
}

static void the_fastest_size_that_fits_is_chosen(void **state)
{
    static const struct {
        uint32_t limit;
        uint32_t least_size;
        uint32_t seconds[8];
        const char *ranks; /* of each call */
    } cases[] = {
        {0, 2, {8, 8, 8, 8, 8, 8, 8, 8}, "22222222"}, /* two turns in place of eight */
        {0, 1, {8, 8, 8, 8, 8, 8, 8, 8}, "22222222"},
        {0, 3, {8, 8, 8, 8, 8, 8, 8, 8}, "44444444"},
        {0, 5, {8, 8, 8, 8, 8, 8, 8, 8}, "88888888"},
        {0, 99, {8, 8, 8, 8}, "4444"},
        {0, 0, {8, 8, 8, 8}, "4444"},
        {0, 2, {900, 900, 900, 900}, "4444"}, /* too little gain for twice the memory */
        {9, 2, {8, 8, 8, 8}, "1111"},
        {9, 2, {1, 80, 1, 1}, "1411"},
        {9, 2, {9, 1, 1, 9}, "2112"},
        {0, 2, {8, 8, 8, 8, 8, 8}, "222222"},
        {0, 3, {8, 8, 8, 8, 8, 8}, "666666"},
        {0, 2, {8, 8, 8}, "333"},
    };
    (void)state;

    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        const uint32_t count = (uint32_t)strlen(cases[i].ranks);
        struct turns_input input = turns_of(cases[i].seconds, count, count, cases[i].limit);

        input.least_size = cases[i].least_size;
        assert_int_equal(turns_plan(&input, groups), 0);
        for (uint32_t rank = 0; rank < count; rank++) {
            const uint32_t size = (uint32_t)(cases[i].ranks[rank] - '0');

            assert_int_equal(groups[rank].rank_count, size);
            assert_int_equal(groups[rank].first_rank, rank - rank % size);
        }
    }
}

static uint32_t draw(uint64_t *seed, uint32_t below)
{
    *seed = *seed * UINT64_C(6364136223846793005) + 1;
    return (uint32_t)(*seed >> 33) % below;
}

/* The time of a group, from the predictions in the plan. Its turns go to @turns. */
static double group_seconds(uint32_t first, uint32_t size, uint32_t *turns)
{
    double in_turns = 0;
    double whole = 0;

    *turns = 0;
    for (uint32_t rank = first; rank < first + size; rank++) {
        const bool has_turn = groups[rank].rank_count == size;

        assert_true(has_turn || (fits[rank] && groups[rank].rank_count == 1));
        assert_int_equal(groups[rank].first_rank, has_turn ? first : rank);
        *turns += has_turn;
        in_turns += has_turn ? groups[rank].seconds : 0;
        whole = fmax(whole, has_turn ? 0 : groups[rank].seconds);
    }
    return in_turns + whole;
}

static void drawn_plans_fit_have_equal_turns_and_cost_no_time(void **state)
{
    static uint32_t seconds[SEQSYNC_RANKS_MAX];
    uint64_t seed = 1;
    (void)state;

    for (int round = 0; round < 500; round++) {
        const uint32_t size = 2 + draw(&seed, 7);
        const uint32_t count = size * (1 + draw(&seed, round % 50 ? 3 : SEQSYNC_RANKS_MAX / size));
        const uint32_t limit = draw(&seed, 2) ? draw(&seed, 100) : UINT32_MAX;
        uint32_t longest = 0;

        for (uint32_t rank = 0; rank < count; rank++) {
            seconds[rank] = draw(&seed, draw(&seed, 4) ? 10 : 200);
            longest = seconds[rank] > longest ? seconds[rank] : longest;
        }
        const struct turns_input input = turns_of(seconds, count, size, limit);
        uint32_t expected_turns;

        assert_int_equal(turns_plan(&input, groups), 0);
        group_seconds(0, size, &expected_turns);
        for (uint32_t first = 0; first < count; first += size) {
            uint32_t turns;
            const double step = group_seconds(first, size, &turns);

            assert_int_equal(turns, expected_turns);
            assert_true(longest > limit || step <= longest);
        }
    }
}

/* Plans, checks that all groups have one size and as many turns, and returns the slowest's time. */
static double planned_seconds(const struct turns_input *input, uint32_t *size)
{
    uint32_t expected_turns;
    double slowest = 0;

    assert_int_equal(turns_plan(input, groups), 0);
    *size = 1;
    for (uint32_t rank = 0; rank < input->calls.rank_count; rank++) {
        *size = groups[rank].rank_count > *size ? groups[rank].rank_count : *size;
    }
    assert_int_equal(input->group_size % *size, 0);
    group_seconds(0, *size, &expected_turns);
    for (uint32_t first = 0; first < input->calls.rank_count; first += *size) {
        uint32_t turns;

        slowest = fmax(slowest, group_seconds(first, *size, &turns));
        assert_int_equal(turns, expected_turns);
    }
    return slowest;
}

static void a_smaller_size_is_large_enough_and_saves_time(void **state)
{
    uint32_t seconds[24];
    uint64_t seed = 2;
    int smaller = 0;
    (void)state;

    for (int round = 0; round < 2000; round++) {
        const uint32_t count = 2 + draw(&seed, 23);
        uint32_t size;

        for (uint32_t rank = 0; rank < count; rank++) {
            seconds[rank] = draw(&seed, draw(&seed, 4) ? 10 : 60);
        }
        struct turns_input input = turns_of(seconds, count, count, draw(&seed, 100));
        const double on_all = planned_seconds(&input, &size);

        input.least_size = 1 + draw(&seed, count);
        const double step = planned_seconds(&input, &size);

        assert_true(size == 1 ? memchr(fits, 0, count) == NULL : size >= input.least_size);
        if (size > 1 && size < count) {
            assert_true(step < CALLS_STEP_SHARE * on_all);
            smaller++;
        } else {
            assert_true(step == on_all);
        }
    }
    assert_true(smaller > 0);
}

static void equal_calls_that_fit_get_no_turn_even_without_overhead(void **state)
{
    const uint32_t seconds[] = {900, 900, 900, 900, 900, 900, 900, 900};
    struct turns_input input = turns_of(seconds, 8, 8, 900);
    (void)state;

    for (uint32_t rank = 0; rank < 8; rank++) {
        costs[rank].overhead_ns = 0;
    }
    for (input.least_size = 0; input.least_size <= 8; input.least_size++) {
        expect(&input, "........");
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_call_gets_a_turn_if_it_does_not_fit_or_holds_the_others_up),
        cmocka_unit_test(each_pass_over_sharded_weights_counts),
        cmocka_unit_test(the_fastest_size_that_fits_is_chosen),
        cmocka_unit_test(drawn_plans_fit_have_equal_turns_and_cost_no_time),
        cmocka_unit_test(a_smaller_size_is_large_enough_and_saves_time),
        cmocka_unit_test(equal_calls_that_fit_get_no_turn_even_without_overhead),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
