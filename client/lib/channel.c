/* The session's socket: one message a datagram, descriptors beside it, every wait with a deadline.
 */
#include "client/lib/session_private.h"

#include "proto/fragment.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <sys/un.h>
#include <unistd.h>

#define SLICE_MS (SEQSYNC__SLICE_NS_MAX / 1000000)

void seqsync__fds_close(struct seqsync__fds *fds)
{
    for (uint32_t i = 0; i < fds->count; i++) {
        if (fds->fds[i] >= 0) {
            close(fds->fds[i]);
        }
    }
    fds->count = 0;
}

/* 0, or -1 with errno. A daemon that is stopped, with a full queue of callers, would let connect()
 * wait for ever; the send timeout is what bounds it. */
static int channel_connect(struct seqsync_session *session, int fd,
                           const struct sockaddr_un *address)
{
    const uint32_t slice_ms = session->timeout_ms < SLICE_MS ? session->timeout_ms : SLICE_MS;
    const struct timeval slice = {.tv_usec = (suseconds_t)slice_ms * 1000};
    struct seqsync__limit limit = seqsync__limit(session->timeout_ms);

    if (setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &slice, sizeof(slice)) != 0) {
        return -1;
    }
    while (connect(fd, (const struct sockaddr *)(const void *)address, sizeof(*address)) != 0) {
        if (errno != EAGAIN && errno != EINTR) {
            return -1;
        }
        if (seqsync__poll_interrupt(session) != 0 || seqsync__limit_left_ns(&limit) == 0) {
            errno = EAGAIN;
            return -1;
        }
    }
    return 0;
}

int seqsync__connect(struct seqsync_session *session)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    char host[HOST_NAME_MAX + 2] = "";
    const int fd = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);

    if (fd < 0) {
        return seqsync__end(session, SEQSYNC_ERR_UNREACHABLE, "cannot make a socket: %s",
                            strerror(errno));
    }
    memcpy(address.sun_path, session->socket_path, strlen(session->socket_path) + 1);
    (void)gethostname(host, sizeof(host) - 1);
    snprintf(session->daemon_address, sizeof(session->daemon_address), "%s on %s", address.sun_path,
             host);
    if (channel_connect(session, fd, &address) != 0) {
        const int number = errno;
        close(fd);
        if (number == EAGAIN || number == EINTR) {
            return seqsync__end(session, SEQSYNC_ERR_TIMEOUT,
                                "rank %d waited %u ms for the daemon at %s to accept a connection; "
                                "it is stopped or overloaded, see seqctl status, or raise %s",
                                session->rank, session->timeout_ms, session->daemon_address,
                                session->timeout_setting);
        }
        if (number == EACCES || number == EPERM) {
            return seqsync__end(session, SEQSYNC_ERR_NOT_PERMITTED,
                                "cannot connect to the daemon at %s: %s; join the group that owns "
                                "the socket (worker-group in seqsync.conf(5))",
                                session->daemon_address, strerror(number));
        }
        return seqsync__end(
            session, SEQSYNC_ERR_UNREACHABLE,
            "cannot connect to the daemon at %s: %s; is seqsyncd running? See systemctl status "
            "seqsyncd, or start the program with seqctl run",
            session->daemon_address, strerror(number));
    }
    session->fd = fd;
    return 0;
}

static int channel_lost(struct seqsync_session *session, const char *how)
{
    return seqsync__end(
        session, SEQSYNC_ERR_DAEMON_LOST,
        "the daemon at %s %s; see its log (journalctl -u seqsyncd), then start again",
        session->daemon_address, how);
}

/*
 * Waits until the socket is ready. 0, or an error. @what is being done, for the words at the
 * limit; NULL: 1 = not ready in time, which is no error.
 */
static int channel_wait(struct seqsync_session *session, short events, struct seqsync__limit *limit,
                        const char *what)
{
    struct pollfd poll_fd = {.fd = session->fd, .events = events};

    for (;;) {
        const uint64_t left_ms = (seqsync__limit_left_ns(limit) + 999999) / 1000000;
        const int n = poll(&poll_fd, 1, left_ms < SLICE_MS ? (int)left_ms : SLICE_MS);
        if (n > 0) {
            return 0;
        }
        if (n < 0 && errno != EINTR) {
            return channel_lost(session, "cannot be polled");
        }
        if (left_ms > 0) {
            const int r = seqsync__poll_interrupt(session);
            if (r != 0) {
                return r;
            }
            continue;
        }
        if (what == NULL) {
            return 1;
        }
        return seqsync__end(
            session, SEQSYNC_ERR_TIMEOUT,
            "rank %d waited %u ms for its daemon at %s to %s; raise %s to wait longer; if seqctl "
            "status gets no answer either, the daemon is stopped or overloaded",
            session->rank, session->timeout_ms, session->daemon_address, what,
            session->timeout_setting);
    }
}

/* Sends the first @length bytes of the scratch buffer as one datagram. */
static int channel_send_datagram(struct seqsync_session *session, size_t length,
                                 struct seqsync__limit *limit)
{
    for (;;) {
        if (send(session->fd, session->scratch, length, MSG_NOSIGNAL | MSG_DONTWAIT) ==
            (ssize_t)length) {
            return 0;
        }
        if (errno == EAGAIN || errno == EWOULDBLOCK) {
            const int r = channel_wait(session, POLLOUT, limit, "read messages");
            if (r != 0) {
                return r;
            }
        } else if (errno == EPIPE || errno == ECONNRESET) {
            /* Its last words say why, if there are any. */
            const int r = seqsync__poll_failure(session, 0);
            return r != 0 ? r : channel_lost(session, "closed the connection");
        } else if (errno != EINTR) {
            return channel_lost(session, strerror(errno));
        }
    }
}

static int channel_send_fragments(struct seqsync_session *session,
                                  Seqsync__Worker__WorkerMessage *message,
                                  struct seqsync__limit *limit)
{
    const size_t length = protobuf_c_message_get_packed_size(&message->base);
    int r = 0;

    if (length > WIRE_WORKER_MESSAGE_MAX) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "a message to the daemon has %zu bytes, but the limit is %zu", length,
                             WIRE_WORKER_MESSAGE_MAX);
    }
    uint8_t *bytes = malloc(length);
    if (bytes == NULL) {
        return seqsync__fail(session, SEQSYNC_ERR_NO_MEMORY, "%s", seqsync__out_of_memory);
    }
    protobuf_c_message_pack(&message->base, bytes);
    for (size_t offset = 0; offset < length && r == 0;) {
        r = channel_send_datagram(session,
                                  fragment_encode(bytes, length, &offset, session->scratch), limit);
    }
    free(bytes);
    return r;
}

static int channel_send(struct seqsync_session *session, Seqsync__Worker__WorkerMessage *message,
                        struct seqsync__limit *limit)
{
    const size_t length = frame_encode(&message->base, session->scratch, WIRE_WORKER_FRAME_MAX);

    return length > 0 ? channel_send_datagram(session, length, limit)
                      : channel_send_fragments(session, message, limit);
}

int seqsync__send(struct seqsync_session *session, Seqsync__Worker__WorkerMessage *message)
{
    struct seqsync__limit limit = seqsync__limit(seqsync__limit_ms(session));

    return channel_send(session, message, &limit);
}

void seqsync__try_send(struct seqsync_session *session, Seqsync__Worker__WorkerMessage *message)
{
    const size_t length = frame_encode(&message->base, session->scratch, WIRE_WORKER_FRAME_MAX);

    if (length > 0) {
        (void)send(session->fd, session->scratch, length, MSG_NOSIGNAL | MSG_DONTWAIT);
    }
}

/* Takes the descriptors out of the ancillary data; false if there are more than fit. */
static bool take_fds(struct msghdr *header, struct seqsync__fds *ret)
{
    bool fits = (header->msg_flags & MSG_CTRUNC) == 0;

    ret->count = 0;
    for (struct cmsghdr *c = CMSG_FIRSTHDR(header); c != NULL; c = CMSG_NXTHDR(header, c)) {
        if (c->cmsg_level != SOL_SOCKET || c->cmsg_type != SCM_RIGHTS) {
            continue;
        }
        const size_t count = (c->cmsg_len - CMSG_LEN(0)) / sizeof(int);
        for (size_t i = 0; i < count; i++) {
            int fd;
            memcpy(&fd, CMSG_DATA(c) + i * sizeof(int), sizeof(fd));
            if (ret->count == WIRE_FDS_MAX) {
                close(fd);
                fits = false;
            } else {
                ret->fds[ret->count++] = fd;
            }
        }
    }
    return fits;
}

/* Whether the kernel kept descriptors back because this process may open no more. */
static bool fds_are_used_up(const struct seqsync_session *session)
{
    const int fd = fcntl(session->fd, F_DUPFD_CLOEXEC, 0);
    const bool used_up = fd < 0 && errno == EMFILE;

    if (fd >= 0) {
        close(fd);
    }
    return used_up;
}

/* Receives one message. 1: none has come in time, and @what is NULL. */
static int channel_receive(struct seqsync_session *session, struct seqsync__limit *limit,
                           const char *what, Seqsync__Worker__DaemonMessage **ret,
                           struct seqsync__fds *ret_fds)
{
    union {
        char bytes[CMSG_SPACE(sizeof(int) * (WIRE_FDS_MAX + 8))];
        struct cmsghdr align;
    } control;
    struct iovec iov = {.iov_base = session->scratch, .iov_len = WIRE_WORKER_FRAME_MAX};
    struct msghdr header = {.msg_iov = &iov,
                            .msg_iovlen = 1,
                            .msg_control = control.bytes,
                            .msg_controllen = sizeof(control.bytes)};
    ssize_t length;

    ret_fds->count = 0;
    for (;;) {
        length = recvmsg(session->fd, &header, MSG_CMSG_CLOEXEC | MSG_DONTWAIT);
        if (length > 0 || (length == 0 && header.msg_controllen > 0)) {
            break; /* an empty datagram looks like the end, but may bring descriptors */
        }
        if (length == 0) {
            return channel_lost(session, "closed the connection");
        }
        if (errno == ECONNRESET) {
            continue; /* it has not read all: that is told once, before its last words */
        }
        if (errno == EAGAIN || errno == EWOULDBLOCK) {
            const int r = channel_wait(session, POLLIN, limit, what);
            if (r != 0) {
                return r;
            }
        } else if (errno != EINTR) {
            return channel_lost(session, strerror(errno));
        }
    }
    const bool fits = take_fds(&header, ret_fds);
    ret_fds->used_up = !fits && fds_are_used_up(session);
    const char *why = (header.msg_flags & MSG_TRUNC) != 0 ? "longer than it may be" : NULL;
    if (why == NULL && !fits && !ret_fds->used_up) {
        why = "more descriptors than it may have";
    }
    if (why == NULL) {
        why = frame_decode_daemon(session->memory, session->scratch, (size_t)length, ret);
    }
    if (why != NULL) {
        seqsync__fds_close(ret_fds);
        return seqsync__end(session, SEQSYNC_ERR_PROTOCOL,
                            "a message from the daemon at %s makes no sense: %s",
                            session->daemon_address, why);
    }
    return 0;
}

static int take_failure(struct seqsync_session *session, const Seqsync__Worker__Failure *failure,
                        bool soft)
{
    const int status = failure->code;
    const bool is_placed = failure->node[0] != '\0';
    const char *on = is_placed ? " (on " : "", *end = is_placed ? ")" : "";
    const char *sep = failure->hint[0] != '\0' ? "; " : "";

    if (soft) {
        return seqsync__fail(session, status, "%s%s%s%s%s%s", failure->text, on, failure->node, end,
                             sep, failure->hint);
    }
    return seqsync__end(session, status, "%s%s%s%s%s%s", failure->text, on, failure->node, end, sep,
                        failure->hint);
}

/* What the daemon is asked to do. */
static const char *call_words(const Seqsync__Worker__WorkerMessage *message)
{
    switch (message->body_case) {
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_HELLO:
        return "say that all ranks have joined the job";
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_REGISTER:
        return "say that all ranks have registered";
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_BEGIN:
        return "plan a step that all ranks have begun";
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_REDUCE:
        return "reduce values of all ranks";
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_COMMIT:
        return "commit a step of all ranks";
    case SEQSYNC__WORKER__WORKER_MESSAGE__BODY_POLL_PAUSE:
        return "say whether the job is to pause";
    default:
        return "lend or take back a shared buffer";
    }
}

int seqsync__call(struct seqsync_session *session, Seqsync__Worker__WorkerMessage *message,
                  Seqsync__Worker__DaemonMessage__BodyCase body, bool soft,
                  Seqsync__Worker__DaemonMessage **ret, struct seqsync__fds *ret_fds)
{
    struct seqsync__fds none, *fds = ret_fds != NULL ? ret_fds : &none;
    struct seqsync__limit limit = seqsync__limit(seqsync__limit_ms(session));

    message->request = ++session->request;
    int r = channel_send(session, message, &limit);
    if (r != 0) {
        return r;
    }
    r = channel_receive(session, &limit, call_words(message), ret, fds);
    while (r == 0 && body == SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_WELCOME &&
           (*ret)->body_case == SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_FORMING && fds->count == 0) {
        const uint64_t before_ms = seqsync__limit_ms(session);
        seqsync__follow_timeout(session, (*ret)->forming->join_timeout_ms, "SEQSYNC_JOIN_TIMEOUT");
        limit.end_ns += (seqsync__limit_ms(session) - before_ms) * 1000000;
        r = channel_receive(session, &limit, call_words(message), ret, fds);
    }
    if (r != 0) {
        return r;
    }
    if ((*ret)->body_case == SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_FAILURE) {
        seqsync__fds_close(fds);
        /*
         * Only an answer to this very request can be a refusal, and only for want of memory: the
         * end of the job may come as the answer to whatever is asked just then.
         */
        const int32_t code = (*ret)->failure->code;
        return take_failure(session, (*ret)->failure,
                            soft && (*ret)->request == message->request &&
                                (code == SEQSYNC_ERR_NO_CAPACITY || code == SEQSYNC_ERR_NO_MEMORY));
    }
    if ((*ret)->request != message->request || (*ret)->body_case != body ||
        (ret_fds == NULL && fds->count > 0)) {
        seqsync__fds_close(fds);
        return seqsync__end(session, SEQSYNC_ERR_PROTOCOL,
                            "the daemon at %s answered something else than was asked",
                            session->daemon_address);
    }
    if (fds->used_up && !soft) {
        seqsync__fds_close(fds);
        return seqsync__end(session, SEQSYNC_ERR_NO_MEMORY, "rank %d cannot take shared memory: %s",
                            session->rank, seqsync__out_of_files);
    }
    return 0;
}

int seqsync__poll_failure(struct seqsync_session *session, uint32_t wait_ms)
{
    struct seqsync__limit limit = seqsync__limit(wait_ms);
    Seqsync__Worker__DaemonMessage *message;
    struct seqsync__fds fds;
    const int r = channel_receive(session, &limit, NULL, &message, &fds);

    if (r != 0) {
        return r == 1 ? 0 : r;
    }
    seqsync__fds_close(&fds);
    if (message->body_case == SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_FAILURE) {
        return take_failure(session, message->failure, false);
    }
    return seqsync__end(session, SEQSYNC_ERR_PROTOCOL,
                        "the daemon at %s sent something that nobody asked for",
                        session->daemon_address);
}
