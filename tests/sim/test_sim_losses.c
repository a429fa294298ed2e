/* Workers, daemons and links that are lost: survivors learn who, where and why in time. */
#include "daemon/core/engine/engine_api.h"
#include "tests/support/sim.h"

#include <seqsync/status.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include <cmocka.h>

/* Three nodes, so that the conductor, a witness and a victim are three. */
static const struct sim_script longest = {.job = "job",
                                          .world_size = 6,
                                          .steps = 100000,
                                          .exchange_count = 2,
                                          .bucket_count = 1,
                                          .think_us = 300,
                                          .collectives = true,
                                          .groups = true,
                                          .nodes = {0, 0, 1, 1, 2, 2}};

static struct sim *start_longest(uint64_t seed)
{
    struct sim *sim = sim_new(seed, 3);

    sim_start(sim, &longest);
    sim_elapse_ms(sim, 200);
    assert_true(sim_outcome(sim, "job", 0)->state == SIM_RUNNING);
    return sim;
}

static void expect_end(struct sim *sim, uint32_t rank, int32_t code, uint32_t within_ms,
                       const char *words)
{
    const struct sim_outcome *outcome = sim_outcome(sim, "job", rank);

    if (outcome->state != SIM_FAILED || outcome->code != code ||
        strstr(outcome->text, words) == NULL || outcome->ended_ns > (200 + within_ms) * SIM_MS) {
        sim_print_trace(sim);
        fail_msg("rank %u: state %d, code %d at %llu ms: %s", rank, (int)outcome->state,
                 outcome->code, (unsigned long long)(outcome->ended_ns / SIM_MS), outcome->text);
    }
}

/* D24: survivors get the error less than a second after it is known. */
static void a_killed_worker_ends_the_job_at_once(void **state)
{
    struct sim *sim = start_longest(1);

    (void)state;
    sim_kill_rank(sim, "job", 3);
    assert_true(sim_run(sim));
    for (uint32_t rank = 0; rank < 6; rank++) {
        if (rank != 3) {
            expect_end(sim, rank, SEQSYNC_ERR_WORKER_LOST, 100,
                       "rank 3 on node-b was lost: killed by signal 9");
            assert_int_equal(sim_outcome(sim, "job", rank)->rank, 3);
            assert_int_equal(sim_outcome(sim, "job", rank)->node, 1);
        }
    }
    sim_free(sim);
}

static void a_killed_daemon_ends_the_job_at_once(void **state)
{
    struct sim *sim = start_longest(2);

    (void)state;
    sim_kill(sim, 1);
    assert_true(sim_run(sim));
    for (uint32_t rank = 0; rank < 6; rank++) {
        if (rank / 2 != 1) {
            expect_end(sim, rank, SEQSYNC_ERR_PEER_LOST, 100,
                       "node node-b, which has ranks 2,3, was lost: the connection ended");
            assert_int_equal(sim_outcome(sim, "job", rank)->node, 1);
        }
    }
    sim_free(sim);
}

static void a_killed_conductor_ends_the_job_at_once(void **state)
{
    struct sim *sim = start_longest(3);

    (void)state;
    sim_kill(sim, 0);
    assert_true(sim_run(sim));
    for (uint32_t rank = 2; rank < 6; rank++) {
        expect_end(sim, rank, SEQSYNC_ERR_PEER_LOST, 100,
                   "node node-a, the coordinator, was lost: the connection ended");
    }
    sim_free(sim);
}

static void a_vanished_host_is_noticed_by_its_silence(void **state)
{
    struct sim *sim = start_longest(4);

    (void)state;
    sim_vanish(sim, 2);
    assert_true(sim_run(sim));
    for (uint32_t rank = 0; rank < 4; rank++) {
        expect_end(sim, rank, SEQSYNC_ERR_PEER_LOST, SIM_SILENCE_MS + 200,
                   "node node-c, which has ranks 4,5, was lost: it has been silent for 2.0 s");
    }
    sim_free(sim);
}

/* D25: who is cut off from the conductor ends by itself; nobody commits on the other side alone. */
static void case_d25_a_node_cut_off_ends_by_itself(void **state)
{
    struct sim *sim = start_longest(5);

    (void)state;
    sim_cut(sim, 2, 0);
    sim_cut(sim, 2, 1);
    assert_true(sim_run(sim));
    for (uint32_t rank = 0; rank < 6; rank++) {
        expect_end(sim, rank, SEQSYNC_ERR_PEER_LOST, SIM_SILENCE_MS + 300,
                   rank < 4 ? "node-c, which has ranks 4,5" : "node-a, the coordinator");
    }
    sim_free(sim);
}

/* The conductor reaches both, but they do not reach each other: one of them says so. */
static void a_link_between_others_ends_the_job(void **state)
{
    struct sim *sim = start_longest(6);

    (void)state;
    sim_cut(sim, 1, 2);
    assert_true(sim_run(sim));
    for (uint32_t rank = 0; rank < 6; rank++) {
        expect_end(sim, rank, SEQSYNC_ERR_PEER_LOST, SIM_SILENCE_MS + 300, "was lost");
    }
    sim_free(sim);
}

/* Neither has ever been up for the other, so neither loses it: forming such a job must end in time.
 */
static void nodes_that_never_met_end_a_new_job(void **state)
{
    struct sim *sim = sim_new(9, 3);

    (void)state;
    sim_cut(sim, 1, 2); /* before their first connection */
    sim_elapse_ms(sim, 100);
    sim_start(sim, &longest);
    sim_elapse_ms(sim, 100);
    assert_true(sim_outcome(sim, "job", 2)->state == SIM_RUNNING);
    assert_true(sim_run(sim));
    for (uint32_t rank = 0; rank < 6; rank++) {
        expect_end(sim, rank, SEQSYNC_ERR_PEER_LOST, SIM_SILENCE_MS + 300,
                   "was lost: it has not connected yet");
        assert_int_not_equal(sim_outcome(sim, "job", rank)->node, 0);
    }
    sim_free(sim);
}

/* Workers may be there before two of the nodes have met. What one of these sent to the other would
 * be lost. */
static void nodes_that_meet_in_time_go_on(void **state)
{
    struct sim_script script = longest;
    struct sim *sim = sim_new(10, 3);

    (void)state;
    script.steps = 2000;
    sim_cut(sim, 1, 2);
    sim_elapse_ms(sim, 100);
    sim_start(sim, &script);
    sim_elapse_ms(sim, SIM_SILENCE_MS / 2);
    sim_heal(sim, 1, 2);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 3)->state, SIM_DONE);
    assert_true(sim_now_ns(sim) > SIM_SILENCE_MS * SIM_MS);
    sim_free(sim);
}

/* How the job looks on a node; 0 = it does not know of it. */
static enum job_state state_on(const struct sim *sim, uint32_t node)
{
    struct job_view views[4];
    const uint32_t count = engine_jobs(sim_engine(sim, node), views, 4);

    return count > 0 ? views[0].state : (enum job_state)0;
}

/* A node of the job was restarted before that was formed, and another one hears of it only now. */
static void late_news_of_a_restart_does_not_end_a_new_job(void **state)
{
    struct sim_script script = longest;
    struct sim *sim = sim_new(17, 3);

    (void)state;
    script.steps = 20;
    sim_elapse_ms(sim, 100);
    sim_break(sim, 2, 1, 300);
    sim_break(sim, 1, 2, 310); /* it answers the Hello that it gets then */
    sim_kill(sim, 2);
    sim_restart(sim, 2);
    sim_elapse_ms(sim, 50);
    sim_start(sim, &script);
    sim_elapse_ms(sim, 100);
    assert_int_equal(state_on(sim, 1), JOB_RUNNING);
    assert_true(sim_run(sim));
    for (uint32_t rank = 0; rank < 6; rank++) {
        assert_int_equal(sim_outcome(sim, "job", rank)->state, SIM_DONE);
    }
    sim_free(sim);
}

/* Once all have registered, they send to each other. */
static void a_node_that_is_away_when_all_have_registered_ends_the_job(void **state)
{
    struct event lost = {.kind = EVENT_PEER_LOST, .peer = {.node = 2, .text = "it was restarted"}};
    struct sim *sim = sim_new(18, 3);

    (void)state;
    sim_elapse_ms(sim, 100);
    sim_start(sim, &longest);
    sim_elapse_ms(sim, 3);
    sim_break(sim, 2, 0, 100); /* with what its ranks register */
    sim_elapse_ms(sim, 50);
    sim_feed(sim, 1, &lost);
    sim_elapse_ms(sim, 20);
    assert_int_equal(sim_outcome(sim, "job", 2)->state, SIM_RUNNING);
    assert_true(sim_run(sim));
    expect_end(sim, 2, SEQSYNC_ERR_PEER_LOST, 100, "was lost: it was restarted");
    sim_free(sim);
}

static void silence_ends_a_job_in_time_also_before_all_have_registered(void **state)
{
    struct sim *sim = sim_new(19, 3);

    (void)state;
    sim_elapse_ms(sim, 100);
    sim_cut(sim, 1, 2);
    sim_elapse_ms(sim, SIM_SILENCE_MS / 2);
    sim_start(sim, &longest);
    sim_elapse_ms(sim, 3);
    sim_break(sim, 2, 0, SIM_SILENCE_MS - 500); /* with what its ranks register */
    assert_true(sim_run(sim));
    expect_end(sim, 0, SEQSYNC_ERR_PEER_LOST, SIM_SILENCE_MS + 100, "it has been silent for 2.0 s");
    sim_free(sim);
}

static void a_connection_that_is_mended_in_time_costs_only_the_delay(void **state)
{
    struct sim_script script = longest;
    struct sim *sim = sim_new(10, 3);

    (void)state;
    script.steps = 100;
    sim_start(sim, &script);
    sim_elapse_ms(sim, 20);
    for (uint32_t from = 0; from < 3; from++) {
        for (uint32_t to = 0; to < 3; to++) {
            if (from != to) {
                assert_int_equal(sim_outcome(sim, "job", 0)->state, SIM_RUNNING);
                sim_break(sim, from, to, SIM_SILENCE_MS - 500);
                sim_elapse_ms(sim, SIM_SILENCE_MS - 400);
            }
        }
    }
    assert_true(sim_run(sim));
    for (uint32_t rank = 0; rank < script.world_size; rank++) {
        assert_int_equal(sim_outcome(sim, "job", rank)->state, SIM_DONE);
    }
    sim_free(sim);
}

/* What was said before is heard after both have given each other up, and does no harm. */
static void a_connection_that_is_mended_too_late_ends_the_job_and_not_the_next_one(void **state)
{
    struct sim_script script = longest;

    (void)state;
    script.steps = 2;
    for (uint64_t seed = 0; seed < 12; seed++) {
        const uint32_t from = (uint32_t)seed % 3, to = (from + 1 + (uint32_t)seed / 3 % 2) % 3;
        struct sim *sim = start_longest(100 + seed);
        sim_break(sim, from, to, 2 * SIM_SILENCE_MS);
        if (seed >= 6) {
            sim_break(sim, to, from, 2 * SIM_SILENCE_MS);
        }
        sim_elapse_ms(sim, 2 * SIM_SILENCE_MS + 1000);
        for (uint32_t rank = 0; rank < 6; rank++) {
            expect_end(sim, rank, SEQSYNC_ERR_PEER_LOST, 2 * SIM_SILENCE_MS + 500, "was lost");
        }
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        for (uint32_t rank = 0; rank < 6; rank++) {
            assert_int_equal(sim_outcome(sim, "job", rank)->state, SIM_DONE);
        }
        sim_free(sim);
    }
}

/* The conductor may give a node up that has noticed nothing. Its workers wait on, or are told. */
static void who_waits_for_a_job_hears_if_the_conductor_did_not_hear_his_node(void **state)
{
    struct sim_script script = longest;

    (void)state;
    script.steps = 2;
    for (uint32_t ms = SIM_SILENCE_MS / 2; ms < 3 * SIM_SILENCE_MS; ms += SIM_SILENCE_MS / 4) {
        struct sim *sim = sim_new(ms, 3);
        sim_elapse_ms(sim, 100);
        for (uint32_t rank = 0; rank < 4; rank++) {
            sim_start_rank(sim, &script, rank);
        }
        sim_elapse_ms(sim, 100);
        sim_break(sim, 1, 0, ms);
        sim_elapse_ms(sim, ms + 100);
        const bool is_told = sim_outcome(sim, "job", 2)->state == SIM_FAILED;
        assert_int_equal(is_told, ms >= SIM_SILENCE_MS);
        if (is_told) {
            expect_end(sim, 3, SEQSYNC_ERR_PEER_LOST, SIM_SILENCE_MS + 100,
                       "node node-b, which has ranks 2,3, was lost: it has been silent for 2.0 s");
        }
        for (uint32_t rank = is_told ? 2 : 4; rank < 6; rank++) {
            sim_start_rank(sim, &script, rank);
        }
        assert_true(sim_run(sim));
        for (uint32_t rank = 0; rank < 6; rank++) {
            assert_int_equal(sim_outcome(sim, "job", rank)->state, SIM_DONE);
        }
        sim_free(sim);
    }
}

/* A node without ranks of a job must not say that it failed, only because it hears nothing. */
static void a_bystander_knows_of_the_job_only_while_it_hears_of_it(void **state)
{
    struct sim_script script = longest;
    struct sim *sim = sim_new(11, 3);

    (void)state;
    script.world_size = 4; /* on nodes 0 and 1 */
    script.steps = 2000;
    sim_start(sim, &script);
    sim_elapse_ms(sim, 200);
    assert_int_equal(state_on(sim, 2), JOB_RUNNING);
    sim_cut(sim, 0, 2);
    sim_elapse_ms(sim, SIM_SILENCE_MS + 200);
    assert_int_equal(state_on(sim, 2), 0);
    assert_int_equal(state_on(sim, 0), JOB_RUNNING);
    sim_heal(sim, 0, 2);
    sim_elapse_ms(sim, 100);
    assert_int_equal(state_on(sim, 2), JOB_RUNNING);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 3)->state, SIM_DONE);
    for (uint32_t node = 0; node < 3; node++) {
        assert_int_equal(state_on(sim, node), JOB_ENDED);
    }
    sim_free(sim);
}

/* Likewise while only it does not hear the conductor, which notices nothing. */
static void a_bystander_knows_of_the_job_again_when_it_hears_the_conductor(void **state)
{
    (void)state;
    for (uint32_t ended = 0; ended < 2; ended++) {
        struct sim_script script = longest;
        struct sim *sim = sim_new(14 + ended, 3);
        script.world_size = 4; /* on nodes 0 and 1 */
        sim_start(sim, &script);
        sim_elapse_ms(sim, 200);
        sim_break(sim, 0, 2, SIM_SILENCE_MS + 500);
        sim_elapse_ms(sim, SIM_SILENCE_MS + 200);
        assert_int_equal(state_on(sim, 2), 0);
        if (ended != 0) {
            sim_kill_rank(sim, "job", 3);
        }
        sim_elapse_ms(sim, 500);
        assert_int_equal(state_on(sim, 2), ended != 0 ? JOB_FAILED : JOB_RUNNING);
        sim_kill_rank(sim, "job", 3);
        assert_true(sim_run(sim));
        assert_int_equal(state_on(sim, 2), JOB_FAILED);
        sim_free(sim);
    }
}

/* What it missed then is not said again. */
static void a_bystander_forgets_the_job_of_a_conductor_that_was_restarted(void **state)
{
    struct sim_script script = longest;
    struct sim *sim = sim_new(16, 3);

    (void)state;
    script.world_size = 4; /* on nodes 0 and 1 */
    sim_start(sim, &script);
    sim_elapse_ms(sim, 200);
    sim_break(sim, 0, 2, SIM_SILENCE_MS + 500);
    sim_elapse_ms(sim, SIM_SILENCE_MS + 200);
    sim_kill(sim, 0);
    sim_restart(sim, 0);
    sim_elapse_ms(sim, 500);
    assert_int_equal(state_on(sim, 1), JOB_FAILED);
    assert_int_equal(state_on(sim, 2), 0);
    sim_free(sim);
}

static void a_node_that_starts_late_hears_of_running_jobs(void **state)
{
    struct sim_script first = longest, second = longest;
    struct sim *sim = sim_new(12, 3);
    struct job_view views[4];

    (void)state;
    first.world_size = second.world_size = 4;
    first.steps = second.steps = 2000;
    second.job = "other";
    sim_kill(sim, 2);
    sim_start(sim, &first);
    sim_start(sim, &second);
    sim_elapse_ms(sim, 200);
    sim_restart(sim, 2);
    sim_elapse_ms(sim, 100);
    assert_int_equal(engine_jobs(sim_engine(sim, 2), views, 4), 2);
    assert_int_equal(views[0].state, JOB_RUNNING);
    assert_int_equal(views[1].state, JOB_RUNNING);
    assert_int_equal(views[0].ranks[3].node, 1);
    sim_kill_rank(sim, "job", 1);
    assert_true(sim_run(sim));
    assert_int_equal(engine_jobs(sim_engine(sim, 2), views, 4), 2);
    assert_int_equal(views[0].state, JOB_ENDED);
    assert_int_equal(views[1].state, JOB_FAILED);
    sim_free(sim);
}

/* A job on other nodes, with the same conductor, does not even notice. */
static void case_d48_a_lost_node_ends_only_its_own_jobs(void **state)
{
    const struct sim_script other = {.job = "other",
                                     .world_size = 2,
                                     .steps = 2000,
                                     .exchange_count = 2,
                                     .bucket_count = 1,
                                     .think_us = 300,
                                     .nodes = {0, 3}};
    struct sim *sim = sim_new(13, 4);

    (void)state;
    sim_start(sim, &longest);
    sim_start(sim, &other);
    sim_elapse_ms(sim, 200);
    sim_kill(sim, 2);
    assert_true(sim_run(sim));
    expect_end(sim, 0, SEQSYNC_ERR_PEER_LOST, 100, "node-c");
    for (uint32_t rank = 0; rank < other.world_size; rank++) {
        assert_int_equal(sim_outcome(sim, "other", rank)->state, SIM_DONE);
        assert_int_equal(sim_outcome(sim, "other", rank)->steps, other.steps);
    }
    sim_free(sim);
}

/* D23, D26: after each loss, what is left takes the next job. */
static void case_d26_the_next_job_runs_after_a_loss(void **state)
{
    struct sim_script next = longest;
    struct sim *sim = start_longest(7);

    (void)state;
    next.steps = 3;
    sim_kill(sim, 1);
    assert_true(sim_run(sim));
    sim_restart(sim, 1);
    sim_elapse_ms(sim, 50);
    sim_start(sim, &next);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 2)->state, SIM_DONE);
    sim_kill(sim, 0);
    sim_restart(sim, 0);
    sim_elapse_ms(sim, 50);
    sim_start(sim, &next);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 5)->state, SIM_DONE);
    sim_cut(sim, 0, 2);
    sim_elapse_ms(sim, 5000);
    sim_heal(sim, 0, 2);
    sim_elapse_ms(sim, 50);
    sim_start(sim, &next);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 4)->steps, 3);
    sim_free(sim);
}

static void a_silent_peer_is_up_again_when_it_is_heard(void **state)
{
    struct sim_script next = longest;
    struct sim *sim = start_longest(8);
    struct peer_view peer;

    (void)state;
    next.steps = 2;
    sim_latency(sim, 5000000); /* up to 5 s: silence without a lost connection */
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 2)->state, SIM_FAILED);
    sim_latency(sim, 1000);
    sim_elapse_ms(sim, 8000);
    engine_peer(sim_engine(sim, 0), 1, &peer);
    assert_true(peer.up);
    sim_start(sim, &next);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 2)->state, SIM_DONE);
    sim_free(sim);
}

/* ---- suspended ---- */

/* Longer than any deadline, or so short that it takes two to reach that of a step. */
static const uint32_t pauses_ms[] = {3600000, SIM_STEP_MS / 2 + 100};

/* Nobody was silent, and no worker late: all stood still. */
static void a_suspended_job_goes_on(void **state)
{
    (void)state;
    for (uint32_t i = 0; i < 6; i++) {
        const uint32_t nodes = 1 + i / 2, pause_ms = pauses_ms[i % 2];
        struct sim_script script = longest;
        struct sim *sim = sim_new(30 + nodes, nodes);
        script.steps = 50;
        for (uint32_t rank = 0; rank < script.world_size; rank++) {
            script.nodes[rank] = (uint16_t)(rank % nodes);
        }
        for (uint32_t rank = 0; rank < script.world_size; rank++) {
            sim_elapse_ms(sim, 1);
            sim_suspend(sim, pause_ms);
            sim_start_rank(sim, &script, rank);
        }
        for (int k = 0; k < 50; k++) {
            sim_elapse_ms(sim, 1);
            assert_true(sim_outcome(sim, "job", 0)->state == SIM_RUNNING);
            sim_suspend(sim, pause_ms);
        }
        assert_true(sim_run(sim));
        for (uint32_t rank = 0; rank < script.world_size; rank++) {
            assert_int_equal(sim_outcome(sim, "job", rank)->state, SIM_DONE);
        }
        sim_free(sim);
    }
}

/* ---- before the job is formed ---- */

/* D23: a participant that dies before the first step blocks nobody for ever. */
static void case_d23_missing_ranks_are_named_at_the_join_timeout(void **state)
{
    struct sim *sim = sim_new(20, 3);

    (void)state;
    for (uint32_t rank = 0; rank < 6; rank++) {
        if (rank != 2) {
            sim_start_rank(sim, &longest, rank);
        }
    }
    sim_elapse_ms(sim, 100);
    sim_kill_rank(sim, "job", 4);
    assert_true(sim_run(sim));
    for (uint32_t rank = 0; rank < 6; rank++) {
        if (rank != 2 && rank != 4) {
            expect_end(sim, rank, SEQSYNC_ERR_TIMEOUT, SIM_JOIN_MS,
                       "ranks 2,4 of job job (6 in all) have not joined within 10 s");
        }
    }
    sim_free(sim);
}

static void a_worker_may_come_back_before_the_job_is_formed(void **state)
{
    struct sim_script script = longest;
    struct sim *sim = sim_new(21, 3);

    (void)state;
    script.steps = 2;
    for (uint32_t rank = 1; rank < 6; rank++) {
        sim_start_rank(sim, &script, rank);
    }
    sim_elapse_ms(sim, 100);
    sim_kill_rank(sim, "job", 4);
    sim_elapse_ms(sim, 100);
    sim_start_rank(sim, &script, 4);
    sim_start_rank(sim, &script, 0);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 4)->state, SIM_DONE);
    sim_free(sim);
}

static void a_lost_node_only_loses_its_joins(void **state)
{
    struct sim_script script = longest;
    struct sim *sim = sim_new(22, 3);

    (void)state;
    script.steps = 2;
    for (uint32_t rank = 1; rank < 6; rank++) {
        sim_start_rank(sim, &script, rank);
    }
    sim_elapse_ms(sim, 100);
    sim_kill(sim, 2);
    sim_elapse_ms(sim, 100);
    sim_restart(sim, 2);
    sim_elapse_ms(sim, 100);
    sim_start_rank(sim, &script, 4);
    sim_start_rank(sim, &script, 5);
    sim_start_rank(sim, &script, 0);
    assert_true(sim_run(sim));
    for (uint32_t rank = 0; rank < 6; rank++) {
        assert_int_equal(sim_outcome(sim, "job", rank)->state, SIM_DONE);
    }
    sim_free(sim);
}

/* Only the worker that comes second is turned away, wherever it comes. */
static void a_rank_that_is_taken_is_refused(void **state)
{
    struct sim_script script = longest, copy = longest;
    struct sim *sim = sim_new(23, 3);

    (void)state;
    script.steps = 500;
    sim_start(sim, &script);
    sim_elapse_ms(sim, 5);
    for (uint32_t node = 0; node < 3; node++) {
        sim_start_rank_on(sim, &copy, 3, node);
        sim_elapse_ms(sim, 20);
        expect_end(sim, 3, SEQSYNC_ERR_DUPLICATE, 100,
                   "rank 3 of job job has joined already, on node-b");
    }
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 0)->state, SIM_DONE);
    assert_int_equal(sim_outcome(sim, "job", 0)->steps, 500);
    sim_free(sim);
}

static const struct sim_script restarted = {
    .job = "job", .world_size = 1, .steps = 1, .nodes = {2}};

/* Starts a job whose only rank stays on @node and makes no calls. */
static struct sim *start_idle(uint32_t node)
{
    static const struct sim_script idle = {
        .job = "job", .world_size = 1, .steps = 1, .fault = {.kind = SIM_FAULT_HANG, .step = 1}};
    struct sim *sim = sim_new(34, 3);

    sim_start_rank_on(sim, &idle, 0, node);
    sim_elapse_ms(sim, 200);
    assert_int_equal(sim_outcome(sim, "job", 0)->state, SIM_HUNG);
    return sim;
}

static void a_restart_may_overtake_the_leave_of_the_old_rank(void **state)
{
    (void)state;
    for (uint32_t variant = 0; variant < 4; variant++) {
        struct sim *sim = start_idle(1);
        sim_break(sim, 1, 0, 500);
        if (variant < 2) {
            sim_feed(sim, 1,
                     &(struct event){.kind = EVENT_WORKER_LEAVE,
                                     .worker.worker = sim_worker(sim, "job", 0)});
        }
        sim_kill_rank(sim, "job", 0);
        sim_elapse_ms(sim, 10);
        sim_start_rank_on(sim, &restarted, 0, variant % 2 == 0 ? 0 : 2);
        assert_true(sim_run(sim));
        assert_int_equal(sim_outcome(sim, "job", 0)->state, SIM_DONE);
        sim_free(sim);
    }
}

static void a_restart_may_overtake_the_last_call_of_a_killed_rank(void **state)
{
    const struct sim_script busy = {
        .job = "job", .world_size = 2, .steps = 100000, .think_us = 1000, .nodes = {1, 2}};
    const struct sim_script moved = {.job = "job", .world_size = 2, .steps = 1, .nodes = {2, 0}};
    struct sim *sim = sim_new(34, 3);

    (void)state;
    sim_start(sim, &busy);
    sim_elapse_ms(sim, 200);
    sim_break(sim, 1, 0, 500);
    sim_elapse_ms(sim, 50);
    sim_kill_rank(sim, "job", 0);
    sim_elapse_ms(sim, 10);
    sim_start_rank_on(sim, &moved, 0, 2);
    sim_elapse_ms(sim, 600);
    sim_start_rank_on(sim, &moved, 1, 0);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 0)->state, SIM_DONE);
    sim_free(sim);
}

static void a_restart_may_overtake_a_leave_at_the_coordinator(void **state)
{
    struct sim *sim = start_idle(0);
    struct event leave = {.kind = EVENT_WORKER_LEAVE, .worker.worker = sim_worker(sim, "job", 0)};

    (void)state;
    sim_break(sim, 0, 2, 100);
    sim_start(sim, &restarted);
    sim_elapse_ms(sim, 20);
    sim_feed(sim, 0, &leave);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 0)->state, SIM_DONE);
    sim_free(sim);
}

static void a_duplicate_does_not_wait_for_an_idle_job(void **state)
{
    (void)state;
    for (uint32_t node = 0; node < 2; node++) {
        struct sim *sim = start_idle(node);
        sim_start(sim, &restarted);
        sim_elapse_ms(sim, 20);
        expect_end(sim, 0, SEQSYNC_ERR_DUPLICATE, 20,
                   node == 0 ? "already, on node-a" : "already, on node-b");
        sim_free(sim);
    }
}

static void a_duplicate_is_refused_if_the_old_node_does_not_answer(void **state)
{
    (void)state;
    for (uint32_t join_ms = 0; join_ms <= 300; join_ms += 300) {
        const uint32_t bound_ms = join_ms != 0 ? join_ms : SIM_SILENCE_MS;
        struct sim_script script = restarted;
        struct sim *sim = start_idle(1);
        script.join_timeout_ms = join_ms;
        sim_break(sim, 0, 1, 2 * SIM_SILENCE_MS);
        sim_start(sim, &script);
        for (uint32_t ms = 0; ms <= bound_ms; ms += 100) { /* the node keeps its job */
            sim_feed(sim, 1, &(struct event){.kind = EVENT_PEER_HEARD, .peer.node = 0});
            sim_feed(sim, 0, &(struct event){.kind = EVENT_PEER_HEARD, .peer.node = 1});
            sim_elapse_ms(sim, 100);
        }
        expect_end(sim, 0, SEQSYNC_ERR_DUPLICATE, bound_ms + 20, "already, on node-b");
        sim_free(sim);
    }
}

/* The first job may have one rank of each run. It ends before any ping is answered, and the other
 * two ranks must still not form a second job. */
static void two_short_runs_of_one_name_get_an_error(void **state)
{
    const struct sim_script script = {.job = "job", .world_size = 2, .steps = 20, .think_us = 1000};
    struct sim *sim = sim_new(35, 2);

    (void)state;
    sim_elapse_ms(sim, 100);
    sim_start(sim, &script);
    sim_elapse_ms(sim, 5);
    const struct sim_outcome *first = sim_outcome(sim, "job", 0);
    sim_break(sim, 0, 1, 1000);
    sim_start_rank_on(sim, &script, 0, 1);
    sim_start_rank_on(sim, &script, 1, 1);
    sim_elapse_ms(sim, 900);
    assert_int_equal(first->state, SIM_DONE);
    assert_true(sim_run(sim));
    expect_end(sim, 0, SEQSYNC_ERR_DUPLICATE, 1000, "already, on node-a");
    expect_end(sim, 1, SEQSYNC_ERR_DUPLICATE, 1000, "already, on node-a");
    sim_free(sim);
}

static void a_rank_that_waits_is_not_taken_twice(void **state)
{
    struct sim_script script = longest;
    struct sim *sim = sim_new(24, 3);

    (void)state;
    script.steps = 2;
    sim_start_rank(sim, &script, 1);
    sim_elapse_ms(sim, 20);
    sim_start_rank_on(sim, &script, 1, 2);
    sim_elapse_ms(sim, 20);
    expect_end(sim, 1, SEQSYNC_ERR_DUPLICATE, 0, "rank 1 of job job has joined already, on node-a");
    for (uint32_t rank = 0; rank < 6; rank++) {
        if (rank != 1) {
            sim_start_rank(sim, &script, rank);
        }
    }
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 5)->state, SIM_DONE);
    sim_free(sim);
}

static void another_world_size_or_policy_is_refused(void **state)
{
    struct sim_script larger = longest, other = longest;
    struct sim *sim = sim_new(25, 3);

    (void)state;
    larger.world_size = 7;
    other.nonfinite = 1;
    sim_start_rank(sim, &longest, 0);
    sim_elapse_ms(sim, 20);
    sim_start_rank(sim, &larger, 2);
    sim_start_rank(sim, &other, 3);
    sim_elapse_ms(sim, 20);
    expect_end(sim, 2, SEQSYNC_ERR_INVALID, 0,
               "rank 2 joins job job with a world size of 7, but others joined with 6");
    expect_end(sim, 3, SEQSYNC_ERR_INVALID, 0, "a policy for non-finite sums of 1");
    /* It may as well be a worker of another run that nobody named. */
    assert_non_null(strstr(sim_outcome(sim, "job", 2)->hint, "every run a job name of its own"));
    assert_int_equal(sim_outcome(sim, "job", 0)->state, SIM_RUNNING);
    sim_free(sim);
}

/* Another user's worker neither enters a job nor breaks it, whether it waits or runs, on its nodes
 * or elsewhere; it alone is turned away. */
static void a_worker_of_another_user_is_refused(void **state)
{
    struct sim_script script = longest, stranger = longest;
    struct sim *sim = sim_new(32, 3);

    (void)state;
    script.uid = 1000;
    script.steps = 500;
    stranger.uid = 1001;
    sim_start_rank(sim, &script, 1);
    sim_elapse_ms(sim, 20);
    for (uint32_t node = 0; node < 3; node++) { /* rank 1 is taken, rank 2 is not */
        for (uint32_t rank = 1; rank < 3; rank++) {
            sim_start_rank_on(sim, &stranger, rank, node);
            sim_elapse_ms(sim, 20);
            expect_end(sim, rank, SEQSYNC_ERR_NOT_PERMITTED, 200,
                       "of user 1001 cannot join job job, which is another user's");
            assert_int_equal(sim_outcome(sim, "job", rank)->rank, rank);
        }
    }
    for (uint32_t rank = 0; rank < 6; rank++) {
        if (rank != 1) {
            sim_start_rank(sim, &script, rank);
        }
    }
    sim_elapse_ms(sim, 100);
    assert_int_equal(sim_outcome(sim, "job", 5)->state, SIM_RUNNING);
    sim_start_rank_on(sim, &stranger, 5, 1);
    sim_elapse_ms(sim, 20);
    expect_end(sim, 5, SEQSYNC_ERR_NOT_PERMITTED, 500, "cannot join");
    assert_true(sim_run(sim));
    for (uint32_t rank = 0; rank < 5; rank++) {
        if (rank != 1) {
            assert_int_equal(sim_outcome(sim, "job", rank)->steps, 500);
        }
    }
    sim_start(sim, &stranger); /* the name is free again */
    sim_elapse_ms(sim, 100);
    assert_int_equal(sim_outcome(sim, "job", 0)->state, SIM_RUNNING);
    sim_free(sim);
}

/* A worker that joined has gone, and another user's waits in its place when the job is formed. */
static void a_place_is_not_given_to_another_user(void **state)
{
    struct sim_script script = longest, stranger = longest;
    struct sim *sim = sim_new(33, 2);

    (void)state;
    script.uid = 1000;
    script.world_size = 2;
    script.nodes[1] = 1;
    script.think_us = 0;
    stranger = script;
    stranger.uid = 1001;
    sim_latency(sim, 100000);
    sim_elapse_ms(sim, 300);
    sim_start_rank(sim, &script, 1);
    sim_elapse_ms(sim, 200);
    sim_start_rank(sim, &script, 0); /* the job is formed; node 1 does not know yet */
    sim_kill_rank(sim, "job", 1);
    sim_elapse_ms(sim, 1);
    sim_start_rank(sim, &stranger, 1);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 1)->code, SEQSYNC_ERR_NOT_PERMITTED);
    assert_int_equal(sim_outcome(sim, "job", 0)->code, SEQSYNC_ERR_WORKER_LOST);
    sim_free(sim);
}

/* Likewise the same user's next run, which is another job. It waits for its own. */
static void a_place_is_not_given_to_a_run_that_does_not_fit(void **state)
{
    (void)state;
    for (uint64_t seed = 0; seed < 8; seed++) {
        struct sim_script script = longest, next = longest;
        struct sim *sim = sim_new(200 + seed, 2);
        script.world_size = next.world_size = 2;
        script.nodes[1] = next.nodes[1] = 1;
        script.think_us = next.think_us = 0;
        next.steps = 2;
        next.world_size += seed % 2 == 0;
        next.nonfinite = seed % 2;
        sim_latency(sim, 100000);
        sim_elapse_ms(sim, 300);
        sim_start_rank(sim, &script, 1);
        sim_elapse_ms(sim, 200);
        sim_start_rank(sim, &script, 0); /* the job is formed; node 1 does not know yet */
        sim_kill_rank(sim, "job", 1);
        sim_elapse_ms(sim, 5); /* that is noticed */
        sim_start_rank(sim, &next, 1);
        sim_elapse_ms(sim, 500);
        assert_int_equal(sim_outcome(sim, "job", 0)->code, SEQSYNC_ERR_WORKER_LOST);
        assert_int_equal(sim_outcome(sim, "job", 1)->state, SIM_RUNNING);
        for (uint32_t rank = 0; rank < next.world_size; rank++) {
            if (rank != 1) {
                sim_start_rank(sim, &next, rank);
            }
        }
        assert_true(sim_run(sim));
        for (uint32_t rank = 0; rank < next.world_size; rank++) {
            assert_int_equal(sim_outcome(sim, "job", rank)->state, SIM_DONE);
        }
        sim_free(sim);
    }
}

static const struct sim_script waiting = {.job = "job", .world_size = 2, .steps = 1};

#define START_MS 5 /* between the starts of two waiting jobs */

/* As many jobs as @users may have, each @count, wait for their second ranks. */
static void many_wait(struct sim *sim, uint32_t users, uint32_t count)
{
    static char names[ENGINE_JOBS_MAX][16];
    static struct sim_script scripts[ENGINE_JOBS_MAX];

    for (uint32_t i = 0; i < users * count; i++) {
        snprintf(names[i], sizeof(names[i]), "%u", i);
        scripts[i] = waiting;
        scripts[i].job = names[i];
        scripts[i].uid = 1000 + i / count;
        sim_start_rank_on(sim, &scripts[i], 0, i % 2);
        sim_elapse_ms(sim, START_MS);
        assert_int_equal(sim_outcome(sim, names[i], 0)->state, SIM_RUNNING);
    }
}

static void too_many_jobs_are_refused(void **state)
{
    struct sim *sim = sim_new(26, 2);

    (void)state;
    many_wait(sim, 2, ENGINE_JOBS_MAX / 2);
    sim_start_rank_on(sim, &waiting, 0, 1);
    sim_elapse_ms(sim, 50);
    expect_end(sim, 0, SEQSYNC_ERR_NO_CAPACITY, ENGINE_JOBS_MAX * START_MS,
               "rank 0 cannot join job job: as many jobs as");
    sim_free(sim);
}

static void no_user_keeps_the_others_out(void **state)
{
    struct sim_script other = waiting;
    struct sim *sim = sim_new(28, 2);

    (void)state;
    many_wait(sim, 1, ENGINE_JOBS_OF_USER_MAX);
    other.uid = 1000;
    sim_start_rank_on(sim, &other, 0, 1);
    sim_elapse_ms(sim, 50);
    expect_end(sim, 0, SEQSYNC_ERR_NO_CAPACITY, ENGINE_JOBS_OF_USER_MAX * START_MS,
               "rank 0 cannot join job job: its user has as");
    other.uid = 1001;
    sim_start_rank_on(sim, &other, 1, 0);
    sim_elapse_ms(sim, 50);
    assert_int_equal(sim_outcome(sim, "job", 1)->state, SIM_RUNNING);
    sim_free(sim);
}

/* D22: a conductor that cannot be reached is an error with its name and the reason. */
static void an_absent_conductor_is_named(void **state)
{
    struct sim *sim = sim_new(27, 2);

    (void)state;
    sim_cut(sim, 0, 1); /* before the first connection */
    sim_start_rank(sim, &longest, 2);
    assert_true(sim_run(sim));
    expect_end(sim, 2, SEQSYNC_ERR_UNREACHABLE, SIM_JOIN_MS,
               "node node-a, the coordinator, cannot be reached: it has not connected yet");
    sim_heal(sim, 0, 1);
    sim_elapse_ms(sim, 50);
    sim_kill(sim, 0);
    sim_elapse_ms(sim, 50);
    sim_start_rank(sim, &longest, 2);
    sim_elapse_ms(sim, 10); /* known to be down: no waiting */
    assert_string_equal(sim_outcome(sim, "job", 2)->text,
                        "node node-a, the coordinator, cannot be reached: the connection ended");
    sim_free(sim);
}

static void workers_that_wait_hear_of_a_lost_conductor(void **state)
{
    struct sim *sim = sim_new(28, 2);

    (void)state;
    sim_start_rank(sim, &longest, 2);
    sim_elapse_ms(sim, 100);
    sim_kill(sim, 0);
    sim_elapse_ms(sim, 20);
    expect_end(sim, 2, SEQSYNC_ERR_PEER_LOST, 0, "node node-a, the coordinator, was lost");
    sim_free(sim);
}

/* D43: all join in the same instant; the job is formed once. */
static void simultaneous_joins_form_one_job(void **state)
{
    struct sim_script script = longest;
    struct sim *sim = sim_new(29, 3);
    struct job_view view;

    (void)state;
    script.steps = 3;
    script.think_us = 0;
    sim_latency(sim, 1);
    sim_elapse_ms(sim, 10);
    sim_start(sim, &script);
    assert_true(sim_run(sim));
    for (uint32_t node = 0; node < 3; node++) {
        assert_int_equal(engine_jobs(sim_engine(sim, node), &view, 1), 1);
        assert_int_equal(view.generation, 1);
        assert_int_equal(view.step, 3);
    }
    sim_free(sim);
}

/* What comes too late, of another generation or of nobody, is dropped. */
static void late_events_are_dropped(void **state)
{
    struct sim_script script = longest;
    struct sim *sim = sim_new(30, 2);

    (void)state;
    script.world_size = 4;
    script.steps = 2;
    sim_start(sim, &script);
    assert_true(sim_run(sim));
    const uint64_t job = sim_job_id(sim, 1, "job");
    const struct message fail = {
        .kind = MESSAGE_FAIL, .job = job, .generation = 1, .fail = {.code = -1}};
    const struct message gather = {.kind = MESSAGE_GATHER,
                                   .job = job,
                                   .generation = 9,
                                   .gather = {.kind = GATHER_BATCH, .sequence = 1, .member = 2}};
    struct event events[] = {
        {.kind = EVENT_SUMMED, .summed = {.job = job, .step = 2, .kind = SUM_OWNED}},
        {.kind = EVENT_RECEIVED,
         .received = {.job = job, .step = 2, .kind = TRANSFER_KV, .part = 0, .node = 0}},
        {.kind = EVENT_PLANNED, .planned = {.job = job, .step = 3}},
        {.kind = EVENT_ADMITTED, .admitted = {.job = job}},
        {.kind = EVENT_JOB_BROKEN, .broken = {.job = job, .end = {.code = -1}}},
        {.kind = EVENT_WORKER_READY, .ready = {.worker = 102, .kind = READY_KV, .sequence = 2}},
        {.kind = EVENT_WORKER_LOST, .worker = {.worker = 102, .code = -9, .text = "late"}},
        {.kind = EVENT_WORKER_COMMIT, .commit = {.worker = 999, .step = 1}},
    };
    for (size_t i = 0; i < sizeof(events) / sizeof(events[0]); i++) {
        sim_feed(sim, 1, &events[i]);
    }
    sim_feed(sim, 0, &(struct event){.kind = EVENT_MESSAGE, .message = {1, &fail}});
    sim_feed(sim, 0, &(struct event){.kind = EVENT_MESSAGE, .message = {1, &gather}});
    sim_start(sim, &script);
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 2)->state, SIM_DONE);
    sim_free(sim);
}

/* The story of a lost node, as the logs of all nodes tell it together. */
static void the_trace_tells_the_story(void **state)
{
    struct sim *sim = start_longest(31);

    (void)state;
    sim_kill(sim, 1);
    assert_true(sim_run(sim));
    sim_expect_trace(sim, "> job job: generation 1 is formed with 6 ranks\n"
                          "[  200] node 1 > is killed\n"
                          "> node node-b is lost: the connection ended; ending the jobs it takes "
                          "part in\n"
                          "> job job: node node-b, which has ranks 2,3, was lost: the connection "
                          "ended; ending it");
    sim_free(sim);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_killed_worker_ends_the_job_at_once),
        cmocka_unit_test(a_killed_daemon_ends_the_job_at_once),
        cmocka_unit_test(a_killed_conductor_ends_the_job_at_once),
        cmocka_unit_test(a_vanished_host_is_noticed_by_its_silence),
        cmocka_unit_test(case_d25_a_node_cut_off_ends_by_itself),
        cmocka_unit_test(a_link_between_others_ends_the_job),
        cmocka_unit_test(a_bystander_knows_of_the_job_only_while_it_hears_of_it),
        cmocka_unit_test(a_bystander_knows_of_the_job_again_when_it_hears_the_conductor),
        cmocka_unit_test(a_bystander_forgets_the_job_of_a_conductor_that_was_restarted),
        cmocka_unit_test(a_node_that_starts_late_hears_of_running_jobs),
        cmocka_unit_test(nodes_that_never_met_end_a_new_job),
        cmocka_unit_test(nodes_that_meet_in_time_go_on),
        cmocka_unit_test(late_news_of_a_restart_does_not_end_a_new_job),
        cmocka_unit_test(a_node_that_is_away_when_all_have_registered_ends_the_job),
        cmocka_unit_test(silence_ends_a_job_in_time_also_before_all_have_registered),
        cmocka_unit_test(a_connection_that_is_mended_in_time_costs_only_the_delay),
        cmocka_unit_test(a_connection_that_is_mended_too_late_ends_the_job_and_not_the_next_one),
        cmocka_unit_test(who_waits_for_a_job_hears_if_the_conductor_did_not_hear_his_node),
        cmocka_unit_test(case_d48_a_lost_node_ends_only_its_own_jobs),
        cmocka_unit_test(case_d26_the_next_job_runs_after_a_loss),
        cmocka_unit_test(a_silent_peer_is_up_again_when_it_is_heard),
        cmocka_unit_test(a_suspended_job_goes_on),
        cmocka_unit_test(case_d23_missing_ranks_are_named_at_the_join_timeout),
        cmocka_unit_test(a_worker_may_come_back_before_the_job_is_formed),
        cmocka_unit_test(a_lost_node_only_loses_its_joins),
        cmocka_unit_test(a_rank_that_is_taken_is_refused),
        cmocka_unit_test(a_restart_may_overtake_the_leave_of_the_old_rank),
        cmocka_unit_test(a_restart_may_overtake_the_last_call_of_a_killed_rank),
        cmocka_unit_test(a_restart_may_overtake_a_leave_at_the_coordinator),
        cmocka_unit_test(a_duplicate_does_not_wait_for_an_idle_job),
        cmocka_unit_test(a_duplicate_is_refused_if_the_old_node_does_not_answer),
        cmocka_unit_test(two_short_runs_of_one_name_get_an_error),
        cmocka_unit_test(a_rank_that_waits_is_not_taken_twice),
        cmocka_unit_test(another_world_size_or_policy_is_refused),
        cmocka_unit_test(a_worker_of_another_user_is_refused),
        cmocka_unit_test(a_place_is_not_given_to_another_user),
        cmocka_unit_test(a_place_is_not_given_to_a_run_that_does_not_fit),
        cmocka_unit_test(too_many_jobs_are_refused),
        cmocka_unit_test(no_user_keeps_the_others_out),
        cmocka_unit_test(an_absent_conductor_is_named),
        cmocka_unit_test(workers_that_wait_hear_of_a_lost_conductor),
        cmocka_unit_test(simultaneous_joins_form_one_job),
        cmocka_unit_test(late_events_are_dropped),
        cmocka_unit_test(the_trace_tells_the_story),
    };

    return cmocka_run_group_tests_name("sim_losses", tests, NULL, NULL);
}
