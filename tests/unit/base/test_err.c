#include "daemon/base/err.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static int origin(void)
{
    return err_origin(-ENOMEM);
}

static int pass(int (*below)(void))
{
    return err_trace(below());
}

static int fine(void)
{
    return 0;
}

static int outcome(void)
{
    return 3;
}

/* What is printed while an error passes through two functions. */
static void printed(char *ret, size_t size)
{
    FILE *file = tmpfile();
    const int old = dup(STDERR_FILENO);

    assert_non_null(file);
    assert_true(old >= 0);
    fflush(stderr);
    assert_true(dup2(fileno(file), STDERR_FILENO) >= 0);
    const int r = pass(origin);
    const int none = pass(fine) + pass(outcome);
    fflush(stderr);
    assert_true(dup2(old, STDERR_FILENO) >= 0);
    close(old);
    assert_int_equal(r, -ENOMEM);
    assert_int_equal(none, 3);
    rewind(file);
    const size_t n = fread(ret, 1, size - 1, file);
    ret[n] = '\0';
    fclose(file);
}

static void errors_are_traced_if_the_environment_says_so(void **state)
{
    char text[1024];
    (void)state;

    unsetenv("SEQSYNC_TRACE_ERRORS");
    printed(text, sizeof(text));
    assert_string_equal(text, "");
    setenv("SEQSYNC_TRACE_ERRORS", "", 1);
    printed(text, sizeof(text));
    const char *first = strstr(text, "in origin at ");
    assert_non_null(first);
    assert_non_null(strstr(text, "(-12)"));
    assert_non_null(strstr(first, "in pass at "));
    /* Success and outcomes are no errors. */
    assert_null(strstr(strstr(first, "in pass at ") + 1, "in pass at "));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(errors_are_traced_if_the_environment_says_so),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
