#include "proto/text_file.h"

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

/* The index of the high byte in each UTF-16 unit, or -1 if the file is not UTF-16. */
static int utf16_high_byte(const unsigned char *bytes, size_t size)
{
    const size_t units = (size < CHUNK_BYTES ? size : CHUNK_BYTES) / 2;
    size_t zeros[2] = {0, 0};

    if (units > 0 && memcmp(bytes, "\xff\xfe", 2) == 0)
        return 1;
    if (units > 0 && memcmp(bytes, "\xfe\xff", 2) == 0)
        return 0;
    for (size_t i = 0; i < 2 * units; i++)
        zeros[i % 2] += bytes[i] == 0;
    for (int high = 0; high < 2; high++)
        if (zeros[high] > units / 2 && zeros[!high] <= zeros[high] / 8)
            return high;
    return -1;
}

static size_t put_utf8(char *out, uint32_t code)
{
    static const unsigned char lead[] = {0, 0, 0xc0, 0xe0, 0xf0};
    const size_t length = 1U + (code >= 0x80) + (code >= 0x800) + (code >= 0x10000);

    for (size_t i = length - 1; i > 0; i--, code >>= 6)
        out[i] = (char)(0x80 | (code & 0x3f));
    out[0] = (char)(lead[length] | code);
    return length;
}

/* Not iconv(), which loads UTF-16 from a module that small container images leave out. */
static int decode_utf16(struct text_file *file, int high)
{
    const unsigned char *in = (const unsigned char *)file->bytes;
    char *out = malloc(file->size / 2 * 3 + 1);
    size_t used = 0;
    uint32_t first = 0; /* of a surrogate pair */
    size_t at = 0;

    if (!out)
        return fail_errno(file, ENOMEM);
    for (; at + 1 < file->size; at += 2) {
        const uint32_t unit = (uint32_t)(in + at)[high] << 8 | (in + at)[!high];

        if ((first != 0) != (unit >> 10 == 0xdc00 >> 10))
            break;
        if (unit >> 10 == 0xd800 >> 10) {
            first = unit;
            continue;
        }
        used +=
            put_utf8(out + used, first ? 0x10000 + ((first & 0x3ff) << 10 | (unit & 0x3ff)) : unit);
        first = 0;
    }
    const bool whole = at == file->size && first == 0;
    out[used] = '\0';
    free(file->bytes);
    file->bytes = out;
    file->size = used;
    if (!whole)
        return fail(file, EILSEQ, "line %zu has an incomplete UTF-16 character; save it as UTF-8",
                    line_at(out, used));
    return 0;
}

int text_file_decode(struct text_file *file)
{
    if (file->size >= 4 && (memcmp(file->bytes, "\xff\xfe\0\0", 4) == 0 ||
                            memcmp(file->bytes, "\0\0\xfe\xff", 4) == 0))
        return fail(file, EILSEQ, "the file is UTF-32; save it as UTF-8");

    const int high = utf16_high_byte((const unsigned char *)file->bytes, file->size);
    const int result = high < 0 ? 0 : decode_utf16(file, high);
    if (result < 0)
        return result;
    if (file->size >= 3 && memcmp(file->bytes, UTF8_BOM, 3) == 0) {
        file->size -= 3;
        memmove(file->bytes, file->bytes + 3, file->size + 1);
    }
    return 0;
}

void text_file_unify_lines(struct text_file *file)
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

int text_file_load_stream(struct text_file *file, FILE *stream, size_t size_max, size_t line_max)
{
    int result = text_file_read(file, stream, size_max, line_max);

    if (file->bytes)
        result = text_file_decode(file);
    if (!file->bytes)
        return result;
    text_file_unify_lines(file);

    const size_t length = strlen(file->bytes);
    if (length < file->size)
        return fail(file, EILSEQ,
                    "line %zu has a NUL byte: the file is damaged, compressed or not text",
                    line_at(file->bytes, length));
    return 0;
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

/* The length of the UTF-8 character at @at, or 0 if it is invalid. */
static size_t get_utf8(const unsigned char *at, uint32_t *code)
{
    static const uint32_t least[] = {0, 0, 0x80, 0x800, 0x10000};
    const size_t length = 1U + (*at >= 0xc0) + (*at >= 0xe0) + (*at >= 0xf0);

    *code = length == 1 ? *at : *at & (0xffU >> length);
    for (size_t i = 1; i < length; i++) {
        if ((at[i] & 0xc0) != 0x80)
            return 0;
        *code = *code << 6 | (at[i] & 0x3fU);
    }
    if ((*at & 0xc0) == 0x80 || *code < least[length] || *code > 0x10ffff ||
        (*code >= 0xd800 && *code <= 0xdfff))
        return 0;
    return length;
}

char *text_escape(char *out, size_t size, const char *text)
{
    static const char named[] = {['\t'] = 't', ['\n'] = 'n', ['\r'] = 'r'};
    size_t used = 0;

    while (*text) {
        char shown[16] = "";
        uint32_t code;
        const size_t length = get_utf8((const unsigned char *)text, &code);

        if (length == 1 && code < sizeof(named) && named[code])
            (void)snprintf(shown, sizeof(shown), "\\%c", named[code]);
        else if (length == 0 || code < 0x20 || code == 0x7f)
            (void)snprintf(shown, sizeof(shown), "\\x%02x", (unsigned char)*text);
        else if ((code >= 0x80 && code < 0xa0) || (code >= 0x2028 && code <= 0x202e) ||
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
