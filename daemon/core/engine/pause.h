/*
 * Lets the ranks of a job end their turns before a daemon stops.
 *
 * A job's `pause` only rises through enum pause_state. A node that raises it tells the conductor,
 * which tells the job's other nodes. A worker says that its job is able to pause before it
 * registers, so all those nodes know that before the job's first collective.
 */
#ifndef SEQSYNC_CORE_PAUSE_H
#define SEQSYNC_CORE_PAUSE_H

#include "daemon/core/engine/job.h"

/* A worker of this node has polled. */
void pause_worker(struct engine *engine, struct engine_job *job, bool paused);

void pause_message(struct engine *engine, struct engine_job *job, uint32_t node,
                   enum pause_state state);

/* This daemon wants to stop, or still does. Asks the next job that needs it to pause. */
void pause_drain(struct engine *engine);

#endif
