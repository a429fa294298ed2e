#include "client/lib/collect.h"

#include <string.h>

void *seqsync__bucket_data(const struct seqsync_session *session, const struct seqsync__map *map,
                           uint32_t bucket)
{
    size_t offset = 0;

    (void)arena_bucket_offset(&session->schema, bucket,
                              &offset); /* registration has seen that it does not overflow */
    return map->data + offset;
}

void *seqsync_bucket_buffer(struct seqsync_session *session, uint32_t bucket)
{
    if (session == NULL || !session->registered || bucket >= session->schema.bucket_count) {
        return NULL;
    }
    return seqsync__bucket_data(session, &session->gradient, bucket);
}

float *seqsync_gradient_buffer(struct seqsync_session *session, uint32_t bucket)
{
    void *buffer = seqsync_bucket_buffer(session, bucket);

    return buffer != NULL && arena_bucket_dtype(&session->buckets[bucket]) == SEQSYNC_F32 ? buffer
                                                                                          : NULL;
}

int seqsync__bucket_check(struct seqsync_session *session, const char *call, uint32_t bucket)
{
    const uint32_t count = session->schema.bucket_count;

    if (count == 0) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "%s: bucket is %u, but no bucket is registered", call, bucket);
    }
    return bucket < count
               ? 0
               : seqsync__fail(session, SEQSYNC_ERR_INVALID,
                               "%s: bucket is %u, not one of the registered buckets, 0 to %u", call,
                               bucket, count - 1);
}

static int bucket_check(struct seqsync_step *step, const char *call, uint32_t bucket)
{
    const int r = seqsync__step_check(step);

    return r != 0 ? r : seqsync__bucket_check(step->session, call, bucket);
}

int seqsync__send_ready(const struct seqsync_step *step, Seqsync__Worker__ReadyKind kind,
                        uint32_t bucket, int64_t count)
{
    Seqsync__Worker__WorkerMessage message = SEQSYNC__WORKER__WORKER_MESSAGE__INIT;
    Seqsync__Worker__Ready ready = SEQSYNC__WORKER__READY__INIT;

    ready.kind = kind;
    ready.id = bucket;
    ready.sequence = step->number;
    ready.count = count;
    message.body_case = SEQSYNC__WORKER__WORKER_MESSAGE__BODY_READY;
    message.ready = &ready;
    return seqsync__send(step->session, &message);
}

int seqsync_gradient_contribute(struct seqsync_step *step, uint32_t bucket, int64_t count)
{
    const int r = bucket_check(step, __func__, bucket);

    if (r != 0) {
        return r;
    }
    struct seqsync_session *session = step->session;
    if (count < 0) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "%s: count is %lld for bucket %u; it must be 0 or more", __func__,
                             (long long)count, bucket);
    }
    if (step->contributed[bucket]) {
        return seqsync__fail(session, SEQSYNC_ERR_DUPLICATE,
                             "rank %d contributed bucket %u of step %llu already", session->rank,
                             bucket, (unsigned long long)step->number);
    }
    step->contributed[bucket] = true;
    session->counters.gradient_bytes +=
        session->buckets[bucket].elements * arena_bucket_element_bytes(&session->buckets[bucket]);
    if (seqsync__bucket_is_short(session, bucket)) {
        return seqsync__short_contribute(step, bucket, count);
    }
    return seqsync__send_ready(step, SEQSYNC__WORKER__READY_KIND__READY_GRADIENT, bucket, count);
}

int seqsync_bucket_wait(struct seqsync_step *step, uint32_t bucket, const void **ret_result,
                        int64_t *ret_count)
{
    int r = bucket_check(step, __func__, bucket);
    int64_t count;

    r = r != 0 ? r : seqsync__results_check(step->session, ret_result, ret_result);
    if (r != 0) {
        return r;
    }
    struct seqsync_session *session = step->session;
    if (!step->contributed[bucket]) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "contribute bucket %u before waiting for it", bucket);
    }
    if (seqsync__bucket_is_short(session, bucket)) {
        r = seqsync__short_wait(step, bucket, ret_result, &count);
        if (r != SEQSYNC__TURN_DAEMON) {
            if (r == 0 && ret_count != NULL) {
                *ret_count = count;
            }
            return r;
        }
    }
    r = seqsync__wait_word(session, SEQSYNC__WAIT_GRADIENT,
                           session->page.data + session->page_layout.bucket_ready +
                               4 * (size_t)bucket,
                           (uint32_t)step->number, "the sum of bucket %u, step %llu", bucket,
                           (unsigned long long)step->number);
    if (r == 0) {
        *ret_result = seqsync__bucket_data(session, &session->result, bucket);
        if (ret_count != NULL) {
            memcpy(ret_count,
                   session->page.data + session->page_layout.bucket_count + 8 * (size_t)bucket,
                   sizeof(*ret_count));
        }
    }
    return r;
}

int seqsync_gradient_wait(struct seqsync_step *step, uint32_t bucket, const float **ret_mean,
                          int64_t *ret_count)
{
    const void *result;
    int r = bucket_check(step, __func__, bucket);

    r = r != 0 ? r : seqsync__results_check(step->session, ret_mean, ret_mean);
    if (r == 0 && arena_bucket_dtype(&step->session->buckets[bucket]) != SEQSYNC_F32) {
        r = seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                          "bucket %u is not of f32: wait for it by seqsync_bucket_wait()", bucket);
    }
    r = r != 0 ? r : seqsync_bucket_wait(step, bucket, &result, ret_count);
    if (r == 0) {
        *ret_mean = result;
    }
    return r;
}
