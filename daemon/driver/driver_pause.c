/* Connects the engine's pauses to the workers and to the daemon's shutdown. */
#include "daemon/core/engine/engine_api.h"
#include "daemon/driver/driver_private.h"
#include "daemon/host/log.h"

#include <seqsync/status.h>
#include <stdio.h>
#include <sys/param.h>

void driver_poll_pause(struct driver *driver, struct driver_worker *worker,
                       const Seqsync__Worker__PollPause *message)
{
    Seqsync__Worker__DaemonMessage answer = SEQSYNC__WORKER__DAEMON_MESSAGE__INIT;
    Seqsync__Worker__PausePolled polled = SEQSYNC__WORKER__PAUSE_POLLED__INIT;
    const struct event event = {.kind = EVENT_WORKER_PAUSE,
                                .now_ns = driver_now(driver),
                                .pause = {.worker = worker->handle, .paused = message->paused}};

    if (worker->failed) {
        return; /* the end of its job is on its way to it */
    }
    if (worker->job == NULL) {
        driver_worker_violation(driver, worker, SEQSYNC_ERR_PROTOCOL,
                                "it asks about a pause before it has joined a job");
        return;
    }
    polled.asked = engine_job_is_asked_to_pause(driver->engine, worker->job->id);
    answer.body_case = SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_PAUSE_POLLED;
    answer.pause_polled = &polled;
    driver_worker_send(driver, worker, &answer, NULL, 0);
    driver_feed(driver, &event); /* last, since it may end the worker */
}

static uint32_t list_jobs(const struct driver *driver, struct drain_job ret[ENGINE_JOBS_MAX])
{
    struct pause_view views[ENGINE_JOBS_MAX];
    const uint32_t count = engine_pauses(driver->engine, views, ENGINE_JOBS_MAX);

    for (uint32_t i = 0; i < count; i++) {
        const struct job_note *note = notes_find(&driver->notes.verdicts, views[i].job);
        const struct run *run = runs_find(driver, views[i].job);
        ret[i] = (struct drain_job){.pause = views[i],
                                    .stuck = note != NULL && (note->overdue || note->suspended)};
        for (uint32_t rank = 0; run != NULL && rank < run->world_size; rank++) {
            ret[i].step_ns = MAX(ret[i].step_ns, run->ranks[rank].report.usual_step_ns);
            ret[i].silent |= run->ranks[rank].silent_ns >= RUN_SILENT_NS;
        }
    }
    return count;
}

const char *driver_awaited_job(struct driver *driver)
{
    struct drain_job jobs[ENGINE_JOBS_MAX];
    const uint32_t count = list_jobs(driver, jobs);
    const struct drain_job *job = drain_awaited(&driver->drain, jobs, count, driver_now(driver));

    return job != NULL ? job->pause.name : NULL;
}

uint64_t driver_drain_begin(struct driver *driver)
{
    driver->drain =
        (struct drain){.limit_ns = driver->config->drain_ns, .begun_ns = driver_now(driver)};
    return DRAIN_LIMITS * driver->drain.limit_ns;
}

void driver_drain_force(struct driver *driver)
{
    driver->drain.forced_ns = driver_now(driver);
}

bool driver_drain(struct driver *driver)
{
    struct drain_job jobs[ENGINE_JOBS_MAX];
    const uint32_t count = list_jobs(driver, jobs);
    const uint64_t now_ns = driver_now(driver);
    const bool is_over = drain_decide(&driver->drain, jobs, count, now_ns);
    char why[MESSAGE_TEXT_MAX];

    /* The late job may be another user's, so its name stays out of this. */
    snprintf(why, sizeof(why), "the daemon of %s postpones its restart, since another job is late",
             driver->names[driver->node]);
    for (uint32_t i = 0; i < count; i++) {
        const struct pause_view *pause = &jobs[i].pause;
        if (jobs[i].action == DRAIN_ASK) {
            driver_feed(driver, &(struct event){.kind = EVENT_DRAIN,
                                                .now_ns = driver_now(driver),
                                                .drain = {.job = pause->job}});
        } else if (jobs[i].action == DRAIN_RESUME) { /* its ranks open it as after a restart */
            driver_break_job(driver, pause->job, SEQSYNC_ERR_SHUTDOWN, (int32_t)driver->node, why,
                             "open the job again");
        } else if (is_over && pause->state != PAUSE_DONE) {
            log_msg(LOG_LEVEL_WARNING, "job %s has not paused %s", pause->name,
                    driver->drain.forced_ns != 0 ? "before the second SIGTERM"
                                                 : "within [timeouts] drain");
        }
    }
    return is_over;
}

void driver_end_unasked_jobs(struct driver *driver)
{
    struct pause_view views[ENGINE_JOBS_MAX];
    const uint32_t count = engine_pauses(driver->engine, views, ENGINE_JOBS_MAX);

    for (uint32_t i = 0; i < count; i++) {
        if (views[i].state == PAUSE_ABLE) {
            driver_break_job(driver, views[i].job, SEQSYNC_ERR_SHUTDOWN, (int32_t)driver->node,
                             driver->farewell, DRIVER_FAREWELL_HINT);
        }
    }
}
