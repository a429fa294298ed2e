/* The state of an elastic job, which every worker holds in full. See docs/cluster/failover.md. */
#ifndef SEQSYNC_REPLICA_H
#define SEQSYNC_REPLICA_H

#include <seqsync/session.h>

#ifdef __cplusplus
extern "C" {
#endif

/* A part of the state: parameters, optimizer state, counters. */
struct seqsync_region {
    void *data;
    size_t bytes;
};

/*
 * Gives every rank the newest state. Call it after seqsync_session_register() in each generation,
 * outside a step.
 *
 * *step is the number of steps that this worker has applied to @regions, or -1 if it has no state.
 * The highest step wins, then the lowest rank, and its regions are copied to the ranks whose step
 * or contents differ. Afterwards *step is that step. It stays -1 if no rank has state: then all
 * load the same checkpoint, or initialize alike.
 *
 * After an error, *step and the regions are both as before or both the newest; only a worker whose
 * step is -1 may have partial contents. For that, one that has state receives into a temporary
 * copy. Needs 4 MiB of shared memory.
 *
 * Collective. SCHEMA_MISMATCH if the ranks' regions differ in number or size; NO_MEMORY,
 * NO_CAPACITY. These end the session.
 */
int seqsync_replica_sync(struct seqsync_session *session, int64_t *step,
                         const struct seqsync_region *regions, uint32_t region_count);

#ifdef __cplusplus
}
#endif
#endif
