/* The commands of seqctl that ask a daemon. */
#ifndef SEQSYNC_CTL_QUERY_QUERY_H
#define SEQSYNC_CTL_QUERY_QUERY_H

#include "client/ctl/common/ctl.h"
#include "client/ctl/common/error.h"

int status_run(struct ctl *ctl, struct error *error);
int nodes_run(struct ctl *ctl, struct error *error);
int jobs_run(struct ctl *ctl, struct error *error);
int shards_run(struct ctl *ctl, struct error *error);
int version_run(struct ctl *ctl, struct error *error);
int cancel_run(struct ctl *ctl, struct error *error);
int members_run(struct ctl *ctl, struct error *error); /* `cluster` */

/* Calls @run once a second. Returns only after an error that cannot go away. */
int watch_run(struct ctl *ctl, int (*run)(struct ctl *ctl, struct error *error),
              struct error *error);

#endif
