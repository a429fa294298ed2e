#include "daemon/driver/convert.h"

#include <assert.h>
#include <stdio.h>
#include <string.h>

static char *text_out(const char *text)
{
    /* protobuf-c has no const strings; packing does not write to them. */
    return (char *)(uintptr_t)text;
}

static void text_in(char to[MESSAGE_TEXT_MAX], const char *from)
{
    snprintf(to, MESSAGE_TEXT_MAX, "%s", from);
}

static ProtobufCBinaryData bytes_out(const void *data, uint32_t bytes)
{
    return (ProtobufCBinaryData){.len = bytes, .data = (uint8_t *)(uintptr_t)data};
}

static void join_out(const struct message_join *join, struct convert_out *ret)
{
    Seqsync__Peer__Join *to = &ret->body.join;

    seqsync__peer__join__init(to);
    to->job = text_out(join->job);
    to->slurm_name = text_out(join->slurm_name);
    to->rank = join->rank;
    to->world_size = join->world_size;
    to->nonfinite = join->nonfinite;
    to->uid = join->uid;
    to->step_timeout_ms = join->step_timeout_ms;
    to->join_timeout_ms = join->join_timeout_ms;
    to->leave = join->leave;
    to->min_ranks = join->min_ranks;
    to->generation = join->generation;
    ret->message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_JOIN;
    ret->message.join = to;
}

static void gather_out(const struct message_gather *gather, struct convert_out *ret)
{
    Seqsync__Peer__Gather *to = &ret->body.gather;

    seqsync__peer__gather__init(to);
    to->kind = (Seqsync__Peer__GatherKind)gather->kind;
    to->sequence = gather->sequence;
    to->member = gather->member;
    to->digest = gather->digest;
    to->dtype = gather->dtype;
    to->op = gather->op;
    to->payload = bytes_out(gather->payload, gather->payload_bytes);
    to->skip = gather->skip;
    ret->message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_GATHER;
    ret->message.gather = to;
}

static void agreed_out(const struct message_agreed *agreed, struct convert_out *ret)
{
    Seqsync__Peer__Agreed *to = &ret->body.agreed;

    seqsync__peer__agreed__init(to);
    to->kind = (Seqsync__Peer__GatherKind)agreed->kind;
    to->sequence = agreed->sequence;
    to->digest = agreed->digest;
    to->payload = bytes_out(agreed->payload, agreed->payload_bytes);
    to->skip = agreed->skip;
    ret->message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_AGREED;
    ret->message.agreed = to;
}

static void fail_out(const struct job_end *end, struct convert_out *ret)
{
    Seqsync__Peer__Fail *to = &ret->body.fail;

    seqsync__peer__fail__init(to);
    to->code = end->code;
    to->rank = end->rank;
    to->node = end->node;
    to->progress = end->progress;
    to->text = text_out(end->text);
    to->hint = text_out(end->hint);
    ret->message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_FAIL;
    ret->message.fail = to;
}

static void collect_out(const struct message_collect *collect, struct convert_out *ret)
{
    Seqsync__Peer__Collect *to = &ret->body.collect;

    seqsync__peer__collect__init(to);
    to->rank = collect->rank;
    to->id = collect->id;
    to->digest = collect->digest;
    to->balance = collect->balance;
    to->tag = collect->tag;
    to->count = collect->count;
    to->blocking = collect->blocking;
    memset(ret->group, 0, sizeof(ret->group));
    for (uint32_t rank = rank_set_next(&collect->group, 0); rank != RANK_SET_END;
         rank = rank_set_next(&collect->group, rank + 1)) {
        ret->group[rank / 8] |= (uint8_t)(1u << rank % 8);
        to->group.len = rank / 8 + 1;
    }
    to->group.data = ret->group;
    ret->message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_COLLECT;
    ret->message.collect = to;
}

static void collect_go_out(const struct message_collect_go *go, struct convert_out *ret)
{
    Seqsync__Peer__CollectGo *to = &ret->body.collect_go;

    seqsync__peer__collect_go__init(to);
    to->ids = (uint32_t *)(uintptr_t)go->ids;
    for (uint32_t node = 0; node < SEQSYNC_NODES_MAX; node++) {
        to->n_ids = go->ids[node] != 0 ? node + 1 : to->n_ids;
    }
    to->unbalanced = go->unbalanced;
    ret->message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_COLLECT_GO;
    ret->message.collect_go = to;
}

static void reports_out(const struct message_reports *reports, struct convert_out *ret)
{
    Seqsync__Peer__Reports *to = &ret->body.reports;

    seqsync__peer__reports__init(to);
    to->step = reports->step;
    to->payload = bytes_out(reports->payload, reports->payload_bytes);
    ret->message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_REPORTS;
    ret->message.reports = to;
}

void convert_message_out(const struct message *message, struct convert_out *ret)
{
    seqsync__peer__peer_message__init(&ret->message);
    ret->message.job = message->job;
    ret->message.generation = message->generation;
    switch (message->kind) {
    case MESSAGE_JOIN:
        join_out(&message->join, ret);
        return;
    case MESSAGE_GATHER:
        gather_out(&message->gather, ret);
        return;
    case MESSAGE_AGREED:
        agreed_out(&message->agreed, ret);
        return;
    case MESSAGE_FAIL:
        fail_out(&message->fail, ret);
        return;
    case MESSAGE_COLLECT:
        collect_out(&message->collect, ret);
        return;
    case MESSAGE_COLLECT_GO:
        collect_go_out(&message->collect_go, ret);
        return;
    case MESSAGE_REPORTS:
        reports_out(&message->reports, ret);
        return;
    case MESSAGE_PAUSE:
        reports_out(&(struct message_reports){0}, ret);
        ret->body.reports.pause = message->pause;
        return;
    }
    assert(false); /* a message of no kind */
}

static void formed_out(const struct entry *entry, struct convert_out *ret)
{
    Seqsync__Peer__JobFormed *to = &ret->inner.formed;

    seqsync__peer__job_formed__init(to);
    to->job = entry->job;
    to->generation = entry->generation;
    to->name = text_out(entry->formed.name);
    to->slurm_name = text_out(entry->formed.slurm_name);
    to->age_ns = entry->formed.age_ns;
    to->nonfinite = entry->formed.nonfinite;
    to->uid = entry->formed.uid;
    to->step_timeout_ms = entry->formed.step_timeout_ms;
    to->direct_nodes = entry->formed.direct_nodes;
    to->bulk_stripes = entry->formed.bulk_stripes;
    for (uint32_t rank = 0; rank < entry->formed.world_size; rank++) {
        ret->rank_nodes[rank] = entry->formed.rank_nodes[rank];
        ret->seats[rank] = entry->formed.seats[rank];
    }
    if (entry->formed.min_ranks != 0) {
        to->min_ranks = entry->formed.min_ranks;
        to->wanted_ranks = entry->formed.wanted_ranks;
        to->reason = text_out(entry->formed.reason);
        to->n_seats = entry->formed.world_size;
        to->seats = ret->seats;
    }
    to->n_rank_nodes = entry->formed.world_size;
    to->rank_nodes = ret->rank_nodes;
    ret->body.entry.body_case = SEQSYNC__PEER__ENTRY__BODY_JOB_FORMED;
    ret->body.entry.job_formed = to;
}

static void ended_out(const struct entry *entry, struct convert_out *ret)
{
    Seqsync__Peer__JobEnded *to = &ret->inner.ended;

    seqsync__peer__job_ended__init(to);
    to->job = entry->job;
    to->generation = entry->generation;
    to->code = entry->ended.code;
    to->rank = entry->ended.rank;
    to->node = entry->ended.node;
    to->text = text_out(entry->ended.text);
    to->hint = text_out(entry->ended.hint);
    ret->body.entry.body_case = SEQSYNC__PEER__ENTRY__BODY_JOB_ENDED;
    ret->body.entry.job_ended = to;
}

void convert_entry_out(const struct entry *entry, struct convert_out *ret)
{
    seqsync__peer__peer_message__init(&ret->message);
    seqsync__peer__entry__init(&ret->body.entry);
    ret->body.entry.index = entry->index;
    ret->body.entry.again = entry->again;
    if (entry->kind == ENTRY_JOB_FORMED) {
        formed_out(entry, ret);
    } else {
        ended_out(entry, ret);
    }
    ret->message.body_case = SEQSYNC__PEER__PEER_MESSAGE__BODY_ENTRY;
    ret->message.entry = &ret->body.entry;
}

static void join_in(const Seqsync__Peer__Join *from, struct message_join *ret)
{
    snprintf(ret->job, sizeof(ret->job), "%s", from->job);
    snprintf(ret->slurm_name, sizeof(ret->slurm_name), "%s", from->slurm_name);
    ret->rank = from->rank;
    ret->world_size = from->world_size;
    ret->nonfinite = from->nonfinite;
    ret->uid = from->uid;
    ret->step_timeout_ms = from->step_timeout_ms;
    ret->join_timeout_ms = from->join_timeout_ms;
    ret->leave = from->leave;
    ret->min_ranks = from->min_ranks;
    ret->generation = from->generation;
}

static void collect_in(const Seqsync__Peer__Collect *from, struct message_collect *ret)
{
    ret->rank = from->rank;
    ret->id = from->id;
    ret->digest = from->digest;
    ret->balance = from->balance;
    ret->tag = from->tag;
    ret->count = from->count;
    ret->blocking = from->blocking;
    for (uint32_t rank = 0; rank < 8 * from->group.len; rank++) {
        if ((from->group.data[rank / 8] >> rank % 8 & 1) != 0) {
            rank_set_add(&ret->group, rank);
        }
    }
}

bool convert_message_in(const Seqsync__Peer__PeerMessage *from, struct message *ret)
{
    memset(ret, 0, sizeof(*ret));
    ret->job = from->job;
    ret->generation = from->generation;
    switch (from->body_case) {
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_JOIN:
        ret->kind = MESSAGE_JOIN;
        join_in(from->join, &ret->join);
        return true;
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_GATHER:
        ret->kind = MESSAGE_GATHER;
        ret->gather = (struct message_gather){.kind = (enum gather_kind)from->gather->kind,
                                              .sequence = from->gather->sequence,
                                              .member = from->gather->member,
                                              .digest = from->gather->digest,
                                              .dtype = from->gather->dtype,
                                              .op = from->gather->op,
                                              .skip = from->gather->skip,
                                              .payload_bytes = (uint32_t)from->gather->payload.len,
                                              .payload = from->gather->payload.data};
        return true;
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_AGREED:
        ret->kind = MESSAGE_AGREED;
        ret->agreed = (struct message_agreed){.kind = (enum gather_kind)from->agreed->kind,
                                              .sequence = from->agreed->sequence,
                                              .digest = from->agreed->digest,
                                              .skip = from->agreed->skip,
                                              .payload_bytes = (uint32_t)from->agreed->payload.len,
                                              .payload = from->agreed->payload.data};
        return true;
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_FAIL:
        ret->kind = MESSAGE_FAIL;
        ret->fail.code = from->fail->code;
        ret->fail.rank = from->fail->rank;
        ret->fail.node = from->fail->node;
        ret->fail.progress = from->fail->progress;
        text_in(ret->fail.text, from->fail->text);
        text_in(ret->fail.hint, from->fail->hint);
        return true;
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_COLLECT:
        ret->kind = MESSAGE_COLLECT;
        collect_in(from->collect, &ret->collect);
        return true;
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_COLLECT_GO:
        ret->kind = MESSAGE_COLLECT_GO;
        memcpy(ret->collect_go.ids, from->collect_go->ids,
               from->collect_go->n_ids * sizeof(ret->collect_go.ids[0]));
        ret->collect_go.unbalanced = from->collect_go->unbalanced;
        return true;
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_REPORTS:
        if (from->reports->pause != PAUSE_UNABLE) {
            ret->kind = MESSAGE_PAUSE;
            ret->pause = (enum pause_state)from->reports->pause;
            return true;
        }
        ret->kind = MESSAGE_REPORTS;
        ret->reports =
            (struct message_reports){.step = from->reports->step,
                                     .payload_bytes = (uint32_t)from->reports->payload.len,
                                     .payload = from->reports->payload.data};
        return true;
    default:
        return false;
    }
}

static bool formed_in(const Seqsync__Peer__JobFormed *from, uint32_t node_count, struct entry *ret)
{
    uint32_t on_node[SEQSYNC_NODES_MAX] = {0};

    ret->kind = ENTRY_JOB_FORMED;
    ret->job = from->job;
    ret->generation = from->generation;
    ret->formed.nonfinite = from->nonfinite;
    ret->formed.uid = from->uid;
    ret->formed.step_timeout_ms = from->step_timeout_ms;
    ret->formed.direct_nodes = from->direct_nodes;
    ret->formed.bulk_stripes = from->bulk_stripes;
    ret->formed.world_size = (uint32_t)from->n_rank_nodes;
    snprintf(ret->formed.name, sizeof(ret->formed.name), "%s", from->name);
    snprintf(ret->formed.slurm_name, sizeof(ret->formed.slurm_name), "%s", from->slurm_name);
    ret->formed.age_ns = from->age_ns;
    for (size_t rank = 0; rank < from->n_rank_nodes; rank++) {
        const uint32_t node = from->rank_nodes[rank];
        if (node >= node_count || ++on_node[node] > SEQSYNC_LOCAL_RANKS_MAX) {
            return false;
        }
        ret->formed.rank_nodes[rank] = (uint16_t)node;
    }
    ret->formed.min_ranks = from->min_ranks;
    ret->formed.wanted_ranks = from->wanted_ranks;
    text_in(ret->formed.reason, from->reason);
    for (size_t rank = 0; rank < from->n_seats; rank++) {
        ret->formed.seats[rank] = (uint16_t)from->seats[rank];
    }
    return from->n_rank_nodes > 0;
}

static bool ended_in(const Seqsync__Peer__JobEnded *from, struct entry *ret)
{
    ret->kind = ENTRY_JOB_ENDED;
    ret->job = from->job;
    ret->generation = from->generation;
    ret->ended.code = from->code;
    ret->ended.rank = from->rank;
    ret->ended.node = from->node;
    text_in(ret->ended.text, from->text);
    text_in(ret->ended.hint, from->hint);
    return true;
}

bool convert_entry_in(const Seqsync__Peer__PeerMessage *from, uint32_t node_count,
                      struct entry *ret)
{
    if (from->body_case != SEQSYNC__PEER__PEER_MESSAGE__BODY_ENTRY || from->entry->index == 0) {
        return false;
    }
    const Seqsync__Peer__Entry *entry = from->entry;

    memset(ret, 0, sizeof(*ret));
    ret->index = entry->index;
    ret->again = entry->again;
    if (entry->body_case == SEQSYNC__PEER__ENTRY__BODY_JOB_FORMED) {
        return formed_in(entry->job_formed, node_count, ret);
    }
    return ended_in(entry->job_ended, ret);
}
