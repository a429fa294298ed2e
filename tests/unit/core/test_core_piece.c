#include "daemon/core/state/piece.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

/* Two local ranks on node 1 of three; rank 0 is here. */
static const struct piece_members here = {
    .ranks = 3, .links = {[PIECE_MATE] = 5}, .root = 2, .self = 2, .root_rank = 0};
/* Likewise, but rank 0 is on node 0. */
static const struct piece_members elsewhere = {
    .ranks = 3, .links = {[PIECE_MATE] = 5}, .root = 1, .self = 2};
static const struct piece_members alone = {.ranks = 3, .root = 1, .self = 1};
/* One rank on the first of two nodes of the second of three teams, which covers slices of three
 * nodes; rank 0 is in the first team. */
static const struct piece_members in_team = {
    .ranks = 1,
    .links = {[PIECE_MATE] = 2, [PIECE_COVERER] = 5, [PIECE_OWNER] = 5},
    .self = 1,
    .root_coverer = 1};

static int setup(void **state)
{
    static struct piece piece;

    piece_init(&piece, false);
    *state = &piece;
    return 0;
}

static int setup_replicated(void **state)
{
    setup(state);
    piece_init(*state, true);
    return 0;
}

static void piece_moves_only_along_its_table(void **state)
{
    static const uint8_t legal[][2] = {{PIECE_IDLE, PIECE_IDLE},
                                       {PIECE_IDLE, PIECE_FILLING},
                                       {PIECE_FILLING, PIECE_SUMMING},
                                       {PIECE_FILLING, PIECE_SUMMED},
                                       {PIECE_SUMMING, PIECE_SUMMED},
                                       {PIECE_SUMMED, PIECE_PARTIAL},
                                       {PIECE_SUMMED, PIECE_READY},
                                       {PIECE_PARTIAL, PIECE_OWNING},
                                       {PIECE_OWNING, PIECE_OWNED},
                                       {PIECE_OWNED, PIECE_SHARED},
                                       {PIECE_SHARED, PIECE_READY},
                                       {PIECE_READY, PIECE_IDLE},
                                       {PIECE_PARTIAL, PIECE_TEAM_SUMMING},
                                       {PIECE_PARTIAL, PIECE_TEAM_SUMMED},
                                       {PIECE_TEAM_SUMMING, PIECE_TEAM_SUMMED},
                                       {PIECE_TEAM_SUMMED, PIECE_TEAM_PARTIAL},
                                       {PIECE_TEAM_PARTIAL, PIECE_OWNING},
                                       {PIECE_OWNED, PIECE_TEAM_RESULT},
                                       {PIECE_TEAM_RESULT, PIECE_SHARED}};
    bool may[PIECE_STATES_N][PIECE_STATES_N];

    (void)state;
    memset(may, 0, sizeof(may));
    for (size_t i = 0; i < sizeof(legal) / sizeof(legal[0]); i++) {
        may[legal[i][0]][legal[i][1]] = true;
    }
    for (int from = 0; from < PIECE_STATES_N; from++) {
        for (int to = 0; to < PIECE_STATES_N; to++) {
            assert_int_equal(piece_may_move((enum piece_state)from, (enum piece_state)to),
                             may[from][to]);
        }
    }
}

static void piece_alone_sums_and_is_ready(void **state)
{
    struct piece *piece = *state;

    assert_int_equal(piece_contribute(piece, &alone, 1, 5), 0);
    assert_int_equal(piece_next(piece, &alone), PIECE_WAIT);
    assert_int_equal(piece_contribute(piece, &alone, 0, 7), 0);
    assert_int_equal(piece_next(piece, &alone), PIECE_SUM_LOCAL);
    assert_int_equal(piece_next(piece, &alone), PIECE_WAIT);
    assert_int_equal(piece_summed_local(piece, true, 1), 0);
    assert_int_equal(piece_next(piece, &alone), PIECE_RAISE);
    assert_int_equal(piece->count, 12);
    assert_true(piece->nonfinite);
    piece_reset(piece);
    assert_int_equal(piece->state, PIECE_IDLE);
}

static void contribute_all(struct piece *piece, const struct piece_members *members)
{
    assert_int_equal(piece_contribute(piece, members, 0, 10), 0);
    assert_int_equal(piece_contribute(piece, members, 1, 20), 0);
}

static void piece_on_several_nodes_shares_slices(void **state)
{
    struct piece *piece = *state;

    contribute_all(piece, &here);
    assert_int_equal(piece_next(piece, &here), PIECE_SUM_LOCAL);
    assert_int_equal(piece_summed_local(piece, false, -1), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_SEND_PARTIALS);
    assert_int_equal(piece->local_count, 30);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 2, 3, false), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_WAIT);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 0, 4, false), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_SUM_OWNED);
    assert_int_equal(piece->count, 37);
    assert_int_equal(piece_summed_owned(piece, false, -1), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_SEND_RESULTS);
    assert_int_equal(piece_receive_result(piece, &here, PIECE_MATE, 0, 37, false), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_WAIT);
    assert_int_equal(piece_receive_result(piece, &here, PIECE_MATE, 2, 37, true), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_RAISE);
    assert_true(piece->nonfinite);
}

/* Peers may be ahead in any way. */
static void piece_takes_early_partials(void **state)
{
    struct piece *piece = *state;

    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 0, 4, false), 0);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 2, 3, false), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_WAIT);
    contribute_all(piece, &here);
    assert_int_equal(piece_next(piece, &here), PIECE_SUM_LOCAL);
    assert_int_equal(piece_summed_local(piece, false, -1), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_SEND_PARTIALS);
    assert_int_equal(piece_next(piece, &here), PIECE_SUM_OWNED);
    assert_int_equal(piece->count, 37);
}

/* What every rank holds in whole is counted once, as rank 0 has it. */
static void case_s20_a_replicated_bucket_counts_rank_0_only(void **state)
{
    struct piece *piece = *state;

    contribute_all(piece, &here);
    assert_int_equal(piece->local_count, 10);
    assert_int_equal(piece_next(piece, &here), PIECE_SUM_LOCAL);
    assert_int_equal(piece_summed_local(piece, false, -1), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_SEND_PARTIALS);
    assert_int_equal(piece_next(piece, &here), PIECE_SUM_OWNED); /* nobody else sends one */
    assert_int_equal(piece->count, 10);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 2, 1, false),
                     PIECE_UNEXPECTED);
}

static void replicated_bucket_without_rank_0_waits_for_it(void **state)
{
    struct piece *piece = *state;

    assert_int_equal(piece_receive_result(piece, &elsewhere, PIECE_MATE, 2, 9, false),
                     0); /* very early */
    contribute_all(piece, &elsewhere);
    assert_int_equal(piece_next(piece, &elsewhere), PIECE_WAIT);
    assert_int_equal(piece->state, PIECE_PARTIAL);
    assert_int_equal(piece_receive_partial(piece, &elsewhere, PIECE_MATE, 0, 9, false), 0);
    assert_int_equal(piece_next(piece, &elsewhere), PIECE_SUM_OWNED);
    assert_int_equal(piece->count, 9);
    assert_int_equal(piece_summed_owned(piece, false, -1), 0);
    assert_int_equal(piece_next(piece, &elsewhere), PIECE_SEND_RESULTS);
    assert_int_equal(piece_receive_result(piece, &elsewhere, PIECE_MATE, 0, 9, false), 0);
    assert_int_equal(piece_next(piece, &elsewhere), PIECE_RAISE);
}

static void piece_rejects_second_contribution_from_same_rank(void **state)
{
    struct piece *piece = *state;

    assert_int_equal(piece_contribute(piece, &here, 0, 1), 0);
    assert_int_equal(piece_contribute(piece, &here, 0, 1), PIECE_DUPLICATE);
    assert_int_equal(piece->local_count, 1);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 0, 1, false), 0);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 0, 1, false), PIECE_DUPLICATE);
    assert_int_equal(piece_receive_result(piece, &here, PIECE_MATE, 0, 1, false), 0);
    assert_int_equal(piece_receive_result(piece, &here, PIECE_MATE, 0, 1, false), PIECE_DUPLICATE);
    assert_int_equal(piece->count, 2);
}

static void piece_rejects_bad_counts(void **state)
{
    struct piece *piece = *state;

    assert_int_equal(piece_contribute(piece, &here, 0, -1), PIECE_NEGATIVE);
    assert_int_equal(piece->state, PIECE_IDLE);
    assert_int_equal(piece_contribute(piece, &here, 0, INT64_MAX), 0);
    assert_int_equal(piece_contribute(piece, &here, 1, 1), PIECE_OVERFLOW);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 0, 1, false), PIECE_OVERFLOW);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 0, -1, false), PIECE_NEGATIVE);
    assert_int_equal(piece_receive_result(piece, &here, PIECE_MATE, 0, -1, false), PIECE_NEGATIVE);
    assert_int_equal(piece->count, INT64_MAX);
    assert_int_equal(piece->contributed, 1);
}

static void piece_rejects_strangers_and_unasked_sums(void **state)
{
    struct piece *piece = *state;

    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 1, 1, false),
                     PIECE_UNEXPECTED);
    assert_int_equal(piece_receive_result(piece, &here, PIECE_MATE, 3, 1, false), PIECE_UNEXPECTED);
    assert_int_equal(piece_summed_local(piece, false, -1), PIECE_UNEXPECTED);
    assert_int_equal(piece_summed_owned(piece, false, -1), PIECE_UNEXPECTED);
    assert_int_equal(piece->state, PIECE_IDLE);
}

static void piece_notices_owners_with_different_counts(void **state)
{
    struct piece *piece = *state;

    assert_int_equal(piece_receive_result(piece, &here, PIECE_MATE, 0, 5, false), 0);
    assert_int_equal(piece_receive_result(piece, &here, PIECE_MATE, 2, 6, false),
                     PIECE_COUNTS_DIFFER);
    contribute_all(piece, &here);
    assert_int_equal(piece_next(piece, &here), PIECE_SUM_LOCAL);
    assert_int_equal(piece_summed_local(piece, false, -1), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_SEND_PARTIALS);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 0, 0, false), 0);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 2, 0, false), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_SUM_OWNED);
    assert_int_equal(piece_summed_owned(piece, false, -1), PIECE_COUNTS_DIFFER); /* 30, not 5 */
}

/* To where the slice is owned: local ranks count @own, and are not finite; node 0 counts @peer. */
static void own_slice(struct piece *piece, int64_t own, int64_t peer)
{
    assert_int_equal(piece_contribute(piece, &here, 0, own), 0);
    assert_int_equal(piece_contribute(piece, &here, 1, 0), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_SUM_LOCAL);
    assert_int_equal(piece_summed_local(piece, true, 1), 0);
    assert_int_equal(piece_judge(piece), own > 0 ? PIECE_BAD : PIECE_FINE);
    assert_int_equal(piece_next(piece, &here), PIECE_SEND_PARTIALS);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 0, peer, false), 0);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 2, 0, true), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_SUM_OWNED);
    assert_int_equal(piece_summed_owned(piece, peer > 0, -1), 0);
}

/* Zero valid tokens give a zero gradient, not NaN, and no failure. */
static void piece_that_counts_nothing_is_finite(void **state)
{
    struct piece *piece = *state;

    own_slice(piece, 0, 0);
    assert_int_equal(piece_judge(piece), PIECE_FINE);
    assert_int_equal(piece_next(piece, &here), PIECE_SEND_RESULTS);
    assert_false(piece->nonfinite);
}

static void piece_is_judged_when_the_count_is_known(void **state)
{
    struct piece *piece = *state;

    own_slice(piece, 0, 4);
    assert_int_equal(piece_judge(piece), PIECE_BAD);
    assert_int_equal(piece->culprit, 1);
}

/* Who has the rank that is to blame can name it; others wait for its word. */
static void piece_that_is_bad_elsewhere_is_left_to_that_node(void **state)
{
    struct piece *piece = *state;

    contribute_all(piece, &here);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 0, 0, true), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_SUM_LOCAL);
    assert_int_equal(piece_summed_local(piece, false, -1), 0);
    assert_int_equal(piece_judge(piece), PIECE_FINE); /* its partials must go out */
    assert_int_equal(piece_next(piece, &here), PIECE_SEND_PARTIALS);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 2, 0, false), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_SUM_OWNED);
    assert_int_equal(piece_summed_owned(piece, true, -1), 0);
    assert_int_equal(piece_judge(piece), PIECE_BAD_ELSEWHERE);
}

/* A node sends what its only rank contributed, and leaves it to the owner to look at it. */
static void the_owner_names_a_rank_of_another_node(void **state)
{
    struct piece *piece = *state;

    contribute_all(piece, &here);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 0, 1, false), 0);
    assert_int_equal(piece_receive_partial(piece, &here, PIECE_MATE, 2, 1, false), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_SUM_LOCAL);
    assert_int_equal(piece_summed_local(piece, false, -1), 0);
    assert_int_equal(piece_next(piece, &here), PIECE_SEND_PARTIALS);
    assert_int_equal(piece_next(piece, &here), PIECE_SUM_OWNED);
    assert_int_equal(piece_summed_owned(piece, true, 7), 0);
    assert_int_equal(piece_judge(piece), PIECE_BAD);
    assert_int_equal(piece->culprit, 7);
}

/* ---- teams ---- */

static void piece_of_a_team_goes_out_and_back_over_it(void **state)
{
    struct piece *piece = *state;

    assert_int_equal(piece_contribute(piece, &in_team, 0, 10), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_SUM_LOCAL);
    assert_int_equal(piece_summed_local(piece, false, -1), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_SEND_PARTIALS);
    assert_int_equal(piece_receive_partial(piece, &in_team, PIECE_COVERER, 2, 300, false), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_WAIT);
    assert_int_equal(piece_receive_partial(piece, &in_team, PIECE_MATE, 1, 20, false), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_SUM_TEAM);
    assert_int_equal(piece_next(piece, &in_team), PIECE_WAIT);
    assert_int_equal(piece_summed_team(piece, false, -1), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_SEND_TEAM_PARTIALS);
    assert_int_equal(piece->team_count, 30); /* not what came early from another team */
    assert_int_equal(piece_receive_result(piece, &in_team, PIECE_OWNER, 0, 4330, false), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_WAIT);
    assert_int_equal(piece_receive_partial(piece, &in_team, PIECE_COVERER, 0, 4000, false), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_SUM_OWNED);
    assert_int_equal(piece->count, 4330);
    assert_int_equal(piece_summed_owned(piece, false, -1), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_SEND_TEAM_RESULTS);
    assert_int_equal(piece_next(piece, &in_team), PIECE_WAIT);
    assert_int_equal(piece_receive_result(piece, &in_team, PIECE_OWNER, 2, 4330, false), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_SEND_RESULTS);
    assert_int_equal(piece_next(piece, &in_team), PIECE_WAIT);
    assert_int_equal(piece_receive_result(piece, &in_team, PIECE_MATE, 1, 4330, false), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_RAISE);
    piece_reset(piece);
}

static void a_team_without_rank_0_sends_nothing_of_a_replicated_bucket(void **state)
{
    struct piece *piece = *state;

    assert_int_equal(piece_contribute(piece, &in_team, 0, 10), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_WAIT);
    assert_int_equal(piece->state, PIECE_TEAM_PARTIAL);
    assert_int_equal(piece_receive_partial(piece, &in_team, PIECE_MATE, 1, 1, false),
                     PIECE_UNEXPECTED);
    assert_int_equal(piece_receive_partial(piece, &in_team, PIECE_COVERER, 2, 1, false),
                     PIECE_UNEXPECTED);
    assert_int_equal(piece_receive_partial(piece, &in_team, PIECE_COVERER, 0, 7, false), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_SUM_OWNED);
    assert_int_equal(piece->count, 7);
}

/* The node whose sum overflowed is the only one that can tell. */
static void an_overflow_in_a_teams_sum_is_told_by_who_made_it(void **state)
{
    struct piece *piece = *state;

    assert_int_equal(piece_contribute(piece, &in_team, 0, 10), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_SUM_LOCAL);
    assert_int_equal(piece_summed_local(piece, false, -1), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_SEND_PARTIALS);
    assert_int_equal(piece_receive_partial(piece, &in_team, PIECE_MATE, 1, 20, false), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_SUM_TEAM);
    assert_int_equal(piece_summed_team(piece, true, -1), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_SEND_TEAM_PARTIALS);
    assert_true(piece->team_nonfinite && !piece->local_nonfinite);
    assert_int_equal(piece_receive_partial(piece, &in_team, PIECE_COVERER, 0, 1, true), 0);
    assert_int_equal(piece_receive_partial(piece, &in_team, PIECE_COVERER, 2, 1, false), 0);
    assert_int_equal(piece_next(piece, &in_team), PIECE_SUM_OWNED);
    assert_int_equal(piece_summed_owned(piece, true, -1), 0);
    assert_int_equal(piece_judge(piece), PIECE_BAD);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(piece_moves_only_along_its_table),
        cmocka_unit_test_setup(piece_alone_sums_and_is_ready, setup),
        cmocka_unit_test_setup(piece_on_several_nodes_shares_slices, setup),
        cmocka_unit_test_setup(piece_takes_early_partials, setup),
        cmocka_unit_test_setup(case_s20_a_replicated_bucket_counts_rank_0_only, setup_replicated),
        cmocka_unit_test_setup(replicated_bucket_without_rank_0_waits_for_it, setup_replicated),
        cmocka_unit_test_setup(piece_rejects_second_contribution_from_same_rank, setup),
        cmocka_unit_test_setup(piece_rejects_bad_counts, setup),
        cmocka_unit_test_setup(piece_rejects_strangers_and_unasked_sums, setup),
        cmocka_unit_test_setup(piece_notices_owners_with_different_counts, setup),
        cmocka_unit_test_setup(piece_that_counts_nothing_is_finite, setup),
        cmocka_unit_test_setup(piece_is_judged_when_the_count_is_known, setup),
        cmocka_unit_test_setup(piece_that_is_bad_elsewhere_is_left_to_that_node, setup),
        cmocka_unit_test_setup(the_owner_names_a_rank_of_another_node, setup),
        cmocka_unit_test_setup(piece_of_a_team_goes_out_and_back_over_it, setup),
        cmocka_unit_test_setup(a_team_without_rank_0_sends_nothing_of_a_replicated_bucket,
                               setup_replicated),
        cmocka_unit_test_setup(an_overflow_in_a_teams_sum_is_told_by_who_made_it, setup),
    };

    return cmocka_run_group_tests_name("core_piece", tests, NULL, NULL);
}
