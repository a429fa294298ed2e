#include "daemon/net/control/peer_probe.h"

#include "daemon/base/err.h"
#include "daemon/runtime/loop.h"

#include <netdb.h>
#include <poll.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#define PATIENCE_NS (5000 * LOOP_NS_PER_MS)
#define HOST_MAX 128

union probe_address {
    struct sockaddr any;
    struct sockaddr_un path;
    struct sockaddr_storage inet;
};

void peer_probe_init(struct peer_probe *probe)
{
    probe->fd = -1;
    probe->begun_ns = 0;
}

void peer_probe_deinit(struct peer_probe *probe)
{
    if (probe->fd >= 0) {
        close(probe->fd);
        probe->fd = -1;
    }
}

/* tcp://HOST:PORT or tcp://[HOST]:PORT with a numeric host. */
static int address_of_tcp(const char *text, union probe_address *ret, socklen_t *ret_length)
{
    const struct addrinfo hints = {.ai_flags = AI_NUMERICHOST | AI_NUMERICSERV,
                                   .ai_socktype = SOCK_STREAM};
    struct addrinfo *found = NULL;
    char host[HOST_MAX];
    const char *colon = strrchr(text, ':');
    if (colon == NULL || colon == text || (size_t)(colon - text) >= sizeof(host)) {
        return err_origin(-EAFNOSUPPORT);
    }
    bool bracketed = text[0] == '[' && colon[-1] == ']';
    snprintf(host, sizeof(host), "%.*s", (int)(colon - text) - 2 * bracketed, text + bracketed);
    if (getaddrinfo(host, colon + 1, &hints, &found) != 0) {
        return err_origin(-EAFNOSUPPORT);
    }
    memcpy(ret, found->ai_addr, found->ai_addrlen);
    *ret_length = found->ai_addrlen;
    freeaddrinfo(found);
    return 0;
}

static int address_of(const char *endpoint, union probe_address *ret, socklen_t *ret_length)
{
    memset(ret, 0, sizeof(*ret));
    if (strncmp(endpoint, "tcp://", 6) == 0) {
        return err_trace(address_of_tcp(endpoint + 6, ret, ret_length));
    }
    if (strncmp(endpoint, "ipc://", 6) != 0 || strlen(endpoint + 6) >= sizeof(ret->path.sun_path)) {
        return err_origin(-EAFNOSUPPORT);
    }
    ret->path.sun_family = AF_UNIX;
    memcpy(ret->path.sun_path, endpoint + 6, strlen(endpoint + 6) + 1);
    *ret_length = sizeof(ret->path);
    return 0;
}

static int probe_begin(struct peer_probe *probe, const char *endpoint)
{
    union probe_address address;
    socklen_t length = 0;
    int r = address_of(endpoint, &address, &length);
    if (r < 0) {
        return err_trace(r);
    }
    int fd = socket(address.any.sa_family, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    if (fd < 0) {
        return err_origin(-errno);
    }
    if (connect(fd, &address.any, length) != 0) {
        r = -errno;
    }
    if (r == -EINPROGRESS) {
        probe->fd = fd;
        probe->begun_ns = loop_now_ns();
        return 0;
    }
    close(fd);
    return r < 0 ? err_origin(r) : 0;
}

int peer_probe_look(struct peer_probe *probe, const char *endpoint)
{
    if (probe->fd < 0) {
        return err_trace(probe_begin(probe, endpoint));
    }
    struct pollfd fd = {.fd = probe->fd, .events = POLLOUT};
    int outcome = 0;
    socklen_t length = sizeof(outcome);
    if (poll(&fd, 1, 0) == 0) {
        if (loop_now_ns() - probe->begun_ns < PATIENCE_NS) {
            return 0;
        }
        outcome = ETIMEDOUT;
    } else if (getsockopt(probe->fd, SOL_SOCKET, SO_ERROR, &outcome, &length) != 0) {
        outcome = errno;
    }
    peer_probe_deinit(probe);
    return outcome != 0 ? err_origin(-outcome) : 0;
}
