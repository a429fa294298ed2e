/* Workers that break a rule: the job ends on all ranks with one error that names them. */
#include "daemon/core/engine/engine_api.h"
#include "tests/support/sanitized.h"
#include "tests/support/sim_private.h"

#include <seqsync/status.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include <cmocka.h>

static const struct sim_script sound = {.job = "job",
                                        .world_size = 5,
                                        .steps = 3,
                                        .exchange_count = 2,
                                        .bucket_count = 2,
                                        .think_us = 300,
                                        .collectives = true,
                                        .nodes = {0, 0, 1, 1, 1},
                                        .replicated = {0, 1}};

#define IN_GROUPS 6 /* id of a fault that stops a rank between collectives over groups */

struct expectation {
    struct sim_fault fault;
    int32_t code;
    int32_t rank;
    const char *words; /* in the text */
    uint32_t limit_ms; /* from the start to the last end */
};

/* The fault's own rank hears of it as well, if it can. */
static void expect_failure(const struct expectation *expected)
{
    struct sim_script script = sound;
    struct sim *sim = sim_new(20 + expected->fault.kind, 2);

    script.fault = expected->fault;
    script.groups = expected->fault.kind == SIM_FAULT_GROUP || expected->fault.id == IN_GROUPS;
    sim_start(sim, &script);
    assert_true(sim_run(sim) || sim_violation(sim)[0] != '\0');
    for (uint32_t rank = 0; rank < script.world_size && sim_violation(sim)[0] == '\0'; rank++) {
        const struct sim_outcome *outcome = sim_outcome(sim, "job", rank);
        if (rank == expected->fault.rank && outcome->state != SIM_FAILED) {
            continue; /* dead or hung */
        }
        if (outcome->state != SIM_FAILED || outcome->code != expected->code ||
            outcome->rank != expected->rank || strstr(outcome->text, expected->words) == NULL) {
            sim_print_trace(sim);
            fail_msg("rank %u: state %d, code %d, rank %d: %s", rank, (int)outcome->state,
                     outcome->code, outcome->rank, outcome->text);
        }
        assert_true(outcome->hint[0] != '\0');
        assert_int_equal(outcome->node, script.nodes[expected->rank]);
        assert_true(outcome->ended_ns < expected->limit_ms * SIM_MS);
    }
    sim_free(sim);
}

static const struct expectation each_fault[] = {
    {{SIM_FAULT_DIE, 3, 2, 1}, SEQSYNC_ERR_WORKER_LOST, 3, "rank 3 on node-b was lost", 1000},
    {{SIM_FAULT_DIE, 1, 2, 3}, SEQSYNC_ERR_WORKER_LOST, 1, "killed by signal 9", 1000},
    {{SIM_FAULT_LEAVE, 3, 2, 1}, SEQSYNC_ERR_WORKER_LOST, 3, "middle of a step", 1000},
    {{SIM_FAULT_LEAVE, 3, 2, 0}, SEQSYNC_ERR_WORKER_LOST, 3, "while others go on", 1000},
    {{SIM_FAULT_LEAVE, 4, 2, 5}, SEQSYNC_ERR_WORKER_LOST, 4, "rank 4 on node-b left", 1000},
    {{SIM_FAULT_HANG, 4, 2, 1},
     SEQSYNC_ERR_TIMEOUT,
     4,
     "rank 4 on node-b has not committed step 2 within 8 s; last: start of step 2",
     9500},
    {{SIM_FAULT_HANG, 1, 2, 0},
     SEQSYNC_ERR_TIMEOUT,
     1,
     "rank 1 on node-a has not begun step 2 within 8 s; last: collective 1",
     9500},
    {{SIM_FAULT_HANG, 2, 2, 5},
     SEQSYNC_ERR_TIMEOUT,
     2,
     "rank 2 on node-b has not entered collective 2 within 8 s; last: end of step 2",
     9500},
    {{SIM_FAULT_HANG, 2, 1, 4},
     SEQSYNC_ERR_TIMEOUT,
     2,
     "rank 2 on node-b has not committed step 1 within 8 s; last: gradient 1 of step 1",
     9500},
    {{SIM_FAULT_SKIP_GRADIENT, 4, 2, 1},
     SEQSYNC_ERR_INVALID,
     4,
     "rank 4 on node-b committed step 2 without a contribution to bucket 1",
     1000},
    {{SIM_FAULT_TWICE_KV, 2, 1, 1}, SEQSYNC_ERR_DUPLICATE, 2, "exchange 1 twice", 1000},
    {{SIM_FAULT_TWICE_RETURN, 2, 1, 1}, SEQSYNC_ERR_DUPLICATE, 2, "exchange 1 twice", 1000},
    {{SIM_FAULT_TWICE_GRADIENT, 2, 3, 1}, SEQSYNC_ERR_DUPLICATE, 2, "bucket 1 twice", 1000},
    {{SIM_FAULT_STALE_GRADIENT, 2, 3, 1}, SEQSYNC_ERR_STALE, 2, "which is committed", 1000},
    {{SIM_FAULT_NEGATIVE_COUNT, 3, 3, 0}, SEQSYNC_ERR_INVALID, 3, "negative", 1000},
    {{SIM_FAULT_WRONG_EXCHANGE, 3, 1, 0}, SEQSYNC_ERR_INVALID, 3, "not registered", 1000},
    {{SIM_FAULT_NAN, 3, 2, 0},
     SEQSYNC_ERR_NONFINITE,
     3,
     "bucket 0 of step 2: rank 3 on node-b gave a NaN",
     1000},
    {{SIM_FAULT_NAN, 0, 2, 1}, SEQSYNC_ERR_NONFINITE, 0, "bucket 1 of step 2: rank 0", 1000},
    {{SIM_FAULT_BATCH, 3, 2, 0},
     SEQSYNC_ERR_BATCH_MISMATCH,
     3,
     "rank 3 on node-b described another batch than ranks 0-2,4 in step 2",
     1000},
    {{SIM_FAULT_SCHEMA, 1, 0, 0},
     SEQSYNC_ERR_SCHEMA_MISMATCH,
     1,
     "rank 1 on node-a registered other exchanges or buckets than ranks 0,2-4",
     1000},
    {{SIM_FAULT_UNREGISTERED, 3, 0, 0},
     SEQSYNC_ERR_WORKER_LOST,
     3,
     "rank 3 on node-b left the job ",
     1000},
    {{SIM_FAULT_TOKENS, 1, 2, 0},
     SEQSYNC_ERR_ATTESTATION,
     1,
     "computed 12 tokens in step 2, but the plan gives it 11",
     1000},
    {{SIM_FAULT_AREA, 2, 2, 0}, SEQSYNC_ERR_ATTESTATION, 2, "103 query-key pairs", 1000},
    {{SIM_FAULT_MORE_BYTES, 1, 2, 0},
     SEQSYNC_ERR_ATTESTATION,
     1,
     "rank 1 on node-a read keys and values of other nodes: ",
     1000},
    {{SIM_FAULT_FEWER_RETURN, 3, 2, 0},
     SEQSYNC_ERR_ATTESTATION,
     3,
     "rank 3 on node-b returned dK/dV: ",
     1000},
    {{SIM_FAULT_PARAMETERS, 3, 2, 0},
     SEQSYNC_ERR_PARAMETER_MISMATCH,
     3,
     "rank 3 on node-b trained other parameters than ranks 0,1,4 in step 2",
     1000},
    {{SIM_FAULT_COLLECTIVE, 0, 2, 0},
     SEQSYNC_ERR_INVALID,
     0,
     "rank 0 on node-a called another collective than ranks 1-4 as collective 2",
     1000},
    {{SIM_FAULT_GROUP, 3, 2, 0},
     SEQSYNC_ERR_INVALID,
     3,
     "rank 3 on node-b called another collective than ranks 0-2,4 in the group of ranks 0-4",
     1000},
    {{SIM_FAULT_HANG, 4, 2, IN_GROUPS},
     SEQSYNC_ERR_TIMEOUT,
     4,
     "rank 4 on node-b has not begun a collective of ranks 0-4 within 8 s",
     9500},
    {{SIM_FAULT_LEAVE, 4, 2, IN_GROUPS}, SEQSYNC_ERR_WORKER_LOST, 4, "rank 4 on node-b left", 1000},
};

static void each_fault_is_named(void **state)
{
    (void)state;
    for (size_t i = 0; i < sizeof(each_fault) / sizeof(each_fault[0]); i++) {
        expect_failure(&each_fault[i]);
    }
}

/* Long before the deadline, and on the nodes whose ranks have all begun it. */
static void whom_a_collective_waits_for_is_known_on_all_nodes(void **state)
{
    struct sim_script script = sound;
    struct sim *sim = sim_new(59, 2);
    char text[256];

    (void)state;
    script.groups = true;
    script.fault = (struct sim_fault){SIM_FAULT_HANG, 4, 2, IN_GROUPS};
    sim_start(sim, &script);
    sim_elapse_ms(sim, 4000);
    for (uint32_t node = 0; node < 2; node++) {
        assert_true(engine_job_waits(sim_engine(sim, node), sim_job_id(sim, node, "job"), text,
                                     sizeof(text)) > 1000 * SIM_MS);
        if (strstr(text, "rank 4 on node-b in a collective") == NULL) {
            fail_msg("node %u says that the job waits for %s", node, text);
        }
    }
    assert_true(sim_run(sim));
    sim_free(sim);
}

/* Ranks that skip different calls wait for each other; what each lacks is said. */
static void case_s63_ranks_that_wait_for_each_other_are_both_named(void **state)
{
    struct sim_script script = sound;
    struct sim *sim = sim_new(60, 2);

    (void)state;
    script.fault = (struct sim_fault){SIM_FAULT_SKIP_KV, 2, 2, 0};
    sim_start(sim, &script);
    assert_true(sim_run(sim));
    const struct sim_outcome *outcome = sim_outcome(sim, "job", 0);
    assert_int_equal(outcome->code, SEQSYNC_ERR_TIMEOUT);
    assert_int_equal(outcome->node, 1);
    assert_non_null(
        strstr(outcome->text,
               "rank 2 kv 1 of step 2, lacks the keys and values of exchange 0; rank 3 kv 0"));
    sim_free(sim);
}

/* Tensors stop to flow at any moment of a step, while the nodes still talk: no rank is to blame. */
static void ranks_that_wait_for_another_node_are_not_blamed(void **state)
{
    static const char *const awaited[] = {"keys and values", "dK/dV", "partial sum", "result"};
    uint32_t seen = 0;

    (void)state;
    for (uint32_t seed = 0; seed < (SANITIZED ? 60U : 300U); seed++) {
        struct sim_script script = sound;
        struct sim *sim = sim_new(7000 + seed, 2);
        script.steps = 100;
        script.collectives = false;
        sim_start(sim, &script);
        sim_elapse_ms(sim, 20 + seed % 20);
        sim_transfer_lag(sim, 10 * SIM_STEP_MS * 1000);
        assert_true(sim_run(sim));
        const struct sim_outcome *outcome = sim_outcome(sim, "job", seed % script.world_size);
        assert_int_equal(outcome->code, SEQSYNC_ERR_TIMEOUT);
        if (strstr(outcome->text, " waits for the ") == NULL) {
            sim_print_trace(sim);
            fail_msg("seed %u: %s", seed, outcome->text);
        }
        for (uint32_t i = 0; i < 4; i++) {
            seen |= (uint32_t)(strstr(outcome->text, awaited[i]) != NULL) << i;
        }
        sim_free(sim);
    }
    assert_int_equal(seen, 0xF);
}

/* Ranks 0 and 1 share a node; between two exchanges rank 1 waits for rank 2, on another one. */
static const struct sim_script travelling = {.job = "job",
                                             .world_size = 3,
                                             .steps = 20,
                                             .exchange_count = 2,
                                             .bucket_count = 1,
                                             .think_us = 300,
                                             .nodes = {0, 0, 1},
                                             .meetings = {0x6}};

#define AT_MEETING 7 /* id of a fault that stops a rank before it meets a group */

static void expect_culprit(struct sim *sim, const struct sim_script *script, int32_t rank)
{
    for (uint32_t i = 0; i < script->world_size; i++) {
        const struct sim_outcome *outcome = sim_outcome(sim, "job", i);
        if (outcome->state == SIM_HUNG) {
            continue;
        }
        if (outcome->code != SEQSYNC_ERR_TIMEOUT || outcome->rank != rank) {
            sim_print_trace(sim);
            fail_msg("rank %u: code %d, rank %d: %s", i, outcome->code, outcome->rank,
                     outcome->text);
        }
    }
}

static void a_rank_that_waits_in_a_collective_of_a_step_is_not_blamed(void **state)
{
    (void)state;
    /* Whose rows go to another node differs from step to step. */
    for (uint32_t i = 0; i < 2 * travelling.steps; i++) {
        struct sim_script script = travelling;
        struct sim *sim = sim_new(90 + i, 2);
        script.meetings[0] = i % 2 == 0 ? 0x6 : SIM_ALL;
        script.fault = (struct sim_fault){SIM_FAULT_HANG, 2, 1 + i / 2, AT_MEETING};
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        expect_culprit(sim, &script, 2);
        sim_free(sim);
    }
}

/* On one node the step's deadline comes before that of the collective, which began later. */
static void who_waits_in_a_collective_of_a_step_is_not_missed_at_its_commit(void **state)
{
    (void)state;
    for (uint32_t i = 0; i < 20; i++) {
        struct sim_script script = travelling;
        struct sim *sim = sim_new(130 + i, 1);
        script.nodes[2] = 0;
        script.meetings[0] = i % 2 == 0 ? 0x7 : SIM_ALL;
        script.fault = (struct sim_fault){SIM_FAULT_HANG, 1, 2, AT_MEETING};
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        expect_culprit(sim, &script, 1);
        sim_free(sim);
    }
}

/* All have begun it, early in the step or late: io, which knows the link, speaks first. */
static void nobody_is_blamed_for_a_collective_of_a_step_that_stalls(void **state)
{
    (void)state;
    for (uint32_t seed = 0; seed < 40; seed++) {
        struct sim_script script = travelling;
        struct sim *sim = sim_new(400 + seed, 2);
        script.think_us = seed % 2 == 0 ? 300 : 600000;
        sim_start(sim, &script);
        sim_elapse_ms(sim, 10 + seed);
        sim_stall_collectives(sim);
        assert_true(sim_run(sim));
        expect_culprit(sim, &script, -1);
        assert_non_null(
            strstr(sim_outcome(sim, "job", 0)->text, " still waits for node-b in a collective"));
        sim_free(sim);
    }
}

/* Between steps rank 0 enters a collective of all, while the others are held up in one. */
static void nobody_is_blamed_for_a_collective_between_steps_that_stalls(void **state)
{
    (void)state;
    for (uint32_t seed = 0; seed < 20; seed++) {
        struct sim_script script = travelling;
        struct sim *sim = sim_new(500 + seed, 2);
        script.meetings[0] = 0;
        script.meetings[1] = 0x6;
        script.collectives = true;
        sim_stall_collectives(sim);
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        expect_culprit(sim, &script, -1);
        sim_free(sim);
    }
}

/* Keys stop to flow in a step in which rank 1 needs some of another node and rank 0 needs none: it
 * goes on to a collective with rank 1. */
static void a_rank_that_waits_for_keys_is_not_missed_in_a_collective(void **state)
{
    static const uint32_t groups[] = {0x3, 0x7, SIM_ALL};
    uint32_t step = 2;

    (void)state;
    while (sim_needs(step, 0, 0, 2) || !sim_needs(step, 0, 1, 2)) {
        step++;
    }
    for (uint64_t seed = 0; seed < 30; seed++) {
        struct sim_script script = travelling;
        struct sim *sim = sim_new(600 + seed, 2);
        script.steps = step;
        script.meetings[0] = groups[seed % 3];
        sim_start(sim, &script);
        while (sim_outcome(sim, "job", 0)->steps < step - 1) {
            sim_elapse_ms(sim, 1);
        }
        sim_transfer_lag(sim, 10 * SIM_STEP_MS * 1000);
        assert_true(sim_run(sim));
        const struct sim_outcome *outcome = sim_outcome(sim, "job", 0);
        if (outcome->code != SEQSYNC_ERR_TIMEOUT ||
            strstr(outcome->text, " waits for the keys and values of exchange 0 ") == NULL) {
            sim_print_trace(sim);
            fail_msg("seed %u: %s", (uint32_t)seed, outcome->text);
        }
        sim_free(sim);
    }
}

/* Rank 0 waits for rank 1, which waits for rank 2 in another group. */
/* Rank 0 begins the next step meanwhile. */
static void who_waits_in_a_collective_between_steps_is_not_blamed(void **state)
{
    (void)state;
    for (uint32_t seed = 0; seed < 10; seed++) {
        struct sim_script script = travelling;
        struct sim *sim = sim_new(900 + seed, 2);
        script.meetings[0] = 0;
        script.meetings[1] = 0x6;
        script.fault = (struct sim_fault){SIM_FAULT_HANG, 2, 2, AT_MEETING};
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        expect_culprit(sim, &script, 2);
        sim_free(sim);
    }
}

static void the_last_of_a_chain_of_collectives_is_named(void **state)
{
    static const uint16_t spreads[][3] = {{0, 1, 2}, {0, 0, 1}, {1, 1, 0},
                                          {1, 0, 0}, {0, 1, 1}, {0, 1, 0}};

    (void)state;
    for (uint32_t i = 0; i < 6 * 8; i++) {
        struct sim_script script = travelling;
        struct sim *sim = sim_new(700 + i, 3);
        memcpy(script.nodes, spreads[i % 6], sizeof(spreads[0]));
        script.meetings[0] = 0;
        script.meetings[1] = 0x6;
        script.meetings[2] = 0x3;
        script.fault = (struct sim_fault){SIM_FAULT_HANG, 2, 2, AT_MEETING};
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        expect_culprit(sim, &script, 2);
        sim_free(sim);
    }
}

/* Rank 0 waits for rank 1 of another node, which may have come seconds later to wait for rank 2 of
 * its own. */
static struct sim_script waiting_in_turn(uint32_t i)
{
    static const uint16_t spreads[][3] = {{0, 1, 1}, {1, 0, 0}};
    static const uint32_t next[] = {0x3, SIM_ALL, 0}; /* 0: rank 0 begins the next step */
    struct sim_script script = travelling;

    memcpy(script.nodes, spreads[i % 2], sizeof(spreads[0]));
    script.exchange_count = 0;
    script.bucket_count = 0;
    script.think_us = 1300000;
    script.meetings[0] = 0;
    script.meetings[1] = 0x6;
    script.meetings[2] = next[i / 2 % 3];
    return script;
}

static void who_waits_for_a_rank_of_its_node_is_not_blamed_by_others(void **state)
{
    (void)state;
    for (uint32_t i = 0; i < 6 * 10; i++) {
        struct sim_script script = waiting_in_turn(i);
        struct sim *sim = sim_new(800 + i, 2);
        script.fault = (struct sim_fault){SIM_FAULT_HANG, 2, 1, AT_MEETING};
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        expect_culprit(sim, &script, 2);
        sim_free(sim);
    }
}

static void who_waits_long_for_a_rank_of_its_node_goes_on(void **state)
{
    (void)state;
    for (uint32_t i = 0; i < 6 * 10; i++) {
        struct sim_script script = waiting_in_turn(i);
        struct sim *sim = sim_new(860 + i, 2);
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        for (uint32_t rank = 0; rank < script.world_size; rank++) {
            assert_int_equal(sim_outcome(sim, "job", rank)->state, SIM_DONE);
            assert_int_equal(sim_outcome(sim, "job", rank)->steps, script.steps);
        }
        sim_free(sim);
    }
}

/* With one call to skip, a rank goes on to its commit, which says at once what is missing. */
static void a_skipped_call_is_named_at_commit(void **state)
{
    static const enum sim_fault_kind kinds[] = {SIM_FAULT_SKIP_KV, SIM_FAULT_SKIP_RETURN};
    static const char *const texts[] = {
        "rank 2 on node-b committed step 1 without the keys and values of exchange 0, which others "
        "contributed to",
        "rank 2 on node-b committed step 1 without the dK/dV of exchange 0, which others "
        "contributed to"};

    (void)state;
    for (int i = 0; i < 2; i++) {
        struct sim_script script = sound;
        struct sim *sim = sim_new(61, 2);
        script.exchange_count = 1;
        script.bucket_count = 0;
        script.forward_only[0] = i == 0;
        script.fault = (struct sim_fault){kinds[i], 2, 1, 0};
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        assert_int_equal(sim_outcome(sim, "job", 0)->code, SEQSYNC_ERR_INVALID);
        assert_string_equal(sim_outcome(sim, "job", 0)->text, texts[i]);
        assert_true(sim_outcome(sim, "job", 0)->ended_ns < 1000 * SIM_MS);
        sim_free(sim);
    }
}

/* The first step in which a rank reads rows of ranks of its own node, or of others, only. */
static uint32_t reading_step(const struct sim_script *script, uint32_t rank, bool own_node)
{
    uint32_t step = 1;

    while (sim_rows_read(script, step, 0, rank, own_node) == 0 ||
           sim_rows_read(script, step, 0, rank, !own_node) > 0) {
        step++;
        assert_true(step < 1000);
    }
    return step;
}

/* Invariant 7: its sums are wrong, although it made every call that others wait for. */
static void a_rank_that_skips_its_need_set_is_named_with_planned_and_moved(void **state)
{
    (void)state;
    for (int own_node = 0; own_node < 2; own_node++) {
        for (int only_forward = 0; only_forward < 2; only_forward++) {
            struct sim_script script = sound;
            struct sim *sim = sim_new(62, 2);
            char text[200];
            script.exchange_count = 1;
            script.forward_only[0] = only_forward == 1;
            script.fault = (struct sim_fault){SIM_FAULT_SKIP_READ, 3,
                                              reading_step(&script, 3, own_node == 1), 0};
            script.steps = script.fault.step;
            script.idle_odd = script.fault.step % 2 == 1; /* an evaluation moves bytes as well */
            snprintf(text, sizeof(text),
                     "rank 3 on node-b read keys and values of %s: 0 bytes in step %u, but the "
                     "plan has it move %llu",
                     own_node ? "its own node" : "other nodes", script.fault.step,
                     (unsigned long long)(2 * sim_row_bytes(0)) *
                         (unsigned long long)sim_rows_read(&script, script.fault.step, 0, 3,
                                                           own_node == 1));
            sim_start(sim, &script);
            assert_true(sim_run(sim));
            for (uint32_t rank = 0; rank < script.world_size; rank++) {
                const struct sim_outcome *outcome = sim_outcome(sim, "job", rank);
                assert_string_equal(outcome->text, text);
                assert_int_equal(outcome->code, SEQSYNC_ERR_ATTESTATION);
                assert_int_equal(outcome->rank, 3);
                assert_int_equal(outcome->steps, script.fault.step - 1);
            }
            sim_free(sim);
        }
    }
}

/* What a node received is compared as well, whoever is to blame for what is missing. */
static void a_node_that_receives_less_than_planned_is_named(void **state)
{
    static const struct {
        enum transfer_kind kind;
        const char *what;
    } rows[] = {{TRANSFER_KV, " bytes of keys and values in step 1, but the plan moves "},
                {TRANSFER_RETURN, " bytes of dK/dV in step 1, but the plan moves "}};

    (void)state;
    for (size_t i = 0; i < sizeof(rows) / sizeof(rows[0]); i++) {
        struct sim *sim = sim_new(63, 2);
        sim_shorten_transfer(sim, 1, rows[i].kind);
        sim_start(sim, &sound);
        assert_true(sim_run(sim));
        for (uint32_t rank = 0; rank < sound.world_size; rank++) {
            const struct sim_outcome *outcome = sim_outcome(sim, "job", rank);
            assert_int_equal(outcome->code, SEQSYNC_ERR_ATTESTATION);
            assert_int_equal(outcome->rank, -1);
            assert_int_equal(outcome->node, 1);
            assert_int_equal(outcome->steps, 0);
            assert_non_null(strstr(outcome->text, "node node-b received "));
            assert_non_null(strstr(outcome->text, rows[i].what));
        }
        sim_free(sim);
    }
}

/* Two ranks that see different samples; neither can be called right. */
static void case_s53_two_ranks_with_different_batches_are_both_named(void **state)
{
    struct sim_script script = sound;
    struct sim *sim = sim_new(50, 2);

    (void)state;
    script.world_size = 2;
    script.nodes[1] = 1;
    script.fault = (struct sim_fault){SIM_FAULT_BATCH, 1, 1, 0};
    sim_start(sim, &script);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 0)->code, SEQSYNC_ERR_BATCH_MISMATCH);
    assert_string_equal(
        sim_outcome(sim, "job", 0)->text,
        "rank 0 on node-a and rank 1 on node-b described different batches in step 1");
    sim_free(sim);
}

/* A gradient is not released, and no step committed, while a contributor is missing. */
static void case_s15_a_gradient_waits_for_every_contributor(void **state)
{
    struct sim_script script = sound;
    struct sim *sim = sim_new(51, 2);

    (void)state;
    script.fault = (struct sim_fault){SIM_FAULT_HANG, 4, 1, 3};
    sim_start(sim, &script);
    assert_true(sim_run(sim));
    for (uint32_t rank = 0; rank < 4; rank++) {
        assert_int_equal(sim_outcome(sim, "job", rank)->state, SIM_FAILED);
        assert_int_equal(sim_outcome(sim, "job", rank)->steps, 0);
        assert_int_equal(sim_outcome(sim, "job", rank)->code, SEQSYNC_ERR_TIMEOUT);
        assert_int_equal(sim_outcome(sim, "job", rank)->rank, 4);
    }
    sim_free(sim);
}

/* Ranks that make different numbers of steps do not hang. */
static void case_s65_a_rank_with_fewer_steps_ends_the_job(void **state)
{
    struct sim_script script = sound, shorter = sound;
    struct sim *sim = sim_new(52, 2);

    (void)state;
    shorter.steps = 2;
    for (uint32_t rank = 0; rank < 5; rank++) {
        sim_start_rank(sim, rank == 3 ? &shorter : &script, rank);
    }
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 3)->state, SIM_DONE);
    for (uint32_t rank = 0; rank < 3; rank++) {
        assert_int_equal(sim_outcome(sim, "job", rank)->steps, 2);
        assert_int_equal(sim_outcome(sim, "job", rank)->code, SEQSYNC_ERR_WORKER_LOST);
        assert_int_equal(sim_outcome(sim, "job", rank)->rank, 3);
        assert_true(sim_outcome(sim, "job", rank)->ended_ns < 1000 * SIM_MS);
    }
    sim_free(sim);
}

/* D31: under the policy "skip" the step is skipped on all ranks, or on none. */
static void a_nan_skips_the_step_on_all_ranks(void **state)
{
    struct sim_script script = sound;
    struct sim *sim = sim_new(53, 2);

    (void)state;
    script.nonfinite = 1;
    script.fault = (struct sim_fault){SIM_FAULT_NAN, 4, 2, 0};
    sim_start(sim, &script);
    assert_true(sim_run(sim));
    for (uint32_t rank = 0; rank < 5; rank++) {
        assert_int_equal(sim_outcome(sim, "job", rank)->state, SIM_DONE);
        assert_int_equal(sim_outcome(sim, "job", rank)->skipped, 1);
    }
    sim_free(sim);
}

static void a_nan_passes_under_the_policy_pass(void **state)
{
    struct sim_script script = sound;
    struct sim *sim = sim_new(54, 2);

    (void)state;
    script.nonfinite = 2;
    script.fault = (struct sim_fault){SIM_FAULT_NAN, 4, 2, 0};
    sim_start(sim, &script);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 0)->steps, 3);
    assert_int_equal(sim_outcome(sim, "job", 0)->skipped, 0);
    sim_free(sim);
}

/* What is masked out everywhere gives zero, and no NaN in it is one of the step. */
static void a_nan_that_nobody_counts_is_no_fault(void **state)
{
    static const uint16_t spreads[3][5] = {{0, 0, 0, 0, 0}, {0, 0, 1, 1, 1}, {2, 1, 0, 1, 2}};

    (void)state;
    for (uint32_t nonfinite = 0; nonfinite < 3; nonfinite++) {
        for (uint32_t spread = 0; spread < 3; spread++) {
            struct sim_script script = sound;
            struct sim *sim = sim_new(70 + spread, 3);
            script.nonfinite = nonfinite;
            script.masked = 31;
            script.fault = (struct sim_fault){SIM_FAULT_NAN, 4, 2, 0};
            for (uint32_t rank = 0; rank < 5; rank++) {
                script.nodes[rank] = spreads[spread][rank];
            }
            sim_start(sim, &script);
            assert_true(sim_run(sim));
            for (uint32_t rank = 0; rank < 5; rank++) {
                assert_int_equal(sim_outcome(sim, "job", rank)->state, SIM_DONE);
                assert_int_equal(sim_outcome(sim, "job", rank)->skipped, 0);
            }
            sim_free(sim);
        }
    }
}

/* Only its own node knows which rank it is; that node learns last that others count something. */
static void a_masked_rank_with_a_nan_is_named_wherever_the_count_is(void **state)
{
    (void)state;
    for (uint64_t seed = 80; seed < 100; seed++) {
        struct sim_script script = sound;
        struct sim *sim = sim_new(seed, 2);
        script.masked = 24; /* both ranks of node 1 */
        script.nodes[2] = 0;
        script.nodes[3] = script.nodes[4] = 1;
        script.fault = (struct sim_fault){SIM_FAULT_NAN, 4, 2, 0};
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        for (uint32_t rank = 0; rank < 5; rank++) {
            const struct sim_outcome *outcome = sim_outcome(sim, "job", rank);
            assert_int_equal(outcome->code, SEQSYNC_ERR_NONFINITE);
            assert_int_equal(outcome->rank, 4);
            assert_int_equal(outcome->node, 1);
            assert_int_equal(outcome->steps, 1);
        }
        sim_free(sim);
    }
}

/* The conductor does not hear that the other rank of its node waits: the node itself must see it.
 */
static void a_rank_that_leaves_unregistered_is_missed_on_its_node(void **state)
{
    (void)state;
    for (uint64_t seed = 60; seed < 70; seed++) {
        struct sim_script script = sound;
        struct sim *sim = sim_new(seed, 2);
        script.world_size = 2;
        script.nodes[0] = script.nodes[1] = (uint16_t)(seed % 2);
        script.fault = (struct sim_fault){SIM_FAULT_UNREGISTERED, 1, 0, 0};
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        assert_int_equal(sim_outcome(sim, "job", 0)->code, SEQSYNC_ERR_WORKER_LOST);
        assert_int_equal(sim_outcome(sim, "job", 0)->rank, 1);
        assert_non_null(
            strstr(sim_outcome(sim, "job", 0)->text, "left the job before it registered"));
        assert_true(sim_outcome(sim, "job", 0)->ended_ns < 1000 * SIM_MS);
        sim_free(sim);
    }
}

/* A NaN in what counts once, on a rank whose copy does not count, is not read. */
static void case_s20_a_replicated_bucket_counts_only_rank_0(void **state)
{
    struct sim_script script = sound;
    struct sim *sim = sim_new(55, 2);

    (void)state;
    script.fault = (struct sim_fault){SIM_FAULT_NAN, 3, 2, 1};
    sim_start(sim, &script);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 3)->state, SIM_DONE);
    sim_free(sim);
}

static void a_node_with_another_plan_is_named(void **state)
{
    struct sim_script script = sound;
    struct sim *sim = sim_new(56, 3);

    (void)state;
    script.nodes[4] = 2;
    sim_bend_plan(sim, 1);
    sim_start(sim, &script);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 0)->code, SEQSYNC_ERR_PLAN_MISMATCH);
    assert_int_equal(sim_outcome(sim, "job", 0)->node, 1);
    assert_string_equal(
        sim_outcome(sim, "job", 0)->text,
        "node-b derived another plan than node-a and node-c from the batch of step 1");
    sim_free(sim);
}

static void a_plan_that_fails_ends_the_job(void **state)
{
    struct sim *sim = sim_new(57, 2);

    (void)state;
    sim_fail_plan(sim, 1);
    sim_start(sim, &sound);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 0)->code, SEQSYNC_ERR_NO_CAPACITY);
    assert_string_equal(
        sim_outcome(sim, "job", 0)->text,
        "node node-b could not plan the step: the batch needs more memory than there is");
    sim_free(sim);
}

static void io_can_break_a_job(void **state)
{
    const struct job_end end = {
        .code = SEQSYNC_ERR_CHECKSUM, .rank = -1, .node = 1, .text = "a frame was damaged"};
    struct sim_script script = sound;
    struct sim *sim = sim_new(58, 2);

    (void)state;
    script.steps = 1000;
    sim_start(sim, &script);
    sim_elapse_ms(sim, 200);
    sim_break_job(sim, 1, "job", &end);
    assert_true(sim_run(sim));
    for (uint32_t rank = 0; rank < 5; rank++) {
        assert_int_equal(sim_outcome(sim, "job", rank)->code, SEQSYNC_ERR_CHECKSUM);
    }
    sim_expect_trace(sim, "> job job: a frame was damaged; ending it");
    sim_free(sim);
}

/* D26: after a failure without any loss of nodes or workers, the next job works. */
static void the_job_after_a_failed_one_works(void **state)
{
    struct sim_script script = sound;
    struct sim *sim = sim_new(59, 2);

    (void)state;
    script.fault = (struct sim_fault){SIM_FAULT_TWICE_KV, 2, 1, 1};
    sim_start(sim, &script);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 0)->state, SIM_FAILED);
    sim_start(sim, &sound);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 0)->state, SIM_DONE);
    assert_int_equal(sim_outcome(sim, "job", 0)->steps, 3);
    sim_free(sim);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(each_fault_is_named),
        cmocka_unit_test(whom_a_collective_waits_for_is_known_on_all_nodes),
        cmocka_unit_test(case_s63_ranks_that_wait_for_each_other_are_both_named),
        cmocka_unit_test(ranks_that_wait_for_another_node_are_not_blamed),
        cmocka_unit_test(a_rank_that_waits_in_a_collective_of_a_step_is_not_blamed),
        cmocka_unit_test(who_waits_in_a_collective_of_a_step_is_not_missed_at_its_commit),
        cmocka_unit_test(nobody_is_blamed_for_a_collective_of_a_step_that_stalls),
        cmocka_unit_test(nobody_is_blamed_for_a_collective_between_steps_that_stalls),
        cmocka_unit_test(a_rank_that_waits_for_keys_is_not_missed_in_a_collective),
        cmocka_unit_test(who_waits_in_a_collective_between_steps_is_not_blamed),
        cmocka_unit_test(the_last_of_a_chain_of_collectives_is_named),
        cmocka_unit_test(who_waits_for_a_rank_of_its_node_is_not_blamed_by_others),
        cmocka_unit_test(who_waits_long_for_a_rank_of_its_node_goes_on),
        cmocka_unit_test(a_skipped_call_is_named_at_commit),
        cmocka_unit_test(a_rank_that_skips_its_need_set_is_named_with_planned_and_moved),
        cmocka_unit_test(a_node_that_receives_less_than_planned_is_named),
        cmocka_unit_test(case_s53_two_ranks_with_different_batches_are_both_named),
        cmocka_unit_test(case_s15_a_gradient_waits_for_every_contributor),
        cmocka_unit_test(case_s65_a_rank_with_fewer_steps_ends_the_job),
        cmocka_unit_test(a_nan_skips_the_step_on_all_ranks),
        cmocka_unit_test(a_rank_that_leaves_unregistered_is_missed_on_its_node),
        cmocka_unit_test(a_nan_passes_under_the_policy_pass),
        cmocka_unit_test(a_nan_that_nobody_counts_is_no_fault),
        cmocka_unit_test(a_masked_rank_with_a_nan_is_named_wherever_the_count_is),
        cmocka_unit_test(case_s20_a_replicated_bucket_counts_only_rank_0),
        cmocka_unit_test(a_node_with_another_plan_is_named),
        cmocka_unit_test(a_plan_that_fails_ends_the_job),
        cmocka_unit_test(io_can_break_a_job),
        cmocka_unit_test(the_job_after_a_failed_one_works),
    };

    return cmocka_run_group_tests_name("sim_faults", tests, NULL, NULL);
}
