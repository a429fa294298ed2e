/* What acknowledgements tell of links, with a network of the test's own in between. */
#include "daemon/net/data/link_meter.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <stdlib.h>

#define MIB (1 << 20)
#define MS UINT64_C(1000000)

static struct link_meter *meter;

static int start(void **state)
{
    (void)state;
    meter = calloc(1, sizeof(*meter));
    return meter != NULL ? 0 : -1;
}

static int stop(void **state)
{
    (void)state;
    free(meter);
    return 0;
}

static void expect_rate(uint32_t node, double rate, double tolerance)
{
    const double got = (double)link_meter_speed(meter, node).bytes_per_second;

    if (got < rate * (1 - tolerance) || got > rate * (1 + tolerance)) {
        fail_msg("node %u: %.4g bytes a second, not %.4g", node, got, rate);
    }
}

/* A frame to @node leaves, and is acknowledged at once. */
static void pass(uint32_t node, uint64_t bytes, uint32_t part, uint64_t now_ns)
{
    link_meter_leave(meter, node, bytes);
    link_meter_acknowledge(meter, node, bytes, part, now_ns);
}

/* @count frames of @bytes to @node, one each @ns; from *now_ns on. */
static void run(uint32_t node, uint32_t count, uint64_t bytes, uint64_t ns, uint64_t way_ns,
                uint64_t *now_ns)
{
    link_meter_begin(meter, node, 0, *now_ns);
    *now_ns += way_ns;
    for (uint32_t i = 0; i < count; i++) {
        *now_ns += ns;
        pass(node, bytes, LINK_METER_ALONE, *now_ns);
    }
    link_meter_end(meter, node, 0, *now_ns);
}

static void idle_time_does_not_count(void **state)
{
    uint64_t now_ns = 5 * MS;

    (void)state;
    assert_int_equal(link_meter_speed(meter, 1).bytes_per_second, 0);
    for (int i = 0; i < 20; i++) {
        run(1, 4, MIB, 10 * MS, 0, &now_ns);
        now_ns += 1000 * MS;
    }
    expect_rate(1, MIB * 100.0, 0.001);
}

static void the_way_there_and_back_is_taken_off(void **state)
{
    uint64_t now_ns = 0;

    (void)state;
    link_meter_round(meter, 1, 20 * MS);
    for (int i = 0; i < 20; i++) {
        run(1, 2, MIB, 10 * MS, 20 * MS, &now_ns);
    }
    expect_rate(1, MIB * 100.0, 0.001);
    assert_int_equal(link_meter_speed(meter, 1).round_ns, 20 * MS);
}

static void short_runs_say_nothing(void **state)
{
    uint64_t now_ns = 0;

    (void)state;
    for (int i = 0; i < 10000; i++) {
        run(1, 2, 1000, MS, 0, &now_ns);
    }
    assert_int_equal(link_meter_speed(meter, 1).bytes_per_second, 0);
    run(1, 40, MIB, 10 * MS, 0, &now_ns);
    expect_rate(1, MIB * 100.0, 0.001);
}

/* Three nodes share this one's port, which is as fast to each of them. */
static void links_that_share_a_port_have_its_rate(void **state)
{
    uint64_t now_ns = 0;

    (void)state;
    for (uint32_t node = 1; node <= 3; node++) {
        link_meter_begin(meter, node, 0, now_ns);
    }
    for (int i = 0; i < 180; i++) {
        now_ns += 10 * MS;
        pass((uint32_t)(1 + i / 4 % 3), MIB, LINK_METER_ALONE, now_ns);
    }
    for (uint32_t node = 1; node <= 3; node++) {
        expect_rate(node, MIB * 100.0, 0.05);
        link_meter_end(meter, node, 0, now_ns);
    }
}

/* Here it is the receiver's that is shared, with two nodes that we know nothing of. */
static void a_receiver_says_what_part_we_have_of_its_port(void **state)
{
    uint64_t now_ns = 0;

    (void)state;
    link_meter_begin(meter, 1, 0, now_ns);
    for (int i = 0; i < 60; i++) {
        now_ns += 30 * MS;
        pass(1, MIB, LINK_METER_ALONE / 3, now_ns);
    }
    expect_rate(1, MIB * 100.0, 0.05);
}

/* As the receiver of two that send alike, and one that sends a tenth of that. */
static void a_port_is_divided_by_what_comes(void **state)
{
    (void)state;
    assert_int_equal(link_meter_part(meter, 1, 4), LINK_METER_ALONE);
    link_meter_receive(meter, 1, MIB);
    assert_int_equal(link_meter_part(meter, 1, 4), LINK_METER_ALONE);
    link_meter_part(meter, 2, 4);
    link_meter_part(meter, 3, 4);
    for (int i = 0; i < 10; i++) {
        link_meter_receive(meter, 1, MIB);
        link_meter_receive(meter, 2, MIB);
    }
    link_meter_receive(meter, 3, MIB);
    assert_in_range(link_meter_part(meter, 1, 4), 120, 122);
    assert_in_range(link_meter_part(meter, 2, 4), 120, 122);
    /* It has less than it could have, so something else holds it up. */
    assert_int_equal(link_meter_part(meter, 3, 4), LINK_METER_ALONE / 3);
    link_meter_receive(meter, 3, 0);
    assert_int_equal(link_meter_part(meter, 3, 4), LINK_METER_ALONE);
}

/* A slow node has taken all of its frames from our port while the fast one had its own, and
 * acknowledges them much later. */
static void what_others_take_counts_when_it_leaves(void **state)
{
    uint64_t now_ns = 0;

    (void)state;
    for (int i = 0; i < 20; i++) {
        link_meter_begin(meter, 1, 0, now_ns);
        link_meter_begin(meter, 2, 0, now_ns);
        for (int frame = 0; frame < 8; frame++) {
            now_ns += 20 * MS;
            link_meter_leave(meter, 2, MIB);
            pass(1, MIB, LINK_METER_ALONE, now_ns);
        }
        link_meter_end(meter, 1, 0, now_ns);
        now_ns += 1000 * MS;
        link_meter_acknowledge(meter, 2, (uint64_t)8 * MIB, LINK_METER_ALONE, now_ns);
        link_meter_end(meter, 2, 0, now_ns);
    }
    expect_rate(1, MIB * 100.0, 0.05);
}

/* As much goes to a slow node as to a fast one, and is under way when that has all. */
static void a_slow_link_is_told_from_a_fast_one(void **state)
{
    uint64_t now_ns = 0;

    (void)state;
    for (int i = 0; i < 20; i++) {
        link_meter_begin(meter, 1, 0, now_ns);
        link_meter_begin(meter, 2, 0, now_ns);
        for (int ms = 1; ms <= 800; ms++) {
            now_ns += MS;
            if (ms <= 80 && ms % 10 == 0) {
                pass(1, MIB, LINK_METER_ALONE, now_ns);
            }
            if (ms == 80) {
                link_meter_end(meter, 1, 0, now_ns);
            }
            if (ms % 100 == 0) {
                pass(2, MIB, LINK_METER_ALONE, now_ns);
            }
        }
        link_meter_end(meter, 2, 0, now_ns);
    }
    expect_rate(2, MIB * 10.0, 0.05);
    expect_rate(1, MIB * 110.0, 0.1); /* what the port carries for both */
}

/* A third of the time is shared with a fast link, which moves more in it than the slow one ever
 * does. */
static void a_slow_link_that_is_mostly_alone_is_slow(void **state)
{
    uint64_t now_ns = 0;

    (void)state;
    link_meter_begin(meter, 2, 0, now_ns);
    for (int i = 0; i < 40; i++) {
        link_meter_begin(meter, 1, 0, now_ns);
        for (int frame = 0; frame < 3; frame++) {
            now_ns += 10 * MS;
            pass(1, MIB / 4, LINK_METER_ALONE, now_ns);
        }
        link_meter_end(meter, 1, 0, now_ns);
        now_ns += 70 * MS;
        pass(2, MIB, LINK_METER_ALONE, now_ns);
    }
    link_meter_end(meter, 2, 0, now_ns);
    expect_rate(2, MIB * 10.0, 0.05);
}

static void a_few_odd_samples_do_not_matter(void **state)
{
    uint64_t now_ns = 0;

    (void)state;
    for (int i = 0; i < 30; i++) {
        run(1, 4, MIB, i % 8 == 0 ? 100 * MS : 10 * MS, 0, &now_ns);
        if (i >= LINK_METER_SAMPLES) {
            expect_rate(1, MIB * 100.0, 0.001);
        }
    }
}

/* Frames are under way until the last stripe has none, also if a peer is given up. */
static void stripes_are_one_link(void **state)
{
    uint64_t now_ns = 0;

    (void)state;
    link_meter_begin(meter, 1, 0, now_ns);
    link_meter_begin(meter, 1, 3, now_ns);
    link_meter_end(meter, 1, 0, now_ns);
    for (int i = 0; i < 8; i++) {
        now_ns += 10 * MS;
        pass(1, MIB, LINK_METER_ALONE, now_ns);
    }
    expect_rate(1, MIB * 100.0, 0.001);
    link_meter_end(meter, 1, 3, now_ns);
    link_meter_end(meter, 1, 3, now_ns);
    assert_int_equal(meter->busy_count, 0);
    pass(1, MIB, LINK_METER_ALONE, now_ns + 1000 * MS);
    expect_rate(1, MIB * 100.0, 0.001);
}

static void the_shortest_round_counts_for_a_while(void **state)
{
    (void)state;
    link_meter_round(meter, 1, 0);
    link_meter_round(meter, 1, 100000);
    link_meter_round(meter, 1, 5000000);
    link_meter_round(meter, 1, 5000000);
    assert_in_range(link_meter_speed(meter, 1).round_ns, 100000, 120000);
    for (uint64_t i = 0; i < 50; i++) {
        link_meter_round(meter, 1, 5000000 + i);
    }
    assert_in_range(link_meter_speed(meter, 1).round_ns, 5000000, 5000100);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, start, stop)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(idle_time_does_not_count),
        TEST(the_way_there_and_back_is_taken_off),
        TEST(short_runs_say_nothing),
        TEST(links_that_share_a_port_have_its_rate),
        TEST(a_receiver_says_what_part_we_have_of_its_port),
        TEST(a_port_is_divided_by_what_comes),
        TEST(what_others_take_counts_when_it_leaves),
        TEST(a_slow_link_is_told_from_a_fast_one),
        TEST(a_slow_link_that_is_mostly_alone_is_slow),
        TEST(a_few_odd_samples_do_not_matter),
        TEST(stripes_are_one_link),
        TEST(the_shortest_round_counts_for_a_while),
    };

    return cmocka_run_group_tests_name("link meter", tests, NULL, NULL);
}
