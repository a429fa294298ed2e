/*
 * A piece of a bucket collects one contribution per local rank, once each, and becomes READY when
 * every slice of its result is here. It holds masks and counts, never tensor bytes. It says what is
 * to be done next; the caller does it.
 *
 *     int r = piece_contribute(...);           a worker's word, a peer's transfer or a sum
 *     while ((todo = piece_next(piece)) != PIECE_WAIT) { perform(todo); }
 *
 * One node: the local sum is the result. More: each node sums its ranks to a partial, sends each
 * other node the slice that this one owns, sums all partials of its own slice, and sends the result
 * to all. Many: they do so in teams (teams.h), whose partials go to the owners of the slices, and
 * whose members hand on the results that come back. A replicated piece counts once, as rank 0 has
 * it: only rank 0's node makes a partial; the others contribute to say that they are there.
 *
 * Ranks are bits by local index, nodes are bits by their places in the lists of struct teams_links.
 */
#ifndef SEQSYNC_CORE_PIECE_H
#define SEQSYNC_CORE_PIECE_H

#include <stdbool.h>
#include <stdint.h>

enum piece_state {
    PIECE_IDLE = 0, /* nobody has used it in this step */
    PIECE_FILLING,
    PIECE_SUMMING, /* the local sum is being computed */
    PIECE_SUMMED,
    PIECE_PARTIAL,      /* own partial is sent; those of the team are awaited */
    PIECE_TEAM_SUMMING, /* what this node covers for its team is being summed */
    PIECE_TEAM_SUMMED,
    PIECE_TEAM_PARTIAL, /* the team's partial is sent; other teams' are awaited */
    PIECE_OWNING,       /* the owned slice is being summed */
    PIECE_OWNED,
    PIECE_TEAM_RESULT, /* own result is sent to other teams; those that this node covers are
                          awaited */
    PIECE_SHARED,      /* results are sent to the team; the team's are awaited */
    PIECE_READY,
    PIECE_STATES_N,
};

enum piece_outcome {
    PIECE_DUPLICATE = 1, /* it came before */
    PIECE_NEGATIVE,      /* a count below 0 */
    PIECE_OVERFLOW,      /* the sum of the counts has no int64_t */
    PIECE_UNEXPECTED,    /* nobody sends that, or not now */
    PIECE_COUNTS_DIFFER, /* two owners divided by different counts */
};

enum piece_todo {
    PIECE_WAIT = 0,
    PIECE_SUM_LOCAL,
    PIECE_SEND_PARTIALS, /* to the team, with local_count */
    PIECE_SUM_TEAM,
    PIECE_SEND_TEAM_PARTIALS, /* to the owners that this node covers, with team_count */
    PIECE_SUM_OWNED,          /* with count as divisor */
    PIECE_SEND_TEAM_RESULTS,  /* to who covers the owned slice for other teams, with count */
    PIECE_SEND_RESULTS,       /* to the team, likewise */
    PIECE_RAISE,              /* count and nonfinite hold for the whole piece */
};

/* Where a node stands to this one: the lists of struct teams_links. */
enum piece_link {
    PIECE_MATE = 0,
    PIECE_COVERER, /* of another team: sends its partial of the owned slice, gets the result */
    PIECE_OWNER,   /* likewise: gets a partial of its slice, sends the result */
    PIECE_LINKS_N,
};

/* What all pieces of a job share. Borrowed by each call. */
struct piece_members {
    uint64_t ranks;                /* local ones */
    uint64_t links[PIECE_LINKS_N]; /* other nodes; without teams there are mates only */
    uint64_t self;                 /* this node, a bit among mates */
    uint64_t root;                 /* rank 0's node, likewise; 0 = of another team */
    uint64_t root_coverer;         /* who sends that team's partial; 0 = it is this node's own */
    uint32_t root_rank;            /* local index of rank 0, if root == self */
};

struct piece {
    enum piece_state state;
    bool replicated;
    bool nonfinite; /* of anything that went into this node's results, or of a peer's result; false
                       from PIECE_OWNED on if nothing was counted: the result is zero then */
    bool local_nonfinite; /* of the local sum */
    bool team_nonfinite;  /* of the team's partial; complete from PIECE_TEAM_SUMMED on */
    bool blamed;          /* a sum of this node made what is not finite of what was */
    bool suspected;       /* a partial of another node is not finite */
    bool counted;         /* a peer's result told the global count */
    uint64_t contributed;
    uint64_t partials[PIECE_LINKS_N]; /* nodes whose partials are here: mates and coverers */
    uint64_t results[PIECE_LINKS_N];  /* whose results are: mates and owners */
    int32_t culprit; /* rank that a sum of this node is not finite by, -1 = none known */
    int64_t local_count;
    int64_t team_count; /* complete from PIECE_TEAM_SUMMING on */
    int64_t count;      /* global, complete from PIECE_OWNING on */
    int64_t peer_count; /* if counted */
};

void piece_init(struct piece *piece, bool replicated);

/* Back to IDLE for the next step. Asserts that nothing is half done. */
void piece_reset(struct piece *piece);

/* The contribution of local rank @rank is complete. 0, or an outcome that changes nothing. */
int piece_contribute(struct piece *piece, const struct piece_members *members, uint32_t rank,
                     int64_t count);

/* A peer's partial (of a mate or coverer), or result (of a mate or owner), is here; the peer is at
 * @place of the list. 0, or an outcome that changes nothing. */
int piece_receive_partial(struct piece *piece, const struct piece_members *members,
                          enum piece_link link, uint32_t place, int64_t count, bool nonfinite);
int piece_receive_result(struct piece *piece, const struct piece_members *members,
                         enum piece_link link, uint32_t place, int64_t count, bool nonfinite);

/* A sum that was asked for is done. @culprit: rank whose contribution is not finite, -1 = none, or
 * none known. 0, or PIECE_UNEXPECTED, or PIECE_COUNTS_DIFFER if an owner's result has come with
 * another count than this node divided by. */
int piece_summed_local(struct piece *piece, bool nonfinite, int32_t culprit);
int piece_summed_team(struct piece *piece, bool nonfinite, int32_t culprit);
int piece_summed_owned(struct piece *piece, bool nonfinite, int32_t culprit);

/*
 * Whether this node, after a sum, must say that the piece is not finite, or that it must leave
 * that to another node, whose ranks are to blame, and hand nothing out meanwhile. What is not
 * finite does not matter if nothing is counted at all: a node whose own ranks count nothing knows
 * that only when it owns its slice. Then all nodes know.
 */
enum piece_verdict { PIECE_FINE = 0, PIECE_BAD, PIECE_BAD_ELSEWHERE };
enum piece_verdict piece_judge(const struct piece *piece);

/* Moves on if it can; the caller performs what it says and asks again. */
enum piece_todo piece_next(struct piece *piece, const struct piece_members *members);

/* The ways that a piece goes between nodes, in their order; without teams, the first and the last.
 * What is missing on one is missing on all later ones, of other nodes. */
enum piece_hop {
    PIECE_HOP_PARTIAL = 0,
    PIECE_HOP_TEAM_PARTIAL,
    PIECE_HOP_TEAM_RESULT,
    PIECE_HOP_RESULT,
    PIECE_HOPS_N,
};

struct piece_wait {
    enum piece_hop hop; /* PIECE_HOPS_N = nothing is awaited */
    enum piece_link link;
    uint64_t nodes; /* places in that list */
};

/* What is awaited of other nodes now. */
struct piece_wait piece_awaits(const struct piece *piece, const struct piece_members *members);

/* Whether a piece may go from one state to another. */
bool piece_may_move(enum piece_state from, enum piece_state to);

#endif
