/*
 * D1, D2: a reader that stalls under load, while heartbeats go on. With libzmq's own heartbeats
 * that aborts the process, or loses messages without a word; here each message is numbered, and
 * either all come, in order, or the loss is told on both sides.
 */
#include "test_peer_port_fixture.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <sys/prctl.h>
#include <sys/wait.h>

#define TICK_MS 10
#define TICKS 250 /* of a stall */
#define TICK_MESSAGES 4
#define STALL_MESSAGES (TICKS * TICK_MESSAGES)
#define PINGS 100000 /* more than may wait anywhere on the way */
_Static_assert(STALL_MESSAGES < PEER_PORT_OUT_MAX, "all may wait");

/* Node 1 lives in a process of its own, which can be stopped. */
struct reader {
    struct fixture *f;
    pid_t pid;
    int out; /* its struct record at Bye, when it ends */
    struct record record;
    uint32_t ticks;
    uint32_t number;
};

static int report_to; /* in the reader */

/* Numbers begin anew with each connection. */
static void reader_hook(struct node *node, uint32_t peer)
{
    static uint32_t up;
    struct record *record = &node->peers[peer];
    if (record->up != up) {
        up = record->up;
        record->number = 0;
    }
    if (record->body == SEQSYNC__PEER__PEER_MESSAGE__BODY_BYE) {
        _exit(write(report_to, record, sizeof(*record)) == (ssize_t)sizeof(*record) ? 0 : 2);
    }
}

static void reader_live(struct fixture *f)
{
    prctl(PR_SET_PDEATHSIG, SIGKILL); /* should the test fail */
    f->zmq = zmq_ctx_new();
    f->incarnations += 1000;
    f->hook = reader_hook;
    struct node *node = NULL;
    if (uv_loop_init(&f->loop) == 0) {
        node = fixture_configure(f, 1, 2);
    }
    if (node == NULL || peer_port_open(&node->config, &node->port, f->text, sizeof(f->text)) != 0) {
        _exit(3);
    }
    uv_run(&f->loop, UV_RUN_DEFAULT);
    _exit(4); /* the port never leaves the loop */
}

static void reader_start(struct reader *reader, struct fixture *f)
{
    int out[2];
    memset(reader, 0, sizeof(*reader));
    reader->f = f;
    assert_int_equal(pipe2(out, O_CLOEXEC | O_NONBLOCK), 0);
    reader->pid = fork();
    if (reader->pid == 0) {
        report_to = out[1];
        reader_live(f);
    }
    close(out[1]);
    reader->out = out[0];
    fixture_open(f, 0, 2);
    fixture_until_up(f, 0, 1);
}

static void reader_stop(struct reader *reader)
{
    int status = 0;
    assert_int_equal(kill(reader->pid, SIGSTOP), 0);
    assert_int_equal(waitpid(reader->pid, &status, WUNTRACED), reader->pid);
    assert_true(WIFSTOPPED(status));
}

static bool reader_has_reported(struct fixture *f, void *ctx)
{
    struct reader *reader = ctx;
    (void)f;
    ssize_t n = read(reader->out, &reader->record, sizeof(reader->record));
    return n == (ssize_t)sizeof(reader->record) || n == 0;
}

/* Says Bye, and waits for what the reader has counted, and for its end. */
static void reader_finish(struct reader *reader)
{
    int status = -1;
    Seqsync__Peer__Bye bye = SEQSYNC__PEER__BYE__INIT;
    Seqsync__Peer__PeerMessage message = SEQSYNC__PEER__PEER_MESSAGE__INIT;
    char reason[] = "the test is over";
    bye.reason = reason;
    message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_BYE;
    message.bye = &bye;
    assert_int_equal(peer_port_send(reader->f->nodes[0].port, 1, &message), 0);
    fixture_until(reader->f, reader_has_reported, reader);
    assert_int_equal(waitpid(reader->pid, &status, 0), reader->pid);
    assert_int_equal(status, 0); /* it neither aborted nor failed */
    close(reader->out);
}

static void on_tick(uv_timer_t *timer)
{
    struct reader *reader = timer->data;
    struct node *node = &reader->f->nodes[0];
    peer_port_ping(node->port, 1);
    for (uint32_t i = 0; i < TICK_MESSAGES; i++) {
        if (node_send(node, 1, reader->number + 1) == 0) {
            reader->number++;
        }
    }
    if (++reader->ticks == TICKS) {
        uv_timer_stop(timer);
    }
}

static bool stall_is_over(struct fixture *f, void *ctx)
{
    (void)f;
    return ((struct reader *)ctx)->ticks == TICKS;
}

static bool has_answered(struct fixture *f, void *ctx)
{
    (void)ctx;
    return peer_port_rtt_ns(f->nodes[0].port, 1) > 0;
}

static void case_d1_d2_a_stalled_reader_under_load_gets_every_message_once(void **state)
{
    struct fixture *f = *state;
    struct reader reader;
    uv_timer_t timer;
    reader_start(&reader, f);
    reader_stop(&reader);
    uv_timer_init(&f->loop, &timer);
    timer.data = &reader;
    uv_timer_start(&timer, on_tick, TICK_MS, TICK_MS);
    fixture_until(f, stall_is_over, &reader);
    assert_int_equal(reader.number, STALL_MESSAGES);
    assert_int_equal(f->nodes[0].peers[1].lost, 0);
    assert_int_equal(kill(reader.pid, SIGCONT), 0);
    fixture_until(f, has_answered, NULL);
    reader_finish(&reader);
    assert_int_equal(reader.record.messages, STALL_MESSAGES + 1); /* the Bye */
    assert_int_equal(reader.record.number, STALL_MESSAGES);
    assert_int_equal(reader.record.disorder, 0);
    assert_int_equal(reader.record.lost, 0);
    assert_int_equal(reader.record.up, 1);
    uv_close((uv_handle_t *)&timer, NULL);
    fixture_turns(f, 1);
}

/* Silent peers are pinged on, perhaps for days: that must not take the room of what is said. */
static void pings_leave_room_for_messages(void **state)
{
    struct fixture *f = *state;
    struct reader reader;
    reader_start(&reader, f);
    reader_stop(&reader);
    for (int i = 0; i < PINGS; i++) {
        peer_port_ping(f->nodes[0].port, 1);
        if (i % 100 == 0) {
            fixture_turns(f, 1);
        }
    }
    while (reader.number < STALL_MESSAGES) {
        assert_int_equal(node_send(&f->nodes[0], 1, ++reader.number), 0);
    }
    assert_int_equal(kill(reader.pid, SIGCONT), 0);
    reader_finish(&reader);
    assert_int_equal(reader.record.number, STALL_MESSAGES);
    assert_int_equal(reader.record.lost, 0);
}

/* More than may wait: that is told, and what came was in order up to the gap. */
static void case_d2_a_reader_that_stalls_for_too_long_is_lost_on_both_sides(void **state)
{
    struct fixture *f = *state;
    struct reader reader;
    reader_start(&reader, f);
    reader_stop(&reader);
    while (node_send(&f->nodes[0], 1, reader.number + 1) == 0) {
        if (++reader.number % 100 == 0) {
            peer_port_ping(f->nodes[0].port, 1);
            fixture_turns(f, 1);
        }
    }
    fixture_until_count(f, &f->nodes[0].peers[1].lost, 1);
    assert_non_null(strstr(f->nodes[0].peers[1].how, "it takes no messages"));
    assert_int_equal(kill(reader.pid, SIGCONT), 0);
    fixture_until_up(f, 0, 1);
    for (uint32_t number = 1; number <= 10; number++) {
        assert_int_equal(node_send(&f->nodes[0], 1, number), 0);
    }
    reader_finish(&reader);
    assert_int_equal(reader.record.number, 10);
    assert_int_equal(reader.record.disorder, 0);
    assert_int_equal(reader.record.lost, 1);
    assert_int_equal(reader.record.up, 2);
    assert_in_range(reader.record.messages, 11, reader.number + 11);
}

int main(int argc, char **argv)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, fixture_setup, fixture_teardown)
    const struct CMUnitTest tests[] = {
        TEST(case_d1_d2_a_stalled_reader_under_load_gets_every_message_once),
        TEST(pings_leave_room_for_messages),
        TEST(case_d2_a_reader_that_stalls_for_too_long_is_lost_on_both_sides),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
