/*
 * Rows of other nodes that come a few holders at a time: asking for them, taking and releasing
 * them, and sending those that others ask for.
 *
 * All exchanges in berths share the memory for dK/dV that come from other nodes, one after the
 * other. Who asks for rows for a backward pass gets them when that memory is the exchange's, and
 * may return dK/dV from then on.
 */
#include "daemon/core/engine/work_private.h"

#include <seqsync/status.h>

/* Of each event: more dK/dV come for what was sent, and with them the next event. */
#define SENDS_AT_ONCE SEQSYNC_NODES_MAX

void work_plan_berths(struct engine_job *job)
{
    const struct step_shape *shape = job->step.shape;

    for (uint32_t i = 0; i < job->exchange_count; i++) {
        /* An alias has no transfers and no memory for them. */
        job->exchanges[i].in_berths =
            shape->in_berths != NULL && shape->in_berths[i] && !job->exchanges[i].is_alias;
    }
    berths_reset(&job->berths, shape->berths);
    job->returning = -1;
    job->asked_back = 0;
}

/* ---- this node reads ---- */

static void ask(struct engine *engine, struct engine_job *job)
{
    const struct exchange_plan *plan = &job->step.plans[SEQSYNC_SPACE_TOKENS];
    const struct berth *berth;

    while ((berth = berths_ask(&job->berths, plan)) != NULL) {
        struct action *action = work_emit_send(engine, job, TRANSFER_ASK, berth->pass.exchange,
                                               berth->holder, job->rank_nodes[berth->holder]);
        action->send.count = 2 * (int64_t)job->exchanges[berth->pass.exchange].round +
                             (berth->pass.backward ? 1 : 0);
    }
}

static void fail_local(struct engine *engine, struct engine_job *job, uint32_t local,
                       const char *did, uint32_t id)
{
    struct job_end end;

    fail_rank(&end, &job->roster, job->locals[local].rank, SEQSYNC_ERR_INVALID,
              "%s exchange %u in step %llu", did, id, (unsigned long long)step_number(&job->step));
    engine_job_fail(engine, job, &end);
}

/* Whether a rank that would have to take part has committed already. */
static bool is_late(const struct engine_job *job)
{
    const struct step_reads *reads = job->step.shape->spaces[SEQSYNC_SPACE_TOKENS].reads;

    for (uint32_t i = 0; i < job->local_count; i++) {
        if ((job->step.committed >> i & 1) != 0 && reads[i].remote_rows > 0) {
            return true;
        }
    }
    return false;
}

void work_ready_pass(struct engine *engine, struct engine_job *job, uint32_t local, uint32_t id,
                     bool backward)
{
    struct exchange *exchange = &job->exchanges[id];
    const uint64_t bit = UINT64_C(1) << local;

    if (!exchange->in_berths ||
        (backward && (exchange->forward_only || (exchange->turned & bit) != 0)) ||
        job->step.shape->spaces[SEQSYNC_SPACE_TOKENS].reads[local].remote_rows == 0) {
        fail_local(engine, job, local, "goes through keys that it has no use for, of", id);
        return;
    }
    if ((exchange->published & bit) == 0) {
        fail_local(engine, job, local, "goes through the keys of others before it publishes", id);
        return;
    }
    const int r = berths_begin(&job->berths, local, id, backward, exchange->passes + 1);
    if (r == BERTHS_OTHER || r == BERTHS_AHEAD || (r == BERTHS_NEW && is_late(job))) {
        fail_local(engine, job, local, "goes in another order than its node's other ranks through",
                   id);
        return;
    }
    if (backward) {
        exchange->turned |= bit;
        work_take_turn(job, &exchange->return_turn);
    }
    if (r == BERTHS_NEW) {
        const bool first = backward && exchange->returning == USE_NONE;
        exchange->passes++;
        if (first) {
            exchange_open_returns(exchange, &job->step.plans[exchange->space]);
        }
        if (first && !work_begin_use(engine, job, exchange->returned, work_return, id)) {
            return;
        }
        ask(engine, job);
    }
}

void work_received_berth(struct engine *engine, struct engine_job *job, const struct event *event)
{
    const uint32_t id = event->received.id, holder = event->received.part;
    struct berth *berth = berths_find(&job->berths, id, holder, BERTH_ASKED);

    if (berth == NULL || job->rank_nodes[holder] != event->received.node) {
        work_fail_transfer(engine, job, event, "keys and values that were not asked for");
        return;
    }
    berth->state = BERTH_HERE;
    job->exchanges[id].kv_bytes += event->received.bytes;
    struct action *action = work_emit_raise(engine, job, WORD_KV_READY, id, holder);
    action->raise.value = (int32_t)berth->pass.number;
}

void work_ready_release(struct engine *engine, struct engine_job *job, uint32_t local, uint32_t id,
                        uint32_t holder)
{
    const uint64_t bit = UINT64_C(1) << local;
    struct berth *berth = berths_find(&job->berths, id, holder, BERTH_HERE);

    if (berth == NULL || (berth->readers & bit) == 0) {
        fail_local(engine, job, local, "releases keys that it does not have, of", id);
        return;
    }
    berth->readers &= ~bit;
    if (berth->readers != 0) {
        return;
    }
    if (berth->pass.backward) {
        berth->state = BERTH_LEAVING;
        if (!returns_begin(&job->exchanges[id].returns,
                           &job->step.plans[SEQSYNC_SPACE_TOKENS].returns, holder)) {
            return; /* in each exchange there is but one way back */
        }
        work_emit_sum(engine, job, SUM_RETURN, id, holder, 0);
        return;
    }
    berth->state = BERTH_FREE;
    ask(engine, job);
}

void work_sent(struct engine *engine, struct engine_job *job, const struct event *event)
{
    struct berth *berth =
        berths_find(&job->berths, event->sent.id, event->sent.part, BERTH_LEAVING);

    if (berth == NULL || event->sent.step != step_number(&job->step)) {
        return; /* the last of a step that is over */
    }
    berth->state = BERTH_FREE;
    ask(engine, job);
}

/* ---- other nodes read ---- */

/* Sends what is asked for, if it is there, and there is room for what comes back. */
static bool answer(struct engine *engine, struct engine_job *job, uint32_t id, uint32_t send)
{
    struct exchange *exchange = &job->exchanges[id];
    const struct step_send *to = &job->step.plans[exchange->space].sends[send];
    const bool backward = exchange->asks[send] == ASK_BACKWARD;
    const int32_t local = engine_job_local(job, to->holder);

    if (exchange->asks[send] == ASK_NONE || (exchange->published >> local & 1) == 0 ||
        (backward && job->returning >= 0 && job->returning != (int32_t)id)) {
        return false;
    }
    job->returning = backward ? (int32_t)id : job->returning;
    job->asked_back -= backward;
    exchange->asks[send] = ASK_NONE;
    work_emit_send(engine, job, TRANSFER_KV, id, to->holder, to->node);
    return true;
}

void work_received_ask(struct engine *engine, struct engine_job *job, const struct event *event)
{
    const uint32_t id = event->received.id;
    struct exchange *exchange = &job->exchanges[id];
    const struct exchange_plan *plan = &job->step.plans[exchange->space];
    const uint32_t send = exchange_find_send(plan, event->received.part, event->received.node);
    const bool backward = event->received.count % 2 != 0;
    const int64_t round = event->received.count / 2;

    /* A round that is over here: its K/V stay until that node has finished it too. */
    if (exchange->in_berths && send < plan->send_count && exchange->awaits_frees &&
        round + 1 == exchange->round && !backward) {
        work_emit_send(engine, job, TRANSFER_KV, id, event->received.part, event->received.node);
        return;
    }
    if (!exchange->in_berths || send == plan->send_count || exchange->asks[send] != ASK_NONE ||
        round != exchange->round ||
        (backward && (exchange->forward_only || exchange->returning == USE_DONE))) {
        work_fail_transfer(engine, job, event, "a wish for keys that it does not need");
        return;
    }
    exchange->asks[send] = backward ? ASK_BACKWARD : ASK_FORWARD;
    job->asked_back += backward;
    (void)answer(engine, job, id, send);
}

void work_answer_published(struct engine *engine, struct engine_job *job, uint32_t id,
                           uint32_t holder)
{
    const struct exchange_plan *plan = &job->step.plans[job->exchanges[id].space];

    for (uint32_t i = exchange_first_send(plan, holder);
         i < plan->send_count && plan->sends[i].holder == holder; i++) {
        (void)answer(engine, job, id, i);
    }
}

void work_answer_waiting(struct engine *engine, struct engine_job *job)
{
    uint32_t sent = 0;

    /* Backward goes from the last exchange to the first. */
    for (uint32_t id = job->exchange_count; id-- > 0 && job->asked_back > 0;) {
        const struct exchange *exchange = &job->exchanges[id];
        const uint32_t count = job->step.plans[exchange->space].send_count;
        for (uint32_t i = 0; exchange->in_berths && i < count && sent < SENDS_AT_ONCE; i++) {
            sent += exchange->asks[i] == ASK_BACKWARD && answer(engine, job, id, i);
        }
    }
}
