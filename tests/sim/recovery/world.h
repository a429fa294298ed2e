/*
 * One elastic job in simulated time: real engines and control logs, with models of the network, the
 * store and the workers. A scenario determines its run completely.
 */
#ifndef SEQSYNC_TESTS_SIM_RECOVERY_WORLD_H
#define SEQSYNC_TESTS_SIM_RECOVERY_WORLD_H

#include "daemon/cluster/control_log.h"
#include "daemon/core/engine/engine_api.h"

#define MS UINT64_C(1000000)
#define NEVER UINT64_MAX
#define NODES_MAX 4
#define SEATS_MAX 6
#define FAULTS_MAX 32
#define GENERATIONS_MAX 1024
#define STATE_WORDS 3 /* a transfer moves one at a time */
#define JOB_NAME "job"

/* ---- scenarios ---- */

/* A killed process is restarted, and any other fault ends, after for_ms. */
enum fault_kind {
    KILL_WORKER,     /* seat a */
    MOVE_WORKER,     /* seat a is killed, and replaced on node b */
    STOP_WORKER,     /* seat a */
    KILL_DAEMON,     /* node a */
    STOP_DAEMON,     /* node a */
    CRASH_NODE,      /* node a and its workers die, and no peer is told */
    CUT,             /* what node a sends to node b is held back */
    PARTITION,       /* likewise both ways, between the nodes of bit mask a and the others */
    RESET,           /* the connection of nodes a and b ends, and what is under way is lost */
    CANCEL,          /* seqctl cancel on node a */
    STORE_CUT,       /* the nodes of bit mask a cannot reach the store */
    STORE_FLAKY,     /* requests are slow, or their outcome is unknown */
    STORE_EXPIRE,    /* the coordinator's lease ends at once */
    STORE_LATE_POLL, /* node a does not read the coordinator's key */
    FAULT_KINDS_N,
};

struct fault {
    uint32_t at_ms;
    enum fault_kind kind;
    uint32_t a;
    uint32_t b;
    uint32_t for_ms;
};

enum mutation { INTACT, NO_FENCING, NO_TERM };

struct scenario {
    uint64_t seed;
    bool has_store;
    uint32_t nodes;
    uint32_t seats; /* on the nodes in blocks of per_node */
    uint32_t per_node;
    uint32_t min_ranks;
    int64_t steps;
    uint32_t step_timeout_ms;
    uint32_t fault_count;
    struct fault faults[FAULTS_MAX]; /* by time */
    uint64_t at_event;               /* not 0: event_fault follows the event of this number */
    struct fault event_fault;
    enum mutation mutation;
    bool trace;
};

enum violation {
    WRONG_STATE = 1,  /* a worker's chain is not the undisturbed one */
    NOT_FENCED = 2,   /* a superseded generation committed more than its step in doubt */
    SPLIT = 4,        /* and did so after a later generation had committed */
    NOT_FINISHED = 8, /* a worker gave up, or the job did not end in time after the last fault */
    NOT_CANCELLED = 16,
    LEFT_OVER = 32, /* a job without workers, or a deadline that does not pass */
};

enum window { WINDOW_COMMIT, WINDOW_RENDEZVOUS, WINDOW_TRANSFER, WINDOW_FINAL, WINDOWS_N };

struct outcome {
    uint32_t violations;
    char text[MESSAGE_TEXT_MAX + 128]; /* of the first */
    uint32_t generations;
    bool stranded;    /* a worker missed the end of the job, and ended with an error */
    bool rolled_back; /* a generation went back by more than one step that a living worker had */
    bool record_left;
    struct {
        uint64_t first;
        uint64_t last;
    } windows[WINDOWS_N]; /* event numbers */
};

struct outcome world_run(const struct scenario *scenario);

/* ---- the parts of a run ---- */

enum item_kind {
    ITEM_EVENT,
    ITEM_REPLY,
    ITEM_STORE,
    ITEM_UP,
    ITEM_LOST,
    ITEM_PING,
    ITEM_PONG,
    ITEM_MESSAGE,
    ITEM_ENTRY,
    ITEM_FOLLOWS,
    ITEM_CANCEL,
};

struct item {
    struct item *next;
    enum item_kind kind;
    uint64_t at_ns;
    uint64_t connection;
    union {
        struct event event;
        struct action action;
        struct message message;
        struct entry entry;
    };
    union {
        struct job_record record;
        struct job_end end;
        int64_t values[SEATS_MAX * sizeof(struct rank_report) / sizeof(int64_t)];
    };
};

/* First in, first out. */
struct queue {
    struct item *head;
    struct item *tail;
};

/* The thread of a daemon that talks to the store, one request at a time. */
struct store_client {
    struct queue requests;
    enum { CLIENT_IDLE, CLIENT_SENT, CLIENT_ANSWERED } phase;
    struct item *request; /* NULL: a poll */
    uint64_t due_ns;
    uint64_t poll_ns;
    bool competes;
    bool failed;
    bool may_hold; /* it has competed, and not seen a key since */
    uint32_t holder;
    uint64_t key_term; /* the poll's answer; 0 = there is no key */
    uint64_t term;     /* that the engine knows */
    uint64_t written;  /* the revision of its last write */
    uint64_t cut_until_ns;
    uint64_t late_until_ns;
};

struct node {
    struct world *world;
    uint32_t index;
    bool alive;
    uint64_t life;
    struct engine *engine; /* NULL also while it waits for the store at its start */
    struct control_log log;
    uint64_t deadline_ns;
    uint64_t restart_ns;
    uint64_t stopped_until_ns;
    struct queue committed;
    struct queue local; /* from its workers and its own threads */
    struct queue from[NODES_MAX];
    uint64_t cut_until_ns[NODES_MAX]; /* of from */
    uint64_t connections[NODES_MAX];  /* 0 = the peer is down */
    struct store_client client;
};

struct store {
    uint64_t revision;
    uint64_t term; /* 0 = there is no key */
    uint32_t holder;
    uint64_t holder_life;
    uint64_t expiry_ns;
    uint64_t flaky_until_ns;
    struct job_record record;
    struct queue late; /* requests that their daemons have given up on */
};

struct generation {
    uint64_t job;
    uint64_t number;
    uint64_t order; /* in which the records were written */
    uint32_t world_size;
    uint64_t committed;
    uint32_t commits_superseded;
    uint32_t commits_overtaken;
};

enum worker_phase {
    WORKER_DEAD,
    WORKER_CONNECTING,
    WORKER_JOINING,
    WORKER_REGISTERING,
    WORKER_COMPARING,
    WORKER_TRANSFERRING,
    WORKER_BEGINNING,
    WORKER_COMPUTING,
    WORKER_REDUCING,
    WORKER_COMMITTING,
    WORKER_FINISHING,
    WORKER_ENDED,
};

struct worker {
    uint32_t seat;
    uint32_t node;
    enum worker_phase phase;
    uint64_t due_ns;
    uint64_t stopped_until_ns;
    struct queue replies;

    /* Of the process. */
    int64_t applied; /* -1 = it has no state */
    uint64_t state[STATE_WORDS];
    uint64_t survives; /* the number of its last generation */
    uint32_t barren;
    uint64_t opened_ns;
    uint64_t distinct_ns;

    /* Of the session. */
    uint32_t handle; /* 0 = it has no connection */
    const struct generation *generation;
    uint32_t rank;
    uint64_t step;
    uint64_t collectives;
    int64_t rows;
    uint32_t root;
    int64_t root_applied;
    uint32_t words;
    uint64_t spare[STATE_WORDS];
};

struct world {
    const struct scenario *scenario;
    struct outcome outcome;
    uint64_t random;
    uint64_t now_ns;
    uint64_t events;
    uint64_t calm_ns;     /* the end of the last fault */
    uint64_t last_number; /* of handles, connections and lives */
    struct node nodes[NODES_MAX];
    struct worker workers[SEATS_MAX];
    struct store store;
    struct generation generations[GENERATIONS_MAX];
    bool finished; /* a worker has passed the last barrier */
    bool cancelled;
    bool cancel_binds; /* no other fault can keep it from ending the job */
};

/* world.c */
uint64_t mix(uint64_t x);
uint32_t draw(uint64_t *random, uint32_t below);
void note(const struct world *world, const char *format, ...) __attribute__((format(printf, 2, 3)));
void violate(struct world *world, enum violation violation, const char *format, ...)
    __attribute__((format(printf, 3, 4)));
void mark(struct world *world, enum window window);
struct item *queue_add(struct world *world, struct queue *queue, enum item_kind kind);
struct item *queue_take(struct queue *queue);
void queue_clear(struct queue *queue);
struct generation *generation_find(struct world *world, uint64_t job);
void generation_announced(struct node *node, const struct entry *entry);
void generation_committed(struct world *world, uint64_t job, uint64_t step);

static inline uint64_t queue_due_ns(const struct queue *queue)
{
    return queue->head != NULL ? queue->head->at_ns : NEVER;
}

/* node.c */
void node_start(struct node *node);
void node_open(struct node *node, uint32_t coordinator, uint64_t term);
void node_kill(struct node *node, bool noticed);
void node_connect(struct node *a, struct node *b);
void node_feed(struct node *node, struct event event);
void node_follow(struct node *node, uint32_t coordinator, uint64_t term);
void node_cancel(struct node *node);
void node_receive(struct node *node, uint32_t from);

/* store.c */
uint64_t store_due_ns(const struct node *node);
void store_serve(struct node *node);
void store_land_late(struct world *world);

/* worker.c */
void worker_kill(struct world *world, struct worker *worker, uint32_t restart_ms);
void worker_reply(struct world *world, const struct action *action);
void worker_receive(struct world *world, struct worker *worker);
void worker_wake(struct world *world, struct worker *worker);

#endif
