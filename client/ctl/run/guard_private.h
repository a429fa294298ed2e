/* What the files of the guard share: its state. See guard.h. */
#ifndef SEQSYNC_CTL_GUARD_PRIVATE_H
#define SEQSYNC_CTL_GUARD_PRIVATE_H

#include "client/ctl/common/error.h"
#include "client/ctl/run/child.h"
#include "client/ctl/run/guard.h"
#include "client/ctl/run/output.h"
#include "client/ctl/run/progress.h"

#include <seqsync/types.h>

enum guard_state {
    GUARD_STARTING,
    GUARD_RUNNING,
    GUARD_ENDING,
    GUARD_DRAINING,
    GUARD_DONE,
};

struct guard_daemon {
    struct child child;
    int notify_fd; /* -1 = ready, or not started */
    bool ready;
    bool reported; /* its untimely end was told */
};

struct guard_worker {
    struct child child;
    uint32_t node;
    uint32_t local_rank;
    int fds[2]; /* its standard output and error; -1 = closed */
    struct lines lines[2];
    bool reported;
    bool is_replacement; /* started alone, after a loss */
};

/* What guard_restart.c knows. All but @used is reset when all workers start again. */
struct guard_restarts {
    uint32_t used;
    uint64_t loss_ns;   /* when a worker or daemon last died; 0 = none has */
    uint64_t check_ns;  /* when to look again at the workers that are left; 0 = never */
    uint32_t min_ranks; /* of the job; 0 = not elastic */
    bool is_known;      /* a daemon has told @min_ranks */
    bool is_cancelled;
    bool is_counted;          /* every loss so far was counted as a restart */
    bool is_excused;          /* the first failure is a loss, or may follow from one */
    uint64_t success_ns;      /* when a worker first exited with status 0; 0 = none has */
    bool was_preempted;       /* a worker has left for good */
    bool was_daemon_lost;     /* and with it, perhaps, all record of the job */
    struct progress finished; /* the furthest of the workers that exited with status 0 */
    struct progress begun;    /* the furthest of those that were replaced */
};

struct guard {
    const struct guard_request *request;
    const struct ctl_run *run;
    enum guard_state state;
    uint64_t deadline_ns; /* of the state's present stage */
    uint32_t stage;       /* of ENDING and DRAINING: how much force was used so far */
    int signal_fd;
    int exit_status;    /* of the first failure; 0 = none yet */
    struct error first; /* what went wrong first; without a code = nothing yet */
    int interrupted;    /* the signal that the user sent; 0 = none */
    uint64_t asked_ns;  /* when the front first passed on one that is no SIGHUP; or 0 */
    bool front_lost;    /* nobody waits for us any more */
    bool output_lost;   /* what went wrong first is that an output cannot be written */
    bool unheard;       /* the user does not want to wait for the rest of the output */
    bool daemon_lost;   /* one ended before the workers did */
    uint32_t port;      /* MASTER_PORT; 0 = not chosen yet */
    struct guard_restarts restarts;
    struct output output;
    uint32_t daemon_count;
    uint32_t worker_count;
    struct guard_daemon daemons[GUARD_DAEMONS_MAX];
    struct guard_worker *workers; /* [worker_count] */
};

uint64_t guard_now_ns(void);

/* Passes on what a worker that has ended left in its pipes, and closes them. */
void guard_end_streams(struct guard *guard, struct guard_worker *worker);

/* Starts the daemons that do not run; the workers follow when all are ready. */
void guard_start(struct guard *guard);

/* guard_start.c: EX_OK, or fills @error. */
int guard_start_daemon(struct guard *guard, uint32_t node, struct error *error);
int guard_start_worker(struct guard *guard, uint32_t rank, struct error *error);
int guard_start_workers(struct guard *guard, struct error *error);

/* Reads what a daemon told its notify socket. */
void guard_read_notify(struct guard_daemon *daemon);

/* guard_restart.c */

/* A worker or daemon has ended as @error says. True if the run goes on regardless. */
bool guard_survive_worker(struct guard *guard, uint32_t rank, const struct error *error);
bool guard_survive_daemon(struct guard *guard, uint32_t node, const struct error *error);

/* A worker has exited with status 0. If it has left work undone, it gets another status. */
void guard_on_exit(struct guard *guard, uint32_t rank);

/* When RUNNING has left no worker: fails the run if a lost one had come further than the others. */
void guard_check_finished(struct guard *guard);

/* While RUNNING: ends the workers that wait for a job that others have completed. */
void guard_end_waiting(struct guard *guard, uint64_t now_ns);

/* When ENDING has left no worker: starts all of them again, if the job failed by a loss. */
bool guard_restart_all(struct guard *guard);

/* guard_end.c */

/* Remembers what went wrong first. */
void guard_note(struct guard *guard, const struct error *error);

/* Something failed: remembers the first error and status, gives the others their grace. */
void guard_fail(struct guard *guard, const struct error *error);

/* Collects ended children and reacts. */
void guard_reap(struct guard *guard);

/* The state's deadline has passed, or the state has nothing left to wait for: goes on. */
void guard_advance(struct guard *guard, uint64_t now_ns);

/* Ends the job by @signum; at once if that is asked for @again. */
void guard_interrupt(struct guard *guard, int signum, bool again);

/* "[rank 3 on node-b] text" on standard error, in order with the workers' lines. */
void guard_say(struct guard *guard, const char *format, ...) __attribute__((format(printf, 2, 3)));

#endif
