/*
 * Attention by heads, as heads.h of the public API has it: the query heads of a layer, laid end to
 * end, are dealt in equal shares, and a head that several ranks share is cut by its queries. Where
 * it is cut depends on the batch and the number of ranks alone, so that one list of cuts does for
 * layers of any shape.
 *
 * What a layer takes that way, beside what it takes by keys. Both compute the same pairs. By keys a
 * rank computes those of its own tokens, while keys are on their way: the longer of the two counts.
 * By heads each has an equal share of the pairs, but waits while queries, keys and values come,
 * and outputs go, and for these and the gradients in the backward pass; all of it is copied several
 * times in memory, also within a node. Of each K/V head that ranks of a node read, all tokens are
 * taken to come there, once.
 */
#ifndef SEQSYNC_PLAN_HEADS_H
#define SEQSYNC_PLAN_HEADS_H

#include "daemon/plan/cost/cost.h"

/* One layer of self-attention with the mask of SEQSYNC_SPACE_TOKENS; seconds are of forward and
 * backward pass, with the work of its tokens outside attention. */
struct heads_price {
    double keys_seconds;
    double apart_seconds; /* if keys of other nodes come bit by bit: twice, cost_apart() */
    double even_seconds;  /* if all were evenly dealt, and nothing travelled */
    double heads_seconds;
    double wait_seconds;   /* of heads_seconds, not spent computing */
    double imbalance;      /* by heads: largest work by speed over the mean */
    double bytes_per_rank; /* by heads, forward: what a rank takes from others, the mean */
    double bytes_per_node; /* what the busiest node takes from others */
    double traffic_bytes;  /* by heads, both passes: between all nodes */
};

/* Bytes that a layer takes of a rank by heads, besides its own tokens. */
struct heads_memory {
    double working; /* Q, K, V and dO of its heads, and the gradients, during a backward call */
    double handed;  /* buffers of what it gives and gets, which serve all layers */
    double sent;    /* what it gives to all ranks, or gets from them, at a time */
};

/* Fills @ret[rank_count + 1]. */
void heads_cut(const struct plan *plan, struct seqsync_cut *ret);

/* Of a layer of @model's shape. Fills @ret[rank_count]. */
void heads_memory(const struct plan *plan, const struct plan_model *model,
                  struct heads_memory *ret);

/* Of a layer of @model's shape; @input is what @plan was made of. */
struct heads_price heads_price(const struct plan *plan, const struct plan_input *input,
                               const struct plan_model *model);

/* Turns what cost_plan() said of a plan without loans into what it is if layers of
 * SEQSYNC_SPACE_TOKENS go by heads, and others by keys. Exact if there are no others. */
void heads_cost(const struct plan *plan, const struct plan_input *input, struct cost_rank *ranks,
                struct cost *ret);

/* Bytes that all layers by heads send between nodes in a step. */
int64_t heads_traffic(const struct plan *plan, const struct plan_input *input);

/* Whether the layer should go by heads: clearly, since keys are there without anybody's waiting for
 * all others. */
static inline bool heads_pay(const struct heads_price *price)
{
    return cost_is_less(price->heads_seconds, price->keys_seconds);
}

/* Whether it can: the masks of all sequences are such that each query sees itself, and keys without
 * gaps. */
bool heads_can(const struct plan *plan);

/* Whether there is such a layer: without one there are no prices. */
bool heads_have_layers(const struct plan_input *input);

#endif
