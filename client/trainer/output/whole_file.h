/*
 * A file that others see whole or not at all: it is written beside its place, and moved there once
 * it is complete.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_WHOLE_FILE_H
#define SEQSYNC_CLIENT_TRAINER_WHOLE_FILE_H

#include <stdio.h>

struct whole_file {
    FILE *stream;
    const char *path; /* borrowed until whole_file_close() */
    char *fresh;      /* where it is written */
};

/* Whether one could be opened and moved to its place now: 0 or negative errno. Changes nothing. */
int whole_file_try(const char *path);

/* Negative errno; then there is nothing to close. */
int whole_file_open(struct whole_file *file, const char *path);

/*
 * Moves what was written to its place, over what was there. With @r < 0, the caller's failure, and
 * where something fails here, nothing is left of it and what was there stays; unless it is only not
 * sure that the file would outlive a power cut. Returns @r or the negative errno.
 */
int whole_file_close(struct whole_file *file, int r);

#endif
