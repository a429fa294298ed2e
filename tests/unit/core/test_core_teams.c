#include "daemon/core/types/teams.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#define MEMBERS_MAX 1024
_Static_assert(MEMBERS_MAX <= SEQSYNC_NODES_MAX, "all of these can be nodes of a job");

static struct teams_links links[MEMBERS_MAX];

static void teams_have_known_shapes(void **state)
{
    static const struct {
        uint32_t members, direct_max;
        struct teams want;
    } cases[] = {
        {1, 16, {1, 1, 1, 0}},          {16, 16, {16, 1, 16, 0}},
        {17, 16, {17, 3, 5, 2}},        {2, 1, {2, 1, 2, 0}},
        {3, 1, {3, 1, 3, 0}},           {4, 1, {4, 2, 2, 0}},
        {5, 4, {5, 2, 2, 1}},           {6, 4, {6, 2, 3, 0}},
        {64, 16, {64, 8, 8, 0}},        {1000, 16, {1000, 25, 40, 0}},
        {1021, 16, {1021, 31, 32, 29}}, {1024, 16, {1024, 32, 32, 0}},
    };

    (void)state;
    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        struct teams teams;
        teams_init(&teams, cases[i].members, cases[i].direct_max);
        assert_memory_equal(&teams, &cases[i].want, sizeof(teams));
    }
}

static void five_members_have_the_links_that_were_drawn(void **state)
{
    /* Teams 0 1 2 and 3 4: slices lie in the order of their owners 0 3 1 4 2, and 3 covers that of
     * 2, since its team has no third place. */
    static const struct teams_links want[5] = {
        {3, 2, 2, {0, 1, 2}, {0, 3}, {0, 3}}, {3, 2, 2, {0, 1, 2}, {1, 4}, {1, 4}},
        {3, 2, 1, {0, 1, 2}, {2, 3}, {2}},    {2, 2, 3, {3, 4}, {0, 3}, {0, 3, 2}},
        {2, 2, 2, {3, 4}, {1, 4}, {1, 4}},
    };
    static const uint32_t slices[5] = {0, 2, 4, 1, 3};
    struct teams teams;

    (void)state;
    teams_init(&teams, 5, 4);
    for (uint32_t member = 0; member < 5; member++) {
        teams_links(&teams, member, &links[0]);
        assert_memory_equal(&links[0], &want[member], sizeof(links[0]));
        assert_int_equal(teams_slice(&teams, member), slices[member]);
    }
}

/* Every slice is one member's, and in each team one member covers it, its owner in its own. */
static void check_cover(const struct teams *teams)
{
    static uint32_t coverer[MEMBERS_MAX];
    static bool owned[MEMBERS_MAX];

    memset(owned, 0, sizeof(owned));
    for (uint32_t member = 0; member < teams->members; member++) {
        const uint32_t slice = teams_slice(teams, member);
        assert_true(slice < teams->members && !owned[slice]);
        owned[slice] = true;
    }
    for (uint32_t member = 0, covered = 0; member < teams->members; member++) {
        const uint32_t team = teams_team_of(teams, member);
        struct teams_run runs[TEAMS_RUNS_MAX];
        const uint32_t count = teams_cover(teams, member, runs);
        for (uint32_t i = 0; i < count; i++) {
            assert_true(i == 0 || runs[i].first >= runs[i - 1].first + runs[i - 1].count);
            for (uint32_t slice = runs[i].first; slice < runs[i].first + runs[i].count; slice++) {
                assert_int_not_equal(coverer[slice], 1 + team); /* else it is covered twice */
                coverer[slice] = 1 + team;
                covered++;
            }
        }
        assert_int_equal(coverer[teams_slice(teams, member)], 1 + team);
        if (member + 1 == teams->members || teams_team_of(teams, member + 1) != team) {
            assert_int_equal(covered, teams->members);
            covered = 0;
        }
    }
    memset(coverer, 0, sizeof(coverer));
}

/* Who covers a slice of another sends to that one, which expects it, and the other way back. */
static void check_links(const struct teams *teams)
{
    for (uint32_t member = 0; member < teams->members; member++) {
        teams_links(teams, member, &links[member]);
    }
    for (uint32_t member = 0; member < teams->members; member++) {
        const struct teams_links *own = &links[member];
        assert_int_equal(own->coverer_count, teams->count);
        assert_true(teams_find(own->mates, own->mate_count, member) >= 0);
        assert_int_equal(own->coverers[teams_team_of(teams, member)], member);
        for (uint32_t i = 0; i < own->owner_count; i++) {
            const struct teams_links *owner = &links[own->owners[i]];
            assert_int_equal(owner->coverers[teams_team_of(teams, member)], member);
        }
        for (uint32_t team = 0; team < teams->count; team++) {
            const struct teams_links *coverer = &links[own->coverers[team]];
            assert_int_equal(teams_team_of(teams, own->coverers[team]), team);
            assert_true(teams_find(coverer->owners, coverer->owner_count, member) >= 0);
        }
    }
}

/* In slices: what a member receives in partials and results, and sends as much of in all. */
static uint64_t check_moved(const struct teams *teams, uint32_t member)
{
    const struct teams_links *own = &links[member];
    uint32_t partials = (own->mate_count - 1) * own->owner_count + teams->count - 1;
    uint32_t results = own->owner_count - 1;

    for (uint32_t place = 0; place < own->mate_count; place++) {
        results += own->mates[place] != member ? links[own->mates[place]].owner_count : 0;
    }
    assert_int_equal(results, teams->members - 1);
    return partials + results;
}

static void every_number_of_members_moves_what_it_must(void **state)
{
    (void)state;
    for (uint32_t members = 1; members <= MEMBERS_MAX; members++) {
        for (uint32_t direct_max = 1; direct_max <= 16; direct_max += 15) {
            const uint64_t best = 2 * (uint64_t)(members - 1);
            struct teams teams;
            uint64_t moved = 0;
            teams_init(&teams, members, direct_max);
            check_cover(&teams);
            check_links(&teams);
            for (uint32_t member = 0; member < members; member++) {
                const uint64_t own = check_moved(&teams, member);
                const uint64_t peers = links[member].mate_count + links[member].coverer_count +
                                       links[member].owner_count;
                moved += own;
                if (members > 16) {
                    assert_true(own * 100 <= best * 107);
                    assert_true(peers * peers <= 16 * members); /* of 4 sqrt(n), with itself */
                }
            }
            assert_int_equal(moved, best * members);
        }
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(teams_have_known_shapes),
        cmocka_unit_test(five_members_have_the_links_that_were_drawn),
        cmocka_unit_test(every_number_of_members_moves_what_it_must),
    };

    return cmocka_run_group_tests_name("core_teams", tests, NULL, NULL);
}
