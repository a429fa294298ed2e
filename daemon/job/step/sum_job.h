/*
 * What a lane does of a sum: sum_bucket.c for gradients, sum_return.c for dK/dV.
 * Sources are read where they lie: in the workers' arenas, in this node's partials. Their order is
 * part of the contract: ranks ascending inside a node, nodes ascending, whatever arrives first.
 */
#ifndef SEQSYNC_IO_SUM_JOB_H
#define SEQSYNC_IO_SUM_JOB_H

#include "daemon/job/state/job_state.h"

struct sum_job {
    struct lane_job lane;
    struct job *job;
    struct sum_order order;
    struct bulk_message *messages; /* SUM_OWNED: partials that are read where libzmq put them */
    bool nonfinite;
    int32_t rank; /* whose contribution was non-finite, -1 = none known */
    uint64_t read_bytes;
    uint64_t begun_ns;
};

/* Each is one kind of sum_order, and runs on a lane. */
void sum_contributions(struct sum_job *sum); /* SUM_LOCAL */
void sum_team(struct sum_job *sum);          /* SUM_TEAM */
void sum_owned(struct sum_job *sum);         /* SUM_OWNED */
void sum_returns(struct sum_job *sum);       /* SUM_RETURN */

/* Whether SUM_LOCAL has anything to add. A contribution that is a partial as it lies is not read:
 * whoever sums it finds out whether it has numbers, and the first ones are on their way at once. */
bool sum_adds_contributions(const struct job *job, uint32_t bucket);

/* Brings encoded results, own ones or what came, to their place, in the type of the bucket. True if
 * one is not finite in that. */
bool sum_decode(const struct job *job, uint32_t bucket, struct job_span span);

#endif
