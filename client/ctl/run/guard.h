/*
 * The guard of one `seqctl run`: starts the daemons, waits until they are ready, starts the
 * workers, passes on what they print, and ends everything. One thread, one poll() loop; every state
 * has a deadline:
 *
 *     STARTING  daemons come up                    -> RUNNING, or ENDING when one does not
 *     RUNNING   workers work                       -> DRAINING when all have ended well
 *     ENDING    something failed or a signal came: the others may end by themselves until the grace
 *               is over, then SIGTERM, then SIGKILL -> DRAINING
 *     DRAINING  daemons get SIGTERM, then SIGKILL  -> DONE
 *
 * guard_restart.c may keep a job RUNNING after a loss, or take it from ENDING back to STARTING.
 */
#ifndef SEQSYNC_CTL_GUARD_H
#define SEQSYNC_CTL_GUARD_H

#include "client/ctl/common/ctl.h"
#include "client/ctl/run/rundir.h"

#include <signal.h>
#include <sys/resource.h>

#define GUARD_DAEMONS_MAX 64 /* private ones, on this machine */

struct guard_request {
    const struct ctl *ctl;
    const struct rundir *dir;
    const char *daemon; /* path of seqsyncd; NULL with @socket */
    const char *job;
    const char *socket;      /* the workers join the daemon that has it, none is started; or NULL */
    bool launched;           /* with @socket: a launcher has told our one worker its rank */
    bool is_bench;           /* nothing is said of daemons that are ready */
    int out_fd;              /* where the workers' standard output goes */
    int front_fd;            /* pipe that hangs up when the front ends */
    const sigset_t *signals; /* blocked, and for us to take: SIGCHLD, and those that end us */
    const sigset_t *mask;    /* of the children */
    const struct rlimit *files; /* of the children */
};

/* Runs the job; returns the exit status for the front. Prints its own errors; with --json
 * the first one, as an object, after all else. */
int guard_run(const struct guard_request *request);

#endif
