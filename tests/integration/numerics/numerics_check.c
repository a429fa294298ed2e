#include "tests/integration/numerics/numerics_check.h"

#include <math.h>
#include <seqsync/collective.h>
#include <seqsync/gradient.h>
#include <seqsync/parameter.h>
#include <seqsync/plan.h>
#include <seqsync/session.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define LOSS_BOUND 1e-6 /* relative: invariant 2 */

struct seqsync_session *session;
const struct model *model;
int failures;
double worst;

void differ(const struct batch *batch, const char *format, ...)
{
    va_list args;

    fprintf(stderr, "rank %d of %d, seed %llu: ", seqsync_session_rank(session),
            seqsync_session_world_size(session), (unsigned long long)batch->batch.seed);
    va_start(args, format);
    vfprintf(stderr, format, args);
    va_end(args);
    fputc('\n', stderr);
    failures++;
}

/* Whether @have is within @bound of @want. */
static bool is_near(double have, double want, double bound)
{
    const double off = fabs(have - want);

    if (off > worst * bound) {
        worst = off / bound;
    }
    return off <= bound; /* NaN is not */
}

/* ---- comparison ---- */

struct part {
    const float *values;
    int64_t rows;
    const int64_t *global;
    int32_t width;
};

static struct part part_of(const struct held *held, enum numerics_tensor tensor)
{
    const int32_t width = heads_width(held->h), kv_width = heads_width_kv(held->h);

    switch (tensor) {
    case TENSOR_O:
        return (struct part){held->o, held->rows, held->token, width};
    case TENSOR_DQ:
        return (struct part){held->dq, held->rows, held->token, width};
    case TENSOR_DK:
        return (struct part){held->dk, held->kv_rows, held->key, kv_width};
    default:
        return (struct part){held->dv, held->kv_rows, held->key, kv_width};
    }
}

static void compare(const struct batch *batch, uint32_t exchange, enum numerics_tensor tensor,
                    const struct part *part, const double *want, double bound, const char *whose)
{
    static const char *const names[TENSORS_N] = {"output", "dQ", "dK", "dV"};

    for (int64_t i = 0; i < part->rows * part->width; i++) {
        const int64_t at = part->global[i / part->width] * part->width + i % part->width;
        if (!is_near((double)part->values[i], want[at], bound)) {
            differ(batch, "exchange %u: %s of token %lld[%lld] is %.9g, %s %.9g (bound %.3g)",
                   exchange, names[tensor], (long long)part->global[i / part->width],
                   (long long)(i % part->width), (double)part->values[i], whose, want[at], bound);
            return;
        }
    }
}

static void check_held(const struct batch *batch, uint32_t exchange, const struct held *held,
                       const struct expected *expected)
{
    const bool replicated =
        held->h->space == SEQSYNC_SPACE_CONTEXT && batch->batch.context_role == SEQSYNC_REPLICATED;

    for (uint32_t t = 0; t < TENSORS_N; t++) {
        const struct part part = part_of(held, (enum numerics_tensor)t);
        if (replicated && t >= TENSOR_DK) {
            continue; /* partial: each rank has its own queries' share */
        }
        for (int64_t i = 0; expected->take != NULL && i < part.rows * part.width; i++) {
            expected->take->layers[exchange]
                .tensors[t][part.global[i / part.width] * part.width + i % part.width] =
                (double)part.values[i];
        }
        if (expected->reference == NULL) {
            continue;
        }
        const struct layer_numbers *layer = &expected->reference->layers[exchange];
        compare(batch, exchange, (enum numerics_tensor)t, &part, layer->tensors[t],
                layer->bounds[t], "the reference");
        if (expected->one != NULL) {
            compare(batch, exchange, (enum numerics_tensor)t, &part,
                    expected->one->layers[exchange].tensors[t], layer->bounds[t], "one rank's");
        }
    }
}

static void check_means(const struct batch *batch, const char *what, const float *mean,
                        uint64_t count, const double *want, const double *bounds,
                        uint32_t bound_step, const char *whose)
{
    for (uint64_t i = 0; i < count; i++) {
        if (!is_near((double)mean[i], want[i], bounds[i * bound_step])) {
            differ(batch, "%s[%llu] is %.9g, %s %.9g (bound %.3g)", what, (unsigned long long)i,
                   (double)mean[i], whose, want[i], bounds[i * bound_step]);
            return;
        }
    }
}

/* Result @bucket; the plain ones before it are @at elements. */
static void check_bucket(const struct batch *batch, uint32_t bucket, uint64_t at, const float *mean,
                         uint64_t count, const struct expected *expected)
{
    const bool plain = bucket < model->plain_count;
    const char *what = plain ? "plain gradient" : "gradient of the weights";
    const struct numbers *reference = expected->reference, *one = expected->one;

    for (uint64_t i = 0; expected->take != NULL && i < count; i++) {
        (plain ? expected->take->plain + at : expected->take->weights)[i] = (double)mean[i];
    }
    if (reference == NULL) {
        return;
    }
    const double *bounds = plain ? reference->plain_bounds + bucket : reference->weight_bounds;
    check_means(batch, what, mean, count, plain ? reference->plain + at : reference->weights,
                bounds, plain ? 0 : 1, "the reference");
    if (one != NULL) {
        check_means(batch, what, mean, count, plain ? one->plain + at : one->weights, bounds,
                    plain ? 0 : 1, "one rank's");
    }
}

/* ---- a step ---- */

/* The plain buckets: @counted tokens of all, @own of them here. */
static void contribute_plain(struct seqsync_step *step, const struct batch *batch,
                             const struct held *held, int64_t counted, int64_t own)
{
    struct seqsync_bucket_shape shapes[NUMERICS_PLAIN + 1];
    const uint64_t seed = batch->batch.seed;

    (void)model_buckets(model, shapes);
    for (uint32_t b = 0; b < model->plain_count; b++) {
        const bool replicated = shapes[b].role == SEQSYNC_REPLICATED;
        float *to = seqsync_gradient_buffer(session, b);
        double *sum = zeros(shapes[b].elements, sizeof(*sum));
        if (replicated) {
            plain_add(seed, b, 0, (double)counted, shapes[b].elements, sum);
        }
        for (int64_t row = 0; row < held->rows && !replicated; row++) {
            if (batch_counts(batch, held->token[row])) {
                plain_add(seed, b, held->token[row], 1, shapes[b].elements, sum);
            }
        }
        for (uint64_t i = 0; i < shapes[b].elements; i++) {
            to[i] = (float)sum[i];
        }
        free(sum);
        must(session, seqsync_gradient_contribute(step, b, replicated ? counted : own),
             "contribute");
    }
}

/* Returns the digest of the results. */
static uint64_t check_gradients(struct seqsync_step *step, const struct batch *batch,
                                int64_t counted, const struct expected *expected)
{
    struct seqsync_bucket_shape shapes[NUMERICS_PLAIN + 1];
    const uint32_t count = model_buckets(model, shapes);
    uint64_t digest = 0, at = 0;
    int64_t got;
    const float *mean;

    for (uint32_t b = 0; b < count; b++) {
        must(session, seqsync_gradient_wait(step, b, &mean, &got), "gradient_wait");
        digest = digest * 31 + seqsync_parameter_digest(&mean, &shapes[b], 1);
        if (got != counted) {
            differ(batch, "bucket %u counts %lld, not %lld", b, (long long)got, (long long)counted);
        }
        check_bucket(batch, b, at, mean, shapes[b].elements, expected);
        at += shapes[b].elements;
    }
    return digest;
}

/* The loss as trainers report it: a sum and a count, reduced in double. */
static double check_loss(const struct batch *batch, double loss, int64_t counted, int64_t own,
                         const struct expected *expected)
{
    double sums[2] = {loss, (double)own};

    must(session, seqsync_all_reduce(session, sums, 2, SEQSYNC_F64, SEQSYNC_SUM), "all_reduce");
    if (sums[1] != (double)counted) {
        differ(batch, "%g tokens count, not %lld", sums[1], (long long)counted);
    }
    if (expected->take != NULL) {
        *expected->take->loss = sums[0];
    }
    const struct numbers *const wanted[2] = {expected->reference, expected->one};
    for (uint32_t i = 0; i < 2; i++) {
        if (wanted[i] != NULL &&
            !is_near(sums[0], *wanted[i]->loss, fmax(LOSS_BOUND * *wanted[i]->loss, 1e-300))) {
            differ(batch, "the loss is %.12g, not %.12g", sums[0], *wanted[i]->loss);
        }
    }
    return sums[0];
}

/* Equal bits on all ranks: the smallest is the largest. */
static void check_equal(const struct batch *batch, uint64_t results, double loss, uint64_t plan)
{
    int64_t bits, values[6];

    memcpy(&bits, &loss, sizeof(bits));
    values[0] = (int64_t)results;
    values[1] = bits;
    values[2] = (int64_t)plan;
    for (uint32_t i = 0; i < 3; i++) {
        values[3 + i] = ~values[i];
    }
    must(session, seqsync_all_reduce(session, values, 6, SEQSYNC_I64, SEQSYNC_MIN), "all_reduce");
    for (uint32_t i = 0; i < 3; i++) {
        static const char *const names[] = {"an averaged gradient", "the loss", "the plan"};
        if (values[i] != ~values[3 + i]) {
            differ(batch, "%s differs between ranks", names[i]);
        }
    }
}

uint64_t run_step(const struct batch *batch, const struct expected *expected)
{
    struct seqsync_bucket_shape shapes[NUMERICS_PLAIN + 1];
    const uint32_t weights = model_buckets(model, shapes) - 1;
    const int64_t counted = batch_counted(batch);
    double *sum = zeros(shapes[weights].elements, sizeof(double)), *at = sum, loss = 0;
    float *to = seqsync_gradient_buffer(session, weights);
    struct seqsync_step *step;
    uint64_t digest = 0;
    int64_t own = 0;

    must(session, seqsync_step_begin(session, &batch->batch, &step), "step_begin");
    for (uint32_t e = 0; e < model->exchange_count; e++) {
        struct held held;
        held_new(&held, step, model, batch, e);
        held_compute(&held, session, step, batch, e);
        check_held(batch, e, &held, expected);
        held_add_weights(&held, at);
        at += heads_width(held.h) + 2 * heads_width_kv(held.h);
        digest = digest * 31 + held_digest(&held);
        loss += held.loss;
        for (int64_t row = 0; row < held.rows && e == 0; row++) {
            own += batch_counts(batch, held.token[row]);
        }
        if (e == 0) {
            contribute_plain(step, batch, &held, counted, own);
        }
        held_free(&held);
    }
    for (uint64_t i = 0; i < shapes[weights].elements; i++) {
        to[i] = (float)sum[i];
    }
    free(sum);
    must(session, seqsync_gradient_contribute(step, weights, own), "contribute");
    const uint64_t results = check_gradients(step, batch, counted, expected);
    loss = check_loss(batch, loss, counted, own, expected);
    check_equal(batch, results, loss, seqsync_step_plan_digest(step));
    must(session, seqsync_step_commit(step, NULL, NULL), "commit");
    return digest * 31 + results;
}

void repeat_step(const struct batch *batch, uint64_t digest)
{
    if (run_step(batch, &(struct expected){NULL, NULL, NULL}) != digest) {
        differ(batch, "a repeated step has other bits");
    }
}
