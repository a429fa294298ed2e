/* Encodings, line ends and limits of the text reader, and escaping for a terminal. */
#include "proto/text_file.h"

// clang-format off
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <cmocka.h>
// clang-format on
#include <errno.h>
#include <stdlib.h>
#include <string.h>

#define BYTES(text) text, sizeof(text) - 1

struct row {
    const char *bytes;
    size_t size;
    const char *expected;
};

static int load(struct text_file *file, const struct row *row)
{
    FILE *stream = fmemopen((void *)row->bytes, row->size, "r");

    assert_non_null(stream);
    const int result = text_file_load_stream(file, stream, 40, 20);
    assert_int_equal(fclose(stream), 0);
    return result;
}

static void marks_go_and_line_ends_become_lf(void **state)
{
    static const struct row rows[] = {
        {BYTES(""), ""},
        {BYTES("\xef\xbb\xbfx\n\xef\xbb\xbfy"), "x\ny"},
        {BYTES("w\r\nx\ry\r\r\nz\r\r"), "w\nx\ny\nz\n\n"},
        {BYTES("gr\xfcn"), "gr\xfcn"},
    };
    struct text_file file;

    (void)state;
    for (size_t i = 0; i < sizeof(rows) / sizeof(rows[0]); i++) {
        assert_int_equal(load(&file, &rows[i]), 0);
        assert_string_equal(file.bytes, rows[i].expected);
        assert_int_equal(file.size, strlen(rows[i].expected));
        free(file.bytes);
    }
}

static void damaged_and_large_files_are_refused_with_the_cause(void **state)
{
    static const struct row rows[] = {
        {BYTES("one\r\n\0\0\0\0two"), "line 2 has a NUL byte"},
        {BYTES("\xff\xfex\0\n\0"), "iconv -f UTF-16 -t UTF-8 OLD >NEW"},
        {BYTES("\xfe\xff\0x\0\n"), "line 1 has a NUL byte"},
        {BYTES("x\0y\0\n\0"), "line 1 has a NUL byte"},
        {BYTES("x\r123456789012345678901"), "line 2 is longer than 20 bytes"},
        {BYTES("123456789\n123456789\n123456789\n123456789\n1"), "larger than 40 bytes"},
    };
    struct text_file file;

    (void)state;
    for (size_t i = 0; i < sizeof(rows) / sizeof(rows[0]); i++) {
        assert_true(load(&file, &rows[i]) < 0);
        assert_null(file.bytes);
        assert_non_null(strstr(file.error, rows[i].expected));
    }
    assert_int_equal(text_file_load(&file, "/dev/zero", SIZE_MAX, SIZE_MAX), -EILSEQ);
    assert_int_equal(text_file_load(&file, "/", SIZE_MAX, SIZE_MAX), -EISDIR);
}

static void control_characters_are_escaped(void **state)
{
    const char override[] = {(char)0xe2, (char)0x80, (char)0xae, '\0'};
    char out[64];

    (void)state;
    assert_string_equal(text_escape(out, sizeof(out), "\x1b[2J\r\n\t\x7f"),
                        "\\x1b[2J\\r\\n\\t\\x7f");
    assert_string_equal(text_escape(out, sizeof(out), "\xc2\x9b \x9b \xc0\x9b \xe2\x82"),
                        "\\u009b \\x9b \\xc0\\x9b \\xe2\\x82");
    /* A surrogate, the last character, and the code after it. */
    assert_string_equal(text_escape(out, sizeof(out), "\xed\xa0\x80"), "\\xed\\xa0\\x80");
    assert_string_equal(text_escape(out, sizeof(out), "\xf4\x8f\xbf\xbf"), "\xf4\x8f\xbf\xbf");
    assert_string_equal(text_escape(out, sizeof(out), "\xf4\x90\x80\x80"), "\\xf4\\x90\\x80\\x80");
    assert_string_equal(text_escape(out, sizeof(out), "ü\xbcü"), "ü\\xbcü");
    assert_string_equal(text_escape(out, sizeof(out), override), "\\u202e");
    assert_string_equal(text_escape(out, sizeof(out), "ü€😀 \\x1b"), "ü€😀 \\x1b");
    assert_string_equal(text_escape(out, 5, "ü€"), "ü");
    assert_string_equal(text_escape(out, 1, "x"), "");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(marks_go_and_line_ends_become_lf),
        cmocka_unit_test(damaged_and_large_files_are_refused_with_the_cause),
        cmocka_unit_test(control_characters_are_escaped),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
