#include "client/trainer/output/gallery.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "client/trainer/output/picture.h"

#define TILE_BYTES (PATCH_SIDE * PATCH_SIDE * 3)
#define GAP 4

/* The first frame of one patch, three times. As words: where one rank has bytes and the others
 * zeros, the sum of the words has those bytes. */
union record {
    struct {
        int64_t filled; /* how often */
        uint8_t pixels[GALLERY_ROWS_N][TILE_BYTES];
    } patch;
    int64_t words[1 + GALLERY_ROWS_N * TILE_BYTES / sizeof(int64_t)];
};
_Static_assert(TILE_BYTES % sizeof(int64_t) == 0, "a record is whole words");

#define RECORD_WORDS (sizeof(union record) / sizeof(int64_t))

static int32_t columns(const struct grid *grid)
{
    return grid->t < GALLERY_FRAMES_MAX ? grid->t : GALLERY_FRAMES_MAX;
}

/* The column that shows the slice @t, or -1. Columns are spread evenly over the clip. */
static int32_t column_of(const struct grid *grid, int64_t t)
{
    for (int32_t c = 0; c < columns(grid); c++) {
        if (t == (int64_t)c * grid->t / columns(grid)) {
            return c;
        }
    }
    return -1;
}

static int64_t area(const struct grid *grid)
{
    return (int64_t)grid->h * grid->w;
}

int gallery_init(struct gallery *gallery, const struct grid *grid)
{
    *gallery = (struct gallery){.grid = *grid};
    gallery->count = (size_t)(columns(grid) * area(grid)) * RECORD_WORDS;
    gallery->words = calloc(gallery->count, sizeof(*gallery->words));
    return gallery->words ? 0 : -ENOMEM;
}

void gallery_deinit(struct gallery *gallery)
{
    free(gallery->words);
    *gallery = (struct gallery)GALLERY_NULL;
}

static void record_fill(struct gallery *gallery, int64_t index, int64_t row,
                        const uint8_t *const pixels[GALLERY_ROWS_N])
{
    int64_t patches = area(&gallery->grid);
    int32_t column = column_of(&gallery->grid, index / patches);
    union record record = {.patch = {.filled = 1}};

    if (column < 0) {
        return;
    }
    for (int i = 0; i < GALLERY_ROWS_N; i++) {
        memcpy(record.patch.pixels[i], pixels[i] + row * PATCH_VALUES, TILE_BYTES);
    }
    memcpy(gallery->words + (size_t)(column * patches + index % patches) * RECORD_WORDS,
           record.words, sizeof(record.words));
}

void gallery_fill(struct gallery *gallery, const struct part *part,
                  const uint8_t *const pixels[GALLERY_ROWS_N])
{
    for (struct rows rows = {0}; rows_next(part, &rows);) {
        for (int64_t i = 0; rows.sequence == 0 && i < rows.count; i++) {
            record_fill(gallery, rows.position + i, rows.row + i, pixels);
        }
    }
}

static int record_paste(const struct gallery *gallery, int64_t index, struct picture *picture)
{
    const struct grid *grid = &gallery->grid;
    int32_t column = (int32_t)(index / area(grid));
    int32_t place = (int32_t)(index % area(grid));
    union record record;

    memcpy(record.words, gallery->words + (size_t)index * RECORD_WORDS, sizeof(record.words));
    if (record.patch.filled != 1) {
        return -ENODATA;
    }
    for (int32_t i = 0; i < GALLERY_ROWS_N; i++) {
        int32_t x = column * (grid->w * PATCH_SIDE + GAP) + place % grid->w * PATCH_SIDE;
        int32_t y = i * (grid->h * PATCH_SIDE + GAP) + place / grid->w * PATCH_SIDE;

        picture_paste(picture, x, y, record.patch.pixels[i], PATCH_SIDE, PATCH_SIDE);
    }
    return 0;
}

int gallery_write(const struct gallery *gallery, const char *path)
{
    const struct grid *grid = &gallery->grid;
    int32_t n = columns(grid);
    struct picture picture;
    int r = picture_init(&picture, n * (grid->w * PATCH_SIDE + GAP) - GAP,
                         GALLERY_ROWS_N * (grid->h * PATCH_SIDE + GAP) - GAP, 255);

    if (r < 0) {
        return r;
    }
    for (int64_t i = 0; r == 0 && i < n * area(grid); i++) {
        r = record_paste(gallery, i, &picture);
    }
    if (r == 0) {
        r = picture_write(&picture, path);
    }
    picture_deinit(&picture);
    return r;
}
