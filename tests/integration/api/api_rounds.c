/* Transient layers without the attention library: a long random schedule, and ranks that disagree.
 */
#include "tests/integration/api/api_disorder.h"
#include "tests/integration/api/api_worker.h"

#include <seqsync/gradient.h>
#include <seqsync/halo.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { LAYERS = 5, DIM = 3, VALUE_DIM = 5, CALLS = 150, TOKENS = 40 };

static const struct seqsync_layer layer = {.size = sizeof(layer),
                                           .shape = {.heads_kv = 1, .head_dim = DIM},
                                           .dtype = SEQSYNC_BF16,
                                           .value_dim = VALUE_DIM,
                                           .transient = 1};

/* With @window, some nodes exchange nothing with each other. */
static struct seqsync_step *begin(int64_t tokens, bool window)
{
    const struct seqsync_sequence sequence = {.tokens = tokens,
                                              .window_left = window ? 4 : 0,
                                              .mask =
                                                  window ? SEQSYNC_MASK_WINDOW : SEQSYNC_MASK_FULL};
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = &sequence,
                                        .sequence_count = 1,
                                        .placement = SEQSYNC_PLACE_CONTIGUOUS};
    struct seqsync_step *step;

    must(seqsync_step_begin(session, &batch, &step));
    return step;
}

/* All keys that this rank reads must be those of @tensor. */
static void read_keys(struct seqsync_step *step, uint32_t index, uint32_t tensor)
{
    uint32_t count;
    const struct seqsync_tile *tiles = seqsync_step_tiles(step, SEQSYNC_SPACE_TOKENS, &count);

    for (const struct seqsync_tile *tile = tiles; tile < tiles + count; tile++) {
        const void *k;
        const void *v;
        must(seqsync_layer_wait(step, index, tile->source, &k, &v));
        for (int64_t i = 0; i < tile->k_count; i++) {
            const int64_t row = tile->k_row + i + 1;
            expect((float)get(k, row * DIM - 1, SEQSYNC_BF16) ==
                   datum(tensor, tile->k_first + i, DIM - 1));
            expect((float)get(v, row * VALUE_DIM - 1, SEQSYNC_BF16) ==
                   datum(tensor + 1, tile->k_first + i, VALUE_DIM - 1));
        }
    }
}

/* Returns @value for every element. *ret_dv: the sums for this rank's rows. */
static void backward(struct seqsync_step *step, uint32_t index, uint32_t tensor, float value,
                     const float **ret_dv)
{
    const int64_t rows = seqsync_step_return_rows(step, SEQSYNC_SPACE_TOKENS);
    const float *sum_dk;
    float *dk;
    float *dv;

    must(seqsync_return_buffer(step, index, &dk, &dv));
    read_keys(step, index, tensor);
    for (int64_t i = 0; i < rows * VALUE_DIM; i++) {
        dv[i] = dk[i % (rows * DIM)] = value;
    }
    must(seqsync_return_publish(step, index));
    must(seqsync_return_wait(step, index, &sum_dk, ret_dv));
    for (int64_t row = 1; row <= seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS); row++) {
        expect(sum_dk[row * DIM - 1] == (*ret_dv)[row * VALUE_DIM - 1]);
    }
}

/* A halo of one row to the left, whose gradient goes back after the halo was released. */
static void halo(struct seqsync_step *step, uint32_t index, int64_t tokens)
{
    const int64_t rows = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS);
    int64_t *token = indices_of(step, SEQSYNC_SPACE_TOKENS);
    float own[2 * TOKENS];
    float padded[2 * (TOKENS + 1)];

    fill(own, 0, (struct rows){token, rows}, 2, 2, SEQSYNC_F32);
    must(seqsync_halo_publish(step, index, own));
    must(seqsync_halo_wait(step, index, padded));
    must(seqsync_layer_release(step, index));
    expect(rows == 0 || padded[0] == (token[0] > 0 ? datum(0, token[0] - 1, 0) : 0));
    for (int64_t i = 0; i < 2 * (rows + 1); i++) {
        padded[i] = 1;
    }
    must(seqsync_halo_return(step, index, padded, own));
    must(seqsync_halo_return_wait(step, index, own));
    must(seqsync_layer_release(step, index));
    expect(rows == 0 || own[2 * rows - 1] == (token[rows - 1] + 1 < tokens ? 2.0F : 1.0F));
    free(token);
}

static void random_step(uint64_t seed, int64_t tokens, uint32_t halo_index)
{
    struct seqsync_step *step = begin(tokens, seed % 2 == 0);
    const int64_t elements = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS) * VALUE_DIM;
    float readers[TOKENS * VALUE_DIM];
    uint32_t held = 0;
    const float *sums;

    publish(step, held, 0);
    backward(step, held, 0, 1, &sums);
    memcpy(readers, sums, (size_t)elements * sizeof(float));
    for (uint32_t call = 1; call < CALLS; call++) {
        const uint64_t draw = seqsync_random_u64(seed, 0, call);
        const uint32_t index = (held + 1 + (uint32_t)(draw % (LAYERS - 1))) % LAYERS;
        const bool holds_two = (draw >> 8 & 1) != 0;
        if (seqsync_random_u64(seed, 1 + (uint64_t)seqsync_session_rank(session), call) % 16 == 0) {
            usleep(500); /* lets the other ranks get ahead */
        }
        must(holds_two ? 0 : seqsync_layer_release(step, held));
        publish(step, index, 2 * call);
        read_keys(step, index, 2 * call);
        must(holds_two ? seqsync_layer_release(step, held) : 0);
        held = index;
        /* The longest run without a backward pass is longer than the 64 values of a ready word. */
        for (uint32_t pass = 0; (call < 10 || call > 140 || seed > 1) && pass < (draw >> 16) % 3;
             pass++) {
            backward(step, index, 2 * call, (float)(call + pass), &sums);
            for (int64_t i = 0; i < elements; i++) {
                expect(sums[i] == readers[i] * (float)(call + pass));
            }
        }
        if (call % 50 == 0) {
            halo(step, halo_index, tokens);
        }
    }
    must(seqsync_step_commit(step, NULL, NULL));
}

void run_rounds(const int64_t *args)
{
    const struct seqsync_layer window = {
        .size = sizeof(window),
        .transient = 1,
        .shape = {.space = SEQSYNC_SPACE_TOKENS_2, .heads_kv = 1, .head_dim = 1, .window_left = 1}};
    uint32_t halo_index;

    (void)args;
    must(seqsync_session_add_layers(session, &layer, LAYERS, NULL));
    must(seqsync_session_add_layers(session, &window, 1, &halo_index));
    random_step(1, TOKENS, halo_index);
    random_step(2, TOKENS, halo_index);
    random_step(3, 2, halo_index); /* some ranks have no rows */
}

/* Calls that are refused and leave the job as it is. */
static void refusals(struct seqsync_step *step)
{
    const void *k;
    float *f32;

    expect(seqsync_session_add_layers(session, &layer, 1, NULL) == SEQSYNC_ERR_INVALID);
    expect(seqsync_layer_release(step, 0) == SEQSYNC_ERR_INVALID);
    expect(seqsync_layer_wait(step, 0, 0, &k, &k) == SEQSYNC_ERR_INVALID);
    expect(seqsync_kv_buffer(step, 0, &f32, &f32) == SEQSYNC_ERR_LAYOUT);
    for (uint32_t index = 3; index <= 4; index++) {
        publish(step, index, 0);
        read_keys(step, index, 0);
    }
    expect(seqsync_kv_publish(step, 3) == SEQSYNC_ERR_DUPLICATE);
    expect(seqsync_kv_publish(step, 0) == SEQSYNC_ERR_INVALID);
    expect(strstr(seqsync_session_error(session), "release layer 3 or 4 first") != NULL);
    must(seqsync_layer_release(step, 3));
    must(seqsync_layer_release(step, 4));
}

/* The last rank errs in the way that args[0] says. Every rank's job must fail. */
void run_disorder(const int64_t *args)
{
    const bool errs = seqsync_session_rank(session) == seqsync_session_world_size(session) - 1;
    const float *sums;

    expect(seqsync_session_add_layers(session, &layer, errs ? 1 : 2, NULL) ==
           SEQSYNC_ERR_SCHEMA_MISMATCH);
    must(seqsync_session_add_layers(session, &layer, LAYERS, NULL));
    struct seqsync_step *step = begin(TOKENS, false);
    refusals(step);
    for (uint32_t call = 0; call < LAYERS; call++) {
        const int64_t fault = errs && call == 2 ? args[0] : 0;
        const uint32_t index = fault == DISORDER_OTHER_LAYER ? 0 : call;
        if (fault == DISORDER_STALLS) {
            pause();
        }
        if (fault == DISORDER_COMMITS) {
            break;
        }
        publish(step, index, 0);
        read_keys(step, index, 0);
        if (fault != DISORDER_NO_BACKWARD) {
            backward(step, index, 0, 1, &sums);
        }
        if (fault == DISORDER_HOLDS) {
            pause();
        }
        must(seqsync_layer_release(step, index));
    }
    must(seqsync_step_commit(step, NULL, NULL));
}
