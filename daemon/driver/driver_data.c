/* The data path's callbacks: finished plans, sums and transfers become engine events. */
#include "daemon/driver/driver_private.h"
#include "daemon/job/collective/collective.h"
#include "daemon/job/planning/planning.h"
#include "daemon/job/step/step.h"
#include "daemon/net/data/bulk_message.h"

#include <seqsync/status.h>
#include <stdio.h>

static void job_on_admitted(void *ctx, struct job *job, int32_t code, const char *error)
{
    struct driver *driver = ctx;

    driver_feed(driver, &(struct event){.kind = EVENT_ADMITTED,
                                        .now_ns = driver_now(driver),
                                        .admitted = {.job = job->id,
                                                     .error = error,
                                                     .code = code,
                                                     .step_bytes = job_step_bytes(job)}});
}

static void job_on_planned(void *ctx, struct job *job, uint64_t step, int32_t code,
                           const char *error)
{
    struct driver *driver = ctx;

    driver_feed(driver, &(struct event){.kind = EVENT_PLANNED,
                                        .now_ns = driver_now(driver),
                                        .planned = {.job = job->id,
                                                    .step = step,
                                                    .shape = error == NULL ? &job->shape : NULL,
                                                    .error = error,
                                                    .code = code}});
}

/* A transfer is where it is to be read. */
static void job_on_decoded(void *ctx, struct job *job, const struct bulk_arrival *arrival)
{
    struct driver *driver = ctx;

    driver_feed(driver, &(struct event){.kind = EVENT_RECEIVED,
                                        .now_ns = driver_now(driver),
                                        .received = {.job = job->id,
                                                     .step = arrival->step,
                                                     .kind = (enum transfer_kind)arrival->key.kind,
                                                     .id = arrival->key.id,
                                                     .part = arrival->part,
                                                     .piece = arrival->key.piece,
                                                     .node = arrival->node,
                                                     .bytes = arrival->bytes,
                                                     .begun_ns = arrival->begun_ns,
                                                     .count = arrival->count,
                                                     .nonfinite = arrival->nonfinite}});
}

static void job_on_summed(void *ctx, struct job *job, const struct sum_order *order,
                          uint64_t begun_ns, bool nonfinite, int32_t rank)
{
    struct driver *driver = ctx;

    driver_feed(driver, &(struct event){.kind = EVENT_SUMMED,
                                        .now_ns = driver_now(driver),
                                        .summed = {.job = job->id,
                                                   .step = order->step,
                                                   .kind = order->kind,
                                                   .id = order->id,
                                                   .part = order->part,
                                                   .piece = order->piece,
                                                   .begun_ns = begun_ns,
                                                   .nonfinite = nonfinite,
                                                   .rank = rank}});
}

static void job_on_sent(void *ctx, struct job *job, uint64_t step, uint32_t exchange,
                        uint32_t holder)
{
    struct driver *driver = ctx;

    driver_feed(
        driver,
        &(struct event){.kind = EVENT_SENT,
                        .now_ns = driver_now(driver),
                        .sent = {.job = job->id, .step = step, .id = exchange, .part = holder}});
}

static void job_on_collected(void *ctx, struct job *job, const struct collect_outcome *outcome)
{
    struct driver *driver = ctx;

    driver_feed(driver, &(struct event){.kind = EVENT_COLLECTED,
                                        .now_ns = driver_now(driver),
                                        .collected = {.job = job->id,
                                                      .id = outcome->id,
                                                      .from = outcome->from,
                                                      .to = outcome->to,
                                                      .given = outcome->given,
                                                      .taken = outcome->taken,
                                                      .overflow = outcome->overflow,
                                                      .bytes = outcome->bytes}});
}

static void job_on_broken(void *ctx, struct job *job, int32_t code, const char *text)
{
    struct driver *driver = ctx;

    driver_break_job(driver, job->id, code, (int32_t)driver->node, text,
                     "see the daemon's log on this node");
}

static void job_on_gone(void *ctx, struct job *job)
{
    struct driver *driver = ctx;

    for (size_t i = 0; i < sizeof(driver->jobs) / sizeof(driver->jobs[0]); i++) {
        if (driver->jobs[i] == job) {
            driver->jobs[i] = NULL;
        }
    }
}

static void bulk_on_arrival(void *ctx, const struct bulk_arrival *arrival)
{
    struct driver *driver = ctx;
    struct job *job = driver_job(driver, arrival->key.job);

    _Static_assert((int)BULK_KV == (int)TRANSFER_KV && (int)BULK_RETURN == (int)TRANSFER_RETURN &&
                       (int)BULK_PARTIAL == (int)TRANSFER_PARTIAL &&
                       (int)BULK_RESULT == (int)TRANSFER_RESULT &&
                       (int)BULK_ASK == (int)TRANSFER_ASK && (int)BULK_FREE == (int)TRANSFER_FREE,
                   "frames and transfers count alike");
    if (job == NULL) {
        bulk_message_free(arrival->message);
        return; /* it ended while the frame was on its way */
    }
    const int r = arrival->key.kind == BULK_COLLECT ? job_collect_arrived(job, arrival)
                                                    : job_arrived(job, arrival);
    if (r < 0) {
        driver_break_job(driver, job->id, SEQSYNC_ERR_NO_MEMORY, (int32_t)driver->node,
                         "out of memory for a transfer", "free memory on this node");
    } else if (r == 0 && arrival->key.kind != BULK_COLLECT) {
        job_on_decoded(driver, job, arrival);
    }
}

static void bulk_on_broken(void *ctx, uint64_t job, uint32_t node, int32_t code, const char *text)
{
    struct driver *driver = ctx;
    char words[MESSAGE_TEXT_MAX];
    /* Of a damaged frame its sender is told, at last; all else is found by who receives. */
    const bool is_ours = code == SEQSYNC_ERR_CHECKSUM;
    const uint32_t from = is_ours ? driver->node : node, to = is_ours ? node : driver->node;

    snprintf(words, sizeof(words), "bulk data from %s to %s: %s", driver->names[from],
             driver->names[to], text);
    driver_break_job(driver, job, code, (int32_t)from, words,
                     "check the link between the two nodes");
}

const struct job_ops driver_job_ops = {.on_admitted = job_on_admitted,
                                       .on_planned = job_on_planned,
                                       .on_summed = job_on_summed,
                                       .on_sent = job_on_sent,
                                       .on_decoded = job_on_decoded,
                                       .on_collected = job_on_collected,
                                       .on_broken = job_on_broken,
                                       .on_gone = job_on_gone};

const struct bulk_ops driver_bulk_ops = {.on_arrival = bulk_on_arrival,
                                         .on_broken = bulk_on_broken};
