/* The list of jobs, for seqctl. */
#include "daemon/core/engine/engine_api.h"
#include "daemon/driver/answer.h"

#include <math.h>
#include <seqsync/status.h>
#include <string.h>

static const char *job_state_text(enum job_state state)
{
    static const char *const texts[] = {"", "forming", "running", "failed", "ended"};

    return texts[state];
}

static uint64_t larger(uint64_t a, uint64_t b)
{
    return a > b ? a : b;
}

double job_imbalance(const struct job_view *view, const double *predicted)
{
    double sum = 0, max = 0;

    for (uint32_t rank = 0; rank < view->rank_count; rank++) {
        const double ns =
            predicted != NULL ? predicted[rank] : (double)view->ranks[rank].report.compute_ns;
        sum += ns;
        max = ns > max ? ns : max;
    }
    return sum > 0 ? max / (sum / view->rank_count) : 0;
}

Seqsync__Admin__Hidden *answer_hidden(struct driver *driver, uint64_t bytes, uint64_t busy_ns,
                                      uint64_t wait_ns)
{
    Seqsync__Admin__Hidden *hidden = answer_take(driver, sizeof(*hidden));

    if (hidden != NULL) {
        seqsync__admin__hidden__init(hidden);
        hidden->bytes = bytes;
        hidden->busy_seconds = (double)busy_ns * 1e-9;
        hidden->wait_seconds = (double)wait_ns * 1e-9;
    }
    return hidden;
}

uint64_t collect_wait_ns(const struct rank_report *report)
{
    const uint64_t others = report->kv_wait_ns + report->gradient_wait_ns;

    return report->wait_ns > others ? report->wait_ns - others : 0;
}

/* Bytes in all, and the longest times of any rank. */
static void job_hidden(struct driver *driver, const struct job_view *view, Seqsync__Admin__Job *job)
{
    bool seen[SEQSYNC_NODES_MAX] = {false};
    struct rank_report most = {.tokens = 0};
    uint64_t most_collect_wait_ns = 0;

    for (uint32_t rank = 0; rank < view->rank_count; rank++) {
        const struct rank_report *report = &view->ranks[rank].report;
        most.kv_remote_bytes += report->kv_remote_bytes;
        /* Every rank of a node tells what came to the node. */
        most.gradient_bytes += seen[view->ranks[rank].node] ? 0 : report->gradient_bytes;
        most.collect_bytes += seen[view->ranks[rank].node] ? 0 : report->collect_bytes;
        seen[view->ranks[rank].node] = true;
        most.kv_busy_ns = larger(most.kv_busy_ns, report->kv_busy_ns);
        most.kv_wait_ns = larger(most.kv_wait_ns, report->kv_wait_ns);
        most.gradient_busy_ns = larger(most.gradient_busy_ns, report->gradient_busy_ns);
        most.gradient_wait_ns = larger(most.gradient_wait_ns, report->gradient_wait_ns);
        most.collect_busy_ns = larger(most.collect_busy_ns, report->collect_busy_ns);
        most_collect_wait_ns = larger(most_collect_wait_ns, collect_wait_ns(report));
    }
    job->keys = answer_hidden(driver, most.kv_remote_bytes, most.kv_busy_ns, most.kv_wait_ns);
    job->gradients =
        answer_hidden(driver, most.gradient_bytes, most.gradient_busy_ns, most.gradient_wait_ns);
    job->collectives =
        answer_hidden(driver, most.collect_bytes, most.collect_busy_ns, most_collect_wait_ns);
}

/* NULL: there was no comparison, or none that this node heard of. */
static Seqsync__Admin__Verdict *answer_verdict(struct driver *driver, const struct verdict *verdict)
{
    Seqsync__Admin__Verdict *to = verdict->step > 0 ? answer_take(driver, sizeof(*to)) : NULL;

    if (to != NULL) {
        seqsync__admin__verdict__init(to);
        to->step = verdict->step;
        to->loss = verdict->loss;
        to->gradient = verdict->gradient;
    }
    return to;
}

static Seqsync__Admin__Job *answer_job(struct driver *driver, const struct job_view *view)
{
    Seqsync__Admin__Job *job = answer_take(driver, sizeof(*job));
    char waits_for[MESSAGE_TEXT_MAX];

    if (job == NULL) {
        return NULL;
    }
    seqsync__admin__job__init(job);
    job->id = view->id;
    job->generation = view->generation;
    job->name = answer_text(driver, "%s", view->name);
    job->state = answer_text(driver, "%s", job_state_text(view->state));
    job->step = view->step;
    job->world_size = view->world_size;
    struct rank_set nodes;
    notes_job_nodes(view, &nodes);
    job->node_count = rank_set_count(&nodes);
    job->tokens = (uint64_t)view->total_tokens;
    job->loss = view->loss_count > 0 ? view->losses[view->loss_count - 1] : NAN;
    job->losses = answer_take(driver, view->loss_count * sizeof(double));
    if (job->losses != NULL && view->loss_count > 0) {
        memcpy(job->losses, view->losses, view->loss_count * sizeof(double));
        job->n_losses = view->loss_count;
    }
    job->imbalance = job_imbalance(view, NULL);
    job_hidden(driver, view, job);
    job->step_seconds = (double)view->step_ns * 1e-9;
    job->tokens_per_second = view->step_ns > 0 ? (double)view->total_tokens / job->step_seconds : 0;
    job->verdict = answer_verdict(driver, &view->verdict);
    job->waits_seconds =
        (double)engine_job_waits(driver->engine, view->id, waits_for, sizeof(waits_for)) * 1e-9;
    job->waits_for = answer_text(driver, "%s", waits_for);
    job->reason = answer_text(driver, "%s", view->end != NULL ? view->end->text : "");
    job->uid = view->uid;
    job->min_ranks = view->min_ranks;
    job->wanted_ranks = view->wanted_ranks;
    job->regroup_reason = answer_text(driver, "%s", view->regrouped != NULL ? view->regrouped : "");
    for (uint32_t rank = 0; rank < view->rank_count; rank++) {
        job->present_ranks += view->state != JOB_FORMING || view->ranks[rank].joined;
    }
    job->age_seconds = (double)view->age_ns * 1e-9;
    job->slurm_job_name = answer_text(driver, "%s", view->slurm_name);
    const struct job_note *stall = notes_find(&driver->notes.verdicts, view->id);
    if (stall != NULL && view->state == JOB_RUNNING) {
        job->stalled = stall->overdue;
        job->suspended = stall->suspended && stall->cause == NOTE_STOPPED;
        job->step = stall->step; /* a node without ranks does not hear of commits */
        job->waits_for = answer_text(driver, "%s", stall->text);
        job->waits_seconds = (double)stall->ns * 1e-9;
    }
    answer_run(driver, view, job);
    return job;
}

/* A forming job, as the coordinator sees it. */
static Seqsync__Admin__Job *answer_forming(struct driver *driver, const struct job_note *note)
{
    Seqsync__Admin__Job *job =
        answer_job(driver, &(struct job_view){.name = note->name,
                                              .slurm_name = note->slurm_name,
                                              .uid = note->uid,
                                              .generation = note->generation,
                                              .min_ranks = note->min_ranks,
                                              .wanted_ranks = note->world_size,
                                              .regrouped = note->reason,
                                              .age_ns = note->ns,
                                              .state = JOB_FORMING,
                                              .world_size = note->world_size});
    uint32_t *missing = answer_take(driver, SEQSYNC_RANKS_MAX * sizeof(*missing));

    if (job == NULL || missing == NULL) {
        return NULL;
    }
    job->node_count = note->node_count;
    job->missing_ranks = missing;
    for (uint32_t rank = rank_set_next(&note->missing, 0); rank != RANK_SET_END;
         rank = rank_set_next(&note->missing, rank + 1)) {
        missing[job->n_missing_ranks++] = rank;
    }
    job->present_ranks = note->world_size - (uint32_t)job->n_missing_ranks;
    job->waits_seconds = job->age_seconds;
    job->waits_for = answer_text(driver, "%s", note->text);
    return job;
}

static void add_job(Seqsync__Admin__Answer *answer, Seqsync__Admin__Job *job, uint32_t uid)
{
    if (job != NULL && (uid == ANSWER_ANY_USER || job->uid == uid)) {
        answer->jobs[answer->n_jobs++] = job;
    }
}

/* Whether job @name is running or forming in @views[count]. */
static bool is_live(const struct job_view *views, uint32_t count, const char *name)
{
    for (uint32_t i = 0; i < count; i++) {
        if (views[i].state <= JOB_RUNNING && strcmp(views[i].name, name) == 0) {
            return true;
        }
    }
    return false;
}

static Seqsync__Admin__Job *answer_joining(struct driver *driver, const struct job_view *view)
{
    const struct job_notes *verdicts = &driver->notes.verdicts;
    struct job_note own;

    if (driver_conducts(driver)) {
        notes_of_forming(driver, view, &own);
        return answer_forming(driver, &own);
    }
    for (uint32_t i = 0; i < verdicts->count; i++) {
        if (verdicts->items[i].job == 0 && strcmp(verdicts->items[i].name, view->name) == 0) {
            return answer_forming(driver, &verdicts->items[i]);
        }
    }
    /* This node knows only its own ranks. */
    Seqsync__Admin__Job *job = answer_job(driver, view);
    if (job != NULL) {
        job->waits_seconds = job->age_seconds;
        job->waits_for = answer_text(driver, "an answer of the coordinator %s",
                                     driver->names[driver->log.conductor]);
    }
    return job;
}

void answer_jobs(struct driver *driver, uint32_t uid, Seqsync__Admin__Answer *answer)
{
    const struct job_notes *verdicts = &driver->notes.verdicts;
    struct job_view views[ANSWER_JOBS_MAX];
    const uint32_t count = engine_jobs(driver->engine, views, ANSWER_JOBS_MAX);
    uint32_t next = 0;

    answer->jobs = answer_take(driver, (count + verdicts->count) * sizeof(Seqsync__Admin__Job *));
    if (answer->jobs == NULL) {
        return;
    }
    for (; next < count && views[next].state <= JOB_RUNNING; next++) {
        const struct job_view *view = &views[next];
        add_job(answer,
                view->state == JOB_FORMING ? answer_joining(driver, view)
                                           : answer_job(driver, view),
                uid);
    }
    /* Jobs that form on other nodes. A note may be older than the start of its job. */
    for (uint32_t i = 0; i < verdicts->count && !driver_conducts(driver); i++) {
        const struct job_note *note = &verdicts->items[i];
        if (note->job == 0 && !is_live(views, count, note->name)) {
            add_job(answer, answer_forming(driver, note), uid);
        }
    }
    answer_parts_of_runs(answer);
    const size_t live = answer->n_jobs;
    for (; next < count; next++) {
        /* A generation that is being replaced is no job that has failed. */
        bool replaced = runs_goes_on_without(driver, &views[next], views, count);
        for (size_t i = 0; i < live && views[next].min_ranks != 0; i++) {
            replaced |= strcmp(answer->jobs[i]->name, views[next].name) == 0 &&
                        seqsync_is_recoverable(views[next].end->code);
        }
        if (!replaced) {
            add_job(answer, answer_job(driver, &views[next]), uid);
        }
    }
}

Seqsync__Admin__Job *answer_find_job(struct driver *driver, const char *name, uint32_t uid,
                                     Seqsync__Admin__Answer *answer)
{
    Seqsync__Admin__Answer all = SEQSYNC__ADMIN__ANSWER__INIT;
    const char *text = answer_text(driver, "%s no job \"%s\" on %s",
                                   uid == ANSWER_ANY_USER ? "there is" : "you have", name,
                                   driver->names[driver->node]);

    answer_jobs(driver, uid, &all);
    for (size_t i = 0; i < all.n_jobs; i++) {
        Seqsync__Admin__Job *job = all.jobs[i];
        if (strcmp(job->name, name) != 0) {
            continue;
        }
        if (strcmp(job->state, job_state_text(JOB_RUNNING)) == 0 ||
            strcmp(job->state, job_state_text(JOB_FORMING)) == 0) {
            return job;
        }
        const bool is_paused = strcmp(job->state, "paused") == 0;
        text = answer_text(driver, "job \"%s\" %s", name, is_paused ? "is paused" : "has ended");
    }
    answer_error(driver, answer, SEQSYNC_ERR_INVALID, text, "seqctl jobs");
    return NULL;
}
