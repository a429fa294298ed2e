/*
 * Jobs that are being formed, at the conductor: which ranks have joined from which node. When all
 * are there, and no earlier job of that name lives, the job is proposed.
 *
 * A join is contested if the running job of that name has its rank on another node. It is either a
 * duplicate, or a restart that has overtaken the old worker's leave. The coordinator pings the old
 * node, whose answers arrive after any leave that it has sent, and refuses the join if the rank is
 * still taken then. It must not simply wait for the job's end: if two runs of one name have mixed
 * their ranks, the remaining ranks would form a second job, and neither run would get an error.
 */
#ifndef SEQSYNC_CORE_FORMING_H
#define SEQSYNC_CORE_FORMING_H

#include "daemon/core/types/engine.h"

struct engine;

#define FORMING_ABSENT RECORD_ABSENT

struct forming {
    char name[SEQSYNC_NAME_MAX + 1];
    char slurm_name[SEQSYNC_NAME_MAX + 1]; /* of the first worker */
    bool used;
    bool proposed;
    uint32_t world_size;
    uint32_t nonfinite;
    uint32_t uid; /* of the first worker, and so of all */
    uint32_t joined;
    uint64_t since_ns;
    uint32_t step_timeout_ms;               /* the longest that a rank asked for */
    uint32_t join_timeout_ms;               /* likewise */
    uint16_t rank_nodes[SEQSYNC_RANKS_MAX]; /* FORMING_ABSENT, or whence it joined */
    uint64_t tickets[SEQSYNC_RANKS_MAX];    /* of the joining node */
    bool deposed; /* of an earlier term: its workers are refused at the next tick */

    uint8_t pongs_due[SEQSYNC_RANKS_MAX]; /* until a contested join is refused; 0 = not contested */
    uint64_t contest_ns;                  /* deadline of the contested joins; UINT64_MAX = none */
    bool has_called[SEQSYNC_RANKS_MAX];   /* the old rank, since the contested join */

    /* Of an elastic job, whose ranks here are seats; see regroup.h. */
    uint32_t min_ranks;
    struct rank_set survivors;
    uint64_t generation; /* the latest that one survives */
    uint64_t quorum_ns;  /* since when it could be formed; UINT64_MAX = it cannot */
    uint64_t regroup_ns; /* when it is formed without those who may still come */

    struct rank_view *views; /* for seqctl: [world_size] */
};

struct formings {
    struct forming items[ENGINE_JOBS_MAX];
    uint64_t last_job;
    uint64_t last_generation;
};

/* NULL if no such job is being formed. */
struct forming *forming_find(struct engine *engine, const char *name);

/* A worker of @node (possibly this one) is there, or went away. */
void forming_join(struct engine *engine, uint32_t node, uint64_t ticket,
                  const struct message_join *join);

/* Counts an answer of @node to a ping against the contested joins that wait for it. */
void forming_pong(struct engine *engine, uint32_t node);

/* Notes that @rank of the running @job has made a call. The second one refuses a contested join.
 * The first may have been on its way when its worker was killed. */
void forming_rank_active(struct engine *engine, const char *job, uint32_t rank);

/* A node is lost, with all who joined there. */
void forming_peer_lost(struct engine *engine, uint32_t node);

/* The entry is committed: the job is no longer being formed. */
void forming_formed(struct engine *engine, const char *job);

/* An earlier job has ended: those of its name may be formed now. */
void forming_retry(struct engine *engine, const char *job);

/* Refuses all workers of @uid that wait for @job. */
void forming_cancel(struct engine *engine, const char *job, uint32_t uid,
                    const struct job_end *end);

/* This node's term is over: the workers that wait, or those of elastic jobs, are refused. */
void forming_depose(struct engine *engine, bool only_elastic);

uint64_t forming_deadline_ns(const struct engine *engine);
void forming_tick(struct engine *engine);

#endif
