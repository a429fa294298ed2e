/* Between the files of the sim. */
#ifndef SEQSYNC_TESTS_SIM_PRIVATE_H
#define SEQSYNC_TESTS_SIM_PRIVATE_H

#include "daemon/cluster/control_log.h"
#include "daemon/core/types/teams.h"
#include "tests/support/sim.h"

#define SIM_WORKERS_MAX 2048
#define SIM_FEW 64       /* nodes that connect one by one, as real ones do */
#define SIM_JOBS_MAX 64  /* of one node, ended ones included */
#define SIM_GROUPS 2     /* collectives over groups after each step */
#define SIM_VALUES_MAX 4 /* of a collective */
#define SIM_SLOTS 2      /* of return buffers: exchange e uses slot e % 2 */

/* ---- numbers: everything that is summed is a function of who, what and when ---- */
int64_t sim_value(uint64_t kind, uint64_t step, uint64_t id, uint64_t who, uint64_t to);
/* Whether @rank reads rows of @holder. */
bool sim_needs(uint64_t step, uint32_t space, uint32_t rank, uint32_t holder);
/* Rows that whoever needs rows of @holder needs, and bytes of one row of an exchange's K. */
int64_t sim_rows(uint32_t holder);
uint64_t sim_row_bytes(uint32_t exchange);
/* Rows that @rank reads of ranks on its own node, or of those on others. */
int64_t sim_rows_read(const struct sim_script *script, uint64_t step, uint32_t space, uint32_t rank,
                      bool own_node);
int64_t sim_count(uint64_t step, uint32_t bucket, uint32_t rank);
uint32_t sim_pieces(uint32_t bucket);
/* What @rank has in a piece beyond its gradient of the bucket, so that pieces are told apart. */
int64_t sim_piece_value(uint32_t piece, uint32_t rank);

enum sim_value_kind {
    SIM_KV = 1,
    SIM_RETURN,
    SIM_GRADIENT,
    SIM_COUNT,
    SIM_COLLECTIVE = 6, /* these numbers seed the simulated data, on which tests depend */
    SIM_NEED,
};

/* ---- numbers by key: zero until they are written ---- */
enum sim_cell_kind {
    CELL_RETURN_BUFFER = 1, /* of rank, slot, holder */
    CELL_RETURN_RECEIVED,   /* for exchange, holder, of node; in berths all share one exchange */
    CELL_RETURN_BERTH,      /* of rank, berth */
    CELL_AWAITED,           /* 1: exchange, holder has been asked for */
    CELL_SENT,              /* step in which a transfer went */
};

struct sim_cells {
    struct sim_cell *items;
    uint32_t count;
    uint32_t capacity;
};

/* Valid until the next call. Each part is below 4096. */
int64_t *sim_cell(struct sim_cells *cells, enum sim_cell_kind kind, uint32_t a, uint32_t b,
                  uint32_t c, uint32_t d);
void sim_cells_free(struct sim_cells *cells);

/* Whether an exchange's remote rows come a few holders at a time. */
static inline bool sim_in_berths(const struct sim_script *script, uint32_t exchange)
{
    return script->berths > 0 && script->spaces[exchange] == 0;
}

/* ---- the memory of a job on one node, as io and workers share it ---- */
struct sim_slice {
    int64_t sum;
    int64_t divisor;
    bool nonfinite;
};

struct sim_job {
    uint64_t id;
    uint64_t generation;
    const struct sim_script *script;
    struct entry formed;
    struct teams teams;
    uint32_t member_count;
    uint32_t member;                 /* this node's place among them */
    uint16_t members[SIM_NODES_MAX]; /* nodes with ranks, ascending */
    bool on_node[SIM_NODES_MAX];     /* likewise */
    struct sim_cells cells;
    bool ended;
    bool admitted;
    uint64_t armed; /* step that is planned, whose transfers may come */
    struct step_shape shape;
    uint32_t *lists; /* of the shape */
    void *returns[SEQSYNC_SPACES_N];
    void *sends[SEQSYNC_SPACES_N];
    void *receives[SEQSYNC_SPACES_N];
    int64_t tokens[SIM_RANKS_MAX];
    int64_t area[SIM_RANKS_MAX];
    struct step_reads reads[SEQSYNC_SPACES_N][SIM_RANKS_MAX];

    /* workers write */
    int64_t kv[SIM_EXCHANGES_MAX][SIM_RANKS_MAX];
    uint64_t kv_published[SIM_EXCHANGES_MAX][SIM_RANKS_MAX];
    int64_t gradient[SIM_RANKS_MAX][SIM_BUCKETS_MAX];
    bool gradient_nan[SIM_RANKS_MAX][SIM_BUCKETS_MAX];

    /* io writes */
    int64_t inbox[SIM_EXCHANGES_MAX][SIM_RANKS_MAX];
    int64_t berths[SIM_RANKS_MAX];
    bool in_berths[SIM_EXCHANGES_MAX];
    int64_t return_sum[SIM_RANKS_MAX][SIM_SLOTS];
    int64_t return_partial[SIM_EXCHANGES_MAX][SIM_RANKS_MAX];  /* own, for remote holders */
    struct sim_slice partial[SIM_BUCKETS_MAX][SIM_PIECES_MAX]; /* own; the same for all owners */
    uint64_t partial_step[SIM_BUCKETS_MAX][SIM_PIECES_MAX];    /* of which they are */
    struct sim_slice team[SIM_BUCKETS_MAX][SIM_PIECES_MAX];    /* likewise, of its team */
    struct sim_slice received[SIM_BUCKETS_MAX][SIM_PIECES_MAX][SIM_NODES_MAX];
    struct sim_slice result[SIM_BUCKETS_MAX][SIM_PIECES_MAX][SIM_NODES_MAX];

    /* words */
    int32_t state;
    uint64_t kv_ready[SIM_EXCHANGES_MAX][SIM_RANKS_MAX];
    uint64_t return_ready[SIM_EXCHANGES_MAX][SIM_RANKS_MAX];
    uint64_t return_free[SIM_EXCHANGES_MAX];
    uint64_t bucket_ready[SIM_BUCKETS_MAX];
    int64_t bucket_count[SIM_BUCKETS_MAX];
    bool bucket_skip[SIM_BUCKETS_MAX];
    uint64_t collective_ready[SIM_RANKS_MAX][SIM_GROUPS + SIM_MEETINGS];

    /* what the engine has asked for, to see that it does so once */
    uint64_t summed_return[SIM_EXCHANGES_MAX][SIM_RANKS_MAX];
    uint64_t summed_local[SIM_BUCKETS_MAX][SIM_PIECES_MAX];
    uint64_t summed_team[SIM_BUCKETS_MAX][SIM_PIECES_MAX];
    uint64_t summed_owned[SIM_BUCKETS_MAX][SIM_PIECES_MAX];
    uint64_t committed; /* last step whose commit a worker here was told of */
};

/* ---- workers ---- */
enum sim_stage {
    STAGE_HELLO = 0,
    STAGE_WELCOME, /* waits for it, and so on */
    STAGE_REGISTERED,
    STAGE_BEGIN,
    STAGE_START,
    STAGE_KV,
    STAGE_READ,
    STAGE_RETURN_BUFFER,
    STAGE_RETURN,
    STAGE_RETURN_WAIT,
    STAGE_GRADIENT,
    STAGE_GRADIENT_WAIT,
    STAGE_COMMIT,
    STAGE_COMMITTED,
    STAGE_MEETING,
    STAGE_MEETING_WAIT,
    STAGE_COLLECTIVE,
    STAGE_REDUCED,
    STAGE_GROUPS,
    STAGE_GROUPED,
    STAGE_LEAVE,
    STAGE_OVER,
};

struct sim_worker {
    uint32_t handle;
    uint32_t rank;
    uint32_t node;
    const struct sim_script *script;
    struct sim_outcome outcome;
    enum sim_stage stage;
    uint32_t at;   /* exchange or bucket */
    uint64_t step; /* open or last */
    uint64_t awake_ns;
    uint64_t job;          /* io's, once welcomed */
    enum reply_kind reply; /* not yet taken, 0 = none */
    bool skip;
    int64_t values[SIM_VALUES_MAX];
    uint32_t value_count;
    uint64_t grouped[SIM_GROUPS]; /* step of the last that it began */
    uint64_t remote_bytes;        /* moved in the open step */
    uint64_t local_bytes;
    uint64_t return_bytes;
    uint32_t visits;                    /* in the pass that it makes; 0 = it makes none */
    uint32_t passes[SIM_EXCHANGES_MAX]; /* in the open step, over exchanges in berths */
    bool connected;
    bool told; /* of a failure */
};

/* ---- the queue ---- */
enum sim_item_kind {
    ITEM_EVENT = 1, /* io's own: admitted, planned, summed */
    ITEM_MESSAGE,   /* over a control link */
    ITEM_ENTRY,
    ITEM_TRANSFER,
    ITEM_WORKER, /* goes on */
    ITEM_UP,
    ITEM_LOST,
    ITEM_PING,
    ITEM_PONG,
    ITEM_WORKER_LOST,
};

struct sim_item {
    uint64_t at_ns;
    uint64_t order;
    enum sim_item_kind kind;
    uint32_t node; /* to */
    uint32_t from;
    uint64_t life;       /* of the receiving node */
    uint64_t connection; /* over which it comes */
    uint32_t worker;     /* index */
    union {
        struct event event;
        struct message message;
        struct entry entry;
    };
    void *payload; /* of a message; of a transfer of results, the slices */
    int64_t value;
    bool nonfinite;
    int64_t count;
    struct sim_slice slice;
    uint32_t slice_count;
};

struct sim_node {
    bool alive;
    uint64_t life;
    struct engine *engine;
    struct control_log log;
    struct sim *sim;
    uint32_t index;
    struct sim_job *jobs[SIM_JOBS_MAX];
    uint32_t job_count;
    bool bend_plan;
    bool fail_plan;
    enum transfer_kind shorten; /* 0 = none */
    struct entry *pending;      /* committed inside a proposal */
    uint32_t pending_count;
    struct sim_traffic traffic; /* but for the count of peers */
    struct rank_set peers;
};

struct sim {
    uint64_t seed;
    uint64_t random;
    uint64_t now_ns;
    uint64_t order;
    uint32_t node_count;
    uint32_t direct_nodes;
    uint32_t outage_ms;
    bool connecting; /* all at once: nothing is noted */
    uint32_t latency_us;
    uint32_t transfer_lag_us;
    bool stalls_collectives;
    uint64_t resumed_ns; /* no worker runs before */
    struct sim_node nodes[SIM_NODES_MAX];
    uint64_t deadlines_ns[SIM_NODES_MAX]; /* of the engines, since their last step */
    bool cut[SIM_NODES_MAX][SIM_NODES_MAX];
    struct rank_set unreached[SIM_NODES_MAX]; /* by a node's transfers */
    uint64_t connection[SIM_NODES_MAX][SIM_NODES_MAX];
    uint64_t fifo_ns[SIM_NODES_MAX][SIM_NODES_MAX];
    struct sim_worker *workers[SIM_WORKERS_MAX];
    uint32_t worker_count;
    struct sim_item **heap;
    uint32_t heap_count;
    uint32_t heap_capacity;
    char violation[512];
    char *trace;
    size_t trace_used;
    size_t trace_capacity;
};

uint32_t sim_random(struct sim *sim, uint32_t below);
void sim_violate(struct sim *sim, const char *format, ...) __attribute__((format(printf, 2, 3)));
void sim_note(struct sim *sim, uint32_t node, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* Takes @item. */
void sim_push(struct sim *sim, struct sim_item *item, uint64_t delay_ns);
struct sim_item *sim_item_new(enum sim_item_kind kind, uint32_t node);

/* Feeds an event to a node's engine and performs the actions. */
void sim_step(struct sim_node *node, struct event *event);

/* sim_io.c */
struct sim_job *sim_job_find(struct sim_node *node, uint64_t id);
void sim_io_formed(struct sim_node *node, const struct entry *entry);
void sim_io_perform(struct sim_node *node, const struct action *action);
void sim_io_summed(struct sim_node *node, struct event *event);
void sim_io_arrived(struct sim_node *node, struct sim_item *item);
void sim_io_planned(struct sim_node *node, struct event *event);
void sim_io_free(struct sim_job *job);
/* Where a remote holder's rows come to, if they come to a berth. */
uint32_t sim_berth(const struct sim_job *job, uint32_t holder);

/* sim_worker.c */
void sim_worker_run(struct sim *sim, struct sim_worker *worker);
void sim_worker_reply(struct sim_node *node, const struct action *action);
void sim_worker_poke(struct sim *sim, uint32_t node);
void sim_worker_end(struct sim *sim, struct sim_worker *worker, enum sim_state state);
void sim_worker_close(struct sim *sim, uint32_t handle);
struct sim_worker *sim_worker_find(struct sim *sim, uint32_t handle);

/* sim_check.c */
void sim_check_action(struct sim_node *node, const struct action *action);

#endif
