#include "daemon/net/data/bulk_window.h"

#include "proto/wire.h"

#include <assert.h>
#include <string.h>

static struct bulk_slot *slot_of(struct bulk_window *window, uint64_t sequence)
{
    return &window->slots[sequence % BULK_CREDITS];
}

void window_init(struct bulk_window *window, void *owner, uint64_t sender, uint32_t stripe)
{
    *window = (struct bulk_window){.owner = owner,
                                   .base = 1,
                                   .next = 1,
                                   .sender = sender,
                                   .retry_ns = BULK_RETRY_NS_MIN,
                                   .session = 1,
                                   .stripe = stripe};
    for (uint32_t i = 0; i < BULK_CREDITS; i++) {
        window->slots[i].window = window;
        atomic_init(&window->slots[i].refs, 0);
    }
}

bool window_has_room(const struct bulk_window *window)
{
    return window->next - window->base < BULK_CREDITS &&
           atomic_load(&window->slots[window->next % BULK_CREDITS].refs) == 0;
}

uint32_t window_under_way(const struct bulk_window *window)
{
    return (uint32_t)(window->next - window->base);
}

/* When the oldest frame was sent, or the last acknowledgement came. */
static uint64_t heard_ns(const struct bulk_window *window)
{
    return window->slots[window->base % BULK_CREDITS].sent_ns;
}

bool window_is_stuck(const struct bulk_window *window, uint64_t now_ns)
{
    return window->base < window->next && now_ns >= heard_ns(window) + BULK_STUCK_NS;
}

struct bulk_slot *window_add(struct bulk_window *window, struct bulk_send *send,
                             const uint8_t *data, const struct bulk_header *header, uint64_t now_ns)
{
    assert(window_has_room(window));
    struct bulk_slot *slot = slot_of(window, window->next);

    if (window_under_way(window) == 0) {
        window->run_ns = now_ns;
        window->run_bytes = window->acknowledged_bytes;
    }
    slot->send = send;
    slot->data = data;
    slot->header = *header;
    slot->header.incarnation = window->sender;
    slot->header.sequence = window->next;
    slot->header.session = window->session;
    slot->header.stripe = (uint8_t)window->stripe;
    slot->sent_ns = now_ns;
    slot->order = window->order++;
    slot->first_order = slot->order;
    slot->damaged = 0;
    slot->acknowledged = false;
    slot->voided = false;
    slot->resend = false;
    atomic_store(&slot->refs, 1);
    window->next++;
    return slot;
}

static void slot_unref(struct bulk_slot *slot, window_unref_fn *unref)
{
    /* Read before the reference goes: afterwards the slot may be used again. */
    struct bulk_send *send = slot->send;
    void *owner = slot->window->owner;

    if (atomic_fetch_sub(&slot->refs, 1) == 1) {
        unref(owner, send);
    }
}

uint32_t window_held(const struct bulk_window *window)
{
    return atomic_load(&window->held);
}

void window_set_speed(struct bulk_window *window, uint64_t measured, uint64_t now_ns)
{
    const double bytes = (double)(window->acknowledged_bytes - window->run_bytes);
    const uint64_t shown =
        now_ns > window->run_ns ? (uint64_t)(1e9 * bytes / (double)(now_ns - window->run_ns)) : 0;

    window->bytes_per_second = measured > 0 && shown > measured ? shown : measured;
}

uint64_t window_wire_ns(const struct bulk_window *window, uint64_t bytes)
{
    return window->bytes_per_second == 0 ? 0 : bytes * 1000000000 / window->bytes_per_second;
}

bool window_may_send(const struct bulk_window *window)
{
    const uint64_t bytes = atomic_load(&window->held_bytes);

    return window_held(window) < BULK_HELD_MAX &&
           (bytes < 2 * WIRE_BULK_CHUNK_BYTES || window_wire_ns(window, bytes) < BULK_HELD_NS);
}

void window_hold(struct bulk_slot *slot)
{
    slot->held_bytes = slot->header.length;
    atomic_fetch_add(&slot->window->held_bytes, slot->held_bytes);
    atomic_fetch_add(&slot->window->held, 1);
    atomic_fetch_add(&slot->refs, 1);
}

void window_release(struct bulk_slot *slot, window_unref_fn *unref)
{
    struct bulk_window *window = slot->window;

    atomic_fetch_sub(&window->held_bytes, slot->held_bytes); /* while the slot is still ours */
    slot_unref(slot, unref);
    atomic_fetch_sub(&window->held, 1);
}

static bool slot_is_held(const struct bulk_slot *slot)
{
    return atomic_load(&slot->refs) > (slot->acknowledged || slot->voided ? 0U : 1U);
}

static bool slot_acknowledge(struct bulk_slot *slot, window_unref_fn *unref)
{
    if (slot->acknowledged) {
        return false;
    }
    slot->acknowledged = true;
    slot->resend = false;
    if (!slot->voided) {
        slot_unref(slot, unref);
    }
    return true;
}

/* Frames that a later one has overtaken were lost: a connection keeps its order, and libzmq is done
 * with them. */
static void mark_overtaken(struct bulk_window *window, uint64_t order)
{
    for (uint64_t s = window->base; s < window->next; s++) {
        struct bulk_slot *slot = slot_of(window, s);
        if (!slot->acknowledged && slot->order < order && !slot_is_held(slot)) {
            slot->resend = true;
        }
    }
}

static void mark_damaged(struct bulk_window *window, uint64_t sequence,
                         struct bulk_send **ret_broken)
{
    if (sequence < window->base || sequence >= window->next) {
        return;
    }
    struct bulk_slot *slot = slot_of(window, sequence);
    if (slot->acknowledged) {
        return;
    }
    slot->resend = true;
    slot->damaged++;
    if (slot->damaged > BULK_RESENDS_MAX && !slot->voided) {
        *ret_broken = slot->send;
    }
}

uint32_t window_acknowledge(struct bulk_window *window, const struct bulk_ack *ack, uint64_t now_ns,
                            window_unref_fn *unref, struct bulk_send **ret_broken)
{
    uint64_t order = 0;
    uint32_t count = 0;

    *ret_broken = NULL;
    if (ack->sender != window->sender || ack->session != window->session ||
        ack->cumulative >= window->next) {
        return 0;
    }
    for (uint64_t s = window->base; s < window->next; s++) {
        struct bulk_slot *slot = slot_of(window, s);
        const bool beyond = s > ack->cumulative;
        const bool named = beyond && s - ack->cumulative <= BULK_ACK_BITS &&
                           (ack->received >> (s - ack->cumulative - 1) & 1) != 0;
        if ((beyond && !named) || slot->acknowledged) {
            continue;
        }
        /* Which sending of it has arrived is not known. */
        order = slot->first_order > order ? slot->first_order : order;
        count += slot_acknowledge(slot, unref) ? 1 : 0;
        window->acknowledged_bytes += slot->header.length;
    }
    while (window->base < window->next && slot_of(window, window->base)->acknowledged) {
        window->base++;
    }
    if (count > 0) {
        window->retry_ns = BULK_RETRY_NS_MIN;
        mark_overtaken(window, order);
        /* The clock of what is left starts anew: the peer is alive and taking frames. */
        for (uint64_t s = window->base; s < window->next; s++) {
            slot_of(window, s)->sent_ns = now_ns;
        }
    }
    if (ack->damaged > 0) {
        mark_damaged(window, ack->cumulative + ack->damaged, ret_broken);
    }
    return count;
}

struct bulk_slot *window_due(struct bulk_window *window, uint64_t now_ns)
{
    struct bulk_slot *newest = NULL;

    for (uint64_t s = window->base; s < window->next; s++) {
        struct bulk_slot *slot = slot_of(window, s);
        if (slot->acknowledged || slot_is_held(slot)) {
            continue;
        }
        if (slot->resend) {
            return slot;
        }
        newest = slot;
    }
    /* The newest one asks, for all: once it is there, what went before is there, too, or lost. */
    const bool asks = newest != NULL && !slot_is_held(slot_of(window, window->base)) &&
                      now_ns - heard_ns(window) >= window->retry_ns;
    return asks ? newest : NULL;
}

void window_resent(struct bulk_slot *slot, uint64_t now_ns)
{
    struct bulk_window *window = slot->window;

    slot->order = window->order++;
    if (slot->resend) {
        slot->first_order = slot->order;
    } else { /* it asks, and may only be late */
        window->retry_ns *= 2;
        if (window->retry_ns > BULK_RETRY_NS_MAX) {
            window->retry_ns = BULK_RETRY_NS_MAX;
        }
    }
    slot->resend = false;
    slot_of(window, window->base)->sent_ns = now_ns;
}

void window_reconnected(struct bulk_window *window)
{
    for (uint64_t s = window->base; s < window->next; s++) {
        struct bulk_slot *slot = slot_of(window, s);
        slot->resend = !slot->acknowledged;
    }
}

uint64_t window_deadline_ns(const struct bulk_window *window, uint64_t now_ns)
{
    if (window->base == window->next) {
        return UINT64_MAX;
    }
    return heard_ns(window) + (window_is_stuck(window, now_ns) ? window->retry_ns : BULK_STUCK_NS);
}

/* The sequence must still be acknowledged, or the receiver would wait for it for ever; the payload
 * is not wanted any more. */
static void slot_void(struct bulk_slot *slot, window_unref_fn *unref)
{
    slot->voided = true;
    slot->header = (struct bulk_header){.kind = BULK_VOID,
                                        .node = slot->header.node,
                                        .incarnation = slot->header.incarnation,
                                        .session = slot->header.session,
                                        .sequence = slot->header.sequence,
                                        .stripe = slot->header.stripe,
                                        .checksum = slot->header.checksum};
    slot_unref(slot, unref);
}

void window_void(struct bulk_window *window, bool (*is_cancelled)(const struct bulk_send *send),
                 window_unref_fn *unref)
{
    for (uint64_t s = window->base; s < window->next; s++) {
        struct bulk_slot *slot = slot_of(window, s);
        if (!slot->acknowledged && !slot->voided && is_cancelled(slot->send)) {
            slot_void(slot, unref);
        }
    }
}

void window_restart(struct bulk_window *window, window_unref_fn *unref)
{
    for (uint64_t s = window->base; s < window->next; s++) {
        (void)slot_acknowledge(slot_of(window, s), unref);
    }
    window->base = 1;
    window->next = 1;
    window->session++;
    window->retry_ns = BULK_RETRY_NS_MIN;
}

/* ---- the receiving end ---- */

void inbound_defer(struct bulk_inbound *inbound, const struct bulk_header *header, uint64_t now_ns)
{
    if ((header->flags & BULK_MORE) == 0 || inbound->unacknowledged >= BULK_ACK_FRAMES ||
        now_ns >= inbound->prompt_ns + BULK_ACK_SPAN_NS) {
        inbound->due_ns = now_ns;
        inbound->prompt_ns = now_ns;
    } else if (inbound->unacknowledged == 1) {
        inbound->due_ns = now_ns + BULK_ACK_DELAY_NS;
    }
}

uint64_t inbound_deadline_ns(const struct bulk_inbound *inbound)
{
    return inbound->unacknowledged > 0 ? inbound->due_ns : UINT64_MAX;
}

bool inbound_has(const struct bulk_inbound *inbound, const struct bulk_header *header)
{
    if (inbound->sender != header->incarnation || inbound->session != header->session) {
        return false;
    }
    const uint64_t beyond = header->sequence - inbound->cumulative - 1;
    return header->sequence <= inbound->cumulative ||
           (beyond < BULK_CREDITS && (inbound->received >> beyond & 1) != 0);
}

enum inbound_outcome inbound_classify(struct bulk_inbound *inbound,
                                      const struct bulk_header *header)
{
    if (inbound->sender != header->incarnation || inbound->session != header->session) {
        /* Whether an incarnation is the present one is known elsewhere, and checked before. */
        if (inbound->sender == header->incarnation && header->session < inbound->session) {
            return INBOUND_STALE;
        }
        *inbound = (struct bulk_inbound){.sender = header->incarnation, .session = header->session};
    }
    if (inbound_has(inbound, header)) {
        return INBOUND_DUPLICATE;
    }
    return header->sequence - inbound->cumulative > BULK_CREDITS ? INBOUND_BEYOND : INBOUND_NEW;
}

void inbound_take(struct bulk_inbound *inbound, uint64_t sequence)
{
    assert(sequence > inbound->cumulative && sequence - inbound->cumulative <= BULK_CREDITS);
    inbound->received |= UINT64_C(1) << (sequence - inbound->cumulative - 1);
    while ((inbound->received & 1) != 0) {
        inbound->received >>= 1;
        inbound->cumulative++;
    }
    inbound->unacknowledged++;
}

bool inbound_damage(struct bulk_inbound *inbound, const struct bulk_header *header)
{
    const bool known =
        header->incarnation == inbound->sender && header->session == inbound->session;
    const uint64_t cumulative = known ? inbound->cumulative : 0;

    if (header->sequence <= cumulative || header->sequence - cumulative > BULK_CREDITS) {
        return false;
    }
    if (known) {
        inbound->damaged = header->sequence;
    } else {
        inbound->new_sender = header->incarnation;
        inbound->new_session = header->session;
        inbound->new_damaged = (uint32_t)header->sequence;
    }
    return true;
}

bool inbound_acknowledge(struct bulk_inbound *inbound, struct bulk_ack *ret)
{
    if (inbound->new_damaged > 0) {
        ret->sender = inbound->new_sender;
        ret->session = inbound->new_session;
        ret->cumulative = 0;
        ret->received = 0;
        ret->damaged = (uint8_t)inbound->new_damaged;
        inbound->new_damaged = 0;
        return inbound->damaged > 0 || inbound->unacknowledged > 0;
    }
    ret->sender = inbound->sender;
    ret->session = inbound->session;
    ret->cumulative = inbound->cumulative;
    ret->received = inbound->received;
    ret->damaged = inbound->damaged > inbound->cumulative
                       ? (uint8_t)(inbound->damaged - inbound->cumulative)
                       : 0;
    inbound->damaged = 0;
    inbound->unacknowledged = 0;
    return false;
}
