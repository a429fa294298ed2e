#include "daemon/core/engine/job.h"

#include "daemon/base/err.h"
#include "daemon/core/engine/engine_state.h"
#include "daemon/core/engine/fail.h"

#include <assert.h>
#include <seqsync/status.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* ---- life ---- */

/* Bits of the first @count places but one. */
static uint64_t others(uint32_t count, int32_t own)
{
    assert(own >= 0 && count <= 64);
    return (count == 64 ? UINT64_MAX : (UINT64_C(1) << count) - 1) & ~(UINT64_C(1) << own);
}

static uint64_t bit_of(int32_t place)
{
    return place < 0 ? 0 : UINT64_C(1) << place;
}

static void name_nodes(uint16_t *links, uint32_t count, const uint16_t *members)
{
    for (uint32_t i = 0; i < count; i++) {
        links[i] = members[links[i]];
    }
}

/* Nodes with ranks of the job, ascending, and the teams that they form. */
static void list_members(const struct engine_job *job, uint16_t ret[SEQSYNC_NODES_MAX],
                         struct teams *ret_teams)
{
    uint32_t count = 0;

    for (uint32_t node = rank_set_next(&job->nodes, 0); node != RANK_SET_END;
         node = rank_set_next(&job->nodes, node + 1)) {
        ret[count++] = (uint16_t)node;
    }
    teams_init(ret_teams, count, job->direct_nodes != 0 ? job->direct_nodes : TEAMS_DIRECT_DEFAULT);
}

static uint32_t place_of(const uint16_t *nodes, uint32_t node)
{
    uint32_t place = 0;

    while (nodes[place] != node) {
        place++;
    }
    return place;
}

/* With whom this node exchanges buckets. */
static void job_set_links(struct engine_job *job, uint32_t self)
{
    struct piece_members *members = &job->members;
    struct teams_links *links = &job->links;
    uint16_t nodes[SEQSYNC_NODES_MAX];
    struct teams teams;

    list_members(job, nodes, &teams);
    const uint32_t own = place_of(nodes, self), root = place_of(nodes, job->rank_nodes[0]);
    teams_links(&teams, own, links);
    members->self = bit_of(teams_find(links->mates, links->mate_count, own));
    members->root = bit_of(teams_find(links->mates, links->mate_count, root));
    members->root_rank = 0; /* rank 0 is the smallest, so it is the first of its node */
    members->root_coverer = members->root != 0 ? 0 : bit_of((int32_t)teams_team_of(&teams, root));
    members->links[PIECE_MATE] =
        others(links->mate_count, teams_find(links->mates, links->mate_count, own));
    members->links[PIECE_COVERER] =
        others(links->coverer_count, teams_find(links->coverers, links->coverer_count, own));
    members->links[PIECE_OWNER] =
        others(links->owner_count, teams_find(links->owners, links->owner_count, own));
    name_nodes(links->mates, links->mate_count, nodes);
    name_nodes(links->coverers, links->coverer_count, nodes);
    name_nodes(links->owners, links->owner_count, nodes);
}

/* The way of the ranks' reports: from the conductor to the first node of each team, and from that
 * one to the others. The conductor is the first of its own team, if it has ranks. */
static void job_set_reports(struct engine_job *job, uint32_t self, uint32_t conductor)
{
    uint16_t nodes[SEQSYNC_NODES_MAX];
    struct teams teams;

    list_members(job, nodes, &teams);
    job->in_teams = !teams_is_direct(&teams);
    for (uint32_t member = 0; member < teams.members && job->in_teams; member++) {
        const uint32_t first = teams_first(&teams, teams_team_of(&teams, member));
        const uint32_t from = member == first ? conductor : nodes[first];
        if (nodes[member] == self) {
            job->reports_from = from;
        } else if (from == self) {
            rank_set_add(&job->reports_to, nodes[member]);
        }
    }
}

/* Who is where, as far as this node is concerned. */
static void job_set_members(struct engine_job *job, const struct engine *engine,
                            const struct entry *entry)
{
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        const uint16_t node = entry->formed.rank_nodes[rank];
        job->rank_nodes[rank] = node;
        job->seats[rank] = (uint16_t)entry_seat(entry, rank);
        rank_set_add(&job->nodes, node);
        if (node == engine->config.node) {
            assert(job->local_count < SEQSYNC_LOCAL_RANKS_MAX);
            job->members.ranks |= UINT64_C(1) << job->local_count;
            job->locals[job->local_count++] = (struct local_rank){.rank = rank};
        }
    }
    job->node_count = rank_set_count(&job->nodes);
    job->peers = job->nodes;
    rank_set_remove(&job->peers, engine->config.node);
    job->roster = (struct roster){.node_names = engine->config.node_names,
                                  .rank_nodes = job->rank_nodes,
                                  .world_size = job->world_size};
    if (job->local_count > 0) {
        job_set_links(job, engine->config.node);
    }
    job_set_reports(job, engine->config.node, engine->conductor);
}

int engine_job_new(const struct engine *engine, const struct entry *entry, struct engine_job **ret)
{
    struct engine_job *job = calloc(1, sizeof(*job));
    int r;

    if (job == NULL) {
        return err_origin(-ENOMEM);
    }
    job->id = entry->job;
    job->generation = entry->generation;
    snprintf(job->name, sizeof(job->name), "%s", entry->formed.name);
    snprintf(job->slurm_name, sizeof(job->slurm_name), "%s", entry->formed.slurm_name);
    job->born_ns = engine->now_ns - entry->formed.age_ns;
    job->stall.active_ns = engine->now_ns;
    job->nonfinite = entry->formed.nonfinite;
    job->uid = entry->formed.uid;
    job->world_size = entry->formed.world_size;
    job->min_ranks = entry->formed.min_ranks;
    job->wanted_ranks = job->min_ranks != 0 ? entry->formed.wanted_ranks : job->world_size;
    snprintf(job->regrouped, sizeof(job->regrouped), "%s", entry->formed.reason);
    job->direct_nodes = entry->formed.direct_nodes;
    job->bulk_stripes = entry->formed.bulk_stripes;
    job->step_timeout_ns = entry->formed.step_timeout_ms != 0
                               ? entry->formed.step_timeout_ms * ENGINE_MS
                               : engine->config.step_timeout_ns;
    job->state = JOB_RUNNING;
    job->links_deadline_ns = UINT64_MAX;
    job_set_members(job, engine, entry);
    r = report_init(&job->report, job->world_size);
    if (r == 0 && engine_conducts(engine)) {
        r = conduct_new(job, &job->conduct);
    }
    if (r < 0) {
        engine_job_free(job);
        return err_trace(r);
    }
    *ret = job;
    return 0;
}

void engine_job_entry(const struct engine_job *job, uint64_t now_ns, struct entry *ret)
{
    ret->job = job->id;
    ret->generation = job->generation;
    snprintf(ret->formed.name, sizeof(ret->formed.name), "%s", job->name);
    snprintf(ret->formed.slurm_name, sizeof(ret->formed.slurm_name), "%s", job->slurm_name);
    ret->formed.age_ns = now_ns - job->born_ns;
    ret->formed.nonfinite = job->nonfinite;
    ret->formed.uid = job->uid;
    ret->formed.step_timeout_ms = (uint32_t)(job->step_timeout_ns / ENGINE_MS);
    ret->formed.world_size = job->world_size;
    ret->formed.min_ranks = job->min_ranks;
    ret->formed.wanted_ranks = job->wanted_ranks;
    memcpy(ret->formed.seats, job->seats, sizeof(job->seats));
    memcpy(ret->formed.reason, job->regrouped, sizeof(job->regrouped));
    ret->formed.direct_nodes = job->direct_nodes;
    ret->formed.bulk_stripes = job->bulk_stripes;
    memcpy(ret->formed.rank_nodes, job->rank_nodes,
           job->world_size * sizeof(ret->formed.rank_nodes[0]));
}

void engine_job_free_tables(struct engine_job *job)
{
    job->conduct = conduct_free(job->conduct);
    for (uint32_t i = 0; job->exchanges != NULL && i < job->exchange_count; i++) {
        exchange_deinit(&job->exchanges[i]);
    }
    free(job->exchanges);
    free(job->buckets);
    free(job->pieces);
    free(job->berths.items);
    collectives_deinit(&job->collectives_open);
    job->exchanges = NULL;
    job->buckets = NULL;
    job->pieces = NULL;
    job->berths.items = NULL;
    job->berths.count = 0;
    for (uint32_t space = 0; space < SEQSYNC_SPACES_N; space++) {
        free(job->return_needs[space]);
        job->return_needs[space] = NULL;
    }
    job->tables_idle = false;
}

struct engine_job *engine_job_free(struct engine_job *job)
{
    if (job != NULL) {
        engine_job_free_tables(job);
        report_deinit(&job->report);
        free(job);
    }
    return NULL;
}

uint32_t engine_job_rank(const struct engine_job *job, uint32_t seat)
{
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        if (job->seats[rank] == seat) {
            return rank;
        }
    }
    return UINT32_MAX;
}

int32_t engine_job_local(const struct engine_job *job, uint32_t rank)
{
    for (uint32_t i = 0; i < job->local_count; i++) {
        if (job->locals[i].rank == rank) {
            return (int32_t)i;
        }
    }
    return -1;
}

void engine_job_formed(struct engine *engine, struct engine_job *job, const struct entry *entry)
{
    struct join_worker worker;
    struct job_end end;
    uint32_t missing = RANK_SET_END;

    outbox_trace_job(&engine->out, TRACE_INFO, job->name, -1,
                     "job %s: generation %llu is formed with %u ranks", job->name,
                     (unsigned long long)job->generation, job->world_size);
    for (uint32_t i = 0; i < job->local_count; i++) {
        struct local_rank *local = &job->locals[i];
        if (!join_take(engine, entry, local->rank, &worker)) {
            missing = missing == RANK_SET_END ? local->rank : missing;
            continue;
        }
        local->worker = worker.worker;
        local->pid = worker.pid;
        local->here = true;
        struct action *action = outbox_action(&engine->out, ACTION_REPLY);
        action->reply.worker = local->worker;
        action->reply.kind = REPLY_WELCOME;
        action->reply.rank = local->rank;
        action->reply.job = job->id;
        action->reply.step_timeout_ms = (uint32_t)(job->step_timeout_ns / ENGINE_MS);
    }
    if (missing != RANK_SET_END) {
        fail_worker_lost(&end, &job->roster, missing, SEQSYNC_ERR_WORKER_LOST,
                         "it went away while the job was being formed");
        engine_job_fail(engine, job, &end);
    }
    if (engine_job_absent(engine, job) != RANK_SET_END) {
        /* The conductor reaches it; this node may not have met it yet, or never will. */
        job->links_deadline_ns = engine_after(engine->now_ns, engine->config.peer_silence_ns);
    }
}

/* ---- the schema ---- */

/* Appends an exchange, for which job->exchanges has room. -ENOMEM. */
static int job_add_exchange(struct engine_job *job, const struct exchange *like)
{
    struct exchange *exchange = &job->exchanges[job->exchange_count++];

    assert(like->space < SEQSYNC_SPACES_N);
    *exchange = *like;
    return like->is_alias
               ? 0
               : exchange_init(exchange, job->world_size, job->local_count * (job->node_count - 1));
}

/* Makes all that the steps need. -ENOMEM. */
static int job_make_tables(struct engine_job *job, const struct event *event)
{
    const uint32_t exchanges = event->reg.exchange_count, buckets = event->reg.bucket_count;
    const size_t world = job->world_size;
    size_t pieces = 0;

    for (uint32_t i = 0; i < buckets; i++) {
        pieces += event->reg.bucket_pieces[i];
    }
    job->exchanges = calloc(exchanges + 1, sizeof(struct exchange));
    job->buckets = calloc(buckets + 1, sizeof(struct bucket));
    job->pieces = calloc(pieces + 1, sizeof(struct piece));
    job->berths.items = calloc(world, sizeof(struct berth));
    if (job->exchanges == NULL || job->buckets == NULL || job->pieces == NULL ||
        job->berths.items == NULL) {
        return err_origin(-ENOMEM);
    }
    const int r = collectives_init(&job->collectives_open, job->local_count);
    if (r < 0) {
        return err_trace(r);
    }
    for (uint32_t space = 0; space < SEQSYNC_SPACES_N; space++) {
        job->return_needs[space] = calloc(world, sizeof(struct return_need));
        if (job->return_needs[space] == NULL) {
            return err_origin(-ENOMEM);
        }
        job->step.plans[space].returns.needs = job->return_needs[space];
    }
    for (uint32_t i = 0; i < exchanges; i++) {
        const struct exchange like = {.space = event->reg.exchange_spaces[i],
                                      .forward_only = event->reg.exchange_forward_only[i] != 0,
                                      .kv_row_bytes = 2 * event->reg.exchange_row_bytes[i],
                                      .return_row_bytes = 2 * event->reg.exchange_row_bytes[i]};
        if (job_add_exchange(job, &like) < 0) {
            return err_origin(-ENOMEM);
        }
    }
    for (uint32_t i = 0, first = 0; i < buckets; i++) {
        bucket_init(&job->buckets[i], job->pieces + first, event->reg.bucket_pieces[i],
                    event->reg.bucket_roles[i] == SEQSYNC_REPLICATED);
        first += event->reg.bucket_pieces[i];
    }
    job->bucket_count = buckets;
    return 0;
}

static void job_fail_here(struct engine *engine, struct engine_job *job, int32_t code,
                          const char *doing, const char *why)
{
    struct job_end end;

    fail_daemon(&end, engine->config.node_names, engine->config.node, code, doing, why);
    engine_job_fail(engine, job, &end);
}

/* All local ranks are heard from: their digests go to the conductor. */
static void job_send_registrations(struct engine *engine, struct engine_job *job)
{
    job->phase = PHASE_REGISTERING;
    for (uint32_t i = 0; i < job->local_count; i++) {
        engine_job_gather(engine, job,
                          &(struct message_gather){.kind = GATHER_REGISTER,
                                                   .sequence = 1,
                                                   .member = job->locals[i].rank,
                                                   .digest = job->locals[i].digest,
                                                   .payload_bytes = sizeof(job->step_bytes),
                                                   .payload = &job->step_bytes});
    }
}

/*
 * Whether the job fails since a rank of this node left without registering, while another waits for
 * all to register: the conductor would not hear of the wait before they have.
 */
static bool job_misses_leaver(struct engine *engine, struct engine_job *job)
{
    const struct local_rank *leaver = NULL;
    bool waits = false;
    struct job_end end;

    for (uint32_t i = 0; i < job->local_count; i++) {
        waits |= job->locals[i].waiting == GATHER_REGISTER;
        leaver = job->locals[i].left ? &job->locals[i] : leaver;
    }
    if (job->phase != PHASE_WELCOMED || !waits || leaver == NULL) {
        return false;
    }
    fail_worker_left(&end, &job->roster, leaver->rank, "before it registered, while others wait");
    engine_job_fail(engine, job, &end);
    return true;
}

void engine_job_register(struct engine *engine, struct engine_job *job, uint32_t local,
                         const struct event *event)
{
    bool all = true, same = true;

    if (!engine_job_may_ask(engine, job, local, GATHER_REGISTER) ||
        job_misses_leaver(engine, job)) {
        return;
    }
    if (job->exchanges == NULL && job_make_tables(job, event) < 0) {
        job_fail_here(engine, job, SEQSYNC_ERR_NO_MEMORY, "admit the job", "out of memory");
        return;
    }
    if (!job->registering) {
        job->registering = true;
        job->registering_ns = engine->now_ns;
    }
    job->locals[local].digest = event->reg.digest;
    job->locals[local].last = (struct activity){.kind = ACTIVITY_REGISTER};
    for (uint32_t i = 0; i < job->local_count; i++) {
        all &= job->locals[i].waiting == GATHER_REGISTER;
        same &= job->locals[i].digest == job->locals[0].digest;
    }
    if (!all) {
        return;
    }
    if (!same) {
        /* No memory for a schema that is not agreed on: the conductor will name who differs. */
        job_send_registrations(engine, job);
        return;
    }
    job->phase = PHASE_ADMITTING;
    outbox_action(&engine->out, ACTION_ADMIT)->job.job = job->id;
}

void engine_job_add_layers(struct engine *engine, struct engine_job *job, uint32_t local,
                           const struct event *event)
{
    const uint32_t first = event->layers.first, end = first + event->layers.count;
    struct job_end why;

    if (job->phase != PHASE_STEPPING || job->step.state > STEP_BEGINNING ||
        (job->step.begun >> local & 1) != 0) {
        fail_rank(&why, &job->roster, job->locals[local].rank, SEQSYNC_ERR_INVALID,
                  "adds layers before it has registered, or within a step");
        engine_job_fail(engine, job, &why);
        return;
    }
    if (end <= job->exchange_count) {
        return; /* another rank has added them */
    }
    struct exchange *exchanges = realloc(job->exchanges, end * sizeof(*exchanges));
    int r = exchanges != NULL ? 0 : -ENOMEM;
    job->exchanges = exchanges != NULL ? exchanges : job->exchanges;
    while (r == 0 && job->exchange_count < end) {
        r = job_add_exchange(
            job, &(struct exchange){.space = event->layers.space,
                                    .forward_only = event->layers.forward_only,
                                    .transient = event->layers.transient,
                                    .is_alias = job->exchange_count - first >= event->layers.slots,
                                    .kv_row_bytes = event->layers.kv_row_bytes,
                                    .return_row_bytes = event->layers.return_row_bytes});
    }
    if (r < 0) {
        job_fail_here(engine, job, SEQSYNC_ERR_NO_MEMORY, "add layers", "out of memory");
    }
}

void engine_job_admitted(struct engine *engine, struct engine_job *job, const struct event *event)
{
    const char *error = event->admitted.error;

    if (job->phase != PHASE_ADMITTING) {
        engine_drop(engine, "an admission that nobody asked for");
        return;
    }
    if (error != NULL) {
        job_fail_here(engine, job, event->admitted.code, "admit the job", error);
        return;
    }
    job->step_bytes = event->admitted.step_bytes;
    job->phase = PHASE_MEETING;
    engine_job_meet(engine, job);
}

void engine_job_meet(struct engine *engine, struct engine_job *job)
{
    if (job->phase == PHASE_MEETING && engine_job_absent(engine, job) == RANK_SET_END) {
        job_send_registrations(engine, job);
    }
}

/* ---- what is lost ---- */

void engine_job_leave(struct engine *engine, struct engine_job *job, uint32_t local, int32_t code,
                      const char *why)
{
    struct local_rank *rank = &job->locals[local];
    struct job_end end;

    if (rank->left) {
        engine_drop(engine, "a second good-bye");
        return;
    }
    rank->left = true;
    if (code != 0) {
        char waits_for[MESSAGE_TEXT_MAX / 2];
        (void)engine_job_explain(engine, job, waits_for, sizeof(waits_for));
        fail_worker_gave_up(&end, &job->roster, rank->rank, code, why, waits_for);
        engine_job_fail(engine, job, &end);
        return;
    }
    rank->last = (struct activity){.kind = ACTIVITY_LEFT};
    if (rank->waiting != 0 || (job->step.begun >> local & 1) != 0 ||
        collective_needs(job, rank->rank)) {
        fail_worker_left(&end, &job->roster, rank->rank, "in the middle of a step or a collective");
        engine_job_fail(engine, job, &end);
        return;
    }
    if (job_misses_leaver(engine, job)) {
        return;
    }
    engine_job_gather(
        engine, job,
        &(struct message_gather){.kind = GATHER_LEAVE, .sequence = 1, .member = rank->rank});
}

void engine_job_worker_lost(struct engine *engine, struct engine_job *job, uint32_t local,
                            int32_t code, const char *how)
{
    struct local_rank *rank = &job->locals[local];
    struct job_end end;

    rank->here = false;
    if (rank->left) {
        return;
    }
    fail_worker_lost(&end, &job->roster, rank->rank, code, how);
    engine_job_fail(engine, job, &end);
}

bool engine_job_awaits(const struct engine *engine, const struct engine_job *job, uint32_t node)
{
    return node != engine->conductor && !engine_conducts(engine) && job->phase < PHASE_STEPPING &&
           !engine->liveness.peers[node].silent;
}

void engine_job_peer_lost(struct engine *engine, struct engine_job *job, uint32_t node,
                          const char *how)
{
    struct job_end end;

    if (job->state != JOB_RUNNING) {
        return;
    }
    if (job->local_count == 0 && !engine_conducts(engine)) {
        if (node == engine->conductor) {
            outbox_trace_job(
                &engine->out, TRACE_INFO, job->name, -1,
                "job %s runs on other nodes: its state is unknown until the coordinator is back",
                job->name);
        }
        return;
    }
    if (node == engine->conductor) {
        /* Nothing can be committed any more. The conductor may still hear us: it is told. */
        fail_conductor_lost(&end, engine->config.node_names, engine->conductor, how);
        engine_job_fail(engine, job, &end);
        /* If another peer was lost just before, it is this node that is cut off. */
        const bool known = job->failing && job->end.code != SEQSYNC_ERR_PEER_LOST;
        engine_job_end(engine, job, known ? &job->end : &end);
        return;
    }
    if (!rank_set_has(&job->nodes, node)) {
        return;
    }
    if (engine_job_awaits(engine, job, node)) {
        job->links_deadline_ns = engine_after(engine->now_ns, engine->config.peer_silence_ns);
        return;
    }
    fail_peer_lost(&end, &job->roster, node, how);
    engine_job_fail(engine, job, &end);
}

/* ---- ends ---- */

/* Fills @ret if @job waits for a silent node. */
static bool blame_silent_node(const struct engine *engine, const struct engine_job *job,
                              struct job_end *ret)
{
    for (uint32_t node = 0; node < engine->config.node_count; node++) {
        const struct liveness_peer *peer = &engine->liveness.peers[node];
        if (peer->awaited_ns != 0 && rank_set_has(&job->nodes, node)) {
            fail_peer_lost(ret, &job->roster, node, "it was silent until the step timeout");
            return true;
        }
    }
    return false;
}

void engine_job_fail(struct engine *engine, struct engine_job *job, const struct job_end *end)
{
    struct job_end silence;

    if (!engine_job_is_live(job)) {
        engine_drop(engine, "a second failure of a job");
        return;
    }
    if (end->code == SEQSYNC_ERR_TIMEOUT && blame_silent_node(engine, job, &silence)) {
        end = &silence;
    }
    if (end->progress != 0 && engine_conducts(engine)) {
        conduct_suspect(engine, job, end);
        return;
    }
    job->failing = true;
    job->end = *end;
    job->fail_deadline_ns = engine_after(
        engine->now_ns, engine_earlier(job->step_timeout_ns, engine->config.step_timeout_ns));
    outbox_trace_job(&engine->out, TRACE_WARNING, job->name, job->end.rank, "job %s: %s; ending it",
                     job->name, job->end.text);
    if (engine_conducts(engine)) {
        conduct_end(engine, job, &job->end);
        return;
    }
    struct message *message = outbox_message(&engine->out, MESSAGE_FAIL);
    message->job = job->id;
    message->generation = job->generation;
    message->fail = job->end;
    outbox_send(&engine->out, engine->conductor, message);
    if (!liveness_is_up(&engine->liveness, engine->conductor)) {
        engine_job_end(engine, job, &job->end);
    }
}

static void job_dismiss(struct engine *engine, struct engine_job *job)
{
    for (uint32_t i = 0; i < job->local_count; i++) {
        struct local_rank *local = &job->locals[i];
        if (!local->here) {
            continue;
        }
        if (job->end.code != 0 && !local->left) {
            outbox_fail_worker(&engine->out, local->worker, &job->end);
        } else {
            outbox_close(&engine->out, local->worker);
        }
        local->here = false;
    }
}

static void trace_end(struct engine *engine, const struct engine_job *job)
{
    const int level = job->end.code == 0 ? TRACE_INFO : TRACE_WARNING;

    if (job->pause == PAUSE_DONE) {
        outbox_trace_job(&engine->out, TRACE_NOTICE, job->name, job->end.rank,
                         "job %s has paused, and its ranks will open it again", job->name);
    } else if (job->pause != PAUSE_UNABLE && job->step.last == 0) { /* a run's own job has none */
        outbox_trace_job(&engine->out, level, job->name, job->end.rank, "job %s has ended: %s",
                         job->name, job->end.text);
    } else {
        outbox_trace_job(&engine->out, level, job->name, job->end.rank,
                         "job %s: generation %llu has ended after step %llu: %s", job->name,
                         (unsigned long long)job->generation, (unsigned long long)job->step.last,
                         job->end.text);
    }
}

void engine_job_end(struct engine *engine, struct engine_job *job, const struct job_end *end)
{
    if (job->state != JOB_RUNNING) {
        return;
    }
    if (end != &job->end) {
        job->end = *end;
    }
    job->state = job->end.code == 0 ? JOB_ENDED : JOB_FAILED;
    job->ended_ns = engine->now_ns;
    job->failing = false;
    job->tables_idle = true;
    job->step.shape = NULL;
    job_dismiss(engine, job);
    if (job->local_count > 0) {
        if (job->end.code != 0) {
            struct action *raise = outbox_action(&engine->out, ACTION_RAISE);
            raise->raise.job = job->id;
            raise->raise.word = WORD_STATE;
            raise->raise.value = job->end.code;
        }
        outbox_action(&engine->out, ACTION_END)->job.job = job->id;
    }
    trace_end(engine, job);
    if (engine_conducts(engine)) {
        if (job->min_ranks != 0) {
            record_job_ended(engine, job);
        }
        forming_retry(engine, job->name);
    }
}
