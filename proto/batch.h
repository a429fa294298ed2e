/*
 * A batch as bytes: the one encoding that workers send, daemons plan from, and everybody digests.
 * Little endian, no padding, no pointers.
 */
#ifndef SEQSYNC_PROTO_BATCH_H
#define SEQSYNC_PROTO_BATCH_H

#include <seqsync/exchange.h>
#include <seqsync/types.h>

#define BATCH_BYTES_MAX                                                                            \
    (128 + SEQSYNC_SEQUENCES_MAX * (25 + 2 * 9) + SEQSYNC_RECTANGLES_MAX * 24 +                    \
     SEQSYNC_RANKS_MAX * 2)

/* An error message that names an argument, its value and the valid range. */
struct batch_why {
    char text[256];
};

/* What a decoded batch points to. Starts as all zero; batch_room_clear() frees it. */
struct batch_room {
    struct seqsync_sequence *sequences; /* the other lists follow in the same allocation */
    struct batch_why why;
};

void batch_room_clear(struct batch_room *room);

static inline struct seqsync_mask_shape batch_shape_of(const struct seqsync_sequence *sequence)
{
    return (struct seqsync_mask_shape){.window_left = sequence->window_left,
                                       .window_right = sequence->window_right,
                                       .mask = sequence->mask,
                                       .reserved = sequence->reserved};
}

/* The number of attention layers whose keys the caller moves itself. */
static inline int64_t batch_own_layers(const struct seqsync_batch *batch)
{
    int64_t count = 0;

    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        count += batch->workload.layers[s];
    }
    return count;
}

/* NULL if the batch is within the limits of types.h, else the message, which is in @why. */
const char *batch_check(const struct seqsync_batch *batch, struct batch_why *why);

/* NULL if @batch has masks for all that @exchanges see tokens through, else as above. */
const char *batch_check_exchanges(const struct seqsync_batch *batch,
                                  const struct seqsync_exchange_shape *exchanges, uint32_t count,
                                  struct batch_why *why);

/* Length of a checked batch's encoding, at most BATCH_BYTES_MAX. */
size_t batch_bytes(const struct seqsync_batch *batch);

/* Encodes a checked batch into @ret_bytes[batch_bytes()]; the length. A context_role of 0 becomes
 * SEQSYNC_SHARDED, so that a decoded batch always has one. Bands are clamped to
 * +-SEQSYNC_TOKENS_MAX, which changes no mask. */
size_t batch_encode(const struct seqsync_batch *batch, uint8_t *ret_bytes);

extern const char batch_no_memory[];
extern const char batch_other_shares[]; /* for a share_count that is not the job's */

/*
 * Decodes untrusted bytes: lists replace those in @room, which *ret_batch then points to. NULL,
 * batch_no_memory, or a sentence saying what is wrong (truncated, trailing bytes, a limit), which
 * may be in @room. The result has passed batch_check().
 */
const char *batch_decode(const uint8_t *bytes, size_t length, struct batch_room *room,
                         struct seqsync_batch *ret_batch);

/* XXH3-64 of the encoding, never 0. */
uint64_t batch_digest(const uint8_t *bytes, size_t length);

#endif
