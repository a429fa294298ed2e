/* Timeouts that a job sets for itself, in simulated time. */
#include "tests/support/sim.h"

#include <seqsync/status.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#define RANKS 4
#define LONG_MS 400000

/* The coordinator has no rank, so every request and every answer crosses a link. */
static const struct sim_script plain = {.job = "job",
                                        .world_size = RANKS,
                                        .steps = 2,
                                        .exchange_count = 1,
                                        .bucket_count = 1,
                                        .think_us = 100,
                                        .collectives = true,
                                        .groups = true,
                                        .nodes = {1, 1, 2, 2}};

static void expect_running(const struct sim *sim, const char *job, uint32_t ranks)
{
    for (uint32_t rank = 0; rank < ranks; rank++) {
        assert_int_equal(sim_outcome(sim, job, rank)->state, SIM_RUNNING);
    }
}

static void expect_timeout(const struct sim *sim, const char *job, uint32_t ranks, const char *text,
                           const char *setting)
{
    for (uint32_t rank = 0; rank < ranks; rank++) {
        const struct sim_outcome *outcome = sim_outcome(sim, job, rank);
        if (outcome->code != SEQSYNC_ERR_TIMEOUT || outcome->rank != RANKS - 1 ||
            strstr(outcome->text, text) == NULL || strstr(outcome->hint, setting) == NULL) {
            fail_msg("rank %u: code %d: %s; %s", rank, outcome->code, outcome->text, outcome->hint);
        }
    }
}

/* One rank asks, and the last one hangs: alone on its node, or beside another. */
static void hang(uint32_t asker, uint32_t asked_ms, uint16_t last_node, const char *text)
{
    struct sim *sim = sim_new(asker + 1, 4);
    struct sim_script others = plain;

    others.nodes[RANKS - 1] = last_node;
    others.fault = (struct sim_fault){.kind = SIM_FAULT_HANG, .rank = RANKS - 1, .step = 2};
    others.step_timeout_ms = asked_ms / 2;
    struct sim_script asking = others;
    asking.step_timeout_ms = asked_ms;
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        sim_start_rank(sim, rank == asker ? &asking : &others, rank);
    }
    sim_elapse_ms(sim, asked_ms);
    expect_running(sim, "job", RANKS - 1);
    sim_elapse_ms(sim, 1500);
    expect_timeout(sim, "job", RANKS - 1, text, "SEQSYNC_STEP_TIMEOUT");
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        assert_int_equal(sim_outcome(sim, "job", rank)->step_timeout_ms, asked_ms);
    }
    sim_free(sim);
}

static void the_longest_step_timeout_holds_on_all_nodes(void **state)
{
    (void)state;
    hang(0, LONG_MS, 2, "within 400 s");
    hang(RANKS - 1, LONG_MS, 3, "within 400 s");
    hang(1, 1000, 3, "within 1 s");
}

static void another_job_keeps_the_default(void **state)
{
    struct sim *sim = sim_new(1, 3);
    struct sim_script other = plain;

    (void)state;
    other.fault = (struct sim_fault){.kind = SIM_FAULT_HANG, .rank = RANKS - 1, .step = 2};
    struct sim_script patient = other;
    other.job = "other";
    patient.step_timeout_ms = LONG_MS;
    sim_start(sim, &patient);
    sim_start(sim, &other);
    sim_elapse_ms(sim, 3 * SIM_STEP_MS);
    expect_timeout(sim, "other", RANKS - 1, "within 8 s", "SEQSYNC_STEP_TIMEOUT");
    expect_running(sim, "job", RANKS - 1);
    sim_free(sim);
}

/* Node 2 is cut off in a step: for most of the step timeout, or for good. */
static void outage(uint32_t after_ms, bool ends)
{
    struct sim *sim = sim_new_patient(after_ms, 3, LONG_MS / 4);
    struct sim_script script = plain;

    script.steps = 20;
    script.step_timeout_ms = LONG_MS;
    sim_start(sim, &script);
    sim_elapse_ms(sim, after_ms);
    for (uint32_t node = 0; node < 2 && ends; node++) {
        sim_break(sim, node, 2, LONG_MS * 3 / 4);
        sim_break(sim, 2, node, LONG_MS * 3 / 4);
    }
    if (!ends) {
        sim_vanish(sim, 2);
    }
    sim_elapse_ms(sim, LONG_MS * 2 / 3);
    expect_running(sim, "job", RANKS / 2);
    sim_elapse_ms(sim, LONG_MS / 2);
    for (uint32_t rank = 0; rank < RANKS / 2; rank++) {
        const struct sim_outcome *outcome = sim_outcome(sim, "job", rank);
        assert_int_equal(outcome->state, ends ? SIM_DONE : SIM_FAILED);
        if (!ends) {
            assert_int_equal(outcome->code, SEQSYNC_ERR_PEER_LOST);
            assert_int_equal(outcome->node, 2);
        }
    }
    sim_free(sim);
}

static void a_silent_node_gets_the_step_timeout_and_is_then_named(void **state)
{
    (void)state;
    for (uint32_t after_ms = 100; after_ms < 130; after_ms += 7) {
        outage(after_ms, true);
        outage(after_ms, false);
    }
}

/* Rank @asker asks for a long join timeout; the last rank starts just before it ends, or never. */
static void start_late(uint32_t asker, uint16_t first_node, bool comes)
{
    struct sim *sim = sim_new(asker + 1, 3);
    struct sim_script others = plain;

    others.nodes[0] = first_node;
    struct sim_script asking = others;
    asking.join_timeout_ms = LONG_MS;
    for (uint32_t rank = 0; rank < RANKS - 1; rank++) {
        sim_start_rank(sim, rank == asker ? &asking : &others, rank);
        sim_elapse_ms(sim, 1000);
    }
    sim_elapse_ms(sim, LONG_MS - (RANKS * 1000));
    expect_running(sim, "job", RANKS - 1);
    if (comes) {
        sim_start_rank(sim, &others, RANKS - 1);
    }
    sim_elapse_ms(sim, 2000);
    for (uint32_t rank = 0; rank < RANKS - 1; rank++) {
        assert_int_equal(sim_outcome(sim, "job", rank)->join_timeout_ms, LONG_MS);
        assert_int_equal(sim_outcome(sim, "job", rank)->state, comes ? SIM_DONE : SIM_FAILED);
    }
    if (!comes) {
        expect_timeout(sim, "job", RANKS - 1, "not joined within 400 s", "SEQSYNC_JOIN_TIMEOUT");
    }
    sim_free(sim);
}

static void the_longest_join_timeout_holds_for_earlier_and_later_ranks(void **state)
{
    (void)state;
    for (uint32_t asker = 0; asker < RANKS - 1; asker++) {
        start_late(asker, 0, true);
        start_late(asker, 1, false);
    }
}

static void a_default_is_cut_to_the_limit_and_never_lowers(void **state)
{
    static const struct {
        uint32_t step_ms, default_ms, expected_ms;
    } cases[] = {{0, 0, SIM_STEP_MS},   {0, 1000, SIM_STEP_MS},
                 {0, LONG_MS, LONG_MS}, {0, UINT32_MAX, SIM_JOB_MAX_MS},
                 {1000, LONG_MS, 1000}, {SIM_JOB_MAX_MS, 0, SIM_JOB_MAX_MS}};

    (void)state;
    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        struct sim *sim = sim_new(1, 3);
        struct sim_script script = plain;
        script.step_timeout_ms = cases[i].step_ms;
        script.default_timeout_ms = cases[i].default_ms;
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        assert_int_equal(sim_outcome(sim, "job", 0)->state, SIM_DONE);
        assert_int_equal(sim_outcome(sim, "job", 0)->step_timeout_ms, cases[i].expected_ms);
        sim_free(sim);
    }
}

static void a_timeout_above_the_limit_is_refused(void **state)
{
    (void)state;
    for (int step = 0; step < 2; step++) {
        struct sim *sim = sim_new(1, 3);
        struct sim_script script = plain;
        *(step ? &script.step_timeout_ms : &script.join_timeout_ms) = SIM_JOB_MAX_MS + 1000;
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        const struct sim_outcome *outcome = sim_outcome(sim, "job", 0);
        assert_int_equal(outcome->code, SEQSYNC_ERR_CONFIG);
        assert_non_null(strstr(outcome->text, step ? "STEP_TIMEOUT" : "JOIN_TIMEOUT"));
        assert_non_null(strstr(outcome->text, "of 1201 s, but the daemon allows at most 1200 s"));
        assert_non_null(strstr(outcome->hint, "[timeouts] job-max"));
        sim_free(sim);
    }
}

static void a_job_outlasts_the_suspension_of_its_workers_at_any_instant(void **state)
{
    (void)state;
    for (uint32_t seed = 1; seed <= 4; seed++) {
        struct sim *sim = sim_new(seed, 3);
        struct sim_script script = plain;
        script.think_us = 5000;
        sim_start(sim, &script);
        while (sim_outcome(sim, "job", 0)->state == SIM_RUNNING) {
            sim_elapse_ms(sim, 1);
            if (sim_outcome(sim, "job", 0)->step_timeout_ms != 0) { /* the job has formed */
                sim_suspend_workers(sim, "job", 3 * SIM_STEP_MS);
            }
        }
        assert_true(sim_run(sim));
        for (uint32_t rank = 0; rank < RANKS; rank++) {
            assert_string_equal(sim_outcome(sim, "job", rank)->text, "");
            assert_int_equal(sim_outcome(sim, "job", rank)->state, SIM_DONE);
        }
        sim_free(sim);
    }
}

static void a_deadline_goes_on_after_a_suspension(void **state)
{
    struct sim *sim = sim_new(1, 3);
    struct sim_script script = plain;

    (void)state;
    script.fault = (struct sim_fault){.kind = SIM_FAULT_HANG, .rank = RANKS - 1, .step = 2};
    sim_start(sim, &script);
    sim_elapse_ms(sim, SIM_STEP_MS / 2);
    sim_suspend_workers(sim, "job", LONG_MS);
    sim_elapse_ms(sim, SIM_STEP_MS / 2);
    expect_running(sim, "job", RANKS - 1);
    sim_elapse_ms(sim, 1500);
    expect_timeout(sim, "job", RANKS - 1, "within 8 s", "SEQSYNC_STEP_TIMEOUT");
    sim_free(sim);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(the_longest_step_timeout_holds_on_all_nodes),
        cmocka_unit_test(another_job_keeps_the_default),
        cmocka_unit_test(the_longest_join_timeout_holds_for_earlier_and_later_ranks),
        cmocka_unit_test(a_default_is_cut_to_the_limit_and_never_lowers),
        cmocka_unit_test(a_timeout_above_the_limit_is_refused),
        cmocka_unit_test(a_silent_node_gets_the_step_timeout_and_is_then_named),
        cmocka_unit_test(a_job_outlasts_the_suspension_of_its_workers_at_any_instant),
        cmocka_unit_test(a_deadline_goes_on_after_a_suspension),
    };

    return cmocka_run_group_tests_name("sim_timeouts", tests, NULL, NULL);
}
