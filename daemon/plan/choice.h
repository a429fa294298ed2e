/*
 * Which placement a batch gets if the planner may choose: the one whose predicted step is shortest,
 * by cost_plan(), among those that come into question. All are priced alike, so that none of them
 * would have been better:
 *
 *   contiguous, whole  runs of equal length, and sequences that are not cut: they cost nothing to
 *                      find, and are often all that it takes
 *   blind              where links differ: what is chosen if they were alike
 *   searched           see search.h, with work from even to as uneven as whole sequences make it
 *   by node            whole sequences for nodes, whose ranks share them in zigzag, or in runs as
 *                      long as they have memory and time for: what is cut within a node costs no
 *                      traffic. Also as if all ranks were on one node; and where links are known,
 *                      with work from even to all of it on one node, whatever ranks hold then
 *   groups of four     and zigzag, where the batch is cut into few pieces by it; into more, if all
 *                      else takes far too long
 *
 * Memory comes first: who holds more than he has room for takes no part if others do with less.
 * Steps that differ by less than PLAN_STEP_PERMILLE are equal, since nobody could tell; of these,
 * one within the ranks' shares of tokens is better, then the one that sends the least from node to
 * node, and then the one that reads the fewest rows of other ranks. Nothing more is searched once a
 * step is as short as evenly dealt work without any traffic allows.
 *
 * Work is bounded, by a count that is the same on every node, not by a clock: in looks at a slice,
 * which take some tens of nanoseconds. Where a batch or its machines are such that budgets cannot
 * be kept or no placement is good, there would be no end otherwise. Zigzag is priced even then.
 */
#ifndef SEQSYNC_PLAN_CHOICE_H
#define SEQSYNC_PLAN_CHOICE_H

#include <stdbool.h>

#include "daemon/plan/placement/placement.h"

/* What a placement is judged by. */
struct choice_price {
    double seconds;  /* of the step */
    int64_t lacking; /* tokens that ranks have no memory for */
    int64_t excess;  /* tokens beyond what the input lets ranks hold of their shares */
    int64_t sent;    /* K/V bytes that go from node to node, if links are known to take time */
    int64_t rows;    /* that ranks read of others, and what pieces are worth */
};

/* The best so far. */
struct choice {
    const struct plan_input *input;
    int64_t *offsets; /* [sequence_count + 1] */
    struct placement best;
    struct choice_price price; /* of the best */
    double shortest;           /* step of all that fit as well as the best */
    double offered;            /* step of the last one */
    double bound;              /* seconds that no step is shorter than */
    int64_t work;              /* that may still be done */
    bool is_blind;             /* to links, for another choice */
};

/* Puts the pieces of the best placement into @ret, which is open. The input is legal, its batch may
 * be placed at will. 0, -ENOMEM. */
int choice_make(const struct plan_input *input, struct placement *ret);

/* Judges @cut, whose pieces it takes if they are better than the best. 1 if so, 0, -ENOMEM. */
int choice_offer(struct choice *choice, struct placement *cut);

/* Likewise, of what placement_by_nodes() makes; and with the loads that may make the shortest step.
 * 0, -ENOMEM. */
int choice_offer_nodes(struct choice *choice, uint32_t node_count, double load);
int choice_load_nodes(struct choice *choice);

/* True if nothing can be shorter, and all that may be held is heeded. */
bool choice_is_settled(const struct choice *choice);

/* All stages of the search: offers what it finds to @choice. 0, -ENOMEM. */
struct search;
int search_run(struct search *search, struct choice *choice);

#endif
