#include "client/ctl/common/ask.h"

#include "client/ctl/common/find.h"
#include "client/exit_status.h"
#include "proto/zmq/frame_limit.h"

#include <errno.h>
#include <grp.h>
#include <seqsync/status.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <sys/utsname.h>
#include <time.h>
#include <unistd.h>
#include <zmq.h>

#define ENDPOINT_SIZE 256
#define GROUP_SIZE 64

const char *ask_endpoint(char *out, size_t size, const char *typed)
{
    snprintf(out, size, "%s%s", typed[0] == '/' ? "ipc://" : "", typed);
    return out;
}

struct ask_place ask_place(const char *endpoint)
{
    struct ask_place place;
    struct utsname host;
    const bool is_here = strncmp(endpoint, "tcp://", 6) != 0 && uname(&host) == 0;

    snprintf(place.text, sizeof(place.text), "%s%s%s", endpoint, is_here ? " on " : "",
             is_here ? host.nodename : "");
    return place;
}

static uint64_t now_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000000000u + (uint64_t)now.tv_nsec;
}

static uint64_t left_ns(uint64_t deadline_ns)
{
    uint64_t now = now_ns();
    return now < deadline_ns ? deadline_ns - now : 0;
}

static int ask_unreachable(struct error *error, const char *endpoint, const char *call, int number)
{
    bool denied = number == EACCES || number == EPERM;
    if (denied) {
        error_set(error, EX_NOPERM, "NOT_PERMITTED", "not allowed to ask the daemon at %s",
                  ask_place(endpoint).text);
        error_cause(error, "%s: %s", call, strerror(number));
        return error_hint(error, "sudo seqctl ...");
    }
    char reason[sizeof(error->cause)];
    if (find_reason_to_wait(endpoint, reason, sizeof(reason))) {
        error_set(error, EX_UNAVAILABLE, "UNREACHABLE", "the daemon at %s waits to start",
                  ask_place(endpoint).text);
        error_cause(error, "%s", reason);
        return error_hint(error, "remove that cause; the daemon then starts by itself");
    }
    error_set(error, EX_UNAVAILABLE, "UNREACHABLE", "no daemon answers at %s",
              ask_place(endpoint).text);
    error_cause(error, "%s: %s", call, strerror(number));
    return error_hint(
        error,
        "for a private daemon, the job's node, user and TMPDIR, or --admin; for the service, "
        "systemctl status seqsyncd");
}

static int ask_no_answer(struct error *error, const char *endpoint, const struct ctl *ctl,
                         int number)
{
    if (number != ETIMEDOUT) {
        return ask_unreachable(error, endpoint, "zeromq", number);
    }
    error_set(error, EX_UNAVAILABLE, "TIMEOUT", "the daemon at %s did not answer",
              ask_place(endpoint).text);
    error_cause(error, "nothing within %.3g s", (double)ctl->timeout_ns / 1e9);
    return error_hint(error,
                      "--timeout 30s; a private daemon is suspended with its job; for the service, "
                      "journalctl -u seqsyncd");
}

/*
 * ZeroMQ connects in the background and retries for ever, which hides why nobody answers. One plain
 * connect() to the socket's path tells it at once. A daemon that is stopped, with a full queue of
 * callers, would let it wait for ever; the send timeout is what bounds it.
 */
static int ask_probe(const struct ctl *ctl, const char *endpoint, uint64_t deadline_ns,
                     struct error *error)
{
    if (strncmp(endpoint, "ipc://", 6) != 0) {
        return EX_OK;
    }
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    const char *path = endpoint + 6;
    if (strlen(path) >= sizeof(address.sun_path)) {
        error_set(error, EX_USAGE, "USAGE", "the path of %s is too long", endpoint);
        return error_cause(error, "at most %zu bytes", sizeof(address.sun_path) - 1);
    }
    strcpy(address.sun_path, path);
    int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (fd < 0) {
        return ask_unreachable(error, endpoint, "socket", errno);
    }
    uint64_t left_us = left_ns(deadline_ns) / 1000 + 1; /* 0 would be for ever */
    const struct timeval longest = {.tv_sec = (time_t)(left_us / 1000000),
                                    .tv_usec = (suseconds_t)(left_us % 1000000)};
    int r = setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &longest, sizeof(longest));
    r = r ? r : connect(fd, (const struct sockaddr *)&address, sizeof(address));
    int number = errno;
    close(fd);
    if (r == 0) {
        return EX_OK;
    }
    return number == EAGAIN ? ask_no_answer(error, endpoint, ctl, ETIMEDOUT)
                            : ask_unreachable(error, endpoint, "connect", number);
}

static void ask_warn(const char *text)
{
    fprintf(stderr, "warning: %s\n", text);
}

static int ask_configure(void *socket)
{
    int linger = 0;
    int64_t bytes_max = WIRE_ADMIN_ANSWER_MAX;
    int ipv6 = 1;
    frame_limit_on_drop(ask_warn);
    if (zmq_setsockopt(socket, ZMQ_LINGER, &linger, sizeof(linger)) ||
        zmq_setsockopt(socket, ZMQ_MAXMSGSIZE, &bytes_max, sizeof(bytes_max)) ||
        zmq_setsockopt(socket, ZMQ_IPV6, &ipv6, sizeof(ipv6))) {
        return -1;
    }
    return 0;
}

/* Waits for one message; 0, or an errno. */
static int ask_receive(void *socket, uint64_t deadline_ns, zmq_msg_t *message)
{
    for (;;) {
        uint64_t left_ms = (left_ns(deadline_ns) + 999999) / 1000000;
        zmq_pollitem_t item = {.socket = socket, .events = ZMQ_POLLIN};
        int r = zmq_poll(&item, 1, (long)left_ms);
        if (r < 0 && zmq_errno() != EINTR) {
            return zmq_errno();
        }
        if (r > 0) {
            return zmq_msg_recv(message, socket, ZMQ_DONTWAIT) < 0 ? zmq_errno() : 0;
        }
        if (left_ms == 0) {
            return ETIMEDOUT;
        }
    }
}

/* The daemon says no: its words, our exit status. */
static int ask_refused(struct error *error, const Seqsync__Admin__Error *refusal)
{
    error_set(error, exit_status_of(refusal->code), seqsync_status_name(refusal->code), "%s",
              refusal->text);
    if (refusal->hint && refusal->hint[0]) {
        error_hint(error, "%s", refusal->hint);
    }
    return error->exit_status;
}

static int ask_check(struct ask *ask, const char *endpoint, zmq_msg_t *message, struct error *error)
{
    Seqsync__Admin__Answer *answer = NULL;
    const char *wrong =
        frame_decode_answer(ask->memory, zmq_msg_data(message), zmq_msg_size(message), &answer);
    if (wrong) {
        error_set(error, EX_PROTOCOL, "PROTOCOL", "the answer of %s is malformed",
                  ask_place(endpoint).text);
        return error_cause(error, "%s", wrong);
    }
    if (answer->protocol != WIRE_PROTOCOL) {
        error_set(error, EX_PROTOCOL, "VERSION", "the daemon at %s speaks another protocol",
                  ask_place(endpoint).text);
        error_cause(error, "it speaks %u, seqctl %d", answer->protocol, WIRE_PROTOCOL);
        return error_hint(error, "after an upgrade, systemctl restart seqsyncd; otherwise the "
                                 "seqctl that was installed with that daemon");
    }
    if (answer->error && answer->error->code != SEQSYNC_OK) {
        return ask_refused(error, answer->error);
    }
    ask->answer = answer;
    return EX_OK;
}

static int ask_exchange(struct ask *ask, const struct ctl *ctl, const char *endpoint, void *socket,
                        const Seqsync__Admin__Request *request, uint64_t deadline_ns,
                        struct error *error)
{
    uint8_t bytes[WIRE_ADMIN_REQUEST_MAX];
    size_t length = frame_encode(&request->base, bytes, sizeof(bytes));
    if (length == 0) {
        return error_set(error, EX_USAGE, "USAGE", "the name is too long");
    }
    if (ask_configure(socket) || zmq_connect(socket, endpoint) ||
        zmq_send(socket, bytes, length, 0) < 0) {
        return ask_unreachable(error, endpoint, "zeromq", zmq_errno());
    }
    zmq_msg_t message;
    zmq_msg_init(&message);
    int number = ask_receive(socket, deadline_ns, &message);
    int status = number ? ask_no_answer(error, endpoint, ctl, number)
                        : ask_check(ask, endpoint, &message, error);
    zmq_msg_close(&message);
    return status;
}

/* The group whose members may connect to the socket at @path plus @suffix; false if none may. */
static bool ask_group(const char *path, const char *suffix, char ret[GROUP_SIZE])
{
    char file[2 * ENDPOINT_SIZE];
    struct stat status;
    snprintf(file, sizeof(file), "%s%s", path, suffix);
    const struct group *group =
        stat(file, &status) == 0 && (status.st_mode & S_IWGRP) ? getgrgid(status.st_gid) : NULL;
    snprintf(ret, GROUP_SIZE, "%s", group ? group->gr_name : "");
    return group != NULL;
}

/* Names the groups that may ask at @path. @own: the users' socket answers the question, too. */
static void ask_hint_groups(struct error *error, const char *path, bool own)
{
    char admins[GROUP_SIZE];
    char users[GROUP_SIZE];
    const bool has_admins = ask_group(path, "", admins);
    if (own && ask_group(path, WIRE_ADMIN_USER_SUFFIX, users)) {
        error_hint(error,
                   "join group %s for your own jobs%s%s%s, and log in again; or sudo seqctl ...",
                   users, has_admins ? " or " : "", admins, has_admins ? " for all" : "");
    } else if (has_admins) {
        error_hint(error, "sudo seqctl ..., or join group %s and log in again", admins);
    }
}

int ask_daemon(struct ask *ask, const struct ctl *ctl, Seqsync__Admin__Question question,
               const char *job, struct error *error)
{
    Seqsync__Admin__Request request = SEQSYNC__ADMIN__REQUEST__INIT;
    request.question = question;
    request.job = (char *)(job ? job : "");
    return ask_request(ask, ctl, &request, error);
}

int ask_request(struct ask *ask, const struct ctl *ctl, Seqsync__Admin__Request *request,
                struct error *error)
{
    char endpoint[ENDPOINT_SIZE];
    request->protocol = WIRE_PROTOCOL;
    ask_endpoint(endpoint, sizeof(endpoint), ctl->admin);
    if (strncmp(endpoint, "ipc://", 6) != 0 && strncmp(endpoint, "tcp://", 6) != 0) {
        error_set(error, EX_USAGE, "USAGE", "no daemon can be at \"%s\"", ctl->admin);
        error_cause(error, "expected ipc:///PATH, /PATH or tcp://HOST:PORT");
        return error_hint(error, "--admin, or the variable SEQSYNC_ADMIN");
    }
    uint64_t deadline_ns = now_ns() + ctl->timeout_ns;
    int status = ask_probe(ctl, endpoint, deadline_ns, error);
    const bool own = request->question == SEQSYNC__ADMIN__QUESTION__QUESTION_JOBS ||
                     request->question == SEQSYNC__ADMIN__QUESTION__QUESTION_SHARDS ||
                     request->question == SEQSYNC__ADMIN__QUESTION__QUESTION_CANCEL ||
                     request->question == SEQSYNC__ADMIN__QUESTION__QUESTION_VERSION;
    char denied[ENDPOINT_SIZE] = ""; /* the path of the admin socket */
    if (status == EX_NOPERM) {
        snprintf(denied, sizeof(denied), "%s", endpoint + strlen("ipc://"));
        ask_hint_groups(error, denied, own);
        /* There the daemon answers about the user's own jobs. */
        struct error unused;
        const size_t length = strlen(endpoint);
        snprintf(endpoint + length, sizeof(endpoint) - length, WIRE_ADMIN_USER_SUFFIX);
        if (ask_probe(ctl, endpoint, deadline_ns, &unused) == EX_OK) {
            *error = (struct error){.exit_status = EX_OK};
            status = EX_OK;
        }
    }
    if (status) {
        return status;
    }
    ask->memory = frame_memory_new();
    void *context = zmq_ctx_new();
    void *socket = context ? zmq_socket(context, ZMQ_DEALER) : NULL;
    if (!ask->memory || !socket) {
        status = error_set(error, EX_OSERR, "NO_MEMORY", "cannot open a socket to ask with");
        error_cause(error, "%s", strerror(errno));
    } else {
        status = ask_exchange(ask, ctl, endpoint, socket, request, deadline_ns, error);
    }
    if (status == EX_NOPERM && denied[0] != '\0' && !own) {
        ask_hint_groups(error, denied, own);
    }
    if (socket) {
        zmq_close(socket);
    }
    if (context) {
        zmq_ctx_term(context);
    }
    return status;
}

void ask_deinit(struct ask *ask)
{
    ask->memory = frame_memory_free(ask->memory);
    ask->answer = NULL;
}
