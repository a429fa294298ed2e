/* What the driver's files share: driver.c (queue, actions), driver_open.c (life), driver_worker.c,
 * driver_data.c, driver_buffer.c, driver_collect.c, driver_residual.c, driver_shares.c,
 * driver_peer.c, driver_admin.c, driver_close.c (shutdown). */
#ifndef SEQSYNC_IO_DRIVER_PRIVATE_H
#define SEQSYNC_IO_DRIVER_PRIVATE_H

#include "daemon/cluster/control_log.h"
#include "daemon/cluster/etcd/store.h"
#include "daemon/core/state/drain.h"
#include "daemon/core/types/engine.h"
#include "daemon/driver/driver.h"
#include "daemon/driver/notes.h"
#include "daemon/job/state/buffer.h"
#include "daemon/job/state/job.h"
#include "daemon/net/admin/admin_port.h"
#include "daemon/net/control/peer_port.h"
#include "daemon/net/data/bulk.h"
#include "daemon/net/metrics/metrics_port.h"
#include "daemon/net/worker/worker_port.h"
#include "daemon/net/zmq/curve.h"
#include "daemon/net/zmq/handshakes.h"
#include "daemon/runtime/lanes.h"

#define DRIVER_WORKERS_MAX WORKER_PORT_WORKERS_MAX
_Static_assert(CONFIG_WORKERS_MAX == DRIVER_WORKERS_MAX,
               "whoever the port lets in has a place, and the port alone says who is too many");
_Static_assert(PEER_PORT_OUT_MAX >= DRIVER_WORKERS_MAX * (1 + WIRE_COLLECT_SLOTS) &&
                   PEER_PORT_OUT_BYTES_MAX > DRIVER_WORKERS_MAX * SEQSYNC_ALL_REDUCE_BYTES_MAX,
               "no burst of calls that are legal loses the conductor");
/* Shared buffers that workers may have besides their jobs' memory. Each is a mapping of the daemon,
 * of which Linux allows 65530 by default. */
#define DRIVER_WORKER_BUFFERS_MAX 256
#define DRIVER_USER_BUFFERS_MAX 2048
#define DRIVER_BUFFERS_MAX 16384
/* Jobs, with those that have ended and whose memory is still in flight; and of them those of one
 * user: nobody keeps all others out. */
#define DRIVER_JOBS_MAX (2 * ENGINE_JOBS_MAX)
#define DRIVER_JOBS_OF_USER_MAX (2 * ENGINE_JOBS_OF_USER_MAX)
#define DRIVER_FAREWELL_HINT "start the job again when it is back"

struct driver_worker {
    bool used;
    bool waiting; /* a request is not answered yet */
    bool failed;  /* its job has, and it may still need what its buffers hold */
    bool elastic;
    uint32_t handle; /* the port's */
    uint32_t uid;
    int32_t pid;
    uint64_t request; /* to be echoed in the answer */
    uint32_t rank;
    struct job *job;         /* from WELCOME on */
    uint32_t memory_version; /* of the arenas that it has */
    struct buffer *buffers;  /* their descriptors are closed once they are sent */
    uint32_t buffer_count;   /* with the one that is being made */
    bool buffer_pending;     /* one is being made */
    uint32_t buffer_last_id;
    bool residual_pending; /* one is being read */
};

/*
 * Events that arise while actions are performed wait in a ring, so that none is lost for lack of
 * memory. Beyond DRIVER_PENDING_MANY, an event of a job is replaced by one failure of that job. The
 * rest has room for these, for the loss of every worker and peer, and for every job's two entries.
 */
#define DRIVER_PENDING_MANY 1024
#define DRIVER_PENDING_MAX                                                                         \
    (DRIVER_PENDING_MANY + DRIVER_WORKERS_MAX + SEQSYNC_NODES_MAX + 4 * DRIVER_JOBS_MAX)

/* An event that waits for its turn, with what it points to. */
struct driver_pending {
    struct event event;
    struct entry entry;          /* EVENT_COMMITTED */
    char text[MESSAGE_TEXT_MAX]; /* texts */
};

struct driver_store {
    struct store *client; /* NULL without etcd */
    struct store_view view;
    uint64_t held_ns; /* the coordinator's key may have been held until then */
    uint32_t unheard; /* as the client was told */
    bool connected;   /* a coordinator has been heard since the start */
    /* The member list in etcd. */
    struct config *stored; /* with the running members if it is invalid */
    int64_t revision;      /* 0 = not read yet */
    bool differs;          /* from the running list */
    bool forced;
    bool deferred;
    char invalid[GATEWAY_WHY_MAX]; /* why; "" = it is valid */
    void (*on_restart)(void *ctx);
    void *restart_ctx;
};

struct driver {
    uv_loop_t *loop;
    const struct config *config;
    struct engine *engine;
    struct control_log log;
    struct driver_store store;
    struct quota quota;
    struct drain drain;
    struct lanes *lanes;
    struct bulk *bulk;
    struct curve *curve;
    struct handshakes *handshakes; /* NULL without keys */
    struct worker_port *worker_port;
    struct peer_port *peer_port;
    struct admin_port *admin_port;
    struct admin_port *user_port; /* for users outside the admin group; may be NULL */
    struct notes notes;
    struct job_host host;
    struct metrics_port *metrics_port; /* NULL = off */
    uv_timer_t timer;
    bool timer_open;
    uint64_t started_ns;
    uint64_t damaged; /* messages that came so, when seqctl asked last */
    uint64_t damaged_ns;
    uint64_t incarnation;
    uint32_t node;
    uint32_t node_count;
    const char *names[SEQSYNC_NODES_MAX];
    const char *endpoints[SEQSYNC_NODES_MAX]; /* of this node: the first of listen */
    const char *bulk_endpoints[SEQSYNC_NODES_MAX];
    struct endpoint_list listen;
    char bulk_endpoint[CONFIG_TEXT_MAX];
    uint64_t cluster_digest; /* of the members as they are configured */
    const char *public_keys[SEQSYNC_NODES_MAX];
    struct job *jobs[DRIVER_JOBS_MAX];
    struct driver_worker workers[DRIVER_WORKERS_MAX]; /* by WORKER_PORT_SLOT(handle) */
    uint32_t worker_count;
    struct driver_pending pending[DRIVER_PENDING_MAX];
    uint32_t pending_first;
    uint32_t pending_count;
    bool performing;
    bool loads_finished; /* see driver_finished_load() */
    bool closing;
    uint64_t drain_until_ns; /* closing: what is waited for has until then */
    char farewell[128];      /* closing: what workers and peers are told */
    void (*on_closed)(void *ctx);
    void *closed_ctx;
    struct driver_answer *answer; /* memory of the last admin answer */
};

uint64_t driver_now(const struct driver *driver);

/* Feeds an event; if the engine is busy, queues a copy (texts and entry included). */
void driver_feed(struct driver *driver, const struct event *event);

/* The timer ticks at the engine's next deadline. */
void driver_arm_timer(struct driver *driver);

struct job *driver_job(const struct driver *driver, uint64_t id);

/* Tells the engine that this node cannot serve the job any more: an enum seqsync_status, a node or
 * -1, why, and what to do. Texts are copied. */
void driver_break_job(struct driver *driver, uint64_t job, int32_t code, int32_t node,
                      const char *text, const char *hint);

/* --- driver_worker.c --- */
extern const struct worker_port_ops driver_worker_ops;
struct driver_worker *driver_worker_find(struct driver *driver, uint32_t handle);
void driver_worker_reply(struct driver *driver, const struct action *action);
void driver_worker_forget_job(struct driver *driver, const struct job *job);

/* Ends a worker's connection after what was sent to it; its buffers go. No EVENT_WORKER_LOST
 * follows. */
void driver_worker_drop(struct driver *driver, uint32_t handle);

/* Tells all workers that are here that the daemon goes, and ends their connections. */
void driver_worker_farewell(struct driver *driver, const char *text, const char *hint);

/* Frees the buffers of all workers. */
void driver_worker_close(struct driver *driver);

/* Answers what the worker asked last. 0 (also if it is gone), or negative errno: then nothing was
 * sent, and it waits on. */
int driver_worker_try_send(struct driver *driver, struct driver_worker *worker,
                           Seqsync__Worker__DaemonMessage *message, const int *fds,
                           uint32_t fd_count);

/* The same; what cannot be sent breaks the worker's job. If it has none, or what could not be sent
 * is a Failure, it ends the session: afterwards the worker may be gone. */
void driver_worker_send(struct driver *driver, struct driver_worker *worker,
                        Seqsync__Worker__DaemonMessage *message, const int *fds, uint32_t fd_count);

/* Refuses a request without ending the session. */
void driver_worker_refuse(struct driver *driver, struct driver_worker *worker, int32_t code,
                          const char *text, const char *hint);

/* The worker broke the contract: it is told, its session ends, and its job learns why. */
void driver_worker_violation(struct driver *driver, struct driver_worker *worker, int32_t code,
                             const char *what);

/* --- driver_buffer.c --- */
void driver_buffer_create(struct driver *driver, struct driver_worker *worker,
                          const Seqsync__Worker__BufferCreate *message);
void driver_buffer_free(struct driver *driver, struct driver_worker *worker,
                        const Seqsync__Worker__BufferFree *message);
void driver_buffers_free(struct driver_worker *worker);
/* NULL if the worker has none of that number. */
struct buffer *driver_buffer_find(const struct driver_worker *worker, uint32_t id);

/* --- driver_calls.c --- */
void driver_plan_calls(struct driver *driver, struct driver_worker *worker,
                       const Seqsync__Worker__PlanCalls *message);
void driver_plan_shares(struct driver *driver, struct driver_worker *worker,
                        const Seqsync__Worker__PlanShares *message);

/* driver_pause.c */
/* A run that forms while its coordinator closes must not begin a turn. */
void driver_end_unasked_jobs(struct driver *driver);
void driver_poll_pause(struct driver *driver, struct driver_worker *worker,
                       const Seqsync__Worker__PollPause *message);

/* --- driver_collect.c --- */
void driver_collect(struct driver *driver, struct driver_worker *worker,
                    const Seqsync__Worker__Collect *message);

/* --- driver_schema.c --- */
void driver_register(struct driver *driver, struct driver_worker *worker,
                     const Seqsync__Worker__Register *message);
void driver_add_layers(struct driver *driver, struct driver_worker *worker,
                       const Seqsync__Worker__AddLayers *message);

/* --- driver_residual.c --- */
void driver_residual(struct driver *driver, struct driver_worker *worker,
                     const Seqsync__Worker__Residual *message);

/* --- driver_shares.c --- */
void driver_take_shares(struct driver *driver, struct driver_worker *worker,
                        const Seqsync__Worker__Ready *message);

/* --- driver_metrics.c --- */
int driver_open_metrics(struct driver *driver, char *ret_text, size_t size);

/* --- driver_store.c --- */
int driver_open_store(struct driver *driver, char *ret_text, size_t size);

/* Performs ACTION_STORE. */
void driver_store_request(struct driver *driver, const struct action *action);

/* Tells the etcd client whether the coordinator is heard. */
void driver_store_watch(struct driver *driver);

/* Like members_parse(), and checks that this daemon could start with the list. May look names up.
 */
bool driver_check_members(struct config *config, const char *text, char *ret_why, size_t size);

/* --- driver_finished.c --- */
/* Tells a coordinator without etcd which elastic jobs had ended before its start. */
void driver_finished_load(struct driver *driver);

/* Performs ACTION_FINISHED. */
void driver_finished_note(const struct driver *driver, const struct job_record *record,
                          bool finished);

/* --- driver_host.c --- */
/* Valid until the next call. */
Seqsync__Admin__Host *driver_host(const struct driver *driver);

/* --- driver_peer.c --- */
extern const struct peer_port_ops driver_peer_ops;
extern const struct control_log_ops driver_log_ops;

/* The store names @node as the coordinator of @term. Not while actions are performed. */
void driver_follow(struct driver *driver, uint32_t node, uint64_t term, bool restored);

static inline bool driver_conducts(const struct driver *driver)
{
    return driver->node == driver->log.conductor;
}

/* --- driver_admin.c --- */
extern const struct admin_port_ops driver_admin_ops;
extern const struct admin_port_ops driver_user_ops;
void driver_admin_close(struct driver *driver);

/* ---- driver_data.c ---- */

extern const struct job_ops driver_job_ops;
extern const struct bulk_ops driver_bulk_ops;

#endif
