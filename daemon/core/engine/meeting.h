/*
 * The conductor's side of collectives over groups that span nodes: hears of each rank that begins
 * one, compares digests when all have, and tells their nodes. Ranks are matched as in collective.h,
 * so that every node and the conductor agree on what belongs together without a word about it.
 *
 * Of groups within a node it hears if they wait for long, only to know who is held up: their node
 * says when that is too long.
 */
#ifndef SEQSYNC_CORE_MEETING_H
#define SEQSYNC_CORE_MEETING_H

#include "daemon/core/types/message.h"

struct engine;
struct engine_job;

struct meeting {
    uint64_t number; /* counts up, never 0 */
    bool spans;      /* has members on several nodes */
    uint64_t tag;
    struct rank_set group;
    struct rank_set arrived;
    uint32_t missing_count;
    uint32_t blocked; /* a rank that does nothing else meanwhile, or RANK_SET_END */
    uint64_t balance;
    uint64_t deadline_ns;
    uint32_t ids[SEQSYNC_NODES_MAX];
};

/* What a rank said of a meeting that it waits for. */
struct meeting_word {
    uint64_t number; /* of the meeting, 0 = free */
    uint64_t digest;
    uint64_t count; /* of an all-reduce, else 0 */
};

struct meetings {
    struct meeting *items; /* [world size x COLLECTIVES_OF_RANK], oldest first */
    uint32_t count;
    uint64_t last;
    struct meeting_word *words; /* [world size][COLLECTIVES_OF_RANK] */
};

/* -ENOMEM. */
int meetings_init(struct meetings *meetings, uint32_t world_size);
void meetings_deinit(struct meetings *meetings);

/* @node says that a rank has begun one; it may be this node itself. */
void meeting_begin(struct engine *engine, struct engine_job *job, uint32_t node,
                   const struct message_collect *collect);

/* As collective_is_crossed(), for ranks of any nodes. */
bool meetings_are_crossed(struct engine *engine, struct engine_job *job);

/* A rank has left: whether somebody waits for it, which fails the job. */
bool meeting_misses(struct engine *engine, struct engine_job *job, uint32_t rank);

/* Takes those out of @missing who wait in a meeting, if others are left: these are why. */
void meetings_excuse(const struct meetings *meetings, struct rank_set *missing);

/* Who has not begun the oldest one over @group. False if there is none, or all have. */
bool meetings_missing(const struct meetings *meetings, const struct rank_set *group,
                      struct rank_set *ret);

uint64_t meetings_deadline_ns(const struct meetings *meetings);
void meetings_tick(struct engine *engine, struct engine_job *job);

#endif
