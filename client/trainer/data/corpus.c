#include "client/trainer/data/corpus.h"

#include <errno.h>
#include <jansson.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "client/trainer/data/digest.h"
#include "proto/text_file.h"

#define SPACES " \t\n\v\f"

__attribute__((format(printf, 3, 4))) static int fail(struct corpus *corpus, int r,
                                                      const char *format, ...)
{
    va_list arguments;

    va_start(arguments, format);
    vsnprintf(corpus->error, sizeof(corpus->error), format, arguments);
    va_end(arguments);
    return r;
}

/* The array doubles whenever its count is a power of two. */
static int documents_add(struct documents *documents, const void *bytes, size_t size)
{
    const size_t count = documents->count;

    if ((count & (count - 1)) == 0) {
        struct document *items = reallocarray(documents->items, 2 * count + 1, sizeof(*items));

        if (!items) {
            return -ENOMEM;
        }
        documents->items = items;
    }
    documents->items[documents->count++] = (struct document){bytes, (int64_t)size};
    return 0;
}

static int corpus_add(struct corpus *corpus, const char *bytes, size_t size)
{
    const size_t number = corpus->training.count + corpus->held_out.count + 1;

    return documents_add(number % CORPUS_HELD_OUT ? &corpus->training : &corpus->held_out, bytes,
                         size);
}

static bool line_is_blank(const char *line)
{
    line += strspn(line, " \t\v\f");
    return *line == '\n' || *line == '\0';
}

static int plain_split(struct corpus *corpus, const char *text)
{
    const char *first = NULL; /* of the document that is open */
    int r = 0;

    for (const char *line = text; *line && r == 0;) {
        const char *end = strchrnul(line, '\n');
        const char *next = end + (*end != '\0');

        if (!first && !line_is_blank(line)) {
            first = line;
        }
        if (first && line_is_blank(next)) {
            r = corpus_add(corpus, first, (size_t)(end - first));
            first = NULL;
        }
        line = next;
    }
    return r;
}

/* Whether @text begins as a JSON object does, or as an array of them. Comment lines and a Markdown
 * fence are skipped here, so that they are reported instead of turning the JSON into plain text. */
static bool looks_like_json(const char *text)
{
    text += strspn(text, SPACES);
    while (*text == '#' || *text == '/' || *text == '`') {
        text = strchrnul(text, '\n');
        text += strspn(text, SPACES);
    }
    if (*text == '[') {
        text += 1 + strspn(text + 1, SPACES);
    }
    return *text == '{' && strspn(text + 1 + strspn(text + 1, SPACES), "\"}") > 0;
}

static size_t lines_in(const char *bytes, size_t size)
{
    size_t count = 0;

    for (size_t i = 0; i < size; i++) {
        count += bytes[i] == '\n';
    }
    return count;
}

static json_t *record_text(json_t *record)
{
    json_t *found = json_object_get(record, "text");
    const char *key;
    json_t *value;

    json_object_foreach(record, key, value)
    {
        found = !found && strcasecmp(key, "text") == 0 ? value : found;
    }
    return found;
}

/* Copies the text of each record of @value to *to. Null and blank texts are no documents. */
static int records_take(struct corpus *corpus, json_t *value, size_t line, char **to)
{
    const bool array = json_is_array(value);
    int r = 0;

    for (size_t i = 0; i < (array ? json_array_size(value) : 1) && r == 0; i++) {
        const json_t *text = record_text(array ? json_array_get(value, i) : value);
        const size_t size = json_string_length(text);

        if (!json_is_string(text) && !json_is_null(text)) {
            return fail(corpus, -EBADMSG, "%s %zu has no string under the JSON key \"text\"",
                        array ? "record" : "line", array ? i + 1 : line);
        }
        if (size > 0 && strspn(json_string_value(text), SPACES) < size) {
            r = corpus_add(corpus, memcpy(*to, json_string_value(text), size), size);
            *to += size;
        }
    }
    return r;
}

/* The documents overwrite JSON that has been parsed, which is longer than they are. */
static int json_split(struct corpus *corpus, char *text, size_t size)
{
    const size_t flags = JSON_DISABLE_EOF_CHECK | JSON_DECODE_INT_AS_REAL | JSON_ALLOW_NUL;
    char *to = text;
    size_t line = 1;
    size_t at = 0;
    int r = 0;

    while (r == 0) {
        const size_t spaces = strspn(text + at, SPACES);
        json_error_t error;

        line += lines_in(text + at, spaces);
        at += spaces;
        if (at == size) {
            break;
        }
        /* jansson counts its position in an int. */
        json_t *value =
            json_loadb(text + at, size - at < INT32_MAX ? size - at : INT32_MAX, flags, &error);
        if (!value) {
            return fail(corpus, -EBADMSG, "line %zu is not valid JSON: %s%s",
                        line + (size_t)(error.line > 0 ? error.line - 1 : 0), error.text,
                        json_error_code(&error) == json_error_invalid_utf8 ? TEXT_FILE_CONVERT
                                                                           : "");
        }
        const size_t lines = lines_in(text + at, (size_t)error.position);
        r = records_take(corpus, value, line, &to);
        json_decref(value);
        line += lines;
        at += (size_t)error.position;
    }
    return r;
}

/* Text that only begins like JSON is plain if blank lines divide it into many documents. */
static int split(struct corpus *corpus, char *text, size_t size)
{
    int r;

    if (!looks_like_json(text)) {
        return plain_split(corpus, text);
    }
    r = json_split(corpus, text, size);
    if (r == -EBADMSG && corpus->training.count == 0) {
        const int plain = plain_split(corpus, text);

        return plain < 0 || corpus->held_out.count > 0 ? plain : r;
    }
    return r;
}

/* Moves the last sixteenth of the bytes to the held-out set, cutting between characters. */
static int tail_hold_out(struct corpus *corpus)
{
    struct documents *training = &corpus->training;
    int64_t wanted = 0;
    int r = 0;

    for (size_t i = 0; i < training->count; i++) {
        wanted += training->items[i].count;
    }
    for (wanted /= CORPUS_HELD_OUT; wanted > 0 && r == 0;) {
        struct document *last = &training->items[training->count - 1];
        int64_t kept = last->count > wanted ? last->count - wanted : 0;

        for (int i = 0; i < 3 && kept > 0 && (last->bytes[kept] & 0xc0) == 0x80; i++) {
            kept--;
        }
        r = documents_add(&corpus->held_out, last->bytes + kept, (size_t)(last->count - kept));
        wanted -= last->count - kept;
        last->count = kept;
        training->count -= kept == 0;
    }
    return r;
}

static bool has_targets(const struct documents *documents)
{
    for (size_t i = 0; i < documents->count; i++) {
        if (documents->items[i].count > 1) {
            return true;
        }
    }
    return false;
}

static int documents_read(struct corpus *corpus, const char *path)
{
    struct text_file file;
    struct stat status;
    int r;

    if (stat(path, &status) == 0 && !S_ISREG(status.st_mode)) {
        return fail(corpus, -EINVAL, "not a regular file, which every rank could read");
    }
    r = text_file_load(&file, path, SIZE_MAX / 4, SIZE_MAX / 4);
    if (r < 0) {
        return fail(corpus, r, "%s", file.error);
    }
    corpus->text = (uint8_t *)file.bytes;
    r = split(corpus, file.bytes, file.size);
    if (r == 0 && corpus->held_out.count == 0) {
        r = tail_hold_out(corpus);
    }
    if (r == 0 && !has_targets(&corpus->training)) {
        return fail(corpus, -ENODATA,
                    "nothing to predict: no training document has 2 bytes or more");
    }
    return r;
}

int corpus_read(struct corpus *corpus, const char *path)
{
    int r;

    *corpus = (struct corpus){0};
    r = documents_read(corpus, path);
    if (r < 0) {
        corpus_deinit(corpus);
    }
    return r;
}

void corpus_deinit(struct corpus *corpus)
{
    free(corpus->text);
    free(corpus->training.items);
    free(corpus->held_out.items);
    corpus->text = NULL;
    corpus->training = corpus->held_out = (struct documents){0};
}

uint64_t corpus_digest(const struct corpus *corpus)
{
    const struct documents *sets[] = {&corpus->training, &corpus->held_out};
    uint64_t digest = DIGEST_OF_NOTHING;

    for (size_t s = 0; s < 2; s++) {
        for (size_t i = 0; i < sets[s]->count; i++) {
            const struct document *document = &sets[s]->items[i];

            digest = digest_add(digest, (const uint8_t *)&document->count, sizeof(document->count));
            digest = digest_add(digest, document->bytes, (size_t)document->count);
        }
    }
    return digest;
}
