/*
 * Takes connections from the worker port's listening socket, a budget of them per turn of the loop.
 *
 * Descriptors run out in two steps, and neither may wake the loop for ever or take down the daemon.
 * The last few of them are kept for the daemon itself (host/descriptor.h). So a connection that
 * gets one of these is to be turned away, as is one that takes the spare descriptor's place when
 * there is no other. If accept fails even so (EMFILE, ENFILE, ENOMEM, ENOBUFS), connections stay in
 * the backlog, and the socket is not looked at for WORKER_ACCEPT_PAUSE_MS. Each shortage is logged
 * when it begins, at most once in a while.
 */
#ifndef SEQSYNC_IO_WORKER_ACCEPT_H
#define SEQSYNC_IO_WORKER_ACCEPT_H

#include "daemon/net/worker/worker_listen.h"

#define WORKER_ACCEPT_BUDGET 32 /* connections taken per turn */
#define WORKER_ACCEPT_PAUSE_MS 200

struct worker_accept {
    struct loop_handles handles;
    uv_poll_t poll;
    uv_timer_t pause;
    struct worker_listen listen;
    int spare_fd; /* given up to accept, and refuse; -1 = lost to another thread */
    bool accepting;
    uint64_t complained_ns; /* when a shortage was last logged, 0 = never */
    /*
     * Takes @fd, which is CLOEXEC and NONBLOCK. @short_of is NULL, or says why it must be turned
     * away: closed within the call, after a word at most.
     */
    void (*on_connection)(struct worker_accept *self, int fd, const char *short_of);
    void (*on_closed)(struct worker_accept *self); /* the memory may go */
};

/*
 * Opens the listening socket of @config and begins to accept. Negative errno with the reason in
 * @ret_text[size]; then there is nothing to close.
 */
int worker_accept_open(struct worker_accept *self, const struct worker_port_config *config,
                       void (*on_connection)(struct worker_accept *self, int fd,
                                             const char *short_of),
                       void (*on_closed)(struct worker_accept *self), char *ret_text, size_t size);

/* No on_connection from here on; the socket stays. Once or more. */
void worker_accept_stop(struct worker_accept *self);

/* Removes the socket; on_closed comes from the loop. */
void worker_accept_close(struct worker_accept *self);

#endif
