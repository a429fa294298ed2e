/*
 *   IDLE -> BEGINNING -> PLANNING -> PLANNED -> OPEN -> PREPARED -> IDLE
 *
 * A node may receive from PLANNED on, since others may learn a little earlier that all are ready.
 * A job that fails leaves its step where it is: only a commit that is already agreed moves it.
 */
#include "daemon/core/engine/step.h"

#include "daemon/core/engine/engine_state.h"
#include "daemon/core/engine/fail.h"
#include "daemon/core/engine/work.h"

#include <assert.h>
#include <seqsync/status.h>

static const bool moves[STEP_STATES_N][STEP_STATES_N] = {
    [STEP_IDLE] = {[STEP_BEGINNING] = true},   [STEP_BEGINNING] = {[STEP_PLANNING] = true},
    [STEP_PLANNING] = {[STEP_PLANNED] = true}, [STEP_PLANNED] = {[STEP_OPEN] = true},
    [STEP_OPEN] = {[STEP_PREPARED] = true},    [STEP_PREPARED] = {[STEP_IDLE] = true},
};

bool step_may_move(enum step_state from, enum step_state to)
{
    return moves[from][to];
}

static void step_set_state(const struct engine *engine, struct step *step, enum step_state state)
{
    assert(step_may_move(step->state, state));
    step->state = state;
    step->entered_ns = engine->now_ns;
}

/* ---- begin ---- */

void step_begin(struct engine *engine, struct engine_job *job, uint32_t local, uint64_t number,
                uint64_t digest)
{
    struct step *step = &job->step;
    struct local_rank *rank = &job->locals[local];
    struct job_end end;

    if (!engine_job_may_ask(engine, job, local, GATHER_BATCH)) {
        return;
    }
    if (number != step_number(step) || (step->begun >> local & 1) != 0) {
        const bool again = number == step_number(step);
        fail_rank(&end, &job->roster, rank->rank,
                  again                        ? SEQSYNC_ERR_DUPLICATE
                  : number < step_number(step) ? SEQSYNC_ERR_STALE
                                               : SEQSYNC_ERR_INVALID,
                  "begins step %llu%s, but the next one is %llu", (unsigned long long)number,
                  again ? " twice" : "",
                  (unsigned long long)(again ? number + 1 : step_number(step)));
        engine_job_fail(engine, job, &end);
        return;
    }
    if (step->state == STEP_IDLE) {
        step_set_state(engine, step, STEP_BEGINNING);
    }
    step->begun |= UINT64_C(1) << local;
    rank->last = (struct activity){.kind = ACTIVITY_BEGIN, .sequence = number};
    engine_job_gather(
        engine, job,
        &(struct message_gather){
            .kind = GATHER_BATCH, .sequence = number, .member = rank->rank, .digest = digest});
}

/* ---- plan ---- */

static void step_plan(struct engine *engine, struct engine_job *job)
{
    step_set_state(engine, &job->step, STEP_PLANNING);
    job->step.batch_agreed = false;
    struct action *action = outbox_action(&engine->out, ACTION_PLAN);
    action->job.job = job->id;
    action->job.step = step_number(&job->step);
}

void step_batch_agreed(struct engine *engine, struct engine_job *job,
                       const struct message_agreed *agreed)
{
    struct step *step = &job->step;

    if (step->state != STEP_BEGINNING || step->batch_agreed ||
        agreed->sequence != step_number(step)) {
        engine_drop(engine, "an agreement on a batch that is not awaited");
        return;
    }
    step->batch_agreed = true;
    if (step->reported == step->last) {
        step_plan(engine, job);
    }
}

/* The shape comes from this node's own io: it is asserted, not checked. */
static void step_read_space(struct engine_job *job, uint32_t space)
{
    const struct step_shape *shape = job->step.shape;
    struct exchange_plan *plan = &job->step.plans[space];

    plan->sends = shape->spaces[space].sends;
    plan->send_count = shape->spaces[space].send_count;
    plan->receive_count = shape->spaces[space].receive_count;
    plan->visits = shape->spaces[space].receives;
    rank_set_clear(&plan->receives);
    rank_set_clear(&plan->neighbours);
    for (uint32_t i = 0; i < plan->send_count; i++) {
        rank_set_add(&plan->neighbours, plan->sends[i].node);
    }
    for (uint32_t i = 0; i < plan->receive_count; i++) {
        const uint32_t holder = shape->spaces[space].receives[i].holder;
        assert(holder < job->world_size && !rank_set_has(&plan->receives, holder));
        rank_set_add(&plan->receives, holder);
        rank_set_add(&plan->neighbours, job->rank_nodes[holder]);
    }
    plan->returns.returns = shape->spaces[space].returns;
    plan->returns.count = shape->spaces[space].return_count;
    assert(plan->returns.count <= job->world_size);
    for (uint32_t i = 0; i < plan->returns.count; i++) {
        const struct step_return *from = &plan->returns.returns[i];
        struct return_need *need = &plan->returns.needs[i];
        assert(i == 0 || plan->returns.returns[i - 1].holder < from->holder);
        *need = (struct return_need){.ranks = 0};
        for (uint32_t k = 0; k < from->rank_count; k++) {
            const int32_t local = engine_job_local(job, from->ranks[k]);
            assert(local >= 0);
            need->ranks |= UINT64_C(1) << local;
        }
        const int32_t holder = engine_job_local(job, from->holder);
        need->is_remote = holder < 0;
        if (holder >= 0) {
            /* The sum takes the place of an older one, which the holder then no longer reads. */
            need->ranks |= UINT64_C(1) << holder;
        }
        for (uint32_t k = 0; k < from->node_count; k++) {
            rank_set_add(&need->nodes, from->nodes[k]);
        }
    }
}

void step_planned(struct engine *engine, struct engine_job *job, const struct event *event)
{
    struct step *step = &job->step;
    struct job_end end;

    if (step->state != STEP_PLANNING || event->planned.step != step_number(step)) {
        engine_drop(engine, "a plan that nobody asked for");
        return;
    }
    if (event->planned.shape == NULL) {
        fail_daemon(&end, engine->config.node_names, engine->config.node, event->planned.code,
                    "plan the step", event->planned.error != NULL ? event->planned.error : "");
        engine_job_fail(engine, job, &end);
        return;
    }
    step->shape = event->planned.shape;
    for (uint32_t space = 0; space < SEQSYNC_SPACES_N; space++) {
        step_read_space(job, space);
    }
    work_plan_berths(job);
    step_set_state(engine, step, STEP_PLANNED);
    engine_job_gather(engine, job,
                      &(struct message_gather){.kind = GATHER_PLAN,
                                               .sequence = step_number(step),
                                               .member = engine->config.node,
                                               .digest = step->shape->plan_digest});
}

void step_plan_agreed(struct engine *engine, struct engine_job *job,
                      const struct message_agreed *agreed)
{
    struct step *step = &job->step;

    if (step->state != STEP_PLANNED || agreed->sequence != step_number(step)) {
        engine_drop(engine, "an agreement on a plan that is not awaited");
        return;
    }
    step_set_state(engine, step, STEP_OPEN);
    step->opened_ns = engine->now_ns;
    for (uint32_t i = 0; i < job->local_count; i++) {
        job->locals[i].last =
            (struct activity){.kind = ACTIVITY_START, .sequence = step_number(step)};
    }
    engine_job_reply_all(engine, job, GATHER_BATCH, REPLY_STEP_START, agreed);
}

/* ---- commit ---- */

/* Whether the rank computed what the plan gave it; fails the job if not. */
static bool step_attest(struct engine *engine, struct engine_job *job, uint32_t local,
                        const struct event *event)
{
    const struct step_shape *shape = job->step.shape;
    const uint32_t rank = job->locals[local].rank;
    struct job_end end;

    if (event->commit.report.tokens != shape->local_tokens[local]) {
        fail_attested(&end, &job->roster, rank, event->commit.step, "tokens",
                      event->commit.report.tokens, shape->local_tokens[local]);
    } else if (event->commit.area >= 0 && event->commit.area != shape->local_area[local]) {
        fail_attested(&end, &job->roster, rank, event->commit.step, "query-key pairs",
                      event->commit.area, shape->local_area[local]);
    } else {
        return true;
    }
    engine_job_fail(engine, job, &end);
    return false;
}

void step_commit(struct engine *engine, struct engine_job *job, uint32_t local,
                 const struct event *event)
{
    struct step *step = &job->step;
    struct local_rank *rank = &job->locals[local];
    struct job_end end;

    if (!engine_job_may_ask(engine, job, local, GATHER_COMMIT)) {
        return;
    }
    if (step->state != STEP_OPEN || event->commit.step != step_number(step)) {
        fail_rank(&end, &job->roster, rank->rank,
                  event->commit.step <= step->last ? SEQSYNC_ERR_STALE : SEQSYNC_ERR_INVALID,
                  "commits step %llu, which is not open", (unsigned long long)event->commit.step);
        engine_job_fail(engine, job, &end);
        return;
    }
    if (!step_attest(engine, job, local, event) || !work_check_commit(engine, job, local) ||
        !work_attest(engine, job, local, event)) {
        return;
    }
    step->committed |= UINT64_C(1) << local;
    rank->report = event->commit.report;
    if (event->commit.verdict.step > 0) {
        job->report.verdict = event->commit.verdict;
    }
    rank->digest = event->commit.parameter_digest;
    rank->last = (struct activity){.kind = ACTIVITY_COMMIT, .sequence = step_number(step)};
    step_try_prepare(engine, job);
}

void step_try_prepare(struct engine *engine, struct engine_job *job)
{
    struct step *step = &job->step;
    const uint64_t number = step_number(step);
    const bool skip = step->skip;
    uint64_t used;

    if (step->state != STEP_OPEN || step->committed != job->members.ranks || step->unfinished > 0 ||
        !work_attest_node(engine, job)) {
        return;
    }
    step_set_state(engine, step, STEP_PREPARED);
    /* What a node finished by itself may still be on its way to others, who did not use it: only
     * the conductor can see that. */
    used = work_used(job);
    /* The last of these may complete the gather and so end the step, if this node conducts. */
    for (uint32_t i = 0; i < job->local_count; i++) {
        struct local_rank *rank = &job->locals[i];
        rank->report.used = used;
        rank->report.kv_busy_ns = busy_ns(&step->exchanges.busy);
        rank->report.gradient_busy_ns = busy_ns(&step->buckets.busy);
        rank->report.gradient_bytes = step->buckets.bytes;
        rank->report.collect_busy_ns = busy_ns(&step->collectives.busy);
        rank->report.collect_bytes = step->collectives.bytes;
        engine_job_gather(engine, job,
                          &(struct message_gather){.kind = GATHER_COMMIT,
                                                   .sequence = number,
                                                   .member = rank->rank,
                                                   .digest = rank->digest,
                                                   .skip = skip,
                                                   .payload_bytes = sizeof(rank->report),
                                                   .payload = &rank->report});
    }
}

/* The step is over, and what its ranks said is known. The next plan may follow from that, on all
 * nodes alike, so it waits for it. */
static void step_end(struct engine *engine, struct engine_job *job)
{
    struct action *action = outbox_action(&engine->out, ACTION_STEP_END);

    action->job.job = job->id;
    action->job.step = job->step.last;
    action->job.step_ns = job->report.step_ns;
    action->job.reports = job->report.ranks;
    if (job->step.batch_agreed) {
        step_plan(engine, job);
    }
}

bool step_reported(struct engine *engine, struct engine_job *job,
                   const struct message_reports *reports)
{
    struct step *step = &job->step;
    const uint64_t awaited = step->state == STEP_PREPARED ? step_number(step) : step->last;

    if (reports->step != awaited || step->reported == awaited ||
        reports->payload_bytes != job->world_size * sizeof(struct rank_report)) {
        return false;
    }
    report_commit(&job->report, reports->payload, job->world_size);
    step->reported = awaited;
    if (awaited == step->last) {
        step_end(engine, job);
    }
    return true;
}

void step_commit_agreed(struct engine *engine, struct engine_job *job,
                        const struct message_agreed *agreed)
{
    struct step *step = &job->step;
    const bool takes_part = job->local_count > 0;
    const bool apart = job->in_teams && agreed->payload_bytes == 0; /* reports come by themselves */

    /* A peer may have sent what no rank here has used, which fails the job. Only who lies has such
     * a step committed. */
    if (agreed->sequence != step_number(step) ||
        (!apart && agreed->payload_bytes != job->world_size * sizeof(struct rank_report)) ||
        (takes_part && (step->state != STEP_PREPARED || step->unfinished > 0))) {
        engine_drop(engine, "an agreement on a commit that is not awaited");
        return;
    }
    if (!apart) {
        report_commit(&job->report, agreed->payload, job->world_size);
        step->reported = agreed->sequence;
    }
    job->report.step_ns = engine->now_ns - step->opened_ns;
    step->last++;
    stall_commit(&job->stall, step->last, step->opened_ns, engine->now_ns);
    if (!takes_part) {
        return;
    }
    work_reset(job);
    step->begun = 0;
    step->committed = 0;
    step->skip = false;
    step->exchanges = (struct step_load){.bytes = 0};
    step->buckets = (struct step_load){.bytes = 0};
    step->collectives = (struct step_load){.bytes = 0};
    step->shape = NULL;
    step_set_state(engine, step, STEP_IDLE);
    for (uint32_t i = 0; i < job->local_count; i++) {
        job->locals[i].last =
            (struct activity){.kind = ACTIVITY_COMMITTED, .sequence = agreed->sequence};
    }
    engine_job_reply_all(engine, job, GATHER_COMMIT, REPLY_COMMITTED, agreed);
    if (step->reported == step->last) {
        step_end(engine, job);
    }
}
