/*
 * Collectives over groups of ranks: who of a group has come, which of them belong together, and
 * when they are done. io keeps what each rank wants moved or summed, by rank and slot, and does it.
 *
 * There are no names and no set-up: the collectives of a group stand in the order in which they
 * were begun, and a rank that begins one joins the oldest over the same group that waits for it. So
 * the k-th of a rank over a group meets the k-th of every other member. When all members have come,
 * their digests are compared, and io is asked; what it has done raises a word of each member.
 * A tag is part of the group in all this: collectives with different tags never meet.
 *
 * Of a group that spans nodes each node keeps its own members. When these have come, io makes ready
 * to receive; the conductor, which hears of every rank, says when all have (meeting.h). Of a group
 * within a node it hears only if that waits for long: who waits there is not why others wait for
 * it.
 */
#ifndef SEQSYNC_CORE_COLLECTIVE_H
#define SEQSYNC_CORE_COLLECTIVE_H

#include "daemon/core/types/engine.h"
#include "daemon/core/types/rank_set.h"

struct engine;
struct engine_job;
struct text;

/* Under way at once, of a rank, sends, receives and the library's own included. */
#define COLLECTIVES_OF_RANK 129u

enum collective_state {
    COLLECTIVE_FILLING = 0, /* waits for ranks of this node */
    COLLECTIVE_AGREEING,    /* for the conductor, if it spans nodes */
    COLLECTIVE_RUNNING,     /* for io */
};

struct collective {
    uint64_t id; /* counts up, in the order of beginning */
    enum collective_state state;
    bool spans;     /* has members on other nodes */
    bool told;      /* the conductor hears who has come */
    uint32_t asked; /* how often io was, what it waits for */
    uint64_t tag;
    struct rank_set group;
    struct rank_set arrived; /* of this node, like the counts */
    uint32_t member_count;
    uint32_t arrived_count;
    uint64_t begun_ns;
    uint64_t since_ns; /* of the state, or since others last held up who is missing */
    struct collect_place places[SEQSYNC_LOCAL_RANKS_MAX]; /* of the members, when all have come */
    uint32_t numbers[SEQSYNC_LOCAL_RANKS_MAX];            /* by local rank: its word's value */
    uint64_t digests[SEQSYNC_LOCAL_RANKS_MAX];            /* likewise */
    uint64_t counts[SEQSYNC_LOCAL_RANKS_MAX];             /* likewise: of an all-reduce, else 0 */
    uint64_t blocked; /* local ranks, as bits, that do nothing else meanwhile */
    uint32_t slots[SEQSYNC_LOCAL_RANKS_MAX]; /* likewise */
    uint32_t ids[SEQSYNC_NODES_MAX];         /* what other nodes call it */
};

struct collectives {
    struct collective *items; /* [COLLECTIVES_OF_RANK x local ranks], oldest first */
    uint32_t count;
    uint64_t last;                                           /* number */
    bool busy[SEQSYNC_LOCAL_RANKS_MAX][COLLECTIVES_OF_RANK]; /* slots under way */
};

/* -ENOMEM. */
int collectives_init(struct collectives *collectives, uint32_t local_count);
void collectives_deinit(struct collectives *collectives);

/* A local rank begins one; EVENT_WORKER_COLLECT. */
void collective_begin(struct engine *engine, struct engine_job *job, uint32_t local,
                      const struct event *event);

/* Fails the job and returns true if a local rank is blocked in one that another local member
 * cannot begin, because that waits in a small all-reduce or barrier of all ranks. Ranks whose
 * counts lie on both sides of the small all-reduce's limit end up so. */
bool collective_is_crossed(struct engine *engine, struct engine_job *job);

/* The conductor says that all members have come. */
void collective_go(struct engine *engine, struct engine_job *job,
                   const struct message_collect_go *go);

/* EVENT_COLLECTED. */
void collective_done(struct engine *engine, struct engine_job *job, const struct event *event);

/* Whether a collective needs the rank, which leaves; who waits for it is not told here. */
bool collective_needs(const struct engine_job *job, uint32_t rank);

/* Whether a local rank has begun one that others have not, or that other nodes have a part in: then
 * they are late, or the way to them is, and not it. */
bool collective_is_waited(const struct engine_job *job, uint32_t rank);

/* The oldest in that state that spans nodes; NULL = none. */
const struct collective *collective_across(const struct engine_job *job,
                                           enum collective_state state);

/* Adds for whom on this node the one waits whose deadline is next, and what they did last; for how
 * long, 0 if there is none. */
uint64_t collective_explain(const struct engine *engine, const struct engine_job *job,
                            struct text *text);

/* Of those that wait for somebody. */
uint64_t collective_deadline_ns(const struct engine *engine, const struct engine_job *job);
void collective_tick(struct engine *engine, struct engine_job *job);

#endif
