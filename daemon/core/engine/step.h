/*
 * The open step of a job on this node: begun by each local rank, planned, opened by agreement,
 * worked on (work.h), committed by each local rank, and, when all its results are here, prepared:
 * only then does the conductor hear of the commits.
 */
#ifndef SEQSYNC_CORE_STEP_H
#define SEQSYNC_CORE_STEP_H

#include "daemon/base/busy.h"
#include "daemon/core/state/exchange.h"

struct engine;
struct engine_job;
struct text;

enum step_state {
    STEP_IDLE = 0,
    STEP_BEGINNING, /* some local rank has begun it */
    STEP_PLANNING,  /* the batch is agreed on; io plans */
    STEP_PLANNED,   /* this node can receive; others may not yet */
    STEP_OPEN,
    STEP_PREPARED, /* all local ranks committed and all results are here */
    STEP_STATES_N,
};

/* What a kind of transfers and sums has cost this node in a step. */
struct step_load {
    struct busy busy;
    uint64_t bytes; /* that came from other nodes */
};

/* Bytes that the plan has a rank move. */
struct step_moved {
    uint64_t remote_bytes; /* K/V from the inbox */
    uint64_t local_bytes;  /* K/V in place */
    uint64_t return_bytes; /* dK/dV */
};

/* Bytes from other nodes: those that came, and those that were planned. */
struct step_arrived {
    uint64_t kv, kv_planned;
    uint64_t returns, returns_planned;
};

/* What is kept of the finished rounds of transient exchanges. */
struct step_rounds {
    uint32_t contributions; /* of each local rank */
    uint64_t digest;        /* of their signatures */
    struct step_arrived arrived;
    struct step_moved moved[SEQSYNC_LOCAL_RANKS_MAX];
};

struct step {
    enum step_state state;
    uint64_t last;       /* committed */
    uint64_t reported;   /* whose ranks' reports are here: the last, or the one before, or, if they
                            overtook its commit, the prepared one */
    bool batch_agreed;   /* BEGINNING: only the last step's reports are missing for a plan */
    uint64_t entered_ns; /* when it came into its state */
    uint64_t opened_ns;
    uint64_t begun;      /* local ranks, by local index */
    uint64_t committed;  /* likewise: have asked to */
    uint32_t unfinished; /* exchanges and buckets in use that lack something */
    uint32_t turns;      /* forward and backward passes that local ranks have begun */
    struct step_rounds rounds;
    bool skip;
    bool stuck; /* this node has said whom it waits for in vain: the job is about to end */
    struct step_load exchanges;
    struct step_load buckets;
    struct step_load collectives;
    const struct step_shape *shape; /* borrowed from io while the step is planned or open */
    struct exchange_plan plans[SEQSYNC_SPACES_N];
};

static inline uint64_t step_number(const struct step *step)
{
    return step->last + 1;
}

/* Whether transfers and sums of the step can come. */
static inline bool step_is_planned(const struct step *step)
{
    return step->state >= STEP_PLANNED;
}

bool step_may_move(enum step_state from, enum step_state to);

void step_begin(struct engine *engine, struct engine_job *job, uint32_t local, uint64_t number,
                uint64_t digest);
void step_batch_agreed(struct engine *engine, struct engine_job *job,
                       const struct message_agreed *agreed);
void step_planned(struct engine *engine, struct engine_job *job, const struct event *event);
void step_plan_agreed(struct engine *engine, struct engine_job *job,
                      const struct message_agreed *agreed);
void step_commit(struct engine *engine, struct engine_job *job, uint32_t local,
                 const struct event *event);
void step_commit_agreed(struct engine *engine, struct engine_job *job,
                        const struct message_agreed *agreed);

/* What the ranks say of the last step, or of the prepared one. False if that is not awaited. */
bool step_reported(struct engine *engine, struct engine_job *job,
                   const struct message_reports *reports);

/* Tells the conductor of the commits as soon as nothing is missing. */
void step_try_prepare(struct engine *engine, struct engine_job *job);

/* UINT64_MAX, or when the step must be looked at; and the look: a wait that took too long fails the
 * job. */
uint64_t step_deadline_ns(const struct engine *engine, const struct engine_job *job);
void step_tick(struct engine *engine, struct engine_job *job);

/* Adds for whom or what the step waits, as far as this node knows; for how long it has been where
 * it is, 0 if there is none. */
uint64_t step_explain(const struct engine *engine, const struct engine_job *job, struct text *text);

#endif
