/* Runs the planner for a job, and fits the plan to the nodes' memory. */
#ifndef SEQSYNC_JOB_PLANNING_PLANNING_H
#define SEQSYNC_JOB_PLANNING_PLANNING_H

#include "daemon/job/state/job_state.h"

/* Bytes that this node's limits leave to the job's steps, if nobody else has charged any. */
uint64_t job_step_bytes(const struct job *job);

/* What all nodes say that they have, before the first plan: @step_bytes[world_size] uint64_t, of
 * each rank's node, which may be unaligned. */
void job_set_budgets(struct job *job, const void *step_bytes);

/* Plans @step from the kept batch, makes its memory, expects its transfers; answers by
 * on_planned(). */
void job_plan(struct job *job, uint64_t step);

/*
 * A local rank says which batch comes after the open step's: its plan is made while that one runs.
 * One at a time; another one meanwhile is passed over, and planned when its step begins. NULL, or
 * why the batch is not legal.
 */
const char *job_announce(struct job *job, const uint8_t *bytes, size_t length);

/* A step is committed: what its ranks said, @reports[world_size], counts for predictions and, where
 * the batch wants that, for placements. */
void job_step_end(struct job *job, const struct rank_report *reports, uint64_t step_ns);

/*
 * Makes the part of a local rank, in job->parts[local], and charges it, if planning has not done
 * so; that of the step before, which the rank has ended, goes. 0 and its length, or an enum
 * seqsync_status and job->error.
 */
int job_part(struct job *job, uint32_t local, size_t *ret_bytes);

/* Round trip of a control message to a node, 0 = not known. */
typedef uint64_t job_round_fn(void *ctx, uint32_t node);

/* What a local rank tells the others of this node's links when it commits. */
struct link_report job_tell_link(struct job *job, job_round_fn *round_ns, void *ctx);

/* ---- plans ---- */

/* Of a node under a plan. */
struct order_moves {
    int64_t returned[SEQSYNC_SPACES_N]; /* rows of dK/dV of one exchange that come to it */
    int64_t longest;  /* rows that it reads of one rank of another node, SEQSYNC_SPACE_TOKENS */
    uint32_t holders; /* such ranks */
};

/* What a plan follows from, and the plan. */
struct plan_order {
    struct seqsync_batch batch; /* geometry only: steps that differ in data and seed share a plan */
    struct batch_room room;
    uint32_t rank_speeds[SEQSYNC_RANKS_MAX]; /* as measured when the order was made */
    int64_t rank_tokens[SEQSYNC_RANKS_MAX];  /* if the batch does not fit otherwise */
    struct plan_model model;                 /* the job's layers on its machines, once planned */
    struct plan_input input;                 /* points to the above, and to the job */
    const struct job *job;
    struct arena_schema schema; /* the job's when the order was made */
    uint64_t geometry_digest;
    struct job_machine machine;
    struct links links; /* a copy, where they are uneven; else without items */
    double *bandwidths; /* of these, [node_count * node_count] */
    double *latencies;  /* behind them */
    uint64_t key;       /* of the input, the machine, and what ranks keep */
    uint64_t seed;
    struct plan *plan;                     /* the order's reference; NULL: not made yet */
    bool by_heads[SEQSYNC_EXCHANGES_MAX];  /* under the plan; the same on all nodes */
    bool in_berths[SEQSYNC_EXCHANGES_MAX]; /* likewise */
    uint32_t berth_count;                  /* of this node; 0 = there are no such exchanges */
    bool fits;                             /* all nodes have memory for it, as it was settled */
    bool is_squeezed;                      /* another way would be faster if there was memory */
    double node_bytes[SEQSYNC_NODES_MAX];  /* as the job's, less what ranks keep */
    struct rank_buffers kept[SEQSYNC_RANKS_MAX];    /* the job's when the order was made */
    struct rank_buffers buffers[SEQSYNC_RANKS_MAX]; /* that ranks need under the plan */
    double lacking_bytes[SEQSYNC_NODES_MAX];        /* of these, what they will ask for, and what
                                                       is on its way between nodes */
    struct order_moves moves[SEQSYNC_NODES_MAX];
    int32_t code;      /* enum seqsync_status */
    const char *error; /* static, or @text; NULL = none */
    char text[256];
};

/* @bytes: an encoded batch that was found legal. It must not move in memory afterwards. */
void plan_order_init(struct plan_order *order, const struct job *job, const uint8_t *bytes,
                     size_t length);
void plan_order_deinit(struct plan_order *order);

/* Makes and validates the plan, unless it is there. Any thread. */
void plan_order_run(struct plan_order *order);

/* Sets what ranks keep of earlier steps, and what that leaves of each node's memory. */
void plan_order_budget(struct plan_order *order);

/* The order's plan is the job's: ranks will have its buffers until they leave. Before a step can
 * be committed, all nodes know that. */
void job_keep_buffers(struct job *job, const struct plan_order *order);

/*
 * Whether the order's plan needs more memory on some node than that has for steps. Then
 * order->rank_tokens is what each rank may hold, so that the next plan is nearer to it; negative if
 * the batch is too large for all nodes together. Any thread.
 */
int plan_order_exceeds(struct plan_order *order);

/*
 * Where the order's plan needs more memory on some node than that has, decides which exchanges'
 * remote rows lie in berths (arena.h): no more than it takes; and how many berths this node has: as
 * many as it has memory for. False if some node has too little even then: the same on all nodes.
 * Any thread.
 */
bool plan_order_moor(struct plan_order *order);

/* Sets order->rank_tokens to shares of the tokens as large as those of the nodes' memory. False if
 * they are about what the order's plan has, or some node has not said what memory it has. */
bool plan_order_share_memory(struct plan_order *order);

/* The berths of a node for its exchanges in berths, @count or as many as it has use for. */
struct arena_berths plan_order_berths(const struct plan_order *order, uint32_t node,
                                      uint32_t count);

/* What the machines of a job are taken to be for a batch's placement. */
struct job_machine job_machine(const struct job *job, const struct seqsync_batch *batch);

/* The speeds of a job's ranks are newly known. */
void job_machine_observe(struct job *job);

/* What ranks told of links, @reports[world_size] of a committed step. */
void job_links_observe(struct job *job, const struct rank_report *reports);

/* Keeps the figures of each link for an order whose job may adopt others meanwhile; and makes of
 * them what the planner reads: any thread. -ENOMEM. */
int plan_order_copy_links(struct plan_order *order);
int plan_order_fill_links(struct plan_order *order);
void plan_order_free_links(struct plan_order *order);

/* @key, and the machine. */
uint64_t job_machine_digest(const struct job_machine *machine, uint64_t key);

/* The order's exchanges that go by keys as a model of as many equal layers, maybe none. */
struct plan_model plan_order_model(const struct plan_order *order);

/* One layer like this exchange. */
struct plan_model plan_order_layer(const struct plan_order *order, uint32_t exchange);

/* The larger of the head dimensions of an exchange's K and V, which estimates take for both. */
uint32_t job_head_dim(const struct job *job, uint32_t exchange);

/* Whether attention takes as long for both exchanges. */
bool job_layers_are_alike(const struct job *job, uint32_t a, uint32_t b);

/* Whether queries travel wherever that saves bytes, whatever it takes. */
bool plan_order_must_lend(const struct plan_order *order);

/* How exchanges go that may go by keys or by heads. */
enum order_split {
    ORDER_SPLIT_BY_PRICE, /* as it is faster */
    ORDER_SPLIT_BY_KEYS,
    ORDER_SPLIT_BY_HEADS,
    ORDER_SPLITS_N,
};

/* Says of each exchange whether it goes by heads under the order's plan. Any thread. */
void plan_order_split(struct plan_order *order, enum order_split split);

/* How long self-attention takes under the order's plan, split and berths. Any thread. */
double plan_order_seconds(const struct plan_order *order);

/*
 * Splits and moors as nodes have memory for: the fastest way, if several do. A plan that is kept
 * comes to the same. False if none does; then it is as if there was memory, and what lacks is
 * refused when it is charged, which says how much is free. Any thread.
 */
bool plan_order_settle(struct plan_order *order);

/* Settles the order's plan; and if it is squeezed, makes others, and takes the fastest of those
 * that fit. -ENOMEM. Any thread. */
int plan_order_fit(struct plan_order *order);

/* Makes the plan, and says the same. -ENOMEM. Any thread. */
int plan_order_make(struct plan_order *order);

/* Keeps a plan for later steps, if there is room to spare for it; takes the caller's reference.
 * Accepts NULL. */
void job_keep_plan(struct job *job, uint64_t key, struct plan *plan);

/* A kept plan, no longer charged, with its reference; or NULL. */
struct plan *job_take_kept(struct job *job, uint64_t key);

/* Whether the parts of local ranks, or those of the step before, would take the loop long: a batch
 * may make them hundreds of megabytes. */
bool job_parts_are_large(const struct job *job);

/* Bytes that parts of @plan will be charged beyond those of the step before. */
uint64_t job_parts_growth(const struct job *job, const struct plan *plan);

/* Then a lane makes them all; answers by on_planned(). 0, or an enum seqsync_status and job->error.
 */
int job_make_parts(struct job *job);

/* ---- speeds ---- */

/* Of a job whose schema is known; the caller calls job_speeds_deinit() in any case. -ENOMEM. */
int job_speeds_init(struct job *job);
void job_speeds_deinit(struct job *job);

/* Estimates the work of a token anew, after layers were added. */
void job_speeds_follow_schema(struct job *job);

/* How long the step will take that job->plan is for. */
void job_predict(struct job *job);

/* Makes what the engine must know of @plan, but for the digest, which is of more than the plan; the
 * caller frees *ret_memory. -ENOMEM. Any thread. */
int job_shape_make(const struct job *job, const struct plan *plan, void **ret_memory,
                   struct step_shape *ret);

/* Of the order's plan. Fills a zeroed @ret, which the caller frees in either case. False if there
 * is no memory for it, or sizes overflow. Any thread. */
bool job_layout(const struct plan_order *order, struct job_layouts *ret);

#endif
