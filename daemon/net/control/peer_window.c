#include "daemon/net/control/peer_window.h"

#include "daemon/base/err.h"

#include <assert.h>
#include <errno.h>
#include <stdlib.h>
#include <string.h>

#define ROOM_FIRST 64

/* Twice as many messages as there was room for. */
static int window_grow(struct peer_window *window)
{
    const uint32_t room = window->room == 0 ? ROOM_FIRST : 2 * window->room;
    zmq_msg_t *kept = calloc(room, sizeof(*kept));
    if (kept == NULL) {
        return err_origin(-ENOMEM);
    }
    for (uint32_t i = 0; i < window->count; i++) {
        zmq_msg_t *from = peer_window_at(window, i);
        zmq_msg_init(&kept[i]);
        zmq_msg_move(&kept[i], from);
        zmq_msg_close(from);
    }
    free(window->kept);
    window->kept = kept;
    window->room = room;
    window->head = 0;
    return 0;
}

int peer_window_add(struct peer_window *window, const void *bytes, size_t length)
{
    if (window->count == window->max || length > window->bytes_max - window->bytes) {
        return PEER_WINDOW_FULL;
    }
    const int r = window->count == window->room ? window_grow(window) : 0;
    if (r < 0) {
        return err_trace(r);
    }
    zmq_msg_t *message = &window->kept[(window->head + window->count) % window->room];
    if (zmq_msg_init_size(message, length) != 0) {
        return err_origin(-ENOMEM);
    }
    memcpy(zmq_msg_data(message), bytes, length);
    window->count++;
    window->bytes += length;
    window->sequence++;
    return 0;
}

int peer_window_heard(struct peer_window *window, uint64_t sequence)
{
    if (sequence > window->sequence) {
        return PEER_WINDOW_AHEAD;
    }
    const uint64_t missing = window->sequence - sequence;
    if (missing > window->count) {
        return PEER_WINDOW_GONE;
    }
    while (window->count > missing) {
        zmq_msg_t *oldest = &window->kept[window->head];
        window->bytes -= zmq_msg_size(oldest);
        zmq_msg_close(oldest);
        window->head = (window->head + 1) % window->room;
        window->count--;
    }
    if (window->count == 0) {
        window->head = 0; /* so that a quiet talk touches little of the ring */
    }
    return 0;
}

zmq_msg_t *peer_window_at(struct peer_window *window, uint32_t i)
{
    assert(i < window->count);
    return &window->kept[(window->head + i) % window->room];
}

void peer_window_clear(struct peer_window *window)
{
    (void)peer_window_heard(window, window->sequence);
    window->sequence = 0;
}

void peer_window_deinit(struct peer_window *window)
{
    peer_window_clear(window);
    free(window->kept);
    window->kept = NULL;
    window->room = 0;
}
