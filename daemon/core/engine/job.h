/*
 * One job as one node sees it: its members, what its local workers have done, its open step, and,
 * at the conductor, what all ranks have said. Every node keeps every job, so that seqctl gets an
 * answer anywhere; a node without ranks of it (local_count 0) only notes how it ends. It does not
 * speak of it while the conductor is silent, since all that is said then still comes; it forgets it
 * when the conductor is gone, and is told of it again when that is back.
 *
 * A job is made when its forming is committed, gets its tables when its workers register, and
 * stays, without them, after its end until another job needs the place.
 */
#ifndef SEQSYNC_CORE_JOB_H
#define SEQSYNC_CORE_JOB_H

#include "daemon/core/engine/collective.h"
#include "daemon/core/engine/conduct.h"
#include "daemon/core/engine/report.h"
#include "daemon/core/engine/stall.h"
#include "daemon/core/engine/step.h"
#include "daemon/core/state/berths.h"
#include "daemon/core/state/bucket.h"
#include "daemon/core/state/exchange.h"
#include "daemon/core/types/engine.h"
#include "daemon/core/types/teams.h"
#include "daemon/core/types/text.h"

#include <seqsync/status.h>

struct engine;

enum job_phase {
    PHASE_WELCOMED = 0, /* local workers register */
    PHASE_ADMITTING,    /* io makes the job's memory */
    PHASE_MEETING,      /* others of the job connect: what was sent to them would be lost */
    PHASE_REGISTERING,  /* the schema is being agreed on */
    PHASE_STEPPING,     /* steps and collectives */
    PHASES_N,
};

/* A worker of this node. */
struct local_rank {
    uint32_t rank;
    uint32_t worker; /* io's handle, if here */
    bool here;       /* connected */
    bool left;       /* said good-bye */
    int32_t pid;
    enum gather_kind waiting; /* for whose agreement, 0 = for none */
    uint64_t digest;          /* of its schema, then of the parameters that it commits with */
    uint32_t reduce_count;    /* of its small all-reduce, while it waits for one */
    struct activity last;
    struct rank_report report; /* of the commit that is being agreed on */
};

struct engine_job {
    /* identity, fixed when it is formed */
    uint64_t id;
    uint64_t generation;
    char name[SEQSYNC_NAME_MAX + 1];
    char slurm_name[SEQSYNC_NAME_MAX + 1];
    uint64_t born_ns;   /* when its first rank joined; wraps if that was before this node's boot */
    uint32_t nonfinite; /* enum seqsync_nonfinite */
    uint32_t uid;       /* of its workers */
    uint32_t world_size;
    uint16_t rank_nodes[SEQSYNC_RANKS_MAX];
    uint32_t min_ranks; /* these three as in its entry */
    uint32_t wanted_ranks;
    char regrouped[MESSAGE_TEXT_MAX];
    uint16_t seats[SEQSYNC_RANKS_MAX];
    struct roster roster;
    uint64_t step_timeout_ns; /* the longest that a rank asked for */
    uint32_t direct_nodes;    /* of the entry */
    uint32_t bulk_stripes;    /* likewise */
    uint32_t node_count;      /* that have ranks */
    struct rank_set nodes;    /* likewise */
    struct rank_set peers;    /* of these, all but this one */
    struct teams_links links; /* of this node, if it has ranks; node numbers */
    bool in_teams;            /* ranks' reports do not come with the commit, see message_reports */
    uint32_t reports_from;    /* likewise: node that they come from */
    struct rank_set reports_to; /* likewise: nodes that this one passes them on to */
    uint32_t local_count;
    struct local_rank locals[SEQSYNC_LOCAL_RANKS_MAX]; /* by ascending rank */
    struct piece_members members;

    /* life */
    enum job_state state;
    enum job_phase phase;
    enum pause_state pause;
    uint64_t pause_ns;  /* when that last rose */
    bool failing;       /* told the conductor, waiting for the committed end */
    bool tables_idle;   /* ended: its tables go at the next event */
    struct job_end end; /* failing, FAILED, ENDED */
    uint64_t ended_ns;
    uint64_t suspended_ns;      /* for how long all its ranks have been stopped, in total */
    bool registering;           /* some local rank has, not all */
    uint64_t registering_ns;    /* since when */
    uint64_t fail_deadline_ns;  /* if failing */
    uint64_t links_deadline_ns; /* until when members may be cut off from this node; UINT64_MAX =
                                   none is */

    uint64_t step_bytes; /* that this node has for its steps */

    /* schema, made when workers register */
    uint32_t exchange_count;
    uint32_t bucket_count;
    struct exchange *exchanges;
    struct bucket *buckets;
    struct piece *pieces;                               /* of all buckets, one after the other */
    struct return_need *return_needs[SEQSYNC_SPACES_N]; /* [world_size] */
    struct berths berths;
    uint32_t asked_back; /* ASK_BACKWARD among the asks of all exchanges */
    int32_t returning;   /* exchange in berths whose dK/dV may come from other nodes, -1 = none */

    /* work */
    struct step step;
    uint64_t collectives; /* last one agreed, or passed over: see collective_is_next() */
    struct collectives collectives_open; /* over groups; made when workers register */
    bool collecting;                     /* some local rank has entered the next one */
    uint64_t collecting_ns;              /* since when */
    struct conduct *conduct;             /* at the conductor while the job runs, else NULL */

    struct report report; /* for seqctl */
    struct stall stall;
};

/* Of a committed entry. -ENOMEM. */
int engine_job_new(const struct engine *engine, const struct entry *entry, struct engine_job **ret);
struct engine_job *engine_job_free(struct engine_job *job);

/* The entry that it was made of. @ret is zeroed but for its kind. */
void engine_job_entry(const struct engine_job *job, uint64_t now_ns, struct entry *ret);

/* Frees what only a living job needs. */
void engine_job_free_tables(struct engine_job *job);

/* The rank of @seat; UINT32_MAX if it has none. */
uint32_t engine_job_rank(const struct engine_job *job, uint32_t seat);

/* -1 if the rank is not of this node. */
int32_t engine_job_local(const struct engine_job *job, uint32_t rank);

/* Whether events may still move it. */
static inline bool engine_job_is_live(const struct engine_job *job)
{
    return job->state == JOB_RUNNING && !job->failing;
}

/* Whether it is a generation that has ended, of a job that may go on. */
static inline bool engine_job_regroups(const struct engine_job *job)
{
    return job->state == JOB_FAILED && job->min_ranks != 0 && seqsync_is_recoverable(job->end.code);
}

/* --- what happens to it; each emits what follows from it --- */

/* Its forming is committed by @entry: local workers are taken from those who wait, and welcomed. */
void engine_job_formed(struct engine *engine, struct engine_job *job, const struct entry *entry);

void engine_job_register(struct engine *engine, struct engine_job *job, uint32_t local,
                         const struct event *event);
void engine_job_add_layers(struct engine *engine, struct engine_job *job, uint32_t local,
                           const struct event *event);
void engine_job_admitted(struct engine *engine, struct engine_job *job, const struct event *event);

/* Another node is up: its ranks' registrations may go to the conductor, if that was all they waited
 * for. */
void engine_job_meet(struct engine *engine, struct engine_job *job);

void engine_job_reduce(struct engine *engine, struct engine_job *job, uint32_t local,
                       const struct event *event);
/* @code 0: in good order; else @why it cannot go on. */
void engine_job_leave(struct engine *engine, struct engine_job *job, uint32_t local, int32_t code,
                      const char *why);
void engine_job_worker_lost(struct engine *engine, struct engine_job *job, uint32_t local,
                            int32_t code, const char *how);
void engine_job_peer_lost(struct engine *engine, struct engine_job *job, uint32_t node,
                          const char *how);

/*
 * Whether the job waits for @node, which is lost, to come back. That may be old news, of a restart
 * before the job was formed: the conductor knows, and ends the job if not. Until all have
 * registered nothing is sent to the node that could be lost.
 */
bool engine_job_awaits(const struct engine *engine, const struct engine_job *job, uint32_t node);

/* A node of the job that this one, which takes part or conducts, does not reach; RANK_SET_END if it
 * reaches all. */
uint32_t engine_job_absent(const struct engine *engine, const struct engine_job *job);

/* Says something to the conductor, which may be this node. */
void engine_job_gather(struct engine *engine, struct engine_job *job,
                       const struct message_gather *gather);

/* The conductor says that all have said the same. */
void engine_job_agreed(struct engine *engine, struct engine_job *job,
                       const struct message_agreed *agreed);

/* What all ranks reported of the last commit, as @node says; it goes on to others. */
void engine_job_reports(struct engine *engine, struct engine_job *job, uint32_t node,
                        const struct message_reports *reports);

/* Sends them to those that this node passes them on to. */
void engine_job_pass_reports(struct engine *engine, const struct engine_job *job,
                             const struct message_reports *reports);

/*
 * The job cannot go on: the conductor is told, which has the end committed. Only the first failure
 * counts. Copies @end, which may be job->end.
 */
void engine_job_fail(struct engine *engine, struct engine_job *job, const struct job_end *end);

/* The end is committed, or cannot be since the conductor is lost. Copies @end, which may be
 * job->end. */
void engine_job_end(struct engine *engine, struct engine_job *job, const struct job_end *end);

/* The next instant at which the job must be looked at, and the look. */
uint64_t engine_job_deadline_ns(const struct engine *engine, const struct engine_job *job);
void engine_job_tick(struct engine *engine, struct engine_job *job);

/* All its ranks have been stopped for @ns, which no wait for a rank counts. */
void engine_job_suspended(const struct engine *engine, struct engine_job *job, uint64_t ns);

/* For whom or what the job waits, as far as this node knows, with what they did last, "" if for
 * nothing; for how long. */
uint64_t engine_job_explain(const struct engine *engine, const struct engine_job *job, char *ret,
                            size_t size);

/* Whether a local worker may ask for @kind now, from when on it waits; fails the job if not. */
bool engine_job_may_ask(struct engine *engine, struct engine_job *job, uint32_t local,
                        enum gather_kind kind);

/* Answers the local ranks that wait for @kind. */
void engine_job_reply_all(struct engine *engine, struct engine_job *job, enum gather_kind kind,
                          enum reply_kind reply, const struct message_agreed *agreed);

/* Whether a local rank waits for others, in a collective over a group or in the open step: then it
 * is not to blame for what it has not begun. */
bool engine_job_is_held_up(const struct engine_job *job, uint32_t local);

/* Local ranks that neither wait for @kind nor are held up; how many. */
uint32_t engine_job_laggards(const struct engine_job *job, enum gather_kind kind,
                             struct rank_set *ret);

/* What those ranks did last, for a person. */
void engine_job_last(const struct engine_job *job, const struct rank_set *ranks, char *ret,
                     size_t size);

/*
 * A pause lets the ranks of a job end their turns before a daemon stops.
 *
 * A job's `pause` only rises through enum pause_state. A node that raises it tells the conductor,
 * which tells the job's other nodes. A worker says that its job is able to pause before it
 * registers, so all those nodes know that before the job's first collective.
 */

/* A worker of this node has polled. */
void pause_worker(struct engine *engine, struct engine_job *job, bool paused);

void pause_message(struct engine *engine, struct engine_job *job, uint32_t node,
                   enum pause_state state);

/* This daemon wants to stop, and asks job @id to pause if that needs it. */
void pause_ask(struct engine *engine, uint64_t id);

#endif
