/* Blocking requests to etcd's JSON gateway. One thread at a time. */
#ifndef SEQSYNC_CLUSTER_ETCD_GATEWAY_H
#define SEQSYNC_CLUSTER_ETCD_GATEWAY_H

#include "daemon/host/config.h"

#include <jansson.h>

#define GATEWAY_READ_MS 500
#define GATEWAY_WRITE_MS 1000 /* half a lease */
#define GATEWAY_WHY_MAX 384

struct gateway {
    const struct config *config;
    void *curl;
    uint32_t url;              /* in use; a failure moves on to the next */
    uint32_t failures;         /* in a row */
    char why[GATEWAY_WHY_MAX]; /* of the last one */
};

/* A key as etcd returned it; all zero if there is none. */
struct gateway_entry {
    char *value; /* the caller frees it; "" if it is no text */
    int64_t created;
    int64_t modified;
    int64_t lease;
};

/* Loads libcurl and borrows @config. Negative errno with gateway->why. */
int gateway_open(struct gateway *gateway, const struct config *config);
void gateway_close(struct gateway *gateway);

/* Posts @request, which it takes, to /v3/@path of one URL. NULL if the outcome is unknown. */
json_t *gateway_call(struct gateway *gateway, const char *path, json_t *request, long timeout_ms);

/* Makes a message that quotes etcd printable ASCII, in place. */
void gateway_clean(char *text);

/* Whether the URL in use answers a client without a certificate. */
bool gateway_admits_anyone(const struct gateway *gateway);

/* Parts of a transaction; keys are relative to [cluster] prefix. @target is "CREATE" or "MOD". */
json_t *gateway_equals(const struct gateway *gateway, const char *key, const char *target,
                       int64_t revision);
json_t *gateway_get(const struct gateway *gateway, const char *key);
json_t *gateway_put(const struct gateway *gateway, const char *key, const char *value,
                    int64_t lease);
json_t *gateway_delete(const struct gateway *gateway, const char *key);

bool gateway_succeeded(const json_t *answer);

/* The number @name of @object; 0 if it is absent. */
int64_t gateway_number(const json_t *object, const char *name);

/* The result of operation @index of a transaction. False if that was no read. */
bool gateway_entry(const json_t *answer, size_t index, struct gateway_entry *ret);

#endif
