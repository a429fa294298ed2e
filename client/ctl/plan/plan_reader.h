/* Reads the records of a batch or model file: JSON objects in any layout, or the rows of a CSV. */
#ifndef SEQSYNC_CTL_PLAN_READER_H
#define SEQSYNC_CTL_PLAN_READER_H

#include "client/ctl/common/error.h"
#include "proto/text_file.h"

#include <jansson.h>

struct plan_reader {
    const char *path;
    struct text_file file;
    bool is_json;    /* it begins with an object or array, after any comments */
    json_t *ignored; /* an object whose keys are the unknown keys seen so far */
    char why[400];   /* the first reason to refuse the file; "" if there is none */
    struct plan_cursor {
        const char *at;
        uint32_t line;        /* of @at */
        uint32_t record_line; /* where the latest record begins */
        bool in_array;
    } cursor;
};

/* Loads @path, or standard input for "-". Returns EX_OK, or fills @error with @code. The caller
 * calls plan_reader_close() in either case. */
int plan_reader_open(struct plan_reader *reader, const char *path, const char *code,
                     struct error *error);
void plan_reader_close(struct plan_reader *reader);

/* Moves the cursor to the start of the file, or forward to @to. */
void plan_reader_rewind(struct plan_reader *reader);
void plan_reader_advance(struct plan_reader *reader, const char *to);

/* Sets reader->why unless it is set. Returns false. */
bool plan_refuse(struct plan_reader *reader, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

static inline bool plan_is_refused(const struct plan_reader *reader)
{
    return reader->why[0] != '\0';
}

/* The next object, which the caller releases. NULL at the end, or if the file is refused. All
 * numbers are reals, so that a 64-bit hash under an ignored key is no error. */
json_t *plan_reader_next_json(struct plan_reader *reader);

/* Prints one note that lists the ignored keys, if there are any. */
void plan_reader_note_ignored(const struct plan_reader *reader, const struct ctl *ctl);

#endif
