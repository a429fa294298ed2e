/*
 * Gradient aggregation. A rank contributes, for each bucket and step, the **sum** over its own
 * tokens and the **count** of what it summed; the daemon adds all ranks' sums in a fixed order and
 * divides once by the global count. There is nothing for the caller to multiply by a world size. A
 * global count of 0 gives zeros.
 *
 * The bucket's contribution buffer is this rank's own; the result is shared by all ranks of the
 * node, read in place.
 *
 * Buckets are summed in the order in which they are contributed. Number them in the order in which
 * the next forward pass uses their parameters: between nodes, the smaller number goes first,
 * also past buckets that are under way; it waits only for what has been handed to the network, for
 * each peer and stripe some 2 MiB or 8 ms of its link, and 8 MiB until that has been measured. So
 * the first layers, whose gradients come last, are not waited for longest.
 *
 * What is added how, by the type of the bucket's elements:
 *
 *   f32        in f64, divided there, rounded to f32 once; between nodes travels each node's sum,
 *              rounded to f32
 *   f64        in f64
 *   bf16, f16  in f32 or wider, divided there, and rounded to the type at the very end; between
 *              nodes travels each node's sum in f32, twice the bucket's bytes: no sum is rounded to
 *              few bits before it is divided
 *   i32, i64   exactly, and **not divided**: the result is the sum, also where the count is 0. A
 *              sum beyond the type wraps around, modulo 2^32 or 2^64
 *
 * Jobs on more than 16 nodes (seqsync.conf: direct-nodes) sum over teams of nodes first: sums of a
 * team travel like those of a node.
 *
 * Wire formats, for buckets of f32, bf16 and f16 of jobs on several nodes: each node's sum is
 * encoded once, a team's, if there are any, once, and each mean once more; all ranks get the mean
 * as it was decoded, with equal bits. Each of these changes a value x, in a block whose largest
 * magnitude is m, by
 *
 *   SEQSYNC_WIRE_BF16  2^-8 |x| at most
 *   SEQSYNC_WIRE_INT8  0.0165 m at most; a small x by far less, as by 9 % at m / 1000
 *
 * Means of bf16 and f16 are rounded to their type after that; with WIRE_BF16 they travel in it,
 * since that is no larger. So the sum of a node's only rank is not changed at all on its way in
 * WIRE_BF16 if the bucket is of bf16.
 *
 * INT8 has **error feedback**: what an encoding loses is kept by the node that encodes, as the
 * bucket's **residual**, and joins the values of the next step, so that means add up over steps to
 * what they were without, but for the last residual (and what bf16 and f16 round). Where counts
 * change, that of a node's sum is made good in proportion to what the node counts: exactly if its
 * part of the global count stays what it was, and was at least half of its part of the ranks. Else
 * it is too little, or too much: up to 2 N times as much, for a node with one Nth of the ranks, if
 * the global count stays. The residual is
 * state of the training, like the parameters: f32 values of the daemons' own, as many as the bucket
 * has elements on each node (twice, to go back), charged to the job's user. It is 0 at registration
 * and ends with the session. seqsync_residual_take() hands it to whoever saves a checkpoint, and
 * who goes on from there, at once or another day, adds it to the next step's sums, whatever the
 * ranks, nodes and buckets are then. So training that was interrupted has the bits of one that was
 * not, but took it after the same steps; with buckets of f32, which hold all of it. A step with a
 * result that is not finite leaves all residuals of the job as they were before it, whatever the
 * policy; and that of a bucket stays if its global count is 0.
 *
 * If all ranks of the job are on one node, they sum PARTIAL buckets of f32 of up to 4 MiB
 * themselves, with the same bits: the last to contribute does it if it takes microseconds, else
 * those who wait. The daemon takes over if one of them comes more than 50 ms after another waits,
 * or a mean is not finite. Such a bucket needs its size once more on the node, 64 MiB for all of
 * them at most.
 *
 * The policy for values that are not finite (session.h) is for floating types; a mean of bf16 or
 * f16 that rounds to infinity is not finite, either.
 */
#ifndef SEQSYNC_GRADIENT_H
#define SEQSYNC_GRADIENT_H

#include <seqsync/exchange.h>

#ifdef __cplusplus
extern "C" {
#endif

/*
 * This rank's contribution buffer of @bucket: elements of its type, contiguous over consecutive
 * buckets' elements is not promised. Valid from seqsync_session_register() to the session's end.
 * Write it between step_begin and contribute. It is 0 at first and **not cleared between steps**:
 * it has what was written last, and 0 again after this rank's seqsync_parameter_publish(). Who adds
 * up in it clears it first. NULL if there is no such bucket.
 */
void *seqsync_bucket_buffer(struct seqsync_session *session, uint32_t bucket);

/* The same of a bucket of f32; NULL also if it is of another type. */
float *seqsync_gradient_buffer(struct seqsync_session *session, uint32_t bucket);

/*
 * Hands in the bucket: @count >= 0 is what the sums were taken over (tokens, elements, samples: the
 * same unit on all ranks). Returns at once; the buffer must not be written, nor its pages removed
 * (MADV_REMOVE), until gradient_wait of the bucket returned. What one rank contributes in a step,
 * all must, once (a rank without tokens: zeros and count 0); a bucket that nobody contributes is no
 * part of the step. For a REPLICATED bucket each rank hands in the whole and its count; it counts
 * once. DUPLICATE; INVALID for a negative count. Waits for nobody, but for room in the socket to
 * the daemon: TIMEOUT, DAEMON_LOST.
 */
int seqsync_gradient_contribute(struct seqsync_step *step, uint32_t bucket, int64_t count);

/*
 * Waits for the result: mean over all ranks' contributions, or the sum of integers, equal bits on
 * all ranks. *ret_count (may be NULL) is the global count. Read-only; valid until the caller's next
 * contribution to this bucket or parameter call, that of a REPLICATED bucket until the next
 * step_begin. NONFINITE if that is the job's policy; under SKIP and PASS the values come as they
 * are, and commit says whether to skip. INVALID before the own contribution; else as every call
 * that waits (session.h).
 */
int seqsync_bucket_wait(struct seqsync_step *step, uint32_t bucket, const void **ret_result,
                        int64_t *ret_count);

/* The same of a bucket of f32; INVALID also if it is of another type. */
int seqsync_gradient_wait(struct seqsync_step *step, uint32_t bucket, const float **ret_mean,
                          int64_t *ret_count);

/*
 * ret[elements] is what INT8 has lost of the bucket's sums and not made good yet, over all nodes,
 * in the measure of the last step's count; zeros for a bucket that travels in another format. The
 * daemons forget it: it is the caller's to add to what **rank 0** contributes for the same elements
 * in the next step, of this session or another (again, if that step is skipped or counts nothing);
 * multiplied, if that step counts much more or less than the last one, by the ratio of the two.
 * Collective over all ranks, between steps; equal bits on all of them. Needs a shared buffer of the
 * bucket's size for the time of the call: NO_CAPACITY, NO_MEMORY; INVALID in a step; else as every
 * collective (collective.h).
 */
int seqsync_residual_take(struct seqsync_session *session, uint32_t bucket, float *ret);

#ifdef __cplusplus
}
#endif
#endif
