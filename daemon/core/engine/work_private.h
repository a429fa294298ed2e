/* Between the files of work: emitting, and what is in use. */
#ifndef SEQSYNC_CORE_WORK_PRIVATE_H
#define SEQSYNC_CORE_WORK_PRIVATE_H

#include "daemon/core/engine/engine_state.h"
#include "daemon/core/engine/fail.h"
#include "daemon/core/engine/work.h"

/* Policies of seqsync/session.h, which this folder does not include. */
enum work_policy {
    POLICY_FAIL = 0,
    POLICY_SKIP = 1,
};

/* Each adds an action about the open step; what it does not ask for is 0. */
struct action *work_emit_send(struct engine *engine, const struct engine_job *job,
                              enum transfer_kind kind, uint32_t id, uint32_t part, uint32_t node);
struct action *work_emit_sum(struct engine *engine, const struct engine_job *job,
                             enum sum_kind kind, uint32_t id, uint32_t part, int64_t count);
struct action *work_emit_raise(struct engine *engine, const struct engine_job *job,
                               enum word_kind word, uint32_t id, uint32_t index);

/* What a rank can fail to contribute, as the words before its id. */
extern const char work_kv[];
extern const char work_return[];
extern const char work_release[];
extern const char work_bucket[];

/*
 * Something is used for the first time in this step: all local ranks must contribute, and those
 * that have committed already cannot any more. False if that fails the job.
 */
bool work_begin_use(struct engine *engine, struct engine_job *job, uint64_t contributed,
                    const char *what, uint32_t id);

/* Notes when a local rank first contributes to a pass. */
static inline void work_take_turn(struct engine_job *job, uint32_t *turn)
{
    *turn = *turn != 0 ? *turn : ++job->step.turns;
}

/* It is complete on this node; the step may be prepared by that. */
void work_end_use(struct engine *engine, struct engine_job *job);

/* A peer sent what does not fit. */
void work_fail_transfer(struct engine *engine, struct engine_job *job, const struct event *event,
                        const char *what);

/* work_exchange.c */
void work_ready_kv(struct engine *engine, struct engine_job *job, uint32_t local, uint32_t id,
                   uint32_t layer);
/* The K/V of an exchange are used for the first time in the round. As work_begin_use(). */
bool work_begin_kv(struct engine *engine, struct engine_job *job, uint32_t id);
void work_ready_return(struct engine *engine, struct engine_job *job, uint32_t local, uint32_t id);
void work_received_kv(struct engine *engine, struct engine_job *job, const struct event *event);
void work_received_return(struct engine *engine, struct engine_job *job, const struct event *event);
void work_summed_return(struct engine *engine, struct engine_job *job, const struct event *event);

/* work_round.c */
void work_ready_free(struct engine *engine, struct engine_job *job, uint32_t local, uint32_t id);
void work_received_free(struct engine *engine, struct engine_job *job, const struct event *event);
/* Whether rank @local may publish @layer in a transient exchange now; fails the job if not. */
bool work_round_admits(struct engine *engine, struct engine_job *job, uint32_t local, uint32_t id,
                       uint32_t layer);
/* Ends the round of a transient exchange if nothing is missing; does nothing for others. */
void work_round_settle(struct engine *engine, struct engine_job *job, uint32_t id);

/* work_attest.c: keeps the byte counts of a round that ends. */
void work_attest_round(struct engine_job *job, const struct exchange *exchange);

/* work_berth.c */
void work_ready_pass(struct engine *engine, struct engine_job *job, uint32_t local, uint32_t id,
                     bool backward);
void work_ready_release(struct engine *engine, struct engine_job *job, uint32_t local, uint32_t id,
                        uint32_t holder);
void work_received_berth(struct engine *engine, struct engine_job *job, const struct event *event);
void work_received_ask(struct engine *engine, struct engine_job *job, const struct event *event);
/* What others asked for: of a local rank that has published; and of all, once dK/dV of an exchange
 * are summed, or more of them have come. */
void work_answer_published(struct engine *engine, struct engine_job *job, uint32_t id,
                           uint32_t holder);
void work_answer_waiting(struct engine *engine, struct engine_job *job);

/* work_bucket.c */
void work_ready_gradient(struct engine *engine, struct engine_job *job, uint32_t local, uint32_t id,
                         int64_t count);
void work_received_bucket(struct engine *engine, struct engine_job *job, const struct event *event);
void work_summed_bucket(struct engine *engine, struct engine_job *job, const struct event *event);

#endif
