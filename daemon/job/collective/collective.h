/* Collectives over groups of ranks. */
#ifndef SEQSYNC_JOB_COLLECTIVE_COLLECTIVE_H
#define SEQSYNC_JOB_COLLECTIVE_COLLECTIVE_H

#include "daemon/job/state/job_state.h"

/* Keeps what a local rank wants of a collective: takes @part. False, and nothing is taken, if the
 * slot has one already. */
bool job_collect_keep(struct job *job, uint32_t local, uint32_t slot, struct collect_part *part);
struct collect_part *collect_part_free(struct collect_part *part);

/*
 * Moves and sums what the members of a collective want; those of this node have kept it at
 * @places[count], by ascending rank. Answers by on_collected(), at once if they do not fit each
 * other. If @group has members on other nodes, this one makes ready to receive from them, and waits
 * for job_collect_go(). -ENOMEM, or SEQSYNC_ERR_NO_CAPACITY and job->error.
 */
int job_collect(struct job *job, uint64_t id, const struct rank_set *group,
                const struct collect_place *places, uint32_t count);

/* The other nodes are ready, too; @ids[SEQSYNC_NODES_MAX] are their numbers of it. @unbalanced:
 * only who does not fit whom is to be found out. -ENOMEM. */
int job_collect_go(struct job *job, uint64_t id, const uint32_t *ids, bool unbalanced);

/* The node whose data it waits for; this one, if for none. @ret_passed_on: that node needs
 * something of others for it, and so may be waiting, too. */
uint32_t job_collect_waits_for(const struct job *job, uint64_t id, bool *ret_passed_on);

/* A BULK_COLLECT has arrived. -ENOMEM. */
int job_collect_arrived(struct job *job, const struct bulk_arrival *arrival);

/* What is kept, and all that is under way, as soon as lanes and peers let go of it. */
void job_collect_forget(struct job *job);

#endif
