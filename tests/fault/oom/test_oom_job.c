/*
 * A job's admission and planning with the n-th allocation failing, for every n: each time there is
 * one clear refusal, nothing is left behind, and the same daemon takes the next job.
 */
#include "daemon/job/planning/planning.h"
#include "tests/fault/oom/test_oom.h"
#include "tests/unit/job/test_job_fixture.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <dirent.h>
#include <errno.h>
#include <seqsync/status.h>
#include <stdio.h>

#define TOKENS 300
#define SWEEP_MAX 20000

static uint32_t open_descriptors(void)
{
    DIR *dir = opendir("/proc/self/fd");
    uint32_t count = 0;

    assert_non_null(dir);
    while (readdir(dir) != NULL) {
        count++;
    }
    closedir(dir);
    return count;
}

static void expect_refusal(const struct job_answer *answer, uint32_t n)
{
    if (answer->code != SEQSYNC_ERR_NO_MEMORY && answer->code != SEQSYNC_ERR_NO_CAPACITY) {
        fail_msg("allocation %u: code %d: %s", n, answer->code, answer->error);
    }
    assert_true(answer->error[0] != '\0');
}

/* What a daemon does for a job up to its second, longer step. True if all of it succeeded. */
static bool live_a_job(struct job_fixture *f, uint32_t nodes, uint32_t n)
{
    const int r = job_fixture_new(f, nodes);
    if (r < 0) {
        assert_int_equal(r, -ENOMEM);
        return false;
    }
    if (!job_fixture_admit(f)) {
        expect_refusal(&f->admitted, n);
        return false;
    }
    for (uint64_t step = 1; step <= 2; step++) {
        size_t bytes;
        if (!job_fixture_plan(f, step, (int64_t)step * TOKENS)) {
            expect_refusal(&f->planned, n);
            return false;
        }
        const int code = job_part(f->job, 0, &bytes);
        if (code != 0) {
            assert_int_equal(code, SEQSYNC_ERR_NO_MEMORY);
            return false;
        }
    }
    return true;
}

static void end_job(struct job_fixture *f)
{
    if (f->job != NULL) {
        job_fixture_end(f);
    }
}

/* A lane of sums looks at the machine's memory when it begins, which takes a descriptor. */
static void let_lanes_begin(struct job_fixture *f)
{
    struct lane_job nothing = {.run = lanes_turn, .done = lanes_turn};

    lanes_submit_sum(f->lanes, &nothing);
    while (lanes_pending(f->lanes) > 0) {
        uv_run(&f->loop, UV_RUN_ONCE);
    }
}

static uint32_t sweep(uint32_t nodes)
{
    struct job_fixture f;
    uint32_t n = 0;
    bool done = false;

    job_fixture_open(&f, UINT64_MAX);
    let_lanes_begin(&f);
    const uint32_t descriptors = open_descriptors();
    const int64_t live = oom_live();
    while (!done) {
        n++;
        assert_true(n < SWEEP_MAX);
        oom_arm(n);
        done = live_a_job(&f, nodes, n);
        assert_int_equal(done, !oom_has_struck());
        oom_arm(0);
        end_job(&f);
        assert_int_equal(oom_live(), live);
        assert_int_equal(open_descriptors(), descriptors);
        assert_int_equal(f.quota.used_bytes, 0);
    }
    assert_true(live_a_job(&f, nodes, 0));
    job_fixture_close(&f);
    return n;
}

static void every_failed_allocation_is_a_clear_refusal(void **state)
{
    (void)state;
    /* The sweep must reach the plan and its memory, or it proves nothing. */
    assert_true(sweep(1) > 30);
}

static void every_failed_allocation_is_a_clear_refusal_on_two_nodes(void **state)
{
    (void)state;
    assert_true(sweep(2) > 50);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(every_failed_allocation_is_a_clear_refusal),
        cmocka_unit_test(every_failed_allocation_is_a_clear_refusal_on_two_nodes),
    };

    return cmocka_run_group_tests_name("oom_job", tests, NULL, NULL);
}
