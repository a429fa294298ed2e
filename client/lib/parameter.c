#include "client/lib/collect.h"

#define XXH_INLINE_ALL
#include <seqsync/collective.h>
#include <seqsync/parameter.h>
#include <stdio.h>
#include <string.h>
#include <xxhash.h>

#define PARAMETER_NAMED_MAX 16u /* ranks in an error text; 6 bytes each at most */
/* Of one broadcast. It bounds the shared memory that a call needs, whatever the model's size. */
#define PARAMETER_CHUNK_BYTES_MAX ((size_t)4 << 20)
#define PARAMETER_RESERVE_BYTES_MAX ((size_t)64 << 20)

uint64_t seqsync_parameter_digest(const float *const *values,
                                  const struct seqsync_bucket_shape *buckets, uint32_t bucket_count)
{
    XXH3_state_t state;

    XXH3_INITSTATE(&state);
    XXH3_64bits_reset(&state);
    for (uint32_t b = 0; b < bucket_count; b++) {
        XXH3_64bits_update(&state, values[b],
                           buckets[b].elements * arena_bucket_element_bytes(&buckets[b]));
    }
    return XXH3_64bits_digest(&state);
}

static int parameter_check(struct seqsync_session *session, int32_t root,
                           const float *const *values)
{
    const int r = seqsync__check(session);

    if (r != 0) {
        return r;
    }
    if (!session->registered) {
        return seqsync__fail_unregistered(session);
    }
    if (session->step.open) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID, "parameters travel between steps");
    }
    if (root < 0 || root >= session->world_size) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "seqsync_parameter_pull: root is %d, not in 0 to %d", root,
                             session->world_size - 1);
    }
    for (uint32_t b = 0; b < session->schema.bucket_count; b++) {
        if (values == NULL || values[b] == NULL) {
            return seqsync__fail(
                session, SEQSYNC_ERR_INVALID,
                "values%s is NULL for bucket %u; each of the %u buckets needs its parameters",
                values == NULL ? "" : "[bucket]", b, session->schema.bucket_count);
        }
    }
    return 0;
}

/* Every rank learns all digests: rank r's at place r, summed with zeros. */
static int parameter_compare(struct seqsync_session *session, uint64_t digest, int32_t root)
{
    int64_t digests[SEQSYNC_RANKS_MAX] = {0};
    char ranks[128] = "";
    size_t length = 0;
    uint32_t differing = 0;

    digests[session->rank] = (int64_t)digest;
    const int r =
        seqsync_all_reduce(session, digests, (size_t)session->world_size, SEQSYNC_I64, SEQSYNC_SUM);
    if (r != 0) {
        return r;
    }
    for (int32_t rank = 0; rank < session->world_size; rank++) {
        if (digests[rank] == digests[root]) {
            continue;
        }
        if (differing < PARAMETER_NAMED_MAX) {
            length += (size_t)snprintf(ranks + length, sizeof(ranks) - length, " %d", rank);
        }
        differing++;
    }
    if (differing > 0) {
        return seqsync__end(
            session, SEQSYNC_ERR_PARAMETER_MISMATCH,
            "parameters of %u of %d ranks differ from those of rank %d: rank%s%s%s; "
            "give every rank the same model, and one root",
            differing, session->world_size, root, differing > 1 ? "s" : "", ranks,
            differing > PARAMETER_NAMED_MAX ? " ..." : "");
    }
    return 0;
}

static size_t parameter_bytes(const struct seqsync_session *session, uint32_t bucket)
{
    return session->buckets[bucket].elements *
           arena_bucket_element_bytes(&session->buckets[bucket]);
}

/* A position in the bytes of all buckets, taken in order. */
struct parameter_cursor {
    uint32_t bucket;
    size_t offset;
};

/* Copies the next @bytes of the buckets into @chunk if @pack, else out of it. */
static void parameter_copy(const struct seqsync_session *session, const float *const *values,
                           struct parameter_cursor *at, uint8_t *chunk, size_t bytes, bool pack)
{
    while (bytes > 0) {
        const size_t left = parameter_bytes(session, at->bucket) - at->offset;
        const size_t n = left < bytes ? left : bytes;
        /* Written only for seqsync_parameter_pull(), whose values are not const. */
        uint8_t *data = (uint8_t *)(uintptr_t)values[at->bucket] + at->offset;
        memcpy(pack ? chunk : data, pack ? data : chunk, n);
        chunk += n;
        bytes -= n;
        at->bucket += n == left;
        at->offset = n == left ? 0 : at->offset + n;
    }
}

/*
 * Creates the staging buffer, or fails on all ranks, so that nobody waits for a broadcast that will
 * not begin. The all-reduce also makes the daemon name at once a rank that has called a barrier or
 * a small all-reduce instead.
 */
static int parameter_stage(struct seqsync_session *session, size_t bytes,
                           struct seqsync_buffer **ret)
{
    /* The daemon needs up to three chunks for a broadcast, and keeps them until the peers
     * acknowledge, which they do for many frames at once. It ends the job if the quota has no room,
     * so one rank of the node holds that room while the others allocate. */
    const size_t room =
        64 * bytes < PARAMETER_RESERVE_BYTES_MAX ? 64 * bytes : PARAMETER_RESERVE_BYTES_MAX;
    const bool reserves =
        session->local_rank == 0 && session->local_count < (uint32_t)session->world_size;
    struct seqsync_buffer *reserve = NULL;
    int own = seqsync__buffer_fit(session, ret, bytes);

    own = own != 0 ? own : seqsync__buffer_fit(session, &reserve, reserves ? room : 0);
    int64_t failed = own != 0;
    const int r = seqsync_all_reduce(session, &failed, 1, SEQSYNC_I64, SEQSYNC_MAX);

    seqsync_buffer_free(reserve);
    if (r != 0 || failed == 0) {
        return r;
    }
    *ret = seqsync_buffer_free(*ret);
    return SEQSYNC_ERR_NO_CAPACITY;
}

/* With no room in the quota: small all-reduces of the root's bytes and the others' zeros. */
static int parameter_send_unstaged(struct seqsync_session *session, int32_t root,
                                   const float *const *values, size_t left)
{
    const size_t count = seqsync__small_bytes_max(session) / sizeof(int64_t);
    struct parameter_cursor at = {0};
    int r = seqsync__broadcast_parameters(session, root, NULL, 0,
                                          "the parameters"); /* compares the roots */

    while (r == 0 && left > 0) {
        int64_t chunk[SEQSYNC_ALL_REDUCE_BYTES_MAX / sizeof(int64_t)] = {0};
        const size_t bytes = left < count * sizeof(chunk[0]) ? left : count * sizeof(chunk[0]);

        if (root == session->rank) {
            parameter_copy(session, values, &at, (uint8_t *)chunk, bytes, /* pack= */ true);
        }
        r = seqsync_all_reduce(session, chunk, count, SEQSYNC_I64, SEQSYNC_SUM);
        if (r == 0 && root != session->rank) {
            parameter_copy(session, values, &at, (uint8_t *)chunk, bytes, /* pack= */ false);
        }
        left -= bytes;
    }
    return r;
}

static int parameter_broadcast(struct seqsync_session *session, int32_t root,
                               const float *const *values)
{
    const bool is_root = root == session->rank;
    struct parameter_cursor at = {0};
    struct seqsync_buffer *staging = NULL;
    size_t left = 0;
    char what[64];

    for (uint32_t b = 0; b < session->schema.bucket_count; b++) {
        left += parameter_bytes(session, b);
    }
    const size_t most = left < PARAMETER_CHUNK_BYTES_MAX ? left : PARAMETER_CHUNK_BYTES_MAX;
    int r = parameter_stage(session, most, &staging);
    if (r != 0 && session->failed == 0) {
        return parameter_send_unstaged(session, root, values, left);
    }
    uint8_t *chunk = staging != NULL ? seqsync_buffer_data(staging) : NULL;
    /* At least one broadcast, even of nothing: that is where the daemon compares the roots. */
    for (bool more = r == 0; more; more = r == 0 && left > 0) {
        const size_t bytes = left < most ? left : most;
        snprintf(what, sizeof(what), "the parameters of bucket %u from rank %d", at.bucket, root);
        if (is_root) {
            parameter_copy(session, values, &at, chunk, bytes, /* pack= */ true);
        }
        r = seqsync__broadcast_parameters(session, root, chunk, bytes, what);
        if (r == 0 && !is_root) {
            parameter_copy(session, values, &at, chunk, bytes, /* pack= */ false);
        }
        left -= bytes;
    }
    seqsync_buffer_free(staging);
    return r;
}

static int parameter_synchronize(struct seqsync_session *session, int32_t root,
                                 const float *const *values)
{
    int r = parameter_check(session, root, values);

    r = r != 0 ? r : parameter_broadcast(session, root, values);
    if (r != 0) {
        return r;
    }
    /* gradient.h promises that the root's gradient buffers are 0 afterwards. */
    for (uint32_t b = 0; root == session->rank && b < session->schema.bucket_count; b++) {
        memset(seqsync__bucket_data(session, &session->gradient, b), 0,
               parameter_bytes(session, b));
    }
    return parameter_compare(
        session, seqsync_parameter_digest(values, session->buckets, session->schema.bucket_count),
        root);
}

int seqsync_parameter_publish(struct seqsync_session *session, const float *const *values)
{
    return parameter_synchronize(session, session != NULL ? session->rank : 0, values);
}

int seqsync_parameter_pull(struct seqsync_session *session, int32_t root, float *const *values)
{
    const int r = seqsync__check(session);

    if (r == 0 && root == session->rank) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "rank %d pulls parameters from itself: let it publish them", root);
    }
    return r != 0 ? r : parameter_synchronize(session, root, (const float *const *)values);
}
