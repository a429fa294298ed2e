/*
 * A worker's message that is longer than a datagram travels as consecutive fragments. Each has a
 * header of three 32-bit little-endian words (0, the message's length, the fragment's offset),
 * followed by its bytes. No protobuf message starts with a zero byte, so short messages need no
 * header.
 */
#ifndef SEQSYNC_PROTO_FRAGMENT_H
#define SEQSYNC_PROTO_FRAGMENT_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* A message that is being reassembled. All zero: there is none. */
struct fragments {
    uint8_t *bytes; /* [length] */
    size_t length;
    size_t received;
};

/*
 * Writes the fragment of @message[length] that starts at *@offset to
 * @ret_datagram[WIRE_WORKER_FRAME_MAX], advances *@offset and returns the datagram's length.
 */
size_t fragment_encode(const uint8_t *message, size_t length, size_t *offset,
                       uint8_t *ret_datagram);

/* Whether a datagram of at least one byte is a fragment. */
static inline bool fragment_is(const uint8_t *datagram)
{
    return datagram[0] == 0;
}

/*
 * Appends an untrusted fragment. The message is complete when `received` equals `length`. Returns
 * 0, -ENOMEM, or -EBADMSG if the fragment is malformed or is not the next one.
 */
int fragments_add(struct fragments *fragments, const uint8_t *datagram, size_t length);

/* Frees the message, complete or not. */
void fragments_clear(struct fragments *fragments);

#endif
