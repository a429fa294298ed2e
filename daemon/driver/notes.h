/*
 * What daemons tell each other about health, beside the engine: losing a note changes no job.
 *
 * Twice a second, each node tells the coordinator which of its jobs make no progress, and tells a
 * peer whose data does not arrive. The coordinator tells every node which jobs are stalled,
 * suspended or forming. Nothing is sent while there is nothing to tell.
 */
#ifndef SEQSYNC_DRIVER_NOTES_H
#define SEQSYNC_DRIVER_NOTES_H

#include "daemon/core/types/engine.h"
#include "daemon/driver/runs.h"
#include "proto/frame.h"
#include "proto/wire.h"

#include <uv.h>

#define NOTES_TICK_MS 500
#define NOTES_TICK_NS (NOTES_TICK_MS * UINT64_C(1000000))

struct driver;

/* Why a job makes no progress; the lowest is the most certain. */
enum note_cause {
    NOTE_STOPPED = 1, /* a worker's process is stopped */
    NOTE_PORT,        /* a data port is unreachable */
    NOTE_RANKS,       /* ranks that wait for nothing */
    NOTE_PEERS,       /* and above: the node waits for others; see work_progress() */
};

/* The fields of the message JobNote. */
struct job_note {
    uint64_t job; /* 0: it is forming */
    uint64_t ns;
    uint64_t step;
    uint64_t suspended_ns;
    uint32_t cause;
    int32_t rank;
    bool overdue; /* in a verdict: it is stalled */
    bool suspended;
    char text[MESSAGE_TEXT_MAX];
    char name[SEQSYNC_NAME_MAX + 1];
    char slurm_name[SEQSYNC_NAME_MAX + 1];
    uint32_t uid;
    uint32_t world_size;
    uint32_t node_count;
    struct rank_set missing;
    uint32_t min_ranks;
    uint64_t generation;
    char reason[MESSAGE_TEXT_MAX];
};

struct job_notes {
    struct job_note *items;
    uint32_t count;
};

struct peer_notes {
    struct job_notes jobs;                 /* that it sent last */
    uint32_t unreachable;                  /* its stripes that our data does not reach, as bits */
    uint8_t silent[WIRE_BULK_STRIPES_MAX]; /* ticks since its data last reached each of ours */
    bool told;                             /* our last message to it was not empty */
};

struct notes {
    uv_timer_t timer;
    uint64_t ticks;
    uint64_t ticked_ns; /* when the last one came */
    struct run *runs;   /* the latest first; at most one for each job of the engine */
    struct peer_notes peers[SEQSYNC_NODES_MAX]; /* the coordinator's own entry has its reports */
    struct job_notes verdicts;                  /* the coordinator's, on every node */
};

void notes_open(struct driver *driver);
void notes_close(struct driver *driver); /* at least one loop iteration before driver_free() */
void notes_receive(struct driver *driver, uint32_t node, const Seqsync__Peer__Notes *message);
void notes_forget(struct driver *driver, uint32_t node);

/* Another node coordinates from now on. */
void notes_follow(struct driver *driver);

/* Has the coordinator end the job of that name and user. */
void notes_cancel(struct driver *driver, char *job, uint32_t uid);

/* Writes "data port 7401 of node-b is unreachable from node-a" for the data from this node to
 * @node, or @inbound the other way. Returns false, and writes "", if that data arrives. */
bool notes_port_problem(const struct driver *driver, uint32_t node, bool inbound, char *ret,
                        size_t size);

/* Whether a peer that is still up has missed several pings. */
bool notes_is_silent(const struct driver *driver, uint32_t node);

/* Whether @node is this one, or is up and not silent. */
bool notes_is_heard(const struct driver *driver, uint32_t node);

/* --- notes_runs.c --- */

/* At the coordinator: whether there is anything to say about a running run. */
bool notes_judge_run(const struct driver *driver, const struct run *run,
                     const struct job_view *view, struct job_note *ret);

/* --- notes_jobs.c --- */

/* Whether a signal or a debugger has stopped the process. */
bool notes_is_stopped(int32_t pid);

/* Postpones the deadlines of the jobs that the verdicts call suspended, and of their parts. */
void notes_pause_deadlines(struct driver *driver);

/* Fills @ret[ENGINE_JOBS_MAX] with this node's jobs that make no progress; returns how many. */
uint32_t notes_report(struct driver *driver, struct job_note *ret);

/* At the coordinator: likewise, with the jobs that are stalled, suspended or forming, and the runs
 * that wait for a rank. @tick_ns have passed since the last call. */
uint32_t notes_judge(const struct driver *driver, uint64_t tick_ns, struct job_note *ret);

/* The nodes that have ranks of a job. */
void notes_job_nodes(const struct job_view *view, struct rank_set *ret);

/* Describes a forming job at the coordinator. */
void notes_of_forming(const struct driver *driver, const struct job_view *view,
                      struct job_note *ret);

/* The note about running job @job; NULL if there is none. */
const struct job_note *notes_find(const struct job_notes *notes, uint64_t job);

/* At the coordinator: if a job times out because of a data port, makes @end say so. */
void notes_explain_end(const struct driver *driver, uint64_t job, struct job_end *end);

#endif
