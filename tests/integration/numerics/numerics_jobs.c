#include "tests/integration/numerics/numerics_jobs.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <stdio.h>

void numerics_deal(const struct cluster *cluster, uint32_t ranks, uint32_t *ret_nodes)
{
    for (uint32_t rank = 0; rank < ranks; rank++) {
        ret_nodes[rank] = (rank * cluster->nodes + cluster->nodes / 2) / ranks;
    }
}

void numerics_start(struct cluster *cluster, const char *job, const char *const *argv,
                    uint32_t ranks)
{
    uint32_t nodes[CLUSTER_WORKERS_MAX];

    numerics_deal(cluster, ranks, nodes);
    cluster_run(cluster, job, argv, ranks, nodes);
}

void numerics_expect_success(struct cluster *cluster, uint32_t ranks)
{
    int statuses[CLUSTER_WORKERS_MAX];
    const bool ended = cluster_wait(cluster, NUMERICS_JOB_MS, statuses);
    uint32_t failed = 0;

    for (uint32_t rank = 0; rank < ranks && ended; rank++) {
        if (statuses[rank] != 0) {
            fprintf(stderr, "%u ranks on %u nodes: rank %u ended with %d:\n%s\n", ranks,
                    cluster->nodes, rank, statuses[rank], proc_out(cluster->workers[rank]));
            failed++;
        }
    }
    cluster_clear_workers(cluster);
    assert_true(ended);
    assert_int_equal(failed, 0);
}
