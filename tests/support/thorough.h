/* Whether a test runs at its full size. A test that asks needs the label full-size. */
#ifndef SEQSYNC_TESTS_THOROUGH_H
#define SEQSYNC_TESTS_THOROUGH_H

#include "tests/support/sanitized.h"

#include <stdlib.h>
#include <string.h>

static inline bool thorough(void)
{
    const char *value = getenv("SEQSYNC_TEST_THOROUGH");

    return !SANITIZED && value != NULL && strcmp(value, "1") == 0;
}

#endif
