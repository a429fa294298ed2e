/* Scenarios with real attention: what the ranks compute together, and training by it. */
#include "tests/integration/cases/case_worker.h"

#include "tests/integration/cases/case_data.h"

#include <math.h>
#include <seqsync/attention.h>
#include <seqsync/gradient.h>
#include <stdlib.h>

#define HEADS 2
#define HEAD_DIM 4
#define WIDTH (HEADS * HEAD_DIM)
#define TENSORS 4 /* o, dq, dk, dv */
#define WEIGHTS 3 /* of queries, keys and values: one factor for each element of a row */
#define RATE 2.0f

enum stream { STREAM_X = 1, STREAM_Q, STREAM_K, STREAM_V, STREAM_DO, STREAM_WEIGHT };

/* What a rank holds of an attention. Keys and values are in the session's buffers. */
struct attended {
    struct seqsync_attention *attention;
    enum seqsync_space space;
    int64_t rows, kv_rows;
    int64_t *global, *key;
    int64_t *position;
    uint32_t *sequence;
    float *q, *o, *lse, *d_o, *delta, *dq, *dk, *dv;
};

static float *floats(int64_t rows)
{
    return case_zeros(rows * WIDTH, sizeof(float));
}

/* Everything but the indices, for rows and kv_rows. */
static void attended_alloc(struct attended *a)
{
    const struct seqsync_attention_shape shape = {
        .size = sizeof(shape), .heads = HEADS, .heads_kv = HEADS, .head_dim = HEAD_DIM};

    case_must(seqsync_attention_new(&shape, &a->attention));
    a->global = case_zeros(a->rows, sizeof(int64_t));
    a->position = case_zeros(a->rows, sizeof(int64_t));
    a->sequence = case_zeros(a->rows, sizeof(uint32_t));
    a->key = case_zeros(a->kv_rows, sizeof(int64_t));
    a->q = floats(a->rows);
    a->o = floats(a->rows);
    a->lse = floats(a->rows);
    a->d_o = floats(a->rows);
    a->delta = floats(a->rows);
    a->dq = floats(a->rows);
    a->dk = floats(a->kv_rows);
    a->dv = floats(a->kv_rows);
}

static void attended_init(struct attended *a, struct seqsync_step *step, enum seqsync_space space)
{
    uint32_t count;
    const struct seqsync_chunk *chunk = seqsync_step_chunks(step, space, &count);

    *a = (struct attended){.space = space,
                           .rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS),
                           .kv_rows = seqsync_step_rows(step, space)};
    attended_alloc(a);
    seqsync_step_indices(step, a->global, a->position, a->sequence, NULL);
    for (const struct seqsync_chunk *c = chunk; c < chunk + count; c++) {
        for (int64_t i = 0; i < c->count; i++) {
            a->key[c->row + i] = c->first + i;
        }
    }
}

static void attended_deinit(struct attended *a)
{
    seqsync_attention_free(a->attention);
    free(a->global);
    free(a->position);
    free(a->sequence);
    free(a->key);
    free(a->q);
    free(a->o);
    free(a->lse);
    free(a->d_o);
    free(a->delta);
    free(a->dq);
    free(a->dk);
    free(a->dv);
}

/* Publishes what the caller wrote into the buffers of keys and values, and attends. */
static void forward(struct attended *a, struct seqsync_step *step, uint32_t exchange)
{
    const float *k, *v;
    uint32_t count;
    const struct seqsync_tile *tile = seqsync_step_tiles(step, a->space, &count);

    case_must(seqsync_kv_publish(step, exchange));
    seqsync_attention_forward_begin(a->attention, a->rows, a->o, WIDTH, a->lse);
    for (const struct seqsync_tile *t = tile; t < tile + count; t++) {
        case_must(seqsync_kv_wait(step, exchange, t->source, &k, &v));
        case_must(seqsync_attention_forward_tile(a->attention, t, a->q, WIDTH, k + t->k_row * WIDTH,
                                                 v + t->k_row * WIDTH, WIDTH, a->o, a->lse));
    }
}

/* From d_o: dq, and dk and dv of the own rows with what other ranks found for them. */
static void backward(struct attended *a, struct seqsync_step *step, uint32_t exchange)
{
    const float *k, *v, *sum_k, *sum_v;
    float *return_k, *return_v;
    uint32_t count;
    const struct seqsync_tile *tile = seqsync_step_tiles(step, a->space, &count);

    seqsync_attention_backward_begin(a->attention, a->rows, a->o, a->d_o, WIDTH, a->delta);
    case_must(seqsync_return_buffer(step, exchange, &return_k, &return_v));
    for (const struct seqsync_tile *t = tile; t < tile + count; t++) {
        const bool own = t->return_row < 0;
        float *dk = own ? a->dk + t->k_row * WIDTH : return_k + t->return_row * WIDTH;
        float *dv = own ? a->dv + t->k_row * WIDTH : return_v + t->return_row * WIDTH;
        case_must(seqsync_kv_wait(step, exchange, t->source, &k, &v));
        case_must(seqsync_attention_backward_tile(a->attention, t, a->q, WIDTH,
                                                  k + t->k_row * WIDTH, v + t->k_row * WIDTH, WIDTH,
                                                  a->d_o, a->lse, a->delta, a->dq, dk, dv, WIDTH));
    }
    case_must(seqsync_return_publish(step, exchange));
    case_must(seqsync_return_wait(step, exchange, &sum_k, &sum_v));
    for (int64_t i = 0; i < a->kv_rows * WIDTH; i++) {
        a->dk[i] += sum_k[i];
        a->dv[i] += sum_v[i];
    }
}

static void fill(float *to, enum stream stream, const int64_t *global, int64_t rows)
{
    for (int64_t i = 0; i < rows * WIDTH; i++) {
        to[i] = case_uniform(stream, global[i / WIDTH] * WIDTH + i % WIDTH);
    }
}

/* ---- one attention, compared with the same kernels over whole sequences in one process ---- */

/* One tile for each sequence, and nobody to ask. */
static void attend_alone(const struct case_arguments *arguments, struct attended *a, float *k,
                         float *v)
{
    for (int pass = 0; pass < 2; pass++) {
        for (uint32_t i = 0; i < arguments->count; i++) {
            const bool context = a->space == SEQSYNC_SPACE_CONTEXT;
            const int64_t q_first = arguments->offsets[i],
                          k_first = context ? arguments->context * i : q_first;
            const struct seqsync_tile tile = {
                .q_first = q_first,
                .k_first = k_first,
                .q_count = arguments->lengths[i],
                .k_count = context ? arguments->context : arguments->lengths[i],
                .q_row = q_first,
                .return_row = -1,
                .band_low = arguments->near > 0 ? -arguments->near : SEQSYNC_BAND_NONE_LOW,
                .band_high =
                    arguments->near > 0 || (!context && arguments->mask == SEQSYNC_MASK_CAUSAL)
                        ? 0
                        : SEQSYNC_BAND_NONE_HIGH};
            const float *from_k = k + k_first * WIDTH, *from_v = v + k_first * WIDTH;
            float *dk = a->dk + k_first * WIDTH, *dv = a->dv + k_first * WIDTH;
            case_must(pass == 0
                          ? seqsync_attention_forward_tile(a->attention, &tile, a->q, WIDTH, from_k,
                                                           from_v, WIDTH, a->o, a->lse)
                          : seqsync_attention_backward_tile(a->attention, &tile, a->q, WIDTH,
                                                            from_k, from_v, WIDTH, a->d_o, a->lse,
                                                            a->delta, a->dq, dk, dv, WIDTH));
        }
        if (pass == 0) {
            seqsync_attention_backward_begin(a->attention, a->rows, a->o, a->d_o, WIDTH, a->delta);
        }
    }
}

static void alone_init(const struct case_arguments *arguments, enum seqsync_space space,
                       struct attended *a)
{
    const int64_t rows = arguments->offsets[arguments->count];

    *a = (struct attended){.space = space, .rows = rows, .kv_rows = rows};
    if (space == SEQSYNC_SPACE_CONTEXT) {
        a->kv_rows = arguments->context * arguments->count;
    }
    attended_alloc(a);
    for (int64_t i = 0; i < a->rows; i++) {
        a->global[i] = i;
    }
    for (int64_t i = 0; i < a->kv_rows; i++) {
        a->key[i] = i;
    }
    fill(a->q, STREAM_Q, a->global, rows);
    fill(a->d_o, STREAM_DO, a->global, rows);
    seqsync_attention_forward_begin(a->attention, rows, a->o, WIDTH, a->lse);
}

/* Largest difference as a part of the largest entry. @values: this rank's rows; the sum over ranks
 * is the whole. */
static double difference(const float *values, const int64_t *global, int64_t rows,
                         const float *alone, int64_t rows_of_all)
{
    double *all = case_zeros(rows_of_all * WIDTH, sizeof(*all)), most = 0, error = 0;

    for (int64_t i = 0; i < rows * WIDTH; i++) {
        all[global[i / WIDTH] * WIDTH + i % WIDTH] = (double)values[i];
    }
    case_gather_f64(all, rows_of_all * WIDTH);
    for (int64_t i = 0; i < rows_of_all * WIDTH; i++) {
        most = fmax(most, fabs((double)alone[i]));
        error = fmax(error, fabs(all[i] - (double)alone[i]));
        if (isnan(all[i])) {
            error = INFINITY;
        }
    }
    free(all);
    return error / most;
}

void case_attend(const struct case_arguments *arguments)
{
    const enum seqsync_space space = arguments->context > 0 ? SEQSYNC_SPACE_CONTEXT
                                     : arguments->near > 0  ? SEQSYNC_SPACE_TOKENS_2
                                                            : SEQSYNC_SPACE_TOKENS;
    const struct seqsync_exchange_shape shape = {.space = space,
                                                 .heads_kv = HEADS,
                                                 .head_dim = HEAD_DIM,
                                                 .window_left = (uint32_t)arguments->near};
    struct attended here, alone;
    float *k, *v;

    seqsync_attention_init();
    case_must(seqsync_session_register(case_session, &shape, 1, NULL, 0));
    struct seqsync_step *step = case_begin(arguments, 0, arguments->count);
    attended_init(&here, step, space);
    fill(here.q, STREAM_Q, here.global, here.rows);
    fill(here.d_o, STREAM_DO, here.global, here.rows);
    case_must(seqsync_kv_buffer(step, 0, &k, &v));
    fill(k, STREAM_K, here.key, here.kv_rows);
    fill(v, STREAM_V, here.key, here.kv_rows);
    forward(&here, step, 0);
    backward(&here, step, 0);

    alone_init(arguments, space, &alone);
    float *all_k = floats(alone.kv_rows), *all_v = floats(alone.kv_rows);
    fill(all_k, STREAM_K, alone.key, alone.kv_rows);
    fill(all_v, STREAM_V, alone.key, alone.kv_rows);
    attend_alone(arguments, &alone, all_k, all_v);
    /* A rank that holds all context tokens has its own queries' share of their dK and dV: the sum
     * is taken here, once. */
    const float *const got[TENSORS] = {here.o, here.dq, here.dk, here.dv}, *const want[TENSORS] = {
                                                                               alone.o, alone.dq,
                                                                               alone.dk, alone.dv};
    for (int i = 0; i < TENSORS; i++) {
        case_say("error", i,
                 i < 2 ? difference(got[i], here.global, here.rows, want[i], alone.rows)
                       : difference(got[i], here.key, here.kv_rows, want[i], alone.kv_rows));
    }
    case_must(seqsync_step_commit(step, NULL, NULL));
    attended_deinit(&here);
    attended_deinit(&alone);
    free(all_k);
    free(all_v);
}

/* ---- training: q, k and v are the data times a weight for each element ---- */

struct training {
    float weight[WEIGHTS][WIDTH];
    double gradient[WEIGHTS][WIDTH]; /* sums of this rank since the last update */
    double loss[2];                  /* sum and count, likewise */
    int64_t count;
};

static void weigh(float *to, const float *x, const float *weight, int64_t rows)
{
    for (int64_t i = 0; i < rows * WIDTH; i++) {
        to[i] = x[i] * weight[i % WIDTH];
    }
}

/* Each token's loss is 1/2 |o - x|^2. */
static void lose_by_token(struct training *training, struct attended *a, const float *x)
{
    for (int64_t i = 0; i < a->rows * WIDTH; i++) {
        a->d_o[i] = a->o[i] - x[i];
        training->loss[0] += 0.5 * (double)a->d_o[i] * (double)a->d_o[i];
    }
    training->loss[1] += (double)a->rows;
    training->count += a->rows;
}

/* Each sequence's is -log sigmoid(s), s the mean over its tokens of o x. */
static void lose_by_sequence(const struct case_arguments *arguments, uint32_t first,
                             struct training *training, struct attended *a, const float *x)
{
    double score[CASE_SEQUENCES_MAX] = {0};

    for (int64_t i = 0; i < a->rows * WIDTH; i++) {
        const uint32_t s = a->sequence[i / WIDTH];
        score[s] += (double)a->o[i] * (double)x[i] / (double)arguments->lengths[first + s];
    }
    case_gather_f64(score, CASE_SEQUENCES_MAX);
    for (int64_t i = 0; i < a->rows * WIDTH; i++) {
        const uint32_t s = a->sequence[i / WIDTH];
        a->d_o[i] =
            (float)(-(double)x[i] / (double)arguments->lengths[first + s] / (1 + exp(score[s])));
    }
    for (int64_t row = 0; row < a->rows; row++) {
        if (a->position[row] == 0) {
            training->loss[0] += log1p(exp(-score[a->sequence[row]]));
            training->loss[1] += 1;
            training->count++;
        }
    }
}

static void add_gradients(struct training *training, const struct attended *a, const float *x)
{
    for (int64_t i = 0; i < a->rows * WIDTH; i++) {
        training->gradient[0][i % WIDTH] += (double)a->dq[i] * (double)x[i];
        training->gradient[1][i % WIDTH] += (double)a->dk[i] * (double)x[i];
        training->gradient[2][i % WIDTH] += (double)a->dv[i] * (double)x[i];
    }
}

static void update(struct training *training, struct seqsync_step *step, int64_t number)
{
    float *to = seqsync_gradient_buffer(case_session, 0);
    const float *mean;
    double square = 0;

    for (int i = 0; i < WEIGHTS * WIDTH; i++) {
        to[i] = (float)training->gradient[i / WIDTH][i % WIDTH];
    }
    case_must(seqsync_gradient_contribute(step, 0, training->count));
    case_must(seqsync_gradient_wait(step, 0, &mean, NULL));
    for (int i = 0; i < WEIGHTS * WIDTH; i++) {
        training->weight[i / WIDTH][i % WIDTH] -= RATE * mean[i];
        square += (double)mean[i] * (double)mean[i];
    }
    case_gather_f64(training->loss, 2);
    case_say("loss", number, training->loss[0] / training->loss[1]);
    case_say("norm", number, sqrt(square));
}

static void pass(const struct case_arguments *arguments, uint32_t first, struct seqsync_step *step,
                 struct training *training)
{
    struct attended a;
    float *k, *v;

    attended_init(&a, step, SEQSYNC_SPACE_TOKENS);
    float *x = floats(a.rows);
    for (int64_t row = 0; row < a.rows; row++) {
        a.global[row] += arguments->offsets[first]; /* of all steps of an update */
    }
    fill(x, STREAM_X, a.global, a.rows);
    case_must(seqsync_kv_buffer(step, 0, &k, &v));
    weigh(a.q, x, training->weight[0], a.rows);
    weigh(k, x, training->weight[1], a.rows);
    weigh(v, x, training->weight[2], a.rows);
    forward(&a, step, 0);
    if (arguments->scored) {
        lose_by_sequence(arguments, first, training, &a, x);
    } else {
        lose_by_token(training, &a, x);
    }
    backward(&a, step, 0);
    add_gradients(training, &a, x);
    attended_deinit(&a);
    free(x);
}

void case_train(const struct case_arguments *arguments)
{
    static const struct seqsync_exchange_shape shape = {
        .space = SEQSYNC_SPACE_TOKENS, .heads_kv = HEADS, .head_dim = HEAD_DIM};
    static const struct seqsync_bucket_shape bucket = {.elements = WEIGHTS * WIDTH,
                                                       .role = SEQSYNC_PARTIAL};
    const uint32_t group = arguments->group > 0 ? (uint32_t)arguments->group : arguments->count;
    struct training training = {.count = 0};

    seqsync_attention_init();
    case_must(seqsync_session_register(case_session, &shape, 1, &bucket, 1));
    for (int i = 0; i < WEIGHTS * WIDTH; i++) {
        training.weight[i / WIDTH][i % WIDTH] = case_uniform(STREAM_WEIGHT, i);
    }
    for (int64_t number = 0; number < arguments->updates; number++) {
        for (uint32_t first = 0; first < arguments->count; first += group) {
            struct seqsync_step *step = case_begin(arguments, first, group);
            pass(arguments, first, step, &training);
            if (first + group >= arguments->count) {
                update(&training, step, number);
            }
            case_must(seqsync_step_commit(step, NULL, NULL));
        }
        for (int i = 0; i < WEIGHTS * WIDTH; i++) {
            training.gradient[i / WIDTH][i % WIDTH] = 0;
        }
        training.loss[0] = training.loss[1] = 0;
        training.count = 0;
    }
    for (int i = 0; i < WEIGHTS * WIDTH; i++) {
        case_say("weight", i, (double)training.weight[i / WIDTH][i % WIDTH]);
    }
}
