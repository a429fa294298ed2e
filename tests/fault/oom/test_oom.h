/*
 * Memory that runs out on demand: the program is linked with --wrap, so that every allocation of
 * the daemon's own code comes by here (that of shared libraries does not). A sweep arms the n-th
 * allocation, n = 1, 2, ..., until a run needs fewer.
 */
#ifndef SEQSYNC_TESTS_UNIT_TEST_OOM_H
#define SEQSYNC_TESTS_UNIT_TEST_OOM_H

#include <stdbool.h>
#include <stdint.h>

/* The n-th allocation from now on fails, once; 0 = none does. */
void oom_arm(uint32_t n);

/* Whether it has come to that. */
bool oom_has_struck(void);

/* Blocks that were allocated and not freed yet. */
int64_t oom_live(void);

#endif
