/*
 * Decides when a daemon that wants to stop asks its jobs to pause, and when it stops.
 *
 * It stops once all jobs are paused at the same time. If one is late, the paused ones are resumed.
 * They come back as new jobs, which are asked once the late one has paused or has had its time.
 *
 * Each job has the whole limit from when it is asked. Only a job that was asked within the first
 * two limits makes others resume, so the daemon stops within DRAIN_LIMITS of them.
 */
#ifndef SEQSYNC_CORE_DRAIN_H
#define SEQSYNC_CORE_DRAIN_H

#include "daemon/core/types/engine.h"

#define DRAIN_LIMITS 4

enum drain_action {
    DRAIN_NOTHING,
    DRAIN_ASK,
    DRAIN_RESUME,
};

struct drain_job {
    struct pause_view pause;
    uint64_t step_ns;         /* its usual step; 0 = unknown */
    bool stuck;               /* stalled or suspended */
    bool silent;              /* a rank does not report, so the job could not form again */
    enum drain_action action; /* the result */
};

struct drain {
    uint64_t limit_ns; /* [timeouts] drain; 0 before the drain */
    uint64_t begun_ns;
    uint64_t forced_ns; /* jobs that were asked by then are not waited for; 0 = never */
    uint32_t retries;   /* how often resumed jobs were asked again */
    bool has_resumed;   /* since jobs were last asked */
};

/* Sets the action of each of @jobs[count]. Returns whether the daemon is to stop now. */
bool drain_decide(struct drain *drain, struct drain_job *jobs, uint32_t count, uint64_t now_ns);

/* The job that the daemon has waited for longest, or NULL. */
const struct drain_job *drain_awaited(const struct drain *drain, const struct drain_job *jobs,
                                      uint32_t count, uint64_t now_ns);

#endif
