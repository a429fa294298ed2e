/*
 * Who holds which tokens. A placement is the list of pieces of one index space in the order of
 * their global indices, each the longest run of one sequence that one rank holds.
 *
 * Contiguous: the space is cut into P runs, the first total % P of them one token longer.
 *
 * Zigzag: each sequence is cut into 2P chunks of base = length / 2P tokens, rank p takes chunks p
 * and 2P-1-p, so that under a causal mask an early chunk is paired with a late one. The length % 2P
 * tokens left over make chunks one token longer, and which ones goes around over the sequences: the
 * low chunks of rank 0, 1, .. P-1, then the high chunks of rank 0, 1, .. P-1, then again, each
 * sequence going on where the last one stopped. Hence the ranks' totals differ by at most one token
 * however many short sequences there are, and a rank that gets early tokens of one gets late tokens
 * of another.
 *
 * Searched: see choice.h. Whole, and groups of four ranks, which cut their sequences in zigzag: see
 * deal.h. With these the context of a sequence is cut like its tokens, so that it is where its
 * queries are; otherwise context is contiguous.
 */
#ifndef SEQSYNC_PLAN_PLACEMENT_H
#define SEQSYNC_PLAN_PLACEMENT_H

#include "daemon/plan/model/plan.h"

struct piece {
    int64_t first;
    int64_t count;
    int64_t row; /* in the shard of @rank */
    uint32_t sequence;
    uint32_t rank; /* of a replicated context: 0, though all ranks hold it */
};

struct placement {
    struct piece *pieces;
    uint32_t *sequence_first; /* [sequence_count + 1]: first piece of each sequence */
    uint32_t piece_count;
    uint32_t piece_capacity;
};

/* An empty placement, whose pieces are to be appended sequence by sequence: the first piece of each
 * is told in sequence_first. The caller calls placement_deinit(@ret) in any case. -ENOMEM. */
int placement_open(struct placement *ret, uint32_t sequence_count);

/* Appends @count tokens that follow the last ones; a run that goes on with the same rank and
 * sequence is one piece. -ENOMEM. */
int placement_push(struct placement *placement, int64_t first, int64_t count, uint32_t sequence,
                   uint32_t rank);

/* Cuts the tokens, or any space of @rank_count ranks, without rows: as asked, but not searched.
 * @placement is open. -ENOMEM. */
int placement_cut(struct placement *placement, const struct plan_input *input,
                  const int64_t *offsets, uint32_t how);
int placement_contiguous(struct placement *placement, const int64_t *offsets,
                         uint32_t sequence_count, uint32_t rank_count);

/* Likewise, with each sequence cut in zigzag over one group of @size consecutive ranks. */
int placement_by_groups(struct placement *placement, const struct plan_input *input,
                        const int64_t *offsets, uint32_t size);

/* Whole sequences for nodes, within the memory of their ranks, who share them in runs of about
 * equal work. @node_count: the input's, or 1 if all ranks are to be taken for those of one node.
 * @load: how many times its share of the work a node may have before sequences are cut, > 1,
 * however uneven tokens become, unless the input says how much they may; 0: any, as far as it
 * leaves ranks about their shares of tokens. */
int placement_by_nodes(struct placement *placement, const struct plan_input *input,
                       const int64_t *offsets, uint32_t node_count, double load);

/* No fewer than the tiles of a plan with a contiguous or zigzag placement, by counting what it will
 * cut. */
int64_t placement_tiles_at_most(const struct plan_input *input, uint32_t placement);

/*
 * Places the tokens of @space and fills the chunks and row counts of plan->spaces[space].parts,
 * whose other counts it leaves alone, and plan->turns. Sequences, offsets, rank count, placement
 * and context role must be set. @tokens is the placement of the tokens, for the context. The caller
 * calls placement_deinit(@ret) in any case. 0, -ENOMEM.
 */
int placement_init(struct placement *ret, struct plan *plan, const struct plan_input *input,
                   uint32_t space, const struct placement *tokens);

/* The second half of placement_init(), for a searched placement, which that does not make. */
int placement_hand_out(struct placement *placement, struct plan *plan, uint32_t space);

/* Like placement_init(), for the tokens of @plan, cut as @cut has them. */
int placement_like(struct placement *ret, struct plan *plan, const struct placement *cut);

/* The same for @plan, empty but for its batch, as @placed places the same batch. */
int placement_again(struct placement *ret, struct plan *plan, const struct plan *placed,
                    uint32_t space);
void placement_deinit(struct placement *placement);

#endif
