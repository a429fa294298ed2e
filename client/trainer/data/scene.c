#include "client/trainer/data/scene.h"

#include <errno.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

/* Takes a whole number and the letter behind it, if one is wanted. */
static bool side_take(const char **at, char letter, int32_t *ret)
{
    char *end;
    long value;

    errno = 0;
    value = strtol(*at, &end, 10);
    if (errno || end == *at || value < 1 || value > 131072 || (letter && *end != letter)) {
        return false;
    }
    *ret = (int32_t)value;
    *at = letter ? end + 1 : end;
    return true;
}

bool scene_parse(struct scene *scene, const char *text)
{
    struct scene read = {.sequences = 1, .caption = ""};
    const char *at = text;

    if (!side_take(&at, 'x', &read.width_pixels) || !side_take(&at, 'x', &read.height_pixels) ||
        !side_take(&at, '\0', &read.frames)) {
        return false;
    }
    if (*at == '@') {
        char *end;

        read.start_seconds = strtod(at + 1, &end);
        if (end == at + 1 || !isfinite(read.start_seconds) || read.start_seconds < 0) {
            return false;
        }
        at = end;
    }
    if (*at == ':') {
        read.caption = at + 1;
    } else if (*at) {
        return false;
    }
    *scene = read;
    return true;
}

struct grid scene_grid(const struct scene *scene)
{
    return (struct grid){.t = (scene->frames + PATCH_FRAMES - 1) / PATCH_FRAMES,
                         .h = scene->height_pixels / PATCH_SIDE,
                         .w = scene->width_pixels / PATCH_SIDE};
}

const char *scene_fault(const struct scene *scene)
{
    struct grid grid = scene_grid(scene);

    if (scene->width_pixels % PATCH_SIDE || scene->height_pixels % PATCH_SIDE) {
        return "the sides of a frame must be multiples of 8: a patch is 8 x 8 pixels";
    }
    if (scene->frames != 1 && scene->frames % PATCH_FRAMES) {
        return "the frames must be a multiple of 2, as a patch spans 2 frames, or 1 for an image";
    }
    if (strlen(scene->caption) > CAPTION_BYTES_MAX) {
        return "a caption may have at most 4096 bytes";
    }
    return grid_fault(&grid);
}

int32_t scenes_mixed(struct scene ret[SCENES_MAX])
{
    static const char *const texts[] = {
        "192x112x8@10:a cockatoo turns its head to the right",
        "128x72x16@1:a cockatoo comes near the camera",
        "112x64x4@5.5:the beak fills the picture",
        "256x144x1@13:a cockatoo with an orange crest",
        "64x40x1:a cockatoo in a room",
    };
    int32_t count = 0;

    for (size_t i = 0; i < sizeof(texts) / sizeof(*texts); i++) {
        count += scene_parse(&ret[count], texts[i]);
    }
    return count;
}
