/*
 * Buckets over many nodes, up to a thousand: engines exchange in teams, and what a node has to do
 * grows with the root of their number, or not at all. Sums, counts and losses are as ever.
 */
#include "daemon/core/engine/engine_api.h"
#include "tests/support/sim.h"
#include "tests/support/thorough.h"

#include <malloc.h>
#include <math.h>
#include <seqsync/status.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include <cmocka.h>

#define BUCKETS 2
#define PIECES 3 /* of both: one and two */

static struct sim_script script;

/* One rank on each node. */
static void make_script(uint32_t nodes, uint32_t steps)
{
    script = (struct sim_script){.job = "job",
                                 .world_size = nodes,
                                 .steps = steps,
                                 .bucket_count = BUCKETS,
                                 .replicated = {0, 1},
                                 .think_us = 100};
    for (uint32_t rank = 0; rank < nodes; rank++) {
        script.nodes[rank] = (uint16_t)rank;
    }
}

static void expect_done(const struct sim *sim)
{
    for (uint32_t rank = 0; rank < script.world_size; rank++) {
        const struct sim_outcome *outcome = sim_outcome(sim, "job", rank);
        if (outcome->state != SIM_DONE || outcome->steps != script.steps) {
            fail_msg("rank %u: state %d, %u steps: %s", rank, (int)outcome->state, outcome->steps,
                     outcome->text);
        }
    }
}

/* The most of any node, and all in sum. */
struct load {
    uint64_t transfers;
    uint64_t sent;
    uint64_t received;
    uint64_t peers;
    uint64_t total;
};

static struct load measure(const struct sim *sim, uint32_t nodes)
{
    struct load load = {0};

    for (uint32_t node = 0; node < nodes; node++) {
        const struct sim_traffic own = sim_traffic(sim, node);
        load.transfers = own.transfers > load.transfers ? own.transfers : load.transfers;
        load.sent = own.sent > load.sent ? own.sent : load.sent;
        load.received = own.received > load.received ? own.received : load.received;
        load.peers = own.peers > load.peers ? own.peers : load.peers;
        load.total += own.sent;
    }
    return load;
}

static void a_thousand_nodes_cost_each_no_more_than_a_few(void **state)
{
    static const uint32_t counts[] = {16, 17, 64, 251, 1024};
    const size_t sizes = sizeof(counts) / sizeof(counts[0]) - (thorough() ? 0 : 1);

    (void)state;
    print_message(
        "nodes  peers  transfers  sent  received (of each piece, the most of any node)\n");
    for (size_t i = 0; i < sizes; i++) {
        const uint32_t nodes = counts[i];
        const double best = 2.0 * (nodes - 1) / nodes; /* times the piece */
        make_script(nodes, 1);
        script.replicated[1] = 0;
        struct sim *sim = sim_new(i + 1, nodes);
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        expect_done(sim);
        const struct load load = measure(sim, nodes);
        sim_free(sim);
        const double sent = (double)load.sent / nodes / PIECES;
        const double received = (double)load.received / nodes / PIECES;
        const double transfers = (double)load.transfers / PIECES;
        print_message("%5u  %5u  %9.0f  %4.2f  %8.2f\n", nodes, (unsigned)load.peers, transfers,
                      sent, received);
        assert_int_equal(load.total, (uint64_t)2 * (nodes - 1) * nodes * PIECES);
        assert_true(sent <= 1.07 * best && received <= 1.07 * best);
        if (nodes > 16) {
            assert_true((double)load.peers <= 2.5 * sqrt(nodes));
            assert_true(transfers <= 5 * sqrt(nodes));
        }
    }
}

/* Of the first node, which conducts, and the most of any other one. */
struct control {
    struct sim_traffic conductor;
    uint64_t other_payload;
};

static struct control control_of(uint32_t nodes, uint32_t steps)
{
    struct sim *sim = sim_new(3, nodes);
    struct control control = {.other_payload = 0};

    make_script(nodes, steps);
    script.bucket_count = 0;
    sim_start(sim, &script);
    assert_true(sim_run(sim));
    expect_done(sim);
    control.conductor = sim_traffic(sim, 0);
    for (uint32_t node = 1; node < nodes; node++) {
        const uint64_t payload = sim_traffic(sim, node).payload;
        control.other_payload = payload > control.other_payload ? payload : control.other_payload;
    }
    sim_free(sim);
    return control;
}

/* What ranks report goes to all nodes: in teams, no node has to send it to more than a few. */
static void a_thousand_nodes_agree_at_a_cost_that_is_not_their_square(void **state)
{
    static const uint32_t counts[] = {16, 64, 256, 1024};
    const size_t sizes = sizeof(counts) / sizeof(counts[0]) - (thorough() ? 0 : 1);

    (void)state;
    print_message("nodes  messages to the conductor  from it  KiB from it  from others (a step)\n");
    for (size_t i = 0; i < sizes; i++) {
        const uint32_t nodes = counts[i];
        const double reports = (double)nodes * sizeof(struct rank_report);
        const struct control one = control_of(nodes, 1), two = control_of(nodes, 2);
        const uint64_t heard = two.conductor.heard - one.conductor.heard;
        const uint64_t messages = two.conductor.messages - one.conductor.messages;
        const uint64_t payload = two.conductor.payload - one.conductor.payload;
        const uint64_t other = two.other_payload - one.other_payload;
        print_message("%5u  %25u  %7u  %11.0f  %11.0f\n", nodes, (unsigned)heard,
                      (unsigned)messages, (double)payload / 1024, (double)other / 1024);
        /* A batch, a plan and a commit of each. */
        assert_int_equal(heard, 3 * (nodes - 1));
        assert_in_range(messages, 3 * (nodes - 1), 3 * (nodes - 1) + (uint64_t)(2.5 * sqrt(nodes)));
        assert_true((double)payload <= (nodes > 16 ? 2.5 * sqrt(nodes) : nodes) * reports);
        assert_true((double)other <= 1.5 * sqrt(nodes) * reports);
    }
}

/* Rank 0's bucket, ranks that count nothing, several steps, and teams of every shape. */
static void teams_of_every_shape_sum_what_nodes_without_teams_do(void **state)
{
    (void)state;
    for (uint32_t nodes = 4; nodes <= 20; nodes++) {
        for (uint32_t seed = 0; seed < 4; seed++) {
            make_script(nodes, 3);
            script.masked = seed % 2 == 0 ? 0 : UINT32_C(0x55555555);
            script.impatient = seed >= 2;
            /* Rank 0, which has the replicated bucket, is not always on the first node. */
            for (uint32_t rank = 0; rank < nodes; rank++) {
                script.nodes[rank] = (uint16_t)((rank + 7 * seed) % nodes);
            }
            struct sim *sim = sim_new_direct(100 * nodes + seed, nodes, 1 + seed % 3);
            sim_start(sim, &script);
            assert_true(sim_run(sim));
            expect_done(sim);
            sim_free(sim);
        }
    }
}

static void a_nan_is_named_or_skipped_in_every_team(void **state)
{
    (void)state;
    for (uint32_t rank = 0; rank < 11; rank++) {
        make_script(11, 3);
        script.fault = (struct sim_fault){.kind = SIM_FAULT_NAN, .rank = rank, .step = 2};
        struct sim *sim = sim_new_direct(rank, 11, 4);
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        for (uint32_t other = 0; other < 11; other++) {
            assert_int_equal(sim_outcome(sim, "job", other)->code, SEQSYNC_ERR_NONFINITE);
            assert_int_equal(sim_outcome(sim, "job", other)->rank, rank);
        }
        sim_free(sim);
        script.nonfinite = 1; /* skip the step */
        sim = sim_new_direct(rank, 11, 4);
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        expect_done(sim);
        for (uint32_t other = 0; other < 11; other++) {
            assert_int_equal(sim_outcome(sim, "job", other)->skipped, 1);
        }
        sim_free(sim);
    }
}

/* What the node had covered for its team is missing on others that never heard of it. */
static void a_lost_node_is_named_on_all_others(void **state)
{
    const uint32_t nodes = 401, lost = 217;
    struct sim *sim = sim_new(7, nodes);

    (void)state;
    make_script(nodes, 2);
    sim_start(sim, &script);
    while (sim_traffic(sim, lost).transfers < 30) {
        sim_elapse_ms(sim, 1);
    }
    assert_int_equal(sim_outcome(sim, "job", 0)->steps, 0);
    sim_kill(sim, lost);
    assert_true(sim_run(sim));
    for (uint32_t rank = 0; rank < nodes; rank++) {
        const struct sim_outcome *outcome = sim_outcome(sim, "job", rank);
        if (rank != lost) {
            assert_int_equal(outcome->state, SIM_FAILED);
            assert_int_equal(outcome->code, SEQSYNC_ERR_PEER_LOST);
            assert_int_equal(outcome->node, lost);
        }
    }
    sim_free(sim);
}

/* The last committed step, as a node knows it. A worker that is told of the job's end may not have
 * read its last answer. */
static uint64_t committed_on(const struct sim *sim, uint32_t node)
{
    struct job_view view;

    assert_int_equal(engine_jobs(sim_engine(sim, node), &view, 1), 1);
    return view.step;
}

/* Reports of a step go by way of a team's first node, its commit does not: that node may be lost at
 * any moment, and all others have seen the same steps, and name it. */
static void a_lost_first_node_takes_no_step_with_it(void **state)
{
    const uint32_t nodes = 9, lost = 3;

    (void)state;
    for (uint32_t seed = 0; seed < 60; seed++) {
        struct sim *sim = sim_new_direct(seed, nodes, 4);
        make_script(nodes, 1000);
        script.bucket_count = seed % 2;
        sim_start(sim, &script);
        while (sim_outcome(sim, "job", lost)->steps < 3) {
            sim_elapse_ms(sim, 1);
        }
        sim_kill(sim, lost);
        assert_true(sim_run(sim));
        for (uint32_t rank = 0; rank < nodes; rank++) {
            const struct sim_outcome *outcome = sim_outcome(sim, "job", rank);
            if (rank != lost) {
                assert_int_equal(outcome->code, SEQSYNC_ERR_PEER_LOST);
                assert_int_equal(outcome->node, lost);
                assert_int_equal(committed_on(sim, rank), committed_on(sim, 0));
            }
        }
        sim_free(sim);
    }
}

/* A rank that hangs is named, not those that wait for what its team could not sum. */
static void a_rank_that_hangs_is_named_beyond_its_team(void **state)
{
    (void)state;
    for (uint32_t rank = 0; rank < 9; rank += 4) {
        make_script(9, 2);
        script.fault = (struct sim_fault){.kind = SIM_FAULT_HANG, .rank = rank, .step = 2, .id = 3};
        struct sim *sim = sim_new_direct(rank, 9, 4);
        sim_start(sim, &script);
        assert_true(sim_run(sim));
        for (uint32_t other = 0; other < 9; other++) {
            assert_true(other == rank || sim_outcome(sim, "job", other)->rank == (int32_t)rank);
        }
        sim_free(sim);
    }
}

static void expect_named(const struct sim *sim, uint32_t one, uint32_t other)
{
    for (uint32_t rank = 0; rank < script.world_size; rank++) {
        const struct sim_outcome *outcome = sim_outcome(sim, "job", rank);
        if (outcome->code != SEQSYNC_ERR_TIMEOUT ||
            (outcome->node != (int32_t)one && outcome->node != (int32_t)other)) {
            fail_msg("node %u or %u is at fault, and rank %u is told: %s", one, other, rank,
                     outcome->text);
        }
    }
}

/* All others wait for it in the end, most of them by way of nodes that wait themselves. */
static void a_node_whose_sums_do_not_arrive_is_named_beyond_its_team(void **state)
{
    (void)state;
    for (uint32_t nodes = 4; nodes <= 18; nodes += 7) {
        for (uint32_t mute = 0; mute < nodes; mute++) {
            struct sim *sim = sim_new_direct(mute, nodes, 4);
            make_script(nodes, 2);
            for (uint32_t to = 0; to < nodes; to++) {
                sim_lose_transfers(sim, mute, to);
            }
            sim_start(sim, &script);
            assert_true(sim_run(sim));
            expect_named(sim, mute, mute);
            sim_free(sim);
        }
    }
}

/* Keys that come a few ranks at a time are asked for: where that is what was lost, it is the silent
 * node that waits, at its own end of the link. */
static void expect_awaited(const struct sim_outcome *outcome, uint32_t node, uint32_t seed)
{
    const char *awaited = strstr(outcome->text, " from ");
    char name[16], asks[64];

    snprintf(name, sizeof(name), "node-%c", 'a' + node);
    snprintf(asks, sizeof(asks), "%s waits for the keys", name);
    assert_int_equal(outcome->code, SEQSYNC_ERR_TIMEOUT);
    if (script.berths > 0 && strstr(outcome->text, asks) != NULL) {
        return;
    }
    if (awaited == NULL || strstr(awaited, name) == NULL ||
        (outcome->node >= 0 && outcome->node != (int32_t)node)) {
        fail_msg("seed %u, %s is silent: %s", seed, name, outcome->text);
    }
}

/* It still receives, goes on, and comes to wait for those that wait for it; so do others, a layer
 * or a bucket later. */
static void a_node_that_falls_silent_anywhere_in_a_step_is_named(void **state)
{
    (void)state;
    for (uint32_t seed = 0; seed < 600; seed++) {
        const uint32_t nodes = 2 + seed % 10, mute = seed / 10 % nodes;
        struct sim *sim = sim_new_direct(seed, nodes, 4);
        make_script(nodes, 1000);
        script.world_size = seed % 7 < 5 ? nodes : 2 * nodes;
        for (uint32_t rank = 0; rank < script.world_size; rank++) {
            script.nodes[rank] = (uint16_t)(rank % nodes);
        }
        script.exchange_count = seed % 3 == 0 ? 0 : 3;
        script.berths = seed % 11 == 0 ? 2 : 0;
        script.bucket_count = SIM_BUCKETS_MAX;
        script.one_by_one = seed % 13 < 8;
        sim_start(sim, &script);
        while (sim_outcome(sim, "job", 0)->steps == 0) {
            sim_elapse_ms(sim, 1);
        }
        sim_elapse_ms(sim, seed % 17);
        for (uint32_t to = 0; to < nodes; to++) {
            sim_lose_transfers(sim, mute, to);
        }
        assert_true(sim_run(sim));
        expect_awaited(sim_outcome(sim, "job", 0), mute, seed);
        sim_free(sim);
    }
}

/* The sum comes while the conductor still listens for who else waits. */
static void a_step_that_is_said_to_be_late_is_not_committed(void **state)
{
    uint32_t failed = 0;

    (void)state;
    for (uint32_t seed = 0; seed < 200; seed++) {
        struct sim *sim = sim_new(seed, 2);
        uint32_t step;
        make_script(2, 100);
        script.bucket_count = 1;
        sim_start(sim, &script);
        while (sim_outcome(sim, "job", 0)->steps == 0) {
            sim_elapse_ms(sim, 1);
        }
        sim_elapse_ms(sim, seed % 17);
        sim_transfer_lag(sim, (SIM_STEP_MS + 600) * 1000);
        sim_elapse_ms(sim, 1);
        sim_transfer_lag(sim, 0);
        assert_true(sim_run(sim));
        const struct sim_outcome *outcome = sim_outcome(sim, "job", 0);
        if (outcome->state == SIM_FAILED) {
            assert_int_equal(sscanf(outcome->text, "step %u is not complete", &step), 1);
            assert_int_equal(committed_on(sim, 0), step - 1);
            failed++;
        }
        sim_free(sim);
    }
    assert_true(failed > 0);
}

/* Within a team or between two. Links that no sum takes stop nothing. */
static void of_a_link_that_carries_no_sums_an_end_is_named(void **state)
{
    const uint32_t nodes = 11;
    uint32_t stopped = 0;

    (void)state;
    for (uint32_t one = 0; one < nodes; one++) {
        for (uint32_t other = 0; other < one; other++) {
            struct sim *sim = sim_new_direct(one * nodes + other, nodes, 4);
            make_script(nodes, 2);
            sim_lose_transfers(sim, one, other);
            sim_lose_transfers(sim, other, one);
            sim_start(sim, &script);
            assert_true(sim_run(sim));
            if (sim_outcome(sim, "job", 0)->state == SIM_DONE) {
                expect_done(sim);
            } else {
                expect_named(sim, one, other);
                stopped++;
            }
            sim_free(sim);
        }
    }
    assert_true(stopped >= 2 * nodes);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_thousand_nodes_cost_each_no_more_than_a_few),
        cmocka_unit_test(a_thousand_nodes_agree_at_a_cost_that_is_not_their_square),
        cmocka_unit_test(teams_of_every_shape_sum_what_nodes_without_teams_do),
        cmocka_unit_test(a_nan_is_named_or_skipped_in_every_team),
        cmocka_unit_test(a_lost_node_is_named_on_all_others),
        cmocka_unit_test(a_lost_first_node_takes_no_step_with_it),
        cmocka_unit_test(a_rank_that_hangs_is_named_beyond_its_team),
        cmocka_unit_test(a_node_whose_sums_do_not_arrive_is_named_beyond_its_team),
        cmocka_unit_test(a_node_that_falls_silent_anywhere_in_a_step_is_named),
        cmocka_unit_test(a_step_that_is_said_to_be_late_is_not_committed),
        cmocka_unit_test(of_a_link_that_carries_no_sums_an_end_is_named),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    /* Tables of a thousand nodes are mostly empty: they must stay pages that nobody has touched. */
    (void)mallopt(M_MMAP_THRESHOLD, 128 * 1024);
    return cmocka_run_group_tests_name("sim_teams", tests, NULL, NULL);
}
