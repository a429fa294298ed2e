/* What a stripe's thread sends: frames, acknowledgements and heartbeats. */
#include "daemon/base/err.h"
#include "daemon/math/checksum.h"
#include "daemon/net/data/bulk_private.h"

#include <errno.h>
#include <stdlib.h>
#include <zmq.h>

#define UNDER_WAY_MAX 16 /* new frames wait while so many are not acknowledged, see next_peer() */
#define BURST_FRAMES 2   /* see burst_allows() */
#define HEARTBEAT_NS                                                                               \
    (BULK_SLEEP_MS_MAX / 2 * LOOP_NS_PER_MS) /* at least, and so at most a sleep                   \
                                              */

/* A damaged header must not do harm either, so it is part of the checksum. @payload: that of the
 * payload. */
uint64_t bulk_frame_checksum(const struct bulk_header *header, uint64_t payload)
{
    struct bulk_header summed = *header;
    uint8_t bytes[BULK_HEADER_BYTES];

    summed.checksum = payload;
    bulk_header_encode(&summed, bytes);
    return checksum_xxh3(bytes, sizeof(bytes));
}

/* Results go to all peers, one right after the other, and nobody writes to them meanwhile: they are
 * read for the first peer only. */
static uint64_t payload_checksum(struct stripe_sent *sent, const struct bulk_header *header,
                                 const uint8_t *data)
{
    const bool for_all = header->kind == BULK_RESULT;

    if (for_all && data == sent->data && header->length == sent->length &&
        header->job == sent->job && header->step == sent->step) {
        return sent->checksum;
    }
    const uint64_t checksum = checksum_xxh3(data, header->length);
    if (for_all) {
        *sent = (struct stripe_sent){.data = data,
                                     .length = header->length,
                                     .job = header->job,
                                     .step = header->step,
                                     .checksum = checksum};
    }
    return checksum;
}

uint32_t bulk_ack_checksum(const struct bulk_ack *ack)
{
    struct bulk_ack zero = *ack;
    uint8_t bytes[BULK_ACK_BYTES];

    zero.checksum = 0;
    bulk_ack_encode(&zero, bytes);
    return (uint32_t)checksum_xxh3(bytes, sizeof(bytes));
}

/* libzmq has let go of a frame's payload; called by its threads. */
static void frame_on_free(void *data, void *hint)
{
    struct bulk_slot *slot = hint;
    struct stripe *stripe = slot->window->owner;

    (void)data;
    stripe_meter_leave(stripe, slot);
    window_release(slot, bulk_send_unref);
    stripe_wake(stripe);
}

static void ciphertext_on_free(void *data, void *hint)
{
    free(data);
    frame_on_free(NULL, hint);
}

/* Makes a part whose release by libzmq lets go of the slot. */
static bool last_part_init(zmq_msg_t *part, struct bulk_slot *slot, void *data, size_t bytes,
                           zmq_free_fn *on_free)
{
    window_hold(slot);
    if (data == NULL || zmq_msg_init_data(part, data, bytes, on_free, slot) != 0) {
        window_release(slot, bulk_send_unref);
        return false;
    }
    return true;
}

/* The payload as it is, or room for its ciphertext. Counts the parts that must be closed. */
static bool parts_init(const struct stripe *stripe, struct bulk_slot *slot,
                       zmq_msg_t parts[RECORD_PARTS_MAX], uint32_t *ret_count)
{
    size_t left = slot->header.length;
    bool made = true;

    *ret_count = 0;
    if (left == 0) {
        zmq_msg_init(&parts[0]);
    } else if (stripe->bulk->keys == NULL) {
        made = last_part_init(&parts[0], slot, (void *)(uintptr_t)slot->data, left, frame_on_free);
    } else {
        for (; left > RECORD_PART_BYTES; left -= RECORD_PART_BYTES, ++*ret_count) {
            if (zmq_msg_init_size(&parts[*ret_count], RECORD_PART_BYTES) != 0) {
                return false;
            }
        }
        void *data = malloc(left);
        made = last_part_init(&parts[*ret_count], slot, data, left, ciphertext_on_free);
        if (!made) {
            free(data);
        }
    }
    *ret_count += made;
    return made;
}

/* Sends @bytes of @header, which has room for a trailer, and @parts; encrypts if there are keys. */
static int message_send(struct stripe *stripe, struct stripe_peer *peer, enum data_role role,
                        uint8_t *header, size_t bytes, const uint8_t *payload, zmq_msg_t *parts,
                        uint32_t count)
{
    void *socket = role == DATA_FRAMES ? peer->push : peer->back;

    peer->changed = true; /* any call may consume what libzmq has to tell */
    if (stripe->bulk->keys != NULL) {
        if (!record_seal(&peer->sealing[role], header, bytes, payload, parts, count)) {
            return err_origin(-ENOMEM);
        }
        bytes += RECORD_TRAILER_BYTES;
    }
    int r = zmq_send(socket, header, bytes, ZMQ_DONTWAIT | (count > 0 ? ZMQ_SNDMORE : 0));
    for (uint32_t i = 0; i < count && r >= 0; i++) {
        r = zmq_msg_send(&parts[i], socket, ZMQ_DONTWAIT | (i + 1 < count ? ZMQ_SNDMORE : 0));
    }
    return r < 0 ? -zmq_errno() : 0;
}

/* 0, -EAGAIN without room, or another negative errno: then nothing was sent. */
static int slot_send(struct stripe *stripe, struct stripe_peer *peer, struct bulk_slot *slot)
{
    uint8_t header[BULK_HEADER_BYTES + RECORD_TRAILER_BYTES];
    zmq_msg_t parts[RECORD_PARTS_MAX];
    uint32_t count = 0;

    if (!window_may_send(&peer->window)) {
        return -EAGAIN;
    }
    if (slot->voided) {
        slot->header.checksum = bulk_frame_checksum(&slot->header, checksum_xxh3(NULL, 0));
    }
    bulk_header_encode(&slot->header, header);
    const int r = parts_init(stripe, slot, parts, &count)
                      ? message_send(stripe, peer, DATA_FRAMES, header, BULK_HEADER_BYTES,
                                     slot->data, parts, count)
                      : err_origin(-ENOMEM);
    for (uint32_t i = 0; i < count; i++) {
        zmq_msg_close(&parts[i]); /* empty, if it was sent */
    }
    atomic_fetch_add(&stripe->bulk->sent_bytes, r == 0 ? slot->header.length : 0);
    return r;
}

static bool ack_send(struct stripe *stripe, struct stripe_peer *peer, struct bulk_ack *ack)
{
    uint8_t bytes[BULK_ACK_BYTES + RECORD_TRAILER_BYTES];

    ack->checksum = bulk_ack_checksum(ack);
    bulk_ack_encode(ack, bytes);
    return message_send(stripe, peer, DATA_ACKS, bytes, BULK_ACK_BYTES, NULL, NULL, 0) == 0;
}

bool stripe_send_again(struct stripe *stripe, struct stripe_peer *peer, uint64_t now_ns)
{
    bool progress = false;

    for (struct bulk_slot *slot; (slot = window_due(&peer->window, now_ns)) != NULL;) {
        if (slot_send(stripe, peer, slot) < 0) {
            break;
        }
        window_resent(slot, now_ns);
        atomic_fetch_add(&stripe->bulk->resent_frames, 1);
        progress = true;
    }
    return progress;
}

/*
 * After a pause, libzmq gets two frames, and then two for each that it lets go of: a link has
 * enough with that, and to check and copy sixteen megabytes would hold up what others begin at the
 * same time on these processors. A slow peer may keep the first ones: it holds up the others no
 * longer than one that is stuck, and keys, values and collectives (priority 0) for less.
 */
static bool burst_allows(const struct stripe *stripe, uint64_t order, uint32_t held,
                         uint64_t now_ns)
{
    const uint64_t for_ns = order >> BULK_ORDER_BITS == 0 ? BULK_BURST_URGENT_NS : BULK_BURST_NS;

    return now_ns >= stripe->burst_ns + for_ns || 2 * held < BURST_FRAMES + stripe->burst_frames;
}

/*
 * The peer whose turn it is, node_count = none. A frame that is cut belongs to this stripe until it
 * is acknowledged, so one without a connection takes none.
 *
 * Few frames are under way at a time, to all peers together: those that the network holds for the
 * same receiver would only wait there, or be dropped, and one fast connection costs the processors
 * less than many slow ones.
 */
static uint32_t next_peer(struct stripe *stripe, uint64_t now_ns)
{
    const uint32_t node_count = stripe->bulk->config.node_count;
    uint64_t first = UINT64_MAX;
    uint32_t next = node_count, under_way = 0, stuck = 0, held = 0;

    for (uint32_t node = 0; node < node_count; node++) {
        const struct stripe_peer *peer = &stripe->peers[node];
        const struct bulk_queue *queue = &stripe->bulk->peers[node].queue;
        const uint64_t order = bulk_queue_first(queue);
        if (peer->push == NULL || peer->epoch != bulk_queue_epoch(queue)) {
            continue;
        }
        const uint32_t frames = window_under_way(&peer->window);
        under_way += frames;
        stuck += window_is_stuck(&peer->window, now_ns) ? frames : 0;
        held += window_held(&peer->window);
        if (order < first && peer->has_pipe && window_has_room(&peer->window) &&
            window_may_send(&peer->window)) {
            first = order;
            next = node;
        }
    }
    if (under_way == 0) {
        stripe->burst_ns = now_ns;
        stripe->burst_frames = 0;
    }
    const bool may = under_way - stuck < UNDER_WAY_MAX && burst_allows(stripe, first, held, now_ns);
    return may ? next : node_count;
}

/*
 * Whether the frame that was just cut needs no acknowledgement of its own: the next one goes the
 * same way. Of several stripes, another may take that. And enough must be under way to the peer
 * that the link does not run dry meanwhile.
 */
static bool more_follows(const struct stripe *stripe, uint32_t node)
{
    const struct bulk *bulk = stripe->bulk;
    const uint64_t order = bulk_queue_first(&bulk->peers[node].queue);
    bool follows = bulk->config.stripes == 1 && order != UINT64_MAX &&
                   window_under_way(&stripe->peers[node].window) >= BULK_ACK_FRAMES;

    for (uint32_t other = 0; other < bulk->config.node_count && follows; other++) {
        follows = order <= bulk_queue_first(&bulk->peers[other].queue);
    }
    return follows;
}

/* New frames, in the order of their transfers, whomever they are for. */
bool stripe_send_new(struct stripe *stripe, uint64_t now_ns)
{
    struct bulk *bulk = stripe->bulk;
    bool progress = false;
    struct bulk_cut cut;

    for (uint32_t node; (node = next_peer(stripe, now_ns)) < bulk->config.node_count;) {
        struct stripe_peer *peer = &stripe->peers[node];
        if (!bulk_queue_cut(&bulk->peers[node].queue, peer->epoch, &cut, bulk_send_unref, stripe)) {
            continue; /* another stripe was faster, or the peer is another one now */
        }
        stripe->burst_frames++;
        cut.header.flags |= more_follows(stripe, node) ? BULK_MORE : 0;
        struct bulk_slot *slot = window_add(&peer->window, cut.send, cut.data, &cut.header, now_ns);
        if (window_under_way(&peer->window) == 1) {
            stripe_meter_begin(stripe, node, now_ns);
        }
        if (bulk->keys == NULL) {
            slot->header.checksum = bulk_frame_checksum(
                &slot->header, payload_checksum(&stripe->sent, &slot->header, cut.data));
        }
        if (slot_send(stripe, peer, slot) < 0) {
            slot->resend = true; /* it is counted already, so it goes as one that was lost */
            break;
        }
        progress = true;
    }
    return progress;
}

bool stripe_send_acknowledgement(struct stripe *stripe, struct stripe_peer *peer)
{
    const struct bulk_config *config = &stripe->bulk->config;
    struct bulk_ack ack = {.incarnation = config->incarnation,
                           .stripe = (uint8_t)stripe->index,
                           .node = (uint16_t)config->node};

    if (!peer->acknowledge || !peer->has_back) {
        return false;
    }
    const bool is_more = inbound_acknowledge(&peer->inbound, &ack);
    ack.part = stripe_meter_part(stripe, (uint32_t)(peer - stripe->peers));
    if (!ack_send(stripe, peer, &ack)) {
        return false;
    }
    peer->acknowledge = is_more;
    return true;
}

void stripe_send_heartbeat(struct stripe *stripe, uint32_t node, uint64_t now_ns)
{
    const struct bulk_config *config = &stripe->bulk->config;
    struct stripe_peer *peer = &stripe->peers[node];

    if (!config->heartbeats || !peer->has_back || now_ns < peer->beat_ns + HEARTBEAT_NS ||
        atomic_load(&stripe->bulk->peers[node].incarnation) == 0) {
        return;
    }
    struct bulk_ack beat = {.incarnation = config->incarnation,
                            .cumulative = config->stripes,
                            .stripe = (uint8_t)stripe->index,
                            .node = (uint16_t)config->node,
                            .part = 1};
    peer->beat_ns = now_ns;
    (void)ack_send(stripe, peer, &beat);
}
