/*
 * Parameters: one rank publishes, the others pull, and the digests are compared, so that training
 * starts from equal bits. Values are given bucket by bucket, in the shapes given to
 * seqsync_session_register(). Between steps only. Collective: one rank calls publish, all others
 * pull with that rank as @root; if they do not agree on it, the job fails with INVALID, which names
 * those that differ.
 *
 * The values are broadcast (collective.h) in chunks, independently of the caller's pending
 * collectives and tag. The call uses up to 4 MiB of the quota for each rank, and in a job of
 * several nodes up to 64 MiB more on each node. If that does not fit, the values take a much slower
 * path that needs no quota.
 */
#ifndef SEQSYNC_PARAMETER_H
#define SEQSYNC_PARAMETER_H

#include <seqsync/exchange.h>

#ifdef __cplusplus
extern "C" {
#endif

/* @values[b]: the elements of bucket b, of its type whatever the pointer's; borrowed during the
 * call. They may not lie in the buckets' own buffers (gradient.h), which are 0 afterwards.
 * PARAMETER_MISMATCH names the ranks that differ; else as every collective call (session.h). */
int seqsync_parameter_publish(struct seqsync_session *session, const float *const *values);

/* Fills @values[b] with the root's. INVALID also if @root is this rank itself. Else as publish;
 * after an error the values are undefined. */
int seqsync_parameter_pull(struct seqsync_session *session, int32_t root, float *const *values);

/* The digest that is compared: XXH3-64 over the bits of all buckets in order. Pure; any thread. */
uint64_t seqsync_parameter_digest(const float *const *values,
                                  const struct seqsync_bucket_shape *buckets,
                                  uint32_t bucket_count);

#ifdef __cplusplus
}
#endif
#endif
