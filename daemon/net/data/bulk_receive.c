/* What a stripe's thread receives: frames, acknowledgements and heartbeats. */
#include "daemon/math/checksum.h"
#include "daemon/net/data/bulk_message.h"
#include "daemon/net/data/bulk_private.h"
#include "daemon/net/zmq/curve.h"
#include "proto/zmq/frame_limit.h"

#include <errno.h>
#include <seqsync/status.h>
#include <zmq.h>

#define RECEIVE_BUDGET 8 /* frames before others have their turn */
#define ACKNOWLEDGE_AFTER (BULK_CREDITS / 4)
#define KEPT_MAX BULK_CREDITS /* messages that wait to be read where they are */
#define KEPT_ALIGNMENT 8      /* of every type; libzmq puts short ones anywhere */
#define PARTS_MAX (1 + RECORD_PARTS_MAX)

static_assert(PARTS_MAX <= FRAME_LIMIT_PARTS, "the longest message must not end a connection");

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

/* A frame that did not come before, in @parts from its header on. False if it is forged. */
static bool frame_place(struct stripe *stripe, const struct bulk_header *header, zmq_msg_t *parts)
{
    struct bulk *bulk = stripe->bulk;
    zmq_msg_t *payload = &parts[1];
    const void *data = zmq_msg_data(payload);
    const bool may_keep =
        (uintptr_t)data % KEPT_ALIGNMENT == 0 && atomic_load(&bulk->kept) < KEPT_MAX;
    struct bulk_report *report = NULL;
    const char *text = NULL;

    if (header->kind == BULK_VOID) {
        return true;
    }
    int r;
    if (bulk->keys != NULL) {
        struct record_reader reader =
            record_read_begin(&stripe->peers[header->node].opening[DATA_FRAMES],
                              zmq_msg_data(&parts[0]), BULK_HEADER_BYTES, payload);
        r = bulk_table_decrypt(&bulk->table, header, &reader, &report, &text);
    } else {
        r = bulk_table_place(&bulk->table, header, data, may_keep, &report, &text);
    }
    if (r == BULK_TABLE_UNEXPECTED) {
        atomic_fetch_add(&bulk->unexpected_frames, 1);
    } else if (r == BULK_TABLE_BROKEN) {
        report_broken(bulk, report, header->job, header->node, SEQSYNC_ERR_PROTOCOL, text);
    } else if (r == 0) {
        atomic_fetch_add(&bulk->received_bytes, header->length);
        if (report != NULL) {
            report_arrival(stripe, report, header, payload);
        }
    }
    return r != BULK_TABLE_FORGED;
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
    if (now_ns >= peer->deaf_ns + BULK_UNTAKEN_NS && peer->back != NULL) {
        peer->deaf_ns = now_ns;
        (void)stripe_renew(stripe, node, &peer->back);
    }
}

static void receive_damaged(struct stripe *stripe, const struct bulk_header *header)
{
    struct stripe_peer *peer = &stripe->peers[header->node];

    atomic_fetch_add(&stripe->bulk->checksum_errors, 1);
    peer->acknowledge |= inbound_damage(&peer->inbound, header);
}

static void receive_frame(struct stripe *stripe, const struct bulk_header *header, zmq_msg_t *parts,
                          uint64_t now_ns)
{
    struct bulk *bulk = stripe->bulk;
    struct stripe_peer *peer = &stripe->peers[header->node];

    if (bulk->keys == NULL &&
        bulk_frame_checksum(header, checksum_xxh3(zmq_msg_data(&parts[1]), header->length)) !=
            header->checksum) {
        if (inbound_has(&peer->inbound, header)) {
            /* Sent again for want of an acknowledgement, when its memory was the next step's. */
            receive_twice(stripe, header->node);
            return;
        }
        receive_damaged(stripe, header);
        return;
    }
    if (header->incarnation != atomic_load(&bulk->peers[header->node].incarnation)) {
        /* Late, or early: the peer is not up for us yet, and sends it again. */
        atomic_fetch_add(&bulk->unexpected_frames, 1);
        return;
    }
    switch (inbound_classify(&peer->inbound, header)) {
    case INBOUND_NEW:
        if (!frame_place(stripe, header, parts)) {
            receive_damaged(stripe, header);
            return;
        }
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

    if (bulk_ack_checksum(ack) != ack->checksum) {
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

/* One message; -EAGAIN without any. Parts beyond PARTS_MAX are counted and dropped. */
static int receive_parts(void *pull, zmq_msg_t parts[PARTS_MAX + 1], size_t *ret_count)
{
    for (bool more = true; more; ++*ret_count) {
        zmq_msg_t *part = &parts[*ret_count < PARTS_MAX ? *ret_count : PARTS_MAX];
        /* A message is here whole or not at all, so only the first part may find nothing. */
        while (zmq_msg_recv(part, pull, ZMQ_DONTWAIT) < 0) {
            if (zmq_errno() != EINTR) {
                return -zmq_errno();
            }
        }
        more = zmq_msg_more(part) != 0;
    }
    return 0;
}

/* With keys, checks the tag of a header that says it is from @node; its fields were only decoded.
 */
static bool header_is_authentic(struct stripe *stripe, uint32_t node, enum data_role role,
                                zmq_msg_t *header, size_t bytes)
{
    struct bulk *bulk = stripe->bulk;
    const enum record_verdict verdict =
        bulk->keys == NULL ? RECORD_VALID
                           : record_verify(&stripe->peers[node].opening[role], bulk->keys, node,
                                           zmq_msg_data(header), bytes);

    if (verdict == RECORD_VALID) {
        atomic_fetch_or(&bulk->peers[node].heard, 1U << stripe->index);
    } else {
        atomic_fetch_add(verdict == RECORD_OLD ? &bulk->unexpected_frames : &bulk->rejected_frames,
                         1);
    }
    return verdict == RECORD_VALID;
}

static void receive_message(struct stripe *stripe, zmq_msg_t *parts, size_t count, uint64_t now_ns)
{
    struct bulk *bulk = stripe->bulk;
    const size_t trailer = bulk->keys != NULL ? RECORD_TRAILER_BYTES : 0;
    const size_t parts_max = bulk->keys != NULL ? PARTS_MAX : 2;
    const size_t bytes = zmq_msg_size(&parts[0]) > trailer ? zmq_msg_size(&parts[0]) - trailer : 0;
    const uint8_t *first = zmq_msg_data(&parts[0]);
    struct bulk_header header;
    struct bulk_ack ack;
    size_t payload_bytes = 0;

    for (size_t i = 1; i < count && count <= parts_max; i++) {
        payload_bytes += zmq_msg_size(&parts[i]);
    }
    if (count >= 2 && count <= parts_max &&
        bulk_header_decode(first, bytes, payload_bytes, &header) == NULL &&
        header.stripe == stripe->index && frame_is_from(bulk, &parts[1], header.node)) {
        if (header_is_authentic(stripe, header.node, DATA_FRAMES, &parts[0], bytes)) {
            receive_frame(stripe, &header, parts, now_ns);
        }
    } else if (count == 1 && bulk_ack_decode(first, bytes, &ack) == NULL &&
               ack.stripe == stripe->index && frame_is_from(bulk, &parts[0], ack.node)) {
        if (header_is_authentic(stripe, ack.node, DATA_ACKS, &parts[0], bytes)) {
            receive_acknowledgement(stripe, &ack, now_ns);
        }
    } else {
        atomic_fetch_add(&bulk->rejected_frames, 1);
    }
}

static bool receive_one(struct stripe *stripe, uint64_t now_ns)
{
    zmq_msg_t parts[PARTS_MAX + 1];
    size_t count = 0;

    for (size_t i = 0; i <= PARTS_MAX; i++) {
        zmq_msg_init(&parts[i]);
    }
    const int r = receive_parts(stripe->pull, parts, &count);
    if (r == 0) {
        receive_message(stripe, parts, count, now_ns);
    }
    for (size_t i = 0; i <= PARTS_MAX; i++) {
        zmq_msg_close(&parts[i]);
    }
    return r == 0;
}

bool stripe_receive(struct stripe *stripe, uint64_t now_ns)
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
