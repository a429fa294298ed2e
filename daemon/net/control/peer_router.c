/* The ROUTER on which all peers, and whoever else connects, are heard. */
#include "daemon/net/control/peer_private.h"

#include "daemon/base/err.h"
#include "daemon/net/control/peer_seal.h"
#include "daemon/net/zmq/curve.h"
#include "daemon/net/zmq/handshakes.h"

#include <stdio.h>
#include <string.h>
#include <sys/stat.h>

static bool in_is(const struct peer_in *in, zmq_msg_t *id)
{
    return in->known && in->id_bytes == zmq_msg_size(id) &&
           memcmp(in->id, zmq_msg_data(id), in->id_bytes) == 0;
}

/* Bytes that are no message: whose connection it is, if anybody's, ends. */
static void router_reject(struct peer_port *port, zmq_msg_t *id, const char *what)
{
    port->counters.rejected++;
    for (uint32_t i = 0; i < port->config.node_count; i++) {
        if (in_is(&port->peers[i].in, id)) {
            char how[PEER_PORT_TEXT_MAX];
            snprintf(how, sizeof(how), "it sent a bad message: %s", what);
            peer_break(&port->peers[i], how);
            return;
        }
    }
}

static void router_take_damage(struct peer_port *port, zmq_msg_t *id)
{
    for (uint32_t i = 0; i < port->config.node_count; i++) {
        if (in_is(&port->peers[i].in, id)) {
            port->counters.damaged++;
            peer_take_damage(&port->peers[i]);
            return;
        }
    }
    port->counters.rejected++; /* a stranger's, or somebody's first Hello, which is said again */
}

/* Versions before the present one sealed nothing; their Hello tells that they are. */
static bool is_of_older_version(struct peer_port *port, zmq_msg_t *payload)
{
    Seqsync__Peer__PeerMessage *message = NULL;
    return frame_decode_peer(port->memory, zmq_msg_data(payload), zmq_msg_size(payload),
                             &message) == NULL &&
           message->body_case == SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO &&
           message->hello->protocol != WIRE_PROTOCOL && message->checksum == 0;
}

/* Whether a Hello is from a member in whose [peers] the members are others, or in another order.
 * Its number is then another's or ours, so that only the name, and the key, tell who it is. */
static bool router_knows_by_name(struct peer_port *port, zmq_msg_t *id, zmq_msg_t *payload,
                                 const Seqsync__Peer__PeerMessage *message)
{
    if (message->body_case != SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO) {
        return false;
    }
    for (uint32_t i = 0; i < port->config.node_count; i++) {
        if (i != port->config.node && !in_is(&port->peers[i].in, id) &&
            curve_is_from(port->config.curve, payload, i) &&
            peer_is_of_another_list(&port->peers[i], message->hello)) {
            port->counters.rejected++;
            return true;
        }
    }
    return false;
}

static void router_on_message(struct zsock *zsock, zmq_msg_t *parts, uint32_t part_count)
{
    struct peer_port *port = loop_owner(zsock, struct peer_port, router);
    Seqsync__Peer__PeerMessage *message = NULL;
    zmq_msg_t *id = &parts[0];
    if (part_count != 2 || zmq_msg_size(id) > PEER_ROUTING_ID_MAX ||
        (!peer_seal_holds(zmq_msg_data(&parts[1]), zmq_msg_size(&parts[1])) &&
         !is_of_older_version(port, &parts[1]))) {
        router_take_damage(port, id);
        return;
    }
    const char *wrong =
        frame_decode_peer(port->memory, zmq_msg_data(&parts[1]), zmq_msg_size(&parts[1]), &message);
    if (wrong != NULL) {
        router_reject(port, id, wrong);
        return;
    }
    if (router_knows_by_name(port, id, &parts[1], message)) {
        return;
    }
    if (message->node >= port->config.node_count || message->node == port->config.node ||
        message->incarnation == 0 || !curve_is_from(port->config.curve, &parts[1], message->node)) {
        router_reject(port, id, "it is from somebody else than it says");
        return;
    }
    struct peer *peer = &port->peers[message->node];
    if (message->body_case == SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO) {
        peer_take_hello(peer, id, message);
    } else if (in_is(&peer->in, id)) {
        peer_take(peer, message);
    } else {
        port->counters.stale++;
    }
}

static void router_on_closed(struct zsock *zsock)
{
    peer_port_one_closed(loop_owner(zsock, struct peer_port, router));
}

static int router_bind(struct peer_port *port, void *socket, char *ret_text, size_t size)
{
    const struct peer_port_config *config = &port->config;
    const char *endpoint = config->endpoints[config->node];
    const char *why = "";
    char address[ENDPOINT_MAX];
    int r = endpoint_check_bind(endpoint, curve_enabled(config->curve), config->allow_plaintext,
                                address, &why);
    if (r < 0) {
        snprintf(ret_text, size, "endpoint %s of node %s %s", endpoint, config->names[config->node],
                 why);
        return err_trace(r);
    }
    /* A second bind to an ipc path would succeed, and steal it. */
    if (strncmp(address, "ipc://", 6) == 0) {
        r = lock_take(&port->lock, address + 6);
        if (r < 0) {
            snprintf(ret_text, size, "cannot lock %s: %s", address + 6, strerror(-r));
            return err_trace(r);
        }
    }
    r = peer_link_socket_options(socket, config->handshake_ms);
    if (r == 0) {
        r = curve_apply_server(config->curve, socket);
    }
    if (r == 0) {
        r = handshakes_watch(curve_handshakes(config->curve), socket);
    }
    if (r == 0) {
        mode_t mask = umask(0177);
        r = zmq_bind(socket, address) == 0 ? 0 : -zmq_errno();
        umask(mask);
    }
    if (r < 0) {
        snprintf(ret_text, size, "cannot listen on %s for node %s: %s", address,
                 config->names[config->node], zmq_strerror(-r));
        return err_origin(r);
    }
    if (port->lock.fd >= 0) {
        snprintf(port->path, sizeof(port->path), "%s", address + 6);
    }
    return err_trace(endpoint_bind_others(socket, config->listen, 0, ret_text, size));
}

int peer_router_open(struct peer_port *port, char *ret_text, size_t size)
{
    void *socket = zmq_socket(port->config.zmq, ZMQ_ROUTER);
    if (socket == NULL) {
        snprintf(ret_text, size, "cannot make the peer socket: %s", zmq_strerror(zmq_errno()));
        return err_origin(-zmq_errno());
    }
    int r = router_bind(port, socket, ret_text, size);
    if (r == 0) {
        r = zsock_init(&port->router, &(struct zsock_config){.loop = port->config.loop,
                                                             .socket = socket,
                                                             .out_max = 1, /* it only receives */
                                                             .out_bytes_max = 1,
                                                             .budget = PEER_BUDGET,
                                                             .on_message = router_on_message,
                                                             .on_closed = router_on_closed});
        if (r < 0) {
            snprintf(ret_text, size, "cannot watch the peer socket: %s", strerror(-r));
        }
    }
    if (r < 0) {
        zmq_close(socket);
        return err_trace(r);
    }
    port->open++;
    return 0;
}
