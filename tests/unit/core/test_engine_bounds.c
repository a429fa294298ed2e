/*
 * The most that one event can cause: every job full, every place to wait taken, and all of it over
 * at once. The outbox asserts its bounds; here is counted that nobody is left without a word.
 */
#include "daemon/core/engine/collective.h"
#include "daemon/core/engine/engine_api.h"
#include "daemon/core/types/outbox.h"

#include <seqsync/status.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#define SECOND UINT64_C(1000000000)
#define JOIN_NS (20 * SECOND)
#define STEP_NS (30 * SECOND)
#define LATE_NS (100 * SECOND) /* a tick may come so late */
#define ALL (ENGINE_JOBS_MAX * SEQSYNC_LOCAL_RANKS_MAX)

static const char *const node_names[] = {"node-a", "node-b"};

struct count {
    struct engine *engine;
    uint32_t node;
    uint64_t now_ns;
    uint32_t failures; /* of the last event */
    uint32_t closes;
    uint32_t farewells;
    uint32_t ends;
    uint32_t collects;         /* of which the conductor is told */
    uint32_t most;             /* actions of one event */
    uint8_t told[4 * ALL + 1]; /* workers that were sent a failure, by handle */
};

static void feed(struct count *c, struct event event)
{
    struct actions actions;

    event.now_ns = c->now_ns;
    engine_step(c->engine, &event, &actions);
    c->failures = c->closes = c->farewells = c->ends = c->collects = 0;
    c->most = actions.count > c->most ? actions.count : c->most;
    for (uint32_t i = 0; i < actions.count; i++) {
        const struct action *action = &actions.items[i];
        if (action->kind == ACTION_REPLY && action->reply.kind == REPLY_FAILURE) {
            c->failures++;
            assert_true(action->reply.end->code < 0 && action->reply.end->text[0] != '\0');
            assert_int_equal(c->told[action->reply.worker]++, 0);
        }
        c->closes += action->kind == ACTION_CLOSE;
        c->farewells += action->kind == ACTION_MESSAGE &&
                        action->message.message->kind == MESSAGE_JOIN &&
                        action->message.message->join.leave;
        c->ends += action->kind == ACTION_END;
        c->collects +=
            action->kind == ACTION_MESSAGE && action->message.message->kind == MESSAGE_COLLECT;
    }
}

static void count_open(struct count *c, uint32_t node)
{
    const struct engine_config config = {.node = node,
                                         .node_count = 2,
                                         .node_names = node_names,
                                         .join_timeout_ns = JOIN_NS,
                                         .step_timeout_ns = STEP_NS,
                                         .peer_silence_ns = 1000 * SECOND,
                                         .ping_interval_ns = LATE_NS};

    memset(c, 0, sizeof(*c));
    c->node = node;
    c->now_ns = SECOND;
    assert_int_equal(engine_new(&config, c->now_ns, &c->engine), 0);
    feed(c, (struct event){.kind = EVENT_PEER_UP, .peer = {.node = 1 - node, .text = ""}});
}

/* No user may have them all. */
static uint32_t user_of(uint32_t job)
{
    return 1000 + job % 2;
}

/* Ranks 0 .. 63 of 65 of as many jobs as there can be, whose names begin with @letter, wait here.
 */
static void all_wait(struct count *c, char letter, uint32_t first_worker)
{
    for (uint32_t job = 0; job < ENGINE_JOBS_MAX; job++) {
        char name[8];
        snprintf(name, sizeof(name), "%c%u", letter, job);
        for (uint32_t rank = 0; rank < SEQSYNC_LOCAL_RANKS_MAX; rank++) {
            feed(c, (struct event){.kind = EVENT_WORKER_HELLO,
                                   .hello = {.worker = first_worker + job * 64 + rank,
                                             .job = name,
                                             .rank = rank,
                                             .world_size = 65,
                                             .uid = user_of(job),
                                             .pid = 1}});
            assert_int_equal(c->failures, 0);
        }
    }
}

/* All jobs are formed: 64 ranks here, the last on the other node. */
static void all_run(struct count *c, char letter)
{
    for (uint32_t job = 0; job < ENGINE_JOBS_MAX; job++) {
        struct entry entry = {
            .kind = ENTRY_JOB_FORMED, .index = job + 1, .job = 100 + job, .generation = job + 1};
        snprintf(entry.formed.name, sizeof(entry.formed.name), "%c%u", letter, job);
        entry.formed.uid = user_of(job);
        entry.formed.world_size = 65;
        for (uint32_t rank = 0; rank < 65; rank++) {
            entry.formed.rank_nodes[rank] = (uint16_t)(rank < 64 ? c->node : 1 - c->node);
        }
        feed(c, (struct event){.kind = EVENT_COMMITTED, .entry = &entry});
    }
}

static void count_close(struct count *c)
{
    assert_true(c->most <= OUTBOX_ACTIONS_MAX);
    engine_free(c->engine);
}

static void all_that_wait_are_turned_away_in_one_tick(void **state)
{
    static struct count c;

    (void)state;
    for (uint32_t node = 0; node < 2; node++) {
        count_open(&c, node);
        all_wait(&c, 'a', 1);
        c.now_ns += 2 * JOIN_NS;
        feed(&c, (struct event){.kind = EVENT_TICK});
        assert_int_equal(c.failures, ALL);
        assert_int_equal(c.closes, ALL);
        assert_int_equal(c.farewells, node == 0 ? 0 : ALL);
        count_close(&c);
    }
}

/* Jobs that fail and cannot be ended by the conductor, and joins that it does not answer. */
static void all_jobs_and_all_that_wait_end_in_one_tick(void **state)
{
    static struct count c;

    (void)state;
    count_open(&c, 1);
    all_wait(&c, 'a', 1);
    all_run(&c, 'a');
    all_wait(&c, 'b', 1 + ALL);
    for (uint32_t job = 0; job < ENGINE_JOBS_MAX; job++) {
        feed(&c, (struct event){.kind = EVENT_WORKER_LOST,
                                .worker = {.worker = 1 + job * 64, .code = -9, .text = "killed"}});
        assert_int_equal(c.failures, 0);
    }
    c.now_ns += 2 * STEP_NS;
    feed(&c, (struct event){.kind = EVENT_TICK});
    assert_int_equal(c.ends, ENGINE_JOBS_MAX);
    assert_int_equal(c.failures, 2 * ALL - ENGINE_JOBS_MAX); /* one of each job is dead */
    assert_int_equal(c.farewells, ALL);
    count_close(&c);
}

static void a_lost_conductor_ends_all_at_once(void **state)
{
    static struct count c;

    (void)state;
    count_open(&c, 1);
    all_wait(&c, 'a', 1);
    all_run(&c, 'a');
    all_wait(&c, 'b', 1 + ALL);
    feed(&c, (struct event){.kind = EVENT_PEER_LOST, .peer = {.node = 0, .text = "gone"}});
    assert_int_equal(c.ends, ENGINE_JOBS_MAX);
    assert_int_equal(c.failures, 2 * ALL);
    assert_int_equal(c.farewells, ALL);
    count_close(&c);
}

/* A job whose ranks may begin work, as the conductor says. */
static void register_job(struct count *c, uint32_t job)
{
    static uint64_t step_bytes[65];
    const struct message agreed = {.kind = MESSAGE_AGREED,
                                   .job = 100 + job,
                                   .generation = job + 1,
                                   .agreed = {.kind = GATHER_REGISTER,
                                              .sequence = 1,
                                              .digest = 1,
                                              .payload = step_bytes,
                                              .payload_bytes = sizeof(step_bytes)}};

    for (uint32_t rank = 0; rank < SEQSYNC_LOCAL_RANKS_MAX; rank++) {
        feed(c, (struct event){.kind = EVENT_WORKER_REGISTER,
                               .reg = {.worker = 1 + job * 64 + rank, .digest = 1}});
    }
    feed(c, (struct event){.kind = EVENT_ADMITTED, .admitted = {.job = 100 + job}});
    feed(c, (struct event){.kind = EVENT_MESSAGE, .message = {.node = 0, .message = &agreed}});
}

/* Each rank begins 16 collectives, with the next one of its node, who does not come. */
static void all_that_wait_in_collectives_are_told_of(void **state)
{
    static struct count c;
    const uint32_t jobs = 16, slots = 16, all = jobs * 64 * slots;
    uint32_t told = 0;

    (void)state;
    count_open(&c, 1);
    all_wait(&c, 'a', 1);
    all_run(&c, 'a');
    for (uint32_t job = 0; job < jobs; job++) {
        register_job(&c, job);
    }
    for (uint32_t i = 0; i < all; i++) {
        const uint32_t worker = i / slots, rank = worker % 64;
        const struct rank_set group = {{UINT64_C(1) << rank | UINT64_C(1) << (rank + 1) % 64}};
        feed(&c, (struct event){.kind = EVENT_WORKER_COLLECT,
                                .collect = {.worker = 1 + worker,
                                            .slot = i % slots,
                                            .number = 1,
                                            .digest = 7,
                                            .group = &group}});
        assert_int_equal(c.failures, 0);
    }
    c.now_ns += 2 * SECOND;
    while (engine_deadline_ns(c.engine) <= c.now_ns) {
        feed(&c, (struct event){.kind = EVENT_TICK});
        told += c.collects;
    }
    assert_int_equal(told, all);
    count_close(&c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(all_that_wait_are_turned_away_in_one_tick),
        cmocka_unit_test(all_jobs_and_all_that_wait_end_in_one_tick),
        cmocka_unit_test(a_lost_conductor_ends_all_at_once),
        cmocka_unit_test(all_that_wait_in_collectives_are_told_of),
    };

    return cmocka_run_group_tests_name("engine_bounds", tests, NULL, NULL);
}
