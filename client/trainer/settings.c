/* The data and options that determine the losses, as a checkpoint records them. */
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "client/trainer/data/digest.h"
#include "client/trainer/trainer.h"

/* Adds @value to the comma-separated list under @key, and frees it. Nonzero: out of memory. */
static int add(json_t *settings, const char *key, json_t *value)
{
    const char *before = json_string_value(json_object_get(settings, key));
    json_t *list = before && value ? json_sprintf("%s,%s", before, json_string_value(value))
                                   : json_incref(value);

    json_decref(value);
    return json_object_set_new(settings, key, list);
}

static json_t *digest_string(uint64_t digest)
{
    return json_sprintf("content %016" PRIx64, digest);
}

static int video_add(json_t *settings, const struct trainer *trainer)
{
    const struct options *options = trainer->options;
    uint64_t captions = DIGEST_OF_NOTHING;
    int failed = add(settings, "--clip",
                     options->synthetic      ? json_string("synthetic")
                     : trainer->video.digest ? digest_string(trainer->video.digest)
                                             : json_string("a stream or an image sequence"));

    for (const struct scene *s = options->scenes; s < options->scenes + options->scene_count; s++) {
        failed |= add(settings, "--size",
                      json_sprintf("%" PRId32 "x%" PRId32, s->width_pixels, s->height_pixels));
        failed |= add(settings, "--frames", json_sprintf("%" PRId32, s->frames));
        failed |= add(settings, "--start", json_sprintf("%.15g", s->start_seconds));
        failed |= add(settings, "--batch-clips", json_sprintf("%" PRId32, s->sequences));
        captions = digest_add(captions, (const uint8_t *)s->caption, strlen(s->caption) + 1);
    }
    if (options->shape.context) {
        failed |= add(settings, "--scene captions", digest_string(captions));
    }
    return failed;
}

json_t *trainer_settings(const struct trainer *trainer)
{
    const struct options *options = trainer->options;
    const struct optimizer_options *optimizer = &options->optimizer;
    json_t *settings = json_object();
    int failed = 0;

    if (options->task == TASK_TEXT) {
        failed |= add(settings, "--text", digest_string(corpus_digest(&trainer->text.corpus)));
        failed |= add(settings, "--tokens", json_sprintf("%" PRId32, options->tokens));
    } else {
        failed |= video_add(settings, trainer);
    }
    failed |= add(settings, "--mask",
                  options->mask == SEQSYNC_MASK_WINDOW
                      ? json_sprintf("window:%" PRId64 ",%" PRId64, options->window_left,
                                     options->window_right)
                      : json_string(options->mask == SEQSYNC_MASK_FULL ? "full" : "causal"));
    failed |= add(settings, "--steps", json_sprintf("%" PRId64, optimizer->steps));
    failed |= add(settings, "--lr", json_sprintf("%.15g", optimizer->rate));
    failed |= add(settings, "--lr-last", json_sprintf("%.15g", optimizer->rate_last));
    failed |= add(settings, "--warmup", json_sprintf("%" PRId64, optimizer->warmup));
    failed |= add(settings, "--weight-decay", json_sprintf("%.15g", optimizer->weight_decay));
    failed |= add(settings, "--clip-norm", json_sprintf("%.15g", optimizer->norm_max));
    failed |= add(settings, "--seed", json_sprintf("%" PRIu64, options->seed));
    failed |= add(settings, "--wire", json_string(options_wires[options->wire]));
    failed |= add(settings, "--nonfinite", json_string(options_policies[options->nonfinite]));
    if (failed) {
        json_decref(settings);
        return NULL;
    }
    return settings;
}

void trainer_settings_compare(struct trainer *trainer, const json_t *saved)
{
    const char *key;
    json_t *value;

    json_object_foreach(trainer->settings, key, value)
    {
        const char *before = json_string_value(json_object_get(saved, key));

        if (before && strcmp(before, json_string_value(value)) != 0) {
            progress_warn(&trainer->progress,
                          "warning: %s differs from the checkpoint: saved with %s, now %s", key,
                          before, json_string_value(value));
        }
    }
}
