#include "proto/bulk.h"

#include "proto/bytes.h"
#include "proto/wire.h"

#define BULK_MAGIC UINT32_C(0x31515153)     /* "SQQ1" */
#define BULK_ACK_MAGIC UINT32_C(0x31415153) /* "SQA1" */
#define BULK_VERSION 5
#define BULK_FLAGS_KNOWN ((uint32_t)(BULK_NONFINITE | BULK_MORE))

/* In the order of the bytes. */
enum {
    BYTES_FIXED = 4 + 1 + 1 + 2 + 2 + 1 + 2 + 4 + 4 + 4 + 4, /* magic .. session */
    BYTES_WIDE = 9 * 8,                                      /* job .. sequence */
    BYTES_ACK = 4 + 1 + 1 + 2 + 1 + 1 + 4 + 4 + 4 * 8,       /* magic .. received */
};
_Static_assert(BULK_HEADER_BYTES == BYTES_FIXED + BYTES_WIDE, "the fields fill the header");
_Static_assert(BULK_ACK_BYTES == BYTES_ACK, "the fields fill the acknowledgement");
_Static_assert(SEQSYNC_RANKS_MAX <= UINT16_MAX && SEQSYNC_NODES_MAX <= UINT16_MAX,
               "part and node have room for every rank and node");

void bulk_header_encode(const struct bulk_header *header, uint8_t bytes[BULK_HEADER_BYTES])
{
    uint8_t *at = bytes;

    bytes_put(&at, BULK_MAGIC, 4);
    bytes_put(&at, BULK_VERSION, 1);
    bytes_put(&at, header->kind, 1);
    bytes_put(&at, header->part, 2);
    bytes_put(&at, header->node, 2);
    bytes_put(&at, header->stripe, 1);
    bytes_put(&at, header->piece, 2);
    bytes_put(&at, header->flags, 4);
    bytes_put(&at, header->id, 4);
    bytes_put(&at, header->length, 4);
    bytes_put(&at, header->session, 4);
    bytes_put(&at, header->job, 8);
    bytes_put(&at, header->generation, 8);
    bytes_put(&at, header->step, 8);
    bytes_put(&at, header->incarnation, 8);
    bytes_put(&at, header->offset, 8);
    bytes_put(&at, header->total, 8);
    bytes_put(&at, (uint64_t)header->count, 8);
    bytes_put(&at, header->checksum, 8);
    bytes_put(&at, header->sequence, 8);
}

/* Limits of the fields; what is expected of a transfer is its receiver's to say. */
static const char *header_check(const struct bulk_header *header, size_t payload_length)
{
    if (header->kind == BULK_VOID && (header->length != 0 || header->total != 0)) {
        return "a void bulk frame that holds something";
    }
    const uint64_t ids = header->kind == BULK_COLLECT ? UINT64_C(1) << 32
                         : header->kind == BULK_KV || header->kind == BULK_RETURN ||
                                 header->kind == BULK_ASK || header->kind == BULK_FREE
                             ? SEQSYNC_EXCHANGES_MAX
                             : SEQSYNC_BUCKETS_MAX;
    const uint32_t parts = header->kind == BULK_PARTIAL || header->kind == BULK_RESULT
                               ? SEQSYNC_NODES_MAX
                               : SEQSYNC_RANKS_MAX;

    if (header->kind < BULK_KV || header->kind > BULK_FREE) {
        return "a bulk frame of no known kind";
    }
    if (header->id >= ids || header->part >= parts || header->node >= SEQSYNC_NODES_MAX ||
        header->count < 0 || (header->flags & ~BULK_FLAGS_KNOWN) != 0 ||
        header->stripe >= WIRE_BULK_STRIPES_MAX || header->sequence == 0) {
        return "a bulk header's id, part, node, count, flags, stripe or sequence are out of their "
               "limits";
    }
    if (header->length > WIRE_BULK_CHUNK_BYTES || header->length != payload_length) {
        return "a bulk payload of another length than its header says";
    }
    if (header->offset > header->total || header->length > header->total - header->offset) {
        return "a bulk payload beyond its transfer";
    }
    return NULL;
}

const char *bulk_header_decode(const uint8_t *bytes, size_t length, size_t payload_length,
                               struct bulk_header *ret)
{
    struct bulk_header header;
    const uint8_t *at = bytes;

    if (length != BULK_HEADER_BYTES) {
        return "a bulk header of another size";
    }
    if (bytes_get(&at, 4) != BULK_MAGIC || bytes_get(&at, 1) != BULK_VERSION) {
        return "not a bulk header of this version";
    }
    header.kind = (uint8_t)bytes_get(&at, 1);
    header.part = (uint16_t)bytes_get(&at, 2);
    header.node = (uint16_t)bytes_get(&at, 2);
    header.stripe = (uint8_t)bytes_get(&at, 1);
    header.piece = (uint16_t)bytes_get(&at, 2);
    header.flags = (uint32_t)bytes_get(&at, 4);
    header.id = (uint32_t)bytes_get(&at, 4);
    header.length = (uint32_t)bytes_get(&at, 4);
    header.session = (uint32_t)bytes_get(&at, 4);
    header.job = bytes_get(&at, 8);
    header.generation = bytes_get(&at, 8);
    header.step = bytes_get(&at, 8);
    header.incarnation = bytes_get(&at, 8);
    header.offset = bytes_get(&at, 8);
    header.total = bytes_get(&at, 8);
    header.count = (int64_t)bytes_get(&at, 8);
    header.checksum = bytes_get(&at, 8);
    header.sequence = bytes_get(&at, 8);
    const char *why = header_check(&header, payload_length);
    if (why == NULL) {
        *ret = header;
    }
    return why;
}

void bulk_ack_encode(const struct bulk_ack *ack, uint8_t bytes[BULK_ACK_BYTES])
{
    uint8_t *at = bytes;

    bytes_put(&at, BULK_ACK_MAGIC, 4);
    bytes_put(&at, BULK_VERSION, 1);
    bytes_put(&at, ack->stripe, 1);
    bytes_put(&at, ack->node, 2);
    bytes_put(&at, ack->damaged, 1);
    bytes_put(&at, ack->part, 1);
    bytes_put(&at, ack->session, 4);
    bytes_put(&at, ack->checksum, 4);
    bytes_put(&at, ack->incarnation, 8);
    bytes_put(&at, ack->sender, 8);
    bytes_put(&at, ack->cumulative, 8);
    bytes_put(&at, ack->received, 8);
}

const char *bulk_ack_decode(const uint8_t *bytes, size_t length, struct bulk_ack *ret)
{
    const uint8_t *at = bytes;
    struct bulk_ack ack;

    if (length != BULK_ACK_BYTES) {
        return "a bulk acknowledgement of another size";
    }
    if (bytes_get(&at, 4) != BULK_ACK_MAGIC || bytes_get(&at, 1) != BULK_VERSION) {
        return "not a bulk acknowledgement of this version";
    }
    ack.stripe = (uint8_t)bytes_get(&at, 1);
    ack.node = (uint16_t)bytes_get(&at, 2);
    ack.damaged = (uint8_t)bytes_get(&at, 1);
    ack.part = (uint8_t)bytes_get(&at, 1);
    ack.session = (uint32_t)bytes_get(&at, 4);
    ack.checksum = (uint32_t)bytes_get(&at, 4);
    ack.incarnation = bytes_get(&at, 8);
    ack.sender = bytes_get(&at, 8);
    ack.cumulative = bytes_get(&at, 8);
    ack.received = bytes_get(&at, 8);
    if (ack.stripe >= WIRE_BULK_STRIPES_MAX || ack.node >= SEQSYNC_NODES_MAX ||
        ack.damaged > BULK_ACK_BITS || ack.part == 0) {
        return "a bulk acknowledgement's stripe, node, damaged frame or part are out of their "
               "limits";
    }
    *ret = ack;
    return NULL;
}
