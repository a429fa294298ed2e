/*
 * The work of an open step: words of local workers, transfers from peers, sums from the lanes, and
 * what each sets going. Every field is checked against the job: a worker or a peer that breaks the
 * rules fails its job.
 */
#ifndef SEQSYNC_CORE_WORK_H
#define SEQSYNC_CORE_WORK_H

#include "daemon/core/types/engine.h"
#include "daemon/core/types/text.h"

struct engine;
struct engine_job;

void work_ready(struct engine *engine, struct engine_job *job, uint32_t local,
                const struct event *event);
void work_received(struct engine *engine, struct engine_job *job, const struct event *event);
void work_summed(struct engine *engine, struct engine_job *job, const struct event *event);
void work_sent(struct engine *engine, struct engine_job *job, const struct event *event);

/* The step's shape is known: which exchanges are in berths, and how many there are. */
void work_plan_berths(struct engine_job *job);

/* Whether rank @local has contributed to all that the step uses so far; fails the job if not. */
bool work_check_commit(struct engine *engine, struct engine_job *job, uint32_t local);

/*
 * Whether rank @local has read and returned exactly what the plan has it move in the exchanges that
 * it used, and, once all have committed, whether exactly what the plan moves to this node has come.
 * Each fails the job if not (work_attest.c).
 */
bool work_attest(struct engine *engine, struct engine_job *job, uint32_t local,
                 const struct event *event);
bool work_attest_node(struct engine *engine, struct engine_job *job);

/*
 * Local ranks that have not contributed to all that others of this node have, without those that
 * are further than another rank in everything; how many. Ranks that make the same calls in the same
 * order and wait for one of these have done what they wait for, so victims are not among them,
 * unless two wait for each other. If there are none: those that do not release keys of other
 * nodes' ranks, which the next ones wait for, and do not wait themselves in a collective.
 */
uint32_t work_behind(const struct engine_job *job, struct rank_set *ret);

/* Whether rank @local is late because somebody else is: it waits in a collective, or for another
 * node, and what it lacks comes later. */
bool work_is_held_up(const struct engine_job *job, uint32_t local);

/* What each of them did last, and lacks. */
void work_explain_behind(const struct engine_job *job, const struct rank_set *ranks,
                         struct text *text);

/* Whether something of another node is awaited, by a collective perhaps. */
bool work_awaits_peers(const struct engine_job *job);

/* Whether that is only that ranks of other nodes begin a collective. */
bool work_awaits_agreement(const struct engine_job *job);

/*
 * How far a step that awaits something of other nodes has come here; not 0. Ranks make the same
 * calls, so whoever waits for a node that waits itself has handed in more than that one, or waits
 * for a later hop of the same sum: the least progress is next to the cause. Of equal ones, that
 * which @names_one node is less; who awaits only that others enter a collective has the most.
 */
uint32_t work_progress(const struct engine_job *job, bool names_one);

/* What the step awaits of other nodes, and who is to blame (-1 = nobody in particular), for a
 * person. */
void work_explain(const struct engine *engine, const struct engine_job *job, char *ret, size_t size,
                  int32_t *ret_rank, int32_t *ret_node);

/* Digest of the exchanges, returns and buckets that are used in the open step; never 0. */
uint64_t work_used(const struct engine_job *job);

/* The step is committed: all marks are cleared. */
void work_reset(struct engine_job *job);

#endif
