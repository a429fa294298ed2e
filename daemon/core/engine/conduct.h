/*
 * The conductor's side of a job: collects what ranks and nodes say, and tells all nodes when all
 * have said the same; names those who did not, or who are missing.
 */
#ifndef SEQSYNC_CORE_CONDUCT_H
#define SEQSYNC_CORE_CONDUCT_H

#include "daemon/core/engine/meeting.h"
#include "daemon/core/state/gather.h"

struct engine;
struct engine_job;
struct text;

struct conduct {
    struct gather gathers[GATHER_KINDS_N];
    struct meetings meetings; /* for collectives over groups */
    struct rank_set left;     /* ranks that said good-bye */
    bool ending;              /* the end is proposed: nothing more is agreed on */
    struct job_end suspicion; /* the best so far, if its progress is not 0 */
    uint64_t suspicion_ns;    /* when it is believed */
    uint32_t dtype;           /* of the open collective, as its first rank said */
    uint32_t op;
    uint32_t bytes;
    uint64_t counts[SEQSYNC_RANKS_MAX]; /* of its values, as each rank said */
    uint64_t *digests;                  /* of all gathers */
    uint8_t *values;                    /* [world_size][ALLREDUCE_BYTES_MAX] */
    uint8_t *result;                    /* [ALLREDUCE_BYTES_MAX] */
    struct rank_report *reports;        /* [world_size] */
    uint64_t *used;                     /* [world_size], of the reports */
    uint64_t *step_bytes;               /* [world_size]: what each rank's node has for steps */
};

/* -ENOMEM. */
int conduct_new(const struct engine_job *job, struct conduct **ret);
struct conduct *conduct_free(struct conduct *conduct);

/* @node says something; it may be this node itself. */
void conduct_gather(struct engine *engine, struct engine_job *job, uint32_t node,
                    const struct message_gather *message);

/* Proposes the end, once. */
void conduct_end(struct engine *engine, struct engine_job *job, const struct job_end *end);

/* An end whose culprit is not certain. All nodes that wait say so at about the same time; a little
 * after the first, the job fails with that of the least progress, unless it has with a certain one.
 * Meanwhile no step is committed.
 */
void conduct_suspect(struct engine *engine, struct engine_job *job, const struct job_end *end);

/* Adds who has not said yet what all have to; other nodes than the conductor's do not know. */
void conduct_explain(const struct engine *engine, const struct engine_job *job,
                     enum gather_kind kind, struct text *text);

/* Whom a collective over @group waits for whose ranks on this node have all begun it. */
void conduct_explain_group(const struct engine_job *job, const struct rank_set *group,
                           struct text *text);

uint64_t conduct_deadline_ns(const struct conduct *conduct);
void conduct_tick(struct engine *engine, struct engine_job *job);

#endif
