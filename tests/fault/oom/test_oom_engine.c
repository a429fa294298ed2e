/*
 * The engine with the n-th allocation failing, for every n, from its making to the commit of a
 * step: the worker is told, in words, that there is no memory, the job ends for everybody, nothing
 * is left behind, and the same engine takes the next job.
 */
#include "daemon/core/engine/engine_api.h"
#include "tests/fault/oom/test_oom.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>
#include <errno.h>
#include <seqsync/status.h>
#include <string.h>

static const char *const node_names[] = {"node-a"};
static const int64_t tokens[] = {4};
static const struct step_reads reads[] = {{.remote_rows = 0}};
static const struct step_return returns[] = {{.holder = 0}};
static const struct step_shape shape = {
    .spaces = {{.returns = returns, .reads = reads, .return_count = 1}, {.reads = reads}},
    .local_tokens = tokens,
    .local_area = tokens,
    .plan_digest = 1};

struct scene {
    struct engine *engine;
    struct event answers[8]; /* of io */
    uint32_t answer_count;
    struct entry entries[4];
    uint32_t entry_count;
    enum reply_kind reply; /* last one */
    int32_t code;          /* of a failure */
    char text[MESSAGE_TEXT_MAX];
    bool closed;
    int32_t held; /* jobs that io has: it makes one before the engine hears that it is formed */
};

static void take(struct scene *scene, const struct action *action)
{
    switch (action->kind) {
    case ACTION_REPLY:
        scene->reply = action->reply.kind;
        if (action->reply.kind == REPLY_FAILURE) {
            scene->code = action->reply.end->code;
            strcpy(scene->text, action->reply.end->text);
        }
        return;
    case ACTION_CLOSE:
        scene->closed = true;
        return;
    case ACTION_PROPOSE:
        assert_true(scene->entry_count < 4);
        scene->entries[scene->entry_count++] = *action->entry;
        return;
    case ACTION_END:
        scene->held--;
        return;
    case ACTION_ADMIT:
        scene->answers[scene->answer_count++] =
            (struct event){.kind = EVENT_ADMITTED, .admitted = {.job = action->job.job}};
        return;
    case ACTION_PLAN:
        scene->answers[scene->answer_count++] = (struct event){
            .kind = EVENT_PLANNED,
            .planned = {.job = action->job.job, .step = action->job.step, .shape = &shape}};
        return;
    case ACTION_SUM:
        scene->answers[scene->answer_count++] =
            (struct event){.kind = EVENT_SUMMED,
                           .summed = {.job = action->sum.job,
                                      .step = action->sum.step,
                                      .kind = action->sum.kind,
                                      .id = action->sum.id,
                                      .part = action->sum.part,
                                      .piece = action->sum.piece,
                                      .rank = -1}};
        return;
    default:
        return;
    }
}

/* With all that follows from it, committed entries first. */
static void feed(struct scene *scene, struct event event)
{
    struct actions actions;

    engine_step(scene->engine, &event, &actions);
    for (uint32_t i = 0; i < actions.count; i++) {
        take(scene, &actions.items[i]);
    }
    while (scene->entry_count > 0) {
        struct entry entry = scene->entries[--scene->entry_count];
        scene->held += entry.kind == ENTRY_JOB_FORMED;
        feed(scene, (struct event){.kind = EVENT_COMMITTED, .entry = &entry});
    }
    while (scene->answer_count > 0) {
        feed(scene, scene->answers[--scene->answer_count]);
    }
}

static void feed_register(struct scene *scene)
{
    static const uint8_t zero[1], roles[1] = {SEQSYNC_PARTIAL};
    static const uint64_t row_bytes[1] = {64};
    static const uint32_t pieces[1] = {3};

    feed(scene, (struct event){.kind = EVENT_WORKER_REGISTER,
                               .reg = {.worker = 1,
                                       .digest = 1,
                                       .exchange_count = 1,
                                       .bucket_count = 1,
                                       .exchange_spaces = zero,
                                       .exchange_forward_only = zero,
                                       .exchange_row_bytes = row_bytes,
                                       .bucket_roles = roles,
                                       .bucket_pieces = pieces}});
}

static void feed_ready(struct scene *scene, enum ready_kind kind)
{
    feed(scene, (struct event){.kind = EVENT_WORKER_READY,
                               .ready = {.worker = 1, .kind = kind, .sequence = 1, .count = 4}});
}

/* One worker's job, from its Hello to its end; true if it came to that without a failure. */
static bool live_a_job(struct scene *scene)
{
    scene->reply = 0;
    scene->closed = false;
    feed(scene, (struct event){.kind = EVENT_WORKER_HELLO,
                               .hello = {.worker = 1, .job = "job", .world_size = 1, .pid = 9}});
    if (scene->reply == REPLY_WELCOME) {
        feed_register(scene);
    }
    if (scene->reply == REPLY_REGISTERED) {
        feed(scene, (struct event){.kind = EVENT_WORKER_BEGIN, .begin = {.worker = 1, .step = 1}});
    }
    if (scene->reply == REPLY_STEP_START) {
        feed_ready(scene, READY_KV);
        feed_ready(scene, READY_RETURN);
        feed_ready(scene, READY_GRADIENT);
        feed(scene, (struct event){
                        .kind = EVENT_WORKER_COMMIT,
                        .commit = {.worker = 1, .step = 1, .area = 4, .report = {.tokens = 4}}});
    }
    if (scene->reply == REPLY_COMMITTED) {
        feed(scene, (struct event){.kind = EVENT_WORKER_LEAVE, .worker = {.worker = 1}});
    }
    assert_int_equal(scene->held, 0);
    return scene->reply == REPLY_COMMITTED;
}

/* Whoever may not go on has been told why, and what is left of the job is an entry for seqctl. */
static void expect_refusal(struct scene *scene, uint32_t n)
{
    struct job_view views[2];

    if (scene->reply != REPLY_FAILURE || !scene->closed ||
        (scene->code != SEQSYNC_ERR_NO_MEMORY && scene->code != SEQSYNC_ERR_NO_CAPACITY) ||
        strstr(scene->text, "memory") == NULL) {
        fail_msg("allocation %u: reply %d, code %d: %s", n, (int)scene->reply, scene->code,
                 scene->text);
    }
    const uint32_t count = engine_jobs(scene->engine, views, 2);
    for (uint32_t i = 0; i < count; i++) {
        assert_true(views[i].state == JOB_FAILED || views[i].state == JOB_ENDED);
    }
}

static void every_failed_allocation_is_a_clear_refusal(void **state)
{
    const struct engine_config config = {.node_count = 1,
                                         .node_names = node_names,
                                         .join_timeout_ns = 1000000,
                                         .step_timeout_ns = 1000000,
                                         .peer_silence_ns = 1000000,
                                         .ping_interval_ns = 1000000};
    const int64_t live = oom_live();
    uint32_t n = 0, refused = 0;
    bool done = false;

    (void)state;
    while (!done) {
        struct scene scene = {.engine = NULL};
        assert_true(++n < 1000);
        oom_arm(n);
        const int r = engine_new(&config, 1, &scene.engine);
        if (r < 0) {
            assert_int_equal(r, -ENOMEM);
            assert_int_equal(oom_live(), live);
            continue;
        }
        done = live_a_job(&scene);
        assert_int_equal(done, !oom_has_struck());
        oom_arm(0);
        if (!done) {
            refused++;
            expect_refusal(&scene, n);
        }
        assert_true(live_a_job(&scene));
        engine_free(scene.engine);
        assert_int_equal(oom_live(), live);
    }
    assert_true(refused > 10); /* beyond the making of the engine */
}

/* TIGER_STYLE: a step allocates nothing, so that it cannot lack memory. */
static void a_step_allocates_nothing(void **state)
{
    const struct engine_config config = {.node_count = 1,
                                         .node_names = node_names,
                                         .join_timeout_ns = 1000000,
                                         .step_timeout_ns = 1000000,
                                         .peer_silence_ns = 1000000,
                                         .ping_interval_ns = 1000000};
    struct scene scene = {.engine = NULL};

    (void)state;
    assert_int_equal(engine_new(&config, 1, &scene.engine), 0);
    feed(&scene, (struct event){.kind = EVENT_WORKER_HELLO,
                                .hello = {.worker = 1, .job = "job", .world_size = 1, .pid = 9}});
    feed_register(&scene);
    assert_int_equal(scene.reply, REPLY_REGISTERED);
    oom_arm(1);
    feed(&scene, (struct event){.kind = EVENT_WORKER_BEGIN, .begin = {.worker = 1, .step = 1}});
    feed_ready(&scene, READY_KV);
    feed_ready(&scene, READY_RETURN);
    feed_ready(&scene, READY_GRADIENT);
    feed(&scene,
         (struct event){.kind = EVENT_WORKER_COMMIT,
                        .commit = {.worker = 1, .step = 1, .area = 4, .report = {.tokens = 4}}});
    assert_int_equal(scene.reply, REPLY_COMMITTED);
    assert_false(oom_has_struck());
    oom_arm(0);
    engine_free(scene.engine);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(every_failed_allocation_is_a_clear_refusal),
        cmocka_unit_test(a_step_allocates_nothing),
    };

    return cmocka_run_group_tests_name("oom_engine", tests, NULL, NULL);
}
