#include "tests/integration/numerics/numerics.h"

#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define GRADIENT_BOUND 1e-5 /* of the largest entry: invariant 2 */
/*
 * Where all terms cancel (a query with one key has dQ = dK = 0) the largest entry says nothing
 * about rounding. A term p (dp - delta) k / sqrt(d) of dQ has |k| <= 1 and |dp|, |delta| <= |dO|_1,
 * and the p of a row add up to 1: all terms of a row together are at most 2 |dO|_1 / sqrt(d). f32
 * rounds each of p, dp, delta and their product by at most 2^-24 of these. The same for dK and dV,
 * with the sum over queries. This is the bound of what would be below one such rounding, only.
 */
#define ROUNDINGS 4

static double *take(struct numbers *numbers, int64_t count)
{
    double *at = numbers->flat == NULL ? NULL : numbers->flat + numbers->count;

    numbers->count += (size_t)count;
    return at;
}

static void lay(struct numbers *numbers, const struct model *model, const struct batch *batch)
{
    struct seqsync_bucket_shape buckets[NUMERICS_PLAIN + 1];
    const uint32_t bucket_count = model_buckets(model, buckets);
    const int64_t tokens = batch_tokens(batch);
    int64_t plain = 0;

    numbers->count = 0;
    for (uint32_t e = 0; e < model->exchange_count; e++) {
        const struct heads *h = &model->exchanges[e];
        struct layer_numbers *layer = &numbers->layers[e];
        const int64_t keys = batch_keys(batch, h->space);
        layer->tensors[TENSOR_O] = take(numbers, tokens * heads_width(h));
        layer->tensors[TENSOR_DQ] = take(numbers, tokens * heads_width(h));
        layer->tensors[TENSOR_DK] = take(numbers, keys * heads_width_kv(h));
        layer->tensors[TENSOR_DV] = take(numbers, keys * heads_width_kv(h));
        layer->bounds = take(numbers, TENSORS_N);
        layer->noise_q = take(numbers, tokens);
        layer->noise_k = take(numbers, keys);
        layer->noise_v = take(numbers, keys);
    }
    for (uint32_t b = 0; b < model->plain_count; b++) {
        plain += (int64_t)buckets[b].elements;
    }
    numbers->plain = take(numbers, plain);
    numbers->plain_bounds = take(numbers, NUMERICS_PLAIN);
    numbers->weights = take(numbers, (int64_t)buckets[bucket_count - 1].elements);
    numbers->weight_bounds = take(numbers, (int64_t)buckets[bucket_count - 1].elements);
    numbers->loss = take(numbers, 1);
}

void numbers_new(struct numbers *ret, const struct model *model, const struct batch *batch)
{
    memset(ret, 0, sizeof(*ret));
    lay(ret, model, batch);
    ret->flat = zeros(ret->count, sizeof(double));
    lay(ret, model, batch);
}

void numbers_free(struct numbers *numbers)
{
    for (uint32_t e = 0; e < NUMERICS_EXCHANGES_MAX; e++) {
        free(numbers->layers[e].q);
        free(numbers->layers[e].k);
        free(numbers->layers[e].v);
        free(numbers->layers[e].p);
        free(numbers->layers[e].seen);
    }
    free(numbers->flat);
    memset(numbers, 0, sizeof(*numbers));
}

/* ---- one query of one head ---- */

struct query {
    const struct heads *h;
    struct layer_numbers *layer;
    int64_t query;
    int64_t seen; /* keys, which layer->seen names */
    int32_t head, kv;
    double scale;   /* of a dot product */
    const float *q; /* this head of this row */
};

static double *row(const struct query *at, enum numerics_tensor tensor)
{
    return &at->layer->tensors[tensor][(at->query * at->h->heads + at->head) * at->h->head_dim];
}

/* The @n-th key that is seen. */
static int64_t kv_at(const struct query *at, int64_t n)
{
    return (at->layer->seen[n] * at->h->heads_kv + at->kv) * at->h->head_dim;
}

/* p and o. */
static void forward(const struct query *at)
{
    const int32_t d = at->h->head_dim;
    double max = -INFINITY, total = 0, *o = row(at, TENSOR_O), *p = at->layer->p;

    for (int64_t n = 0; n < at->seen; n++) {
        const float *k = &at->layer->k[kv_at(at, n)];
        double dot = 0;
        for (int32_t i = 0; i < d; i++) {
            dot += (double)at->q[i] * (double)k[i];
        }
        p[n] = dot * at->scale;
        max = p[n] > max ? p[n] : max;
    }
    for (int64_t n = 0; n < at->seen; n++) {
        p[n] = exp(p[n] - max);
        total += p[n];
    }
    for (int64_t n = 0; n < at->seen; n++) {
        const float *v = &at->layer->v[kv_at(at, n)];
        p[n] /= total;
        for (int32_t i = 0; i < d; i++) {
            o[i] += p[n] * (double)v[i];
        }
    }
}

/* Adds to dq of the row, and to dk and dv of all keys that it sees. */
static void backward(const struct query *at, const double *d_o)
{
    const int32_t d = at->h->head_dim;
    double *dq = row(at, TENSOR_DQ), *o = row(at, TENSOR_O);
    double delta = 0, sum = 0, max = 0;

    for (int32_t i = 0; i < d; i++) {
        delta += o[i] * d_o[i];
        sum += fabs(d_o[i]);
        max = fmax(max, fabs(d_o[i]));
    }
    at->layer->noise_q[at->query] = fmax(at->layer->noise_q[at->query], 2 * sum * at->scale);
    for (int64_t n = 0; n < at->seen; n++) {
        const double p = at->layer->p[n];
        const int64_t global = kv_at(at, n);
        const float *k = &at->layer->k[global], *v = &at->layer->v[global];
        double *dk = &at->layer->tensors[TENSOR_DK][global];
        double *dv = &at->layer->tensors[TENSOR_DV][global];
        double dp = 0;
        for (int32_t i = 0; i < d; i++) {
            dp += d_o[i] * (double)v[i];
        }
        const double ds = p * (dp - delta) * at->scale;
        for (int32_t i = 0; i < d; i++) {
            dq[i] += ds * (double)k[i];
            dk[i] += ds * (double)at->q[i];
            dv[i] += p * d_o[i];
        }
        at->layer->noise_k[at->layer->seen[n]] += p * 2 * sum * at->scale;
        at->layer->noise_v[at->layer->seen[n]] += p * max;
    }
}

static float *read_rows(const struct batch *batch, enum numerics_stream stream, int64_t rows,
                        int32_t width)
{
    float *values = zeros((size_t)(rows * width), sizeof(float));

    for (int64_t i = 0; i < rows; i++) {
        fill(batch->batch.seed, stream, i, width, &values[i * width]);
    }
    return values;
}

static void read_layer(struct layer_numbers *layer, const struct batch *batch,
                       const struct heads *h)
{
    const bool context = h->space == SEQSYNC_SPACE_CONTEXT;
    const int64_t keys = batch_keys(batch, h->space);

    layer->q = read_rows(batch, STREAM_Q, batch_tokens(batch), heads_width(h));
    layer->k = read_rows(batch, context ? STREAM_CK : STREAM_K, keys, heads_width_kv(h));
    layer->v = read_rows(batch, context ? STREAM_CV : STREAM_V, keys, heads_width_kv(h));
    layer->p = zeros((size_t)keys, sizeof(double));
    layer->seen = zeros((size_t)keys, sizeof(int64_t));
}

/* The keys that @query sees go to layer->seen. */
static int64_t look(struct layer_numbers *layer, const struct batch *batch, const struct heads *h,
                    int64_t query)
{
    int64_t first, end, count = 0;

    batch_key_range(batch, h->space, query, &first, &end);
    for (int64_t key = first; key < end; key++) {
        layer->seen[count] = key;
        count += batch_sees(batch, h->space, query, key);
    }
    return count;
}

/* All heads of one query. */
static void add_query(struct numbers *numbers, const struct batch *batch, const struct heads *h,
                      struct layer_numbers *layer, int64_t query)
{
    float target[NUMERICS_WIDTH_MAX];
    double d_o[NUMERICS_WIDTH_MAX];
    struct query at = {.h = h,
                       .layer = layer,
                       .query = query,
                       .seen = look(layer, batch, h, query),
                       .scale = 1 / sqrt(h->head_dim)};

    fill(batch->batch.seed, STREAM_TARGET, query, heads_width(h), target);
    for (at.head = 0; at.head < h->heads; at.head++) {
        at.kv = at.head * h->heads_kv / h->heads;
        at.q = &layer->q[query * heads_width(h) + at.head * h->head_dim];
        forward(&at);
        for (int32_t i = 0; i < h->head_dim; i++) {
            const double off = row(&at, TENSOR_O)[i] - (double)target[at.head * h->head_dim + i];
            d_o[i] = batch_counts(batch, query) ? off : 0;
            *numbers->loss += d_o[i] * d_o[i] / 2;
        }
        backward(&at, d_o);
    }
}

void numbers_add_query(struct numbers *numbers, const struct model *model,
                       const struct batch *batch, int64_t query)
{
    for (uint32_t e = 0; e < model->exchange_count; e++) {
        if (numbers->layers[e].k == NULL) {
            read_layer(&numbers->layers[e], batch, &model->exchanges[e]);
        }
        add_query(numbers, batch, &model->exchanges[e], &numbers->layers[e], query);
    }
}

/* ---- sums, bounds ---- */

static double largest(const double *values, int64_t count)
{
    double max = 0;

    for (int64_t i = 0; i < count; i++) {
        const double size = fabs(values[i]);
        max = size > max ? size : max;
    }
    return max;
}

/* For a tensor with the largest entry @entry, made of terms that add up to @noise. */
static double bound(double entry, double noise)
{
    return entry > 0x1p-24 * noise ? GRADIENT_BOUND * entry : ROUNDINGS * 0x1p-24 * noise;
}

/* The gradient of weights that multiply x: the sum over rows of x times the gradient of what came
 * of it. Errors of rows are independent of each other. */
static void weights_of(struct numbers *numbers, const float *x, const double *gradient,
                       const double *noise, int64_t rows, int32_t width, double divisor, int64_t at)
{
    double *sum = &numbers->weights[at], squares = 0;

    memset(sum, 0, (size_t)width * sizeof(*sum));
    for (int64_t r = 0; r < rows; r++) {
        for (int32_t i = 0; i < width; i++) {
            sum[i] += (double)x[r * width + i] * gradient[r * width + i];
        }
        squares += noise[r] * noise[r];
    }
    for (int32_t i = 0; i < width; i++) {
        sum[i] /= divisor;
    }
    for (int32_t i = 0; i < width; i++) {
        numbers->weight_bounds[at + i] = bound(largest(sum, width), sqrt(squares) / divisor);
    }
}

static void finish_layers(struct numbers *numbers, const struct model *model,
                          const struct batch *batch, int64_t tokens, double divisor)
{
    int64_t at = 0;

    for (uint32_t e = 0; e < model->exchange_count; e++) {
        const struct heads *h = &model->exchanges[e];
        const struct layer_numbers *layer = &numbers->layers[e];
        const bool context = h->space == SEQSYNC_SPACE_CONTEXT;
        const int64_t keys = context ? batch_keys(batch, h->space) : tokens;
        const int32_t q = heads_width(h), kv = heads_width_kv(h);
        double *const *t = layer->tensors;
        layer->bounds[TENSOR_O] = bound(largest(t[TENSOR_O], tokens * q), 1);
        layer->bounds[TENSOR_DQ] =
            bound(largest(t[TENSOR_DQ], tokens * q), largest(layer->noise_q, tokens));
        layer->bounds[TENSOR_DK] =
            bound(largest(t[TENSOR_DK], keys * kv), largest(layer->noise_k, keys));
        layer->bounds[TENSOR_DV] =
            bound(largest(t[TENSOR_DV], keys * kv), largest(layer->noise_v, keys));
        weights_of(numbers, layer->q, t[TENSOR_DQ], layer->noise_q, tokens, q, divisor, at);
        weights_of(numbers, layer->k, t[TENSOR_DK], layer->noise_k, keys, kv, divisor, at + q);
        weights_of(numbers, layer->v, t[TENSOR_DV], layer->noise_v, keys, kv, divisor, at + q + kv);
        at += q + 2 * kv;
    }
}

static void finish_plain(struct numbers *numbers, const struct model *model,
                         const struct batch *batch, int64_t tokens, double divisor)
{
    struct seqsync_bucket_shape buckets[NUMERICS_PLAIN + 1];
    double *mean = numbers->plain;

    (void)model_buckets(model, buckets);
    for (uint32_t b = 0; b < model->plain_count; b++) {
        const bool replicated = buckets[b].role == SEQSYNC_REPLICATED; /* the same for each token */
        const int64_t count = (int64_t)buckets[b].elements;
        memset(mean, 0, (size_t)count * sizeof(*mean));
        for (int64_t token = 0; token < tokens; token++) {
            if (batch_counts(batch, token)) {
                plain_add(batch->batch.seed, b, replicated ? 0 : token, 1 / divisor,
                          (uint64_t)count, mean);
            }
        }
        /* One element may be small by chance, so that what it was summed from counts as well. */
        numbers->plain_bounds[b] =
            fmax(GRADIENT_BOUND * largest(mean, count), ROUNDINGS * 0x1p-24 / sqrt(divisor));
        mean += count;
    }
}

void numbers_finish(struct numbers *numbers, const struct model *model, const struct batch *batch,
                    int64_t tokens)
{
    int64_t counted = 0;

    for (int64_t token = 0; token < tokens; token++) {
        counted += batch_counts(batch, token);
    }
    const double divisor = counted > 0 ? (double)counted : 1; /* without tokens all sums are 0 */
    finish_layers(numbers, model, batch, tokens, divisor);
    finish_plain(numbers, model, batch, tokens, divisor);
}

void numbers_reference(struct numbers *numbers, const struct model *model,
                       const struct batch *batch)
{
    for (int64_t query = 0; query < batch_tokens(batch); query++) {
        numbers_add_query(numbers, model, batch, query);
    }
    numbers_finish(numbers, model, batch, batch_tokens(batch));
}

/* ---- files ---- */

bool numbers_save(const struct numbers *numbers, const char *path)
{
    FILE *file = fopen(path, "wx");

    if (file == NULL) {
        return false;
    }
    const bool whole =
        fwrite(numbers->flat, sizeof(double), numbers->count, file) == numbers->count;
    return fclose(file) == 0 && whole;
}

bool numbers_load(struct numbers *numbers, const char *path)
{
    FILE *file = fopen(path, "r");

    if (file == NULL) {
        return false;
    }
    const bool whole =
        fread(numbers->flat, sizeof(double), numbers->count, file) == numbers->count &&
        fgetc(file) == EOF;
    fclose(file);
    return whole;
}
