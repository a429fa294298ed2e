/*
 * The search for who holds which tokens: sequences are cut into slices, and every slice has a rank,
 * so that no rank has more to compute or to hold than it may, and few keys and values are read from
 * other ranks.
 *
 * Three stages, all of them in integers and without a clock, so that every node finds the same:
 *
 *   build   fills one rank after the other from both ends of the batch: slices from the tail of the
 *           sequences whose queries see most, then whole short sequences until it holds its share
 *           of tokens. A rank that reads keys up to position p of a causal sequence needs p rows
 *           whatever else it holds of it, so the top of a long sequence goes to as few ranks as can
 *           compute it.
 *   repair  takes from ranks that have too much what others have room for.
 *   refine  tries a bounded number of small changes (a slice goes elsewhere, two change places, a
 *           border between neighbours moves, a slice is cut) and keeps those that read fewer rows,
 *           or more by less than a threshold that falls to zero.
 *
 *           Budgets may be exceeded at a price at first; then what is beyond is repaired, and from
 *           there on only shrinks.
 */
#ifndef SEQSYNC_PLAN_SEARCH_H
#define SEQSYNC_PLAN_SEARCH_H

#include <stdbool.h>

#include "daemon/plan/model/plan.h"
#include "daemon/plan/model/profile.h"

#define SLICE_NONE UINT32_MAX

/* What a slice costs beside the rows that it reads, in rows: a tile more for everybody who reads
 * it, and a wait. Keeps sequences whole where cutting them gains nothing. */
#define SEARCH_SLICE_ROWS 64

/* Work of a change that is tried in refining, in looks at a slice. */
#define SEARCH_MOVE_WORK 5

/* Queries [first, end) of a sequence, held by one rank. In two lists: its sequence's, in the order
 * of positions, and its rank's, in no order. */
struct slice {
    int64_t first;
    int64_t end;
    int64_t cost;
    uint32_t sequence; /* SLICE_NONE: free, and @after is the next free one */
    uint32_t rank;
    uint32_t before;
    uint32_t after;
    uint32_t rank_before;
    uint32_t rank_after;
};

struct search_rank {
    int64_t cost;
    int64_t tokens;
    int64_t cost_share; /* of the batch, by its speed */
    int64_t token_share;
    int64_t cost_most;
    int64_t token_most;
    uint32_t first_slice;
    uint32_t slice_count;
};

struct search {
    const struct plan_input *input;
    struct weights weights;
    struct profile *profiles;   /* [sequence_count] */
    struct profile_step *steps; /* of their rectangles; NULL if there are none */
    struct search_rank *ranks;
    struct slice *slices;
    uint32_t *firsts;     /* [sequence_count]: first slice of each */
    uint32_t *counts;     /* [sequence_count]: slices of each */
    uint32_t *by_work;    /* sequences: most work of the last query first */
    uint32_t *rank_order; /* ranks of one node behind each other, and nodes with fast links */
    int64_t cost;         /* of the batch */
    int64_t tokens;
    int64_t token_weight; /* mean cost of a token: what turns cost into tokens */
    int64_t over_weight;  /* rows that a token beyond a budget is worth */
    int64_t *work;        /* that may still be done, of the choice */
    uint64_t random;
    bool is_soft; /* changes may exceed budgets */
    uint32_t sequence_count;
    uint32_t rank_count;
    uint32_t slice_count; /* in use or free again */
    uint32_t slice_capacity;
    uint32_t free_slice;
};

struct search_room {
    int64_t cost;
    int64_t tokens;
};

/* The caller calls search_deinit(@ret) in any case. Borrows @input. 0, -ENOMEM. */
int search_init(struct search *ret, const struct plan_input *input);
void search_deinit(struct search *search);

/* Budgets: of cost, @load times each rank's share; of tokens, what the input says, or, if it says
 * nothing, PLAN_TOKEN_PERMILLE or @load, whichever is more. */
void search_set_budgets(struct search *search, double load);

/* Puts nodes with fast links behind each other, since neighbours share the sequences that are cut
 * between them; in their own order where links are alike. Returns how many have ranks: a cluster
 * may have others, which are left out. @ret has room for all. */
uint32_t search_order_nodes(const struct plan_input *input, uint32_t *ret);

/* Drops all slices. */
void search_clear(struct search *search);

/* Makes a slice behind @before, which is the last one before it of its sequence or SLICE_NONE.
 * SLICE_NONE if there is no room for it. */
uint32_t search_add(struct search *search, uint32_t sequence, int64_t first, int64_t end,
                    uint32_t rank, uint32_t before);

/* Joins a slice with its neighbours where they have the same rank. */
void search_join(struct search *search, uint32_t slice);

/* A slice goes to another rank, or is empty and goes away. */
void search_move(struct search *search, uint32_t slice, uint32_t rank);
void search_remove(struct search *search, uint32_t slice);
void search_resize(struct search *search, uint32_t slice, int64_t first, int64_t end);

/* K/V rows of @sequence that @rank reads from others in a layer, the mean over those of different
 * masks, what temporal layers between spatial ones move, and a little for each of its slices. */
int64_t search_rows(const struct search *search, uint32_t rank, uint32_t sequence);

/* Tokens' worth that @rank has beyond its budgets if it gets @cost and @tokens more. */
int64_t search_over(const struct search *search, uint32_t rank, int64_t cost, int64_t tokens);

/* What a rank can still take, negative if it has too much; and the rank that can take most. */
struct search_room search_room(const struct search *search, uint32_t rank);
uint32_t search_roomiest(const struct search *search);

/* The stages. Building may return -ENOMEM. They take from what work is left, and repair ends when
 * it has taken more than it ever does with success. */
int search_build(struct search *search);
void search_build_within_memory(struct search *search);
void search_repair(struct search *search);
void search_refine(struct search *search, uint64_t moves, uint64_t seed);

/* Where queries see their own block only, moves borders to the ends of blocks if the budgets let
 * them: then nobody reads keys across them. */
void search_align(struct search *search);

static inline uint32_t search_below(struct search *search, uint32_t end)
{
    uint64_t z = (search->random += 0x9e3779b97f4a7c15u);

    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9u;
    z = (z ^ (z >> 27)) * 0x94d049bb133111ebu;
    z ^= z >> 31;
    return (uint32_t)(((z >> 32) * end) >> 32);
}

#endif
