#include "daemon/core/engine/work.h"

#include "daemon/core/engine/work_private.h"

#include <assert.h>
#include <seqsync/status.h>

/* ---- emitting ---- */

struct action *work_emit_send(struct engine *engine, const struct engine_job *job,
                              enum transfer_kind kind, uint32_t id, uint32_t part, uint32_t node)
{
    struct action *action = outbox_action(&engine->out, ACTION_SEND);

    action->send.job = job->id;
    action->send.step = step_number(&job->step);
    action->send.kind = kind;
    action->send.id = id;
    action->send.part = part;
    action->send.node = node;
    return action;
}

struct action *work_emit_sum(struct engine *engine, const struct engine_job *job,
                             enum sum_kind kind, uint32_t id, uint32_t part, int64_t count)
{
    struct action *action = outbox_action(&engine->out, ACTION_SUM);

    action->sum.job = job->id;
    action->sum.step = step_number(&job->step);
    action->sum.kind = kind;
    action->sum.id = id;
    action->sum.part = part;
    action->sum.count = count;
    return action;
}

struct action *work_emit_raise(struct engine *engine, const struct engine_job *job,
                               enum word_kind word, uint32_t id, uint32_t index)
{
    struct action *action = outbox_action(&engine->out, ACTION_RAISE);

    action->raise.job = job->id;
    action->raise.word = word;
    action->raise.id = id;
    action->raise.index = index;
    action->raise.stamp = step_number(&job->step);
    return action;
}

/* ---- what is in use ---- */

static void fail_missing_share(struct engine *engine, struct engine_job *job, uint64_t locals,
                               const char *what, uint32_t id)
{
    struct rank_set ranks;
    struct job_end end;

    rank_set_clear(&ranks);
    for (uint32_t i = 0; i < job->local_count; i++) {
        if ((locals >> i & 1) != 0) {
            rank_set_add(&ranks, job->locals[i].rank);
        }
    }
    fail_uncontributed(&end, &job->roster, &ranks, step_number(&job->step), what, id);
    engine_job_fail(engine, job, &end);
}

const char work_kv[] = "the keys and values of exchange";
const char work_return[] = "the dK/dV of exchange";
const char work_release[] = "the release of layer";
const char work_bucket[] = "a contribution to bucket";

bool work_begin_use(struct engine *engine, struct engine_job *job, uint64_t contributed,
                    const char *what, uint32_t id)
{
    const uint64_t missing = job->step.committed & ~contributed;

    job->step.unfinished++;
    if (missing != 0) {
        fail_missing_share(engine, job, missing, what, id);
        return false;
    }
    return true;
}

void work_end_use(struct engine *engine, struct engine_job *job)
{
    assert(job->step.unfinished > 0);
    job->step.unfinished--;
    step_try_prepare(engine, job);
}

bool work_check_commit(struct engine *engine, struct engine_job *job, uint32_t local)
{
    const uint64_t bit = UINT64_C(1) << local;
    const struct berth *held = berths_held(&job->berths, local);
    struct job_end end;

    if (held != NULL) {
        fail_rank(&end, &job->roster, job->locals[local].rank, SEQSYNC_ERR_INVALID,
                  "commits step %llu without having released the keys of rank %u in exchange %u",
                  (unsigned long long)step_number(&job->step), held->holder, held->pass.exchange);
        engine_job_fail(engine, job, &end);
        return false;
    }
    for (uint32_t i = 0; i < job->exchange_count; i++) {
        const struct exchange *exchange = &job->exchanges[i];
        if (exchange->kv != USE_NONE && (exchange->published & bit) == 0) {
            fail_missing_share(engine, job, bit, work_kv, exchange_name(exchange, i));
            return false;
        }
        if (exchange->transient && (exchange->published & ~exchange->released & bit) != 0) {
            fail_missing_share(engine, job, bit, work_release, exchange->layer);
            return false;
        }
        if (exchange->returning != USE_NONE && (exchange->returned & bit) == 0) {
            fail_missing_share(engine, job, bit, work_return, i);
            return false;
        }
    }
    for (uint32_t i = 0; i < job->bucket_count; i++) {
        const struct bucket *bucket = &job->buckets[i];
        if (bucket->used && (bucket_contributed(bucket) & bit) == 0) {
            fail_missing_share(engine, job, bit, work_bucket, i);
            return false;
        }
    }
    return true;
}

uint64_t work_used(const struct engine_job *job)
{
    /* FNV-1a: one use more or less always changes it. */
    const uint64_t prime = UINT64_C(0x100000001B3);
    uint64_t digest = UINT64_C(0xCBF29CE484222325) ^ job->step.rounds.digest;

    for (uint32_t i = 0; i < job->exchange_count; i++) {
        const struct exchange *exchange = &job->exchanges[i];
        const uint64_t uses =
            (exchange->kv != USE_NONE ? 1U : 0U) | (exchange->returning != USE_NONE ? 2U : 0U);
        digest = (digest ^ uses) * prime;
    }
    for (uint32_t i = 0; i < job->bucket_count; i++) {
        digest = (digest ^ (job->buckets[i].used ? 4U : 0U)) * prime;
    }
    return digest != 0 ? digest : 1;
}

void work_reset(struct engine_job *job)
{
    for (uint32_t i = 0; i < job->exchange_count; i++) {
        if (job->exchanges[i].kv != USE_NONE || job->exchanges[i].returning != USE_NONE) {
            exchange_reset(&job->exchanges[i]);
        }
        job->exchanges[i].round = 0;
    }
    job->step.turns = 0;
    job->step.rounds = (struct step_rounds){.digest = 0};
    for (uint32_t i = 0; i < job->bucket_count; i++) {
        bucket_reset(&job->buckets[i]);
    }
}

/* ---- words of workers ---- */

/* Whether the plan has memory for the transfers and sums of an exchange. */
static bool moves_rows(const struct engine_job *job, uint32_t id)
{
    const struct step_shape *shape = job->step.shape;

    return !job->exchanges[id].is_alias &&
           (shape == NULL || shape->by_heads == NULL || !shape->by_heads[id]);
}

/* NULL, or what is wrong with the id. */
static const char *ready_check_id(const struct engine_job *job, const struct event *event)
{
    switch (event->ready.kind) {
    case READY_KV:
        if (event->ready.id < job->exchange_count && job->exchanges[event->ready.id].transient &&
            (uint64_t)event->ready.count >= job->exchange_count) {
            return "a layer that is not registered";
        }
        __attribute__((fallthrough));
    case READY_RETURN:
    case READY_PASS:
    case READY_RELEASE:
    case READY_FREE:
        if (event->ready.id >= job->exchange_count) {
            return "an exchange that is not registered";
        }
        return moves_rows(job, event->ready.id) ? NULL
                                                : "an exchange that moves no rows in this step";
    case READY_GRADIENT:
        return event->ready.id < job->bucket_count ? NULL : "a bucket that is not registered";
    }
    return "something of an unknown kind";
}

/* Whether the word belongs into the open step; fails the job if not. */
static bool ready_is_timely(struct engine *engine, struct engine_job *job, uint32_t local,
                            const struct event *event)
{
    const struct step *step = &job->step;
    const uint32_t rank = job->locals[local].rank;
    const unsigned long long sequence = event->ready.sequence;
    struct job_end end;

    if (event->ready.sequence <= step->last) {
        fail_rank(&end, &job->roster, rank, SEQSYNC_ERR_STALE,
                  "contributes to step %llu, which is committed", sequence);
    } else if (event->ready.sequence != step_number(step) || step->state < STEP_OPEN) {
        fail_rank(&end, &job->roster, rank, SEQSYNC_ERR_INVALID,
                  "contributes to step %llu, which is not open", sequence);
    } else if ((step->committed >> local & 1) != 0) {
        fail_rank(&end, &job->roster, rank, SEQSYNC_ERR_INVALID,
                  "contributes to step %llu after it has committed it", sequence);
    } else {
        return true;
    }
    engine_job_fail(engine, job, &end);
    return false;
}

static const enum activity_kind activities[] = {[READY_KV] = ACTIVITY_KV,
                                                [READY_RETURN] = ACTIVITY_RETURN,
                                                [READY_GRADIENT] = ACTIVITY_GRADIENT,
                                                [READY_PASS] = ACTIVITY_PASS,
                                                [READY_RELEASE] = ACTIVITY_PASS,
                                                [READY_FREE] = ACTIVITY_FREE};

void work_ready(struct engine *engine, struct engine_job *job, uint32_t local,
                const struct event *event)
{
    struct local_rank *rank = &job->locals[local];
    const char *wrong = ready_check_id(job, event);
    struct job_end end;

    if (job->phase != PHASE_STEPPING || rank->left) {
        wrong = rank->left ? "something after it has left" : "something before it has registered";
    }
    if (wrong != NULL) {
        fail_rank(&end, &job->roster, rank->rank, SEQSYNC_ERR_INVALID, "contributes to %s", wrong);
        engine_job_fail(engine, job, &end);
        return;
    }
    if (!ready_is_timely(engine, job, local, event)) {
        return;
    }
    const uint32_t id = event->ready.id;
    rank->last = (struct activity){
        .kind = activities[event->ready.kind], .id = id, .sequence = event->ready.sequence};
    if (event->ready.kind != READY_GRADIENT && job->exchanges[id].transient) {
        rank->last.id =
            event->ready.kind == READY_KV ? (uint32_t)event->ready.count : job->exchanges[id].layer;
    }
    switch (event->ready.kind) {
    case READY_KV:
        work_ready_kv(engine, job, local, id, (uint32_t)event->ready.count);
        break;
    case READY_RETURN:
        work_ready_return(engine, job, local, id);
        break;
    case READY_GRADIENT:
        work_ready_gradient(engine, job, local, id, event->ready.count);
        return;
    case READY_PASS:
        work_ready_pass(engine, job, local, id, event->ready.count != 0);
        break;
    case READY_RELEASE:
        work_ready_release(engine, job, local, id, event->ready.root);
        break;
    case READY_FREE:
        work_ready_free(engine, job, local, id);
        break;
    }
    work_round_settle(engine, job, id);
}

/* ---- transfers of peers ---- */

void work_fail_transfer(struct engine *engine, struct engine_job *job, const struct event *event,
                        const char *what)
{
    struct job_end end;

    fail_node(&end, &job->roster, event->received.node, SEQSYNC_ERR_PROTOCOL,
              "sent %s (kind %d, id %u, part %u) in step %llu", what, (int)event->received.kind,
              event->received.id, event->received.part, (unsigned long long)event->received.step);
    engine_job_fail(engine, job, &end);
}

/* If the daemon stood still since @begun_ns, the engine's clock tells too early a time for that. */
static void load_add(struct engine *engine, struct engine_job *job, bool of_exchange,
                     uint64_t begun_ns, uint64_t bytes)
{
    struct step_load *load = of_exchange ? &job->step.exchanges : &job->step.buckets;
    const uint64_t from_ns = engine_time_ns(engine, begun_ns);

    busy_add(&load->busy, from_ns > job->step.opened_ns ? from_ns : job->step.opened_ns,
             engine->now_ns);
    load->bytes += bytes;
}

void work_received(struct engine *engine, struct engine_job *job, const struct event *event)
{
    const enum transfer_kind kind = event->received.kind;
    const bool of_exchange = kind == TRANSFER_KV || kind == TRANSFER_RETURN ||
                             kind == TRANSFER_ASK || kind == TRANSFER_FREE;

    if (job->phase < PHASE_REGISTERING || event->received.node >= engine->config.node_count ||
        !rank_set_has(&job->peers, event->received.node) ||
        event->received.id >= (of_exchange ? job->exchange_count : job->bucket_count) ||
        (of_exchange && !moves_rows(job, event->received.id))) {
        engine_drop(engine, "a transfer that belongs to nothing");
        return;
    }
    if (event->received.step != step_number(&job->step) || !step_is_planned(&job->step)) {
        engine_drop(engine, "a transfer of another step");
        return;
    }
    load_add(engine, job, of_exchange, event->received.begun_ns, event->received.bytes);
    if (kind == TRANSFER_ASK) {
        work_received_ask(engine, job, event);
    } else if (kind == TRANSFER_FREE) {
        work_received_free(engine, job, event);
    } else if (kind == TRANSFER_KV) {
        work_received_kv(engine, job, event);
    } else if (kind == TRANSFER_RETURN) {
        work_received_return(engine, job, event);
    } else {
        work_received_bucket(engine, job, event);
    }
    if (of_exchange) {
        work_round_settle(engine, job, event->received.id);
    }
}

/* ---- sums of lanes ---- */

void work_summed(struct engine *engine, struct engine_job *job, const struct event *event)
{
    const enum sum_kind kind = event->summed.kind;

    if (event->summed.id >= (kind == SUM_RETURN ? job->exchange_count : job->bucket_count)) {
        engine_drop(engine, "a sum that belongs to nothing");
        return;
    }
    if (event->summed.step != step_number(&job->step) || !step_is_planned(&job->step)) {
        engine_drop(engine, "a sum of another step");
        return;
    }
    load_add(engine, job, kind == SUM_RETURN, event->summed.begun_ns, 0);
    if (kind == SUM_RETURN) {
        work_summed_return(engine, job, event);
        work_round_settle(engine, job, event->summed.id);
    } else {
        work_summed_bucket(engine, job, event);
    }
}
