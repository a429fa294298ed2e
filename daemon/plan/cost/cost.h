/*
 * How long a step takes according to the model, from a finished plan: every rank computes its pairs
 * and its tokens' other work, every node receives K/V in the forward pass and returns dK/dV in the
 * backward pass. Traffic goes on while ranks compute, so that a rank takes as long as the longer of
 * the two. With plan_model.waits_in_layers, a layer's K/V leave only when its attention begins, so
 * the rank waits for all traffic that outlasts the tiles of its own keys.
 */
#ifndef SEQSYNC_PLAN_COST_H
#define SEQSYNC_PLAN_COST_H

#include "daemon/plan/model/plan.h"

/* What is said of one layer is the mean over those of different masks, and what belongs to a layer
 * of cross-attention besides. */
struct cost_rank {
    int64_t area; /* of all spaces */
    int64_t tokens;
    int64_t rows_in;      /* K/V rows of other ranks that it reads, one layer */
    int64_t bytes_in;     /* of these, what comes from other nodes, one layer, forward; and of
                             queries that travel, and their outputs */
    int64_t bytes_out;    /* its K/V that goes to other nodes, once to each; likewise */
    int64_t memory_bytes; /* that a step takes for K, V and their gradients, as the daemon has them:
                             of all layers its own K and V, its part of what its node reads of
                             others, and gradients that come from and go to other nodes; of two
                             layers at a time all others */
    double compute_seconds;
    double traffic_seconds; /* of its node */
    double seconds;
};

struct cost {
    double imbalance;       /* largest work by speed over the mean */
    double token_imbalance; /* largest number of tokens over the mean */
    double remote_kv_ratio; /* K/V rows read from other ranks, over what a ring moves: all to all */
    double step_seconds;
    double lower_bound_seconds; /* all work, evenly by speed, and no traffic */
};

/* For an input without a model: a layer of 8 heads of 64 in f32, on a core of 50 GFLOP/s, and
 * traffic that takes no time. */
extern const struct plan_model cost_model_default;

/* Whether another way of doing things is clearly faster, as far as can be predicted. */
#define COST_CLEARLY 0.95

static inline bool cost_is_less(double seconds, double than)
{
    return seconds < COST_CLEARLY * than;
}

/* Bytes of a row of K and V; and of dK and dV, which are at least f32. */
static inline double cost_kv_bytes(const struct plan_model *model)
{
    return 2.0 * model->heads_kv * model->head_dim * model->element_bytes;
}

static inline double cost_gradient_bytes(const struct plan_model *model)
{
    return 2.0 * model->heads_kv * model->head_dim *
           (model->element_bytes > 4 ? model->element_bytes : 4);
}

/* How many of @layers equal layers have K/V in memory at once, and how many have return buffers. */
static inline double cost_held_layers(const struct plan_model *model, double layers)
{
    return model->transient && layers > 2 ? 2 : layers;
}

static inline double cost_returning_layers(const struct plan_model *model, double layers)
{
    const double slots = model->transient ? 1 : 2;

    return layers < slots ? layers : slots;
}

/* Bytes that a node has for a row that it reads of others: the keys, and the sum of its ranks'
 * gradients, unless there is one rank, whose own will do. */
static inline double cost_inbox_bytes(const struct plan_model *model, uint32_t node_ranks)
{
    return cost_kv_bytes(model) + (node_ranks > 1 ? cost_gradient_bytes(model) : 0);
}

/* A layer's traffic in both passes, relative to its K/V. Transient K/V are sent in each pass, but
 * the PyTorch package keeps those of the last layers. */
static inline double cost_passes(const struct plan_model *model)
{
    const double kept = model->waits_in_layers ? cost_held_layers(model, model->layers) : 0;

    return (model->transient ? 2 - kept / model->layers : 1) +
           cost_gradient_bytes(model) / cost_kv_bytes(model);
}

/* How many times as long as the fastest a rank takes. */
double cost_slowness(const struct plan_input *input, uint32_t rank);

/* Seconds that a transfer between two nodes takes if it is empty. */
double cost_latency(const struct plan_model *model, uint32_t node_count, uint32_t to,
                    uint32_t from);

/* Seconds that the link of two nodes is busy with @bytes of one layer; 0 for none. */
double cost_link(const struct plan_model *model, uint32_t node_count, uint32_t to, uint32_t from,
                 double bytes);

/* Adds to the seconds that links of nodes are busy, [node_count] of receiving and of sending, what
 * queries that travel and their outputs take in a pass of @share layers, the mean of both. */
void cost_loans(const struct plan *plan, const struct plan_model *model, double share,
                double *receive, double *send);

/* Pairs that a rank of @plan computes in one layer, and the worth of its tokens. */
double cost_of_rank(const struct plan *plan, const struct plan_input *input, uint32_t rank);

/* Fills @ret_ranks[rank_count]. 0, -ENOMEM. */
int cost_plan(const struct plan *plan, const struct plan_input *input, struct cost_rank *ret_ranks,
              struct cost *ret);

/* The same for the whole step, from what is known of @ranks[rank_count]. */
void cost_sum_up(const struct plan *plan, const struct plan_input *input,
                 const struct cost_rank *ranks, struct cost *ret);

/* What comes of keys apart, forward and backward, and goes of their gradients, over what does of
 * keys that stay. */
#define COST_APART 1.5

/*
 * Turns what cost_plan() said into what it is where a node has the rows of but one rank of other
 * nodes at a time, in the layers that see sequences as the batch says. Gradients that come from
 * other nodes are there for one layer, and those for ranks of the same node as before; and keys
 * come once more for the backward pass. -ENOMEM.
 */
int cost_apart(const struct plan *plan, const struct plan_input *input, struct cost_rank *ranks,
               struct cost *ret);

#endif
