/*
 * The recipes of docs/c/library.md on one attention layer. Each result is compared with that of a
 * plain step, and the exit status is 1 if one differs.
 *
 *     recipes [auto|keys|heads|queries]
 *
 * The model multiplies each input channel by a weight, which is 1, and uses the product as Q, K and
 * V. The loss of a token is half the squared distance between its output and its input.
 */
#include <math.h>
#include <seqsync/attention.h>
#include <seqsync/collective.h>
#include <seqsync/gradient.h>
#include <seqsync/layer.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { SAMPLES = 2, PADDED = 300, HEADS = 4, DIM = 16 };
enum { WIDTH = HEADS * DIM, ROWS_MAX = SAMPLES * PADDED };

static const int64_t lengths[SAMPLES] = {PADDED, 170};
static float inputs[SAMPLES][PADDED][WIDTH];
static float q[ROWS_MAX][WIDTH], o[ROWS_MAX][WIDTH], lse[ROWS_MAX][HEADS], d_o[ROWS_MAX][WIDTH];
static float dq[ROWS_MAX][WIDTH], dk[ROWS_MAX][WIDTH], dv[ROWS_MAX][WIDTH];
static bool in_loss[ROWS_MAX];
static struct seqsync_session *session;
static struct seqsync_attention *attention;

static void must(int status)
{
    if (status != 0) {
        (void)fprintf(stderr, "%s: %s\n", seqsync_status_name(status),
                      seqsync_session_error(session));
        exit(1);
    }
}

static void register_model(uint32_t split)
{
    const struct seqsync_bucket_shape weights = {.elements = WIDTH, .role = SEQSYNC_PARTIAL};
    const struct seqsync_layer layer = {
        .size = sizeof(layer),
        .shape = {.heads_kv = HEADS, .head_dim = DIM, .heads = HEADS, .split = split},
        .transient = 1};

    must(seqsync_session_register(session, NULL, 0, &weights, 1));
    must(seqsync_session_add_layers(session, &layer, 1, NULL)); /* layer 0 */
}

static struct seqsync_step *begin(const struct seqsync_sequence *sequences, uint32_t count)
{
    const struct seqsync_batch batch = {
        .size = sizeof(batch), .sequences = sequences, .sequence_count = count};
    struct seqsync_step *step;

    must(seqsync_step_begin(session, &batch, &step));
    return step;
}

/* Reads this rank's tokens from the padded inputs. Returns how many of them count in the loss. */
static int64_t load(const struct seqsync_step *step)
{
    int64_t position[ROWS_MAX], count = 0;
    uint32_t sequence[ROWS_MAX], sequence_count;
    const struct seqsync_sequence *sequences = seqsync_step_sequences(step, &sequence_count);

    seqsync_step_indices(step, NULL, position, sequence, NULL);
    for (int64_t row = 0; row < seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS); row++) {
        const uint64_t sample = sequences[sequence[row]].sample_id;
        memcpy(q[row], inputs[sample][position[row]], sizeof(q[row]));
        in_loss[row] = position[row] < lengths[sample];
        count += in_loss[row];
    }
    return count;
}

static void publish(struct seqsync_step *step)
{
    const size_t bytes = (size_t)seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS) * sizeof(q[0]);
    float *k, *v;

    must(seqsync_kv_buffer(step, 0, &k, &v));
    if (bytes > 0) {
        memcpy(k, q, bytes);
        memcpy(v, q, bytes);
    }
    must(seqsync_kv_publish(step, 0));
}

/* Returns the sum of the losses of this rank's tokens. */
static double forward(struct seqsync_step *step)
{
    double loss = 0;

    must(seqsync_attention_forward(attention, step, 0, *q, WIDTH, *o, *lse));
    for (int64_t row = 0; row < seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS); row++) {
        for (int i = 0; i < WIDTH; i++) {
            d_o[row][i] = in_loss[row] ? o[row][i] - q[row][i] : 0;
            loss += 0.5 * (double)d_o[row][i] * (double)d_o[row][i];
        }
    }
    return loss;
}

/* Adds this rank's weight gradients to the bucket's buffer. */
static void backward(struct seqsync_step *step)
{
    float *sum = seqsync_gradient_buffer(session, 0);

    must(seqsync_attention_backward(attention, step, 0, *q, *o, *d_o, WIDTH, *lse, *dq, *dk, *dv));
    for (int64_t row = 0; row < seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS); row++) {
        for (int i = 0; i < WIDTH; i++) {
            sum[i] += q[row][i] * (dq[row][i] + dk[row][i] + dv[row][i]);
        }
    }
}

/* Averages the gradient over all ranks' tokens, and clears the buffer for the next update. */
static void reduce(struct seqsync_step *step, int64_t count, float *gradient)
{
    const float *mean;

    must(seqsync_gradient_contribute(step, 0, count));
    must(seqsync_gradient_wait(step, 0, &mean, NULL));
    memcpy(gradient, mean, WIDTH * sizeof(*mean));
    memset(seqsync_gradient_buffer(session, 0), 0, WIDTH * sizeof(*mean));
}

/* A plain step. Returns this rank's sum of losses. */
static double train(struct seqsync_step *step, float *gradient)
{
    const int64_t count = load(step);

    publish(step);
    const double loss = forward(step);
    backward(step);
    reduce(step, count, gradient);
    must(seqsync_step_commit(step, NULL, NULL));
    return loss;
}

static void accumulate(const struct seqsync_sequence *samples, float *gradient)
{
    int64_t count = 0;

    for (int i = 0; i < SAMPLES; i++) {
        struct seqsync_step *step = begin(&samples[i], 1);
        count += load(step);
        publish(step);
        forward(step);
        backward(step); /* adds to the bucket's buffer */
        if (i == SAMPLES - 1) {
            reduce(step, count, gradient);
        }
        must(seqsync_step_commit(step, NULL, NULL));
    }
}

static double evaluate(const struct seqsync_sequence *samples)
{
    struct seqsync_step *step = begin(samples, SAMPLES);
    double totals[2] = {0, (double)load(step)}; /* loss, tokens */

    publish(step);
    totals[0] = forward(step);
    must(seqsync_step_commit(step, NULL, NULL));
    must(seqsync_all_reduce(session, totals, 2, SEQSYNC_F64, SEQSYNC_SUM));
    return totals[0] / totals[1];
}

static void discard_activations(void)
{
    memset(q, 0, sizeof(q));
    memset(o, 0, sizeof(o));
    memset(lse, 0, sizeof(lse));
    memset(d_o, 0, sizeof(d_o));
}

static void recompute(const struct seqsync_sequence *samples, float *gradient)
{
    struct seqsync_step *step = begin(samples, SAMPLES);
    const int64_t count = load(step);

    publish(step);
    forward(step);
    must(seqsync_layer_release(step, 0)); /* the next layers reuse its buffer */
    discard_activations();

    load(step);    /* Q again */
    publish(step); /* K and V again */
    forward(step); /* o and lse again */
    backward(step);
    must(seqsync_layer_release(step, 0));
    reduce(step, count, gradient);
    must(seqsync_step_commit(step, NULL, NULL));
}

static void mask_padding(float *gradient)
{
    struct seqsync_rectangle visible[SAMPLES];
    struct seqsync_sequence padded[SAMPLES];
    struct seqsync_step *step;

    for (int i = 0; i < SAMPLES; i++) {
        visible[i] = (struct seqsync_rectangle){.q_end = PADDED, .k_end = lengths[i]};
        padded[i] = (struct seqsync_sequence){.tokens = PADDED,
                                              .sample_id = (uint64_t)i,
                                              .mask = SEQSYNC_MASK_RECTANGLES,
                                              .first_rectangle = i,
                                              .rectangle_count = 1};
    }
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = padded,
                                        .sequence_count = SAMPLES,
                                        .rectangles = visible,
                                        .rectangle_count = SAMPLES};
    must(seqsync_step_begin(session, &batch, &step));
    train(step, gradient);
}

/* Prints the difference, relative to the norm of @want. Returns whether rounding explains it. */
static bool agrees(const char *recipe, const float *got, const float *want, int count)
{
    double difference = 0, norm = 0;

    for (int i = 0; i < count; i++) {
        difference = hypot(difference, (double)(got[i] - want[i]));
        norm = hypot(norm, (double)want[i]);
    }
    if (seqsync_session_rank(session) == 0) {
        printf("%-13s differs from a plain step by %.1e\n", recipe, difference / norm);
    }
    return difference / norm <= 1e-5;
}

static bool check_recipes(void)
{
    struct seqsync_sequence samples[SAMPLES];
    float plain[WIDTH], gradient[WIDTH];
    int64_t tokens = 0;
    bool ok = true;

    for (int i = 0; i < SAMPLES; i++) {
        samples[i] = (struct seqsync_sequence){
            .tokens = lengths[i], .sample_id = (uint64_t)i, .mask = SEQSYNC_MASK_FULL};
        tokens += lengths[i];
    }
    double sum = train(begin(samples, SAMPLES), plain);
    must(seqsync_all_reduce(session, &sum, 1, SEQSYNC_F64, SEQSYNC_SUM));
    const float plain_loss = (float)(sum / (double)tokens), loss = (float)evaluate(samples);
    ok &= agrees("evaluation", &loss, &plain_loss, 1);
    accumulate(samples, gradient);
    ok &= agrees("accumulation", gradient, plain, WIDTH);
    recompute(samples, gradient);
    ok &= agrees("recomputation", gradient, plain, WIDTH);
    mask_padding(gradient);
    ok &= agrees("padding mask", gradient, plain, WIDTH);
    return ok;
}

int main(int argc, char **argv)
{
    static const char *const splits[] = {"auto", "keys", "heads", "queries"}; /* seqsync_split */
    const struct seqsync_attention_shape shape = {
        .size = sizeof(shape), .heads = HEADS, .heads_kv = HEADS, .head_dim = DIM};
    uint32_t split = SEQSYNC_SPLIT_AUTO;

    while (argc > 1 && strcmp(argv[1], splits[split]) != 0) {
        if (++split > SEQSYNC_SPLIT_QUERIES) {
            (void)fputs("usage: recipes [auto|keys|heads|queries]\n", stderr);
            return 64;
        }
    }
    for (uint64_t i = 0; i < (uint64_t)ROWS_MAX * WIDTH; i++) {
        inputs[i / WIDTH / PADDED][i / WIDTH % PADDED][i % WIDTH] =
            (float)(seqsync_random_u64(1, 0, i) >> 40) * 0x1p-23F - 1;
    }
    seqsync_attention_init();
    must(seqsync_session_open(NULL, &session));
    register_model(split);
    must(seqsync_attention_new(&shape, &attention));
    const bool ok = check_recipes();
    seqsync_attention_free(attention);
    seqsync_session_close(session);
    return ok ? 0 : 1;
}
