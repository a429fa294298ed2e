#include "daemon/net/worker/worker_accept.h"

#include "daemon/base/err.h"
#include "daemon/host/descriptor.h"
#include "daemon/host/log.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#define COMPLAIN_NS (10000 * LOOP_NS_PER_MS) /* between two lines about a shortage */
#define SHORT_OF_DESCRIPTORS "the daemon is out of descriptors"

static void accept_on_poll(uv_poll_t *handle, int status, int events);

static struct worker_accept *accept_of(void *data)
{
    return loop_owner(data, struct worker_accept, handles);
}

static void accept_complain(struct worker_accept *self, const char *what, const char *then)
{
    uint64_t now_ns = loop_now_ns();
    if (self->complained_ns == 0 || now_ns - self->complained_ns >= COMPLAIN_NS) {
        self->complained_ns = now_ns;
        log_msg(LOG_LEVEL_ERROR, "the worker socket: %s, %s", what, then);
    }
}

static void accept_spare(struct worker_accept *self)
{
    if (self->spare_fd < 0) {
        self->spare_fd = open("/dev/null", O_RDONLY | O_CLOEXEC);
    }
}

/* Negative errno as of accept4(). */
static int accept_next(const struct worker_accept *self)
{
    int fd = accept4(self->listen.fd, NULL, NULL, SOCK_CLOEXEC | SOCK_NONBLOCK);
    return fd >= 0 ? fd : -errno;
}

static void accept_turn_away(struct worker_accept *self, int fd)
{
    accept_complain(self, SHORT_OF_DESCRIPTORS, "turning workers away");
    self->on_connection(self, fd, SHORT_OF_DESCRIPTORS);
}

/* In the place of the spare descriptor. 0, or negative errno as of accept4(). */
static int accept_in_spare(struct worker_accept *self)
{
    close(self->spare_fd);
    self->spare_fd = -1;
    int fd = accept_next(self);
    if (fd >= 0) {
        accept_turn_away(self, fd);
    }
    accept_spare(self);
    return fd >= 0 ? 0 : fd;
}

/* One connection. 0, or negative errno: -EAGAIN = there is none. */
static int accept_one(struct worker_accept *self)
{
    accept_spare(self);
    int fd = accept_next(self);
    if (fd >= 0 && descriptor_is_reserved(fd)) {
        accept_turn_away(self, fd);
    } else if (fd >= 0) {
        self->on_connection(self, fd, NULL);
    } else if ((fd == -EMFILE || fd == -ENFILE) && self->spare_fd >= 0) {
        return accept_in_spare(self);
    } else {
        return fd;
    }
    return 0;
}

static void accept_on_pause(uv_timer_t *handle)
{
    struct worker_accept *self = accept_of(handle->data);
    if (self->accepting) {
        uv_poll_start(&self->poll, UV_READABLE, accept_on_poll);
    }
}

static void accept_on_poll(uv_poll_t *handle, int status, int events)
{
    struct worker_accept *self = accept_of(handle->data);
    (void)status;
    (void)events;
    for (uint32_t i = 0; i < WORKER_ACCEPT_BUDGET && self->accepting; i++) {
        int r = accept_one(self);
        if (r == -EAGAIN) {
            return;
        }
        if (r < 0 && r != -EINTR && r != -ECONNABORTED) {
            /* The socket stays readable: without a pause the loop would not sleep again. */
            accept_complain(self, strerror(-r), "trying on");
            uv_poll_stop(&self->poll);
            uv_timer_start(&self->pause, accept_on_pause, WORKER_ACCEPT_PAUSE_MS, 0);
            return;
        }
    }
}

static void accept_on_empty(struct loop_handles *handles)
{
    struct worker_accept *self = accept_of(handles);
    self->on_closed(self);
}

int worker_accept_open(struct worker_accept *self, const struct worker_port_config *config,
                       void (*on_connection)(struct worker_accept *self, int fd,
                                             const char *short_of),
                       void (*on_closed)(struct worker_accept *self), char *ret_text, size_t size)
{
    memset(self, 0, sizeof(*self));
    self->spare_fd = -1;
    int r = worker_listen_open(&self->listen, config, ret_text, size);
    if (r < 0) {
        return err_trace(r);
    }
    r = uv_poll_init(config->loop, &self->poll, self->listen.fd);
    if (r < 0) {
        snprintf(ret_text, size, "cannot watch the worker socket: %s", uv_strerror(r));
        worker_listen_close(&self->listen);
        return err_origin(r);
    }
    self->on_connection = on_connection;
    self->on_closed = on_closed;
    self->handles.on_empty = accept_on_empty;
    loop_adopt(&self->handles, (uv_handle_t *)&self->poll);
    uv_timer_init(config->loop, &self->pause);
    loop_adopt(&self->handles, (uv_handle_t *)&self->pause);
    accept_spare(self);
    self->accepting = true;
    uv_poll_start(&self->poll, UV_READABLE, accept_on_poll);
    return 0;
}

void worker_accept_stop(struct worker_accept *self)
{
    self->accepting = false;
    if (!self->handles.closing) {
        uv_poll_stop(&self->poll);
        uv_timer_stop(&self->pause);
    }
}

void worker_accept_close(struct worker_accept *self)
{
    worker_accept_stop(self);
    if (self->spare_fd >= 0) {
        close(self->spare_fd);
        self->spare_fd = -1;
    }
    loop_handle_close((uv_handle_t *)&self->poll);
    loop_handle_close((uv_handle_t *)&self->pause);
    worker_listen_close(&self->listen);
    loop_handles_close(&self->handles);
}
