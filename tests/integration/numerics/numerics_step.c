#include "tests/integration/numerics/numerics_step.h"

#include <seqsync/attention.h>
#include <seqsync/parameter.h>
#include <seqsync/plan.h>
#include <seqsync/session.h>
#include <stdio.h>
#include <stdlib.h>

void must(struct seqsync_session *session, int r, const char *what)
{
    if (r != 0) {
        fprintf(stderr, "rank %d: %s: %s: %s\n", seqsync_session_rank(session), what,
                seqsync_status_name(r), seqsync_session_error(session));
        exit(1);
    }
}

static float *floats(int64_t rows, int32_t width)
{
    return zeros((size_t)(rows * width), sizeof(float));
}

void held_new(struct held *ret, struct seqsync_step *step, const struct model *model,
              const struct batch *batch, uint32_t exchange)
{
    const struct heads *h = &model->exchanges[exchange];
    const enum seqsync_space space = (enum seqsync_space)h->space;
    const int32_t width = heads_width(h), kv_width = heads_width_kv(h);
    uint32_t count;
    const struct seqsync_chunk *chunks = seqsync_step_chunks(step, space, &count);

    *ret = (struct held){.h = h,
                         .rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS),
                         .kv_rows = seqsync_step_rows(step, space)};
    ret->token = zeros((size_t)ret->rows, sizeof(int64_t));
    ret->key = zeros((size_t)ret->kv_rows, sizeof(int64_t));
    ret->q = floats(ret->rows, width);
    ret->o = floats(ret->rows, width);
    ret->d_o = floats(ret->rows, width);
    ret->dq = floats(ret->rows, width);
    ret->lse = floats(ret->rows, h->heads);
    ret->delta = floats(ret->rows, h->heads);
    ret->dk = floats(ret->kv_rows, kv_width);
    ret->dv = floats(ret->kv_rows, kv_width);
    seqsync_step_indices(step, ret->token, NULL, NULL, NULL);
    for (uint32_t c = 0; c < count; c++) {
        for (int64_t i = 0; i < chunks[c].count; i++) {
            ret->key[chunks[c].row + i] = chunks[c].first + i;
        }
    }
    for (int64_t row = 0; row < ret->rows; row++) {
        fill(batch->batch.seed, STREAM_Q, ret->token[row], width, &ret->q[row * width]);
    }
}

void held_free(struct held *held)
{
    free(held->token);
    free(held->key);
    free(held->q);
    free(held->o);
    free(held->lse);
    free(held->d_o);
    free(held->delta);
    free(held->dq);
    free(held->dk);
    free(held->dv);
}

static void publish(struct held *held, struct seqsync_session *session, struct seqsync_step *step,
                    const struct batch *batch, uint32_t exchange)
{
    const bool context = held->h->space == SEQSYNC_SPACE_CONTEXT;
    const int32_t width = heads_width_kv(held->h);
    const uint64_t seed = batch->batch.seed;

    must(session, seqsync_kv_buffer(step, exchange, &held->k, &held->v), "kv_buffer");
    for (int64_t row = 0; row < held->kv_rows; row++) {
        fill(seed, context ? STREAM_CK : STREAM_K, held->key[row], width, &held->k[row * width]);
        fill(seed, context ? STREAM_CV : STREAM_V, held->key[row], width, &held->v[row * width]);
    }
    must(session, seqsync_kv_publish(step, exchange), "kv_publish");
}

static void forward(struct held *held, struct seqsync_session *session, struct seqsync_step *step,
                    struct seqsync_attention *attention, uint32_t exchange)
{
    const int64_t width = heads_width(held->h), kv_width = heads_width_kv(held->h);
    const float *k, *v;
    uint32_t count;
    const struct seqsync_tile *tiles =
        seqsync_step_tiles(step, (enum seqsync_space)held->h->space, &count);

    seqsync_attention_forward_begin(attention, held->rows, held->o, width, held->lse);
    for (uint32_t t = 0; t < count; t++) {
        must(session, seqsync_kv_wait(step, exchange, tiles[t].source, &k, &v), "kv_wait");
        must(session,
             seqsync_attention_forward_tile(
                 attention, &tiles[t], held->q, width, k + tiles[t].k_row * kv_width,
                 v + tiles[t].k_row * kv_width, kv_width, held->o, held->lse),
             "forward_tile");
    }
}

/* The loss of the own tokens, and d_o of it. */
static void lose(struct held *held, const struct batch *batch)
{
    const int32_t width = heads_width(held->h);
    float target[NUMERICS_WIDTH_MAX];

    for (int64_t row = 0; row < held->rows; row++) {
        if (!batch_counts(batch, held->token[row])) {
            continue;
        }
        fill(batch->batch.seed, STREAM_TARGET, held->token[row], width, target);
        for (int32_t i = 0; i < width; i++) {
            const float off = held->o[row * width + i] - target[i];
            held->d_o[row * width + i] = off;
            held->loss += (double)off * (double)off / 2;
        }
    }
}

static void backward(struct held *held, struct seqsync_session *session, struct seqsync_step *step,
                     struct seqsync_attention *attention, uint32_t exchange)
{
    const int64_t width = heads_width(held->h), kv_width = heads_width_kv(held->h);
    const float *k, *v, *sum_k, *sum_v;
    float *return_k, *return_v;
    uint32_t count;
    const struct seqsync_tile *tiles =
        seqsync_step_tiles(step, (enum seqsync_space)held->h->space, &count);

    seqsync_attention_backward_begin(attention, held->rows, held->o, held->d_o, width, held->delta);
    must(session, seqsync_return_buffer(step, exchange, &return_k, &return_v), "return_buffer");
    for (const struct seqsync_tile *t = tiles; t < tiles + count; t++) {
        const bool own = t->return_row < 0;
        must(session, seqsync_kv_wait(step, exchange, t->source, &k, &v), "kv_wait");
        must(session,
             seqsync_attention_backward_tile(
                 attention, t, held->q, width, k + t->k_row * kv_width, v + t->k_row * kv_width,
                 kv_width, held->d_o, held->lse, held->delta, held->dq,
                 own ? held->dk + t->k_row * kv_width : return_k + t->return_row * kv_width,
                 own ? held->dv + t->k_row * kv_width : return_v + t->return_row * kv_width,
                 kv_width),
             "backward_tile");
    }
    must(session, seqsync_return_publish(step, exchange), "return_publish");
    must(session, seqsync_return_wait(step, exchange, &sum_k, &sum_v), "return_wait");
    for (int64_t i = 0; i < held->kv_rows * kv_width; i++) {
        held->dk[i] += sum_k[i];
        held->dv[i] += sum_v[i];
    }
}

void held_compute(struct held *held, struct seqsync_session *session, struct seqsync_step *step,
                  const struct batch *batch, uint32_t exchange)
{
    const struct seqsync_attention_shape shape = {.size = sizeof(shape),
                                                  .heads = held->h->heads,
                                                  .heads_kv = held->h->heads_kv,
                                                  .head_dim = held->h->head_dim};
    struct seqsync_attention *attention;

    publish(held, session, step, batch, exchange);
    must(session, seqsync_attention_new(&shape, &attention), "attention_new");
    if (batch->batch.seed % 2 == 0) {
        forward(held, session, step, attention, exchange);
        lose(held, batch);
        backward(held, session, step, attention, exchange);
    } else { /* the same by the calls that do a whole layer */
        const int64_t width = heads_width(held->h);
        must(session,
             seqsync_attention_forward(attention, step, exchange, held->q, width, held->o,
                                       held->lse),
             "attention_forward");
        lose(held, batch);
        must(session,
             seqsync_attention_backward(attention, step, exchange, held->q, held->o, held->d_o,
                                        width, held->lse, held->dq, held->dk, held->dv),
             "attention_backward");
    }
    seqsync_attention_free(attention);
}

static void add_products(double *sum, const float *x, const float *gradient, int64_t rows,
                         int32_t width)
{
    for (int64_t i = 0; i < rows * width; i++) {
        sum[i % width] += (double)x[i] * (double)gradient[i];
    }
}

void held_add_weights(const struct held *held, double *sum)
{
    const int32_t width = heads_width(held->h), kv_width = heads_width_kv(held->h);

    add_products(sum, held->q, held->dq, held->rows, width);
    add_products(sum + width, held->k, held->dk, held->kv_rows, kv_width);
    add_products(sum + width + kv_width, held->v, held->dv, held->kv_rows, kv_width);
}

uint64_t held_digest(const struct held *held)
{
    const uint64_t q = (uint64_t)(held->rows * heads_width(held->h)),
                   kv = (uint64_t)(held->kv_rows * heads_width_kv(held->h));
    const struct seqsync_bucket_shape shapes[4] = {
        {.elements = q}, {.elements = q}, {.elements = kv}, {.elements = kv}};
    const float *const values[4] = {held->o, held->dq, held->dk, held->dv};

    return seqsync_parameter_digest(values, shapes, 4);
}
