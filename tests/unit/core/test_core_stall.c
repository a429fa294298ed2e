/* When a job without progress counts as overdue, in simulated time. */
#include "daemon/core/engine/engine_api.h"
#include "daemon/core/engine/engine_state.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdlib.h>

#include <cmocka.h>

#define SECOND (1000 * ENGINE_MS)

static struct engine *engine;
static struct engine_job *job;

static int setup(void **state)
{
    static const char *const names[] = {"node-a"};
    const struct engine_config config = {.node_count = 1, .node_names = names};
    static const struct entry entry = {.formed = {.name = "job", .world_size = 2}};
    (void)state;

    return engine_new(&config, SECOND, &engine) != 0 || engine_job_new(engine, &entry, &job) != 0;
}

static int teardown(void **state)
{
    (void)state;
    job = engine_job_free(job);
    engine = engine_free(engine);
    return 0;
}

static void calls(uint32_t count, uint64_t gap_ms)
{
    for (uint32_t i = 0; i < count; i++) {
        engine->now_ns += gap_ms * ENGINE_MS;
        stall_progress(&job->stall, 1, engine->now_ns);
    }
}

static void steps(uint32_t count, uint64_t ms)
{
    for (uint32_t i = 0; i < count; i++) {
        const uint64_t opened_ns = engine->now_ns;
        calls(1, ms);
        stall_commit(&job->stall, ++job->step.last, opened_ns, engine->now_ns);
    }
}

static bool is_overdue(uint64_t seconds, bool rank_0_waits)
{
    struct stall_view view;

    job->locals[0].waiting = rank_0_waits ? GATHER_COMMIT : 0;
    engine->now_ns += seconds * SECOND;
    stall_view(engine, job, &view);
    engine->now_ns -= seconds * SECOND;
    assert_int_equal(view.rank, rank_0_waits ? 1 : -1);
    return view.overdue;
}

static void a_slow_first_step_or_a_checkpoint_does_not_delay_the_report(void **state)
{
    (void)state;
    steps(1, 40000);
    steps(1, 900);
    assert_true(is_overdue(10, true));
    job->step.state = STEP_OPEN;
    assert_true(is_overdue(10, false));
    steps(3, 900);
    steps(1, 60000);
    assert_true(is_overdue(10, true));
}

static void long_steps_are_no_stall_even_after_an_evaluation(void **state)
{
    (void)state;
    steps(3, 12000);
    assert_false(is_overdue(59, true));
    assert_true(is_overdue(60, true));
    steps(5, 100);
    job->step.state = STEP_OPEN;
    assert_false(is_overdue(20, false));
    assert_true(is_overdue(30, false));
}

static void without_steps_a_rank_must_wait(void **state)
{
    (void)state;
    assert_false(is_overdue(59, true));
    assert_true(is_overdue(60, true));
    calls(100, 20);
    assert_false(is_overdue(3600, false));
    assert_true(is_overdue(10, true));
}

static void without_steps_only_recurring_pauses_are_usual(void **state)
{
    (void)state;
    calls(100, 20);
    calls(1, 9000);
    calls(10, 20);
    assert_true(is_overdue(10, true));
    calls(1, 9000);
    assert_false(is_overdue(44, true));
    assert_true(is_overdue(45, true));
    calls(3000, 20);
    assert_true(is_overdue(10, true));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(a_slow_first_step_or_a_checkpoint_does_not_delay_the_report,
                                        setup, teardown),
        cmocka_unit_test_setup_teardown(long_steps_are_no_stall_even_after_an_evaluation, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(without_steps_a_rank_must_wait, setup, teardown),
        cmocka_unit_test_setup_teardown(without_steps_only_recurring_pauses_are_usual, setup,
                                        teardown),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
