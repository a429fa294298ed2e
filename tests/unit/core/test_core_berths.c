#include "daemon/core/state/berths.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#define COUNT 2

/* A node with two ranks that reads rows of ranks 5, 7 and 3, in that order; the second rank reads
 * none of 7. */
static const struct step_receive visits[] = {{5}, {7}, {3}};
static const struct step_return returns[] = {{.holder = 3}, {.holder = 5}, {.holder = 7}};
static struct return_need needs[] = {{.ranks = 3}, {.ranks = 3}, {.ranks = 1}};
static const struct exchange_plan plan = {
    .visits = visits,
    .receive_count = 3,
    .returns = {.returns = returns, .needs = needs, .count = 3}};

static int setup(void **state)
{
    static struct berth items[COUNT];
    static struct berths berths = {.items = items};

    berths_reset(&berths, COUNT);
    *state = &berths;
    return 0;
}

static void expect_asked(struct berths *berths, uint32_t holder, uint32_t exchange)
{
    const struct berth *berth = berths_ask(berths, &plan);

    assert_non_null(berth);
    assert_int_equal(berth->holder, holder);
    assert_int_equal(berth->pass.exchange, exchange);
}

/* What arrives, is read by all who read it, and leaves. */
static void serve(struct berths *berths, uint32_t exchange, uint32_t holder)
{
    struct berth *berth = berths_find(berths, exchange, holder, BERTH_ASKED);

    assert_non_null(berth);
    berth->readers = 0;
    berth->state = BERTH_FREE;
}

static void holders_are_asked_for_as_berths_are_free(void **state)
{
    struct berths *berths = *state;

    assert_null(berths_ask(berths, &plan));
    assert_int_equal(berths_begin(berths, 0, 4, false, 1), BERTHS_NEW);
    expect_asked(berths, 5, 4);
    expect_asked(berths, 7, 4);
    assert_null(berths_ask(berths, &plan));
    serve(berths, 4, 7); /* the next one is due in the other's place */
    assert_null(berths_ask(berths, &plan));
    serve(berths, 4, 5);
    expect_asked(berths, 3, 4);
    assert_null(berths_ask(berths, &plan));
    assert_int_equal(berths_begin(berths, 1, 4, false, 0), 0);
    assert_int_equal(berths_begin(berths, 0, 5, true, 1), BERTHS_NEW);
    assert_null(berths_ask(berths, &plan));
    serve(berths, 4, 3);
    expect_asked(berths, 5, 5);
    expect_asked(berths, 7, 5);
}

static void ranks_must_go_the_same_ways(void **state)
{
    struct berths *berths = *state;

    assert_int_equal(berths_begin(berths, 0, 4, false, 1), BERTHS_NEW);
    assert_int_equal(berths_begin(berths, 1, 3, false, 1), BERTHS_OTHER);
    assert_int_equal(berths_begin(berths, 1, 4, true, 1), BERTHS_OTHER);
    assert_int_equal(berths_begin(berths, 1, 4, false, 1), 0);
    assert_int_equal(berths_begin(berths, 1, 5, false, 1), BERTHS_NEW);
    assert_int_equal(berths_begin(berths, 1, 6, false, 1), BERTHS_AHEAD);
}

static void who_holds_rows_is_known(void **state)
{
    struct berths *berths = *state;
    struct rank_set missing;

    rank_set_clear(&missing);
    assert_int_equal(berths_begin(berths, 0, 4, false, 1), BERTHS_NEW);
    expect_asked(berths, 5, 4);
    expect_asked(berths, 7, 4);
    assert_true(berths_missing(berths, 4, &missing));
    assert_int_equal(rank_set_count(&missing), 2);
    assert_false(berths_missing(berths, 3, &missing));
    assert_int_equal(berths_blockers(berths, &plan), 0); /* others are waited for */
    berths->items[0].state = BERTH_HERE;
    berths->items[1].state = BERTH_HERE;
    berths->items[0].readers = 2; /* rank 0 has released it */
    berths->items[1].readers = 0;
    assert_int_equal(berths_blockers(berths, &plan), 2);
    assert_null(berths_held(berths, 0));
    assert_int_equal(berths_held(berths, 1)->holder, 5);
}

static void a_step_without_berths_needs_none(void **state)
{
    struct berths *berths = *state;

    berths_reset(berths, 0);
    assert_null(berths_ask(berths, &plan));
    assert_null(berths_held(berths, 0));
    assert_int_equal(berths_blockers(berths, &plan), 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup(holders_are_asked_for_as_berths_are_free, setup),
        cmocka_unit_test_setup(ranks_must_go_the_same_ways, setup),
        cmocka_unit_test_setup(who_holds_rows_is_known, setup),
        cmocka_unit_test_setup(a_step_without_berths_needs_none, setup),
    };

    return cmocka_run_group_tests_name("core berths", tests, NULL, NULL);
}
