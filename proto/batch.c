#include "proto/batch.h"

#include "proto/bytes.h"

#define XXH_INLINE_ALL
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#define BATCH_VERSION 2
#define BATCH_HEAD_BYTES 40
#define BATCH_SEQUENCE_BYTES 25
#define BATCH_SHAPE_BYTES 9
#define BATCH_RECTANGLE_BYTES 16
#define BATCH_BAND_BYTES 8u
#define BATCH_SHARE_BYTES 2u /* They come last, so the length gives their number. */
#define BATCH_WORKLOAD_BYTES 56u
#define BATCH_HAS_BANDS (UINT32_C(1) << 31)
#define BATCH_HAS_WORKLOAD (UINT32_C(1) << 30)
#define BATCH_HAS_SHARES (UINT32_C(1) << 29)
#define BATCH_FLAGS (BATCH_HAS_BANDS | BATCH_HAS_WORKLOAD | BATCH_HAS_SHARES)

_Static_assert(BATCH_BYTES_MAX >=
                   BATCH_HEAD_BYTES + BATCH_WORKLOAD_BYTES + SEQSYNC_RANKS_MAX * BATCH_SHARE_BYTES +
                       SEQSYNC_SEQUENCES_MAX *
                           (BATCH_SEQUENCE_BYTES + (SEQSYNC_SPACES_N - 2) * BATCH_SHAPE_BYTES) +
                       SEQSYNC_RECTANGLES_MAX * (BATCH_RECTANGLE_BYTES + BATCH_BAND_BYTES),
               "the bound holds");
_Static_assert(sizeof(struct seqsync_workload) == BATCH_WORKLOAD_BYTES, "it has no padding");
_Static_assert(SEQSYNC_TOKENS_MAX <= UINT32_MAX, "numbers of tokens fit 4 bytes");

const char batch_no_memory[] = "out of memory for the batch";
const char batch_other_shares[] = "the batch's share_count must be 0 or the world size";

/* Which optional lists there are: bit s for the masks of space s, and BATCH_FLAGS. */
static uint32_t lists_of(const struct seqsync_batch *batch)
{
    static const struct seqsync_workload none;
    uint32_t lists = batch->bands != NULL && batch->rectangle_count > 0 ? BATCH_HAS_BANDS : 0;

    lists |= memcmp(&batch->workload, &none, sizeof(none)) != 0 ? BATCH_HAS_WORKLOAD : 0;
    lists |= batch->share_count > 0 ? BATCH_HAS_SHARES : 0;
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        lists |= (uint32_t)(batch->masks[s] != NULL) << s;
    }
    return lists;
}

static size_t mask_lists(uint32_t lists)
{
    return (size_t)__builtin_popcount(lists & ~BATCH_FLAGS);
}

static size_t length_of(const struct seqsync_batch *batch, uint32_t lists)
{
    return BATCH_HEAD_BYTES + ((lists & BATCH_HAS_WORKLOAD) != 0 ? BATCH_WORKLOAD_BYTES : 0u) +
           batch->sequence_count * (BATCH_SEQUENCE_BYTES + BATCH_SHAPE_BYTES * mask_lists(lists)) +
           (size_t)batch->rectangle_count *
               (BATCH_RECTANGLE_BYTES + ((lists & BATCH_HAS_BANDS) != 0 ? BATCH_BAND_BYTES : 0u)) +
           (size_t)batch->share_count * BATCH_SHARE_BYTES;
}

size_t batch_bytes(const struct seqsync_batch *batch)
{
    return length_of(batch, lists_of(batch));
}

static int64_t band_clamp(int64_t side)
{
    return side < -SEQSYNC_TOKENS_MAX  ? -SEQSYNC_TOKENS_MAX
           : side > SEQSYNC_TOKENS_MAX ? SEQSYNC_TOKENS_MAX
                                       : side;
}

static void shape_put(uint8_t **at, const struct seqsync_mask_shape *shape)
{
    bytes_put(at, (uint64_t)shape->window_left, 4);
    bytes_put(at, (uint64_t)shape->window_right, 4);
    bytes_put(at, shape->mask, 1);
}

static void shape_get(const uint8_t **at, struct seqsync_mask_shape *ret)
{
    memset(ret, 0, sizeof(*ret));
    ret->window_left = (int64_t)bytes_get(at, 4);
    ret->window_right = (int64_t)bytes_get(at, 4);
    ret->mask = (uint32_t)bytes_get(at, 1);
}

static void workload_put(uint8_t **at, const struct seqsync_workload *workload)
{
    bytes_put(at, (uint64_t)workload->rank_rate, 8);
    bytes_put(at, (uint64_t)workload->link_rate, 8);
    bytes_put(at, (uint64_t)workload->token_work, 8);
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        bytes_put(at, workload->layers[s], 4);
    }
    bytes_put(at, workload->heads, 4);
    bytes_put(at, workload->heads_kv, 4);
    bytes_put(at, workload->head_dim, 4);
    bytes_put(at, workload->element_bytes, 4);
}

static void workload_get(const uint8_t **at, struct seqsync_workload *ret)
{
    ret->rank_rate = (int64_t)bytes_get(at, 8);
    ret->link_rate = (int64_t)bytes_get(at, 8);
    ret->token_work = (int64_t)bytes_get(at, 8);
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        ret->layers[s] = (uint32_t)bytes_get(at, 4);
    }
    ret->heads = (uint32_t)bytes_get(at, 4);
    ret->heads_kv = (uint32_t)bytes_get(at, 4);
    ret->head_dim = (uint32_t)bytes_get(at, 4);
    ret->element_bytes = (uint32_t)bytes_get(at, 4);
}

size_t batch_encode(const struct seqsync_batch *batch, uint8_t *ret_bytes)
{
    uint8_t *at = ret_bytes;
    const uint32_t lists = lists_of(batch);

    bytes_put(&at, BATCH_VERSION, 4);
    bytes_put(&at, batch->sequence_count, 4);
    bytes_put(&at, batch->placement, 4);
    /* A batch without context needs no role: one encoding for all who give none. */
    bytes_put(&at, batch->context_role != 0 ? batch->context_role : SEQSYNC_SHARDED, 4);
    bytes_put(&at, batch->rectangle_count, 4);
    bytes_put(&at, lists, 4);
    bytes_put(&at, batch->seed, 8);
    bytes_put(&at, batch->content_digest, 8);
    if ((lists & BATCH_HAS_WORKLOAD) != 0) {
        workload_put(&at, &batch->workload);
    }
    for (uint32_t i = 0; i < batch->sequence_count; i++) {
        const struct seqsync_sequence *sequence = &batch->sequences[i];
        const struct seqsync_mask_shape own = batch_shape_of(sequence);
        bytes_put(&at, (uint64_t)sequence->tokens, 4);
        bytes_put(&at, (uint64_t)sequence->context_tokens, 4);
        bytes_put(&at, sequence->sample_id, 8);
        shape_put(&at, &own);
    }
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        for (uint32_t i = 0; batch->masks[s] != NULL && i < batch->sequence_count; i++) {
            shape_put(&at, &batch->masks[s][i]);
        }
    }
    for (uint32_t i = 0; i < batch->rectangle_count; i++) {
        bytes_put(&at, (uint64_t)batch->rectangles[i].q_first, 4);
        bytes_put(&at, (uint64_t)batch->rectangles[i].q_end, 4);
        bytes_put(&at, (uint64_t)batch->rectangles[i].k_first, 4);
        bytes_put(&at, (uint64_t)batch->rectangles[i].k_end, 4);
    }
    for (uint32_t i = 0; batch->bands != NULL && i < batch->rectangle_count; i++) {
        bytes_put(&at, (uint64_t)band_clamp(batch->bands[i].low), 4);
        bytes_put(&at, (uint64_t)band_clamp(batch->bands[i].high), 4);
    }
    for (uint32_t i = 0; i < batch->share_count; i++) {
        bytes_put(&at, batch->shares[i], BATCH_SHARE_BYTES);
    }
    return (size_t)(at - ret_bytes);
}

void batch_room_clear(struct batch_room *room)
{
    free(room->sequences);
    room->sequences = NULL;
}

/* What follows the head, whose counts have been checked against the length. */
static const char *lists_get(const uint8_t *at, uint32_t lists, struct batch_room *room,
                             struct seqsync_batch *batch)
{
    const size_t count = batch->sequence_count;
    const size_t band_count = (lists & BATCH_HAS_BANDS) != 0 ? batch->rectangle_count : 0;

    batch_room_clear(room);
    room->sequences =
        malloc(count * sizeof(struct seqsync_sequence) +
               count * mask_lists(lists) * sizeof(struct seqsync_mask_shape) +
               batch->rectangle_count * sizeof(struct seqsync_rectangle) +
               band_count * sizeof(struct seqsync_band) + batch->share_count * sizeof(uint32_t));
    if (room->sequences == NULL) {
        return batch_no_memory;
    }
    batch->sequences = room->sequences;
    for (size_t i = 0; i < count; i++) {
        struct seqsync_sequence *sequence = &room->sequences[i];
        struct seqsync_mask_shape own;
        memset(sequence, 0, sizeof(*sequence));
        sequence->tokens = (int64_t)bytes_get(&at, 4);
        sequence->context_tokens = (int64_t)bytes_get(&at, 4);
        sequence->sample_id = bytes_get(&at, 8);
        shape_get(&at, &own);
        sequence->window_left = own.window_left;
        sequence->window_right = own.window_right;
        sequence->mask = own.mask;
    }
    struct seqsync_mask_shape *masks = (void *)(room->sequences + count);
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        batch->masks[s] = (lists >> s & 1) != 0 ? masks : NULL;
        for (size_t i = 0; batch->masks[s] != NULL && i < count; i++) {
            shape_get(&at, masks++);
        }
    }
    struct seqsync_rectangle *rectangles = (void *)masks;
    for (uint32_t i = 0; i < batch->rectangle_count; i++) {
        rectangles[i].q_first = (int64_t)bytes_get(&at, 4);
        rectangles[i].q_end = (int64_t)bytes_get(&at, 4);
        rectangles[i].k_first = (int64_t)bytes_get(&at, 4);
        rectangles[i].k_end = (int64_t)bytes_get(&at, 4);
        batch->rectangles = rectangles;
    }
    struct seqsync_band *bands = (void *)(rectangles + batch->rectangle_count);
    for (size_t i = 0; i < band_count; i++) {
        bands[i].low = (int32_t)bytes_get(&at, 4);
        bands[i].high = (int32_t)bytes_get(&at, 4);
        batch->bands = bands;
        if (bands[i].low != band_clamp(bands[i].low) ||
            bands[i].high != band_clamp(bands[i].high)) {
            return "an encoded band is not clamped";
        }
    }
    uint32_t *shares = (void *)(bands + band_count);
    for (uint32_t i = 0; i < batch->share_count; i++) {
        shares[i] = (uint32_t)bytes_get(&at, BATCH_SHARE_BYTES);
        batch->shares = shares;
    }
    return NULL;
}

const char *batch_decode(const uint8_t *bytes, size_t length, struct batch_room *room,
                         struct seqsync_batch *ret_batch)
{
    const uint8_t *at = bytes;
    struct seqsync_batch batch = {.size = sizeof(batch)};

    if (length < BATCH_HEAD_BYTES) {
        return "a batch is truncated";
    }
    if (bytes_get(&at, 4) != BATCH_VERSION) {
        return "a batch of another version";
    }
    batch.sequence_count = (uint32_t)bytes_get(&at, 4);
    batch.placement = (uint32_t)bytes_get(&at, 4);
    batch.context_role = (uint32_t)bytes_get(&at, 4);
    batch.rectangle_count = (uint32_t)bytes_get(&at, 4);
    const uint32_t lists = (uint32_t)bytes_get(&at, 4);
    batch.seed = bytes_get(&at, 8);
    batch.content_digest = bytes_get(&at, 8);
    if ((lists & ~BATCH_FLAGS) >> SEQSYNC_SPACES_N != 0) {
        return "a batch has masks of a space that there is not";
    }
    if ((lists & BATCH_HAS_SHARES) != 0) {
        const size_t count = (length - length_of(&batch, lists)) / BATCH_SHARE_BYTES;
        if (count < 1 || count > SEQSYNC_RANKS_MAX) {
            return "a batch's length does not fit its shares";
        }
        batch.share_count = (uint32_t)count;
    }
    if (batch.sequence_count < 1 || batch.sequence_count > SEQSYNC_SEQUENCES_MAX ||
        batch.rectangle_count > SEQSYNC_RECTANGLES_MAX ||
        ((lists & BATCH_HAS_BANDS) != 0 && batch.rectangle_count == 0) ||
        length != length_of(&batch, lists)) {
        return "a batch's length does not fit its sequence_count and rectangle_count";
    }
    if ((lists & BATCH_HAS_WORKLOAD) != 0) {
        workload_get(&at, &batch.workload);
        if ((lists_of(&batch) & BATCH_HAS_WORKLOAD) == 0) {
            return "an encoded workload is all zero";
        }
    }
    const char *why = lists_get(at, lists, room, &batch);
    if (why == NULL) {
        why = batch_check(&batch, &room->why);
    }
    if (why == NULL && batch.context_role == 0) {
        why = "an encoded batch without its context_role";
    }
    if (why == NULL) {
        *ret_batch = batch;
    }
    return why;
}

uint64_t batch_digest(const uint8_t *bytes, size_t length)
{
    const uint64_t digest = XXH3_64bits(bytes, length);

    return digest != 0 ? digest : 1;
}
