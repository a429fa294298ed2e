#include "daemon/core/engine/pause.h"

#include "daemon/core/engine/engine_api.h"
#include "daemon/core/engine/engine_state.h"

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
    if (state == PAUSE_ABLE && engine->draining) {
        state = PAUSE_ASKED;
    }
    if (state > job->pause) {
        job->pause = state;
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

void pause_drain(struct engine *engine)
{
    engine->draining = true;
    for (uint32_t i = 0; i < engine->slots; i++) {
        if (needs_this_node(engine, engine->jobs[i]) && engine->jobs[i]->pause == PAUSE_ABLE) {
            raise_to(engine, engine->jobs[i], PAUSE_ASKED);
            return; /* the messages of all jobs might not fit the actions of one event */
        }
    }
}

const char *engine_unpaused_job(const struct engine *engine)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        const struct engine_job *job = engine->jobs[i];
        if (needs_this_node(engine, job) && job->pause != PAUSE_UNABLE &&
            job->pause != PAUSE_DONE) {
            return job->name;
        }
    }
    return NULL;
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
