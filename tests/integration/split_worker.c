/*
 * Makes the same attention calls under one split and compares the results with the tile calls over
 * the whole batch in this one process, which no split affects.
 *
 * usage: split_worker SPLIT SEED TOKENS LAYERS
 *
 * SPLIT: enum seqsync_split. SEED decides the head counts, masks, values and the number of forward
 * calls. TOKENS: of the longest sequence. Prints "heads N guests N slots N", which says what the
 * plan did. Exits with 1 if a result differs; other errors are those of worker.h.
 */
#include "tests/integration/worker.h"

#include <math.h>
#include <seqsync/attention.h>
#include <seqsync/collective.h>
#include <seqsync/exchange.h>
#include <seqsync/loan.h>
#include <string.h>

#define LAYERS_MAX 8
#define SEQUENCES 6
#define HEAD_DIM 32
#define BOUND 1e-5 /* of the largest entry of a tensor */

enum tensor { Q, OTHER_Q, D_O, O, DQ, LSE, DELTA, K, V, DK, DV, TENSORS_N };

/* Rows of all tensors, of the whole batch or of this rank. Each has room for a row of Q. */
struct rows {
    int64_t count;
    int64_t *tokens;
    float *of[TENSORS_N];
};

/* In parts of the longest. The last queries of one are alone on their node. */
static const int64_t lengths[SEQUENCES] = {4, 3, 34, 1, 2, 16};
static struct seqsync_sequence sequences[SEQUENCES];
static struct seqsync_attention_shape shape;
static int64_t width, kv_width;
static uint64_t seed;

static void *zeros(int64_t count, size_t size)
{
    void *memory = calloc((size_t)count + 1, size);

    if (memory == NULL) {
        exit(5);
    }
    return memory;
}

static int32_t draw(int32_t count)
{
    static uint64_t drawn;

    return (int32_t)(seqsync_random_u64(seed, TENSORS_N, drawn++) % (uint64_t)count);
}

static int64_t width_of(enum tensor tensor)
{
    return tensor >= K ? kv_width : width;
}

/* Of the rank's tokens in @step, or of @count tokens from 0 on if it is NULL. */
static struct rows rows_new(struct seqsync_step *step, int64_t count)
{
    static const enum tensor inputs[] = {Q, OTHER_Q, D_O, K, V};
    struct rows rows = {.count = count, .tokens = zeros(count, sizeof(int64_t))};

    for (int64_t i = 0; i < count; i++) {
        rows.tokens[i] = i;
    }
    if (step != NULL) {
        seqsync_step_indices(step, rows.tokens, NULL, NULL, NULL);
    }
    for (int t = 0; t < TENSORS_N; t++) {
        rows.of[t] = zeros(count * width, sizeof(float));
    }
    for (size_t t = 0; t < sizeof(inputs) / sizeof(inputs[0]); t++) {
        const int64_t n = width_of(inputs[t]);
        for (int64_t i = 0; i < count * n; i++) {
            const uint64_t bits =
                seqsync_random_u64(seed, inputs[t], (uint64_t)(rows.tokens[i / n] * n + i % n));
            rows.of[inputs[t]][i] = (float)(bits >> 40) * 0x1p-23F - 1;
        }
    }
    return rows;
}

static void rows_free(struct rows *rows)
{
    for (int t = 0; t < TENSORS_N; t++) {
        free(rows->of[t]);
    }
    free(rows->tokens);
}

/* An attention sink: one more logit in each softmax, without a value. */
static void add_sink(struct rows *rows)
{
    for (int64_t i = 0; i < rows->count * shape.heads; i++) {
        const float lse = logf(expf(rows->of[LSE][i]) + 50);
        for (int64_t d = 0; d < HEAD_DIM; d++) {
            rows->of[O][i * HEAD_DIM + d] *= expf(rows->of[LSE][i] - lse);
        }
        rows->of[LSE][i] = lse;
    }
}

static void compute_whole(struct seqsync_attention *attention, struct rows *whole)
{
    struct seqsync_tile tiles[SEQUENCES];
    float **t = whole->of;
    int64_t first = 0;

    seqsync_attention_forward_begin(attention, whole->count, t[O], width, t[LSE]);
    for (int i = 0; i < SEQUENCES; first += sequences[i++].tokens) {
        const int64_t at = first * kv_width;
        tiles[i] = (struct seqsync_tile){
            .q_first = first,
            .k_first = first,
            .q_row = first,
            .q_count = sequences[i].tokens,
            .k_count = sequences[i].tokens,
            .band_low = SEQSYNC_BAND_NONE_LOW,
            .band_high = sequences[i].mask == SEQSYNC_MASK_CAUSAL ? 0 : SEQSYNC_BAND_NONE_HIGH};
        check(seqsync_attention_forward_tile(attention, &tiles[i], t[Q], width, t[K] + at,
                                             t[V] + at, kv_width, t[O], t[LSE]));
    }
    add_sink(whole);
    seqsync_attention_backward_begin(attention, whole->count, t[O], t[D_O], width, t[DELTA]);
    for (int i = 0; i < SEQUENCES; i++) {
        const int64_t at = tiles[i].k_first * kv_width;
        check(seqsync_attention_backward_tile(attention, &tiles[i], t[Q], width, t[K] + at,
                                              t[V] + at, kv_width, t[D_O], t[LSE], t[DELTA], t[DQ],
                                              t[DK] + at, t[DV] + at, kv_width));
    }
}

static void compare(const struct rows *own, const struct rows *whole, enum tensor tensor)
{
    const int64_t n = width_of(tensor);
    double largest = 0;

    for (int64_t i = 0; i < whole->count * n; i++) {
        largest = fmax(largest, fabs((double)whole->of[tensor][i]));
    }
    for (int64_t i = 0; i < own->count * n; i++) {
        const double got = (double)own->of[tensor][i];
        const double want = (double)whole->of[tensor][own->tokens[i / n] * n + i % n];
        if (!(fabs(got - want) <= BOUND * largest)) {
            printf("tensor %d of token %lld is %g, not %g\n", tensor, (long long)own->tokens[i / n],
                   got, want);
            exit(1);
        }
    }
}

/* The forward pass again, then with other queries whose results are dropped, then backward. */
static void recompute_and_turn_back(struct seqsync_attention *const *attentions,
                                    struct seqsync_step *step, uint32_t layer, struct rows *own)
{
    float **t = own->of;

    check(seqsync_attention_forward(attentions[0], step, layer, t[Q], width, t[O], t[LSE]));
    add_sink(own);
    for (int32_t n = draw(3); n > 0; n--) {
        check(seqsync_attention_forward(attentions[0], step, layer, t[OTHER_Q], width, t[DQ],
                                        t[DELTA]));
    }
    check(seqsync_attention_backward(attentions[draw(2)], step, layer, t[Q], t[O], t[D_O], width,
                                     t[LSE], t[DQ], t[DK], t[DV]));
}

static void one_step(struct seqsync_attention *const *attentions, uint32_t layers,
                     const struct rows *whole)
{
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = sequences,
                                        .sequence_count = SEQUENCES,
                                        .placement = SEQSYNC_PLACE_CONTIGUOUS};
    struct seqsync_step *step;
    float *k, *v;

    check(seqsync_step_begin(session, &batch, &step));
    struct rows own = rows_new(step, seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS));
    int64_t used[] = {seqsync_step_by_heads(step, 0), seqsync_step_guests(step), 0};
    for (uint32_t layer = 0; layer < layers; layer++) {
        used[2] += seqsync_step_berths(step, layer);
        check(seqsync_kv_buffer(step, layer, &k, &v));
        memcpy(k, own.of[K], (size_t)(own.count * kv_width) * sizeof(*k));
        memcpy(v, own.of[V], (size_t)(own.count * kv_width) * sizeof(*v));
        check(seqsync_kv_publish(step, layer));
        check(seqsync_attention_forward(attentions[0], step, layer, own.of[OTHER_Q], width,
                                        own.of[O], own.of[LSE]));
    }
    for (uint32_t layer = layers; layer-- > 0;) {
        recompute_and_turn_back(attentions, step, layer, &own);
        compare(&own, whole, O);
        compare(&own, whole, DQ);
        compare(&own, whole, DK);
        compare(&own, whole, DV);
    }
    check(seqsync_step_commit(step, NULL, NULL));
    check(seqsync_all_reduce(session, used, 3, SEQSYNC_I64, SEQSYNC_MAX));
    printf("heads %d guests %d slots %d\n", used[0] > 0, used[1] > 0, used[2] > 0);
    rows_free(&own);
}

int main(int argc, char **argv)
{
    struct seqsync_exchange_shape layers[LAYERS_MAX];
    struct seqsync_attention *attentions[2];
    const uint32_t count = argc == 5 ? (uint32_t)strtoul(argv[4], NULL, 10) : 0;
    int64_t tokens = 0;

    if (count < 1 || count > LAYERS_MAX) {
        return 2;
    }
    seed = strtoull(argv[2], NULL, 10);
    shape = (struct seqsync_attention_shape){
        .size = sizeof(shape), .heads = 2 + draw(3), .heads_kv = 2, .head_dim = HEAD_DIM};
    width = (int64_t)shape.heads * HEAD_DIM;
    kv_width = (int64_t)shape.heads_kv * HEAD_DIM;
    for (int i = 0; i < SEQUENCES; i++) {
        sequences[i].tokens = 1 + strtoll(argv[3], NULL, 10) * lengths[i] / 34;
        sequences[i].mask = draw(2) ? SEQSYNC_MASK_CAUSAL : SEQSYNC_MASK_FULL;
        tokens += sequences[i].tokens;
    }
    for (uint32_t i = 0; i < count; i++) {
        layers[i] = (struct seqsync_exchange_shape){.heads_kv = shape.heads_kv,
                                                    .head_dim = HEAD_DIM,
                                                    .heads = (uint32_t)shape.heads,
                                                    .split = (uint32_t)strtoul(argv[1], NULL, 10)};
    }
    seqsync_attention_init();
    const int r = seqsync_session_open(NULL, &session);
    rank = seqsync_session_rank(session);
    check(r);
    check(seqsync_session_register(session, layers, count, NULL, 0));
    check(seqsync_attention_new(&shape, &attentions[0]));
    check(seqsync_attention_new(&shape, &attentions[1]));
    struct rows whole = rows_new(NULL, tokens);
    compute_whole(attentions[0], &whole);
    one_step(attentions, count, &whole);
    rows_free(&whole);
    seqsync_attention_free(attentions[0]);
    seqsync_attention_free(attentions[1]);
    seqsync_session_close(session);
    return 0;
}
