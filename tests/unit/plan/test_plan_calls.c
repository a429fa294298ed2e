/* Which ranks compute each rank's call. */
#include "daemon/plan/calls.h"

#include <math.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdlib.h>

#include <cmocka.h>

#define RATE UINT64_C(1000)

static struct seqsync_call_cost costs[SEQSYNC_RANKS_MAX];
static struct seqsync_call_group groups[SEQSYNC_RANKS_MAX];
static uint32_t nodes[SEQSYNC_RANKS_MAX];

/* Calls that take @seconds when whole, without traffic, on one node. */
static struct calls_input calls_of(const uint32_t *seconds, uint32_t count)
{
    for (uint32_t rank = 0; rank < count; rank++) {
        costs[rank] = (struct seqsync_call_cost){.flops = RATE * seconds[rank]};
        nodes[rank] = 0;
    }
    return (struct calls_input){costs, nodes, count, {RATE, RATE, RATE}};
}

/* @sizes has a digit for each call: the number of its ranks. */
static void expect(const struct calls_input *input, const char *sizes)
{
    char found[16] = "";

    assert_int_equal(calls_plan(input, groups), 0);
    for (uint32_t rank = 0; rank < input->rank_count; rank++) {
        found[rank] = (char)('0' + groups[rank].rank_count);
    }
    assert_string_equal(found, sizes);
}

static void only_calls_that_hold_the_step_up_are_split(void **state)
{
    static const struct {
        uint32_t count;
        uint32_t seconds[8];
        const char *sizes;
    } cases[] = {
        {1, {9}, "1"},
        {2, {0, 0}, "11"},
        {4, {9, 9, 9, 9}, "1111"},
        {2, {100, 85}, "11"}, /* it would gain 3 % */
        {2, {100, 50}, "22"},
        {3, {1, 1, 90}, "113"},
        {4, {90, 0, 0, 90}, "2112"},
        {8, {1, 1, 1, 90, 1, 1, 1, 1}, "11181111"},
    };
    (void)state;

    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        const struct calls_input input = calls_of(cases[i].seconds, cases[i].count);
        expect(&input, cases[i].sizes);
    }
}

static void a_call_stays_where_splitting_costs_too_much(void **state)
{
    const struct seqsync_call_cost dear[] = {
        {.flops = RATE, .repeated_flops = 99 * RATE},
        {.flops = 100 * RATE, .exchanged_bytes = 100 * RATE},
        {.flops = 100 * RATE, .copied_bytes = 50 * RATE},
        {.flops = 100 * RATE, .overhead_ns = UINT64_C(50000000000)},
        {UINT64_MAX, UINT64_MAX, UINT64_MAX, UINT64_MAX, UINT64_MAX},
    };
    const struct calls_input input = calls_of((const uint32_t[]){100, 0}, 2);
    (void)state;

    expect(&input, "21");
    for (size_t i = 0; i < sizeof(dear) / sizeof(dear[0]); i++) {
        costs[0] = dear[i];
        expect(&input, "11");
    }
}

static void a_slow_link_keeps_a_call_on_its_node(void **state)
{
    struct calls_input input = calls_of((const uint32_t[]){100, 0, 20, 0}, 4);
    (void)state;

    nodes[2] = nodes[3] = 1;
    costs[0].exchanged_bytes = RATE;
    expect(&input, "4141");
    input.rates.link_rate = 1;
    expect(&input, "2111"); /* the second node has time to spare */
}

/* Checks the blocks, and returns the seconds of the slowest rank. */
static double step_seconds(uint32_t count)
{
    double loads[SEQSYNC_RANKS_MAX] = {0};
    double step = 0;

    for (uint32_t owner = 0; owner < count; owner++) {
        const struct seqsync_call_group *group = &groups[owner];
        const uint32_t end = group->first_rank + group->rank_count;
        uint32_t width = 1;

        while (width < group->rank_count) {
            width *= 2;
        }
        assert_int_equal(group->first_rank, owner - owner % width);
        assert_true(end == count || (end < count && group->rank_count == width));
        for (uint32_t rank = group->first_rank; rank < end; rank++) {
            loads[rank] += group->seconds;
            step = fmax(step, loads[rank]);
        }
    }
    return step;
}

static void without_traffic_any_world_is_balanced(void **state)
{
    unsigned short seed[3] = {1, 2, 3};
    uint32_t seconds[SEQSYNC_RANKS_MAX];
    (void)state;

    for (uint32_t count = 1; count <= SEQSYNC_RANKS_MAX; count += count < 64 ? 1 : 15) {
        double longest = 0;
        double mean = 0;

        for (uint32_t rank = 0; rank < count; rank++) {
            seconds[rank] = (uint32_t)pow(1000, erand48(seed));
            longest = fmax(longest, seconds[rank]);
            mean += (double)seconds[rank] / count;
        }
        const struct calls_input input = calls_of(seconds, count);
        assert_int_equal(calls_plan(&input, groups), 0);
        const double step = step_seconds(count);
        assert_true(step >= mean && step <= longest);
        assert_true(step <= CALLS_SPLIT_FACTOR * mean / CALLS_STEP_SHARE);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(only_calls_that_hold_the_step_up_are_split),
        cmocka_unit_test(a_call_stays_where_splitting_costs_too_much),
        cmocka_unit_test(a_slow_link_keeps_a_call_on_its_node),
        cmocka_unit_test(without_traffic_any_world_is_balanced),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
