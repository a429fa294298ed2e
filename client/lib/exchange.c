#include "client/lib/session_private.h"

#include <string.h>

int seqsync__layer_check(struct seqsync_step *step, uint32_t layer)
{
    const int r = seqsync__step_check(step);

    if (r != 0) {
        return r;
    }
    const uint32_t count = step->session->schema.exchange_count;
    if (layer >= count) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "exchange %u was not registered; it must be below %u; "
                             "seqsync_session_add_layers() adds more between steps",
                             layer, count);
    }
    return 0;
}

/* Turns the caller's index, that of a layer, into that of the exchange which the layer uses. */
static int exchange_check(struct seqsync_step *step, uint32_t *index)
{
    const int r = seqsync__layer_check(step, *index);

    if (r != 0) {
        return r;
    }
    const int32_t exchange = seqsync__layer_exchange(step, *index);
    if (exchange < 0 ||
        (step->session->formats[exchange].transient && !step->exchanges[exchange].kv_published)) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "layer %u is not published, or was released since", *index);
    }
    *index = (uint32_t)exchange;
    return 0;
}

/* The index by which the caller knows an exchange. */
static uint32_t name_of(const struct seqsync_step *step, uint32_t exchange)
{
    return step->session->formats[exchange].transient ? step->exchanges[exchange].layer : exchange;
}

static int f32_check(struct seqsync_step *step, uint32_t layer, const void *first,
                     const void *second)
{
    int r = seqsync__layer_check(step, layer);

    r = r != 0 ? r : seqsync__results_check(step->session, first, second);
    if (r == 0 && arena_layer(&step->session->schema, layer).dtype != SEQSYNC_F32) {
        return seqsync__fail(step->session, SEQSYNC_ERR_LAYOUT,
                             "layer %u is not of f32: use seqsync_layer_buffer() and "
                             "seqsync_layer_wait()",
                             layer);
    }
    return r;
}

static const struct part_space *exchange_space(const struct seqsync_step *step, uint32_t exchange)
{
    return &step->part.spaces[step->session->exchanges[exchange].space];
}

static float *floats_at(const struct seqsync__map *map, size_t offset)
{
    return (float *)(void *)(map->data + offset);
}

int seqsync__exchange_ready(const struct seqsync_step *step, Seqsync__Worker__ReadyKind kind,
                            uint32_t id, int64_t count, uint32_t root)
{
    Seqsync__Worker__WorkerMessage message = SEQSYNC__WORKER__WORKER_MESSAGE__INIT;
    Seqsync__Worker__Ready ready = SEQSYNC__WORKER__READY__INIT;

    ready.kind = kind;
    ready.id = id;
    ready.sequence = step->number;
    ready.count = count;
    ready.root = root;
    message.body_case = SEQSYNC__WORKER__WORKER_MESSAGE__BODY_READY;
    message.ready = &ready;
    return seqsync__send(step->session, &message);
}

int seqsync_step_exchange(struct seqsync_step *step, uint32_t exchange,
                          struct seqsync_exchange_shape *ret)
{
    int r = seqsync__layer_check(step, exchange);

    r = r != 0 ? r : seqsync__results_check(step->session, ret, ret);
    if (r != 0) {
        return r;
    }
    *ret = step->session->exchanges[exchange];
    return 0;
}

int seqsync_step_by_heads(const struct seqsync_step *step, uint32_t exchange)
{
    return step != NULL && exchange < SEQSYNC_EXCHANGES_MAX && step->by_heads[exchange];
}

/* ---- keys and values ---- */

int seqsync_layer_buffer(struct seqsync_step *step, uint32_t layer, void **ret_k, void **ret_v)
{
    int r = seqsync__layer_check(step, layer);

    r = r != 0 ? r : seqsync__results_check(step->session, ret_k, ret_v);
    const int32_t exchange = r != 0 ? r : seqsync__layer_take(step, layer);
    if (exchange < 0) {
        return exchange;
    }
    const struct arena_rank *layout = &step->rank_layouts[step->local];
    *ret_k = step->session->arenas[step->local].data + layout->k[exchange];
    *ret_v = step->session->arenas[step->local].data + layout->v[exchange];
    return 0;
}

int seqsync_kv_buffer(struct seqsync_step *step, uint32_t exchange, float **ret_k, float **ret_v)
{
    void *k = NULL, *v = NULL;
    int r = f32_check(step, exchange, ret_k, ret_v);

    r = r != 0 ? r : seqsync_layer_buffer(step, exchange, &k, &v);
    if (r == 0) {
        *ret_k = k;
        *ret_v = v;
    }
    return r;
}

/* What a rank's own ready word becomes. It is never cleared, so each round has a value of its own.
 */
static uint32_t published_word(const struct seqsync_step *step, uint32_t exchange)
{
    const uint32_t round = step->exchanges[exchange].round;

    return round > 0 ? arena_pass_word(step->number, round) : (uint32_t)step->number;
}

int seqsync__exchange_publish(struct seqsync_step *step, uint32_t exchange)
{
    struct seqsync_session *session = step->session;
    const bool transient = session->formats[exchange].transient;

    if (step->exchanges[exchange].kv_published) {
        return seqsync__fail(session, SEQSYNC_ERR_DUPLICATE,
                             "rank %d published exchange %u of step %llu already; %s",
                             session->rank, name_of(step, exchange),
                             (unsigned long long)step->number,
                             transient ? "call seqsync_layer_release() first"
                                       : "only a transient layer (layer.h) can be published again");
    }
    step->exchanges[exchange].kv_published = true;
    if (step->by_heads[exchange]) {
        return 0; /* nobody reads them here */
    }
    seqsync__raise_word(session->arenas[step->local].data +
                            step->rank_layouts[step->local].kv_ready + 4 * (size_t)exchange,
                        published_word(step, exchange));
    return seqsync__exchange_ready(step, SEQSYNC__WORKER__READY_KIND__READY_KV, exchange,
                                   step->exchanges[exchange].layer, 0);
}

int seqsync_kv_publish(struct seqsync_step *step, uint32_t exchange)
{
    const int r = seqsync__layer_check(step, exchange);
    const int32_t taken = r != 0 ? r : seqsync__layer_take(step, exchange);

    return taken < 0 ? taken : seqsync__exchange_publish(step, (uint32_t)taken);
}

/* Where it is noted that a source was waited for and, by the next bit, that it was released. */
static uint64_t *seen_word(const struct seqsync_step *step, uint32_t exchange, uint32_t source,
                           uint64_t *ret_mask)
{
    const uint32_t space = step->session->exchanges[exchange].space;
    const size_t bit = 2 * ((size_t)exchange * step->part.spaces[space].source_count + source);

    *ret_mask = UINT64_C(1) << (bit % 64);
    return &step->source_seen[space][bit / 64];
}

static bool is_released(const struct seqsync_step *step, uint32_t exchange, uint32_t source)
{
    uint64_t mask;
    const uint64_t *word = seen_word(step, exchange, source, &mask);

    return (*word & mask << 1) != 0;
}

/* Counts the rows of a source once, when they are first waited for; those that come to a berth, in
 * each pass. */
static void count_source(struct seqsync_step *step, uint32_t exchange, uint32_t source)
{
    const uint32_t space = step->session->exchanges[exchange].space;
    const struct seqsync_source *from = &step->part.spaces[space].sources[source];
    uint64_t mask;
    uint64_t *word = seen_word(step, exchange, source, &mask);

    if ((*word & mask) != 0) {
        return;
    }
    *word |= mask;
    const struct arena_row row = arena_row(&step->session->schema, exchange);
    const uint64_t bytes = (uint64_t)from->return_rows * (row.k + row.v);
    if (from->local == 0) {
        step->kv_remote_bytes += bytes;
        step->session->counters.kv_remote_bytes += bytes;
    } else {
        step->kv_local_bytes += bytes;
        step->session->counters.kv_local_bytes += bytes;
    }
}

static uint32_t local_index(const struct seqsync_step *step, uint32_t rank)
{
    uint32_t i = 0;

    while (step->part.local_ranks[i] != rank) { /* part_decode() has seen to it that it is there */
        i++;
    }
    return i;
}

static int wait_local(struct seqsync_step *step, uint32_t exchange,
                      const struct seqsync_source *source, const void **ret_k, const void **ret_v)
{
    struct seqsync_session *session = step->session;
    const uint32_t local = local_index(step, source->rank);
    const struct seqsync__map *arena = &session->arenas[local];
    const struct arena_rank *layout = &step->rank_layouts[local];
    const int r = seqsync__wait_word(
        session, SEQSYNC__WAIT_KV, arena->data + layout->kv_ready + 4 * (size_t)exchange,
        published_word(step, exchange), "keys of rank %u (on this node), exchange %u, step %llu",
        source->rank, name_of(step, exchange), (unsigned long long)step->number);

    if (r == 0) {
        *ret_k = floats_at(arena, layout->k[exchange]);
        *ret_v = floats_at(arena, layout->v[exchange]);
    }
    return r;
}

/* Of the berth that a remote source's rows come to, and dK and dV for them go from. */
static size_t berth_at(const struct seqsync_step *step, const struct arena_moorings *berths,
                       const struct seqsync_source *source, uint32_t plane)
{
    return arena_berth(berths, source->visit % step->part.berth_count, plane);
}

static int wait_remote(struct seqsync_step *step, uint32_t exchange,
                       const struct seqsync_source *source, const void **ret_k, const void **ret_v)
{
    struct seqsync_session *session = step->session;
    const struct arena_row row = arena_row(&session->schema, exchange);
    const size_t word = (size_t)exchange * (size_t)session->world_size + source->rank;
    const bool in_berth = step->in_berths[exchange];
    const int r = seqsync__wait_word(
        session, SEQSYNC__WAIT_KV, session->inbox.data + step->inbox_layout.kv_ready + 4 * word,
        in_berth ? arena_pass_word(step->number, step->exchanges[exchange].passes)
                 : (uint32_t)step->number,
        "keys of rank %u on node %u, exchange %u, step %llu", source->rank, source->node,
        name_of(step, exchange), (unsigned long long)step->number);

    if (r == 0 && in_berth) {
        *ret_k = floats_at(&session->inbox, berth_at(step, &step->inbox_layout.berths, source, 0));
        *ret_v = floats_at(&session->inbox, berth_at(step, &step->inbox_layout.berths, source, 1));
    } else if (r == 0) {
        *ret_k = session->inbox.data + step->inbox_layout.k[exchange] +
                 (size_t)source->inbox_row * row.k;
        *ret_v = session->inbox.data + step->inbox_layout.v[exchange] +
                 (size_t)source->inbox_row * row.v;
    }
    return r;
}

static int source_wait(struct seqsync_step *step, uint32_t exchange, uint32_t source,
                       const void **ret_k, const void **ret_v)
{
    const uint32_t name = name_of(step, exchange);

    if (step->by_heads[exchange]) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "exchange %u goes by heads: its keys are published to nobody", name);
    }
    const struct part_space *space = exchange_space(step, exchange);
    if (source >= space->source_count) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "source %u of exchange %u is not in the plan; it must be below %u",
                             source, name, space->source_count);
    }
    const struct seqsync_source *from = &space->sources[source];
    if (from->rank == (uint32_t)step->session->rank && !step->exchanges[exchange].kv_published) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "publish exchange %u before waiting for it", name);
    }
    if (step->in_berths[exchange] && !from->local && step->exchanges[exchange].passes == 0) {
        return seqsync__fail(
            step->session, SEQSYNC_ERR_INVALID,
            "the keys of exchange %u come a few ranks at a time, since this step's "
            "do not fit into memory: leave it to seqsync_attention_forward(), or "
            "see seqsync_kv_pass()",
            name);
    }
    if (is_released(step, exchange, source)) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "the keys of source %u of exchange %u were released in this pass",
                             source, name);
    }
    const int r = from->local ? wait_local(step, exchange, from, ret_k, ret_v)
                              : wait_remote(step, exchange, from, ret_k, ret_v);
    if (r == 0) {
        count_source(step, exchange, source);
    }
    return r;
}

int seqsync_layer_wait(struct seqsync_step *step, uint32_t layer, uint32_t source,
                       const void **ret_k, const void **ret_v)
{
    int r = exchange_check(step, &layer);

    r = r != 0 ? r : seqsync__results_check(step->session, ret_k, ret_v);
    return r != 0 ? r : source_wait(step, layer, source, ret_k, ret_v);
}

int seqsync_kv_wait(struct seqsync_step *step, uint32_t exchange, uint32_t source,
                    const float **ret_k, const float **ret_v)
{
    const void *k = NULL, *v = NULL;
    int r = f32_check(step, exchange, ret_k, ret_v);

    r = r != 0 ? r : seqsync_layer_wait(step, exchange, source, &k, &v);
    if (r == 0) {
        *ret_k = k;
        *ret_v = v;
    }
    return r;
}

/* ---- a few ranks at a time ---- */

uint32_t seqsync_step_berths(const struct seqsync_step *step, uint32_t exchange)
{
    return step != NULL && exchange < SEQSYNC_EXCHANGES_MAX && step->in_berths[exchange]
               ? step->part.berth_count
               : 0;
}

/* Of an exchange in berths; @source NULL: of no source in particular. */
static int berth_check(struct seqsync_step *step, uint32_t *index, const uint32_t *source)
{
    const int r = exchange_check(step, index);

    if (r != 0) {
        return r;
    }
    const uint32_t exchange = *index;
    const struct part_space *space = exchange_space(step, exchange);
    if (!step->in_berths[exchange] ||
        (source != NULL && (*source >= space->source_count || space->sources[*source].local ||
                            step->exchanges[exchange].passes == 0))) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "exchange %u has no berths, or none for that source now", exchange);
    }
    return 0;
}

int seqsync_kv_pass(struct seqsync_step *step, uint32_t exchange, uint32_t backward)
{
    const int r = berth_check(step, &exchange, NULL);
    bool reads = false;

    if (r != 0) {
        return r;
    }
    const struct part_space *space = exchange_space(step, exchange);
    const bool forward_only = step->session->exchanges[exchange].forward_only != 0;
    if (!step->exchanges[exchange].kv_published ||
        (backward != 0 && (forward_only || step->exchanges[exchange].turned))) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "exchange %u is not published, or has no way back left", exchange);
    }
    for (uint32_t i = 0; i < space->source_count; i++) {
        uint64_t mask;
        uint64_t *word = seen_word(step, exchange, i, &mask);
        *word &= space->sources[i].local ? UINT64_MAX : ~(mask | mask << 1);
        reads |= !space->sources[i].local;
    }
    step->exchanges[exchange].passes++;
    step->exchanges[exchange].turned |= backward != 0;
    /* Who reads no other node's rows has no part in what comes and goes. */
    return reads ? seqsync__exchange_ready(step, SEQSYNC__WORKER__READY_KIND__READY_PASS, exchange,
                                           backward != 0 ? 1 : 0, 0)
                 : 0;
}

int seqsync_return_berth(struct seqsync_step *step, uint32_t exchange, uint32_t source,
                         float **ret_dk, float **ret_dv)
{
    const void *k, *v;
    int r = berth_check(step, &exchange, &source);

    r = r != 0 ? r : seqsync__results_check(step->session, ret_dk, ret_dv);
    if (r == 0 && !step->exchanges[exchange].turned) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "exchange %u has not begun its backward pass", exchange);
    }
    /* Until its rows are here, dK and dV for another rank's may still leave. */
    r = r != 0 ? r : source_wait(step, exchange, source, &k, &v);
    if (r != 0) {
        return r;
    }
    const struct seqsync_source *from = &exchange_space(step, exchange)->sources[source];
    const struct seqsync__map *arena = &step->session->arenas[step->local];
    const struct arena_moorings *berths = &step->rank_layouts[step->local].berths;
    const struct arena_row row = arena_row(&step->session->schema, exchange);
    *ret_dk = floats_at(arena, berth_at(step, berths, from, 0));
    *ret_dv = floats_at(arena, berth_at(step, berths, from, 1));
    memset(*ret_dk, 0, (size_t)from->return_rows * row.dk);
    memset(*ret_dv, 0, (size_t)from->return_rows * row.dv);
    return 0;
}

int seqsync_kv_release(struct seqsync_step *step, uint32_t exchange, uint32_t source)
{
    const int r = berth_check(step, &exchange, &source);
    uint64_t mask;

    if (r != 0) {
        return r;
    }
    uint64_t *word = seen_word(step, exchange, source, &mask);
    if ((*word & mask) == 0 || is_released(step, exchange, source)) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "release source %u of exchange %u once in a pass, after kv_wait",
                             source, exchange);
    }
    *word |= mask << 1;
    return seqsync__exchange_ready(step, SEQSYNC__WORKER__READY_KIND__READY_RELEASE, exchange, 0,
                                   exchange_space(step, exchange)->sources[source].rank);
}

/* A way back through the sources, for those who return dK/dV without having computed any. */
static int return_nothing(struct seqsync_step *step, uint32_t exchange)
{
    const struct part_space *space = exchange_space(step, exchange);
    const uint32_t layer = name_of(step, exchange);
    float *dk, *dv;
    int r = seqsync_kv_pass(step, layer, 1);

    for (uint32_t i = 0; r == 0 && i < space->source_count; i++) {
        if (!space->sources[i].local) {
            r = seqsync_return_berth(step, layer, i, &dk, &dv);
            r = r != 0 ? r : seqsync_kv_release(step, layer, i);
        }
    }
    return r;
}

/* ---- returns ---- */

static int return_check(struct seqsync_step *step, uint32_t *index)
{
    const uint32_t exchange = *index; /* layers of a pool agree in what is checked here */
    const int r = exchange_check(step, index);

    if (r == 0 && step->session->exchanges[exchange].forward_only) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "exchange %u was registered as forward only", exchange);
    }
    if (r == 0 && step->by_heads[exchange]) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "exchange %u goes by heads: nobody returns anything there", exchange);
    }
    return r;
}

/* Rows of the return buffer. Those for ranks of other nodes come last, and go to berths if there
 * are any. */
static int64_t buffer_rows(const struct seqsync_step *step, uint32_t exchange)
{
    const struct part_space *space = exchange_space(step, exchange);
    int64_t rows = 0;

    if (!step->in_berths[exchange]) {
        return space->return_rows;
    }
    for (uint32_t i = 0; i < space->source_count; i++) {
        rows += space->sources[i].local ? space->sources[i].return_rows : 0;
    }
    return rows;
}

/* Waits until the daemon has summed what another exchange left in the return slot of this one. A
 * transient exchange that has been returned already begins another round. */
static int return_slot_wait(struct seqsync_step *step, uint32_t exchange)
{
    struct seqsync_session *session = step->session;
    const int32_t user = step->slot_user[arena_return_slot(&session->schema, exchange)];
    const bool again =
        session->formats[exchange].transient && step->exchanges[exchange].return_published;
    const int r = again ? seqsync__exchange_repeat(step, exchange) : 0;

    if (r != 0 || user < 0 || user == (int32_t)exchange) {
        return r;
    }
    if (step->exchanges[user].is_draining) {
        return seqsync__exchange_drain(step, (uint32_t)user);
    }
    if (!step->exchanges[user].return_published) {
        return seqsync__fail(
            session, SEQSYNC_ERR_INVALID,
            "exchange %u uses the return buffer of exchange %u: publish that first",
            name_of(step, exchange), name_of(step, (uint32_t)user));
    }
    return seqsync__wait_word(
        session, SEQSYNC__WAIT_KV,
        session->inbox.data + step->inbox_layout.return_free + 4 * (size_t)user,
        (uint32_t)step->number, "the sums of returns of exchange %u, step %llu",
        name_of(step, (uint32_t)user), (unsigned long long)step->number);
}

static int fail_returned(struct seqsync_step *step, uint32_t exchange)
{
    return seqsync__fail(
        step->session, SEQSYNC_ERR_DUPLICATE,
        "rank %d returned exchange %u of step %llu already; only a transient layer "
        "(layer.h) can have several backward passes",
        step->session->rank, exchange, (unsigned long long)step->number);
}

int seqsync_return_buffer(struct seqsync_step *step, uint32_t exchange, float **ret_dk,
                          float **ret_dv)
{
    int r = return_check(step, &exchange);

    r = r != 0 ? r : seqsync__results_check(step->session, ret_dk, ret_dv);
    r = r != 0 ? r : return_slot_wait(step, exchange);
    if (r != 0) {
        return r;
    }
    if (step->exchanges[exchange].return_published) {
        return fail_returned(step, exchange);
    }
    struct seqsync_session *session = step->session;
    const uint32_t slot = arena_return_slot(&session->schema, exchange);
    const struct arena_rank *layout = &step->rank_layouts[step->local];
    const struct arena_row row = arena_row(&session->schema, exchange);
    const size_t rows = (size_t)buffer_rows(step, exchange);
    step->slot_user[slot] = (int32_t)exchange;
    *ret_dk = floats_at(&session->arenas[step->local], layout->return_k[slot]);
    *ret_dv = floats_at(&session->arenas[step->local], layout->return_v[slot]);
    memset(*ret_dk, 0, rows * row.dk);
    memset(*ret_dv, 0, rows * row.dv);
    return 0;
}

int seqsync_return_publish(struct seqsync_step *step, uint32_t exchange)
{
    float *dk, *dv;
    int r = return_check(step, &exchange);

    if (r != 0) {
        return r;
    }
    struct seqsync_session *session = step->session;
    /* Who has nothing to return need not ask for the buffer. */
    if (session->formats[exchange].transient && buffer_rows(step, exchange) == 0) {
        r = seqsync_return_buffer(step, name_of(step, exchange), &dk, &dv);
        if (r != 0) {
            return r;
        }
    }
    if (step->exchanges[exchange].return_published) {
        return fail_returned(step, name_of(step, exchange));
    }
    const struct arena_row row = arena_row(&session->schema, exchange);
    const uint64_t bytes =
        (uint64_t)exchange_space(step, exchange)->return_rows * (row.dk + row.dv);
    if (buffer_rows(step, exchange) > 0 &&
        step->slot_user[arena_return_slot(&session->schema, exchange)] != (int32_t)exchange) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "take the return buffer of exchange %u before publishing it",
                             name_of(step, exchange));
    }
    if (step->in_berths[exchange] && !step->exchanges[exchange].turned) {
        r = return_nothing(step, exchange);
        if (r != 0) {
            return r;
        }
    }
    step->exchanges[exchange].return_published = true;
    step->sums_of[arena_return_slot(&session->schema, exchange)] = exchange;
    step->return_bytes += bytes;
    session->counters.return_bytes += bytes;
    return seqsync__exchange_ready(step, SEQSYNC__WORKER__READY_KIND__READY_RETURN, exchange, 0, 0);
}

int seqsync_return_wait(struct seqsync_step *step, uint32_t exchange, const float **ret_dk,
                        const float **ret_dv)
{
    int r = return_check(step, &exchange);

    r = r != 0 ? r : seqsync__results_check(step->session, ret_dk, ret_dv);
    if (r != 0) {
        return r;
    }
    struct seqsync_session *session = step->session;
    if (!step->exchanges[exchange].return_published) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "publish the returns of exchange %u before waiting for them",
                             exchange);
    }
    const uint32_t slot = arena_return_slot(&session->schema, exchange);
    if (step->sums_of[slot] != exchange) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "the sums of exchange %u gave way to those of exchange %u: wait for "
                             "them before publishing that",
                             name_of(step, exchange), name_of(step, step->sums_of[slot]));
    }
    const size_t word = (size_t)exchange * session->local_count + step->local;
    r = seqsync__wait_word(
        session, SEQSYNC__WAIT_KV, session->inbox.data + step->inbox_layout.return_ready + 4 * word,
        (uint32_t)step->number, "the other ranks' returns for rank %d, exchange %u, step %llu",
        session->rank, name_of(step, exchange), (unsigned long long)step->number);
    if (r == 0) {
        *ret_dk = floats_at(&session->inbox, step->inbox_layout.sum_k[step->local][slot]);
        *ret_dv = floats_at(&session->inbox, step->inbox_layout.sum_v[step->local][slot]);
    }
    return r;
}
