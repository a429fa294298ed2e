/* The task of restoring noised video: task_video. */
#include <errno.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sysexits.h>

#include "client/trainer/data/clip.h"
#include "client/trainer/data/digest.h"
#include "client/trainer/learn/flow.h"
#include "client/trainer/learn/noise.h"
#include "client/trainer/trainer.h"

static int32_t longer(int32_t a, int32_t b)
{
    return a > b ? a : b;
}

static void sequence_describe(struct trainer *trainer, const struct scene *scene,
                              struct sequences *sequences)
{
    const struct options *options = trainer->options;
    const bool window = options->mask == SEQSYNC_MASK_WINDOW;
    const bool spatial = options->shape.spatial_temporal;
    const uint32_t i = sequences->count++;
    const struct grid grid = scene_grid(scene);
    const int32_t context = (int32_t)strlen(scene->caption);

    trainer->video.captions[i] = scene->caption;
    sequences->grids[i] = grid;
    trainer->longest.t = longer(trainer->longest.t, longer(grid.t, context));
    trainer->longest.h = longer(trainer->longest.h, grid.h);
    trainer->longest.w = longer(trainer->longest.w, grid.w);
    sequences->items[i] = (struct seqsync_sequence){
        .tokens = grid_tokens(&grid),
        .context_tokens = context,
        .window_left = window ? options->window_left : 0,
        .window_right = window ? options->window_right : 0,
        .sample_id = (uint64_t)i,
        .mask = spatial ? SEQSYNC_MASK_SPATIAL : options->mask,
    };
    if (spatial) {
        sequences->items[i].block_tokens = (int64_t)grid.h * grid.w;
    }
}

/* Every step has the same sequences, with other noise. */
static void video_choose(struct trainer *trainer, uint64_t seed, struct sequences *ret)
{
    const struct options *options = trainer->options;

    ret->count = 0;
    ret->digest = trainer->video.digest;
    for (int32_t i = 0; i < options->scene_count; i++) {
        for (int32_t j = 0; j < options->scenes[i].sequences; j++) {
            sequence_describe(trainer, &options->scenes[i], ret);
        }
    }
    for (uint32_t i = 0; i < ret->count; i++) {
        ret->t[i] = flow_timestep(seed, i);
    }
}

static int clip_fail(struct trainer *trainer, int r, const char *reason)
{
    struct failure *failure = &trainer->failure;

    snprintf(failure->what, sizeof(failure->what), "cannot load the clip");
    snprintf(failure->why, sizeof(failure->why), "%s", reason);
    snprintf(failure->hint, sizeof(failure->hint), "%s",
             r == -ENOENT ? "apt-get install ffmpeg, or --synthetic"
                          : "another --clip or --start, or fewer --frames");
    return EX_NOINPUT;
}

/* Each rank decodes its own node's file: others of the same name are another batch. */
static int clip_digest(struct trainer *trainer)
{
    const char *path = trainer->options->clip;
    char reason[CLIP_REASON_BYTES];
    int r = path ? digest_file(path, &trainer->video.digest) : 0;

    if (r == 0 || strchr(path, '%')) {
        return 0; /* ffmpeg takes "%d.png" for many pictures */
    }
    snprintf(reason, sizeof(reason), "%.200s: %s", path, strerror(-r));
    return clip_fail(trainer, -ENODATA, reason);
}

static int video_init(struct trainer *trainer)
{
    const struct options *options = trainer->options;
    uint32_t count = 0;
    int r = clip_digest(trainer);

    if (r) {
        return r;
    }
    for (int32_t i = 0; i < options->scene_count; i++) {
        count += (uint32_t)options->scenes[i].sequences;
    }
    r = trainer_sequences_make(trainer, count);
    if (r) {
        return r;
    }
    trainer->video.captions = calloc(count, sizeof(*trainer->video.captions));
    if (!trainer->video.captions) {
        return trainer_fail_errno(trainer, -ENOMEM, "make room for the batch", "memory");
    }
    video_choose(trainer, options->seed, &trainer->sequences); /* for the longest */
    return 0;
}

static void video_deinit(struct trainer *trainer)
{
    struct video *video = &trainer->video;

    gallery_deinit(&video->gallery);
    free(video->captions);
    free(video->pixels);
    free(video->chunks);
}

static bool chunks_changed(const struct trainer *trainer)
{
    const struct part *part = &trainer->link.part;
    const struct video *video = &trainer->video;

    if (!video->loaded || part->chunk_count != video->chunk_count) {
        return true;
    }
    for (uint32_t i = 0; i < part->chunk_count; i++) {
        const struct seqsync_chunk *now = &part->chunks[i];
        const struct seqsync_chunk *then = &video->chunks[i];

        if (now->first != then->first || now->count != then->count || now->row != then->row) {
            return true;
        }
    }
    return false;
}

static int scenes_load(struct trainer *trainer)
{
    const struct options *options = trainer->options;
    int64_t first = 0;

    for (int32_t i = 0; i < options->scene_count; i++) {
        const struct scene *scene = &options->scenes[i];
        const struct clip clip = {.path = options->synthetic ? NULL : options->clip,
                                  .start_seconds = scene->start_seconds,
                                  .grid = scene_grid(scene),
                                  .image = scene->frames == 1,
                                  .first = first,
                                  .sequences = scene->sequences};
        char reason[CLIP_REASON_BYTES];
        int r = clip_load(&clip, &trainer->link.part, trainer->video.pixels, reason);

        if (r < 0) {
            return clip_fail(trainer, r, reason);
        }
        if (reason[0] && !trainer->video.warned) {
            progress_warn(&trainer->progress, "warning: %s", reason);
            trainer->video.warned = true;
        }
        first += scene->sequences * grid_tokens(&clip.grid);
    }
    return 0;
}

/* The plan says only now which tokens are ours; it seldom changes its mind. */
static int pixels_load(struct trainer *trainer)
{
    const struct part *part = &trainer->link.part;
    struct video *video = &trainer->video;
    size_t chunk_bytes = (size_t)part->chunk_count * sizeof(*part->chunks);
    int r;

    video->loaded = false;
    free(video->pixels);
    free(video->chunks);
    video->pixels = malloc((size_t)part->rows * PATCH_VALUES + 1);
    video->chunks = malloc(chunk_bytes + 1);
    if (!video->pixels || !video->chunks) {
        return trainer_fail_errno(trainer, -ENOMEM, "make room for the tokens", "memory");
    }
    r = scenes_load(trainer);
    if (r) {
        return r;
    }
    if (part->chunk_count > 0) {
        memcpy(video->chunks, part->chunks, chunk_bytes);
    }
    video->chunk_count = part->chunk_count;
    video->loaded = true;
    return 0;
}

static void captions_load(struct trainer *trainer)
{
    for (struct rows rows = {0}; rows_next(trainer->link.part.context, &rows);) {
        memcpy(trainer->pass.context_bytes + rows.row,
               trainer->video.captions[rows.sequence] + rows.position, (size_t)rows.count);
    }
}

static int video_load(struct trainer *trainer, uint64_t seed)
{
    if (chunks_changed(trainer)) {
        int r = pixels_load(trainer);

        if (r) {
            return r;
        }
    }
    if (trainer->link.part.context) {
        captions_load(trainer);
    }
    flow_noise(&trainer->pass, &trainer->link.part, trainer->video.pixels, trainer->sequences.t,
               seed);
    return 0;
}

static struct loss video_loss_backward(struct trainer *trainer)
{
    return flow_loss_backward(&trainer->pass, &trainer->link.part, &trainer->link.link,
                              trainer->video.pixels, trainer->sequences.t);
}

/* Timesteps of the evaluation; the pictures are made at the middle one. */
static const double timesteps[] = {0.1, 0.3, 0.5, 0.7, 0.9};
#define TIMESTEPS (sizeof(timesteps) / sizeof(*timesteps))
#define SHOWN 2

/* What is summed over the ranks. */
enum sum {
    SUM_CLEAN,
    SUM_COUNT,
    SUM_VELOCITY,
    SUM_NOISED_ERROR,
    SUM_RESTORED_ERROR,
    SUM_PIXELS,
    SUM_N,
};

/* Fills in the own share of the pictures, and says how far they are from the clip. */
static int compare(struct trainer *trainer, double sums[SUM_N])
{
    const struct part *part = &trainer->link.part;
    int64_t n = part->rows * PATCH_VALUES;
    uint8_t *noised = malloc((size_t)n + 1);
    uint8_t *restored = malloc((size_t)n + 1);
    const uint8_t *const pixels[GALLERY_ROWS_N] = {trainer->video.pixels, noised, restored};
    int r;

    gallery_deinit(&trainer->video.gallery); /* of an evaluation that a loss cut short */
    r = gallery_init(&trainer->video.gallery, &trainer->sequences.grids[0]);
    if (!noised || !restored || r < 0) {
        r = trainer_fail_errno(trainer, -ENOMEM, "make room for the pictures", "memory");
        goto out;
    }
    flow_show_noised(&trainer->pass, noised);
    flow_restore(&trainer->pass, part, restored);
    sums[SUM_NOISED_ERROR] = pixels_difference(noised, trainer->video.pixels, n);
    sums[SUM_RESTORED_ERROR] = pixels_difference(restored, trainer->video.pixels, n);
    sums[SUM_PIXELS] = (double)n;
    gallery_fill(&trainer->video.gallery, part, pixels);
    r = 0;
out:
    free(noised);
    free(restored);
    return r;
}

/* One step without a backward pass. Adds the mean losses to @clean and @velocity. */
static int evaluate_at(struct trainer *trainer, size_t index, bool pictures, double *clean,
                       double *velocity)
{
    uint64_t seed = seqsync_random_u64(trainer->options->seed, STREAM_EVALUATION, index);
    double sums[SUM_N] = {0};
    struct loss loss;
    int r;

    for (uint32_t i = 0; i < trainer->sequences.count; i++) {
        trainer->sequences.t[i] = timesteps[index];
    }
    r = trainer_step_begin(trainer, seed);
    if (r) {
        return r;
    }
    loss =
        flow_loss(&trainer->pass, &trainer->link.part, trainer->video.pixels, trainer->sequences.t);
    sums[SUM_CLEAN] = loss.sum;
    sums[SUM_VELOCITY] = loss.velocity;
    sums[SUM_COUNT] = (double)loss.count;
    if (pictures) {
        r = compare(trainer, sums);
        if (r) {
            return r;
        }
    }
    r = trainer_step_forgo(trainer, sums, SUM_N);
    if (r == 0 && pictures) {
        r = trainer_sum_words(trainer, trainer->video.gallery.words, trainer->video.gallery.count);
    }
    if (r) {
        return r;
    }
    *clean += sums[SUM_CLEAN] / sums[SUM_COUNT] / TIMESTEPS;
    *velocity += sums[SUM_VELOCITY] / sums[SUM_COUNT] / TIMESTEPS;
    if (pictures) {
        trainer->summary.psnr_noised_db = psnr_db(sums[SUM_NOISED_ERROR], sums[SUM_PIXELS]);
        trainer->summary.psnr_restored_db = psnr_db(sums[SUM_RESTORED_ERROR], sums[SUM_PIXELS]);
    }
    return 0;
}

static int video_evaluate(struct trainer *trainer, bool last)
{
    struct summary *summary = &trainer->summary;
    double clean = 0;
    double velocity = 0;

    for (size_t i = 0; i < TIMESTEPS; i++) {
        int r = evaluate_at(trainer, i, last && i == SHOWN, &clean, &velocity);

        if (r) {
            return r;
        }
    }
    progress_say(&trainer->progress, "evaluation loss %.4f %s the training", clean,
                 last ? "after" : "before");
    if (!last) {
        summary->evaluation_loss_first = clean;
        summary->evaluation_velocity_first = velocity;
        return 0;
    }
    summary->evaluated = true;
    summary->evaluation_loss_last = clean;
    summary->evaluation_velocity_last = velocity;
    summary->bits_per_character_first = NAN; /* what only text has */
    summary->bits_per_character_last = NAN;
    return 0;
}

static void video_say(struct trainer *trainer)
{
    progress_say(&trainer->progress,
                 "frames at t = 0.5 against the clip: noised %.2f dB, restored %.2f dB",
                 trainer->summary.psnr_noised_db, trainer->summary.psnr_restored_db);
}

const struct task task_video = {
    .name = "video",
    .init = video_init,
    .deinit = video_deinit,
    .choose = video_choose,
    .load = video_load,
    .loss_backward = video_loss_backward,
    .evaluate = video_evaluate,
    .say = video_say,
};
