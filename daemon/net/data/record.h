/*
 * Authenticated encryption of the messages of one data connection, after the record layer of
 * TLS 1.3 (RFC 8446, sections 5.2 to 5.5); docs/cluster/security.md has the design.
 *
 * A message is a header in the clear, followed by a trailer, and then its encrypted payload in
 * parts:
 *
 *     header | connection (8) | sequence (8) | payload tag (16) | header tag (16)
 *
 * Each tag is that of one record, with the bytes before it as associated data. The header's has no
 * plaintext, so a header is verified before it says where its payload is decrypted to.
 *
 * Keys are derived from a 32-byte secret by HKDF-Expand with SHA-512 and this, little-endian:
 *
 *     "seqsync data key" | stripe (1) | frames or acknowledgements (1) | connection (8) | epoch (8)
 *
 * The first 16 or 32 bytes are the key, and bytes 32 to 43 the IV. The epoch starts at 1 and
 * advances every 65,536 messages. The nonce of message n is the IV xor 2n for its header, and the
 * IV xor (2n + 1) for its payload.
 */
#ifndef SEQSYNC_NET_RECORD_H
#define SEQSYNC_NET_RECORD_H

#include "daemon/net/zmq/data_keys.h"

#include <openssl/types.h>
#include <zmq.h>

#define RECORD_TRAILER_BYTES 48
#define RECORD_IV_BYTES 12
/* The largest part, and so all that a connection can make libzmq hold before it is admitted. */
#define RECORD_PART_BYTES ((size_t)256 * 1024)
#define RECORD_PARTS_MAX (WIRE_BULK_CHUNK_BYTES / RECORD_PART_BYTES)
/* Messages under one key: at most 2^36 bytes, where RFC 8446 allows AES-GCM 2^38.5. */
#define RECORD_EPOCH_MESSAGES (UINT64_C(1) << 16)

/* One end of one connection. Zero is a valid state; one thread. */
struct record_state {
    EVP_CIPHER_CTX *cipher;
    uint8_t iv[RECORD_IV_BYTES];
    struct data_secret secret;
    struct data_connection connection;
    uint64_t sequence; /* of the next message that is sent, or the least that is accepted */
    uint64_t epoch;    /* of cipher, plus 1; 0 = it has no key */
};

void record_deinit(struct record_state *state);

/* --- sending --- */

/* Begins a connection, whose number this process has never used. */
void record_connect(struct record_state *state, const struct data_secret *secret,
                    const struct data_connection *connection);

/*
 * Encrypts @payload into @parts, which have its size together, and writes the trailer behind the
 * @header_bytes of @header. Every call uses new nonces, also for a retransmission and on failure.
 */
bool record_seal(struct record_state *state, uint8_t *header, size_t header_bytes,
                 const uint8_t *payload, zmq_msg_t *parts, uint32_t part_count);

/* --- receiving --- */

enum record_verdict {
    RECORD_VALID = 0,
    RECORD_OLD,    /* replayed, or overtaken by a later message or connection */
    RECORD_FORGED, /* altered, or made with another key */
};

/* Erases the keys of @state unless they are of the secret with @version. */
void record_expire(struct record_state *state, uint32_t version);

/* Verifies a header and its trailer. Only a valid one changes @state, whose connection names the
 * stripe and role. */
enum record_verdict record_verify(struct record_state *state, struct data_keys *keys, uint32_t node,
                                  const uint8_t *header, size_t header_bytes);

/* Decrypts the payload of the header that was verified last, in order, to wherever it goes. */
struct record_reader {
    struct record_state *state;
    const uint8_t *header;
    size_t header_bytes;
    zmq_msg_t *part;
    size_t offset; /* in that part */
    bool failed;
};

struct record_reader record_read_begin(struct record_state *state, const uint8_t *header,
                                       size_t header_bytes, zmq_msg_t *parts);
void record_read(struct record_reader *reader, uint8_t *to, size_t bytes);

/* After all of the payload was read: whether it is authentic. If not, it must not be used. */
bool record_read_end(struct record_reader *reader);

#endif
