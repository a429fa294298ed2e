#include "proto/text_file.h"

#include "proto/utf8.h"

#include <errno.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#define CHUNK_BYTES ((size_t)65536)
#define UTF8_BOM "\xef\xbb\xbf"

__attribute__((format(printf, 3, 4))) static int fail(struct text_file *file, int code,
                                                      const char *format, ...)
{
    va_list arguments;

    va_start(arguments, format);
    (void)vsnprintf(file->error, sizeof(file->error), format, arguments);
    va_end(arguments);
    free(file->bytes);
    file->bytes = NULL;
    file->size = 0;
    return -code;
}

static int fail_errno(struct text_file *file, int code)
{
    return fail(file, code, "%s", strerror(code));
}

/* The number of the line that holds byte @offset, with any line ends. */
static size_t line_at(const char *bytes, size_t offset)
{
    size_t feeds = 0;
    size_t returns = 0;

    for (size_t i = 0; i < offset; i++) {
        feeds += bytes[i] == '\n';
        returns += bytes[i] == '\r';
    }
    return 1 + (feeds > 0 ? feeds : returns);
}

int text_file_read(struct text_file *file, FILE *stream, size_t size_max, size_t line_max)
{
    size_t capacity = 0;
    size_t line_bytes = 0;
    size_t got = CHUNK_BYTES;

    *file = (struct text_file){0};
    while (got == CHUNK_BYTES) {
        if (capacity - file->size <= CHUNK_BYTES) {
            capacity += capacity / 2 + CHUNK_BYTES + 1;
            char *grown = realloc(file->bytes, capacity);
            if (!grown)
                return fail_errno(file, ENOMEM);
            file->bytes = grown;
        }
        char *chunk = file->bytes + file->size;
        errno = 0;
        got = fread(chunk, 1, CHUNK_BYTES, stream);
        if (ferror(stream))
            return fail_errno(file, errno > 0 ? errno : EIO);
        chunk[got] = '\0';
        if (file->size == 0 && got == CHUNK_BYTES && memcmp(chunk, chunk + 1, got) == 0)
            return fail(file, EILSEQ, "line 1 has only NUL bytes and no end: not a text file");
        for (size_t i = 0; i < got; i++) {
            line_bytes = chunk[i] == '\n' || chunk[i] == '\r' ? 0 : line_bytes + 1;
            if (line_bytes > line_max)
                return fail(file, EFBIG, "line %zu is longer than %zu bytes",
                            line_at(file->bytes, file->size + i), line_max);
        }
        file->size += got;
        if (file->size > size_max)
            return fail(file, EFBIG, "the file is larger than %zu bytes", size_max);
    }
    return 0;
}

static void unify_lines(struct text_file *file)
{
    char *bytes = file->bytes;
    size_t used = 0;

    for (size_t at = 0; at < file->size; at++) {
        if ((used == 0 || bytes[used - 1] == '\n') && strncmp(bytes + at, UTF8_BOM, 3) == 0)
            at += 2;
        else if (bytes[at] != '\r')
            bytes[used++] = bytes[at];
        else if (bytes[at + 1] != '\n' && strncmp(bytes + at + 1, "\r\n", 2) != 0)
            bytes[used++] = '\n';
    }
    bytes[used] = '\0';
    file->size = used;
}

int text_file_normalize(struct text_file *file)
{
    unify_lines(file);

    const size_t length = strlen(file->bytes);
    if (length < file->size)
        return fail(file, EILSEQ, "line %zu has a NUL byte: " TEXT_FILE_HAS_NUL,
                    line_at(file->bytes, length));
    return 0;
}

int text_file_load_stream(struct text_file *file, FILE *stream, size_t size_max, size_t line_max)
{
    const int result = text_file_read(file, stream, size_max, line_max);

    return file->bytes ? text_file_normalize(file) : result;
}

int text_file_load(struct text_file *file, const char *path, size_t size_max, size_t line_max)
{
    FILE *stream = fopen(path, "re");

    *file = (struct text_file){0};
    if (!stream)
        return fail_errno(file, errno);

    const int result = text_file_load_stream(file, stream, size_max, line_max);
    (void)fclose(stream);
    return result;
}

char *text_escape(char *out, size_t size, const char *text)
{
    static const char named[] = {['\t'] = 't', ['\n'] = 'n', ['\r'] = 'r'};
    size_t used = 0;

    while (*text) {
        char shown[16] = "";
        uint32_t code;
        const size_t length = utf8_decode(text, &code);

        if (length == 1 && code < sizeof(named) && named[code])
            (void)snprintf(shown, sizeof(shown), "\\%c", named[code]);
        else if (length == 0 || code < 0x20 || code == 0x7f)
            (void)snprintf(shown, sizeof(shown), "\\x%02x", (unsigned char)*text);
        else if (utf8_is_control(code) || (code >= 0x2028 && code <= 0x202e) ||
                 (code >= 0x2066 && code <= 0x2069))
            (void)snprintf(shown, sizeof(shown), "\\u%04x", (unsigned)code);
        else
            memcpy(shown, text, length);

        const size_t bytes = strlen(shown);
        if (used + bytes >= size)
            break;
        memcpy(out + used, shown, bytes + 1);
        used += bytes;
        text += length > 0 ? length : 1;
    }
    out[used] = '\0';
    return out;
}
