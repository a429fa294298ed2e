#include "daemon/net/control/peer_port.h"

#include "daemon/base/err.h"
#include "daemon/net/control/peer_private.h"
#include "daemon/net/zmq/handshakes.h"

#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#include <xxhash.h>

void peer_port_on_later(uv_idle_t *handle)
{
    struct peer_port *port = loop_owner(handle->data, struct peer_port, handles);
    uv_idle_stop(&port->later);
    for (uint32_t i = 0; i < port->config.node_count && !port->closing; i++) {
        peer_report(&port->peers[i]);
    }
}

static void port_on_retry(uv_timer_t *handle)
{
    struct peer_port *port = loop_owner(handle->data, struct peer_port, handles);
    for (uint32_t i = 0; i < port->config.node_count; i++) {
        struct peer *peer = &port->peers[i];
        if (peer->link.stranded || peer->link.resting) {
            peer_reset(peer);
        } else if (!peer->answered || peer->in.deaf) {
            peer_say_hello_again(peer);
        }
    }
}

static void port_on_seek(uv_timer_t *handle)
{
    struct peer_port *port = loop_owner(handle->data, struct peer_port, handles);
    const uint32_t count = port->config.node_count;
    /* Another one is first each time, since not all may have a lookup at once. */
    const uint32_t first = port->turns++ % count;
    for (uint32_t i = 0; i < count; i++) {
        struct peer *peer = &port->peers[(first + i) % count];
        if (peer->has_name) {
            peer_seek(peer);
        }
    }
}

void peer_port_try_again(struct peer_port *port)
{
    if (!port->closing && uv_is_active((uv_handle_t *)&port->retry) == 0) {
        uv_timer_start(&port->retry, port_on_retry, PEER_RETRY_MS, 0);
    }
}

void peer_port_one_closed(struct peer_port *port)
{
    assert(port->open > 0);
    port->open--;
    if (port->open > 0) {
        return;
    }
    if (port->path[0] != '\0') {
        unlink(port->path); /* libzmq leaves it; while the lock is held it is nobody's but ours */
    }
    lock_release(&port->lock);
    for (uint32_t i = 0; i < port->config.node_count; i++) {
        peer_window_deinit(&port->peers[i].window);
    }
    frame_memory_free(port->memory);
    free(port->peers);
    free(port);
}

static void port_on_empty(struct loop_handles *handles)
{
    peer_port_one_closed(loop_owner(handles, struct peer_port, handles));
}

static int port_open_links(struct peer_port *port, char *ret_text, size_t size)
{
    const struct peer_port_config *config = &port->config;
    for (uint32_t i = 0; i < config->node_count; i++) {
        struct peer *peer = &port->peers[i];
        if (i == config->node) {
            continue;
        }
        port->open++;
        int r = peer_open(peer);
        if (r < 0) {
            snprintf(ret_text, size, "cannot connect to %s of node %s: %s", config->endpoints[i],
                     config->names[i], zmq_strerror(-r));
            return err_trace(r);
        }
        if (peer->has_name) {
            uv_timer_start(&port->seek, port_on_seek, 0, PEER_SEEK_LOOK_MS);
        }
    }
    return 0;
}

int peer_port_open(const struct peer_port_config *config, struct peer_port **ret, char *ret_text,
                   size_t size)
{
    assert(config->node < config->node_count);
    assert(config->node_count <= SEQSYNC_NODES_MAX);
    assert(config->incarnation != 0);
    struct peer_port *port = calloc(1, sizeof(*port));
    struct peer *peers = calloc(config->node_count, sizeof(*peers));
    struct frame_memory *memory = frame_memory_new();
    if (port == NULL || peers == NULL || memory == NULL) {
        free(port);
        free(peers);
        frame_memory_free(memory);
        snprintf(ret_text, size, "out of memory");
        return err_origin(-ENOMEM);
    }
    port->config = *config;
    port->peers = peers;
    port->memory = memory;
    port->lock.fd = -1;
    port->handles.on_empty = port_on_empty;
    for (uint32_t i = 0; i < config->node_count; i++) {
        peers[i].port = port;
        peers[i].node = i;
    }
    port->open = 1;
    uv_idle_init(config->loop, &port->later);
    loop_adopt(&port->handles, (uv_handle_t *)&port->later);
    uv_timer_init(config->loop, &port->retry);
    loop_adopt(&port->handles, (uv_handle_t *)&port->retry);
    uv_timer_init(config->loop, &port->seek);
    loop_adopt(&port->handles, (uv_handle_t *)&port->seek);
    int r = 0;
    if (config->node_count > 1) {
        r = peer_router_open(port, ret_text, size);
        if (r == 0) {
            r = port_open_links(port, ret_text, size);
        }
    }
    if (r < 0) {
        peer_port_close(port);
        return err_trace(r);
    }
    *ret = port;
    return 0;
}

void peer_port_close(struct peer_port *port)
{
    if (port == NULL) {
        return;
    }
    assert(!port->closing);
    port->closing = true;
    for (uint32_t i = 0; i < port->config.node_count; i++) {
        struct peer_link *link = &port->peers[i].link;
        lookup_drop(port->peers[i].lookup);
        /* Not opened: ours, and those behind one that failed to. */
        if (link->config.ops.on_closed != NULL && !link->closing) {
            peer_link_close(link);
        }
    }
    if (port->router.config.socket != NULL) {
        handshakes_unwatch(port->router.config.socket);
        zsock_close(&port->router);
    }
    loop_handle_close((uv_handle_t *)&port->later);
    loop_handle_close((uv_handle_t *)&port->retry);
    loop_handle_close((uv_handle_t *)&port->seek);
    loop_handles_close(&port->handles);
}

int peer_port_send(struct peer_port *port, uint32_t node, Seqsync__Peer__PeerMessage *message)
{
    assert(node < port->config.node_count);
    assert(node != port->config.node);
    if (!port->peers[node].up) {
        return PEER_PORT_DOWN;
    }
    return err_trace(peer_send(&port->peers[node], message));
}

void peer_port_ping(struct peer_port *port, uint32_t node)
{
    struct peer *peer = &port->peers[node];
    const uint64_t now_ns = loop_now_ns();
    if (peer->pings < PEER_PINGS_MAX && peer_say_ping(peer, now_ns)) {
        peer->ping_ns = now_ns;
        peer->pings++;
    }
}

void peer_port_reset(struct peer_port *port, uint32_t node)
{
    struct peer *peer = &port->peers[node];
    assert(node != port->config.node);
    peer_cut(peer, "the connection was begun anew");
}

uint32_t peer_port_pending(const struct peer_port *port)
{
    uint32_t pending = 0;
    for (uint32_t i = 0; i < port->config.node_count; i++) {
        const struct peer *peer = &port->peers[i];
        pending += peer->link.out.out_count;
        pending +=
            peer->answered ? (uint32_t)(peer->window.sequence - peer->given) : peer->window.count;
    }
    return pending;
}

bool peer_port_is_up(const struct peer_port *port, uint32_t node)
{
    return port->peers[node].up;
}

uint64_t peer_port_incarnation(const struct peer_port *port, uint32_t node)
{
    return port->peers[node].in.incarnation;
}

const char *peer_port_address(const struct peer_port *port, uint32_t node)
{
    return port->peers[node].address;
}

uint64_t peer_port_rtt_ns(const struct peer_port *port, uint32_t node)
{
    return port->peers[node].rtt_ns;
}

const char *peer_port_version(const struct peer_port *port, uint32_t node)
{
    return port->peers[node].version;
}

const char *peer_port_reason(struct peer_port *port, uint32_t node)
{
    struct peer *peer = &port->peers[node];
    if (node == port->config.node || (peer->up && peer->answered)) {
        return "";
    }
    uint64_t patience_ns = port->config.handshake_ms * LOOP_NS_PER_MS;
    if (peer->reason[0] == '\0' && peer->link.connected &&
        loop_now_ns() - peer->link.connected_ns > patience_ns) {
        return "it is connected, but says no Hello";
    }
    const char *first = peer->reason[0] != '\0' ? peer->reason : "it has not answered yet";
    if (peer->unreachable[0] == '\0') {
        return first;
    }
    snprintf(port->reason, sizeof(port->reason), "%s; %s", first, peer->unreachable);
    return port->reason;
}

void peer_port_counters(const struct peer_port *port, struct peer_port_counters *ret)
{
    *ret = port->counters;
    ret->rescues = port->router.rescues;
    for (uint32_t i = 0; i < port->config.node_count; i++) {
        ret->rescues += peer_link_rescues(&port->peers[i].link);
    }
}

uint64_t peer_port_digest(uint32_t node_count, const char *const *names,
                          const char *const *endpoints, const char *const *bulk_endpoints)
{
    uint64_t digest = node_count;
    for (uint32_t i = 0; i < node_count; i++) {
        /* With their NULs, so that no two lists run into the same bytes. */
        digest = XXH3_64bits_withSeed(names[i], strlen(names[i]) + 1, digest);
        digest = XXH3_64bits_withSeed(endpoints[i], strlen(endpoints[i]) + 1, digest);
        digest = XXH3_64bits_withSeed(bulk_endpoints[i], strlen(bulk_endpoints[i]) + 1, digest);
    }
    return digest != 0 ? digest : 1;
}
