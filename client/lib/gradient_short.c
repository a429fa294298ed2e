/* Small buckets of a job on one node, which its ranks sum themselves: see short_bucket.h. */
#include "client/lib/session_private.h"

bool seqsync__bucket_is_short(const struct seqsync_session *session, uint32_t bucket)
{
    return arena_sums_has(&session->sums_layout, bucket);
}

static struct seqsync__short_bucket bucket_open(const struct seqsync_session *session,
                                                uint32_t bucket)
{
    struct seqsync__short_bucket ret = {.data = session->sums.data,
                                        .at = &session->sums_layout.buckets[bucket],
                                        .elements = session->buckets[bucket].elements,
                                        .local = session->local_rank,
                                        .local_count = session->local_count};
    size_t offset = 0;

    (void)arena_bucket_offset(&session->schema, bucket,
                              &offset); /* registration has seen that it does not overflow */
    for (uint32_t i = 0; i < session->local_count; i++) {
        ret.contributions[i] = (const float *)(const void *)(session->gradients[i].data + offset);
    }
    return ret;
}

/* Tells the daemon, once, that it has to sum the bucket. */
static int tell_daemon(struct seqsync_step *step, uint32_t bucket)
{
    if (step->told[bucket]) {
        return 0;
    }
    step->told[bucket] = true;
    return seqsync__send_ready(step, SEQSYNC__WORKER__READY_KIND__READY_SHARES, bucket, 0);
}

int seqsync__short_contribute(struct seqsync_step *step, uint32_t bucket, int64_t count)
{
    const struct seqsync_session *session = step->session;
    const struct seqsync__short_bucket own = bucket_open(session, bucket);
    const bool open = !session->short_off && seqsync__job_state(session) == 0;
    const int r = open ? seqsync__short_bucket_add(&own, step->number, count)
                       : seqsync__short_bucket_refuse(&own, step->number, count);

    return r == 0 ? 0 : tell_daemon(step, bucket);
}

int seqsync__short_wait(struct seqsync_step *step, uint32_t bucket, const void **ret_result,
                        int64_t *ret_count)
{
    struct seqsync_session *session = step->session;
    const struct seqsync__short_bucket own = bucket_open(session, bucket);
    const uint64_t start = seqsync__now_ns();

    seqsync__tell_observer();
    const int r = seqsync__short_bucket_wait(&own, step->number, &session->shortway.patience);
    const uint64_t waited = seqsync__now_ns() - start;
    seqsync__tell_observer();
    session->counters.wait_ns += waited;
    step->wait_ns += waited;
    step->waits_ns[SEQSYNC__WAIT_GRADIENT] += waited;
    if (r != 0) {
        const int told = tell_daemon(step, bucket);
        return told != 0 ? told : SEQSYNC__TURN_DAEMON;
    }
    session->counters.short_collectives++;
    *ret_result = session->sums_view.data + own.at->result;
    *ret_count = *(const int64_t *)(const void *)(session->sums.data + own.at->count);
    return 0;
}

int seqsync__short_settle(struct seqsync_step *step)
{
    const struct seqsync_session *session = step->session;
    int r = 0;

    for (uint32_t i = 0; i < session->schema.bucket_count && r == 0; i++) {
        if (step->contributed[i] && seqsync__bucket_is_short(session, i)) {
            const struct seqsync__short_bucket own = bucket_open(session, i);
            if (seqsync__short_bucket_close(&own, step->number) != 0) {
                r = tell_daemon(step, i);
            }
        }
    }
    return r;
}
