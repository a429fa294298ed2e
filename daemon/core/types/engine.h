/*
 * The engine of one node: jobs, gathers, steps, buckets, liveness. Events in, actions out:
 *
 *     engine_step(engine, &event, &actions);   perform the actions in order, before the next event
 *     engine_deadline_ns(engine)               feed EVENT_TICK no later than this
 *
 * It knows no clock, socket, protobuf or tensor. It sees only *committed* control entries, so that
 * one node, three nodes and a simulation differ outside it. Everything it needs for a job is
 * allocated when the job is admitted or gets more layers; a step allocates nothing. It is
 * deterministic: the same events give the same actions.
 *
 * Roles. One node conducts, by default node 0: joins and gathers go to it, it proposes entries and
 * says what is agreed. A node takes part in a job if it has ranks of it.
 *
 * A job's life, on a node with ranks of it:
 *
 *   WORKER_HELLO     -> JOIN to the conductor; when all ranks joined it proposes JOB_FORMED. It
 *                       refuses what does not fit: FAILURE and CLOSE to that worker alone. A job's
 *                       workers are one user's, by the number that the user has on each node.
 *   COMMITTED formed -> WELCOME to the local workers
 *   WORKER_REGISTER  from all local ranks -> ACTION_ADMIT -> ADMITTED -> GATHER_REGISTER for each;
 *                       agreed -> BUDGETS, REGISTERED to the workers
 *   WORKER_BEGIN     -> GATHER_BATCH; agreed -> ACTION_PLAN -> PLANNED -> GATHER_PLAN; agreed ->
 *                       STEP_START to the workers. So nobody can send to a node that does not
 *                       expect it yet; but a node may receive a little before its own STEP_START.
 *   WORKER_READY     KV: SEND to each node that has a move of this rank; RAISE nothing (local
 *                       readers watch the rank's own word)
 *                    RETURN, GRADIENT: see returns.h, bucket.h, piece.h
 *   RECEIVED kv      -> RAISE kv_ready
 *                    Where rows of other nodes come a few holders at a time (berths.h), a rank says
 *                       PASS and RELEASE, this node SENDs an ASK, and only then the holder's KV
 *                    FREE, of a transient exchange: RENEW and SEND of FREE, see work_round.c
 *   WORKER_LAYERS    between steps: more exchanges
 *   WORKER_COMMIT    held until this node has every result of the step, then GATHER_COMMIT;
 *                       agreed -> COMMITTED to the workers, STEP_END
 *   WORKER_COLLECT   a collective over a group: when all its members have come, COLLECT; io moves
 *                       and sums -> COLLECTED -> RAISE collective_ready of each. Over several nodes
 *                       the conductor says when all have come: COLLECT_GO (collective.h, meeting.h)
 *   WORKER_LEAVE     -> GATHER_LEAVE; agreed -> the conductor proposes JOB_ENDED with code 0. Of a
 *                       worker that leaves for an error of its own, the job fails with that
 *   anything wrong   -> FAIL to the conductor, which proposes JOB_ENDED; committed -> FAILURE and
 *                       CLOSE to all local workers, the state word is raised, ACTION_END. If the
 *                       conductor is the one that is lost, each node ends the job by itself.
 *
 * An exchange or a bucket that nobody uses in a step is no part of it (evaluation); what some ranks
 * use, all must.
 *
 * Failures that the engine names: a worker lost or left in mid-job; a peer lost; a gather whose
 * members did not all come before its deadline (it names who is missing, and what those of them
 * that are on the naming node did last); digests that differ (it names the minority, or all if
 * there is none); duplicates; stale or future sequence numbers; attested tokens, pairs or bytes
 * moved that differ from the plan; missing contributions at commit; non-finite sums under the
 * policy "fail"; a step that exceeds its deadline.
 */
#ifndef SEQSYNC_CORE_ENGINE_H
#define SEQSYNC_CORE_ENGINE_H

#include "daemon/core/types/message.h"
#include "daemon/core/types/rank_set.h"

#define ENGINE_JOBS_MAX 448         /* running or being formed */
#define ENGINE_JOBS_OF_USER_MAX 400 /* of them: nobody keeps all others out */
#define ENGINE_JOBS_KEPT 64         /* beyond this many jobs, a new one replaces an ended one */
#define ENGINE_LOSSES_MAX 64        /* history kept for seqctl */

struct engine;

struct engine_config {
    uint32_t node; /* this one's index in the member list */
    uint32_t node_count;
    const char *const *node_names; /* [node_count], borrowed for the engine's life */
    uint64_t join_timeout_ns;      /* from the first join of a job to its forming */
    uint64_t step_timeout_ns;      /* of a gather, and from STEP_START to the agreed commit */
    uint64_t job_timeout_max_ns;   /* these two are defaults, which a job may raise to this */
    uint64_t peer_silence_ns;      /* a peer not heard for so long is lost */
    uint64_t outage_ns;            /* jobs that are not elastic wait at least so long; or 0 */
    uint64_t ping_interval_ns;
    uint32_t direct_nodes; /* the conductor's holds: jobs and groups on more nodes exchange in
                              teams (teams.h); 0 = TEAMS_DIRECT_DEFAULT */
    uint32_t bulk_stripes; /* likewise: all nodes must plan for the same links; 0 = one */
    uint64_t regroup_ns;   /* an elastic job waits so long for ranks that may still come */
    uint64_t incarnation;  /* of this daemon; job numbers derive from it */
    bool has_store;        /* records are kept by ACTION_STORE, and EVENT_CONDUCTOR may come */
    uint32_t conductor;    /* at the start */
    uint64_t term;         /* likewise */
};

#define RECORD_ABSENT UINT16_MAX        /* a seat that the generation does not have */
#define RECORD_REMOVED (UINT16_MAX - 1) /* its node is no member any more */

/* The last generation of an elastic job that may have been announced. Its key is (uid, name). */
struct job_record {
    char name[SEQSYNC_NAME_MAX + 1];
    uint32_t uid;
    uint64_t revision;   /* the store's, of its last write; 0 = the store has none */
    uint64_t generation; /* from 1 */
    uint32_t seat_count;
    uint16_t nodes[SEQSYNC_RANKS_MAX]; /* by seat */
};

/* A write or deletion happens only if the term is the current one and the record's revision is the
 * store's. */
enum store_op { STORE_READ = 1, STORE_WRITE, STORE_DELETE };

/* A transfer or sum that io knows the memory of. */
enum transfer_kind {
    TRANSFER_KV = 1,      /* id = exchange, part = holder rank */
    TRANSFER_RETURN = 2,  /* id = exchange, part = holder rank */
    TRANSFER_PARTIAL = 3, /* id = bucket, part = receiver: a node's partial of the slices that the
                             receiver covers, or a team's of the one that it owns */
    TRANSFER_RESULT = 4,  /* id = bucket, part = sender: of the slices that it covers, to its team;
                             of the one that it owns, to others */
    TRANSFER_ASK = 7, /* id = exchange, part = holder rank, count = 2 x round, + 1 for a backward
                         pass. Before it is sent, io expects the rows in the holder's berth */
    TRANSFER_FREE =
        8, /* id = transient exchange, piece = round % 2, count = exchange_signature() */
};

enum sum_kind {
    SUM_RETURN = 1, /* id = exchange, part = holder rank: this node's plan_sums of that holder */
    SUM_LOCAL = 2,  /* id = bucket: local contributions -> partial; if the job has one node, ->
                       result, divided */
    SUM_OWNED = 3,  /* id = bucket: all nodes' (or teams') partials of this node's slice -> result,
                       divided */
    SUM_TEAM = 4,   /* id = bucket: the team's partials of slices that this node covers -> the
                       team's partial */
};

/* What the engine must know of a plan; made by io from struct plan, borrowed from PLANNED until
 * ACTION_STEP_END. */
struct step_send {
    uint32_t holder; /* local rank */
    uint32_t node;   /* that needs rows of it */
};
struct step_receive {
    uint32_t holder; /* remote rank whose rows come to this node; in the order of use */
};
struct step_return {
    uint32_t holder;
    uint32_t rank_count; /* local ranks whose return buffers are read */
    uint32_t node_count; /* holder is local: nodes that send a partial. Else 0: this node sends its
                            partial to holder's */
    const uint32_t *ranks;
    const uint32_t *nodes;
};
/* Rows of other ranks that a local rank reads, and returns dK/dV for. */
struct step_reads {
    int64_t remote_rows; /* from the inbox */
    int64_t local_rows;  /* in place, of ranks of its node */
};
struct step_shape {
    struct {
        const struct step_send *sends; /* sorted by holder */
        const struct step_receive *receives;
        const struct step_return
            *returns; /* every local holder (even without terms), and remote holders with terms */
        const struct step_reads *reads; /* [local ranks, ascending rank] */
        uint32_t send_count;
        uint32_t receive_count;
        uint32_t return_count;
        int64_t receive_rows;        /* of K/V, that come to this node */
        int64_t return_receive_rows; /* of dK/dV partials, likewise */
    } spaces[SEQSYNC_SPACES_N];
    const int64_t *local_tokens; /* [local ranks, ascending rank]: rows in the token space, to check
                                    attestations */
    const int64_t *local_area;   /* likewise: planned area of self-attention */
    int64_t total_tokens;
    const bool *by_heads;  /* [exchange_count]: that move no K/V under this plan; NULL: none */
    const bool *in_berths; /* [exchange_count]: of which this node has only some remote ranks' rows
                              at a time, those of @berths; NULL: none. The same on all nodes */
    uint32_t berths;       /* 1 .. receive_count; if that is 0, nobody takes any */
    uint64_t plan_digest;  /* of the plan, and of what exchanges do under it: equal on all nodes */
};

enum ready_kind {
    READY_KV = 1, /* of a transient exchange: count = layer */
    READY_RETURN = 2,
    READY_GRADIENT = 3,
    READY_PASS = 5,    /* count = 1: backward */
    READY_RELEASE = 6, /* root = holder */
    READY_FREE = 7,
};

enum event_kind {
    EVENT_TICK = 1,
    EVENT_WORKER_HELLO,
    EVENT_WORKER_REGISTER,
    EVENT_WORKER_BEGIN,
    EVENT_WORKER_READY,
    EVENT_WORKER_REDUCE,
    EVENT_WORKER_COLLECT,
    EVENT_WORKER_COMMIT,
    EVENT_WORKER_LEAVE,
    EVENT_WORKER_LOST, /* EOF, exit, or a violation of the wire contract */
    EVENT_PEER_UP,     /* a Hello arrived that fits the config */
    EVENT_PEER_HEARD,  /* any valid message */
    EVENT_PEER_PONG,   /* the answer to a ping, after its HEARD */
    EVENT_PEER_LOST,   /* shut down, gone, a new incarnation, or a violation */
    EVENT_MESSAGE,
    EVENT_COMMITTED, /* an entry of the control log */
    EVENT_CANCEL,    /* seqctl cancel: for the conductor, or a node that cannot reach it */
    EVENT_CONDUCTOR, /* the store names another coordinator, or another term */
    EVENT_FOLLOWER,  /* peer: a node has just learnt that this one conducts */
    EVENT_STORED,    /* answer to ACTION_STORE; each gets one */
    /* From here on: events of a job, whose data begin with its number. */
    EVENT_ADMITTED,   /* answer to ACTION_ADMIT */
    EVENT_PLANNED,    /* answer to ACTION_PLAN */
    EVENT_RECEIVED,   /* a whole transfer is in its place */
    EVENT_SUMMED,     /* answer to ACTION_SUM */
    EVENT_SENT,       /* TRANSFER_RETURN from a berth: its receiver has it */
    EVENT_COLLECTED,  /* answer to ACTION_COLLECT */
    EVENT_JOB_BROKEN, /* io cannot serve the job any more, e.g. a damaged transfer */
    EVENT_ACTIVE,     /* its ranks have done collectives among themselves */
    EVENT_SUSPENDED,  /* all its ranks have been stopped for some more time */
    EVENT_WORKER_LAYERS,
    EVENT_WORKER_PAUSE, /* see job.h */
    EVENT_DRAIN,        /* this daemon wants to stop, and asks a job to pause */
};

/* What ranks found when they compared a batch with the same one without a sequence that is cut. */
struct verdict {
    uint64_t step; /* of the comparison, 0 = there was none */
    double loss;   /* differences, as a part of the values */
    double gradient;
};

struct event {
    enum event_kind kind;
    uint64_t now_ns;
    union {
        struct {
            uint32_t worker; /* io's handle of the connection, unique among living ones */
            const char *job; /* validated name */
            uint32_t rank;
            uint32_t world_size;
            uint32_t nonfinite;
            uint32_t uid; /* of the process, as the kernel says */
            int32_t pid;
            uint32_t step_timeout_ms; /* these three as in the message Hello */
            uint32_t join_timeout_ms;
            uint32_t default_timeout_ms;
            uint32_t min_ranks;
            uint64_t generation;
            const char *slurm_name;     /* NULL or "" = none */
            const char *conductor_down; /* why it is unreachable now, if io knows; or NULL or "" */
        } hello;
        struct {
            const char *job;
            uint32_t uid;  /* of the job: one of another user is left alone */
            uint32_t node; /* where it was asked for */
        } cancel;
        struct {
            uint32_t node;
            uint64_t term;
            bool restored; /* the store has gone back to an earlier state */
        } conductor;
        struct {
            uint64_t request;
            /* NULL: it failed, or its outcome is unknown. Else of a read the whole record, with
             * revision 0 if there is none; of a write only the new revision counts. */
            const struct job_record *record;
        } stored;
        struct {
            uint32_t worker;
            uint64_t digest; /* of the schema */
            uint32_t exchange_count;
            uint32_t bucket_count;
            const uint8_t *exchange_spaces;       /* [exchange_count] */
            const uint8_t *exchange_forward_only; /* [exchange_count] */
            const uint64_t *exchange_row_bytes;   /* [exchange_count]: of one row of K, or of V */
            const uint8_t *bucket_roles;          /* [bucket_count] enum seqsync_role */
            const uint32_t *bucket_pieces;        /* [bucket_count] 1 .. BUCKET_PIECES_MAX, the same
                                                     on all nodes */
        } reg;
        struct {
            uint32_t worker;
            uint32_t first; /* index of the first; io has checked that it leaves no gap */
            uint32_t count;
            uint32_t slots; /* the first so many have memory */
            uint8_t space;
            bool forward_only;
            bool transient;
            uint64_t kv_row_bytes;     /* of K and V together */
            uint64_t return_row_bytes; /* of dK and dV together */
        } layers;
        struct {
            uint32_t worker;
            uint64_t step;
            uint64_t digest; /* of the batch; io keeps the bytes */
        } begin;
        struct {
            uint32_t worker;
            enum ready_kind kind;
            uint32_t id;
            uint64_t sequence;
            int64_t count;
            uint32_t root;
        } ready;
        struct {
            uint32_t worker;
            uint64_t sequence;
            uint32_t dtype;
            uint32_t op;
            uint32_t bytes;
            const void *values;
        } reduce;
        struct {
            uint32_t worker;
            uint32_t slot;                /* < COLLECTIVES_OF_RANK */
            uint32_t number;              /* that the word becomes */
            uint64_t digest;              /* of what all members must agree on */
            uint64_t balance;             /* see struct message_collect */
            uint64_t tag;                 /* it meets only those with the same group and tag */
            const struct rank_set *group; /* with the rank itself */
            uint64_t count;               /* of an all-reduce's elements, else 0 */
            bool blocking;                /* the rank does nothing else meanwhile */
        } collect;
        struct {
            uint32_t worker;
            uint64_t step;
            int64_t area;              /* -1 = not counted */
            uint64_t kv_local_bytes;   /* read in place from other ranks of the node */
            uint64_t return_bytes;     /* of dK/dV, handed in */
            uint64_t parameter_digest; /* 0 = not given */
            struct rank_report report;
            struct verdict verdict; /* step 0: the rank has none to tell */
        } commit;
        struct {
            uint32_t worker;
            int32_t code;     /* enum seqsync_status to fail the job with; LEAVE: or 0 */
            const char *text; /* LOST: how, e.g. "killed by signal 9"; LEAVE with a code: why */
        } worker;             /* LEAVE, LOST */
        struct {
            uint32_t node;
            const char *text; /* LOST: how */
        } peer;               /* UP, HEARD, PONG, LOST */
        struct {
            uint32_t node;
            const struct message *message;
        } message;
        const struct entry *entry; /* COMMITTED */
        struct {
            uint64_t job;
            const char *error; /* NULL = done */
            int32_t code;
            uint64_t step_bytes; /* memory that this node's limits leave to the job's steps */
        } admitted;
        struct {
            uint64_t job;
            uint64_t step;
            const struct step_shape *shape; /* NULL on error */
            const char *error;
            int32_t code;
        } planned;
        struct {
            uint64_t job;
            uint64_t step;
            enum transfer_kind kind;
            uint32_t id;
            uint32_t part;
            uint32_t piece; /* of a bucket */
            uint32_t node;  /* sender */
            uint64_t bytes;
            uint64_t begun_ns; /* its first bytes came */
            int64_t count;
            bool nonfinite;
        } received;
        struct {
            uint64_t job;
            uint64_t step;
            enum sum_kind kind;
            uint32_t id;
            uint32_t part;
            uint32_t piece; /* of a bucket */
            uint64_t begun_ns;
            bool nonfinite;
            int32_t rank; /* whose contribution was non-finite first, -1 = none known */
        } summed;
        struct {
            uint64_t job;
            uint64_t step;
            uint32_t id;
            uint32_t part;
        } sent;
        struct {
            uint64_t job;
            uint64_t id;
            int32_t from; /* rank that gives @to another number of elements than that takes; -1 =
                             all is done */
            int32_t to;
            uint64_t given;
            uint64_t taken;
            bool overflow;  /* a sum of integers does not fit its type */
            uint64_t bytes; /* that came from other nodes */
        } collected;
        struct {
            uint64_t job;
            struct job_end end;
        } broken;
        struct {
            uint64_t job;
            uint64_t count;
        } active;
        struct {
            uint64_t job;
            uint64_t ns;
        } suspended;
        struct {
            uint32_t worker;
            bool paused;
        } pause;
        struct {
            uint64_t job;
        } drain;
    };
};

/* One transfer to a peer. */
struct send_order {
    uint64_t job;
    uint64_t step;
    enum transfer_kind kind;
    uint32_t id;
    uint32_t part;
    uint32_t piece; /* of a bucket */
    uint32_t node;  /* to */
    int64_t count;  /* PARTIAL, RESULT, ASK */
    bool nonfinite;
};

/* One sum of a lane. */
struct sum_order {
    uint64_t job;
    uint64_t step;
    enum sum_kind kind;
    uint32_t id;
    uint32_t part;
    uint32_t piece; /* of a bucket */
    int64_t count;  /* of buckets: what the sum is over. SUM_LOCAL with one node and SUM_OWNED are
                       divided by it; 0 = their result is zero */
};

/* Where io keeps what a rank wants of a collective. */
struct collect_place {
    uint32_t rank;
    uint32_t slot;
};

enum reply_kind {
    REPLY_WELCOME = 1,
    REPLY_REGISTERED,
    REPLY_STEP_START,
    REPLY_REDUCED,
    REPLY_COMMITTED,
    REPLY_FAILURE
};

enum word_kind {
    WORD_STATE = 1,        /* value = code */
    WORD_KV_READY,         /* id = exchange, index = holder rank */
    WORD_RETURN_READY,     /* id = exchange, index = holder rank, one of this node */
    WORD_RETURN_FREE,      /* id = exchange */
    WORD_ROUND_READY,      /* id = transient exchange, value = round */
    WORD_BUCKET_READY,     /* id = bucket, count, skip */
    WORD_COLLECTIVE_READY, /* id = slot, index = rank */
};

enum action_kind {
    ACTION_REPLY = 1,
    ACTION_FORMING, /* tells a worker that waits for its job of a long join timeout */
    ACTION_CLOSE,   /* the worker's connection, after what was sent to it */
    ACTION_MESSAGE, /* to a peer; never to oneself */
    ACTION_PING,
    ACTION_GIVE_UP, /* what is under way to a peer that is silent: its connection may never end */
    ACTION_PROPOSE,
    ACTION_TELL,     /* a peer of an entry that was committed before it came */
    ACTION_ADMIT,    /* make page, gradient arenas and results of the job -> ADMITTED */
    ACTION_BUDGETS,  /* what each node has for the job's steps, the same on all nodes: before the
                        first plan */
    ACTION_PLAN,     /* plan the step and make arenas and inbox; arm all its transfers -> PLANNED */
    ACTION_STEP_END, /* the step is committed: its shape and transfers may go, and what the ranks
                        say of it counts for the next plans */
    ACTION_SEND,     /* -> the peer's RECEIVED; from a berth, SENT */
    ACTION_SUM,      /* -> SUMMED */
    ACTION_COLLECT,  /* -> COLLECTED; of several nodes only after COLLECT_GO */
    ACTION_COLLECT_GO,   /* the other nodes can receive */
    ACTION_COLLECT_LATE, /* it takes too long: io says which node it waits for, JOB_BROKEN; or
                            nothing yet if that one may wait, too */
    ACTION_RAISE,
    ACTION_RENEW, /* a round of a transient exchange is over here: clear its words and expect the
                     transfers of the next */
    ACTION_END,   /* the job is over here: cancel sums and transfers, free its memory when they are
                     done */
    ACTION_STORE, /* -> STORED */
    ACTION_FINISHED, /* without a store: an elastic job has ended for good, or its name is reused */
    ACTION_TRACE,    /* one line for the log */
};

struct action {
    enum action_kind kind;
    union {
        struct {
            uint32_t worker;
            enum reply_kind kind;
            uint64_t job;             /* WELCOME, REGISTERED, STEP_START: whose */
            uint64_t step;            /* STEP_START, COMMITTED */
            bool skip;                /* COMMITTED */
            uint32_t step_timeout_ms; /* WELCOME */
            uint32_t rank;            /* WELCOME */
            uint32_t bytes;           /* REDUCED */
            const void *values;
            const struct job_end *end; /* FAILURE */
        } reply;
        struct {
            uint32_t worker;
        } close;
        struct {
            uint32_t worker;
            uint32_t join_timeout_ms;
        } forming;
        struct {
            uint32_t node;
            const struct message *message;
        } message;
        struct {
            uint32_t node;
        } ping;                    /* PING, GIVE_UP */
        const struct entry *entry; /* PROPOSE */
        struct {
            uint32_t node;
            const struct entry *entry;
        } tell;
        struct {
            uint64_t job;
            uint64_t step;
            uint64_t step_ns;                  /* STEP_END: how long the step was open here */
            const struct rank_report *reports; /* STEP_END: [world_size], the same on all nodes */
        } job;                                 /* ADMIT, PLAN, STEP_END, END */
        struct {
            uint64_t job;
            const void *step_bytes; /* [world_size] uint64_t, of each rank's node; may be unaligned
                                     */
        } budgets;
        struct {
            uint64_t job;
            uint64_t step;
            uint32_t id;
        } renew;
        struct {
            enum store_op op;
            uint64_t request;
            uint64_t term;
            const struct job_record *record; /* its revision: the one to compare */
        } store; /* also FINISHED: STORE_WRITE or STORE_DELETE, and the record's name and user */
        struct send_order send;
        struct sum_order sum;
        struct {
            uint64_t job;
            uint64_t id;
            const struct collect_place *places; /* [count] of this node's members, ascending */
            uint32_t count;
            const struct rank_set *group;
            uint64_t timeout_ns; /* COLLECT_LATE */
            bool again;          /* COLLECT_LATE: it is asked for the second time */
            bool of_step;        /* likewise: it is the step that takes too long */
        } collect;               /* COLLECT, COLLECT_LATE: job and id */
        struct {
            uint64_t job;
            uint64_t id;
            const uint32_t *ids; /* [SEQSYNC_NODES_MAX] what other nodes call it */
            bool unbalanced;     /* move nothing; -> COLLECTED, with who does not fit whom */
        } collect_go;
        struct {
            uint64_t job;
            enum word_kind word;
            uint32_t id;
            uint32_t index;
            uint64_t stamp; /* step or round */
            int64_t count;
            int32_t value; /* also of KV_READY: the number of the pass that the rows are for, if
                              they are in a berth */
            bool skip;
        } raise;
        struct {
            int level;                      /* syslog: 3 error .. 7 debug */
            int32_t rank;                   /* that the line is about; -1 = none */
            char job[SEQSYNC_NAME_MAX + 1]; /* likewise; "" = none */
            char text[MESSAGE_TEXT_MAX];
        } trace;
    };
};

/* Actions of one step. Valid, with all they point to, until the next engine_step(). Owned by the
 * engine. */
struct actions {
    const struct action *items;
    uint32_t count;
};

/* --- what seqctl may ask; pointers are valid until the next engine_step() --- */
enum job_state { JOB_FORMING = 1, JOB_RUNNING, JOB_FAILED, JOB_ENDED };

struct rank_view {
    uint32_t node;
    int32_t pid; /* 0 on another node */
    bool joined;
    struct rank_report report; /* of the last committed step */
    char phase[64];            /* local ranks: what it did last, e.g. "kv 3 of step 18" */
};

struct job_view {
    uint64_t id;
    uint64_t generation;
    const char *name;
    const char *slurm_name;
    enum job_state state;
    uint32_t uid;
    uint32_t min_ranks;    /* 0 = not elastic */
    uint32_t wanted_ranks; /* world_size, or more in an elastic job */
    const char *regrouped; /* why its last generation ended; NULL or "" = none did */
    uint64_t age_ns;       /* since its first rank joined; of an ended job, until its end */
    uint64_t born_ns;      /* that instant, for comparisons; not of a forming job */
    uint64_t suspended_ns; /* the sum of its EVENT_SUSPENDED */
    uint32_t world_size;
    uint32_t rank_count; /* entries of ranks */
    const struct rank_view *ranks;
    uint64_t step;      /* last committed */
    uint64_t step_open; /* in progress, 0 = none */
    uint64_t step_ns;   /* duration of the last committed step */
    int64_t total_tokens;
    const double *losses; /* oldest first; mean of the ranks' reports */
    uint32_t loss_count;
    struct verdict verdict;    /* the last one; known to nodes with ranks */
    const struct job_end *end; /* FAILED, ENDED */
};

struct pause_view {
    uint64_t job;
    const char *name;
    enum pause_state state;
    uint64_t since_ns; /* when it reached that state */
};

/* A running job that makes no progress on this node. */
struct stall_view {
    uint64_t still_ns; /* since its last call, transfer or sum */
    bool overdue;      /* that is far longer than usual */
    bool idle;         /* between steps, and no rank waits */
    int32_t rank;      /* that the text names; -1 = several, or none */
    uint32_t progress; /* 0: the text names ranks of this node. Else as in struct job_end */
    char text[MESSAGE_TEXT_MAX / 2]; /* whom or what it waits for */
};

struct peer_view {
    bool up;
    bool awaited;       /* it is silent, and a job that is not elastic waits for it */
    uint64_t silent_ns; /* since it was last heard, at the last event's time */
    const char *reason; /* why it is down, "" */
};

#endif
