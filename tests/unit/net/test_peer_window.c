/* What is kept for a peer until it has acknowledged it. */
#include "daemon/net/control/peer_window.h"

#include <errno.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>

#include <cmocka.h>

#define MAX 5
#define BYTES_MAX 1000

static struct peer_window empty(void)
{
    return (struct peer_window){.max = MAX, .bytes_max = BYTES_MAX};
}

/* Adds the next message, whose text is its number. */
static int say(struct peer_window *window)
{
    char text[32];
    const int length =
        snprintf(text, sizeof(text), "message %llu", (unsigned long long)window->sequence + 1);
    return peer_window_add(window, text, (size_t)length);
}

static void expect_kept(struct peer_window *window, uint64_t first, uint64_t last)
{
    assert_int_equal(window->sequence, last);
    assert_int_equal(window->count, last + 1 - first);
    for (uint32_t i = 0; i < window->count; i++) {
        char text[32];
        zmq_msg_t *kept = peer_window_at(window, i);
        snprintf(text, sizeof(text), "message %llu", (unsigned long long)first + i);
        assert_int_equal(zmq_msg_size(kept), strlen(text));
        assert_memory_equal(zmq_msg_data(kept), text, strlen(text));
    }
}

static void what_is_heard_is_forgotten_and_the_rest_kept_in_order(void **state)
{
    struct peer_window window = empty();
    (void)state;
    assert_int_equal(peer_window_heard(&window, 0), 0);
    for (uint64_t last = 1; last <= 100; last++) { /* many times around the ring */
        assert_int_equal(say(&window), 0);
        if (last >= 3) {
            assert_int_equal(peer_window_heard(&window, last - 3 + last % 2), 0);
            expect_kept(&window, last - 2 + last % 2, last);
        }
    }
    assert_int_equal(peer_window_heard(&window, 100), 0);
    expect_kept(&window, 101, 100);
    assert_int_equal(window.bytes, 0);
    peer_window_deinit(&window);
}

static void a_number_outside_changes_nothing(void **state)
{
    struct peer_window window = empty();
    (void)state;
    assert_int_equal(peer_window_heard(&window, 1), PEER_WINDOW_AHEAD);
    for (int i = 0; i < 4; i++) {
        assert_int_equal(say(&window), 0);
    }
    assert_int_equal(peer_window_heard(&window, 2), 0);
    assert_int_equal(peer_window_heard(&window, 2), 0); /* once more is no news */
    assert_int_equal(peer_window_heard(&window, 1), PEER_WINDOW_GONE);
    assert_int_equal(peer_window_heard(&window, 0), PEER_WINDOW_GONE);
    assert_int_equal(peer_window_heard(&window, 5), PEER_WINDOW_AHEAD);
    assert_int_equal(peer_window_heard(&window, UINT64_MAX), PEER_WINDOW_AHEAD);
    expect_kept(&window, 3, 4);
    peer_window_deinit(&window);
}

static void messages_are_bounded(void **state)
{
    struct peer_window window = empty();
    (void)state;
    for (int i = 0; i < MAX; i++) {
        assert_int_equal(say(&window), 0);
    }
    assert_int_equal(say(&window), PEER_WINDOW_FULL);
    expect_kept(&window, 1, MAX);
    assert_int_equal(peer_window_heard(&window, 1), 0);
    assert_int_equal(say(&window), 0);
    expect_kept(&window, 2, MAX + 1);
    peer_window_deinit(&window);
}

static void bytes_are_bounded(void **state)
{
    static const uint8_t bytes[BYTES_MAX + 1];
    struct peer_window window = empty();
    (void)state;
    assert_int_equal(peer_window_add(&window, bytes, BYTES_MAX + 1), PEER_WINDOW_FULL);
    assert_int_equal(peer_window_add(&window, bytes, 1), 0);
    assert_int_equal(peer_window_add(&window, bytes, BYTES_MAX), PEER_WINDOW_FULL);
    assert_int_equal(peer_window_add(&window, bytes, BYTES_MAX - 1), 0);
    assert_int_equal(peer_window_add(&window, bytes, 1), PEER_WINDOW_FULL);
    assert_int_equal(window.sequence, 2);
    assert_int_equal(peer_window_heard(&window, 2), 0);
    assert_int_equal(peer_window_add(&window, bytes, BYTES_MAX), 0);
    peer_window_deinit(&window);
}

static void a_new_talk_begins_with_one(void **state)
{
    struct peer_window window = empty();
    (void)state;
    peer_window_clear(&window);
    for (int talk = 0; talk < 3; talk++) {
        for (int i = 0; i < 4; i++) {
            assert_int_equal(say(&window), 0);
        }
        assert_int_equal(peer_window_heard(&window, 1), 0);
        expect_kept(&window, 2, 4);
        peer_window_clear(&window);
        expect_kept(&window, 1, 0);
        assert_int_equal(window.bytes, 0);
    }
    peer_window_deinit(&window);
    peer_window_deinit(&window);
    assert_int_equal(say(&window), 0); /* and may be used again */
    peer_window_deinit(&window);
}

/* A message that is under way shares its bytes with the one that is kept. */
static void what_was_taken_outlives_what_is_kept(void **state)
{
    static uint8_t bytes[BYTES_MAX];
    struct peer_window window = empty();
    zmq_msg_t taken;
    (void)state;
    memset(bytes, 'x', sizeof(bytes));
    assert_int_equal(peer_window_add(&window, bytes, sizeof(bytes)), 0);
    zmq_msg_init(&taken);
    assert_int_equal(zmq_msg_copy(&taken, peer_window_at(&window, 0)), 0);
    assert_ptr_equal(zmq_msg_data(&taken), zmq_msg_data(peer_window_at(&window, 0)));
    peer_window_deinit(&window);
    assert_memory_equal(zmq_msg_data(&taken), bytes, sizeof(bytes));
    zmq_msg_close(&taken);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(what_is_heard_is_forgotten_and_the_rest_kept_in_order),
        cmocka_unit_test(a_number_outside_changes_nothing),
        cmocka_unit_test(messages_are_bounded),
        cmocka_unit_test(bytes_are_bounded),
        cmocka_unit_test(a_new_talk_begins_with_one),
        cmocka_unit_test(what_was_taken_outlives_what_is_kept),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
