/*
 * A connection's life:
 *
 *   GREETING -> LIVE    its Hello is valid and it is permitted
 *   GREETING -> WORDS   anything else, or nothing in time: it is told why
 *   LIVE -> LOST        end, exit, violation, or it does not read
 *   LIVE -> WORDS       dropped by the caller
 *   LOST -> WORDS       reported, and it can be told why; or dropped before that
 *   LOST -> CLOSED      reported, and nobody is there to be told
 *   WORDS -> CLOSED     what was queued is sent and it hung up, or the time is over
 *
 * A loss is reported in the next turn of the loop, never inside a call.
 *
 * A dead process shows twice: as the end of the connection and on its pidfd, in either order. What
 * it sent before is read first; at the end the pidfd gets EXIT_MS to say whether the process died
 * or only hung up, because the words differ.
 */
#include "daemon/net/worker/worker_private.h"

#include "daemon/base/err.h"
#include "daemon/host/descriptor.h"
#include "daemon/host/log.h"

#include <assert.h>
#include <errno.h>
#include <poll.h>
#include <seqsync/status.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#ifndef SYS_pidfd_open /* the headers may be older than the kernel */
#define SYS_pidfd_open 434
#endif

#define EXIT_MS 100
#define RETRY_MS 20 /* until a kernel that took nothing is asked again */

static void conn_on_poll(uv_poll_t *handle, int status, int events);
static void conn_on_timer(uv_timer_t *handle);
static void conn_on_retry(uv_timer_t *handle);

static struct worker_conn *conn_of(void *data)
{
    return loop_owner(data, struct worker_conn, handles);
}

static void conn_on_empty(struct loop_handles *handles)
{
    struct worker_conn *conn = conn_of(handles);
    struct worker_port *port = conn->port;
    close(conn->fd);
    if (conn->pidfd >= 0) {
        close(conn->pidfd);
    }
    fragments_clear(&conn->fragments);
    free(conn);
    port->conn_count--;
    worker_port_maybe_free(port);
}

void worker_conn_close(struct worker_conn *conn)
{
    if (conn->state == CONN_CLOSED) {
        return;
    }
    struct worker_port *port = conn->port;
    conn->state = CONN_CLOSED;
    port->slots[conn->worker & (WORKER_PORT_WORKERS_MAX - 1)] = NULL;
    port->counters.workers--;
    worker_queue_clear(&conn->queue);
    loop_handle_close((uv_handle_t *)&conn->poll);
    loop_handle_close((uv_handle_t *)&conn->timer);
    loop_handle_close((uv_handle_t *)&conn->retry);
    if (conn->pidfd >= 0) {
        loop_handle_close((uv_handle_t *)&conn->exit);
    }
    loop_handles_close(&conn->handles);
}

/* Asks for what the state needs: to read unless it ended, to write while something waits. A stalled
 * socket is writable all the time: it is asked by a timer instead. */
static void conn_watch(struct worker_conn *conn)
{
    int events = 0;
    if (!conn->ended && conn->state != CONN_LOST) {
        events = UV_READABLE | (conn->queue.count > 0 && conn->stalled_ns == 0 ? UV_WRITABLE : 0);
    }
    if (events == 0) {
        uv_poll_stop(&conn->poll);
    } else {
        uv_poll_start(&conn->poll, events, conn_on_poll);
    }
}

/* Sends what it can; what worker_queue_flush() said. */
static int conn_send(struct worker_conn *conn)
{
    const int r = worker_queue_flush(&conn->queue, conn->fd);
    if (r != WORKER_QUEUE_LATER) {
        conn->stalled_ns = 0;
        uv_timer_stop(&conn->retry);
        return r;
    }
    if (conn->stalled_ns == 0) {
        conn->stalled_ns = loop_now_ns();
    }
    if (!uv_is_active((uv_handle_t *)&conn->retry)) {
        uv_timer_start(&conn->retry, conn_on_retry, RETRY_MS, 0);
    }
    return r;
}

void worker_conn_lose(struct worker_conn *conn, int32_t code, const char *how)
{
    assert(conn->state == CONN_LIVE);
    struct worker_port *port = conn->port;
    conn->state = CONN_LOST;
    conn->code = code;
    snprintf(conn->how, sizeof(conn->how), "%s", how);
    uv_timer_stop(&conn->timer);
    conn_watch(conn);
    struct worker_conn **link = &port->lost;
    while (*link != NULL) {
        link = &(*link)->lost_next;
    }
    *link = conn;
    uv_idle_start(&port->later, worker_port_on_later);
}

void worker_conn_unlose(struct worker_conn *conn)
{
    struct worker_conn **link = &conn->port->lost;
    while (*link != conn) {
        link = &(*link)->lost_next;
    }
    *link = conn->lost_next;
    conn->lost_next = NULL;
}

void worker_conn_end(struct worker_conn *conn)
{
    char how[WORKER_TEXT_MAX];
    conn->ended = true;
    if (conn->state != CONN_LIVE) {
        worker_conn_close(conn);
        return;
    }
    struct pollfd exit = {.fd = conn->pidfd, .events = POLLIN};
    if (conn->pidfd >= 0 && !conn->exited && poll(&exit, 1, 0) == 0) {
        /* It may be dying: the kernel closes files before it signals the pidfd. */
        conn_watch(conn);
        uv_timer_start(&conn->timer, conn_on_timer, EXIT_MS, 0);
        return;
    }
    if (conn->pidfd >= 0) {
        snprintf(how, sizeof(how), "process %d (uid %u) exited", (int)conn->peer.pid,
                 (unsigned)conn->peer.uid);
    } else {
        snprintf(how, sizeof(how), "uid %u closed its connection", (unsigned)conn->peer.uid);
    }
    worker_conn_lose(conn, SEQSYNC_ERR_WORKER_LOST, how);
}

/* WORDS: sends what is queued, then says that no more comes, then waits for the other end to hang
 * up. */
static void conn_speak(struct worker_conn *conn)
{
    int r = conn->ended ? WORKER_QUEUE_GONE : conn_send(conn);
    if (r == WORKER_QUEUE_GONE || r < 0) {
        worker_conn_close(conn);
        return;
    }
    if (r == 0 && !conn->shut) {
        conn->shut = true;
        shutdown(conn->fd, SHUT_WR);
    }
    conn_watch(conn);
}

void worker_conn_words(struct worker_conn *conn)
{
    conn->state = CONN_WORDS;
    uv_timer_start(&conn->timer, conn_on_timer, conn->port->config.handshake_ms, 0);
    conn_speak(conn);
}

void worker_conn_flush(struct worker_conn *conn)
{
    int r = conn_send(conn);
    if (r < 0 && conn->state == CONN_LIVE) {
        char how[WORKER_TEXT_MAX];
        snprintf(how, sizeof(how), "messages to process %d (uid %u) cannot be sent: %s",
                 (int)conn->peer.pid, (unsigned)conn->peer.uid, strerror(-r));
        worker_queue_clear(&conn->queue);
        worker_conn_lose(conn, SEQSYNC_ERR_WORKER_LOST, how);
        return;
    }
    if (r == WORKER_QUEUE_GONE) {
        worker_queue_clear(&conn->queue);
        /* Reading finds the end, and first what was said before it; unless only the worker's
         * receiving half is shut. */
        if (conn->state == CONN_LIVE && !uv_is_active((uv_handle_t *)&conn->timer)) {
            uv_timer_start(&conn->timer, conn_on_timer, EXIT_MS, 0);
        }
    }
    conn_watch(conn);
}

static void conn_on_retry(uv_timer_t *handle)
{
    struct worker_conn *conn = conn_of(handle->data);
    const uint64_t patience_ns = conn->port->config.handshake_ms * LOOP_NS_PER_MS;
    if (conn->state == CONN_WORDS) {
        conn_speak(conn); /* which has a deadline of its own */
    } else if (conn->state == CONN_LIVE && loop_now_ns() - conn->stalled_ns >= patience_ns) {
        char how[WORKER_TEXT_MAX];
        conn->port->counters.unread++;
        snprintf(how, sizeof(how),
                 "process %d (uid %u) cannot be sent to: too much is under way to workers that do "
                 "not read",
                 (int)conn->peer.pid, (unsigned)conn->peer.uid);
        worker_queue_clear(&conn->queue);
        worker_conn_lose(conn, SEQSYNC_ERR_WORKER_LOST, how);
    } else if (conn->state == CONN_GREETING || conn->state == CONN_LIVE) {
        worker_conn_flush(conn);
    }
}

static void conn_on_poll(uv_poll_t *handle, int status, int events)
{
    struct worker_conn *conn = conn_of(handle->data);
    /* An error stops the handle; reading tells what it is. */
    if (status < 0 || (events & UV_READABLE) != 0) {
        worker_conn_read(conn);
    }
    if (conn->state == CONN_WORDS) {
        conn_speak(conn);
    } else if (conn->state == CONN_GREETING || conn->state == CONN_LIVE) {
        worker_conn_flush(conn);
    }
}

static void conn_on_exit(uv_poll_t *handle, int status, int events)
{
    struct worker_conn *conn = conn_of(handle->data);
    (void)status;
    (void)events;
    conn->exited = true;
    uv_poll_stop(&conn->exit);
    if (conn->ended && conn->state == CONN_LIVE) {
        worker_conn_end(conn);
    } else if (conn->state != CONN_LOST) {
        worker_conn_read(conn);
    }
}

static void conn_on_timer(uv_timer_t *handle)
{
    struct worker_conn *conn = conn_of(handle->data);
    char how[WORKER_TEXT_MAX];
    switch (conn->state) {
    case CONN_GREETING:
        conn->port->counters.violations++;
        log_msg(LOG_LEVEL_NOTICE, "process %d (uid %u) says nothing, closing its connection",
                (int)conn->peer.pid, (unsigned)conn->peer.uid);
        worker_conn_tell(conn, 0, SEQSYNC_ERR_TIMEOUT, "no Hello came in time",
                         "raise [timeouts] handshake");
        worker_conn_words(conn);
        return;
    case CONN_LIVE: /* it hung up, or stopped listening, EXIT_MS ago and lives */
        snprintf(how, sizeof(how), "process %d (uid %u) closed its connection", (int)conn->peer.pid,
                 (unsigned)conn->peer.uid);
        worker_conn_lose(conn, SEQSYNC_ERR_WORKER_LOST, how);
        return;
    case CONN_WORDS:
        worker_conn_close(conn);
        return;
    case CONN_LOST:
    case CONN_CLOSED:
        return;
    }
}

/* Without a descriptor for it, a death that a child outlives would not be noticed: that is an
 * error. Of a process that is gone, or not visible from here, the end of the connection must do:
 * -1. */
static int conn_open_pidfd(struct worker_port *port, pid_t pid, int *ret)
{
    int fd = pid > 0 ? descriptor_for_worker((int)syscall(SYS_pidfd_open, pid, 0)) : -ESRCH;
    *ret = fd < 0 ? -1 : fd;
    if ((fd == -ENOSYS || fd == -EPERM) && !port->pidfd_warned) {
        port->pidfd_warned = true;
        log_msg(LOG_LEVEL_WARNING,
                "pidfd_open: %s; a dead worker is noticed only after its child processes exit too; "
                "use Linux 5.3 or later, and allow the call in the seccomp profile",
                strerror(-fd));
    }
    return fd == -EMFILE || fd == -ENFILE || fd == -ENOMEM ? err_origin(fd) : 0;
}

int worker_conn_open(struct worker_port *port, int fd, const struct worker_peer *peer,
                     uint32_t slot)
{
    struct worker_conn *conn = calloc(1, sizeof(*conn));
    if (conn == NULL) {
        return err_origin(-ENOMEM);
    }
    int r = conn_open_pidfd(port, peer->pid, &conn->pidfd);
    if (r == 0) {
        r = uv_poll_init(port->config.loop, &conn->poll, fd);
    }
    if (r < 0) {
        if (conn->pidfd >= 0) {
            close(conn->pidfd);
        }
        free(conn);
        return err_trace(r);
    }
    conn->port = port;
    conn->peer = *peer;
    conn->fd = fd;
    conn->handles.on_empty = conn_on_empty;
    loop_adopt(&conn->handles, (uv_handle_t *)&conn->poll);
    uv_timer_init(port->config.loop, &conn->timer);
    loop_adopt(&conn->handles, (uv_handle_t *)&conn->timer);
    uv_timer_init(port->config.loop, &conn->retry);
    loop_adopt(&conn->handles, (uv_handle_t *)&conn->retry);
    port->generation = port->generation % ((1u << (32 - WORKER_SLOT_BITS)) - 1) + 1;
    conn->worker = (port->generation << WORKER_SLOT_BITS) | slot;
    if (conn->pidfd >= 0 && uv_poll_init(port->config.loop, &conn->exit, conn->pidfd) < 0) {
        close(conn->pidfd);
        conn->pidfd = -1;
    }
    if (conn->pidfd >= 0) {
        loop_adopt(&conn->handles, (uv_handle_t *)&conn->exit);
        uv_poll_start(&conn->exit, UV_READABLE, conn_on_exit);
    }
    uv_timer_start(&conn->timer, conn_on_timer, port->config.handshake_ms, 0);
    port->slots[slot] = conn;
    port->conn_count++;
    port->counters.workers++;
    port->counters.accepted++;
    conn_watch(conn);
    return 0;
}
