/*
 * The control plane over cables that are cut again and again, or flip bits, in the midst of
 * messages, of greetings and of what is said again: every message comes once, whole and in order,
 * and nobody is told of anything. Four nodes in one process, each with a cable of its own to each
 * other one; and some such processes at once, since who was cut off waits for 50 ms, whatever else
 * there is to do.
 */
#include "daemon/host/log.h"
#include "tests/support/relay.h"
#include "tests/support/thorough.h"
#include "tests/unit/net/test_peer_port_fixture.h"

#include <signal.h>
#include <sys/prctl.h>
#include <sys/wait.h>

#define PROCESSES 4
#define CUTS (thorough() ? 2500U : 250U) /* in each */
#define CUT_AFTER_MAX                                                                              \
    4000          /* bytes: a few messages behind the greetings, or in the midst of them           \
                   */
#define FLIPS 250 /* in each */
#define FLIP_AFTER_MAX 20000
#define DEADLINE_MS 240000
#define PING_MS 100
#define TICK_MS 1
#define TICK_MESSAGES 3
#define UNHEARD_MAX 512 /* messages: as in a job, who is not answered waits */

struct wire {
    struct fixture *f;
    struct relay *relay;
    uv_timer_t tick;
    uv_timer_t deadline;
    uint32_t sent[NODES_MAX][NODES_MAX]; /* messages, from and to */
    char cables[NODES_MAX][NODES_MAX][320];
    const char *endpoints[NODES_MAX][NODES_MAX];
    bool late;
};

static struct wire wire;
static uint64_t seed;

static const struct record *heard(uint32_t from, uint32_t to)
{
    return &wire.f->nodes[to].peers[from];
}

static void on_tick(uv_timer_t *timer)
{
    (void)timer;
    for (uint32_t i = 0; i < NODES_MAX * NODES_MAX * TICK_MESSAGES; i++) {
        const uint32_t from = i / NODES_MAX % NODES_MAX, to = i % NODES_MAX;
        uint32_t *sent = &wire.sent[from][to];
        if (from != to && *sent - heard(from, to)->number < UNHEARD_MAX &&
            peer_port_is_up(wire.f->nodes[from].port, to) &&
            node_send(&wire.f->nodes[from], to, *sent + 1) == 0) {
            ++*sent;
        }
    }
}

/* As the engine does: without it, nobody would know that the last message was lost. */
static void on_ping(uv_timer_t *timer)
{
    (void)timer;
    for (uint32_t i = 0; i < NODES_MAX * NODES_MAX; i++) {
        if (i / NODES_MAX != i % NODES_MAX) {
            peer_port_ping(wire.f->nodes[i / NODES_MAX].port, i % NODES_MAX);
        }
    }
}

static void on_late(uv_timer_t *timer)
{
    (void)timer;
    wire.late = true;
}

/* Node @from reaches the others by cables. */
static void connect_cables(uint32_t from)
{
    for (uint32_t to = 0; to < NODES_MAX; to++) {
        const char *own = wire.f->endpoints[to];
        snprintf(wire.cables[from][to], sizeof(wire.cables[from][to]), from == to ? "%s" : "%s-%u",
                 own, from);
        wire.endpoints[from][to] = wire.cables[from][to];
        if (from != to) {
            relay_cable(wire.relay, wire.cables[from][to] + strlen("ipc://"),
                        own + strlen("ipc://"));
        }
    }
}

static int setup(void **state)
{
    if (fixture_setup(state) != 0) {
        return -1;
    }
    wire = (struct wire){.f = *state, .relay = relay_new(seed)};
    for (uint32_t i = 0; i < NODES_MAX; i++) {
        connect_cables(i);
    }
    relay_start(wire.relay);
    for (uint32_t i = 0; i < NODES_MAX; i++) {
        struct node *node = fixture_configure(wire.f, i, NODES_MAX);
        node->config.endpoints = wire.endpoints[i];
        assert_int_equal(
            peer_port_open(&node->config, &node->port, wire.f->text, sizeof(wire.f->text)), 0);
    }
    uv_timer_init(&wire.f->loop, &wire.tick);
    uv_timer_init(&wire.f->loop, &wire.deadline);
    uv_timer_start(&wire.tick, on_tick, TICK_MS, TICK_MS);
    uv_timer_start(&wire.deadline, on_late, DEADLINE_MS, 0);
    return 0;
}

static int teardown(void **state)
{
    uv_close((uv_handle_t *)&wire.tick, NULL);
    uv_close((uv_handle_t *)&wire.deadline, NULL);
    for (uint32_t i = 0; i < NODES_MAX; i++) {
        fixture_close(wire.f, i);
    }
    fixture_turns(wire.f, 100);
    wire.relay = relay_free(wire.relay);
    return fixture_teardown(state);
}

static bool all_is_heard(void)
{
    for (uint32_t i = 0; i < NODES_MAX * NODES_MAX; i++) {
        const uint32_t from = i / NODES_MAX, to = i % NODES_MAX;
        if (heard(from, to)->number < wire.sent[from][to]) {
            return false;
        }
    }
    return true;
}

/* Lets the wire work on once all that was said is heard. */
static void expect_all(_Atomic uint64_t *fault)
{
    uint64_t messages = 0;

    uv_timer_start(&wire.tick, on_ping, PING_MS, PING_MS);
    atomic_store(fault, 0);
    while (!wire.late && !all_is_heard()) {
        uv_run(&wire.f->loop, UV_RUN_ONCE);
    }
    assert_false(wire.late);
    for (uint32_t i = 0; i < NODES_MAX * NODES_MAX; i++) {
        const uint32_t from = i / NODES_MAX, to = i % NODES_MAX;
        const struct record *record = heard(from, to);
        assert_string_equal(record->how, "");
        assert_int_equal(record->lost, 0);
        assert_int_equal(record->up, from != to);
        assert_int_equal(record->disorder, 0);
        assert_int_equal(record->messages, wire.sent[from][to]);
        assert_true(from == to || record->messages >= UNHEARD_MAX);
        messages += record->messages;
    }
    printf("%llu messages\n", (unsigned long long)messages);
}

static struct peer_port_counters counters_of_all(void)
{
    struct peer_port_counters sum = {.sent = 0};

    for (uint32_t i = 0; i < NODES_MAX; i++) {
        struct peer_port_counters counters;
        peer_port_counters(wire.f->nodes[i].port, &counters);
        sum.rejected += counters.rejected;
        sum.again += counters.again;
        sum.damaged += counters.damaged;
    }
    printf("%llu said again, %llu damaged\n", (unsigned long long)sum.again,
           (unsigned long long)sum.damaged);
    return sum;
}

static void many_reconnects_lose_nothing(void **state)
{
    _Atomic uint64_t *cut_after_max = &relay_faults(wire.relay)->cut_after_max;

    (void)state;
    atomic_store(cut_after_max, CUT_AFTER_MAX);
    while (!wire.late && relay_cuts(wire.relay) < CUTS) {
        uv_run(&wire.f->loop, UV_RUN_ONCE);
    }
    expect_all(cut_after_max);
    const struct peer_port_counters counters = counters_of_all();
    assert_int_equal(counters.rejected, 0);
    assert_int_equal(counters.damaged, 0);
    assert_true(counters.again > CUTS);
}

static void flipped_bits_lose_nothing(void **state)
{
    _Atomic uint64_t *flip_after_max = &relay_faults(wire.relay)->flip_after_max;

    (void)state;
    atomic_store(flip_after_max, FLIP_AFTER_MAX);
    while (!wire.late && relay_flips(wire.relay) < FLIPS) {
        uv_run(&wire.f->loop, UV_RUN_ONCE);
    }
    expect_all(flip_after_max);
    const struct peer_port_counters counters = counters_of_all();
    /* Whose a damaged first Hello is, nobody knows. */
    assert_true(counters.damaged + counters.rejected > FLIPS / 2);
    assert_true(counters.damaged > counters.rejected);
}

static int run(uint64_t number)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(many_reconnects_lose_nothing, setup, teardown),
        cmocka_unit_test_setup_teardown(flipped_bits_lose_nothing, setup, teardown),
    };

    seed = number;
    return cmocka_run_group_tests(tests, NULL, NULL);
}

int main(void)
{
    pid_t others[PROCESSES - 1];
    int failed = 0;

    log_set_level(LOG_LEVEL_WARNING); /* each reconnect is a notice */
    for (uint32_t i = 0; i < PROCESSES - 1; i++) {
        others[i] = fork();
        if (others[i] == 0) {
            prctl(PR_SET_PDEATHSIG, SIGKILL);
            exit(run(i + 1));
        }
    }
    failed += run(PROCESSES) != 0;
    for (uint32_t i = 0; i < PROCESSES - 1; i++) {
        int status = -1;
        failed += waitpid(others[i], &status, 0) != others[i] || status != 0;
    }
    return failed;
}
