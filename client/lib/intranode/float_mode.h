/*
 * What ranks sum themselves has the bits that the daemon would give, whatever mode the caller's
 * thread computes in: torch.set_flush_denormal() and code built with -ffast-math change it.
 */
#ifndef SEQSYNC_LIB_FLOAT_MODE_H
#define SEQSYNC_LIB_FLOAT_MODE_H

#if defined(__x86_64__)
#include <immintrin.h>

#define SEQSYNC__FLOAT_MODE                                                                        \
    0x1F80u                        /* of a new process: subnormals, rounding to nearest, no traps */
#define SEQSYNC__FLOAT_FLAGS 0x3Fu /* what happened, which no result depends on */

/* Returns what seqsync__float_mode_end() puts back. What is computed in between must not be
 * inlined: the compiler does not see that it depends on this. */
static inline unsigned seqsync__float_mode_begin(void)
{
    const unsigned before = _mm_getcsr();

    if ((before & ~SEQSYNC__FLOAT_FLAGS) != SEQSYNC__FLOAT_MODE) {
        _mm_setcsr(SEQSYNC__FLOAT_MODE);
    }
    return before;
}

static inline void seqsync__float_mode_end(unsigned before)
{
    if ((before & ~SEQSYNC__FLOAT_FLAGS) != SEQSYNC__FLOAT_MODE) {
        _mm_setcsr(before);
    }
}

#else

static inline unsigned seqsync__float_mode_begin(void)
{
    return 0;
}

static inline void seqsync__float_mode_end(unsigned before)
{
    (void)before;
}

#endif

#endif
