/* The reliability of a stripe, in simulated time, over a channel that loses, damages, repeats and
 * reorders as a seed says. */
#include "daemon/net/data/bulk_window.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define FRAMES 500
#define FLIGHT_MAX 4096

/* A send is told apart by its address only. */
static char sends[FRAMES + 1];

static struct bulk_send *send_of(uint64_t i)
{
    return (struct bulk_send *)(void *)&sends[i];
}

struct flight {
    bool is_ack;
    struct bulk_header header;
    struct bulk_ack ack;
    struct bulk_slot *held; /* libzmq's reference goes when it has left */
    uint64_t at_ns;
};

struct channel {
    uint64_t random;
    uint64_t now_ns;
    uint32_t loss_percent;
    struct flight flights[FLIGHT_MAX];
    uint32_t flight_count;
    struct bulk_window window;
    struct bulk_inbound inbound;
    uint32_t unref[FRAMES + 1];
    uint32_t delivered[FRAMES + 1];
};

static uint32_t draw(struct channel *channel, uint32_t below)
{
    channel->random = channel->random * UINT64_C(6364136223846793005) + 1442695040888963407ULL;
    return (uint32_t)((channel->random >> 33) % below);
}

static void on_unref(void *owner, struct bulk_send *send)
{
    struct channel *channel = owner;

    channel->unref[(char *)(void *)send - sends]++;
}

static void put(struct channel *channel, const struct flight *flight)
{
    struct flight copy = *flight;

    if (draw(channel, 100) < channel->loss_percent) {
        if (copy.held != NULL) {
            window_release(copy.held, on_unref);
        }
        return;
    }
    assert_true(channel->flight_count < FLIGHT_MAX);
    copy.at_ns = channel->now_ns + 1000 * (1 + draw(channel, 50));
    channel->flights[channel->flight_count++] = copy;
}

static void transmit(struct channel *channel, struct bulk_slot *slot)
{
    window_hold(slot);
    put(channel, &(struct flight){.header = slot->header, .held = slot});
}

static void acknowledge(struct channel *channel)
{
    struct flight flight = {.is_ack = true};

    inbound_acknowledge(&channel->inbound, &flight.ack);
    put(channel, &flight);
}

static void arrive(struct channel *channel, const struct flight *flight)
{
    struct bulk_send *broken;

    if (flight->is_ack) {
        window_acknowledge(&channel->window, &flight->ack, channel->now_ns, on_unref, &broken);
        assert_null(broken);
        return;
    }
    switch (inbound_classify(&channel->inbound, &flight->header)) {
    case INBOUND_NEW:
        if (draw(channel, 100) < channel->loss_percent) {
            channel->inbound.damaged = flight->header.sequence;
            break;
        }
        inbound_take(&channel->inbound, flight->header.sequence);
        channel->delivered[flight->header.id]++;
        break;
    case INBOUND_DUPLICATE:
        break;
    case INBOUND_STALE:
    case INBOUND_BEYOND:
        fail_msg("an honest sender's frame is stale or beyond");
    }
    acknowledge(channel);
}

/* Takes the earliest flight, or lets time pass until something is due. */
static void turn(struct channel *channel)
{
    uint32_t first = UINT32_MAX;

    for (uint32_t i = 0; i < channel->flight_count; i++) {
        if (first == UINT32_MAX || channel->flights[i].at_ns < channel->flights[first].at_ns) {
            first = i;
        }
    }
    if (first == UINT32_MAX) {
        const uint64_t deadline_ns = window_deadline_ns(&channel->window, channel->now_ns);
        assert_true(deadline_ns != UINT64_MAX); /* or nothing would ever happen again */
        channel->now_ns = deadline_ns > channel->now_ns ? deadline_ns : channel->now_ns + 1000;
        return;
    }
    const struct flight flight = channel->flights[first];
    channel->flights[first] = channel->flights[--channel->flight_count];
    channel->now_ns = flight.at_ns > channel->now_ns ? flight.at_ns : channel->now_ns;
    if (flight.held != NULL) {
        window_release(flight.held, on_unref);
    }
    arrive(channel, &flight);
}

static void every_frame_arrives_once_whatever_the_channel_does(void **state)
{
    (void)state;
    struct channel *channel = calloc(1, sizeof(*channel));

    for (uint64_t seed = 1; seed <= 60; seed++) {
        uint64_t next = 0;

        memset(channel, 0, sizeof(*channel));
        channel->random = seed;
        channel->loss_percent = (uint32_t)(seed % 4) * 12;
        window_init(&channel->window, channel, 5, 1);
        while (next < FRAMES || channel->window.base != channel->window.next) {
            for (struct bulk_slot *slot;
                 (slot = window_due(&channel->window, channel->now_ns)) != NULL;) {
                window_resent(slot, channel->now_ns);
                transmit(channel, slot);
            }
            while (next < FRAMES && window_has_room(&channel->window)) {
                const struct bulk_header header = {.id = (uint32_t)next};
                transmit(channel, window_add(&channel->window, send_of(next), NULL, &header,
                                             channel->now_ns));
                next++;
            }
            const uint64_t under_way = channel->window.next - channel->window.base;
            assert_true(under_way <= BULK_CREDITS);
            if (channel->flight_count > 0 || under_way > 0) {
                turn(channel);
            }
        }
        while (channel->flight_count > 0) {
            turn(channel);
        }
        for (uint32_t i = 0; i < FRAMES; i++) {
            if (channel->delivered[i] != 1 || channel->unref[i] != 1) {
                fail_msg("seed %llu: frame %u came %u times, was let go of %u times",
                         (unsigned long long)seed, i, channel->delivered[i], channel->unref[i]);
            }
        }
    }
    free(channel);
}

static struct bulk_slot *add(struct bulk_window *window, uint64_t i)
{
    const struct bulk_header header = {.id = (uint32_t)i};

    return window_add(window, send_of(i), NULL, &header, 0);
}

static struct bulk_ack ack_of(uint64_t cumulative, uint64_t received, uint8_t damaged)
{
    return (struct bulk_ack){.sender = 5,
                             .session = 1,
                             .cumulative = cumulative,
                             .received = received,
                             .damaged = damaged};
}

static void case_d5_what_libzmq_holds_is_neither_reused_nor_sent_again(void **state)
{
    (void)state;
    struct channel channel = {0};
    struct bulk_send *broken;

    window_init(&channel.window, &channel, 5, 0);
    struct bulk_slot *held = add(&channel.window, 0);
    window_hold(held);
    for (uint64_t i = 1; i < BULK_CREDITS; i++) {
        add(&channel.window, i);
    }
    assert_false(window_has_room(&channel.window));
    assert_null(window_due(&channel.window, BULK_RETRY_NS_MAX));
    const struct bulk_ack ack = ack_of(BULK_CREDITS, 0, 0);
    assert_int_equal(window_acknowledge(&channel.window, &ack, 1, on_unref, &broken), BULK_CREDITS);
    assert_int_equal(channel.unref[0], 0);
    assert_int_equal(channel.unref[1], 1);
    assert_false(window_has_room(&channel.window));
    window_release(held, on_unref);
    assert_int_equal(channel.unref[0], 1);
    assert_true(window_has_room(&channel.window));
}

static void a_later_frame_that_arrived_tells_of_a_lost_one(void **state)
{
    (void)state;
    struct channel channel = {0};
    struct bulk_send *broken;

    window_init(&channel.window, &channel, 5, 0);
    struct bulk_slot *lost = add(&channel.window, 0);
    add(&channel.window, 1);
    add(&channel.window, 2);
    const struct bulk_ack ack = ack_of(0, 2, 0); /* the second one */
    assert_int_equal(window_acknowledge(&channel.window, &ack, 1, on_unref, &broken), 1);
    assert_ptr_equal(window_due(&channel.window, 1), lost);
    window_resent(lost, 1);
    assert_null(window_due(&channel.window, 1)); /* not the third: nothing has overtaken it */
    /* The same news again does not send it again. */
    assert_int_equal(window_acknowledge(&channel.window, &ack, 2, on_unref, &broken), 0);
    assert_null(window_due(&channel.window, 2));
}

/* Also if they are lost again. */
static void frames_that_were_lost_together_go_again_together(void **state)
{
    (void)state;
    struct channel channel = {0};
    struct bulk_send *broken;
    uint64_t now_ns = 0, received = 0;

    window_init(&channel.window, &channel, 5, 0);
    for (uint64_t i = 0; i < 8; i++) {
        add(&channel.window, i);
    }
    for (uint32_t left = 8; left > 0; left--) {
        assert_null(window_due(&channel.window, now_ns + BULK_RETRY_NS_MIN - 1));
        now_ns += BULK_RETRY_NS_MIN;
        struct bulk_slot *slot = window_due(&channel.window, now_ns);
        assert_non_null(slot);
        window_resent(slot, now_ns);
        assert_null(window_due(&channel.window, now_ns)); /* one asks for all */
        received |= UINT64_C(1) << (slot->header.sequence - 1);
        const struct bulk_ack ack = ack_of(0, received, 0);
        assert_int_equal(window_acknowledge(&channel.window, &ack, now_ns, on_unref, &broken), 1);
        for (uint32_t i = 1; i < left; i++) {
            slot = window_due(&channel.window, now_ns);
            assert_non_null(slot);
            window_resent(slot, now_ns);
        }
        assert_null(window_due(&channel.window, now_ns));
    }
    assert_int_equal(window_under_way(&channel.window), 0);
}

/* A slow way would be slower with everything on it twice. */
static void frames_that_are_only_late_do_not_go_again(void **state)
{
    (void)state;
    struct channel channel = {0};
    struct bulk_send *broken;

    window_init(&channel.window, &channel, 5, 0);
    for (uint64_t i = 0; i < 8; i++) {
        add(&channel.window, i);
    }
    struct bulk_slot *slot = window_due(&channel.window, BULK_RETRY_NS_MIN);
    assert_non_null(slot);
    window_resent(slot, BULK_RETRY_NS_MIN);
    for (uint64_t i = 1; i <= 8; i++) {
        const struct bulk_ack ack = ack_of(i, 0, 0);
        const uint64_t now_ns = BULK_RETRY_NS_MIN + i;
        assert_int_equal(window_acknowledge(&channel.window, &ack, now_ns, on_unref, &broken), 1);
        assert_null(window_due(&channel.window, now_ns));
    }
}

static void damage_that_persists_is_named(void **state)
{
    (void)state;
    struct channel channel = {0};
    struct bulk_send *broken = NULL;
    const struct bulk_ack ack = ack_of(0, 0, 1);

    window_init(&channel.window, &channel, 5, 0);
    struct bulk_slot *slot = add(&channel.window, 0);
    for (uint32_t i = 0; i < BULK_RESENDS_MAX; i++) {
        window_acknowledge(&channel.window, &ack, i, on_unref, &broken);
        assert_null(broken);
        assert_ptr_equal(window_due(&channel.window, i), slot);
        window_resent(slot, i);
    }
    window_acknowledge(&channel.window, &ack, 100, on_unref, &broken);
    assert_ptr_equal(broken, send_of(0));
}

/* The receiver knows no session yet, and a damaged frame begins none: its number may be what is
 * damaged. */
static void damage_is_told_before_any_frame_has_come_whole(void **state)
{
    (void)state;
    struct channel channel = {0};
    struct bulk_send *broken;
    struct bulk_ack ack = {0};

    window_init(&channel.window, &channel, 5, 0);
    struct bulk_slot *slot = add(&channel.window, 0);
    struct bulk_header header = slot->header;
    header.session += 77;
    assert_true(inbound_damage(&channel.inbound, &header));
    assert_false(inbound_acknowledge(&channel.inbound, &ack));
    assert_int_equal(window_acknowledge(&channel.window, &ack, 1, on_unref, &broken), 0);
    assert_null(window_due(&channel.window, 1));
    assert_true(inbound_damage(&channel.inbound, &slot->header));
    assert_false(inbound_acknowledge(&channel.inbound, &ack));
    assert_int_equal(window_acknowledge(&channel.window, &ack, 1, on_unref, &broken), 0);
    assert_ptr_equal(window_due(&channel.window, 1), slot);
    assert_int_equal(inbound_classify(&channel.inbound, &slot->header), INBOUND_NEW);
    inbound_take(&channel.inbound, 1);
    /* Of a known session it is told beside what has come; what is out of the window is no frame. */
    assert_false(inbound_damage(&channel.inbound, &slot->header));
    header.sequence = 1 + BULK_CREDITS;
    assert_false(inbound_damage(&channel.inbound, &header));
    header.sequence = 1;
    assert_true(inbound_damage(&channel.inbound, &header));
    assert_true(inbound_acknowledge(&channel.inbound, &ack));
    assert_false(inbound_acknowledge(&channel.inbound, &ack));
    assert_int_equal(ack.cumulative, 1);
    assert_int_equal(ack.damaged, 0);
}

static bool is_second(const struct bulk_send *send)
{
    return send == send_of(1);
}

static void a_cancelled_send_lets_go_at_once_and_leaves_no_gap(void **state)
{
    (void)state;
    struct channel channel = {0};
    struct bulk_send *broken;

    window_init(&channel.window, &channel, 5, 0);
    add(&channel.window, 0);
    struct bulk_slot *cancelled = add(&channel.window, 1);
    window_void(&channel.window, is_second, on_unref);
    window_void(&channel.window, is_second, on_unref);
    assert_int_equal(channel.unref[1], 1);
    assert_int_equal(channel.unref[0], 0);
    const struct bulk_ack first = ack_of(1, 0, 0);
    assert_int_equal(window_acknowledge(&channel.window, &first, 1, on_unref, &broken), 1);
    assert_ptr_equal(window_due(&channel.window, 1 + BULK_RETRY_NS_MAX), cancelled);
    assert_int_equal(cancelled->header.kind, BULK_VOID);
    const struct bulk_ack second = ack_of(2, 0, 0);
    assert_int_equal(window_acknowledge(&channel.window, &second, 1, on_unref, &broken), 1);
    assert_int_equal(channel.unref[1], 1);
}

static void a_new_session_forgets_what_was_under_way(void **state)
{
    (void)state;
    struct channel channel = {0};
    struct bulk_send *broken;
    const struct bulk_ack old = ack_of(2, 0, 0);

    window_init(&channel.window, &channel, 5, 0);
    struct bulk_header before = add(&channel.window, 0)->header;
    add(&channel.window, 1);
    window_restart(&channel.window, on_unref);
    assert_int_equal(channel.unref[0] + channel.unref[1], 2);
    const struct bulk_header after = add(&channel.window, 2)->header;
    assert_int_equal(after.sequence, 1);
    assert_int_equal(window_acknowledge(&channel.window, &old, 1, on_unref, &broken), 0);
    assert_int_equal(inbound_classify(&channel.inbound, &before), INBOUND_NEW);
    inbound_take(&channel.inbound, 1);
    assert_int_equal(inbound_classify(&channel.inbound, &after), INBOUND_NEW);
    inbound_take(&channel.inbound, 1);
    assert_int_equal(inbound_classify(&channel.inbound, &after), INBOUND_DUPLICATE);
    assert_int_equal(inbound_classify(&channel.inbound, &before), INBOUND_STALE);
    before = after;
    before.sequence = 2 + BULK_CREDITS;
    assert_int_equal(inbound_classify(&channel.inbound, &before), INBOUND_BEYOND);
}

static void acknowledgements_that_lie_change_nothing(void **state)
{
    (void)state;
    struct channel channel = {0};
    struct bulk_send *broken;
    struct bulk_ack ack = ack_of(9, 0, 0); /* more than was sent */

    window_init(&channel.window, &channel, 5, 0);
    add(&channel.window, 0);
    assert_int_equal(window_acknowledge(&channel.window, &ack, 1, on_unref, &broken), 0);
    ack = ack_of(1, 0, 0);
    ack.sender = 6;
    assert_int_equal(window_acknowledge(&channel.window, &ack, 1, on_unref, &broken), 0);
    ack = ack_of(0, UINT64_MAX << 1, BULK_ACK_BITS);
    assert_int_equal(window_acknowledge(&channel.window, &ack, 1, on_unref, &broken), 0);
    assert_null(broken);
    assert_int_equal(channel.unref[0], 0);
}

/* The next frame comes; true if it is acknowledged at once. */
static bool comes(struct bulk_inbound *inbound, uint32_t flags, uint64_t now_ns)
{
    const struct bulk_header header = {
        .incarnation = 5, .session = 1, .sequence = inbound->cumulative + 1, .flags = flags};
    struct bulk_ack ack;

    assert_int_equal(inbound_classify(inbound, &header), INBOUND_NEW);
    inbound_take(inbound, header.sequence);
    inbound_defer(inbound, &header, now_ns);
    if (inbound_deadline_ns(inbound) > now_ns) {
        return false;
    }
    assert_false(inbound_acknowledge(inbound, &ack));
    assert_int_equal(ack.cumulative, header.sequence);
    assert_int_equal(inbound_deadline_ns(inbound), UINT64_MAX);
    return true;
}

static void quick_frames_share_an_acknowledgement_and_the_last_waits_for_none(void **state)
{
    (void)state;
    struct bulk_inbound inbound = {0};

    for (uint32_t i = 1; i <= 3 * BULK_ACK_FRAMES + 1; i++) {
        assert_int_equal(comes(&inbound, BULK_MORE, i), i % BULK_ACK_FRAMES == 0);
    }
    assert_true(comes(&inbound, 0, 100));
}

static void frames_of_a_slow_link_are_acknowledged_each(void **state)
{
    (void)state;
    struct bulk_inbound inbound = {0};

    for (uint32_t i = 1; i <= BULK_ACK_FRAMES; i++) {
        assert_true(comes(&inbound, BULK_MORE, i * BULK_ACK_SPAN_NS));
    }
}

static void frames_that_nothing_follows_after_all_have_a_deadline(void **state)
{
    (void)state;
    struct bulk_inbound inbound = {0};

    assert_false(comes(&inbound, BULK_MORE, 10));
    assert_false(comes(&inbound, BULK_MORE, 20));
    assert_int_equal(inbound_deadline_ns(&inbound), 10 + BULK_ACK_DELAY_NS);
}

/* How many frames of @length libzmq is given if it lets go of none. */
static uint32_t frames_held(uint64_t bytes_per_second, uint32_t length)
{
    static struct bulk_window window;
    const struct bulk_header header = {.length = length};

    window_init(&window, NULL, 1, 0);
    window.bytes_per_second = bytes_per_second;
    while (window_may_send(&window)) {
        window_hold(window_add(&window, send_of(0), NULL, &header, 0));
    }
    const uint32_t held = window_held(&window);
    window_release(&window.slots[1], NULL); /* the acknowledgement's reference stays */
    assert_true(window_may_send(&window));
    return held;
}

static void what_is_urgent_waits_behind_fewer_frames_on_a_slower_link(void **state)
{
    const uint32_t mebi = 1 << 20;

    (void)state;
    assert_int_equal(frames_held(0, mebi), BULK_HELD_MAX);
    assert_int_equal(frames_held(1250000000, mebi), BULK_HELD_MAX);
    assert_int_equal(frames_held(500000000, mebi), 4);
    assert_int_equal(frames_held(125000000, mebi), 2);
    assert_int_equal(frames_held(1000, mebi), 2);
    assert_int_equal(frames_held(1000, mebi / 2), 4);
    assert_int_equal(frames_held(1000, 100), BULK_HELD_MAX);
}

static void let_go(void *owner, struct bulk_send *send)
{
    (void)owner, (void)send;
}

static void a_link_is_taken_for_no_slower_than_its_last_frames_have_shown(void **state)
{
    static struct bulk_window window;
    const struct bulk_header header = {.length = 1000};
    const uint64_t ms = 1000000, measured[] = {0, 1000, 2000000}, wire_ns[] = {0, ms, ms / 2};
    struct bulk_send *broken;

    (void)state;
    window_init(&window, NULL, 1, 0);
    for (uint64_t i = 0; i < 3; i++) { /* a frame a second, each in 1 ms */
        const struct bulk_ack ack = {.sender = 1, .session = window.session, .cumulative = i + 1};
        const uint64_t now_ns = i * 1000 * ms;
        (void)window_add(&window, send_of(i), NULL, &header, now_ns);
        assert_int_equal(window_acknowledge(&window, &ack, now_ns + ms, let_go, &broken), 1);
        window_set_speed(&window, measured[i], now_ns + ms);
        assert_int_equal(window_wire_ns(&window, header.length), wire_ns[i]);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(every_frame_arrives_once_whatever_the_channel_does),
        cmocka_unit_test(case_d5_what_libzmq_holds_is_neither_reused_nor_sent_again),
        cmocka_unit_test(a_later_frame_that_arrived_tells_of_a_lost_one),
        cmocka_unit_test(frames_that_were_lost_together_go_again_together),
        cmocka_unit_test(frames_that_are_only_late_do_not_go_again),
        cmocka_unit_test(damage_that_persists_is_named),
        cmocka_unit_test(damage_is_told_before_any_frame_has_come_whole),
        cmocka_unit_test(a_cancelled_send_lets_go_at_once_and_leaves_no_gap),
        cmocka_unit_test(a_new_session_forgets_what_was_under_way),
        cmocka_unit_test(acknowledgements_that_lie_change_nothing),
        cmocka_unit_test(quick_frames_share_an_acknowledgement_and_the_last_waits_for_none),
        cmocka_unit_test(what_is_urgent_waits_behind_fewer_frames_on_a_slower_link),
        cmocka_unit_test(a_link_is_taken_for_no_slower_than_its_last_frames_have_shown),
        cmocka_unit_test(frames_of_a_slow_link_are_acknowledged_each),
        cmocka_unit_test(frames_that_nothing_follows_after_all_have_a_deadline),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
