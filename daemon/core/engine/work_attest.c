/*
 * What was moved in a step, compared with the plan (invariant 7). A rank reports the bytes that it
 * read of others' K/V and handed in as dK/dV; its node knows what came from other nodes. Only
 * exchanges that are used count: what nobody uses is no part of the step.
 */
#include "daemon/core/engine/work_private.h"

/* How often rows of other nodes come in a step: once, or for each pass that there is. */
static uint64_t times(const struct exchange *exchange)
{
    return exchange->in_berths && exchange->passes > 0 ? exchange->passes : 1;
}

/* Adds what the plan has rank @local move in an exchange, as far as it has used it. The layout of
 * the arenas has ruled out an overflow. */
static void add_moved(struct step_moved *to, const struct engine_job *job,
                      const struct exchange *exchange, uint32_t local)
{
    const struct step_reads *reads = &job->step.shape->spaces[exchange->space].reads[local];
    const uint64_t remote = (uint64_t)reads->remote_rows, near = (uint64_t)reads->local_rows;

    if ((exchange->published >> local & 1) != 0) {
        to->remote_bytes += times(exchange) * remote * exchange->kv_row_bytes;
        to->local_bytes += near * exchange->kv_row_bytes;
    }
    if ((exchange->returned >> local & 1) != 0) {
        to->return_bytes += (remote + near) * exchange->return_row_bytes;
    }
}

static void add_arrived(struct step_arrived *to, const struct engine_job *job,
                        const struct exchange *exchange)
{
    const struct step_shape *shape = job->step.shape;

    if (exchange->kv != USE_NONE) {
        to->kv += exchange->kv_bytes;
        to->kv_planned += times(exchange) * exchange->kv_row_bytes *
                          (uint64_t)shape->spaces[exchange->space].receive_rows;
    }
    if (exchange->returning != USE_NONE) {
        to->returns += exchange->return_bytes;
        to->returns_planned += exchange->return_row_bytes *
                               (uint64_t)shape->spaces[exchange->space].return_receive_rows;
    }
}

void work_attest_round(struct engine_job *job, const struct exchange *exchange)
{
    add_arrived(&job->step.rounds.arrived, job, exchange);
    for (uint32_t i = 0; i < job->local_count; i++) {
        add_moved(&job->step.rounds.moved[i], job, exchange, i);
    }
}

static struct step_moved planned_of_rank(const struct engine_job *job, uint32_t local)
{
    struct step_moved planned = job->step.rounds.moved[local];

    for (uint32_t i = 0; i < job->exchange_count; i++) {
        add_moved(&planned, job, &job->exchanges[i], local);
    }
    return planned;
}

bool work_attest(struct engine *engine, struct engine_job *job, uint32_t local,
                 const struct event *event)
{
    const struct step_moved planned = planned_of_rank(job, local);
    const struct {
        const char *did;
        uint64_t moved;
        uint64_t planned;
    } rows[] = {
        {"read keys and values of other nodes", event->commit.report.kv_remote_bytes,
         planned.remote_bytes},
        {"read keys and values of its own node", event->commit.kv_local_bytes, planned.local_bytes},
        {"returned dK/dV", event->commit.return_bytes, planned.return_bytes},
    };
    struct job_end end;

    for (size_t i = 0; i < sizeof(rows) / sizeof(rows[0]); i++) {
        if (rows[i].moved != rows[i].planned) {
            fail_moved(&end, &job->roster, job->locals[local].rank, event->commit.step, rows[i].did,
                       rows[i].moved, rows[i].planned);
            engine_job_fail(engine, job, &end);
            return false;
        }
    }
    return true;
}

bool work_attest_node(struct engine *engine, struct engine_job *job)
{
    const uint32_t node = engine->config.node;
    struct step_arrived got = job->step.rounds.arrived;
    struct job_end end;

    for (uint32_t i = 0; i < job->exchange_count; i++) {
        add_arrived(&got, job, &job->exchanges[i]);
    }
    if (got.kv == got.kv_planned && got.returns == got.returns_planned) {
        return true;
    }
    if (got.kv != got.kv_planned) {
        fail_node_moved(&end, &job->roster, node, step_number(&job->step), "keys and values",
                        got.kv, got.kv_planned);
    } else {
        fail_node_moved(&end, &job->roster, node, step_number(&job->step), "dK/dV", got.returns,
                        got.returns_planned);
    }
    engine_job_fail(engine, job, &end);
    return false;
}
