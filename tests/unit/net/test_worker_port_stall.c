/*
 * A kernel that takes nothing for a worker, though the socket is writable: too many descriptors are
 * under way (ETOOMANYREFS), or it lacks buffers (ENOBUFS). Root is exempt from the first, so
 * sendmsg() is replaced.
 */
#include "test_worker_port_fixture.h"

#include <errno.h>
#include <seqsync/status.h>
#include <sys/socket.h>

static int stall_errno;       /* 0 = it works */
static uint32_t stall_called; /* while it did not */

ssize_t __real_sendmsg(int fd, const struct msghdr *message, int flags);
ssize_t __wrap_sendmsg(int fd, const struct msghdr *message, int flags);

ssize_t __wrap_sendmsg(int fd, const struct msghdr *message, int flags)
{
    if (stall_errno != 0) {
        stall_called++;
        errno = stall_errno;
        return -1;
    }
    return __real_sendmsg(fd, message, flags);
}

static int setup(void **state)
{
    stall_errno = 0;
    stall_called = 0;
    return fixture_setup(state);
}

static void send_freed(struct fixture *f, uint32_t worker)
{
    Seqsync__Worker__DaemonMessage message = SEQSYNC__WORKER__DAEMON_MESSAGE__INIT;
    Seqsync__Worker__Freed freed = SEQSYNC__WORKER__FREED__INIT;
    message.body_case = SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_FREED;
    message.freed = &freed;
    assert_int_equal(worker_port_send(f->port, worker, &message, NULL, 0), 0);
}

static void the_loop_sleeps_while_the_kernel_takes_nothing(void **state)
{
    struct fixture *f = *state;
    uint32_t worker;
    fixture_open(f);
    const int fd = client_join(f, &worker);
    stall_errno = ETOOMANYREFS;
    send_freed(f, worker);
    const uint64_t begun_ns = uv_hrtime();
    while (stall_called < 4) {
        uv_run(&f->loop, UV_RUN_ONCE);
    }
    /* Three times it was asked again after 20 ms; the loop's clock is in whole ms. */
    assert_true(uv_hrtime() - begun_ns >= 3 * 19 * UINT64_C(1000000));
    stall_errno = 0;
    const Seqsync__Worker__DaemonMessage *message = client_receive(f, fd, NULL, NULL);
    assert_non_null(message);
    assert_int_equal(message->body_case, SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_FREED);
    close(fd);
}

static void a_worker_that_nothing_reaches_is_lost_in_time(void **state)
{
    struct fixture *f = *state;
    uint32_t worker;
    f->config.handshake_ms = 100;
    fixture_open(f);
    const int fd = client_join(f, &worker);
    stall_errno = ENOBUFS;
    send_freed(f, worker);
    fixture_until_lost(f, 1);
    assert_int_equal(f->lost_worker, worker);
    assert_int_equal(f->lost_code, SEQSYNC_ERR_WORKER_LOST);
    assert_non_null(strstr(f->lost_how, "cannot be sent to"));
    close(fd);
}

static void last_words_that_the_kernel_does_not_take_end_in_time(void **state)
{
    struct fixture *f = *state;
    uint32_t worker;
    f->config.handshake_ms = 100;
    fixture_open(f);
    const int fd = client_join(f, &worker);
    stall_errno = ENOBUFS;
    send_freed(f, worker);
    worker_port_drop(f->port, worker);
    fixture_until_workers(f, 0);
    assert_in_range(stall_called, 2, 12);
    close(fd);
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, fixture_teardown)
    const struct CMUnitTest tests[] = {
        TEST(the_loop_sleeps_while_the_kernel_takes_nothing),
        TEST(a_worker_that_nothing_reaches_is_lost_in_time),
        TEST(last_words_that_the_kernel_does_not_take_end_in_time),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
