/* What the nodes of a job agree on about their links. */
#include "daemon/plan/measure/links.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <string.h>

static void tell(struct links *links, uint32_t to, uint32_t from, uint32_t rate, uint32_t latency)
{
    links_observe(
        links, &(struct link_figure){
                   .to = (uint16_t)to, .from = (uint16_t)from, .rate = rate, .latency = latency});
}

/* A step in which each of @nodes tells all its links; some are told twice, as by two ranks. */
static bool step(struct links *links, uint32_t nodes, const uint32_t *rates)
{
    for (uint32_t from = 0; from < nodes; from++) {
        for (uint32_t to = 0; to < nodes; to++) {
            for (uint32_t i = 0; i < 2 && to != from; i++) {
                tell(links, to, from, rates[to * nodes + from], 100);
            }
        }
    }
    return links_settle(links);
}

static uint32_t steps_until_adopted(struct links *links, uint32_t nodes, const uint32_t *rates)
{
    for (uint32_t steps = 1; steps <= 100; steps++) {
        if (step(links, nodes, rates)) {
            return steps;
        }
    }
    return UINT32_MAX;
}

static void even_links_are_one_rate(void **state)
{
    static const uint32_t rates[9] = {0, 100, 110, 120, 0, 130, 140, 150, 0};
    static const uint32_t others[9] = {0, 160, 110, 120, 0, 130, 140, 150, 0};
    struct links links;

    (void)state;
    assert_int_equal(links_init(&links, 3), 0);
    assert_false(links_are_uneven(&links));
    assert_int_equal(steps_until_adopted(&links, 3, rates), LINKS_TURN);
    assert_false(links_are_uneven(&links));
    assert_int_equal(links.mean.rate, 125);
    assert_int_equal(links.mean.latency, 100);
    assert_int_equal(steps_until_adopted(&links, 3, rates), UINT32_MAX);
    /* One of them is another now, but all together are not. */
    assert_in_range(steps_until_adopted(&links, 3, others), 3, 3 + LINKS_TURN);
    assert_false(links_are_uneven(&links));
    assert_int_equal(links.mean.rate, 125);
    links_deinit(&links);
}

static void a_slow_link_reaches_plans_and_nothing_flaps(void **state)
{
    uint32_t rates[9] = {0, 100, 100, 100, 0, 100, 100, 100, 0};
    double bandwidths[16], latencies[16];
    struct links links;

    (void)state;
    assert_int_equal(links_init(&links, 3), 0);
    steps_until_adopted(&links, 3, rates);
    /* One step, or by turns: no reason to plan anew. */
    for (uint32_t i = 0; i < 100; i++) {
        rates[0 * 3 + 2] = i % 3 == 0 ? 100 : 10;
        assert_false(step(&links, 3, rates));
    }
    rates[0 * 3 + 2] = 10;
    assert_in_range(steps_until_adopted(&links, 3, rates), 3, 3 + LINKS_TURN);
    assert_true(links_are_uneven(&links));
    links_fill(&links, 4, bandwidths, latencies); /* of a cluster with one more */
    for (uint32_t to = 0; to < 4; to++) {
        for (uint32_t from = 0; from < 4; from++) {
            assert_true(bandwidths[to * 4 + from] == (to == 0 && from == 2 ? 1e4 : 1e5));
            assert_true(latencies[to * 4 + from] > 0.99e-4 && latencies[to * 4 + from] < 1.01e-4);
        }
    }
    /* A third more or less is what links vary by. */
    for (uint32_t i = 0; i < 100; i++) {
        rates[1] = i < 50 ? 75 : 133;
        assert_false(step(&links, 3, rates));
    }
    links_deinit(&links);
}

static void a_latency_counts_if_it_is_one(void **state)
{
    struct links links;

    (void)state;
    assert_int_equal(links_init(&links, 2), 0);
    tell(&links, 1, 0, 100, 20);
    for (uint32_t i = 0; i < LINKS_TURN; i++) {
        links_settle(&links);
    }
    assert_false(links_is_news(&links, &(struct link_figure){.to = 1, .rate = 100, .latency = 90}));
    assert_true(links_is_news(&links, &(struct link_figure){.to = 1, .rate = 100, .latency = 900}));
    assert_true(links_is_news(&links, &(struct link_figure){.to = 1, .rate = 40, .latency = 20}));
    links_deinit(&links);
}

/* A thousand nodes have a million links. */
static void the_slowest_links_have_room(void **state)
{
    const uint32_t nodes = 100;
    struct links links;

    (void)state;
    assert_int_equal(links_init(&links, nodes), 0);
    for (uint32_t i = 0; i < 3; i++) {
        for (uint32_t from = 0; from < nodes; from++) {
            for (uint32_t to = 0; to < nodes; to++) {
                const uint32_t rate = (to * 37 + from * 11) % 10 == 0 ? 50 + to : 1000 + from;
                if (to != from) {
                    tell(&links, to, from, rate, 100);
                }
            }
        }
        links_settle(&links);
    }
    assert_int_equal(links.count, LINKS_MAX);
    for (uint32_t from = 0; from < nodes; from++) {
        for (uint32_t to = 0; to < nodes; to++) {
            const struct link *link = links_find(&links, to, from);
            if (to != from && (to * 37 + from * 11) % 10 == 0) {
                assert_non_null(link);
                assert_int_equal(link->told.rate, 50 + to);
            }
        }
    }
    assert_false(links_is_news(&links, &(struct link_figure){.to = 1, .rate = 2000}));
    links_deinit(&links);
}

/* As daemons do: each node tells one link a step, of which it has some news if there are any. */
static void tell_news(struct links *links, uint32_t nodes, uint32_t *turns, uint64_t *random)
{
    for (uint32_t from = 0; from < nodes; from++) {
        struct link_figure figure = {.from = (uint16_t)from, .latency = 100};
        for (uint32_t tries = 0; tries < nodes; tries++) {
            turns[from] = (turns[from] + 1) % nodes;
            figure.to = (uint16_t)turns[from];
            *random = *random * 6364136223846793005u + 1442695040888963407u;
            figure.rate = (figure.to % 10 == 0 ? 1 : 10) * (100 + (uint32_t)(*random >> 33) % 20);
            if (figure.to != from && links_is_news(links, &figure)) {
                break;
            }
        }
        if (figure.to != from) {
            links_observe(links, &figure);
        }
    }
}

static void links_without_room_do_not_push_each_other_out(void **state)
{
    const uint32_t nodes = 100;
    uint32_t turns[100] = {0}, steps = 0;
    uint64_t random = 1;
    struct links links;

    (void)state;
    assert_int_equal(links_init(&links, nodes), 0);
    for (; steps < 400; steps++) {
        tell_news(&links, nodes, turns, &random);
        links_settle(&links);
    }
    assert_true(links_are_uneven(&links));
    for (uint32_t to = 0; to < nodes; to += 10) {
        assert_non_null(links_find(&links, to, 1));
    }
    for (; steps < 800; steps++) {
        tell_news(&links, nodes, turns, &random);
        assert_false(links_settle(&links));
    }
    links_deinit(&links);
}

static void one_node_has_no_links(void **state)
{
    struct links links;

    (void)state;
    assert_int_equal(links_init(&links, 1), 0);
    tell(&links, 0, 1, 100, 100);
    for (uint32_t i = 0; i < LINKS_TURN; i++) {
        assert_false(links_settle(&links));
    }
    assert_null(links_find(&links, 0, 1));
    links_deinit(&links);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(even_links_are_one_rate),
        cmocka_unit_test(a_slow_link_reaches_plans_and_nothing_flaps),
        cmocka_unit_test(a_latency_counts_if_it_is_one),
        cmocka_unit_test(the_slowest_links_have_room),
        cmocka_unit_test(links_without_room_do_not_push_each_other_out),
        cmocka_unit_test(one_node_has_no_links),
    };

    return cmocka_run_group_tests_name("plan links", tests, NULL, NULL);
}
