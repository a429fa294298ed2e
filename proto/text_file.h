/*
 * Reads UTF-8 files as editors, shells and spreadsheets save them, and escapes text for a terminal.
 * Link seqsync_text_file; it needs only libc.
 */
#ifndef SEQSYNC_PROTO_TEXT_FILE_H
#define SEQSYNC_PROTO_TEXT_FILE_H

#include <stddef.h>
#include <stdio.h>

/* The ends of messages: about a NUL byte, and about a parser's invalid UTF-8. */
#define TEXT_FILE_HAS_NUL                                                                          \
    "the file is damaged, compressed or not UTF-8; convert UTF-16 with: iconv -f UTF-16 -t UTF-8 " \
    "OLD >NEW"
#define TEXT_FILE_CONVERT "; save the file as UTF-8, or convert it with: iconv -f ENCODING -t UTF-8"

/*
 * Functions that return int return 0 or a negative errno value. After a failure, @bytes is NULL
 * and @error holds the cause, without the file's name: print it as "%s: %s".
 */
struct text_file {
    char *bytes; /* from malloc(), with a NUL after @size bytes; the caller frees it */
    size_t size;
    char error[192];
};

/*
 * Reads @stream to its end, unchanged. Stops with -EFBIG as soon as the file exceeds @size_max
 * bytes or a line exceeds @line_max bytes, and with -EILSEQ if it begins with 64 KiB of NULs.
 */
int text_file_read(struct text_file *file, FILE *stream, size_t size_max, size_t line_max);

/*
 * Converts CRLF, CR and CRCRLF to LF, in place. Removes byte-order marks, also those that
 * concatenating files leaves at the start of lines. Other bytes stay, even if they are not valid
 * UTF-8. A NUL byte, as UTF-16 has them, gives -EILSEQ, so @bytes is a C string.
 */
int text_file_normalize(struct text_file *file);

/* Both steps. */
int text_file_load_stream(struct text_file *file, FILE *stream, size_t size_max, size_t line_max);
int text_file_load(struct text_file *file, const char *path, size_t size_max, size_t line_max);

/*
 * Copies @text to @out, with C0 and C1 controls, DEL, bidirectional overrides and bytes that are
 * not UTF-8 written as \n, \t, \r, \x1b or \u009b. Escaping the result again does not change it.
 * Four bytes for each byte of @text always suffice; otherwise the text is cut between characters.
 * @size is at least 1. Returns @out.
 */
char *text_escape(char *out, size_t size, const char *text);

#endif
