#include "daemon/core/state/bucket.h"

#include <assert.h>

void bucket_init(struct bucket *bucket, struct piece *pieces, uint32_t piece_count, bool replicated)
{
    assert(piece_count >= 1 && piece_count <= BUCKET_PIECES_MAX);
    *bucket = (struct bucket){.pieces = pieces, .piece_count = piece_count};
    for (uint32_t i = 0; i < piece_count; i++) {
        piece_init(&pieces[i], replicated);
    }
}

void bucket_reset(struct bucket *bucket)
{
    assert(!bucket->used || bucket->ready_count == bucket->piece_count);
    for (uint32_t i = 0; i < bucket->piece_count && bucket->used; i++) {
        piece_reset(&bucket->pieces[i]);
    }
    bucket->ready_count = 0;
    bucket->used = false;
    bucket->nonfinite = false;
    bucket->count = 0;
}

uint64_t bucket_contributed(const struct bucket *bucket)
{
    return bucket->pieces[0].contributed;
}

int bucket_contribute(struct bucket *bucket, const struct piece_members *members, uint32_t rank,
                      int64_t count)
{
    for (uint32_t i = 0; i < bucket->piece_count; i++) {
        const int r = piece_contribute(&bucket->pieces[i], members, rank, count);
        if (r != 0) {
            return r; /* the job ends: whether others have it does not matter */
        }
    }
    return 0;
}

int bucket_piece_ready(struct bucket *bucket, const struct piece *piece)
{
    if (bucket->ready_count > 0 && bucket->count != piece->count) {
        return -1;
    }
    assert(bucket->ready_count < bucket->piece_count);
    bucket->count = piece->count;
    bucket->nonfinite |= piece->nonfinite;
    bucket->ready_count++;
    return bucket->ready_count == bucket->piece_count ? 1 : 0;
}

struct piece_wait bucket_awaits(const struct bucket *bucket, const struct piece_members *members)
{
    struct piece_wait earliest = {.hop = PIECE_HOPS_N};

    for (uint32_t i = 0; i < bucket->piece_count; i++) {
        const struct piece_wait wait = piece_awaits(&bucket->pieces[i], members);
        if (wait.hop < earliest.hop) {
            earliest = wait;
        } else if (wait.hop == earliest.hop) {
            earliest.nodes |= wait.nodes;
        }
    }
    return earliest;
}
