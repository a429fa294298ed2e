/* What a loop that waits for shared memory does in each turn. */
#ifndef SEQSYNC_CLIENT_LIB_SPIN_H
#define SEQSYNC_CLIENT_LIB_SPIN_H

static inline void spin_pause(void)
{
#if defined(__x86_64__) || defined(__i386__)
    __builtin_ia32_pause();
#elif defined(__aarch64__)
    __asm__ volatile("yield");
#endif
}

#endif
