#include "daemon/core/types/teams.h"

#include <assert.h>

/* Slices that the busiest member receives beyond what all do, if @members form @count teams. */
static uint32_t busiest(uint32_t members, uint32_t count)
{
    const uint32_t places = members / count;
    const uint32_t even = (places - 1) * count;

    if (members % count == 0) {
        return even + count - 1;
    }
    /* Of a larger team one covers as much for one mate more; of another one, one slice more. */
    const uint32_t larger = places * count, other = even + places - 1;
    return (larger > other ? larger : other) + count - 1;
}

void teams_init(struct teams *ret, uint32_t members, uint32_t direct_max)
{
    uint32_t root = 1;

    assert(members >= 1 && members <= SEQSYNC_NODES_MAX);
    assert(direct_max >= 1 && direct_max <= TEAMS_DIRECT_MAX);
    *ret = (struct teams){.members = members, .count = 1, .places = members};
    while ((root + 1) * (root + 1) <= members) {
        root++;
    }
    if (members <= direct_max || root == 1) {
        return;
    }
    /* Near the root any number has few peers; the one that spreads best is taken. It is never above
     * the root, so that the larger teams are fewer than the places that divide their surplus. */
    ret->count = root;
    for (uint32_t count = root; count > 1 && count > root / 2; count--) {
        if (busiest(members, count) < busiest(members, ret->count)) {
            ret->count = count;
        }
    }
    ret->places = members / ret->count;
    ret->larger = members % ret->count;
}

uint32_t teams_first(const struct teams *teams, uint32_t team)
{
    return team * teams->places + (team < teams->larger ? team : teams->larger);
}

uint32_t teams_team_of(const struct teams *teams, uint32_t member)
{
    const uint32_t in_larger = teams->larger * (teams->places + 1);

    assert(member < teams->members);
    return member < in_larger ? member / (teams->places + 1)
                              : teams->larger + (member - in_larger) / teams->places;
}

uint32_t teams_slice(const struct teams *teams, uint32_t member)
{
    const uint32_t team = teams_team_of(teams, member);

    return (member - teams_first(teams, team)) * teams->count + team;
}

uint32_t teams_cover(const struct teams *teams, uint32_t member,
                     struct teams_run ret[TEAMS_RUNS_MAX])
{
    const uint32_t team = teams_team_of(teams, member);
    const uint32_t place = member - teams_first(teams, team);

    ret[0].first = place * teams->count;
    ret[0].count = place < teams->places ? teams->count : teams->larger;
    if (team < teams->larger || place >= teams->larger) {
        return 1;
    }
    /* Its team has nobody at the last place of the larger ones. */
    ret[1].first = teams->places * teams->count + place;
    ret[1].count = 1;
    return 2;
}

/* Who covers the slice of @team and @place in another team. */
static uint32_t coverer_in(const struct teams *teams, uint32_t other, uint32_t team, uint32_t place)
{
    const bool has_place = place < teams->places || other < teams->larger;

    return teams_first(teams, other) + (has_place ? place : team);
}

void teams_links(const struct teams *teams, uint32_t member, struct teams_links *ret)
{
    const uint32_t team = teams_team_of(teams, member), first = teams_first(teams, team);
    struct teams_run runs[TEAMS_RUNS_MAX];

    *ret = (struct teams_links){.mate_count = teams->places + (team < teams->larger ? 1 : 0)};
    assert(ret->mate_count <= TEAMS_LINKS_MAX);
    for (uint32_t place = 0; place < ret->mate_count; place++) {
        ret->mates[place] = (uint16_t)(first + place);
    }
    for (uint32_t other = 0; other < teams->count; other++) {
        ret->coverers[ret->coverer_count++] =
            (uint16_t)coverer_in(teams, other, team, member - first);
    }
    const uint32_t run_count = teams_cover(teams, member, runs);
    for (uint32_t i = 0; i < run_count; i++) {
        for (uint32_t slice = runs[i].first; slice < runs[i].first + runs[i].count; slice++) {
            const uint32_t of_team = slice % teams->count;
            ret->owners[ret->owner_count++] =
                (uint16_t)(teams_first(teams, of_team) + slice / teams->count);
        }
    }
}
