/* Tracks how long a job has made no progress on this node, and how long is usual for it. */
#ifndef SEQSYNC_CORE_STALL_H
#define SEQSYNC_CORE_STALL_H

#include "daemon/core/types/engine.h"

#define STALL_STEPS 5 /* the usual step time is the median of so many */

struct engine;
struct engine_job;

struct stall {
    uint64_t active_ns; /* time of the last call, transfer or sum */
    uint64_t events;
    uint64_t committed_ns;
    uint64_t steps_ns[STALL_STEPS]; /* from commit to commit, by step number */
    /* A job that only calls collectives has no steps. Its usual time is the longest gap between
     * two events in the current window and the one before. */
    uint64_t window_ns;
    uint64_t gaps_ns[2];
};

void stall_progress(struct stall *stall, uint64_t now_ns);

/* Step @step, opened at @opened_ns, is committed. */
void stall_commit(struct stall *stall, uint64_t step, uint64_t opened_ns, uint64_t now_ns);

/* For a running job with ranks on this node. One that is failing counts: its cause is still wanted.
 */
void stall_view(const struct engine *engine, const struct engine_job *job, struct stall_view *ret);

#endif
