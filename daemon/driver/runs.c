#include "daemon/driver/runs.h"

#include "daemon/core/engine/engine_api.h"
#include "daemon/driver/driver_private.h"
#include "proto/report.h"

#include <errno.h>
#include <seqsync/status.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define PASSED_ON_PER_TICK 1024         /* reports that the coordinator sends, on average */
#define LAST_TICKS 2                    /* in which the last reports reach the coordinator */
#define REOPEN_NS (120 * RUN_SECOND_NS) /* that ranks wait for a daemon, as in _run_job.py */

/* ---- the list ---- */

struct run *runs_find(const struct driver *driver, uint64_t job)
{
    struct run *run = driver->notes.runs;

    while (run != NULL && run->job != job) {
        run = run->next;
    }
    return run;
}

static void remove_run(struct run **link)
{
    struct run *run = *link;

    *link = run->next;
    free(run->ranks);
    free(run->shards);
    free(run);
}

/* NULL without memory. */
static struct run *find_or_add(struct driver *driver, uint64_t job, uint32_t world_size)
{
    struct run *run = runs_find(driver, job);

    if (run != NULL) {
        return run->world_size == world_size ? run : NULL;
    }
    run = malloc(sizeof(*run));
    if (run == NULL) {
        return NULL;
    }
    *run = (struct run){.next = driver->notes.runs,
                        .job = job,
                        .world_size = world_size,
                        .period = 1,
                        .ranks = calloc(world_size, sizeof(*run->ranks)),
                        .shards = calloc(world_size, sizeof(*run->shards))};
    driver->notes.runs = run;
    if (run->ranks == NULL || run->shards == NULL) {
        remove_run(&driver->notes.runs);
        return NULL;
    }
    return run;
}

void runs_close(struct driver *driver)
{
    while (driver->notes.runs != NULL) {
        remove_run(&driver->notes.runs);
    }
}

const char *runs_host(const struct driver *driver, const struct run *run,
                      const struct job_view *view, uint32_t rank)
{
    const char *host = run->ranks[rank].report.host;

    return host[0] != '\0' ? host : driver->names[view->ranks[rank].node];
}

/* ---- parts ---- */

static bool names_job(const struct run *run, uint32_t key)
{
    for (uint32_t rank = 0; rank < run->world_size; rank++) {
        const struct seqsync_report *report = &run->ranks[rank].report;
        for (uint32_t i = 0; i < report->job_count; i++) {
            if (report->jobs[i] == key) {
                return true;
            }
        }
    }
    return false;
}

static bool ended_before(const struct job_view *a, const struct job_view *b)
{
    return a->end != NULL && (int64_t)(b->born_ns - a->born_ns) > (int64_t)a->age_ns;
}

static bool has_lost_daemon(const struct job_end *end)
{
    return end->code == SEQSYNC_ERR_SHUTDOWN || end->code == SEQSYNC_ERR_PEER_LOST;
}

/* Whether the ranks open a run's own job again after @end, as _run_job.py does. */
static bool is_reopened_after(const struct job_end *end)
{
    return has_lost_daemon(end) || end->code == SEQSYNC_ERR_NO_CAPACITY ||
           end->code == SEQSYNC_ERR_NO_MEMORY || end->code == SEQSYNC_ERR_TIMEOUT ||
           end->code == SEQSYNC_ERR_CHECKSUM;
}

/* Another launch may have had the same names, earlier or later. */
static bool is_same_launch(const struct job_view *run, const struct job_view *part)
{
    if (part->end == NULL) {
        return run->end == NULL;
    }
    const bool is_own = strcmp(run->name, part->name) == 0;
    const bool is_reopened = is_own ? is_reopened_after(part->end) : has_lost_daemon(part->end);
    return !ended_before(run, part) && (is_reopened || !ended_before(part, run));
}

const struct run *runs_owner(const struct driver *driver, const struct job_view *part)
{
    const uint32_t key = report_key(part->name);

    if (part->state == JOB_FORMING) {
        return NULL;
    }
    /* The latest run comes first. A run is a part only of the one that replaces it after a restart.
     */
    for (const struct run *run = driver->notes.runs; run != NULL && run->job != part->id;
         run = run->next) {
        struct job_view view;
        if (names_job(run, key) && engine_job_view(driver->engine, run->job, &view) &&
            view.uid == part->uid && is_same_launch(&view, part)) {
            return run;
        }
    }
    return NULL;
}

/* Whether @part was open when the job @run ended, and has not failed since. */
static bool outlives(const struct job_view *part, const struct job_view *run)
{
    const int64_t later_ns = (int64_t)(part->born_ns + part->age_ns - run->born_ns - run->age_ns);

    return part->uid == run->uid && !ended_before(run, part) &&
           (part->state == JOB_RUNNING || (part->state == JOB_ENDED && later_ns > 0));
}

bool runs_goes_on_without(const struct driver *driver, const struct job_view *ended,
                          const struct job_view *views, uint32_t count)
{
    if (!is_reopened_after(ended->end)) {
        return false;
    }
    /* A failed attempt to reopen the job has no reports, so any run of its name counts. */
    for (const struct run *run = driver->notes.runs; run != NULL; run = run->next) {
        struct job_view own;
        if (!engine_job_view(driver->engine, run->job, &own) || own.uid != ended->uid ||
            strcmp(own.name, ended->name) != 0) {
            continue;
        }
        for (uint32_t i = 0; i < count; i++) {
            if (outlives(&views[i], ended) && names_job(run, report_key(views[i].name))) {
                return true;
            }
        }
    }
    return false;
}

bool runs_is_paused(const struct run *run, const struct job_view *view)
{
    bool has_local_rank = false;

    if (view->end == NULL || !has_lost_daemon(view->end)) {
        return false;
    }
    for (uint32_t rank = 0; rank < view->rank_count; rank++) {
        const int32_t pid = view->ranks[rank].pid;
        if (pid > 0 && kill(pid, 0) < 0 && errno == ESRCH) {
            return false;
        }
        has_local_rank |= pid > 0;
    }
    return has_local_rank || run->ended_ticks * NOTES_TICK_NS < REOPEN_NS;
}

/* Takes a local rank's shard from the first of its jobs that has a plan. */
static void find_shard(const struct driver *driver, struct run *run, uint32_t rank, uint32_t uid)
{
    const struct seqsync_report *report = &run->ranks[rank].report;
    struct run_shard *shard = &run->shards[rank];
    uint32_t first = report->job_count;

    for (uint32_t slot = 0; slot < DRIVER_JOBS_MAX; slot++) {
        const struct job *job = driver->jobs[slot];
        if (job == NULL || job->plan == NULL || job->ending || job->uid != uid ||
            job->world_size != report->group_size) {
            continue;
        }
        const uint32_t key = report_key(job->name);
        for (uint32_t i = 0; i < first; i++) {
            if (report->jobs[i] == key) {
                first = i;
                shard->tokens =
                    job->plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank % job->world_size].rows;
                snprintf(shard->strategy, sizeof(shard->strategy), "%s", job->strategy);
            }
        }
    }
}

/* ---- messages, which the frame decoder has validated ---- */

void runs_take_report(struct driver *driver, const struct driver_worker *worker,
                      const Seqsync__Worker__Report *message)
{
    const struct job *job = worker->job;

    if (job == NULL || worker->rank >= job->world_size || driver->closing) {
        return;
    }
    struct run *run = find_or_add(driver, job->id, job->world_size);
    if (run != NULL) {
        struct run_rank *to = &run->ranks[worker->rank];
        (void)report_decode(message->figures.data, message->figures.len, &to->report);
        to->silent_ns = 0;
        to->stopped = false;
        find_shard(driver, run, worker->rank, worker->uid);
    }
}

void runs_receive(struct driver *driver, uint32_t node, const Seqsync__Peer__RunNote *message)
{
    struct job_view view;

    if (driver->closing || !engine_job_view(driver->engine, message->job, &view)) {
        return;
    }
    struct run *run = find_or_add(driver, view.id, view.world_size);
    for (size_t i = 0; i < message->n_ranks && run != NULL; i++) {
        const Seqsync__Peer__RankNote *from = message->ranks[i];
        if (from->rank >= run->world_size ||
            (node != view.ranks[from->rank].node && node != driver->log.conductor)) {
            continue;
        }
        struct run_rank *to = &run->ranks[from->rank];
        struct run_shard *shard = &run->shards[from->rank];
        (void)report_decode(from->figures.data, from->figures.len, &to->report);
        to->silent_ns = from->silent_ns;
        to->stopped = from->stopped;
        to->left = from->left;
        shard->tokens = from->shard_tokens;
        snprintf(shard->strategy, sizeof(shard->strategy), "%s", from->strategy);
    }
}

static void describe_rank(struct run *run, uint32_t rank, Seqsync__Peer__RankNote *ret)
{
    struct run_rank *from = &run->ranks[rank];

    seqsync__peer__rank_note__init(ret);
    ret->rank = rank;
    if (from->report.group_size > 0) {
        ret->figures.data = (uint8_t *)&from->report;
        ret->figures.len = sizeof(from->report);
    }
    ret->silent_ns = from->silent_ns;
    ret->stopped = from->stopped;
    ret->left = from->left;
    ret->shard_tokens = run->shards[rank].tokens;
    ret->strategy = run->shards[rank].strategy;
}

static void send_run(struct driver *driver, struct run *run, const struct job_view *view,
                     uint32_t node)
{
    Seqsync__Peer__PeerMessage message = SEQSYNC__PEER__PEER_MESSAGE__INIT;
    Seqsync__Peer__Notes notes = SEQSYNC__PEER__NOTES__INIT;
    Seqsync__Peer__RunNote note = SEQSYNC__PEER__RUN_NOTE__INIT;
    Seqsync__Peer__RankNote items[WIRE_NOTES_MAX];
    Seqsync__Peer__RankNote *list[WIRE_NOTES_MAX];

    message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_NOTES;
    message.notes = &notes;
    notes.run = &note;
    note.job = run->job;
    note.ranks = list;
    for (uint32_t rank = 0; rank < run->world_size; rank++) {
        const uint32_t home = view->ranks[rank].node;
        if (driver_conducts(driver) ? home != node : home == driver->node) {
            list[note.n_ranks] = &items[note.n_ranks];
            describe_rank(run, rank, list[note.n_ranks++]);
        }
        if (note.n_ranks == WIRE_NOTES_MAX || (note.n_ranks > 0 && rank + 1 == run->world_size)) {
            (void)peer_port_send(driver->peer_port, node, &message); /* the next one replaces it */
            note.n_ranks = 0;
        }
    }
}

/* ---- the timer ---- */

/* Silence is counted in ticks, so that time in which this daemon was suspended does not count. */
static void watch_ranks(const struct driver *driver, struct run *run, const struct job_view *view)
{
    for (uint32_t rank = 0; rank < run->world_size; rank++) {
        struct run_rank *own = &run->ranks[rank];
        if (view->ranks[rank].node == driver->node) {
            own->silent_ns += NOTES_TICK_NS;
            own->left = !view->ranks[rank].joined;
            own->stopped = !own->left && own->silent_ns >= RUN_SILENT_NS &&
                           notes_is_stopped(view->ranks[rank].pid);
        }
    }
}

/* The number of ticks in which the coordinator reaches every node once. */
static uint32_t period_of(const struct driver *driver)
{
    uint32_t ranks = 0;

    for (const struct run *run = driver->notes.runs; run != NULL; run = run->next) {
        ranks += run->ended_ticks == 0 ? run->world_size : 0;
    }
    return 1 + ranks * (driver->node_count - 1) / PASSED_ON_PER_TICK;
}

static void spread(struct driver *driver, struct run *run, const struct job_view *view)
{
    for (uint32_t node = 0; node < driver->node_count; node++) {
        const bool due = driver_conducts(driver) ? (driver->notes.ticks + node) % run->period == 0
                                                 : node == driver->log.conductor;
        if (due && node != driver->node && notes_is_heard(driver, node)) {
            send_run(driver, run, view, node);
        }
    }
}

void runs_tick(struct driver *driver)
{
    const uint32_t period = period_of(driver);

    for (struct run **link = &driver->notes.runs; *link != NULL;) {
        struct run *run = *link;
        struct job_view view;
        if (!engine_job_view(driver->engine, run->job, &view)) {
            remove_run(link);
            continue;
        }
        if (view.state == JOB_RUNNING) {
            watch_ranks(driver, run, &view);
            run->period = period;
        } else {
            run->ended_ticks++;
        }
        if (run->ended_ticks <= LAST_TICKS + run->period) {
            spread(driver, run, &view);
        }
        link = &run->next;
    }
}
