/*
 * What a batch of video is made of: scenes, which are clips or single images of any size, cut from
 * the video anywhere, each with a caption or without.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_SCENE_H
#define SEQSYNC_CLIENT_TRAINER_SCENE_H

#include <stdbool.h>
#include <stdint.h>

#include "client/trainer/model/model.h"

#define SCENES_MAX 64
#define CAPTION_BYTES_MAX 4096

struct scene {
    int32_t width_pixels;
    int32_t height_pixels;
    int32_t frames; /* 1: an image */
    double start_seconds;
    int32_t sequences;   /* of this size, each begins where the last one ends */
    const char *caption; /* its bytes are the context tokens; "" = none. Borrowed */
};

/* Reads WIDTHxHEIGHTxFRAMES[@SECONDS][:CAPTION], of which the caption is borrowed. False: it is
 * something else. */
bool scene_parse(struct scene *scene, const char *text);

/* Why there cannot be such a scene, for an error message; NULL if there can. Static. */
const char *scene_fault(const struct scene *scene);

/* The grid of one sequence. */
struct grid scene_grid(const struct scene *scene);

/* A batch of clips and images of unlike sizes and lengths, with captions; says how many. They fit
 * the clip that the quickstart fetches. */
int32_t scenes_mixed(struct scene ret[SCENES_MAX]);

#endif
