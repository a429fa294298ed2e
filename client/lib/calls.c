/* Asks the daemon which ranks compute each rank's call. */
#include "client/lib/session_private.h"

#include <seqsync/plan.h>
#include <seqsync/version.h>
#include <string.h>

int seqsync_calls_plan(struct seqsync_session *session, const struct seqsync_call_cost *costs,
                       const struct seqsync_call_rates *rates, struct seqsync_call_group *ret)
{
    Seqsync__Worker__WorkerMessage message = SEQSYNC__WORKER__WORKER_MESSAGE__INIT;
    Seqsync__Worker__PlanCalls request = SEQSYNC__WORKER__PLAN_CALLS__INIT;
    Seqsync__Worker__DaemonMessage *answer;
    int r = seqsync__check(session);

    if (r != 0) {
        return r;
    }
    if (costs == NULL || rates == NULL || ret == NULL) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID, "%s: an argument is NULL", __func__);
    }
    if (rates->rank_rate == 0 || rates->link_rate == 0 || rates->local_rate == 0) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID, "%s: a rate is 0", __func__);
    }
    if ((session->features & WIRE_FEATURE_CALLS) == 0) {
        return seqsync__fail(session, SEQSYNC_ERR_VERSION,
                             "libseqsync %s asks for a plan of separate calls, which the daemon at "
                             "%s does not support; upgrade seqsyncd",
                             seqsync_version(), session->socket_path);
    }
    const size_t count = (size_t)session->world_size;
    request.costs.data = (uint8_t *)(uintptr_t)costs; /* only read */
    request.costs.len = count * sizeof(*costs);
    request.rank_rate = rates->rank_rate;
    request.link_rate = rates->link_rate;
    request.local_rate = rates->local_rate;
    message.body_case = SEQSYNC__WORKER__WORKER_MESSAGE__BODY_PLAN_CALLS;
    message.plan_calls = &request;
    r = seqsync__call(session, &message, SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_CALLS_PLANNED, true,
                      &answer, NULL);
    if (r != 0) {
        return r;
    }
    if (answer->calls_planned->groups.len != count * sizeof(*ret)) {
        return seqsync__end_answer(session, "planning calls", "not one group for each rank");
    }
    memcpy(ret, answer->calls_planned->groups.data, count * sizeof(*ret));
    return 0;
}
