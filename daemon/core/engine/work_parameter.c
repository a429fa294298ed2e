/*
 * Parameter rounds. A round begins with a barrier in which all ranks name its root: so there is
 * one, it publishes every bucket before it does anything else, and it is missed if it leaves
 * before. The values go out only when the copy is made, so that a sender may read the copy, which
 * stays, rather than the root's buffer, which the root may write again.
 */
#include "daemon/core/engine/work_private.h"

#include <seqsync/status.h>

/* ---- rounds that take too long ---- */

void work_begin_parameters(struct engine *engine, struct engine_job *job, uint32_t root)
{
    if (job->parameters_left <= 0) {
        job->parameters_ns = engine->now_ns;
    }
    job->parameters_left += job->bucket_count;
    job->parameters_root = root;
}

static void parameters_came(const struct engine *engine, struct engine_job *job)
{
    job->parameters_left--;
    job->parameters_ns = engine->now_ns;
}

/* Whether the root is a rank of this node that has not published all. */
static bool awaits_own_root(const struct engine_job *job)
{
    for (uint32_t i = 0; i < job->local_count; i++) {
        if (job->locals[i].rank == job->parameters_root) {
            return job->locals[i].unpublished > 0;
        }
    }
    return false;
}

/* Who has the root speaks first: the others cannot tell a root that hangs from a way that is cut.
 */
uint64_t work_parameters_deadline_ns(const struct engine *engine, const struct engine_job *job)
{
    const uint64_t timeout = engine->config.step_timeout_ns;

    if (job->parameters_left <= 0) {
        return UINT64_MAX;
    }
    return engine_after(job->parameters_ns,
                        timeout + (awaits_own_root(job) ? 0 : engine_grace_ns(engine) / 2));
}

void work_parameters_tick(struct engine *engine, struct engine_job *job)
{
    const double seconds = (double)engine->config.step_timeout_ns / 1e9;
    const uint32_t root = job->parameters_root;
    struct job_end end;

    if (engine->now_ns < work_parameters_deadline_ns(engine, job)) {
        return;
    }
    if (awaits_own_root(job)) {
        fail_rank(&end, &job->roster, root, SEQSYNC_ERR_TIMEOUT,
                  "has not published its parameters within %g s, and all others wait for them",
                  seconds);
    } else {
        fail_parameters_missing(&end, &job->roster, root, engine->config.node,
                                engine->config.step_timeout_ns);
    }
    engine_job_fail(engine, job, &end);
}

/* ---- what happens in a round ---- */

void work_ready_parameter(struct engine *engine, struct engine_job *job, uint32_t local,
                          const struct event *event)
{
    const uint32_t id = event->ready.id, rank = job->locals[local].rank;
    const unsigned long long round = event->ready.sequence;
    struct job_end end;

    if (event->ready.root != rank) {
        fail_rank(&end, &job->roster, rank, SEQSYNC_ERR_INVALID,
                  "publishes parameters in the name of rank %u", event->ready.root);
    } else if (job->locals[local].unpublished == 0 || job->locals[local].waiting != 0) {
        fail_rank(&end, &job->roster, rank, SEQSYNC_ERR_INVALID,
                  "publishes parameters of bucket %u before all ranks have met to pull them", id);
    } else if ((job->step.begun >> local & 1) != 0) {
        fail_rank(&end, &job->roster, rank, SEQSYNC_ERR_INVALID,
                  "publishes parameters in the middle of step %llu",
                  (unsigned long long)step_number(&job->step));
    } else {
        switch (parameter_publish(&job->parameters[id], round, rank)) {
        case 0:
            job->locals[local].unpublished--;
            work_emit_sum(engine, job, round, SUM_PARAMETER, id, rank, 1);
            return;
        case PARAMETER_STALE:
            fail_rank(&end, &job->roster, rank, SEQSYNC_ERR_STALE,
                      "publishes parameters of bucket %u for round %llu, which is over", id, round);
            break;
        case PARAMETER_BUSY:
            fail_rank(&end, &job->roster, rank, SEQSYNC_ERR_DUPLICATE,
                      "publishes parameters of bucket %u for round %llu, which has them already",
                      id, round);
            break;
        default:
            fail_rank(&end, &job->roster, rank, SEQSYNC_ERR_INVALID,
                      "publishes parameters of bucket %u for round %llu before earlier rounds", id,
                      round);
        }
    }
    engine_job_fail(engine, job, &end);
}

void work_summed_parameter(struct engine *engine, struct engine_job *job, const struct event *event)
{
    const uint64_t round = event->summed.step;
    const uint32_t id = event->summed.id;

    if (!parameter_copied(&job->parameters[id], round, event->summed.part)) {
        engine_drop(engine, "a copy of parameters that nobody asked for");
        return;
    }
    parameters_came(engine, job);
    for (uint32_t node = rank_set_next(&job->peers, 0); node != RANK_SET_END;
         node = rank_set_next(&job->peers, node + 1)) {
        struct action *action =
            work_emit_send(engine, job, TRANSFER_PARAMETER, id, event->summed.part, node);
        action->send.step = round;
    }
    work_emit_raise(engine, job, WORD_PARAMETER_READY, id, 0, round);
}

void work_received_parameter(struct engine *engine, struct engine_job *job,
                             const struct event *event)
{
    const uint32_t id = event->received.id, root = event->received.part;

    if (root >= job->world_size || job->rank_nodes[root] != event->received.node ||
        parameter_receive(&job->parameters[id], event->received.step) != 0) {
        work_fail_transfer(engine, job, event, "parameters that are not awaited");
        return;
    }
    parameters_came(engine, job);
    work_emit_raise(engine, job, WORD_PARAMETER_READY, id, 0, event->received.step);
}
