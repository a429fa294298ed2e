/*
 * Frames of the bulk plane. A data frame is a ZeroMQ message of two parts, this header and the
 * payload; an acknowledgement is a message of one part. Little endian, fixed size, no protobuf:
 * they are on the path of every byte.
 *
 * Data frames are counted: (incarnation of the sender, session, stripe, sequence), sequence from 1
 * without gaps. A session ends when the sender gives up what is under way to that peer. The
 * receiver acknowledges what it has taken, so that what a reconnect lost or the wire damaged is
 * sent again, and what comes twice is known.
 */
#ifndef SEQSYNC_PROTO_BULK_H
#define SEQSYNC_PROTO_BULK_H

#include <stddef.h>
#include <stdint.h>

#define BULK_HEADER_BYTES 101
#define BULK_ACK_BYTES 50
#define BULK_ACK_BITS 64 /* frames beyond the cumulative one that an acknowledgement can name */

enum bulk_kind {
    BULK_KV = 1, /* id = exchange, part = holder rank; offset into the holder's region of the inbox,
                    K then V */
    BULK_RETURN =
        2, /* id = exchange, part = holder rank; a node's partial dK/dV, laid out like BULK_KV */
    BULK_PARTIAL = 3, /* id = bucket, part = receiver; a partial sum of what that covers or owns */
    BULK_RESULT = 4,  /* id = bucket, part = sender; what is finished of what that covers or owns */
    BULK_VOID = 5,    /* nothing: in place of a frame whose transfer was cancelled */
    BULK_COLLECT =
        6,         /* id = the receiver's own number of a collective; part = enum of
                      collect_wire.c, piece = place in a window, step = 1 + number of the piece */
    BULK_ASK = 7,  /* id = exchange, part = holder rank: nothing but a wish for its BULK_KV, count =
                      2 x round, + 1 if dK/dV will come back for it */
    BULK_FREE = 8, /* id = transient exchange, piece = round % 2, no payload: the sender has
                      finished the round; count = what it did in it */
};

enum bulk_flag {
    BULK_NONFINITE = (1 << 0), /* the transfer holds non-finite values */
    BULK_MORE = (1 << 1),      /* another frame follows: one acknowledgement will do for both */
};

struct bulk_header {
    uint64_t job;
    uint64_t generation;
    uint64_t step;
    uint64_t incarnation; /* of the sending daemon */
    uint64_t offset;      /* of the payload in the transfer, bytes */
    uint64_t total;       /* bytes of the transfer */
    uint64_t checksum;    /* XXH3-64 of this header with that of the payload here */
    uint64_t sequence;    /* see above */
    int64_t count;        /* BULK_PARTIAL, BULK_RESULT: the count that goes with the sum */
    uint32_t id;
    uint32_t length; /* payload bytes */
    uint16_t part;
    uint16_t node;  /* sender */
    uint32_t flags; /* enum bulk_flag */
    uint32_t session;
    uint8_t stripe;
    uint8_t kind;   /* enum bulk_kind */
    uint16_t piece; /* BULK_PARTIAL, BULK_RESULT: of the bucket */
};

void bulk_header_encode(const struct bulk_header *header, uint8_t bytes[BULK_HEADER_BYTES]);

/* Decodes untrusted bytes. NULL, or a static sentence: magic, version, kind, offset + length beyond
 * total. */
const char *bulk_header_decode(const uint8_t *bytes, size_t length, size_t payload_length,
                               struct bulk_header *ret);

/* What a node has received on one stripe from another. With sender = 0 it is a heartbeat, and
 * cumulative is the number of stripes that the node has. */
struct bulk_ack {
    uint64_t incarnation; /* of the node that acknowledges */
    uint64_t sender;      /* incarnation of the node whose frames these are */
    uint64_t cumulative;  /* all frames up to this one have been received */
    uint64_t received;    /* bit i: so has frame cumulative + 1 + i */
    uint32_t session;
    uint32_t checksum; /* low half of the XXH3-64 of these bytes with 0 here */
    uint16_t node;     /* that acknowledges */
    uint8_t stripe;
    uint8_t
        damaged; /* 1 + the offset from cumulative + 1 of a frame whose checksum failed, 0 = none */
    uint8_t part; /* of this node's port that the sender had since the last one: 1 .. 255 = alone */
};

void bulk_ack_encode(const struct bulk_ack *ack, uint8_t bytes[BULK_ACK_BYTES]);

/* Decodes untrusted bytes. NULL, or a static sentence. */
const char *bulk_ack_decode(const uint8_t *bytes, size_t length, struct bulk_ack *ret);

#endif
