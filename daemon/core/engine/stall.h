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
    uint64_t longest_step_ns;       /* apart from the first */
    /* A job that only calls collectives has no steps. Pauses that recur take their place. */
    uint64_t pauses_ns[2]; /* the last two */
    uint64_t paused_ns;    /* when the last one ended */
};

void stall_progress(struct stall *stall, uint64_t events, uint64_t now_ns);

/* Step @step, opened at @opened_ns, is committed. */
void stall_commit(struct stall *stall, uint64_t step, uint64_t opened_ns, uint64_t now_ns);

/* For a running job with ranks on this node. One that is failing counts: its cause is still wanted.
 */
void stall_view(const struct engine *engine, const struct engine_job *job, struct stall_view *ret);

#endif
