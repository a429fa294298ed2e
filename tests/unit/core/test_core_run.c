/* Whom a run of two groups of two ranks waits for. */
#include "daemon/core/state/run.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>

#define RANKS 4
#define RANK(number) (1u << (number))

enum { WORLD, GROUP };

static struct run_rank ranks[RANKS];

static void stand_still(uint64_t seconds)
{
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        ranks[rank].report.still_ns = ranks[rank].report.idle_ns = seconds * RUN_SECOND_NS;
    }
}

/* The next count wraps around, and all keys have the same slot in the hash table. */
static int setup(void **state)
{
    const uint32_t slots = 2 * RANKS * SEQSYNC_REPORT_KEYS_MAX + 1;

    (void)state;
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        ranks[rank] = (struct run_rank){
            .report = {.usual_step_ns = RUN_SECOND_NS,
                       .counter_count = 2,
                       .counters = {{0, UINT32_MAX}, {(1 + rank / 2) * slots, 10 + rank / 2}}}};
    }
    stand_still(11);
    return 0;
}

static void begin(uint32_t members, uint32_t communicator)
{
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        ranks[rank].report.counters[communicator].begun += members >> rank & 1;
    }
}

static void expect(enum run_cause cause, uint32_t late, bool stalled)
{
    struct run_verdict verdict;

    run_judge(ranks, RANKS, &verdict);
    assert_int_equal(verdict.cause, cause);
    assert_int_equal(verdict.late.words[0], late);
    assert_int_equal(verdict.stalled, stalled);
}

static void a_rank_that_waits_itself_is_not_late(void **state)
{
    (void)state;
    begin(RANK(0) | RANK(1), WORLD);
    expect(RUN_BEHIND, RANK(2) | RANK(3), true);
    begin(RANK(2), GROUP);
    expect(RUN_BEHIND, RANK(3), true);
    ranks[3].report.may_wait = 1;
    expect(RUN_UNKNOWN, 0, false);
    stand_still(60);
    expect(RUN_UNKNOWN, 0, true);
}

static void lone_work_is_no_stall(void **state)
{
    (void)state;
    begin(RANK(1) | RANK(2) | RANK(3), WORLD);
    stand_still(599);
    ranks[0].report.idle_ns = 0;
    expect(RUN_BEHIND, RANK(0), false);
    stand_still(3600);
    ranks[0].report.idle_ns = 0;
    expect(RUN_BEHIND, RANK(0), true);
    ranks[0].report.still_ns = 0;
    expect(RUN_UNKNOWN, 0, false);
}

static void the_limit_follows_the_step_and_ignores_ranks_that_spin(void **state)
{
    (void)state;
    begin(RANK(0), GROUP);
    ranks[0].report.usual_step_ns = 4 * RUN_SECOND_NS;
    expect(RUN_BEHIND, RANK(1), false);
    stand_still(20);
    ranks[0].report.idle_ns = 0;
    expect(RUN_BEHIND, RANK(1), true);
}

static void a_silent_rank_is_late_unless_another_is_behind(void **state)
{
    (void)state;
    ranks[1].silent_ns = RUN_SILENT_NS;
    expect(RUN_SILENT, RANK(1), false);
    begin(RANK(0) | RANK(2), WORLD);
    expect(RUN_BEHIND, RANK(3), true);
    ranks[1].stopped = true;
    expect(RUN_STOPPED, RANK(1), true);
}

static void a_rank_that_has_finished_is_not_late(void **state)
{
    (void)state;
    ranks[1].silent_ns = RUN_SILENT_NS;
    ranks[1].left = true;
    expect(RUN_UNKNOWN, 0, false);
}

static void a_suspended_run_is_not_stalled(void **state)
{
    (void)state;
    begin(RANK(0), GROUP);
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        ranks[rank].silent_ns = RUN_SILENT_NS;
    }
    expect(RUN_ALL_SILENT, 0, false);
    stand_still(3600);
    expect(RUN_ALL_SILENT, 0, true); /* all may hang */
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        ranks[rank].stopped = true;
    }
    expect(RUN_ALL_STOPPED, 0, false);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup(a_rank_that_waits_itself_is_not_late, setup),
        cmocka_unit_test_setup(lone_work_is_no_stall, setup),
        cmocka_unit_test_setup(the_limit_follows_the_step_and_ignores_ranks_that_spin, setup),
        cmocka_unit_test_setup(a_silent_rank_is_late_unless_another_is_behind, setup),
        cmocka_unit_test_setup(a_rank_that_has_finished_is_not_late, setup),
        cmocka_unit_test_setup(a_suspended_run_is_not_stalled, setup),
    };

    return cmocka_run_group_tests_name("core_run", tests, NULL, NULL);
}
