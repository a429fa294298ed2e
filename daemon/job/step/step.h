/* Transfers and reductions of a step: K/V, dK/dV and gradient buckets. */
#ifndef SEQSYNC_JOB_STEP_STEP_H
#define SEQSYNC_JOB_STEP_STEP_H

#include "daemon/job/state/job_state.h"

/*
 * Between steps: what this node's encodings of a bucket have lost and not made good yet, as sums
 * that a rank would contribute; 0 if nothing is lost on its way. From then on the node owes nothing
 * of it. @ret[elements]. Any thread.
 */
void job_residual_take(struct job *job, uint32_t bucket, float *ret);

/* Starts a sum; answers by on_summed(). -ENOMEM. */
int job_sum(struct job *job, const struct sum_order *order);

/* Starts a send. -ENOMEM. */
int job_send(struct job *job, const struct send_order *order);

/* A transfer has arrived: accounts for it. 0; 1 if it has to be decoded first: on_decoded()
 * comes. -ENOMEM. */
int job_arrived(struct job *job, const struct bulk_arrival *arrival);

/* The residuals of @element and on, before the step and from it; NULL if the bucket has none. */
const float *job_residual(const struct job *job, uint32_t bucket, size_t element, float **ret_new);

/* What the residual of a partial is multiplied with before it joins one over @now. It was left by a
 * sum over another count, and is made good by a mean: as it is, it would weigh too much in means
 * over little, and small values wait for these, since less makes a step of the encoding there. The
 * right measure is the global count, which is not known yet: a sum's own stands for it, but not
 * where it rises from next to nothing, which the global one hardly does. */
float job_residual_scale(const struct residual_counts *counts, int64_t now);

/* A new step: residuals of the last one count, unless its results were not finite. */
void job_residuals_turn(struct job *job);

/* ---- transfers ---- */

/* Decodes a result that arrived; answers by on_decoded(). -ENOMEM. */
int job_decode(struct job *job, const struct bulk_arrival *arrival);

/* Stops expecting transfers, and cancels the sends in flight. */
void job_cancel_transfers(struct job *job);

int job_expect_step(struct job *job, uint64_t step);

/* Prepares the next round of a transient exchange. -ENOMEM. */
int job_renew(struct job *job, uint64_t step, uint32_t exchange);

/* Takes the partials that a sum will read where libzmq has put them. */
struct bulk_message *job_take_messages(struct job *job, const struct sum_order *order);
void job_free_messages(struct bulk_message *messages);

/*
 * Sends @bytes at @data to @node, as one transfer. @header: id, part, piece, kind, step and flags.
 * The data stay until @sent is called with @owner, also if the job ends; it may be NULL. -ENOMEM.
 */
int job_send_bytes(struct job *job, const struct bulk_header *header, uint32_t node, void *data,
                   size_t bytes, void (*sent)(void *owner), void *owner);

#endif
