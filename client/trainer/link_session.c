#include "client/trainer/link_session.h"

#include <stdlib.h>
#include <time.h>

#include <seqsync/attention.h>
#include <seqsync/loan.h>
#include <seqsync/parameter.h>
#include <seqsync/places.h>

static struct link_session *session_of(struct link *link)
{
    return (struct link_session *)link;
}

static bool is_abandoned(const struct link_session *session)
{
    return session->is_abandoned && session->is_abandoned(session->abandon_context);
}

static int session_kv_rows(struct link *link, uint32_t exchange, float **ret_k, float **ret_v)
{
    if (is_abandoned(session_of(link))) {
        return SEQSYNC_ERR_JOB_FAILED;
    }
    return seqsync_kv_buffer(session_of(link)->step, exchange, ret_k, ret_v);
}

static int session_kv_publish(struct link *link, uint32_t exchange)
{
    return seqsync_kv_publish(session_of(link)->step, exchange);
}

static int session_kv_wait(struct link *link, uint32_t exchange, uint32_t source,
                           const float **ret_k, const float **ret_v)
{
    return seqsync_kv_wait(session_of(link)->step, exchange, source, ret_k, ret_v);
}

static int session_return_rows(struct link *link, uint32_t exchange, float **ret_dk, float **ret_dv)
{
    return seqsync_return_buffer(session_of(link)->step, exchange, ret_dk, ret_dv);
}

static int session_return_publish(struct link *link, uint32_t exchange)
{
    return seqsync_return_publish(session_of(link)->step, exchange);
}

static int session_return_wait(struct link *link, uint32_t exchange, const float **ret_dk,
                               const float **ret_dv)
{
    return seqsync_return_wait(session_of(link)->step, exchange, ret_dk, ret_dv);
}

static bool session_is_left(struct link *link, uint32_t exchange)
{
    struct seqsync_step *step = session_of(link)->step;
    struct seqsync_exchange_shape shape;
    uint32_t lent;

    (void)seqsync_step_loans(step, &lent);
    return seqsync_step_by_heads(step, exchange) || seqsync_step_berths(step, exchange) > 0 ||
           (seqsync_step_exchange(step, exchange, &shape) == 0 &&
            shape.space == SEQSYNC_SPACE_TOKENS && (lent > 0 || seqsync_step_guests(step) > 0));
}

static int session_layer_forward(struct link *link, uint32_t exchange,
                                 struct seqsync_attention *attention, const float *q,
                                 int64_t stride, float *o, float *lse)
{
    return seqsync_attention_forward(attention, session_of(link)->step, exchange, q, stride, o,
                                     lse);
}

static int session_layer_backward(struct link *link, uint32_t exchange,
                                  struct seqsync_attention *attention, const float *q,
                                  const float *o, const float *d_o, int64_t stride,
                                  const float *lse, float *dq, float *dk, float *dv)
{
    return seqsync_attention_backward(attention, session_of(link)->step, exchange, q, o, d_o,
                                      stride, lse, dq, dk, dv);
}

static int session_places_gather(struct link *link, int64_t width, const float *rows, float *places)
{
    return seqsync_places_gather(session_of(link)->step, width, rows, places);
}

static int session_places_scatter(struct link *link, int64_t width, const float *places,
                                  float *rows)
{
    return seqsync_places_scatter(session_of(link)->step, width, places, rows);
}

static int session_bucket_ready(struct link *link, uint32_t bucket, int64_t count)
{
    struct link_session *session = session_of(link);

    if (is_abandoned(session)) {
        return SEQSYNC_ERR_JOB_FAILED;
    }
    if (session->owes && seqsync_session_rank(session->session) == 0) {
        for (size_t i = 0; i < session->shapes[bucket].elements; i++) {
            session->gradients[bucket][i] += session->residual[bucket][i];
        }
    }
    session->pays = session->owes;
    return seqsync_gradient_contribute(session->step, bucket, count);
}

static const struct link_calls session_calls = {
    .kv_rows = session_kv_rows,
    .kv_publish = session_kv_publish,
    .kv_wait = session_kv_wait,
    .return_rows = session_return_rows,
    .return_publish = session_return_publish,
    .return_wait = session_return_wait,
    .is_left = session_is_left,
    .layer_forward = session_layer_forward,
    .layer_backward = session_layer_backward,
    .places_gather = session_places_gather,
    .places_scatter = session_places_scatter,
    .bucket_ready = session_bucket_ready,
};

static int schema_register(struct link_session *link, const struct model *model, uint32_t split)
{
    struct seqsync_exchange_shape exchanges[2 * MODEL_LAYERS_MAX];
    const struct model_shape *shape = &model->shape;

    for (uint32_t e = 0; e < link->exchanges; e++) {
        exchanges[e] = (struct seqsync_exchange_shape){.space = SEQSYNC_SPACE_TOKENS,
                                                       .heads_kv = shape->heads,
                                                       .head_dim = model->head_dim,
                                                       .heads = (uint32_t)shape->heads,
                                                       .split = split};
    }
    for (int32_t l = 0; shape->context && l < shape->layers; l++) {
        struct seqsync_exchange_shape *cross =
            &exchanges[model_exchange(shape, l, SEQSYNC_SPACE_CONTEXT)];

        cross->space = SEQSYNC_SPACE_CONTEXT;
        cross->heads = 0; /* always by keys */
        cross->split = SEQSYNC_SPLIT_AUTO;
    }
    for (uint32_t b = 0; b < link->buckets; b++) {
        link->shapes[b] = (struct seqsync_bucket_shape){
            .elements = model->elements[b], .role = SEQSYNC_PARTIAL, .wire = (uint16_t)link->wire};
    }
    return seqsync_session_register(link->session, exchanges, link->exchanges, link->shapes,
                                    link->buckets);
}

int link_session_init(struct link_session *link, struct seqsync_session *session,
                      const struct model *model, uint32_t split, uint32_t wire)
{
    int r;

    *link = (struct link_session){.link.calls = &session_calls,
                                  .session = session,
                                  .exchanges = model_exchanges(&model->shape),
                                  .buckets = model->bucket_count,
                                  .wire = wire,
                                  .has_context = model->shape.context,
                                  .has_places = model->shape.spatial_temporal};
    link->shapes = calloc(link->buckets, sizeof(*link->shapes));
    link->gradients = calloc(link->buckets, sizeof(*link->gradients));
    r = link->shapes && link->gradients ? schema_register(link, model, split)
                                        : SEQSYNC_ERR_NO_MEMORY;
    if (r < 0) {
        link_session_deinit(link);
        return r;
    }
    for (uint32_t b = 0; b < link->buckets; b++) {
        link->gradients[b] = seqsync_gradient_buffer(session, b);
    }
    link->link.gradients = link->gradients;
    return 0;
}

void link_session_deinit(struct link_session *link)
{
    free(link->shapes);
    free(link->gradients);
    link->residual = model_array_free(link->residual);
    *link = (struct link_session){0};
}

static struct part part_of(const struct link_session *link, enum seqsync_space space,
                           uint32_t sequences)
{
    const struct seqsync_source *sources;
    struct part part = {.rows = seqsync_step_rows(link->step, space),
                        .own_source = UINT32_MAX,
                        .sequences = sequences,
                        .return_rows = seqsync_step_return_rows(link->step, space)};
    uint32_t count;

    part.chunks = seqsync_step_chunks(link->step, space, &part.chunk_count);
    part.tiles = seqsync_step_tiles(link->step, space, &part.tile_count);
    sources = seqsync_step_sources(link->step, space, &count);
    for (uint32_t i = 0; i < count; i++) {
        if (sources[i].rank == (uint32_t)seqsync_session_rank(link->session)) {
            part.own_source = i;
        }
    }
    return part;
}

static uint64_t now_ns(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000000000u + (uint64_t)now.tv_nsec;
}

int link_session_begin(struct link_session *link, const struct seqsync_batch *batch)
{
    int r = seqsync_step_begin(link->session, batch, &link->step);

    if (r < 0) {
        return r;
    }
    link->begun_ns = now_ns();
    link->predicted_seconds = seqsync_step_predicted_seconds(link->step);
    link->part = part_of(link, SEQSYNC_SPACE_TOKENS, batch->sequence_count);
    if (link->has_context) {
        link->context = part_of(link, SEQSYNC_SPACE_CONTEXT, batch->sequence_count);
        link->part.context = &link->context;
    }
    if (link->has_places) {
        link->places = (struct part){.sequences = batch->sequence_count};
        link->part.places = &link->places;
        r = seqsync_places_chunks(link->step, &link->places.chunks, &link->places.chunk_count,
                                  &link->places.rows);
    }
    return r;
}

int link_session_forgo(struct link_session *link)
{
    for (uint32_t e = 0; e < link->exchanges; e++) {
        float *dk;
        float *dv;
        int r;

        if (seqsync_step_by_heads(link->step, e)) {
            continue;
        }
        r = seqsync_return_buffer(link->step, e, &dk, &dv);
        if (r < 0) {
            return r;
        }
        r = seqsync_return_publish(link->step, e);
        if (r < 0) {
            return r;
        }
    }
    return 0;
}

int link_session_means(struct link_session *link, const float **ret_mean)
{
    for (uint32_t b = 0; b < link->buckets; b++) {
        int r = seqsync_gradient_wait(link->step, b, &ret_mean[b], NULL);

        if (r < 0) {
            return r;
        }
    }
    return 0;
}

/* Who owes still has taken all that there was: no step has counted since. */
int link_session_take_residual(struct link_session *link, const struct model *model)
{
    int r = 0;

    if (link->wire != SEQSYNC_WIRE_INT8 || link->owes) {
        return 0;
    }
    if (!link->residual) {
        link->residual = model_array_new(model);
    }
    if (!link->residual) {
        return SEQSYNC_ERR_NO_MEMORY;
    }
    for (uint32_t b = 0; b < link->buckets && r == 0; b++) {
        r = seqsync_residual_take(link->session, b, link->residual[b]);
    }
    link->owes = true;
    return r;
}

uint64_t link_session_digest(const struct link_session *link, const struct model *model)
{
    return seqsync_parameter_digest((const float *const *)model->values, link->shapes,
                                    link->buckets);
}

int link_session_commit(struct link_session *link, const struct seqsync_attestation *attestation,
                        int *ret_skip)
{
    int r = seqsync_step_commit(link->step, attestation, ret_skip);

    link->open_seconds = (double)(now_ns() - link->begun_ns) * 1e-9;
    link->owes = link->owes && (!link->pays || *ret_skip);
    link->pays = false;
    link->step = NULL;
    link->part = (struct part){0};
    return r;
}
