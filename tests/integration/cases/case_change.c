/* Scenarios that change single values, or a document, and look at what comes of it on all ranks. */
#include "tests/integration/cases/case_worker.h"

#include <math.h>
#include <seqsync/attention.h>
#include <seqsync/collective.h>
#include <stdlib.h>
#include <string.h>

#define HEADS 2
#define HEAD_DIM 4
#define WIDTH (HEADS * HEAD_DIM)

enum { Q, K, V, D_O, INPUTS_N };
enum { O = V + 1, TENSORS_N }; /* gradients have the numbers of their inputs */

/* Inputs that differ from the usual ones: elements [first, end) of one of them, or of all. */
struct change {
    int input; /* INPUTS_N: all */
    int64_t first;
    int64_t end;
    float by;
};

/* What one attention gives, by global index. */
struct outcome {
    double loss; /* sum of o d_o */
    float *tensors[TENSORS_N];
};

static void fill(float *to, int input, const int64_t *global, int64_t rows,
                 const struct change *change)
{
    for (int64_t i = 0; i < rows * WIDTH; i++) {
        const int64_t element = global[i / WIDTH] * WIDTH + i % WIDTH;
        const bool changes = (change->input == input || change->input == INPUTS_N) &&
                             element >= change->first && element < change->end;
        to[i] = case_uniform((uint64_t)input, element) + (changes ? change->by : 0);
    }
}

/* One step. */
static void attend(const struct case_arguments *arguments, struct seqsync_attention *attention,
                   const struct change *change, struct outcome *ret)
{
    struct seqsync_step *step = case_begin(arguments, 0, arguments->count);
    const int64_t rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS);
    int64_t *global = case_zeros(rows, sizeof(*global));
    float *q = case_zeros(rows * WIDTH, sizeof(*q)), *d_o = case_zeros(rows * WIDTH, sizeof(*d_o));
    float *lse = case_zeros(rows * HEADS, sizeof(*lse)), *own[TENSORS_N], *k, *v;

    for (int i = 0; i < TENSORS_N; i++) {
        own[i] = case_zeros(rows * WIDTH, sizeof(float));
    }
    seqsync_step_indices(step, global, NULL, NULL, NULL);
    case_must(seqsync_kv_buffer(step, 0, &k, &v));
    fill(q, Q, global, rows, change);
    fill(k, K, global, rows, change);
    fill(v, V, global, rows, change);
    fill(d_o, D_O, global, rows, change);
    case_must(seqsync_kv_publish(step, 0));
    case_must(seqsync_attention_forward(attention, step, 0, q, WIDTH, own[O], lse));
    case_must(seqsync_attention_backward(attention, step, 0, q, own[O], d_o, WIDTH, lse, own[Q],
                                         own[K], own[V]));
    ret->loss = 0;
    for (int64_t i = 0; i < rows * WIDTH; i++) {
        ret->loss += (double)own[O][i] * (double)d_o[i];
    }
    case_gather_f64(&ret->loss, 1);
    for (int i = 0; i < TENSORS_N; i++) {
        case_must(seqsync_step_gather(step, -1, own[i], WIDTH, SEQSYNC_F32, ret->tensors[i]));
        free(own[i]);
    }
    case_must(seqsync_step_commit(step, NULL, NULL));
    free(global);
    free(q);
    free(d_o);
    free(lse);
}

static struct seqsync_attention *begin(const struct case_arguments *arguments,
                                       struct outcome outcomes[2])
{
    const struct seqsync_exchange_shape exchange = {.heads_kv = HEADS, .head_dim = HEAD_DIM};
    const struct seqsync_attention_shape shape = {
        .size = sizeof(shape), .heads = HEADS, .heads_kv = HEADS, .head_dim = HEAD_DIM};
    struct seqsync_attention *attention;

    seqsync_attention_init();
    case_must(seqsync_attention_new(&shape, &attention));
    case_must(seqsync_session_register(case_session, &exchange, 1, NULL, 0));
    for (int i = 0; i < 2 * TENSORS_N; i++) {
        outcomes[i / TENSORS_N].tensors[i % TENSORS_N] =
            case_zeros(arguments->offsets[arguments->count] * WIDTH, sizeof(float));
    }
    return attention;
}

static void end(struct seqsync_attention *attention, struct outcome outcomes[2])
{
    seqsync_attention_free(attention);
    for (int i = 0; i < 2 * TENSORS_N; i++) {
        free(outcomes[i / TENSORS_N].tensors[i % TENSORS_N]);
    }
}

/* Says how far the gradients of some elements of Q, K and V are from the slope of the loss. */
void case_slopes(const struct case_arguments *arguments)
{
    static const float by = 0x1p-6f;
    const int64_t elements = arguments->offsets[arguments->count] * WIDTH;
    struct outcome outcomes[2]; /* as it is, changed */
    struct seqsync_attention *attention = begin(arguments, outcomes);

    attend(arguments, attention, &(struct change){.input = Q}, &outcomes[0]);
    for (int input = Q; input <= V; input++) {
        double error = 0, largest = 0;
        for (int64_t i = input; i < elements; i += elements / 9) {
            struct change change = {.input = input, .first = i, .end = i + 1, .by = by};
            attend(arguments, attention, &change, &outcomes[1]);
            const double above = outcomes[1].loss;
            change.by = -by;
            attend(arguments, attention, &change, &outcomes[1]);
            const double slope = (above - outcomes[1].loss) / (2 * (double)by);
            const double gradient = (double)outcomes[0].tensors[input][i];
            error = fmax(error, fabs(slope - gradient));
            largest = fmax(largest, fabs(gradient));
        }
        case_say("error", input, error);
        case_say("largest", input, largest);
    }
    end(attention, outcomes);
}

/* All values of the first document change: no bit of the others may. */
void case_documents(const struct case_arguments *arguments)
{
    const int64_t first = arguments->lengths[0] * WIDTH;
    const int64_t elements = arguments->offsets[arguments->count] * WIDTH;
    const struct change change = {.input = INPUTS_N, .end = first, .by = 3};
    struct outcome outcomes[2];
    struct seqsync_attention *attention = begin(arguments, outcomes);

    attend(arguments, attention, &(struct change){.input = Q}, &outcomes[0]);
    attend(arguments, attention, &change, &outcomes[1]);
    for (int i = 0; i < TENSORS_N; i++) {
        const float *before = outcomes[0].tensors[i], *after = outcomes[1].tensors[i];
        if (memcmp(before + first, after + first, (size_t)(elements - first) * sizeof(float)) !=
            0) {
            case_wrong("tensor %d of a document depends on another document", i);
        }
        if (memcmp(before, after, (size_t)first * sizeof(float)) == 0) {
            case_wrong("tensor %d of a document does not depend on it", i);
        }
    }
    end(attention, outcomes);
}
