#include <stdio.h>
#include <time.h>

#include "client/trainer/learn/noise.h"
#include "client/trainer/trainer.h"

static uint64_t clock_ns(clockid_t clock)
{
    struct timespec now;

    clock_gettime(clock, &now);
    return (uint64_t)now.tv_sec * 1000000000u + (uint64_t)now.tv_nsec;
}

static uint64_t now_ns(void)
{
    return clock_ns(CLOCK_MONOTONIC);
}

static uint64_t waited_ns(const struct trainer *trainer)
{
    struct seqsync_session_counters counters;

    seqsync_session_counters(trainer->session, &counters);
    return counters.wait_ns;
}

static uint64_t step_seed(const struct trainer *trainer, int64_t step)
{
    return seqsync_random_u64(trainer->options->seed, STREAM_STEP, (uint64_t)step);
}

/* The batch of the step that begins: it waits already, unless this is the first one. */
static void batch_take(struct trainer *trainer, uint64_t seed)
{
    const struct sequences last = trainer->sequences;

    if (trainer->coming.count == 0) {
        trainer->task->choose(trainer, seed, &trainer->sequences);
        return;
    }
    trainer->sequences = trainer->coming;
    trainer->coming = last;
    trainer->coming.count = 0;
}

/* Forward and backward. The buckets have left when it returns; *ret_loss is the mean of all ranks.
 */
static int compute(struct trainer *trainer, int64_t step, double *ret_loss)
{
    const uint64_t seed = step_seed(trainer, step);
    struct loss loss;
    double sums[2];
    int r;

    batch_take(trainer, seed);
    r = trainer_step_begin(trainer, seed);
    /* Two thirds of the step are left to plan the next one in. */
    if (r == 0 && step + 1 < trainer->progress.steps) {
        r = trainer_announce(trainer, step_seed(trainer, step + 1));
    }
    if (r) {
        return r;
    }
    loss = trainer->task->loss_backward(trainer);
    r = pass_backward(&trainer->pass, &trainer->link.part, &trainer->link.link, loss.count);
    if (r < 0) {
        return trainer_fail_status(trainer, r, "compute the backward pass");
    }
    sums[0] = loss.sum;
    sums[1] = (double)loss.count;
    r = trainer_sum_and_agree(trainer, sums, 2);
    if (r) {
        return r;
    }
    *ret_loss = sums[1] > 0 ? sums[0] / sums[1] : 0;
    return 0;
}

/* The update comes after the commit: a step that did not happen everywhere changes nothing. */
static int train_step(struct trainer *trainer, int64_t step, struct progress_step *shown)
{
    int skip = 0;
    int r = compute(trainer, step, &shown->loss);

    if (r) {
        return r;
    }
    r = link_session_means(&trainer->link, trainer->means);
    if (r < 0) {
        return trainer_fail_status(trainer, r, "average the gradients");
    }
    snprintf(trainer->forecasts.strategy, sizeof(trainer->forecasts.strategy), "%s",
             seqsync_step_strategy(trainer->link.step));
    r = trainer_step_commit(trainer, shown->loss, &skip);
    if (r) {
        return r;
    }
    forecasts_add(&trainer->forecasts, trainer->link.predicted_seconds, trainer->link.open_seconds);
    shown->rate = optimizer_rate(&trainer->options->optimizer, trainer->optimizer.steps_done);
    if (skip) {
        trainer->summary.skipped_steps++;
    } else {
        optimizer_step(&trainer->optimizer, trainer->model, trainer->means);
        seqsync_samples_add(&trainer->summary.samples, trainer->sequences.items,
                            trainer->sequences.count);
    }
    trainer->losses.values[trainer->losses.count++] = shown->loss;
    trainer->summary.sequences = (int32_t)trainer->sequences.count;
    trainer->report.rows = (double)trainer->pass.rows;
    trainer->has_stepped = true;
    clock_gettime(CLOCK_REALTIME, &trainer->state_time);
    return 0;
}

static bool is_to_save(const struct trainer *trainer, int64_t steps_done)
{
    const struct options *options = trainer->options;

    return options->save && (steps_done == trainer->progress.steps ||
                             (options->save_every && steps_done % options->save_every == 0));
}

static int steps_train(struct trainer *trainer)
{
    const int64_t first = (int64_t)trainer->losses.count;

    /* What was resumed had all steps, or the former rank 0 was lost before it could save. */
    if (is_to_save(trainer, first) &&
        (first == trainer->progress.steps || (trainer->losses.count > trainer->losses_resumed &&
                                              trainer->losses.count != trainer->steps_saved))) {
        int r = trainer_save(trainer);

        if (r) {
            return r;
        }
    }
    for (int64_t step = first; step < trainer->progress.steps; step++) {
        struct progress_step shown = {.done = step + 1};
        uint64_t step_began = now_ns();
        uint64_t step_waited = waited_ns(trainer);
        int r = train_step(trainer, step, &shown);

        if (r) {
            return r;
        }
        shown.step_ns = now_ns() - step_began;
        shown.wait_ns = waited_ns(trainer) - step_waited;
        trainer->step_seconds[step] = (double)shown.step_ns * 1e-9;
        progress_step(&trainer->progress, &shown);
        if (trainer->stop) {
            return 128 + trainer->stop;
        }
        r = is_to_save(trainer, step + 1) ? trainer_save(trainer) : 0;
        if (r) {
            return r;
        }
    }
    progress_end(&trainer->progress);
    if (trainer->summary.sequences == 0) { /* no step was left to train */
        trainer->summary.sequences = (int32_t)trainer->sequences.count;
    }
    return 0;
}

int trainer_train(struct trainer *trainer)
{
    const uint64_t began = now_ns();
    const uint64_t waited = waited_ns(trainer);
    const uint64_t cpu = clock_ns(CLOCK_PROCESS_CPUTIME_ID);
    const int r = steps_train(trainer);
    const uint64_t elapsed = now_ns() - began;

    trainer->schedule_ns += elapsed;
    trainer->report.train_ns += (double)elapsed;
    trainer->report.wait_ns += (double)(waited_ns(trainer) - waited);
    trainer->report.cpu_ns += (double)(clock_ns(CLOCK_PROCESS_CPUTIME_ID) - cpu);
    return r;
}
