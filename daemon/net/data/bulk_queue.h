/*
 * Sends that wait for one peer, cut into frames by whichever stripe has credit. In order of
 * priority, and of submission where it is equal; a send that is begun gives way to one that goes
 * before it. Any thread; the lock is held for some instructions only.
 */
#ifndef SEQSYNC_IO_BULK_QUEUE_H
#define SEQSYNC_IO_BULK_QUEUE_H

#include "daemon/net/data/bulk.h"

#include <pthread.h>

struct bulk_queue {
    pthread_mutex_t lock;
    struct bulk_send *head;
    _Atomic uint64_t first; /* order of the head, UINT64_MAX = nothing waits */
    atomic_uint epoch;      /* counts ups and downs of the peer; changes under lock */
};

/* A piece of a send that fits a frame. It holds a reference of the send. */
struct bulk_cut {
    struct bulk_send *send;
    const uint8_t *data;
    struct bulk_header header; /* the transfer's, with the frame's offset and length */
};

typedef void bulk_unref_fn(void *owner, struct bulk_send *send);

void bulk_queue_init(struct bulk_queue *queue);
void bulk_queue_deinit(struct bulk_queue *queue); /* asserts that it is empty */

/* Takes a send with its first reference. */
void bulk_queue_push(struct bulk_queue *queue, struct bulk_send *send);

/* What goes first has the smallest order, also among queues; UINT64_MAX = nothing waits. */
uint64_t bulk_queue_first(const struct bulk_queue *queue);

/* The peer is up, or gone: what is pushed from now on must not go over an earlier connection. */
void bulk_queue_renew(struct bulk_queue *queue);
uint32_t bulk_queue_epoch(const struct bulk_queue *queue);

/* False if nothing waits, or the caller's connection is of another @epoch. Cancelled sends are left
 * out; their reference is dropped by @unref. */
bool bulk_queue_cut(struct bulk_queue *queue, uint32_t epoch, struct bulk_cut *ret,
                    bulk_unref_fn *unref, void *owner);

void bulk_queue_drop_cancelled(struct bulk_queue *queue, bulk_unref_fn *unref, void *owner);

/* Drops all references. */
void bulk_queue_clear(struct bulk_queue *queue, bulk_unref_fn *unref, void *owner);

#endif
