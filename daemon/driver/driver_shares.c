/*
 * Small buckets of a job that lives on this node: its ranks sum them among themselves, and note who
 * has contributed. If that goes wrong, one of them says so, and what all have noted becomes what
 * they would have told us themselves.
 */
#include "daemon/driver/driver_private.h"

#include <seqsync/status.h>
#include <stdatomic.h>

static struct driver_worker *worker_of(struct driver *driver, const struct job *job, uint32_t rank)
{
    for (uint32_t i = 0; i < DRIVER_WORKERS_MAX; i++) {
        struct driver_worker *worker = &driver->workers[i];
        if (worker->used && worker->job == job && worker->rank == rank) {
            return worker;
        }
    }
    return NULL;
}

/* What a local rank has noted for the bucket. False if it has not yet, or if it was taken before:
 * each counts once. */
static bool take_share(struct job *job, uint32_t local, uint32_t bucket, uint64_t step,
                       int64_t *ret_count)
{
    const uint64_t bit = UINT64_C(1) << local;
    const uint8_t *shares = job->sums.data + job->sums_layout.buckets[bucket].shares;
    const struct arena_share *share = (const struct arena_share *)(const void *)shares + local;

    if (job->shares[bucket].step != step) {
        job->shares[bucket].step = step;
        job->shares[bucket].ranks = 0;
    }
    if ((job->shares[bucket].ranks & bit) != 0 ||
        atomic_load_explicit((const _Atomic uint64_t *)&share->step, memory_order_acquire) !=
            step) {
        return false;
    }
    job->shares[bucket].ranks |= bit;
    *ret_count = share->count;
    return true;
}

static void contribute(struct driver *driver, const struct driver_worker *worker,
                       const Seqsync__Worker__Ready *message, int64_t count)
{
    driver_feed(driver, &(struct event){.kind = EVENT_WORKER_READY,
                                        .now_ns = driver_now(driver),
                                        .ready = {.worker = worker->handle,
                                                  .kind = READY_GRADIENT,
                                                  .id = message->id,
                                                  .sequence = message->sequence,
                                                  .count = count}});
}

void driver_take_shares(struct driver *driver, struct driver_worker *worker,
                        const Seqsync__Worker__Ready *message)
{
    struct job *job = worker->job;

    if (job == NULL || !job->admitted || message->id >= job->schema.bucket_count ||
        !arena_sums_has(&job->sums_layout, message->id)) {
        driver_worker_violation(driver, worker, SEQSYNC_ERR_PROTOCOL,
                                "it tells of shares of a bucket that has none");
        return;
    }
    if (message->sequence != job->step) {
        contribute(driver, worker, message, 0); /* the engine has the words for it */
        return;
    }
    const uint64_t id = job->id;
    /* Any of these may end the job. */
    for (uint32_t i = 0; driver_job(driver, id) == job && i < job->local_count; i++) {
        const struct driver_worker *owner = worker_of(driver, job, job->local_ranks[i]);
        int64_t count;
        if (owner != NULL && take_share(job, i, message->id, message->sequence, &count)) {
            contribute(driver, owner, message, count);
        }
    }
}
