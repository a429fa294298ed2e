/* What seqctl may ask the engine. */
#include "daemon/core/engine/engine_api.h"
#include "daemon/core/engine/engine_state.h"
#include "daemon/core/engine/regroup.h"

#include <assert.h>

/* A job that waits here only: the conductor, if it is this node, knows more of it. */
static bool join_is_known(const struct engine *engine, const char *name)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        const struct forming *forming = &engine->formings.items[i];
        if (forming->used && strcmp(forming->name, name) == 0) {
            return true;
        }
    }
    return false;
}

/* The ended job that comes after @before, latest first; NULL if there is none. */
static const struct engine_job *next_ended(const struct engine *engine,
                                           const struct engine_job *before)
{
    const struct engine_job *next = NULL;

    for (uint32_t i = 0; i < engine->slots; i++) {
        const struct engine_job *job = engine->jobs[i];
        if (job == NULL || job->state == JOB_RUNNING) {
            continue;
        }
        const bool older = before == NULL || job->ended_ns < before->ended_ns ||
                           (job->ended_ns == before->ended_ns && job->id < before->id);
        const bool later = next == NULL || job->ended_ns > next->ended_ns ||
                           (job->ended_ns == next->ended_ns && job->id > next->id);
        if (older && later) {
            next = job;
        }
    }
    return next;
}

/* Whether this node hears how the job goes: from its own ranks, or from the conductor. */
static bool job_is_heard_of(const struct engine *engine, const struct engine_job *job)
{
    return job->local_count > 0 || liveness_is_up(&engine->liveness, engine->conductor);
}

static void view_forming(const struct engine *engine, const struct forming *forming,
                         struct job_view *ret)
{
    const struct record *record = record_find(engine, forming->name, forming->uid);

    report_view_forming(forming, engine->now_ns, ret);
    if (record != NULL && forming->generation > 0 &&
        engine_running(engine, forming->name) == NULL) {
        ret->regrouped = record->reason;
        ret->age_ns = engine->now_ns - record->broken_ns;
    }
}

void engine_forming_waits(const struct engine *engine, const char *name, char *ret, size_t size)
{
    struct text text;

    text_init(&text, ret, size);
    for (uint32_t i = 0; i < engine->slots && text.used == 0; i++) {
        const struct forming *forming = &engine->formings.items[i];
        if (forming->used && strcmp(forming->name, name) == 0) {
            regroup_explain(engine, forming, &text);
        }
    }
}

uint32_t engine_conductor(const struct engine *engine)
{
    return engine->conductor;
}

uint32_t engine_jobs(const struct engine *engine, struct job_view *ret_jobs, uint32_t max)
{
    uint32_t count = 0;

    for (uint32_t i = 0; i < engine->slots && count < max; i++) {
        const struct engine_job *job = engine->jobs[i];
        if (job != NULL && job->state == JOB_RUNNING && job_is_heard_of(engine, job)) {
            report_view_job(job, engine->now_ns, &ret_jobs[count++]);
        }
    }
    for (uint32_t i = 0; i < engine->slots && count < max; i++) {
        if (engine->formings.items[i].used) {
            view_forming(engine, &engine->formings.items[i], &ret_jobs[count++]);
        }
    }
    for (uint32_t i = 0; i < engine->slots && count < max; i++) {
        const struct join *join = &engine->joins.items[i];
        if (join->count > 0 && !join_is_known(engine, join->name)) {
            report_view_join(join, engine->config.node, engine->now_ns, &ret_jobs[count++]);
        }
    }
    for (const struct engine_job *job = next_ended(engine, NULL); job != NULL && count < max;
         job = next_ended(engine, job)) {
        report_view_job(job, engine->now_ns, &ret_jobs[count++]);
    }
    return count;
}

bool engine_job_view(const struct engine *engine, uint64_t id, struct job_view *ret)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        if (engine->jobs[i] != NULL && engine->jobs[i]->id == id) {
            report_view_job(engine->jobs[i], engine->now_ns, ret);
            return true;
        }
    }
    return false;
}

uint64_t engine_job_waits(const struct engine *engine, uint64_t id, char *ret, size_t size)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        if (engine->jobs[i] != NULL && engine->jobs[i]->id == id) {
            return engine_job_explain(engine, engine->jobs[i], ret, size);
        }
    }
    ret[0] = '\0';
    return 0;
}

bool engine_job_stall(const struct engine *engine, uint64_t id, struct stall_view *ret)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        const struct engine_job *job = engine->jobs[i];
        if (job != NULL && job->id == id && job->state == JOB_RUNNING && job->local_count > 0) {
            stall_view(engine, job, ret);
            return true;
        }
    }
    return false;
}

void engine_peer(const struct engine *engine, uint32_t node, struct peer_view *ret)
{
    const struct liveness_peer *peer = &engine->liveness.peers[node];

    assert(node < engine->config.node_count);
    if (node == engine->config.node) {
        *ret = (struct peer_view){.up = true, .reason = ""};
        return;
    }
    *ret = (struct peer_view){
        .up = peer->up,
        .awaited = peer->awaited_ns != 0 && engine_needs(engine, node),
        .silent_ns = engine->now_ns > peer->heard_ns ? engine->now_ns - peer->heard_ns : 0,
        .reason = peer->up ? "" : peer->reason};
}
