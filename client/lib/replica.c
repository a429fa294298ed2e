#include "client/lib/session_private.h"

#define XXH_INLINE_ALL
#include <seqsync/replica.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#define CHUNK_BYTES ((size_t)4 << 20) /* of one broadcast */

/* The regions as one run of bytes. */
struct replica {
    const struct seqsync_region *regions;
    uint32_t count;
    size_t bytes;
};

static int64_t digest_of(const struct replica *replica, bool contents)
{
    XXH3_state_t state;

    XXH3_INITSTATE(&state);
    XXH3_64bits_reset(&state);
    for (uint32_t i = 0; i < replica->count; i++) {
        const struct seqsync_region *region = &replica->regions[i];
        XXH3_64bits_update(&state, contents ? region->data : &region->bytes,
                           contents ? region->bytes : sizeof(region->bytes));
    }
    return (int64_t)XXH3_64bits_digest(&state);
}

/* Copies @bytes from @offset on into @chunk if @pack, else out of it. */
static void copy(const struct replica *replica, size_t offset, uint8_t *chunk, size_t bytes,
                 bool pack)
{
    for (uint32_t i = 0; i < replica->count && bytes > 0; i++) {
        const struct seqsync_region *region = &replica->regions[i];
        if (offset >= region->bytes) {
            offset -= region->bytes;
            continue;
        }
        uint8_t *data = (uint8_t *)region->data + offset;
        const size_t n = region->bytes - offset < bytes ? region->bytes - offset : bytes;
        memcpy(pack ? chunk : data, pack ? data : chunk, n);
        chunk += n;
        bytes -= n;
        offset = 0;
    }
}

/* Fills @ret[world_size] with every rank's @value. */
static int gather(struct seqsync_session *session, int64_t value, int64_t *ret)
{
    memset(ret, 0, (size_t)session->world_size * sizeof(*ret));
    ret[session->rank] = value;
    return seqsync_all_reduce(session, ret, (size_t)session->world_size, SEQSYNC_I64, SEQSYNC_SUM);
}

static int broadcast(struct seqsync_session *session, const struct seqsync_group *group,
                     int32_t root, const struct replica *replica)
{
    const size_t most = replica->bytes < CHUNK_BYTES ? replica->bytes : CHUNK_BYTES;
    struct seqsync_buffer *buffer = NULL;
    int r = seqsync_buffer_create(session, most + sizeof(int64_t), &buffer);

    for (size_t offset = 0; offset < replica->bytes && r == 0; offset += most) {
        const size_t bytes = replica->bytes - offset < most ? replica->bytes - offset : most;
        uint8_t *chunk = seqsync_buffer_data(buffer);
        if (session->rank == root) {
            copy(replica, offset, chunk, bytes, /* pack= */ true);
        }
        r = seqsync_broadcast(session, group, root, chunk,
                              (int64_t)((bytes + sizeof(int64_t) - 1) / sizeof(int64_t)),
                              SEQSYNC_I64);
        if (r == 0 && session->rank != root) {
            copy(replica, offset, chunk, bytes, /* pack= */ false);
        }
    }
    if (r != 0 && session->failed == 0) {
        session->failed = r; /* the others wait for this rank */
    }
    seqsync_buffer_free(buffer);
    return r;
}

/* With @keeps, the old state is replaced only by a whole new one: the sender may die midway. */
static int receive(struct seqsync_session *session, const struct seqsync_group *group, int32_t root,
                   const struct replica *own, bool keeps, int64_t digest)
{
    const struct seqsync_region spare = {keeps ? malloc(own->bytes + 1) : NULL, own->bytes};
    const struct replica temporary = {&spare, 1, own->bytes};
    const struct replica *to = keeps ? &temporary : own;

    if (keeps && spare.data == NULL) {
        return seqsync__end(session, SEQSYNC_ERR_NO_MEMORY,
                            "rank %d has no memory for a second copy of its state, %zu bytes",
                            session->rank, own->bytes);
    }
    int r = broadcast(session, group, root, to);
    if (r == 0 && digest_of(to, /* contents= */ true) != digest) {
        r = seqsync__end(session, SEQSYNC_ERR_CHECKSUM,
                         "the state that rank %d got from rank %d changed while it was sent",
                         session->rank, root);
    }
    if (r == 0 && keeps) {
        copy(own, 0, spare.data, own->bytes, /* pack= */ false);
    }
    free(spare.data);
    return r;
}

static int check(struct seqsync_session *session, const int64_t *step, struct replica *replica)
{
    int64_t layouts[SEQSYNC_RANKS_MAX];
    int r = seqsync__check(session);

    if (r != 0) {
        return r;
    }
    if (step == NULL || *step < -1 || session->step.open ||
        (replica->regions == NULL && replica->count > 0)) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID, "seqsync_replica_sync: %s",
                             session->step.open           ? "a step is open"
                             : step == NULL || *step < -1 ? "step must point to -1 or more"
                                                          : "regions is NULL");
    }
    for (uint32_t i = 0; i < replica->count; i++) {
        if (replica->regions[i].data == NULL && replica->regions[i].bytes > 0) {
            return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                                 "seqsync_replica_sync: regions[%u].data is NULL", i);
        }
        replica->bytes += replica->regions[i].bytes;
    }
    r = gather(session, digest_of(replica, /* contents= */ false), layouts);
    for (int32_t rank = 1; rank < session->world_size && r == 0; rank++) {
        if (layouts[rank] != layouts[0]) {
            r = seqsync__end(session, SEQSYNC_ERR_SCHEMA_MISMATCH,
                             "ranks 0 and %d differ in the number or sizes of their state's "
                             "regions; give all workers the same model and optimizer",
                             rank);
        }
    }
    return r;
}

int seqsync_replica_sync(struct seqsync_session *session, int64_t *step,
                         const struct seqsync_region *regions, uint32_t region_count)
{
    struct replica own = {.regions = regions, .count = region_count};
    int64_t steps[SEQSYNC_RANKS_MAX];
    int64_t digests[SEQSYNC_RANKS_MAX];
    int32_t ranks[SEQSYNC_RANKS_MAX];
    struct seqsync_group group = {.ranks = ranks};
    int32_t root = 0;
    bool member = false;

    int r = check(session, step, &own);
    r = r != 0 ? r : gather(session, *step, steps);
    r = r != 0 ? r
               : gather(session, *step >= 0 ? digest_of(&own, /* contents= */ true) : 0, digests);
    if (r != 0) {
        return r;
    }
    for (int32_t rank = 1; rank < session->world_size; rank++) {
        root = steps[rank] > steps[root] ? rank : root;
    }
    for (int32_t rank = 0; rank < session->world_size; rank++) {
        if (rank == root || steps[rank] != steps[root] || digests[rank] != digests[root]) {
            ranks[group.count++] = rank;
            member |= rank == session->rank;
        }
    }
    if (member && group.count > 1) {
        r = session->rank == root
                ? broadcast(session, &group, root, &own)
                : receive(session, &group, root, &own, /* keeps= */ *step >= 0, digests[root]);
    }
    if (r == 0) {
        *step = steps[root];
    }
    return r;
}
