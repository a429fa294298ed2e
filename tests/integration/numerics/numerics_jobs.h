/* Jobs of numerics_worker on a cluster. One thread; failures are cmocka's. */
#ifndef SEQSYNC_TESTS_INTEGRATION_NUMERICS_JOBS_H
#define SEQSYNC_TESTS_INTEGRATION_NUMERICS_JOBS_H

#include "tests/support/cluster.h"

/* The naive reference takes long on a slow machine, most of all under a sanitizer. */
#define NUMERICS_STEP_TIMEOUT "200s"
#define NUMERICS_JOB_MS 300000

/* Ranks are dealt to nodes in blocks of uneven length, so that neighbours are on one node and on
 * two. With fewer ranks than nodes, nodes are left without any. */
void numerics_deal(const struct cluster *cluster, uint32_t ranks, uint32_t *ret_nodes);

/* Starts @argv, numerics_worker and its arguments, without waiting. */
void numerics_start(struct cluster *cluster, const char *job, const char *const *argv,
                    uint32_t ranks);

/* Waits for the job that was started, and fails unless all its ranks ended well. */
void numerics_expect_success(struct cluster *cluster, uint32_t ranks);

#endif
