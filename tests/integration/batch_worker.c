/*
 * Plans large batches and shared prompts, and compares attention with a dense reference.
 *
 * usage: batch_worker documents|trees|tree N PLACEMENT
 *
 *   documents  N causal documents of 50 tokens; a second layer sees them through a window
 *   trees      N sequences, each a prompt and 4 answers of 10 tokens
 *   tree       a prompt and 4 answers of N tokens, and a sequence whose bands miss the diagonal
 *
 * Exits with 1 if a result is wrong; other errors are those of worker.h.
 */
#include "tests/integration/worker.h"

#include <math.h>
#include <seqsync/attention.h>
#include <seqsync/collective.h>
#include <seqsync/exchange.h>
#include <stdbool.h>
#include <string.h>

#define DIM 8
#define DOCUMENT 50
#define WINDOW 7
#define ANSWERS 4
#define TREE_RECTANGLES (ANSWERS + 2)
#define BOUND 2e-5

enum tensor { Q, K, V, D_O, O, DQ, DK, DV, TENSORS_N };

static struct seqsync_sequence sequences[SEQSYNC_SEQUENCES_MAX];
static struct seqsync_mask_shape windows[SEQSYNC_SEQUENCES_MAX];
static struct seqsync_rectangle rectangles[SEQSYNC_RECTANGLES_MAX];
static struct seqsync_band bands[SEQSYNC_RECTANGLES_MAX];
static struct seqsync_batch batch = {
    .size = sizeof(batch), .sequences = sequences, .rectangles = rectangles, .bands = bands};

static void require(bool holds, const char *what)
{
    if (!holds) {
        printf("rank %d: wrong %s\n", rank, what);
        exit(1);
    }
}

static void *zeros(int64_t count, size_t size)
{
    void *memory = calloc((size_t)count + 1, size);

    require(memory != NULL, "allocation");
    return memory;
}

static void add_sequence(int64_t tokens)
{
    sequences[batch.sequence_count++] =
        (struct seqsync_sequence){.tokens = tokens,
                                  .first_rectangle = batch.rectangle_count,
                                  .mask = SEQSYNC_MASK_RECTANGLES};
}

static void add_rectangle(struct seqsync_rectangle rectangle, int64_t low, int64_t high)
{
    rectangles[batch.rectangle_count] = rectangle;
    bands[batch.rectangle_count++] = (struct seqsync_band){.low = low, .high = high};
    sequences[batch.sequence_count - 1].rectangle_count++;
}

static void add_tree(int64_t n)
{
    add_sequence((ANSWERS + 1) * n);
    for (int64_t q = 0; q <= ANSWERS * n; q += n) {
        if (q == n) {
            add_rectangle((struct seqsync_rectangle){n, (ANSWERS + 1) * n, 0, n},
                          SEQSYNC_BAND_NONE_LOW, SEQSYNC_BAND_NONE_HIGH);
        }
        add_rectangle((struct seqsync_rectangle){q, q + n, q, q + n}, SEQSYNC_BAND_NONE_LOW, 0);
    }
}

/* The masks of mode tree, by global index and without the rectangles. */
static bool tree_shows(int64_t n, int64_t q, int64_t k)
{
    const int64_t end = (ANSWERS + 1) * n;

    if (q < end || k < end) {
        return q < end && k <= q && (k < n || k / n == q / n);
    }
    return q - end < n ? k - q >= 3 && k - q <= 9 : k - q <= -n - 2;
}

static float input(enum tensor tensor, int64_t token, int64_t d)
{
    return (float)(seqsync_random_u64(1, tensor, (uint64_t)(token * DIM + d)) >> 40) * 0x1p-23F - 1;
}

static double dot(const double *a, const double *b)
{
    double sum = 0;

    for (int d = 0; d < DIM; d++) {
        sum += a[d] * b[d];
    }
    return sum;
}

static void add_scaled(double *to, double factor, const double *from)
{
    for (int d = 0; d < DIM; d++) {
        to[d] += factor * from[d];
    }
}

/* Adds what query @q contributes to O, DQ, DK and DV. @p has room for all keys. */
static void reference_row(double *const *t, int64_t n, int64_t total, int64_t q, double *p)
{
    const double scale = 1 / sqrt(DIM);
    double sum = 0;

    for (int64_t k = 0; k < total; k++) {
        p[k] = tree_shows(n, q, k) ? exp(scale * dot(t[Q] + q * DIM, t[K] + k * DIM)) : 0;
        sum += p[k];
    }
    for (int64_t k = 0; sum > 0 && k < total; k++) {
        p[k] /= sum;
        add_scaled(t[O] + q * DIM, p[k], t[V] + k * DIM);
    }
    const double delta = dot(t[D_O] + q * DIM, t[O] + q * DIM);
    for (int64_t k = 0; k < total; k++) {
        const double ds = scale * p[k] * (dot(t[D_O] + q * DIM, t[V] + k * DIM) - delta);
        add_scaled(t[DQ] + q * DIM, ds, t[K] + k * DIM);
        add_scaled(t[DK] + k * DIM, ds, t[Q] + q * DIM);
        add_scaled(t[DV] + k * DIM, p[k], t[D_O] + q * DIM);
    }
}

static void attend(struct seqsync_step *step, float *const *own, int64_t rows)
{
    const struct seqsync_attention_shape shape = {
        .size = sizeof(shape), .heads = 1, .heads_kv = 1, .head_dim = DIM};
    struct seqsync_attention *attention;
    float *lse = zeros(rows, sizeof(*lse));
    float *k;
    float *v;

    check(seqsync_attention_new(&shape, &attention));
    check(seqsync_kv_buffer(step, 0, &k, &v));
    for (int64_t i = 0; i < rows * DIM; i++) {
        k[i] = own[K][i];
        v[i] = own[V][i];
    }
    check(seqsync_kv_publish(step, 0));
    check(seqsync_attention_forward(attention, step, 0, own[Q], DIM, own[O], lse));
    check(seqsync_attention_backward(attention, step, 0, own[Q], own[O], own[D_O], DIM, lse,
                                     own[DQ], own[DK], own[DV]));
    seqsync_attention_free(attention);
    free(lse);
}

static void compare_attention(struct seqsync_step *step, int64_t n)
{
    const int64_t rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS);
    const int64_t total = seqsync_step_total(step, SEQSYNC_SPACE_TOKENS);
    int64_t *tokens = zeros(rows, sizeof(*tokens));
    double *p = zeros(total, sizeof(*p));
    double *whole[TENSORS_N];
    float *own[TENSORS_N];

    seqsync_step_indices(step, tokens, NULL, NULL, NULL);
    for (enum tensor t = Q; t < TENSORS_N; t++) {
        whole[t] = zeros(total * DIM, sizeof(double));
        own[t] = zeros(rows * DIM, sizeof(float));
        for (int64_t i = 0; t <= D_O && i < total * DIM; i++) {
            whole[t][i] = (double)input(t, i / DIM, i % DIM);
        }
        for (int64_t i = 0; t <= D_O && i < rows * DIM; i++) {
            own[t][i] = input(t, tokens[i / DIM], i % DIM);
        }
    }
    attend(step, own, rows);
    for (int64_t q = 0; q < total; q++) {
        reference_row(whole, n, total, q, p);
    }
    for (enum tensor t = Q; t < TENSORS_N; t++) {
        for (int64_t i = 0; i < rows * DIM; i++) {
            const double want = whole[t][tokens[i / DIM] * DIM + i % DIM];
            require(fabs((double)own[t][i] - want) <= BOUND * (1 + fabs(want)), "attention");
        }
        free(whole[t]);
        free(own[t]);
    }
    free(tokens);
    free(p);
}

/* All ranks together hold every token and compute @pairs for each sequence. */
static void require_totals(struct seqsync_step *step, enum seqsync_space space, int64_t pairs)
{
    int64_t sums[] = {seqsync_step_rows(step, space), seqsync_step_area(step, space)};

    check(seqsync_all_reduce(session, sums, 2, SEQSYNC_I64, SEQSYNC_SUM));
    require(sums[0] == (int64_t)batch.sequence_count * DOCUMENT, "rows");
    require(sums[1] == batch.sequence_count * pairs, "area");
}

static void describe(const char *mode, int64_t n)
{
    if (strcmp(mode, "tree") == 0) {
        add_tree(n);
        add_sequence(2 * n);
        add_rectangle((struct seqsync_rectangle){0, n, 0, 2 * n}, 3, 9);
        add_rectangle((struct seqsync_rectangle){n, 2 * n, 0, n}, SEQSYNC_BAND_NONE_LOW, -n - 2);
        return;
    }
    for (int64_t i = 0; i < n; i++) {
        if (strcmp(mode, "trees") == 0) {
            add_tree(DOCUMENT / (ANSWERS + 1));
            continue;
        }
        sequences[batch.sequence_count++] =
            (struct seqsync_sequence){.tokens = DOCUMENT, .mask = SEQSYNC_MASK_CAUSAL};
        windows[i] =
            (struct seqsync_mask_shape){.window_left = WINDOW, .mask = SEQSYNC_MASK_WINDOW};
        batch.masks[SEQSYNC_SPACE_TOKENS_2] = windows;
    }
}

int main(int argc, char **argv)
{
    const int64_t n = argc == 4 ? strtoll(argv[2], NULL, 10) : 0;
    struct seqsync_step *step;

    if (n < 1 || n > SEQSYNC_SEQUENCES_MAX ||
        (strcmp(argv[1], "trees") == 0 && n > SEQSYNC_RECTANGLES_MAX / TREE_RECTANGLES)) {
        return 2;
    }
    const bool is_tree = strcmp(argv[1], "tree") == 0;
    const int32_t dim = is_tree ? DIM : 1; /* the others only plan, with little memory */
    const struct seqsync_exchange_shape layers[] = {
        {.heads_kv = 1, .head_dim = dim, .heads = 1},
        {.space = SEQSYNC_SPACE_TOKENS_2, .heads_kv = 1, .head_dim = dim}};
    describe(argv[1], n);
    batch.placement = (uint32_t)strtoul(argv[3], NULL, 10);
    const bool has_window = batch.masks[SEQSYNC_SPACE_TOKENS_2] != NULL;
    seqsync_attention_init();
    const int r = seqsync_session_open(NULL, &session);
    rank = seqsync_session_rank(session);
    check(r);
    check(seqsync_session_register(session, layers, has_window ? 2 : 1, NULL, 0));
    check(seqsync_step_begin(session, &batch, &step));
    if (is_tree) {
        compare_attention(step, n);
    } else if (has_window) {
        require_totals(step, SEQSYNC_SPACE_TOKENS, DOCUMENT * (DOCUMENT + 1) / 2);
        require_totals(step, SEQSYNC_SPACE_TOKENS_2,
                       DOCUMENT * (WINDOW + 1) - WINDOW * (WINDOW + 1) / 2);
    } else {
        require_totals(step, SEQSYNC_SPACE_TOKENS, (ANSWERS + 1) * 55 + ANSWERS * 100);
    }
    check(seqsync_step_commit(step, NULL, NULL));
    seqsync_session_close(session);
    return 0;
}
