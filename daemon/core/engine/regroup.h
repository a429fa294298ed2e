/*
 * When an elastic job is formed, and from which of the workers that wait. A worker's seat is the
 * rank that its launcher gave it; a survivor comes from an earlier generation.
 *
 * 1. If the job has a record, one of the record's seats must be present. A worker has one session
 *    and a commit needs every rank, so the recorded generation can then commit nothing more.
 * 2. All seats are present; or at least min_ranks, with a survivor in one of the record's seats.
 *
 * Rule 1 needs joins that are newer than the record, so a join counts only in the term in which it
 * was made. The record is written before the generation is announced. No rule depends on a clock.
 */
#ifndef SEQSYNC_CORE_REGROUP_H
#define SEQSYNC_CORE_REGROUP_H

#include "daemon/core/engine/forming.h"

struct engine_job;
struct text;

enum regroup_verdict {
    REGROUP_WAIT,
    REGROUP_FORM,  /* the record names exactly the workers that wait */
    REGROUP_ENDED, /* the survivors are of a job that has ended for good */
};

/* For an elastic job of which no generation runs. */
enum regroup_verdict regroup_decide(struct engine *engine, struct forming *forming);

/* Fills in what an elastic job has besides, after REGROUP_FORM. */
void regroup_announce(struct engine *engine, const struct forming *forming, struct entry *entry);

/* A step of an elastic job is committed: ends the generation if another worker waits to join. */
void regroup_after_commit(struct engine *engine, struct engine_job *job);

/* Whether the workers belong to a job that has started, and should keep waiting. */
bool regroup_is_pending(const struct engine *engine, const struct forming *forming);

/* Adds what a job, elastic or not, waits for: "ranks 2,3 to join". */
void regroup_explain(const struct engine *engine, const struct forming *forming, struct text *text);

#endif
