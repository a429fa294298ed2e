/*
 * The checksum with which a control message ends, see proto/peer.proto: it says whether the message
 * came as it was said. Any thread.
 */
#ifndef SEQSYNC_IO_PEER_SEAL_H
#define SEQSYNC_IO_PEER_SEAL_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define PEER_SEAL_BLANK 1 /* for the field while the message is encoded: 0 would be left out */

/* Writes it into the last bytes of an encoded message whose checksum was PEER_SEAL_BLANK. */
void peer_seal(uint8_t *bytes, size_t length);

/* Whether untrusted bytes end with their checksum. */
bool peer_seal_holds(const uint8_t *bytes, size_t length);

#endif
