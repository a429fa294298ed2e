/* Whether the longest exhaustive tests run at their full size: see docs/development/testing.md. */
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
