/* The memory through which a collective gets what comes from other nodes, and what is expected
 * there. */
#include "daemon/base/err.h"
#include "daemon/job/collective/collect_wire.h"
#include "daemon/net/data/bulk_message.h"
#include "proto/collect.h"

#include <stdlib.h>

/* ---- memory ---- */

size_t collect_slot_bytes(const struct collect_stream *stream)
{
    return (collect_piece_bytes(stream, 0) + COLLECT_LINE_BYTES - 1) / COLLECT_LINE_BYTES *
           COLLECT_LINE_BYTES;
}

static uint32_t slot_count(const struct collect_wire *wire, const struct collect_in *in)
{
    return in->piece_count < wire->window ? in->piece_count : wire->window;
}

/* Of work->coded_result. Sums come first, and each has this node's slice. */
static size_t coded_result_bytes(const struct collect_wire *wire)
{
    const struct collect_stream *own = wire->in_count > 0 ? &wire->ins[0].stream : NULL;

    return own != NULL && own->codec != CODEC_F32 ? codec_bytes(own->codec, own->elements) : 0;
}

/* Piece by piece: malloc() keeps blocks of that size, but would map all of them together anew for
 * every collective, at the cost of a fault for each page. */
static int memory_allocate(struct collect_work *work, size_t packer_bytes, size_t relay_bytes)
{
    struct collect_wire *wire = work->wire;

    for (uint32_t i = 0; i < wire->in_count; i++) {
        struct collect_in *in = &wire->ins[i];
        for (uint32_t slot = 0; slot < slot_count(wire, in); slot++) {
            in->slots[slot] = aligned_alloc(COLLECT_LINE_BYTES, in->slot_bytes);
            if (in->slots[slot] == NULL) {
                return err_origin(-ENOMEM);
            }
        }
    }
    for (uint32_t i = 0; i < wire->packer_count; i++) {
        wire->packers[i] = (struct collect_packer){
            .work = work, .memory = aligned_alloc(COLLECT_LINE_BYTES, packer_bytes)};
        if (wire->packers[i].memory == NULL) {
            return err_origin(-ENOMEM);
        }
    }
    if (coded_result_bytes(wire) > 0) {
        work->coded_result = malloc(coded_result_bytes(wire));
        if (work->coded_result == NULL) {
            return err_origin(-ENOMEM);
        }
    }
    if (relay_bytes == 0) {
        return 0;
    }
    wire->relay_memory = aligned_alloc(COLLECT_LINE_BYTES, relay_bytes);
    return wire->relay_memory == NULL
               ? err_origin(-ENOMEM)
               : err_trace(collect_relay_open(wire->relay, wire->relay_memory));
}

/* -ENOMEM, or SEQSYNC_ERR_NO_CAPACITY. */
static int memory_open(struct collect_work *work)
{
    struct collect_wire *wire = work->wire;
    size_t packer_bytes = 0, bytes = 0;
    uint64_t pieces = 0;

    for (uint32_t i = 0; i < wire->in_count; i++) {
        wire->ins[i].slot_bytes = collect_slot_bytes(&wire->ins[i].stream);
        bytes += slot_count(wire, &wire->ins[i]) * wire->ins[i].slot_bytes;
    }
    for (uint32_t i = 0; i < wire->out_count; i++) {
        const size_t of_stream = collect_slot_bytes(&wire->outs[i].stream);
        packer_bytes = of_stream > packer_bytes ? of_stream : packer_bytes;
        pieces += wire->outs[i].piece_count;
    }
    wire->packer_count = pieces < COLLECT_PACKERS_MAX ? (uint32_t)pieces : COLLECT_PACKERS_MAX;
    bytes += wire->packer_count * packer_bytes;
    const size_t relay_bytes = wire->relay != NULL ? collect_relay_bytes(wire->relay) : 0;
    bytes += relay_bytes + coded_result_bytes(wire);
    if (bytes == 0) {
        return 0;
    }
    const int r = job_charge(work->job, bytes, "a collective over several nodes needs");
    if (r != 0) {
        return r;
    }
    wire->charged_bytes = bytes;
    return err_trace(memory_allocate(work, packer_bytes, relay_bytes));
}

/* ---- what is expected ---- */

static struct bulk_key key_of(const struct collect_work *work, uint32_t node, uint32_t part,
                              uint32_t slot)
{
    return (struct bulk_key){.job = work->job->id,
                             .id = (uint32_t)work->id,
                             .part = (uint16_t)part,
                             .piece = (uint16_t)slot,
                             .kind = BULK_COLLECT,
                             .node = (uint16_t)work->wire->nodes[node]};
}

int collect_expect(const struct collect_work *work, uint32_t node, uint32_t part, uint32_t piece,
                   void *data, size_t bytes)
{
    const struct bulk_key key = key_of(work, node, part, piece % work->wire->window);
    const struct bulk_piece to = {data, bytes};

    return err_trace(bulk_expect(work->job->host->bulk, &key, work->job->generation,
                                 1 + (uint64_t)piece, &to, bytes > 0 ? 1 : 0));
}

/* An all-reduce in place may receive into its target, too: a result comes only after all that it
 * is the sum of has been read. */
int collect_expect_piece(struct collect_in *in, uint32_t piece)
{
    const struct collect_work *work = in->work;
    const uint32_t slot = piece % work->wire->window;
    const struct bulk_key key = key_of(work, in->node, in->part, slot);
    uint8_t *target = collect_piece_target(work, &in->stream, piece);
    const struct bulk_piece to = {target != NULL ? target : in->slots[slot],
                                  collect_piece_bytes(&in->stream, piece)};

    in->data[slot] = to.data;
    if (target != NULL) {
        return err_trace(collect_expect(work, in->node, in->part, piece, to.data, to.bytes));
    }
    return err_trace(bulk_expect_message(work->job->host->bulk, &key, work->job->generation,
                                         1 + (uint64_t)piece, &to));
}

int collect_expect_relay(const struct collect_work *work, uint32_t node, void *data, size_t room)
{
    const struct bulk_key key = key_of(work, node, COLLECT_PART_RELAY, 0);
    const struct bulk_piece to = {data, room};

    return err_trace(
        bulk_expect_at_most(work->job->host->bulk, &key, work->job->generation, 1, &to));
}

void collect_forget(const struct collect_work *work, uint32_t node, uint32_t part, uint32_t slot)
{
    const struct bulk_key key = key_of(work, node, part, slot);

    bulk_forget(work->job->host->bulk, &key);
}

uint64_t *collect_table_at(const struct collect_work *work, uint32_t node, size_t *ret_count)
{
    const struct collect_wire *wire = work->wire;
    const uint32_t skip = node > wire->own ? work->member_count : 0;

    *ret_count = (size_t)(wire->node_first[node + 1] - wire->node_first[node]) * work->member_count;
    return wire->tables + (size_t)(wire->node_first[node] - skip) * work->member_count;
}

static int expect_tables(struct collect_work *work)
{
    struct collect_wire *wire = work->wire;
    int r = 0;

    if (work->parts[0]->kind != SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_TO_ALL) {
        return 0;
    }
    wire->tables = calloc((size_t)wire->place_count * work->member_count, sizeof(*wire->tables));
    if (wire->tables == NULL) {
        return err_origin(-ENOMEM);
    }
    for (uint32_t node = 0; node < wire->node_count && r == 0; node++) {
        size_t count;
        uint64_t *table = collect_table_at(work, node, &count);
        if (node != wire->own) {
            r = collect_expect(work, node, COLLECT_PART_TABLE, 0, table, count * sizeof(*table));
        }
    }
    return err_trace(r);
}

void collect_wire_forget(struct collect_work *work)
{
    const struct collect_wire *wire = work->wire;

    for (uint32_t slot = 0; slot < wire->window; slot++) {
        for (uint32_t i = 0; i < wire->in_count; i++) {
            if (slot < wire->ins[i].piece_count) {
                collect_forget(work, wire->ins[i].node, wire->ins[i].part, slot);
            }
        }
        for (uint32_t i = 0; i < wire->out_count; i++) {
            const struct collect_out *out = &wire->outs[i];
            if (slot + wire->window < out->piece_count) {
                collect_forget(work, out->node, out->part | COLLECT_PART_CREDIT, slot);
            }
        }
    }
    for (uint32_t node = 0; node < wire->node_count && wire->tables != NULL; node++) {
        collect_forget(work, node, COLLECT_PART_TABLE, 0);
    }
    if (wire->relay != NULL) {
        collect_relay_forget(wire->relay);
    }
}

int collect_wire_open(struct collect_work *work, const struct rank_set *group)
{
    struct collect_wire *wire = calloc(1, sizeof(*wire));

    work->wire = wire;
    if (wire == NULL) {
        return err_origin(-ENOMEM);
    }
    int r = collect_streams_open(work, group);
    if (r < 0) {
        return err_trace(r);
    }
    r = memory_open(work);
    r = r == 0 ? expect_tables(work) : r;
    for (uint32_t i = 0; i < wire->in_count; i++) {
        for (uint32_t piece = 0; piece < slot_count(wire, &wire->ins[i]) && r == 0; piece++) {
            r = collect_expect_piece(&wire->ins[i], piece);
        }
    }
    return err_trace(r);
}

void collect_wire_free(struct collect_work *work)
{
    struct collect_wire *wire = work->wire;

    if (wire == NULL) {
        return;
    }
    for (uint32_t i = 0; i < wire->in_count; i++) {
        free(wire->ins[i].stream.spans);
        for (uint32_t slot = 0; slot < wire->window; slot++) {
            free(wire->ins[i].slots[slot]);
            bulk_message_free(wire->ins[i].messages[slot]);
        }
    }
    for (uint32_t i = 0; i < wire->packer_count; i++) {
        free(wire->packers[i].memory);
    }
    for (uint32_t i = 0; i < wire->out_count; i++) {
        free(wire->outs[i].stream.spans);
    }
    collect_relay_free(wire->relay);
    job_discharge(work->job, wire->charged_bytes);
    free(wire->ins);
    free(wire->outs);
    free(wire->members);
    free(wire->relay_memory);
    free(wire->tables);
    free(wire);
    free(work->coded_result);
    work->coded_result = NULL;
    work->wire = NULL;
}
