/* A daemon that wants to stop waits for the jobs that can pause, and for no others. */
#include "daemon/core/engine/engine_api.h"
#include "tests/support/sim.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#define NODES 4
#define RANKS 4
#define BYSTANDER 3 /* the node that neither has a rank nor coordinates */
#define SEEDS 24
#define SETTLE_MS 50

/* The coordinator has no rank, so it knows only what the other nodes tell it. */
static const struct sim_script script = {.job = "job",
                                         .world_size = RANKS,
                                         .steps = 20,
                                         .exchange_count = 1,
                                         .bucket_count = 1,
                                         .think_us = 20000,
                                         .nodes = {1, 1, 2, 2}};

static struct sim *start(uint32_t seed)
{
    struct sim *sim = sim_new(seed, NODES);

    sim_start(sim, &script);
    sim_elapse_ms(sim, 100 + seed);
    return sim;
}

static void finish(struct sim *sim)
{
    assert_true(sim_run(sim));
    assert_int_equal(sim_outcome(sim, "job", 0)->state, SIM_DONE);
    sim_free(sim);
}

static void poll_pause(struct sim *sim, uint32_t rank, bool paused)
{
    struct event event = {.kind = EVENT_WORKER_PAUSE,
                          .pause = {.worker = sim_worker(sim, "job", rank), .paused = paused}};

    sim_feed(sim, script.nodes[rank], &event);
    sim_elapse_ms(sim, SETTLE_MS);
}

static void drain(struct sim *sim, uint32_t node)
{
    const uint64_t job = sim_job_id(sim, script.nodes[0], "job");

    sim_feed(sim, node, &(struct event){.kind = EVENT_DRAIN, .drain = {.job = job}});
    sim_elapse_ms(sim, SETTLE_MS);
}

static bool waits(const struct sim *sim, uint32_t node)
{
    struct pause_view view;

    return engine_pauses(sim_engine(sim, node), &view, 1) == 1 && view.state != PAUSE_DONE;
}

static uint32_t asked_ranks(const struct sim *sim)
{
    uint32_t count = 0;

    for (uint32_t rank = 0; rank < RANKS; rank++) {
        const uint32_t node = script.nodes[rank];
        count += engine_job_is_asked_to_pause(sim_engine(sim, node), sim_job_id(sim, node, "job"));
    }
    return count;
}

static void any_node_of_a_job_waits_until_it_has_paused(void **state)
{
    (void)state;
    for (uint32_t seed = 1; seed <= SEEDS; seed++) {
        struct sim *sim = start(seed);
        const uint32_t node = seed % BYSTANDER;
        poll_pause(sim, seed % RANKS, true); /* nobody has asked, so this is no pause */
        assert_int_equal(asked_ranks(sim), 0);
        drain(sim, node);
        assert_int_equal(asked_ranks(sim), RANKS);
        poll_pause(sim, 0, false);
        assert_true(waits(sim, node));
        poll_pause(sim, seed / RANKS % RANKS, true);
        assert_false(waits(sim, node));
        finish(sim);
    }
}

static void a_job_is_waited_for_from_its_first_poll_on(void **state)
{
    (void)state;
    for (uint32_t node = 0; node < BYSTANDER; node++) {
        struct sim *sim = start(node + 1);
        drain(sim, node);
        assert_false(waits(sim, node));
        poll_pause(sim, 0, false);
        assert_true(waits(sim, node));
        assert_int_equal(asked_ranks(sim), 0);
        drain(sim, node);
        assert_int_equal(asked_ranks(sim), RANKS);
        finish(sim);
    }
}

static void another_node_neither_waits_nor_may_ask(void **state)
{
    struct sim *sim = start(1);
    struct job_view job;
    assert_int_equal(engine_jobs(sim_engine(sim, 0), &job, 1), 1);
    const struct message message = {
        .kind = MESSAGE_PAUSE, .job = job.id, .generation = job.generation, .pause = PAUSE_ASKED};
    struct event event = {.kind = EVENT_MESSAGE,
                          .message = {.node = BYSTANDER, .message = &message}};

    (void)state;
    poll_pause(sim, 0, false);
    sim_feed(sim, 0, &event);
    sim_feed(sim, 1, &event);
    drain(sim, BYSTANDER);
    assert_false(waits(sim, BYSTANDER));
    assert_int_equal(asked_ranks(sim), 0);
    event.message.node = 1;
    sim_feed(sim, 0, &event);
    sim_elapse_ms(sim, SETTLE_MS);
    assert_int_equal(asked_ranks(sim), RANKS);
    finish(sim);
}

static void a_job_that_fails_ends_the_wait(void **state)
{
    struct sim *sim = start(1);

    (void)state;
    poll_pause(sim, 0, false);
    drain(sim, 1);
    assert_true(waits(sim, 1));
    sim_kill_rank(sim, "job", RANKS - 1);
    sim_elapse_ms(sim, SETTLE_MS);
    assert_false(waits(sim, 1));
    sim_free(sim);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(any_node_of_a_job_waits_until_it_has_paused),
        cmocka_unit_test(a_job_is_waited_for_from_its_first_poll_on),
        cmocka_unit_test(another_node_neither_waits_nor_may_ask),
        cmocka_unit_test(a_job_that_fails_ends_the_wait),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
