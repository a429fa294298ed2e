#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>

#include "client/trainer/output/memory.h"
#include "client/trainer/output/picture.h"
#include "client/trainer/output/whole_file.h"
#include "client/trainer/trainer.h"

#define CURVE_WIDTH 720
#define CURVE_HEIGHT 320

static int out_path(struct trainer *trainer, const char *name, char ret[PATH_MAX])
{
    int length = snprintf(ret, PATH_MAX, "%s/%s", trainer->options->out, name);

    return length < PATH_MAX ? 0
                             : trainer_fail_errno(trainer, -ENAMETOOLONG, "write the results",
                                                  trainer->options->out);
}

int trainer_out_make(struct trainer *trainer)
{
    const char *folder = trainer->options->out;
    char path[PATH_MAX];
    int r;

    if (mkdir(folder, 0777) < 0 && errno != EEXIST) {
        return trainer_fail_errno(trainer, -errno, "make the output folder", folder);
    }
    r = out_path(trainer, "summary.json", path);
    if (r) {
        return r;
    }
    r = whole_file_try(path);
    return r < 0 ? trainer_fail_errno(trainer, r, "write the summary", path) : 0;
}

static int curve_write(struct trainer *trainer)
{
    char path[PATH_MAX];
    struct picture picture;
    int r = out_path(trainer, "loss.png", path);

    if (r) {
        return r;
    }
    r = picture_init(&picture, CURVE_WIDTH, CURVE_HEIGHT, 255);
    if (r == 0) {
        picture_curve(&picture, trainer->losses.values, trainer->losses.count);
        r = picture_write(&picture, path);
        picture_deinit(&picture);
    }
    return r < 0 ? trainer_fail_errno(trainer, r, "write the loss curve", path) : 0;
}

static int frames_write(struct trainer *trainer)
{
    char path[PATH_MAX];
    int r = out_path(trainer, "frames.png", path);

    if (r) {
        return r;
    }
    r = gallery_write(&trainer->video.gallery, path);
    return r < 0 ? trainer_fail_errno(trainer, r, "write the restored frames", path) : 0;
}

/* Goes on after a failure, which it returns: what was written is named in the summary. */
static int images_write(struct trainer *trainer, const char *ret_names[2], size_t *ret_count)
{
    int curve = curve_write(trainer);
    int frames = 0;

    *ret_count = 0;
    if (curve == 0) {
        ret_names[(*ret_count)++] = "loss.png";
    }
    if (trainer->video.gallery.count > 0) {
        frames = frames_write(trainer);
        if (frames == 0) {
            ret_names[(*ret_count)++] = "frames.png";
        }
    }
    return curve ? curve : frames;
}

/* Every rank puts its own report in its place, the rest being 0: the sum is the list of all. */
static int reports_gather(struct trainer *trainer, struct rank_report *reports)
{
    struct seqsync_session_counters counters;

    seqsync_session_counters(trainer->session, &counters);
    trainer->report.shared_bytes = (double)counters.shared_bytes;
    trainer->report.resident_bytes = (double)memory_read().resident_bytes;
    if (!trainer->has_stepped) {
        trainer->report.rows = (double)trainer->pass.rows;
    }
    reports[trainer->rank] = trainer->report;
    return trainer_sum(trainer, (double *)reports,
                       (size_t)trainer->world_size * RANK_REPORT_VALUES);
}

static double wait_fraction(const struct rank_report *reports, int32_t count)
{
    double waited = 0;
    double trained = 0;

    for (int32_t i = 0; i < count; i++) {
        waited += reports[i].wait_ns;
        trained += reports[i].train_ns;
    }
    return trained > 0 ? waited / trained : 0;
}

static int results_write(struct trainer *trainer, const struct rank_report *reports)
{
    const char *images[2];
    struct summary *s = &trainer->summary;
    double seconds = (double)trainer->schedule_ns * 1e-9;
    double steps = (double)(trainer->losses.count - trainer->losses_resumed);
    char path[PATH_MAX];
    int pictures;
    int r = trainer_files_open(trainer);

    r = r ? r : out_path(trainer, "summary.json", path);
    if (r) {
        return r;
    }
    pictures = images_write(trainer, images, &s->image_count);
    s->task = trainer->task->name;
    s->nodes = seqsync_session_node_count(trainer->session);
    s->workers = trainer->world_size;
    s->tokens = trainer->progress.tokens;
    s->parameters = (int64_t)trainer->model->elements_total;
    s->distributed = trainer->losses;
    s->step_seconds = trainer->step_seconds;
    s->forecasts = &trainer->forecasts;
    s->single_process = trainer->reference;
    if (trainer->world_size == 1 && !trainer->options->reference_losses) {
        s->single_process = trainer->losses;
    }
    s->tokens_per_second = seconds > 0 ? (double)s->tokens * steps / seconds : 0;
    s->exposed_wait_fraction = wait_fraction(reports, trainer->world_size);
    s->ranks = reports;
    s->images = images;
    r = summary_write(s, path, trainer->options->json && !trainer->has_printed);
    trainer->has_printed |= r == 0;
    return r < 0 ? trainer_fail_errno(trainer, r, "write the summary", path) : pictures;
}

static void results_say(struct trainer *trainer)
{
    const struct summary *s = &trainer->summary;
    const struct forecasts *forecasts = s->forecasts;

    if (s->evaluated && trainer->task->say) {
        trainer->task->say(trainer);
    }
    if (forecasts->count > 0) {
        progress_say(&trainer->progress,
                     "plan: %s; a step takes %.0f ms, predicted %.0f ms, off by %.0f %% on average",
                     forecasts->strategy, 1e3 * forecasts->measured_seconds / forecasts->count,
                     1e3 * forecasts->predicted_seconds / forecasts->count,
                     100 * forecasts->errors / forecasts->count);
    }
    progress_say(&trainer->progress, "%.0f tokens/s, %.1f %% of the time waiting; see %s",
                 s->tokens_per_second, 100 * s->exposed_wait_fraction, trainer->options->out);
}

int trainer_report(struct trainer *trainer)
{
    struct rank_report *reports = calloc((size_t)trainer->world_size, sizeof(*reports));
    int r;

    if (!reports) {
        return trainer_fail_errno(trainer, -ENOMEM, "make room for the reports", "memory");
    }
    r = reports_gather(trainer, reports);
    if (r == 0 && trainer->rank == 0) {
        r = results_write(trainer, reports);
        if (r == 0) {
            results_say(trainer);
        }
    }
    free(reports);
    return r;
}
