/* Peers: their messages become events or entries of the control log; the engine's messages go the
 * other way. */
#include "daemon/driver/convert.h"
#include "daemon/driver/driver_private.h"
#include "daemon/host/config_value.h"
#include "daemon/host/log.h"
#include "daemon/net/zmq/data_keys.h"

#include <stdio.h>
#include <string.h>

/* The receiver draws the secret, so it can admit a connection as soon as the sender can make one.
 */
static void offer_secret(struct driver *driver, uint32_t node)
{
    Seqsync__Peer__PeerMessage message = SEQSYNC__PEER__PEER_MESSAGE__INIT;
    Seqsync__Peer__Notes notes = SEQSYNC__PEER__NOTES__INIT;
    struct data_secret secret;

    if (data_keys_offer(curve_data_keys(driver->curve), node, &secret) < 0) {
        log_msg(LOG_LEVEL_ERROR, "OpenSSL has no random bytes: no data can come from %s",
                driver->names[node]);
        return;
    }
    notes.data_secret = (ProtobufCBinaryData){.len = sizeof(secret.bytes), .data = secret.bytes};
    notes.has_aes = secret.aes;
    message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_NOTES;
    message.notes = &notes;
    (void)peer_port_send(driver->peer_port, node, &message); /* else the peer is lost */
    explicit_bzero(&secret, sizeof(secret));
}

static void peer_on_up(void *ctx, uint32_t node)
{
    struct driver *driver = ctx;
    char endpoint[CONFIG_TEXT_MAX];

    if (node == driver->log.conductor) {
        control_log_restart(&driver->log);
    }
    if (config_value_endpoint(peer_port_address(driver->peer_port, node), endpoint)) {
        bulk_peer_at(driver->bulk, node, endpoint);
    }
    if (curve_enabled(driver->curve)) {
        offer_secret(driver, node);
    }
    bulk_peer(driver->bulk, node, peer_port_incarnation(driver->peer_port, node));
    driver_feed(driver, &(struct event){.kind = EVENT_PEER_UP,
                                        .now_ns = driver_now(driver),
                                        .peer = {.node = node, .text = ""}});
}

static void peer_on_heard(void *ctx, uint32_t node)
{
    struct driver *driver = ctx;

    driver_feed(driver, &(struct event){.kind = EVENT_PEER_HEARD,
                                        .now_ns = driver_now(driver),
                                        .peer = {.node = node, .text = ""}});
}

static void peer_on_pong(void *ctx, uint32_t node)
{
    struct driver *driver = ctx;

    bulk_peer_round_trip(driver->bulk, node, peer_port_rtt_ns(driver->peer_port, node));
    driver_feed(driver, &(struct event){.kind = EVENT_PEER_PONG,
                                        .now_ns = driver_now(driver),
                                        .peer = {.node = node, .text = ""}});
}

static void peer_on_lost(void *ctx, uint32_t node, const char *how)
{
    struct driver *driver = ctx;

    if (curve_enabled(driver->curve)) {
        data_keys_forget(curve_data_keys(driver->curve), node);
    }
    bulk_peer(driver->bulk, node, 0);
    notes_forget(driver, node);
    driver_feed(driver, &(struct event){.kind = EVENT_PEER_LOST,
                                        .now_ns = driver_now(driver),
                                        .peer = {.node = node, .text = how}});
}

static void peer_on_message(void *ctx, uint32_t node, const Seqsync__Peer__PeerMessage *from)
{
    struct driver *driver = ctx;
    struct message message;
    struct entry entry;

    if (from->body_case == SEQSYNC__PEER__PEER_MESSAGE__BODY_BYE) {
        log_msg(LOG_LEVEL_NOTICE, "node %s: %.200s", driver->names[node], from->bye->reason);
        return; /* on_lost follows */
    }
    if (from->body_case == SEQSYNC__PEER__PEER_MESSAGE__BODY_NOTES) {
        if (from->notes->data_secret.len > 0) {
            bulk_peer_secret(driver->bulk, node, from->notes->data_secret.data,
                             from->notes->has_aes);
            if (driver->config->secret_key_file[0] != '\0') {
                log_msg(LOG_LEVEL_INFO, "data to node %s is encrypted with %s", driver->names[node],
                        data_keys_cipher(from->notes->has_aes));
            }
        } else {
            notes_receive(driver, node, from->notes);
        }
        return;
    }
    if (convert_message_in(from, &message)) {
        driver_feed(driver, &(struct event){.kind = EVENT_MESSAGE,
                                            .now_ns = driver_now(driver),
                                            .message = {.node = node, .message = &message}});
        if (driver->closing && message.kind == MESSAGE_PAUSE) {
            driver_end_unasked_jobs(driver);
        }
        return;
    }
    if (convert_entry_in(from, driver->node_count, &entry)) {
        const int r = control_log_receive(&driver->log, node, &entry);
        if (r != 0) {
            log_msg(LOG_LEVEL_WARNING,
                    "%s sent a control entry that is not its to send or is old (%d), ignoring",
                    driver->names[node], r);
        }
        return;
    }
    log_msg(LOG_LEVEL_WARNING, "%s sent a message that makes no sense here, ignoring",
            driver->names[node]);
}

const struct peer_port_ops driver_peer_ops = {.on_up = peer_on_up,
                                              .on_heard = peer_on_heard,
                                              .on_pong = peer_on_pong,
                                              .on_lost = peer_on_lost,
                                              .on_message = peer_on_message};

/* ---- control log ---- */

void driver_follow(struct driver *driver, uint32_t node, uint64_t term, bool restored)
{
    const bool changed = node != driver->log.conductor;

    driver_feed(driver,
                &(struct event){.kind = EVENT_CONDUCTOR,
                                .now_ns = driver_now(driver),
                                .conductor = {.node = node, .term = term, .restored = restored}});
    control_log_follow(&driver->log, node);
    if (changed) {
        notes_follow(driver);
    }
}

static void log_on_send(void *ctx, uint32_t node, const struct entry *entry)
{
    struct driver *driver = ctx;
    struct convert_out out;

    convert_entry_out(entry, &out);
    out.message.job = entry->job;
    out.message.generation = entry->generation;
    if (peer_port_send(driver->peer_port, node, &out.message) != 0) {
        /* A node that is down has no ranks of a living job: it misses nothing that it needs. */
        log_msg(LOG_LEVEL_DEBUG, "%s is not told of a control entry: it is down",
                driver->names[node]);
    }
}

/* Takes in a job before the engine hears that it is formed. */
static void log_on_committed(void *ctx, const struct entry *entry)
{
    struct driver *driver = ctx;

    driver_feed(driver, &(struct event){
                            .kind = EVENT_COMMITTED, .now_ns = driver_now(driver), .entry = entry});
}

const struct control_log_ops driver_log_ops = {.send = log_on_send, .committed = log_on_committed};
