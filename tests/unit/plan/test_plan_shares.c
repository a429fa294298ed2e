/* The shares of unlike GPUs, and the plans of batches that have shares. */
#include "daemon/plan/planner.h"
#include "daemon/plan/shares.h"
#include "proto/batch.h"
#include "tests/unit/plan/test_plan_fixture.h"

#include <setjmp.h>
#include <stdarg.h>
#include <string.h>

#include <cmocka.h>

static void memory_comes_first_and_then_time(void **state)
{
    static const struct {
        struct seqsync_device devices[2];
        uint64_t whole_bytes;
        uint32_t expected[2];
    } cases[] = {
        {{{24, 1}, {8, 1}}, 10, {16, 16}},  /* both have room */
        {{{24, 1}, {8, 1}}, 28, {23, 9}},   /* the small one takes all that fits */
        {{{24, 1}, {8, 1}}, 64, {24, 8}},   /* nothing fits */
        {{{24, 1}, {8, 9}}, 0, {24, 8}},    /* the size is unknown */
        {{{24, 3}, {24, 1}}, 10, {24, 8}},  /* by speed */
        {{{5, 3}, {24, 1}}, 10, {16, 16}},  /* the fast one is full */
        {{{78, 1}, {80, 1}}, 0, {16, 16}},  /* nearly equal memory */
        {{{80, 10}, {80, 9}}, 9, {16, 16}}, /* nearly equal speeds */
        {{{0, 1}, {80, 1}}, 9, {1, 31}},    /* no rank is left out */
    };

    (void)state;
    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        uint32_t shares[2];

        shares_plan(cases[i].devices, 2, cases[i].whole_bytes, shares);
        assert_int_equal(shares[0], cases[i].expected[0]);
        assert_int_equal(shares[1], cases[i].expected[1]);
    }
}

static void shares_fit_whenever_any_do(void **state)
{
    uint64_t seed = 1;

    (void)state;
    for (int round = 0; round < 2000; round++) {
        const uint32_t count = 1 + (uint32_t)(fixture_random_u64(&seed) % 8);
        const uint64_t total = (uint64_t)SHARES_PER_RANK * count;
        struct seqsync_device devices[8];
        uint32_t shares[8];
        uint64_t room = 0;
        uint64_t sum = 0;

        for (uint32_t rank = 0; rank < count; rank++) {
            devices[rank].free_bytes = 1 + (fixture_random_u64(&seed) % 40);
            devices[rank].rate = 1 + (fixture_random_u64(&seed) % 9);
            room += devices[rank].free_bytes;
        }
        shares_plan(devices, count, total, shares); /* A share of 1 takes a byte. */
        for (uint32_t rank = 0; rank < count; rank++) {
            assert_true(shares[rank] >= 1);
            assert_true(room < total || shares[rank] <= devices[rank].free_bytes);
            sum += shares[rank];
        }
        assert_int_equal(sum, total);
    }
}

static const uint32_t placements[] = {SEQSYNC_PLACE_CONTIGUOUS, SEQSYNC_PLACE_ZIGZAG,
                                      SEQSYNC_PLACE_AUTO};

static void give_shares(struct fixture *fixture, const uint32_t *shares, uint32_t placement)
{
    fixture->batch.shares = fixture->input.rank_speeds = shares;
    fixture->batch.share_count = fixture->input.rank_count;
    fixture->batch.placement = placement;
}

static void each_placement_follows_the_shares(void **state)
{
    static const uint32_t shares[] = {30, 6, 12};

    (void)state;
    for (size_t i = 0; i < sizeof(placements) / sizeof(placements[0]); i++) {
        struct fixture *fixture = fixture_new(3, 1);

        fixture_add(fixture, 24000);
        fixture_add(fixture, 24000);
        give_shares(fixture, shares, placements[i]);
        fixture_plan(fixture);
        for (uint32_t rank = 0; rank < 3; rank++) {
            const int64_t rows = fixture->plan->spaces[SEQSYNC_SPACE_TOKENS].parts[rank].rows;
            const int64_t permille =
                placements[i] == SEQSYNC_PLACE_AUTO ? PLAN_TOKEN_PERMILLE : 1000;

            assert_true(rows <= shares[rank] * permille);
        }
        fixture_free(fixture);
    }
}

static void plans_with_shares_compute_each_pair_once(void **state)
{
    static uint32_t shares[SEQSYNC_RANKS_MAX];

    (void)state;
    for (uint64_t seed = 0; seed < 300; seed++) {
        struct fixture *fixture = fixture_random(seed);
        uint64_t stream = seed;

        for (uint32_t rank = 0; rank < fixture->input.rank_count; rank++) {
            shares[rank] = 1 + (uint32_t)(fixture_random_u64(&stream) % 30);
        }
        give_shares(fixture, shares, placements[seed % 3]);
        fixture_plan(fixture);
        assert_null(fixture_oracle(fixture));
        fixture_free(fixture);
    }
}

static void shares_travel_with_the_batch(void **state)
{
    static uint8_t bytes[BATCH_BYTES_MAX];
    uint32_t shares[] = {SEQSYNC_SHARE_MAX, 1, 7};
    struct fixture *fixture = fixture_new(3, 1);
    struct batch_room room = {};
    struct seqsync_batch decoded;

    (void)state;
    fixture_add(fixture, 10);
    give_shares(fixture, shares, SEQSYNC_PLACE_AUTO);
    const size_t length = batch_encode(&fixture->batch, bytes);
    assert_int_equal(length, batch_bytes(&fixture->batch));
    assert_null(batch_decode(bytes, length, &room, &decoded));
    assert_int_equal(decoded.share_count, 3);
    assert_memory_equal(decoded.shares, shares, sizeof(shares));
    assert_non_null(batch_decode(bytes, length - 1, &room, &decoded));
    assert_non_null(batch_decode(bytes, length - 6, &room, &decoded));
    assert_non_null(batch_decode(bytes, length - 8, &room, &decoded));

    shares[1] = 0;
    assert_non_null(strstr(batch_check(&fixture->batch, &room.why), "one of shares"));
    fixture->batch.shares = nullptr;
    assert_non_null(strstr(batch_check(&fixture->batch, &room.why), "share_count"));
    batch_room_clear(&room);
    fixture_free(fixture);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(memory_comes_first_and_then_time),
        cmocka_unit_test(shares_fit_whenever_any_do),
        cmocka_unit_test(each_placement_follows_the_shares),
        cmocka_unit_test(plans_with_shares_compute_each_pair_once),
        cmocka_unit_test(shares_travel_with_the_batch),
    };

    return cmocka_run_group_tests(tests, nullptr, nullptr);
}
