/* Creating, admitting and ending a job. */
#ifndef SEQSYNC_JOB_JOB_LIFE_H
#define SEQSYNC_JOB_JOB_LIFE_H

#include "daemon/job/state/job.h"

/* Copies what it needs of a committed ENTRY_JOB_FORMED in which this node has ranks. -ENOMEM. */
int job_new(struct job_host *host, const struct entry *entry, uint32_t node_count,
            struct job **ret);

/* Charges and makes page, gradients and results; answers by on_admitted(). */
void job_admit(struct job *job);

/*
 * No more sums or sends; on_gone() comes when what is in flight is done. @drain: all ranks have
 * left in good order, and nobody may keep memory. After a failure survivors may still work with the
 * results of the last step: theirs goes when they unmap it.
 */
void job_end(struct job *job, bool drain);

#endif
