#include "client/trainer/data/corpus.h"

#include <errno.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

/* Drops the carriage returns of lines that end in two characters, so that a document has the same
 * bytes whichever system its file was written on. Behind the text is a 0. Returns the new size. */
static size_t carriage_returns_drop(uint8_t *text, size_t size)
{
    size_t kept = 0;

    for (size_t i = 0; i < size; i++) {
        if (text[i] != '\r' || text[i + 1] != '\n') {
            text[kept++] = text[i];
        }
    }
    text[kept] = 0;
    return kept;
}

/* Reads the whole file and ends it with a 0. */
static int text_read(const char *path, uint8_t **ret_text, size_t *ret_size)
{
    FILE *file = fopen(path, "rbe");
    uint8_t *text = NULL;
    struct stat status;
    int r = 0;

    if (!file) {
        return -errno;
    }
    if (fstat(fileno(file), &status) < 0) {
        r = -errno;
    } else if (!S_ISREG(status.st_mode)) {
        r = -EINVAL; /* a pipe could be read by one rank only */
    } else {
        text = malloc((size_t)status.st_size + 1);
        r = text ? 0 : -ENOMEM;
    }
    if (r == 0 && fread(text, 1, (size_t)status.st_size, file) != (size_t)status.st_size) {
        r = ferror(file) ? -EIO : -ENODATA;
    }
    fclose(file);
    if (r < 0) {
        free(text);
        return r;
    }
    text[status.st_size] = 0;
    *ret_text = text;
    *ret_size = carriage_returns_drop(text, (size_t)status.st_size);
    return 0;
}

/* The next document from @at on, without the empty lines around it; false if there is none. */
static bool document_next(const uint8_t *end, const uint8_t **at, struct document *ret)
{
    const uint8_t *first = *at;
    const uint8_t *last;

    while (first < end && *first == '\n') {
        first++;
    }
    if (first == end) {
        return false;
    }
    last = memmem(first, (size_t)(end - first), "\n\n", 2);
    if (!last) {
        last = end[-1] == '\n' ? end - 1 : end;
    }
    *ret = (struct document){.bytes = first, .count = last - first};
    *at = last;
    return true;
}

int corpus_read(struct corpus *corpus, const char *path)
{
    const uint8_t *at;
    struct document document;
    size_t count = 0;
    size_t size = 0;
    int r;

    *corpus = (struct corpus){0};
    r = text_read(path, &corpus->text, &size);
    if (r < 0) {
        return r;
    }
    for (at = corpus->text; document_next(corpus->text + size, &at, &document);) {
        count++;
    }
    corpus->training.items = calloc(count + 1, sizeof(document));
    corpus->held_out.items = calloc(count + 1, sizeof(document));
    if (count < CORPUS_HELD_OUT || !corpus->training.items || !corpus->held_out.items) {
        corpus_deinit(corpus);
        return count < CORPUS_HELD_OUT ? -ENODATA : -ENOMEM;
    }
    at = corpus->text;
    for (size_t i = 1; document_next(corpus->text + size, &at, &document); i++) {
        struct documents *documents =
            i % CORPUS_HELD_OUT == 0 ? &corpus->held_out : &corpus->training;

        documents->items[documents->count++] = document;
    }
    return 0;
}

void corpus_deinit(struct corpus *corpus)
{
    free(corpus->text);
    free(corpus->training.items);
    free(corpus->held_out.items);
    *corpus = (struct corpus){0};
}
