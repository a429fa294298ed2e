/* The figures of a run, for seqctl. */
#include "daemon/core/engine/engine_api.h"
#include "daemon/driver/answer.h"
#include "proto/metrics.h"

#include <sys/param.h>

static void add_totals(const struct run *run, Seqsync__Admin__Job *job)
{
    uint64_t tokens = 0, step_ns = 0;
    double rate = 0;
    bool all_known = true;

    job->step = 0;
    for (uint32_t rank = 0; rank < run->world_size; rank++) {
        const struct seqsync_report *report = &run->ranks[rank].report;
        job->step = MAX(job->step, report->steps);
        job->batches += report->batches;
        job->split_batches += report->split_batches;
        job->summed_bytes = MAX(job->summed_bytes, report->summed_bytes);
        job->peak_bytes = MAX(job->peak_bytes, report->peak_bytes);
        tokens += report->step_tokens;
        step_ns = MAX(step_ns, report->step_ns);
        if (report->step_ns > 0 && report->step_tokens > 0) {
            rate += 1e9 * (double)report->step_tokens / (double)report->step_ns;
        } else {
            all_known = false;
        }
    }
    job->step_seconds = (double)step_ns * 1e-9;
    job->tokens = all_known ? tokens : 0;
    job->tokens_per_second = all_known ? rate : 0;
}

/* The texts are borrowed, since the answer is sent before anything changes. */
static void add_ranks(struct driver *driver, const struct run *run, const struct job_view *view,
                      Seqsync__Admin__Job *job)
{
    Seqsync__Admin__RunRank *items = answer_take(driver, run->world_size * sizeof(*items));

    job->ranks = answer_take(driver, run->world_size * sizeof(void *));
    for (uint32_t rank = 0; rank < run->world_size && items != NULL && job->ranks != NULL; rank++) {
        const struct seqsync_report *report = &run->ranks[rank].report;
        Seqsync__Admin__RunRank *to = &items[rank];
        if (report->group_size == 0) {
            continue; /* its first report is on its way */
        }
        seqsync__admin__run_rank__init(to);
        to->rank = rank;
        to->group = rank / report->group_size;
        to->host = (char *)(uintptr_t)runs_host(driver, run, view, rank);
        to->node_name = (char *)(uintptr_t)driver->names[view->ranks[rank].node];
        to->step = report->steps;
        to->tokens = report->step_tokens;
        to->batches = report->batches;
        to->split_batches = report->split_batches;
        to->summed_bytes = report->summed_bytes;
        to->peak_bytes = report->peak_bytes;
        to->shard_tokens = run->shards[rank].tokens;
        to->strategy = run->shards[rank].strategy;
        job->ranks[job->n_ranks++] = to;
    }
}

void answer_parts_of_runs(const Seqsync__Admin__Answer *answer)
{
    for (size_t i = 0; i < answer->n_jobs; i++) {
        Seqsync__Admin__Job *job = answer->jobs[i];
        const Seqsync__Admin__Job *run = metrics_run_of(answer, job);
        job->stalled = run->stalled;
        job->suspended = run->suspended;
        if (run->stalled) {
            job->waits_for = run->waits_for;
            job->waits_seconds = run->waits_seconds;
        }
    }
}

void answer_run(struct driver *driver, const struct job_view *view, Seqsync__Admin__Job *job)
{
    const struct run *run = runs_find(driver, view->id);
    const struct run *owner = runs_owner(driver, view);
    struct job_view owner_view;

    if (owner != NULL && engine_job_view(driver->engine, owner->job, &owner_view)) {
        job->part_of = answer_text(driver, "%s", owner_view.name);
    }
    if (run == NULL) {
        return;
    }
    job->is_run = true;
    add_totals(run, job);
    const struct job *here = driver_job(driver, view->id); /* NULL if it has no rank on this node */
    job->sent_bytes = here != NULL ? here->collect_sent_bytes : 0;
    if (view->state == JOB_RUNNING) {
        add_ranks(driver, run, view, job);
    } else if (owner == NULL && runs_is_paused(run, view)) {
        job->state = answer_text(driver, "paused");
    }
}
