#include "daemon/net/zmq/io_threads.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>
#include <zmq.h>

static uint64_t threads_of(void *socket)
{
    uint64_t threads = 0;
    size_t size = sizeof(threads);
    assert_int_equal(zmq_getsockopt(socket, ZMQ_AFFINITY, &threads, &size), 0);
    return threads;
}

/* With @threads of libzmq: what control and bulk sockets may use, and that they can be bound. */
static void expect(int threads, uint64_t control, uint64_t receiving, uint64_t sending)
{
    void *zmq = zmq_ctx_new();
    assert_int_equal(zmq_ctx_set(zmq, ZMQ_IO_THREADS, threads), 0);
    void *a = zmq_socket(zmq, ZMQ_PULL);
    void *b = zmq_socket(zmq, ZMQ_PULL);
    void *c = zmq_socket(zmq, ZMQ_PUSH);
    assert_int_equal(io_threads_control(a), 0);
    assert_int_equal(io_threads_bulk(zmq, b), 0);
    assert_int_equal(io_threads_bulk(zmq, c), 0);
    assert_true(threads_of(a) == control);
    assert_true(threads_of(b) == receiving);
    assert_true(threads_of(c) == sending);
    assert_int_equal(zmq_bind(a, "tcp://127.0.0.1:*"), 0);
    assert_int_equal(zmq_bind(b, "tcp://127.0.0.1:*"), 0);
    assert_int_equal(zmq_bind(c, "tcp://127.0.0.1:*"), 0);
    zmq_close(a);
    zmq_close(b);
    zmq_close(c);
    zmq_ctx_term(zmq);
}

static void control_has_a_thread_that_bulk_does_not_use(void **state)
{
    (void)state;
    expect(2, 1, 0x2, 0x2);
}

static void bulk_is_received_and_sent_by_a_half_of_the_others_each(void **state)
{
    (void)state;
    expect(3, 1, 0x2, 0x4);
    expect(4, 1, 0x6, 0xC);
    expect(5, 1, 0x6, 0x18);
    expect(16, 1, 0x1FE, 0xFF00);
}

static void a_single_thread_carries_everything(void **state)
{
    (void)state;
    expect(1, 1, 0, 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(control_has_a_thread_that_bulk_does_not_use),
        cmocka_unit_test(bulk_is_received_and_sent_by_a_half_of_the_others_each),
        cmocka_unit_test(a_single_thread_carries_everything),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
