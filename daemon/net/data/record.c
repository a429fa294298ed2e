#include "daemon/net/data/record.h"

#include "proto/bytes.h"

#include <openssl/evp.h>
#include <string.h>

#define NUMBERS_BYTES 16 /* connection and sequence */
#define TAG_BYTES 16
#define KEY_BYTES_MAX 32

enum record_kind { RECORD_HEADER, RECORD_PAYLOAD };

void record_deinit(struct record_state *state)
{
    EVP_CIPHER_CTX_free(state->cipher);
    OPENSSL_cleanse(state, sizeof(*state));
}

/* Gives the cipher the key of message @sequence. */
static bool use_key(struct record_state *state, uint64_t sequence, bool encrypts)
{
    const uint64_t epoch = sequence / RECORD_EPOCH_MESSAGES + 1;
    uint8_t derived[DATA_DERIVED_BYTES];

    if (epoch == state->epoch) {
        return true;
    }
    state->cipher = state->cipher != NULL ? state->cipher : EVP_CIPHER_CTX_new();
    const EVP_CIPHER *type =
        (state->connection.number & DATA_CHACHA) != 0 ? EVP_chacha20_poly1305() : EVP_aes_128_gcm();
    const bool done = state->cipher != NULL &&
                      data_keys_derive(&state->secret, &state->connection, epoch, derived) &&
                      EVP_CipherInit_ex(state->cipher, type, NULL, derived, NULL, encrypts) == 1;
    if (done) {
        memcpy(state->iv, derived + KEY_BYTES_MAX, RECORD_IV_BYTES);
    }
    OPENSSL_cleanse(derived, sizeof(derived));
    state->epoch = done ? epoch : 0;
    return done;
}

static size_t tag_offset(size_t header_bytes, enum record_kind kind)
{
    return header_bytes + NUMBERS_BYTES + (kind == RECORD_HEADER ? TAG_BYTES : 0);
}

/* The nonce is the IV xor the record's number, as in RFC 8446, section 5.3. */
static bool begin(const struct record_state *state, uint64_t sequence, enum record_kind kind,
                  const uint8_t *header, size_t header_bytes)
{
    const uint64_t number = 2 * sequence + kind;
    uint8_t nonce[RECORD_IV_BYTES];
    int length = 0;

    memcpy(nonce, state->iv, sizeof(nonce));
    for (size_t i = 0; i < sizeof(number); i++) {
        nonce[sizeof(nonce) - 1 - i] ^= (uint8_t)(number >> (8 * i));
    }
    return EVP_CipherInit_ex(state->cipher, NULL, NULL, NULL, nonce, -1) == 1 &&
           EVP_CipherUpdate(state->cipher, NULL, &length, header,
                            (int)tag_offset(header_bytes, kind)) == 1;
}

static bool transform(const struct record_state *state, uint8_t *to, const uint8_t *from,
                      size_t bytes)
{
    int length = 0;

    return bytes == 0 || (EVP_CipherUpdate(state->cipher, to, &length, from, (int)bytes) == 1 &&
                          (size_t)length == bytes);
}

/* ---- sending ---- */

static bool put_tag(const struct record_state *state, uint8_t *tag)
{
    uint8_t nothing[TAG_BYTES];
    int length = 0;

    return EVP_CipherFinal_ex(state->cipher, nothing, &length) == 1 &&
           EVP_CIPHER_CTX_ctrl(state->cipher, EVP_CTRL_AEAD_GET_TAG, TAG_BYTES, tag) == 1;
}

void record_connect(struct record_state *state, const struct data_secret *secret,
                    const struct data_connection *connection)
{
    record_deinit(state);
    state->secret = *secret;
    state->connection = *connection;
}

bool record_seal(struct record_state *state, uint8_t *header, size_t header_bytes,
                 const uint8_t *payload, zmq_msg_t *parts, uint32_t part_count)
{
    const uint64_t sequence = state->sequence++;
    uint8_t *at = header + header_bytes;

    bytes_put(&at, state->connection.number, 8);
    bytes_put(&at, sequence, 8);
    bool done = use_key(state, sequence, /* encrypts= */ true) &&
                begin(state, sequence, RECORD_PAYLOAD, header, header_bytes);
    for (uint32_t i = 0; i < part_count && done; i++) {
        done = transform(state, zmq_msg_data(&parts[i]), payload, zmq_msg_size(&parts[i]));
        payload += zmq_msg_size(&parts[i]);
    }
    return done && put_tag(state, header + tag_offset(header_bytes, RECORD_PAYLOAD)) &&
           begin(state, sequence, RECORD_HEADER, header, header_bytes) &&
           put_tag(state, header + tag_offset(header_bytes, RECORD_HEADER));
}

/* ---- receiving ---- */

static bool tag_holds(const struct record_state *state, const uint8_t *tag)
{
    uint8_t copy[TAG_BYTES];
    int length = 0;

    memcpy(copy, tag, sizeof(copy));
    return EVP_CIPHER_CTX_ctrl(state->cipher, EVP_CTRL_AEAD_SET_TAG, TAG_BYTES, copy) == 1 &&
           EVP_CipherFinal_ex(state->cipher, copy, &length) == 1;
}

static bool header_holds(struct record_state *state, uint64_t sequence, const uint8_t *header,
                         size_t header_bytes)
{
    return use_key(state, sequence, /* encrypts= */ false) &&
           begin(state, sequence, RECORD_HEADER, header, header_bytes) &&
           tag_holds(state, header + tag_offset(header_bytes, RECORD_HEADER));
}

void record_expire(struct record_state *state, uint32_t version)
{
    const struct data_connection connection = {.stripe = state->connection.stripe,
                                               .role = state->connection.role};

    if (state->secret.version != 0 && state->secret.version != version) {
        record_deinit(state);
        state->connection = connection;
    }
}

enum record_verdict record_verify(struct record_state *state, struct data_keys *keys, uint32_t node,
                                  const uint8_t *header, size_t header_bytes)
{
    const uint8_t *at = header + header_bytes;
    const uint64_t connection = bytes_get(&at, 8);
    const uint64_t sequence = bytes_get(&at, 8);
    struct record_state next = {.connection = state->connection};

    if (sequence > UINT64_MAX / 2) {
        return RECORD_FORGED;
    }
    /* Whether secret and connection are the known ones is decided on one copy of the secret. */
    data_keys_get(keys, node, DATA_INBOUND, &next.secret);
    const bool same_secret = next.secret.version == state->secret.version;
    const bool same = same_secret && connection == state->connection.number;
    enum record_verdict verdict = RECORD_OLD;
    next.connection.number = connection;
    const bool is_new =
        same ? sequence >= state->sequence : !same_secret || connection > state->connection.number;
    if (is_new && next.secret.version != 0) {
        verdict = header_holds(same ? state : &next, sequence, header, header_bytes)
                      ? RECORD_VALID
                      : RECORD_FORGED;
    }
    if (verdict == RECORD_VALID && !same) {
        record_deinit(state);
        *state = next;
        next.cipher = NULL;
    }
    if (verdict == RECORD_VALID) {
        state->sequence = sequence + 1;
    }
    record_deinit(&next);
    return verdict;
}

struct record_reader record_read_begin(struct record_state *state, const uint8_t *header,
                                       size_t header_bytes, zmq_msg_t *parts)
{
    return (struct record_reader){
        .state = state,
        .header = header,
        .header_bytes = header_bytes,
        .part = parts,
        .failed = !begin(state, state->sequence - 1, RECORD_PAYLOAD, header, header_bytes)};
}

void record_read(struct record_reader *reader, uint8_t *to, size_t bytes)
{
    while (bytes > 0 && !reader->failed) {
        const size_t left = zmq_msg_size(reader->part) - reader->offset;
        const size_t n = left < bytes ? left : bytes;
        const uint8_t *from = zmq_msg_data(reader->part);
        reader->failed = !transform(reader->state, to, from + reader->offset, n);
        to += n;
        bytes -= n;
        reader->offset = n == left ? 0 : reader->offset + n;
        reader->part += n == left;
    }
}

bool record_read_end(struct record_reader *reader)
{
    return !reader->failed &&
           tag_holds(reader->state,
                     reader->header + tag_offset(reader->header_bytes, RECORD_PAYLOAD));
}
