/* A training that is saved, and one that goes on from there. */
#include <errno.h>
#include <math.h>
#include <stdio.h>
#include <string.h>
#include <sysexits.h>

#include "client/trainer/output/checkpoint.h"
#include "client/trainer/output/whole_file.h"
#include "client/trainer/trainer.h"

static struct checkpoint checkpoint_of(struct trainer *trainer)
{
    return (struct checkpoint){.model = trainer->model,
                               .optimizer = &trainer->optimizer,
                               .losses = &trainer->losses,
                               .samples = &trainer->summary.samples,
                               .residual = trainer->link.owes ? trainer->link.residual : NULL};
}

int trainer_saved(struct trainer *trainer)
{
    const int r = trainer->save_error;

    return r < 0 ? trainer_fail_errno(trainer, r, "save the training", trainer->options->save) : 0;
}

int trainer_save_try(struct trainer *trainer)
{
    if (trainer->options->save) {
        trainer->save_error = whole_file_try(trainer->options->save);
    }
    return trainer_saved(trainer);
}

int trainer_save(struct trainer *trainer)
{
    struct checkpoint checkpoint;
    int r = link_session_take_residual(&trainer->link, trainer->model);

    if (r < 0) {
        return trainer_fail_status(trainer, r, "take what gradients lost on their way");
    }
    if (trainer->rank != 0) {
        return 0;
    }
    checkpoint = checkpoint_of(trainer);
    trainer->save_error = checkpoint_write(&checkpoint, trainer->options->save);
    if (trainer_saved(trainer) != 0) {
        progress_warn(&trainer->progress, "step %zu is not saved: %s", trainer->losses.count,
                      trainer->failure.why);
    }
    return 0;
}

static int resume_fail(struct trainer *trainer, int r)
{
    const char *path = trainer->options->resume;
    struct failure *failure = &trainer->failure;
    int code = trainer_fail_errno(trainer, r, "resume the training", path);

    switch (r) {
    case -EBADMSG:
        snprintf(failure->why, sizeof(failure->why), "%.300s is no checkpoint, or not whole", path);
        snprintf(failure->hint, sizeof(failure->hint), "a file that --save has written");
        return EX_DATAERR;
    case -EINVAL:
        snprintf(failure->why, sizeof(failure->why), "%.300s is of a model of another shape", path);
        snprintf(failure->hint, sizeof(failure->hint), "the options with which it was saved");
        return EX_DATAERR;
    case -ERANGE:
        snprintf(failure->why, sizeof(failure->why), "%.300s has more steps than are asked for",
                 path);
        snprintf(failure->hint, sizeof(failure->hint), "more --steps, or a later --stop-after");
        return EX_DATAERR;
    case -ENOMEM:
        return code;
    default:
        return EX_NOINPUT;
    }
}

static int checkpoint_load(struct trainer *trainer)
{
    struct checkpoint checkpoint = checkpoint_of(trainer);
    int r = checkpoint_read(&checkpoint, (size_t)trainer->progress.steps, trainer->options->resume);

    trainer->link.residual = checkpoint.residual;
    trainer->link.owes = checkpoint.residual != NULL;
    return r < 0 ? resume_fail(trainer, r) : 0;
}

int trainer_resume(struct trainer *trainer)
{
    struct optimizer *optimizer = &trainer->optimizer;
    int64_t counts[3] = {0}; /* of rank 0; the others add nothing */
    int r = trainer->rank == 0 ? checkpoint_load(trainer) : 0;

    if (r) {
        return r;
    }
    if (trainer->rank == 0) {
        counts[0] = (int64_t)trainer->losses.count;
        counts[1] = optimizer->steps_done;
        counts[2] = trainer->link.owes;
    }
    r = trainer_sum_words(trainer, counts, 3);
    if (r) {
        return r;
    }
    trainer->losses.count = trainer->losses_resumed = (size_t)counts[0];
    optimizer->steps_done = counts[1];
    trainer->link.owes = counts[2] != 0;
    trainer->summary.skipped_steps = counts[0] - counts[1];
    for (size_t step = 0; step < trainer->losses_resumed; step++) {
        trainer->step_seconds[step] = NAN;
    }
    float *const *const values[] = {trainer->model->values, optimizer->m, optimizer->v};
    for (size_t i = 0; i < 3 && r == 0; i++) {
        r = trainer_share(trainer, values[i]);
    }
    return r;
}
