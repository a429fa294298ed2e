/*
 * Error feedback of buckets that travel as int8: what each encoding on this node has lost. Of the
 * slices that this node owns, that is something of the means; of all others, of partial sums.
 */
#include "daemon/job/step/step.h"

#include <math.h>
#include <string.h>

const float *job_residual(const struct job *job, uint32_t bucket, size_t element, float **ret_new)
{
    const size_t turn = job->residual_turns[bucket], elements = job->buckets[bucket].elements;

    if (job_codec(job, bucket) != CODEC_INT8) {
        *ret_new = NULL;
        return NULL;
    }
    float *both = job->residuals + job->residual_offsets[bucket];
    *ret_new = both + (1 - turn) * elements + element;
    return job->uncounted[bucket] ? NULL : both + turn * elements + element;
}

float job_residual_scale(const struct residual_counts *counts, int64_t now)
{
    const double before = fmax((double)counts->before, fmin((double)now, counts->low));

    return counts->before == 0 ? 1 : (float)((double)now / before);
}

/* Who counts nothing in a step keeps the residual as it is. @alike: what it would have counted if
 * all ranks did alike. */
static void counts_turn(struct residual_counts *counts, double alike)
{
    if (counts->now > 0) {
        counts->before = counts->now;
        counts->low = alike / 2;
    }
}

/* Whether the last step left something that the next one goes on with. */
static bool residual_is_new(const struct job *job, uint32_t bucket)
{
    return job->residuals_written[bucket] && !job->step_nonfinite && !job->uncounted[bucket];
}

/* What the results of the last step were divided by. */
static int64_t last_count(const struct job *job, uint32_t bucket)
{
    int64_t count;

    memcpy(&count, job->page.data + job->page_layout.bucket_count + 8 * (size_t)bucket,
           sizeof(count));
    return count;
}

void job_residuals_turn(struct job *job)
{
    for (uint32_t bucket = 0; bucket < job->schema.bucket_count; bucket++) {
        if (residual_is_new(job, bucket)) {
            const int64_t count = last_count(job, bucket);
            const double alike = (double)count * job->local_count / job->world_size;
            job->residual_turns[bucket] ^= 1;
            job->residual_counts[bucket] = count;
            counts_turn(&job->partial_counts[bucket], alike);
            counts_turn(&job->team_counts[bucket], alike * job->links.mate_count);
        }
        job->residuals_written[bucket] = false;
        job->uncounted[bucket] = false;
    }
    job->step_nonfinite = false;
}

/* Whether what this node sent of @owner's slice in the last step is in the result: of a replicated
 * bucket, only what comes from rank 0 is. */
static bool partial_counts(const struct job *job, uint32_t bucket, uint32_t owner)
{
    const uint32_t root = (uint32_t)job_member_of(job, job->rank_nodes[0]);

    if (job->buckets[bucket].role != SEQSYNC_REPLICATED || job->member == root) {
        return true;
    }
    const bool covered = !teams_is_direct(&job->teams) &&
                         teams_find(job->links.owners, job->links.owner_count, owner) >= 0;
    return covered && teams_team_of(&job->teams, job->member) == teams_team_of(&job->teams, root);
}

/* The residual from before the next step. */
static float *residual_now(const struct job *job, uint32_t bucket)
{
    const size_t turn = job->residual_turns[bucket] ^ (residual_is_new(job, bucket) ? 1 : 0);

    return job->residuals + job->residual_offsets[bucket] + turn * job->buckets[bucket].elements;
}

void job_residual_take(struct job *job, uint32_t bucket, float *ret)
{
    const uint32_t pieces = job_piece_count(job, bucket);
    const int64_t divisor =
        residual_is_new(job, bucket) ? last_count(job, bucket) : job->residual_counts[bucket];

    if (!job_is_encoded(job, bucket) || job_codec(job, bucket) != CODEC_INT8) {
        memset(ret, 0, job->buckets[bucket].elements * sizeof(*ret));
        return;
    }
    float *from = residual_now(job, bucket);
    for (uint32_t piece = 0; piece < pieces; piece++) {
        for (uint32_t owner = 0; owner < job->member_count; owner++) {
            const struct job_span slice = job_slice(job, bucket, piece, owner);
            const double scale = owner == job->member                 ? (double)divisor
                                 : partial_counts(job, bucket, owner) ? 1
                                                                      : 0;
            for (size_t i = slice.first; i < slice.first + slice.count; i++) {
                ret[i] = (float)((double)from[i] * scale);
                from[i] = 0;
            }
        }
        lanes_progress();
    }
}
