/* Signs of life for systemd: in time, and none while a lane is stuck. */
#include "daemon/runtime/watchdog.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>

#define START 1000000 /* the loop's clock does not begin at 0 */

static void nobody_who_does_not_want_it_gets_a_sign(void **state)
{
    const struct lane_health lanes[LANE_LISTS_N] = {{0}};
    struct watchdog watchdog = {0};

    (void)state;
    assert_false(watchdog_is_due(&watchdog, lanes, START));
}

static void an_idle_daemon_gives_a_sign_every_half_interval(void **state)
{
    const struct lane_health lanes[LANE_LISTS_N] = {{0}};
    struct watchdog watchdog = {.interval_ns = 1000};

    (void)state;
    assert_true(watchdog_is_due(&watchdog, lanes, START));
    assert_false(watchdog_is_due(&watchdog, lanes, START + 499));
    assert_true(watchdog_is_due(&watchdog, lanes, START + 500));
    assert_false(watchdog_is_due(&watchdog, lanes, START + 999));
    assert_true(watchdog_is_due(&watchdog, lanes, START + 1000));
}

/* Each list alone: the other one, idle or busy, does not hide it. */
static void a_stuck_lane_stops_the_signs_until_it_gets_on(void **state)
{
    (void)state;
    for (int list = 0; list < LANE_LISTS_N; list++) {
        struct lane_health lanes[LANE_LISTS_N] = {{0}};
        struct watchdog watchdog = {.interval_ns = 1000};
        struct lane_health *stuck = &lanes[list], *busy = &lanes[(list + 1) % LANE_LISTS_N];

        *stuck = (struct lane_health){.pending = 1, .steps = 7};
        *busy = (struct lane_health){.pending = 3, .steps = 20};
        assert_true(watchdog_is_due(&watchdog, lanes, START));
        busy->steps++;
        assert_false(watchdog_is_due(&watchdog, lanes, START + 1000));
        busy->pending = 0;
        assert_false(watchdog_is_due(&watchdog, lanes, START + 100000));
        stuck->steps++;
        assert_true(watchdog_is_due(&watchdog, lanes, START + 100001));
        assert_false(watchdog_is_due(&watchdog, lanes, START + 200000));
        stuck->pending = 0;
        assert_true(watchdog_is_due(&watchdog, lanes, START + 200001));
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(nobody_who_does_not_want_it_gets_a_sign),
        cmocka_unit_test(an_idle_daemon_gives_a_sign_every_half_interval),
        cmocka_unit_test(a_stuck_lane_stops_the_signs_until_it_gets_on),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
