/* Creates a job, and frees it when the last work in flight has finished. */
#include "daemon/job/job_life.h"

#include "daemon/base/err.h"
#include "daemon/host/numa.h"
#include "daemon/job/collective/collective.h"
#include "daemon/job/planning/planning.h"
#include "daemon/job/step/step.h"
#include "daemon/plan/planner.h"

#include <assert.h>
#include <stdio.h>
#include <stdlib.h>

/* All but the page: its last word, how the job ended, is for whoever looks at it late. */
static void job_drain(const struct job *job)
{
    job_step_memory_drain(&job->step_memory);
    for (uint32_t i = 0; i < job->local_count; i++) {
        segment_drain(&job->gradients[i]);
        segment_drain(&job->parts[i]);
    }
    segment_drain(&job->result);
    segment_drain(&job->shortway);
    segment_drain(&job->sums);
}

/* On a lane: of much memory it takes seconds. */
static void leave_run(struct lane_job *lane)
{
    struct job *job = (struct job *)(void *)lane;

    if (job->drain) {
        job_drain(job);
    }
    job_step_memory_deinit(&job->step_memory);
    for (uint32_t i = 0; i < job->local_count; i++) {
        segment_deinit(&job->gradients[i]);
        segment_deinit(&job->parts[i]);
    }
    segment_deinit(&job->page);
    segment_deinit(&job->result);
    segment_deinit(&job->shortway);
    segment_deinit(&job->sums);
    job_private_free(job->bucket_partials, job->bucket_partial_bytes);
    job_private_free(job->slice_partials, job->slice_partial_bytes);
    job_private_free(job->wire_partials, job->wire_bytes);
    job_private_free(job->wire_results, job->wire_bytes);
    job_private_free(job->residuals, job->residual_elements * sizeof(float));
}

static void leave_done(struct lane_job *lane)
{
    struct job *job = (struct job *)(void *)lane;

    for (uint32_t space = 0; space < SEQSYNC_SPACES_N; space++) {
        free(job->move_rows[space]);
    }
    free(job->shape_memory);
    free(job->cuts);
    free(job->batch);
    free(job->planes);
    plan_free(job->plan);
    plan_cache_deinit(&job->kept_plans); /* its charge goes with the rest */
    job_speeds_deinit(job);
    links_deinit(&job->link_speeds);
    job->host->ops.on_gone(job->host->ctx, job);
    free(job);
}

static void job_free(struct job *job)
{
    job_collect_forget(job);
    job_free_messages(job->messages);
    job_discharge(job, job->charged_bytes);
    job->lane = (struct lane_job){.run = leave_run, .done = leave_done};
    lanes_submit_last(job->host->lanes, &job->lane);
}

int job_new(struct job_host *host, const struct entry *entry, uint32_t node_count, struct job **ret)
{
    struct job *job = calloc(1, sizeof(*job));

    if (job == NULL) {
        return err_origin(-ENOMEM);
    }
    job->host = host;
    job->id = entry->job;
    job->generation = entry->generation;
    snprintf(job->name, sizeof(job->name), "%s", entry->formed.name);
    job->nonfinite = entry->formed.nonfinite;
    job->uid = entry->formed.uid;
    job->world_size = entry->formed.world_size;
    job->node_count = node_count;
    job->refs = 1;
    job->destroy = job_free;
    job->page = (struct segment)SEGMENT_NULL;
    job->result = (struct segment)SEGMENT_NULL;
    job->shortway = (struct segment)SEGMENT_NULL;
    job->sums = (struct segment)SEGMENT_NULL;
    job_step_memory_init(&job->step_memory);
    plan_cache_init(&job->kept_plans, JOB_KEPT_PLANS);
    for (uint32_t i = 0; i < SEQSYNC_LOCAL_RANKS_MAX; i++) {
        job->gradients[i] = (struct segment)SEGMENT_NULL;
        job->parts[i] = (struct segment)SEGMENT_NULL;
        job->numa_nodes[i] = NUMA_SPREAD;
    }
    bool has_ranks[SEQSYNC_NODES_MAX] = {false};
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        job->rank_nodes[rank] = entry->formed.rank_nodes[rank];
        has_ranks[job->rank_nodes[rank]] = true;
        if (job->rank_nodes[rank] == host->node) {
            assert(job->local_count < SEQSYNC_LOCAL_RANKS_MAX);
            job->local_ranks[job->local_count++] = rank;
        }
    }
    for (uint32_t node = 0; node < node_count; node++) {
        if (has_ranks[node]) {
            job->member = node == host->node ? job->member_count : job->member;
            job->members[job->member_count++] = node;
        }
    }
    assert(job->local_count > 0);
    job->direct_nodes =
        entry->formed.direct_nodes != 0 ? entry->formed.direct_nodes : TEAMS_DIRECT_DEFAULT;
    job->bulk_stripes = entry->formed.bulk_stripes != 0 ? entry->formed.bulk_stripes : 1;
    teams_init(&job->teams, job->member_count, job->direct_nodes);
    teams_links(&job->teams, job->member, &job->links);
    *ret = job;
    return 0;
}

void job_end(struct job *job, bool drain)
{
    assert(!job->ending);
    job->ending = true;
    job->drain = drain;
    job_cancel_transfers(job);
    if (job->waiting != NULL) {
        job->resume_waiting(job);
    }
    job_collect_forget(job);
    job_unref(job);
}
