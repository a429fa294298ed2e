/* K/V and dK/dV of exchanges: what sets what going. */
#include "daemon/core/engine/work_private.h"

#include <seqsync/status.h>
#include <stdio.h>

/* ---- keys and values ---- */

static void settle_kv(struct engine *engine, struct engine_job *job, struct exchange *exchange)
{
    if (exchange_settle_kv(exchange, &job->step.plans[exchange->space], job->members.ranks)) {
        work_end_use(engine, job);
    }
}

bool work_begin_kv(struct engine *engine, struct engine_job *job, uint32_t id)
{
    const struct exchange *exchange = &job->exchanges[id];

    job->step.unfinished += exchange->transient; /* until the round is over on all neighbours */
    return work_begin_use(engine, job, exchange->published, work_kv, exchange_name(exchange, id));
}

void work_ready_kv(struct engine *engine, struct engine_job *job, uint32_t local, uint32_t id,
                   uint32_t layer)
{
    struct exchange *exchange = &job->exchanges[id];
    const struct exchange_plan *plan = &job->step.plans[exchange->space];
    const uint32_t rank = job->locals[local].rank;
    const bool first = exchange->kv == USE_NONE;
    struct job_end end;

    if (exchange->transient && !work_round_admits(engine, job, local, id, layer)) {
        return;
    }
    if (exchange_publish(exchange, local) != 0) {
        fail_rank(&end, &job->roster, rank, SEQSYNC_ERR_DUPLICATE,
                  "publishes the keys and values of exchange %u twice in step %llu", id,
                  (unsigned long long)step_number(&job->step));
        engine_job_fail(engine, job, &end);
        return;
    }
    if (first && !work_begin_kv(engine, job, id)) {
        return;
    }
    work_take_turn(job, &exchange->kv_turn);
    if (exchange->in_berths) {
        work_answer_published(engine, job, id, rank);
    }
    for (uint32_t i = exchange_first_send(plan, rank);
         !exchange->in_berths && i < plan->send_count && plan->sends[i].holder == rank; i++) {
        work_emit_send(engine, job, TRANSFER_KV, id, rank, plan->sends[i].node);
    }
    settle_kv(engine, job, exchange);
}

void work_received_kv(struct engine *engine, struct engine_job *job, const struct event *event)
{
    const uint32_t id = event->received.id, holder = event->received.part;
    struct exchange *exchange = &job->exchanges[id];
    const bool first = exchange->kv == USE_NONE;

    if (exchange->in_berths && holder < job->world_size) {
        work_received_berth(engine, job, event);
        return;
    }
    if (holder >= job->world_size || job->rank_nodes[holder] != event->received.node ||
        exchange_receive(exchange, &job->step.plans[exchange->space], holder,
                         event->received.bytes) != 0) {
        work_fail_transfer(engine, job, event, "keys and values that are not awaited");
        return;
    }
    if (first && !work_begin_kv(engine, job, id)) {
        return;
    }
    work_emit_raise(engine, job, WORD_KV_READY, id, holder);
    settle_kv(engine, job, exchange);
}

/* ---- dK/dV ---- */

static void run_returns(struct engine *engine, struct engine_job *job, struct exchange *exchange,
                        uint32_t id)
{
    const struct return_plan *plan = &job->step.plans[exchange->space].returns;

    for (int32_t i = returns_next(&exchange->returns, plan, 0, exchange->returned); i >= 0;
         i = returns_next(&exchange->returns, plan, (uint32_t)i + 1, exchange->returned)) {
        work_emit_sum(engine, job, SUM_RETURN, id, plan->returns[i].holder, 0);
    }
}

/* All sums of the exchange are done: its return buffers are free again. */
static void settle_returns(struct engine *engine, struct engine_job *job, struct exchange *exchange,
                           uint32_t id)
{
    if (exchange_settle_returns(exchange, job->members.ranks)) {
        work_emit_raise(engine, job, WORD_RETURN_FREE, id, 0);
        if (job->returning == (int32_t)id) {
            job->returning = -1;
            work_answer_waiting(engine, job);
        }
        work_end_use(engine, job);
    }
}

void work_ready_return(struct engine *engine, struct engine_job *job, uint32_t local, uint32_t id)
{
    struct exchange *exchange = &job->exchanges[id];
    const struct exchange_plan *plan = &job->step.plans[exchange->space];
    const uint32_t rank = job->locals[local].rank;
    const bool first = exchange->returning == USE_NONE;
    struct job_end end;

    if (exchange->forward_only || exchange_return(exchange, plan, local) != 0) {
        fail_rank(&end, &job->roster, rank,
                  exchange->forward_only ? SEQSYNC_ERR_INVALID : SEQSYNC_ERR_DUPLICATE,
                  "returns dK/dV of exchange %u %s in step %llu", id,
                  exchange->forward_only ? "although it is forward-only" : "twice",
                  (unsigned long long)step_number(&job->step));
        engine_job_fail(engine, job, &end);
        return;
    }
    if (first && !work_begin_use(engine, job, exchange->returned, work_return, id)) {
        return;
    }
    work_take_turn(job, &exchange->return_turn);
    if (exchange->in_berths && (exchange->turned >> local & 1) == 0 &&
        job->step.shape->spaces[exchange->space].reads[local].remote_rows > 0) {
        fail_rank(
            &end, &job->roster, rank, SEQSYNC_ERR_INVALID,
            "returns dK/dV of exchange %u in step %llu without a way back through its sources", id,
            (unsigned long long)step_number(&job->step));
        engine_job_fail(engine, job, &end);
        return;
    }
    if (returns_find(&plan->returns, rank) < 0) {
        /* It holds no rows: nothing is summed for it. */
        work_emit_raise(engine, job, WORD_RETURN_READY, id, rank);
    }
    run_returns(engine, job, exchange, id);
    settle_returns(engine, job, exchange, id);
}

void work_summed_return(struct engine *engine, struct engine_job *job, const struct event *event)
{
    struct exchange *exchange = &job->exchanges[event->summed.id];
    const struct return_plan *plan = &job->step.plans[exchange->space].returns;
    const uint32_t holder = event->summed.part;
    struct job_end end;
    char what[64];

    if (exchange->returning != USE_OPEN || returns_summed(&exchange->returns, plan, holder) != 0) {
        engine_drop(engine, "a sum of dK/dV that nobody asked for");
        return;
    }
    if (event->summed.nonfinite && job->nonfinite == POLICY_FAIL) {
        const int32_t rank = event->summed.rank;
        const uint32_t node = rank >= 0 ? job->rank_nodes[rank] : engine->config.node;
        snprintf(what, sizeof(what), "dK/dV of exchange %u for rank %u",
                 exchange_name(exchange, event->summed.id), holder);
        fail_nonfinite(&end, &job->roster, rank, (int32_t)node, step_number(&job->step), what);
        engine_job_fail(engine, job, &end);
        return;
    }
    job->step.skip |= event->summed.nonfinite && job->nonfinite == POLICY_SKIP;
    if (engine_job_local(job, holder) >= 0) {
        work_emit_raise(engine, job, WORD_RETURN_READY, event->summed.id, holder);
    } else {
        struct action *action = work_emit_send(engine, job, TRANSFER_RETURN, event->summed.id,
                                               holder, job->rank_nodes[holder]);
        action->send.nonfinite = event->summed.nonfinite;
    }
    settle_returns(engine, job, exchange, event->summed.id);
}

void work_received_return(struct engine *engine, struct engine_job *job, const struct event *event)
{
    const uint32_t id = event->received.id;
    struct exchange *exchange = &job->exchanges[id];
    const bool first = exchange->returning == USE_NONE;

    if (exchange->forward_only ||
        exchange_receive_return(exchange, &job->step.plans[exchange->space], event->received.part,
                                event->received.node, event->received.bytes) != 0) {
        work_fail_transfer(engine, job, event, "dK/dV that are not awaited");
        return;
    }
    if (first && !work_begin_use(engine, job, exchange->returned, work_return, id)) {
        return;
    }
    run_returns(engine, job, exchange, id);
    if (job->asked_back > 0) {
        work_answer_waiting(engine, job);
    }
}
