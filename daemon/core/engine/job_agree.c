/* What a job's ranks ask all others for, and what is agreed. */
#include "daemon/core/engine/engine_api.h"
#include "daemon/core/engine/engine_state.h"
#include "daemon/core/engine/fail.h"
#include "daemon/core/state/allreduce.h"

#include <seqsync/status.h>

/* ---- asking ---- */

bool engine_job_may_ask(struct engine *engine, struct engine_job *job, uint32_t local,
                        enum gather_kind kind)
{
    struct local_rank *rank = &job->locals[local];
    struct job_end end;

    if (rank->left) {
        fail_rank(&end, &job->roster, rank->rank, SEQSYNC_ERR_INVALID,
                  "goes on after it has left the job");
    } else if (rank->waiting != 0) {
        fail_rank(&end, &job->roster, rank->rank,
                  rank->waiting == kind ? SEQSYNC_ERR_DUPLICATE : SEQSYNC_ERR_INVALID,
                  "makes another call while its last one is not answered");
    } else if (kind == GATHER_REGISTER && job->phase != PHASE_WELCOMED) {
        fail_rank(&end, &job->roster, rank->rank, SEQSYNC_ERR_DUPLICATE, "registers twice");
    } else if (kind != GATHER_REGISTER && job->phase != PHASE_STEPPING) {
        fail_rank(&end, &job->roster, rank->rank, SEQSYNC_ERR_INVALID,
                  "begins to work before it has registered");
    } else {
        rank->waiting = kind;
        return true;
    }
    engine_job_fail(engine, job, &end);
    return false;
}

void engine_job_gather(struct engine *engine, struct engine_job *job,
                       const struct message_gather *gather)
{
    if (engine_conducts(engine)) {
        conduct_gather(engine, job, engine->config.node, gather);
        return;
    }
    struct message *message = outbox_message(&engine->out, MESSAGE_GATHER);
    message->job = job->id;
    message->generation = job->generation;
    message->gather = *gather;
    outbox_send(&engine->out, engine->conductor, message);
}

/*
 * Ranks of one node reduce small values among themselves as long as all of them come soon enough,
 * and ask the daemon otherwise. They count both alike, so that the first to ask may pass some over;
 * who comes later must name the same one.
 */
static bool collective_is_next(const struct engine_job *job, uint64_t sequence)
{
    const uint64_t next = job->collectives + 1;

    return sequence == next ||
           (sequence > next && !job->collecting && job->local_count == job->world_size);
}

/* Fails the job and answers false if something is wrong with a collective. */
static bool reduce_is_legal(struct engine *engine, struct engine_job *job, uint32_t rank,
                            const struct event *event)
{
    const uint64_t next = job->collectives + 1;
    struct job_end end;

    if (!collective_is_next(job, event->reduce.sequence)) {
        fail_rank(&end, &job->roster, rank,
                  event->reduce.sequence < next ? SEQSYNC_ERR_STALE : SEQSYNC_ERR_INVALID,
                  "enters collective %llu, but the next one is %llu",
                  (unsigned long long)event->reduce.sequence, (unsigned long long)next);
    } else if (!allreduce_is_legal(event->reduce.dtype, event->reduce.op, event->reduce.bytes)) {
        fail_rank(&end, &job->roster, rank, SEQSYNC_ERR_INVALID,
                  "asks to reduce %u bytes of type %u by operation %u", event->reduce.bytes,
                  event->reduce.dtype, event->reduce.op);
    } else {
        return true;
    }
    engine_job_fail(engine, job, &end);
    return false;
}

void engine_job_reduce(struct engine *engine, struct engine_job *job, uint32_t local,
                       const struct event *event)
{
    struct local_rank *rank = &job->locals[local];
    const bool barrier = event->reduce.bytes == 0; /* has neither type nor operation */

    if (!engine_job_may_ask(engine, job, local, GATHER_REDUCE) ||
        !reduce_is_legal(engine, job, rank->rank, event)) {
        return;
    }
    rank->last = (struct activity){.kind = ACTIVITY_COLLECTIVE, .sequence = event->reduce.sequence};
    rank->reduce_count = allreduce_count(event->reduce.dtype, event->reduce.bytes);
    if (collective_is_crossed(engine, job)) {
        return;
    }
    if (!job->collecting) {
        job->collecting = true;
        job->collecting_ns = engine->now_ns;
        job->collectives = event->reduce.sequence - 1;
    }
    engine_job_gather(engine, job,
                      &(struct message_gather){.kind = GATHER_REDUCE,
                                               .sequence = event->reduce.sequence,
                                               .member = rank->rank,
                                               .dtype = barrier ? 0 : event->reduce.dtype,
                                               .op = barrier ? 0 : event->reduce.op,
                                               .payload_bytes = event->reduce.bytes,
                                               .payload = event->reduce.values});
}

/* ---- what is agreed ---- */

void engine_job_reply_all(struct engine *engine, struct engine_job *job, enum gather_kind kind,
                          enum reply_kind reply, const struct message_agreed *agreed)
{
    for (uint32_t i = 0; i < job->local_count; i++) {
        struct local_rank *local = &job->locals[i];
        if (!local->here || local->waiting != kind) {
            continue;
        }
        local->waiting = 0;
        struct action *action = outbox_action(&engine->out, ACTION_REPLY);
        action->reply.worker = local->worker;
        action->reply.kind = reply;
        action->reply.job = job->id;
        action->reply.step = agreed->sequence;
        action->reply.skip = agreed->skip;
        if (reply == REPLY_REDUCED) {
            action->reply.bytes = agreed->payload_bytes;
            action->reply.values = agreed->payload;
        }
    }
}

static void agreed_register(struct engine *engine, struct engine_job *job,
                            const struct message_agreed *agreed)
{
    if (job->phase != PHASE_REGISTERING ||
        agreed->payload_bytes != job->world_size * sizeof(uint64_t)) {
        engine_drop(engine, "an agreement on a schema that is not awaited");
        return;
    }
    job->phase = PHASE_STEPPING;
    job->registering = false;
    if (engine_job_absent(engine, job) != RANK_SET_END) {
        job->links_deadline_ns = engine->now_ns; /* what is sent to it now would be lost */
    }
    struct action *action = outbox_action(&engine->out, ACTION_BUDGETS);
    action->budgets.job = job->id;
    action->budgets.step_bytes = agreed->payload;
    engine_job_reply_all(engine, job, GATHER_REGISTER, REPLY_REGISTERED, agreed);
}

static void agreed_reduce(struct engine *engine, struct engine_job *job,
                          const struct message_agreed *agreed)
{
    if (agreed->sequence != job->collectives + 1 || agreed->payload_bytes > ALLREDUCE_BYTES_MAX) {
        engine_drop(engine, "an agreement on a collective that is not awaited");
        return;
    }
    job->collectives++;
    job->collecting = false;
    engine_job_reply_all(engine, job, GATHER_REDUCE, REPLY_REDUCED, agreed);
}

static void agreed_on_local_work(struct engine *engine, struct engine_job *job,
                                 const struct message_agreed *agreed)
{
    switch (agreed->kind) {
    case GATHER_REGISTER:
        agreed_register(engine, job, agreed);
        return;
    case GATHER_BATCH:
        step_batch_agreed(engine, job, agreed);
        return;
    case GATHER_PLAN:
        step_plan_agreed(engine, job, agreed);
        return;
    case GATHER_REDUCE:
        agreed_reduce(engine, job, agreed);
        return;
    default:
        engine_drop(engine, "an agreement of an unknown kind");
    }
}

void engine_job_agreed(struct engine *engine, struct engine_job *job,
                       const struct message_agreed *agreed)
{
    /* A commit that all others saw holds here as well, even if this node has something to say. */
    if (job->state != JOB_RUNNING || (job->failing && agreed->kind != GATHER_COMMIT)) {
        engine_drop(engine, "an agreement of a job that is ending");
    } else if (agreed->kind == GATHER_COMMIT) {
        step_commit_agreed(engine, job, agreed);
    } else if (job->local_count > 0) {
        agreed_on_local_work(engine, job, agreed);
    } else if (agreed->kind == GATHER_PLAN) {
        job->step.opened_ns = engine->now_ns; /* seqctl shows how long the step takes here, too */
    }
}

/* ---- what ranks report ---- */

void engine_job_pass_reports(struct engine *engine, const struct engine_job *job,
                             const struct message_reports *reports)
{
    uint32_t node = rank_set_next(&job->reports_to, 0);

    if (node == RANK_SET_END) {
        return;
    }
    struct message *message = outbox_message(&engine->out, MESSAGE_REPORTS);
    message->job = job->id;
    message->generation = job->generation;
    message->reports = *reports;
    for (; node != RANK_SET_END; node = rank_set_next(&job->reports_to, node + 1)) {
        outbox_send(&engine->out, node, message);
    }
}

void engine_job_reports(struct engine *engine, struct engine_job *job, uint32_t node,
                        const struct message_reports *reports)
{
    if (!engine_job_is_live(job) || !job->in_teams || node != job->reports_from ||
        !step_reported(engine, job, reports)) {
        engine_drop(engine, "reports that are not awaited");
        return;
    }
    engine_job_pass_reports(engine, job, reports);
}

/* ---- agreeing on a pause; see job.h ---- */

static bool needs_this_node(const struct engine *engine, const struct engine_job *job)
{
    return job != NULL && engine_job_is_live(job) &&
           (job->local_count > 0 || engine_conducts(engine));
}

static void tell_others(struct engine *engine, const struct engine_job *job)
{
    struct message *message = outbox_message(&engine->out, MESSAGE_PAUSE);

    message->job = job->id;
    message->generation = job->generation;
    message->pause = job->pause;
    if (!engine_conducts(engine)) {
        outbox_send(&engine->out, engine->conductor, message);
        return;
    }
    for (uint32_t node = rank_set_next(&job->peers, 0); node != RANK_SET_END;
         node = rank_set_next(&job->peers, node + 1)) {
        outbox_send(&engine->out, node, message);
    }
}

static void raise_to(struct engine *engine, struct engine_job *job, enum pause_state state)
{
    if (state > job->pause) {
        job->pause = state;
        job->pause_ns = engine->now_ns;
        tell_others(engine, job);
    }
}

void pause_worker(struct engine *engine, struct engine_job *job, bool paused)
{
    raise_to(engine, job, paused && job->pause >= PAUSE_ASKED ? PAUSE_DONE : PAUSE_ABLE);
}

void pause_message(struct engine *engine, struct engine_job *job, uint32_t node,
                   enum pause_state state)
{
    const bool may_tell =
        engine_conducts(engine) ? rank_set_has(&job->nodes, node) : node == engine->conductor;

    if (may_tell && needs_this_node(engine, job)) {
        raise_to(engine, job, state);
    } else {
        engine_drop(engine, "a pause that is not for this node");
    }
}

void pause_ask(struct engine *engine, uint64_t id)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        struct engine_job *job = engine->jobs[i];
        if (needs_this_node(engine, job) && job->id == id && job->pause == PAUSE_ABLE) {
            raise_to(engine, job, PAUSE_ASKED);
        }
    }
}

uint32_t engine_pauses(const struct engine *engine, struct pause_view *ret, uint32_t max)
{
    uint32_t count = 0;

    for (uint32_t i = 0; i < engine->slots && count < max; i++) {
        const struct engine_job *job = engine->jobs[i];
        if (needs_this_node(engine, job) && job->pause != PAUSE_UNABLE) {
            ret[count++] = (struct pause_view){job->id, job->name, job->pause, job->pause_ns};
        }
    }
    return count;
}

bool engine_job_is_asked_to_pause(const struct engine *engine, uint64_t id)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        if (needs_this_node(engine, engine->jobs[i]) && engine->jobs[i]->id == id) {
            return engine->jobs[i]->pause >= PAUSE_ASKED;
        }
    }
    return false;
}
