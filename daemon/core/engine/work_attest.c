/*
 * What was moved in a step, compared with the plan (invariant 7). A rank reports the bytes that it
 * read of others' K/V and handed in as dK/dV; its node knows what came from other nodes. Only
 * exchanges that are used count: what nobody uses is no part of the step.
 */
#include "daemon/core/engine/work_private.h"

/* K and V (or dK and dV) of some rows. The layout of the arenas has ruled out an overflow. */
static uint64_t plane_bytes(const struct exchange *exchange, int64_t rows)
{
    return 2 * (uint64_t)rows * exchange->row_bytes;
}

struct moved {
    uint64_t remote_bytes; /* K/V from the inbox */
    uint64_t local_bytes;  /* K/V in place */
    uint64_t return_bytes; /* dK/dV */
};

/* How often rows of other nodes come in a step: once, or for each pass that there is. */
static uint64_t times(const struct exchange *exchange)
{
    return exchange->in_berths && exchange->passes > 0 ? exchange->passes : 1;
}

/* What the plan has rank @local move in the exchanges that it used. */
static struct moved planned_of_rank(const struct engine_job *job, uint32_t local)
{
    const uint64_t bit = UINT64_C(1) << local;
    struct moved planned = {.remote_bytes = 0};

    for (uint32_t i = 0; i < job->exchange_count; i++) {
        const struct exchange *exchange = &job->exchanges[i];
        const struct step_reads *reads = &job->step.shape->spaces[exchange->space].reads[local];
        if ((exchange->published & bit) != 0) {
            planned.remote_bytes += times(exchange) * plane_bytes(exchange, reads->remote_rows);
            planned.local_bytes += plane_bytes(exchange, reads->local_rows);
        }
        if ((exchange->returned & bit) != 0) {
            planned.return_bytes += plane_bytes(exchange, reads->remote_rows + reads->local_rows);
        }
    }
    return planned;
}

bool work_attest(struct engine *engine, struct engine_job *job, uint32_t local,
                 const struct event *event)
{
    const struct moved planned = planned_of_rank(job, local);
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
    uint64_t kv = 0, kv_planned = 0, returns = 0, returns_planned = 0;
    struct job_end end;

    for (uint32_t i = 0; i < job->exchange_count; i++) {
        const struct exchange *exchange = &job->exchanges[i];
        if (exchange->kv != USE_NONE) {
            kv += exchange->kv_bytes;
            kv_planned +=
                times(exchange) *
                plane_bytes(exchange, job->step.shape->spaces[exchange->space].receive_rows);
        }
        if (exchange->returning != USE_NONE) {
            returns += exchange->return_bytes;
            returns_planned +=
                plane_bytes(exchange, job->step.shape->spaces[exchange->space].return_receive_rows);
        }
    }
    if (kv == kv_planned && returns == returns_planned) {
        return true;
    }
    if (kv != kv_planned) {
        fail_node_moved(&end, &job->roster, node, step_number(&job->step), "keys and values", kv,
                        kv_planned);
    } else {
        fail_node_moved(&end, &job->roster, node, step_number(&job->step), "dK/dV", returns,
                        returns_planned);
    }
    engine_job_fail(engine, job, &end);
    return false;
}
