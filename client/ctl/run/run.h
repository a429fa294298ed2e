/*
 * The verb `run`: daemons and workers of one job on this machine, with nothing left behind.
 *
 * Processes: the **front** is what the user started; it only forwards signals, waits and removes
 * the directory. It forks the **guard** (guard.h), which starts and watches daemons and workers.
 * Both are child subreapers, so whatever a worker started and forgot becomes theirs and is ended.
 * If either of the two is killed, the other ends everything and removes the directory; daemons and
 * workers have SIGKILL as parent-death signal besides.
 */
#ifndef SEQSYNC_CTL_RUN_H
#define SEQSYNC_CTL_RUN_H

#include "client/ctl/common/ctl.h"
#include "client/ctl/common/error.h"
#include "client/ctl/common/option.h"
#include "client/ctl/run/guard.h"

#include <limits.h>

/* A program that is installed with seqctl. */
struct program {
    const char *name;
    const char *variable;       /* of the environment, that says where it is; or NULL */
    const char *const *folders; /* seen from seqctl's own, NULL-ended */
    const char *system;         /* where it is after all */
    const char *places;         /* the same in words */
};

extern const struct program program_daemon;
extern const struct program program_bench_worker;

/* Its path; EX_OK, or fills @error. */
int program_find(char out[PATH_MAX], const struct program *program, struct error *error);

/* Runs the workers that request->ctl tells of, and daemons unless there is a socket; the caller
 * fills in what is not about the run itself: daemon, dir, signals, mask, files and front_fd are
 * ours. Returns the exit status; fills @error if it was not the guard that failed. */
int run_job(struct guard_request *request, struct error *error);

int run_run(struct ctl *ctl, struct error *error);

extern const struct option_entry run_options[];
extern const char run_detail[];

#endif
