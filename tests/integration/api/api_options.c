/*
 * options SPLIT STREAM: layers of all dtypes, options and spaces against the reference.
 *
 * The first step has the first few layers, and the second one all. Every forward pass comes before
 * the first backward pass. A transient layer is released after its forward passes and published
 * again for the backward ones, of which it has two with different queries. With STREAM 1, the
 * second step streams K/V; that needs daemons with little memory. Prints what the plans did.
 */
#include "tests/integration/api/api_reference.h"

#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define FIRST_STEP_CASES 3
#define LAST_STREAMED_CASE 7 /* the last of SEQSYNC_SPACE_TOKENS */
#define PASSES_MAX 2
#define REDUCED_MAX (SEQSYNC_ALL_REDUCE_BYTES_MAX / 8) /* doubles that need no shared buffer */
#define GAP 3         /* elements between rows that are not dense */
#define DIRT 0.53125F /* in memory before a call writes to it */

enum option {
    DROPOUT = 1 << 0,
    SOFTCAP = 1 << 1,
    ALIBI = 1 << 2,
    SINKS = 1 << 3,
    STRIDED = 1 << 4,
    THREADS = 1 << 5,
    KEPT = 1 << 6,      /* not transient: one backward pass, which adds to dk and dv */
    OWN_SINKS = 1 << 7, /* the caller adds the sinks to o and lse between the passes */
    ALL = DROPOUT | SOFTCAP | ALIBI | SINKS | STRIDED,
};

/* Odd widths leave 2-byte rows that are no whole number of 4-byte words. */
static const struct layer_case {
    uint32_t dtype;
    uint32_t space;
    int32_t heads, heads_kv, head_dim, value_dim;
    uint32_t options;
} cases[] = {
    {SEQSYNC_BF16, SEQSYNC_SPACE_TOKENS, 3, 3, 7, 5, ALL},
    {SEQSYNC_F32, SEQSYNC_SPACE_TOKENS, 2, 2, 8, 8, SINKS | OWN_SINKS},
    {SEQSYNC_F16, SEQSYNC_SPACE_CONTEXT, 2, 1, 5, 9, ALL & ~ALIBI},
    {SEQSYNC_F32, SEQSYNC_SPACE_TOKENS, 3, 2, 6, 11, ALL | THREADS},
    {SEQSYNC_F16, SEQSYNC_SPACE_TOKENS, 3, 1, 9, 3, ALL | KEPT},
    {SEQSYNC_BF16, SEQSYNC_SPACE_TOKENS, 4, 4, 16, 16, 0},
    {SEQSYNC_BF16, SEQSYNC_SPACE_TOKENS, 4, 4, 16, 16, DROPOUT},
    {SEQSYNC_BF16, SEQSYNC_SPACE_TOKENS, 4, 4, 16, 16, SINKS},
    {SEQSYNC_F32, SEQSYNC_SPACE_CONTEXT, 3, 3, 4, 4, KEPT},
    {SEQSYNC_BF16, SEQSYNC_SPACE_TOKENS_2, 2, 1, 8, 3, ALL},
};
#define CASES (sizeof(cases) / sizeof(*cases))

static const float slopes[] = {0.25F, 0.0625F, 0.015625F, 0};
static const float sinks[] = {2.5F, -1, -INFINITY, 4};

/* With contiguous placement, the last few queries of the first sequence are on the second of three
 * nodes, so that passing them pays. The second sequence has no context. */
static const struct seqsync_sequence sequences[] = {
    {.tokens = 72, .context_tokens = 9, .mask = SEQSYNC_MASK_CAUSAL},
    {.tokens = 68, .prefix_tokens = 45, .block_tokens = 4, .mask = SEQSYNC_MASK_BLOCKS},
    {.tokens = 25,
     .context_tokens = 13,
     .window_left = 6,
     .window_right = 2,
     .mask = SEQSYNC_MASK_WINDOW},
    {.tokens = 14, .context_tokens = 1, .mask = SEQSYNC_MASK_FULL},
    {.tokens = 1, .context_tokens = 4, .mask = SEQSYNC_MASK_FULL},
};

/* A case in a step. */
struct run {
    const struct layer_case *of;
    uint32_t layer;
    uint32_t passes;
    bool is_replicated; /* every rank has all keys */
    struct seqsync_attention *attention;
    struct problem problems[PASSES_MAX];
    struct seqsync_attention_call calls[PASSES_MAX];
};

/* Rows of a result, and of the reference for them. */
struct comparison {
    const char *name;
    const void *got;
    uint32_t dtype;
    int64_t rows;
    int64_t width;
    int64_t stride;
    const double *want;
    const int64_t *want_rows; /* NULL: the same rows */
};

static struct seqsync_exchange_shape shape_of(const struct layer_case *of, int64_t split)
{
    const bool is_tokens = of->space == SEQSYNC_SPACE_TOKENS;
    const bool is_window = of->space == SEQSYNC_SPACE_TOKENS_2;

    return (struct seqsync_exchange_shape){.space = of->space,
                                           .heads_kv = of->heads_kv,
                                           .head_dim = of->head_dim,
                                           .window_left = is_window ? 30 : 0,
                                           .window_right = is_window ? 3 : 0,
                                           .heads = is_tokens ? (uint32_t)of->heads : 0,
                                           .split = is_tokens ? (uint32_t)split : 0};
}

static void *dirt(int64_t count, uint32_t dtype)
{
    void *values = allocate(count, seqsync_dtype_bytes(dtype));

    for (int64_t i = 0; i < count; i++) {
        put(values, i, dtype, DIRT);
    }
    return values;
}

static void compare(const struct run *run, const struct comparison *c)
{
    /* All values are of the order of 1. Gradients inherit the rounding of O. */
    const double bound = run->of->dtype == SEQSYNC_F32   ? 1e-5
                         : run->of->dtype == SEQSYNC_F16 ? 2e-3
                                                         : 1.6e-2;

    for (int64_t i = 0; i < c->rows * c->stride; i++) {
        const int64_t row = i / c->stride;
        const int64_t column = i % c->stride;
        const int64_t want_row = c->want_rows ? c->want_rows[row] : row;
        const double want =
            column < c->width ? c->want[want_row * c->width + column] : (double)DIRT;
        const double got = get(c->got, i, c->dtype);
        /* O is rounded once. Only f16 shows that everywhere: bf16 kernels may round weights too. */
        const double most =
            c->dtype == SEQSYNC_F16 ? 0x1p-11 * fabs(want) + 1e-6 : bound * fmax(1, fabs(want));
        if (got != want && !(isfinite(want) && fabs(got - want) <= most)) {
            die("case %d, %s, row %lld, column %lld: %g, not %g", (int)(run->of - cases), c->name,
                (long long)row, (long long)column, got, want);
        }
    }
}

static void pass_init(struct run *run, struct seqsync_step *step, uint32_t pass, int64_t split)
{
    const struct layer_case *of = run->of;
    const int64_t gap = of->options & STRIDED ? GAP : 0;
    const int64_t q_width = (int64_t)of->heads * of->head_dim;
    const int64_t o_width = (int64_t)of->heads * of->value_dim;
    int64_t *tokens = indices_of(step, SEQSYNC_SPACE_TOKENS);
    const struct rows rows = {tokens, seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS)};
    void *q = dirt(rows.count * (q_width + gap), of->dtype);
    void *d_o = dirt(rows.count * (o_width + 2 * gap), of->dtype);
    const struct problem problem = {.step = step,
                                    .layer = shape_of(of, split),
                                    .shape = {.size = sizeof(problem.shape),
                                              .heads = of->heads,
                                              .heads_kv = of->heads_kv,
                                              .head_dim = of->head_dim,
                                              .value_dim = of->value_dim,
                                              .dtype = of->dtype,
                                              .threads = of->options & THREADS ? 2 : 1,
                                              .softcap = of->options & SOFTCAP ? 0.75F : 0,
                                              .alibi_slopes = of->options & ALIBI ? slopes : NULL},
                                    .sinks = of->options & SINKS ? sinks : NULL,
                                    .dropout = of->options & DROPOUT ? 0.25F : 0,
                                    .seed = 1000 * (uint64_t)run->layer + pass,
                                    .q_tensor = 8 * run->layer + 2 + 2 * pass,
                                    .k_tensor = 8 * run->layer};

    fill(q, problem.q_tensor, rows, q_width, q_width + gap, of->dtype);
    fill(d_o, problem.q_tensor + 1, rows, o_width, o_width + 2 * gap, of->dtype);
    run->problems[pass] = problem;
    run->calls[pass] =
        (struct seqsync_attention_call){.size = sizeof(run->calls[pass]),
                                        .q = q,
                                        .o = dirt(rows.count * (o_width + 2 * gap), of->dtype),
                                        .lse = dirt(rows.count * of->heads, SEQSYNC_F32),
                                        .q_stride = gap > 0 ? q_width + gap : 0,
                                        .o_stride = gap > 0 ? o_width + 2 * gap : 0,
                                        .d_o = d_o,
                                        .dq = dirt(rows.count * (q_width + gap), SEQSYNC_F32),
                                        .sinks = of->options & OWN_SINKS ? NULL : problem.sinks,
                                        .seed = problem.seed,
                                        .dropout = problem.dropout,
                                        .accumulate = pass > 0 || of->options & KEPT};
    free(tokens);
}

static void add_own_sinks(const struct run *run, const struct seqsync_attention_call *call,
                          int64_t rows)
{
    float *o = call->o;

    for (int64_t i = 0; i < rows * run->of->heads; i++) {
        const float lse = logf(expf(call->lse[i]) + expf(sinks[i % run->of->heads]));
        for (int64_t d = 0; d < run->of->value_dim; d++) {
            o[i * run->of->value_dim + d] *= expf(call->lse[i] - lse);
        }
        call->lse[i] = lse;
    }
}

static void expect_refused(int status, int wanted, const char *text)
{
    if (status != wanted || strstr(seqsync_attention_error(), text) == NULL) {
        die("status %d, \"%s\" lacks \"%s\"", status, seqsync_attention_error(), text);
    }
}

/* Refusals that need other layers than f32 self-attention. */
static void misuse(const struct run *run, struct seqsync_step *step)
{
    const struct seqsync_attention_call *call = &run->calls[0];
    struct seqsync_attention_shape shape = run->problems[0].shape;
    struct seqsync_attention *attention;

    if (shape.dtype != SEQSYNC_F32) {
        expect_refused(seqsync_attention_forward(run->attention, step, run->layer, call->q,
                                                 call->q_stride, call->o, call->lse),
                       SEQSYNC_ERR_LAYOUT, "use seqsync_attention_forward_call");
    }
    if (run->of->space == SEQSYNC_SPACE_CONTEXT) {
        shape.alibi_slopes = slopes;
        must_attend(seqsync_attention_new(&shape, &attention));
        expect_refused(seqsync_attention_forward_call(attention, step, run->layer, call),
                       SEQSYNC_ERR_INVALID, "alibi_slopes must be NULL");
        seqsync_attention_free(attention);
    }
}

static void forward(struct run *run, struct seqsync_step *step, int64_t split)
{
    run->passes = run->of->options & KEPT ? 1 : PASSES_MAX;
    for (uint32_t pass = 0; pass < run->passes; pass++) {
        pass_init(run, step, pass, split);
    }
    must_attend(seqsync_attention_new(&run->problems[0].shape, &run->attention));
    publish(step, run->layer, run->problems[0].k_tensor);
    misuse(run, step);
    for (uint32_t pass = 0; pass < run->passes; pass++) {
        must_attend(
            seqsync_attention_forward_call(run->attention, step, run->layer, &run->calls[pass]));
        if (run->of->options & OWN_SINKS) {
            add_own_sinks(run, &run->calls[pass], seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS));
        }
    }
    if (!(run->of->options & KEPT)) {
        must(seqsync_layer_release(step, run->layer));
        expect_refused(
            seqsync_attention_forward_call(run->attention, step, run->layer, &run->calls[0]),
            SEQSYNC_ERR_INVALID, "is not published");
    }
}

/* Compares what belongs to the queries of one pass, and frees its tensors. */
static void pass_finish(const struct run *run, uint32_t pass, const struct reference *want)
{
    const struct layer_case *of = run->of;
    const struct seqsync_attention_call *call = &run->calls[pass];
    const int64_t rows = seqsync_step_rows(run->problems[pass].step, SEQSYNC_SPACE_TOKENS);
    const int64_t q_width = (int64_t)of->heads * of->head_dim;
    const int64_t o_width = (int64_t)of->heads * of->value_dim;
    const struct comparison comparisons[] = {
        {"o", call->o, of->dtype, rows, o_width, call->o_stride ? call->o_stride : o_width, want->o,
         NULL},
        {"lse", call->lse, SEQSYNC_F32, rows, of->heads, of->heads, want->lse, NULL},
        {"dq", call->dq, SEQSYNC_F32, rows, q_width, call->q_stride ? call->q_stride : q_width,
         want->dq, NULL},
        {"d_sinks", call->d_sinks, SEQSYNC_F32, call->d_sinks != NULL, of->heads, of->heads,
         want->d_sinks, NULL}};

    for (size_t i = 0; i < sizeof(comparisons) / sizeof(*comparisons); i++) {
        compare(run, &comparisons[i]);
    }
    free((void *)call->q);
    free((void *)call->d_o);
    free(call->o);
    free(call->lse);
    free(call->dq);
    free(call->d_sinks);
}

/* @want: the share of this rank's queries, for all keys. Frees it and @got. */
static void keys_finish(const struct run *run, const char *name, float *got, double *want,
                        int64_t width)
{
    struct seqsync_step *step = run->problems[0].step;
    const enum seqsync_space space = (enum seqsync_space)run->of->space;
    const int64_t count = seqsync_step_total(step, space) * width;
    int64_t *tokens = indices_of(step, space);

    for (int64_t i = 0; !run->is_replicated && i < count; i += REDUCED_MAX) {
        const int64_t piece = count - i < REDUCED_MAX ? count - i : REDUCED_MAX;
        must(seqsync_all_reduce(session, want + i, (size_t)piece, SEQSYNC_F64, SEQSYNC_SUM));
    }
    for (int64_t i = 0; run->calls[0].accumulate && i < count; i++) {
        want[i] += (double)DIRT;
    }
    compare(run, &(struct comparison){name, got, SEQSYNC_F32, seqsync_step_rows(step, space), width,
                                      width, want, tokens});
    free(tokens);
    free(want);
    free(got);
}

static void backward(struct run *run, struct seqsync_step *step)
{
    const struct layer_case *of = run->of;
    const int64_t rows = seqsync_step_rows(step, (enum seqsync_space)of->space);
    const int64_t keys = seqsync_step_total(step, (enum seqsync_space)of->space);
    const int64_t k_width = (int64_t)of->heads_kv * of->head_dim;
    const int64_t v_width = (int64_t)of->heads_kv * of->value_dim;
    float *dk = dirt(rows * k_width, SEQSYNC_F32);
    float *dv = dirt(rows * v_width, SEQSYNC_F32);
    double *want_k = allocate(keys * k_width, sizeof(*want_k));
    double *want_v = allocate(keys * v_width, sizeof(*want_v));

    if (!(of->options & KEPT)) {
        publish(step, run->layer, run->problems[0].k_tensor);
    }
    for (uint32_t pass = 0; pass < run->passes; pass++) {
        struct seqsync_attention_call *call = &run->calls[pass];
        call->dk = dk;
        call->dv = dv;
        call->d_sinks = call->sinks ? dirt(of->heads, SEQSYNC_F32) : NULL;
        must_attend(seqsync_attention_backward_call(run->attention, step, run->layer, call));
        struct reference want = reference_compute(&run->problems[pass]);
        pass_finish(run, pass, &want);
        for (int64_t i = 0; i < keys * k_width; i++) {
            want_k[i] += want.dk[i];
        }
        for (int64_t i = 0; i < keys * v_width; i++) {
            want_v[i] += want.dv[i];
        }
        reference_free(&want);
    }
    if (!(of->options & KEPT)) {
        must(seqsync_layer_release(step, run->layer));
    }
    keys_finish(run, "dk", dk, want_k, k_width);
    keys_finish(run, "dv", dv, want_v, v_width);
    seqsync_attention_free(run->attention);
}

static uint32_t add_layers(const struct layer_case *of, int64_t split, uint32_t count)
{
    const struct seqsync_layer layer = {.size = sizeof(layer),
                                        .shape = shape_of(of, split),
                                        .dtype = of->dtype,
                                        .value_dim = of->value_dim,
                                        .transient = !(of->options & KEPT)};
    uint32_t first;

    must(seqsync_session_add_layers(session, &layer, count, &first));
    return first;
}

static struct seqsync_step *begin(int64_t split, uint32_t context_role)
{
    const struct seqsync_batch batch = {
        .size = sizeof(batch),
        .sequences = sequences,
        .sequence_count = sizeof(sequences) / sizeof(*sequences),
        .placement = split == SEQSYNC_SPLIT_AUTO ? SEQSYNC_PLACE_ZIGZAG : SEQSYNC_PLACE_CONTIGUOUS,
        .context_role = context_role};
    struct seqsync_step *step;

    must(seqsync_step_begin(session, &batch, &step));
    return step;
}

/* Adds unused layers until the daemons, short of memory, stream the K/V of @layer. They stream the
 * first layers of a job first. */
static void exhaust_memory(uint32_t layer, int64_t split)
{
    static const struct layer_case unused = {SEQSYNC_F32, SEQSYNC_SPACE_TOKENS, 1, 1, 64, 64, KEPT};

    (void)add_layers(&unused, split, 96);
    for (int64_t berths = 0; berths == 0;) {
        (void)add_layers(&unused, split, 24);
        struct seqsync_step *step = begin(split, SEQSYNC_SHARDED);
        berths = seqsync_step_berths(step, layer);
        must(seqsync_step_commit(step, NULL, NULL));
        must(seqsync_all_reduce(session, &berths, 1, SEQSYNC_I64, SEQSYNC_MAX));
    }
}

/* Runs the first @count cases. */
static void run_step(struct run *runs, size_t count, int64_t split, uint32_t context_role)
{
    struct seqsync_step *step = begin(split, context_role);
    int64_t used[] = {0, seqsync_step_guests(step) > 0, 0};
    for (size_t i = 0; i < count; i++) {
        runs[i].is_replicated =
            cases[i].space == SEQSYNC_SPACE_CONTEXT && context_role == SEQSYNC_REPLICATED;
        used[0] += seqsync_step_by_heads(step, runs[i].layer);
        used[2] += seqsync_step_berths(step, runs[i].layer) > 0;
        forward(&runs[i], step, split);
    }
    for (size_t i = count; i-- > 0;) {
        backward(&runs[i], step);
    }
    must(seqsync_step_commit(step, NULL, NULL));
    must(seqsync_all_reduce(session, used, 3, SEQSYNC_I64, SEQSYNC_MAX));
    printf("%zu layers: ulysses %d, queries %d, streamed %d\n", count, (int)used[0], (int)used[1],
           (int)used[2]);
}

void run_options(const int64_t *args)
{
    const int64_t split = args[0];
    struct run runs[CASES];

    for (size_t i = 0; i < CASES; i++) {
        if (i == FIRST_STEP_CASES) {
            run_step(runs, i, split, SEQSYNC_REPLICATED);
        }
        runs[i] = (struct run){.of = &cases[i], .layer = add_layers(&cases[i], split, 1)};
    }
    if (args[1] != 0) {
        exhaust_memory(runs[LAST_STREAMED_CASE].layer, split);
    }
    run_step(runs, CASES, split, SEQSYNC_SHARDED);
}
