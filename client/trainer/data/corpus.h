/*
 * A text file as documents: the runs of lines between blank lines, or the "text" of each record of
 * a JSON Lines file or JSON array. Every sixteenth document is held out for evaluation; of fewer
 * than sixteen, the last sixteenth of the bytes.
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
    char error[240]; /* the cause of a failure, without the file's name */
};

/* Sets @error and returns a negative errno: -EINVAL if @path is not a regular file, -EILSEQ if it
 * is not text, -EBADMSG for bad JSON, -ENODATA if there is nothing to predict. */
int corpus_read(struct corpus *corpus, const char *path);
void corpus_deinit(struct corpus *corpus); /* accepts a corpus that is all 0 */

/* Of the documents, so equal for all encodings of a text. */
uint64_t corpus_digest(const struct corpus *corpus);

#endif
