#include "daemon/driver/driver.h"

#include "daemon/core/engine/engine_api.h"
#include "daemon/driver/convert.h"
#include "daemon/driver/driver_private.h"
#include "daemon/host/log.h"
#include "daemon/job/collective/collective.h"
#include "daemon/job/job_life.h"
#include "daemon/job/planning/planning.h"
#include "daemon/job/step/step.h"

#include <assert.h>
#include <seqsync/status.h>
#include <stdio.h>
#include <string.h>

uint64_t driver_now(const struct driver *driver)
{
    (void)driver;
    return uv_hrtime();
}

struct job *driver_job(const struct driver *driver, uint64_t id)
{
    for (size_t i = 0; i < sizeof(driver->jobs) / sizeof(driver->jobs[0]); i++) {
        if (driver->jobs[i] != NULL && driver->jobs[i]->id == id && !driver->jobs[i]->ending) {
            return driver->jobs[i];
        }
    }
    return NULL;
}

/* ---- jobs of this node ---- */

static bool entry_has_node(const struct entry *entry, uint32_t node)
{
    for (uint32_t rank = 0; rank < entry->formed.world_size; rank++) {
        if (entry->formed.rank_nodes[rank] == node) {
            return true;
        }
    }
    return false;
}

void driver_break_job(struct driver *driver, uint64_t job, int32_t code, int32_t node,
                      const char *text, const char *hint)
{
    struct event event = {.kind = EVENT_JOB_BROKEN, .now_ns = driver_now(driver)};

    event.broken.job = job;
    event.broken.end = (struct job_end){.code = code, .rank = -1, .node = node};
    snprintf(event.broken.end.text, sizeof(event.broken.end.text), "%s", text);
    snprintf(event.broken.end.hint, sizeof(event.broken.end.hint), "%s", hint);
    driver_feed(driver, &event);
}

/* The job's place; NULL if there is none, or its user has as many as one may. */
static struct job **driver_find_place(struct driver *driver, uint32_t uid)
{
    struct job **place = NULL;
    uint32_t of_user = 0;

    for (size_t i = 0; i < DRIVER_JOBS_MAX; i++) {
        if (driver->jobs[i] == NULL) {
            place = place == NULL ? &driver->jobs[i] : place;
        } else {
            of_user += driver->jobs[i]->uid == uid;
        }
    }
    return of_user < DRIVER_JOBS_OF_USER_MAX ? place : NULL;
}

/* The job must be here before the engine welcomes its workers. */
static void driver_take_job(struct driver *driver, const struct entry *entry)
{
    if (entry->kind != ENTRY_JOB_FORMED || !entry_has_node(entry, driver->node)) {
        return;
    }
    if (driver->closing) {
        driver_break_job(driver, entry->job, SEQSYNC_ERR_SHUTDOWN, (int32_t)driver->node,
                         driver->farewell, DRIVER_FAREWELL_HINT);
        return;
    }
    struct job **place = driver_find_place(driver, entry->formed.uid);
    if (place == NULL || job_new(&driver->host, entry, driver->node_count, place) < 0) {
        driver_break_job(driver, entry->job, SEQSYNC_ERR_NO_MEMORY, (int32_t)driver->node,
                         "no room for another job", "wait until others have ended");
    }
}

/* ---- actions ---- */

static void perform_propose(struct driver *driver, const struct entry *entry)
{
    struct entry proposed = *entry;

    if (entry->kind == ENTRY_JOB_ENDED) {
        notes_explain_end(driver, entry->job, &proposed.ended);
    }
    control_log_propose(&driver->log, &proposed);
}

static void perform_forming(struct driver *driver, const struct action *action)
{
    Seqsync__Worker__DaemonMessage message = SEQSYNC__WORKER__DAEMON_MESSAGE__INIT;
    Seqsync__Worker__Forming forming = SEQSYNC__WORKER__FORMING__INIT;
    struct driver_worker *worker = driver_worker_find(driver, action->forming.worker);

    if (worker != NULL) {
        forming.join_timeout_ms = action->forming.join_timeout_ms;
        message.body_case = SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_FORMING;
        message.forming = &forming;
        /* It answers no request. If it is lost, the worker only gives up sooner. */
        (void)worker_port_send(driver->worker_port, worker->handle, &message, NULL, 0);
    }
}

static void perform_message(struct driver *driver, const struct action *action)
{
    struct convert_out out;

    convert_message_out(action->message.message, &out);
    /* If it is not sent, the port reports the peer as lost, or has done so; the engine acts on
     * that.
     */
    (void)peer_port_send(driver->peer_port, action->message.node, &out.message);
}

static void perform_send(struct driver *driver, const struct action *action)
{
    struct job *job = driver_job(driver, action->send.job);

    if (job != NULL && job_send(job, &action->send) < 0) {
        driver_break_job(driver, job->id, SEQSYNC_ERR_NO_MEMORY, (int32_t)driver->node,
                         "out of memory for a transfer", "free memory on this node");
    }
}

static void perform_renew(struct driver *driver, const struct action *action)
{
    struct job *job = driver_job(driver, action->renew.job);

    if (job != NULL && job_renew(job, action->renew.step, action->renew.id) < 0) {
        driver_break_job(driver, job->id, SEQSYNC_ERR_NO_MEMORY, (int32_t)driver->node,
                         "out of memory for a transfer", "free memory on this node");
    }
}

static void perform_sum(struct driver *driver, const struct action *action)
{
    struct job *job = driver_job(driver, action->sum.job);

    if (job != NULL && job_sum(job, &action->sum) < 0) {
        driver_break_job(driver, job->id, SEQSYNC_ERR_NO_MEMORY, (int32_t)driver->node,
                         "out of memory for a sum", "free memory on this node");
    }
}

static void perform_collect(struct driver *driver, const struct action *action)
{
    struct job *job = driver_job(driver, action->collect.job);

    if (job == NULL) {
        return;
    }
    const int r = job_collect(job, action->collect.id, action->collect.group,
                              action->collect.places, action->collect.count);
    if (r == SEQSYNC_ERR_NO_CAPACITY) {
        driver_break_job(
            driver, job->id, r, (int32_t)driver->node, job->error,
            "raise [arena] limit or per-user-limit, or begin fewer collectives at once");
    } else if (r != 0) {
        driver_break_job(driver, job->id, SEQSYNC_ERR_NO_MEMORY, (int32_t)driver->node,
                         "out of memory for a collective", "free memory on this node");
    }
}

static void perform_collect_go(struct driver *driver, const struct action *action)
{
    struct job *job = driver_job(driver, action->collect_go.job);

    if (job != NULL && job_collect_go(job, action->collect_go.id, action->collect_go.ids,
                                      action->collect_go.unbalanced) < 0) {
        driver_break_job(driver, job->id, SEQSYNC_ERR_NO_MEMORY, (int32_t)driver->node,
                         "out of memory for a collective", "free memory on this node");
    }
}

static void perform_collect_late(struct driver *driver, const struct action *action)
{
    const struct job *job = driver_job(driver, action->collect.job);
    char text[MESSAGE_TEXT_MAX];
    bool passed_on;

    if (job == NULL) {
        return;
    }
    const uint32_t node = job_collect_waits_for(job, action->collect.id, &passed_on);
    if (passed_on && !action->collect.again) {
        return; /* if that node waits itself, somebody knows more, and speaks now */
    }
    snprintf(text, sizeof(text), "%s still waits for %s in a collective %s began %g s ago",
             driver->names[driver->node], node == driver->node ? "its lanes" : driver->names[node],
             action->collect.of_step ? "of a step that" : "that all members",
             (double)action->collect.timeout_ns / 1e9);
    driver_break_job(driver, job->id, SEQSYNC_ERR_TIMEOUT, (int32_t)node, text,
                     "check the link between the two nodes, or " FAIL_RAISE_STEP);
}

static bool job_ended_well(const struct driver *driver, uint64_t id)
{
    struct job_view views[2 * ENGINE_JOBS_MAX];
    const uint32_t count = engine_jobs(driver->engine, views, 2 * ENGINE_JOBS_MAX);

    for (uint32_t i = 0; i < count; i++) {
        if (views[i].id == id) {
            return views[i].state == JOB_ENDED;
        }
    }
    return false;
}

static void perform_job(struct driver *driver, const struct action *action)
{
    struct job *job = driver_job(driver, action->job.job);

    if (job == NULL) {
        return;
    }
    switch (action->kind) {
    case ACTION_ADMIT:
        job_admit(job);
        return;
    case ACTION_PLAN:
        job_plan(job, action->job.step);
        return;
    case ACTION_END:
        driver_worker_forget_job(driver, job);
        job_end(job, job_ended_well(driver, job->id));
        return;
    default:
        /* ACTION_STEP_END: plan and memory stay for the next step of the same shape. */
        job_step_end(job, action->job.reports, action->job.step_ns);
        return;
    }
}

static void perform(struct driver *driver, const struct action *action)
{
    struct job *job;

    switch (action->kind) {
    case ACTION_REPLY:
        driver_worker_reply(driver, action);
        return;
    case ACTION_FORMING:
        perform_forming(driver, action);
        return;
    case ACTION_CLOSE:
        driver_worker_drop(driver, action->close.worker);
        return;
    case ACTION_MESSAGE:
        perform_message(driver, action);
        return;
    case ACTION_PING:
        peer_port_ping(driver->peer_port, action->ping.node);
        return;
    case ACTION_GIVE_UP:
        /* It is still who it was, and up again when it is heard. */
        bulk_peer(driver->bulk, action->ping.node,
                  peer_port_incarnation(driver->peer_port, action->ping.node));
        return;
    case ACTION_PROPOSE:
        perform_propose(driver, action->entry);
        return;
    case ACTION_TELL:
        control_log_tell(&driver->log, action->tell.node, action->tell.entry);
        return;
    case ACTION_BUDGETS:
        job = driver_job(driver, action->budgets.job);
        if (job != NULL) {
            job_set_budgets(job, action->budgets.step_bytes);
        }
        return;
    case ACTION_ADMIT:
    case ACTION_PLAN:
    case ACTION_STEP_END:
    case ACTION_END:
        perform_job(driver, action);
        return;
    case ACTION_SEND:
        perform_send(driver, action);
        return;
    case ACTION_SUM:
        perform_sum(driver, action);
        return;
    case ACTION_COLLECT:
        perform_collect(driver, action);
        return;
    case ACTION_COLLECT_GO:
        perform_collect_go(driver, action);
        return;
    case ACTION_COLLECT_LATE:
        perform_collect_late(driver, action);
        return;
    case ACTION_RENEW:
        perform_renew(driver, action);
        return;
    case ACTION_RAISE:
        job = driver_job(driver, action->raise.job);
        if (job != NULL) {
            job_raise(job, action->raise.word, action->raise.id, action->raise.index,
                      action->raise.stamp, action->raise.count, action->raise.value,
                      action->raise.skip);
        }
        return;
    case ACTION_STORE:
        driver_store_request(driver, action);
        return;
    case ACTION_FINISHED:
        driver_finished_note(driver, action->store.record, action->store.op == STORE_WRITE);
        return;
    case ACTION_TRACE:
        log_job(action->trace.level, action->trace.job, action->trace.rank, action->trace.text);
        return;
    }
}

/* ---- the queue ---- */

static const char *event_text(const struct event *event)
{
    switch (event->kind) {
    case EVENT_WORKER_LOST:
        return event->worker.text;
    case EVENT_PEER_LOST:
        return event->peer.text;
    default:
        return NULL;
    }
}

static struct driver_pending *pending_at(struct driver *driver, uint32_t i)
{
    return &driver->pending[(driver->pending_first + i) % DRIVER_PENDING_MAX];
}

/* Whether the event is an answer of a job. All of these begin with the job's number. */
static bool event_is_of_job(const struct event *event)
{
    return event->kind >= EVENT_ADMITTED;
}

static bool failure_is_pending(struct driver *driver, uint64_t job)
{
    for (uint32_t i = 0; i < driver->pending_count; i++) {
        const struct event *event = &pending_at(driver, i)->event;
        if (event->kind == EVENT_JOB_BROKEN && event->broken.job == job) {
            return true;
        }
    }
    return false;
}

/* Copies an event with what it borrows. Only kinds that arise while actions are performed come
 * here. */
static void driver_queue(struct driver *driver, const struct event *event)
{
    const bool crowds = driver->pending_count >= DRIVER_PENDING_MANY && event_is_of_job(event);

    if (crowds && failure_is_pending(driver, event->broken.job)) {
        return;
    }
    assert(driver->pending_count < DRIVER_PENDING_MAX);
    struct driver_pending *pending = pending_at(driver, driver->pending_count++);
    pending->event = *event;
    if (crowds && event->kind != EVENT_JOB_BROKEN) {
        pending->event.kind = EVENT_JOB_BROKEN;
        pending->event.broken.end = (struct job_end){.code = SEQSYNC_ERR_NO_CAPACITY,
                                                     .rank = -1,
                                                     .node = (int32_t)driver->node,
                                                     .text = "the daemon's event queue is full",
                                                     .hint = "start the job again"};
    }
    const char *text = event_text(event);
    if (text != NULL) {
        snprintf(pending->text, sizeof(pending->text), "%s", text);
        if (event->kind == EVENT_WORKER_LOST) {
            pending->event.worker.text = pending->text;
        } else {
            pending->event.peer.text = pending->text;
        }
    }
    if (event->kind == EVENT_COMMITTED) {
        pending->entry = *event->entry;
        pending->event.entry = &pending->entry;
    }
}

static void driver_step(struct driver *driver, const struct event *event)
{
    struct actions actions;

    if (event->kind == EVENT_COMMITTED) {
        driver_take_job(driver, event->entry);
    }
    engine_step(driver->engine, event, &actions);
    for (uint32_t i = 0; i < actions.count; i++) {
        perform(driver, &actions.items[i]);
    }
}

void driver_feed(struct driver *driver, const struct event *event)
{
    if (driver->performing) {
        driver_queue(driver, event);
        return;
    }
    driver->performing = true;
    driver_step(driver, event);
    while (driver->pending_count > 0) {
        driver_step(driver, &pending_at(driver, 0)->event);
        driver->pending_first = (driver->pending_first + 1) % DRIVER_PENDING_MAX;
        driver->pending_count--;
    }
    driver->pending_first = 0; /* most of the ring's pages are never touched */
    driver->performing = false;
    driver_store_watch(driver);
    driver_arm_timer(driver);
}

static void driver_on_timer(uv_timer_t *timer)
{
    struct driver *driver = timer->data;

    driver_feed(driver, &(struct event){.kind = EVENT_TICK, .now_ns = driver_now(driver)});
}

void driver_arm_timer(struct driver *driver)
{
    const uint64_t deadline = engine_deadline_ns(driver->engine);
    const uint64_t now = driver_now(driver);

    if (!driver->timer_open || driver->closing) {
        return;
    }
    if (deadline == UINT64_MAX) {
        uv_timer_stop(&driver->timer);
        return;
    }
    uv_update_time(driver->loop);
    /* Rounded up: a tick before the deadline would only come again. */
    const uint64_t ms = deadline > now ? (deadline - now + 999999) / 1000000 : 0;
    uv_timer_start(&driver->timer, driver_on_timer, ms, 0);
}
