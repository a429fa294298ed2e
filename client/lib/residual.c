#include "client/lib/collect.h"

#include <seqsync/collective.h>
#include <string.h>

/* This node's share, once: the first of its ranks asks for it, the others have zeros. */
static int read_share(struct seqsync_session *session, uint32_t bucket,
                      const struct seqsync_buffer *buffer)
{
    Seqsync__Worker__WorkerMessage message = SEQSYNC__WORKER__WORKER_MESSAGE__INIT;
    Seqsync__Worker__Residual residual = SEQSYNC__WORKER__RESIDUAL__INIT;
    Seqsync__Worker__DaemonMessage *answer;

    if (seqsync_session_local_rank(session) != 0) {
        return 0;
    }
    residual.bucket = bucket;
    residual.buffer = buffer->id;
    message.body_case = SEQSYNC__WORKER__WORKER_MESSAGE__BODY_RESIDUAL;
    message.residual = &residual;
    return seqsync__call(session, &message, SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_RESIDUAL_TAKEN,
                         true, &answer, NULL);
}

int seqsync_residual_take(struct seqsync_session *session, uint32_t bucket, float *ret)
{
    struct seqsync_buffer *buffer;
    int r = seqsync__check(session);

    if (r != 0) {
        return r;
    }
    if (!session->registered) {
        return seqsync__fail_unregistered(session);
    }
    if (session->step.open) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "%s: step %llu is open; call it between steps", __func__,
                             (unsigned long long)session->step.number);
    }
    if (ret == NULL) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID, "%s: ret is NULL", __func__);
    }
    if (seqsync__bucket_check(session, __func__, bucket) != 0) {
        return SEQSYNC_ERR_INVALID;
    }
    const size_t elements = session->buckets[bucket].elements;
    if (session->buckets[bucket].wire != SEQSYNC_WIRE_INT8) {
        memset(ret, 0, elements * sizeof(*ret));
        return 0;
    }
    r = seqsync_buffer_create(session, elements * sizeof(*ret), &buffer);
    if (r != 0) {
        return r;
    }
    float *values = seqsync_buffer_data(buffer);
    r = read_share(session, bucket, buffer);
    if (r == 0) {
        r = seqsync_all_reduce_among(session, NULL, values, values, (int64_t)elements, SEQSYNC_F32,
                                     SEQSYNC_SUM);
    }
    if (r == 0) {
        memcpy(ret, values, elements * sizeof(*ret));
    }
    seqsync_buffer_free(buffer);
    return r;
}
