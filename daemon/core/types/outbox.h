/*
 * The actions of one engine step, with what they point to, in arrays sized once for the most that
 * one event can cause. They stay valid until the next step clears them.
 */
#ifndef SEQSYNC_CORE_OUTBOX_H
#define SEQSYNC_CORE_OUTBOX_H

#include "daemon/core/types/engine.h"
#include "daemon/core/types/teams.h"

/* The most actions that one event causes for one of each. */
enum outbox_cost {
    OUTBOX_END_OF_RANK = 2,   /* local, its job ends: failure, close */
    OUTBOX_END_OF_JOIN = 4,   /* a worker that waits: farewell to the conductor, trace, failure,
                                 close */
    OUTBOX_END_OF_JOB = 8,    /* besides: traces, failure or proposal, state word, end, next job */
    OUTBOX_OF_HOLDER = 2,     /* in a step: its sum begins, or its rows go to a node; a word */
    OUTBOX_OF_LOCAL_CALL = 2, /* a gather for a local rank, and its answer */
};

/* Everybody here is told of an end: ranks of every job, and all that wait under every name. */
#define OUTBOX_ENDS_ALL                                                                            \
    (ENGINE_JOBS_MAX *                                                                             \
     (OUTBOX_END_OF_JOB + SEQSYNC_LOCAL_RANKS_MAX * (OUTBOX_END_OF_RANK + OUTBOX_END_OF_JOIN)))
/* Of each job, the ranks that wait in one collective: the conductor is told of them. */
#define OUTBOX_UNTOLD (ENGINE_JOBS_MAX * SEQSYNC_LOCAL_RANKS_MAX)
/* A tick: all of that, a ping to each node, and the refusals of two jobs that could not be formed.
 */
#define OUTBOX_TICK_ACTIONS                                                                        \
    (OUTBOX_ENDS_ALL + OUTBOX_UNTOLD + SEQSYNC_NODES_MAX + 2 * SEQSYNC_RANKS_MAX)
/* The conductor is lost, or a node of every job: all of that, a line, and what was under way to it.
 */
#define OUTBOX_LOSS_ACTIONS (OUTBOX_ENDS_ALL + 3)
/* One job goes on: every holder's sum, every local rank's call, what is agreed to every node, and
 * reports to a node of each team and to the own one. */
#define OUTBOX_STEP_ACTIONS                                                                        \
    (OUTBOX_OF_HOLDER * SEQSYNC_RANKS_MAX + OUTBOX_OF_LOCAL_CALL * SEQSYNC_LOCAL_RANKS_MAX +       \
     SEQSYNC_NODES_MAX + 2 * TEAMS_LINKS_MAX + OUTBOX_END_OF_JOB)

/* What one event causes comes from one of these: a step may end its own job, with all its ranks. */
#define OUTBOX_ACTIONS_MAX (OUTBOX_TICK_ACTIONS + OUTBOX_STEP_ACTIONS)
_Static_assert(OUTBOX_ACTIONS_MAX >= OUTBOX_LOSS_ACTIONS, "a loss fits");
/* A farewell for each that waits, a failure for each job, a refusal for each rank of two, and those
 * who wait in a collective. */
#define OUTBOX_MESSAGES_MAX                                                                        \
    (ENGINE_JOBS_MAX * (SEQSYNC_LOCAL_RANKS_MAX + 2) + 2 * SEQSYNC_RANKS_MAX + OUTBOX_UNTOLD)
_Static_assert(OUTBOX_MESSAGES_MAX >= SEQSYNC_LOCAL_RANKS_MAX + 2,
               "a gather for each local rank fits");
/* The end of each job, and the next of that name; or each that runs, to a node that comes up. */
#define OUTBOX_ENTRIES_MAX (2 * ENGINE_JOBS_MAX)
/* Of each that waits; ranks of a job share its own. Also of one that cannot even wait. */
#define OUTBOX_ENDS_MAX (ENGINE_JOBS_MAX * SEQSYNC_LOCAL_RANKS_MAX + SEQSYNC_LOCAL_RANKS_MAX)

struct outbox {
    struct action *actions;
    struct message *messages;
    struct entry *entries;
    struct job_end *ends;
    uint32_t action_count;
    uint32_t message_count;
    uint32_t entry_count;
    uint32_t end_count;
};

/* -ENOMEM. */
int outbox_init(struct outbox *outbox);
void outbox_deinit(struct outbox *outbox);
void outbox_clear(struct outbox *outbox);

/* Each gives one more of its kind, zeroed (a message only its head); asserts that there is room. */
struct action *outbox_action(struct outbox *outbox, enum action_kind kind);
struct message *outbox_message(struct outbox *outbox, enum message_kind kind);
struct entry *outbox_entry(struct outbox *outbox, enum entry_kind kind); /* to propose */
struct entry *outbox_tell(struct outbox *outbox, uint32_t node, enum entry_kind kind);
struct job_end *outbox_end(struct outbox *outbox);

void outbox_send(struct outbox *outbox, uint32_t node, const struct message *message);
void outbox_fail_worker(struct outbox *outbox, uint32_t worker, const struct job_end *end);
void outbox_close(struct outbox *outbox, uint32_t worker);
/* A log line about @job and, unless it is -1, @rank: both become fields in the journal. */
void outbox_trace_job(struct outbox *outbox, int level, const char *job, int32_t rank,
                      const char *format, ...) __attribute__((format(printf, 5, 6)));
#define outbox_trace(outbox, level, ...) outbox_trace_job(outbox, level, "", -1, __VA_ARGS__)

enum trace_level {
    TRACE_ERROR = 3,
    TRACE_WARNING = 4,
    TRACE_NOTICE = 5,
    TRACE_INFO = 6,
    TRACE_DEBUG = 7,
};

#endif
