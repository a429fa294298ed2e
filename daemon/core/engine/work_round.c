/*
 * Rounds of a transient exchange, whose memory serves one layer after another within a step.
 *
 * A round is finished on a node when all its ranks have released it and its K/V and dK/dV are
 * complete. The node then expects the next round's transfers and sends FREE to its neighbours. Once
 * it has their FREE too, nobody reads its ranks' buffers and there is room for what they send, so
 * the next round may begin. A neighbour is therefore at most one round ahead. The step is not
 * prepared before all FREEs have arrived.
 */
#include "daemon/core/engine/work_private.h"

#include <seqsync/status.h>

static void fail_local(struct engine *engine, struct engine_job *job, uint32_t local,
                       const char *did, uint32_t layer)
{
    struct job_end end;

    fail_rank(&end, &job->roster, job->locals[local].rank, SEQSYNC_ERR_INVALID,
              "%s layer %u in step %llu", did, layer, (unsigned long long)step_number(&job->step));
    engine_job_fail(engine, job, &end);
}

/* @node did something else in a round than this one. */
static void fail_signature(struct engine *engine, struct engine_job *job, uint32_t node,
                           int64_t theirs, int64_t ours)
{
    const char *const passes[] = {"without", "with"};
    struct job_end end;

    fail_node(
        &end, &job->roster, node, SEQSYNC_ERR_INVALID,
        "released layer %lld %s a backward pass in step %llu, where %s ran layer %lld %s one; "
        "all ranks must make the same calls in the same order",
        (long long)(theirs / 2), passes[theirs & 1], (unsigned long long)step_number(&job->step),
        engine->config.node_names[engine->config.node], (long long)(ours / 2), passes[ours & 1]);
    engine_job_fail(engine, job, &end);
}

bool work_round_admits(struct engine *engine, struct engine_job *job, uint32_t local, uint32_t id,
                       uint32_t layer)
{
    struct exchange *exchange = &job->exchanges[id];
    struct job_end end;

    if (exchange->awaits_frees) {
        fail_local(engine, job, local, "does not wait for a free buffer to publish", layer);
        return false;
    }
    if (exchange->published != 0 && exchange->layer != layer) {
        fail_rank(&end, &job->roster, job->locals[local].rank, SEQSYNC_ERR_INVALID,
                  "publishes layer %u in step %llu where rank %u published layer %u; all ranks "
                  "must make the same calls in the same order",
                  layer, (unsigned long long)step_number(&job->step),
                  job->locals[__builtin_ctzll(exchange->published)].rank, exchange->layer);
        engine_job_fail(engine, job, &end);
        return false;
    }
    exchange->layer = layer;
    return true;
}

/* Lets the next round begin if all neighbours have finished the last. */
static void settle_frees(struct engine *engine, struct engine_job *job, uint32_t id)
{
    struct exchange *exchange = &job->exchanges[id];
    const uint32_t last = (exchange->round + 1) % 2;

    if (exchange->awaits_frees &&
        rank_set_includes(&exchange->freed[last], &job->step.plans[exchange->space].neighbours)) {
        exchange->awaits_frees = false;
        exchange->signatures[last] = -1;
        rank_set_clear(&exchange->freed[last]);
        work_emit_raise(engine, job, WORD_ROUND_READY, id, 0)->raise.value =
            (int32_t)exchange->round;
        work_end_use(engine, job);
    }
}

static void finish(struct engine *engine, struct engine_job *job, uint32_t id)
{
    struct exchange *exchange = &job->exchanges[id];
    const struct rank_set *neighbours = &job->step.plans[exchange->space].neighbours;
    const int64_t signature = exchange_signature(exchange);
    struct step_rounds *rounds = &job->step.rounds;
    struct action *action = outbox_action(&engine->out, ACTION_RENEW);

    action->renew.job = job->id;
    action->renew.step = step_number(&job->step);
    action->renew.id = id;
    for (uint32_t node = rank_set_next(neighbours, 0); node != RANK_SET_END;
         node = rank_set_next(neighbours, node + 1)) {
        action = work_emit_send(engine, job, TRANSFER_FREE, id, 0, node);
        action->send.piece = exchange->round % 2;
        action->send.count = signature;
    }
    work_attest_round(job, exchange);
    rounds->contributions += exchange->returning != USE_NONE ? 3 : 2;
    /* A sum, since exchanges finish in any order. */
    const uint64_t mixed =
        ((uint64_t)exchange->round << 32 | (uint64_t)id << 16 | (uint64_t)signature) + 1;
    rounds->digest += mixed * mixed * UINT64_C(0x9E3779B97F4A7C15) + mixed;
    exchange->signatures[exchange->round % 2] = signature;
    exchange_reset(exchange);
    exchange->round++;
    exchange->awaits_frees = true;
    settle_frees(engine, job, id);
}

void work_round_settle(struct engine *engine, struct engine_job *job, uint32_t id)
{
    const struct exchange *exchange = &job->exchanges[id];

    if (!exchange->transient || exchange->published == 0 || !engine_job_is_live(job)) {
        return;
    }
    const uint64_t early =
        exchange->returning != USE_NONE ? exchange->released & ~exchange->returned : 0;
    const int64_t ours = exchange_signature(exchange),
                  theirs = exchange->signatures[exchange->round % 2];
    const bool is_over = exchange->released == job->members.ranks;
    if (early != 0) {
        fail_local(engine, job, (uint32_t)__builtin_ctzll(early),
                   "skips the backward pass that other ranks make, and releases", exchange->layer);
    } else if (theirs >= 0 && theirs != ours && (is_over || theirs != ours + 1 || ours % 2 != 0)) {
        /* Only a backward pass may still be to come here. */
        fail_signature(engine, job, rank_set_next(&exchange->freed[exchange->round % 2], 0), theirs,
                       ours);
    } else if (is_over && exchange->kv == USE_DONE && exchange->returning != USE_OPEN) {
        finish(engine, job, id);
    }
}

void work_ready_free(struct engine *engine, struct engine_job *job, uint32_t local, uint32_t id)
{
    struct exchange *exchange = &job->exchanges[id];
    const uint64_t bit = UINT64_C(1) << local;

    if (!exchange->transient || (exchange->published & ~exchange->released & bit) == 0) {
        fail_local(engine, job, local, "releases what it does not hold:", id);
        return;
    }
    exchange->released |= bit;
}

void work_received_free(struct engine *engine, struct engine_job *job, const struct event *event)
{
    const uint32_t id = event->received.id, node = event->received.node;
    const uint32_t parity = event->received.piece % 2;
    struct exchange *exchange = &job->exchanges[id];
    const bool is_current = parity == exchange->round % 2;
    const int64_t known = exchange->signatures[parity];

    if (!exchange->transient || !rank_set_has(&job->step.plans[exchange->space].neighbours, node) ||
        rank_set_has(&exchange->freed[parity], node) || (!is_current && !exchange->awaits_frees)) {
        work_fail_transfer(engine, job, event, "a release that is not awaited");
        return;
    }
    if (known >= 0 && known != event->received.count) {
        fail_signature(engine, job, node, event->received.count, known);
        return;
    }
    exchange->signatures[parity] = event->received.count;
    rank_set_add(&exchange->freed[parity], node);
    if (!is_current) {
        settle_frees(engine, job, id);
    } else if (exchange->kv == USE_NONE) {
        exchange->kv = USE_OPEN;
        (void)work_begin_kv(engine, job, id);
    }
}
