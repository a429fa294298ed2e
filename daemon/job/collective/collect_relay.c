#include "daemon/job/collective/collect_relay.h"

#include "daemon/base/err.h"
#include "daemon/job/collective/collect_wire.h"
#include "proto/collect.h"

#include <assert.h>
#include <seqsync/status.h>
#include <stdlib.h>
#include <string.h>

/* A transfer costs both ends as much as some 50 KiB more of one. */
#define LENGTH_MAX ((size_t)16 << 10)
#define ROOM_BYTES ((size_t)8 << 20) /* of a team for those whose slices one node covers */
#define ALIGNMENT ((size_t)8)        /* of what nodes have for each other, in a message */

enum relay_state {
    RELAY_OPEN = 0, /* not all members have come */
    RELAY_PACKING,  /* on a lane: what is for mates, and for those whose slices they cover */
    RELAY_MATES,    /* waits for theirs */
    RELAY_PASSING,  /* on a lane: the team's, for those whose slices this node covers */
    RELAY_TEAMS,    /* waits for that of other teams */
    RELAY_TAKING,   /* on a lane */
    RELAY_DONE,
};

/* A message that comes, or goes. */
struct relay_message {
    uint32_t node; /* its place */
    uint8_t *memory;
    size_t room; /* 0 = there is none */
    size_t bytes;
    bool here;
};

struct collect_relay {
    struct lane_job lane;
    struct collect_work *work;
    enum relay_state state;
    bool sums;        /* of what a node gets all others give as much */
    size_t limit;     /* of what one node has for another, bytes */
    size_t own_bytes; /* if it sums: what each gives this node */
    struct teams_links links;
    struct collect_stream *from; /* by place, what this node gets, and gives; 0 elements: nothing */
    struct collect_stream *to;
    struct relay_message mates_in[TEAMS_LINKS_MAX];
    struct relay_message mates_out[TEAMS_LINKS_MAX];
    struct relay_message teams_in[TEAMS_LINKS_MAX];
    struct relay_message owners_out[TEAMS_LINKS_MAX];
};

/* ---- lengths ---- */

static size_t padded(size_t bytes)
{
    return (bytes + ALIGNMENT - 1) / ALIGNMENT * ALIGNMENT;
}

static size_t stream_bytes(const struct collect_stream *stream)
{
    return (size_t)stream->elements * stream->element_bytes;
}

/* A table of lengths is before what is for @owner_count nodes. */
static size_t table_bytes(uint32_t owner_count)
{
    return padded(owner_count * sizeof(uint32_t));
}

/* What any node gives the one at @place to sum. */
static size_t sum_bytes(const struct collect_relay *relay, uint32_t place)
{
    return place == relay->work->wire->own ? relay->own_bytes : stream_bytes(&relay->to[place]);
}

/* The longest message from a mate to one that covers the slices of @links; 0: none comes. */
static size_t mate_room(const struct collect_relay *relay, const struct teams_links *links)
{
    size_t bytes = 0;

    for (uint32_t k = 0; k < links->owner_count; k++) {
        bytes += relay->sums ? padded(sum_bytes(relay, links->owners[k])) : relay->limit;
    }
    return bytes > 0 ? table_bytes(links->owner_count) + bytes : 0;
}

static size_t team_bytes(const struct collect_relay *relay, uint32_t team)
{
    const struct teams *teams = &relay->work->wire->teams;
    const uint32_t first = teams_first(teams, team);
    const uint32_t end = first + teams->places + (team < teams->larger ? 1 : 0);
    size_t bytes = 0;

    for (uint32_t place = first; place < end; place++) {
        bytes += padded(stream_bytes(&relay->from[place]));
    }
    return bytes;
}

/* ---- life ---- */

int collect_relay_new(struct collect_work *work, struct collect_relay **ret)
{
    const uint32_t nodes = work->wire->node_count;
    struct collect_relay *relay = calloc(1, sizeof(*relay));

    *ret = relay;
    if (relay == NULL) {
        return err_origin(-ENOMEM);
    }
    const size_t of_node = ROOM_BYTES / nodes / ALIGNMENT * ALIGNMENT;
    relay->work = work;
    relay->sums = collect_reduces(work->parts[0]->kind);
    relay->limit = of_node < LENGTH_MAX ? of_node : LENGTH_MAX;
    relay->from = calloc(nodes, sizeof(*relay->from));
    relay->to = calloc(nodes, sizeof(*relay->to));
    teams_links(&work->wire->teams, work->wire->own, &relay->links);
    return relay->from != NULL && relay->to != NULL ? 0 : err_origin(-ENOMEM);
}

void collect_relay_free(struct collect_relay *relay)
{
    if (relay == NULL) {
        return;
    }
    for (uint32_t i = 0; i < relay->work->wire->node_count; i++) {
        if (relay->from != NULL) {
            free(relay->from[i].spans);
        }
        if (relay->to != NULL) {
            free(relay->to[i].spans);
        }
    }
    free(relay->from);
    free(relay->to);
    free(relay);
}

bool collect_relay_takes(struct collect_relay *relay, const struct collect_stream *stream,
                         uint32_t from, uint32_t to)
{
    const bool comes = to == relay->work->wire->own;

    if (stream->elements > relay->limit / stream->element_bytes) {
        return false;
    }
    assert(stream->elements <= stream->piece_elements);
    *(comes ? &relay->from[from] : &relay->to[to]) = *stream;
    relay->own_bytes = comes ? stream_bytes(stream) : relay->own_bytes;
    return true;
}

size_t collect_relay_bytes(struct collect_relay *relay)
{
    const struct collect_wire *wire = relay->work->wire;
    const struct teams_links *links = &relay->links;
    const uint32_t team = teams_team_of(&wire->teams, wire->own);
    struct teams_links of_mate;
    size_t bytes = 0;

    for (uint32_t i = 0; i < links->mate_count; i++) {
        const uint32_t mate = links->mates[i];
        teams_links(&wire->teams, mate, &of_mate);
        relay->mates_in[i].node = relay->mates_out[i].node = mate;
        relay->mates_in[i].room = mate != wire->own ? mate_room(relay, links) : 0;
        relay->mates_in[i].here = relay->mates_in[i].room == 0;
        relay->mates_out[i].room = mate != wire->own ? mate_room(relay, &of_mate) : 0;
        bytes += relay->mates_in[i].room + relay->mates_out[i].room;
    }
    for (uint32_t i = 0; i < links->coverer_count; i++) {
        relay->teams_in[i].node = links->coverers[i];
        relay->teams_in[i].room = i != team ? team_bytes(relay, i) : 0;
        relay->teams_in[i].here = relay->teams_in[i].room == 0;
        bytes += relay->teams_in[i].room;
    }
    for (uint32_t k = 0; k < links->owner_count; k++) {
        const uint32_t owner = links->owners[k];
        const size_t of_node = relay->sums ? padded(sum_bytes(relay, owner)) : relay->limit;
        relay->owners_out[k].node = owner;
        relay->owners_out[k].room = owner != wire->own ? links->mate_count * of_node : 0;
        bytes += relay->owners_out[k].room;
    }
    return (bytes + COLLECT_LINE_BYTES - 1) / COLLECT_LINE_BYTES * COLLECT_LINE_BYTES;
}

static uint8_t *message_place(struct relay_message *message, uint8_t *memory)
{
    message->memory = memory;
    return memory + message->room;
}

int collect_relay_open(struct collect_relay *relay, uint8_t *memory)
{
    const struct teams_links *links = &relay->links;
    int r = 0;

    for (uint32_t i = 0; i < links->mate_count && r == 0; i++) {
        struct relay_message *in = &relay->mates_in[i];
        memory = message_place(&relay->mates_out[i], message_place(in, memory));
        r = in->here ? 0 : collect_expect_relay(relay->work, in->node, in->memory, in->room);
    }
    for (uint32_t i = 0; i < links->coverer_count && r == 0; i++) {
        struct relay_message *in = &relay->teams_in[i];
        memory = message_place(in, memory);
        r = in->here ? 0 : collect_expect_relay(relay->work, in->node, in->memory, in->room);
    }
    for (uint32_t k = 0; k < links->owner_count; k++) {
        memory = message_place(&relay->owners_out[k], memory);
    }
    return err_trace(r);
}

void collect_relay_forget(const struct collect_relay *relay)
{
    for (uint32_t i = 0; i < relay->links.mate_count; i++) {
        if (relay->mates_in[i].room > 0) {
            collect_forget(relay->work, relay->mates_in[i].node, COLLECT_PART_RELAY, 0);
        }
    }
    for (uint32_t i = 0; i < relay->links.coverer_count; i++) {
        if (relay->teams_in[i].room > 0) {
            collect_forget(relay->work, relay->teams_in[i].node, COLLECT_PART_RELAY, 0);
        }
    }
}

/* ---- on a lane ---- */

/* What a mate's message has for the owner at place @k of those whose slices this node covers. */
static const uint8_t *find_for(const struct collect_relay *relay, const struct relay_message *in,
                               uint32_t k, size_t *ret_bytes)
{
    const uint32_t *lengths = (const uint32_t *)(const void *)in->memory;
    size_t at = table_bytes(relay->links.owner_count);

    *ret_bytes = 0;
    if (in->room == 0) {
        return NULL;
    }
    for (uint32_t i = 0; i < k; i++) {
        at += padded(lengths[i]);
    }
    *ret_bytes = lengths[k];
    return in->memory + at;
}

static void pack_for_mate(struct collect_relay *relay, struct relay_message *out)
{
    uint32_t *lengths = (uint32_t *)(void *)out->memory;
    struct teams_links links;

    teams_links(&relay->work->wire->teams, out->node, &links);
    out->bytes = table_bytes(links.owner_count);
    memset(out->memory, 0, out->bytes);
    for (uint32_t k = 0; k < links.owner_count; k++) {
        const struct collect_stream *stream = &relay->to[links.owners[k]];
        lengths[k] = (uint32_t)stream_bytes(stream);
        if (lengths[k] > 0) {
            collect_piece_pack(relay->work, stream, 0, out->memory + out->bytes);
        }
        out->bytes += padded(lengths[k]);
    }
}

static void pass_to_owner(struct collect_relay *relay, struct relay_message *out, uint32_t k)
{
    const struct collect_stream *own = &relay->to[out->node];
    size_t bytes;

    for (uint32_t i = 0; i < relay->links.mate_count; i++) {
        if (relay->links.mates[i] != relay->work->wire->own) {
            const uint8_t *from = find_for(relay, &relay->mates_in[i], k, &bytes);
            if (bytes > 0) {
                memcpy(out->memory + out->bytes, from, bytes);
            }
        } else {
            bytes = stream_bytes(own);
            if (bytes > 0) {
                collect_piece_pack(relay->work, own, 0, out->memory + out->bytes);
            }
        }
        out->bytes += padded(bytes);
    }
}

/* Where all that has come for this node lies, by place. */
static void find_own(const struct collect_relay *relay, const uint8_t **ret_froms)
{
    const struct collect_wire *wire = relay->work->wire;
    const struct teams_links *links = &relay->links;
    const uint32_t own = (uint32_t)teams_find(links->owners, links->owner_count, wire->own);
    size_t bytes;

    for (uint32_t i = 0; i < links->coverer_count; i++) {
        const uint8_t *at = relay->teams_in[i].memory;
        const uint32_t end =
            i + 1 < links->coverer_count ? teams_first(&wire->teams, i + 1) : wire->node_count;
        for (uint32_t place = teams_first(&wire->teams, i); place < end; place++) {
            ret_froms[place] = at;
            at += relay->teams_in[i].room > 0 ? padded(stream_bytes(&relay->from[place])) : 0;
        }
    }
    for (uint32_t i = 0; i < links->mate_count; i++) {
        ret_froms[links->mates[i]] = find_for(relay, &relay->mates_in[i], own, &bytes);
    }
    ret_froms[wire->own] = NULL;
}

static void take_own(struct collect_relay *relay)
{
    const struct collect_wire *wire = relay->work->wire;
    const uint8_t *froms[SEQSYNC_NODES_MAX];

    find_own(relay, froms);
    if (relay->sums) {
        if (relay->own_bytes > 0) {
            collect_piece_sum(relay->work, &relay->from[wire->own == 0 ? 1 : 0], 0, froms,
                              wire->node_count);
        }
        return;
    }
    for (uint32_t place = 0; place < wire->node_count; place++) {
        if (relay->from[place].elements > 0) {
            collect_piece_take(relay->work, &relay->from[place], 0, froms[place]);
        }
    }
}

static void relay_run(struct lane_job *lane)
{
    struct collect_relay *relay = (struct collect_relay *)(void *)lane;

    if (relay->state == RELAY_TAKING) {
        take_own(relay);
        return;
    }
    for (uint32_t i = 0; i < relay->links.mate_count && relay->state == RELAY_PACKING; i++) {
        if (relay->mates_out[i].room > 0) {
            pack_for_mate(relay, &relay->mates_out[i]);
        }
    }
    for (uint32_t k = 0; k < relay->links.owner_count && relay->state == RELAY_PASSING; k++) {
        if (relay->owners_out[k].room > 0) {
            pass_to_owner(relay, &relay->owners_out[k], k);
        }
    }
}

/* ---- in the loop ---- */

static void relay_done(struct lane_job *lane);

static bool all_here(const struct relay_message *messages, uint32_t count)
{
    for (uint32_t i = 0; i < count; i++) {
        if (!messages[i].here) {
            return false;
        }
    }
    return true;
}

static size_t rooms(const struct relay_message *messages, uint32_t count)
{
    size_t bytes = 0;

    for (uint32_t i = 0; i < count; i++) {
        bytes += messages[i].room;
    }
    return bytes;
}

static void relay_begin(struct collect_relay *relay, enum relay_state state, size_t bytes)
{
    relay->state = state;
    relay->lane = (struct lane_job){.run = relay_run, .done = relay_done};
    collect_submit(relay->work, &relay->lane, bytes);
}

/* Goes on if what it waits for is here. */
static void relay_advance(struct collect_relay *relay)
{
    const struct teams_links *links = &relay->links;

    if (relay->state == RELAY_MATES && all_here(relay->mates_in, links->mate_count)) {
        relay_begin(relay, RELAY_PASSING, rooms(relay->owners_out, links->owner_count));
    } else if (relay->state == RELAY_TEAMS && all_here(relay->teams_in, links->coverer_count)) {
        relay_begin(relay, RELAY_TAKING, rooms(relay->teams_in, links->coverer_count));
    }
}

static void message_sent(void *owner)
{
    collect_unref(owner);
}

/* Sends those that hold something, the next node's first. */
static int send_all(struct collect_relay *relay, struct relay_message *messages, uint32_t count)
{
    struct collect_work *work = relay->work;
    uint32_t first = 0;
    int r = 0;

    while (first < count && messages[first].node <= work->wire->own) {
        first++;
    }
    for (uint32_t i = 0; i < count && r == 0; i++) {
        const struct relay_message *out = &messages[(first + i) % count];
        if (out->bytes > 0) {
            collect_ref(work);
            r = collect_send(work, out->node, COLLECT_PART_RELAY, 0, out->memory, out->bytes,
                             message_sent, work);
            if (r < 0) {
                collect_unref(work);
            }
        }
    }
    return err_trace(r);
}

static void relay_done(struct lane_job *lane)
{
    struct collect_relay *relay = (struct collect_relay *)(void *)lane;
    struct collect_work *work = relay->work;
    int r = 0;

    if (work->over) {
        collect_unref(work);
        return;
    }
    if (relay->state == RELAY_PACKING) {
        relay->state = RELAY_MATES;
        r = send_all(relay, relay->mates_out, relay->links.mate_count);
    } else if (relay->state == RELAY_PASSING) {
        relay->state = RELAY_TEAMS;
        r = send_all(relay, relay->owners_out, relay->links.owner_count);
    } else {
        relay->state = RELAY_DONE;
        collect_pump(work);
        collect_try_end(work);
    }
    if (r < 0) {
        collect_broken(work, SEQSYNC_ERR_NO_MEMORY, "out of memory for a collective");
    } else if (!work->over) {
        relay_advance(relay);
    }
    collect_unref(work);
}

void collect_relay_go(struct collect_relay *relay)
{
    relay_begin(relay, RELAY_PACKING, rooms(relay->mates_out, relay->links.mate_count));
}

/* Whether a mate's table is what can be, and has for this node what that takes. */
static bool table_is_right(const struct collect_relay *relay, const struct relay_message *in,
                           size_t bytes)
{
    const uint32_t *lengths = (const uint32_t *)(const void *)in->memory;
    size_t end = table_bytes(relay->links.owner_count);

    if (bytes < end) {
        return false;
    }
    for (uint32_t k = 0; k < relay->links.owner_count; k++) {
        const uint32_t owner = relay->links.owners[k];
        const size_t wanted = owner == relay->work->wire->own ? stream_bytes(&relay->from[in->node])
                              : relay->sums                   ? sum_bytes(relay, owner)
                                                              : lengths[k];
        if (lengths[k] != wanted || lengths[k] > relay->limit) {
            return false;
        }
        end += padded(lengths[k]);
    }
    return bytes == end;
}

void collect_relay_arrived(struct collect_relay *relay, uint32_t node, uint64_t bytes)
{
    const struct teams_links *links = &relay->links;
    const int32_t mate = teams_find(links->mates, links->mate_count, node);
    const int32_t team = teams_find(links->coverers, links->coverer_count, node);

    assert(mate >= 0 || team >= 0); /* nothing else was expected */
    struct relay_message *in = mate >= 0 ? &relay->mates_in[mate] : &relay->teams_in[team];
    if (mate >= 0 ? !table_is_right(relay, in, bytes) : bytes != in->room) {
        collect_broken(relay->work, SEQSYNC_ERR_PROTOCOL,
                       "a node has passed on other lengths of a collective than planned");
        return;
    }
    in->here = true;
    relay_advance(relay);
}

bool collect_relay_is_done(const struct collect_relay *relay)
{
    return relay->state == RELAY_DONE;
}

bool collect_relay_sums(const struct collect_relay *relay)
{
    return relay->sums && relay->own_bytes > 0;
}

uint32_t collect_relay_waits_for(const struct collect_relay *relay, bool passed_on)
{
    const struct relay_message *messages = passed_on ? relay->teams_in : relay->mates_in;
    const uint32_t count = passed_on ? relay->links.coverer_count : relay->links.mate_count;

    for (uint32_t i = 0; i < count; i++) {
        if (!messages[i].here) {
            return messages[i].node;
        }
    }
    return relay->work->wire->own;
}
