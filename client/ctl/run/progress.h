/*
 * How far the workers of an elastic job have come, from the files that they write in the run's
 * directory. client/python/seqsync/_progress.py defines the files and the phases.
 */
#ifndef SEQSYNC_CTL_PROGRESS_H
#define SEQSYNC_CTL_PROGRESS_H

#include "client/ctl/run/rundir.h"

#define PROGRESS_VARIABLE "SEQSYNC_LAUNCHER_DIR"

enum progress_phase {
    PROGRESS_IDLE,
    PROGRESS_SAVING,
    PROGRESS_COMPUTING,
    PROGRESS_PREEMPTED,
    PROGRESS_RAISED,
};

/* All zeros for a worker that reports nothing. */
struct progress {
    uint64_t steps;
    uint64_t phase; /* enum progress_phase */
};

struct progress progress_read(const struct rundir *dir, uint32_t rank);
void progress_remove(const struct rundir *dir, uint32_t rank);

bool progress_is_before(struct progress first, struct progress second);
struct progress progress_max(struct progress first, struct progress second);

/* Tells the workers whether one that leaves would be restarted. */
void progress_allow_restart(const struct rundir *dir, bool is_allowed);

#endif
