/*
 * Loans: queries that go to the keys, where keys and values would be more. If a node has q queries
 * that see k keys of another one, either K and V of these travel, 2 g k rows, or Q there and O
 * back, 2 q (g = heads_kv / heads). The end of a long document on another node than the rest is
 * worth it.
 *
 * They are found between two nodes, sequence by sequence: of the first one's pieces, the last ones,
 * from where the balance is best, are computed by ranks of the other node over all keys of the
 * sequence that it holds. So the keys that only they see need not move. Which ranks: those that
 * hold some of the sequence and have most room. A loan that would make a rank's work more than is
 * put up with anyway is not made.
 *
 * The search for a placement does not know of loans: what it finds reads so little that they gain
 * little.
 */
#ifndef SEQSYNC_PLAN_LOAN_H
#define SEQSYNC_PLAN_LOAN_H

#include "daemon/plan/placement/placement.h"
#include "daemon/plan/schedule/seen.h"

/* Fills plan->loans, if the input lets queries travel. 0, -ENOMEM. */
int loan_init(struct plan *plan, const struct plan_input *input, const struct placement *tokens);

/* Takes what loans change into account: area and return rows of the token space, and what nodes
 * need of each other. 0, -ENOMEM. */
int loan_apply(struct plan *plan, const struct placement *tokens, struct seen *seen);

/* The sequence of a loan's queries. */
uint32_t loan_sequence(const struct plan *plan, const struct seqsync_loan *loan);

/* Puts @mark into @ret[node_count] for every node that queries which @rank holds, from global index
 * @first on, are lent to. */
void loan_mark(const struct plan *plan, uint32_t rank, int64_t first, uint32_t mark, uint32_t *ret);

#endif
