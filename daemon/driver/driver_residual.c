/* What int8 has lost, for a worker that saves it: moved into a buffer of the worker's on a lane. */
#include "daemon/driver/driver_private.h"
#include "daemon/job/step/step.h"

#include <seqsync/status.h>
#include <stdlib.h>

struct residual_job {
    struct lane_job lane;
    struct driver *driver;
    struct job *job;
    struct buffer *buffer;
    uint32_t handle;
    uint32_t bucket;
};

static void residual_run(struct lane_job *lane)
{
    const struct residual_job *work = (struct residual_job *)(void *)lane;

    job_residual_take(work->job, work->bucket, (float *)(void *)work->buffer->segment.data);
}

static void residual_done(struct lane_job *lane)
{
    struct residual_job *work = (struct residual_job *)(void *)lane;
    struct driver_worker *worker = driver_worker_find(work->driver, work->handle);
    Seqsync__Worker__DaemonMessage answer = SEQSYNC__WORKER__DAEMON_MESSAGE__INIT;
    Seqsync__Worker__ResidualTaken taken = SEQSYNC__WORKER__RESIDUAL_TAKEN__INIT;

    if (worker != NULL) {
        worker->residual_pending = false;
        answer.body_case = SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_RESIDUAL_TAKEN;
        answer.residual_taken = &taken;
        driver_worker_send(work->driver, worker, &answer, NULL, 0);
    }
    /* Who goes on has the bits of who begins anew with what was taken. */
    work->job->partial_counts[work->bucket] = (struct residual_counts){.before = 0};
    work->job->team_counts[work->bucket] = (struct residual_counts){.before = 0};
    buffer_unref(work->buffer);
    job_unref(work->job);
    free(work);
}

/* Who asks in the middle of a step gets numbers of no use, and spoils means of its own job at most.
 */
void driver_residual(struct driver *driver, struct driver_worker *worker,
                     const Seqsync__Worker__Residual *message)
{
    struct job *job = worker->job;
    struct buffer *buffer = driver_buffer_find(worker, message->buffer);

    if (worker->residual_pending) {
        driver_worker_violation(driver, worker, SEQSYNC_ERR_PROTOCOL,
                                "it asks for a residual before it has the last one");
        return;
    }
    if (job == NULL || !job->admitted || message->bucket >= job->schema.bucket_count) {
        driver_worker_violation(driver, worker, SEQSYNC_ERR_PROTOCOL,
                                "it asks for the residual of a bucket that it does not have");
        return;
    }
    if (buffer == NULL ||
        buffer->segment.bytes / sizeof(float) < job->buckets[message->bucket].elements) {
        driver_worker_violation(driver, worker, SEQSYNC_ERR_PROTOCOL,
                                "it asks for a residual without a buffer that is large enough");
        return;
    }
    struct residual_job *work = calloc(1, sizeof(*work));
    if (work == NULL) {
        driver_worker_refuse(driver, worker, SEQSYNC_ERR_NO_MEMORY, "out of memory",
                             "free memory on this node");
        return;
    }
    *work = (struct residual_job){.lane = {.run = residual_run, .done = residual_done},
                                  .driver = driver,
                                  .job = job,
                                  .buffer = buffer_ref(buffer),
                                  .handle = worker->handle,
                                  .bucket = message->bucket};
    job_ref(job);
    worker->residual_pending = true;
    lanes_submit(driver->lanes, &work->lane);
}
