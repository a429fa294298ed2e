/*
 * Keeps and spreads the reports of runs. A run is a job whose ranks call seqsync_report_send(), and
 * the other jobs that they name there are its parts.
 *
 * With each tick of the notes, a node sends its ranks' reports to the coordinator. The coordinator
 * passes them on to every node, less often in a large cluster.
 */
#ifndef SEQSYNC_DRIVER_RUNS_H
#define SEQSYNC_DRIVER_RUNS_H

#include "daemon/core/state/run.h"
#include "daemon/core/types/engine.h"
#include "proto/frame.h"
#include "proto/wire.h"

struct driver;
struct driver_worker;

/* A rank's share of its group's latest plan, which only the nodes of that group have. */
struct run_shard {
    int64_t tokens;
    char strategy[WIRE_STRATEGY_MAX];
};

struct run {
    struct run *next;
    uint64_t job;
    uint32_t world_size;
    uint32_t period;          /* ticks in which the coordinator passes it on to every node */
    uint32_t ended_ticks;     /* since its job has ended */
    struct run_rank *ranks;   /* [world_size] */
    struct run_shard *shards; /* [world_size] */
};

void runs_take_report(struct driver *driver, const struct driver_worker *worker,
                      const Seqsync__Worker__Report *message);
void runs_receive(struct driver *driver, uint32_t node, const Seqsync__Peer__RunNote *message);
void runs_tick(struct driver *driver);
void runs_close(struct driver *driver);

/* The run whose own job is @job, or NULL. */
struct run *runs_find(const struct driver *driver, uint64_t job);

/* The run of which job @part is a part, or NULL. Valid until the next tick. */
const struct run *runs_owner(const struct driver *driver, const struct job_view *part);

/* Whether @ended is a run's own job, and a part in @views[count] shows that the run has gone on. */
bool runs_goes_on_without(const struct driver *driver, const struct job_view *ended,
                          const struct job_view *views, uint32_t count);

/* Whether @run has lost a daemon, and its ranks may still open its job @view again. */
bool runs_is_paused(const struct run *run, const struct job_view *view);

/* The host's name as the rank has reported it, or else its node's. */
const char *runs_host(const struct driver *driver, const struct run *run,
                      const struct job_view *view, uint32_t rank);

#endif
