/*
 * A socket's monitor names each accepted descriptor, which stays libzmq's and may be closed and
 * reused at any time. So a copy is examined, and a connection is known by its cookie. The ZAP
 * handler learns only a connection's address: an admission releases the oldest one from there.
 */
#include "daemon/net/zmq/handshakes.h"

#include "daemon/base/err.h"
#include "daemon/host/log.h"
#include "daemon/net/zmq/zsock.h"
#include "proto/wire.h"

#include <arpa/inet.h>
#include <fcntl.h>
#include <pthread.h>
#include <seqsync/types.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define MIB ((size_t)1 << 20)
#define ADDRESS_BYTES_MAX (48 * MIB)
#define TOTAL_BYTES_MAX (192 * MIB) /* of 256 MiB; the rest is for those not yet shut down */
#define BUFFER_BYTES (MIB / 16)     /* of libzmq, beside the message */
#define PENDING_MAX 1024
#define ADDRESSES_MAX (4 * SEQSYNC_NODES_MAX)
#define SERVERS_MAX (1 + WIRE_BULK_STRIPES_MAX)
#define BUDGET 256
#define LATE_MS 1000 /* by which libzmq may miss its timeout */
#define TELL_NS (60000 * LOOP_NS_PER_MS)

struct member_address {
    struct in6_addr address;
    uint32_t early; /* admissions that came before their connection's event */
};

struct pending {
    int fd;
    uint64_t cookie;
    uint64_t until_ns;
    size_t bytes;
    const struct member_address *from; /* NULL = a stranger */
};

struct server {
    struct handshakes *handshakes;
    struct zsock monitor;
    size_t bytes;
    uint64_t timeout_ns;
};

struct handshakes {
    uv_loop_t *loop;
    void *zmq;
    struct server servers[SERVERS_MAX];
    uint32_t server_count;
    uint64_t tell_ns;

    pthread_mutex_t lock; /* for the rest */
    struct member_address addresses[ADDRESSES_MAX];
    uint32_t address_count;
    struct pending pending[PENDING_MAX]; /* oldest first */
    uint32_t pending_count;
};

static struct in6_addr mapped(struct in_addr four)
{
    struct in6_addr six = {.s6_addr = {[10] = 0xff, [11] = 0xff}};

    memcpy(&six.s6_addr[12], &four, sizeof(four));
    return six;
}

static struct member_address *find(struct handshakes *handshakes, const struct in6_addr *address)
{
    for (uint32_t i = 0; i < handshakes->address_count; i++) {
        if (memcmp(&handshakes->addresses[i].address, address, sizeof(*address)) == 0) {
            return &handshakes->addresses[i];
        }
    }
    return NULL;
}

/* NULL if @text[length] is no address, or the table is full. */
static struct member_address *add(struct handshakes *handshakes, const char *text, size_t length)
{
    char copy[INET6_ADDRSTRLEN];
    struct in_addr four;
    struct in6_addr six;

    (void)snprintf(copy, sizeof(copy), "%.*s", (int)length, text);
    copy[strcspn(copy, "%]")] = '\0';
    if (inet_pton(AF_INET, copy, &four) == 1) {
        six = mapped(four);
    } else if (inet_pton(AF_INET6, copy, &six) != 1) {
        return NULL;
    }
    struct member_address *found = find(handshakes, &six);
    if (found == NULL && handshakes->address_count < ADDRESSES_MAX) {
        found = &handshakes->addresses[handshakes->address_count++];
        found->address = six;
    }
    return found;
}

static uint64_t cookie_of(int fd)
{
    uint64_t cookie = 0;
    socklen_t size = sizeof(cookie);

    return getsockopt(fd, SOL_SOCKET, SO_COOKIE, &cookie, &size) == 0 ? cookie : 0;
}

static void drop_closed(struct handshakes *handshakes)
{
    const uint64_t now_ns = loop_now_ns();
    uint32_t kept = 0;

    for (uint32_t i = 0; i < handshakes->pending_count; i++) {
        const struct pending pending = handshakes->pending[i];
        if (now_ns < pending.until_ns && cookie_of(pending.fd) == pending.cookie) {
            handshakes->pending[kept++] = pending;
        }
    }
    handshakes->pending_count = kept;
}

static bool has_room(const struct handshakes *handshakes, const struct pending *next)
{
    size_t total = next->bytes;
    size_t same = next->bytes;

    for (uint32_t i = 0; i < handshakes->pending_count; i++) {
        total += handshakes->pending[i].bytes;
        same += handshakes->pending[i].from == next->from ? handshakes->pending[i].bytes : 0;
    }
    return handshakes->pending_count < PENDING_MAX && same <= ADDRESS_BYTES_MAX &&
           total <= TOTAL_BYTES_MAX;
}

static bool admit(struct handshakes *handshakes, const struct in6_addr *address,
                  struct pending next)
{
    struct member_address *from = find(handshakes, address);

    if (from != NULL && from->early > 0) {
        from->early--;
        return true;
    }
    next.from = from;
    if (!has_room(handshakes, &next)) {
        drop_closed(handshakes);
    }
    if (!has_room(handshakes, &next)) {
        return false;
    }
    handshakes->pending[handshakes->pending_count++] = next;
    return true;
}

/* The remote address of @fd, if that is a TCP connection to @port. */
static bool find_remote(int fd, unsigned long port, struct in6_addr *ret)
{
    union {
        struct sockaddr any;
        struct sockaddr_in four;
        struct sockaddr_in6 six;
    } end = {.six = {0}};
    socklen_t size = sizeof(end);

    /* Both families have the port in the same place. */
    if (getsockname(fd, &end.any, &size) != 0 ||
        (end.any.sa_family != AF_INET && end.any.sa_family != AF_INET6) ||
        ntohs(end.four.sin_port) != port || getpeername(fd, &end.any, &size) != 0) {
        return false;
    }
    *ret = end.any.sa_family == AF_INET ? mapped(end.four.sin_addr) : end.six.sin6_addr;
    return true;
}

/* The parts are the event's number with the descriptor, and the local endpoint. */
static void on_accepted(struct zsock *zsock, zmq_msg_t *parts, uint32_t part_count)
{
    const struct server *server = loop_owner(zsock, struct server, monitor);
    struct handshakes *handshakes = server->handshakes;
    struct pending next = {.bytes = server->bytes, .until_ns = loop_now_ns() + server->timeout_ns};
    struct in6_addr address;
    char text[128];

    if (part_count != 2 || zmq_msg_size(&parts[0]) != sizeof(uint16_t) + sizeof(next.fd)) {
        return;
    }
    memcpy(&next.fd, (const char *)zmq_msg_data(&parts[0]) + sizeof(uint16_t), sizeof(next.fd));
    (void)snprintf(text, sizeof(text), "%.*s", (int)zmq_msg_size(&parts[1]),
                   (const char *)zmq_msg_data(&parts[1]));
    const int fd = strncmp(text, "tcp://", 6) == 0 ? fcntl(next.fd, F_DUPFD_CLOEXEC, 0) : -1;
    if (fd < 0) {
        return;
    }
    bool admitted = true;
    if (find_remote(fd, strtoul(strrchr(text, ':') + 1, NULL, 10), &address)) {
        next.cookie = cookie_of(fd);
        pthread_mutex_lock(&handshakes->lock);
        admitted = admit(handshakes, &address, next);
        pthread_mutex_unlock(&handshakes->lock);
    }
    if (!admitted) {
        (void)shutdown(fd, SHUT_RDWR);
    }
    close(fd);
    if (!admitted && loop_now_ns() >= handshakes->tell_ns) {
        handshakes->tell_ns = loop_now_ns() + TELL_NS;
        log_msg(LOG_LEVEL_WARNING,
                "too many connections have not proved their key; closing new ones, as from %s",
                inet_ntop(AF_INET6, &address, text, sizeof(text)));
    }
}

struct handshakes *handshakes_new(uv_loop_t *loop, void *zmq)
{
    struct handshakes *handshakes = calloc(1, sizeof(*handshakes));

    if (handshakes != NULL) {
        handshakes->loop = loop;
        handshakes->zmq = zmq;
        pthread_mutex_init(&handshakes->lock, NULL);
    }
    return handshakes;
}

int handshakes_watch(struct handshakes *handshakes, void *socket)
{
    char endpoint[64];
    int64_t message_bytes = 0;
    size_t size = sizeof(message_bytes);
    int timeout_ms = 0;
    size_t int_size = sizeof(timeout_ms);
    const int zero = 0;

    if (handshakes == NULL) {
        return 0;
    }
    struct server *server = &handshakes->servers[handshakes->server_count];
    const struct zsock_config config = {.loop = handshakes->loop,
                                        .socket = zmq_socket(handshakes->zmq, ZMQ_PAIR),
                                        .out_max = 1, /* it only receives */
                                        .out_bytes_max = 1,
                                        .budget = BUDGET,
                                        .on_message = on_accepted};
    if (config.socket == NULL) {
        return err_origin(-zmq_errno());
    }
    (void)snprintf(endpoint, sizeof(endpoint), "inproc://seqsync-handshakes-%p", (void *)server);
    /* A full queue would block libzmq's thread in a lock that handshakes_unwatch() needs. The loop
     * empties it in every turn. */
    const bool connected = zmq_setsockopt(config.socket, ZMQ_RCVHWM, &zero, sizeof(zero)) == 0 &&
                           zmq_setsockopt(config.socket, ZMQ_LINGER, &zero, sizeof(zero)) == 0 &&
                           zmq_getsockopt(socket, ZMQ_MAXMSGSIZE, &message_bytes, &size) == 0 &&
                           zmq_getsockopt(socket, ZMQ_HANDSHAKE_IVL, &timeout_ms, &int_size) == 0 &&
                           zmq_socket_monitor(socket, endpoint, ZMQ_EVENT_ACCEPTED) == 0 &&
                           zmq_connect(config.socket, endpoint) == 0;
    const int r = connected ? zsock_init(&server->monitor, &config) : -zmq_errno();
    if (r < 0) {
        zmq_close(config.socket);
        return err_origin(r);
    }
    server->handshakes = handshakes;
    server->bytes = (size_t)message_bytes + BUFFER_BYTES;
    server->timeout_ns = ((uint64_t)timeout_ms + LATE_MS) * LOOP_NS_PER_MS;
    handshakes->server_count++;
    return 0;
}

void handshakes_unwatch(void *socket)
{
    if (socket != NULL) {
        (void)zmq_socket_monitor(socket, NULL, 0);
    }
}

void handshakes_expect(struct handshakes *handshakes, const char *endpoint)
{
    if (handshakes != NULL && strncmp(endpoint, "tcp://", 6) == 0) {
        const char *host = endpoint + 6 + (endpoint[6] == '[');
        const char *colon = strrchr(host, ':');
        pthread_mutex_lock(&handshakes->lock);
        (void)add(handshakes, host, colon != NULL ? (size_t)(colon - host) : 0);
        pthread_mutex_unlock(&handshakes->lock);
    }
}

void handshakes_succeeded(struct handshakes *handshakes, const char *address, size_t length)
{
    if (handshakes == NULL) {
        return;
    }
    pthread_mutex_lock(&handshakes->lock);
    struct member_address *from = add(handshakes, address, length);
    uint32_t i = 0;
    drop_closed(handshakes);
    while (i < handshakes->pending_count && handshakes->pending[i].from != from) {
        i++;
    }
    if (from != NULL && i < handshakes->pending_count) {
        memmove(&handshakes->pending[i], &handshakes->pending[i + 1],
                (--handshakes->pending_count - i) * sizeof(handshakes->pending[0]));
    } else if (from != NULL) {
        from->early++;
    }
    pthread_mutex_unlock(&handshakes->lock);
}

void handshakes_close(struct handshakes *handshakes)
{
    for (uint32_t i = 0; handshakes != NULL && i < handshakes->server_count; i++) {
        zsock_close(&handshakes->servers[i].monitor);
    }
}

void handshakes_free(struct handshakes *handshakes)
{
    if (handshakes != NULL) {
        pthread_mutex_destroy(&handshakes->lock);
        free(handshakes);
    }
}
