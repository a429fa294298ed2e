/*
 * The picture that shows what was learned: up to four frames of the first sequence, each as it is,
 * noised, and restored. Every rank fills in the patches it holds of those frames and leaves the
 * rest zero; the sum over the ranks is the picture, which rank 0 writes. So no other rank needs the
 * output folder.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_GALLERY_H
#define SEQSYNC_CLIENT_TRAINER_GALLERY_H

#include <stddef.h>
#include <stdint.h>

#include "client/trainer/model/model.h"
#include "client/trainer/model/part.h"

#define GALLERY_FRAMES_MAX 4

enum gallery_row {
    GALLERY_INPUT,
    GALLERY_NOISED,
    GALLERY_RESTORED,
    GALLERY_ROWS_N,
};

struct gallery {
    struct grid grid;
    int64_t *words; /* what is to be summed, owned: for each patch its bytes, and who filled it */
    size_t count;
};

#define GALLERY_NULL                                                                               \
    {                                                                                              \
        .words = NULL                                                                              \
    }

/* Nothing filled in. 0 or -ENOMEM. */
int gallery_init(struct gallery *gallery, const struct grid *grid);
void gallery_deinit(struct gallery *gallery); /* accepts GALLERY_NULL */

/* Fills in this rank's share from pixels[row of gallery][rows][PATCH_VALUES]. */
void gallery_fill(struct gallery *gallery, const struct part *part,
                  const uint8_t *const pixels[GALLERY_ROWS_N]);

/*
 * Writes the picture that the summed words are to @path. Negative errno; -ENODATA if the ranks did
 * not fill in every patch exactly once.
 */
int gallery_write(const struct gallery *gallery, const char *path);

#endif
