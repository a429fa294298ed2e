/*
 * Transient layers: which exchange of its pool (proto/arena.h) a layer uses, and its release. All
 * ranks make the same calls in the same order and so choose the same exchange; the daemon checks
 * it.
 */
#include "client/lib/session_private.h"

#include "client/lib/sized.h"

int seqsync_step_layer(struct seqsync_step *step, uint32_t layer, struct seqsync_layer *ret)
{
    struct seqsync_layer own;
    int r = seqsync__layer_check(step, layer);

    r = r != 0 ? r : seqsync__results_check(step->session, ret, ret);
    if (r != 0) {
        return r;
    }
    struct seqsync_session *session = step->session;
    if (!sized_read(SIZED_LAYER, &own, ret, session->text, sizeof(session->text))) {
        return SEQSYNC_ERR_INVALID;
    }
    own = arena_layer(&session->schema, layer);
    own.size = ret->size;
    memcpy(ret, &own, own.size);
    return 0;
}

/* The exchanges with memory in the pool of a transient layer; how many. */
static uint32_t pool_of(const struct seqsync_session *session, uint32_t layer,
                        uint32_t ret[SEQSYNC_LAYER_SLOTS])
{
    const uint32_t pool = session->formats[layer].pool;
    uint32_t count = 0;

    for (uint32_t e = pool; e < session->schema.exchange_count && count < SEQSYNC_LAYER_SLOTS;
         e++) {
        if (session->formats[e].transient && session->formats[e].pool == pool) {
            ret[count++] = e;
        }
    }
    return count;
}

int32_t seqsync__layer_exchange(const struct seqsync_step *step, uint32_t layer)
{
    uint32_t pool[SEQSYNC_LAYER_SLOTS];

    if (!step->session->formats[layer].transient) {
        return (int32_t)layer;
    }
    for (uint32_t i = pool_of(step->session, layer, pool); i-- > 0;) {
        if (step->exchanges[pool[i]].is_held && step->exchanges[pool[i]].layer == layer) {
            return (int32_t)pool[i];
        }
    }
    return -1;
}

int seqsync_layer_is_published(const struct seqsync_step *step, uint32_t layer)
{
    if (step == NULL || !step->open || layer >= step->session->schema.exchange_count) {
        return 0;
    }
    const int32_t exchange = seqsync__layer_exchange(step, layer);
    return exchange >= 0 && step->exchanges[exchange].kv_published;
}

int seqsync__exchange_drain(struct seqsync_step *step, uint32_t exchange)
{
    struct seqsync__exchange *state = &step->exchanges[exchange];
    struct seqsync_session *session = step->session;

    if (!state->is_draining) {
        return 0;
    }
    const int r = seqsync__wait_word(session, SEQSYNC__WAIT_KV,
                                     session->inbox.data + step->inbox_layout.round_ready +
                                         4 * (size_t)exchange,
                                     arena_pass_word(step->number, state->round),
                                     "the other ranks to release layer %u, step %llu", state->layer,
                                     (unsigned long long)step->number);
    if (r != 0) {
        return r;
    }
    state->is_draining = false;
    int32_t *user = &step->slot_user[arena_return_slot(&session->schema, exchange)];
    *user = *user == (int32_t)exchange ? -1 : *user;
    return 0;
}

static int hold(struct seqsync_step *step, uint32_t exchange, uint32_t layer)
{
    const int r = seqsync__exchange_drain(step, exchange);

    if (r == 0) {
        step->exchanges[exchange].is_held = true;
        step->exchanges[exchange].layer = layer;
    }
    return r;
}

int32_t seqsync__layer_take(struct seqsync_step *step, uint32_t layer)
{
    uint32_t pool[SEQSYNC_LAYER_SLOTS] = {0};
    int32_t oldest = seqsync__layer_exchange(step, layer);

    if (oldest >= 0) {
        return oldest;
    }
    const uint32_t count = pool_of(step->session, layer, pool);
    for (uint32_t i = 0; i < count; i++) {
        const struct seqsync__exchange *state = &step->exchanges[pool[i]];
        if (!state->is_held &&
            (oldest < 0 || state->released_at < step->exchanges[oldest].released_at)) {
            oldest = (int32_t)pool[i];
        }
    }
    if (oldest < 0) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "layer %u finds no buffer: at most %u equal transient layers can be "
                             "held at once; release layer %u or %u first",
                             layer, count, step->exchanges[pool[0]].layer,
                             step->exchanges[pool[count - 1]].layer);
    }
    const int r = hold(step, (uint32_t)oldest, layer);
    return r != 0 ? r : oldest;
}

static int release(struct seqsync_step *step, uint32_t exchange)
{
    struct seqsync__exchange *state = &step->exchanges[exchange];
    const uint32_t space = step->session->exchanges[exchange].space;
    const size_t bits = 2 * (size_t)step->part.spaces[space].source_count;
    const bool is_shared = !step->by_heads[exchange];

    for (size_t bit = exchange * bits; bit < (exchange + 1) * bits; bit++) {
        step->source_seen[space][bit / 64] &= ~(UINT64_C(1) << (bit % 64));
    }
    *state = (struct seqsync__exchange){.is_draining = is_shared,
                                        .layer = state->layer,
                                        .round = state->round + 1,
                                        .released_at = ++step->releases};
    return is_shared ? seqsync__exchange_ready(step, SEQSYNC__WORKER__READY_KIND__READY_FREE,
                                               exchange, 0, 0)
                     : 0;
}

int seqsync_layer_release(struct seqsync_step *step, uint32_t layer)
{
    const int r = seqsync__layer_check(step, layer);

    if (r != 0) {
        return r;
    }
    if (!step->session->formats[layer].transient) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "layer %u cannot be released: add it with transient = 1", layer);
    }
    if (!seqsync_layer_is_published(step, layer)) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "layer %u cannot be released: it is not published", layer);
    }
    return release(step, (uint32_t)seqsync__layer_exchange(step, layer));
}

/* Only this rank writes its K/V, so they are still there. */
int seqsync__exchange_repeat(struct seqsync_step *step, uint32_t exchange)
{
    int r = release(step, exchange);

    r = r != 0 ? r : hold(step, exchange, step->exchanges[exchange].layer);
    return r != 0 ? r : seqsync__exchange_publish(step, exchange);
}

int seqsync__layers_release(struct seqsync_step *step)
{
    int r = 0;

    for (uint32_t e = 0; r == 0 && e < step->session->schema.exchange_count; e++) {
        if (step->exchanges[e].is_held && step->exchanges[e].kv_published) {
            r = release(step, e);
        }
    }
    return r;
}
