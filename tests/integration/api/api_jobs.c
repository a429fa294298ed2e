#include "tests/integration/api/api_jobs.h"

#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

void api_job_start(struct cluster *cluster, const struct api_job *job)
{
    char numbers[API_ARGS_MAX][24];
    const char *argv[API_ARGS_MAX + 3] = {"api_worker", job->mode};
    uint32_t nodes[CLUSTER_WORKERS_MAX];

    for (int i = 0; i < API_ARGS_MAX; i++) {
        (void)snprintf(numbers[i], sizeof(numbers[i]), "%lld", (long long)job->args[i]);
        argv[2 + i] = numbers[i];
    }
    for (uint32_t rank = 0; rank < job->ranks; rank++) {
        nodes[rank] = rank * job->nodes / job->ranks;
    }
    cluster_run(cluster, "job", argv, job->ranks, nodes);
}

bool api_job_wait(struct cluster *cluster)
{
    int statuses[CLUSTER_WORKERS_MAX];
    bool ok = cluster_wait(cluster, API_JOB_MS, statuses);

    for (uint32_t rank = 0; ok && rank < cluster->worker_count; rank++) {
        ok = statuses[rank] == 0;
    }
    for (uint32_t rank = 0; !ok && rank < cluster->worker_count; rank++) {
        (void)fprintf(stderr, "rank %u: %s%s\n", rank, proc_out(cluster->workers[rank]),
                      proc_err(cluster->workers[rank]));
    }
    return ok;
}

static uint64_t total(struct cluster *cluster, uint32_t nodes, const char *counter)
{
    uint64_t sum = 0;

    for (uint32_t node = 0; node < nodes; node++) {
        sum += cluster_counter(cluster, node, counter);
    }
    return sum;
}

bool api_job_memory(struct cluster *cluster, const struct api_job *job, struct api_memory *ret)
{
    bool ok = proc_wait_until(cluster_memory_is_gone, cluster, API_JOB_MS);
    const uint64_t sent_before = total(cluster, job->nodes, "bulk_sent_bytes");

    *ret = (struct api_memory){0};
    api_job_start(cluster, job);
    for (uint32_t rank = 0; ok && rank < job->ranks; rank++) {
        ok = proc_wait_line(cluster->workers[rank], "holds ", NULL, API_JOB_MS);
        if (ok) {
            char *next = strstr(proc_out(cluster->workers[rank]), "holds ") + strlen("holds ");
            ret->session_bytes += strtoull(next, &next, 10);
            ret->kv_remote_bytes += strtoull(next, &next, 10);
        }
    }
    ret->daemon_bytes = total(cluster, job->nodes, "arena_bytes");
    ret->sent_bytes = total(cluster, job->nodes, "bulk_sent_bytes") - sent_before;
    for (uint32_t rank = 0; rank < job->ranks; rank++) {
        proc_signal(cluster->workers[rank], SIGUSR1);
    }
    ok = api_job_wait(cluster) && ok;
    cluster_clear_workers(cluster);
    return ok;
}
