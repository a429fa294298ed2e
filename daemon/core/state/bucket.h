/*
 * A bucket is cut into pieces, each of which is summed and sent by itself (piece.h), so that the
 * wire is busy while the rest is still being summed. A rank contributes to all of them at once, and
 * workers hear of the bucket when all of them are ready.
 */
#ifndef SEQSYNC_CORE_BUCKET_H
#define SEQSYNC_CORE_BUCKET_H

#include "daemon/core/state/piece.h"

#define BUCKET_PIECES_MAX 256

struct bucket {
    struct piece *pieces; /* [piece_count], borrowed from the job */
    uint32_t piece_count; /* >= 1 */
    uint32_t ready_count;
    bool used;      /* in this step */
    bool nonfinite; /* of the pieces that are ready */
    int64_t count;  /* that they were divided by, if any is ready */
};

void bucket_init(struct bucket *bucket, struct piece *pieces, uint32_t piece_count,
                 bool replicated);

/* For the next step. Asserts that nothing is half done. */
void bucket_reset(struct bucket *bucket);

/* Local ranks that have contributed. */
uint64_t bucket_contributed(const struct bucket *bucket);

/* As piece_contribute(), to all pieces. */
int bucket_contribute(struct bucket *bucket, const struct piece_members *members, uint32_t rank,
                      int64_t count);

/* One more piece is ready: 1 if it was the last one, 0, or -1 if it was divided by another count
 * than the others. */
int bucket_piece_ready(struct bucket *bucket, const struct piece *piece);

/* What its pieces await on the earliest hop that any does. */
struct piece_wait bucket_awaits(const struct bucket *bucket, const struct piece_members *members);

#endif
