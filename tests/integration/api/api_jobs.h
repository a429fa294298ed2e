/* Jobs of api_worker, for test_api and bench_layers. Ranks fill the nodes in equal blocks. */
#ifndef SEQSYNC_TESTS_INTEGRATION_API_JOBS_H
#define SEQSYNC_TESTS_INTEGRATION_API_JOBS_H

#include "tests/support/cluster.h"

#define API_JOB_MS 240000
#define API_ARGS_MAX 6

struct api_job {
    const char *mode;
    uint32_t ranks;
    uint32_t nodes;
    int64_t args[API_ARGS_MAX];
};

/* Of a job in mode "memory". */
struct api_memory {
    uint64_t session_bytes;   /* shared_bytes, summed over the ranks */
    uint64_t daemon_bytes;    /* all shared memory of the job's nodes, receive buffers included */
    uint64_t kv_remote_bytes; /* summed over the ranks */
    uint64_t sent_bytes;      /* by the nodes to each other */
};

void api_job_start(struct cluster *cluster, const struct api_job *job);

/* Waits for the workers. Unless all succeed, prints their output and returns false. The caller
 * calls cluster_clear_workers(). */
bool api_job_wait(struct cluster *cluster);

/* Runs a job in mode "memory" to its end. False if it fails. */
bool api_job_memory(struct cluster *cluster, const struct api_job *job, struct api_memory *ret);

#endif
