#include "daemon/net/data/bulk_queue.h"

#include "proto/wire.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>

static void on_unref(void *owner, struct bulk_send *send)
{
    (void)send;
    (*(int *)owner)++;
}

/* A connection that is older than the peer is given up, with all that is on its way. */
static void what_is_for_a_peer_does_not_go_to_the_one_before(void **state)
{
    static const char data[100];
    struct bulk_piece piece = {(void *)(uintptr_t)data, sizeof(data)};
    struct bulk_send send = {
        .header = {.total = sizeof(data)}, .pieces = &piece, .piece_count = 1, .order = 5};
    struct bulk_queue queue;
    struct bulk_cut cut;
    int unrefs = 0;

    (void)state;
    bulk_queue_init(&queue);
    const uint32_t before = bulk_queue_epoch(&queue);
    assert_false(bulk_queue_cut(&queue, before, &cut, on_unref, &unrefs));
    bulk_queue_renew(&queue);
    bulk_queue_push(&queue, &send);
    assert_false(bulk_queue_cut(&queue, before, &cut, on_unref, &unrefs));
    assert_true(bulk_queue_first(&queue) == 5);
    assert_true(bulk_queue_cut(&queue, bulk_queue_epoch(&queue), &cut, on_unref, &unrefs));
    assert_ptr_equal(cut.send, &send);
    assert_ptr_equal(cut.data, data);
    assert_int_equal(cut.header.length, sizeof(data));
    assert_int_equal(unrefs, 0); /* the queue's reference has gone to the last frame */
    bulk_queue_deinit(&queue);
}

static struct bulk_send send_of(const struct bulk_piece *piece, uint64_t order)
{
    return (struct bulk_send){
        .header = {.total = piece->bytes}, .pieces = piece, .piece_count = 1, .order = order};
}

static void expect_cut(struct bulk_queue *queue, const struct bulk_send *send, size_t offset,
                       size_t length)
{
    struct bulk_cut cut;
    int unrefs = 0;

    assert_true(bulk_queue_cut(queue, bulk_queue_epoch(queue), &cut, on_unref, &unrefs));
    assert_ptr_equal(cut.send, send);
    assert_int_equal(cut.header.offset, offset);
    assert_int_equal(cut.header.length, length);
    assert_ptr_equal(cut.data, (const uint8_t *)send->pieces->data + offset);
    assert_int_equal(unrefs, 0);
}

static void what_has_the_smallest_order_goes_first(void **state)
{
    static uint8_t data[100];
    const struct bulk_piece piece = {data, sizeof(data)};
    struct bulk_send fifth = send_of(&piece, 5), third = send_of(&piece, 3),
                     fourth = send_of(&piece, 4);
    struct bulk_queue queue;

    (void)state;
    bulk_queue_init(&queue);
    bulk_queue_push(&queue, &fifth);
    bulk_queue_push(&queue, &third);
    bulk_queue_push(&queue, &fourth);
    assert_true(bulk_queue_first(&queue) == 3);
    expect_cut(&queue, &third, 0, sizeof(data));
    expect_cut(&queue, &fourth, 0, sizeof(data));
    expect_cut(&queue, &fifth, 0, sizeof(data));
    assert_true(bulk_queue_first(&queue) == UINT64_MAX);
    bulk_queue_deinit(&queue);
}

static void a_send_that_is_begun_gives_way_and_goes_on_where_it_was(void **state)
{
    static uint8_t data[2 * WIRE_BULK_CHUNK_BYTES + 100];
    const struct bulk_piece large = {data, sizeof(data)}, small = {data, 100};
    struct bulk_send begun = send_of(&large, 5), urgent = send_of(&small, 3);
    struct bulk_queue queue;

    (void)state;
    bulk_queue_init(&queue);
    bulk_queue_push(&queue, &begun);
    expect_cut(&queue, &begun, 0, WIRE_BULK_CHUNK_BYTES);
    bulk_queue_push(&queue, &urgent);
    expect_cut(&queue, &urgent, 0, 100);
    expect_cut(&queue, &begun, WIRE_BULK_CHUNK_BYTES, WIRE_BULK_CHUNK_BYTES);
    expect_cut(&queue, &begun, 2 * WIRE_BULK_CHUNK_BYTES, 100);
    bulk_queue_deinit(&queue);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(what_is_for_a_peer_does_not_go_to_the_one_before),
        cmocka_unit_test(what_has_the_smallest_order_goes_first),
        cmocka_unit_test(a_send_that_is_begun_gives_way_and_goes_on_where_it_was),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
