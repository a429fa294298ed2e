#include "client/ctl/plan/plan_reader.h"

#include <errno.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define FILE_BYTES_MAX ((size_t)256 << 20)
#define LINE_BYTES_MAX ((size_t)64 << 20) /* a JSON array may be one line */
#define NOTE_BYTES 400

static bool starts_with(const char *text, const char *start)
{
    return strncmp(text, start, strlen(start)) == 0;
}

/* Skips white space, commas and comments. */
static const char *skip_gap(const char *at)
{
    for (at += strspn(at, " \t\n,"); *at == '#' || starts_with(at, "//");
         at += strspn(at, " \t\n,")) {
        at += strcspn(at, "\n");
    }
    return at;
}

/* Rewrites what people and Python's json.dump() add to JSON: comments, trailing commas, NaN and
 * Infinity. Lines keep their numbers. Returns false if out of memory. */
static bool make_strict(struct text_file *file)
{
    char *out = malloc(file->size + file->size / 3 + 1); /* "NaN" grows to "null" */
    char *end = out;
    char *comma = NULL; /* if only white space has followed it */

    if (!out) {
        return false;
    }
    for (const char *at = file->bytes; *at;) {
        size_t length = 1;
        const char *other = NULL;

        if (*at == '#' || starts_with(at, "//")) {
            at += strcspn(at, "\n");
            continue;
        }
        if (*at == '"') {
            while (!strchr("\"\n", at[length])) {
                length += at[length] == '\\' && at[length + 1] ? 2 : 1;
            }
            length += at[length] == '"';
        } else if (starts_with(at, "NaN")) {
            length = 3;
            other = "null";
        } else if (starts_with(at + (*at == '-'), "Infinity")) {
            length = 8U + (*at == '-');
            other = *at == '-' ? "\"-inf\"" : "\"inf\"";
        } else if (comma && (*at == '}' || *at == ']')) {
            *comma = ' ';
        }
        if (!strchr(" \t\n", *at)) {
            comma = *at == ',' ? end : NULL;
        }
        end = other ? stpcpy(end, other) : mempcpy(end, at, length);
        at += length;
    }
    *end = '\0';
    free(file->bytes);
    file->bytes = out;
    file->size = (size_t)(end - out);
    return true;
}

int plan_reader_open(struct plan_reader *reader, const char *path, const char *code,
                     struct error *error)
{
    struct text_file *file = &reader->file;

    *reader = (struct plan_reader){.path = path, .ignored = json_object()};
    const int r = strcmp(path, "-") == 0
                      ? text_file_load_stream(file, stdin, FILE_BYTES_MAX, LINE_BYTES_MAX)
                      : text_file_load(file, path, FILE_BYTES_MAX, LINE_BYTES_MAX);
    if (r < 0) {
        return error_set(error, r == -EILSEQ || r == -EFBIG ? EX_DATAERR : EX_NOINPUT, code,
                         "cannot read %s: %s", path, file->error);
    }
    const char first = *skip_gap(file->bytes);
    reader->is_json = first == '{' || first == '[';
    if (reader->is_json && !make_strict(file)) {
        return error_set(error, EX_OSERR, "NO_MEMORY", "out of memory for %s", path);
    }
    plan_reader_rewind(reader);
    return EX_OK;
}

void plan_reader_close(struct plan_reader *reader)
{
    free(reader->file.bytes);
    json_decref(reader->ignored);
}

void plan_reader_rewind(struct plan_reader *reader)
{
    reader->cursor = (struct plan_cursor){.at = reader->file.bytes, .line = 1, .record_line = 1};
}

void plan_reader_advance(struct plan_reader *reader, const char *to)
{
    for (; reader->cursor.at < to; reader->cursor.at++) {
        reader->cursor.line += *reader->cursor.at == '\n';
    }
}

bool plan_refuse(struct plan_reader *reader, const char *format, ...)
{
    va_list list;

    va_start(list, format);
    if (!plan_is_refused(reader)) {
        (void)vsnprintf(reader->why, sizeof(reader->why), format, list);
    }
    va_end(list);
    return false;
}

json_t *plan_reader_next_json(struct plan_reader *reader)
{
    struct plan_cursor *cursor = &reader->cursor;
    const char *at = skip_gap(cursor->at);
    json_error_t reason;

    for (; *at == (cursor->in_array ? ']' : '['); at = skip_gap(at + 1)) {
        cursor->in_array = !cursor->in_array;
    }
    if (*at == '\0') {
        if (cursor->in_array) {
            plan_refuse(reader, "the file ends before the ] that closes the array");
        }
        return NULL;
    }
    plan_reader_advance(reader, at);
    cursor->record_line = cursor->line;
    if (*at != '{') {
        plan_refuse(reader, "expected a JSON object, but found \"%.*s\"",
                    (int)MIN(strcspn(at, "\n"), 32), at);
        return NULL;
    }
    json_t *object = json_loadb(at, reader->file.size - (size_t)(at - reader->file.bytes),
                                JSON_DISABLE_EOF_CHECK | JSON_REJECT_DUPLICATES | JSON_ALLOW_NUL |
                                    JSON_DECODE_INT_AS_REAL,
                                &reason);
    if (!object) {
        plan_refuse(reader, "invalid JSON on line %d: %s%s", (int)cursor->line + reason.line - 1,
                    reason.text,
                    json_error_code(&reason) == json_error_invalid_utf8 ? TEXT_FILE_CONVERT : "");
        return NULL;
    }
    plan_reader_advance(reader, at + reason.position);
    return object;
}

void plan_reader_note_ignored(const struct plan_reader *reader, const struct ctl *ctl)
{
    char list[NOTE_BYTES + 64];
    void *item = json_object_iter(reader->ignored);
    size_t used = 0;

    for (; item && used < NOTE_BYTES; item = json_object_iter_next(reader->ignored, item)) {
        used += (size_t)snprintf(list + used, sizeof(list) - used, "%s\"%.48s\"",
                                 used > 0 ? ", " : "", json_object_iter_key(item));
    }
    if (used > 0) {
        error_note(ctl, "note", "%s: ignored %s%s", reader->path, list, item ? " and more" : "");
    }
}
