#include "daemon/net/zmq/data_keys.h"

#include "daemon/base/err.h"
#include "daemon/net/zmq/zap.h"
#include "proto/bytes.h"

#include <openssl/crypto.h>
#include <openssl/hmac.h>
#include <openssl/rand.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/auxv.h>
#include <zmq.h>

#define USER_BYTES 12 /* node, stripe, role, number */
#define PASSWORD_BYTES 32
#define LABEL_BYTES 16

struct data_peer {
    struct data_secret secrets[2];
    atomic_uint versions[2]; /* theirs, to be read without the lock */
    uint64_t admitted[WIRE_BULK_STRIPES_MAX][DATA_ROLES_N]; /* the last connection's number */
};

struct data_keys {
    pthread_mutex_t lock;
    uint32_t node_count;
    uint32_t last_version;
    struct data_peer peers[];
};

static bool has_aes(void)
{
#if defined(__x86_64__)
    return __builtin_cpu_supports("aes") && __builtin_cpu_supports("pclmul");
#elif defined(__aarch64__)
    return (getauxval(AT_HWCAP) & (HWCAP_AES | HWCAP_PMULL)) == (HWCAP_AES | HWCAP_PMULL);
#else
    return false;
#endif
}

struct data_keys *data_keys_new(uint32_t node_count)
{
    struct data_keys *keys = calloc(1, sizeof(*keys) + node_count * sizeof(keys->peers[0]));

    if (keys != NULL) {
        pthread_mutex_init(&keys->lock, NULL);
        keys->node_count = node_count;
    }
    return keys;
}

void data_keys_free(struct data_keys *keys)
{
    if (keys != NULL) {
        pthread_mutex_destroy(&keys->lock);
        OPENSSL_cleanse(keys->peers, keys->node_count * sizeof(keys->peers[0]));
        free(keys);
    }
}

/* Erases the secret if @bytes is NULL. */
static void replace(struct data_keys *keys, uint32_t node, enum data_direction direction,
                    const uint8_t *bytes, bool aes)
{
    struct data_peer *peer = &keys->peers[node];
    struct data_secret *secret = &peer->secrets[direction];

    pthread_mutex_lock(&keys->lock);
    OPENSSL_cleanse(secret, sizeof(*secret));
    if (bytes != NULL) {
        memcpy(secret->bytes, bytes, sizeof(secret->bytes));
        secret->version = ++keys->last_version;
        secret->aes = aes;
    }
    if (direction == DATA_INBOUND) {
        memset(peer->admitted, 0, sizeof(peer->admitted));
    }
    atomic_store(&peer->versions[direction], secret->version);
    pthread_mutex_unlock(&keys->lock);
}

int data_keys_offer(struct data_keys *keys, uint32_t node, struct data_secret *ret)
{
    const bool drawn = RAND_priv_bytes(ret->bytes, sizeof(ret->bytes)) == 1;

    ret->aes = has_aes();
    replace(keys, node, DATA_INBOUND, drawn ? ret->bytes : NULL, ret->aes);
    return drawn ? 0 : err_origin(-EIO);
}

void data_keys_take(struct data_keys *keys, uint32_t node,
                    const uint8_t bytes[WIRE_DATA_SECRET_BYTES], bool aes)
{
    replace(keys, node, DATA_OUTBOUND, bytes, aes && has_aes());
}

const char *data_keys_cipher(bool aes)
{
    return aes && has_aes() ? "AES-128-GCM" : "ChaCha20-Poly1305";
}

void data_keys_forget(struct data_keys *keys, uint32_t node)
{
    replace(keys, node, DATA_INBOUND, NULL, false);
    replace(keys, node, DATA_OUTBOUND, NULL, false);
}

uint32_t data_keys_version(struct data_keys *keys, uint32_t node, enum data_direction direction)
{
    return atomic_load(&keys->peers[node].versions[direction]);
}

void data_keys_get(struct data_keys *keys, uint32_t node, enum data_direction direction,
                   struct data_secret *ret)
{
    pthread_mutex_lock(&keys->lock);
    *ret = keys->peers[node].secrets[direction];
    pthread_mutex_unlock(&keys->lock);
}

/* HKDF-Expand (RFC 5869) with SHA-512, of one block. The secret is uniformly random. */
static bool expand(const struct data_secret *secret, const char label[LABEL_BYTES + 1],
                   const struct data_connection *connection, uint64_t epoch,
                   uint8_t ret[DATA_DERIVED_BYTES])
{
    uint8_t info[LABEL_BYTES + 19];
    uint8_t *at = info + LABEL_BYTES;

    memcpy(info, label, LABEL_BYTES);
    bytes_put(&at, connection->stripe, 1);
    bytes_put(&at, connection->role, 1);
    bytes_put(&at, connection->number, 8);
    bytes_put(&at, epoch, 8);
    bytes_put(&at, 1, 1);
    return secret->version != 0 && HMAC(EVP_sha512(), secret->bytes, sizeof(secret->bytes), info,
                                        sizeof(info), ret, NULL) != NULL;
}

bool data_keys_derive(const struct data_secret *secret, const struct data_connection *connection,
                      uint64_t epoch, uint8_t ret[DATA_DERIVED_BYTES])
{
    return expand(secret, "seqsync data key", connection, epoch, ret);
}

static bool password_of(const struct data_secret *secret, const struct data_connection *connection,
                        uint8_t ret[DATA_DERIVED_BYTES])
{
    return expand(secret, "seqsync password", connection, 0, ret);
}

int data_keys_apply_server(void *socket)
{
    const int one = 1;

    return zmq_setsockopt(socket, ZMQ_PLAIN_SERVER, &one, sizeof(one)) == 0 &&
                   zmq_setsockopt(socket, ZMQ_ZAP_DOMAIN, ZAP_DOMAIN, strlen(ZAP_DOMAIN)) == 0
               ? 0
               : err_origin(-zmq_errno());
}

int data_keys_apply_client(void *socket, const struct data_secret *secret, uint32_t own_node,
                           const struct data_connection *connection)
{
    uint8_t password[DATA_DERIVED_BYTES];
    uint8_t user[USER_BYTES];
    uint8_t *at = user;

    bytes_put(&at, own_node, 2);
    bytes_put(&at, connection->stripe, 1);
    bytes_put(&at, connection->role, 1);
    bytes_put(&at, connection->number, 8);
    if (!password_of(secret, connection, password)) {
        return err_origin(-EIO);
    }
    return zmq_setsockopt(socket, ZMQ_PLAIN_USERNAME, user, sizeof(user)) == 0 &&
                   zmq_setsockopt(socket, ZMQ_PLAIN_PASSWORD, password, PASSWORD_BYTES) == 0
               ? 0
               : err_origin(-zmq_errno());
}

int32_t data_keys_admit(struct data_keys *keys, const uint8_t *user, size_t user_bytes,
                        const uint8_t *password, size_t password_bytes)
{
    uint8_t expected[DATA_DERIVED_BYTES];
    struct data_connection connection;

    if (user_bytes != USER_BYTES || password_bytes != PASSWORD_BYTES) {
        return -1;
    }
    const uint32_t node = (uint32_t)bytes_get(&user, 2);
    connection.stripe = (uint8_t)bytes_get(&user, 1);
    connection.role = (uint8_t)bytes_get(&user, 1);
    connection.number = bytes_get(&user, 8);
    if (node >= keys->node_count || connection.stripe >= WIRE_BULK_STRIPES_MAX ||
        connection.role >= DATA_ROLES_N) {
        return -1;
    }
    pthread_mutex_lock(&keys->lock);
    uint64_t *admitted = &keys->peers[node].admitted[connection.stripe][connection.role];
    const bool valid =
        connection.number > *admitted &&
        password_of(&keys->peers[node].secrets[DATA_INBOUND], &connection, expected) &&
        CRYPTO_memcmp(expected, password, PASSWORD_BYTES) == 0;
    *admitted = valid ? connection.number : *admitted;
    pthread_mutex_unlock(&keys->lock);
    return valid ? (int32_t)node : -1;
}
