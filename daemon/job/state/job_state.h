/*
 * What the folders of daemon/job share about a job: references, addresses, memory and quota. Loop
 * thread, unless a function says otherwise.
 */
#ifndef SEQSYNC_JOB_STATE_JOB_STATE_H
#define SEQSYNC_JOB_STATE_JOB_STATE_H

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

/* ---- memory ---- */

/* Where everything lies under a plan. */
struct job_layouts {
    struct arena_rank ranks[SEQSYNC_LOCAL_RANKS_MAX];
    struct arena_inbox inbox;
    size_t *planes; /* memory of both */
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
