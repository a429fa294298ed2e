#include "client/lib/intranode/short_bucket.h"

#include "client/lib/intranode/short_mean.h"

/*
 * A bucket is summed in parts. Where there are several, ranks that wait take one after the other
 * until none is left, each beginning at its own place: what it touches is what it touched in the
 * step before, and lies in its caches.
 */
#define PART_ELEMENTS ((size_t)16384)
_Static_assert(ARENA_SUM_BYTES_MAX / sizeof(float) <= 64 * PART_ELEMENTS, "a bit for each part");

_Static_assert(ARENA_ALIGN % (SEQSYNC__MEAN_GROUP * sizeof(float)) == 0 &&
                   PART_ELEMENTS % SEQSYNC__MEAN_GROUP == 0,
               "what follows a bucket is not touched, nor another part");

static _Atomic uint64_t *bucket_word(const struct seqsync__short_bucket *bucket, size_t at)
{
    return (_Atomic uint64_t *)(void *)(bucket->data + at);
}

static struct arena_share *bucket_share(const struct seqsync__short_bucket *bucket, uint32_t place)
{
    return (struct arena_share *)(void *)(bucket->data + bucket->at->shares) + place;
}

/* The daemon may be looking: the count is there before the step is. */
static void bucket_note(const struct seqsync__short_bucket *bucket, uint64_t step, int64_t count)
{
    struct arena_share *share = bucket_share(bucket, bucket->local);

    share->count = count;
    atomic_store_explicit((_Atomic uint64_t *)&share->step, step, memory_order_release);
}

/* Adds up what all ranks have counted. False if it has no i64, or if a share makes no sense. */
static bool bucket_count(const struct seqsync__short_bucket *bucket, uint64_t step, int64_t *ret)
{
    int64_t sum = 0;

    for (uint32_t place = 0; place < bucket->local_count; place++) {
        const struct arena_share share = *bucket_share(bucket, place);
        if (share.step != step || share.count < 0 ||
            __builtin_add_overflow(sum, share.count, &sum)) {
            return false;
        }
    }
    *ret = sum;
    return true;
}

static uint64_t bucket_parts(const struct seqsync__short_bucket *bucket)
{
    return (bucket->elements + PART_ELEMENTS - 1) / PART_ELEMENTS;
}

static bool sum_part(const struct seqsync__short_bucket *bucket, uint64_t part)
{
    const size_t first = part * PART_ELEMENTS, left = bucket->elements - first;
    const int64_t *count = (const int64_t *)(const void *)(bucket->data + bucket->at->count);
    float *result = (float *)(void *)(bucket->data + bucket->at->result);
    const float *from[SEQSYNC_LOCAL_RANKS_MAX];

    for (uint32_t place = 0; place < bucket->local_count; place++) {
        from[place] = bucket->contributions[place] + first;
    }
    return seqsync__short_mean(result + first, from, bucket->local_count,
                               left < PART_ELEMENTS ? left : PART_ELEMENTS, *count,
                               seqsync__mean_widest());
}

/* Sums parts until none is left to take; who sums the last ends the turn. */
static int bucket_help(const struct seqsync__short_bucket *bucket, uint64_t step,
                       const struct seqsync__patience *patience)
{
    _Atomic uint64_t *turn = bucket_word(bucket, bucket->at->state);
    const uint64_t parts = bucket_parts(bucket), own = bucket->local * parts / bucket->local_count;

    for (uint64_t i = 0; i < parts; i++) {
        const uint64_t part = (own + i) % parts, bit = UINT64_C(1) << part;
        if ((atomic_fetch_or(bucket_word(bucket, bucket->at->taken), bit) & bit) != 0) {
            continue;
        }
        if (!sum_part(bucket, part)) {
            return seqsync__turn_end(turn, step, false);
        }
        if (atomic_fetch_add(bucket_word(bucket, bucket->at->summed), 1) + 1 == parts) {
            return seqsync__turn_end(turn, step, true);
        }
    }
    return seqsync__turn_wait(turn, step, patience, false);
}

int seqsync__short_bucket_add(const struct seqsync__short_bucket *bucket, uint64_t step,
                              int64_t count)
{
    _Atomic uint64_t *turn = bucket_word(bucket, bucket->at->state);
    int64_t *all = (int64_t *)(void *)(bucket->data + bucket->at->count);

    bucket_note(bucket, step, count);
    const uint32_t entered = seqsync__turn_enter(turn, step, bucket->local_count);
    if (entered == 0) {
        return SEQSYNC__TURN_DAEMON;
    }
    if (entered < bucket->local_count) {
        return 0;
    }
    if (!bucket_count(bucket, step, all)) {
        return seqsync__turn_end(turn, step, false);
    }
    if (bucket_parts(bucket) == 1) {
        return seqsync__turn_end(turn, step, sum_part(bucket, 0));
    }
    atomic_store(bucket_word(bucket, bucket->at->taken), 0);
    atomic_store(bucket_word(bucket, bucket->at->summed), 0);
    seqsync__turn_open(turn, step);
    return 0;
}

int seqsync__short_bucket_refuse(const struct seqsync__short_bucket *bucket, uint64_t step,
                                 int64_t count)
{
    _Atomic uint64_t *turn = bucket_word(bucket, bucket->at->state);

    bucket_note(bucket, step, count);
    (void)seqsync__turn_enter(turn, step, bucket->local_count);
    return seqsync__turn_end(turn, step, false);
}

int seqsync__short_bucket_wait(const struct seqsync__short_bucket *bucket, uint64_t step,
                               const struct seqsync__patience *patience)
{
    const int r = seqsync__turn_wait(bucket_word(bucket, bucket->at->state), step, patience, true);

    return r == SEQSYNC__TURN_OPEN ? bucket_help(bucket, step, patience) : r;
}

int seqsync__short_bucket_close(const struct seqsync__short_bucket *bucket, uint64_t step)
{
    return seqsync__turn_end(bucket_word(bucket, bucket->at->state), step, false);
}
