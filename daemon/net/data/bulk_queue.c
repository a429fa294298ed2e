#include "daemon/net/data/bulk_queue.h"

#include "proto/wire.h"

#include <assert.h>

void bulk_queue_init(struct bulk_queue *queue)
{
    pthread_mutex_init(&queue->lock, NULL);
    queue->head = NULL;
    atomic_init(&queue->first, UINT64_MAX);
    atomic_init(&queue->epoch, 0);
}

void bulk_queue_deinit(struct bulk_queue *queue)
{
    assert(queue->head == NULL);
    pthread_mutex_destroy(&queue->lock);
}

/* Under lock, after every change. */
static void note_first(struct bulk_queue *queue)
{
    atomic_store(&queue->first, queue->head != NULL ? queue->head->order : UINT64_MAX);
}

uint64_t bulk_queue_first(const struct bulk_queue *queue)
{
    return atomic_load(&queue->first);
}

void bulk_queue_push(struct bulk_queue *queue, struct bulk_send *send)
{
    pthread_mutex_lock(&queue->lock);
    struct bulk_send **at = &queue->head;
    while (*at != NULL && (*at)->order <= send->order) {
        at = &(*at)->next;
    }
    send->next = *at;
    *at = send;
    note_first(queue);
    pthread_mutex_unlock(&queue->lock);
}

/* The next frame's worth of @send; true if that is its end. */
static bool send_cut(struct bulk_send *send, struct bulk_cut *ret)
{
    while (send->piece < send->piece_count &&
           send->piece_offset == send->pieces[send->piece].bytes) {
        send->piece++;
        send->piece_offset = 0;
    }
    *ret = (struct bulk_cut){.send = send, .header = send->header};
    if (send->piece < send->piece_count) {
        const struct bulk_piece *piece = &send->pieces[send->piece];
        const size_t left = piece->bytes - send->piece_offset;
        ret->header.length =
            (uint32_t)(left < WIRE_BULK_CHUNK_BYTES ? left : WIRE_BULK_CHUNK_BYTES);
        ret->data = (const uint8_t *)piece->data + send->piece_offset;
    }
    send->piece_offset += ret->header.length;
    send->header.offset += ret->header.length;
    return send->header.offset == send->header.total;
}

/* Takes cancelled sends out, under lock; all of them, or those before the first other one. */
static struct bulk_send *take_cancelled(struct bulk_queue *queue, bool all)
{
    struct bulk_send *gone = NULL;
    struct bulk_send **at = &queue->head;

    while (*at != NULL) {
        struct bulk_send *send = *at;
        if (!atomic_load(&send->cancelled)) {
            if (!all) {
                break;
            }
            at = &send->next;
            continue;
        }
        *at = send->next;
        send->next = gone;
        gone = send;
    }
    return gone;
}

static void unref_all(struct bulk_send *sends, bulk_unref_fn *unref, void *owner)
{
    for (struct bulk_send *next; sends != NULL; sends = next) {
        next = sends->next;
        unref(owner, sends);
    }
}

void bulk_queue_renew(struct bulk_queue *queue)
{
    pthread_mutex_lock(&queue->lock);
    atomic_fetch_add(&queue->epoch, 1);
    pthread_mutex_unlock(&queue->lock);
}

uint32_t bulk_queue_epoch(const struct bulk_queue *queue)
{
    return atomic_load(&queue->epoch);
}

bool bulk_queue_cut(struct bulk_queue *queue, uint32_t epoch, struct bulk_cut *ret,
                    bulk_unref_fn *unref, void *owner)
{
    pthread_mutex_lock(&queue->lock);
    if (atomic_load(&queue->epoch) != epoch) {
        pthread_mutex_unlock(&queue->lock);
        return false;
    }
    struct bulk_send *gone = take_cancelled(queue, /* all= */ false);
    struct bulk_send *send = queue->head;
    if (send != NULL) {
        if (send_cut(send, ret)) {
            queue->head = send->next; /* the queue's own reference passes to the last frame */
        } else {
            atomic_fetch_add(&send->outstanding, 1);
        }
    }
    note_first(queue);
    pthread_mutex_unlock(&queue->lock);
    unref_all(gone, unref, owner);
    return send != NULL;
}

void bulk_queue_drop_cancelled(struct bulk_queue *queue, bulk_unref_fn *unref, void *owner)
{
    pthread_mutex_lock(&queue->lock);
    struct bulk_send *gone = take_cancelled(queue, /* all= */ true);
    note_first(queue);
    pthread_mutex_unlock(&queue->lock);
    unref_all(gone, unref, owner);
}

void bulk_queue_clear(struct bulk_queue *queue, bulk_unref_fn *unref, void *owner)
{
    pthread_mutex_lock(&queue->lock);
    struct bulk_send *all = queue->head;
    queue->head = NULL;
    note_first(queue);
    pthread_mutex_unlock(&queue->lock);
    unref_all(all, unref, owner);
}
