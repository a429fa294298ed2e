#include "daemon/base/busy.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <stdbool.h>
#include <string.h>

static void each_instant_counts_once(void **state)
{
    struct busy busy = {.span_count = 0};

    (void)state;
    busy_add(&busy, 1, 2);
    busy_add(&busy, 4, 5);
    assert_int_equal(busy_ns(&busy), 2);
    busy_add(&busy, 0, 10); /* the long one, which ends last */
    assert_int_equal(busy_ns(&busy), 10);
    busy_add(&busy, 8, 12);
    busy_add(&busy, 12, 13);
    assert_int_equal(busy_ns(&busy), 13);
    assert_int_equal(busy.span_count, 1);
    busy_add(&busy, 20, 20);
    busy_add(&busy, 21, 20);
    assert_int_equal(busy_ns(&busy), 13);
}

/* Against a line of ticks, for intervals that end one after the other. */
static void it_is_the_union_of_all(void **state)
{
    (void)state;
    for (uint32_t seed = 1; seed < 2000; seed++) {
        struct busy busy = {.span_count = 0};
        bool ticks[200] = {false};
        uint32_t random = seed, to = 0, want = 0;
        for (int i = 0; i < 7; i++) { /* as many gaps as are kept */
            random = random * 1664525 + 1013904223;
            to += (random >> 16) % 25;
            const uint32_t length = (random >> 24) % 40;
            const uint32_t from = length < to ? to - length : 0;
            busy_add(&busy, from, to);
            memset(ticks + from, true, to - from);
        }
        for (uint32_t i = 0; i < sizeof(ticks); i++) {
            want += ticks[i];
        }
        assert_int_equal(busy_ns(&busy), want);
    }
}

static void more_gaps_than_are_kept_never_count_twice(void **state)
{
    struct busy busy = {.span_count = 0};

    (void)state;
    for (uint64_t i = 0; i < 100; i++) {
        busy_add(&busy, 10 * i, 10 * i + 5);
    }
    assert_int_equal(busy_ns(&busy), 500);
    busy_add(&busy, 0, 1000);
    assert_int_equal(busy_ns(&busy) > 500 && busy_ns(&busy) <= 1000, 1);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(each_instant_counts_once),
        cmocka_unit_test(it_is_the_union_of_all),
        cmocka_unit_test(more_gaps_than_are_kept_never_count_twice),
    };

    return cmocka_run_group_tests_name("busy", tests, NULL, NULL);
}
