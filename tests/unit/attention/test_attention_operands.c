#include "tests/unit/attention/test_attention_operands.h"

#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static void *zeros(int64_t count, size_t size)
{
    void *memory = calloc((size_t)count * size + 1, 1);

    if (!memory) {
        abort();
    }
    return memory;
}

static void require(int status)
{
    if (status != SEQSYNC_OK) {
        (void)fprintf(stderr, "%s\n", seqsync_attention_error());
        abort();
    }
}

static bool is_of_keys(int tensor)
{
    return tensor == INPUT_K || tensor == INPUT_V;
}

static int64_t heads_of(const struct example *example, int tensor)
{
    return is_of_keys(tensor) ? example->shape.heads_kv : example->shape.heads;
}

static int64_t width_of(const struct example *example, int tensor)
{
    return tensor == RESULT_LSE ? 1
           : tensor <= INPUT_K  ? example->shape.head_dim
                                : example->shape.value_dim;
}

int64_t example_stride(const struct example *example, int tensor)
{
    const int64_t gap = tensor == RESULT_LSE ? 0 : tensor + 1;

    return heads_of(example, tensor) * width_of(example, tensor) + gap;
}

int64_t example_count(const struct example *example, int tensor)
{
    const struct seqsync_tile *tile = &example->tile;

    return example_stride(example, tensor) *
           (is_of_keys(tensor) ? tile->k_count : tile->q_row + tile->q_count);
}

/* @index: among the queries or keys of the tile; @head: a query head. */
static int64_t offset_of(const struct example *example, int tensor, int64_t index, int32_t head)
{
    const int64_t row = index + (is_of_keys(tensor) ? 0 : example->tile.q_row);

    return row * example_stride(example, tensor) +
           head * heads_of(example, tensor) / example->shape.heads * width_of(example, tensor);
}

void example_init(struct example *example, float size)
{
    const struct seqsync_attention type = {.dtype = example->shape.dtype, .kernels = kernels_get()};
    uint32_t state = 1;

    example->shape.size = sizeof(example->shape);
    for (int t = 0; t < INPUTS_N; t++) {
        const int64_t count = example_count(example, t);
        const int64_t used = heads_of(example, t) * width_of(example, t);
        float *values = zeros(count, sizeof(float));
        void *typed = zeros(count, sizeof(float));

        for (int64_t i = 0; i < count; i++) {
            state = state * 1664525u + 1013904223u;
            values[i] = i % example_stride(example, t) < used
                            ? ((float)(state >> 8) * 0x1p-23f - 1) * size
                            : NAN;
        }
        attention_narrow(&type, typed, values, count);
        attention_widen(&type, values, typed, count);
        free(typed);
        example->inputs[t] = values;
    }
}

void example_deinit(struct example *example)
{
    for (int t = 0; t < INPUTS_N; t++) {
        free(example->inputs[t]);
    }
}

static struct results results_new(const struct example *example)
{
    struct results results;

    for (int t = 0; t < RESULTS_N; t++) {
        results.of[t] = zeros(example_count(example, t), sizeof(float));
    }
    return results;
}

void results_free(struct results *results)
{
    for (int t = 0; t < RESULTS_N; t++) {
        free(results->of[t]);
    }
}

/* ---- by the library ---- */

struct computation {
    const struct example *example;
    struct seqsync_attention *attention;
    char *typed[INPUTS_N];
    struct results results;
    float *delta;
};

/* @head < 0: all heads. */
static void pass_tile(const struct computation *c, bool backward, int32_t head, int64_t begin,
                      int64_t end, float *lse, const float *delta)
{
    const struct example *example = c->example;
    const int64_t bytes = (int64_t)seqsync_dtype_bytes(example->shape.dtype);
    struct seqsync_tile tile = example->tile;
    int64_t at[INPUTS_N];

    tile.k_first += begin;
    tile.k_count = end - begin;
    for (int t = 0; t < INPUTS_N; t++) {
        at[t] = offset_of(example, t, is_of_keys(t) ? begin : -tile.q_row, head < 0 ? 0 : head);
    }
    const struct seqsync_attention_operands operands = {
        .size = sizeof(operands),
        .q = c->typed[INPUT_Q] + at[INPUT_Q] * bytes,
        .k = c->typed[INPUT_K] + at[INPUT_K] * bytes,
        .v = c->typed[INPUT_V] + at[INPUT_V] * bytes,
        .d_o = backward ? c->typed[INPUT_D_O] + at[INPUT_D_O] * bytes : NULL,
        .o = backward ? NULL : c->results.of[RESULT_O] + at[INPUT_D_O],
        .lse = lse,
        .delta = delta,
        .dq = c->results.of[RESULT_DQ] + at[INPUT_Q],
        .dk = c->results.of[RESULT_DK] + at[INPUT_K],
        .dv = c->results.of[RESULT_DV] + at[INPUT_V],
        .q_stride = example_stride(example, INPUT_Q),
        .k_stride = example_stride(example, INPUT_K),
        .v_stride = example_stride(example, INPUT_V),
        .o_stride = example_stride(example, INPUT_D_O),
        .seed = example->seed,
        .dropout = example->dropout,
        .single_head = head + 1,
    };

    require(backward ? seqsync_attention_backward_operands(c->attention, &tile, &operands)
                     : seqsync_attention_forward_operands(c->attention, &tile, &operands));
}

static void pass_tiles(const struct computation *c, bool backward, int32_t head, float *lse,
                       const float *delta)
{
    if (c->example->second_tile > 0) {
        pass_tile(c, backward, head, 0, c->example->second_tile, lse, delta);
    }
    pass_tile(c, backward, head, c->example->second_tile, c->example->tile.k_count, lse, delta);
}

static void pass(const struct computation *c, bool backward)
{
    const int32_t heads = c->example->shape.heads;
    const int64_t rows = c->example->tile.q_row + c->example->tile.q_count;
    float *all = c->results.of[RESULT_LSE];

    if (!c->example->by_head) {
        pass_tiles(c, backward, -1, all, c->delta);
        return;
    }
    float *lse = zeros(2 * rows, sizeof(float));
    float *delta = lse + rows;

    for (int32_t head = 0; head < heads; head++) {
        for (int64_t r = 0; r < rows; r++) {
            lse[r] = all[r * heads + head];
            delta[r] = c->delta[r * heads + head];
        }
        pass_tiles(c, backward, head, lse, delta);
        for (int64_t r = 0; r < rows; r++) {
            all[r * heads + head] = lse[r];
        }
    }
    free(lse);
}

struct results results_compute(const struct example *example)
{
    const int64_t rows = example->tile.q_row + example->tile.q_count;
    const int64_t o_stride = example_stride(example, RESULT_O);
    struct computation c = {.example = example,
                            .results = results_new(example),
                            .delta = zeros(example_count(example, RESULT_LSE), sizeof(float))};

    require(seqsync_attention_new(&example->shape, &c.attention));
    if (example->kernels) {
        c.attention->kernels = example->kernels;
    }
    memset(c.attention->memory, 0xff, c.attention->memory_bytes); /* NaN in every type */
    for (int t = 0; t < INPUTS_N; t++) {
        c.typed[t] = zeros(example_count(example, t), seqsync_dtype_bytes(example->shape.dtype));
        attention_narrow(c.attention, c.typed[t], example->inputs[t], example_count(example, t));
    }
    seqsync_attention_forward_begin(c.attention, rows, c.results.of[RESULT_O], o_stride,
                                    c.results.of[RESULT_LSE]);
    pass(&c, /* backward= */ false);
    seqsync_attention_backward_begin(c.attention, rows, c.results.of[RESULT_O],
                                     example->inputs[INPUT_D_O], o_stride, c.delta);
    pass(&c, /* backward= */ true);
    for (int t = 0; t < INPUTS_N; t++) {
        free(c.typed[t]);
    }
    free(c.delta);
    seqsync_attention_free(c.attention);
    return c.results;
}

/* ---- by definition ---- */

static uint64_t mix(uint64_t s, uint64_t i)
{
    uint64_t z = s + (i + 1) * 0x9e3779b97f4a7c15u;

    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9u;
    z = (z ^ (z >> 27)) * 0x94d049bb133111ebu;
    return z ^ (z >> 31);
}

bool pair_is_kept(uint64_t seed, int32_t head, int64_t query, int64_t key, float dropout)
{
    const uint64_t row = mix(mix(seed, (uint64_t)head), (uint64_t)query);
    uint32_t x = (uint32_t)row + (uint32_t)key * 0x9e3779b9u;

    x = (x ^ (x >> 16)) * 0x85ebca6bu + (uint32_t)(row >> 32);
    x = (x ^ (x >> 13)) * 0xc2b2ae35u;
    return (double)(x >> 8) >= floor((double)dropout * 0x1p24);
}

struct pair {
    bool seen;
    double logit;
    double derivative; /* of the logit by Q K^T */
    double keep;       /* dropout's factor */
    double d_weight;   /* dO V^T times keep */
};

static double dot(const struct example *example, int of_query, int of_key, int64_t query,
                  int64_t key, int32_t head)
{
    const float *a = example->inputs[of_query] + offset_of(example, of_query, query, head);
    const float *b = example->inputs[of_key] + offset_of(example, of_key, key, head);
    double sum = 0;

    for (int64_t i = 0; i < width_of(example, of_key); i++) {
        sum += (double)a[i] * (double)b[i];
    }
    return sum;
}

static struct pair pair_of(const struct example *example, int64_t query, int64_t key, int32_t head)
{
    const struct seqsync_attention_shape *shape = &example->shape;
    const int64_t q = example->tile.q_first + query;
    const int64_t k = example->tile.k_first + key;
    struct pair pair = {.seen = k - q >= example->tile.band_low && k - q <= example->tile.band_high,
                        .derivative = 1 / sqrt(shape->head_dim)};

    if (!pair.seen) {
        return pair;
    }
    pair.logit = pair.derivative * dot(example, INPUT_Q, INPUT_K, query, key, head);
    if (shape->softcap > 0) {
        const double t = tanh(pair.logit / (double)shape->softcap);

        pair.logit = (double)shape->softcap * t;
        pair.derivative *= 1 - t * t;
    }
    if (shape->alibi_slopes) {
        pair.logit -= (double)shape->alibi_slopes[head] * fabs((double)(q - k));
    }
    if (pair_is_kept(example->seed, head, q, k, example->dropout)) {
        pair.keep = 1 / (1 - (double)example->dropout);
    }
    pair.d_weight = pair.keep * dot(example, INPUT_D_O, INPUT_V, query, key, head);
    return pair;
}

static void add_row(const struct example *example, double *const *sums, int to, int64_t to_index,
                    double factor, int from, int64_t from_index, int32_t head)
{
    double *target = sums[to] + offset_of(example, to, to_index, head);
    const float *source = example->inputs[from] + offset_of(example, from, from_index, head);

    for (int64_t i = 0; i < width_of(example, to); i++) {
        target[i] += factor * (double)source[i];
    }
}

static void define_row(const struct example *example, double *const *sums, struct pair *pairs,
                       int64_t query, int32_t head)
{
    double lse = -INFINITY;
    double delta = 0;

    for (int64_t key = 0; key < example->tile.k_count; key++) {
        const struct pair pair = pair_of(example, query, key, head);

        pairs[key] = pair;
        if (pair.seen) {
            lse = fmax(lse, pair.logit) + log1p(exp(-fabs(lse - pair.logit)));
        }
    }
    sums[RESULT_LSE][offset_of(example, RESULT_LSE, query, head)] = lse;
    for (int64_t key = 0; key < example->tile.k_count; key++) {
        delta += pairs[key].seen ? exp(pairs[key].logit - lse) * pairs[key].d_weight : 0;
    }
    for (int64_t key = 0; key < example->tile.k_count; key++) {
        const struct pair *pair = &pairs[key];

        if (pair->seen) {
            const double p = exp(pair->logit - lse);
            const double d_logit = p * (pair->d_weight - delta) * pair->derivative;

            add_row(example, sums, RESULT_O, query, p * pair->keep, INPUT_V, key, head);
            add_row(example, sums, RESULT_DV, key, p * pair->keep, INPUT_D_O, query, head);
            add_row(example, sums, RESULT_DQ, query, d_logit, INPUT_K, key, head);
            add_row(example, sums, RESULT_DK, key, d_logit, INPUT_Q, query, head);
        }
    }
}

struct results results_by_definition(const struct example *example)
{
    struct results results = results_new(example);
    struct pair *pairs = zeros(example->tile.k_count, sizeof(*pairs));
    double *sums[RESULTS_N];

    for (int t = 0; t < RESULTS_N; t++) {
        sums[t] = zeros(example_count(example, t), sizeof(double));
    }
    for (int64_t i = 0; i < example_count(example, RESULT_LSE); i++) {
        sums[RESULT_LSE][i] = -INFINITY;
    }
    for (int32_t head = 0; head < example->shape.heads; head++) {
        for (int64_t query = 0; query < example->tile.q_count; query++) {
            define_row(example, sums, pairs, query, head);
        }
    }
    for (int t = 0; t < RESULTS_N; t++) {
        for (int64_t i = 0; i < example_count(example, t); i++) {
            results.of[t][i] = (float)sums[t][i];
        }
        free(sums[t]);
    }
    free(pairs);
    return results;
}

bool results_equal(const struct example *example, const struct results *a, const struct results *b)
{
    for (int t = 0; t < RESULTS_N; t++) {
        if (memcmp((const char *)a->of[t], (const char *)b->of[t],
                   (size_t)example_count(example, t) * sizeof(float)) != 0) {
            return false;
        }
    }
    return true;
}

double results_error(const struct example *example, const struct results *found,
                     const struct results *reference, int tensor)
{
    double difference = 0;
    double largest = 0;

    for (int64_t i = 0; i < example_count(example, tensor); i++) {
        const double value = (double)found->of[tensor][i];
        const double right = (double)reference->of[tensor][i];

        if (isfinite(value) && isfinite(right)) {
            difference = fmax(difference, fabs(value - right));
            largest = fmax(largest, fabs(right));
        } else if (value != right && !(isnan(value) && isnan(right))) {
            return INFINITY;
        }
    }
    return difference == 0 ? 0 : difference / largest;
}
