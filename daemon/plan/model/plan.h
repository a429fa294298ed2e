/*
 * The planner's answer for one batch: who holds which tokens, which tiles each rank computes, which
 * K/V rows move to which node, which dK/dV rows come back and in which order they are summed. A
 * pure function of its input.
 *
 * Everybody's and one's own. Who holds what, how much each rank computes, and what moves between
 * nodes is in every plan. Tiles, sources, needs and sums are many more, and only who computes and
 * sums asks for them: an input may name the node that they are wanted of. plan_digest() is over
 * what is in every plan, so that all nodes of a job agree on one digest, and each proves with
 * plan_validate() that its own part fits to it.
 *
 * Rows. A holder's K/V live in its own shard order ("holder rows"). A node's inbox holds the union
 * of the rows that its ranks need of remote holders: holders in rank order, rows ascending, each
 * exactly once ("inbox rows"). A rank's return buffer holds the rows it needs of every other rank
 * ("return rows"): sources in the order of its part, rows ascending. Sums for a remote holder are
 * laid out like the inbox, since they are its transpose.
 *
 * Loans. Queries may be computed by a rank of the node that holds the keys (loan.h). To that rank
 * they are like a chunk more, which sees the keys of its own node only; the rank that holds them
 * has no tile with those keys. Areas, needs, moves and sums follow from that.
 *
 * Sums. dK/dV of holder h: on each node n, for every run of rows with one set of contributing
 * ranks, one plan_sum. Where n is not h's node, its terms are the ranks of n in rank order and its
 * destination row is an inbox row of n (the node's partial, sent to h's node once). On h's node the
 * destination is a holder row, and the terms are, in node order, the local ranks' return rows in
 * rank order at the place of the own node and one partial for each other node. Runs that nobody
 * contributes to have no terms: the sum is zero. h's own share is not among the terms: h adds it
 * itself.
 */
#ifndef SEQSYNC_PLAN_PLAN_H
#define SEQSYNC_PLAN_PLAN_H

#include <seqsync/types.h>
#include <stdbool.h>

/* Tiles of a plan, which bounds its memory: an input that may have more is refused. Zigzag
 * placement cuts every sequence into twice as many chunks as there are ranks, and tiles are pairs
 * of chunks: where the batch leaves the choice, it is used only if it stays within the bound.
 */
#define PLAN_TILES_MAX (1 << 24)

/* Loans of a plan. All of them go to every rank, which looks through them at each step; beyond this
 * many, what is left to be lent spares little. */
#define PLAN_LOANS_MAX (1 << 14)

#define PLAN_SPEED_MAX (1 << 20)
#define PLAN_TOKEN_WORK_MAX (1 << 24)
#define PLAN_LAYERS_MAX (1 << 12)
#define PLAN_HEADS_MAX (1 << 12)
#define PLAN_NODE_ALL UINT32_MAX
#define PLAN_NODE_NONE (UINT32_MAX - 1)

/* Loans may make work this uneven, and the planner puts up with tokens that are, if that saves
 * traffic. */
#define PLAN_COST_PERMILLE 1045
#define PLAN_TOKEN_PERMILLE 1098

/* Predicted steps that differ by less are equally long: nobody could tell. */
#define PLAN_STEP_PERMILLE 2
#define PLAN_KEEP_NODES 1.15 /* see plan_input.keeps_nodes */

/* The model and the machines, as far as a step's time depends on them. A pair is one query and one
 * key, in all heads of one layer. */
struct plan_model {
    uint32_t layers;        /* 1 .. PLAN_LAYERS_MAX, of all masks together */
    uint32_t heads;         /* 1 .. PLAN_HEADS_MAX */
    uint32_t heads_kv;      /* 1 .. heads */
    uint32_t head_dim;      /* 1 .. PLAN_HEADS_MAX */
    uint32_t element_bytes; /* 1 .. 8 */
    uint32_t switches;      /* 0 .. layers: how often a forward pass changes between spatial and
                               temporal layers, see temporal.h; costs only */
    bool transient;         /* K/V are released after each pass (seqsync/layer.h); costs only */
    bool waits_in_layers;   /* only attention to a rank's own keys hides traffic; see cost.h */
    double pair_seconds;    /* > 0: forward and backward, on the fastest rank */
    double bandwidth; /* bytes a second that a node takes from another, and sends to one at the
                         same time; 0: traffic takes no time */
    double latency;   /* seconds, >= 0, of each transfer of a layer's rows */
    const double *bandwidths; /* [node_count * node_count]: of receiver, of sender, > 0; NULL:
                                 bandwidth for all */
    const double *latencies;  /* likewise, >= 0 */
};

struct plan_input {
    const struct seqsync_batch *batch; /* borrowed during the call */
    const uint32_t *rank_nodes;        /* node of each rank, ascending is not required */
    uint32_t rank_count;               /* 1 .. SEQSYNC_RANKS_MAX */
    uint32_t node_count;               /* 1 .. SEQSYNC_NODES_MAX */
    /* What else is known, for the searched placement; 0 or NULL: nothing. */
    uint32_t token_permille;     /* of its share of the tokens that a rank may hold, at least 1000;
                                    0: PLAN_TOKEN_PERMILLE */
    const uint32_t *rank_speeds; /* of each rank, 1 .. PLAN_SPEED_MAX, in any unit; NULL: equal */
    const int64_t *rank_tokens;  /* that each rank has memory for, >= 0, together at least those of
                                     the batch; NULL: enough */
    int64_t token_work; /* query-key pairs that the work outside attention of one token is worth, 0
                           .. PLAN_TOKEN_WORK_MAX */
    const struct plan_model *model;    /* NULL: time is work, and traffic takes none */
    uint32_t layers[SEQSYNC_SPACES_N]; /* of the model, by the space that they attend in: only the
                                          ratio counts. All 0: one in each that the batch has */
    /* Bytes that a step sends between nodes for one row of SEQSYNC_SPACE_TOKENS in all layers: of
     * queries and what comes back, and of keys and values. @query_bytes 0: queries stay where they
     * are held, else they travel wherever that saves bytes (loan.h). */
    int64_t query_bytes;
    int64_t key_bytes;
    bool keeps_nodes; /* a placement without traffic between nodes may take PLAN_KEEP_NODES times
                         as long as the fastest; needs a model with a bandwidth */
    uint64_t moves; /* changes that the search tries; 0: so many that it takes some milliseconds */
    const uint32_t *node; /* whose tiles, sources, needs and sums are wanted; NULL: all nodes' */
};

/* Rows of one holder that a rank or a node needs, or that move. */
struct plan_range {
    int64_t holder_row; /* first row in the holder's shard */
    int64_t row;        /* first row in the destination: return row (needs) or inbox row (moves) */
    int64_t count;      /* >= 1 */
};

/* What one rank does in one index space. Of a rank whose node the plan does not have, there are no
 * tiles, sources and needs. */
struct plan_part {
    struct seqsync_chunk *chunks; /* what it holds, in row order */
    struct seqsync_tile *tiles;   /* in the order of computation: grouped by source, in a group by
                                     query chunk, then key chunk, then query; of each pair of chunks
                                     one for each strip of the mask */
    struct seqsync_source
        *sources;             /* where keys come from, in the order of use: itself, then the other
                                 ranks of its node in ring order after it, then the rest in ring
                                 order after the node's first rank, alike for all of its ranks */
    struct plan_range *needs; /* of all sources but itself, in source order; row = return row */
    uint32_t chunk_count;
    uint32_t tile_count;
    uint32_t source_count;
    uint32_t need_count;
    int64_t rows;        /* tokens held; with a replicated context, all context tokens */
    int64_t return_rows; /* rows of the return buffer */
    int64_t area;        /* query-key pairs it computes */
};

/* K/V rows of @holder that go to @node's inbox. Sorted by (space, holder, node). */
struct plan_move {
    uint32_t holder; /* rank */
    uint32_t node;   /* never the holder's own */
    uint32_t first_range;
    uint32_t range_count;
    int64_t rows;      /* total over the ranges */
    int64_t inbox_row; /* first row of this holder's rows in the node's inbox */
};

struct plan_term {
    uint32_t from_node; /* 1: @from is a node, @row an inbox row of that node's partial; 0: a rank,
                           @row its return row */
    uint32_t from;
    int64_t row;
};

/* dst[row .. row + count] = sum of the terms in order. Sorted by (space, holder, node, row). */
struct plan_sum {
    uint32_t holder;
    uint32_t node; /* who sums */
    uint32_t first_term;
    uint32_t term_count; /* 0: the rows are zero */
    int64_t row;         /* holder row on the holder's node, inbox row elsewhere */
    int64_t count;
};

struct plan_space {
    struct plan_part *parts;   /* [rank_count] */
    struct plan_move *moves;   /* [move_count] */
    struct plan_range *ranges; /* of the moves */
    struct plan_sum *sums;     /* [sum_count] */
    struct plan_term *terms;
    int64_t *inbox_rows; /* [node_count] */
    uint32_t move_count;
    uint32_t range_count;
    uint32_t sum_count;
    uint32_t term_count;
    int64_t total; /* tokens of the space: the sum of all sequence (or context) lengths */
};

struct plan {
    struct plan_space spaces[SEQSYNC_SPACES_N]; /* empty if the batch has no such layers */
    struct seqsync_loan *loans; /* of the token space, by lender, then borrower, then query */
    struct seqsync_sequence *sequences; /* copy of the batch */
    struct seqsync_mask_shape *masks[SEQSYNC_SPACES_N];
    struct seqsync_rectangle *rectangles;
    struct seqsync_band *bands;         /* NULL if the batch has none */
    int64_t *offsets[SEQSYNC_SPACES_N]; /* [sequence_count + 1]: global index of each sequence's
                                           first token */
    uint32_t *rank_nodes;
    int64_t *spared_rows; /* [node_count]: K/V rows that would come to the node but for loans */
    uint32_t loan_count;
    uint32_t sequence_count;
    uint32_t rectangle_count;
    uint32_t rank_count;
    uint32_t node_count;
    uint32_t placement;    /* as decided: any but auto */
    uint32_t context_role; /* of the batch */
    uint32_t turns;        /* chunks of the sequence that is cut into the most */
    uint64_t seed;
    uint64_t batch_digest;
    uint32_t node;   /* whose tiles, sources, needs and sums are there, or PLAN_NODE_ALL or _NONE */
    uint64_t digest; /* see plan_digest() */
    uint32_t references; /* who holds it: see plan_free() */
};

/* Whether the planner chooses where tokens go. Other batches are placed as they were asked to be,
 * whether they fit or not. */
static inline bool plan_may_choose(const struct seqsync_batch *batch)
{
    return batch->placement == SEQSYNC_PLACE_AUTO || batch->placement == SEQSYNC_PLACE_SEARCHED ||
           batch->placement == SEQSYNC_PLACE_MEASURED;
}

/* Layers of SEQSYNC_SPACE_TOKENS that can do with loans. */
struct plan_layers {
    uint32_t count;
    uint32_t heads;
    uint32_t heads_kv;
    uint32_t head_dim;
    uint32_t element_bytes;
    bool is_forward_only;
};

/* True if tiles, sources, needs and sums of @node are there. */
static inline bool plan_has(const struct plan *plan, uint32_t node)
{
    return plan->node == PLAN_NODE_ALL || plan->node == node;
}

/* The batch that the plan was made of, but for what says nothing of it. Borrows from @plan. */
struct seqsync_batch plan_batch(const struct plan *plan);

#endif
