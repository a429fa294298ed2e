#include "tests/integration/api/api_reference.h"

#include <math.h>
#include <stdlib.h>

/* One query in one head. */
struct query {
    const struct problem *problem;
    const struct seqsync_sequence *sequence;
    int64_t token;
    int64_t position;
    int64_t row;
    int32_t head;
    int64_t k_first; /* global index of its sequence's first key */
    int64_t k_count;
    const float *k; /* of all keys */
    const float *v;
    const float *kept; /* [k_count]: 0 where dropout drops the weight */
};

/* One key, as a query sees it. */
struct pair {
    double p;
    double d_p;
    double slope; /* of the soft cap */
};

static bool sees(const struct query *query, int64_t k)
{
    const struct seqsync_exchange_shape *layer = &query->problem->layer;
    const struct seqsync_sequence *sequence = query->sequence;
    const int64_t q = query->position;

    if (layer->space == SEQSYNC_SPACE_CONTEXT) {
        return true;
    }
    if (layer->space != SEQSYNC_SPACE_TOKENS) {
        return k >= q - layer->window_left && k <= q + layer->window_right;
    }
    switch (sequence->mask) {
    case SEQSYNC_MASK_CAUSAL:
        return k <= q;
    case SEQSYNC_MASK_WINDOW:
        return k >= q - sequence->window_left && k <= q + sequence->window_right;
    case SEQSYNC_MASK_BLOCKS:
        return k < sequence->prefix_tokens ||
               (q >= sequence->prefix_tokens &&
                (k - sequence->prefix_tokens) / sequence->block_tokens <=
                    (q - sequence->prefix_tokens) / sequence->block_tokens);
    default:
        return true;
    }
}

static double dot(const double *a, const float *b, int64_t count)
{
    double sum = 0;

    for (int64_t i = 0; i < count; i++) {
        sum += a[i] * (double)b[i];
    }
    return sum;
}

static void add(double *to, double weight, const float *from, int64_t count)
{
    for (int64_t i = 0; i < count; i++) {
        to[i] += weight * (double)from[i];
    }
}

static void attend(const struct query *query, struct reference *ret)
{
    const struct problem *problem = query->problem;
    const struct seqsync_attention_shape *shape = &problem->shape;
    const int64_t dim = shape->head_dim;
    const int64_t value_dim = shape->value_dim;
    const int64_t at = query->row * shape->heads + query->head;
    const int64_t kv = (int64_t)query->head * shape->heads_kv / shape->heads;
    const double scale = 1 / sqrt((double)dim);
    const double cap = (double)shape->softcap;
    const double sink = problem->sinks ? exp((double)problem->sinks[query->head]) : 0;
    struct pair *pairs = allocate(query->k_count, sizeof(*pairs));
    double *q = allocate(dim + value_dim, sizeof(*q));
    double *d_o = q + dim;
    double sum = sink;
    double delta = 0;

    for (int64_t d = 0; d < dim; d++) {
        q[d] = (double)datum(problem->q_tensor, query->token, query->head * dim + d);
    }
    for (int64_t d = 0; d < value_dim; d++) {
        d_o[d] = (double)datum(problem->q_tensor + 1, query->token, query->head * value_dim + d);
    }
    for (int64_t k = 0; k < query->k_count; k++) {
        if (!sees(query, k)) {
            continue;
        }
        const int64_t key = (query->k_first + k) * shape->heads_kv + kv;
        double logit = scale * dot(q, query->k + key * dim, dim);
        pairs[k].slope = cap > 0 ? 1 - pow(tanh(logit / cap), 2) : 1;
        logit = cap > 0 ? cap * tanh(logit / cap) : logit;
        if (shape->alibi_slopes) {
            logit -= (double)shape->alibi_slopes[query->head] * (double)llabs(query->position - k);
        }
        pairs[k].p = exp(logit);
        sum += pairs[k].p;
    }
    ret->lse[at] = log(sum);
    for (int64_t k = 0; k < query->k_count; k++) {
        const int64_t key = (query->k_first + k) * shape->heads_kv + kv;
        const double keep = query->kept[k] != 0 ? 1 / (1 - (double)problem->dropout) : 0;
        if (pairs[k].p == 0) {
            continue;
        }
        pairs[k].p /= sum;
        pairs[k].d_p = keep * dot(d_o, query->v + key * value_dim, value_dim);
        delta += pairs[k].p * pairs[k].d_p;
        add(ret->o + at * value_dim, keep * pairs[k].p, query->v + key * value_dim, value_dim);
        for (int64_t d = 0; d < value_dim; d++) {
            ret->dv[key * value_dim + d] += keep * pairs[k].p * d_o[d];
        }
    }
    for (int64_t k = 0; k < query->k_count; k++) {
        const int64_t key = (query->k_first + k) * shape->heads_kv + kv;
        const double d_logit = pairs[k].p * (pairs[k].d_p - delta) * pairs[k].slope * scale;
        add(ret->dq + at * dim, d_logit, query->k + key * dim, dim);
        for (int64_t d = 0; d < dim; d++) {
            ret->dk[key * dim + d] += d_logit * q[d];
        }
    }
    ret->d_sinks[query->head] -= sink > 0 ? sink / sum * delta : 0;
    free(q);
    free(pairs);
}

/*
 * The dropout mask of @tile as [queries][heads][keys], 0 where a weight is dropped. It is read from
 * one tile without a session: with Q = K = 0 and V the identity, O is the matrix of weights.
 */
static float *dropout_mask(const struct problem *problem, const struct seqsync_tile *tile)
{
    const int32_t heads = problem->shape.heads;
    const int64_t keys = tile->k_count;
    const int64_t rows = tile->q_count * heads;
    float *mask = allocate(rows * keys, sizeof(*mask));

    if (problem->dropout == 0 || keys == 0) {
        for (int64_t i = 0; i < rows * keys; i++) {
            mask[i] = 1;
        }
        return mask;
    }
    const struct seqsync_attention_shape shape = {.size = sizeof(shape),
                                                  .heads = heads,
                                                  .heads_kv = 1,
                                                  .head_dim = 1,
                                                  .value_dim = (int32_t)keys,
                                                  .threads = 1};
    struct seqsync_attention *attention;
    float *zeros = allocate(rows + keys, sizeof(*zeros));
    float *identity = allocate(keys * keys, sizeof(*identity));
    float *lse = allocate(rows, sizeof(*lse));
    const struct seqsync_attention_operands operands = {.size = sizeof(operands),
                                                        .q = zeros,
                                                        .k = zeros,
                                                        .v = identity,
                                                        .o = mask,
                                                        .lse = lse,
                                                        .q_stride = heads,
                                                        .k_stride = 1,
                                                        .v_stride = keys,
                                                        .o_stride = heads * keys,
                                                        .seed = problem->seed,
                                                        .dropout = problem->dropout};
    for (int64_t i = 0; i < keys; i++) {
        identity[i * keys + i] = 1;
    }
    for (int64_t i = 0; i < rows; i++) {
        lse[i] = -INFINITY;
    }
    must_attend(seqsync_attention_new(&shape, &attention));
    must_attend(seqsync_attention_forward_operands(attention, tile, &operands));
    seqsync_attention_free(attention);
    free(lse);
    free(identity);
    free(zeros);
    return mask;
}

static void attend_chunk(struct query query, const struct seqsync_chunk *chunk,
                         struct reference *ret)
{
    const struct problem *problem = query.problem;
    const bool is_cross = problem->layer.space == SEQSYNC_SPACE_CONTEXT;
    uint32_t count;
    const struct seqsync_sequence *sequences = seqsync_step_sequences(problem->step, &count);

    for (uint32_t i = 0; i <= chunk->sequence; i++) {
        query.k_first += query.k_count;
        query.k_count = is_cross ? sequences[i].context_tokens : sequences[i].tokens;
    }
    query.sequence = &sequences[chunk->sequence];
    float *mask =
        dropout_mask(problem, &(struct seqsync_tile){.q_first = chunk->first,
                                                     .k_first = query.k_first,
                                                     .q_count = chunk->count,
                                                     .k_count = query.k_count,
                                                     .band_low = SEQSYNC_BAND_NONE_LOW,
                                                     .band_high = SEQSYNC_BAND_NONE_HIGH});
    query.kept = mask;
    for (int64_t i = 0; i < chunk->count; i++) {
        query.token = chunk->first + i;
        query.position = chunk->position + i;
        query.row = chunk->row + i;
        for (query.head = 0; query.head < problem->shape.heads; query.head++) {
            attend(&query, ret);
            query.kept += query.k_count;
        }
    }
    free(mask);
}

static float *whole_tensor(uint32_t tensor, int64_t tokens, int64_t width)
{
    float *values = allocate(tokens * width, sizeof(*values));

    for (int64_t i = 0; i < tokens * width; i++) {
        values[i] = datum(tensor, i / width, i % width);
    }
    return values;
}

struct reference reference_compute(const struct problem *problem)
{
    const struct seqsync_attention_shape *shape = &problem->shape;
    const int64_t rows = seqsync_step_rows(problem->step, SEQSYNC_SPACE_TOKENS) * shape->heads;
    const int64_t keys =
        seqsync_step_total(problem->step, (enum seqsync_space)problem->layer.space);
    const int64_t k_width = (int64_t)shape->heads_kv * shape->head_dim;
    const int64_t v_width = (int64_t)shape->heads_kv * shape->value_dim;
    struct reference ret = {.o = allocate(rows * shape->value_dim, sizeof(double)),
                            .lse = allocate(rows, sizeof(double)),
                            .dq = allocate(rows * shape->head_dim, sizeof(double)),
                            .dk = allocate(keys * k_width, sizeof(double)),
                            .dv = allocate(keys * v_width, sizeof(double)),
                            .d_sinks = allocate(shape->heads, sizeof(double))};
    float *k = whole_tensor(problem->k_tensor, keys, k_width);
    float *v = whole_tensor(problem->k_tensor + 1, keys, v_width);
    uint32_t count;
    const struct seqsync_chunk *chunks =
        seqsync_step_chunks(problem->step, SEQSYNC_SPACE_TOKENS, &count);

    for (uint32_t i = 0; i < count; i++) {
        attend_chunk((struct query){.problem = problem, .k = k, .v = v}, &chunks[i], &ret);
    }
    free(k);
    free(v);
    return ret;
}

void reference_free(struct reference *reference)
{
    free(reference->o);
    free(reference->lse);
    free(reference->dq);
    free(reference->dk);
    free(reference->dv);
    free(reference->d_sinks);
}
