/* Layers that are used several times in a step, and steps of very many layers or sequences. These
 * modes use the f32 calls, and compare bits with a plain forward and backward pass. */
#include "tests/integration/api/api_worker.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>

enum { HEADS = 2, DIM = 4, WIDTH = HEADS * DIM };
enum { Q, O, LSE, DQ, DK, DV, TENSORS };

/* A call's tensors, each of @count floats. */
struct pass {
    float *of[TENSORS];
    int64_t count;
};

static struct seqsync_attention *attention;
static struct seqsync_step *step;

/* Passing the last queries of the first sequence pays on two nodes. */
static const struct seqsync_sequence texts[] = {
    {.tokens = 36, .context_tokens = 5, .mask = SEQSYNC_MASK_CAUSAL},
    {.tokens = 28, .context_tokens = 3, .mask = SEQSYNC_MASK_CAUSAL}};
static const struct seqsync_batch two_texts = {.size = sizeof(two_texts),
                                               .sequences = texts,
                                               .sequence_count = 2,
                                               .placement = SEQSYNC_PLACE_CONTIGUOUS,
                                               .context_role = SEQSYNC_SHARDED};

static uint32_t add_layers(enum seqsync_space space, int64_t split, int64_t count, bool transient)
{
    const struct seqsync_attention_shape shape = {
        .size = sizeof(shape), .heads = HEADS, .heads_kv = HEADS, .head_dim = DIM, .threads = 1};
    const bool is_tokens = space == SEQSYNC_SPACE_TOKENS;
    const struct seqsync_layer layer = {.size = sizeof(layer),
                                        .shape = {.space = space,
                                                  .heads_kv = HEADS,
                                                  .head_dim = DIM,
                                                  .heads = is_tokens ? HEADS : 0,
                                                  .split = is_tokens ? (uint32_t)split : 0},
                                        .transient = transient};
    uint32_t first;

    if (attention == NULL) {
        must_attend(seqsync_attention_new(&shape, &attention));
    }
    must(seqsync_session_add_layers(session, &layer, (uint32_t)count, &first));
    return first;
}

/* Its queries are tensor @tensor. The caller frees of[0]. */
static struct pass pass_new(uint32_t tensor)
{
    const int64_t rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS);
    struct pass pass = {.count = (rows + seqsync_step_rows(step, SEQSYNC_SPACE_CONTEXT)) * WIDTH};
    float *memory = allocate(TENSORS * pass.count, sizeof(*memory));
    int64_t *tokens = indices_of(step, SEQSYNC_SPACE_TOKENS);

    for (int i = 0; i < TENSORS; i++) {
        pass.of[i] = memory + i * pass.count;
    }
    fill(pass.of[Q], tensor, (struct rows){tokens, rows}, WIDTH, WIDTH, SEQSYNC_F32);
    free(tokens);
    return pass;
}

static void forward(uint32_t layer, const struct pass *pass)
{
    must_attend(seqsync_attention_forward(attention, step, layer, pass->of[Q], WIDTH, pass->of[O],
                                          pass->of[LSE]));
}

static void backward(uint32_t layer, const struct pass *pass)
{
    float *const *t = pass->of;

    must_attend(seqsync_attention_backward(attention, step, layer, t[Q], t[O], t[O], WIDTH, t[LSE],
                                           t[DQ], t[DK], t[DV]));
}

/* Both passes of a transient layer on one publication. */
static struct pass plain_pass(uint32_t layer, uint32_t q_tensor, uint32_t k_tensor)
{
    const struct pass pass = pass_new(q_tensor);

    publish(step, layer, k_tensor);
    forward(layer, &pass);
    backward(layer, &pass);
    must(seqsync_layer_release(step, layer));
    return pass;
}

/* Frees @got. */
static void expect_equal(struct pass got, const struct pass *want)
{
    expect(memcmp(got.of[0], want->of[0], (size_t)(TENSORS * got.count) * sizeof(float)) == 0);
    free(got.of[0]);
}

enum reuse { RECOMPUTE, SHARED, PROBE, REUSES };

static void reuse(uint32_t layer, enum reuse how, const struct pass *want)
{
    const struct pass first = pass_new(2);
    const struct pass second = pass_new(3);

    publish(step, layer, 0);
    forward(layer, &first);
    if (how == RECOMPUTE) { /* with a call on other keys in between */
        must(seqsync_layer_release(step, layer));
        free(plain_pass(layer, 3, 4).of[0]);
        publish(step, layer, 0);
        forward(layer, &first);
    } else {
        forward(layer, &second);
    }
    if (how == SHARED) {
        backward(layer, &second);
        expect_equal(second, &want[1]);
    } else {
        free(second.of[0]);
    }
    backward(layer, &first);
    expect_equal(first, &want[0]);
}

/* reuse SPLIT: recomputation, shared K/V, and a second forward pass that takes no gradient. */
void run_reuse(const int64_t *args)
{
    const uint32_t layer = add_layers(SEQSYNC_SPACE_TOKENS, args[0], 1, true);

    must(seqsync_step_begin(session, &two_texts, &step));
    const struct pass want[] = {plain_pass(layer, 2, 0), plain_pass(layer, 3, 0)};
    int64_t guests = seqsync_step_guests(step);
    must(seqsync_all_reduce(session, &guests, 1, SEQSYNC_I64, SEQSYNC_SUM));
    expect(args[0] != SEQSYNC_SPLIT_QUERIES || guests > 0);
    expect(args[0] != SEQSYNC_SPLIT_HEADS || seqsync_step_by_heads(step, layer));
    must(seqsync_step_commit(step, NULL, NULL));
    for (int how = 0; how < REUSES; how++) {
        must(seqsync_step_begin(session, &two_texts, &step));
        reuse(layer, (enum reuse)how, want);
        must(seqsync_step_commit(step, NULL, NULL)); /* releases the layer */
    }
    free(want[0].of[0]);
    free(want[1].of[0]);
    seqsync_attention_free(attention);
}

/* many SPLIT LAYERS TRANSIENT: half of the layers are cross-attention. All forward passes, then all
 * backward passes. Neighboring layers have different keys. */
void run_many(const int64_t *args)
{
    enum { KEY_SETS = 3 };
    const uint32_t half = (uint32_t)args[1] / 2;
    const bool transient = args[2] != 0;
    const uint32_t firsts[] = {add_layers(SEQSYNC_SPACE_TOKENS, args[0], half, transient),
                               add_layers(SEQSYNC_SPACE_CONTEXT, args[0], half, transient)};
    struct pass *passes = allocate(2 * (int64_t)half, sizeof(*passes));

    must(seqsync_step_begin(session, &two_texts, &step));
    for (uint32_t i = 0; i < 2 * half; i++) {
        const uint32_t layer = firsts[i % 2] + i / 2;
        passes[i] = pass_new(9);
        publish(step, layer, i % KEY_SETS);
        forward(layer, &passes[i]);
        must(transient ? seqsync_layer_release(step, layer) : 0);
    }
    for (uint32_t i = 2 * half; i-- > 0;) {
        const uint32_t layer = firsts[i % 2] + i / 2;
        if (transient) {
            publish(step, layer, i % KEY_SETS);
        }
        backward(layer, &passes[i]);
        must(transient ? seqsync_layer_release(step, layer) : 0);
    }
    must(seqsync_step_commit(step, NULL, NULL));
    for (uint32_t i = 2 * half; i-- > 2 * KEY_SETS;) {
        expect_equal(passes[i], &passes[i % (2 * KEY_SETS)]);
    }
    for (uint32_t i = 0; i < 2 * KEY_SETS; i++) {
        free(passes[i].of[0]);
    }
    free(passes);
    seqsync_attention_free(attention);
}

/* documents COUNT: Ulysses against K/V passing, on that many sequences of 1 to 3 tokens. */
void run_documents(const int64_t *args)
{
    struct seqsync_sequence *sequences = allocate(args[0], sizeof(*sequences));
    const struct seqsync_batch batch = {
        .size = sizeof(batch), .sequences = sequences, .sequence_count = (uint32_t)args[0]};
    const uint32_t layers[] = {add_layers(SEQSYNC_SPACE_TOKENS, SEQSYNC_SPLIT_KEYS, 1, true),
                               add_layers(SEQSYNC_SPACE_TOKENS, SEQSYNC_SPLIT_HEADS, 1, true)};

    for (int64_t i = 0; i < args[0]; i++) {
        sequences[i] = (struct seqsync_sequence){.tokens = 1 + i % 3, .mask = SEQSYNC_MASK_CAUSAL};
    }
    must(seqsync_step_begin(session, &batch, &step));
    expect(!seqsync_step_by_heads(step, layers[0]) && seqsync_step_by_heads(step, layers[1]));
    const struct pass want = plain_pass(layers[0], 2, 0);
    const struct pass got = plain_pass(layers[1], 2, 0);
    for (int64_t i = 0; i < TENSORS * got.count; i++) {
        expect(fabsf(got.of[0][i] - want.of[0][i]) < 1e-5F);
    }
    must(seqsync_step_commit(step, NULL, NULL));
    free(want.of[0]);
    free(got.of[0]);
    free(sequences);
    seqsync_attention_free(attention);
}
