/* Sums of a job: which lane they run on, and what is said when they are done. */
#include "daemon/base/err.h"
#include "daemon/job/step/step.h"
#include "daemon/job/step/sum_job.h"
#include "daemon/runtime/loop.h"

#include <assert.h>
#include <seqsync/status.h>
#include <stdlib.h>

static void sum_run(struct lane_job *lane)
{
    struct sum_job *sum = (struct sum_job *)(void *)lane;

    sum->begun_ns = loop_now_ns();
    switch (sum->order.kind) {
    case SUM_LOCAL:
        sum_contributions(sum);
        break;
    case SUM_TEAM:
        sum_team(sum);
        break;
    case SUM_OWNED:
        sum_owned(sum);
        break;
    case SUM_RETURN:
        sum_returns(sum);
        break;
    }
}

static void sum_done(struct lane_job *lane)
{
    struct sum_job *sum = (struct sum_job *)(void *)lane;
    struct job *job = sum->job;

    job_free_messages(sum->messages);
    job->host->reduced_bytes += sum->read_bytes;
    if (!job->ending) {
        job->host->ops.on_summed(job->host->ctx, job, &sum->order, sum->begun_ns, sum->nonfinite,
                                 sum->rank);
    }
    if (sum->order.kind == SUM_RETURN) {
        job_step_unuse(job);
    }
    free(sum);
    job_unref(job);
}

/* Bytes that are read in less time than a lane needs to wake up and to be heard of. */
#define SHORT_BYTES ((size_t)512 * 1024)

static bool sum_is_short(const struct job *job, const struct sum_order *order)
{
    size_t first, count;

    switch (order->kind) {
    case SUM_LOCAL:
        if (!sum_adds_contributions(job, order->id) && !job_is_encoded(job, order->id)) {
            return true;
        }
        job_piece(job, order->id, order->piece, &first, &count);
        return count * job->local_count <= SHORT_BYTES / job_element_bytes(job, order->id);
    case SUM_TEAM:
    case SUM_OWNED:
        count = job_slice(job, order->id, order->piece, job->member).count;
        count *= order->kind == SUM_TEAM        ? job->links.owner_count * job->links.mate_count
                 : teams_is_direct(&job->teams) ? job->links.mate_count
                                                : job->links.coverer_count;
        return count <= SHORT_BYTES / job_partial_element_bytes(job, order->id);
    default:
        return false; /* dK/dV have no small ones worth the question */
    }
}

int job_sum(struct job *job, const struct sum_order *order)
{
    struct sum_job *sum = calloc(1, sizeof(*sum));

    assert(!job->ending);
    if (sum == NULL) {
        return err_origin(-ENOMEM);
    }
    *sum = (struct sum_job){
        .lane = {.run = sum_run, .done = sum_done}, .job = job, .order = *order, .rank = -1};
    if (order->kind == SUM_OWNED) {
        sum->messages = job_take_messages(job, order);
    }
    if (order->kind == SUM_RETURN) {
        job_step_use(job);
    }
    if (order->kind != SUM_RETURN) {
        job->residuals_written[order->id] = true;
    }
    if (order->kind == SUM_LOCAL) {
        job->partial_counts[order->id].now = order->count;
    } else if (order->kind == SUM_TEAM) {
        job->team_counts[order->id].now = order->count;
    }
    if (order->kind == SUM_OWNED && order->count == 0) {
        job->uncounted[order->id] = true;
    }
    job_ref(job);
    if (sum_is_short(job, order)) {
        lanes_run_sum(job->host->lanes, &sum->lane);
    } else {
        lanes_submit_sum(job->host->lanes, &sum->lane);
    }
    return 0;
}

/* ---- results that arrive encoded ---- */

struct decode_job {
    struct lane_job lane;
    struct job *job;
    struct bulk_arrival arrival;
    struct job_span spans[TEAMS_RUNS_MAX];
    uint32_t span_count;
};

static void decode_run(struct lane_job *lane)
{
    const struct decode_job *decode = (const struct decode_job *)(void *)lane;
    const struct job *job = decode->job;
    const uint32_t bucket = decode->arrival.key.id;

    for (uint32_t i = 0; i < decode->span_count; i++) {
        (void)sum_decode(job, bucket, decode->spans[i]); /* what is not finite, its owner told */
    }
}

static void decode_done(struct lane_job *lane)
{
    struct decode_job *decode = (struct decode_job *)(void *)lane;
    struct job *job = decode->job;

    if (!job->ending) {
        job->host->ops.on_decoded(job->host->ctx, job, &decode->arrival);
    }
    free(decode);
    job_unref(job);
}

int job_decode(struct job *job, const struct bulk_arrival *arrival)
{
    const uint32_t bucket = arrival->key.id;
    const int32_t member = job_member_of(job, arrival->node);
    struct decode_job *decode = calloc(1, sizeof(*decode));
    size_t count = 0;

    if (decode == NULL) {
        return err_origin(-ENOMEM);
    }
    assert(member >= 0); /* nothing of any other node was expected */
    decode->lane = (struct lane_job){.run = decode_run, .done = decode_done};
    decode->job = job;
    decode->arrival = *arrival;
    decode->span_count = job_shared(job, bucket, arrival->key.piece, (uint32_t)member,
                                    (uint32_t)member, decode->spans);
    for (uint32_t i = 0; i < decode->span_count; i++) {
        count += decode->spans[i].count;
    }
    job_ref(job);
    if (count <= SHORT_BYTES / sizeof(float)) {
        lanes_run_sum(job->host->lanes, &decode->lane);
    } else {
        lanes_submit_sum(job->host->lanes, &decode->lane);
    }
    return 0;
}
