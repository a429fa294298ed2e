/*
 * A step of the numerics tests, compared with what should come out. Differences are told on
 * standard error and counted; they do not end the program. One thread.
 */
#ifndef SEQSYNC_TESTS_INTEGRATION_NUMERICS_CHECK_H
#define SEQSYNC_TESTS_INTEGRATION_NUMERICS_CHECK_H

#include "tests/integration/numerics/numerics_step.h"

/* Of this program: set before the first step. */
extern struct seqsync_session *session;
extern const struct model *model;

extern int failures;
extern double worst; /* difference over its bound, the largest so far */

/* What a step is compared with; any may be NULL. */
struct expected {
    const struct numbers *reference; /* has the bounds */
    const struct numbers *one;       /* of one rank */
    struct numbers *take;            /* filled with what this rank, the only one, has */
};

/* Tells of a difference and counts it. */
void differ(const struct batch *batch, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* One batch: a step. Returns the digest of what this rank holds afterwards. */
uint64_t run_step(const struct batch *batch, const struct expected *expected);

/* The same step again, which must give @digest. */
void repeat_step(const struct batch *batch, uint64_t digest);

#endif
