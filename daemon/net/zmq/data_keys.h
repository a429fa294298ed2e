/*
 * The secrets of the data connections; docs/cluster/security.md has the design.
 *
 * When a peer comes up, this node draws a secret for the data that it will receive from that peer,
 * and sends it over the CURVE control connection. A sender numbers its connections, and derives
 * from secret and number the keys of one connection and a password that admits it once. Any thread.
 */
#ifndef SEQSYNC_NET_DATA_KEYS_H
#define SEQSYNC_NET_DATA_KEYS_H

#include "proto/wire.h"

#include <stdbool.h>

#define DATA_DERIVED_BYTES 64
/* Set in a connection's number if it uses ChaCha20-Poly1305 instead of AES-128-GCM. */
#define DATA_CHACHA UINT64_C(1)

struct data_keys;

enum data_direction { DATA_INBOUND, DATA_OUTBOUND };

/* A stripe has a connection of each role to each peer. */
enum data_role { DATA_FRAMES, DATA_ACKS, DATA_ROLES_N };

struct data_secret {
    uint8_t bytes[WIRE_DATA_SECRET_BYTES];
    uint32_t version; /* differs from that of every earlier one here; 0 = there is none */
    bool aes;         /* inbound: this node has AES instructions; outbound: both nodes have */
};

struct data_connection {
    uint64_t number; /* ascending for a stripe and role, and never used twice by a process */
    uint8_t stripe;
    uint8_t role;
};

/* NULL without memory. */
struct data_keys *data_keys_new(uint32_t node_count);
void data_keys_free(struct data_keys *keys);

/* Draws the inbound secret of @node anew, to be sent to it. Negative errno. */
int data_keys_offer(struct data_keys *keys, uint32_t node, struct data_secret *ret);

/* @node has sent its secret. */
void data_keys_take(struct data_keys *keys, uint32_t node,
                    const uint8_t bytes[WIRE_DATA_SECRET_BYTES], bool aes);

/* The name of the cipher for a peer that has AES instructions, or not. */
const char *data_keys_cipher(bool aes);

/* Erases both secrets of a peer that is lost. */
void data_keys_forget(struct data_keys *keys, uint32_t node);

uint32_t data_keys_version(struct data_keys *keys, uint32_t node, enum data_direction direction);
void data_keys_get(struct data_keys *keys, uint32_t node, enum data_direction direction,
                   struct data_secret *ret);

/* The key material of @connection's records in @epoch. False if OpenSSL fails. */
bool data_keys_derive(const struct data_secret *secret, const struct data_connection *connection,
                      uint64_t epoch, uint8_t ret[DATA_DERIVED_BYTES]);

/* Before bind and connect: ZeroMQ's PLAIN mechanism, which costs nothing after the handshake.
 * Negative errno. */
int data_keys_apply_server(void *socket);
int data_keys_apply_client(void *socket, const struct data_secret *secret, uint32_t own_node,
                           const struct data_connection *connection);

/* For the ZAP handler: the node whose new connection has these credentials, or -1. */
int32_t data_keys_admit(struct data_keys *keys, const uint8_t *user, size_t user_bytes,
                        const uint8_t *password, size_t password_bytes);

#endif
