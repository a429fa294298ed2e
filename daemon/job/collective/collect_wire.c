/*
 * The part of a collective that goes between nodes. What one node has for another is a stream, cut
 * into pieces of a fixed number of elements; each is put together on a lane, sent, and taken apart
 * on a lane of the receiver, while others are on their way. A piece that is contiguous in a
 * member's buffer is sent from there, and received there.
 *
 *   all-to-all       each node to each other: what its members give
 *   reduce-scatter   each node to each other: its sum of what that one's members get
 *   all-reduce       the same, as if each node got a slice; then each slice to all others
 *   all-gather       each node to all others: what its members give
 *   broadcast        along a chain of nodes, so that none sends a byte twice; little along a tree
 *   barrier          nothing
 *
 * Many nodes form teams (core/types/teams.h), so that each has messages for some 2 sqrt(n) others.
 * What goes to all others goes to one member of each other team, which passes it on to its mates:
 * no byte more, whatever there is of it. What is for each other one goes by way of a mate if it is
 * little (collect_relay.h), else straight: bytes would cost more than messages do.
 *
 * Memory is bounded, whatever the size of the data: a receiver has room for a window of pieces of
 * each stream and says, by an empty transfer, when a place in it is free again; a sender has some
 * pieces under way. Both know the window from the group.
 */
#include "daemon/job/collective/collect_wire.h"

#include "daemon/base/err.h"
#include "daemon/job/step/step.h"
#include "daemon/net/data/bulk_message.h"
#include "proto/collect.h"

#include <seqsync/status.h>
#include <stdlib.h>

#define SHORT_BYTES ((size_t)64 << 10) /* less than it takes to wake a lane and to be heard of */

/* ---- sending ---- */

void collect_broken(const struct collect_work *work, int32_t code, const char *text)
{
    struct job *job = work->job;

    job->host->ops.on_broken(job->host->ctx, job, code, text);
}

static void out_of_memory(const struct collect_work *work)
{
    collect_broken(work, SEQSYNC_ERR_NO_MEMORY, "out of memory for a collective");
}

int collect_send(struct collect_work *work, uint32_t node, uint32_t part, uint32_t piece,
                 void *data, size_t bytes, void (*sent)(void *owner), void *owner)
{
    const struct collect_wire *wire = work->wire;
    const struct bulk_header header = {.step = 1 + (uint64_t)piece,
                                       .id = wire->ids[node],
                                       .part = (uint16_t)part,
                                       .piece = (uint16_t)(piece % wire->window),
                                       .kind = BULK_COLLECT,
                                       .flags = atomic_load(&work->overflow) ? BULK_NONFINITE : 0};

    work->job->collect_sent_bytes += bytes;
    return err_trace(
        job_send_bytes(work->job, &header, wire->nodes[node], data, bytes, sent, owner));
}

void collect_submit(struct collect_work *work, struct lane_job *lane, size_t bytes)
{
    struct lanes *lanes = work->job->host->lanes;

    collect_ref(work);
    if (bytes <= SHORT_BYTES) {
        lanes_run_sum(lanes, lane);
    } else {
        lanes_submit_sum(lanes, lane);
    }
}

static void packer_run(struct lane_job *lane)
{
    struct collect_packer *packer = (struct collect_packer *)(void *)lane;

    if (packer->data == packer->memory) {
        collect_piece_pack(packer->work, &packer->out->stream, packer->piece, packer->memory);
    }
}

/*
 * Whether the collective cannot end, and its members write to their buffers again, before the
 * receiver has the piece: a later piece waits for its credit, or its sum comes back.
 */
static bool is_awaited(const struct collect_work *work, const struct collect_out *out,
                       uint32_t piece)
{
    return piece + (uint64_t)work->wire->window < out->piece_count ||
           (out->stream.kind == COLLECT_SUM &&
            work->parts[0]->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_REDUCE);
}

/* Chooses what the piece is sent from. Returns the bytes that a lane must pack. */
static size_t packer_choose(struct collect_packer *packer)
{
    const struct collect_stream *stream = &packer->out->stream;
    struct buffer *buffer = NULL;

    if (stream->codec != CODEC_F32 && stream->kind == COLLECT_MOVE) {
        packer->data = collect_coded_result(packer->work, stream, packer->piece);
        return 0;
    }
    uint8_t *source = is_awaited(packer->work, packer->out, packer->piece)
                          ? collect_piece_source(packer->work, stream, packer->piece, &buffer)
                          : NULL;

    packer->data = source != NULL ? source : packer->memory;
    packer->buffer = source != NULL ? buffer_ref(buffer) : NULL;
    return source != NULL ? 0 : collect_slot_bytes(stream);
}

/* Pieces that are here of what this node passes on, or sums for others. */
static uint32_t pieces_here(const struct collect_wire *wire)
{
    if (wire->relay != NULL && collect_relay_sums(wire->relay)) {
        return collect_relay_is_done(wire->relay) ? UINT32_MAX : 0;
    }
    return wire->ins[0].taken;
}

/* Whether all that this node passes on to its team is here, and what it has summed itself. */
static bool covered_is_here(const struct collect_wire *wire)
{
    const uint32_t end = wire->covered_first + wire->covered_count;

    if (wire->relay != NULL && collect_relay_sums(wire->relay) &&
        !collect_relay_is_done(wire->relay)) {
        return false;
    }
    for (uint32_t i = 0; i < end; i++) { /* sums come first */
        if (wire->ins[i].taken < wire->ins[i].piece_count) {
            return false;
        }
    }
    return true;
}

static bool out_can_go(const struct collect_wire *wire, const struct collect_out *out)
{
    if (out->next == out->piece_count || out->next >= out->allowed) {
        return false;
    }
    switch (out->after) {
    case COLLECT_AFTER_PIECE:
        return out->next < pieces_here(wire);
    case COLLECT_AFTER_COVERED:
        return covered_is_here(wire);
    case COLLECT_AFTER_NOTHING:
        break;
    }
    return true;
}

static void packer_done(struct lane_job *lane);

/* Packs what can go, streams taking turns. */
void collect_pump(struct collect_work *work)
{
    struct collect_wire *wire = work->wire;
    uint32_t passed = 0;

    for (uint32_t i = 0; i < wire->packer_count && !work->over; i++) {
        struct collect_packer *packer = &wire->packers[i];
        if (packer->out != NULL) {
            continue;
        }
        while (passed < wire->out_count && !out_can_go(wire, &wire->outs[wire->turn])) {
            wire->turn = (wire->turn + 1) % wire->out_count;
            passed++;
        }
        if (passed == wire->out_count) {
            return;
        }
        packer->out = &wire->outs[wire->turn];
        packer->piece = packer->out->next++;
        packer->lane = (struct lane_job){.run = packer_run, .done = packer_done};
        wire->turn = (wire->turn + 1) % wire->out_count;
        wire->packing++;
        passed = 0;
        collect_submit(work, &packer->lane, packer_choose(packer));
    }
}

static void packer_sent(void *owner)
{
    struct collect_packer *packer = owner;
    struct collect_work *work = packer->work;

    packer->out = NULL;
    packer->buffer = buffer_unref(packer->buffer);
    collect_pump(work);
    collect_unref(work);
}

/* The reference that it has goes on to the send. */
static void packer_done(struct lane_job *lane)
{
    struct collect_packer *packer = (struct collect_packer *)(void *)lane;
    struct collect_work *work = packer->work;
    const struct collect_wire *wire = work->wire;
    const struct collect_out *out = packer->out;
    int r = 0;

    work->wire->packing--;
    if (work->over) {
        packer_sent(packer);
        return;
    }
    if (packer->piece + (uint64_t)wire->window < out->piece_count) {
        r = collect_expect(work, out->node, out->part | COLLECT_PART_CREDIT, packer->piece, NULL,
                           0);
    }
    if (r == 0) {
        r = collect_send(work, out->node, out->part, packer->piece, packer->data,
                         collect_piece_bytes(&out->stream, packer->piece), packer_sent, packer);
    }
    if (r < 0) {
        out_of_memory(work);
        packer->buffer = buffer_unref(packer->buffer);
        collect_unref(work);
        return;
    }
    collect_try_end(work);
}

/* ---- receiving ---- */

/* The place of a piece is free: another may come there. */
static int in_release(struct collect_in *in, uint32_t piece)
{
    const uint32_t window = in->work->wire->window;

    bulk_message_free(in->messages[piece % window]);
    in->messages[piece % window] = NULL;
    in->here[piece % window] = false;
    in->ahead[piece % window] = true;
    while (in->ahead[in->taken % window]) {
        in->ahead[in->taken++ % window] = false;
    }
    if (piece + (uint64_t)window >= in->piece_count) {
        return 0;
    }
    const int r = collect_expect_piece(in, piece + window);
    return r < 0 ? err_trace(r)
                 : collect_send(in->work, in->node, in->part | COLLECT_PART_CREDIT, piece, NULL, 0,
                                NULL, NULL);
}

static void taker_run(struct lane_job *lane)
{
    const struct collect_taker *taker = (struct collect_taker *)(void *)lane;
    struct collect_work *work = taker->in->work;
    const struct collect_wire *wire = work->wire;
    const uint32_t slot = taker->piece % wire->window;
    const uint8_t *froms[SEQSYNC_NODES_MAX];

    if (taker->in->stream.kind != COLLECT_SUM) {
        collect_piece_take(work, &taker->in->stream, taker->piece, taker->in->data[slot]);
        return;
    }
    const struct collect_in *in = wire->ins; /* sums come first, in the order of nodes */
    for (uint32_t node = 0; node < wire->node_count; node++) {
        froms[node] = node == wire->own ? NULL : in->data[slot];
        in += node != wire->own;
    }
    collect_piece_sum(work, &taker->in->stream, taker->piece, froms, wire->node_count);
}

static void taker_done(struct lane_job *lane)
{
    const struct collect_taker *taker = (struct collect_taker *)(void *)lane;
    struct collect_work *work = taker->in->work;
    struct collect_wire *wire = work->wire;
    const uint32_t ins = taker->in->stream.kind == COLLECT_SUM ? wire->node_count - 1 : 1;
    int r = 0;

    /* A piece's taker is used again as soon as its place is free. */
    const uint32_t piece = taker->piece;
    for (uint32_t i = 0; i < ins && r == 0 && !work->over; i++) {
        r = in_release(taker->in + i, piece);
    }
    if (r < 0) {
        out_of_memory(work);
    } else if (!work->over) {
        collect_pump(work);
        collect_try_end(work);
    }
    collect_unref(work);
}

static void piece_arrived(struct collect_work *work, struct collect_in *in, uint32_t piece)
{
    struct collect_wire *wire = work->wire;
    const uint32_t slot = piece % wire->window;

    in->here[slot] = true;
    if (!wire->going) {
        return; /* what the sender calls the collective is not known yet */
    }
    if (in->stream.kind == COLLECT_SUM) {
        if (++wire->here[slot] < wire->node_count - 1) {
            return;
        }
        wire->here[slot] = 0;
        in = wire->ins;
    }
    struct collect_taker *taker = &in->takers[slot];
    *taker = (struct collect_taker){
        .lane = {.run = taker_run, .done = taker_done}, .in = in, .piece = piece};
    const bool is_in_place =
        work->member_count == 1 && in->data[slot] == collect_piece_target(work, &in->stream, piece);
    collect_submit(work, &taker->lane, is_in_place ? 0 : in->slot_bytes);
}

static void credit_arrived(struct collect_work *work, struct collect_out *out, uint32_t piece)
{
    const uint32_t window = work->wire->window;

    out->ahead[piece % window] = true;
    while (out->ahead[out->allowed % window]) {
        out->ahead[out->allowed++ % window] = false;
    }
    collect_pump(work);
}

/* ---- counts that do not fit ---- */

static void table_arrived(struct collect_work *work, uint32_t node)
{
    const struct collect_wire *wire = work->wire;
    size_t count;
    const uint64_t *given = collect_table_at(work, node, &count);

    for (size_t i = 0; i < count; i++) {
        const uint32_t from = wire->members[wire->node_first[node] + i / work->member_count].order;
        const uint32_t local = (uint32_t)(i % work->member_count);
        const uint64_t taken = collect_elements(collect_takes(work->parts[local], from));
        if (given[i] != taken) {
            collect_end(work,
                        &(struct collect_outcome){.id = work->id,
                                                  .from = wire->members[from].rank,
                                                  .to = wire->members[work->places[local]].rank,
                                                  .given = given[i],
                                                  .taken = taken});
            return; /* it may be gone */
        }
    }
}

static int send_table(struct collect_work *work, uint32_t node)
{
    const struct collect_wire *wire = work->wire;
    const size_t takers = wire->node_first[node + 1] - wire->node_first[node];
    uint64_t *table = calloc(work->member_count * takers, sizeof(*table));

    if (table == NULL) {
        return err_origin(-ENOMEM);
    }
    for (size_t i = 0; i < work->member_count * takers; i++) {
        const uint32_t to = wire->members[wire->node_first[node] + i % takers].order;
        table[i] = collect_elements(collect_gives(work->parts[i / takers], to));
    }
    const int r = collect_send(work, node, COLLECT_PART_TABLE, 0, table,
                               work->member_count * takers * sizeof(*table), free, table);
    if (r < 0) {
        free(table);
    }
    return err_trace(r);
}

/* ---- what the engine and the bulk plane say ---- */

int collect_wire_go(struct collect_work *work, const uint32_t *ids, bool unbalanced)
{
    struct collect_wire *wire = work->wire;
    int r = 0;

    for (uint32_t node = 0; node < wire->node_count; node++) {
        wire->ids[node] = ids[wire->nodes[node]];
    }
    if (unbalanced) {
        for (uint32_t node = 0; node < wire->node_count && wire->tables != NULL && r == 0; node++) {
            r = node == wire->own ? 0 : send_table(work, node);
        }
        return err_trace(r);
    }
    wire->going = true;
    if (wire->relay != NULL) {
        collect_relay_go(wire->relay);
    }
    for (uint32_t i = 0; i < wire->out_count; i++) {
        wire->outs[i].allowed = wire->window;
    }
    for (uint32_t i = 0; i < wire->in_count; i++) {
        for (uint32_t slot = 0; slot < wire->window; slot++) {
            if (wire->ins[i].here[slot]) {
                piece_arrived(work, &wire->ins[i], slot);
            }
        }
    }
    collect_pump(work);
    collect_try_end(work);
    return 0;
}

int collect_wire_arrived(struct collect_work *work, const struct bulk_arrival *arrival)
{
    struct collect_wire *wire = work->wire;
    const uint32_t piece = (uint32_t)(arrival->step - 1);
    const uint32_t part = arrival->key.part & ~(uint32_t)COLLECT_PART_CREDIT;

    work->received_bytes += arrival->bytes;
    if (arrival->nonfinite) {
        atomic_store(&work->overflow, true);
    }
    for (uint32_t i = 0; i < wire->out_count && (arrival->key.part & COLLECT_PART_CREDIT) != 0;
         i++) {
        struct collect_out *out = &wire->outs[i];
        if (out->part == part && wire->nodes[out->node] == arrival->node) {
            credit_arrived(work, out, piece);
            return 0;
        }
    }
    for (uint32_t i = 0; i < wire->in_count && arrival->key.part == part; i++) {
        struct collect_in *in = &wire->ins[i];
        if (in->part == part && wire->nodes[in->node] == arrival->node) {
            if (arrival->message != NULL) {
                in->messages[piece % wire->window] = arrival->message;
                in->data[piece % wire->window] = zmq_msg_data(&arrival->message->payload);
            }
            piece_arrived(work, in, piece);
            return 0;
        }
    }
    for (uint32_t node = 0; node < wire->node_count; node++) {
        if (wire->nodes[node] == arrival->node && part == COLLECT_PART_TABLE) {
            table_arrived(work, node);
            return 0;
        }
        if (wire->nodes[node] == arrival->node && part == COLLECT_PART_RELAY) {
            collect_relay_arrived(wire->relay, node, arrival->bytes);
            return 0;
        }
    }
    return 0;
}

bool collect_wire_is_done(const struct collect_wire *wire)
{
    bool done = wire->going && wire->packing == 0 &&
                (wire->relay == NULL || collect_relay_is_done(wire->relay));

    for (uint32_t i = 0; i < wire->in_count; i++) {
        done = done && wire->ins[i].taken == wire->ins[i].piece_count;
    }
    for (uint32_t i = 0; i < wire->out_count; i++) {
        done = done && wire->outs[i].next == wire->outs[i].piece_count;
    }
    return done;
}

/* Place of a node whose data has not come; this one's, if there is none. */
static uint32_t waits_for(const struct collect_wire *wire, bool passed_on)
{
    uint32_t place = wire->own;

    if (wire->relay != NULL && !collect_relay_is_done(wire->relay)) {
        place = collect_relay_waits_for(wire->relay, passed_on);
    }
    for (uint32_t i = 0; i < wire->in_count && place == wire->own; i++) {
        const struct collect_in *in = &wire->ins[i];
        if (in->passed_on == passed_on && in->taken < in->piece_count &&
            !in->here[in->taken % wire->window]) {
            place = in->node;
        }
    }
    return place;
}

uint32_t collect_wire_waits_for(const struct collect_work *work, bool *ret_passed_on)
{
    const struct collect_wire *wire = work->wire;
    const uint32_t first = waits_for(wire, false);
    uint32_t place = first != wire->own ? first : waits_for(wire, true);

    for (uint32_t i = 0; i < wire->out_count && place == wire->own; i++) {
        if (wire->outs[i].next < wire->outs[i].piece_count) {
            place = wire->outs[i].node; /* which has no room */
        }
    }
    *ret_passed_on = place != first;
    return wire->nodes[place];
}
