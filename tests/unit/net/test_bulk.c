/* Two or three bulk planes in one process, over ipc in a private directory, and a raw ZeroMQ socket
 * that misbehaves. */
#include "daemon/math/checksum.h"
#include "daemon/net/data/bulk_private.h"
#include "proto/wire.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <seqsync/status.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <unistd.h>
#include <zmq.h>

#define NODES 3
#define STRIPES 2
#define BYTES (3 * WIRE_BULK_CHUNK_BYTES + 12345)
#define RENEWALS 50

struct node {
    struct fixture *fixture;
    struct bulk *bulk;
    uint32_t arrivals;
    uint32_t broken;
    int32_t broken_code;
    struct bulk_arrival last;
};

struct fixture {
    uv_loop_t loop;
    uv_timer_t deadline;
    void *zmq;
    char dir[64];
    char endpoints[NODES][128];
    struct node nodes[NODES];
    uint32_t sent;
    uint32_t flags;    /* of all frames that are sent */
    uint32_t priority; /* likewise */
    void *mute;        /* see mute_peer() */
    bool timed_out;
    uint8_t *source;
    uint8_t *target;
};

static void on_arrival(void *ctx, const struct bulk_arrival *arrival)
{
    struct node *node = ctx;

    node->arrivals++;
    node->last = *arrival;
    uv_stop(&node->fixture->loop);
}

static void on_broken(void *ctx, uint64_t job, uint32_t from, int32_t code, const char *text)
{
    struct node *node = ctx;

    (void)job;
    (void)from;
    (void)text;
    node->broken++;
    node->broken_code = code;
    uv_stop(&node->fixture->loop);
}

static void on_deadline(uv_timer_t *timer)
{
    struct fixture *fixture = timer->data;

    fixture->timed_out = true;
    uv_stop(&fixture->loop);
}

/* With @named, nobody finds the others by their endpoints, and must be told of their addresses. */
static int setup_fixture(void **state, bool named, uint32_t stripes)
{
    struct fixture *fixture = calloc(1, sizeof(*fixture));
    static const char *const names[NODES] = {"a", "b", "c"};
    const char *endpoints[NODES];
    char why[256];

    strcpy(fixture->dir, "/tmp/seqsync-bulk-XXXXXX");
    if (mkdtemp(fixture->dir) == NULL) {
        return -1;
    }
    uv_loop_init(&fixture->loop);
    uv_timer_init(&fixture->loop, &fixture->deadline);
    fixture->deadline.data = fixture;
    uv_timer_start(&fixture->deadline, on_deadline, 20000, 0);
    fixture->zmq = zmq_ctx_new();
    fixture->source = malloc(BYTES);
    fixture->target = calloc(1, BYTES);
    for (size_t i = 0; i < BYTES; i++) {
        fixture->source[i] = (uint8_t)(i * 31 + i / 251);
    }
    for (uint32_t i = 0; i < NODES; i++) {
        snprintf(fixture->endpoints[i], sizeof(fixture->endpoints[i]), "ipc://%s/%u", fixture->dir,
                 i);
    }
    for (uint32_t i = 0; i < NODES; i++) {
        for (uint32_t peer = 0; peer < NODES; peer++) {
            endpoints[peer] =
                named && peer != i ? "tcp://no-such-host.invalid:1" : fixture->endpoints[peer];
        }
        const struct bulk_config config = {
            .loop = &fixture->loop,
            .zmq = fixture->zmq,
            .node = i,
            .node_count = NODES,
            .incarnation = 100 + i,
            .names = names,
            .endpoints = endpoints,
            .stripes = stripes,
            .ops = {.on_arrival = on_arrival, .on_broken = on_broken},
            .ctx = &fixture->nodes[i]};
        fixture->nodes[i].fixture = fixture;
        if (bulk_open(&config, &fixture->nodes[i].bulk, why, sizeof(why)) != 0) {
            fprintf(stderr, "%s\n", why);
            return -1;
        }
    }
    for (uint32_t i = 0; i < NODES; i++) {
        for (uint32_t peer = 0; peer < NODES; peer++) {
            if (peer == i) {
                continue;
            }
            if (named) {
                bulk_peer_at(fixture->nodes[i].bulk, peer, fixture->endpoints[peer]);
            }
            bulk_peer(fixture->nodes[i].bulk, peer, 100 + peer);
        }
    }
    *state = fixture;
    return 0;
}

static int setup(void **state)
{
    return setup_fixture(state, /* named= */ false, STRIPES);
}

static int setup_one_stripe(void **state)
{
    return setup_fixture(state, /* named= */ false, 1);
}

static int setup_named(void **state)
{
    return setup_fixture(state, /* named= */ true, STRIPES);
}

static int teardown(void **state)
{
    struct fixture *fixture = *state;
    uint64_t rescues = 0;

    for (uint32_t i = 0; i < NODES; i++) {
        struct bulk_counters counters;
        bulk_counters(fixture->nodes[i].bulk, &counters);
        rescues += counters.rescues;
        bulk_close(fixture->nodes[i].bulk);
    }
    if (fixture->mute != NULL) {
        char path[128];
        zmq_close(fixture->mute);
        snprintf(path, sizeof(path), "%s/mute", fixture->dir);
        unlink(path);
    }
    zmq_ctx_term(fixture->zmq);
    for (uint32_t i = 0; i < NODES; i++) {
        bulk_free(fixture->nodes[i].bulk);
    }
    uv_close((uv_handle_t *)&fixture->deadline, NULL);
    /* A send that was done only now has asked the loop to stop: it must turn all the same. */
    while (uv_run(&fixture->loop, UV_RUN_DEFAULT) != 0) {
    }
    const int r = uv_loop_close(&fixture->loop);
    const int left = rmdir(fixture->dir); /* sockets and locks are gone */
    free(fixture->source);
    free(fixture->target);
    free(fixture);
    if (rescues > 0) {
        fprintf(stderr, "the stripes have missed %llu edges\n", (unsigned long long)rescues);
        return -1;
    }
    return r != 0 ? r : left;
}

/* A send may outlive the test that began it: what it points to is its own. */
struct sent {
    struct bulk_send send;
    struct fixture *fixture;
    struct bulk_piece pieces[];
};

static void on_sent(struct bulk_send *send)
{
    struct fixture *fixture = ((struct sent *)(void *)send)->fixture;

    fixture->sent++;
    free(send);
    uv_stop(&fixture->loop);
}

static const struct bulk_header transfer = {
    .job = 3, .generation = 5, .step = 9, .id = 1, .part = 2, .kind = BULK_KV};

static struct bulk_send *submit(struct fixture *fixture, uint32_t from, uint32_t to,
                                const struct bulk_piece *pieces, uint32_t piece_count)
{
    struct sent *sent = calloc(1, sizeof(*sent) + piece_count * sizeof(*pieces));

    for (uint32_t i = 0; i < piece_count; i++) {
        sent->pieces[i] = pieces[i];
    }
    sent->fixture = fixture;
    sent->send = (struct bulk_send){.done = on_sent,
                                    .header = transfer,
                                    .node = to,
                                    .pieces = sent->pieces,
                                    .piece_count = piece_count,
                                    .priority = fixture->priority};
    sent->send.header.flags = fixture->flags;
    bulk_submit(fixture->nodes[from].bulk, &sent->send);
    return &sent->send;
}

static void expect(struct fixture *fixture, uint32_t at, uint32_t from,
                   const struct bulk_piece *pieces, uint32_t piece_count)
{
    const struct bulk_key key = {
        .job = 3, .id = 1, .part = 2, .kind = BULK_KV, .node = (uint8_t)from};

    assert_int_equal(bulk_expect(fixture->nodes[at].bulk, &key, 5, 9, pieces, piece_count), 0);
}

static void run_until(struct fixture *fixture, const uint32_t *count, uint32_t wanted)
{
    while (*count < wanted && !fixture->timed_out) {
        uv_run(&fixture->loop, UV_RUN_DEFAULT);
    }
    assert_false(fixture->timed_out);
}

static void a_transfer_of_several_frames_arrives_whole(void **state)
{
    struct fixture *fixture = *state;
    const struct bulk_piece from[2] = {{fixture->source, 1000},
                                       {fixture->source + 1000, BYTES - 1000}};
    const struct bulk_piece to[2] = {{fixture->target, BYTES - 77},
                                     {fixture->target + BYTES - 77, 77}};
    struct bulk_counters counters;

    expect(fixture, 1, 0, to, 2);
    submit(fixture, 0, 1, from, 2);
    run_until(fixture, &fixture->nodes[1].arrivals, 1);
    run_until(fixture, &fixture->sent, 1);
    assert_memory_equal(fixture->target, fixture->source, BYTES);
    assert_int_equal(fixture->nodes[1].last.step, 9);
    bulk_counters(fixture->nodes[1].bulk, &counters);
    assert_int_equal(counters.received_bytes, BYTES);
    assert_int_equal(
        counters.unexpected_frames + counters.rejected_frames + counters.checksum_errors, 0);
}

static void peers_with_names_are_reached_where_they_are_said_to_be(void **state)
{
    a_transfer_of_several_frames_arrives_whole(state);
}

static void only_the_shortest_of_several_round_trips_makes_a_peer_distant(void **state)
{
    struct fixture *fixture = *state;
    struct bulk *bulk = fixture->nodes[0].bulk;
    const atomic_bool *is_distant = &bulk->peers[1].is_distant;

    bulk_peer_round_trip(bulk, 1, 30 * BULK_NEAR_NS);
    assert_false(atomic_load(is_distant));
    bulk_peer_round_trip(bulk, 1, 20 * BULK_NEAR_NS);
    assert_true(atomic_load(is_distant));
    a_transfer_of_several_frames_arrives_whole(state);
    bulk_peer_round_trip(bulk, 1, BULK_NEAR_NS / 2);
    bulk_peer_round_trip(bulk, 1, 20 * BULK_NEAR_NS);
    assert_false(atomic_load(is_distant));
}

static void an_empty_transfer_arrives(void **state)
{
    struct fixture *fixture = *state;

    expect(fixture, 1, 0, NULL, 0);
    submit(fixture, 0, 1, NULL, 0);
    run_until(fixture, &fixture->nodes[1].arrivals, 1);
    run_until(fixture, &fixture->sent, 1);
}

static void what_nobody_expects_is_dropped_and_counted(void **state)
{
    struct fixture *fixture = *state;
    const struct bulk_piece piece = {fixture->source, 100};
    const struct bulk_piece to = {fixture->target, 100};
    struct bulk_counters counters;

    submit(fixture, 0, 1, &piece, 1);
    run_until(fixture, &fixture->sent, 1); /* it was acknowledged all the same */
    expect(fixture, 1, 2, &to, 1);
    submit(fixture, 2, 1, &piece, 1);
    run_until(fixture, &fixture->nodes[1].arrivals, 1);
    run_until(fixture, &fixture->sent, 2);
    bulk_counters(fixture->nodes[1].bulk, &counters);
    assert_true(counters.unexpected_frames >= 1); /* more if a peer was not up yet */
    assert_int_equal(fixture->nodes[1].broken, 0);
}

static void a_transfer_of_another_length_breaks_its_job(void **state)
{
    struct fixture *fixture = *state;
    const struct bulk_piece piece = {fixture->source, 100};
    const struct bulk_piece to = {fixture->target, 101};

    expect(fixture, 1, 0, &to, 1);
    submit(fixture, 0, 1, &piece, 1);
    run_until(fixture, &fixture->nodes[1].broken, 1);
    assert_int_equal(fixture->nodes[1].broken_code, SEQSYNC_ERR_PROTOCOL);
}

static void a_send_to_a_peer_that_is_not_there_waits_and_can_be_cancelled(void **state)
{
    struct fixture *fixture = *state;
    const struct bulk_piece piece = {fixture->source, BYTES};

    bulk_close(fixture->nodes[2].bulk);
    struct bulk_send *send = submit(fixture, 0, 2, &piece, 1);
    bulk_cancel(fixture->nodes[0].bulk, send);
    run_until(fixture, &fixture->sent, 1);
    /* Others are still served. */
    const struct bulk_piece to = {fixture->target, BYTES};
    expect(fixture, 1, 0, &to, 1);
    submit(fixture, 0, 1, &piece, 1);
    run_until(fixture, &fixture->nodes[1].arrivals, 1);
    assert_memory_equal(fixture->target, fixture->source, BYTES);
    /* teardown closes node 2 again, which must do no harm */
}

/* What went by the connection from before would be lost with it, and sent again after seconds. */
static void what_is_sent_as_a_peer_comes_up_arrives_at_once(void **state)
{
    struct fixture *fixture = *state;
    const struct bulk_piece piece = {fixture->source, 100};
    const struct bulk_piece to = {fixture->target, 100};
    struct bulk_counters counters;

    for (uint32_t i = 0; i < RENEWALS; i++) {
        expect(fixture, 1, 0, &to, 1);
        bulk_peer(fixture->nodes[0].bulk, 1, 101);
        submit(fixture, 0, 1, &piece, 1);
        run_until(fixture, &fixture->nodes[1].arrivals, i + 1);
        run_until(fixture, &fixture->sent, i + 1);
    }
    bulk_counters(fixture->nodes[0].bulk, &counters);
    assert_int_equal(counters.resent_frames, 0);
}

static void a_renewed_connection_has_yet_to_come_up(void **state)
{
    const struct fixture *fixture = *state;
    struct stripe_peer peer = {.has_pipe = true, .has_back = true};
    struct stripe stripe = {.bulk = fixture->nodes[0].bulk, .peers = &peer};

    stripe.poll = epoll_create1(EPOLL_CLOEXEC);
    snprintf(peer.endpoint, sizeof(peer.endpoint), "ipc://%s/nobody", fixture->dir);
    const int push = stripe_renew(&stripe, 0, &peer.push);
    const bool had_back = peer.has_back;
    const int back = stripe_renew(&stripe, 0, &peer.back);
    stripe_disconnect(&peer);
    close(stripe.poll);
    assert_int_equal(push, 0);
    assert_int_equal(back, 0);
    assert_true(had_back);
    assert_false(peer.has_pipe);
    assert_false(peer.has_back);
}

static void a_peer_that_acknowledges_nothing_delays_no_other(void **state)
{
    struct fixture *fixture = *state;
    const struct bulk_piece piece = {fixture->source, BYTES};
    const struct bulk_piece to = {fixture->target, BYTES};

    bulk_peer(fixture->nodes[2].bulk, 0, 0); /* it takes node 0 for lost */
    for (uint32_t i = 0; i < STRIPES * BULK_CREDITS; i++) {
        submit(fixture, 0, 2, &piece, 1);
    }
    expect(fixture, 1, 0, &to, 1);
    submit(fixture, 0, 1, &piece, 1);
    run_until(fixture, &fixture->nodes[1].arrivals, 1);
    assert_memory_equal(fixture->target, fixture->source, BYTES);
    assert_int_equal(fixture->nodes[2].arrivals, 0);
}

/* Of every number up to twice the credit, so that the last frame has every place among those that
 * share an acknowledgement. */
static void frames_in_a_row_are_acknowledged_without_being_sent_again(void **state)
{
    struct fixture *fixture = *state;
    struct bulk_piece frames[2 * BULK_CREDITS];
    struct bulk_counters counters;

    for (uint32_t count = 1; count <= 2 * BULK_CREDITS; count++) {
        const struct bulk_piece to = {fixture->target, count};
        frames[count - 1] = (struct bulk_piece){fixture->source + count - 1, 1};
        memset(fixture->target, 0xFF, count);
        expect(fixture, 1, 0, &to, 1);
        submit(fixture, 0, 1, frames, count);
        run_until(fixture, &fixture->nodes[1].arrivals, count);
        run_until(fixture, &fixture->sent, count);
        assert_memory_equal(fixture->target, fixture->source, count);
        assert_false(fixture->nodes[1].last.nonfinite);
    }
    bulk_counters(fixture->nodes[0].bulk, &counters);
    assert_int_equal(counters.resent_frames, 0);
}

/* As when what was to follow is cancelled. */
static void frames_that_promise_more_in_vain_are_acknowledged(void **state)
{
    struct fixture *fixture = *state;

    fixture->flags = BULK_MORE;
    frames_in_a_row_are_acknowledged_without_being_sent_again(state);
}

/* Node 0 looks for @peer at another path from now on. */
static void move_peer(struct fixture *fixture, uint32_t peer, const char *name)
{
    char endpoint[128];

    snprintf(endpoint, sizeof(endpoint), "ipc://%s/%s", fixture->dir, name);
    bulk_peer_at(fixture->nodes[0].bulk, peer, endpoint);
    bulk_peer(fixture->nodes[0].bulk, peer, 100 + peer);
}

/* Listens at "mute", as a first stripe that acknowledges nothing and reads only what we do. */
static void mute_peer(struct fixture *fixture)
{
    const int one = 1, linger = 0, deadline_ms = 20000;
    char endpoint[128];

    snprintf(endpoint, sizeof(endpoint), "ipc://%s/mute", fixture->dir);
    fixture->mute = zmq_socket(fixture->zmq, ZMQ_PULL);
    assert_int_equal(zmq_setsockopt(fixture->mute, ZMQ_RCVHWM, &one, sizeof(one)), 0);
    assert_int_equal(zmq_setsockopt(fixture->mute, ZMQ_RCVTIMEO, &deadline_ms, sizeof(int)), 0);
    assert_int_equal(zmq_setsockopt(fixture->mute, ZMQ_LINGER, &linger, sizeof(linger)), 0);
    assert_int_equal(zmq_bind(fixture->mute, endpoint), 0);
}

/* Whether its next frame promises more. */
static bool mute_read(struct fixture *fixture)
{
    uint8_t bytes[BULK_HEADER_BYTES];
    struct bulk_header header;

    assert_int_equal(zmq_recv(fixture->mute, bytes, sizeof(bytes), 0), sizeof(bytes));
    const int length = zmq_recv(fixture->mute, fixture->target, BYTES, 0);
    assert_true(length > 0);
    assert_null(bulk_header_decode(bytes, sizeof(bytes), (size_t)length, &header));
    return (header.flags & BULK_MORE) != 0;
}

/* @queued: transfers in their order, "26" for one to node 2 of 6 frames; node 1 is away. @promises:
 * of the frames to node 2, '+' for each that promises more. */
static void check_promises(struct fixture *fixture, const char *queued, const char *promises)
{
    struct bulk_piece frames[9];
    char seen[BULK_CREDITS] = "";

    for (size_t i = 0; i < 9; i++) {
        frames[i] = (struct bulk_piece){fixture->source, 1};
    }
    move_peer(fixture, 1, "nobody");
    move_peer(fixture, 2, "mute");
    for (size_t i = 0; i < strlen(queued); i += 3) {
        submit(fixture, 0, (uint32_t)(queued[i] - '0'), frames, (uint32_t)(queued[i + 1] - '0'));
    }
    mute_peer(fixture); /* only now: all is queued before the first frame is cut */
    for (size_t i = 0; i < strlen(promises); i++) {
        seen[i] = mute_read(fixture) ? '+' : '-';
    }
    assert_string_equal(seen, promises);
}

static void more_is_promised_once_enough_is_under_way_and_not_by_the_last_frame(void **state)
{
    check_promises(*state, "26 22", "----+++-");
}

static void more_is_not_promised_when_it_is_the_turn_of_another_peer(void **state)
{
    check_promises(*state, "26 11 22", "----+---");
}

static void more_is_not_promised_when_another_stripe_may_take_it(void **state)
{
    check_promises(*state, "26 22", "--------");
}

/* After a pause, frames go as libzmq lets go of those before: of these it never does. */
static void a_peer_that_keeps_the_first_frames_stops_no_sum_for_another(void **state)
{
    struct fixture *fixture = *state;
    const struct bulk_piece piece = {fixture->source, BYTES};
    const struct bulk_piece to = {fixture->target, BYTES};

    fixture->priority = 1;
    mute_peer(fixture);
    move_peer(fixture, 2, "mute");
    for (uint32_t i = 0; i < BULK_HELD_MAX; i++) {
        submit(fixture, 0, 2, &piece, 1);
    }
    (void)mute_read(fixture); /* it is connected, and its frames come first */
    memset(fixture->target, 0, BYTES);
    expect(fixture, 1, 0, &to, 1);
    submit(fixture, 0, 1, &piece, 1);
    run_until(fixture, &fixture->nodes[1].arrivals, 1);
    assert_memory_equal(fixture->target, fixture->source, BYTES);
}

/* A stranger on the socket: raw frames, good and bad. */
static void raw_send(void *socket, const struct bulk_header *header, size_t header_bytes,
                     const void *payload, size_t length, int extra_parts)
{
    struct bulk_header sealed = *header;
    uint8_t bytes[BULK_HEADER_BYTES];

    sealed.checksum = checksum_xxh3("good", 4);
    bulk_header_encode(&sealed, bytes);
    sealed.checksum = checksum_xxh3(bytes, sizeof(bytes));
    bulk_header_encode(&sealed, bytes);
    zmq_send(socket, bytes, header_bytes, ZMQ_SNDMORE);
    zmq_send(socket, payload, length, extra_parts > 0 ? ZMQ_SNDMORE : 0);
    for (int i = 0; i < extra_parts; i++) {
        zmq_send(socket, "x", 1, i + 1 < extra_parts ? ZMQ_SNDMORE : 0);
    }
}

static void hostile_frames_are_counted_and_do_no_harm(void **state)
{
    struct fixture *fixture = *state;
    const int linger = 0;
    struct bulk_counters counters;
    struct bulk_header header = transfer;
    const struct bulk_piece to = {fixture->target, 4};
    void *socket = zmq_socket(fixture->zmq, ZMQ_PUSH);

    zmq_setsockopt(socket, ZMQ_LINGER, &linger, sizeof(linger));
    assert_int_equal(zmq_connect(socket, fixture->endpoints[1]), 0);
    header.total = 4;
    header.length = 4;
    header.incarnation = 100;
    header.session = 99;
    header.sequence = 1;
    zmq_send(socket, "", 0, 0);                  /* one part */
    zmq_send(socket, "garbage", 7, ZMQ_SNDMORE); /* not a header */
    zmq_send(socket, "good", 4, 0);
    raw_send(socket, &header, BULK_HEADER_BYTES - 1, "good", 4, 0); /* short header */
    raw_send(socket, &header, BULK_HEADER_BYTES, "good", 4, 3);     /* too many parts */
    raw_send(socket, &header, BULK_HEADER_BYTES, "goo", 3, 0);      /* length lies */
    header.node = 1;
    raw_send(socket, &header, BULK_HEADER_BYTES, "good", 4, 0); /* claims to be the receiver */
    header.node = 77;
    raw_send(socket, &header, BULK_HEADER_BYTES, "good", 4, 0); /* claims to be nobody */
    expect(fixture, 1, 0, &to, 1);
    header.node = 0;
    header.incarnation = 77;
    raw_send(socket, &header, BULK_HEADER_BYTES, "good", 4, 0); /* of a daemon before */
    header.incarnation = 100;
    header.sequence = 1 + BULK_CREDITS;
    raw_send(socket, &header, BULK_HEADER_BYTES, "good", 4, 0); /* beyond its credit */
    header.sequence = 1;
    raw_send(socket, &header, BULK_HEADER_BYTES, "bad!", 4, 0); /* damaged */
    raw_send(socket, &header, BULK_HEADER_BYTES, "good", 4, 0);
    run_until(fixture, &fixture->nodes[1].arrivals, 1);
    assert_memory_equal(fixture->target, "good", 4);
    raw_send(socket, &header, BULK_HEADER_BYTES, "good", 4, 0); /* twice */
    raw_send(socket, &header, BULK_HEADER_BYTES, "next", 4, 0); /* its memory has been used again */
    do {
        bulk_counters(fixture->nodes[1].bulk, &counters);
    } while (counters.duplicate_frames < 2);
    assert_memory_equal(fixture->target, "good", 4);
    assert_int_equal(fixture->nodes[1].broken, 0);
    assert_int_equal(counters.rejected_frames, 8);
    assert_int_equal(counters.checksum_errors, 1);
    zmq_close(socket);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(a_transfer_of_several_frames_arrives_whole, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(peers_with_names_are_reached_where_they_are_said_to_be,
                                        setup_named, teardown),
        cmocka_unit_test_setup_teardown(frames_in_a_row_are_acknowledged_without_being_sent_again,
                                        setup_one_stripe, teardown),
        cmocka_unit_test_setup_teardown(frames_that_promise_more_in_vain_are_acknowledged,
                                        setup_one_stripe, teardown),
        cmocka_unit_test_setup_teardown(
            more_is_promised_once_enough_is_under_way_and_not_by_the_last_frame, setup_one_stripe,
            teardown),
        cmocka_unit_test_setup_teardown(more_is_not_promised_when_it_is_the_turn_of_another_peer,
                                        setup_one_stripe, teardown),
        cmocka_unit_test_setup_teardown(more_is_not_promised_when_another_stripe_may_take_it, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(a_peer_that_keeps_the_first_frames_stops_no_sum_for_another,
                                        setup_one_stripe, teardown),
        cmocka_unit_test_setup_teardown(
            only_the_shortest_of_several_round_trips_makes_a_peer_distant, setup, teardown),
        cmocka_unit_test_setup_teardown(an_empty_transfer_arrives, setup, teardown),
        cmocka_unit_test_setup_teardown(what_nobody_expects_is_dropped_and_counted, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(a_transfer_of_another_length_breaks_its_job, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(
            a_send_to_a_peer_that_is_not_there_waits_and_can_be_cancelled, setup, teardown),
        cmocka_unit_test_setup_teardown(what_is_sent_as_a_peer_comes_up_arrives_at_once, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(a_renewed_connection_has_yet_to_come_up, setup, teardown),
        cmocka_unit_test_setup_teardown(a_peer_that_acknowledges_nothing_delays_no_other, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(hostile_frames_are_counted_and_do_no_harm, setup, teardown),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
