/* What curve.c keeps; for it and for the test that lets the handler die. */
#ifndef SEQSYNC_IO_CURVE_PRIVATE_H
#define SEQSYNC_IO_CURVE_PRIVATE_H

#include "daemon/net/zmq/curve.h"
#include "daemon/net/zmq/zap.h"

#include <pthread.h>

#define CURVE_MISSES_MAX 3

struct curve {
    struct curve_config config;
    char secret[CURVE_KEY_BYTES];
    char public[CURVE_KEY_BYTES];
    struct zap *zap;
    struct data_keys *data_keys;
    /* the watch */
    uv_async_t *async; /* NULL = not started */
    pthread_t watcher;
    pthread_mutex_t lock; /* of stopping, verdict and misses */
    pthread_cond_t wake;
    bool stopping;
    int verdict;
    uint32_t misses; /* probes in a row that said nothing */
    uint32_t interval_ms;
    void (*on_open)(void *ctx, int r);
    void *ctx;
};

#endif
