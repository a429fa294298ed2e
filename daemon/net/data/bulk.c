/*
 * Happy path: the loop submits a send; stripes cut it into frames and hand each to libzmq without
 * copying; when the peer has acknowledged all of them, and libzmq has let go, the send is reported
 * done in the loop. The receiving stripe checks a frame's sender, place and checksum, and puts its
 * payload there; the frame that completes a transfer is reported as an arrival.
 */
#include "daemon/net/data/bulk.h"

#include "daemon/base/err.h"
#include "daemon/net/data/bulk_private.h"
#include "daemon/net/zmq/curve.h"

#include <assert.h>
#include <seqsync/status.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* ---- reports to the loop ---- */

void bulk_report_push(struct bulk *bulk, struct bulk_report *report)
{
    report->next = NULL;
    pthread_mutex_lock(&bulk->lock);
    *bulk->reports_tail = report;
    bulk->reports_tail = &report->next;
    pthread_mutex_unlock(&bulk->lock);
    uv_async_send(&bulk->reported);
}

void bulk_send_unref(void *owner, struct bulk_send *send)
{
    struct stripe *stripe = owner;
    struct bulk *bulk = stripe->bulk;

    if (atomic_fetch_sub(&send->outstanding, 1) > 1) {
        return;
    }
    pthread_mutex_lock(&bulk->lock);
    send->next = bulk->sent;
    bulk->sent = send;
    pthread_mutex_unlock(&bulk->lock);
    uv_async_send(&bulk->reported);
}

/* Reports first: those of a send lie in it, and done() may free it. */
static void bulk_deliver(struct bulk *bulk)
{
    pthread_mutex_lock(&bulk->lock);
    struct bulk_report *reports = bulk->reports;
    struct bulk_send *sent = bulk->sent;
    bulk->reports = NULL;
    bulk->reports_tail = &bulk->reports;
    bulk->sent = NULL;
    pthread_mutex_unlock(&bulk->lock);

    for (struct bulk_report *report = reports, *next; report != NULL; report = next) {
        next = report->next;
        if (report->broken) {
            bulk->config.ops.on_broken(bulk->config.ctx, report->job, report->node, report->code,
                                       report->text);
        } else {
            bulk->config.ops.on_arrival(bulk->config.ctx, &report->arrival);
        }
        if (report->owned) {
            free(report);
        }
    }
    for (struct bulk_send *next; sent != NULL; sent = next) {
        next = sent->next;
        sent->done(sent);
    }
}

static void bulk_on_reported(uv_async_t *async)
{
    bulk_deliver(async->data);
}

static void bulk_wake(struct bulk *bulk)
{
    for (uint32_t i = 0; i < bulk->config.stripes; i++) {
        if (bulk->stripes[i].running) {
            stripe_wake(&bulk->stripes[i]);
        }
    }
}

/* ---- life ---- */

int bulk_open(const struct bulk_config *config, struct bulk **ret, char *ret_text, size_t size)
{
    struct bulk *bulk = calloc(1, sizeof(*bulk));
    int r;

    assert(config->stripes >= 1 && config->stripes <= WIRE_BULK_STRIPES_MAX);
    snprintf(ret_text, size, "out of memory");
    if (bulk == NULL) {
        return err_origin(-ENOMEM);
    }
    bulk->config = *config;
    bulk->keys = curve_data_keys(config->curve);
    bulk->reports_tail = &bulk->reports;
    pthread_mutex_init(&bulk->lock, NULL);
    pthread_mutex_init(&bulk->meter_lock, NULL);
    bulk_table_init(&bulk->table);
    for (uint32_t i = 0; i < config->node_count; i++) {
        bulk_queue_init(&bulk->peers[i].queue);
    }
    for (uint32_t i = 0; i < config->node_count && config->node_count > 1; i++) {
        const bool is_known = i == config->node || !endpoint_has_name(config->endpoints[i]);
        bulk_peer_at(bulk, i, is_known ? config->endpoints[i] : "");
    }
    r = uv_async_init(config->loop, &bulk->reported, bulk_on_reported);
    if (r < 0) {
        bulk_table_deinit(&bulk->table);
        free(bulk);
        return err_origin(r);
    }
    bulk->reported.data = bulk;
    for (uint32_t i = 0; i < config->stripes && config->node_count > 1 && r == 0; i++) {
        r = stripe_open(&bulk->stripes[i], bulk, i, ret_text, size);
    }
    if (r < 0) {
        bulk_close(bulk);
        bulk_free(bulk);
        return err_trace(r);
    }
    *ret = bulk;
    return 0;
}

static void bulk_on_closed(uv_handle_t *handle)
{
    struct bulk *bulk = handle->data;

    for (uint32_t i = 0; i < bulk->config.node_count; i++) {
        bulk_queue_deinit(&bulk->peers[i].queue);
    }
    bulk_table_deinit(&bulk->table);
    pthread_mutex_destroy(&bulk->lock);
    pthread_mutex_destroy(&bulk->meter_lock);
    free(bulk);
}

void bulk_close(struct bulk *bulk)
{
    if (bulk == NULL) {
        return;
    }
    atomic_store(&bulk->stopping, true);
    for (uint32_t i = 0; i < bulk->config.stripes; i++) {
        stripe_close(&bulk->stripes[i]);
    }
    for (uint32_t i = 0; i < bulk->config.node_count; i++) {
        bulk_queue_clear(&bulk->peers[i].queue, bulk_send_unref, &bulk->stripes[0]);
    }
}

void bulk_free(struct bulk *bulk)
{
    if (bulk == NULL) {
        return;
    }
    bulk_deliver(bulk);
    for (uint32_t i = 0; i < bulk->config.stripes; i++) {
        stripe_free(&bulk->stripes[i]);
    }
    uv_close((uv_handle_t *)&bulk->reported, bulk_on_closed);
}

/* ---- transfers ---- */

int bulk_expect(struct bulk *bulk, const struct bulk_key *key, uint64_t generation, uint64_t step,
                const struct bulk_piece *pieces, uint32_t piece_count)
{
    assert(piece_count <= BULK_PIECES_MAX);
    return err_trace(bulk_table_expect(&bulk->table, key, generation, step, pieces, piece_count));
}

int bulk_expect_message(struct bulk *bulk, const struct bulk_key *key, uint64_t generation,
                        uint64_t step, const struct bulk_piece *piece)
{
    return err_trace(bulk_table_expect_message(&bulk->table, key, generation, step, piece));
}

int bulk_expect_at_most(struct bulk *bulk, const struct bulk_key *key, uint64_t generation,
                        uint64_t step, const struct bulk_piece *piece)
{
    return err_trace(bulk_table_expect_at_most(&bulk->table, key, generation, step, piece));
}

void bulk_forget(struct bulk *bulk, const struct bulk_key *key)
{
    bulk_table_forget(&bulk->table, key);
}

void bulk_forget_job(struct bulk *bulk, uint64_t job)
{
    bulk_table_forget_job(&bulk->table, job);
}

void bulk_forget_steps(struct bulk *bulk, uint64_t job)
{
    bulk_table_forget_steps(&bulk->table, job);
}

void bulk_submit(struct bulk *bulk, struct bulk_send *send)
{
    assert(send->node < bulk->config.node_count && send->node != bulk->config.node);
    assert(send->priority < UINT32_C(1) << (64 - BULK_ORDER_BITS));
    send->header.node = (uint16_t)bulk->config.node;
    send->header.offset = 0;
    send->header.total = 0;
    for (uint32_t i = 0; i < send->piece_count; i++) {
        send->header.total += send->pieces[i].bytes;
    }
    send->order = (uint64_t)send->priority << BULK_ORDER_BITS | bulk->submitted++;
    send->piece = 0;
    send->piece_offset = 0;
    send->report = (struct bulk_report){.owned = false};
    atomic_store(&send->reported, false);
    atomic_store(&send->outstanding, 1);
    bulk_queue_push(&bulk->peers[send->node].queue, send);
    bulk_wake(bulk);
}

void bulk_cancel(struct bulk *bulk, struct bulk_send *send)
{
    atomic_store(&send->cancelled, true);
    atomic_fetch_add(&bulk->cancels, 1);
    /* It may wait for a peer that gives no credit: then nobody would find it soon. */
    bulk_queue_drop_cancelled(&bulk->peers[send->node].queue, bulk_send_unref, &bulk->stripes[0]);
    bulk_wake(bulk);
}

void bulk_peer(struct bulk *bulk, uint32_t node, uint64_t incarnation)
{
    atomic_store(&bulk->peers[node].incarnation, incarnation);
    atomic_store(&bulk->peers[node].stripes, 0);
    bulk->peers[node].shortest_round_ns = 0;
    bulk_queue_renew(&bulk->peers[node].queue);
    bulk_wake(bulk);
}

void bulk_peer_round_trip(struct bulk *bulk, uint32_t node, uint64_t round_ns)
{
    struct bulk_peer *peer = &bulk->peers[node];
    const bool is_first = peer->shortest_round_ns == 0; /* It may have waited for a handshake. */

    if (is_first || round_ns < peer->shortest_round_ns) {
        peer->shortest_round_ns = round_ns;
    }
    const bool is_distant = peer->shortest_round_ns > BULK_NEAR_NS;
    if (!is_first && atomic_exchange(&peer->is_distant, is_distant) != is_distant) {
        bulk_wake(bulk);
    }
}

void bulk_peer_secret(struct bulk *bulk, uint32_t node, const uint8_t *secret, bool aes)
{
    if (bulk->keys != NULL) {
        data_keys_take(bulk->keys, node, secret, aes);
        bulk_wake(bulk);
    }
}

void bulk_peer_at(struct bulk *bulk, uint32_t node, const char *endpoint)
{
    pthread_mutex_lock(&bulk->lock);
    snprintf(bulk->peers[node].endpoint, ENDPOINT_MAX, "%s", endpoint);
    pthread_mutex_unlock(&bulk->lock);
}

uint32_t bulk_take_unheard(struct bulk *bulk, uint32_t node)
{
    const uint32_t theirs = atomic_load(&bulk->peers[node].stripes);
    const uint32_t shared =
        theirs != 0 && theirs < bulk->config.stripes ? theirs : bulk->config.stripes;

    return ((1u << shared) - 1) & ~atomic_exchange(&bulk->peers[node].heard, 0);
}

struct link_speed bulk_link_speed(struct bulk *bulk, uint32_t node, uint64_t round_ns)
{
    pthread_mutex_lock(&bulk->meter_lock);
    link_meter_round(&bulk->meter, node, round_ns);
    const struct link_speed speed = link_meter_speed(&bulk->meter, node);
    pthread_mutex_unlock(&bulk->meter_lock);
    return speed;
}

void bulk_counters(struct bulk *bulk, struct bulk_counters *ret)
{
    ret->sent_bytes = atomic_load(&bulk->sent_bytes);
    ret->received_bytes = atomic_load(&bulk->received_bytes);
    ret->unexpected_frames = atomic_load(&bulk->unexpected_frames);
    ret->rejected_frames = atomic_load(&bulk->rejected_frames);
    ret->checksum_errors = atomic_load(&bulk->checksum_errors);
    ret->duplicate_frames = atomic_load(&bulk->duplicate_frames);
    ret->resent_frames = atomic_load(&bulk->resent_frames);
    ret->rescues = atomic_load(&bulk->rescues);
}
