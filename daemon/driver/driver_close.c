/*
 * An orderly shutdown, in this order: jobs end in good order on all nodes; peers are told that we
 * go, and what waits for them is given to libzmq; workers that are still here are told; the ports
 * close. Each wait has a deadline.
 */
#include "daemon/core/engine/engine_api.h"
#include "daemon/driver/driver_private.h"
#include "daemon/job/job_life.h"

#include <seqsync/status.h>
#include <stdio.h>

#define DRAIN_NS UINT64_C(2000000000)    /* for jobs to end */
#define FAREWELL_NS UINT64_C(1000000000) /* for last words to be taken by libzmq */
#define TICK_MS 10

static void driver_on_ports_closed(uv_timer_t *timer)
{
    struct driver *driver = timer->data;

    if (driver->curve != NULL) {
        curve_watch_stop(driver->curve);
        curve_close(driver->curve);
        driver->curve = NULL;
    }
    driver->on_closed(driver->closed_ctx);
}

static void driver_on_drained(uv_timer_t *timer)
{
    struct driver *driver = timer->data;

    /* Last, so that it also reaches who said Hello meanwhile. */
    driver_worker_farewell(driver, driver->farewell, DRIVER_FAREWELL_HINT);
    worker_port_close(driver->worker_port);
    /* Buffers that a lane still makes find no worker to be sent to, and are given back. */
    driver_worker_close(driver);
    admin_port_close(driver->admin_port);
    admin_port_close(driver->user_port);
    notes_close(driver);
    store_stop(driver->store.client);
    peer_port_close(driver->peer_port);
    bulk_close(driver->bulk);
    handshakes_close(driver->handshakes);
    metrics_port_close(driver->metrics_port);
    driver->metrics_port = NULL;
    driver->worker_port = NULL;
    driver->admin_port = NULL;
    driver->user_port = NULL;
    driver->peer_port = NULL;
    /* Their sockets close in the next turn; the keys must outlive them. */
    uv_timer_start(timer, driver_on_ports_closed, 1, 0);
}

/* Each peer that is up is told, so that it need not wait for our silence. */
static void say_bye(struct driver *driver)
{
    Seqsync__Peer__Bye bye = SEQSYNC__PEER__BYE__INIT;
    Seqsync__Peer__PeerMessage message = SEQSYNC__PEER__PEER_MESSAGE__INIT;

    bye.reason = driver->farewell;
    message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_BYE;
    message.bye = &bye;
    for (uint32_t node = 0; node < driver->node_count; node++) {
        if (node != driver->node && peer_port_is_up(driver->peer_port, node)) {
            (void)peer_port_send(driver->peer_port, node, &message); /* else it finds us silent */
        }
    }
}

static void driver_on_farewell_tick(uv_timer_t *timer)
{
    struct driver *driver = timer->data;

    if (peer_port_pending(driver->peer_port) == 0 || driver_now(driver) >= driver->drain_until_ns) {
        driver_on_drained(timer);
    }
}

static bool driver_has_jobs(const struct driver *driver)
{
    for (size_t i = 0; i < sizeof(driver->jobs) / sizeof(driver->jobs[0]); i++) {
        if (driver->jobs[i] != NULL && !driver->jobs[i]->ending) {
            return true;
        }
    }
    return false;
}

static void driver_on_drain_tick(uv_timer_t *timer)
{
    struct driver *driver = timer->data;
    const uint64_t now = driver_now(driver);

    if (driver_has_jobs(driver) && now < driver->drain_until_ns) {
        /* The engine's own deadlines go on while its jobs end. */
        if (engine_deadline_ns(driver->engine) <= now) {
            driver_feed(driver, &(struct event){.kind = EVENT_TICK, .now_ns = now});
        }
        return;
    }
    uv_timer_stop(timer);
    for (size_t i = 0; i < sizeof(driver->jobs) / sizeof(driver->jobs[0]); i++) {
        struct job *job = driver->jobs[i];
        if (job != NULL && !job->ending) {
            driver_worker_forget_job(driver, job);
            job_end(job, /* drain= */ false);
        }
    }
    say_bye(driver);
    driver->drain_until_ns = now + FAREWELL_NS;
    uv_timer_start(timer, driver_on_farewell_tick, 0, TICK_MS);
}

void driver_close(struct driver *driver, void (*on_closed)(void *ctx), void *ctx)
{
    driver->on_closed = on_closed;
    driver->closed_ctx = ctx;
    driver->closing = true;
    snprintf(driver->farewell, sizeof(driver->farewell), "the daemon of %s is shutting down",
             driver->names[driver->node]);
    driver->drain_until_ns = driver_now(driver) + DRAIN_NS;
    if (driver->worker_port != NULL) {
        worker_port_stop_accepting(driver->worker_port);
    }
    for (size_t i = 0; i < sizeof(driver->jobs) / sizeof(driver->jobs[0]); i++) {
        if (driver->jobs[i] != NULL && !driver->jobs[i]->ending) {
            driver_break_job(driver, driver->jobs[i]->id, SEQSYNC_ERR_SHUTDOWN,
                             (int32_t)driver->node, driver->farewell, DRIVER_FAREWELL_HINT);
        }
    }
    uv_timer_start(&driver->timer, driver_on_drain_tick, 0, TICK_MS);
}
