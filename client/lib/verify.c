/* One batch in two placements. The verdict goes to the daemon with the second commit. */
#include <seqsync/verify.h>

#include "client/lib/session_private.h"

#include "client/lib/sized.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>

/* Zigzag over all ranks would cut more sequences into too many tiles. Over groups of four ranks it
 * still cuts every one of them. */
#define ZIGZAG_SEQUENCES_MAX 2048

/* What the first pass found, by bucket. */
struct reference {
    void *means[SEQSYNC_BUCKETS_MAX]; /* NULL: no contribution */
    double loss;
};

static double f16_value(uint16_t bits)
{
    const int exponent = bits >> 10 & 31, fraction = bits & 1023;
    double size = exponent == 0 ? fraction : fraction + 1024;

    if (exponent == 31) {
        size = fraction == 0 ? (double)INFINITY : (double)NAN;
    } else {
        size *= (double)(1 << (exponent > 1 ? exponent - 1 : 0)) * 0x1p-24;
    }
    return bits >> 15 != 0 ? -size : size;
}

static double value_at(const void *values, uint32_t dtype, uint64_t i)
{
    uint32_t wide;
    float value;

    switch (dtype) {
    case SEQSYNC_F64:
        return ((const double *)values)[i];
    case SEQSYNC_I64:
        return (double)((const int64_t *)values)[i];
    case SEQSYNC_I32:
        return ((const int32_t *)values)[i];
    case SEQSYNC_F16:
        return f16_value(((const uint16_t *)values)[i]);
    case SEQSYNC_BF16:
        wide = (uint32_t)((const uint16_t *)values)[i] << 16;
        memcpy(&value, &wide, sizeof(value));
        return (double)value;
    default:
        return (double)((const float *)values)[i];
    }
}

/* Of two values of which one may be 0, or no number, as a part of @size. */
static double part_of(double difference, double size)
{
    if (difference == 0) {
        return 0;
    }
    return size > 0 && difference < (double)INFINITY ? difference / size : (double)INFINITY;
}

static double bucket_difference(const struct seqsync_bucket_shape *shape, const void *a,
                                const void *b)
{
    const uint32_t dtype = arena_bucket_dtype(shape);
    double largest = 0, size = 0;

    for (uint64_t i = 0; i < shape->elements; i++) {
        const double one = value_at(a, dtype, i);
        const double difference = fabs(one - value_at(b, dtype, i));
        if (!isfinite(difference)) {
            return (double)INFINITY; /* one of them is no number, or infinite */
        }
        largest = difference > largest ? difference : largest;
        size = fabs(one) > size ? fabs(one) : size;
    }
    return part_of(largest, size);
}

/* Waits for a bucket's mean: keeps that of the first pass, compares that of the second. */
static int take_mean(struct seqsync_step *step, uint32_t bucket, struct reference *reference,
                     struct seqsync_verdict *verdict)
{
    struct seqsync_session *session = step->session;
    const struct seqsync_bucket_shape *shape = &session->buckets[bucket];
    const size_t bytes = shape->elements * arena_bucket_element_bytes(shape);
    const void *mean;
    const int r = seqsync_bucket_wait(step, bucket, &mean, NULL);

    if (r != 0) {
        return r;
    }
    if (verdict != NULL) {
        const double difference = bucket_difference(shape, reference->means[bucket], mean);
        if (difference > verdict->gradient) {
            verdict->bucket = bucket;
            verdict->gradient = difference;
        }
        return 0;
    }
    reference->means[bucket] = malloc(bytes);
    if (reference->means[bucket] == NULL) {
        return seqsync__fail(session, SEQSYNC_ERR_NO_MEMORY, "out of memory");
    }
    memcpy(reference->means[bucket], mean, bytes);
    return 0;
}

static int take_means(struct seqsync_step *step, struct reference *reference,
                      struct seqsync_verdict *verdict)
{
    int r = 0;

    for (uint32_t b = 0; r == 0 && b < step->session->schema.bucket_count; b++) {
        if (verdict != NULL && step->contributed[b] != (reference->means[b] != NULL)) {
            return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                                 "bucket %u has a contribution in one of two equal passes", b);
        }
        r = step->contributed[b] ? take_mean(step, b, reference, verdict) : 0;
    }
    return r;
}

/* A step of @batch; @verdict NULL: the first one. */
static int run_pass(struct seqsync_session *session, const struct seqsync_batch *batch,
                    seqsync_pass pass, void *context, struct reference *reference,
                    struct seqsync_verdict *verdict)
{
    struct seqsync_attestation attestation = {.size = sizeof(attestation), .area = -1};
    struct seqsync_step *step;
    int r = seqsync_step_begin(session, batch, &step);

    r = r != 0 ? r : pass(step, context, &attestation.loss);
    r = r != 0 ? r : take_means(step, reference, verdict);
    if (r != 0) {
        return r;
    }
    if (verdict != NULL) {
        verdict->loss = part_of(fabs(attestation.loss - reference->loss), fabs(reference->loss));
        step->verdict = verdict;
    }
    reference->loss = attestation.loss;
    attestation.tokens = seqsync_step_rows(step, SEQSYNC_SPACE_TOKENS);
    return seqsync_step_commit(step, &attestation, NULL);
}

int seqsync_verify(struct seqsync_session *session, const struct seqsync_batch *batch,
                   seqsync_pass pass, void *context, struct seqsync_verdict *ret)
{
    struct reference reference = {.loss = 0};
    struct seqsync_batch placed;
    int r = seqsync__check(session);

    if (r == 0 && (batch == NULL || pass == NULL || ret == NULL)) {
        r = seqsync__fail(session, SEQSYNC_ERR_INVALID, "%s is NULL, but must be given",
                          batch == NULL  ? "batch"
                          : pass == NULL ? "pass"
                                         : "ret");
    }
    if (r != 0) {
        return r;
    }
    *ret = (struct seqsync_verdict){.loss = 0};
    if (!sized_read(SIZED_BATCH, &placed, batch, session->text, sizeof(session->text))) {
        return SEQSYNC_ERR_INVALID;
    }
    placed.placement = SEQSYNC_PLACE_WHOLE;
    r = run_pass(session, &placed, pass, context, &reference, NULL);
    placed.placement = placed.sequence_count <= ZIGZAG_SEQUENCES_MAX ? SEQSYNC_PLACE_ZIGZAG
                                                                     : SEQSYNC_PLACE_GROUPS_OF_4;
    r = r != 0 ? r : run_pass(session, &placed, pass, context, &reference, ret);
    for (uint32_t b = 0; b < SEQSYNC_BUCKETS_MAX; b++) {
        free(reference.means[b]);
    }
    return r;
}
