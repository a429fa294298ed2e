/* Connects the engine's pauses to the workers and to the daemon's shutdown. */
#include "daemon/core/engine/engine_api.h"
#include "daemon/driver/driver_private.h"

#include <seqsync/status.h>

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

const char *driver_drain(struct driver *driver)
{
    driver_feed(driver, &(struct event){.kind = EVENT_DRAIN, .now_ns = driver_now(driver)});
    return engine_unpaused_job(driver->engine);
}
