/*
 * Takes each event to the object that it is about. What is about something that is no more (an
 * ended job, a worker that is gone, an older generation) is dropped here, in one place, and
 * counted.
 */
#include "daemon/core/types/engine.h"

#include "daemon/base/err.h"
#include "daemon/core/engine/engine_api.h"
#include "daemon/core/engine/engine_state.h"
#include "daemon/core/engine/fail.h"
#include "daemon/core/engine/meeting.h"
#include "daemon/core/engine/work.h"

#include <assert.h>
#include <seqsync/status.h>
#include <stdlib.h>

/* ---- life ---- */

int engine_new(const struct engine_config *config, uint64_t now_ns, struct engine **ret)
{
    struct engine *engine = calloc(1, sizeof(*engine));

    assert(config->node_count >= 1 && config->node_count <= SEQSYNC_NODES_MAX);
    assert(config->node < config->node_count);
    if (engine == NULL) {
        return err_origin(-ENOMEM);
    }
    engine->config = *config;
    engine->now_ns = now_ns;
    /* No conductor may give a number that another one gave. These fit a double, as JSON needs. */
    engine->formings.last_job = config->incarnation != 0 ? config->incarnation >> 12 : now_ns;
    engine->conductor = config->conductor;
    engine->term = config->term;
    liveness_init(&engine->liveness, config->node, config->node_count, config->peer_silence_ns,
                  config->ping_interval_ns);
    const int r = outbox_init(&engine->out);
    if (r < 0) {
        free(engine);
        return err_trace(r);
    }
    *ret = engine;
    return 0;
}

struct engine *engine_free(struct engine *engine)
{
    if (engine == NULL) {
        return NULL;
    }
    for (uint32_t i = 0; i < engine->slots; i++) {
        engine_job_free(engine->jobs[i]);
        free(engine->joins.items[i].views);
        free(engine->formings.items[i].views);
    }
    outbox_deinit(&engine->out);
    free(engine);
    return NULL;
}

void engine_drop(struct engine *engine, const char *what)
{
    engine->dropped++;
    outbox_trace(&engine->out, TRACE_DEBUG, "%s is dropped", what);
}

/* ---- finding ---- */

struct engine_job *engine_running(const struct engine *engine, const char *name)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        struct engine_job *job = engine->jobs[i];
        if (job != NULL && job->state == JOB_RUNNING && strcmp(job->name, name) == 0) {
            return job;
        }
    }
    return NULL;
}

/* The running job of that number, or NULL. */
static struct engine_job *find_job(const struct engine *engine, uint64_t id)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        struct engine_job *job = engine->jobs[i];
        if (job != NULL && job->id == id && job->state == JOB_RUNNING) {
            return job;
        }
    }
    return NULL;
}

/* The job in which a connected worker is, or NULL. */
static struct engine_job *find_worker(const struct engine *engine, uint32_t worker,
                                      uint32_t *ret_local)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        struct engine_job *job = engine->jobs[i];
        for (uint32_t k = 0; job != NULL && job->state == JOB_RUNNING && k < job->local_count;
             k++) {
            if (job->locals[k].here && job->locals[k].worker == worker) {
                *ret_local = k;
                return job;
            }
        }
    }
    return NULL;
}

/* ---- workers ---- */

static void on_hello(struct engine *engine, const struct event *event)
{
    /* Handles count up, so most are known to be new without a search through all workers. */
    if (event->hello.worker > engine->worker_max) {
        engine->worker_max = event->hello.worker;
        join_hello(engine, event);
        return;
    }
    uint32_t local;
    struct engine_job *job = find_worker(engine, event->hello.worker, &local);
    struct job_end end;

    if (job != NULL) {
        fail_rank(&end, &job->roster, job->locals[local].rank, SEQSYNC_ERR_INVALID,
                  "joins a second time");
        engine_job_fail(engine, job, &end);
    } else if (join_has(engine, event->hello.worker)) {
        fail_join_order(&end, "a worker joins a second time");
        join_refuse(engine, event->hello.worker, &end);
    } else {
        join_hello(engine, event);
    }
}

/* Every worker event but HELLO begins with its handle. */
static uint32_t event_worker(const struct event *event)
{
    switch (event->kind) {
    case EVENT_WORKER_REGISTER:
        return event->reg.worker;
    case EVENT_WORKER_LAYERS:
        return event->layers.worker;
    case EVENT_WORKER_BEGIN:
        return event->begin.worker;
    case EVENT_WORKER_READY:
        return event->ready.worker;
    case EVENT_WORKER_REDUCE:
        return event->reduce.worker;
    case EVENT_WORKER_COLLECT:
        return event->collect.worker;
    case EVENT_WORKER_COMMIT:
        return event->commit.worker;
    case EVENT_WORKER_PAUSE:
        return event->pause.worker;
    default:
        return event->worker.worker;
    }
}

static void on_joined_worker(struct engine *engine, struct engine_job *job, uint32_t local,
                             const struct event *event)
{
    switch (event->kind) {
    case EVENT_WORKER_REGISTER:
        engine_job_register(engine, job, local, event);
        return;
    case EVENT_WORKER_LAYERS:
        engine_job_add_layers(engine, job, local, event);
        return;
    case EVENT_WORKER_BEGIN:
        step_begin(engine, job, local, event->begin.step, event->begin.digest);
        return;
    case EVENT_WORKER_READY:
        work_ready(engine, job, local, event);
        return;
    case EVENT_WORKER_REDUCE:
        engine_job_reduce(engine, job, local, event);
        return;
    case EVENT_WORKER_COLLECT:
        collective_begin(engine, job, local, event);
        return;
    case EVENT_WORKER_COMMIT:
        step_commit(engine, job, local, event);
        return;
    default:
        engine_job_leave(engine, job, local, event->worker.code, event->worker.text);
    }
}

static void on_worker(struct engine *engine, const struct event *event)
{
    const uint32_t worker = event_worker(event);
    uint32_t local;
    struct engine_job *job = find_worker(engine, worker, &local);
    struct job_end end;

    if (job == NULL && join_has(engine, worker)) {
        if (event->kind == EVENT_WORKER_LEAVE) {
            join_lost(engine, worker);
            outbox_close(&engine->out, worker);
            return;
        }
        fail_join_order(&end, "a worker begins to work before it was welcomed");
        join_refuse(engine, worker, &end);
    } else if (job == NULL || !engine_job_is_live(job)) {
        engine_drop(engine, "the word of a worker whose job has ended");
    } else if (event->kind == EVENT_WORKER_PAUSE) { /* a poll is no progress of the job */
        pause_worker(engine, job, event->pause.paused);
    } else {
        stall_progress(&job->stall, 1, engine->now_ns);
        on_joined_worker(engine, job, local, event);
    }
}

static void on_worker_lost(struct engine *engine, const struct event *event)
{
    const uint32_t worker = event->worker.worker;
    uint32_t local;
    struct engine_job *job = find_worker(engine, worker, &local);

    if (job == NULL) {
        join_lost(engine, worker);
    } else if (engine_job_is_live(job)) {
        engine_job_worker_lost(engine, job, local, event->worker.code, event->worker.text);
    } else {
        job->locals[local].here = false;
    }
}

/* ---- peers ---- */

/* A node that was away learns which jobs run on others, so that seqctl gets an answer there. */
static void tell_running(struct engine *engine, uint32_t node)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        const struct engine_job *job = engine->jobs[i];
        if (job != NULL && engine_job_is_live(job) && !job->conduct->ending &&
            !rank_set_has(&job->nodes, node)) {
            engine_job_entry(job, engine->now_ns,
                             outbox_tell(&engine->out, node, ENTRY_JOB_FORMED));
        }
    }
}

/* What the conductor says of jobs that this node takes no part in is lost: it tells anew of those
 * that still run when it is back. */
static void forget_jobs(struct engine *engine)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        const struct engine_job *job = engine->jobs[i];
        if (job != NULL && job->state == JOB_RUNNING && job->local_count == 0) {
            engine->jobs[i] = engine_job_free(engine->jobs[i]);
        }
    }
}

static void on_peer_up(struct engine *engine, uint32_t node)
{
    outbox_trace(&engine->out, TRACE_INFO, "node %s is up", engine->config.node_names[node]);
    if (node == engine->conductor) {
        join_conductor_up(engine);
    } else if (engine_conducts(engine)) {
        tell_running(engine, node);
    }
    for (uint32_t i = 0; i < engine->slots; i++) {
        if (engine->jobs[i] != NULL && engine_job_is_live(engine->jobs[i])) {
            engine_job_meet(engine, engine->jobs[i]);
        }
    }
}

/* Whether a job that we have ranks of, or conduct, ends because @node is lost: not at the end of a
 * run, when the nodes are shut down one after another. */
static bool ends_a_job(const struct engine *engine, uint32_t node)
{
    bool ends = false;

    for (uint32_t i = 0; i < engine->slots; i++) {
        const struct engine_job *job = engine->jobs[i];
        const bool running = job != NULL && job->state == JOB_RUNNING;
        const bool part = running && (node == engine->conductor || rank_set_has(&job->nodes, node));
        ends = ends || (part && (job->local_count > 0 || engine_conducts(engine)) &&
                        !engine_job_awaits(engine, job, node));
    }
    return ends;
}

/* Whether @job needs @node and cannot form again without it. */
static bool outlasts_silence(const struct engine *engine, const struct engine_job *job,
                             uint32_t node)
{
    return job != NULL && job->min_ranks == 0 && engine_job_is_live(job) &&
           (node == engine->conductor || rank_set_has(&job->nodes, node));
}

bool engine_needs(const struct engine *engine, uint32_t node)
{
    bool needed = false;

    for (uint32_t i = 0; i < engine->slots; i++) {
        needed |= outlasts_silence(engine, engine->jobs[i], node);
    }
    return needed;
}

static void on_peer_lost(struct engine *engine, uint32_t node)
{
    const char *how = engine->liveness.peers[node].reason;
    const bool awaited = engine->liveness.peers[node].awaited_ns != 0;
    const bool ends = ends_a_job(engine, node);

    outbox_trace(&engine->out, ends ? TRACE_WARNING : TRACE_INFO, "node %s is lost: %s%s",
                 engine->config.node_names[node], how,
                 awaited ? "; jobs that are not elastic wait for it"
                 : ends  ? "; ending the jobs it takes part in"
                         : "");
    for (uint32_t i = 0; i < engine->slots; i++) {
        if (engine->jobs[i] != NULL &&
            !(awaited && outlasts_silence(engine, engine->jobs[i], node))) {
            engine_job_peer_lost(engine, engine->jobs[i], node, how);
        }
    }
    if (node == engine->conductor) {
        join_conductor_lost(engine, how);
    } else if (engine_conducts(engine)) {
        forming_peer_lost(engine, node);
    }
}

/* Nothing more comes of what the node said until now, not even if it was only silent. */
static void on_peer_gone(struct engine *engine, uint32_t node, const char *how)
{
    if (liveness_lost(&engine->liveness, node, how)) {
        on_peer_lost(engine, node);
    }
    if (node == engine->conductor) {
        forget_jobs(engine);
    }
}

static void on_peer(struct engine *engine, const struct event *event)
{
    const uint32_t node = event->peer.node;

    assert(node < engine->config.node_count && node != engine->config.node);
    switch (event->kind) {
    case EVENT_PEER_UP:
        /* A new life of a node ends the old one, whether or not its end was noticed. */
        on_peer_gone(engine, node, "it has started anew");
        liveness_up(&engine->liveness, node, engine->now_ns);
        on_peer_up(engine, node);
        return;
    case EVENT_PEER_HEARD:
        if (liveness_heard(&engine->liveness, node, engine->now_ns)) {
            on_peer_up(engine, node);
        }
        return;
    default:
        on_peer_gone(engine, node, event->peer.text);
    }
}

/* Jobs and waiting workers end as if the former conductor were lost. */
static void leave_conductor(struct engine *engine)
{
    struct job_end end;

    fail_conductor_lost(&end, engine->config.node_names, engine->conductor, ENGINE_DEPOSED);
    forming_depose(engine, /* only_elastic= */ false);
    for (uint32_t i = 0; i < engine->slots; i++) {
        struct engine_job *job = engine->jobs[i];
        if (job != NULL && job->state == JOB_RUNNING && engine_conducts(engine)) {
            engine_job_fail(engine, job, &end);
            engine_job_end(engine, job, &job->end);
        } else if (job != NULL) {
            engine_job_peer_lost(engine, job, engine->conductor, ENGINE_DEPOSED);
        }
    }
    join_conductor_lost(engine, ENGINE_DEPOSED);
    forget_jobs(engine);
}

static void on_conductor(struct engine *engine, uint32_t node, uint64_t term, bool restored)
{
    assert(engine->config.has_store && node < engine->config.node_count);
    if (node != engine->conductor) {
        outbox_trace(&engine->out, TRACE_NOTICE, "node %s is the coordinator now",
                     engine->config.node_names[node]);
        leave_conductor(engine);
    } else if (term != engine->term) {
        /* Another node may have conducted in between, and formed a job of those who wait here. */
        forming_depose(engine, /* only_elastic= */ true);
    }
    engine->conductor = node;
    engine->term = term;
    records_invalidate(engine, restored);
}

/* ---- messages and entries ---- */

/* A node of a job says that it cannot go on. */
static void on_fail(struct engine *engine, struct engine_job *job, uint32_t node,
                    const struct message *message)
{
    struct job_end end = message->fail;

    if (!rank_set_has(&job->nodes, node)) {
        engine_drop(engine, "a failure that a stranger tells of");
        return;
    }
    if (end.code >= 0 || end.code < SEQSYNC_STATUS_LAST) {
        end.code = SEQSYNC_ERR_INTERNAL;
    }
    if (end.rank < 0 || end.rank >= (int32_t)job->world_size) {
        end.rank = -1;
    }
    if (end.node < 0 || end.node >= (int32_t)engine->config.node_count) {
        end.node = -1;
    }
    engine_job_fail(engine, job, &end);
}

static void on_job_message(struct engine *engine, uint32_t node, const struct message *message)
{
    struct engine_job *job = find_job(engine, message->job);

    if (job == NULL || job->generation != message->generation) {
        engine_drop(engine, "a message about a job that has ended");
    } else if (message->kind == MESSAGE_AGREED && node == engine->conductor) {
        engine_job_agreed(engine, job, &message->agreed);
    } else if (message->kind == MESSAGE_GATHER && engine_conducts(engine)) {
        conduct_gather(engine, job, node, &message->gather);
    } else if (message->kind == MESSAGE_COLLECT && engine_conducts(engine)) {
        meeting_begin(engine, job, node, &message->collect);
    } else if (message->kind == MESSAGE_COLLECT_GO && node == engine->conductor &&
               engine_job_is_live(job)) {
        collective_go(engine, job, &message->collect_go);
    } else if (message->kind == MESSAGE_REPORTS && !engine_conducts(engine)) {
        engine_job_reports(engine, job, node, &message->reports);
    } else if (message->kind == MESSAGE_FAIL && engine_conducts(engine)) {
        on_fail(engine, job, node, message);
    } else if (message->kind == MESSAGE_PAUSE) {
        pause_message(engine, job, node, message->pause);
    } else {
        engine_drop(engine, "a message that is not for this node");
    }
}

static void on_message(struct engine *engine, uint32_t node, const struct message *message)
{
    assert(node < engine->config.node_count && node != engine->config.node);
    if (message->generation != 0) {
        on_job_message(engine, node, message);
    } else if (message->kind == MESSAGE_JOIN && engine_conducts(engine)) {
        forming_join(engine, node, message->job, &message->join);
    } else if (message->kind == MESSAGE_JOIN && message->job != 0 && !message->join.leave &&
               engine->config.has_store) {
        /* One of the two nodes has not heard of the new conductor yet. */
        struct message *refusal = outbox_message(&engine->out, MESSAGE_FAIL);
        refusal->job = message->job;
        fail_conductor_lost(&refusal->fail, engine->config.node_names, engine->config.node,
                            ENGINE_DEPOSED);
        outbox_send(&engine->out, node, refusal);
    } else if (message->kind == MESSAGE_JOIN && node == engine->conductor) {
        join_extend(engine, &message->join);
    } else if (message->kind == MESSAGE_FAIL && node == engine->conductor) {
        join_refuse_ticket(engine, message->job, &message->fail);
    } else {
        engine_drop(engine, "a message that is not for this node");
    }
}

/* The place of a new job: that of its last generation, a free one, else that of the job that ended
 * first. */
static struct engine_job **find_place(struct engine *engine, const struct entry *entry)
{
    struct engine_job **oldest = NULL;

    for (uint32_t i = 0; i < engine->slots && entry->formed.min_ranks != 0; i++) {
        const struct engine_job *job = engine->jobs[i];
        if (job != NULL && engine_job_regroups(job) && strcmp(job->name, entry->formed.name) == 0) {
            return &engine->jobs[i];
        }
    }
    for (uint32_t i = 0; i < ENGINE_JOBS_MAX; i++) {
        struct engine_job **place = &engine->jobs[i];
        if (*place == NULL && (i < ENGINE_JOBS_KEPT || oldest == NULL)) {
            engine_use_slot(engine, i);
            return place;
        }
        if (*place != NULL && (*place)->state != JOB_RUNNING &&
            (oldest == NULL || (*place)->ended_ns < (*oldest)->ended_ns)) {
            oldest = place;
        }
    }
    return oldest;
}

/* A job that this node cannot hold: its workers are told, and the conductor, and io, which has made
 * it already if it has ranks here. */
static void refuse_formed(struct engine *engine, const struct entry *entry)
{
    struct join_worker worker;
    bool has_ranks = false;

    for (uint32_t rank = 0; rank < entry->formed.world_size; rank++) {
        if (entry->formed.rank_nodes[rank] != engine->config.node) {
            continue;
        }
        has_ranks = true;
        if (!join_take(engine, entry, rank, &worker)) {
            continue;
        }
        struct job_end *end = outbox_end(&engine->out);
        fail_join_memory(end, entry->formed.name, rank, (int32_t)engine->config.node,
                         engine->config.node_names[engine->config.node]);
        outbox_fail_worker(&engine->out, worker.worker, end);
        if (!engine_conducts(engine)) {
            struct message *message = outbox_message(&engine->out, MESSAGE_FAIL);
            message->job = entry->job;
            message->generation = entry->generation;
            message->fail = *end;
            outbox_send(&engine->out, engine->conductor, message);
        }
    }
    if (has_ranks) {
        outbox_action(&engine->out, ACTION_END)->job.job = entry->job;
    }
}

static void on_formed(struct engine *engine, const struct entry *entry)
{
    struct engine_job **place = find_place(engine, entry);
    struct engine_job *job = NULL;

    if (engine_conducts(engine)) {
        forming_formed(engine, entry->formed.name);
    }
    if (place == NULL || engine_job_new(engine, entry, &job) < 0) {
        refuse_formed(engine, entry);
        if (engine_conducts(engine)) {
            /* Nobody else can say that it has ended. */
            struct entry *ended = outbox_entry(&engine->out, ENTRY_JOB_ENDED);
            ended->job = entry->job;
            ended->generation = entry->generation;
            fail_daemon(&ended->ended, engine->config.node_names, engine->config.node,
                        SEQSYNC_ERR_NO_MEMORY, "coordinate the job", "out of memory");
        }
        return;
    }
    engine_job_free(*place);
    *place = job;
    engine_job_formed(engine, job, entry);
}

static void on_committed(struct engine *engine, const struct entry *entry)
{
    struct engine_job *job = find_job(engine, entry->job);

    if (entry->kind == ENTRY_JOB_FORMED) {
        if (job != NULL) {
            engine_drop(engine, "a job that is formed twice");
            return;
        }
        on_formed(engine, entry);
        return;
    }
    if (job == NULL || job->generation != entry->generation) {
        engine_drop(engine, "the end of a job that has ended");
        return;
    }
    engine_job_end(engine, job, &entry->ended);
}

static void on_cancel(struct engine *engine, const struct event *event)
{
    struct engine_job *job = engine_running(engine, event->cancel.job);
    struct job_end end;

    fail_cancelled(&end, event->cancel.job, engine->config.node_names[event->cancel.node]);
    if (engine_conducts(engine)) {
        if (job == NULL && forming_find(engine, event->cancel.job) == NULL) {
            record_cancel(engine, event->cancel.job, event->cancel.uid); /* between generations */
        }
        forming_cancel(engine, event->cancel.job, event->cancel.uid, &end);
        if (job != NULL && job->uid == event->cancel.uid) {
            engine_job_fail(engine, job, &end);
        }
    } else if (!liveness_is_up(&engine->liveness, engine->conductor)) {
        join_cancel(engine, event->cancel.job, event->cancel.uid, &end);
    }
}

/* ---- io's answers ---- */

static uint64_t event_job(const struct event *event)
{
    switch (event->kind) {
    case EVENT_ADMITTED:
        return event->admitted.job;
    case EVENT_PLANNED:
        return event->planned.job;
    case EVENT_RECEIVED:
        return event->received.job;
    case EVENT_SUMMED:
        return event->summed.job;
    case EVENT_SENT:
        return event->sent.job;
    case EVENT_COLLECTED:
        return event->collected.job;
    case EVENT_ACTIVE:
        return event->active.job;
    default:
        return event->broken.job;
    }
}

static void on_answer(struct engine *engine, const struct event *event)
{
    struct engine_job *job = find_job(engine, event_job(event));

    if (job == NULL || !engine_job_is_live(job)) {
        engine_drop(engine, "an answer to a job that has ended");
        return;
    }
    stall_progress(&job->stall, event->kind == EVENT_ACTIVE ? event->active.count : 1,
                   engine->now_ns);
    switch (event->kind) {
    case EVENT_ACTIVE:
        return;
    case EVENT_ADMITTED:
        engine_job_admitted(engine, job, event);
        return;
    case EVENT_PLANNED:
        step_planned(engine, job, event);
        return;
    case EVENT_RECEIVED:
        work_received(engine, job, event);
        return;
    case EVENT_SUMMED:
        work_summed(engine, job, event);
        return;
    case EVENT_SENT:
        work_sent(engine, job, event);
        return;
    case EVENT_COLLECTED:
        collective_done(engine, job, event);
        return;
    default:
        engine_job_fail(engine, job, &event->broken.end);
    }
}

/* ---- time ---- */

/* How long to wait for a silent @node: as long as a job that needs it would for a late rank. */
static uint64_t outage_limit_ns(const struct engine *engine, uint32_t node)
{
    uint64_t limit_ns = 0;

    for (uint32_t i = 0; i < engine->slots && engine->config.outage_ns != 0; i++) {
        const struct engine_job *job = engine->jobs[i];
        if (outlasts_silence(engine, job, node)) {
            limit_ns = limit_ns > engine->config.outage_ns ? limit_ns : engine->config.outage_ns;
            limit_ns = limit_ns > job->step_timeout_ns ? limit_ns : job->step_timeout_ns;
        }
    }
    return limit_ns;
}

static void on_peer_silent(struct engine *engine, uint32_t node)
{
    const uint64_t silent_ns = engine->now_ns - engine->liveness.peers[node].heard_ns;
    const uint64_t limit_ns = outage_limit_ns(engine, node);
    const bool awaited = silent_ns < limit_ns;

    if (awaited) {
        liveness_await(&engine->liveness, node, limit_ns);
    }
    on_peer_lost(engine, node);
    if (!awaited) {
        outbox_action(&engine->out, ACTION_GIVE_UP)->ping.node = node;
    }
}

static void on_suspended(struct engine *engine, const struct event *event)
{
    struct engine_job *job = find_job(engine, event->suspended.job);

    if (job != NULL && engine_job_is_live(job)) {
        engine_job_suspended(engine, job, event->suspended.ns);
    }
}

static void on_tick(struct engine *engine)
{
    const uint32_t lost = liveness_expire(&engine->liveness, engine->now_ns);

    if (lost != LIVENESS_NONE) {
        on_peer_silent(engine, lost); /* one a tick: it may end every job */
        return;
    }
    for (uint32_t node = liveness_ping(&engine->liveness, engine->now_ns); node != LIVENESS_NONE;
         node = liveness_ping(&engine->liveness, engine->now_ns)) {
        outbox_action(&engine->out, ACTION_PING)->ping.node = node;
    }
    for (uint32_t i = 0; i < engine->slots; i++) {
        if (engine->jobs[i] != NULL) {
            engine_job_tick(engine, engine->jobs[i]);
        }
    }
    join_tick(engine);
    forming_tick(engine);
    records_tick(engine);
}

uint64_t engine_deadline_ns(const struct engine *engine)
{
    uint64_t deadline =
        engine_earlier(liveness_deadline_ns(&engine->liveness),
                       engine_earlier(join_deadline_ns(engine), forming_deadline_ns(engine)));

    deadline = engine_earlier(deadline, records_deadline_ns(engine));
    for (uint32_t i = 0; i < engine->slots; i++) {
        if (engine->jobs[i] != NULL) {
            deadline = engine_earlier(deadline, engine_job_deadline_ns(engine, engine->jobs[i]));
        }
    }
    if (deadline < UINT64_MAX) { /* set_time() must see each time that this daemon stands still */
        deadline =
            engine_earlier(deadline, engine_after(engine->now_ns, engine->config.ping_interval_ns));
    }
    return engine_after(deadline, engine->stood_ns);
}

/*
 * Takes over the time of an event. If that comes much later than the tick that was asked for, the
 * daemon stood still: it was stopped, or suspended with all its job, perhaps on every node at once.
 */
static void set_time(struct engine *engine, uint64_t event_ns)
{
    const uint64_t late_ns = engine->config.ping_interval_ns;
    const uint64_t last_ns = engine->now_ns + engine->stood_ns;

    if (event_ns > engine_after(last_ns, late_ns) &&
        event_ns > engine_after(engine_deadline_ns(engine), late_ns)) {
        engine->stood_ns += event_ns - last_ns;
        outbox_trace(&engine->out, TRACE_NOTICE,
                     "this daemon stood still for %.1f s: no deadline counts that time",
                     (double)(event_ns - last_ns) * 1e-9);
    }
    const uint64_t now_ns = engine_time_ns(engine, event_ns);
    engine->now_ns = now_ns > engine->now_ns ? now_ns : engine->now_ns;
}

/* ---- the one way in ---- */

void engine_step(struct engine *engine, const struct event *event, struct actions *ret)
{
    outbox_clear(&engine->out);
    set_time(engine, event->now_ns);
    for (uint32_t i = 0; i < engine->slots; i++) {
        if (engine->jobs[i] != NULL && engine->jobs[i]->tables_idle) {
            engine_job_free_tables(engine->jobs[i]);
        }
    }
    switch (event->kind) {
    case EVENT_TICK:
        on_tick(engine);
        break;
    case EVENT_WORKER_HELLO:
        on_hello(engine, event);
        break;
    case EVENT_WORKER_REGISTER:
    case EVENT_WORKER_LAYERS:
    case EVENT_WORKER_BEGIN:
    case EVENT_WORKER_READY:
    case EVENT_WORKER_REDUCE:
    case EVENT_WORKER_COLLECT:
    case EVENT_WORKER_COMMIT:
    case EVENT_WORKER_PAUSE:
    case EVENT_WORKER_LEAVE:
        on_worker(engine, event);
        break;
    case EVENT_DRAIN:
        pause_ask(engine, event->drain.job);
        break;
    case EVENT_WORKER_LOST:
        on_worker_lost(engine, event);
        break;
    case EVENT_PEER_UP:
    case EVENT_PEER_HEARD:
    case EVENT_PEER_LOST:
        on_peer(engine, event);
        break;
    case EVENT_PEER_PONG:
        forming_pong(engine, event->peer.node);
        break;
    case EVENT_MESSAGE:
        on_message(engine, event->message.node, event->message.message);
        break;
    case EVENT_CONDUCTOR:
        on_conductor(engine, event->conductor.node, event->conductor.term,
                     event->conductor.restored);
        break;
    case EVENT_FOLLOWER:
        if (engine_conducts(engine)) {
            tell_running(engine, event->peer.node);
        }
        break;
    case EVENT_STORED:
        records_stored(engine, event);
        break;
    case EVENT_CANCEL:
        on_cancel(engine, event);
        break;
    case EVENT_SUSPENDED:
        on_suspended(engine, event);
        break;
    case EVENT_COMMITTED:
        on_committed(engine, event->entry);
        break;
    case EVENT_ADMITTED:
    case EVENT_PLANNED:
    case EVENT_RECEIVED:
    case EVENT_SUMMED:
    case EVENT_SENT:
    case EVENT_COLLECTED:
    case EVENT_JOB_BROKEN:
    case EVENT_ACTIVE:
        on_answer(engine, event);
        break;
    }
    ret->items = engine->out.actions;
    ret->count = engine->out.action_count;
}
