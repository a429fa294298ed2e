/* Finds the job that a name or an ID of Slurm means, and its daemon. */
#ifndef SEQSYNC_CTL_SELECT_H
#define SEQSYNC_CTL_SELECT_H

#include "client/ctl/common/error.h"

enum select_purpose {
    SELECT_TO_SHOW,
    SELECT_TO_END, /* a likely match is not enough */
};

/*
 * Calls @run with a copy of @ctl that has the daemon and the name of the job ctl->words[0]. Fails
 * if no running or forming job matches, or several do.
 */
int select_job(const struct ctl *ctl, enum select_purpose purpose,
               int (*run)(struct ctl *ctl, struct error *error), struct error *error);

#endif
