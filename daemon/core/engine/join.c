#include "daemon/core/engine/join.h"

#include "daemon/base/err.h"
#include "daemon/core/engine/engine_state.h"
#include "daemon/core/engine/fail.h"

#include <stdio.h>
#include <stdlib.h>

/* The library waits long enough for join timeouts up to this without being told. */
#define JOIN_UNTOLD_MS 300000U

/* ---- places ---- */

static struct join *join_find(struct engine *engine, const char *name)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        struct join *join = &engine->joins.items[i];
        if (join->count > 0 && strcmp(join->name, name) == 0) {
            return join;
        }
    }
    return NULL;
}

static struct join_worker *join_find_worker(const struct engine *engine, uint32_t handle,
                                            struct join **ret_join)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        struct join *join = (struct join *)(uintptr_t)&engine->joins.items[i];
        for (uint32_t k = 0; join->count > 0 && k < SEQSYNC_LOCAL_RANKS_MAX; k++) {
            if (join->workers[k].used && join->workers[k].worker == handle) {
                *ret_join = join;
                return &join->workers[k];
            }
        }
    }
    return NULL;
}

static struct join_worker *join_find_rank(struct join *join, uint32_t rank)
{
    for (uint32_t k = 0; k < SEQSYNC_LOCAL_RANKS_MAX; k++) {
        if (join->workers[k].used && join->workers[k].rank == rank) {
            return &join->workers[k];
        }
    }
    return NULL;
}

enum join_outcome { JOIN_FULL = 1 };

/* A free place under that name. 0, JOIN_FULL, or -ENOMEM. */
static int join_place(struct engine *engine, const char *name, struct join **ret_join,
                      struct join_worker **ret_worker)
{
    struct join *join = join_find(engine, name);

    for (uint32_t i = 0; i < ENGINE_JOBS_MAX && join == NULL; i++) {
        if (engine->joins.items[i].count == 0) {
            engine_use_slot(engine, i);
            join = &engine->joins.items[i];
        }
    }
    if (join == NULL) {
        return JOIN_FULL;
    }
    if (join->views == NULL) {
        join->views = calloc(SEQSYNC_RANKS_MAX, sizeof(struct rank_view));
        if (join->views == NULL) {
            return err_origin(-ENOMEM);
        }
    }
    for (uint32_t k = 0; k < SEQSYNC_LOCAL_RANKS_MAX; k++) {
        if (!join->workers[k].used) {
            *ret_join = join;
            *ret_worker = &join->workers[k];
            return 0;
        }
    }
    return JOIN_FULL;
}

static void join_remove(struct join *join, struct join_worker *worker)
{
    *worker = (struct join_worker){.used = false};
    join->count--;
}

/* ---- talking to the conductor ---- */

static void join_announce(struct engine *engine, const struct join *join,
                          struct join_worker *worker, bool leave)
{
    struct message_join body = {.rank = worker->rank,
                                .world_size = worker->world_size,
                                .nonfinite = worker->nonfinite,
                                .min_ranks = worker->min_ranks,
                                .generation = worker->generation,
                                .uid = join->uid,
                                .step_timeout_ms = worker->step_timeout_ms,
                                .join_timeout_ms = worker->join_timeout_ms,
                                .leave = leave};

    snprintf(body.job, sizeof(body.job), "%s", join->name);
    memcpy(body.slurm_name, join->slurm_name, sizeof(body.slurm_name));
    worker->sent = !leave;
    if (engine_conducts(engine)) {
        forming_join(engine, engine->config.node, worker->ticket, &body);
        return;
    }
    struct message *message = outbox_message(&engine->out, MESSAGE_JOIN);
    message->job = worker->ticket;
    message->join = body;
    outbox_send(&engine->out, engine->conductor, message);
}

/* Tells the worker why, and forgets it. */
static void join_dismiss(struct engine *engine, struct join *join, struct join_worker *worker,
                         const struct job_end *why)
{
    struct job_end *end = outbox_end(&engine->out);

    *end = *why;
    outbox_trace_job(&engine->out, TRACE_NOTICE, join->name, (int32_t)worker->rank,
                     "rank %u is turned away: %s", worker->rank, end->text);
    outbox_fail_worker(&engine->out, worker->worker, end);
    join_remove(join, worker);
}

/* ---- timeouts ---- */

static uint64_t timeout_max_ns(const struct engine *engine, uint64_t default_ns)
{
    const uint64_t max_ns = engine->config.job_timeout_max_ns;

    return max_ns > default_ns ? max_ns : default_ns;
}

/* The timeout of a worker that asks for @asked_ms, or 0 for the default. */
static uint32_t timeout_ms(const struct engine *engine, const struct event *event,
                           uint32_t asked_ms, uint64_t default_ns)
{
    const uint64_t raised_ns = engine_earlier(event->hello.default_timeout_ms * ENGINE_MS,
                                              timeout_max_ns(engine, default_ns));
    const uint64_t ns = raised_ns > default_ns ? raised_ns : default_ns;

    return asked_ms != 0 ? asked_ms : (uint32_t)((ns + ENGINE_MS - 1) / ENGINE_MS);
}

static bool timeout_is_allowed(const struct engine *engine, const struct event *event, bool step,
                               struct job_end *ret)
{
    const struct engine_config *config = &engine->config;
    const uint64_t asked_ns =
        (step ? event->hello.step_timeout_ms : event->hello.join_timeout_ms) * ENGINE_MS;
    const uint64_t max_ns =
        timeout_max_ns(engine, step ? config->step_timeout_ns : config->join_timeout_ns);

    if (asked_ns > max_ns) {
        fail_join_too_long(ret, event->hello.rank, (int32_t)config->node, step, asked_ns, max_ns);
    }
    return asked_ns <= max_ns;
}

static void join_wait_for(struct engine *engine, struct join_worker *worker, uint32_t ms)
{
    if (ms <= worker->join_timeout_ms) {
        return;
    }
    worker->join_timeout_ms = ms;
    if (ms > JOIN_UNTOLD_MS) {
        struct action *action = outbox_action(&engine->out, ACTION_FORMING);
        action->forming.worker = worker->worker;
        action->forming.join_timeout_ms = ms;
    }
}

void join_extend(struct engine *engine, const struct message_join *longer)
{
    struct join *join = join_find(engine, longer->job);

    if (join == NULL || join->uid != longer->uid) {
        engine_drop(engine, "a join timeout of a job that nobody waits for");
        return;
    }
    for (uint32_t k = 0; k < SEQSYNC_LOCAL_RANKS_MAX; k++) {
        if (join->workers[k].used) {
            join_wait_for(engine, &join->workers[k], longer->join_timeout_ms);
        }
    }
}

/* ---- hello ---- */

static void join_reject_hello(struct engine *engine, const struct event *event,
                              const struct job_end *why)
{
    struct job_end *end = outbox_end(&engine->out);

    *end = *why;
    outbox_trace_job(&engine->out, TRACE_NOTICE, event->hello.job, (int32_t)event->hello.rank,
                     "rank %u is turned away: %s", event->hello.rank, end->text);
    outbox_fail_worker(&engine->out, event->hello.worker, end);
}

/* Whether a living worker of this node is that rank of that job already. */
static bool rank_is_here(struct engine *engine, const char *job, uint32_t rank)
{
    const struct engine_job *running = engine_running(engine, job);
    const int32_t local =
        running != NULL ? engine_job_local(running, engine_job_rank(running, rank)) : -1;
    struct join *join = join_find(engine, job);

    return (join != NULL && join_find_rank(join, rank) != NULL) ||
           (local >= 0 && engine_job_is_live(running) && running->locals[local].here &&
            !running->locals[local].left);
}

/* Whether the hello can be taken at all; fills @ret if not. */
static bool hello_is_acceptable(struct engine *engine, const struct event *event,
                                struct job_end *ret)
{
    const struct engine_config *config = &engine->config;
    const struct liveness_peer *conductor = &engine->liveness.peers[engine->conductor];

    if (event->hello.world_size == 0 || event->hello.world_size > SEQSYNC_RANKS_MAX ||
        event->hello.rank >= event->hello.world_size) {
        fail_join_order(ret, "a worker joins with a rank that its world size does not have");
        return false;
    }
    const struct join *join = join_find(engine, event->hello.job);
    if (join != NULL && join->uid != event->hello.uid) {
        fail_join_stranger(ret, event->hello.job, event->hello.rank, (int32_t)config->node,
                           event->hello.uid);
        return false;
    }
    if (rank_is_here(engine, event->hello.job, event->hello.rank)) {
        fail_join_duplicate(ret, event->hello.job, event->hello.rank, (int32_t)config->node,
                            config->node_names[config->node]);
        return false;
    }
    /* A worker of an elastic job waits for the conductor. */
    if (!engine_conducts(engine) && !conductor->up && conductor->known &&
        event->hello.min_ranks == 0) {
        const char *why = event->hello.conductor_down;
        fail_conductor_unreachable(ret, config->node_names, engine->conductor,
                                   why != NULL && why[0] != '\0' ? why : conductor->reason);
        return false;
    }
    return timeout_is_allowed(engine, event, /* step= */ true, ret) &&
           timeout_is_allowed(engine, event, /* step= */ false, ret);
}

void join_hello(struct engine *engine, const struct event *event)
{
    struct join_worker *worker = NULL;
    struct join *join = NULL;
    struct job_end end;

    if (!hello_is_acceptable(engine, event, &end)) {
        join_reject_hello(engine, event, &end);
        return;
    }
    const int r = join_place(engine, event->hello.job, &join, &worker);
    if (r != 0) {
        if (r < 0) {
            fail_join_memory(&end, event->hello.job, event->hello.rank,
                             (int32_t)engine->config.node,
                             engine->config.node_names[engine->config.node]);
        } else {
            fail_join_capacity(&end, event->hello.job, event->hello.rank,
                               (int32_t)engine->config.node,
                               "this node has no room for another worker that waits");
        }
        join_reject_hello(engine, event, &end);
        return;
    }
    if (join->count++ == 0) {
        snprintf(join->name, sizeof(join->name), "%s", event->hello.job);
        snprintf(join->slurm_name, sizeof(join->slurm_name), "%s",
                 event->hello.slurm_name != NULL ? event->hello.slurm_name : "");
        join->uid = event->hello.uid;
    }
    *worker = (struct join_worker){
        .used = true,
        .worker = event->hello.worker,
        .rank = event->hello.rank,
        .world_size = event->hello.world_size,
        .nonfinite = event->hello.nonfinite,
        .min_ranks = event->hello.min_ranks,
        .generation = event->hello.generation,
        .pid = event->hello.pid,
        .ticket = engine->term << JOIN_TERM_SHIFT | ++engine->joins.last_ticket,
        .since_ns = engine->now_ns,
        .step_timeout_ms = timeout_ms(engine, event, event->hello.step_timeout_ms,
                                      engine->config.step_timeout_ns)};
    join_wait_for(
        engine, worker,
        timeout_ms(engine, event, event->hello.join_timeout_ms, engine->config.join_timeout_ns));
    if (liveness_is_up(&engine->liveness, engine->conductor)) {
        join_announce(engine, join, worker, /* leave= */ false);
    }
}

/* ---- going ---- */

bool join_has(const struct engine *engine, uint32_t worker)
{
    struct join *join;

    return join_find_worker(engine, worker, &join) != NULL;
}

void join_lost(struct engine *engine, uint32_t handle)
{
    struct join *join;
    struct join_worker *worker = join_find_worker(engine, handle, &join);

    if (worker == NULL) {
        return;
    }
    if (worker->sent) {
        join_announce(engine, join, worker, /* leave= */ true);
    }
    join_remove(join, worker);
}

void join_refuse(struct engine *engine, uint32_t handle, const struct job_end *end)
{
    struct join *join;
    struct join_worker *worker = join_find_worker(engine, handle, &join);

    if (worker == NULL) {
        return;
    }
    if (worker->sent) {
        join_announce(engine, join, worker, /* leave= */ true);
    }
    join_dismiss(engine, join, worker, end);
}

void join_refuse_ticket(struct engine *engine, uint64_t ticket, const struct job_end *end)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        struct join *join = &engine->joins.items[i];
        for (uint32_t k = 0; join->count > 0 && k < SEQSYNC_LOCAL_RANKS_MAX; k++) {
            if (join->workers[k].used && join->workers[k].ticket == ticket) {
                join_dismiss(engine, join, &join->workers[k], end);
                return;
            }
        }
    }
    engine_drop(engine, "a refusal of a worker that is gone");
}

void join_cancel(struct engine *engine, const char *job, uint32_t uid, const struct job_end *end)
{
    struct join *join = join_find(engine, job);

    for (uint32_t k = 0; join != NULL && join->uid == uid && k < SEQSYNC_LOCAL_RANKS_MAX; k++) {
        if (join->workers[k].used) {
            join_refuse(engine, join->workers[k].worker, end);
        }
    }
}

bool join_take(struct engine *engine, const struct entry *formed, uint32_t rank,
               struct join_worker *ret)
{
    struct join *join = join_find(engine, formed->formed.name);
    struct join_worker *worker =
        join != NULL ? join_find_rank(join, entry_seat(formed, rank)) : NULL;

    /* Who joined may have gone, and another user's worker, or one of the next run, wait instead. */
    if (worker == NULL || join->uid != formed->formed.uid ||
        worker->min_ranks != formed->formed.min_ranks ||
        (worker->min_ranks == 0 && worker->world_size != formed->formed.world_size) ||
        worker->nonfinite != formed->formed.nonfinite) {
        return false;
    }
    *ret = *worker;
    join_remove(join, worker);
    return true;
}

/* ---- the conductor ---- */

void join_conductor_up(struct engine *engine)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        struct join *join = &engine->joins.items[i];
        for (uint32_t k = 0; join->count > 0 && k < SEQSYNC_LOCAL_RANKS_MAX; k++) {
            if (join->workers[k].used && !join->workers[k].sent) {
                join_announce(engine, join, &join->workers[k], /* leave= */ false);
            }
        }
    }
}

void join_conductor_lost(struct engine *engine, const char *how)
{
    struct job_end end;

    fail_conductor_lost(&end, engine->config.node_names, engine->conductor, how);
    for (uint32_t i = 0; i < engine->slots; i++) {
        struct join *join = &engine->joins.items[i];
        for (uint32_t k = 0; join->count > 0 && k < SEQSYNC_LOCAL_RANKS_MAX; k++) {
            struct join_worker *worker = &join->workers[k];
            if (worker->used) {
                /* It may still hear us. */
                join_announce(engine, join, worker, /* leave= */ true);
                join_dismiss(engine, join, worker, &end);
            }
        }
    }
}

/* ---- deadlines ---- */

/* The conductor names who is missing when its own time is up: its word is waited for a little. */
static uint64_t worker_deadline_ns(const struct join_worker *worker)
{
    const uint64_t timeout_ns = worker->join_timeout_ms * ENGINE_MS;

    return engine_after(worker->since_ns, timeout_ns + (worker->sent ? timeout_ns / 4 : 0));
}

uint64_t join_deadline_ns(const struct engine *engine)
{
    uint64_t deadline = UINT64_MAX;

    for (uint32_t i = 0; i < engine->slots; i++) {
        const struct join *join = &engine->joins.items[i];
        for (uint32_t k = 0; join->count > 0 && k < SEQSYNC_LOCAL_RANKS_MAX; k++) {
            if (join->workers[k].used) {
                deadline = engine_earlier(deadline, worker_deadline_ns(&join->workers[k]));
            }
        }
    }
    return deadline;
}

void join_tick(struct engine *engine)
{
    const char *reason = engine->liveness.peers[engine->conductor].reason;
    struct job_end end;

    for (uint32_t i = 0; i < engine->slots; i++) {
        struct join *join = &engine->joins.items[i];
        for (uint32_t k = 0; join->count > 0 && k < SEQSYNC_LOCAL_RANKS_MAX; k++) {
            struct join_worker *worker = &join->workers[k];
            if (!worker->used || engine->now_ns < worker_deadline_ns(worker)) {
                continue;
            }
            if (worker->sent) {
                fail_no_answer(&end, engine->config.node_names, engine->conductor,
                               worker->join_timeout_ms * ENGINE_MS, FAIL_RAISE_JOIN);
                join_announce(engine, join, worker, /* leave= */ true);
            } else {
                fail_conductor_unreachable(&end, engine->config.node_names, engine->conductor,
                                           reason);
            }
            join_dismiss(engine, join, worker, &end);
        }
    }
}
