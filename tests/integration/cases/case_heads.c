/* One layer of attention by keys, whose queries may travel, and the same by heads, twice: they
 * differ by rounding only, and the last two in no bit. */
#include "tests/integration/cases/case_worker.h"

#include <math.h>
#include <seqsync/attention.h>
#include <seqsync/collective.h>
#include <seqsync/exchange.h>
#include <seqsync/heads.h>
#include <seqsync/loan.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define LAYERS 3  /* that are computed; one more chooses its way */
#define TENSORS 4 /* o, dq, dk, dv */
#define GAP 3     /* between rows of queries */

enum stream { STREAM_Q = 1, STREAM_K, STREAM_V, STREAM_DO };

struct layer {
    float *tensors[TENSORS];
    float *lse;
};

static void fill(float *to, enum stream stream, const int64_t *global, int64_t rows, int64_t width,
                 int64_t stride)
{
    for (int64_t row = 0; row < rows; row++) {
        for (int64_t i = 0; i < width; i++) {
            to[row * stride + i] = case_uniform(stream, global[row] * width + i);
        }
    }
}

static void attend(struct seqsync_attention *attention, struct seqsync_step *step,
                   uint32_t exchange, const int64_t *global, const int64_t *widths,
                   struct layer *ret)
{
    const int64_t rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS), stride = widths[0] + GAP;
    float *q = case_zeros(rows * stride, sizeof(*q)), *d_o = case_zeros(rows * stride, sizeof(*q));
    float *k, *v;

    for (int i = 0; i < TENSORS; i++) {
        ret->tensors[i] = case_zeros(rows * (i < 2 ? stride : widths[1]), sizeof(float));
    }
    ret->lse = case_zeros(rows * widths[0], sizeof(float));
    fill(q, STREAM_Q, global, rows, widths[0], stride);
    fill(d_o, STREAM_DO, global, rows, widths[0], stride);
    case_must(seqsync_kv_buffer(step, exchange, &k, &v));
    fill(k, STREAM_K, global, rows, widths[1], widths[1]);
    fill(v, STREAM_V, global, rows, widths[1], widths[1]);
    case_must(seqsync_kv_publish(step, exchange));
    case_must(
        seqsync_attention_forward(attention, step, exchange, q, stride, ret->tensors[0], ret->lse));
    case_must(seqsync_attention_backward(attention, step, exchange, q, ret->tensors[0], d_o, stride,
                                         ret->lse, ret->tensors[1], ret->tensors[2],
                                         ret->tensors[3]));
    free(q);
    free(d_o);
}

/* Largest difference over all ranks as a part of the largest entry. */
static double difference(const float *a, const float *b, int64_t count)
{
    double largest[2] = {0, 0};

    for (int64_t i = 0; i < count; i++) {
        const double error = fabs((double)a[i] - (double)b[i]);
        largest[0] = error <= largest[0] ? largest[0] : error; /* also if it is no number */
        largest[1] = fmax(largest[1], fabs((double)a[i]));
    }
    case_must(seqsync_all_reduce(case_session, largest, 2, SEQSYNC_F64, SEQSYNC_MAX));
    return largest[0] / largest[1];
}

/* Says how many queries are computed by others, and what a layer's bits are. */
static void say_layer(const struct seqsync_step *step, const struct layer *layer,
                      const int64_t *counts)
{
    int64_t guests = seqsync_step_guests(step);
    double sums[TENSORS] = {0};

    for (int i = 0; i < TENSORS; i++) {
        for (int64_t j = 0; j < counts[i]; j++) {
            sums[i] += (double)layer->tensors[i][j] * (double)(j % 97 + 1);
        }
    }
    case_gather_i64(&guests, 1);
    case_gather_f64(sums, TENSORS);
    case_say("guests", 0, (double)guests);
    for (int i = 0; i < TENSORS; i++) {
        case_say("sum", i, sums[i]);
    }
}

/* With the step's bytes counted, until SIGUSR1, which must have been blocked. */
static void hold(const sigset_t *signals)
{
    int received;

    printf("holds\n");
    fflush(stdout);
    (void)sigwait(signals, &received);
}

void case_heads(const struct case_arguments *arguments)
{
    const int32_t heads = (int32_t)arguments->heads, heads_kv = (heads + 1) / 2;
    const int32_t dim = (int32_t)arguments->head_dim;
    const int64_t widths[] = {(int64_t)heads * dim, (int64_t)heads_kv * dim};
    const struct seqsync_attention_shape shape = {
        .size = sizeof(shape), .heads = heads, .heads_kv = heads_kv, .head_dim = dim};
    struct seqsync_exchange_shape exchanges[LAYERS + 1] = {{.heads_kv = heads_kv,
                                                            .head_dim = dim,
                                                            .heads = (uint32_t)heads,
                                                            .split = (uint32_t)arguments->split}};
    const struct seqsync_heads too_many = {.heads = 1, .heads_kv = 2};
    struct seqsync_attention *attention;
    struct layer layers[LAYERS];
    sigset_t signals;

    sigemptyset(&signals);
    sigaddset(&signals, SIGUSR1);
    sigprocmask(SIG_BLOCK, &signals, NULL);
    seqsync_attention_init();
    case_must(seqsync_attention_new(&shape, &attention));
    exchanges[1] = exchanges[0];
    exchanges[1].split = SEQSYNC_SPLIT_HEADS;
    exchanges[2] = exchanges[3] = exchanges[1];
    exchanges[3].split =
        arguments->split == SEQSYNC_SPLIT_QUERIES ? SEQSYNC_SPLIT_QUERIES : SEQSYNC_SPLIT_AUTO;
    /* Nobody uses the last one, so that what moves would not be what is planned with it. */
    case_must(seqsync_session_register(case_session, exchanges,
                                       arguments->holds ? LAYERS : LAYERS + 1, NULL, 0));
    struct seqsync_step *step = case_begin(arguments, 0, arguments->count);
    const int64_t rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS);
    int64_t *global = case_zeros(rows, sizeof(*global));
    seqsync_step_indices(step, global, NULL, NULL, NULL);
    if (seqsync_heads_gather(step, &too_many, NULL, 0) != SEQSYNC_ERR_INVALID) {
        case_wrong("two K/V heads are let pass for one head");
    }
    for (uint32_t i = 0; i < LAYERS; i++) {
        if (seqsync_step_by_heads(step, i) != (i > 0)) {
            case_wrong("exchange %u does not go as it was asked to", i);
        }
        attend(attention, step, i, global, widths, &layers[i]);
    }
    const int64_t counts[TENSORS] = {rows * (widths[0] + GAP), rows * (widths[0] + GAP),
                                     rows * widths[1], rows * widths[1]};
    say_layer(step, &layers[0], counts);
    for (int i = 0; i < TENSORS; i++) {
        const int64_t count = counts[i];
        case_say("error", i, difference(layers[0].tensors[i], layers[1].tensors[i], count));
        if (memcmp(layers[1].tensors[i], layers[2].tensors[i], (size_t)count * sizeof(float)) !=
            0) {
            case_wrong("the same layer by heads has other bits the second time");
        }
    }
    case_say("chosen", 0, seqsync_step_by_heads(step, LAYERS));
    case_must(seqsync_step_commit(step, NULL, NULL));
    if (arguments->holds) {
        hold(&signals);
    }
    seqsync_attention_free(attention);
    for (int i = 0; i < LAYERS; i++) {
        for (int t = 0; t < TENSORS; t++) {
            free(layers[i].tensors[t]);
        }
        free(layers[i].lse);
    }
    free(global);
}
