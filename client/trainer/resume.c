/* A training that is saved, and one that goes on from there. */
#include <errno.h>
#include <math.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sysexits.h>

#include "client/trainer/output/checkpoint.h"
#include "client/trainer/output/whole_file.h"
#include "client/trainer/stop.h"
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

static void checkpoint_save(struct trainer *trainer, const char *path)
{
    struct checkpoint checkpoint = checkpoint_of(trainer);

    checkpoint.metadata = trainer->settings;
    trainer->save_error = checkpoint_write(&checkpoint, path);
    if (trainer->save_error == 0) {
        trainer->steps_saved = trainer->losses.count;
    }
}

int trainer_save(struct trainer *trainer)
{
    int r = link_session_take_residual(&trainer->link, trainer->model);

    if (r < 0) {
        return trainer_fail_status(trainer, r, "take what gradients lost on their way");
    }
    if (trainer->rank != 0) {
        return 0;
    }
    checkpoint_save(trainer, trainer->options->save);
    if (trainer_saved(trainer) != 0) {
        progress_warn(&trainer->progress, "step %zu is not saved: %s", trainer->losses.count,
                      trainer->failure.why);
    }
    return 0;
}

/* Several workers may do this at once, so each writes under a name of its own first. */
static void checkpoint_save_alone(struct trainer *trainer)
{
    char own[PATH_MAX + 16];

    (void)snprintf(own, sizeof(own), "%s.%d.new", trainer->options->save,
                   seqsync_session_seat(trainer->session));
    if (!trainer->settings) {
        trainer->settings = trainer_settings(trainer);
    }
    checkpoint_save(trainer, own);
    if (trainer->save_error == 0 && rename(own, trainer->options->save) != 0) {
        trainer->save_error = -errno;
        (void)remove(own);
    }
}

static bool is_later(struct timespec a, struct timespec b)
{
    return a.tv_sec != b.tv_sec ? a.tv_sec > b.tv_sec : a.tv_nsec > b.tv_nsec;
}

/* On rank 0, or on any worker that is @alone. A run that has trained nothing does not replace a
 * file, which may hold more. */
static void last_step_save(struct trainer *trainer, const char *cause, bool alone)
{
    const char *path = trainer->options->save;
    const size_t steps = trainer->losses.count;
    struct stat status;

    if (steps == trainer->losses_resumed && stat(path, &status) == 0) {
        progress_warn(&trainer->progress, "stopped by %s before a new step; %s is unchanged", cause,
                      path);
        return;
    }
    /* The job may have gone on without this worker. */
    if (alone && stat(path, &status) == 0 && is_later(status.st_mtim, trainer->state_time)) {
        progress_warn(&trainer->progress, "stopped by %s; %s was saved after step %zu and is kept",
                      cause, path, steps);
        return;
    }
    if (alone) {
        checkpoint_save_alone(trainer);
    } else if (steps == trainer->losses_resumed || steps != trainer->steps_saved) {
        checkpoint_save(trainer, path);
    }
    if (trainer->save_error == 0) {
        progress_warn(&trainer->progress, "stopped by %s after step %zu of %lld; saved to %s",
                      cause, steps, (long long)trainer->progress.steps, path);
    }
}

int trainer_stop(struct trainer *trainer, int code)
{
    const bool together = code > 128; /* all ranks are between the same two steps */
    const int caught = trainer->stop ? trainer->stop : stop_signal();
    /* A worker of an elastic job cannot know whether rank 0 is still there. */
    const bool alone = trainer->options->min_ranks && !together;
    const bool gave_up = trainer->is_rejoining && trainer->failure.status == SEQSYNC_ERR_TIMEOUT;
    int r;

    if (!caught && !gave_up && trainer->failure.status != SEQSYNC_ERR_SHUTDOWN) {
        return code;
    }
    /* If this fails, the parameters are still worth saving. */
    if (together && link_session_take_residual(&trainer->link, trainer->model) < 0) {
        trainer->link.owes = false;
    }
    if ((trainer->rank == 0 || alone) && trainer->options->save) {
        last_step_save(trainer,
                       caught == SIGINT ? "SIGINT"
                       : caught         ? "SIGTERM"
                       : gave_up        ? "a timeout"
                                        : "the daemon's shutdown",
                       alone);
    }
    /* The others wait for the file, since launchers end a job when its first rank exits. */
    r = trainer_saved(trainer);
    if (together) {
        r = trainer_follow(trainer, r, "save the training");
    }
    if (r && r != EX_TEMPFAIL && r != EX_UNAVAILABLE) {
        return r;
    }
    /* The signal may also have ended a rank, a daemon or ffmpeg. Other failures are reported. */
    return caught &&
                   (together || code == EX_TEMPFAIL || code == EX_UNAVAILABLE || code == EX_NOINPUT)
               ? 128 + caught
               : code;
}

static int resume_fail(struct trainer *trainer, int r, const char *error)
{
    const char *path = trainer->options->resume;
    struct failure *failure = &trainer->failure;
    int code = trainer_fail_errno(trainer, r, "resume the training", path);

    if (r == -ENOENT) {
        snprintf(failure->hint, sizeof(failure->hint), "%s",
                 "check the path; --checkpoint FILE resumes only if the file exists");
    }
    if (!error[0]) {
        return r == -ENOMEM ? code : EX_NOINPUT;
    }
    snprintf(failure->why, sizeof(failure->why), "%.300s %s", path, error);
    snprintf(failure->hint, sizeof(failure->hint), "%s",
             r == -EINVAL    ? "the options with which it was saved"
             : r == -ERANGE  ? "more --steps, or a later --stop-after"
             : r == -ENOTSUP ? "the version of seqsync-trainer that wrote it"
                             : "an intact file that --save has written");
    return EX_DATAERR;
}

/* A link to a file that is missing, as on a disk that is not mounted, is no reason to start anew.
 */
static bool is_first_run(const struct options *options)
{
    struct stat status;

    return options->checkpoint && lstat(options->checkpoint, &status) != 0 && errno == ENOENT;
}

static int checkpoint_load(struct trainer *trainer)
{
    const char *path = trainer->options->resume;
    struct checkpoint checkpoint = checkpoint_of(trainer);
    int r = checkpoint_read(&checkpoint, (size_t)trainer->progress.steps, path);

    trainer->link.residual = checkpoint.residual;
    trainer->link.owes = checkpoint.residual != NULL;
    if (r == 0 && trainer->link.owes && trainer->options->min_ranks) {
        (void)snprintf(checkpoint.error, sizeof(checkpoint.error),
                       "holds a residual of --wire int8, which a job with --min-ranks cannot keep");
        r = -EINVAL;
    }
    if (r == 0) {
        progress_say(
            &trainer->progress, "resuming from %s after step %zu%s", path, trainer->losses.count,
            checkpoint.metadata ? "" : "; its format records no data or options to compare");
        trainer_settings_compare(trainer, checkpoint.metadata);
    }
    json_decref(checkpoint.metadata);
    return r < 0 ? resume_fail(trainer, r, checkpoint.error) : 0;
}

int trainer_resume(struct trainer *trainer)
{
    struct optimizer *optimizer = &trainer->optimizer;
    const bool first_run = trainer->rank == 0 && is_first_run(trainer->options);
    int64_t counts[6] = {[3] = first_run}; /* of rank 0; the others add nothing */
    int r = trainer->rank == 0 && !first_run ? checkpoint_load(trainer) : 0;

    r = trainer_follow(trainer, r, "resume the training");
    if (r) {
        return r;
    }
    if (trainer->rank == 0) {
        counts[0] = (int64_t)trainer->losses.count;
        counts[1] = optimizer->steps_done;
        counts[2] = trainer->link.owes;
        counts[4] = (int64_t)trainer->summary.samples.count;
        counts[5] = (int64_t)trainer->summary.samples.digest;
    }
    r = trainer_sum_words(trainer, counts, 6);
    if (r) {
        return r;
    }
    if (counts[3]) {
        progress_say(&trainer->progress, "%s does not exist yet; starting at step 1",
                     trainer->options->resume);
        return trainer_start(trainer);
    }
    trainer->losses.count = trainer->losses_resumed = (size_t)counts[0];
    optimizer->steps_done = counts[1];
    trainer->link.owes = counts[2] != 0;
    trainer->summary.samples.count = (uint64_t)counts[4];
    trainer->summary.samples.digest = (uint64_t)counts[5];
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
