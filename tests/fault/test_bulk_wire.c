/*
 * The bulk plane over cables that are cut, flip bits or stall: nothing is lost, nothing comes
 * twice, no sum can be wrong. Three nodes in one process, each with a stripe and a cable of its own
 * to each other one; transfers of odd lengths in all directions, whose bytes tell which transfer
 * they are of.
 */
#include "daemon/host/config_value.h"
#include "daemon/net/data/bulk.h"
#include "proto/wire.h"
#include "tests/support/relay.h"
#include "tests/support/thorough.h"
#include "tests/support/tmp.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <seqsync/status.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <uv.h>
#include <zmq.h>

#define NODES 3
#define STRIPES 8
#define UNDER_WAY 4 /* transfers from each node to each other one */
#define CUTS (thorough() ? 10000 : 1000)
#define STALL_NS (UINT64_C(1000000000) * (thorough() ? 60 : 10))
#define OTHERS_LEAST 100 /* transfers by each way, while another is stalled */
#define BYTES_MAX (2 * WIRE_BULK_CHUNK_BYTES + 4321)
#define PLACES 65521
#define HANDSHAKE_BYTES 100 /* and some more, before the first message */
#define DEADLINE_MS 420000

struct fixture;

struct node {
    struct fixture *fixture;
    uint32_t index;
    struct bulk *bulk;
};

/* One direction of transfers: the next one of a slot is begun when the last has arrived. */
struct traffic {
    struct fixture *fixture;
    uint32_t from, to, slot;
    uint64_t step;
    uint64_t arrived;
    size_t bytes;
    bool sent; /* its send is done */
    bool come;
    uint8_t *target;
    struct bulk_piece piece;
    struct bulk_send send;
};

struct fixture {
    struct tmp tmp;
    struct relay *relay;
    bool tcp; /* with one stripe: ports that the kernel chooses are in no row */
    uint32_t cables[NODES][NODES][STRIPES];
    uv_loop_t loop;
    uv_timer_t deadline;
    uv_timer_t look;
    void *zmq;
    struct node nodes[NODES];
    struct traffic traffic[NODES][NODES][UNDER_WAY];
    bool (*enough)(struct fixture *fixture);
    bool stopping; /* no new transfers */
    bool timed_out;
    uint32_t broken;
    int32_t broken_code; /* of the last one, who told it and whom it named */
    uint32_t broken_at, broken_from;
    uint64_t arrivals;
    uint64_t aim;
    uint32_t turn;
    uint64_t begin_ns, end_ns;
    uint64_t pace_ns; /* from one transfer of a slot to the next at least; 0 = at once */
};

static uint64_t now_ns(void)
{
    struct timespec t;

    clock_gettime(CLOCK_MONOTONIC, &t);
    return (uint64_t)t.tv_sec * 1000000000u + (uint64_t)t.tv_nsec;
}

/* What is sent: each transfer begins at another place of the same random bytes. */
static uint8_t pattern[BYTES_MAX + PLACES];

static void make_pattern(void)
{
    uint64_t x = 88172645463325252u;

    for (size_t i = 0; i < sizeof(pattern); i++) {
        x ^= x << 13;
        x ^= x >> 7;
        x ^= x << 17;
        pattern[i] = (uint8_t)(x >> 32);
    }
}

static uint8_t *bytes_of(const struct traffic *t)
{
    return pattern + (((t->step * UNDER_WAY + t->slot) * NODES + t->from) * NODES + t->to) % PLACES;
}

static struct bulk_key key_of(const struct traffic *t)
{
    return (struct bulk_key){
        .job = 3, .id = t->slot, .part = 1, .kind = BULK_KV, .node = (uint8_t)t->from};
}

static void on_done(struct bulk_send *send);

static void traffic_begin(struct traffic *t)
{
    const struct bulk_key key = key_of(t);

    t->step++;
    t->bytes = 1 + (t->step * 77777 + t->slot * 1234567 + t->from * 999) % BYTES_MAX;
    t->sent = false;
    t->come = false;
    memset(t->target, 0, t->bytes);
    const struct bulk_piece target = {t->target, t->bytes};
    assert_int_equal(bulk_expect(t->fixture->nodes[t->to].bulk, &key, 5, t->step, &target, 1), 0);
    t->piece = (struct bulk_piece){bytes_of(t), t->bytes};
    memset(&t->send, 0, sizeof(t->send));
    t->send.done = on_done;
    t->send.header = (struct bulk_header){
        .job = 3, .generation = 5, .step = t->step, .id = t->slot, .part = 1, .kind = BULK_KV};
    t->send.node = t->to;
    t->send.pieces = &t->piece;
    t->send.piece_count = 1;
    bulk_submit(t->fixture->nodes[t->from].bulk, &t->send);
}

static void traffic_next(struct traffic *t)
{
    const struct fixture *fixture = t->fixture;

    if (t->sent && t->come && !fixture->stopping &&
        (fixture->pace_ns == 0 || now_ns() >= fixture->begin_ns + t->arrived * fixture->pace_ns)) {
        traffic_begin(t);
    }
}

static void on_done(struct bulk_send *send)
{
    struct traffic *t = (struct traffic *)(void *)((char *)send - offsetof(struct traffic, send));

    t->sent = true;
    traffic_next(t);
}

static void on_arrival(void *ctx, const struct bulk_arrival *arrival)
{
    struct node *node = ctx;
    struct traffic *t = &node->fixture->traffic[arrival->node][node->index][arrival->key.id];

    assert_int_equal(arrival->step, t->step);
    assert_false(t->come);
    if (memcmp(t->target, bytes_of(t), t->bytes) != 0) {
        fail_msg("transfer %llu from %u to %u is wrong", (unsigned long long)t->step, t->from,
                 t->to);
    }
    t->come = true;
    t->arrived++;
    node->fixture->arrivals++;
    traffic_next(t);
}

static void on_broken(void *ctx, uint64_t job, uint32_t from, int32_t code, const char *text)
{
    struct node *node = ctx;

    (void)job;
    fprintf(stderr, "node %u: from %u: %s\n", node->index, from, text);
    node->fixture->broken++;
    node->fixture->broken_code = code;
    node->fixture->broken_at = node->index;
    node->fixture->broken_from = from;
}

static void on_deadline(uv_timer_t *timer)
{
    struct fixture *fixture = timer->data;

    fixture->timed_out = true;
    uv_stop(&fixture->loop);
}

static bool all_is_over(const struct fixture *fixture)
{
    for (uint32_t i = 0; i < NODES * NODES * UNDER_WAY; i++) {
        const struct traffic *t = &fixture->traffic[0][0][0] + i;
        if (t->from != t->to && !(t->sent && t->come)) {
            return false;
        }
    }
    return true;
}

static void on_look(uv_timer_t *timer)
{
    struct fixture *fixture = timer->data;

    fixture->stopping = fixture->stopping || fixture->enough(fixture);
    for (uint32_t i = 0; i < NODES * NODES * UNDER_WAY && fixture->pace_ns != 0; i++) {
        struct traffic *t = &fixture->traffic[0][0][0] + i;
        if (t->from != t->to) {
            traffic_next(t);
        }
    }
    if (fixture->stopping && all_is_over(fixture)) {
        uv_stop(&fixture->loop);
    }
}

/* Node @from reaches node @to at @endpoint, by a cable for each stripe. */
static void lay_cables(struct fixture *fixture, uint32_t from, uint32_t to, char endpoint[160])
{
    char own[160], listen[160], target[160];
    uint16_t port;

    snprintf(own, sizeof(own), "ipc://%s/%u", fixture->tmp.path, to);
    if (fixture->tcp) {
        fixture->cables[from][to][0] = relay_cable_tcp(fixture->relay, own + 6, &port);
        snprintf(endpoint, 160, "tcp://127.0.0.1:%u", port);
        return;
    }
    snprintf(endpoint, 160, "ipc://%s/%u-%u", fixture->tmp.path, to, from);
    for (uint32_t s = 0; s < STRIPES; s++) {
        assert_true(config_value_stripe(endpoint, s, listen, sizeof(listen)));
        assert_true(config_value_stripe(own, s, target, sizeof(target)));
        fixture->cables[from][to][s] = relay_cable(fixture->relay, listen + 6, target + 6);
    }
}

static void open_nodes(struct fixture *fixture)
{
    static const char *const names[NODES] = {"a", "b", "c"};
    char text[NODES][160];
    char why[256];

    for (uint32_t i = 0; i < NODES; i++) {
        const char *endpoints[NODES];
        for (uint32_t peer = 0; peer < NODES; peer++) {
            endpoints[peer] = text[peer];
            if (peer != i) {
                lay_cables(fixture, i, peer, text[peer]);
            }
        }
        snprintf(text[i], sizeof(text[i]), "ipc://%s/%u", fixture->tmp.path, i);
        const struct bulk_config config = {
            .loop = &fixture->loop,
            .zmq = fixture->zmq,
            .node = i,
            .node_count = NODES,
            .incarnation = 100 + i,
            .names = names,
            .endpoints = endpoints,
            .stripes = fixture->tcp ? 1 : STRIPES,
            .ops = {.on_arrival = on_arrival, .on_broken = on_broken},
            .ctx = &fixture->nodes[i]};
        fixture->nodes[i].fixture = fixture;
        fixture->nodes[i].index = i;
        assert_int_equal(bulk_open(&config, &fixture->nodes[i].bulk, why, sizeof(why)), 0);
    }
}

static int setup_wires(void **state, bool tcp)
{
    struct fixture *fixture = calloc(1, sizeof(*fixture));

    fixture->tcp = tcp;
    make_pattern();
    tmp_make(&fixture->tmp);
    fixture->relay = relay_new(7);
    uv_loop_init(&fixture->loop);
    uv_timer_init(&fixture->loop, &fixture->deadline);
    uv_timer_init(&fixture->loop, &fixture->look);
    fixture->deadline.data = fixture->look.data = fixture;
    uv_timer_start(&fixture->deadline, on_deadline, DEADLINE_MS, 0);
    uv_timer_start(&fixture->look, on_look, 10, 10);
    fixture->zmq = zmq_ctx_new();
    zmq_ctx_set(fixture->zmq, ZMQ_IO_THREADS, 3);
    open_nodes(fixture);
    relay_start(fixture->relay);
    for (uint32_t i = 0; i < NODES; i++) {
        for (uint32_t peer = 0; peer < NODES; peer++) {
            if (peer == i) {
                continue;
            }
            bulk_peer(fixture->nodes[i].bulk, peer, 100 + peer);
            for (uint32_t slot = 0; slot < UNDER_WAY; slot++) {
                struct traffic *t = &fixture->traffic[i][peer][slot];
                t->fixture = fixture;
                t->from = i;
                t->to = peer;
                t->slot = slot;
                t->target = malloc(BYTES_MAX + 1);
            }
        }
    }
    *state = fixture;
    return 0;
}

static int setup(void **state)
{
    return setup_wires(state, /* tcp= */ false);
}

static int setup_tcp(void **state)
{
    return setup_wires(state, /* tcp= */ true);
}

static struct bulk_counters sum_counters(struct fixture *fixture)
{
    struct bulk_counters sum = {0};

    for (uint32_t i = 0; i < NODES; i++) {
        struct bulk_counters one;
        bulk_counters(fixture->nodes[i].bulk, &one);
        sum.checksum_errors += one.checksum_errors;
        sum.duplicate_frames += one.duplicate_frames;
        sum.resent_frames += one.resent_frames;
        sum.rescues += one.rescues;
    }
    return sum;
}

static int teardown(void **state)
{
    struct fixture *fixture = *state;
    const uint64_t rescues = sum_counters(fixture).rescues;

    for (uint32_t i = 0; i < NODES; i++) {
        bulk_close(fixture->nodes[i].bulk);
    }
    zmq_ctx_term(fixture->zmq);
    for (uint32_t i = 0; i < NODES; i++) {
        bulk_free(fixture->nodes[i].bulk);
    }
    uv_close((uv_handle_t *)&fixture->deadline, NULL);
    uv_close((uv_handle_t *)&fixture->look, NULL);
    while (uv_run(&fixture->loop, UV_RUN_DEFAULT) != 0) {
    }
    const int r = uv_loop_close(&fixture->loop);
    fixture->relay = relay_free(fixture->relay);
    tmp_remove(&fixture->tmp);
    for (uint32_t i = 0; i < NODES * NODES * UNDER_WAY; i++) {
        free((&fixture->traffic[0][0][0] + i)->target);
    }
    free(fixture);
    if (rescues > 0) {
        fprintf(stderr, "the stripes have missed %llu edges\n", (unsigned long long)rescues);
        return -1;
    }
    return r;
}

/* Runs traffic until @enough, and then until all that was begun has arrived. */
static void run(struct fixture *fixture, bool (*enough)(struct fixture *fixture))
{
    fixture->enough = enough;
    fixture->stopping = false;
    for (uint32_t i = 0; i < NODES * NODES * UNDER_WAY; i++) {
        struct traffic *t = &fixture->traffic[0][0][0] + i;
        if (t->from != t->to) {
            traffic_begin(t);
        }
    }
    while (!fixture->timed_out && !(fixture->stopping && all_is_over(fixture))) {
        uv_run(&fixture->loop, UV_RUN_DEFAULT);
    }
    if (fixture->timed_out) {
        fail_msg("timed out after %llu cuts, %llu flips, %llu transfers",
                 (unsigned long long)relay_cuts(fixture->relay),
                 (unsigned long long)relay_flips(fixture->relay),
                 (unsigned long long)fixture->arrivals);
    }
    assert_int_equal(fixture->broken, 0);
}

/* What the stripe has carried, in bytes, that was used least by any node for any other. */
static uint64_t least_carried(const struct fixture *fixture)
{
    uint64_t least = UINT64_MAX;

    for (uint32_t i = 0; i < NODES * NODES * STRIPES; i++) {
        const uint32_t from = i / STRIPES / NODES, to = i / STRIPES % NODES;
        if (from != to) {
            const uint64_t passed =
                relay_passed(fixture->relay, fixture->cables[from][to][i % STRIPES]);
            least = passed < least ? passed : least;
        }
    }
    return least;
}

static bool has_each_carried(struct fixture *fixture)
{
    return least_carried(fixture) >= WIRE_BULK_CHUNK_BYTES || fixture->arrivals >= fixture->aim;
}

/* The first ones are the first to be woken, and take most; but not all. */
static void every_stripe_carries_frames(void **state)
{
    struct fixture *fixture = *state;

    fixture->aim = 10000; /* some hundred are enough */
    run(fixture, has_each_carried);
    printf("%llu transfers\n", (unsigned long long)fixture->arrivals);
    assert_true(least_carried(fixture) >= WIRE_BULK_CHUNK_BYTES);
}

/* Most connections are cut early, so that there are many; in every fourth turn some last for a
 * whole frame. */
static void choose_cuts(struct fixture *fixture)
{
    const uint64_t bytes =
        fixture->turn++ % 4 == 0 ? 3 * WIRE_BULK_CHUNK_BYTES / 2 : WIRE_BULK_CHUNK_BYTES / 4;

    atomic_store(&relay_faults(fixture->relay)->cut_after_max, bytes);
}

static bool was_cut_enough(struct fixture *fixture)
{
    if (relay_cuts(fixture->relay) < fixture->aim) {
        choose_cuts(fixture);
        return false;
    }
    atomic_store(&relay_faults(fixture->relay)->cut_after_max, 0);
    return true;
}

static void many_reconnects_lose_and_repeat_nothing(void **state)
{
    struct fixture *fixture = *state;

    fixture->aim = CUTS;
    choose_cuts(fixture);
    run(fixture, was_cut_enough);
    const struct bulk_counters sum = sum_counters(fixture);
    printf("%llu cuts, %llu transfers, %llu frames sent again, %llu came twice\n",
           (unsigned long long)relay_cuts(fixture->relay), (unsigned long long)fixture->arrivals,
           (unsigned long long)sum.resent_frames, (unsigned long long)sum.duplicate_frames);
    assert_true(sum.resent_frames > 0);
}

static bool was_flipped_enough(struct fixture *fixture)
{
    if (relay_flips(fixture->relay) < fixture->aim) {
        return false;
    }
    atomic_store(&relay_faults(fixture->relay)->flip_after_max, 0);
    return true;
}

static void flipped_bits_are_found_and_asked_for_again(void **state)
{
    struct fixture *fixture = *state;

    fixture->aim = 400;
    atomic_store(&relay_faults(fixture->relay)->flip_after_max, 8 * WIRE_BULK_CHUNK_BYTES);
    run(fixture, was_flipped_enough);
    const struct bulk_counters sum = sum_counters(fixture);
    printf("%llu bits flipped, %llu checksums failed, %llu frames sent again\n",
           (unsigned long long)relay_flips(fixture->relay), (unsigned long long)sum.checksum_errors,
           (unsigned long long)sum.resent_frames);
    assert_true(sum.checksum_errors > fixture->aim / 2);
}

static bool were_handshakes_damaged(struct fixture *fixture)
{
    if (!was_flipped_enough(fixture)) {
        return false;
    }
    atomic_store(&relay_faults(fixture->relay)->cut_after_max, 0);
    return true;
}

/* libzmq gives some of them up for good. */
static void connections_whose_handshake_was_damaged_are_made_again(void **state)
{
    struct fixture *fixture = *state;
    struct relay_faults *faults = relay_faults(fixture->relay);

    fixture->aim = 400;
    atomic_store(&faults->flip_once, true);
    atomic_store(&faults->flip_after_max, HANDSHAKE_BYTES);
    atomic_store(&faults->cut_after_max, WIRE_BULK_CHUNK_BYTES / 64); /* so that there are many */
    run(fixture, were_handshakes_damaged);
}

static bool is_named(struct fixture *fixture)
{
    return fixture->broken > 0;
}

/* No frame of it ever arrives whole: that is not tried for ever, and not taken for silence. */
static void a_wire_that_damages_everything_is_named(void **state)
{
    struct fixture *fixture = *state;
    struct traffic *t = &fixture->traffic[0][1][0];

    fixture->enough = is_named;
    atomic_store(&relay_faults(fixture->relay)->flip_after_max, WIRE_BULK_CHUNK_BYTES / 16);
    t->step = 10; /* more than half a frame */
    traffic_begin(t);
    assert_true(t->bytes > WIRE_BULK_CHUNK_BYTES / 2);
    while (!fixture->timed_out && fixture->broken == 0) {
        uv_run(&fixture->loop, UV_RUN_ONCE);
    }
    assert_false(fixture->timed_out);
    assert_false(t->come);
    assert_int_equal(fixture->broken_code, SEQSYNC_ERR_CHECKSUM);
    assert_int_equal(fixture->broken_at, 0);
    assert_int_equal(fixture->broken_from, 1);
    /* As a job that ends does. */
    const struct bulk_key key = key_of(t);
    bulk_cancel(fixture->nodes[0].bulk, &t->send);
    bulk_forget(fixture->nodes[1].bulk, &key);
    while (!fixture->timed_out && !t->sent) {
        uv_run(&fixture->loop, UV_RUN_ONCE);
    }
    assert_false(fixture->timed_out);
    assert_int_equal(fixture->broken, 1);
}

/* Transfers from the third node to another one, by the way that had fewest. */
static uint64_t least_of_others(const struct fixture *fixture)
{
    uint64_t least = UINT64_MAX;

    for (uint32_t to = 0; to < NODES; to++) {
        const uint64_t arrived = to == 2 ? UINT64_MAX : fixture->traffic[2][to][0].arrived;
        least = arrived < least ? arrived : least;
    }
    return least;
}

static uint64_t arrived_by_stalled(const struct fixture *fixture)
{
    uint64_t arrived = 0;

    for (uint32_t slot = 0; slot < UNDER_WAY; slot++) {
        arrived += fixture->traffic[0][1][slot].arrived;
    }
    return arrived;
}

static bool at_once(struct fixture *fixture)
{
    (void)fixture;
    return true;
}

/* The time is over, and others had the time for what they are to do meanwhile. */
static bool is_late(struct fixture *fixture)
{
    if (now_ns() < fixture->end_ns || least_of_others(fixture) <= OTHERS_LEAST) {
        return false;
    }
    relay_stall(fixture->relay, fixture->cables[0][1][0], false);
    return true;
}

/* Over TCP, since the kernel may end a connection whose other end does not read. */
static void
case_d1_a_reader_stalled_for_a_minute_holds_up_nobody_else_and_loses_nothing(void **state)
{
    struct fixture *fixture = *state;
    const uint32_t cable = fixture->cables[0][1][0];

    run(fixture, at_once); /* all are connected */
    const uint64_t connections = relay_accepted(fixture->relay, cable);
    const uint64_t before = arrived_by_stalled(fixture);
    relay_stall(fixture->relay, cable, true);
    /* Others have something to do all the time, and leave the processors to other tests. */
    fixture->begin_ns = now_ns();
    fixture->end_ns = fixture->begin_ns + STALL_NS;
    fixture->pace_ns = STALL_NS / (OTHERS_LEAST * 3 / 2);
    run(fixture, is_late); /* fails unless the others get on while the reader is stalled */
    const uint64_t others = least_of_others(fixture);
    const uint64_t stalled = arrived_by_stalled(fixture) - before;
    printf("%llu transfers by the stalled way, at least %llu by each other\n",
           (unsigned long long)stalled, (unsigned long long)others);
    assert_int_equal(stalled, UNDER_WAY); /* those that were begun, and no more */
    assert_int_equal(relay_accepted(fixture->relay, cable), connections);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(every_stripe_carries_frames, setup, teardown),
        cmocka_unit_test_setup_teardown(many_reconnects_lose_and_repeat_nothing, setup, teardown),
        cmocka_unit_test_setup_teardown(flipped_bits_are_found_and_asked_for_again, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(connections_whose_handshake_was_damaged_are_made_again,
                                        setup, teardown),
        cmocka_unit_test_setup_teardown(a_wire_that_damages_everything_is_named, setup, teardown),
        cmocka_unit_test_setup_teardown(
            case_d1_a_reader_stalled_for_a_minute_holds_up_nobody_else_and_loses_nothing, setup_tcp,
            teardown),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
