#include "client/trainer/data/clip.h"

#include <errno.h>
#include <inttypes.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "client/trainer/data/decoder.h"
#include "client/trainer/data/digest.h"

static int64_t slice_bytes(const struct grid *grid)
{
    return (int64_t)PATCH_FRAMES * grid->h * PATCH_SIDE * grid->w * PATCH_SIDE * 3;
}

/* A disc that circles over a slowly turning wave of colours. */
static void slice_draw(const struct grid *grid, int64_t slice, uint8_t *frames)
{
    int32_t height = grid->h * PATCH_SIDE;
    int32_t width = grid->w * PATCH_SIDE;

    for (int64_t f = 0; f < PATCH_FRAMES; f++) {
        double time = (double)(slice * PATCH_FRAMES + f) * 0.15;
        double cx = width * (0.5 + 0.3 * cos(time));
        double cy = height * (0.5 + 0.3 * sin(time));
        double radius = 0.2 * (height < width ? height : width);

        for (int32_t y = 0; y < height; y++) {
            for (int32_t x = 0; x < width; x++) {
                double wave = sin(0.11 * x + 0.07 * y + time);
                bool in = hypot(x - cx, y - cy) < radius;

                *frames++ = (uint8_t)(in ? 230 : 110 + 60 * wave);
                *frames++ = (uint8_t)(in ? 200 : 100 + 50 * cos(0.05 * y - time));
                *frames++ = (uint8_t)(in ? 60 : 140 - 60 * wave);
            }
        }
    }
}

/* Copies the patch at (h, w) out of two whole frames. */
static void patch_cut(const struct grid *grid, const uint8_t *frames, int64_t h, int64_t w,
                      uint8_t *patch)
{
    size_t line = (size_t)PATCH_SIDE * 3;
    size_t stride = (size_t)grid->w * line;

    for (int64_t y = 0; y < (int64_t)PATCH_FRAMES * PATCH_SIDE; y++) {
        int64_t frame = y / PATCH_SIDE;
        int64_t row = frame * grid->h * PATCH_SIDE + h * PATCH_SIDE + y % PATCH_SIDE;

        memcpy(patch, frames + (size_t)row * stride + (size_t)w * line, line);
        patch += line;
    }
}

static int64_t overlap(const struct seqsync_chunk *chunk, int64_t first, int64_t end)
{
    int64_t from = chunk->first > first ? chunk->first : first;
    int64_t to = chunk->first + chunk->count < end ? chunk->first + chunk->count : end;

    return to > from ? to - from : 0;
}

/* How many of the patches [first, end) the part holds. */
static int64_t patches_held(const struct part *part, int64_t first, int64_t end)
{
    int64_t held = 0;

    for (uint32_t c = 0; c < part->chunk_count; c++) {
        held += overlap(&part->chunks[c], first, end);
    }
    return held;
}

/* Keeps what the part holds of the slice, counted over all sequences; says how many patches. */
static int64_t slice_keep(const struct clip *clip, const struct part *part, int64_t slice,
                          const uint8_t *frames, uint8_t *pixels)
{
    const struct grid *grid = &clip->grid;
    int64_t area = (int64_t)grid->h * grid->w;
    int64_t first = clip->first + slice * area;
    int64_t kept = 0;

    for (uint32_t c = 0; c < part->chunk_count; c++) {
        const struct seqsync_chunk *chunk = &part->chunks[c];
        int64_t count = overlap(chunk, first, first + area);
        int64_t from = chunk->first > first ? chunk->first : first;

        for (int64_t g = from; g < from + count; g++) {
            int64_t row = chunk->row + g - chunk->first;

            patch_cut(grid, frames, (g - first) / grid->w, (g - first) % grid->w,
                      pixels + row * PATCH_VALUES);
            kept++;
        }
    }
    return kept;
}

static int64_t frames_of_slice(const struct clip *clip)
{
    return clip->image ? 1 : PATCH_FRAMES;
}

/* The next slice, from the decoder or drawn. Of an image, both frames are the one. */
static int slice_make(const struct clip *clip, struct decoder *decoder, int64_t slice,
                      uint8_t *frames)
{
    size_t bytes = (size_t)(slice_bytes(&clip->grid) / PATCH_FRAMES);
    int r = 0;

    if (clip->path) {
        r = decoder_read(decoder, frames, bytes * (size_t)frames_of_slice(clip));
    } else {
        slice_draw(&clip->grid, slice, frames);
    }
    if (r == 0 && clip->image) {
        memcpy(frames + bytes, frames, bytes);
    }
    return r;
}

static int reason_open(const struct clip *clip, int r, char *ret)
{
    if (r == -ENOENT) {
        snprintf(ret, CLIP_REASON_BYTES, "the program ffmpeg, which decodes the clip, is missing");
    } else {
        snprintf(ret, CLIP_REASON_BYTES, "cannot start ffmpeg for %.200s: %s", clip->path,
                 strerror(-r));
    }
    return r;
}

static int reason_read(const struct clip *clip, const struct decoder *decoder, int r, char *ret)
{
    int64_t frames = frames_of_slice(clip);
    char words[160];

    decoder_words(decoder, words, sizeof(words));
    if (r == -ETIMEDOUT) {
        snprintf(ret, CLIP_REASON_BYTES, "ffmpeg gave no frame of %.120s in time", clip->path);
    } else if (words[0] && !(decoder->ended_well && decoder->bytes > 0)) {
        snprintf(ret, CLIP_REASON_BYTES, "ffmpeg cannot decode the clip %.120s: %s", clip->path,
                 words);
    } else {
        snprintf(ret, CLIP_REASON_BYTES,
                 "%.120s ends after %" PRId64 " of the %" PRId64 " frames asked for", clip->path,
                 decoder->bytes / (slice_bytes(&clip->grid) / PATCH_FRAMES),
                 clip->sequences * clip->grid.t * frames);
    }
    return r;
}

/* ffmpeg repeats frames to give a variable-frame-rate video a constant rate. */
struct repeats {
    uint64_t last; /* digest of the frame before */
    int64_t count;
};

static void repeats_count(struct repeats *repeats, const struct clip *clip, const uint8_t *frames)
{
    const size_t bytes = (size_t)(slice_bytes(&clip->grid) / PATCH_FRAMES);

    for (int64_t f = 0; f < frames_of_slice(clip); f++) {
        const uint64_t digest = digest_add(DIGEST_OF_NOTHING, frames + (size_t)f * bytes, bytes);

        repeats->count += digest == repeats->last;
        repeats->last = digest;
    }
}

int clip_load(const struct clip *clip, const struct part *part, uint8_t *pixels,
              char ret_reason[CLIP_REASON_BYTES])
{
    const struct grid *grid = &clip->grid;
    int64_t slices = (int64_t)grid->t * clip->sequences;
    struct decoder decoder = DECODER_NULL;
    struct decoder_options options = {.path = clip->path,
                                      .start_seconds = clip->start_seconds,
                                      .width = grid->w * PATCH_SIDE,
                                      .height = grid->h * PATCH_SIDE,
                                      .frames = slices * frames_of_slice(clip)};
    const int64_t end = clip->first + clip->sequences * grid_tokens(grid);
    int64_t missing = patches_held(part, clip->first, end);
    struct repeats repeats = {0};
    const bool warns = clip->path && patches_held(part, end - 1, end) == 1;
    uint8_t *frames = NULL;
    int r = 0;

    ret_reason[0] = '\0';
    if (missing == 0) {
        return 0;
    }
    frames = malloc((size_t)slice_bytes(grid));
    if (!frames) {
        snprintf(ret_reason, CLIP_REASON_BYTES, "no memory for two frames");
        return -ENOMEM;
    }
    if (clip->path) {
        r = decoder_open(&decoder, &options);
        if (r < 0) {
            free(frames);
            return reason_open(clip, r, ret_reason);
        }
    }
    /* After the last own patch the rest of the clip is of no interest. */
    for (int64_t slice = 0; slice < slices && missing > 0; slice++) {
        r = slice_make(clip, &decoder, slice, frames);
        if (r < 0) {
            reason_read(clip, &decoder, r, ret_reason);
            break;
        }
        missing -= slice_keep(clip, part, slice, frames, pixels);
        if (warns) {
            repeats_count(&repeats, clip, frames);
        }
    }
    if (r == 0 && repeats.count * 10 > options.frames) {
        snprintf(ret_reason, CLIP_REASON_BYTES,
                 "%.120s gives only %" PRId64 " of the %" PRId64 " frames asked for, and the rest "
                 "are repeated: its frame rate is variable or its picture stands still",
                 clip->path, options.frames - repeats.count, options.frames);
    }
    decoder_close(&decoder);
    free(frames);
    return r;
}
