/* What the job exchanges and aggregates: the registration, and layers that are added later. */
#include "client/lib/session_private.h"

#include "client/lib/sized.h"

#include <stdlib.h>
#include <string.h>

/* Too large for the stack. Only the pages that are used get memory. */
struct registration {
    Seqsync__Worker__ExchangeShape exchanges[SEQSYNC_EXCHANGES_MAX];
    Seqsync__Worker__ExchangeShape *exchange_list[SEQSYNC_EXCHANGES_MAX];
    Seqsync__Worker__BucketShape buckets[SEQSYNC_BUCKETS_MAX];
    Seqsync__Worker__BucketShape *bucket_list[SEQSYNC_BUCKETS_MAX];
};

static void shape_encode(Seqsync__Worker__ExchangeShape *to,
                         const struct seqsync_exchange_shape *shape)
{
    seqsync__worker__exchange_shape__init(to);
    to->space = shape->space;
    to->heads_kv = (uint32_t)shape->heads_kv;
    to->head_dim = (uint32_t)shape->head_dim;
    to->forward_only = shape->forward_only;
    to->heads = shape->heads;
    to->split = shape->split;
    to->window_left = shape->window_left;
    to->window_right = shape->window_right;
}

static int register_send(struct seqsync_session *session, Seqsync__Worker__DaemonMessage **ret,
                         struct seqsync__fds *ret_fds)
{
    Seqsync__Worker__WorkerMessage message = SEQSYNC__WORKER__WORKER_MESSAGE__INIT;
    Seqsync__Worker__Register body = SEQSYNC__WORKER__REGISTER__INIT;
    struct registration *lists = malloc(sizeof(*lists));

    if (lists == NULL) {
        return seqsync__fail(session, SEQSYNC_ERR_NO_MEMORY, "out of memory");
    }
    for (uint32_t i = 0; i < session->schema.exchange_count; i++) {
        lists->exchange_list[i] = &lists->exchanges[i];
        shape_encode(&lists->exchanges[i], &session->exchanges[i]);
    }
    for (uint32_t i = 0; i < session->schema.bucket_count; i++) {
        Seqsync__Worker__BucketShape *bucket = lists->bucket_list[i] = &lists->buckets[i];
        seqsync__worker__bucket_shape__init(bucket);
        bucket->elements = session->buckets[i].elements;
        bucket->role = session->buckets[i].role;
        bucket->dtype = session->buckets[i].dtype;
        bucket->wire = session->buckets[i].wire;
    }
    body.n_exchanges = session->schema.exchange_count;
    body.exchanges = lists->exchange_list;
    body.n_buckets = session->schema.bucket_count;
    body.buckets = lists->bucket_list;
    message.body_case = SEQSYNC__WORKER__WORKER_MESSAGE__BODY_REGISTER;
    message.register_ = &body;
    const int r = seqsync__call(session, &message, SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_REGISTERED,
                                false, ret, ret_fds);
    free(lists);
    return r;
}

/* The short way of small collectives, if the daemon opens one: the job's ranks are all here then.
 */
static const char *short_map(struct seqsync_session *session,
                             const Seqsync__Worker__Registered *answer,
                             const struct seqsync__fds *fds)
{
    struct arena_short layout;

    if (answer->short_bytes == 0) {
        return NULL;
    }
    if (session->local_count != (uint32_t)session->world_size ||
        !arena_short_layout(session->local_count, &layout) || answer->short_bytes != layout.bytes) {
        return "daemon and library lay out memory differently: they are of different versions";
    }
    const char *why = seqsync__map_open(&session->short_map, fds->fds[3], layout.bytes, true);
    if (why == NULL) {
        seqsync__short_init(&session->shortway, session->short_map.data, session->local_rank,
                            session->local_count);
    }
    return why;
}

/* Small buckets: where they are summed, and what the ranks contribute to them. */
static const char *sums_map(struct seqsync_session *session,
                            const Seqsync__Worker__Registered *answer, size_t bucket_bytes,
                            const struct seqsync__fds *fds)
{
    const int *fd = &fds->fds[4];

    if (answer->sums_bytes == 0) {
        return NULL;
    }
    if (!arena_sums_layout(&session->schema, &session->sums_layout) ||
        answer->sums_bytes != session->sums_layout.bytes) {
        session->sums_layout.bytes = 0;
        return "daemon and library lay out memory differently: they are of different versions";
    }
    const char *why = seqsync__map_open(&session->sums, *fd, answer->sums_bytes, true);
    why =
        why != NULL ? why : seqsync__map_open(&session->sums_view, *fd, answer->sums_bytes, false);
    for (uint32_t i = 0; i < session->local_count && why == NULL; i++) {
        /* Our own a second time: the caller may have unmapped what it has handed in. */
        const int from = i == session->local_rank ? fds->fds[1] : *++fd;
        why = seqsync__map_open(&session->gradients[i], from, bucket_bytes, false);
    }
    return why;
}

/* How many descriptors come with the answer. */
static uint32_t register_fds(const struct seqsync_session *session,
                             const Seqsync__Worker__Registered *answer)
{
    if (answer->sums_bytes > 0) {
        return 4 + session->local_count;
    }
    return answer->short_bytes > 0 ? 4 : 3;
}

static const char *register_map(struct seqsync_session *session,
                                const Seqsync__Worker__Registered *answer,
                                const struct seqsync__fds *fds)
{
    size_t bucket_bytes;

    if (fds->count != register_fds(session, answer) ||
        (answer->sums_bytes > 0 && answer->short_bytes == 0)) {
        return "the answer to a registration has a wrong number of descriptors";
    }
    if (!arena_page_layout(&session->schema, &session->page_layout) ||
        !arena_bucket_offset(&session->schema, session->schema.bucket_count, &bucket_bytes)) {
        return "the registered shapes are larger than memory can be";
    }
    if (answer->page_bytes != session->page_layout.bytes ||
        answer->gradient_bytes != bucket_bytes || answer->result_bytes != bucket_bytes) {
        return "daemon and library lay out memory differently: they are of different versions";
    }
    const char *why =
        seqsync__map_open(&session->page, fds->fds[0], session->page_layout.bytes, false);
    why =
        why != NULL ? why : seqsync__map_open(&session->gradient, fds->fds[1], bucket_bytes, true);
    why = why != NULL ? why : seqsync__map_open(&session->result, fds->fds[2], bucket_bytes, false);
    why = why != NULL ? why : short_map(session, answer, fds);
    return why != NULL ? why : sums_map(session, answer, bucket_bytes, fds);
}

/* Of all that a step touches; of the ranks' contributions that is the small buckets. */
static void register_fetch(const struct seqsync_session *session)
{
    seqsync__map_fetch(&session->gradient, true);
    seqsync__map_fetch(&session->result, false);
    if (session->sums_layout.bytes == 0) {
        return;
    }
    seqsync__map_fetch(&session->sums, true);
    seqsync__map_fetch(&session->sums_view, false);
    for (uint32_t bucket = 0; bucket < session->schema.bucket_count; bucket++) {
        if (!seqsync__bucket_is_short(session, bucket)) {
            continue;
        }
        for (uint32_t i = 0; i < session->local_count; i++) {
            const struct seqsync__map part = {
                seqsync__bucket_data(session, &session->gradients[i], bucket),
                session->buckets[bucket].elements * sizeof(float)};
            seqsync__map_fetch(&part, false);
        }
    }
}

int seqsync__fail_unregistered(struct seqsync_session *session)
{
    return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                         "call seqsync_session_register() before, on every rank; without exchanges "
                         "or buckets, pass NULL, 0, NULL, 0");
}

int seqsync_session_register(struct seqsync_session *session,
                             const struct seqsync_exchange_shape *exchanges,
                             uint32_t exchange_count, const struct seqsync_bucket_shape *buckets,
                             uint32_t bucket_count)
{
    Seqsync__Worker__DaemonMessage *answer;
    struct seqsync__fds fds;
    int r = seqsync__check(session);

    if (r != 0) {
        return r;
    }
    if (session->registered) {
        return seqsync__fail(
            session, SEQSYNC_ERR_INVALID,
            "the session has registered already; seqsync_session_add_layers() adds layers");
    }
    if ((exchanges == NULL && exchange_count > 0) || (buckets == NULL && bucket_count > 0)) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "exchanges or buckets are counted, but not given");
    }
    for (uint32_t i = 0; i < bucket_count && session->origin.options.min_ranks != 0; i++) {
        if (buckets[i].wire == SEQSYNC_WIRE_INT8) {
            return seqsync__fail(
                session, SEQSYNC_ERR_INVALID,
                "bucket %u has SEQSYNC_WIRE_INT8, which an elastic job cannot use: its "
                "residual is lost with a generation",
                i);
        }
    }
    const struct arena_schema schema = {.exchanges = exchanges,
                                        .buckets = buckets,
                                        .exchange_count = exchange_count,
                                        .bucket_count = bucket_count,
                                        .world_size = (uint32_t)session->world_size,
                                        .local_count = session->local_count};
    char invalid[ARENA_WHY_MAX];
    if (!arena_schema_check(&schema, invalid)) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID, "%s", invalid);
    }
    if (exchange_count > 0) {
        memcpy(session->exchanges, exchanges, exchange_count * sizeof(*exchanges));
    }
    if (bucket_count > 0) {
        memcpy(session->buckets, buckets, bucket_count * sizeof(*buckets));
    }
    session->schema = schema;
    session->schema.exchanges = session->exchanges;
    session->schema.formats = session->formats;
    session->schema.buckets = session->buckets;
    r = register_send(session, &answer, &fds);
    if (r != 0) {
        return r;
    }
    session->has_teams = answer->registered->has_teams;
    const char *why = register_map(session, answer->registered, &fds);
    seqsync__fds_close(&fds);
    if (why != NULL) {
        return seqsync__end_answer(session, "registering", why);
    }
    register_fetch(session);
    session->registered = true;
    return 0;
}

/* Whether all ranks would have @schema. Collective. */
static int layers_agree(struct seqsync_session *session, const struct arena_schema *schema)
{
    const int64_t digest = (int64_t)(arena_schema_digest(schema) >> 12);
    /* The largest and the smallest digest, each with a rank that has it. */
    int64_t ends[2] = {digest * SEQSYNC_RANKS_MAX + session->rank,
                       -(digest * SEQSYNC_RANKS_MAX + session->rank)};
    const int r = seqsync_all_reduce(session, ends, 2, SEQSYNC_I64, SEQSYNC_MAX);

    if (r != 0 || ends[0] / SEQSYNC_RANKS_MAX == -ends[1] / SEQSYNC_RANKS_MAX) {
        return r;
    }
    return seqsync__fail(session, SEQSYNC_ERR_SCHEMA_MISMATCH,
                         "ranks %d and %d add different layers; pass seqsync_session_add_layers() "
                         "the same layer and count on every rank",
                         (int)(-ends[1] % SEQSYNC_RANKS_MAX), (int)(ends[0] % SEQSYNC_RANKS_MAX));
}

static int layers_send(struct seqsync_session *session, const struct seqsync_layer *layer,
                       uint32_t count)
{
    Seqsync__Worker__WorkerMessage message = SEQSYNC__WORKER__WORKER_MESSAGE__INIT;
    Seqsync__Worker__AddLayers body = SEQSYNC__WORKER__ADD_LAYERS__INIT;
    Seqsync__Worker__ExchangeShape shape;

    shape_encode(&shape, &layer->shape);
    body.shape = &shape;
    body.dtype = layer->dtype;
    body.value_dim = (uint32_t)layer->value_dim;
    body.transient = layer->transient != 0;
    body.first = session->schema.exchange_count;
    body.count = count;
    message.body_case = SEQSYNC__WORKER__WORKER_MESSAGE__BODY_ADD_LAYERS;
    message.add_layers = &body;
    return seqsync__send(session, &message);
}

int seqsync_session_add_layers(struct seqsync_session *session, const struct seqsync_layer *layer,
                               uint32_t count, uint32_t *ret_first)
{
    struct seqsync_layer own;
    int r = seqsync__check(session);

    if (r != 0) {
        return r;
    }
    if (!session->registered) {
        return seqsync__fail_unregistered(session);
    }
    if (session->step.open || layer == NULL) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID, "%s",
                             layer == NULL ? "layer is NULL"
                                           : "a step is open: add layers after its commit");
    }
    if (!sized_read(SIZED_LAYER, &own, layer, session->text, sizeof(session->text)) ||
        !arena_layer_check(&session->schema, &own, count, session->text)) {
        return SEQSYNC_ERR_INVALID;
    }
    const uint32_t first = session->schema.exchange_count;
    struct arena_schema schema = session->schema;
    schema.exchange_count += count;
    arena_layers_append(session->exchanges, session->formats, first, &own, count);
    r = layers_agree(session, &schema);
    r = r != 0 ? r : layers_send(session, &own, count);
    if (r == 0) {
        session->schema.exchange_count += count;
    }
    if (r == 0 && ret_first != NULL) {
        *ret_first = first;
    }
    return r;
}
