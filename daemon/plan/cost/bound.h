/*
 * What no placement can do without: to be read beside what a plan takes.
 *
 * Traffic. Take a run of tokens of which each sees all before it, on nodes that have m_1 >= m_2 >=
 * ... of them. For nodes i < j, pair each of the m_j tokens with another one of the m_i. The later
 * token of a pair sees the earlier one, so that either the later one's query or the earlier one's
 * keys and values travel between the two nodes, and neither does so for another pair. That makes
 * m_2 + 2 m_3 + 3 m_4 + ... rows, which are the fewest if the first nodes are full. Where tokens
 * see those after them as well, each pair takes two rows. A sequence is one run, or with a window
 * runs of as many tokens as that spans, and with SEQSYNC_MASK_SPATIAL its frames. Rectangles are
 * taken to need nothing. Layers that see the sequences through another mask need theirs besides,
 * and a context that is not replicated goes from where it is held to each other node that has
 * tokens of its sequence.
 *
 * Memory. The fullest rank takes no less than all do in the mean, and that is at least what the
 * batch's own rows take. Besides, who computes a query has all keys that it sees, held or read, and
 * their gradients. Where queries travel, a rank has those of one node, and some node has its share
 * of them.
 */
#ifndef SEQSYNC_PLAN_BOUND_H
#define SEQSYNC_PLAN_BOUND_H

#include "daemon/plan/model/plan.h"

/* Bytes that a step sends between nodes for one row of keys and values of @space: the input's
 * key_bytes for SEQSYNC_SPACE_TOKENS, and for others what its model takes, whose layers are those
 * that the input counts, without temporal ones. */
int64_t bound_row_bytes(const struct plan_input *input, uint32_t space);

/* Bytes that a step sends between nodes for attention, by bound_row_bytes() and query_bytes, if no
 * node holds more than @node_tokens, >= 1. Of a legal input. */
int64_t bound_traffic(const struct plan_input *input, int64_t node_tokens);

/* Bytes of the rank that takes the most: cost_rank.memory_bytes. Of a legal input. */
int64_t bound_memory(const struct plan_input *input);

#endif
