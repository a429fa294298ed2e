#include "client/trainer/trainer.h"

#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sysexits.h>

#include <seqsync/attention.h>
#include <seqsync/collective.h>
#include <seqsync/parameter.h>

#include "client/trainer/kernels/blas.h"
#include "client/trainer/learn/start.h"
#include "client/trainer/output/memory.h"
#include "client/trainer/stop.h"

#define AGREE_VALUES_MAX 8

static int64_t steps_to_train(const struct options *options)
{
    return options->optimizer.steps < options->stop_after ? options->optimizer.steps
                                                          : options->stop_after;
}

/* Rank 0 has the last completed step in memory, and can save it without the others. */
static int step_is_abandoned(void *context)
{
    const struct trainer *trainer = context;

    if (trainer->is_rejoining) {
        return stop_signal();
    }
    return trainer->rank == 0 && !trainer->stop && stop_is_overdue();
}

static int join(struct trainer *trainer)
{
    struct seqsync_session_options session_options;
    int r;

    seqsync_session_options_init(&session_options);
    session_options.nonfinite = trainer->options->nonfinite;
    session_options.min_ranks = (uint32_t)trainer->options->min_ranks;
    r = seqsync_session_open_interruptible(&session_options,
                                           trainer->options->save ? step_is_abandoned : NULL,
                                           trainer, &trainer->session);
    if (r == 0) {
        return 0;
    }
    const int code = trainer_fail_status(trainer, r, "join the job");
    if (r == SEQSYNC_ERR_INVALID && session_options.min_ranks) {
        snprintf(trainer->failure.hint, sizeof(trainer->failure.hint), "%s",
                 "the same --min-ranks on all workers, and no more than there are workers");
    }
    return code;
}

int trainer_files_open(struct trainer *trainer)
{
    const char *reference = trainer->options->reference_losses;
    int r;

    if (trainer->files_are_open) {
        return 0;
    }
    if (!trainer->settings && (trainer->options->save || trainer->options->resume)) {
        trainer->settings = trainer_settings(trainer);
        if (!trainer->settings) {
            return trainer_fail_errno(trainer, -ENOMEM, "record the options", "memory");
        }
    }
    r = trainer_out_make(trainer);
    if (r) {
        return r;
    }
    r = reference ? losses_read(reference, &trainer->reference) : 0;
    trainer->files_are_open = r == 0;
    return r < 0 ? trainer_fail_errno(trainer, r, "read the reference losses", reference) : 0;
}

int trainer_share(struct trainer *trainer, float *const *values)
{
    int r = trainer->rank == 0
                ? seqsync_parameter_publish(trainer->session, (const float *const *)values)
                : seqsync_parameter_pull(trainer->session, 0, values);

    return r < 0 ? trainer_fail_status(trainer, r, "share the starting parameters") : 0;
}

static bool sequences_init(struct sequences *sequences, uint32_t most)
{
    sequences->most = most;
    sequences->items = calloc(most, sizeof(*sequences->items));
    sequences->grids = calloc(most, sizeof(*sequences->grids));
    sequences->t = calloc(most, sizeof(*sequences->t));
    return sequences->items && sequences->grids && sequences->t;
}

static void sequences_deinit(struct sequences *sequences)
{
    free(sequences->items);
    free(sequences->grids);
    free(sequences->t);
}

int trainer_sequences_make(struct trainer *trainer, uint32_t most)
{
    if (!sequences_init(&trainer->sequences, most) || !sequences_init(&trainer->coming, most)) {
        return trainer_fail_errno(trainer, -ENOMEM, "make room for the batch", "memory");
    }
    return 0;
}

static int arrays_make(struct trainer *trainer)
{
    const struct options *options = trainer->options;
    int r;

    trainer->means = calloc(trainer->model->bucket_count, sizeof(*trainer->means));
    trainer->losses.values =
        calloc((size_t)steps_to_train(options) + 1, sizeof(*trainer->losses.values));
    trainer->step_seconds =
        calloc((size_t)steps_to_train(options) + 1, sizeof(*trainer->step_seconds));
    if (!trainer->means || !trainer->losses.values || !trainer->step_seconds) {
        return trainer_fail_errno(trainer, -ENOMEM, "make room for the training", "memory");
    }
    r = optimizer_init(&trainer->optimizer, trainer->model, &options->optimizer);
    if (r < 0) {
        return trainer_fail_errno(trainer, r, "make room for the optimizer", "memory");
    }
    r = pass_init(&trainer->pass, trainer->model, trainer->sequences.most, &trainer->longest);
    if (r < 0) {
        return trainer_fail_errno(trainer, -ENOMEM, "make room for the activations", "memory");
    }
    return 0;
}

/* What needs no other rank, so that a wrong option ends a worker before it joins. */
static int prepare(struct trainer *trainer)
{
    int r;

    trainer->model = model_new(&trainer->options->shape);
    if (!trainer->model) {
        return trainer_fail_errno(trainer, -ENOMEM, "make room for the parameters", "memory");
    }
    r = trainer->task->init(trainer);
    if (r) {
        return r;
    }
    return arrays_make(trainer);
}

static int64_t batch_tokens(const struct sequences *sequences)
{
    int64_t tokens = 0;

    for (uint32_t i = 0; i < sequences->count; i++) {
        tokens += sequences->items[i].tokens;
    }
    return tokens;
}

int trainer_init(struct trainer *trainer, const struct options *options)
{
    int r;

    *trainer = (struct trainer){.options = options,
                                .task = options->task == TASK_TEXT ? &task_text : &task_video};
    blas_avoid_fallback();
    seqsync_attention_init();
    r = prepare(trainer);
    return r ? r : join(trainer);
}

/* Only rank 0 uses files: other nodes need not have them. What is written after the last step is
 * tried now, while there is nothing to lose. */
static int state_make(struct trainer *trainer)
{
    int r = 0;

    if (trainer->rank == 0) {
        r = trainer_files_open(trainer);
        r = r ? r : trainer_save_try(trainer);
    }
    r = trainer_follow(trainer, r, "open the files");
    if (r == 0) {
        r = trainer->options->resume ? trainer_resume(trainer) : trainer_start(trainer);
    }
    trainer->has_state = r == 0;
    return r;
}

/* Makes a new session ready for its first step. */
static int generation_begin(struct trainer *trainer)
{
    const struct options *options = trainer->options;
    int r;

    trainer->rank = seqsync_session_rank(trainer->session);
    trainer->world_size = seqsync_session_world_size(trainer->session);
    trainer->coming.count = 0;
    trainer->save_error = 0;
    trainer->is_trained = false;
    trainer->task->choose(trainer, options->seed, &trainer->sequences);
    progress_init(&trainer->progress, trainer->rank == 0 && !options->quiet,
                  steps_to_train(options), batch_tokens(&trainer->sequences));
    link_session_deinit(&trainer->link);
    r = link_session_init(&trainer->link, trainer->session, trainer->model, options->split,
                          options->wire);
    if (r < 0) {
        return trainer_fail_status(trainer, r, "register the model");
    }
    trainer->link.is_abandoned = step_is_abandoned;
    trainer->link.abandon_context = trainer;
    r = options->min_ranks ? trainer_synchronize(trainer) : 0;
    if (r == 0 && !trainer->has_state) {
        r = state_make(trainer);
    } else if (r == 0 && trainer->rank == 0 && trainer_files_open(trainer) != 0) {
        /* The training is worth more now, and another worker may be rank 0 at its end. */
        progress_warn(&trainer->progress, "warning: %s: %s", trainer->failure.what,
                      trainer->failure.why);
    }
    if (r == 0) {
        clock_gettime(CLOCK_REALTIME, &trainer->state_time);
    }
    return r;
}

int trainer_start(struct trainer *trainer)
{
    /* All ranks start from rank 0's bits, though all could compute them: the digests are compared.
     */
    if (trainer->rank == 0) {
        model_start(trainer->model, trainer->options->seed);
    }
    return trainer_share(trainer, trainer->model->values);
}

void trainer_deinit(struct trainer *trainer)
{
    pass_deinit(&trainer->pass);
    optimizer_deinit(&trainer->optimizer);
    link_session_deinit(&trainer->link);
    trainer->session = seqsync_session_close(trainer->session);
    trainer->model = model_free(trainer->model);
    trainer->task->deinit(trainer);
    sequences_deinit(&trainer->sequences);
    sequences_deinit(&trainer->coming);
    free(trainer->means);
    free(trainer->losses.values);
    free(trainer->step_seconds);
    free(trainer->reference.values);
    json_decref(trainer->settings);
}

/* Values of 8 bytes each, in pieces of what one all-reduce takes. */
static int sum_pieces(struct trainer *trainer, void *values, size_t count, enum seqsync_dtype dtype)
{
    const size_t most = SEQSYNC_ALL_REDUCE_BYTES_MAX / sizeof(uint64_t);

    for (size_t at = 0; at < count; at += most) {
        size_t n = count - at < most ? count - at : most;
        int r =
            seqsync_all_reduce(trainer->session, (uint64_t *)values + at, n, dtype, SEQSYNC_SUM);

        if (r < 0) {
            return trainer_fail_status(trainer, r, "sum over the ranks");
        }
    }
    return 0;
}

int trainer_sum(struct trainer *trainer, double *values, size_t count)
{
    return sum_pieces(trainer, values, count, SEQSYNC_F64);
}

int trainer_sum_words(struct trainer *trainer, int64_t *words, size_t count)
{
    return sum_pieces(trainer, words, count, SEQSYNC_I64);
}

int trainer_follow(struct trainer *trainer, int code, const char *doing)
{
    struct failure *failure = &trainer->failure;
    const struct failure own = *failure;
    int64_t shared = code;
    int r = trainer_sum_words(trainer, &shared, 1);

    if (code) {
        *failure = own;
        return code;
    }
    if (r == 0 && shared) {
        *failure = (struct failure){.why = "this failed on rank 0", .hint = "see rank 0's output"};
        snprintf(failure->what, sizeof(failure->what), "cannot %s", doing);
    }
    return r ? r : (int)shared;
}

int trainer_sum_and_agree(struct trainer *trainer, double *values, size_t count)
{
    const int caught = stop_signal();
    double all[2 + AGREE_VALUES_MAX] = {caught == SIGTERM, caught == SIGINT};
    int r;

    memcpy(all + 2, values, count * sizeof(*values));
    r = trainer_sum(trainer, all, 2 + count);
    if (r == 0) {
        const double min_ranks = (double)trainer->options->min_ranks;
        const bool only_some =
            min_ranks > 0 && all[1] == 0 && trainer->world_size - all[0] >= min_ranks;

        memcpy(values, all + 2, count * sizeof(*values));
        trainer->is_preempted = only_some && caught;
        trainer->stop = only_some ? caught : all[0] > 0 ? SIGTERM : all[1] > 0 ? SIGINT : 0;
    }
    return r;
}

static struct seqsync_batch batch_of(const struct trainer *trainer,
                                     const struct sequences *sequences, uint64_t seed)
{
    return (struct seqsync_batch){.size = sizeof(struct seqsync_batch),
                                  .sequences = sequences->items,
                                  .sequence_count = sequences->count,
                                  .placement = trainer->options->placement,
                                  .context_role = trainer->options->context_role,
                                  .seed = seed,
                                  .content_digest = sequences->digest};
}

int trainer_announce(struct trainer *trainer, uint64_t seed)
{
    struct seqsync_batch batch;
    int r;

    trainer->task->choose(trainer, seed, &trainer->coming);
    if (seqsync_session_local_rank(trainer->session) != 0) {
        return 0; /* one word to each daemon is enough */
    }
    batch = batch_of(trainer, &trainer->coming, seed);
    r = seqsync_step_announce(trainer->session, &batch);
    return r < 0 ? trainer_fail_status(trainer, r, "announce a batch") : 0;
}

int trainer_step_begin(struct trainer *trainer, uint64_t seed)
{
    const struct sequences *sequences = &trainer->sequences;
    const struct part *part = &trainer->link.part;
    const struct seqsync_batch batch = batch_of(trainer, sequences, seed);
    int r = link_session_begin(&trainer->link, &batch);

    if (r < 0) {
        return trainer_fail_status(trainer, r, "begin a step");
    }
    r = pass_resize(&trainer->pass, part);
    if (r < 0) {
        return trainer_fail_errno(trainer, r, "make room for the tokens", "memory");
    }
    r = trainer->task->load(trainer, seed);
    if (r) {
        return r;
    }
    trainer->pass.grids = sequences->grids;
    r = pass_forward(&trainer->pass, part, &trainer->link.link, sequences->t);
    return r < 0 ? trainer_fail_status(trainer, r, "compute the forward pass") : 0;
}

int trainer_step_commit(struct trainer *trainer, double loss, int *ret_skip)
{
    struct seqsync_attestation attestation = {
        .size = sizeof(attestation),
        .tokens = trainer->pass.rows,
        .area = pass_pairs(&trainer->pass),
        .parameter_digest = link_session_digest(&trainer->link, trainer->model),
        .loss = loss,
    };
    struct memory memory = memory_read();
    int r;

    if ((double)memory.private_bytes > trainer->report.private_bytes) {
        trainer->report.private_bytes = (double)memory.private_bytes;
    }
    r = link_session_commit(&trainer->link, &attestation, ret_skip);
    return r < 0 ? trainer_fail_status(trainer, r, "commit a step") : 0;
}

int trainer_step_forgo(struct trainer *trainer, double *sums, size_t count)
{
    int skip;
    int r = link_session_forgo(&trainer->link);

    if (r < 0) {
        return trainer_fail_status(trainer, r, "end an evaluation");
    }
    r = trainer_sum_and_agree(trainer, sums, count);
    if (r == 0) {
        r = trainer_step_commit(trainer, sums[1] > 0 ? sums[0] / sums[1] : 0, &skip);
    }
    return r == 0 && trainer->stop ? 128 + trainer->stop : r;
}

static int train_and_evaluate(struct trainer *trainer)
{
    const struct options *options = trainer->options;
    const int nodes = seqsync_session_node_count(trainer->session);
    int r;

    progress_say(&trainer->progress,
                 "%lld tokens on %d worker%s and %d node%s, %.2f million parameters",
                 (long long)trainer->progress.tokens, trainer->world_size,
                 trainer->world_size == 1 ? "" : "s", nodes, nodes == 1 ? "" : "s",
                 (double)trainer->model->elements_total * 1e-6);
    if (options->evaluation && !trainer->first_evaluations) {
        r = trainer->task->evaluate(trainer, /* last= */ false);
        if (r) {
            return r;
        }
        trainer->first_evaluations = 1;
    }
    r = trainer_train(trainer);
    if (r) {
        return r;
    }
    return options->evaluation ? trainer->task->evaluate(trainer, /* last= */ true) : 0;
}

/* @cause ended the generation before; its status is 0 if there was none. */
static int generation_run(struct trainer *trainer, const struct failure *cause)
{
    const struct options *options = trainer->options;
    int r = generation_begin(trainer);

    if (r) {
        return r;
    }
    if (options->save) {
        stop_catch();
    }
    if (options->min_ranks) {
        progress_warn(&trainer->progress, "generation %llu: rank %d of %d, from step %zu%s%s",
                      (unsigned long long)seqsync_session_generation(trainer->session),
                      trainer->rank, trainer->world_size, trainer->losses.count,
                      cause->status ? "; cause: " : "", cause->why);
    }
    r = train_and_evaluate(trainer);
    if (r) {
        return r;
    }
    trainer->is_trained = true;
    r = trainer_report(trainer);
    if (trainer->save_error < 0 && !(options->min_ranks && trainer->failure.status)) {
        r = trainer_saved(trainer);
    }
    /* No worker of an elastic job succeeds before rank 0 has written everything. */
    return options->min_ranks && !trainer->failure.status
               ? trainer_follow(trainer, r, "write the results")
               : r;
}

int trainer_run(struct trainer *trainer)
{
    struct failure cause = {0};
    int r;

    while ((r = generation_run(trainer, &cause)) != 0 && trainer->options->min_ranks &&
           seqsync_is_recoverable(trainer->failure.status) && !trainer->stop && !stop_signal()) {
        cause = trainer->failure;
        cause.why[strcspn(cause.why, ";")] = '\0'; /* the advice is for a job that has ended */
        trainer->failure = (struct failure){0};
        trainer->is_rejoining = true;
        if (cause.status != SEQSYNC_ERR_REGROUP) {
            progress_warn(&trainer->progress, "waiting for the job to re-form; see seqctl jobs");
        }
        r = seqsync_session_reopen(&trainer->session);
        if (r < 0) {
            r = trainer_fail_status(trainer, r, "rejoin the job");
            break;
        }
        trainer->is_rejoining = false;
    }
    if (trainer->is_preempted && r > 128) {
        progress_warn(&trainer->progress, "left on SIGTERM after step %zu; the job goes on",
                      trainer->losses.count);
        return r;
    }
    /* After a loss, the last step may not have been saved. */
    const bool is_saved =
        trainer->is_trained && !(trainer->options->min_ranks && trainer->failure.status);

    return r && trainer->has_state && !is_saved ? trainer_stop(trainer, r) : r;
}
