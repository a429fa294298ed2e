/*
 * What io holds of one job on this node: who its ranks are, its schema, its plan, its memory, and
 * what is in flight for it. The engine says what happens; the job knows where it happens.
 *
 * Life: job_new() when the control log says that the job is formed; job_admit() makes what is sized
 * by the schema; for each step job_plan() makes what is sized by the plan (kept while it is large
 * enough, else given back before more is charged); job_end() starts the end, and the memory goes
 * when the last sum, send and plan in flight is done.
 *
 * Memory is allocated and freed on the lanes. Its charge goes as soon as nobody uses it, and a
 * large allocation waits for earlier frees. A charge that does not fit waits for a turn of the
 * lanes first: a job that has ended, but still had work there, has released its charge by then.
 *
 * Private memory (not shared with workers): partial sums of buckets, and partial dK/dV to and from
 * other nodes.
 */
#ifndef SEQSYNC_IO_JOB_H
#define SEQSYNC_IO_JOB_H

#include "daemon/core/state/quota.h"
#include "daemon/core/types/engine.h"
#include "daemon/core/types/teams.h"
#include "daemon/job/state/buffer.h"
#include "daemon/net/data/bulk.h"
#include "daemon/plan/cache.h"
#include "daemon/plan/measure/forecast.h"
#include "daemon/plan/measure/links.h"
#include "daemon/plan/measure/speeds.h"
#include "daemon/plan/model/plan.h"
#include "daemon/runtime/lanes.h"
#include "daemon/runtime/segment.h"
#include "proto/arena.h"
#include "proto/batch.h"
#include "proto/part.h"
#include "proto/wire.h"

#define JOB_KEPT_PLANS 16 /* beside that of the open step */

struct job;
struct collect_work;

/* How a collective went: EVENT_COLLECTED. */
struct collect_outcome {
    uint64_t id;
    int32_t from; /* rank that gives @to something else than that takes, -1 = none */
    int32_t to;
    uint64_t given;
    uint64_t taken;
    bool overflow;
    uint64_t bytes; /* that came from other nodes */
};

/* What one rank wants of a collective. */
struct collect_part {
    uint32_t kind; /* as in worker.proto */
    uint32_t dtype;
    uint32_t op;
    uint32_t root;
    uint32_t from_count; /* views */
    uint32_t to_count;
    struct buffer *from; /* referenced; NULL where there are no elements */
    struct buffer *to;
    uint32_t wire;               /* enum seqsync_wire, which has the values of enum codec */
    struct buffer *residual;     /* referenced; NULL = none */
    uint64_t residual_offset;    /* in elements */
    struct seqsync_view views[]; /* from, then to; all inside their buffers */
};

/* Who is told of what happens to a job; the driver. Loop thread, never inside a call of this
 * module. */
struct job_ops {
    void (*on_admitted)(void *ctx, struct job *job, int32_t code,
                        const char *error); /* error NULL: done */
    void (*on_planned)(void *ctx, struct job *job, uint64_t step, int32_t code, const char *error);
    void (*on_summed)(void *ctx, struct job *job, const struct sum_order *order, uint64_t begun_ns,
                      bool nonfinite, int32_t rank);
    /* A TRANSFER_RETURN has left its berth. */
    void (*on_sent)(void *ctx, struct job *job, uint64_t step, uint32_t exchange, uint32_t holder);
    void (*on_collected)(void *ctx, struct job *job, const struct collect_outcome *outcome);
    /* The arrival that job_arrived() kept is in its place. */
    void (*on_decoded)(void *ctx, struct job *job, const struct bulk_arrival *arrival);
    void (*on_broken)(void *ctx, struct job *job, int32_t code,
                      const char *text); /* it cannot be served any more */
    void (*on_gone)(void *ctx,
                    struct job *job); /* all memory is given back; the job is freed on return */
};

struct job_host {
    struct lanes *lanes;
    struct bulk *bulk;
    struct quota *quota;
    struct job_ops ops;
    void *ctx;
    uint32_t node;
    uint64_t reduced_bytes; /* contributions read by sums, for status */
};

/* What a job's machines can do. */
struct job_machine {
    double link_rate; /* bytes a second that come to a node; 0: not known */
    double rank_rate; /* operations a second of a rank; 0: not known */
    double latency;   /* seconds, of a message from daemon to daemon; 0: not known */
    uint64_t links;   /* version of the figures of each link; 0: they are alike */
};

/* Bytes of the buffers that a rank has for what it gives and gets. They grow as steps need them,
 * and stay until its session closes. */
struct rank_buffers {
    double heads;   /* for layers by heads */
    double queries; /* for queries that travel */
};

/* How long a step was expected to take before it began. */
struct job_forecast {
    double *compute_ns; /* [world_size]; 0 = no step has told yet */
    double step_ns;     /* with what it takes beside computing; 0 likewise */
};

/* Memory sized by the plan. */
struct job_step_memory {
    struct segment arenas[SEQSYNC_LOCAL_RANKS_MAX];
    struct segment inbox;
    uint8_t *partials; /* dK/dV partials to and from other nodes; private */
    size_t partial_bytes;
    uint32_t exchange_count; /* that the words at the start of the segments are laid out for */
};

/* What partials of a bucket were summed over. */
struct residual_counts {
    int64_t before; /* when they left the residual; 0 = there is none */
    double low;     /* then, too: half of what it would have been if all ranks counted alike */
    int64_t now;    /* in the open step */
};

/* Where the buckets' partials of one kind and sender lie. */
struct job_region {
    size_t offsets[SEQSYNC_BUCKETS_MAX]; /* bytes, within one sender's */
    size_t bytes;                        /* of one sender */
};

struct job {
    struct lane_job lane; /* gives the memory back, at last */
    struct job_host *host;
    uint64_t id;
    uint64_t generation;
    char name[SEQSYNC_NAME_MAX + 1];
    uint32_t uid; /* who is charged */
    uint32_t nonfinite;
    uint32_t world_size;
    uint32_t node_count; /* of the cluster */
    uint32_t rank_nodes[SEQSYNC_RANKS_MAX];
    uint32_t local_ranks[SEQSYNC_LOCAL_RANKS_MAX]; /* ascending */
    int numa_nodes[SEQSYNC_LOCAL_RANKS_MAX];       /* [local], of its memory: see host/numa.h */
    uint32_t local_count;
    uint32_t members[SEQSYNC_NODES_MAX]; /* nodes with ranks of the job, ascending */
    uint32_t member_count;
    uint32_t member;             /* our place among them */
    uint32_t direct_nodes;       /* beyond so many, nodes form teams */
    uint32_t bulk_stripes;       /* that links are taken to have: not what this node has */
    struct teams teams;          /* of members */
    struct teams_links links;    /* ours; places among members */
    uint64_t collect_sent_bytes; /* by this node to others, for collectives */
    uint32_t refs;               /* in flight, and 1 until job_end() */
    _Atomic bool ending;         /* lanes look at it before long work */
    bool drain;                  /* ending: see job_end() */
    bool admitted;
    bool planned; /* the memory below fits the plan and its layouts */

    struct seqsync_call_group calls[SEQSYNC_RANKS_MAX]; /* the latest plan of calls, for seqctl */
    uint32_t call_count;                                /* 0 or world_size */

    struct arena_schema schema; /* points to the three arrays below */
    uint32_t added_count;   /* exchanges in the arrays; the schema takes them on at the next plan */
    uint64_t layers_digest; /* of the schema, once layers were added */
    struct arena_format formats[SEQSYNC_EXCHANGES_MAX];
    struct seqsync_exchange_shape exchanges[SEQSYNC_EXCHANGES_MAX];
    struct seqsync_bucket_shape buckets[SEQSYNC_BUCKETS_MAX];
    uint64_t charged_bytes;

    struct arena_page page_layout;
    struct segment page;
    struct segment result;
    uint64_t short_seen;     /* number of the last collective that was seen in shortway */
    struct segment shortway; /* of small collectives, if all ranks are here; only made by us */
    struct segment sums;     /* of small buckets, likewise */
    struct arena_sums sums_layout;
    struct {
        uint64_t step;
        uint64_t ranks; /* [local], whose share the engine knows of in that step */
    } shares[SEQSYNC_BUCKETS_MAX];
    struct segment gradients[SEQSYNC_LOCAL_RANKS_MAX];
    uint8_t *bucket_partials; /* several nodes: this node's partial of every bucket */
    uint8_t *slice_partials;  /* several nodes: what is received, see job_slice.c */
    size_t bucket_offsets[SEQSYNC_BUCKETS_MAX]; /* bytes, of a bucket's partial */
    struct job_region mate_region;    /* of each mate's partial of the slices that we cover */
    struct job_region coverer_region; /* of each other team's partial of our slices */
    struct job_region team_region;    /* of our team's partial of the slices that we cover */
    /* Of buckets with a wire format: what is sent and what comes, as encoded. */
    uint8_t *wire_partials;                   /* this node's partials of others' slices */
    uint8_t *wire_results;                    /* results, of all slices */
    size_t wire_offsets[SEQSYNC_BUCKETS_MAX]; /* bytes, into both */
    size_t wire_bytes;                        /* of each */
    /* Of SEQSYNC_WIRE_INT8: two of each bucket, one from before the step and one from it. Elements
     * of this node's slices have the residual of results, others the one of partials. */
    float *residuals;
    size_t residual_offsets[SEQSYNC_BUCKETS_MAX]; /* elements */
    size_t residual_elements;
    struct residual_counts partial_counts[SEQSYNC_BUCKETS_MAX]; /* of this node's partials */
    struct residual_counts team_counts[SEQSYNC_BUCKETS_MAX];    /* of its team's */
    uint8_t residual_turns[SEQSYNC_BUCKETS_MAX];  /* which of the two is from before the step */
    int64_t residual_counts[SEQSYNC_BUCKETS_MAX]; /* divisors of the results that left it */
    bool residuals_written[SEQSYNC_BUCKETS_MAX];  /* in the open step */
    _Atomic bool uncounted[SEQSYNC_BUCKETS_MAX];  /* in the open step it is the mean of nothing,
                                                     which is 0: residuals wait for the next step */
    bool step_nonfinite; /* a result of the open step is not finite: its residuals do not count */
    size_t bucket_partial_bytes;
    size_t slice_partial_bytes;

    uint8_t *batch; /* of the open step, as a local rank described it */
    size_t batch_length;
    uint32_t batch_exchanges;   /* how many there were when it was checked */
    struct batch_why batch_why; /* of the last batch that was refused */
    uint64_t step;
    uint64_t seed;
    struct plan *plan;
    uint64_t plan_key;            /* plan_order's, of what it was made of */
    uint64_t plan_bytes;          /* charged for it */
    struct plan_cache kept_plans; /* of earlier steps, and made ahead; charged, too */
    struct plan_job *ahead;       /* a plan that is being made before its step begins */
    uint64_t announced;           /* digest of the last batch that was announced */
    int64_t token_work; /* query-key pairs that a token is worth, by what was registered */
    struct speeds speeds;
    uint64_t node_bytes[SEQSYNC_NODES_MAX]; /* that nodes have for the job's steps; 0 = unknown */
    struct job_forecast forecast;           /* of the step that is planned or open */
    struct job_forecast last_forecast;      /* of the last committed one */
    struct forecast beside;                 /* what steps take beside computing */
    struct step_shape shape;
    void *shape_memory;
    int64_t *move_rows[SEQSYNC_SPACES_N]; /* [move]: first row among the partials of the space, -1 =
                                             another node's */
    int64_t partial_rows[SEQSYNC_SPACES_N];
    size_t partial_offsets[SEQSYNC_EXCHANGES_MAX]; /* bytes into partials */
    struct job_step_memory step_memory;
    struct rank_buffers kept_buffers[SEQSYNC_RANKS_MAX]; /* that ranks have of earlier steps */
    uint32_t memory_version; /* counts new arenas; workers are sent those that they do not have */
    struct segment parts[SEQSYNC_LOCAL_RANKS_MAX]; /* as last sent to the local ranks, */
    bool parts_made;                               /* or as a lane has made them for the step: */
    size_t part_bytes[SEQSYNC_LOCAL_RANKS_MAX];    /* then their lengths */
    struct arena_rank rank_layouts[SEQSYNC_LOCAL_RANKS_MAX];
    struct arena_inbox inbox_layout;
    size_t *planes; /* memory of both */
    int64_t local_rows[SEQSYNC_LOCAL_RANKS_MAX][SEQSYNC_SPACES_N];
    int64_t local_return_rows[SEQSYNC_LOCAL_RANKS_MAX][SEQSYNC_SPACES_N];
    bool by_heads[SEQSYNC_EXCHANGES_MAX];  /* under this plan: no keys are read */
    bool in_berths[SEQSYNC_EXCHANGES_MAX]; /* likewise: remote rows come a few holders at a time */
    struct arena_berths berths;            /* points to the above */
    struct seqsync_cut *cuts;              /* [world_size + 1], of heads, likewise */
    double heads_pairs;                    /* of a rank in a layer by heads: the same for all */
    struct job_machine seen;               /* ranks at their fastest, and links as adopted */
    struct links link_speeds;              /* as all nodes know them */
    uint32_t link_turn;                    /* member whose link a rank has told of last */
    char strategy[WIRE_STRATEGY_MAX];      /* what the plan does, in words */
    uint64_t planned_link_rate;            /* bytes per second that the plan assumes */
    bool is_by_speed;                      /* the plan heeds how fast ranks were */
    uint64_t kv_planned_bytes;             /* into this node, per step */
    uint64_t kv_moved_bytes;               /* in the open or last step */
    uint64_t kv_spared_bytes;              /* that would be planned if no queries travelled */
    uint64_t query_planned_bytes;          /* likewise: of queries, and of what comes back */
    uint64_t query_moved_bytes;            /* as the local ranks tell when they commit */

    struct collect_part *collects[SEQSYNC_LOCAL_RANKS_MAX][WIRE_COLLECT_SLOTS]; /* [slot] */
    struct collect_work *collecting; /* under way, newest first */
    struct job_send *sends;          /* in flight */
    struct bulk_message *messages;   /* partials of the open step that no sum has taken yet */
    uint32_t step_users;             /* sends and sums in flight that use step_memory */
    struct plan_job *waiting;        /* a plan that needs more memory, until nobody uses the old */
    void (*resume_waiting)(struct job *job); /* called then */
    void (*destroy)(struct job *job);        /* called when the last reference goes */
    char error[256];                         /* of the last admission or plan that failed */
};

/* -1 if the rank is not of this node. */
int32_t job_local_index(const struct job *job, uint32_t rank);

/* Takes the checked schema that a local rank registered. Later calls compare nothing: digests do.
 */
void job_set_schema(struct job *job, const struct arena_schema *schema);

/* A local rank that has @first exchanges adds @count like @layer. 0, or an enum seqsync_status and
 * @why. */
int job_add_layers(struct job *job, uint32_t first, const struct seqsync_layer *layer,
                   uint32_t count, char why[ARENA_WHY_MAX]);

/* Clears the words of a transient exchange, for its next round. */
void job_clear_words(struct job *job, uint32_t exchange);

/* Keeps the batch that a local rank described: NULL, or why it is not legal. */
const char *job_set_batch(struct job *job, const uint8_t *bytes, size_t length);

/* NULL if the job's first @exchange_count exchanges can run the encoded batch, else batch_no_memory
 * or what is wrong with it. */
const char *job_check_batch(struct job *job, const uint8_t *bytes, size_t length,
                            uint32_t exchange_count);

/* Gives all plans back that are kept for later steps: who needs the room now goes before them. */
void job_drop_kept(struct job *job);

/* Pieces that a bucket is cut into; the same on all nodes. */
uint32_t job_piece_count(const struct job *job, uint32_t bucket);

/* Writes a word of the page, and wakes who waits for it. */
void job_raise(struct job *job, enum word_kind word, uint32_t id, uint32_t index, uint64_t stamp,
               int64_t count, int32_t value, bool skip);

/* How often the plan has rows of other nodes come in a step: again for the backward pass, if they
 * come to berths or the layer is transient. */
uint32_t job_times(const struct job *job, uint32_t exchange);

/* Bytes of one row of K and V together; and of dK and dV. */
size_t job_kv_row_bytes(const struct job *job, uint32_t exchange);
size_t job_return_row_bytes(const struct job *job, uint32_t exchange);

#endif
