/*
 * Between the files of a job: job.c (life, words, where things are), job_slice.c (where buckets'
 * parts are), job_residual.c, job_admit.c, job_plan.c with job_order.c, job_fit.c, job_split.c,
 * job_budget.c, job_shape.c, job_part.c and job_memory.c, job_speeds.c, job_links.c, job_sum.c
 * (sum_job.h), job_collect.c (collect_work.h), job_transfer.c. Loop thread, where nothing else is
 * said.
 */
#ifndef SEQSYNC_IO_JOB_PRIVATE_H
#define SEQSYNC_IO_JOB_PRIVATE_H

#include "daemon/job/state/job.h"
#include "daemon/math/codec.h"

void job_ref(struct job *job);
void job_unref(struct job *job);

/* ---- where things are ---- */

const struct plan_move *job_move(const struct job *job, uint32_t space, uint32_t holder,
                                 uint32_t node);
/* The berth that a remote rank's rows come to. */
uint32_t job_berth(const struct job *job, uint32_t holder);
/* First elements of the dK and dV planes of a partial of @move; row 0 is the move's first inbox
 * row. */
void job_partial_planes(const struct job *job, uint32_t exchange, const struct plan_move *move,
                        float **ret_dk, float **ret_dv);
enum seqsync_dtype job_dtype(const struct job *job, uint32_t bucket);
/* Of bf16 or f16: partials of them are f32. */
bool job_is_half(const struct job *job, uint32_t bucket);
size_t job_element_bytes(const struct job *job, uint32_t bucket);
size_t job_partial_element_bytes(const struct job *job, uint32_t bucket);
size_t job_bucket_bytes(const struct job *job, uint32_t bucket);
/* Whether a bucket of this job is encoded on its way, and how; and the bytes that @elements of a
 * partial take on it, encoded or not. Whole blocks lie where they would by themselves. */
bool job_is_encoded(const struct job *job, uint32_t bucket);
/* Whether its results are, too: those of bf16 and f16 are no larger than bf16 as they are. */
bool job_result_is_encoded(const struct job *job, uint32_t bucket);
enum codec job_codec(const struct job *job, uint32_t bucket);
size_t job_wire_bytes(const struct job *job, uint32_t bucket, size_t elements);
/* The residuals of @element and on, before the step and from it; NULL if the bucket has none. */
const float *job_residual(const struct job *job, uint32_t bucket, size_t element, float **ret_new);
/* What the residual of a partial is multiplied with before it joins one over @now. It was left by a
 * sum over another count, and is made good by a mean: as it is, it would weigh too much in means
 * over little, and small values wait for these, since less makes a step of the encoding there. The
 * right measure is the global count, which is not known yet: a sum's own stands for it, but not
 * where it rises from next to nothing, which the global one hardly does. */
float job_residual_scale(const struct residual_counts *counts, int64_t now);
/* A new step: residuals of the last one count, unless its results were not finite. */
void job_residuals_turn(struct job *job);
/* Where an element of a bucket is in a gradient or result segment, and among this node's partials.
 */
uint8_t *job_bucket_data(const struct job *job, uint8_t *segment, uint32_t bucket, size_t element);
uint8_t *job_bucket_partial(const struct job *job, uint32_t bucket, size_t element);
/* Whether this node's partial is a sum in memory of its own. Else one rank's contribution is all
 * there is to it, and is read where it lies: it is not written before its result is there. */
bool job_makes_partial(const struct job *job, uint32_t bucket);
int32_t job_member_of(const struct job *job, uint32_t node);
/* Where memory should lie that all local ranks use: near to them, if they are near to each other,
 * else spread (host/numa.h). */
int job_numa_node(const struct job *job);

/* ---- pieces and slices of buckets ---- */

/* Elements [first, first + count) of a bucket. */
struct job_span {
    size_t first;
    size_t count;
};

void job_piece(const struct job *job, uint32_t bucket, uint32_t piece, size_t *ret_first,
               size_t *ret_count);
/* Of a piece: what @member owns; and what it covers for its team, how many spans. */
struct job_span job_slice(const struct job *job, uint32_t bucket, uint32_t piece, uint32_t member);
uint32_t job_cover(const struct job *job, uint32_t bucket, uint32_t piece, uint32_t member,
                   struct job_span ret[TEAMS_RUNS_MAX]);
/* What travels between us and member @peer of what @holder, one of both, gets partials of or has
 * results of. */
uint32_t job_shared(const struct job *job, uint32_t bucket, uint32_t piece, uint32_t peer,
                    uint32_t holder, struct job_span ret[TEAMS_RUNS_MAX]);
/* Where @member's partial goes, span after span, as it travels. */
uint8_t *job_received_partial(const struct job *job, uint32_t bucket, uint32_t piece,
                              uint32_t member);
/* Where an element that we cover is in our team's partial: as it is summed, span after span. */
uint8_t *job_team_partial(const struct job *job, uint32_t bucket, uint32_t piece, size_t element);
/* Elements of all pieces that one mate's partials, and one other team's, have for us. */
size_t job_cover_elements(const struct job *job, uint32_t bucket);
size_t job_slice_elements(const struct job *job, uint32_t bucket);
/* Of both of the above for all buckets, once the regions are sized. */
size_t job_received_bytes(const struct job *job);

/* ---- transfers ---- */

/* Decodes a result that arrived; answers by on_decoded(). -ENOMEM. */
int job_decode(struct job *job, const struct bulk_arrival *arrival);

int job_expect_step(struct job *job, uint64_t step);

/* Takes the partials that a sum will read where libzmq has put them. */
struct bulk_message *job_take_messages(struct job *job, const struct sum_order *order);
void job_free_messages(struct bulk_message *messages);

/*
 * Sends @bytes at @data to @node, as one transfer. @header: id, part, piece, kind, step and flags.
 * The data stay until @sent is called with @owner, also if the job ends; it may be NULL. -ENOMEM.
 */
int job_send_bytes(struct job *job, const struct bulk_header *header, uint32_t node, void *data,
                   size_t bytes, void (*sent)(void *owner), void *owner);
int job_expect_parameters(struct job *job, uint32_t bucket, uint64_t round);

/* ---- collectives ---- */

/* What is kept, and all that is under way, as soon as lanes and peers let go of it. */
void job_collect_forget(struct job *job);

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
    const char *error; /* static; NULL = none */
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
struct job_machine job_machine(const struct job *job, uint32_t placement);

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

/* One layer of this shape. */
struct plan_model plan_order_layer(const struct plan_order *order,
                                   const struct seqsync_exchange_shape *shape);

/* Whether attention takes as long for both. */
bool job_shapes_are_alike(const struct seqsync_exchange_shape *a,
                          const struct seqsync_exchange_shape *b);

/* Whether queries travel wherever that saves bytes, whatever it takes. */
bool job_must_lend(const struct job *job);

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

/* How long the step will take that job->plan is for. */
void job_predict(struct job *job);

/* Makes what the engine must know of @plan, but for the digest, which is of more than the plan; the
 * caller frees *ret_memory. -ENOMEM. Any thread. */
int job_shape_make(const struct job *job, const struct plan *plan, void **ret_memory,
                   struct step_shape *ret);

/* Nobody uses the old memory any more: job->waiting goes on, or goes. */
void job_plan_resume(struct job *job);

/* ---- memory ---- */

/* Where everything lies under a plan. */
struct job_layouts {
    struct arena_rank ranks[SEQSYNC_LOCAL_RANKS_MAX];
    struct arena_inbox inbox;
    int64_t rows[SEQSYNC_LOCAL_RANKS_MAX][SEQSYNC_SPACES_N];
    int64_t return_rows[SEQSYNC_LOCAL_RANKS_MAX][SEQSYNC_SPACES_N];
    int64_t *move_rows[SEQSYNC_SPACES_N];
    int64_t partial_rows[SEQSYNC_SPACES_N];
    size_t partial_offsets[SEQSYNC_EXCHANGES_MAX];
    size_t partial_bytes;
    bool by_heads[SEQSYNC_EXCHANGES_MAX];
    bool in_berths[SEQSYNC_EXCHANGES_MAX];
    struct arena_berths berths; /* points to the above */
    struct seqsync_cut *cuts;   /* [world_size + 1] */
};

/* Of the order's plan. Fills a zeroed @ret, which the caller frees in either case. False if there
 * is no memory for it, or sizes overflow. Any thread. */
bool job_layout(const struct plan_order *order, struct job_layouts *ret);
void job_layouts_free(struct job_layouts *layouts);

/* Bytes of each segment, and of the partials. */
struct job_sizes {
    size_t arenas[SEQSYNC_LOCAL_RANKS_MAX];
    size_t inbox;
    size_t partials;
};

struct job_sizes job_layouts_sizes(const struct job *job, const struct job_layouts *layouts);
uint64_t job_sizes_bytes(const struct job *job, const struct job_sizes *sizes);

/* Makes none smaller than what the job has: batches that take turns, each with more in another
 * segment, would else have all memory made anew in each step. */
void job_sizes_keep(const struct job *job, struct job_sizes *sizes);

/* Whether what the job has is large enough. */
bool job_memory_is_enough(const struct job *job, const struct job_layouts *layouts);

/* Zeroed memory that is not shared, for job_private_free(); NULL = none. Touched here, on a lane:
 * the step must not fault pages in. @numa_node: see host/numa.h. */
void *job_private_memory(size_t bytes, int numa_node);
void job_private_free(void *data, size_t bytes); /* accepts NULL */

void job_step_memory_init(struct job_step_memory *memory);
/* Fills an initialised @ret; the caller deinits it in either case. Negative errno. Any thread. */
int job_step_memory_make(const struct job *job, const struct job_sizes *sizes,
                         struct job_step_memory *ret);
/* Takes the pages from workers, too: see segment_drain(). Any thread, as the next. */
void job_step_memory_drain(const struct job_step_memory *memory);
void job_step_memory_deinit(struct job_step_memory *memory);

/* Takes what the job has, which nobody may use any more, to be given back on a lane. Returns what
 * is charged for it: the segments' rounded sizes. */
uint64_t job_step_memory_take(struct job *job, struct job_step_memory *ret);

/* Brackets each send and each sum that uses the step's memory. */
void job_step_use(struct job *job);
void job_step_unuse(struct job *job);

/*
 * Charges the job's user: 0, or SEQSYNC_ERR_NO_CAPACITY and, in job->error, how much is free.
 * @what: e.g. "the job's buckets need". Of a step it is also said how many of the batch's @tokens
 * would fit.
 */
int job_charge(struct job *job, uint64_t bytes, const char *what);
int job_charge_step(struct job *job, uint64_t bytes, int64_t tokens);
void job_discharge(struct job *job, uint64_t bytes);

#endif
