#include "client/lib/collect.h"
#include "client/lib/session_private.h"
#include "proto/view.h"

#include <string.h>

#define LOOK_NS 50000000 /* the short way looks so often at what the daemon has to say */

/* Of all ranks of a job on several nodes: what the conductor receives of a small all-reduce, and
 * sends at most. That is 2 ms each way at 1 Gbit/s, and would grow with the ranks. */
#define CONDUCTED_BYTES_MAX ((size_t)256 << 10)

static int daemon_way(struct seqsync_session *session, const struct seqsync__short_call *call,
                      void *values)
{
    Seqsync__Worker__WorkerMessage message = SEQSYNC__WORKER__WORKER_MESSAGE__INIT;
    Seqsync__Worker__Reduce reduce = SEQSYNC__WORKER__REDUCE__INIT;
    Seqsync__Worker__DaemonMessage *answer;
    const uint32_t bytes = call->bytes;

    reduce.sequence = call->number;
    reduce.dtype = call->dtype;
    reduce.op = call->op;
    reduce.values = (ProtobufCBinaryData){.len = bytes, .data = values};
    message.body_case = SEQSYNC__WORKER__WORKER_MESSAGE__BODY_REDUCE;
    message.reduce = &reduce;
    const int r = seqsync__call(session, &message, SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_REDUCED,
                                false, &answer, NULL);
    if (r != 0) {
        return r;
    }
    if (answer->reduced->values.len != bytes) {
        return seqsync__end(session, SEQSYNC_ERR_PROTOCOL,
                            "the daemon reduced another number of values");
    }
    if (values != NULL) {
        memcpy(values, answer->reduced->values.data, bytes);
    }
    return 0;
}

/*
 * Whether to go the short way: 1 or 0, or an error. A job that is over must not go on there, so
 * its state word is looked at each time, and the socket now and then: it is how a daemon that is
 * gone shows. This rank may choose by itself; the others follow it.
 */
static int short_is_open(struct seqsync_session *session, uint64_t now_ns)
{
    if (session->shortway.data == NULL || session->short_off) {
        return 0;
    }
    if (seqsync__job_state(session) != 0) {
        return 0;
    }
    if (now_ns - session->looked_ns >= LOOK_NS) {
        session->looked_ns = now_ns;
        const int r = seqsync__poll_failure(session, 0);
        return r != 0 ? r : 1;
    }
    return 1;
}

static int reduce_call(struct seqsync_session *session, void *values, size_t bytes, uint32_t dtype,
                       uint32_t op)
{
    if (!session->registered) {
        return seqsync__fail_unregistered(session);
    }
    const uint64_t start = seqsync__now_ns();
    const struct seqsync__short_call call = {
        .number = session->reduce_sequence + 1, .dtype = dtype, .op = op, .bytes = (uint32_t)bytes};
    int r = short_is_open(session, start);

    if (r < 0) {
        return r;
    }
    session->reduce_sequence++;
    if (r == 1) {
        r = seqsync__short_reduce(&session->shortway, &call, values);
        session->counters.short_collectives += r == 0;
    } else {
        r = SEQSYNC__SHORT_DAEMON;
    }
    if (r == SEQSYNC__SHORT_DAEMON) {
        r = daemon_way(session, &call, values);
    }
    const uint64_t waited = seqsync__now_ns() - start;
    session->counters.wait_ns += waited;
    session->step.wait_ns += waited;
    return r;
}

size_t seqsync__small_bytes_max(const struct seqsync_session *session)
{
    const size_t share = CONDUCTED_BYTES_MAX / (size_t)session->world_size;
    const bool one_node = session->local_count == (uint32_t)session->world_size;

    return one_node || share > SEQSYNC_ALL_REDUCE_BYTES_MAX ? SEQSYNC_ALL_REDUCE_BYTES_MAX : share;
}

int seqsync_all_reduce(struct seqsync_session *session, void *values, size_t count,
                       enum seqsync_dtype dtype, enum seqsync_op op)
{
    const int r = seqsync__check(session);
    const size_t size = dtype == SEQSYNC_F32 ? 4 : 8;

    if (r != 0) {
        return r;
    }
    const bool small_type = dtype >= SEQSYNC_F32 && dtype <= SEQSYNC_I64;
    if (seqsync__type_check(session, __func__, (uint32_t)dtype, true, (uint32_t)op) != 0) {
        return SEQSYNC_ERR_INVALID;
    }
    if (count > COLLECT_ELEMENTS_MAX) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID, "%s: count is %zu, not in 0 to %llu",
                             __func__, count, (unsigned long long)COLLECT_ELEMENTS_MAX);
    }
    if (values == NULL && count > 0) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID, "%s: values is NULL, but count is %zu",
                             __func__, count);
    }
    if (!small_type || op > SEQSYNC_MAX || count > seqsync__small_bytes_max(session) / size) {
        return seqsync_all_reduce_among(session, NULL, values, values, (int64_t)count, dtype, op);
    }
    if (count == 0) {
        return seqsync_barrier(session);
    }
    return reduce_call(session, values, count * size, dtype, op);
}

int seqsync_barrier(struct seqsync_session *session)
{
    const int r = seqsync__check(session);

    return r != 0 ? r : reduce_call(session, NULL, 0, SEQSYNC_I64, SEQSYNC_SUM);
}
