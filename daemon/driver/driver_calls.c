/* Answers PlanCalls and PlanShares. Those are too quick to leave the loop, and need no step. */
#include "daemon/driver/driver_private.h"
#include "daemon/plan/shares.h"
#include "daemon/plan/turns.h"

#include <seqsync/status.h>
#include <string.h>

void driver_plan_calls(struct driver *driver, struct driver_worker *worker,
                       const Seqsync__Worker__PlanCalls *message)
{
    Seqsync__Worker__DaemonMessage answer = SEQSYNC__WORKER__DAEMON_MESSAGE__INIT;
    Seqsync__Worker__CallsPlanned planned = SEQSYNC__WORKER__CALLS_PLANNED__INIT;
    struct seqsync_call_cost costs[SEQSYNC_RANKS_MAX]; /* the message's bytes are not aligned */
    struct job *job = worker->job;

    if (worker->failed) {
        return; /* the end of its job is on its way to it */
    }
    if (job == NULL || message->costs.len != job->world_size * sizeof(*costs)) {
        driver_worker_violation(driver, worker, SEQSYNC_ERR_PROTOCOL,
                                "it asks for a plan without one call for each rank of its job");
        return;
    }
    memcpy(costs, message->costs.data, message->costs.len);
    const struct calls_input input = {
        .costs = costs,
        .rank_nodes = job->rank_nodes,
        .rank_count = job->world_size,
        .rates = {message->rank_rate, message->link_rate, message->local_rate}};
    const struct turns_input turns = {.calls = input,
                                      .group_size = message->group_size,
                                      .fits_whole = message->fits_whole.data,
                                      .weight_bytes = message->weight_bytes,
                                      .least_size = message->least_size};
    const int status =
        message->group_size > 0 ? turns_plan(&turns, job->calls) : calls_plan(&input, job->calls);
    if (status < 0) {
        driver_worker_refuse(driver, worker, SEQSYNC_ERR_NO_MEMORY, "out of memory",
                             "free memory on this node");
        return;
    }
    job->call_count = job->world_size;
    planned.groups.data = (uint8_t *)job->calls;
    planned.groups.len = job->call_count * sizeof(*job->calls);
    answer.body_case = SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_CALLS_PLANNED;
    answer.calls_planned = &planned;
    driver_worker_send(driver, worker, &answer, NULL, 0);
}

void driver_plan_shares(struct driver *driver, struct driver_worker *worker,
                        const Seqsync__Worker__PlanShares *message)
{
    Seqsync__Worker__DaemonMessage answer = SEQSYNC__WORKER__DAEMON_MESSAGE__INIT;
    Seqsync__Worker__SharesPlanned planned = SEQSYNC__WORKER__SHARES_PLANNED__INIT;
    struct seqsync_device devices[SEQSYNC_RANKS_MAX]; /* the message's bytes are not aligned */
    uint32_t shares[SEQSYNC_RANKS_MAX];
    const struct job *job = worker->job;

    if (worker->failed) {
        return; /* the end of its job is on its way to it */
    }
    if (job == NULL || message->devices.len != job->world_size * sizeof(*devices)) {
        driver_worker_violation(driver, worker, SEQSYNC_ERR_PROTOCOL,
                                "it asks for shares without one device for each rank of its job");
        return;
    }
    memcpy(devices, message->devices.data, message->devices.len);
    shares_plan(devices, job->world_size, message->whole_bytes, shares);
    planned.shares = shares;
    planned.n_shares = job->world_size;
    answer.body_case = SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_SHARES_PLANNED;
    answer.shares_planned = &planned;
    driver_worker_send(driver, worker, &answer, NULL, 0);
}
