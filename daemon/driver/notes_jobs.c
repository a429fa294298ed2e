/* Decides which jobs are stalled, and what they wait for. */
#include "daemon/core/engine/engine_api.h"
#include "daemon/core/types/text.h"
#include "daemon/driver/driver_private.h"

#include <seqsync/status.h>
#include <stdatomic.h>
#include <stdio.h>
#include <string.h>

#define REPORTED_NS (2000 * LOOP_NS_PER_MS) /* without progress, before the coordinator hears */
#define STALLED_NS (10000 * LOOP_NS_PER_MS) /* before any job counts as stalled */

const struct job_note *notes_find(const struct job_notes *notes, uint64_t job)
{
    for (uint32_t i = 0; i < notes->count && job != 0; i++) {
        if (notes->items[i].job == job) {
            return &notes->items[i];
        }
    }
    return NULL;
}

void notes_job_nodes(const struct job_view *view, struct rank_set *ret)
{
    rank_set_clear(ret);
    for (uint32_t rank = 0; rank < view->rank_count; rank++) {
        if (view->state != JOB_FORMING || view->ranks[rank].joined) {
            rank_set_add(ret, view->ranks[rank].node);
        }
    }
}

/* ---- on each node ---- */

bool notes_is_stopped(int32_t pid)
{
    char path[32];
    char stat[128] = "";

    snprintf(path, sizeof(path), "/proc/%d/stat", pid);
    FILE *file = pid > 0 ? fopen(path, "re") : NULL;
    if (file == NULL) {
        return false;
    }
    stat[fread(stat, 1, sizeof(stat) - 1, file)] = '\0';
    (void)fclose(file);
    const char *name_end = strrchr(stat, ')');
    return name_end != NULL && name_end[1] == ' ' && (name_end[2] == 'T' || name_end[2] == 't');
}

static bool blame_stopped(const struct driver *driver, const struct job_view *view,
                          struct job_note *note)
{
    struct rank_set stopped;
    struct text text;
    bool all = true;

    rank_set_clear(&stopped);
    for (uint32_t rank = 0; rank < view->rank_count; rank++) {
        if (view->ranks[rank].joined && notes_is_stopped(view->ranks[rank].pid)) {
            rank_set_add(&stopped, rank);
        } else if (view->ranks[rank].node == driver->node) {
            all = false;
        }
    }
    const uint32_t count = rank_set_count(&stopped);
    if (count == 0) {
        return false;
    }
    note->cause = NOTE_STOPPED;
    note->suspended = all;
    note->rank = count == 1 ? (int32_t)rank_set_next(&stopped, 0) : -1;
    text_init(&text, note->text, sizeof(note->text));
    text_ranks(&text, &stopped);
    text_add(&text, " on %s ", driver->names[driver->node]);
    if (count == 1) {
        text_add(&text, "(process %d is stopped)", view->ranks[rank_set_next(&stopped, 0)].pid);
    } else {
        text_add(&text, "(their processes are stopped)");
    }
    return true;
}

static bool blame_port(const struct driver *driver, const struct job_view *view,
                       struct job_note *note)
{
    char problem[MESSAGE_TEXT_MAX / 2];
    struct rank_set senders;
    struct text text;

    for (uint32_t rank = 0; rank < view->rank_count; rank++) {
        const uint32_t node = view->ranks[rank].node;
        if (!notes_port_problem(driver, node, /* inbound= */ true, problem, sizeof(problem))) {
            continue;
        }
        rank_set_clear(&senders);
        for (uint32_t other = rank; other < view->rank_count; other++) {
            if (view->ranks[other].node == node) {
                rank_set_add(&senders, other);
            }
        }
        note->cause = NOTE_PORT;
        text_init(&text, note->text, sizeof(note->text));
        text_add(&text, "data from ");
        text_ranks(&text, &senders);
        text_add(&text, " (%s)", problem);
        return true;
    }
    return false;
}

/* Whether a worker of @idle makes progress in another job, as one with two models may. */
static bool works_elsewhere(const struct driver *driver, const struct job_view *idle,
                            uint64_t idle_ns, const struct job_view *views, uint32_t count)
{
    int32_t pid = 0;

    for (uint32_t rank = 0; rank < idle->rank_count && pid == 0; rank++) {
        pid = idle->ranks[rank].pid;
    }
    for (uint32_t i = 0; i < count && pid != 0; i++) {
        struct stall_view other;
        for (uint32_t rank = 0; rank < views[i].rank_count && &views[i] != idle; rank++) {
            if (views[i].ranks[rank].pid == pid &&
                engine_job_stall(driver->engine, views[i].id, &other) &&
                (!other.idle || other.still_ns < idle_ns)) {
                return true;
            }
        }
    }
    return false;
}

/* Small collectives within a node bypass the daemon; only their numbers show in shared memory. */
static void watch_fast_path(struct driver *driver, struct job *job)
{
    struct arena_short layout;
    uint64_t last = 0;

    if (job->shortway.data == NULL || !arena_short_layout(job->local_count, &layout)) {
        return;
    }
    for (uint32_t i = 0; i < ARENA_SHORT_TURNS; i++) {
        const uint64_t state = atomic_load(
            (_Atomic uint64_t *)(void *)((uint8_t *)job->shortway.data + layout.state[i]));
        last = state >> ARENA_TURN_SHIFT > last ? state >> ARENA_TURN_SHIFT : last;
    }
    if (last > job->short_seen) {
        const uint64_t count = last - job->short_seen;
        job->short_seen = last;
        driver_feed(driver, &(struct event){.kind = EVENT_ACTIVE,
                                            .now_ns = driver_now(driver),
                                            .active = {.job = job->id, .count = count}});
    }
}

uint32_t notes_report(struct driver *driver, struct job_note *ret)
{
    for (uint32_t i = 0; i < DRIVER_JOBS_MAX; i++) {
        if (driver->jobs[i] != NULL && driver->jobs[i]->admitted && !driver->jobs[i]->ending) {
            watch_fast_path(driver, driver->jobs[i]);
        }
    }
    struct job_view views[ENGINE_JOBS_MAX];
    const uint32_t view_count = engine_jobs(driver->engine, views, ENGINE_JOBS_MAX);
    uint32_t count = 0;

    for (uint32_t i = 0; i < view_count; i++) {
        struct stall_view stall;
        if (!engine_job_stall(driver->engine, views[i].id, &stall)) {
            continue;
        }
        struct job_note *note = &ret[count];
        *note = (struct job_note){
            .job = views[i].id, .ns = stall.still_ns, .rank = -1, .overdue = true};
        /* The ranks of a run also wait where the engine cannot see it. Their reports decide. */
        if (runs_find(driver, views[i].id) != NULL || runs_owner(driver, &views[i]) != NULL) {
            count += blame_port(driver, &views[i], note);
            continue;
        }
        const struct job_note *verdict = notes_find(&driver->notes.verdicts, views[i].id);
        if (stall.still_ns < REPORTED_NS && !(verdict != NULL && verdict->suspended)) {
            continue;
        }
        count++;
        if (!blame_stopped(driver, &views[i], note) && !blame_port(driver, &views[i], note)) {
            note->cause = stall.progress == 0 ? NOTE_RANKS : NOTE_PEERS + stall.progress / 2;
            note->overdue =
                stall.overdue && !(stall.idle && works_elsewhere(driver, &views[i], stall.still_ns,
                                                                 views, view_count));
            note->rank = stall.rank;
            snprintf(note->text, sizeof(note->text), "%s", stall.text);
        }
    }
    return count;
}

/* Tells the engine that @job and its parts have been suspended for another @ns. */
static void feed_suspension(struct driver *driver, uint64_t job, uint64_t ns)
{
    struct job_view views[ENGINE_JOBS_MAX];
    uint64_t ids[ENGINE_JOBS_MAX]; /* an event ends the life of the views */
    const uint32_t view_count = engine_jobs(driver->engine, views, ENGINE_JOBS_MAX);
    uint32_t count = 0;

    for (uint32_t i = 0; i < view_count && views[i].state == JOB_RUNNING; i++) {
        const struct run *owner = runs_owner(driver, &views[i]);
        if (views[i].id == job || (owner != NULL && owner->job == job)) {
            ids[count++] = views[i].id;
        }
    }
    for (uint32_t i = 0; i < count; i++) {
        driver_feed(driver, &(struct event){.kind = EVENT_SUSPENDED,
                                            .now_ns = driver_now(driver),
                                            .suspended = {.job = ids[i], .ns = ns}});
    }
}

/* A verdict has the total, so that all nodes postpone equally even if one misses a note. */
void notes_pause_deadlines(struct driver *driver)
{
    for (uint32_t i = 0; i < driver->notes.verdicts.count; i++) {
        const struct job_note *note = &driver->notes.verdicts.items[i];
        struct job_view view;
        if (note->suspended && engine_job_view(driver->engine, note->job, &view) &&
            note->suspended_ns > view.suspended_ns) {
            feed_suspension(driver, note->job, note->suspended_ns - view.suspended_ns);
        }
    }
}

/* ---- at the coordinator ---- */

/* Merges the reports about a running job. Returns whether all its nodes have sent one. */
static bool merge_reports(const struct driver *driver, const struct job_view *view,
                          struct job_note *ret)
{
    struct rank_set nodes;
    struct text text = {.at = NULL};
    bool all = true;

    *ret = (struct job_note){.job = view->id,
                             .ns = UINT64_MAX,
                             .step = view->step,
                             .cause = UINT32_MAX,
                             .suspended = true};
    snprintf(ret->name, sizeof(ret->name), "%s", view->name);
    notes_job_nodes(view, &nodes);
    for (uint32_t node = rank_set_next(&nodes, 0); node != RANK_SET_END;
         node = rank_set_next(&nodes, node + 1)) {
        const struct job_note *report = notes_find(&driver->notes.peers[node].jobs, view->id);
        if (report == NULL) {
            all = false;
            continue;
        }
        ret->ns = report->ns < ret->ns ? report->ns : ret->ns;
        ret->overdue |= report->overdue;
        ret->suspended &= report->suspended;
        if (text.at == NULL || report->cause < ret->cause) {
            ret->cause = report->cause;
            ret->rank = report->rank;
            text_init(&text, ret->text, sizeof(ret->text));
            text_add(&text, "%s", report->text);
        } else if (report->cause == ret->cause && report->cause < NOTE_PEERS) {
            ret->rank = -1;
            text_add(&text, " and %s", report->text);
        }
    }
    return all;
}

void notes_of_forming(const struct driver *driver, const struct job_view *view,
                      struct job_note *ret)
{
    struct rank_set nodes;

    notes_job_nodes(view, &nodes);
    *ret = (struct job_note){.ns = view->age_ns,
                             .uid = view->uid,
                             .min_ranks = view->min_ranks,
                             .generation = view->generation,
                             .world_size = view->world_size,
                             .node_count = rank_set_count(&nodes)};
    snprintf(ret->name, sizeof(ret->name), "%s", view->name);
    snprintf(ret->reason, sizeof(ret->reason), "%s",
             view->regrouped != NULL ? view->regrouped : "");
    engine_forming_waits(driver->engine, view->name, ret->text, sizeof(ret->text));
    snprintf(ret->slurm_name, sizeof(ret->slurm_name), "%s", view->slurm_name);
    for (uint32_t rank = 0; rank < view->rank_count; rank++) {
        if (!view->ranks[rank].joined) {
            rank_set_add(&ret->missing, rank);
        }
    }
}

/* Whether there is anything to say about a running job. */
static bool judge_running(const struct driver *driver, const struct job_view *view,
                          struct job_note *ret)
{
    const struct run *run = runs_find(driver, view->id);

    if (run != NULL) {
        return notes_judge_run(driver, run, view, ret);
    }
    if (!merge_reports(driver, view, ret) || runs_owner(driver, view) != NULL) {
        return false;
    }
    ret->overdue = ret->overdue && ret->ns >= STALLED_NS && !ret->suspended;
    return ret->overdue || ret->suspended;
}

uint32_t notes_judge(const struct driver *driver, uint64_t tick_ns, struct job_note *ret)
{
    struct job_view views[ENGINE_JOBS_MAX];
    const uint32_t view_count = engine_jobs(driver->engine, views, ENGINE_JOBS_MAX);
    uint32_t count = 0;

    for (uint32_t i = 0; i < view_count; i++) {
        struct job_note *note = &ret[count];
        if (views[i].state == JOB_FORMING) {
            notes_of_forming(driver, &views[i], note);
            count++;
        } else if (views[i].state == JOB_RUNNING && judge_running(driver, &views[i], note)) {
            note->suspended_ns = note->suspended ? views[i].suspended_ns + tick_ns : 0;
            count++;
        }
    }
    return count;
}

void notes_explain_end(const struct driver *driver, uint64_t job, struct job_end *end)
{
    for (uint32_t node = 0; node < driver->node_count && end->code == SEQSYNC_ERR_TIMEOUT; node++) {
        const struct job_note *report = notes_find(&driver->notes.peers[node].jobs, job);
        if (report != NULL && report->cause == NOTE_PORT) {
            char symptom[MESSAGE_TEXT_MAX];
            struct text text;
            snprintf(symptom, sizeof(symptom), "%s", end->text);
            text_init(&text, end->text, sizeof(end->text));
            text_add(&text, "%.300s; no %s", symptom, report->text);
            snprintf(end->hint, sizeof(end->hint),
                     "open that port in the firewall; seqctl doctor checks all ports");
            return;
        }
    }
}
