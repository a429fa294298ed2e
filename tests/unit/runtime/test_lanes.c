#include "daemon/runtime/lanes.h"
#include "daemon/runtime/segment.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <stdlib.h>

#define JOBS 1000

struct count_job {
    struct lane_job lane;
    struct fixture *fixture;
};

struct fixture {
    uv_loop_t loop;
    struct lanes *lanes;
    atomic_uint runs;
    uint32_t dones;
    uint32_t resubmits;
    struct count_job jobs[JOBS];
};

static void count_run(struct lane_job *lane)
{
    struct count_job *job = (struct count_job *)(void *)lane;
    atomic_fetch_add(&job->fixture->runs, 1);
}

static void count_done(struct lane_job *lane)
{
    struct count_job *job = (struct count_job *)(void *)lane;
    struct fixture *fixture = job->fixture;

    fixture->dones++;
    if (fixture->resubmits > 0) {
        fixture->resubmits--;
        lanes_submit_sum(fixture->lanes, lane);
    } else if (lanes_pending(fixture->lanes) == 0) {
        uv_stop(&fixture->loop);
    }
}

/* Every third goes to the list of what may take long. */
static void submit(struct fixture *fixture, int i)
{
    if (i % 3 == 0) {
        lanes_submit(fixture->lanes, &fixture->jobs[i].lane);
    } else {
        lanes_submit_sum(fixture->lanes, &fixture->jobs[i].lane);
    }
}

static int setup(void **state)
{
    struct fixture *fixture = calloc(1, sizeof(*fixture));

    uv_loop_init(&fixture->loop);
    if (lanes_new(&fixture->loop, 3, &fixture->lanes) != 0) {
        return -1;
    }
    for (int i = 0; i < JOBS; i++) {
        fixture->jobs[i] = (struct count_job){{.run = count_run, .done = count_done}, fixture};
    }
    *state = fixture;
    return 0;
}

static int teardown(void **state)
{
    struct fixture *fixture = *state;

    lanes_close(fixture->lanes);
    uv_run(&fixture->loop, UV_RUN_DEFAULT);
    const int r = uv_loop_close(&fixture->loop);
    free(fixture);
    return r;
}

static void lanes_run_each_job_once(void **state)
{
    struct fixture *fixture = *state;

    for (int i = 0; i < JOBS; i++) {
        submit(fixture, i);
    }
    uv_run(&fixture->loop, UV_RUN_DEFAULT);
    assert_int_equal(atomic_load(&fixture->runs), JOBS);
    assert_int_equal(fixture->dones, JOBS);
    assert_int_equal(lanes_health(fixture->lanes, LANE_SUMS).steps, JOBS - (JOBS + 2) / 3);
    assert_int_equal(lanes_health(fixture->lanes, LANE_REST).steps, (JOBS + 2) / 3);
}

static void a_short_sum_runs_at_once_and_is_reported_by_the_loop(void **state)
{
    struct fixture *fixture = *state;

    lanes_run_sum(fixture->lanes, &fixture->jobs[0].lane);
    assert_int_equal(atomic_load(&fixture->runs), 1);
    assert_int_equal(fixture->dones, 0); /* never inside a submission */
    assert_int_equal(lanes_pending(fixture->lanes), 1);
    uv_run(&fixture->loop, UV_RUN_DEFAULT);
    assert_int_equal(fixture->dones, 1);
    assert_int_equal(lanes_health(fixture->lanes, LANE_SUMS).steps, 1);
}

static void lanes_take_a_job_again_from_its_completion(void **state)
{
    struct fixture *fixture = *state;

    fixture->resubmits = 500;
    lanes_submit_sum(fixture->lanes, &fixture->jobs[0].lane);
    uv_run(&fixture->loop, UV_RUN_DEFAULT);
    assert_int_equal(atomic_load(&fixture->runs), 501);
}

static void lanes_report_what_is_queued_when_they_close(void **state)
{
    struct fixture *fixture = *state;

    for (int i = 0; i < JOBS; i++) {
        submit(fixture, i);
    }
    lanes_close(fixture->lanes);
    assert_int_equal(fixture->dones, JOBS);
    uv_run(&fixture->loop, UV_RUN_DEFAULT);
    assert_int_equal(lanes_new(&fixture->loop, 1, &fixture->lanes), 0);
}

static void submit_last_done(struct lane_job *lane)
{
    struct fixture *fixture = ((struct count_job *)(void *)lane)->fixture;

    lanes_submit_last(fixture->lanes, &fixture->jobs[1].lane);
}

/* As memory does whose last user was at work. */
static void a_last_job_runs_though_the_lanes_close(void **state)
{
    struct fixture *fixture = *state;

    fixture->jobs[0].lane.done = submit_last_done;
    lanes_submit(fixture->lanes, &fixture->jobs[0].lane);
    lanes_close(fixture->lanes);
    assert_int_equal(atomic_load(&fixture->runs), 2);
    assert_int_equal(fixture->dones, 1);
    lanes_submit_last(fixture->lanes, &fixture->jobs[2].lane);
    assert_int_equal(fixture->dones, 2);
    uv_run(&fixture->loop, UV_RUN_DEFAULT);
    assert_int_equal(lanes_new(&fixture->loop, 1, &fixture->lanes), 0);
}

/* A job of the list of what may take long: it says that it gets on, and goes on when it may. */
struct long_job {
    struct lane_job lane;
    struct fixture *fixture;
    sem_t got_on;
    sem_t may_end;
};

static void long_run(struct lane_job *lane)
{
    struct long_job *job = (struct long_job *)(void *)lane;

    lanes_progress();
    sem_post(&job->got_on);
    sem_wait(&job->may_end);
}

static void long_done(struct lane_job *lane)
{
    uv_stop(&((struct long_job *)(void *)lane)->fixture->loop);
}

static void lanes_run_sums_while_a_long_job_runs(void **state)
{
    struct fixture *fixture = *state;
    struct long_job job = {{.run = long_run, .done = long_done}, .fixture = fixture};

    sem_init(&job.got_on, 0, 0);
    sem_init(&job.may_end, 0, 0);
    lanes_submit(fixture->lanes, &job.lane);
    sem_wait(&job.got_on);
    for (int i = 0; i < JOBS; i++) {
        lanes_submit_sum(fixture->lanes, &fixture->jobs[i].lane);
    }
    while (fixture->dones < JOBS) {
        uv_run(&fixture->loop, UV_RUN_ONCE);
    }
    assert_int_equal(lanes_pending(fixture->lanes), 1);
    sem_post(&job.may_end);
    uv_run(&fixture->loop, UV_RUN_DEFAULT);
    assert_int_equal(lanes_pending(fixture->lanes), 0);
    sem_destroy(&job.got_on);
    sem_destroy(&job.may_end);
}

static void lanes_tell_of_progress_within_a_job(void **state)
{
    struct fixture *fixture = *state;
    struct long_job job = {{.run = long_run, .done = long_done}, .fixture = fixture};

    sem_init(&job.got_on, 0, 0);
    sem_init(&job.may_end, 0, 0);
    lanes_progress(); /* not in a lane: nothing */
    assert_int_equal(lanes_health(fixture->lanes, LANE_REST).steps, 0);
    lanes_submit(fixture->lanes, &job.lane);
    sem_wait(&job.got_on);
    assert_int_equal(lanes_health(fixture->lanes, LANE_REST).pending, 1);
    assert_int_equal(lanes_health(fixture->lanes, LANE_REST).steps, 1);
    assert_int_equal(lanes_health(fixture->lanes, LANE_SUMS).steps, 0);
    sem_post(&job.may_end);
    uv_run(&fixture->loop, UV_RUN_DEFAULT);
    assert_int_equal(lanes_health(fixture->lanes, LANE_REST).steps, 2);
    sem_destroy(&job.got_on);
    sem_destroy(&job.may_end);
}

static void run_until_dones(struct fixture *fixture, uint32_t dones)
{
    while (fixture->dones < dones) {
        uv_run(&fixture->loop, UV_RUN_ONCE);
    }
    assert_int_equal(atomic_load(&fixture->runs), dones);
}

/* A plan and a free are under way. Only a large allocation waits for the free, and only a turn for
 * both. */
static void jobs_wait_only_for_those_that_they_depend_on(void **state)
{
    struct fixture *fixture = *state;
    struct long_job jobs[2];

    for (int i = 0; i < 2; i++) {
        jobs[i] = (struct long_job){{.run = long_run, .done = lanes_turn}, .fixture = fixture};
        sem_init(&jobs[i].got_on, 0, 0);
        sem_init(&jobs[i].may_end, 0, 0);
        (i == 0 ? lanes_submit : lanes_submit_last)(fixture->lanes, &jobs[i].lane);
        sem_wait(&jobs[i].got_on);
    }
    lanes_submit_turn(fixture->lanes, &fixture->jobs[0].lane);
    lanes_submit_allocation(fixture->lanes, &fixture->jobs[1].lane, 1 << 20);
    lanes_submit_allocation(fixture->lanes, &fixture->jobs[2].lane, 4096);
    lanes_submit(fixture->lanes, &fixture->jobs[3].lane);
    run_until_dones(fixture, 2);
    assert_int_equal(lanes_health(fixture->lanes, LANE_REST).pending, 1);
    sem_post(&jobs[1].may_end);
    run_until_dones(fixture, 3);
    assert_int_equal(lanes_pending(fixture->lanes), 2);
    sem_post(&jobs[0].may_end);
    lanes_close(fixture->lanes); /* runs the turn, which is still held back */
    assert_int_equal(fixture->dones, 4);
    uv_run(&fixture->loop, UV_RUN_NOWAIT);
    assert_int_equal(lanes_new(&fixture->loop, 1, &fixture->lanes), 0);
}

struct segment_job {
    struct lane_job lane;
    struct fixture *fixture;
    struct segment segment;
    int r;
};

static void segment_run(struct lane_job *lane)
{
    struct segment_job *job = (struct segment_job *)(void *)lane;

    job->r = segment_init(&job->segment, "test", (size_t)130 << 20);
}

static void segment_end_run(struct lane_job *lane)
{
    struct segment_job *job = (struct segment_job *)(void *)lane;

    segment_drain(&job->segment);
    segment_deinit(&job->segment);
}

static void segment_done(struct lane_job *lane)
{
    uv_stop(&((struct segment_job *)(void *)lane)->fixture->loop);
}

/* Or a user's buffer of many GiB would look like a lane that hangs. */
static void a_large_segment_comes_and_goes_with_signs_of_progress(void **state)
{
    struct fixture *fixture = *state;
    struct segment_job job = {{.run = segment_run, .done = segment_done},
                              .fixture = fixture,
                              .segment = SEGMENT_NULL,
                              .r = -1};

    lanes_submit(fixture->lanes, &job.lane);
    uv_run(&fixture->loop, UV_RUN_DEFAULT);
    assert_int_equal(job.r, 0);
    const uint64_t steps = lanes_health(fixture->lanes, LANE_REST).steps;
    assert_true(steps > 3); /* pieces, and the job */
    job.lane.run = segment_end_run;
    lanes_submit(fixture->lanes, &job.lane);
    uv_run(&fixture->loop, UV_RUN_DEFAULT);
    assert_true(lanes_health(fixture->lanes, LANE_REST).steps > steps + 3);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(lanes_run_each_job_once, setup, teardown),
        cmocka_unit_test_setup_teardown(a_short_sum_runs_at_once_and_is_reported_by_the_loop, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(lanes_take_a_job_again_from_its_completion, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(lanes_report_what_is_queued_when_they_close, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(a_last_job_runs_though_the_lanes_close, setup, teardown),
        cmocka_unit_test_setup_teardown(lanes_run_sums_while_a_long_job_runs, setup, teardown),
        cmocka_unit_test_setup_teardown(jobs_wait_only_for_those_that_they_depend_on, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(lanes_tell_of_progress_within_a_job, setup, teardown),
        cmocka_unit_test_setup_teardown(a_large_segment_comes_and_goes_with_signs_of_progress,
                                        setup, teardown),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
