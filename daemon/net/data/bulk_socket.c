/*
 * A stripe's sockets: the one that it listens on, and two to each peer.
 */
#include "daemon/base/err.h"
#include "daemon/host/config_value.h"
#include "daemon/host/tcp.h"
#include "daemon/net/data/bulk_private.h"
#include "daemon/net/zmq/curve.h"
#include "daemon/net/zmq/handshakes.h"
#include "daemon/net/zmq/io_threads.h"
#include "proto/wire.h"

#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/epoll.h>
#include <unistd.h>
#include <zmq.h>

#define HWM (2 * BULK_CREDITS) /* never reached by what a window allows */
/* Of a connection to a nearby peer, in the kernel, which doubles it, and allows 208 KiB if nobody
 * has set more (net.core.wmem_max). Urgent frames wait behind it. With 64 KiB libzmq's threads need
 * 5 to 10 % more processor time; with 2 MiB the network's queues drop frames of others. Linux sizes
 * the buffer for a distant peer, whose link a fixed one would not fill. */
#define SEND_BUFFER_BYTES (256 * 1024)

static int socket_options(const struct bulk *bulk, void *socket)
{
    const struct {
        int name, value;
    } options[] = {
        {ZMQ_SNDHWM, HWM},
        {ZMQ_RCVHWM, HWM}, /* for each connection */
        {ZMQ_LINGER, 0},
        {ZMQ_IMMEDIATE, 1},
        {ZMQ_IPV6, 1},
        {ZMQ_RECONNECT_IVL, 50},
        {ZMQ_RECONNECT_IVL_MAX, 1000},
        {ZMQ_HANDSHAKE_IVL, BULK_CONNECT_MS},
        {ZMQ_CONNECT_TIMEOUT, BULK_CONNECT_MS},
        {ZMQ_BACKLOG, 128},
        {ZMQ_TCP_KEEPALIVE, 1},
        {ZMQ_TCP_KEEPALIVE_IDLE, 10},
        {ZMQ_TCP_KEEPALIVE_INTVL, 5},
        {ZMQ_TCP_KEEPALIVE_CNT, 3},
        {ZMQ_TCP_MAXRT, TCP_UNTAKEN_MS},
    };
    const int64_t max = bulk->keys != NULL ? RECORD_PART_BYTES : WIRE_BULK_CHUNK_BYTES;
    int r = zmq_setsockopt(socket, ZMQ_MAXMSGSIZE, &max, sizeof(max));

    for (size_t i = 0; i < sizeof(options) / sizeof(options[0]) && r == 0; i++) {
        r = zmq_setsockopt(socket, options[i].name, &options[i].value, sizeof(int));
    }
    return r == 0 ? err_trace(io_threads_bulk(bulk->config.zmq, socket)) : err_origin(-zmq_errno());
}

/* What it has to tell comes as an event about @who. */
static int socket_watch(struct stripe *stripe, void *socket, uint32_t who)
{
    struct epoll_event event = {.events = EPOLLIN | EPOLLET, .data.u32 = who}; /* as ZMQ_FD is */
    int fd = -1;
    size_t size = sizeof(fd);

    if (zmq_getsockopt(socket, ZMQ_FD, &fd, &size) != 0) {
        return err_origin(-zmq_errno());
    }
    return epoll_ctl(stripe->poll, EPOLL_CTL_ADD, fd, &event) == 0 ? 0 : err_origin(-errno);
}

static int stripe_lock(struct stripe *stripe, const char *address, char *ret_text, size_t size)
{
    /* A second bind to an ipc path succeeds, and steals it. */
    if (strncmp(address, "ipc://", 6) != 0) {
        return 0;
    }
    const int r = lock_take(&stripe->lock, address + 6);
    if (r < 0) {
        snprintf(ret_text, size, "bulk endpoint %s: %s", address,
                 r == -EADDRINUSE ? "another daemon listens there" : strerror(-r));
    }
    return err_trace(r);
}

/* Where @node's stripe of this index listens; "" = not known yet. */
static int stripe_endpoint(const struct stripe *stripe, uint32_t node, char ret[ENDPOINT_MAX])
{
    struct bulk *bulk = stripe->bulk;
    const char *endpoint = bulk->peers[node].endpoint;

    ret[0] = '\0';
    pthread_mutex_lock(&bulk->lock);
    const bool ok =
        endpoint[0] == '\0' || config_value_stripe(endpoint, stripe->index, ret, ENDPOINT_MAX);
    pthread_mutex_unlock(&bulk->lock);
    return ok ? 0 : err_origin(-EINVAL);
}

int stripe_listen(struct stripe *stripe, char *ret_text, size_t size)
{
    const struct bulk_config *config = &stripe->bulk->config;
    char endpoint[ENDPOINT_MAX], address[ENDPOINT_MAX];
    const char *why = "there is no such port or path for every stripe";

    int r = stripe_endpoint(stripe, config->node, endpoint);
    r = r < 0 ? r
              : endpoint_check_bind(endpoint, curve_enabled(config->curve), config->allow_plaintext,
                                    address, &why);
    if (r < 0) {
        snprintf(ret_text, size, "bulk endpoint %s: %s", config->endpoints[config->node], why);
        return err_trace(r);
    }
    r = stripe_lock(stripe, address, ret_text, size);
    if (r < 0) {
        return err_trace(r);
    }
    stripe->pull = zmq_socket(config->zmq, ZMQ_PULL);
    if (stripe->pull == NULL || socket_options(stripe->bulk, stripe->pull) < 0) {
        return err_origin(-zmq_errno());
    }
    r = stripe->bulk->keys != NULL ? data_keys_apply_server(stripe->pull) : 0;
    r = r < 0 ? r : handshakes_watch(curve_handshakes(config->curve), stripe->pull);
    if (r < 0) {
        return err_trace(r);
    }
    if (zmq_bind(stripe->pull, address) != 0) {
        r = -zmq_errno();
        snprintf(ret_text, size, "cannot listen on the bulk endpoint %s: %s", endpoint,
                 zmq_strerror(-r));
        return err_origin(r);
    }
    memcpy(stripe->bound, address, sizeof(stripe->bound));
    r = endpoint_bind_others(stripe->pull, config->listen, 1 + stripe->index, ret_text, size);
    return err_trace(r < 0 ? r : socket_watch(stripe, stripe->pull, STRIPE_WATCH_OTHER));
}

static void close_socket(void **socket)
{
    if (*socket != NULL) {
        zmq_close(*socket);
    }
    *socket = NULL;
}

void stripe_unlisten(struct stripe *stripe)
{
    handshakes_unwatch(stripe->pull);
    close_socket(&stripe->pull);
    if (strncmp(stripe->bound, "ipc://", 6) == 0) {
        unlink(stripe->bound + 6); /* libzmq leaves it */
    }
    stripe->bound[0] = '\0';
    lock_release(&stripe->lock);
}

/* A socket serves one connection: libzmq's own reconnect repeats the password, and is refused. */
static int socket_secure(struct stripe *stripe, uint32_t node, enum data_role role, void *socket)
{
    struct data_secret secret;

    data_keys_get(stripe->bulk->keys, node, DATA_OUTBOUND, &secret);
    const struct data_connection connection = {.number = 2 * ++stripe->connections |
                                                         (secret.aes ? 0 : DATA_CHACHA),
                                               .stripe = (uint8_t)stripe->index,
                                               .role = (uint8_t)role};
    const int r = data_keys_apply_client(socket, &secret, stripe->bulk->config.node, &connection);
    if (r == 0) {
        record_connect(&stripe->peers[node].sealing[role], &secret, &connection);
    }
    explicit_bzero(&secret, sizeof(secret));
    return err_trace(r);
}

static int socket_connect(struct stripe *stripe, uint32_t node, enum data_role role, void **ret)
{
    const struct bulk_config *config = &stripe->bulk->config;

    *ret = zmq_socket(config->zmq, ZMQ_PUSH);
    if (*ret == NULL) {
        return err_origin(-zmq_errno());
    }
    int r = socket_options(stripe->bulk, *ret);
    /* Whoever answers at the peer's address has only its handshake to send. */
    const int64_t handshake_bytes = 1024;
    const int one = 1;
    const bool is_distant = role == DATA_FRAMES && stripe->peers[node].is_distant;
    const int send_buffer = is_distant ? -1 : SEND_BUFFER_BYTES;
    if (r == 0 &&
        (zmq_setsockopt(*ret, ZMQ_MAXMSGSIZE, &handshake_bytes, sizeof(handshake_bytes)) != 0 ||
         zmq_setsockopt(*ret, ZMQ_SNDBUF, &send_buffer, sizeof(send_buffer)) != 0 ||
         zmq_setsockopt(*ret, ZMQ_RCVHWM, &one, sizeof(one)) != 0)) {
        r = err_origin(-zmq_errno());
    }
    r = r < 0 || stripe->bulk->keys == NULL ? r : socket_secure(stripe, node, role, *ret);
    if (r < 0) {
        return err_trace(r);
    }
    if (zmq_connect(*ret, stripe->peers[node].endpoint) != 0) {
        return err_origin(-zmq_errno());
    }
    return err_trace(socket_watch(stripe, *ret, node));
}

int stripe_connect(struct stripe *stripe, uint32_t node)
{
    struct stripe_peer *peer = &stripe->peers[node];

    int r = stripe_endpoint(stripe, node, peer->endpoint);
    if (stripe->bulk->keys != NULL) {
        peer->secret_version = data_keys_version(stripe->bulk->keys, node, DATA_OUTBOUND);
        if (peer->secret_version == 0) {
            peer->endpoint[0] = '\0';
        }
    }
    if (r < 0 || peer->endpoint[0] == '\0') {
        return err_trace(r);
    }
    r = socket_connect(stripe, node, DATA_FRAMES, &peer->push);
    r = r < 0 ? r : socket_connect(stripe, node, DATA_ACKS, &peer->back);
    if (r < 0) {
        stripe_disconnect(peer);
    }
    peer->changed = true;
    return err_trace(r);
}

int stripe_renew(struct stripe *stripe, uint32_t node, void **socket)
{
    struct stripe_peer *peer = &stripe->peers[node];
    void *renewed = NULL;

    const int r =
        socket_connect(stripe, node, socket == &peer->push ? DATA_FRAMES : DATA_ACKS, &renewed);
    if (r < 0) {
        close_socket(&renewed);
        return err_trace(r);
    }
    close_socket(socket);
    *socket = renewed;
    /* So that it is noticed when it comes up: what the old one had is lost. */
    *(socket == &peer->push ? &peer->has_pipe : &peer->has_back) = false;
    peer->changed = true;
    return 0;
}

void stripe_disconnect(struct stripe_peer *peer)
{
    close_socket(&peer->push);
    close_socket(&peer->back);
    peer->has_pipe = peer->has_back = false;
    record_deinit(&peer->sealing[DATA_FRAMES]);
    record_deinit(&peer->sealing[DATA_ACKS]);
}
