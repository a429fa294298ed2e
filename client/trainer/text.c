/* The task of predicting the next byte of a text: task_text. */
#include <errno.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sysexits.h>

#include "client/trainer/data/digest.h"
#include "client/trainer/learn/noise.h"
#include "client/trainer/learn/predict.h"
#include "client/trainer/trainer.h"

/* Steps of an evaluation. Each has a batch of held-out documents, as long as there are more. */
#define EVALUATIONS 8

static int text_fail(struct trainer *trainer, int r)
{
    struct failure *failure = &trainer->failure;
    int code = trainer_fail_errno(trainer, r, "read the text", trainer->options->text);

    if (r == -ENOMEM) {
        return code;
    }
    snprintf(failure->why, sizeof(failure->why), "%.300s: %s", trainer->options->text,
             trainer->text.corpus.error);
    snprintf(failure->hint, sizeof(failure->hint), "%s",
             "a UTF-8 file of plain text, or of JSON records with a \"text\" key");
    return r == -ENODATA || r == -EBADMSG || r == -EILSEQ ? EX_DATAERR : EX_NOINPUT;
}

static int text_init(struct trainer *trainer)
{
    const size_t tokens = (size_t)trainer->options->tokens;
    struct text *text = &trainer->text;
    int r = corpus_read(&text->corpus, trainer->options->text);

    if (r < 0) {
        return text_fail(trainer, r);
    }
    text->bytes = malloc(tokens);
    text->labels = malloc(tokens * sizeof(*text->labels));
    text->expected = malloc(tokens * sizeof(*text->expected));
    if (!text->bytes || !text->labels || !text->expected) {
        return trainer_fail_errno(trainer, -ENOMEM, "make room for the batch", "memory");
    }
    trainer->longest = (struct grid){.t = trainer->options->tokens, .h = 1, .w = 1};
    return trainer_sequences_make(trainer, tokens < SEQSYNC_SEQUENCES_MAX ? (uint32_t)tokens
                                                                          : SEQSYNC_SEQUENCES_MAX);
}

static void text_deinit(struct trainer *trainer)
{
    struct text *text = &trainer->text;

    corpus_deinit(&text->corpus);
    free(text->bytes);
    free(text->labels);
    free(text->expected);
}

/* An empty batch, to which documents are added. */
static void batch_begin(struct sequences *sequences)
{
    sequences->count = 0;
    sequences->digest = DIGEST_OF_NOTHING;
}

static int64_t batch_room(const struct trainer *trainer, const struct sequences *sequences,
                          int64_t tokens)
{
    return sequences->count < sequences->most ? trainer->options->tokens - tokens : 0;
}

/* Adds bytes[count] of document @id behind the @tokens that there are. */
static void batch_add(struct trainer *trainer, struct sequences *sequences, int64_t tokens,
                      uint64_t id, const uint8_t *bytes, int64_t count)
{
    const struct options *options = trainer->options;
    const uint32_t i = sequences->count++;

    memcpy(trainer->text.bytes + tokens, bytes, (size_t)count);
    sequences->digest = digest_add(sequences->digest, bytes, (size_t)count);
    sequences->grids[i] = (struct grid){.t = (int32_t)count, .h = 1, .w = 1};
    sequences->items[i] = (struct seqsync_sequence){
        .tokens = count,
        .window_left = options->mask == SEQSYNC_MASK_WINDOW ? options->window_left : 0,
        .sample_id = id,
        .mask = options->mask,
    };
}

/* Documents drawn with replacement, one after the other until the batch is full. Of one that is too
 * long for the rest, a piece from anywhere in it is taken. */
static void text_choose(struct trainer *trainer, uint64_t seed, struct sequences *ret)
{
    const struct documents *documents = &trainer->text.corpus.training;
    int64_t tokens = 0;
    int64_t room;

    batch_begin(ret);
    for (uint64_t k = 0; (room = batch_room(trainer, ret, tokens)) > 0; k++) {
        uint64_t drawn = seqsync_random_u64(seed, STREAM_DOCUMENT, 2 * k) % documents->count;
        const struct document *document = &documents->items[drawn];
        int64_t count = document->count < room ? document->count : room;
        uint64_t first = seqsync_random_u64(seed, STREAM_DOCUMENT, 2 * k + 1) %
                         (uint64_t)(document->count - count + 1);

        batch_add(trainer, ret, tokens, drawn, document->bytes + first, count);
        tokens += count;
    }
}

/* The next held-out documents; false after the last. */
static bool held_out_choose(struct trainer *trainer)
{
    const struct documents *documents = &trainer->text.corpus.held_out;
    struct sequences *sequences = &trainer->sequences;
    size_t *next = &trainer->text.held_out;
    int64_t tokens = 0;
    int64_t room;

    batch_begin(sequences);
    while (*next < documents->count && (room = batch_room(trainer, sequences, tokens)) > 0) {
        const size_t id = (*next)++;
        const struct document *document = &documents->items[id];
        int64_t count = document->count < room ? document->count : room;

        batch_add(trainer, sequences, tokens, id, document->bytes, count);
        tokens += count;
    }
    return tokens > 0;
}

static int text_load(struct trainer *trainer, uint64_t seed)
{
    const struct part *part = &trainer->link.part;
    struct text *text = &trainer->text;

    (void)seed;
    for (struct rows rows = {0}; rows_next(part, &rows);) {
        memcpy(trainer->pass.bytes + rows.row, text->bytes + rows.global, (size_t)rows.count);
    }
    seqsync_step_indices(trainer->link.step, NULL, NULL, NULL, text->labels);
    for (int64_t i = 0; i < part->rows; i++) {
        int64_t label = text->labels[i];

        text->expected[i] = label < 0 ? -1 : text->bytes[label];
    }
    return 0;
}

static struct loss text_loss_backward(struct trainer *trainer)
{
    return predict_loss_backward(&trainer->pass, &trainer->link.part, &trainer->link.link,
                                 trainer->text.expected);
}

/* Bytes to predict that begin a character: in UTF-8 the others are 10xxxxxx. */
static int64_t characters(const int16_t *expected, int64_t rows)
{
    int64_t count = 0;

    for (int64_t i = 0; i < rows; i++) {
        count += expected[i] >= 0 && (expected[i] & 0xc0) != 0x80;
    }
    return count;
}

enum sum {
    SUM_NATS,
    SUM_BYTES,
    SUM_CHARACTERS,
    SUM_N,
};

static int evaluate_batch(struct trainer *trainer, double totals[SUM_N])
{
    double sums[SUM_N];
    struct loss loss;
    int r = trainer_step_begin(trainer, /* seed= */ 0);

    if (r) {
        return r;
    }
    loss = predict_loss(&trainer->pass, &trainer->link.part, trainer->text.expected);
    sums[SUM_NATS] = loss.sum;
    sums[SUM_BYTES] = (double)loss.count;
    sums[SUM_CHARACTERS] = (double)characters(trainer->text.expected, trainer->link.part.rows);
    r = trainer_step_forgo(trainer, sums, SUM_N);
    for (int i = 0; i < SUM_N; i++) {
        totals[i] += sums[i];
    }
    return r;
}

static int text_evaluate(struct trainer *trainer, bool last)
{
    struct summary *summary = &trainer->summary;
    double totals[SUM_N] = {0};
    double loss;
    double bits;

    trainer->text.held_out = 0;
    for (int i = 0; i < EVALUATIONS && held_out_choose(trainer); i++) {
        int r = evaluate_batch(trainer, totals);

        if (r) {
            return r;
        }
    }
    if (totals[SUM_CHARACTERS] == 0) {
        trainer->failure =
            (struct failure){.what = "cannot evaluate the model",
                             .why = "nothing to predict: no held-out document that is evaluated "
                                    "has 2 characters or more",
                             .hint = "longer documents, more --tokens, or --no-evaluation"};
        return EX_DATAERR;
    }
    loss = totals[SUM_NATS] / totals[SUM_BYTES];
    bits = totals[SUM_NATS] / log(2) / totals[SUM_CHARACTERS];
    progress_say(&trainer->progress, "held-out text: %.3f bits per character %s the training", bits,
                 last ? "after" : "before");
    if (!last) {
        summary->evaluation_loss_first = loss;
        summary->bits_per_character_first = bits;
        return 0;
    }
    summary->evaluated = true;
    summary->evaluation_loss_last = loss;
    summary->bits_per_character_last = bits;
    /* What only video has. */
    summary->evaluation_velocity_first = NAN;
    summary->evaluation_velocity_last = NAN;
    summary->psnr_noised_db = NAN;
    summary->psnr_restored_db = NAN;
    return 0;
}

const struct task task_text = {
    .name = "text",
    .init = text_init,
    .deinit = text_deinit,
    .choose = text_choose,
    .load = text_load,
    .loss_backward = text_loss_backward,
    .evaluate = text_evaluate,
};
