/*
 * The sim's io: makes shapes from who needs whom, sums integers, moves values between nodes, and
 * watches that the engine asks for each of that once and in time.
 */
#include "tests/support/sim_private.h"

#include <seqsync/status.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

/* ---- jobs ---- */

struct sim_job *sim_job_find(struct sim_node *node, uint64_t id)
{
    for (uint32_t i = 0; i < node->job_count; i++) {
        if (node->jobs[i]->id == id) {
            return node->jobs[i];
        }
    }
    return NULL;
}

static const struct sim_script *find_script(const struct sim *sim, const char *job)
{
    for (uint32_t i = sim->worker_count; i-- > 0;) {
        if (strcmp(sim->workers[i]->script->job, job) == 0) {
            return sim->workers[i]->script;
        }
    }
    return NULL;
}

static bool is_local(const struct sim_node *node, const struct sim_job *job, uint32_t rank)
{
    return job->formed.formed.rank_nodes[rank] == node->index;
}

/* Who is where, and who sums what for whom. */
static void job_set_members(struct sim_job *job, uint32_t node)
{
    const uint32_t direct = job->formed.formed.direct_nodes;

    for (uint32_t rank = 0; rank < job->formed.formed.world_size; rank++) {
        job->on_node[job->formed.formed.rank_nodes[rank]] = true;
    }
    for (uint32_t i = 0; i < SIM_NODES_MAX; i++) {
        if (job->on_node[i]) {
            job->member = i == node ? job->member_count : job->member;
            job->members[job->member_count++] = (uint16_t)i;
        }
    }
    teams_init(&job->teams, job->member_count, direct != 0 ? direct : TEAMS_DIRECT_DEFAULT);
}

void sim_io_formed(struct sim_node *node, const struct entry *entry)
{
    bool here = false;

    for (uint32_t rank = 0; rank < entry->formed.world_size; rank++) {
        here |= entry->formed.rank_nodes[rank] == node->index;
    }
    if (!here) {
        return;
    }
    struct sim_job *job = calloc(1, sizeof(*job));
    assert_non_null(job);
    assert_true(node->job_count < SIM_JOBS_MAX);
    job->id = entry->job;
    job->generation = entry->generation;
    job->formed = *entry;
    job->script = find_script(node->sim, entry->formed.name);
    job_set_members(job, node->index);
    if (sim_job_find(node, job->id) != NULL) {
        sim_violate(node->sim, "node %u: job %llu is formed twice", node->index,
                    (unsigned long long)job->id);
    }
    node->jobs[node->job_count++] = job;
}

/* ---- shapes ---- */

static void free_shape(struct sim_job *job)
{
    for (uint32_t space = 0; space < SEQSYNC_SPACES_N; space++) {
        free(job->returns[space]);
        free(job->sends[space]);
        free(job->receives[space]);
        job->returns[space] = NULL;
        job->sends[space] = NULL;
        job->receives[space] = NULL;
    }
    free(job->lists);
    job->lists = NULL;
}

void sim_io_free(struct sim_job *job)
{
    free_shape(job);
    sim_cells_free(&job->cells);
    free(job);
}

/* What no exchange reads, nobody needs. */
static bool is_exchanged(const struct sim_script *script, uint32_t space)
{
    for (uint32_t i = 0; i < script->exchange_count; i++) {
        if (script->spaces[i] == space) {
            return true;
        }
    }
    return false;
}

static bool node_needs(const struct sim_job *job, uint64_t step, uint32_t space, uint32_t node,
                       uint32_t holder)
{
    if (!is_exchanged(job->script, space)) {
        return false;
    }
    for (uint32_t rank = 0; rank < job->script->world_size; rank++) {
        if (job->formed.formed.rank_nodes[rank] == node && sim_needs(step, space, rank, holder)) {
            return true;
        }
    }
    return false;
}

/* The sum that this node makes for @holder; lists are taken from *at. */
static struct step_return make_return(const struct sim_node *node, const struct sim_job *job,
                                      uint64_t step, uint32_t space, uint32_t holder, uint32_t **at)
{
    struct step_return ret = {.holder = holder, .ranks = *at};

    for (uint32_t rank = 0; rank < job->script->world_size; rank++) {
        if (is_local(node, job, rank) && is_exchanged(job->script, space) &&
            sim_needs(step, space, rank, holder)) {
            (*at)[ret.rank_count++] = rank;
        }
    }
    *at += ret.rank_count;
    ret.nodes = *at;
    for (uint32_t other = 0; is_local(node, job, holder) && other < node->sim->node_count;
         other++) {
        if (other != node->index && node_needs(job, step, space, other, holder)) {
            (*at)[ret.node_count++] = other;
        }
    }
    *at += ret.node_count;
    return ret;
}

static size_t local_count(const struct sim_node *node, const struct sim_job *job)
{
    size_t count = 0;

    for (uint32_t rank = 0; rank < job->script->world_size; rank++) {
        count += is_local(node, job, rank);
    }
    return count;
}

/* After the node's first rank, and from the beginning again: the order in which all its ranks go.
 */
static void order_receives(const struct sim_node *node, const struct sim_job *job,
                           struct step_receive *receives, uint32_t count)
{
    uint32_t first = 0, before = 0;

    while (!is_local(node, job, first)) {
        first++;
    }
    while (before < count && receives[before].holder < first) {
        before++;
    }
    struct step_receive *ordered = calloc((size_t)count + 1, sizeof(*ordered));
    assert_non_null(ordered);
    for (uint32_t i = 0; i < count; i++) {
        ordered[i] = receives[(before + i) % count];
    }
    memcpy(receives, ordered, count * sizeof(*receives));
    free(ordered);
}

uint32_t sim_berth(const struct sim_job *job, uint32_t holder)
{
    uint32_t visit = 0;

    while (job->shape.spaces[0].receives[visit].holder != holder) {
        visit++;
    }
    return visit % job->shape.berths;
}

static void make_space(const struct sim_node *node, struct sim_job *job, uint64_t step,
                       uint32_t space, uint32_t **at)
{
    const uint32_t world = job->script->world_size;
    struct step_send *sends = calloc(local_count(node, job) * job->member_count, sizeof(*sends));
    struct step_receive *receives = calloc(world, sizeof(*receives));
    struct step_return *returns = calloc(world, sizeof(*returns));
    uint32_t send_count = 0, receive_count = 0, return_count = 0, locals = 0;
    int64_t receive_rows = 0, return_receive_rows = 0;

    assert_true(sends != NULL && receives != NULL && returns != NULL);
    for (uint32_t holder = 0; holder < job->script->world_size; holder++) {
        const bool local = is_local(node, job, holder);
        for (uint32_t other = 0; local && other < node->sim->node_count; other++) {
            if (other != node->index && node_needs(job, step, space, other, holder)) {
                sends[send_count++] = (struct step_send){holder, other};
                return_receive_rows += sim_rows(holder);
            }
        }
        const bool needed = node_needs(job, step, space, node->index, holder);
        if (!local && needed) {
            receives[receive_count++] = (struct step_receive){holder};
            receive_rows += sim_rows(holder);
        }
        if (local || needed) {
            returns[return_count++] = make_return(node, job, step, space, holder, at);
        }
        if (local && !is_exchanged(job->script, space)) {
            job->reads[space][locals++] = (struct step_reads){0};
        } else if (local) {
            job->reads[space][locals++] = (struct step_reads){
                .remote_rows = sim_rows_read(job->script, step, space, holder, false),
                .local_rows = sim_rows_read(job->script, step, space, holder, true)};
        }
    }
    order_receives(node, job, receives, receive_count);
    job->sends[space] = sends;
    job->receives[space] = receives;
    job->returns[space] = returns;
    job->shape.spaces[space].reads = job->reads[space];
    job->shape.spaces[space].receive_rows = receive_rows;
    job->shape.spaces[space].return_receive_rows = return_receive_rows;
    job->shape.spaces[space].sends = sends;
    job->shape.spaces[space].receives = receives;
    job->shape.spaces[space].returns = returns;
    job->shape.spaces[space].send_count = send_count;
    job->shape.spaces[space].receive_count = receive_count;
    job->shape.spaces[space].return_count = return_count;
}

void sim_io_planned(struct sim_node *node, struct event *event)
{
    struct sim_job *job = sim_job_find(node, event->planned.job);
    const uint64_t step = event->planned.step;
    uint32_t local = 0;

    if (job == NULL || job->ended) {
        return;
    }
    if (node->fail_plan) {
        node->fail_plan = false;
        event->planned.error = "the batch needs more memory than there is";
        event->planned.code = SEQSYNC_ERR_NO_CAPACITY;
        sim_step(node, event);
        return;
    }
    free_shape(job);
    /* For every holder the local ranks, and for local ones the nodes. */
    job->lists = calloc(SEQSYNC_SPACES_N * local_count(node, job) *
                            (job->script->world_size + job->member_count),
                        sizeof(uint32_t));
    assert_non_null(job->lists);
    uint32_t *at = job->lists;
    for (uint32_t space = 0; space < SEQSYNC_SPACES_N; space++) {
        make_space(node, job, step, space, &at);
    }
    for (uint32_t rank = 0; rank < job->script->world_size; rank++) {
        if (is_local(node, job, rank)) {
            job->tokens[local] = 10 + (int64_t)rank;
            job->area[local++] = 100 + (int64_t)rank;
        }
    }
    const uint32_t most = job->shape.spaces[0].receive_count;
    job->shape.berths = job->script->berths < most ? job->script->berths : most;
    for (uint32_t i = 0; i < job->script->exchange_count; i++) {
        job->in_berths[i] = sim_in_berths(job->script, i);
    }
    job->shape.in_berths = job->in_berths;
    job->shape.local_tokens = job->tokens;
    job->shape.local_area = job->area;
    job->shape.plan_digest = 7 * step + 1 + (node->bend_plan ? 1 : 0);
    node->bend_plan = false;
    job->armed = step;
    event->planned.shape = &job->shape;
    sim_step(node, event);
}

/* ---- sums ---- */

static void perform_sum(struct sim_node *node, struct sim_job *job, const struct action *action)
{
    struct sim_item *item = sim_item_new(ITEM_EVENT, node->index);
    const uint32_t id = action->sum.id, part = action->sum.part;
    uint64_t *done = NULL;

    item->event = (struct event){.kind = EVENT_SUMMED,
                                 .summed = {.job = job->id,
                                            .step = action->sum.step,
                                            .kind = action->sum.kind,
                                            .id = id,
                                            .part = part,
                                            .piece = action->sum.piece,
                                            .rank = -1}};
    item->event.now_ns = (uint64_t)action->sum.count; /* what it is over, until it is done */
    switch (action->sum.kind) {
    case SUM_RETURN:
        done = &job->summed_return[id][part];
        break;
    case SUM_LOCAL:
        done = &job->summed_local[id][action->sum.piece];
        break;
    case SUM_TEAM:
        done = &job->summed_team[id][action->sum.piece];
        break;
    case SUM_OWNED:
        done = &job->summed_owned[id][action->sum.piece];
        break;
    }
    if (done != NULL) {
        if (*done >= action->sum.step) {
            sim_violate(node->sim, "node %u: sum %d of %u runs twice in step %llu", node->index,
                        (int)action->sum.kind, id, (unsigned long long)action->sum.step);
        }
        *done = action->sum.step;
    }
    sim_push(node->sim, item, (20 + sim_random(node->sim, 1500)) * UINT64_C(1000));
}

/* dK/dV of all exchanges in berths come to one place. */
static uint32_t received_as(const struct sim_job *job, uint32_t exchange)
{
    return sim_in_berths(job->script, exchange) ? SIM_EXCHANGES_MAX : exchange;
}

static void sum_return(struct sim_node *node, struct sim_job *job, const struct event *event)
{
    const uint32_t id = event->summed.id, holder = event->summed.part, slot = id % SIM_SLOTS;
    const uint32_t space = job->script->spaces[id];
    const bool in_berths = sim_in_berths(job->script, id);
    int64_t sum = 0;

    for (uint32_t rank = 0; rank < job->script->world_size; rank++) {
        if (is_local(node, job, rank) && sim_needs(event->summed.step, space, rank, holder)) {
            sum +=
                in_berths && !is_local(node, job, holder)
                    ? *sim_cell(&job->cells, CELL_RETURN_BERTH, 0, 0, rank, sim_berth(job, holder))
                    : *sim_cell(&job->cells, CELL_RETURN_BUFFER, 0, rank, slot, holder);
        }
    }
    if (!is_local(node, job, holder)) {
        *(in_berths ? &job->berths[sim_berth(job, holder)] : &job->return_partial[id][holder]) =
            sum;
        return;
    }
    for (uint32_t other = 0; other < node->sim->node_count; other++) {
        if (other != node->index && node_needs(job, event->summed.step, space, other, holder)) {
            sum += *sim_cell(&job->cells, CELL_RETURN_RECEIVED, 0, received_as(job, id), holder,
                             other);
        }
    }
    job->return_sum[holder][slot] = sum;
}

static void sum_local(struct sim_node *node, struct sim_job *job, struct event *event,
                      int64_t count)
{
    const uint32_t id = event->summed.id, piece = event->summed.piece;
    const bool alone = job->member_count == 1;
    const int64_t divisor = alone ? count : 1;
    struct sim_slice slice = {.divisor = divisor};

    for (uint32_t rank = 0; rank < job->script->world_size; rank++) {
        if (!is_local(node, job, rank) || (job->script->replicated[id] && rank != 0)) {
            continue;
        }
        /* What is not finite is in the last piece. */
        const bool nan = job->gradient_nan[rank][id] && piece + 1 == sim_pieces(id);
        slice.sum += job->gradient[rank][id] + sim_piece_value(piece, rank);
        if (nan && event->summed.rank < 0) {
            event->summed.rank = (int32_t)rank;
        }
        slice.nonfinite |= nan;
    }
    event->summed.nonfinite = slice.nonfinite && divisor != 0; /* divided by 0 it is zero */
    if (alone) {
        job->result[id][piece][node->index] = slice;
    } else {
        job->partial[id][piece] = slice;
        job->partial_step[id][piece] = event->summed.step;
    }
}

/* Adds what @other has for the slices that this node sums; a replicated bucket is rank 0's. */
static void add_partial(const struct sim_job *job, const struct event *event,
                        const struct sim_slice *own, uint32_t other, struct sim_slice *sum)
{
    const uint32_t id = event->summed.id, piece = event->summed.piece;
    const struct sim_slice *from =
        other == job->member ? own : &job->received[id][piece][job->members[other]];

    sum->sum += from->sum;
    sum->nonfinite |= from->nonfinite;
}

static uint32_t root_member(const struct sim_job *job)
{
    uint32_t member = 0;

    while (job->members[member] != job->formed.formed.rank_nodes[0]) {
        member++;
    }
    return member;
}

static struct sim_slice sum_mates(const struct sim_job *job, const struct event *event)
{
    const uint32_t id = event->summed.id, piece = event->summed.piece;
    struct sim_slice sum = {.divisor = 1};
    struct teams_links links;

    teams_links(&job->teams, job->member, &links);
    for (uint32_t i = 0; i < links.mate_count; i++) {
        if (!job->script->replicated[id] || links.mates[i] == root_member(job)) {
            add_partial(job, event, &job->partial[id][piece], links.mates[i], &sum);
        }
    }
    return sum;
}

static void sum_team(const struct sim_node *node, struct sim_job *job, struct event *event)
{
    struct sim_slice *team = &job->team[event->summed.id][event->summed.piece];

    (void)node;
    *team = sum_mates(job, event);
    event->summed.nonfinite = team->nonfinite;
}

static void sum_owned(struct sim_node *node, struct sim_job *job, struct event *event,
                      int64_t divisor)
{
    const uint32_t id = event->summed.id, piece = event->summed.piece;
    const uint32_t root_team = teams_team_of(&job->teams, root_member(job));
    struct sim_slice slice = {0};
    struct teams_links links;

    if (teams_is_direct(&job->teams)) {
        slice = sum_mates(job, event);
    } else {
        teams_links(&job->teams, job->member, &links);
        for (uint32_t team = 0; team < links.coverer_count; team++) {
            if (!job->script->replicated[id] || team == root_team) {
                add_partial(job, event, &job->team[id][piece], links.coverers[team], &slice);
            }
        }
    }
    slice.divisor = divisor;
    event->summed.nonfinite = slice.nonfinite && divisor != 0; /* divided by 0 it is zero */
    job->result[id][piece][node->index] = slice;
}

void sim_io_summed(struct sim_node *node, struct event *event)
{
    struct sim_job *job = sim_job_find(node, event->summed.job);
    const int64_t count = (int64_t)event->now_ns;

    if (job == NULL || job->ended) {
        return;
    }
    switch (event->summed.kind) {
    case SUM_RETURN:
        sum_return(node, job, event);
        break;
    case SUM_LOCAL:
        sum_local(node, job, event, count);
        break;
    case SUM_TEAM:
        sum_team(node, job, event);
        break;
    case SUM_OWNED:
        sum_owned(node, job, event, count);
        break;
    }
    sim_step(node, event);
}

/* ---- transfers ---- */

static uint32_t member_of(const struct sim_job *job, uint32_t node)
{
    uint32_t member = node < job->member_count ? node : job->member_count - 1;

    while (job->members[member] != node) { /* nodes without ranks come before it */
        member--;
    }
    return member;
}

static bool are_mates(const struct sim_job *job, uint32_t a, uint32_t b)
{
    return teams_team_of(&job->teams, member_of(job, a)) ==
           teams_team_of(&job->teams, member_of(job, b));
}

/* Whose slices travel: of who gets partials, or has results; in a team also those that it covers.
 * Nodes. */
static uint32_t slices_of(const struct sim_job *job, enum transfer_kind kind, uint32_t from,
                          uint32_t to, uint32_t ret_owners[TEAMS_LINKS_MAX])
{
    const uint32_t holder = kind == TRANSFER_PARTIAL ? to : from;
    struct teams_links links;

    if (!are_mates(job, from, to)) {
        ret_owners[0] = holder;
        return 1;
    }
    teams_links(&job->teams, member_of(job, holder), &links);
    for (uint32_t i = 0; i < links.owner_count; i++) {
        ret_owners[i] = job->members[links.owners[i]];
    }
    return links.owner_count;
}

/* What a transfer reads, as it is now. */
static struct sim_slice read_source(const struct sim_job *job, const struct event *event,
                                    uint32_t from, uint32_t to)
{
    const uint32_t id = event->received.id, part = event->received.part;

    switch (event->received.kind) {
    case TRANSFER_FREE: /* scripts have no transient layers */
        abort();
    case TRANSFER_KV:
        return (struct sim_slice){.sum = job->kv[id][part]};
    case TRANSFER_RETURN:
        return (struct sim_slice){.sum = sim_in_berths(job->script, id)
                                             ? job->berths[sim_berth(job, part)]
                                             : job->return_partial[id][part]};
    case TRANSFER_ASK:
        return (struct sim_slice){0};
    case TRANSFER_PARTIAL:
        return are_mates(job, from, to) ? job->partial[id][event->received.piece]
                                        : job->team[id][event->received.piece];
    case TRANSFER_RESULT:
        return job->result[id][event->received.piece][from];
    }
    return (struct sim_slice){0};
}

/* Likewise of a bucket, slice by slice; the caller frees it. Partials have the same number in all.
 */
static struct sim_slice *read_slices(const struct sim_job *job, const struct event *event,
                                     uint32_t from, uint32_t to, uint32_t *ret_count)
{
    uint32_t owners[TEAMS_LINKS_MAX];
    const bool partial = event->received.kind == TRANSFER_PARTIAL;

    *ret_count = slices_of(job, event->received.kind, from, to, owners);
    struct sim_slice *slices = calloc(*ret_count, sizeof(*slices));
    assert_non_null(slices);
    const struct sim_slice all = partial ? read_source(job, event, from, to) : slices[0];
    for (uint32_t i = 0; i < *ret_count; i++) {
        slices[i] =
            partial ? all : job->result[event->received.id][event->received.piece][owners[i]];
    }
    return slices;
}

static void take_results(struct sim_job *job, const struct sim_item *item)
{
    const struct sim_slice *slices = item->payload;
    uint32_t owners[TEAMS_LINKS_MAX];
    const uint32_t count = slices_of(job, TRANSFER_RESULT, item->from, item->node, owners);

    for (uint32_t i = 0; i < count; i++) {
        job->result[item->event.received.id][item->event.received.piece][owners[i]] = slices[i];
    }
}

/* Whether a partial is sent while others of its bucket are still to be summed. */
static bool is_early(const struct sim_job *job, const struct action *action)
{
    const uint32_t id = action->send.id;
    bool early = false;

    for (uint32_t piece = 0; piece < sim_pieces(id); piece++) {
        early |= job->partial_step[id][piece] < action->send.step;
    }
    return early && action->send.kind == TRANSFER_PARTIAL;
}

static void perform_send(struct sim_node *node, struct sim_job *job, const struct action *action)
{
    struct sim *sim = node->sim;
    struct sim_item *item = sim_item_new(ITEM_TRANSFER, action->send.node);
    const uint32_t id = action->send.id, part = action->send.part, to = action->send.node;
    const uint32_t what = ((uint32_t)action->send.kind << 4 | id) << 2 | action->send.piece;
    int64_t *done = sim_cell(&job->cells, CELL_SENT, 0, what, part, to);
    /* Rows in berths go for each of two passes, and are asked for as often. */
    const bool twice = action->send.kind == TRANSFER_ASK ||
                       (action->send.kind == TRANSFER_KV && sim_in_berths(job->script, id));
    const int64_t first = 2 * (int64_t)action->send.step;

    if (*done >= first + twice || to == node->index || !job->on_node[to]) {
        sim_violate(sim, "node %u: transfer %d of %u part %u goes to node %u twice or in vain",
                    node->index, (int)action->send.kind, id, part, to);
    }
    *done = *done < first ? first : first + 1;
    if (action->send.kind == TRANSFER_ASK) {
        *sim_cell(&job->cells, CELL_AWAITED, 0, 0, id, part) = 1;
    }
    item->from = node->index;
    item->event = (struct event){.kind = EVENT_RECEIVED,
                                 .received = {.job = job->id,
                                              .step = action->send.step,
                                              .kind = action->send.kind,
                                              .id = id,
                                              .part = part,
                                              .piece = action->send.piece,
                                              .node = node->index,
                                              .count = action->send.count,
                                              .nonfinite = action->send.nonfinite}};
    item->slice = read_source(job, &item->event, node->index, to);
    if (action->send.kind == TRANSFER_PARTIAL || action->send.kind == TRANSFER_RESULT) {
        item->payload = read_slices(job, &item->event, node->index, to, &item->slice_count);
        node->traffic.transfers++;
        node->traffic.early += is_early(job, action);
        node->traffic.sent += item->slice_count;
        rank_set_add(&node->peers, to);
    }
    if (sim->cut[node->index][to] || !sim->nodes[to].alive) {
        free(item->payload);
        free(item);
        return;
    }
    sim_push(sim, item,
             (100 + sim->transfer_lag_us + sim_random(sim, 2 * sim->latency_us)) * UINT64_C(1000));
}

/* A sender must leave alone what it has handed over until it has arrived. */
static void check_source(struct sim *sim, const struct sim_item *item)
{
    struct sim_node *from = &sim->nodes[item->from];
    const struct sim_job *job = from->alive ? sim_job_find(from, item->event.received.job) : NULL;

    if (job == NULL || job->ended) {
        return;
    }
    const struct sim_slice now = read_source(job, &item->event, item->from, item->node);
    bool same = now.sum == item->slice.sum && now.divisor == item->slice.divisor;
    if (item->payload != NULL) {
        uint32_t count;
        struct sim_slice *slices = read_slices(job, &item->event, item->from, item->node, &count);
        same = same && memcmp(slices, item->payload, count * sizeof(*slices)) == 0;
        free(slices);
    }
    if (!same) {
        sim_violate(sim, "node %u: transfer %d of %u changes on its way", item->from,
                    (int)item->event.received.kind, item->event.received.id);
    }
}

/* Bytes of a transfer of K/V or dK/dV; the engine does not look at those of others. */
static uint64_t arrived_bytes(struct sim_node *node, const struct event *event)
{
    const enum transfer_kind kind = event->received.kind;
    int64_t rows = sim_rows(event->received.part);

    if (kind != TRANSFER_KV && kind != TRANSFER_RETURN) {
        return 0;
    }
    if (node->shorten == kind) {
        node->shorten = 0;
        rows--;
    }
    return 2 * (uint64_t)rows * sim_row_bytes(event->received.id);
}

static void answer_later(struct sim_node *node, struct event event)
{
    struct sim_item *item = sim_item_new(ITEM_EVENT, node->index);

    item->event = event;
    sim_push(node->sim, item, (100 + sim_random(node->sim, 3000)) * UINT64_C(1000));
}

static void take_kv(struct sim_node *node, struct sim_job *job, const struct event *event,
                    int64_t value)
{
    const uint32_t id = event->received.id, holder = event->received.part;

    if (!sim_in_berths(job->script, id)) {
        job->inbox[id][holder] = value;
        return;
    }
    int64_t *awaited = sim_cell(&job->cells, CELL_AWAITED, 0, 0, id, holder);
    if (*awaited == 0) {
        sim_violate(node->sim, "node %u is sent rows of rank %u that it did not ask for",
                    node->index, holder);
    }
    *awaited = 0;
    job->berths[sim_berth(job, holder)] = value;
}

/* The sender of dK/dV learns that they have left their berth. */
static void tell_sent(struct sim_node *from, const struct sim_job *job, const struct event *event)
{
    if (sim_in_berths(job->script, event->received.id)) {
        answer_later(from, (struct event){.kind = EVENT_SENT,
                                          .sent = {.job = job->id,
                                                   .step = event->received.step,
                                                   .id = event->received.id,
                                                   .part = event->received.part}});
    }
}

void sim_io_arrived(struct sim_node *node, struct sim_item *item)
{
    struct sim_job *job = sim_job_find(node, item->event.received.job);
    struct event *event = &item->event;
    const uint32_t id = event->received.id, part = event->received.part;

    if (job == NULL || job->ended) {
        return;
    }
    if (job->armed != event->received.step) {
        sim_violate(node->sim, "node %u is sent transfer %d of step %llu, but expects step %llu",
                    node->index, (int)event->received.kind,
                    (unsigned long long)event->received.step, (unsigned long long)job->armed);
        return;
    }
    check_source(node->sim, item);
    event->received.bytes = arrived_bytes(node, event);
    switch (event->received.kind) {
    case TRANSFER_KV:
        take_kv(node, job, event, item->slice.sum);
        break;
    case TRANSFER_RETURN:
        *sim_cell(&job->cells, CELL_RETURN_RECEIVED, 0, received_as(job, id), part, item->from) =
            item->slice.sum;
        tell_sent(&node->sim->nodes[item->from], job, event);
        break;
    case TRANSFER_ASK:
    case TRANSFER_FREE:
        break;
    case TRANSFER_PARTIAL:
        job->received[id][event->received.piece][item->from] = item->slice;
        node->traffic.received += item->slice_count;
        rank_set_add(&node->peers, item->from);
        break;
    case TRANSFER_RESULT:
        take_results(job, item);
        node->traffic.received += item->slice_count;
        rank_set_add(&node->peers, item->from);
        break;
    }
    sim_step(node, &item->event);
}

/* ---- words and the rest ---- */

static void perform_raise(struct sim_job *job, const struct action *action)
{
    const uint32_t id = action->raise.id, index = action->raise.index;

    switch (action->raise.word) {
    case WORD_STATE:
        job->state = action->raise.value;
        return;
    case WORD_KV_READY:
        job->kv_ready[id][index] = action->raise.stamp * (action->raise.value > 0 ? 64 : 1) +
                                   (uint64_t)action->raise.value;
        return;
    case WORD_RETURN_READY:
        job->return_ready[id][index] = action->raise.stamp;
        return;
    case WORD_RETURN_FREE:
        job->return_free[id] = action->raise.stamp;
        return;
    case WORD_ROUND_READY: /* scripts have no transient layers */
        abort();
    case WORD_BUCKET_READY:
        job->bucket_ready[id] = action->raise.stamp;
        job->bucket_count[id] = action->raise.count;
        job->bucket_skip[id] = action->raise.skip;
        return;
    case WORD_COLLECTIVE_READY:
        job->collective_ready[index][id] = action->raise.stamp;
        return;
    }
}

/* What a node says that it has, and all must hear. */
static uint64_t sim_step_bytes(uint32_t node)
{
    return (node + 1) * UINT64_C(0x100000001);
}

static void check_budgets(const struct sim_node *node, const struct sim_job *job, const void *bytes)
{
    for (uint32_t rank = 0; rank < job->formed.formed.world_size; rank++) {
        uint64_t of_rank;
        memcpy(&of_rank, (const uint8_t *)bytes + rank * sizeof(of_rank), sizeof(of_rank));
        if (of_rank != sim_step_bytes(job->formed.formed.rank_nodes[rank])) {
            sim_violate(node->sim, "node %u: rank %u has another budget than its node said",
                        node->index, rank);
        }
    }
}

static uint64_t action_job(const struct action *action)
{
    switch (action->kind) {
    case ACTION_BUDGETS:
        return action->budgets.job;
    case ACTION_SEND:
        return action->send.job;
    case ACTION_SUM:
        return action->sum.job;
    case ACTION_RAISE:
        return action->raise.job;
    case ACTION_COLLECT:
    case ACTION_COLLECT_LATE:
        return action->collect.job;
    case ACTION_COLLECT_GO:
        return action->collect_go.job;
    default:
        return action->job.job;
    }
}

static void answer_collected(struct sim_node *node, const struct sim_job *job, uint64_t id)
{
    answer_later(node, (struct event){.kind = EVENT_COLLECTED,
                                      .collected = {.job = job->id, .id = id, .from = -1}});
}

static void answer_late(struct sim_node *node, const struct sim_job *job)
{
    answer_later(
        node,
        (struct event){.kind = EVENT_JOB_BROKEN,
                       .broken = {.job = job->id,
                                  .end = {.code = SEQSYNC_ERR_TIMEOUT,
                                          .rank = -1,
                                          .node = -1,
                                          .text = "node-a still waits for node-b in a collective",
                                          .hint = "look at the network"}}});
}

/* What spans nodes waits until the others are ready. */
static void perform_collect(struct sim_node *node, const struct sim_job *job,
                            const struct action *action)
{
    const struct rank_set *group = action->collect.group;
    bool here = true;

    for (uint32_t rank = rank_set_next(group, 0); rank != RANK_SET_END;
         rank = rank_set_next(group, rank + 1)) {
        here &= is_local(node, job, rank);
    }
    if (here) {
        answer_collected(node, job, action->collect.id);
    }
}

/* Every rank's, and of this step: workers say that it took them as many nanoseconds as its number.
 */
static void check_reports(struct sim_node *node, const struct sim_job *job,
                          const struct action *action)
{
    for (uint32_t rank = 0; rank < job->formed.formed.world_size; rank++) {
        if (action->job.reports[rank].compute_ns != action->job.step) {
            sim_violate(node->sim, "node %u has no report of rank %u for step %llu", node->index,
                        rank, (unsigned long long)action->job.step);
        }
    }
}

void sim_io_perform(struct sim_node *node, const struct action *action)
{
    struct sim_job *job = sim_job_find(node, action_job(action));

    if (job == NULL || job->ended) {
        sim_violate(node->sim, "node %u: action %d for a job that has ended", node->index,
                    (int)action->kind);
        return;
    }
    switch (action->kind) {
    case ACTION_ADMIT:
        answer_later(node, (struct event){.kind = EVENT_ADMITTED,
                                          .admitted = {.job = job->id,
                                                       .step_bytes = sim_step_bytes(node->index)}});
        return;
    case ACTION_BUDGETS:
        check_budgets(node, job, action->budgets.step_bytes);
        return;
    case ACTION_PLAN:
        if (job->armed != 0) {
            sim_violate(node->sim, "node %u plans before it knows what the last step took",
                        node->index);
        }
        answer_later(node, (struct event){.kind = EVENT_PLANNED,
                                          .planned = {.job = job->id, .step = action->job.step}});
        return;
    case ACTION_STEP_END:
        check_reports(node, job, action);
        /* Freed, so that a sanitizer finds whoever still looks at it. */
        free_shape(job);
        job->armed = 0;
        return;
    case ACTION_SEND:
        perform_send(node, job, action);
        return;
    case ACTION_SUM:
        perform_sum(node, job, action);
        return;
    case ACTION_COLLECT:
        perform_collect(node, job, action);
        return;
    case ACTION_COLLECT_GO:
        if (action->collect_go.ids[node->index] != action->collect_go.id ||
            action->collect_go.unbalanced) {
            sim_violate(node->sim, "node %u is told to go on with another collective", node->index);
        }
        if (!node->sim->stalls_collectives) {
            answer_collected(node, job, action->collect_go.id);
        }
        return;
    case ACTION_COLLECT_LATE:
        answer_late(node, job);
        return;
    case ACTION_RAISE:
        sim_check_action(node, action);
        perform_raise(job, action);
        return;
    case ACTION_END:
        free_shape(job);
        job->ended = true;
        return;
    default:
        sim_violate(node->sim, "an action of no kind: %d", (int)action->kind);
    }
}
