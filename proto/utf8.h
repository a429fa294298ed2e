/* Reads one UTF-8 character. A header, since seqsync_text_file links nothing of this folder. */
#ifndef SEQSYNC_PROTO_UTF8_H
#define SEQSYNC_PROTO_UTF8_H

/* A conda environment may have the iconv.h of GNU libiconv, which renames libc's functions. */
#define libiconv iconv
#define libiconv_open iconv_open
#define libiconv_close iconv_close

#include <errno.h>
#include <iconv.h>
#include <stdbool.h>
#include <stdint.h>
#include <string.h>
#include <wchar.h>

#define UTF8_BYTES_MAX 4
#define UTF8_CODE_MAX 0x10ffff

/*
 * Returns the length of the character at @text, or 0 if it is not valid UTF-8 (RFC 3629).
 * This conversion is built into libc, so it needs neither a locale nor iconv's modules.
 */
static inline size_t utf8_decode(const char *text, uint32_t *ret_code)
{
    *ret_code = (unsigned char)*text;
    if (*ret_code < 0x80) {
        return 1;
    }
    const int earlier = errno; /* which a message may still need */
    iconv_t decoder = iconv_open("WCHAR_T", "UTF-8");
    if ((intptr_t)decoder == -1) {
        return 0;
    }
    wchar_t code = 0;
    char *in = (char *)text; /* only read */
    char *out = (char *)&code;
    size_t in_left = strnlen(text, UTF8_BYTES_MAX);
    size_t out_left = sizeof(code);

    (void)iconv(decoder, &in, &in_left, &out, &out_left);
    (void)iconv_close(decoder);
    errno = earlier;
    *ret_code = (uint32_t)code;
    return out_left == 0 && code <= UTF8_CODE_MAX ? (size_t)(in - text) : 0;
}

/* C0, DEL and C1, which would steer the terminal or the log that shows the text. */
static inline bool utf8_is_control(uint32_t code)
{
    return code < 0x20 || (code >= 0x7f && code < 0xa0);
}

#endif
