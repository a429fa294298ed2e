/* Jobs with given steps follow the decisions of a drain, on a simulated clock. */
#include "daemon/core/state/drain.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#define SECOND UINT64_C(1000000000)
#define LIMIT 300
#define NEVER 100000
#define JOBS 3

struct scene {
    uint64_t needs[JOBS];       /* seconds from being asked to its pause */
    uint64_t needs_later[JOBS]; /* likewise once it was resumed; 0 = the same */
    uint64_t forced_at;
    struct drain_job jobs[JOBS];
    uint64_t paused[JOBS]; /* seconds in all */
};

static void follow(struct scene *scene, uint32_t i, uint64_t now_ns)
{
    struct pause_view *pause = &scene->jobs[i].pause;

    scene->paused[i] += pause->state == PAUSE_DONE;
    if (scene->jobs[i].action == DRAIN_ASK) {
        *pause = (struct pause_view){.state = PAUSE_ASKED, .since_ns = now_ns};
    } else if (scene->jobs[i].action == DRAIN_RESUME) {
        assert_int_equal(pause->state, PAUSE_DONE);
        *pause = (struct pause_view){.state = PAUSE_ABLE, .since_ns = now_ns};
        scene->needs[i] = scene->needs_later[i] != 0 ? scene->needs_later[i] : scene->needs[i];
    } else if (pause->state == PAUSE_ASKED &&
               now_ns >= pause->since_ns + scene->needs[i] * SECOND) {
        *pause = (struct pause_view){.state = PAUSE_DONE, .since_ns = now_ns};
    }
}

/* Returns the second in which the daemon stops. Each job that is within the limit has paused. */
static uint64_t play(struct scene *scene)
{
    struct drain drain = {.limit_ns = LIMIT * SECOND, .begun_ns = SECOND};
    uint64_t now = 1;

    for (uint32_t i = 0; i < JOBS; i++) {
        scene->jobs[i].pause.state = PAUSE_ABLE;
    }
    for (; !drain_decide(&drain, scene->jobs, JOBS, now * SECOND); now++) {
        assert_true(now <= (uint64_t)DRAIN_LIMITS * LIMIT);
        drain.forced_ns = now == scene->forced_at ? now * SECOND : drain.forced_ns;
        for (uint32_t i = 0; i < JOBS; i++) {
            follow(scene, i, now * SECOND);
        }
    }
    for (uint32_t i = 0; i < JOBS; i++) {
        assert_true(scene->needs[i] >= LIMIT || scene->jobs[i].pause.state == PAUSE_DONE);
    }
    return now;
}

static void healthy_jobs_go_on_beside_a_hung_one(void **state)
{
    struct scene scene = {.needs = {1, 1, NEVER}};

    (void)state;
    assert_in_range(play(&scene), LIMIT, LIMIT + 3);
    assert_int_equal(scene.paused[0], 2);
}

static void a_job_that_is_known_to_be_stuck_is_asked_first(void **state)
{
    struct scene scene = {.needs = {1, 1, 100}, .jobs[2].stuck = true};

    (void)state;
    assert_in_range(play(&scene), 100, 105);
    assert_int_equal(scene.paused[0], 0);
}

static void a_resumed_job_may_hang_too(void **state)
{
    struct scene scene = {.needs = {1, 1, 100}, .needs_later = {0, NEVER, 1}};

    (void)state;
    assert_in_range(play(&scene), 100 + LIMIT, 105 + LIMIT);
    assert_int_equal(scene.paused[0], 2 + 4);
}

static void a_long_save_may_follow_a_hung_job(void **state)
{
    struct scene scene = {.needs = {1, 1, NEVER}, .needs_later = {0, 240, 0}};

    (void)state;
    (void)play(&scene);
    assert_int_equal(scene.paused[0], 2 + 4);
}

static void a_job_with_a_silent_rank_stays_paused(void **state)
{
    struct scene scene = {.needs = {1, 1, 100}, .jobs[0].silent = true};

    (void)state;
    (void)play(&scene);
    assert_true(scene.paused[0] >= 100);
}

static void force_gives_up_only_the_late_job(void **state)
{
    struct scene scene = {.needs = {1, 5, NEVER}, .forced_at = 50};

    (void)state;
    assert_in_range(play(&scene), 55, 57);
}

static void jobs_of_any_steps_pause_together(void **state)
{
    (void)state;
    for (uint64_t a = 1; a < LIMIT; a += 7) {
        for (uint64_t b = a; b < LIMIT; b += 11) {
            struct scene unknown = {.needs = {1, a, b}};
            struct scene known = unknown;
            known.jobs[1].step_ns = a * SECOND;
            known.jobs[2].step_ns = b * SECOND;
            (void)play(&unknown);
            assert_true(play(&known) <= a + b + 6);
        }
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(healthy_jobs_go_on_beside_a_hung_one),
        cmocka_unit_test(a_job_that_is_known_to_be_stuck_is_asked_first),
        cmocka_unit_test(a_resumed_job_may_hang_too),
        cmocka_unit_test(a_long_save_may_follow_a_hung_job),
        cmocka_unit_test(a_job_with_a_silent_rank_stays_paused),
        cmocka_unit_test(force_gives_up_only_the_late_job),
        cmocka_unit_test(jobs_of_any_steps_pause_together),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
