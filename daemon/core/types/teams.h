/*
 * Who sums what for whom. A piece of a bucket is cut into one slice per member (a node with ranks
 * of the job), and each member owns one. Few members exchange slices directly: each is a peer of
 * every other. Many form teams, about as many as a team has members, and each member **covers**
 * some slices for its team:
 *
 *     1. partials go within the team: each member gets its mates' partials of what it covers;
 *     2. their sum, the team's partial, goes to the owner of each slice;
 *     3. the owner sums the teams' partials, and sends the result back the same way;
 *     4. who covers a slice hands its result to its mates.
 *
 * So a member has about 2 sqrt(n) peers, and each byte still crosses the wire as often as it must:
 * 2 (n - 1) / n times the piece for each member on average, and at most 7 % more for any one, since
 * teams differ by a member where n is not their product.
 *
 * Collectives over a group go the same ways between the nodes of the group, which are the members
 * then; but nothing is summed in step 2 (job/collective/collect_wire.h,
 * job/collective/collect_relay.h).
 *
 * Teams are runs of members, the larger ones first. A member at place p covers the slices of all
 * members at place p; what the larger teams have beyond that, the others divide. Pure arithmetic:
 * every node computes the same.
 */
#ifndef SEQSYNC_CORE_TEAMS_H
#define SEQSYNC_CORE_TEAMS_H

#include <seqsync/types.h>
#include <stdbool.h>

#define TEAMS_DIRECT_DEFAULT 16 /* members that exchange directly, if nobody says otherwise */
#define TEAMS_DIRECT_MAX 64
#define TEAMS_LINKS_MAX 64 /* bits of a set */
#define TEAMS_RUNS_MAX 2

struct teams {
    uint32_t members; /* 1 .. SEQSYNC_NODES_MAX */
    uint32_t count;   /* teams; 1: all exchange directly */
    uint32_t places;  /* members of a team */
    uint32_t larger;  /* teams that have one more */
};

/* A run of slices, in the order in which they lie in a piece. */
struct teams_run {
    uint32_t first;
    uint32_t count;
};

/* Teams only if there are more members than @direct_max (1 .. TEAMS_DIRECT_MAX), and enough. */
void teams_init(struct teams *ret, uint32_t members, uint32_t direct_max);

static inline bool teams_is_direct(const struct teams *teams)
{
    return teams->count == 1;
}

/* First member of a team. */
uint32_t teams_first(const struct teams *teams, uint32_t team);

uint32_t teams_team_of(const struct teams *teams, uint32_t member);

/* Where the member's slice lies: 0 .. members - 1. */
uint32_t teams_slice(const struct teams *teams, uint32_t member);

/* Slices that a member covers, its own among them; how many runs. Runs ascend. */
uint32_t teams_cover(const struct teams *teams, uint32_t member,
                     struct teams_run ret[TEAMS_RUNS_MAX]);

/* Whom a member exchanges with. Each list has the member itself in it. */
struct teams_links {
    uint32_t mate_count;
    uint32_t coverer_count;
    uint32_t owner_count;
    uint16_t mates[TEAMS_LINKS_MAX];    /* [place]: its team */
    uint16_t coverers[TEAMS_LINKS_MAX]; /* [team]: who covers its slice there */
    uint16_t owners[TEAMS_LINKS_MAX];   /* whose slices it covers, in the order of these */
};

void teams_links(const struct teams *teams, uint32_t member, struct teams_links *ret);

/* Place of @member in a list of links, or -1. */
static inline int32_t teams_find(const uint16_t *links, uint32_t count, uint32_t member)
{
    for (uint32_t i = 0; i < count; i++) {
        if (links[i] == member) {
            return (int32_t)i;
        }
    }
    return -1;
}

#endif
