#include "daemon/core/engine/engine_api.h"
#include "daemon/core/engine/step.h"
#include "daemon/core/state/liveness.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

/* Node 1 of three; silent for 100 is lost, a ping every 30. */
static int setup(void **state)
{
    static struct liveness liveness;

    liveness_init(&liveness, 1, 3, 100, 30);
    *state = &liveness;
    return 0;
}

static void liveness_watches_only_who_is_up(void **state)
{
    struct liveness *liveness = *state;

    assert_true(liveness_is_up(liveness, 1));
    assert_false(liveness_is_up(liveness, 0));
    assert_true(liveness_deadline_ns(liveness) == UINT64_MAX);
    assert_int_equal(liveness_expire(liveness, 1000), LIVENESS_NONE);
    liveness_up(liveness, 0, 1000);
    assert_int_equal(liveness_deadline_ns(liveness), 1030);
    assert_false(liveness_heard(liveness, 2, 1000)); /* not a word of its own before its Hello */
    assert_false(liveness_is_up(liveness, 2));
}

static void liveness_pings_each_peer_in_time(void **state)
{
    struct liveness *liveness = *state;

    liveness_up(liveness, 0, 0);
    liveness_up(liveness, 2, 10);
    assert_int_equal(liveness_ping(liveness, 29), LIVENESS_NONE);
    assert_int_equal(liveness_ping(liveness, 40), 0);
    assert_int_equal(liveness_ping(liveness, 40), 2);
    assert_int_equal(liveness_ping(liveness, 40), LIVENESS_NONE);
    assert_int_equal(liveness_deadline_ns(liveness), 70);
}

static void silence_is_a_loss_until_the_peer_is_heard(void **state)
{
    struct liveness *liveness = *state;

    liveness_up(liveness, 0, 0);
    assert_false(liveness_heard(liveness, 0, 60));
    assert_int_equal(liveness_expire(liveness, 159), LIVENESS_NONE);
    assert_int_equal(liveness_expire(liveness, 160), 0);
    assert_int_equal(liveness_expire(liveness, 160), LIVENESS_NONE);
    assert_false(liveness_is_up(liveness, 0));
    assert_true(liveness_heard(liveness, 0, 500));
    assert_true(liveness_is_up(liveness, 0));
}

/* Else two that take each other for silent would wait for each other's word for ever. */
static void a_silent_peer_is_pinged_until_its_connection_ends(void **state)
{
    struct liveness *liveness = *state;

    liveness_up(liveness, 0, 0);
    assert_int_equal(liveness_expire(liveness, 100), 0);
    assert_int_equal(liveness_ping(liveness, 100), 0);
    assert_int_equal(liveness_ping(liveness, 100), LIVENESS_NONE);
    assert_int_equal(liveness_deadline_ns(liveness), 130);
    assert_int_equal(liveness_expire(liveness, 130), LIVENESS_NONE);
    assert_int_equal(liveness_ping(liveness, 130), 0);
    assert_false(liveness_lost(liveness, 0, "reset"));
    assert_int_equal(liveness_ping(liveness, 160), LIVENESS_NONE);
    assert_true(liveness_deadline_ns(liveness) == UINT64_MAX);
}

static void a_lost_connection_needs_a_new_one(void **state)
{
    struct liveness *liveness = *state;

    liveness_up(liveness, 0, 0);
    assert_true(liveness_lost(liveness, 0, "reset"));
    assert_false(liveness_lost(liveness, 0, "reset again"));
    assert_string_equal(liveness->peers[0].reason, "reset again");
    assert_false(liveness_heard(liveness, 0, 50));
    assert_false(liveness_is_up(liveness, 0));
    assert_true(liveness->peers[0].known);
}

/* ---- the engine's clock ---- */

#define SECOND UINT64_C(1000000000)

static bool conductor_is_up_after(struct engine *engine, enum event_kind kind, uint64_t now_ns)
{
    struct event event = {.kind = kind, .now_ns = now_ns, .peer = {.node = 0, .text = ""}};
    struct peer_view peer;
    struct actions actions;

    engine_step(engine, &event, &actions);
    engine_peer(engine, 0, &peer);
    return peer.up;
}

static void who_stood_still_takes_nobody_for_silent(void **state)
{
    static const char *const names[] = {"node-a", "node-b"};
    const struct engine_config config = {.node = 1,
                                         .node_count = 2,
                                         .node_names = names,
                                         .peer_silence_ns = 3 * SECOND,
                                         .ping_interval_ns = SECOND / 2};
    struct engine *engine = NULL;
    uint64_t now_ns = 20 * SECOND;

    (void)state;
    assert_int_equal(engine_new(&config, SECOND, &engine), 0);
    assert_true(conductor_is_up_after(engine, EVENT_PEER_UP, 10 * SECOND));
    assert_true(conductor_is_up_after(engine, EVENT_TICK, now_ns));
    while (conductor_is_up_after(engine, EVENT_TICK, now_ns)) {
        now_ns = engine_deadline_ns(engine);
    }
    assert_int_equal(now_ns, 23 * SECOND);
    engine_free(engine);
}

static void a_step_goes_through_its_states_in_order(void **state)
{
    (void)state;
    for (int from = 0; from < STEP_STATES_N; from++) {
        for (int to = 0; to < STEP_STATES_N; to++) {
            assert_int_equal(step_may_move((enum step_state)from, (enum step_state)to),
                             to == (from + 1) % STEP_STATES_N);
        }
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup(liveness_watches_only_who_is_up, setup),
        cmocka_unit_test_setup(liveness_pings_each_peer_in_time, setup),
        cmocka_unit_test_setup(silence_is_a_loss_until_the_peer_is_heard, setup),
        cmocka_unit_test_setup(a_silent_peer_is_pinged_until_its_connection_ends, setup),
        cmocka_unit_test_setup(a_lost_connection_needs_a_new_one, setup),
        cmocka_unit_test(who_stood_still_takes_nobody_for_silent),
        cmocka_unit_test(a_step_goes_through_its_states_in_order),
    };

    return cmocka_run_group_tests_name("core_liveness", tests, NULL, NULL);
}
