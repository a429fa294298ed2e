/* A rank's part of the plan, as its worker gets it: a segment for this rank and step. */
#include "daemon/base/err.h"
#include "daemon/base/num.h"
#include "daemon/job/planning/planning.h"

#include <seqsync/status.h>
#include <stdio.h>
#include <stdlib.h>

/* The loop makes smaller ones in less than a millisecond. */
#define LARGE ((size_t)1 << 20)

static struct part part_of(const struct job *job, const struct plan *plan, uint32_t local)
{
    const uint32_t rank = job->local_ranks[local];
    struct part part = {.local_rows = (const int64_t(*)[SEQSYNC_SPACES_N])job->local_rows,
                        .local_return_rows =
                            (const int64_t(*)[SEQSYNC_SPACES_N])job->local_return_rows,
                        .local_ranks = job->local_ranks,
                        .loans = plan->loans,
                        .loan_count = plan->loan_count,
                        .sequence_ends = &plan->offsets[SEQSYNC_SPACE_TOKENS][1],
                        .local_count = job->local_count,
                        .sequence_count = plan->sequence_count,
                        .rank = rank,
                        .placement = plan->placement,
                        .turns = plan->turns,
                        .cuts = job->cuts,
                        .cut_count = job->world_size + 1,
                        .berth_count = job->berths.count,
                        .berth_rows = job->berths.rows,
                        .seed = job->seed,
                        .step = job->step,
                        .plan_digest = plan->digest};

    for (uint32_t e = 0; e < job->schema.exchange_count; e++) {
        part.by_heads[e / 64] |= (uint64_t)job->by_heads[e] << e % 64;
        part.in_berths[e / 64] |= (uint64_t)job->in_berths[e] << e % 64;
    }
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        const struct plan_part *from = &plan->spaces[s].parts[rank];
        part.spaces[s] =
            (struct part_space){.chunks = from->chunks,
                                .tiles = from->tiles,
                                .sources = from->sources,
                                .chunk_count = from->chunk_count,
                                .tile_count = from->tile_count,
                                .source_count = from->source_count,
                                .rows = from->rows,
                                .return_rows = from->return_rows,
                                .inbox_rows = plan->spaces[s].inbox_rows[job->host->node],
                                .total = plan->spaces[s].total,
                                .area = from->area};
    }
    return part;
}

/* An enum seqsync_status, and job->error. */
static int part_refuse(struct job *job, int r)
{
    const char *why;
    const int32_t code = segment_refusal(r, &why);

    snprintf(job->error, sizeof(job->error), "cannot make a rank's part of the plan: %s", why);
    return code;
}

uint64_t job_parts_growth(const struct job *job, const struct plan *plan)
{
    uint64_t growth = 0;

    for (uint32_t i = 0; i < job->local_count; i++) {
        const struct part part = part_of(job, plan, i);
        size_t bytes;
        if (part_bytes(&part, &bytes) && num_round_up(&bytes, bytes, ARENA_PAGE)) {
            growth += bytes > job->parts[i].bytes ? bytes - job->parts[i].bytes : 0;
        }
    }
    return growth;
}

/* 0 and its length, or an enum seqsync_status and job->error. */
static int part_charge(struct job *job, uint32_t local, size_t *ret_bytes)
{
    const struct part part = part_of(job, job->plan, local);
    size_t charge;

    if (!part_bytes(&part, ret_bytes) || !num_round_up(&charge, *ret_bytes, ARENA_PAGE)) {
        snprintf(job->error, sizeof(job->error),
                 "a rank's part of the plan is larger than memory can be");
        return SEQSYNC_ERR_NO_CAPACITY;
    }
    return job_charge(job, charge, "a rank's part of the plan needs");
}

/* In the place of what the rank was sent for the step before: it has ended that step, and asked for
 * this one. */
static int part_make(struct job *job, uint32_t local, size_t bytes)
{
    const struct part part = part_of(job, job->plan, local);
    struct segment *segment = &job->parts[local];

    segment_drain(segment);
    segment_deinit(segment);
    const int r = segment_init(segment, "seqsync-part", bytes);
    if (r == 0) {
        part_encode(&part, segment->data);
    }
    return err_trace(r);
}

int job_part(struct job *job, uint32_t local, size_t *ret_bytes)
{
    if (job->parts_made) {
        *ret_bytes = job->part_bytes[local];
        return 0;
    }
    job_discharge(job, job->parts[local].bytes);
    const int code = part_charge(job, local, ret_bytes);
    if (code != 0) {
        return code;
    }
    const int r = part_make(job, local, *ret_bytes);
    return r < 0 ? part_refuse(job, r) : 0;
}

/* ---- on a lane ---- */

struct parts_job {
    struct lane_job lane;
    struct job *job;
    int r;
};

static void parts_run(struct lane_job *lane)
{
    struct parts_job *work = (struct parts_job *)(void *)lane;
    struct job *job = work->job;

    for (uint32_t i = 0; i < job->local_count && work->r == 0 && !job->ending; i++) {
        work->r = part_make(job, i, job->part_bytes[i]);
    }
}

static void parts_done(struct lane_job *lane)
{
    struct parts_job *work = (struct parts_job *)(void *)lane;
    struct job *job = work->job;

    if (!job->ending) {
        const int code = work->r < 0 ? part_refuse(job, work->r) : 0;
        job->parts_made = code == 0;
        job->host->ops.on_planned(job->host->ctx, job, job->step, code,
                                  code != 0 ? job->error : NULL);
    }
    free(work);
    job_unref(job);
}

bool job_parts_are_large(const struct job *job)
{
    for (uint32_t i = 0; i < job->local_count; i++) {
        const struct part part = part_of(job, job->plan, i);
        size_t bytes;
        if (job->parts[i].bytes > LARGE || !part_bytes(&part, &bytes) || bytes > LARGE) {
            return true;
        }
    }
    return false;
}

int job_make_parts(struct job *job)
{
    struct parts_job *work = calloc(1, sizeof(*work));
    int code = 0;

    if (work == NULL) {
        return part_refuse(job, -ENOMEM);
    }
    for (uint32_t i = 0; i < job->local_count; i++) {
        job_discharge(job, job->parts[i].bytes);
    }
    for (uint32_t i = 0; i < job->local_count && code == 0; i++) {
        code = part_charge(job, i, &job->part_bytes[i]);
    }
    if (code != 0) {
        free(work);
        return code;
    }
    *work = (struct parts_job){.lane = {.run = parts_run, .done = parts_done}, .job = job};
    job_ref(job);
    lanes_submit_allocation(job->host->lanes, &work->lane, job->part_bytes[0] * job->local_count);
    return 0;
}
