/*
 * The threads of the library: one pool for the process, started at the first call that needs it.
 * Idle threads sleep, and all signals are blocked in them. The child of a fork starts a new pool.
 */
#ifndef SEQSYNC_ATTENTION_POOL_H
#define SEQSYNC_ATTENTION_POOL_H

#include <stddef.h>
#include <stdint.h>

#define POOL_ALIGNMENT 64

/* Takes tasks from @shared until none is left. @memory is scratch of this thread. */
typedef void pool_work(void *shared, void *memory);

/*
 * Runs @work on the calling thread, with @memory, and on at most @threads - 1 other threads, each
 * with @bytes of its own (a multiple of POOL_ALIGNMENT) and in the caller's floating-point mode.
 * Returns when all have returned. Fewer threads take part if the pool is busy or if the system
 * refuses a thread or its memory, so @work must be able to finish alone.
 */
void pool_run(int32_t threads, pool_work *work, void *shared, void *memory, size_t bytes);

#endif
