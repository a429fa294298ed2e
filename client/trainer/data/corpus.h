/*
 * A text file as documents: what empty lines part. Every sixteenth is held out, to be tested on and
 * never trained on. Lines that end in \r\n end in \n here.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_CORPUS_H
#define SEQSYNC_CLIENT_TRAINER_CORPUS_H

#include <stddef.h>
#include <stdint.h>

#define CORPUS_HELD_OUT 16 /* of so many documents the last one */

struct document {
    const uint8_t *bytes; /* in the corpus */
    int64_t count;        /* >= 1 */
};

struct documents {
    struct document *items;
    size_t count;
};

struct corpus {
    uint8_t *text;
    struct documents training;
    struct documents held_out;
};

/* Negative errno; -ENODATA: the file has fewer than CORPUS_HELD_OUT documents. */
int corpus_read(struct corpus *corpus, const char *path);
void corpus_deinit(struct corpus *corpus); /* accepts a corpus that is all 0 */

#endif
