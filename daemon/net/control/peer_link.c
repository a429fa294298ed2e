#include "daemon/net/control/peer_link.h"

#include "daemon/base/err.h"
#include "daemon/host/tcp.h"
#include "daemon/net/zmq/curve.h"
#include "daemon/net/zmq/io_threads.h"
#include "proto/wire.h"
#include "proto/zmq/frame_limit.h"

#include <assert.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <sys/random.h>

#define SEND_HWM 256
#define BUDGET 64
#define LAST_WORDS_MS                                                                              \
    200 /* libzmq may take so long after close for what it was given, e.g. a Bye */
#define MONITORED                                                                                  \
    (ZMQ_EVENT_CONNECTED | ZMQ_EVENT_HANDSHAKE_SUCCEEDED | ZMQ_EVENT_HANDSHAKE_FAILED_NO_DETAIL |  \
     ZMQ_EVENT_HANDSHAKE_FAILED_PROTOCOL | ZMQ_EVENT_HANDSHAKE_FAILED_AUTH |                       \
     ZMQ_EVENT_DISCONNECTED | ZMQ_EVENT_CONNECT_RETRIED)

static_assert(SEND_HWM <= FRAME_LIMIT_CURVE_HWM, "a full queue must not end a connection");

struct option {
    int name;
    int value;
};

static int set_options(void *socket, const struct option *options, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        if (zmq_setsockopt(socket, options[i].name, &options[i].value, sizeof(int)) != 0) {
            return err_origin(-zmq_errno());
        }
    }
    return 0;
}

int peer_link_socket_options(void *socket, uint32_t handshake_ms)
{
    /* No ZMQ_HEARTBEAT: with a full queue it aborts the process or loses messages (libzmq#4767). */
    const struct option options[] = {
        {ZMQ_LINGER, 0},
        {ZMQ_IPV6, 1},
        {ZMQ_HANDSHAKE_IVL, (int)handshake_ms},
        {ZMQ_BACKLOG, 128},
        {ZMQ_SNDHWM, SEND_HWM},
        {ZMQ_RCVHWM, SEND_HWM},
        {ZMQ_TCP_KEEPALIVE, 1},
        {ZMQ_TCP_KEEPALIVE_IDLE, 10},
        {ZMQ_TCP_KEEPALIVE_INTVL, 5},
        {ZMQ_TCP_KEEPALIVE_CNT, 3},
        {ZMQ_TCP_MAXRT, TCP_UNTAKEN_MS},
    };
    /* libzmq counts what CURVE adds to a frame, too; the frame decoder checks the real limit. */
    const int64_t max = WIRE_PEER_FRAME_MAX + WIRE_CURVE_SLACK_BYTES;
    if (zmq_setsockopt(socket, ZMQ_MAXMSGSIZE, &max, sizeof(max)) != 0) {
        return err_origin(-zmq_errno());
    }
    const int r = io_threads_control(socket);
    if (r < 0) {
        return err_trace(r);
    }
    return err_trace(set_options(socket, options, sizeof(options) / sizeof(options[0])));
}

static struct peer_link *link_of_monitor(struct zsock *zsock)
{
    return loop_owner(zsock, struct peer_link, monitor);
}

static const char *failure_text(uint16_t event, uint32_t value)
{
    if (event == ZMQ_EVENT_HANDSHAKE_FAILED_AUTH) {
        return "it does not know our key";
    }
    if (event == ZMQ_EVENT_HANDSHAKE_FAILED_NO_DETAIL && value != FRAME_LIMIT_NOT_ZMTP) {
        return "the peer ends the handshake, perhaps because it expects other keys";
    }
    if (value == ZMQ_PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH) {
        return "one of us uses keys and the other does not";
    }
    if (value == ZMQ_PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC) {
        return "it has another key than [peers] says";
    }
    return "the peer is not a seqsyncd";
}

/* libzmq is about to connect again: after a try that failed, or a connection that ended. */
static void link_look(struct peer_link *link, zmq_msg_t *address)
{
    char endpoint[ENDPOINT_MAX];
    if (link->closing) {
        return;
    }
    snprintf(endpoint, sizeof(endpoint), "%.*s", (int)zmq_msg_size(address),
             (const char *)zmq_msg_data(address));
    int r = peer_probe_look(&link->probe, endpoint);
    if (r < 0) {
        link->config.ops.on_unreachable(link, strerror(-r), r == -ECONNREFUSED || r == -ENOENT);
    }
}

static void link_on_event(struct zsock *zsock, zmq_msg_t *parts, uint32_t part_count)
{
    struct peer_link *link = link_of_monitor(zsock);
    uint16_t event;
    uint32_t value;
    if (part_count != 2 || zmq_msg_size(&parts[0]) != sizeof(event) + sizeof(value)) {
        return;
    }
    const uint8_t *bytes = zmq_msg_data(&parts[0]);
    memcpy(&event, bytes, sizeof(event));
    memcpy(&value, bytes + sizeof(event), sizeof(value));
    link->resting = event != ZMQ_EVENT_CONNECTED && event != ZMQ_EVENT_HANDSHAKE_SUCCEEDED &&
                    event != ZMQ_EVENT_CONNECT_RETRIED;
    switch (event) {
    case ZMQ_EVENT_HANDSHAKE_SUCCEEDED:
    case ZMQ_EVENT_DISCONNECTED:
        /* What waits was meant for the connection before. */
        zsock_discard(&link->out);
        if (link->connected) {
            link->connected = false;
            link->config.ops.on_disconnected(link);
        }
        peer_probe_deinit(&link->probe); /* what it finds out would be of the time before */
        if (event == ZMQ_EVENT_HANDSHAKE_SUCCEEDED && !link->closing) {
            link->connected = true;
            link->connected_ns = loop_now_ns();
            link->config.ops.on_connected(link);
        }
        break;
    case ZMQ_EVENT_HANDSHAKE_FAILED_NO_DETAIL:
    case ZMQ_EVENT_HANDSHAKE_FAILED_PROTOCOL:
    case ZMQ_EVENT_HANDSHAKE_FAILED_AUTH:
        link->config.ops.on_failed(link, failure_text(event, value));
        break;
    case ZMQ_EVENT_CONNECT_RETRIED:
        link_look(link, &parts[1]);
        break;
    default:
        break;
    }
}

/* Nobody sends to a DEALER of ours: its other end is a ROUTER that only receives. */
static void link_on_message(struct zsock *zsock, zmq_msg_t *parts, uint32_t part_count)
{
    (void)zsock;
    (void)parts;
    (void)part_count;
}

static void link_reopen(struct peer_link *link);

static void link_one_closed(struct peer_link *link, struct zsock *zsock)
{
    link->rescues += zsock->rescues;
    zsock->rescues = 0;
    link->open--;
    if (link->open > 0) {
        return;
    }
    if (link->closing) {
        link->config.ops.on_closed(link);
    } else {
        link_reopen(link);
    }
}

static void link_on_out_closed(struct zsock *zsock)
{
    link_one_closed(loop_owner(zsock, struct peer_link, out), zsock);
}

static void link_on_monitor_closed(struct zsock *zsock)
{
    link_one_closed(link_of_monitor(zsock), zsock);
}

static int link_open_out(struct peer_link *link, const struct peer_link_config *config)
{
    const struct option options[] = {
        {ZMQ_IMMEDIATE, 1}, /* queue only for a connection that stands */
        {ZMQ_RECONNECT_IVL, 50},
        {ZMQ_RECONNECT_IVL_MAX, 1000},
        {ZMQ_CONNECT_TIMEOUT, 5000},
    };
    void *socket = zmq_socket(config->zmq, ZMQ_DEALER);
    if (socket == NULL) {
        return err_origin(-zmq_errno());
    }
    int r = peer_link_socket_options(socket, config->handshake_ms);
    if (r == 0) {
        r = set_options(socket, options, sizeof(options) / sizeof(options[0]));
    }
    if (r == 0) {
        r = curve_apply_client(config->curve, socket, config->node);
    }
    if (r == 0) {
        r = zsock_init(&link->out, &(struct zsock_config){.loop = config->loop,
                                                          .socket = socket,
                                                          .out_max = config->out_max,
                                                          .out_bytes_max = config->out_bytes_max,
                                                          .budget = BUDGET,
                                                          .on_message = link_on_message,
                                                          .on_closed = link_on_out_closed});
    }
    if (r < 0) {
        zmq_close(socket);
        return err_trace(r);
    }
    link->open++;
    return 0;
}

static int link_open_monitor(struct peer_link *link, const struct peer_link_config *config)
{
    char endpoint[64];
    /* Not the address: libzmq gives a name back some time after the close, when another link may
     * have it. */
    uint64_t tag = 0;
    if (getrandom(&tag, sizeof(tag), 0) != (ssize_t)sizeof(tag)) {
        return err_origin(-EIO);
    }
    snprintf(endpoint, sizeof(endpoint), "inproc://seqsync-link-%" PRIx64, tag);
    void *socket = zmq_socket(config->zmq, ZMQ_PAIR);
    if (socket == NULL) {
        return err_origin(-zmq_errno());
    }
    const struct option options[] = {{ZMQ_LINGER, 0}};
    int r = set_options(socket, options, 1);
    if (r == 0 && (zmq_socket_monitor(link->out.config.socket, endpoint, MONITORED) != 0 ||
                   zmq_connect(socket, endpoint) != 0)) {
        r = -zmq_errno();
    }
    if (r == 0) {
        r = zsock_init(&link->monitor, &(struct zsock_config){.loop = config->loop,
                                                              .socket = socket,
                                                              .out_max = 1, /* it only receives */
                                                              .out_bytes_max = 1,
                                                              .budget = BUDGET,
                                                              .on_message = link_on_event,
                                                              .on_closed = link_on_monitor_closed});
    }
    if (r < 0) {
        zmq_close(socket);
        return err_origin(r);
    }
    link->open++;
    return 0;
}

/* Makes the sockets and starts connecting. After a failure, those that were made stay open. */
static int link_connect(struct peer_link *link)
{
    int r = link_open_out(link, &link->config);
    if (r == 0) {
        r = link_open_monitor(link, &link->config);
    }
    if (r == 0 && zmq_connect(link->out.config.socket, link->endpoint) != 0) {
        return err_origin(-zmq_errno());
    }
    return err_trace(r);
}

/* The second half of a reset, when the old sockets are closed. */
static void link_reopen(struct peer_link *link)
{
    const bool again = link->stranded;
    const int r = link_connect(link);
    link->stranded = r < 0;
    if (r < 0) {
        link->config.ops.on_stranded(link, r, again);
    }
}

static bool is_live(const struct zsock *zsock)
{
    return zsock->config.socket != NULL && !zsock->closing;
}

static void link_close_sockets(struct peer_link *link)
{
    peer_probe_deinit(&link->probe);
    if (is_live(&link->out)) {
        zmq_socket_monitor(link->out.config.socket, NULL, 0);
        zsock_close(&link->out);
    }
    if (is_live(&link->monitor)) {
        zsock_close(&link->monitor);
    }
}

int peer_link_open(struct peer_link *link, const struct peer_link_config *config,
                   const char *endpoint)
{
    memset(link, 0, sizeof(*link));
    link->config = *config;
    snprintf(link->endpoint, sizeof(link->endpoint), "%s", endpoint);
    peer_probe_init(&link->probe);
    link->stranded = endpoint[0] == '\0';
    const int r = link->stranded ? 0 : link_connect(link);
    if (r < 0) {
        peer_link_close(link);
        return err_trace(r);
    }
    return 0;
}

int peer_link_send(struct peer_link *link, const struct zsock_part *part)
{
    return zsock_send(&link->out, part, 1);
}

void peer_link_reset(struct peer_link *link, const char *endpoint)
{
    if (link->closing) {
        return;
    }
    link->connected = false;
    link->resting = false;
    snprintf(link->endpoint, sizeof(link->endpoint), "%s", endpoint);
    if (link->open == 0) {
        link_reopen(link);
    } else {
        link_close_sockets(link);
    }
}

uint64_t peer_link_rescues(const struct peer_link *link)
{
    return link->rescues + link->out.rescues + link->monitor.rescues;
}

void peer_link_close(struct peer_link *link)
{
    assert(!link->closing);
    link->closing = true;
    if (link->open == 0) {
        link->config.ops.on_closed(link);
        return;
    }
    if (link->connected) {
        const struct option options[] = {{ZMQ_LINGER, LAST_WORDS_MS}};
        (void)set_options(link->out.config.socket, options, 1);
    }
    link_close_sockets(link);
}
