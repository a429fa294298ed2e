#include "test_trainer_fixture.h"

#include <assert.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include <seqsync/attention.h>

#include "client/trainer/learn/flow.h"
#include "client/trainer/learn/predict.h"
#include "client/trainer/model/head.h"
#include "test_trainer_link.h"
#include "test_trainer_reference.h"

static void *zeroed(size_t count, size_t bytes)
{
    void *p = calloc(count + 1, bytes);

    assert(p);
    return p;
}

double test_uniform(uint64_t *state)
{
    /* The high bits of a linear congruential generator (Knuth's MMIX constants). */
    *state = *state * 6364136223846793005u + 1442695040888963407u;
    return (double)(*state >> 11) * 0x1p-52 - 1.0;
}

/* Normal gain for every matrix. */
static void parameters_fill(struct model *model, uint64_t *state)
{
    for (uint32_t b = 0; b < model->bucket_count; b++) {
        size_t count;
        const struct tensor *tensors = model_tensors(model, b, &count);

        for (size_t i = 0; i < count; i++) {
            int64_t n = tensors[i].rows * tensors[i].columns;
            double size = tensors[i].rows > 1 ? sqrt(3.0 / (double)(tensors[i].columns + 1)) : 0.3;
            double middle = tensors[i].start == START_ONE ? 1 : 0;

            for (int64_t j = 0; j < n; j++) {
                model->values[b][tensors[i].offset + (size_t)j] =
                    (float)(middle + size * test_uniform(state));
            }
        }
    }
}

static uint8_t *bytes_new(int64_t count, uint64_t *state)
{
    uint8_t *bytes = zeroed((size_t)count, 1);

    for (int64_t i = 0; i < count; i++) {
        bytes[i] = (uint8_t)(127.5 + 127.0 * test_uniform(state));
    }
    return bytes;
}

struct problem *problem_new(const struct model_shape *shape, uint32_t sequences,
                            const struct grid *grids, const int64_t *contexts, uint32_t seed)
{
    struct problem *p = zeroed(1, sizeof(*p));
    uint64_t state = seed;

    seqsync_attention_init();
    assert(sequences <= PROBLEM_SEQUENCES_MAX);
    p->model = model_new(shape);
    assert(p->model);
    p->sequences = sequences;
    p->seed = seed;
    p->t = zeroed(sequences, sizeof(*p->t));
    for (uint32_t s = 0; s < sequences; s++) {
        p->grids[s] = grids[s];
        p->contexts[s] = contexts ? contexts[s] : 0;
        p->tokens += grid_tokens(&grids[s]);
        p->context_tokens += p->contexts[s];
        p->t[s] = 0.5 + 0.4 * test_uniform(&state);
    }
    p->pixels = bytes_new(p->tokens * PATCH_VALUES, &state);
    p->bytes = bytes_new(p->tokens, &state);
    p->context = bytes_new(p->context_tokens, &state);
    parameters_fill(p->model, &state);
    return p;
}

void problem_free(struct problem *problem)
{
    model_free(problem->model);
    free(problem->pixels);
    free(problem->bytes);
    free(problem->context);
    free(problem->t);
    free(problem);
}

struct work {
    const struct problem *problem;
    struct local_rank *rank;
    struct answer *answer;
    struct loss loss;
    int64_t pairs;
    int r;
};

static void predict(struct pass *pass, const struct part *part, struct answer *answer)
{
    const int64_t outputs = pass->model->outputs;
    const bool video = pass->model->shape.input == INPUT_PATCHES;

    for (struct rows rows = {0}; rows_next(part, &rows);) {
        memcpy(answer->predicted + rows.global * outputs, head_forward(pass, &rows),
               (size_t)(rows.count * outputs) * sizeof(float));
        if (video) {
            memcpy(answer->noised + rows.global * PATCH_VALUES,
                   pass->noised + rows.row * PATCH_VALUES,
                   (size_t)(rows.count * PATCH_VALUES) * sizeof(float));
        }
    }
}

/* What the rank has of a whole's @size bytes a token. */
static void *rows_cut(const struct part *part, const uint8_t *whole, int64_t size)
{
    uint8_t *own = zeroed((size_t)(part->rows * size), 1);

    for (struct rows rows = {0}; rows_next(part, &rows);) {
        memcpy(own + rows.row * size, whole + rows.global * size, (size_t)(rows.count * size));
    }
    return own;
}

/* The byte behind each of the own ones, or -1 behind a sequence's last. */
static int16_t *labels_new(const struct problem *problem, const struct part *part)
{
    int16_t *labels = zeroed((size_t)part->rows, sizeof(*labels));

    for (struct rows rows = {0}; rows_next(part, &rows);) {
        int64_t tokens = grid_tokens(&problem->grids[rows.sequence]);

        for (int64_t i = 0; i < rows.count; i++) {
            bool last = rows.position + i == tokens - 1;

            labels[rows.row + i] = last ? -1 : problem->bytes[rows.global + i + 1];
        }
    }
    return labels;
}

static struct loss loss_backward(struct work *work, struct pass *pass, const uint8_t *pixels)
{
    const struct problem *problem = work->problem;
    const struct part *part = &work->rank->shards[SEQSYNC_SPACE_TOKENS].part;
    int16_t *labels = labels_new(problem, part);
    struct loss loss;

    if (problem->model->shape.input == INPUT_BYTES) {
        loss = predict_loss_backward(pass, part, &work->rank->link, labels);
    } else {
        loss = flow_loss_backward(pass, part, &work->rank->link, pixels, problem->t);
    }
    free(labels);
    return loss;
}

static int work_pass(struct work *work, struct pass *pass, const uint8_t *pixels)
{
    const struct problem *problem = work->problem;
    struct local_rank *rank = work->rank;
    const struct part *part = &rank->shards[SEQSYNC_SPACE_TOKENS].part;
    int r = pass_forward(pass, part, &rank->link, problem->t);

    if (r < 0) {
        return r;
    }
    work->loss = loss_backward(work, pass, pixels);
    r = pass_backward(pass, part, &rank->link, work->loss.count);
    if (r < 0) {
        return r;
    }
    predict(pass, part, work->answer);
    work->pairs = pass_pairs(pass);
    return 0;
}

static int work_load(struct work *work, struct pass *pass, const uint8_t *pixels)
{
    const struct problem *problem = work->problem;
    const struct part *part = &work->rank->shards[SEQSYNC_SPACE_TOKENS].part;
    uint8_t *bytes = rows_cut(part, problem->bytes, 1);
    int r = pass_resize(pass, part);

    if (r == 0) {
        pass->grids = problem->grids;
        if (problem->model->shape.input == INPUT_BYTES) {
            memcpy(pass->bytes, bytes, (size_t)part->rows);
        } else {
            flow_noise(pass, part, pixels, problem->t, problem->seed);
        }
    }
    if (r == 0 && part->context) {
        uint8_t *context = rows_cut(part->context, problem->context, 1);

        memcpy(pass->context_bytes, context, (size_t)part->context->rows);
        free(context);
    }
    free(bytes);
    return r;
}

static void *work_run(void *argument)
{
    struct work *work = argument;
    const struct problem *problem = work->problem;
    struct grid longest = {1, 1, 1};
    uint8_t *pixels =
        rows_cut(&work->rank->shards[SEQSYNC_SPACE_TOKENS].part, problem->pixels, PATCH_VALUES);
    struct pass pass;

    for (uint32_t s = 0; s < problem->sequences; s++) {
        const struct grid *grid = &problem->grids[s];

        longest.t = grid->t > longest.t ? grid->t : longest.t;
        longest.t = problem->contexts[s] > longest.t ? (int32_t)problem->contexts[s] : longest.t;
        longest.h = grid->h > longest.h ? grid->h : longest.h;
        longest.w = grid->w > longest.w ? grid->w : longest.w;
    }
    work->r = pass_init(&pass, problem->model, problem->sequences, &longest);
    if (work->r == 0) {
        work->r = work_load(work, &pass, pixels);
        if (work->r == 0) {
            work->r = work_pass(work, &pass, pixels);
        }
        pass_deinit(&pass);
    }
    free(pixels);
    return NULL;
}

static void answer_add(struct answer *answer, const struct model *model, const struct work *work)
{
    answer->loss += work->loss.sum;
    answer->count += work->loss.count;
    answer->pairs += work->pairs;
    for (uint32_t b = 0; b < model->bucket_count; b++) {
        answer->counts[b] += work->rank->counts[b];
        for (size_t i = 0; i < model->elements[b]; i++) {
            answer->gradient[b][i] += (double)work->rank->gradients[b][i];
        }
    }
}

struct answer *problem_solve(const struct problem *problem, uint32_t ranks, const uint32_t *owner)
{
    const struct model *model = problem->model;
    struct local_world *world = local_world_new(problem, ranks, owner);
    struct answer *answer = zeroed(1, sizeof(*answer));
    struct work work[TEST_RANKS_MAX];
    pthread_t thread[TEST_RANKS_MAX];

    answer->buckets = model->bucket_count;
    answer->noised = zeroed((size_t)problem->tokens * PATCH_VALUES, sizeof(float));
    answer->predicted = zeroed((size_t)(problem->tokens * model->outputs), sizeof(float));
    answer->counts = zeroed(model->bucket_count, sizeof(*answer->counts));
    answer->gradient = values_new(model);
    for (uint32_t b = 0; b < model->bucket_count; b++) {
        memset(answer->gradient[b], 0, model->elements[b] * sizeof(**answer->gradient));
    }
    for (uint32_t i = 0; i < ranks; i++) {
        work[i] = (struct work){.problem = problem, .rank = &world->rank[i], .answer = answer};
        assert(pthread_create(&thread[i], NULL, work_run, &work[i]) == 0);
    }
    for (uint32_t i = 0; i < ranks; i++) {
        pthread_join(thread[i], NULL);
        assert(work[i].r == 0);
        answer_add(answer, model, &work[i]);
    }
    local_world_free(world);
    return answer;
}

struct answer *answer_free(struct answer *answer)
{
    free(answer->noised);
    free(answer->predicted);
    free(answer->counts);
    values_free(answer->gradient);
    free(answer);
    return NULL;
}

double **values_new(const struct model *model)
{
    double **values = zeroed(model->bucket_count, sizeof(*values));

    values[0] = zeroed(model->elements_total, sizeof(**values));
    for (uint32_t b = 0; b < model->bucket_count; b++) {
        if (b > 0) {
            values[b] = values[b - 1] + model->elements[b - 1];
        }
        for (size_t i = 0; i < model->elements[b]; i++) {
            values[b][i] = (double)model->values[b][i];
        }
    }
    return values;
}

void values_free(double **values)
{
    free(values[0]);
    free(values);
}

double problem_reference(const struct problem *problem, const struct answer *noised,
                         double *const *values, double *prediction)
{
    int64_t n = problem->tokens * PATCH_VALUES;
    double *input = zeroed((size_t)n, sizeof(*input));
    double *clean = zeroed((size_t)n, sizeof(*clean));
    double **own = values ? NULL : values_new(problem->model);
    double loss;

    for (int64_t i = 0; i < n; i++) {
        input[i] = (double)noised->noised[i];
        clean[i] = (double)problem->pixels[i] * 2 / 255 - 1;
    }
    loss = reference_loss(problem, values ? values : own, input, clean, prediction);
    free(input);
    free(clean);
    if (own) {
        values_free(own);
    }
    return loss;
}
