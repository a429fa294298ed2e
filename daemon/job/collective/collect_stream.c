/* Which members of a group are on which nodes, and what those have for each other. */
#include "daemon/base/err.h"
#include "daemon/job/collective/collect_wire.h"
#include "proto/collect.h"

#include <assert.h>
#include <stdlib.h>

#define PIECE_ELEMENTS_LEAST (COLLECT_WINDOWS_BYTES / SEQSYNC_NODES_MAX / 2 / sizeof(int64_t))

_Static_assert(COLLECT_LINE_BYTES % CODEC_BLOCK == 0, "a slice begins with a block of a codec");
_Static_assert(COLLECT_ELEMENTS_MAX / PIECE_ELEMENTS_LEAST < UINT32_MAX / SEQSYNC_LOCAL_RANKS_MAX,
               "the pieces of a stream can be counted");

/* ---- who is where ---- */

static int members_find(struct collect_work *work, const struct rank_set *group)
{
    struct collect_wire *wire = work->wire;
    const struct job *job = work->job;
    uint16_t places[SEQSYNC_NODES_MAX] = {0}; /* 1 + that of a node */
    uint32_t at[SEQSYNC_NODES_MAX], place = 0, local = 0;

    wire->place_count = rank_set_count(group);
    wire->members = calloc(wire->place_count, sizeof(*wire->members));
    if (wire->members == NULL) {
        return err_origin(-ENOMEM);
    }
    for (uint32_t rank = rank_set_next(group, 0); rank != RANK_SET_END;
         rank = rank_set_next(group, rank + 1)) {
        const uint32_t node = job->rank_nodes[rank];
        const bool here = node == job->host->node;
        if (places[node] == 0) {
            wire->own = here ? wire->node_count : wire->own;
            wire->nodes[wire->node_count++] = node;
            places[node] = (uint16_t)wire->node_count;
        }
        wire->node_first[places[node]]++;
        wire->members[place++] =
            (struct collect_member){.rank = (uint16_t)rank,
                                    .node = (uint16_t)(places[node] - 1),
                                    .local = here ? (int16_t)local++ : (int16_t)-1};
    }
    for (uint32_t i = 0; i < wire->node_count; i++) {
        wire->node_first[i + 1] += wire->node_first[i];
        at[i] = wire->node_first[i];
    }
    for (place = 0; place < wire->place_count; place++) {
        wire->members[at[wire->members[place].node]++].order = (uint16_t)place;
    }
    return 0;
}

/* Sums of halves travel as f32 if a node has added some. */
static size_t sum_element_bytes(const struct collect_work *work)
{
    const struct collect_part *part = work->parts[0];
    const struct collect_wire *wire = work->wire;
    const bool halves = part->dtype == SEQSYNC_BF16 || part->dtype == SEQSYNC_F16;

    return halves && collect_op(part) == SEQSYNC_SUM && wire->place_count > wire->node_count
               ? sizeof(float)
               : work->element_bytes;
}

/* The most nodes that one can get a stream from. */
static uint32_t sender_count(const struct collect_work *work)
{
    const struct collect_wire *wire = work->wire;
    const uint32_t kind = work->parts[0]->kind;

    if (kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_BROADCAST) {
        return 1;
    }
    return kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_GATHER &&
                   !teams_is_direct(&wire->teams)
               ? wire->teams.places + wire->teams.count
               : wire->node_count - 1;
}

/* From many nodes, smaller pieces; two at least, so that one can come while the other is taken. */
static void window_open(struct collect_wire *wire, uint32_t senders)
{
    const size_t of_node = COLLECT_WINDOWS_BYTES / senders;
    const size_t half = of_node / 2 / COLLECT_LINE_BYTES * COLLECT_LINE_BYTES;

    wire->piece_bytes = half < COLLECT_PIECE_BYTES ? half : COLLECT_PIECE_BYTES;
    const size_t count = of_node / wire->piece_bytes;
    wire->window = count < COLLECT_WINDOW_MAX ? (uint32_t)count : COLLECT_WINDOW_MAX;
}

/* ---- what streams consist of ---- */

static void span_add(struct collect_stream *stream, uint32_t from, uint32_t to, uint64_t first,
                     uint64_t count)
{
    if (count > 0) {
        stream->spans[stream->span_count++] =
            (struct collect_span){.from = from, .to = to, .first = first, .count = count};
        stream->elements += count;
    }
}

/* What one member gives another, or all, as the one of them says that is here. */
static uint64_t pair_elements(const struct collect_work *work, uint32_t from, uint32_t to)
{
    const struct collect_member *members = work->wire->members;

    if (members[from].local >= 0) {
        return collect_elements(
            collect_gives(work->parts[members[from].local], to == COLLECT_ALL ? 0 : to));
    }
    const int32_t local = to == COLLECT_ALL ? 0 : members[to].local;
    assert(local >= 0);
    return collect_elements(collect_takes(work->parts[local], from));
}

/* The elements of an all-reduce that a node sums for all, in whole cache lines. */
static void slice_add(const struct collect_work *work, struct collect_stream *stream, uint32_t node)
{
    const uint64_t count = collect_elements(collect_takes(work->parts[0], 0));
    const uint64_t units = (count + COLLECT_LINE_BYTES - 1) / COLLECT_LINE_BYTES;
    const uint64_t nodes = work->wire->node_count;
    const uint64_t slice = teams_slice(&work->wire->teams, node);
    /* units * slice could overflow. */
    const uint64_t first =
        (units / nodes * slice + units % nodes * slice / nodes) * COLLECT_LINE_BYTES;
    const uint64_t end =
        (units / nodes * (slice + 1) + units % nodes * (slice + 1) / nodes) * COLLECT_LINE_BYTES;

    span_add(stream, COLLECT_ALL, COLLECT_ALL, first,
             (end < count ? end : count) - (first < count ? first : count));
}

static uint32_t root_place(const struct collect_wire *wire, uint32_t root)
{
    uint32_t place = 0;

    while (wire->members[place].rank != root) {
        place++; /* it is a member: the driver has checked that */
    }
    return place;
}

static void describe(const struct collect_work *work, struct collect_stream *stream, uint32_t from,
                     uint32_t to)
{
    const struct collect_wire *wire = work->wire;
    const uint32_t kind = work->parts[0]->kind;

    if (kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_REDUCE) {
        slice_add(work, stream, stream->kind == COLLECT_SUM ? to : from);
        return;
    }
    if (kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_BROADCAST) {
        const struct collect_part *part = work->parts[0];
        span_add(
            stream, root_place(wire, part->root), COLLECT_ALL, 0,
            collect_elements(part->to_count > 0 ? collect_takes(part, 0) : collect_gives(part, 0)));
        return;
    }
    if (kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_REDUCE_SCATTER) {
        for (uint32_t t = wire->node_first[to]; t < wire->node_first[to + 1]; t++) {
            const uint32_t place = wire->members[t].order;
            span_add(stream, COLLECT_ALL, place, 0,
                     collect_elements(collect_gives(work->parts[0], place)));
        }
        return;
    }
    for (uint32_t f = wire->node_first[from]; f < wire->node_first[from + 1]; f++) {
        const uint32_t giver = wire->members[f].order;
        if (kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_GATHER) {
            span_add(stream, giver, COLLECT_ALL, 0, pair_elements(work, giver, COLLECT_ALL));
            continue;
        }
        for (uint32_t t = wire->node_first[to]; t < wire->node_first[to + 1]; t++) {
            const uint32_t taker = wire->members[t].order;
            span_add(stream, giver, taker, 0, pair_elements(work, giver, taker));
        }
    }
}

/* Fills a zeroed @stream from one node to another: what it has itself, or all that it covers. */
static int stream_open(const struct collect_work *work, struct collect_stream *stream,
                       enum collect_stream_kind kind, uint32_t from, uint32_t to, bool covered)
{
    const struct collect_wire *wire = work->wire;
    const size_t takers = wire->node_first[to + 1] - wire->node_first[to];
    struct teams_links links = {.owner_count = 1, .owners = {(uint16_t)from}};
    size_t givers = 0;

    if (covered) {
        teams_links(&wire->teams, from, &links);
    }
    for (uint32_t i = 0; i < links.owner_count; i++) {
        givers += wire->node_first[links.owners[i] + 1] - wire->node_first[links.owners[i]];
    }
    stream->kind = kind;
    stream->element_bytes = kind == COLLECT_SUM ? wire->sum_bytes : work->element_bytes;
    /* Of sums and their results alike. */
    stream->piece_elements = wire->piece_bytes / wire->sum_bytes;
    stream->codec = (enum codec)work->parts[0]->wire;
    if (stream->codec != CODEC_F32) {
        assert(teams_is_direct(&wire->teams)); /* the driver has checked that of the whole job */
        const size_t block_bytes = codec_bytes(CODEC_BF16, CODEC_BLOCK); /* of the larger codec */
        stream->piece_elements = wire->piece_bytes / block_bytes * CODEC_BLOCK;
    }
    stream->spans = calloc(givers * takers, sizeof(*stream->spans));
    if (stream->spans == NULL) {
        return err_origin(-ENOMEM);
    }
    for (uint32_t i = 0; i < links.owner_count; i++) {
        describe(work, stream, links.owners[i], to);
    }
    return 0;
}

static uint32_t piece_count(const struct collect_stream *stream)
{
    const uint64_t pieces =
        (stream->elements + stream->piece_elements - 1) / stream->piece_elements;

    assert(pieces < UINT32_MAX); /* of what all members of a node give, or take */
    return (uint32_t)pieces;
}

/* Whether the relay has taken the stream, which is empty again then. */
static bool goes_by_relay(const struct collect_wire *wire, struct collect_stream *stream,
                          uint32_t part, uint32_t from, uint32_t to)
{
    if (part != COLLECT_PART_DATA || wire->relay == NULL ||
        !collect_relay_takes(wire->relay, stream, from, to)) {
        return false;
    }
    *stream = (struct collect_stream){.spans = NULL};
    return true;
}

/* Whether a node hands on to its team what others have. */
static bool covers_others(const struct collect_wire *wire, uint32_t node)
{
    struct teams_run runs[TEAMS_RUNS_MAX];

    return teams_cover(&wire->teams, node, runs) > 1 || runs[0].count > 1;
}

static int in_add(struct collect_work *work, enum collect_stream_kind kind, uint32_t part,
                  uint32_t from, bool covered)
{
    struct collect_wire *wire = work->wire;
    struct collect_in *in = &wire->ins[wire->in_count];
    const int r = stream_open(work, &in->stream, kind, from, wire->own, covered);

    if (r == 0 && goes_by_relay(wire, &in->stream, part, from, wire->own)) {
        return 0;
    }
    wire->in_count++;
    in->work = work;
    in->node = from;
    in->part = part;
    in->passed_on = part == COLLECT_PART_RESULT || (covered && covers_others(wire, from));
    in->piece_count = r == 0 ? piece_count(&in->stream) : 0;
    return err_trace(r);
}

static int out_add(struct collect_work *work, enum collect_stream_kind kind, uint32_t part,
                   uint32_t to, enum collect_after after)
{
    struct collect_wire *wire = work->wire;
    struct collect_out *out = &wire->outs[wire->out_count];
    const int r =
        stream_open(work, &out->stream, kind, wire->own, to, after == COLLECT_AFTER_COVERED);

    if (r == 0 && goes_by_relay(wire, &out->stream, part, wire->own, to)) {
        return 0;
    }
    wire->out_count++;
    out->node = to;
    out->part = part;
    out->after = after;
    out->piece_count = r == 0 ? piece_count(&out->stream) : 0;
    return err_trace(r);
}

/* ---- who sends to whom ---- */

/* Counted from the root's node on, a node gets it from the one before it; of little, for which many
 * steps would take longer than sending it twice, from the one at half its place. */
static int broadcast_open(struct collect_work *work)
{
    struct collect_wire *wire = work->wire;
    const struct collect_part *part = work->parts[0];
    const uint32_t n = wire->node_count, first = wire->members[root_place(wire, part->root)].node;
    const uint64_t elements =
        collect_elements(part->to_count > 0 ? collect_takes(part, 0) : collect_gives(part, 0));
    const uint32_t ways = elements / n <= wire->piece_bytes / work->element_bytes ? 2 : 1;
    const uint32_t place = (wire->own + n - first) % n;
    int r = 0;

    if (place > 0) {
        r = in_add(work, COLLECT_MOVE, COLLECT_PART_DATA, ((place - 1) / ways + first) % n, false);
        wire->ins[0].passed_on = place > ways; /* not from the root's node */
    }
    for (uint32_t i = 1; i <= ways && ways * place + i < n && r == 0; i++) {
        r = out_add(work, COLLECT_MOVE, COLLECT_PART_DATA, (ways * place + i + first) % n,
                    place > 0 ? COLLECT_AFTER_PIECE : COLLECT_AFTER_NOTHING);
    }
    return err_trace(r);
}

/* Each node to each other. Streams come in the order of nodes, and go to the next node first, so
 * that not all nodes send to one at a time. */
static int exchange_open(struct collect_work *work, enum collect_stream_kind kind)
{
    struct collect_wire *wire = work->wire;
    const uint32_t n = wire->node_count;
    int r = teams_is_direct(&wire->teams) ? 0 : collect_relay_new(work, &wire->relay);

    for (uint32_t i = 0; i < n && r == 0; i++) {
        r = i == wire->own ? 0 : in_add(work, kind, COLLECT_PART_DATA, i, false);
    }
    for (uint32_t i = 1; i < n && r == 0; i++) {
        r = out_add(work, kind, COLLECT_PART_DATA, (wire->own + i) % n, COLLECT_AFTER_NOTHING);
    }
    return err_trace(r);
}

/* Each node to all others: to who covers its slice in other teams, and that to its team. */
static int gather_open(struct collect_work *work, uint32_t part, enum collect_after after)
{
    struct collect_wire *wire = work->wire;
    const uint32_t team = teams_team_of(&wire->teams, wire->own);
    const uint32_t place = wire->own - teams_first(&wire->teams, team);
    struct teams_links links;
    int r = 0;

    teams_links(&wire->teams, wire->own, &links);
    const bool covers = links.owner_count > 1;
    wire->covered_first = wire->in_count;
    for (uint32_t i = 0; i < links.owner_count && r == 0; i++) {
        r = links.owners[i] == wire->own ? 0
                                         : in_add(work, COLLECT_MOVE, part, links.owners[i], false);
    }
    wire->covered_count = wire->in_count - wire->covered_first;
    for (uint32_t i = 0; i < links.mate_count && r == 0; i++) {
        r = links.mates[i] == wire->own ? 0
                                        : in_add(work, COLLECT_MOVE, part, links.mates[i], true);
    }
    for (uint32_t i = 1; i < links.coverer_count && r == 0; i++) {
        r = out_add(work, COLLECT_MOVE, part, links.coverers[(team + i) % links.coverer_count],
                    after);
    }
    for (uint32_t i = 1; i < links.mate_count && r == 0; i++) {
        r = out_add(work, COLLECT_MOVE, part, links.mates[(place + i) % links.mate_count],
                    covers ? COLLECT_AFTER_COVERED : after);
    }
    return err_trace(r);
}

static int streams_open(struct collect_work *work)
{
    struct collect_wire *wire = work->wire;
    const uint32_t kind = work->parts[0]->kind, n = wire->node_count;

    if (kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_BARRIER) {
        return 0;
    }
    wire->ins = calloc(2 * (size_t)n, sizeof(*wire->ins));
    wire->outs = calloc(2 * (size_t)n, sizeof(*wire->outs));
    if (wire->ins == NULL || wire->outs == NULL) {
        return err_origin(-ENOMEM);
    }
    if (kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_BROADCAST) {
        return err_trace(broadcast_open(work));
    }
    if (kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_GATHER) {
        return err_trace(gather_open(work, COLLECT_PART_DATA, COLLECT_AFTER_NOTHING));
    }
    const int r = exchange_open(work, collect_reduces(kind) ? COLLECT_SUM : COLLECT_MOVE);
    return r == 0 && kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_REDUCE
               ? err_trace(gather_open(work, COLLECT_PART_RESULT, COLLECT_AFTER_PIECE))
               : err_trace(r);
}

int collect_streams_open(struct collect_work *work, const struct rank_set *group)
{
    const int r = members_find(work, group);

    if (r < 0) {
        return err_trace(r);
    }
    teams_init(&work->wire->teams, work->wire->node_count, work->job->direct_nodes);
    work->wire->sum_bytes = sum_element_bytes(work);
    window_open(work->wire, sender_count(work));
    return err_trace(streams_open(work));
}
