/* Which beginnings belong together, and what the engine asks for and says of them. */
#include "daemon/core/engine/collective.h"

#include "daemon/core/engine/engine_api.h"
#include "daemon/core/engine/engine_state.h"

#include <seqsync/status.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#define RANKS 4
#define SECOND UINT64_C(1000000000)

static const char *const node_names[] = {"node-a", "node-b"};

struct fixture {
    struct engine *engine;
    uint64_t now_ns;
    uint64_t job;
    bool admit; /* asked for */
    uint32_t asked;
    uint64_t id; /* last collective that was asked for */
    struct collect_place places[RANKS];
    uint32_t place_count;
    struct message_collect_go go; /* as the other node is told */
    uint32_t going;               /* collectives that io was told to go on with */
    bool unbalanced;              /* the last of them */
    uint32_t late;
    bool late_again;
    uint32_t words[RANKS][COLLECTIVES_OF_RANK];
    uint32_t failures;
    struct job_end end;
};

static void feed(struct fixture *f, struct event event)
{
    struct entry entry;
    struct actions actions;
    bool propose = false;

    event.now_ns = f->now_ns;
    engine_step(f->engine, &event, &actions);
    for (uint32_t i = 0; i < actions.count; i++) {
        const struct action *action = &actions.items[i];
        if (action->kind == ACTION_PROPOSE) {
            entry = *action->entry;
            f->job = entry.job;
            propose = true;
        } else if (action->kind == ACTION_ADMIT) {
            f->admit = true;
        } else if (action->kind == ACTION_COLLECT) {
            f->asked++;
            f->id = action->collect.id;
            f->place_count = action->collect.count;
            memcpy(f->places, action->collect.places, f->place_count * sizeof(f->places[0]));
        } else if (action->kind == ACTION_COLLECT_GO) {
            f->going++;
            f->unbalanced = action->collect_go.unbalanced;
            assert_true(action->collect_go.id == f->id);
            assert_int_equal(action->collect_go.ids[1], f->go.ids[1]);
        } else if (action->kind == ACTION_COLLECT_LATE) {
            f->late++;
            f->late_again = action->collect.again;
        } else if (action->kind == ACTION_MESSAGE &&
                   action->message.message->kind == MESSAGE_COLLECT_GO) {
            f->go = action->message.message->collect_go;
        } else if (action->kind == ACTION_RAISE && action->raise.word == WORD_COLLECTIVE_READY) {
            f->words[action->raise.index][action->raise.id] = (uint32_t)action->raise.stamp;
        } else if (action->kind == ACTION_REPLY && action->reply.kind == REPLY_FAILURE) {
            f->failures++;
            f->end = *action->reply.end;
        }
    }
    if (propose) {
        feed(f, (struct event){.kind = EVENT_COMMITTED, .entry = &entry});
    }
}

static int setup(void **state)
{
    const struct engine_config config = {.node_count = 1,
                                         .node_names = node_names,
                                         .join_timeout_ns = 20 * SECOND,
                                         .step_timeout_ns = 30 * SECOND,
                                         .peer_silence_ns = 1000 * SECOND,
                                         .ping_interval_ns = 1000 * SECOND};
    struct fixture *f = calloc(1, sizeof(*f));

    assert_non_null(f);
    f->now_ns = SECOND;
    assert_int_equal(engine_new(&config, f->now_ns, &f->engine), 0);
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        feed(f, (struct event){
                    .kind = EVENT_WORKER_HELLO,
                    .hello = {.worker = rank, .job = "j", .rank = rank, .world_size = RANKS}});
    }
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        feed(f,
             (struct event){.kind = EVENT_WORKER_REGISTER, .reg = {.worker = rank, .digest = 1}});
    }
    assert_true(f->admit);
    feed(f, (struct event){.kind = EVENT_ADMITTED, .admitted = {.job = f->job}});
    *state = f;
    return 0;
}

static int teardown(void **state)
{
    struct fixture *f = *state;

    engine_free(f->engine);
    free(f);
    return 0;
}

static void begin_as(struct fixture *f, uint32_t rank, uint32_t slot, uint32_t number,
                     uint64_t members, uint64_t digest)
{
    const struct rank_set group = {{members}};

    feed(f, (struct event){.kind = EVENT_WORKER_COLLECT,
                           .collect = {.worker = rank,
                                       .slot = slot,
                                       .number = number,
                                       .digest = digest,
                                       .group = &group}});
}

static void begin(struct fixture *f, uint32_t rank, uint32_t slot, uint32_t number,
                  uint64_t members)
{
    begin_as(f, rank, slot, number, members, 7);
}

static void done(struct fixture *f, uint64_t id)
{
    feed(f, (struct event){.kind = EVENT_COLLECTED,
                           .collected = {.job = f->job, .id = id, .from = -1}});
}

static void nothing_is_asked_before_all_members_have_come(void **state)
{
    struct fixture *f = *state;

    begin(f, 3, 5, 9, 0xd);
    begin(f, 0, 1, 8, 0xd);
    assert_int_equal(f->asked, 0);
    begin(f, 2, 0, 7, 0xd);
    assert_int_equal(f->asked, 1);
    assert_int_equal(f->place_count, 3);
    assert_true(f->places[0].rank == 0 && f->places[0].slot == 1);
    assert_true(f->places[1].rank == 2 && f->places[1].slot == 0);
    assert_true(f->places[2].rank == 3 && f->places[2].slot == 5);
    assert_int_equal(f->words[0][1], 0);
    done(f, f->id);
    assert_int_equal(f->words[0][1], 8);
    assert_int_equal(f->words[2][0], 7);
    assert_int_equal(f->words[3][5], 9);
    assert_int_equal(f->failures, 0);
}

static void the_kth_of_a_group_meets_the_kth_of_every_member(void **state)
{
    struct fixture *f = *state;

    begin(f, 0, 0, 1, 3);
    begin(f, 0, 1, 2, 3);
    begin(f, 0, 2, 3, 5);
    begin(f, 2, 0, 1, 5); /* the group of 0 and 2 is complete first */
    assert_int_equal(f->asked, 1);
    assert_int_equal(f->places[0].slot, 2);
    begin(f, 1, 9, 1, 3);
    assert_int_equal(f->asked, 2);
    assert_int_equal(f->places[0].slot, 0);
    const uint64_t first = f->id;
    begin(f, 1, 8, 2, 3); /* the first of the group is not done yet */
    assert_int_equal(f->asked, 3);
    assert_int_equal(f->places[0].slot, 1);
    done(f, f->id);
    assert_int_equal(f->words[0][1], 2);
    assert_int_equal(f->words[0][0], 0);
    done(f, first);
    assert_int_equal(f->words[0][0], 1);
    assert_int_equal(f->words[1][9], 1);
}

static void a_rank_alone_is_a_group(void **state)
{
    struct fixture *f = *state;

    begin(f, 2, 0, 1, 4);
    assert_int_equal(f->asked, 1);
    done(f, f->id);
    assert_int_equal(f->words[2][0], 1);
}

static void a_slot_that_is_under_way_is_not_given_twice(void **state)
{
    struct fixture *f = *state;

    begin(f, 0, 4, 1, 3);
    begin(f, 0, 4, 2, 5);
    assert_int_equal(f->failures, RANKS);
    assert_int_equal(f->end.code, SEQSYNC_ERR_DUPLICATE);
    assert_int_equal(f->end.rank, 0);
}

static void all_slots_of_all_ranks_may_wait(void **state)
{
    struct fixture *f = *state;

    for (uint32_t rank = 0; rank < RANKS; rank++) {
        for (uint32_t slot = 0; slot < COLLECTIVES_OF_RANK; slot++) {
            /* No two ranks name the same group. */
            begin(f, rank, slot, slot + 1, rank == 0 ? 3 : rank == 1 ? 7 : rank == 2 ? 14 : 9);
        }
    }
    assert_int_equal(f->asked, 0);
    assert_int_equal(f->failures, 0);
}

static void who_differs_is_named(void **state)
{
    struct fixture *f = *state;

    begin_as(f, 0, 0, 1, 7, 1);
    begin_as(f, 1, 0, 1, 7, 2);
    begin_as(f, 2, 0, 1, 7, 1);
    assert_int_equal(f->asked, 0);
    assert_int_equal(f->end.code, SEQSYNC_ERR_INVALID);
    assert_string_equal(f->end.text, "rank 1 on node-a called another collective than ranks 0,2 in "
                                     "the group of ranks 0-2");
}

static void who_is_missing_is_named_at_the_deadline_of_the_oldest(void **state)
{
    struct fixture *f = *state;

    begin(f, 0, 0, 1, 3);
    f->now_ns += 10 * SECOND;
    begin(f, 0, 1, 2, 9);
    f->now_ns += 20 * SECOND - 1;
    assert_int_equal(engine_deadline_ns(f->engine), f->now_ns + 1);
    feed(f, (struct event){.kind = EVENT_TICK});
    assert_int_equal(f->failures, 0);
    f->now_ns++;
    feed(f, (struct event){.kind = EVENT_TICK});
    assert_int_equal(f->failures, RANKS);
    assert_int_equal(f->end.code, SEQSYNC_ERR_TIMEOUT);
    assert_int_equal(f->end.rank, 1);
    assert_string_equal(f->end.text, "rank 1 on node-a has not begun a collective of ranks 0,1 "
                                     "within 30 s; last: registered");
}

/* Rank 0 waits for rank 1, which waits for rank 2. */
static void who_is_missing_but_waits_itself_is_not_named(void **state)
{
    struct fixture *f = *state;

    begin(f, 0, 0, 1, 3);
    f->now_ns += SECOND;
    begin(f, 1, 0, 1, 6);
    f->now_ns += 29 * SECOND;
    feed(f, (struct event){.kind = EVENT_TICK});
    assert_int_equal(f->failures, 0);
    f->now_ns += SECOND;
    assert_int_equal(engine_deadline_ns(f->engine), f->now_ns);
    feed(f, (struct event){.kind = EVENT_TICK});
    assert_int_equal(f->failures, RANKS);
    assert_int_equal(f->end.rank, 2);
}

/* Nobody is why; it takes longer to be sure of that. */
static void ranks_that_wait_in_a_ring_do_not_wait_for_ever(void **state)
{
    struct fixture *f = *state;

    begin(f, 0, 0, 1, 3);
    begin(f, 1, 0, 1, 6);
    begin(f, 2, 0, 1, 5);
    f->now_ns += 30 * SECOND;
    feed(f, (struct event){.kind = EVENT_TICK});
    assert_int_equal(f->failures, 0);
    f->now_ns = engine_deadline_ns(f->engine);
    assert_true(f->now_ns < 100 * SECOND);
    feed(f, (struct event){.kind = EVENT_TICK});
    assert_int_equal(f->failures, RANKS);
    assert_string_equal(f->end.text, "rank 1 on node-a has not begun a collective of ranks 0,1 "
                                     "within 30 s; last: a collective of a group (2)");
}

/* Rank 1 never comes, but is often held up in another group. */
static void who_is_held_up_again_and_again_is_named_in_the_end(void **state)
{
    struct fixture *f = *state;

    begin(f, 0, 0, 1, 3);
    while (f->failures == 0 && f->now_ns < 1000 * SECOND) {
        const uint64_t next_ns = f->now_ns + 20 * SECOND;
        begin(f, 1, 0, 1, 6);
        begin(f, 2, 0, 1, 6);
        done(f, f->id);
        const uint64_t deadline_ns = engine_deadline_ns(f->engine);
        f->now_ns = deadline_ns < next_ns ? deadline_ns : next_ns;
        feed(f, (struct event){.kind = EVENT_TICK});
    }
    assert_int_equal(f->failures, RANKS);
    assert_true(f->now_ns < 100 * SECOND);
    assert_int_equal(f->end.code, SEQSYNC_ERR_TIMEOUT);
    assert_int_equal(f->end.rank, 1);
}

static void one_that_io_works_at_has_no_deadline(void **state)
{
    struct fixture *f = *state;

    begin(f, 0, 0, 1, 3);
    begin(f, 1, 0, 1, 3);
    assert_int_equal(engine_deadline_ns(f->engine), UINT64_MAX);
}

static void a_member_that_leaves_is_named(void **state)
{
    struct fixture *f = *state;

    begin(f, 0, 0, 1, 3);
    feed(f, (struct event){.kind = EVENT_WORKER_LEAVE, .worker = {.worker = 1}});
    assert_int_equal(f->end.code, SEQSYNC_ERR_WORKER_LOST);
    assert_int_equal(f->end.rank, 1);
}

static void a_member_that_has_left_is_named(void **state)
{
    struct fixture *f = *state;

    feed(f, (struct event){.kind = EVENT_WORKER_LEAVE, .worker = {.worker = 1}});
    assert_int_equal(f->failures, 0);
    begin(f, 0, 0, 1, 3);
    assert_int_equal(f->end.code, SEQSYNC_ERR_WORKER_LOST);
    assert_int_equal(f->end.rank, 1);
}

static void who_gives_up_says_why_and_for_whom_the_job_waits(void **state)
{
    struct fixture *f = *state;
    const struct event leave = {
        .kind = EVENT_WORKER_LEAVE,
        .worker = {.worker = 0, .code = SEQSYNC_ERR_TIMEOUT, .text = "it waited 5 ms"}};

    begin(f, 0, 0, 1, 3);
    feed(f, leave);
    assert_int_equal(f->end.code, SEQSYNC_ERR_TIMEOUT);
    assert_int_equal(f->end.rank, 0);
    assert_string_equal(f->end.text, "rank 0 on node-a gave up waiting for rank 1 on node-a in a "
                                     "collective; last: registered (it waited 5 ms)");
}

static void a_stranger_in_the_group_is_named(void **state)
{
    struct fixture *f = *state;

    begin(f, 0, 0, 1, 1 | 1 << RANKS);
    assert_int_equal(f->end.code, SEQSYNC_ERR_INVALID);
    assert_string_equal(
        f->end.text,
        "rank 0 on node-a begins a collective with rank 4, which the job does not have");
}

static void an_answer_that_nobody_asked_for_is_dropped(void **state)
{
    struct fixture *f = *state;

    begin(f, 0, 0, 1, 3);
    done(f, 1);
    done(f, 99);
    assert_int_equal(f->failures, 0);
    assert_int_equal(f->words[0][0], 0);
}

/* ---- two nodes, a rank on each; this one conducts ---- */

static void say(struct fixture *f, struct message message)
{
    message.job = message.kind == MESSAGE_JOIN ? 1 : f->job;
    message.generation = message.kind == MESSAGE_JOIN ? 0 : 1;
    feed(f, (struct event){.kind = EVENT_MESSAGE, .message = {1, &message}});
}

/* @there ranks on the other node. */
static int setup_nodes(void **state, uint32_t there)
{
    const struct engine_config config = {.node_count = 2,
                                         .node_names = node_names,
                                         .join_timeout_ns = 20 * SECOND,
                                         .step_timeout_ns = 30 * SECOND,
                                         .peer_silence_ns = 1000 * SECOND,
                                         .ping_interval_ns = 1000 * SECOND};
    const uint64_t step_bytes = 1 << 30; /* that the other node has room for */
    struct fixture *f = calloc(1, sizeof(*f));

    assert_non_null(f);
    f->now_ns = SECOND;
    assert_int_equal(engine_new(&config, f->now_ns, &f->engine), 0);
    feed(f, (struct event){.kind = EVENT_PEER_UP, .peer = {.node = 1, .text = ""}});
    feed(f, (struct event){.kind = EVENT_WORKER_HELLO,
                           .hello = {.job = "j", .world_size = 1 + there}});
    for (uint32_t rank = 1; rank <= there; rank++) {
        say(f, (struct message){.kind = MESSAGE_JOIN,
                                .join = {.job = "j", .rank = rank, .world_size = 1 + there}});
    }
    feed(f, (struct event){.kind = EVENT_WORKER_REGISTER, .reg = {.digest = 1}});
    assert_true(f->admit);
    feed(f, (struct event){.kind = EVENT_ADMITTED, .admitted = {.job = f->job}});
    for (uint32_t rank = 1; rank <= there; rank++) {
        say(f, (struct message){.kind = MESSAGE_GATHER,
                                .gather = {.kind = GATHER_REGISTER,
                                           .sequence = 1,
                                           .member = rank,
                                           .digest = 1,
                                           .payload = &step_bytes,
                                           .payload_bytes = sizeof(step_bytes)}});
    }
    *state = f;
    return 0;
}

static int setup_2(void **state)
{
    return setup_nodes(state, 1);
}

static int setup_3(void **state)
{
    return setup_nodes(state, 2);
}

static void begin_there(struct fixture *f, uint32_t id, uint64_t digest, uint64_t balance)
{
    say(f, (struct message){
               .kind = MESSAGE_COLLECT,
               .collect = {
                   .rank = 1, .id = id, .digest = digest, .balance = balance, .group = {{3}}}});
}

static void nodes_go_on_together_and_know_each_others_numbers(void **state)
{
    struct fixture *f = *state;

    begin(f, 0, 3, 8, 3);
    assert_int_equal(f->asked, 1); /* to make ready */
    assert_int_equal(f->going, 0);
    done(f, f->id); /* nobody can have finished it */
    assert_int_equal(f->words[0][3], 0);
    begin_there(f, 77, 7, 0);
    assert_int_equal(f->going, 1);
    assert_false(f->unbalanced);
    assert_true(f->go.ids[0] == f->id && f->go.ids[1] == 77);
    done(f, f->id);
    assert_int_equal(f->words[0][3], 8);
    /* The other way round, and with counts that do not fit. */
    begin_there(f, 78, 7, 5);
    assert_int_equal(f->asked, 1);
    begin(f, 0, 3, 9, 3);
    assert_int_equal(f->going, 2);
    assert_true(f->unbalanced);
    assert_int_equal(f->failures, 0);
}

/* Nodes tell each other 32 bits of a number, and 0 is none. */
static void numbers_that_nodes_tell_each_other_are_never_0(void **state)
{
    struct fixture *f = *state;

    f->engine->jobs[0]->collectives_open.last = UINT32_MAX;
    begin(f, 0, 0, 1, 3);
    begin_there(f, 1, 7, 0);
    assert_int_equal(f->failures, 0);
    assert_int_equal(f->going, 1);
    assert_int_equal(f->go.ids[0], 1);
    done(f, f->id);
    assert_int_equal(f->words[0][0], 1);
}

static void a_rank_of_another_node_that_is_missing_is_named(void **state)
{
    struct fixture *f = *state;

    begin(f, 0, 0, 1, 3);
    f->now_ns += 31 * SECOND;
    feed(f, (struct event){.kind = EVENT_TICK});
    assert_int_equal(f->end.code, SEQSYNC_ERR_TIMEOUT);
    assert_string_equal(f->end.text,
                        "rank 1 on node-b has not begun a collective of ranks 0,1 within 30 s");
}

static void begin_of(struct fixture *f, uint32_t rank, uint32_t id, uint64_t members)
{
    say(f,
        (struct message){.kind = MESSAGE_COLLECT,
                         .collect = {.rank = rank, .id = id, .digest = 7, .group = {{members}}}});
}

/* Rank 1 began a collective with its neighbour to overlap it, and hangs while it computes. */
static void who_began_one_in_its_node_may_still_be_late(void **state)
{
    struct fixture *f = *state;

    begin_of(f, 2, 1, 5);
    f->now_ns += 2 * SECOND;
    begin(f, 0, 0, 1, 3);
    f->now_ns += 4 * SECOND;
    begin_of(f, 1, 2, 6);
    f->now_ns += 26 * SECOND;
    feed(f, (struct event){.kind = EVENT_TICK});
    assert_string_equal(f->end.text,
                        "rank 1 on node-b has not begun a collective of ranks 0,1 within 30 s");
}

static void data_that_do_not_come_in_time_are_asked_about(void **state)
{
    struct fixture *f = *state;

    begin(f, 0, 0, 1, 3);
    begin_there(f, 1, 7, 0);
    f->now_ns += 30 * SECOND - 1;
    feed(f, (struct event){.kind = EVENT_TICK});
    assert_int_equal(f->late, 0);
    f->now_ns++;
    feed(f, (struct event){.kind = EVENT_TICK});
    assert_int_equal(f->late, 1);
    assert_false(f->late_again);
    /* Half a grace for who knows more. */
    f->now_ns += SECOND / 2 - 1;
    feed(f, (struct event){.kind = EVENT_TICK});
    assert_int_equal(f->late, 1);
    f->now_ns++;
    feed(f, (struct event){.kind = EVENT_TICK});
    assert_int_equal(f->late, 2);
    assert_true(f->late_again);
    assert_int_equal(f->failures, 0); /* io's answer ends the job */
}

/* Rank 0 waits for the other node, and so longer than it would for its own. To find that out takes
 * time, which is not spent after each event while nobody is late. */
static void expect_no_look_before_the_deadline(struct fixture *f, struct event event)
{
    const struct engine_job *job = f->engine->jobs[0];

    feed(f, event);
    f->now_ns += 30 * SECOND;
    assert_int_equal(engine_job_deadline_ns(f->engine, job), f->now_ns);
    feed(f, (struct event){.kind = EVENT_TICK});
    assert_int_equal(f->failures, 0);
    assert_int_equal(engine_job_deadline_ns(f->engine, job), f->now_ns + SECOND);
}

static void who_is_late_for_a_step_is_looked_for_at_the_deadline(void **state)
{
    expect_no_look_before_the_deadline(
        *state, (struct event){.kind = EVENT_WORKER_BEGIN, .begin = {.step = 1}});
}

static void who_is_late_for_all_is_looked_for_at_the_deadline(void **state)
{
    expect_no_look_before_the_deadline(
        *state, (struct event){.kind = EVENT_WORKER_REDUCE, .reduce = {.sequence = 1}});
}

static void a_node_that_breaks_the_order_is_named(void **state)
{
    struct fixture *f = *state;

    begin_there(f, 0, 7, 0);
    assert_int_equal(f->end.code, SEQSYNC_ERR_PROTOCOL);
    assert_int_equal(f->end.node, 1);
}

int main(int argc, char **argv)
{
#define TEST_2(name) cmocka_unit_test_setup_teardown(name, setup_2, teardown)
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
    const struct CMUnitTest tests[] = {
        TEST(nothing_is_asked_before_all_members_have_come),
        TEST(the_kth_of_a_group_meets_the_kth_of_every_member),
        TEST(a_rank_alone_is_a_group),
        TEST(a_slot_that_is_under_way_is_not_given_twice),
        TEST(all_slots_of_all_ranks_may_wait),
        TEST(who_differs_is_named),
        TEST(who_is_missing_is_named_at_the_deadline_of_the_oldest),
        TEST(who_is_missing_but_waits_itself_is_not_named),
        TEST(ranks_that_wait_in_a_ring_do_not_wait_for_ever),
        TEST(who_is_held_up_again_and_again_is_named_in_the_end),
        TEST(one_that_io_works_at_has_no_deadline),
        TEST(a_member_that_leaves_is_named),
        TEST(who_gives_up_says_why_and_for_whom_the_job_waits),
        TEST(a_member_that_has_left_is_named),
        TEST(a_stranger_in_the_group_is_named),
        TEST(an_answer_that_nobody_asked_for_is_dropped),
        TEST_2(nodes_go_on_together_and_know_each_others_numbers),
        TEST_2(numbers_that_nodes_tell_each_other_are_never_0),
        TEST_2(a_rank_of_another_node_that_is_missing_is_named),
        cmocka_unit_test_setup_teardown(who_began_one_in_its_node_may_still_be_late, setup_3,
                                        teardown),
        TEST_2(data_that_do_not_come_in_time_are_asked_about),
        TEST_2(who_is_late_for_a_step_is_looked_for_at_the_deadline),
        TEST_2(who_is_late_for_all_is_looked_for_at_the_deadline),
        TEST_2(a_node_that_breaks_the_order_is_named),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("collective", tests, NULL, NULL);
}
