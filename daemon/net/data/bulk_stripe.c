/*
 * A stripe's thread: receives what has come, acknowledges it, sends again what is due, and then new
 * frames while peers have credit. Acknowledgements have a connection of their own: behind frames
 * they would hold up the other side by as long as those take, and both sides are full most of the
 * time. For the same reason libzmq is given few frames at a time.
 *
 * ZMQ_FD says "something changed" once, and any zmq call on the socket may consume that; so a
 * socket is asked for ZMQ_EVENTS, which is a system call or two, after its fd spoke and after each
 * call, and the thread sleeps only after a round without progress. The sleep is epoll's: zmq_poll()
 * with many items is not safe in libzmq 4.3.4. It ends after a while also if an edge was missed;
 * such rescues are counted, as zsock.h has them.
 *
 * Failure modes: a peer that does not read gives no more credit, its sends wait, the others go on.
 * A peer that is gone has no pipe (ZMQ_IMMEDIATE): likewise, until bulk_peer() says that it is
 * lost.
 */
#include "daemon/base/err.h"
#include "daemon/host/tcp.h"
#include "daemon/math/checksum.h"
#include "daemon/net/data/bulk_message.h"
#include "daemon/net/data/bulk_private.h"
#include "daemon/net/zmq/curve.h"
#include "daemon/net/zmq/zsock.h"

#include <errno.h>
#include <seqsync/status.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <unistd.h>
#include <zmq.h>

#define RECEIVE_BUDGET 8 /* frames before others have their turn */
#define ACKNOWLEDGE_AFTER (BULK_CREDITS / 4)
#define UNDER_WAY_MAX 16 /* new frames wait while so many are not acknowledged, see next_peer() */
#define BURST_FRAMES 2   /* see burst_allows() */
#define BURST_NS BULK_STUCK_NS
#define BURST_URGENT_NS (10 * LOOP_NS_PER_MS)
#define KEPT_MAX BULK_CREDITS /* messages that wait to be read where they are */
#define KEPT_ALIGNMENT 8      /* of every type; libzmq puts short ones anywhere */
#define RENEW_NS (2 * (BULK_CONNECT_MS + 500) * LOOP_NS_PER_MS) /* see peer_renew() */
#define UNTAKEN_NS (TCP_UNTAKEN_MS * LOOP_NS_PER_MS)
#define SLEEP_MS_MAX 1000
#define SLEEP_MS_OVERDUE 20
#define HEARTBEAT_NS (SLEEP_MS_MAX / 2 * LOOP_NS_PER_MS) /* at least, and so at most a sleep */

void stripe_wake(struct stripe *stripe)
{
    const uint64_t one = 1;
    /* The counter of an eventfd cannot overflow here, and any other failure would only delay. */
    (void)!write(stripe->wake, &one, sizeof(one));
}

static int socket_events(void *socket)
{
    int events = 0;
    size_t size = sizeof(events);

    return zmq_getsockopt(socket, ZMQ_EVENTS, &events, &size) == 0 ? events : 0;
}

/* A damaged header must not do harm either, so it is part of the checksum. @payload: that of the
 * payload. */
static uint64_t frame_checksum(const struct bulk_header *header, uint64_t payload)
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

static uint32_t ack_checksum(const struct bulk_ack *ack)
{
    struct bulk_ack zero = *ack;
    uint8_t bytes[BULK_ACK_BYTES];

    zero.checksum = 0;
    bulk_ack_encode(&zero, bytes);
    return (uint32_t)checksum_xxh3(bytes, sizeof(bytes));
}

/* ---- sending ---- */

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

/* 0, -EAGAIN without room, or another negative errno: then nothing was sent. */
static int slot_send(struct stripe *stripe, struct stripe_peer *peer, struct bulk_slot *slot)
{
    uint8_t header[BULK_HEADER_BYTES];
    zmq_msg_t payload;

    if (!window_may_send(&peer->window)) {
        return -EAGAIN;
    }
    peer->changed = true; /* any call may consume what libzmq has to tell */
    if (slot->header.length == 0) {
        zmq_msg_init(&payload);
    } else {
        window_hold(slot);
        if (zmq_msg_init_data(&payload, (void *)(uintptr_t)slot->data, slot->header.length,
                              frame_on_free, slot) != 0) {
            window_release(slot, bulk_send_unref);
            return err_origin(-ENOMEM);
        }
    }
    if (slot->voided) {
        slot->header.checksum = frame_checksum(&slot->header, checksum_xxh3(NULL, 0));
    }
    bulk_header_encode(&slot->header, header);
    if (zmq_send(peer->push, header, sizeof(header), ZMQ_DONTWAIT | ZMQ_SNDMORE) < 0 ||
        zmq_msg_send(&payload, peer->push, ZMQ_DONTWAIT) < 0) {
        const int r = -zmq_errno();
        zmq_msg_close(&payload);
        return r;
    }
    atomic_fetch_add(&stripe->bulk->sent_bytes, slot->header.length);
    return 0;
}

static bool send_again(struct stripe *stripe, struct stripe_peer *peer, uint64_t now_ns)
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
    const uint64_t for_ns = order >> BULK_ORDER_BITS == 0 ? BURST_URGENT_NS : BURST_NS;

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
static bool send_new(struct stripe *stripe, uint64_t now_ns)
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
        slot->header.checksum =
            frame_checksum(&slot->header, payload_checksum(&stripe->sent, &slot->header, cut.data));
        if (slot_send(stripe, peer, slot) < 0) {
            slot->resend = true; /* it is counted already, so it goes as one that was lost */
            break;
        }
        progress = true;
    }
    return progress;
}

static bool send_acknowledgement(struct stripe *stripe, struct stripe_peer *peer)
{
    const struct bulk_config *config = &stripe->bulk->config;
    uint8_t bytes[BULK_ACK_BYTES];
    struct bulk_ack ack = {.incarnation = config->incarnation,
                           .stripe = (uint8_t)stripe->index,
                           .node = (uint16_t)config->node};

    if (!peer->acknowledge || !peer->has_back) {
        return false;
    }
    peer->changed = true;
    const bool is_more = inbound_acknowledge(&peer->inbound, &ack);
    ack.part = stripe_meter_part(stripe, (uint32_t)(peer - stripe->peers));
    ack.checksum = ack_checksum(&ack);
    bulk_ack_encode(&ack, bytes);
    if (zmq_send(peer->back, bytes, sizeof(bytes), ZMQ_DONTWAIT) < 0) {
        return false;
    }
    peer->acknowledge = is_more;
    return true;
}

static void send_heartbeat(struct stripe *stripe, uint32_t node, uint64_t now_ns)
{
    const struct bulk_config *config = &stripe->bulk->config;
    struct stripe_peer *peer = &stripe->peers[node];

    if (!config->heartbeats || !peer->has_back || now_ns < peer->beat_ns + HEARTBEAT_NS ||
        atomic_load(&stripe->bulk->peers[node].incarnation) == 0) {
        return;
    }
    uint8_t bytes[BULK_ACK_BYTES];
    struct bulk_ack beat = {.incarnation = config->incarnation,
                            .cumulative = config->stripes,
                            .stripe = (uint8_t)stripe->index,
                            .node = (uint16_t)config->node,
                            .part = 1};
    peer->beat_ns = now_ns;
    peer->changed = true;
    beat.checksum = ack_checksum(&beat);
    bulk_ack_encode(&beat, bytes);
    (void)zmq_send(peer->back, bytes, sizeof(bytes), ZMQ_DONTWAIT);
}

/* ---- receiving ---- */

/* The sender that the connection was authenticated as must be the one that the frame names. */
static bool frame_is_from(const struct bulk *bulk, zmq_msg_t *part, uint32_t node)
{
    if (node >= bulk->config.node_count || node == bulk->config.node) {
        return false;
    }
    return curve_is_from(bulk->config.curve, part, node);
}

static void report_broken(struct bulk *bulk, struct bulk_report *report, uint64_t job,
                          uint32_t node, int32_t code, const char *text)
{
    if (report == NULL) {
        /* Whole, or broken, already: the job goes on, or ends, all the same. */
        atomic_fetch_add(&bulk->rejected_frames, 1);
        return;
    }
    report->broken = true;
    report->job = job;
    report->node = node;
    report->code = code;
    report->text = text;
    bulk_report_push(bulk, report);
}

/* libzmq tells of a frame only when it is whole, and most transfers are one frame: the time that it
 * took is worked out, from how fast the link is the other way. */
static uint64_t report_begun_ns(const struct bulk_report *report, const struct stripe_peer *peer)
{
    const uint64_t wire_ns = window_wire_ns(&peer->window, report->first_bytes);

    return report->first_ns > wire_ns ? report->first_ns - wire_ns : 0;
}

static void report_arrival(struct stripe *stripe, struct bulk_report *report,
                           const struct bulk_header *header, zmq_msg_t *payload)
{
    const uint64_t begun_ns = report_begun_ns(report, &stripe->peers[header->node]);
    struct bulk *bulk = stripe->bulk;
    struct bulk_message *message = report->arrival.message;

    report->broken = false;
    report->arrival = (struct bulk_arrival){.key = {.job = header->job,
                                                    .id = header->id,
                                                    .part = header->part,
                                                    .piece = header->piece,
                                                    .kind = header->kind,
                                                    .node = header->node},
                                            .step = header->step,
                                            .bytes = header->total,
                                            .begun_ns = begun_ns,
                                            .count = header->count,
                                            .message = message,
                                            .part = header->part,
                                            .node = header->node,
                                            .nonfinite = (header->flags & BULK_NONFINITE) != 0};
    if (message != NULL) {
        message->key = report->arrival.key;
        message->step = header->step;
        bulk_message_keep(message, payload, &bulk->kept);
    }
    bulk_report_push(bulk, report);
}

/* A frame that did not come before, and is whole. */
static void frame_place(struct stripe *stripe, const struct bulk_header *header, zmq_msg_t *payload)
{
    struct bulk *bulk = stripe->bulk;
    const void *data = zmq_msg_data(payload);
    const bool may_keep =
        (uintptr_t)data % KEPT_ALIGNMENT == 0 && atomic_load(&bulk->kept) < KEPT_MAX;
    struct bulk_report *report = NULL;
    const char *text = NULL;

    if (header->kind == BULK_VOID) {
        return;
    }
    const int r = bulk_table_place(&bulk->table, header, data, may_keep, &report, &text);
    if (r == BULK_TABLE_UNEXPECTED) {
        atomic_fetch_add(&bulk->unexpected_frames, 1);
    } else if (r == BULK_TABLE_BROKEN) {
        report_broken(bulk, report, header->job, header->node, SEQSYNC_ERR_PROTOCOL, text);
    } else {
        atomic_fetch_add(&bulk->received_bytes, header->length);
        if (report != NULL) {
            report_arrival(stripe, report, header, payload);
        }
    }
}

/* A frame came that was taken before. If that goes on for as long as a reader may stand still, its
 * sender does not hear what is acknowledged. */
static void receive_twice(struct stripe *stripe, uint32_t node)
{
    struct stripe_peer *peer = &stripe->peers[node];
    const uint64_t now_ns = loop_now_ns();

    atomic_fetch_add(&stripe->bulk->duplicate_frames, 1);
    peer->acknowledge = true;
    if (now_ns >= peer->twice_ns + 2 * BULK_RETRY_NS_MAX) {
        peer->deaf_ns = now_ns; /* the first one for long */
    }
    peer->twice_ns = now_ns;
    if (now_ns >= peer->deaf_ns + UNTAKEN_NS && peer->back != NULL) {
        peer->deaf_ns = now_ns;
        (void)stripe_renew(stripe, node, &peer->back);
    }
}

static void receive_frame(struct stripe *stripe, const struct bulk_header *header,
                          zmq_msg_t *payload, uint64_t now_ns)
{
    struct bulk *bulk = stripe->bulk;
    struct stripe_peer *peer = &stripe->peers[header->node];

    if (frame_checksum(header, checksum_xxh3(zmq_msg_data(payload), header->length)) !=
        header->checksum) {
        if (inbound_has(&peer->inbound, header)) {
            /* Sent again for want of an acknowledgement, when its memory was the next step's. */
            receive_twice(stripe, header->node);
            return;
        }
        atomic_fetch_add(&bulk->checksum_errors, 1);
        peer->acknowledge |= inbound_damage(&peer->inbound, header);
        return;
    }
    if (header->incarnation != atomic_load(&bulk->peers[header->node].incarnation)) {
        /* Late, or early: the peer is not up for us yet, and sends it again. */
        atomic_fetch_add(&bulk->unexpected_frames, 1);
        return;
    }
    switch (inbound_classify(&peer->inbound, header)) {
    case INBOUND_NEW:
        frame_place(stripe, header, payload);
        inbound_take(&peer->inbound, header->sequence);
        inbound_defer(&peer->inbound, header, now_ns);
        stripe_meter_receive(stripe, header);
        peer->acknowledge |= peer->inbound.unacknowledged >= ACKNOWLEDGE_AFTER;
        return;
    case INBOUND_DUPLICATE:
        receive_twice(stripe, header->node);
        return;
    case INBOUND_STALE:
        atomic_fetch_add(&bulk->unexpected_frames, 1);
        return;
    case INBOUND_BEYOND:
        atomic_fetch_add(&bulk->rejected_frames, 1);
        return;
    }
}

static void receive_acknowledgement(struct stripe *stripe, const struct bulk_ack *ack,
                                    uint64_t now_ns)
{
    struct bulk *bulk = stripe->bulk;
    struct bulk_send *broken;

    if (ack_checksum(ack) != ack->checksum) {
        atomic_fetch_add(&bulk->checksum_errors, 1);
        return;
    }
    if (ack->sender == 0) {
        atomic_store(&bulk->peers[ack->node].stripes, (uint32_t)ack->cumulative);
        return;
    }
    if (ack->incarnation != atomic_load(&bulk->peers[ack->node].incarnation)) {
        atomic_fetch_add(&bulk->unexpected_frames, 1);
        return;
    }
    struct bulk_window *window = &stripe->peers[ack->node].window;
    const uint64_t before = window->acknowledged_bytes;
    if (window_acknowledge(window, ack, now_ns, bulk_send_unref, &broken) > 0) {
        stripe_meter_take(stripe, ack->node, window->acknowledged_bytes - before, ack->part,
                          now_ns);
    }
    if (broken != NULL && !atomic_exchange(&broken->reported, true)) {
        report_broken(bulk, &broken->report, broken->header.job, ack->node, SEQSYNC_ERR_CHECKSUM,
                      "the checksum of a frame does not fit its payload, however often it is "
                      "sent: it is damaged on the way, or a worker wrote to what it had published");
    }
}

/* One message; -EAGAIN without any. Parts beyond the second are counted and dropped. */
static int receive_parts(void *pull, zmq_msg_t parts[2], int *ret_count)
{
    int n = 0;
    bool more = true;

    while (more) {
        zmq_msg_t extra;
        zmq_msg_t *part = n < 2 ? &parts[n] : &extra;
        if (n >= 2) {
            zmq_msg_init(&extra);
        }
        /* A message is here whole or not at all, so only the first part may find nothing. */
        while (zmq_msg_recv(part, pull, ZMQ_DONTWAIT) < 0) {
            if (zmq_errno() != EINTR) {
                return -zmq_errno();
            }
        }
        more = zmq_msg_more(part) != 0;
        n++;
        if (n > 2) {
            zmq_msg_close(&extra);
        }
    }
    *ret_count = n;
    return 0;
}

static bool receive_one(struct stripe *stripe, uint64_t now_ns)
{
    struct bulk *bulk = stripe->bulk;
    struct bulk_header header;
    struct bulk_ack ack;
    zmq_msg_t parts[2];
    int n = 0;

    zmq_msg_init(&parts[0]);
    zmq_msg_init(&parts[1]);
    const int r = receive_parts(stripe->pull, parts, &n);
    const uint8_t *first = zmq_msg_data(&parts[0]);
    if (r == 0 && n == 2 &&
        bulk_header_decode(first, zmq_msg_size(&parts[0]), zmq_msg_size(&parts[1]), &header) ==
            NULL &&
        header.stripe == stripe->index && frame_is_from(bulk, &parts[1], header.node)) {
        atomic_fetch_or(&bulk->peers[header.node].heard, 1u << stripe->index);
        receive_frame(stripe, &header, &parts[1], now_ns);
    } else if (r == 0 && n == 1 && bulk_ack_decode(first, zmq_msg_size(&parts[0]), &ack) == NULL &&
               ack.stripe == stripe->index && frame_is_from(bulk, &parts[0], ack.node)) {
        atomic_fetch_or(&bulk->peers[ack.node].heard, 1u << stripe->index);
        receive_acknowledgement(stripe, &ack, now_ns);
    } else if (r == 0) {
        atomic_fetch_add(&bulk->rejected_frames, 1);
    }
    zmq_msg_close(&parts[0]);
    zmq_msg_close(&parts[1]);
    return r == 0;
}

/* ---- the thread ---- */

/* By sockets of its own: one that is disconnected and connected anew takes messages for the old
 * connection until libzmq's threads have ended that. */
static void peer_restart(struct stripe *stripe, uint32_t node, uint32_t epoch)
{
    struct stripe_peer *peer = &stripe->peers[node];

    peer->epoch = epoch;
    peer->acknowledge = false;
    peer->has_pipe = false;
    peer->has_back = false;
    peer->whole_ns = loop_now_ns();
    window_restart(&peer->window, bulk_send_unref);
    stripe_meter_take(stripe, node, 0, 0, 0);
    stripe_disconnect(peer);
    (void)stripe_connect(stripe, node); /* without descriptors, say, the next round tries again */
}

static bool send_is_cancelled(const struct bulk_send *send)
{
    return atomic_load(&send->cancelled);
}

/* Lets go of the memory of sends that were cancelled since the last time. */
static void stripe_void(struct stripe *stripe)
{
    const uint32_t cancels = atomic_load(&stripe->bulk->cancels);

    if (cancels == stripe->cancels) {
        return;
    }
    stripe->cancels = cancels;
    for (uint32_t node = 0; node < stripe->bulk->config.node_count; node++) {
        if (node != stripe->bulk->config.node) {
            window_void(&stripe->peers[node].window, send_is_cancelled, bulk_send_unref);
        }
    }
}

/* Its limit is never reached, so a socket that takes nothing has no connection. True if it has a
 * new one. */
static bool pipe_is_new(void *socket, bool *has_pipe)
{
    const bool had_pipe = *has_pipe;

    *has_pipe = (socket_events(socket) & ZMQ_POLLOUT) != 0;
    return *has_pipe && !had_pipe;
}

static void peer_look(struct stripe_peer *peer)
{
    if (pipe_is_new(peer->push, &peer->has_pipe)) {
        window_reconnected(&peer->window);
    }
    if (pipe_is_new(peer->back, &peer->has_back)) {
        /* The last one may have been lost with the connection before. */
        peer->acknowledge |= peer->inbound.sender != 0;
    }
    peer->changed = false;
}

/*
 * libzmq connects again by itself, but not to a peer that broke the protocol: so it takes a
 * handshake that came damaged, or was another's whose port it was for a while. And where the length
 * of a message came damaged, the other side may wait for the rest of it for ever.
 */
static void peer_renew(struct stripe *stripe, uint32_t node, uint64_t now_ns)
{
    struct stripe_peer *peer = &stripe->peers[node];
    const bool is_up = atomic_load(&stripe->bulk->peers[node].incarnation) != 0;

    if (!is_up || (peer->has_pipe && peer->has_back)) {
        peer->whole_ns = now_ns;
    }
    if (window_under_way(&peer->window) == 0 || peer->taken != peer->window.base) {
        peer->taken = peer->window.base;
        peer->taken_ns = now_ns;
    }
    const bool broken = now_ns >= peer->whole_ns + RENEW_NS;
    if ((broken && !peer->has_pipe) || now_ns >= peer->taken_ns + UNTAKEN_NS) {
        peer->taken_ns = now_ns;
        (void)stripe_renew(stripe, node, &peer->push); /* or the next time */
    }
    if (broken && !peer->has_back) {
        (void)stripe_renew(stripe, node, &peer->back);
    }
    if (broken) {
        peer->whole_ns = now_ns;
    }
}

static bool stripe_serve(struct stripe *stripe, uint32_t node, uint64_t now_ns)
{
    struct stripe_peer *peer = &stripe->peers[node];
    const uint32_t epoch = bulk_queue_epoch(&stripe->bulk->peers[node].queue);

    if (epoch != peer->epoch || (peer->push == NULL && peer->endpoint[0] != '\0')) {
        peer_restart(stripe, node, epoch);
    }
    if (peer->push == NULL) {
        return false;
    }
    if (peer->changed) {
        peer_look(peer);
    }
    peer_renew(stripe, node, now_ns);
    send_heartbeat(stripe, node, now_ns);
    const bool progress = send_acknowledgement(stripe, peer);
    if (!peer->has_pipe) {
        return progress;
    }
    return send_again(stripe, peer, now_ns) || progress;
}

static bool stripe_receive(struct stripe *stripe, uint64_t now_ns)
{
    for (int i = 0; i < RECEIVE_BUDGET; i++) {
        if (!receive_one(stripe, now_ns)) {
            /* All is read: say so, before the sender has to wait for it. */
            for (uint32_t node = 0; node < stripe->bulk->config.node_count; node++) {
                struct stripe_peer *peer = &stripe->peers[node];
                peer->acknowledge |= inbound_deadline_ns(&peer->inbound) <= now_ns;
            }
            return i > 0;
        }
    }
    return true;
}

/* @ns, if that is still to come and before @deadline_ns. */
static uint64_t sooner_ns(uint64_t deadline_ns, uint64_t ns, uint64_t now_ns)
{
    return ns > now_ns && ns < deadline_ns ? ns : deadline_ns;
}

static int sleep_ms(const struct stripe *stripe, uint64_t now_ns)
{
    /* What is overdue waits for libzmq to let go of it, or for a connection. */
    const uint64_t overdue_ns = now_ns + SLEEP_MS_OVERDUE * LOOP_NS_PER_MS;
    uint64_t deadline_ns = now_ns + SLEEP_MS_MAX * LOOP_NS_PER_MS;

    for (uint32_t node = 0; node < stripe->bulk->config.node_count; node++) {
        const struct stripe_peer *peer = &stripe->peers[node];
        const uint64_t ns = window_deadline_ns(&peer->window, now_ns);
        deadline_ns = sooner_ns(deadline_ns, ns > overdue_ns ? ns : overdue_ns, now_ns);
        deadline_ns = sooner_ns(deadline_ns, inbound_deadline_ns(&peer->inbound), now_ns);
    }
    if (stripe->burst_frames > 0) {
        deadline_ns = sooner_ns(deadline_ns, stripe->burst_ns + BURST_URGENT_NS, now_ns);
        deadline_ns = sooner_ns(deadline_ns, stripe->burst_ns + BURST_NS, now_ns);
    }
    return (int)((deadline_ns - now_ns) / LOOP_NS_PER_MS) + 1;
}

/* After a sleep that nothing has ended: what a socket had all the while was missed, and only the
 * thread's deadline has saved it. */
static void stripe_count_rescues(struct stripe *stripe)
{
    uint32_t rescues = zsock_is_silent_about(stripe->pull, ZMQ_POLLIN) ? 1 : 0;

    for (uint32_t node = 0; node < stripe->bulk->config.node_count; node++) {
        struct stripe_peer *peer = &stripe->peers[node];
        if (peer->push == NULL || (peer->has_pipe && peer->has_back)) {
            continue;
        }
        rescues += !peer->has_pipe && zsock_is_silent_about(peer->push, ZMQ_POLLOUT) ? 1 : 0;
        rescues += !peer->has_back && zsock_is_silent_about(peer->back, ZMQ_POLLOUT) ? 1 : 0;
        peer->changed = true; /* the question may have taken the signal off the fd */
    }
    atomic_fetch_add(&stripe->bulk->rescues, rescues);
}

/* Notes which connections have something to tell, and lets the thread sleep for @ms at most until
 * there is something to do. */
static void stripe_wait(struct stripe *stripe, int ms)
{
    struct epoll_event events[16]; /* what does not fit comes the next time */
    const int count = epoll_wait(stripe->poll, events, 16, ms);

    for (int i = 0; i < count; i++) {
        if (events[i].data.u32 != STRIPE_WATCH_OTHER) {
            stripe->peers[events[i].data.u32].changed = true;
        }
    }
    if (count == 0 && ms > 0) {
        stripe_count_rescues(stripe);
    }
}

static void *stripe_main(void *arg)
{
    struct stripe *stripe = arg;
    struct bulk *bulk = stripe->bulk;
    char name[16]; /* for top and perf */

    snprintf(name, sizeof(name), "bulk-%u", stripe->index);
    (void)pthread_setname_np(pthread_self(), name);
    while (!atomic_load(&bulk->stopping)) {
        const uint64_t now_ns = loop_now_ns();
        stripe_void(stripe);
        bool progress = stripe_receive(stripe, now_ns);
        for (uint32_t node = 0; node < bulk->config.node_count; node++) {
            if (node != bulk->config.node) {
                progress |= stripe_serve(stripe, node, now_ns);
            }
        }
        progress |= send_new(stripe, now_ns);
        stripe_wait(stripe, progress ? 0 : sleep_ms(stripe, now_ns));
    }
    for (uint32_t node = 0; node < bulk->config.node_count; node++) {
        if (node != bulk->config.node) {
            window_restart(&stripe->peers[node].window, bulk_send_unref);
        }
    }
    return NULL;
}

/* ---- life ---- */

static int stripe_start(struct stripe *stripe)
{
    sigset_t all, before;

    /* Signals are the loop's. */
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    const int r = pthread_create(&stripe->thread, NULL, stripe_main, stripe);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    stripe->running = r == 0;
    return r == 0 ? 0 : err_origin(-r);
}

int stripe_open(struct stripe *stripe, struct bulk *bulk, uint32_t index, char *ret_text,
                size_t size)
{
    const struct bulk_config *config = &bulk->config;

    *stripe =
        (struct stripe){.bulk = bulk, .index = index, .wake = -1, .poll = -1, .lock = LOCK_NULL};
    snprintf(ret_text, size, "out of memory or descriptors for the bulk sockets");
    stripe->peers = calloc(config->node_count, sizeof(*stripe->peers));
    stripe->wake = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    stripe->poll = epoll_create1(EPOLL_CLOEXEC);
    if (stripe->peers == NULL || stripe->wake < 0 || stripe->poll < 0) {
        return err_origin(stripe->peers == NULL ? -ENOMEM : -errno);
    }
    /* Each write is an edge, so it need never be read. */
    struct epoll_event event = {.events = EPOLLIN | EPOLLET, .data.u32 = STRIPE_WATCH_OTHER};
    if (epoll_ctl(stripe->poll, EPOLL_CTL_ADD, stripe->wake, &event) != 0) {
        return err_origin(-errno);
    }
    int r = stripe_listen(stripe, ret_text, size);
    for (uint32_t node = 0; node < config->node_count && r == 0; node++) {
        window_init(&stripe->peers[node].window, stripe, config->incarnation, index);
        if (node != config->node) {
            snprintf(ret_text, size, "cannot make a bulk socket to %s at %s", config->names[node],
                     config->endpoints[node]);
            r = stripe_connect(stripe, node);
        }
    }
    if (r == 0) {
        snprintf(ret_text, size, "cannot start the bulk threads");
        r = stripe_start(stripe);
    }
    return err_trace(r);
}

void stripe_close(struct stripe *stripe)
{
    if (stripe->bulk == NULL) {
        return; /* never opened */
    }
    if (stripe->running) {
        stripe_wake(stripe);
        pthread_join(stripe->thread, NULL);
        stripe->running = false;
    }
    stripe_unlisten(stripe);
    for (uint32_t node = 0; stripe->peers != NULL && node < stripe->bulk->config.node_count;
         node++) {
        stripe_disconnect(&stripe->peers[node]);
    }
}

void stripe_free(struct stripe *stripe)
{
    if (stripe->bulk == NULL) {
        return;
    }
    if (stripe->poll >= 0) {
        close(stripe->poll);
    }
    if (stripe->wake >= 0) {
        close(stripe->wake);
    }
    free(stripe->peers);
    *stripe = (struct stripe){.wake = -1, .poll = -1, .lock = LOCK_NULL};
}
