#include "daemon/core/engine/forming.h"

#include "daemon/base/err.h"
#include "daemon/core/engine/engine_state.h"
#include "daemon/core/engine/fail.h"
#include "daemon/core/engine/regroup.h"

#include <seqsync/status.h>
#include <stdio.h>
#include <stdlib.h>

/* Round trips before a contested join is refused. One is too few: a daemon may answer a ping before
 * it reads its workers' sockets, and reports a worker's death one loop iteration after that. */
#define CONTEST_PONGS 4

struct forming *forming_find(struct engine *engine, const char *name)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        struct forming *forming = &engine->formings.items[i];
        if (forming->used && !forming->deposed && strcmp(forming->name, name) == 0) {
            return forming;
        }
    }
    return NULL;
}

static void forming_free(struct forming *forming)
{
    free(forming->views);
    *forming = (struct forming){.used = false};
}

/* Tells a node that one of its joins is refused. */
static void refuse(struct engine *engine, uint32_t node, uint64_t ticket, const struct job_end *end)
{
    if (node == engine->config.node) {
        join_refuse_ticket(engine, ticket, end);
        return;
    }
    struct message *message = outbox_message(&engine->out, MESSAGE_FAIL);
    message->job = ticket;
    message->fail = *end;
    outbox_send(&engine->out, node, message);
}

/* ---- joining ---- */

enum forming_outcome { FORMING_FULL = 1, FORMING_USER_FULL };

/* Whether there is room for one more of @uid among the jobs that are running or may soon be: 0, or
 * an outcome. */
static int forming_room(const struct engine *engine, uint32_t uid)
{
    uint32_t count = 0, of_user = 0;

    for (uint32_t i = 0; i < engine->slots; i++) {
        const struct forming *forming = &engine->formings.items[i];
        const struct engine_job *job = engine->jobs[i];
        if (forming->used) {
            count++;
            of_user += forming->uid == uid;
        }
        if (job != NULL && job->state == JOB_RUNNING) {
            count++;
            of_user += job->uid == uid;
        }
    }
    return count >= ENGINE_JOBS_MAX             ? FORMING_FULL
           : of_user >= ENGINE_JOBS_OF_USER_MAX ? FORMING_USER_FULL
                                                : 0;
}

/* Makes the entry of the first join of a job. 0, an outcome, or -ENOMEM. */
static int forming_open(struct engine *engine, const struct message_join *join,
                        struct forming **ret)
{
    const int room = forming_room(engine, join->uid);

    if (room != 0) {
        return room;
    }
    for (uint32_t i = 0; i < ENGINE_JOBS_MAX; i++) {
        struct forming *forming = &engine->formings.items[i];
        if (forming->used) {
            continue;
        }
        engine_use_slot(engine, i);
        /* An elastic job has the largest world size that a worker declares. */
        const uint32_t room_for = join->min_ranks != 0 ? SEQSYNC_RANKS_MAX : join->world_size;
        forming->views = calloc(room_for, sizeof(struct rank_view));
        if (forming->views == NULL) {
            return err_origin(-ENOMEM);
        }
        forming->used = true;
        forming->proposed = false;
        forming->joined = 0;
        forming->world_size = join->world_size;
        forming->nonfinite = join->nonfinite;
        forming->uid = join->uid;
        forming->min_ranks = join->min_ranks;
        forming->quorum_ns = forming->regroup_ns = forming->contest_ns = UINT64_MAX;
        forming->since_ns = engine->now_ns;
        forming->join_timeout_ms = join->join_timeout_ms;
        snprintf(forming->name, sizeof(forming->name), "%s", join->job);
        snprintf(forming->slurm_name, sizeof(forming->slurm_name), "%s", join->slurm_name);
        for (uint32_t rank = 0; rank < room_for; rank++) {
            forming->rank_nodes[rank] = FORMING_ABSENT;
        }
        *ret = forming;
        return 0;
    }
    return FORMING_FULL;
}

/* Whether the rank's worker went away before its node @node heard that the job is formed: beside it
 * the node would let nobody join. One that does not fit is not taken for it: the job will end. */
static bool has_gone(const struct engine_job *running, uint32_t rank, uint32_t node,
                     const struct message_join *join)
{
    return running->rank_nodes[rank] == node &&
           (running->min_ranks != join->min_ranks || running->nonfinite != join->nonfinite ||
            (join->min_ranks == 0 && running->world_size != join->world_size));
}

static bool holds_rank(const struct engine_job *running, uint32_t rank)
{
    return running != NULL && rank < running->world_size && engine_job_is_live(running) &&
           !running->conduct->ending && !rank_set_has(&running->conduct->left, rank);
}

/* The node of a living worker that is the rank of the job that @node wants to join, or -1. */
static int32_t taken_by(const struct engine_job *running, const struct forming *forming,
                        uint32_t node, const struct message_join *join)
{
    const uint32_t seat = join->rank;

    /* A node lets one worker wait for a seat, so its new join of an elastic job replaces the old.
     */
    if (forming != NULL && seat < forming->world_size &&
        forming->rank_nodes[seat] != FORMING_ABSENT &&
        (forming->min_ranks == 0 || forming->rank_nodes[seat] != node)) {
        return forming->rank_nodes[seat];
    }
    if (running == NULL) {
        return -1;
    }
    const uint32_t rank = engine_job_rank(running, seat);
    if (holds_rank(running, rank) && !has_gone(running, rank, node, join)) {
        return running->rank_nodes[rank];
    }
    return -1;
}

static uint32_t joined_on(const struct forming *forming, uint32_t node)
{
    uint32_t count = 0;

    for (uint32_t rank = 0; rank < forming->world_size; rank++) {
        count += forming->rank_nodes[rank] == node;
    }
    return count;
}

/* Whether the join may wait although its rank is taken. Elastic workers retry by themselves. */
static bool may_contest(const struct engine *engine, const struct engine_job *running,
                        const struct forming *forming, uint32_t node,
                        const struct message_join *join)
{
    if (!holds_rank(running, join->rank) || running->min_ranks != 0 || join->min_ranks != 0 ||
        running->uid != join->uid || taken_by(NULL, forming, node, join) >= 0) {
        return false;
    }
    const uint32_t old_node = running->rank_nodes[join->rank];
    return old_node != node && liveness_is_up(&engine->liveness, old_node);
}

/* The node to ping for a contested join. If the old worker is the coordinator's own, round trips to
 * the new node give this daemon the time to read the leave. */
static uint32_t contest_peer(const struct engine *engine, const struct engine_job *running,
                             const struct forming *forming, uint32_t rank)
{
    return running->rank_nodes[rank] != engine->config.node ? running->rank_nodes[rank]
                                                            : forming->rank_nodes[rank];
}

static void refuse_duplicate(struct engine *engine, const struct engine_job *running, uint32_t rank,
                             uint32_t node, uint64_t ticket)
{
    struct job_end end;

    fail_join_duplicate(&end, running->name, rank, (int32_t)node,
                        engine->config.node_names[running->rank_nodes[rank]]);
    refuse(engine, node, ticket, &end);
}

/* Whether the join fits those before it; fills @ret if not. */
static bool join_fits(struct engine *engine, const struct forming *forming, uint32_t node,
                      uint64_t ticket, const struct message_join *join, struct job_end *ret)
{
    const struct engine_job *running = engine_running(engine, join->job);
    const int32_t taken = taken_by(running, forming, node, join);

    /* Since an earlier term, the worker may have joined a generation of another conductor. */
    if (join->min_ranks != 0 &&
        (ticket ^ engine->term << JOIN_TERM_SHIFT) >> JOIN_TERM_SHIFT != 0) {
        fail_conductor_lost(ret, engine->config.node_names, engine->config.node,
                            "etcd has given this node and the coordinator different terms");
        return false;
    }
    /* A name belongs to who used it first, until that job has ended and nobody waits for it. */
    if ((forming != NULL && forming->uid != join->uid) ||
        (running != NULL && running->uid != join->uid)) {
        fail_join_stranger(ret, join->job, join->rank, (int32_t)node, join->uid);
        return false;
    }
    if (taken >= 0 && !may_contest(engine, running, forming, node, join)) {
        fail_join_duplicate(ret, join->job, join->rank, (int32_t)node,
                            engine->config.node_names[taken]);
        return false;
    }
    /* A worker that does not fit a running elastic job must not displace its survivors. */
    const bool to_running =
        running != NULL && running->min_ranks != 0 && rank_set_count(&running->conduct->left) == 0;
    if (forming == NULL && !to_running) {
        return true;
    }
    const uint32_t min_ranks = forming != NULL ? forming->min_ranks : running->min_ranks;
    const uint32_t nonfinite = forming != NULL ? forming->nonfinite : running->nonfinite;
    if (join->min_ranks != min_ranks) {
        fail_join_differs(ret, join->job, join->rank, (int32_t)node, "min_ranks", join->min_ranks,
                          min_ranks);
        return false;
    }
    if (forming != NULL && min_ranks == 0 && join->world_size != forming->world_size) {
        fail_join_differs(ret, join->job, join->rank, (int32_t)node, "a world size of",
                          join->world_size, forming->world_size);
        return false;
    }
    if (join->nonfinite != nonfinite) {
        fail_join_differs(ret, join->job, join->rank, (int32_t)node,
                          "a policy for non-finite sums of", join->nonfinite, nonfinite);
        return false;
    }
    if (forming != NULL && joined_on(forming, node) >= SEQSYNC_LOCAL_RANKS_MAX) {
        fail_join_capacity(ret, join->job, join->rank, (int32_t)node,
                           "its node has as many ranks of the job as a node may have");
        return false;
    }
    return true;
}

/* Refuses the workers that wait, or only the survivors. Frees @forming if none is left. */
static void forming_refuse(struct engine *engine, struct forming *forming, bool survivors,
                           const struct job_end *end)
{
    for (uint32_t rank = 0; rank < forming->world_size; rank++) {
        if (forming->rank_nodes[rank] != FORMING_ABSENT &&
            (!survivors || rank_set_has(&forming->survivors, rank))) {
            refuse(engine, forming->rank_nodes[rank], forming->tickets[rank], end);
            forming->rank_nodes[rank] = FORMING_ABSENT;
            forming->joined--;
        }
    }
    forming->generation = 0;
    if (forming->joined == 0) {
        forming_free(forming);
    }
}

static bool forming_is_complete(struct engine *engine, struct forming *forming)
{
    struct job_end end;

    if (forming->min_ranks == 0) {
        return forming->joined == forming->world_size;
    }
    const enum regroup_verdict verdict = regroup_decide(engine, forming);
    if (verdict == REGROUP_ENDED) {
        fail_regroup_ended(&end, forming->name);
        forming_refuse(engine, forming, /* survivors= */ true, &end);
    }
    return verdict == REGROUP_FORM;
}

static void forming_propose(struct engine *engine, struct forming *forming)
{
    if (forming->proposed || engine_running(engine, forming->name) != NULL ||
        !forming_is_complete(engine, forming)) {
        return;
    }
    forming->proposed = true;
    struct entry *entry = outbox_entry(&engine->out, ENTRY_JOB_FORMED);
    entry->job = ++engine->formings.last_job;
    entry->generation = ++engine->formings.last_generation;
    entry->formed.nonfinite = forming->nonfinite;
    entry->formed.uid = forming->uid;
    entry->formed.step_timeout_ms = forming->step_timeout_ms;
    entry->formed.direct_nodes = engine->config.direct_nodes;
    entry->formed.bulk_stripes = engine->config.bulk_stripes;
    snprintf(entry->formed.name, sizeof(entry->formed.name), "%s", forming->name);
    memcpy(entry->formed.slurm_name, forming->slurm_name, sizeof(forming->slurm_name));
    entry->formed.age_ns = engine->now_ns - forming->since_ns;
    for (uint32_t seat = 0; seat < forming->world_size; seat++) {
        if (forming->rank_nodes[seat] != FORMING_ABSENT) {
            entry->formed.seats[entry->formed.world_size] = (uint16_t)seat;
            entry->formed.rank_nodes[entry->formed.world_size++] = forming->rank_nodes[seat];
        }
    }
    if (forming->min_ranks != 0) {
        regroup_announce(engine, forming, entry);
    }
}

/* A worker went away before its node heard of the generation. The node would put the seat's next
 * worker in its place, which may have been part of a later generation by then. */
static bool ends_generation(struct engine *engine, uint32_t node, const struct message_join *join)
{
    struct engine_job *job = engine_running(engine, join->job);
    struct job_end end;

    if (job == NULL || job->min_ranks == 0 || job->uid != join->uid ||
        taken_by(job, NULL, node, join) != (int32_t)node) {
        return false;
    }
    fail_worker_lost(&end, &job->roster, engine_job_rank(job, join->rank), SEQSYNC_ERR_WORKER_LOST,
                     "it went away while the job was being formed");
    engine_job_fail(engine, job, &end);
    return true;
}

static void forming_leave(struct engine *engine, struct forming *forming, uint32_t node,
                          uint64_t ticket, const struct message_join *join)
{
    const uint32_t rank = join->rank;

    if (forming == NULL || forming->proposed || rank >= forming->world_size ||
        forming->rank_nodes[rank] != node || forming->tickets[rank] != ticket) {
        if (!ends_generation(engine, node, join)) {
            engine_drop(engine, "the farewell of a worker that does not wait");
        }
        return;
    }
    forming->rank_nodes[rank] = FORMING_ABSENT;
    if (--forming->joined == 0) {
        forming_free(forming);
    }
}

/* The longest timeouts hold. A node gives up on the conductor after its workers' join timeout, so
 * it is told of a longer one. */
static void forming_take_timeouts(struct engine *engine, struct forming *forming, uint32_t node,
                                  const struct message_join *join)
{
    const bool raises = join->join_timeout_ms > forming->join_timeout_ms;

    if (join->step_timeout_ms > forming->step_timeout_ms) {
        forming->step_timeout_ms = join->step_timeout_ms;
    }
    if (join->join_timeout_ms == forming->join_timeout_ms) {
        return;
    }
    forming->join_timeout_ms = raises ? join->join_timeout_ms : forming->join_timeout_ms;
    struct message *message = outbox_message(&engine->out, MESSAGE_JOIN);
    message->join = *join;
    message->join.join_timeout_ms = forming->join_timeout_ms;
    for (uint32_t to = 0; to < engine->config.node_count; to++) {
        if (to != node && !(raises && joined_on(forming, to) > 0)) {
            continue;
        }
        if (to == engine->config.node) {
            join_extend(engine, &message->join);
        } else {
            outbox_send(&engine->out, to, message);
        }
    }
}

/* Checks the join, and opens *@forming for the first one. Fills @ret if the join is refused. */
static bool forming_admit(struct engine *engine, struct forming **forming, uint32_t node,
                          uint64_t ticket, const struct message_join *join, struct job_end *ret)
{
    if (!join_fits(engine, *forming, node, ticket, join, ret)) {
        return false;
    }
    const int r = *forming == NULL ? forming_open(engine, join, forming) : 0;
    if (r < 0) {
        fail_join_memory(ret, join->job, join->rank, (int32_t)engine->config.node,
                         engine->config.node_names[engine->config.node]);
    } else if (r > 0) {
        fail_join_capacity(ret, join->job, join->rank, (int32_t)node,
                           r == FORMING_FULL
                               ? "as many jobs as the daemons allow are running or being formed"
                               : "its user has as many jobs as one user may have");
    }
    return r == 0;
}

void forming_join(struct engine *engine, uint32_t node, uint64_t ticket,
                  const struct message_join *join)
{
    struct forming *forming = forming_find(engine, join->job);
    struct job_end end;

    if (join->leave) {
        forming_leave(engine, forming, node, ticket, join);
        return;
    }
    if (join->world_size == 0 || join->world_size > SEQSYNC_RANKS_MAX ||
        join->rank >= join->world_size) {
        engine_drop(engine, "a join with a rank that its world size does not have");
        return;
    }
    const struct engine_job *running = engine_running(engine, join->job);
    const bool contested = may_contest(engine, running, forming, node, join);
    if (!forming_admit(engine, &forming, node, ticket, join, &end)) {
        if (contested) {
            refuse_duplicate(engine, running, join->rank, node, ticket);
        } else {
            refuse(engine, node, ticket, &end);
        }
        return;
    }
    forming->joined += forming->rank_nodes[join->rank] == FORMING_ABSENT;
    forming->rank_nodes[join->rank] = (uint16_t)node;
    forming->tickets[join->rank] = ticket;
    if (join->world_size > forming->world_size) {
        forming->world_size = join->world_size;
    }
    (join->generation > 0 ? rank_set_add : rank_set_remove)(&forming->survivors, join->rank);
    if (join->generation > forming->generation) {
        forming->generation = join->generation;
    }
    if (contested) {
        forming->pongs_due[join->rank] = CONTEST_PONGS;
        forming->has_called[join->rank] = false;
        forming->contest_ns = engine_earlier(
            forming->contest_ns, engine_after(engine->now_ns, engine->config.peer_silence_ns));
        outbox_action(&engine->out, ACTION_PING)->ping.node =
            contest_peer(engine, running, forming, join->rank);
    } else {
        forming->pongs_due[join->rank] = 0;
    }
    forming_take_timeouts(engine, forming, node, join);
    forming_propose(engine, forming);
}

/* ---- contested joins ---- */

static bool is_contested(const struct engine_job *running, const struct forming *forming,
                         uint32_t rank)
{
    return forming->pongs_due[rank] > 0 && forming->rank_nodes[rank] != FORMING_ABSENT &&
           holds_rank(running, rank);
}

/* Refuses the join of @rank if it is contested. Frees @forming if no other is left. */
static void contest_refuse(struct engine *engine, struct forming *forming, uint32_t rank)
{
    const struct engine_job *running = engine_running(engine, forming->name);

    if (!is_contested(running, forming, rank)) {
        return;
    }
    refuse_duplicate(engine, running, rank, forming->rank_nodes[rank], forming->tickets[rank]);
    forming->rank_nodes[rank] = FORMING_ABSENT;
    if (--forming->joined == 0) {
        forming_free(forming);
    }
}

/* Returns whether a join of @forming needs another answer of @node. */
static bool contest_count_pong(struct engine *engine, struct forming *forming, uint32_t node)
{
    const struct engine_job *running = engine_running(engine, forming->name);
    bool again = false, others = false;

    for (uint32_t rank = 0; rank < forming->world_size; rank++) {
        if (!is_contested(running, forming, rank)) {
            continue;
        }
        if (contest_peer(engine, running, forming, rank) != node) {
            others = true;
        } else if (forming->pongs_due[rank] > 1) {
            forming->pongs_due[rank]--;
            again = true;
        } else {
            contest_refuse(engine, forming, rank);
        }
    }
    if (!again && !others) {
        forming->contest_ns = UINT64_MAX;
    }
    return again;
}

void forming_pong(struct engine *engine, uint32_t node)
{
    bool again = false;

    for (uint32_t i = 0; i < engine->slots; i++) {
        struct forming *forming = &engine->formings.items[i];
        if (forming->used && !forming->deposed && forming->contest_ns != UINT64_MAX) {
            again |= contest_count_pong(engine, forming, node);
        }
    }
    if (again) {
        outbox_action(&engine->out, ACTION_PING)->ping.node = node;
    }
}

void forming_rank_active(struct engine *engine, const char *job, uint32_t rank)
{
    struct forming *forming = forming_find(engine, job);

    if (forming == NULL) {
        return;
    }
    if (forming->has_called[rank]) {
        contest_refuse(engine, forming, rank);
    } else {
        forming->has_called[rank] = true;
    }
}

static void contest_expire(struct engine *engine, struct forming *forming)
{
    forming->contest_ns = UINT64_MAX;
    for (uint32_t rank = 0; rank < forming->world_size; rank++) {
        contest_refuse(engine, forming, rank);
    }
}

/* ---- what happens around it ---- */

/* Takes out who joined from a node that is lost. If it was only silent it may still hear us, and
 * not know that we did not hear it: then its workers are told, or they would wait for a job that
 * waits for them. */
static void forming_drop_node(struct engine *engine, struct forming *forming, uint32_t node)
{
    const struct liveness_peer *peer = &engine->liveness.peers[node];
    const struct roster roster = {.node_names = engine->config.node_names,
                                  .rank_nodes = forming->rank_nodes,
                                  .world_size = forming->world_size};
    struct job_end end;

    fail_peer_lost(&end, &roster, node, peer->reason);
    for (uint32_t rank = 0; rank < forming->world_size; rank++) {
        if (forming->rank_nodes[rank] != node) {
            continue;
        }
        if (peer->silent) {
            refuse(engine, node, forming->tickets[rank], &end);
        }
        forming->rank_nodes[rank] = FORMING_ABSENT;
        forming->joined--;
    }
    if (forming->joined == 0) {
        forming_free(forming);
    }
}

void forming_peer_lost(struct engine *engine, uint32_t node)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        struct forming *forming = &engine->formings.items[i];
        if (forming->used && !forming->proposed && joined_on(forming, node) > 0) {
            forming_drop_node(engine, forming, node);
        }
        if (forming->used && forming->regroup_ns != UINT64_MAX) {
            forming->regroup_ns = engine->now_ns; /* it may have waited for that node's workers */
        }
    }
}

void forming_formed(struct engine *engine, const char *job)
{
    struct forming *forming = forming_find(engine, job);

    if (forming != NULL) {
        forming_free(forming);
    }
}

void forming_retry(struct engine *engine, const char *job)
{
    struct forming *forming = forming_find(engine, job);

    if (forming != NULL) {
        forming_propose(engine, forming);
    }
}

void forming_cancel(struct engine *engine, const char *job, uint32_t uid, const struct job_end *end)
{
    struct forming *forming = forming_find(engine, job);

    if (forming != NULL && !forming->proposed && forming->uid == uid) {
        if (forming->min_ranks != 0) {
            record_cancel(engine, job, uid);
        }
        forming_refuse(engine, forming, /* survivors= */ false, end);
    }
}

void forming_depose(struct engine *engine, bool only_elastic)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        struct forming *forming = &engine->formings.items[i];
        forming->deposed |= forming->used && (!only_elastic || forming->min_ranks != 0);
    }
}

/* ---- deadlines ---- */

static uint64_t timeout_ns(const struct engine *engine, const struct forming *forming)
{
    return forming->join_timeout_ms != 0 ? forming->join_timeout_ms * ENGINE_MS
                                         : engine->config.join_timeout_ns;
}

static uint64_t deadline_ns(const struct engine *engine, const struct forming *forming)
{
    return forming->deposed ? engine->now_ns
                            : engine_after(forming->since_ns, timeout_ns(engine, forming));
}

uint64_t forming_deadline_ns(const struct engine *engine)
{
    uint64_t deadline = UINT64_MAX;

    for (uint32_t i = 0; i < engine->slots; i++) {
        const struct forming *forming = &engine->formings.items[i];
        if (forming->used && !forming->proposed) {
            deadline = engine_earlier(deadline, deadline_ns(engine, forming));
            deadline = engine_earlier(deadline, forming->regroup_ns);
            deadline = engine_earlier(deadline, forming->contest_ns);
        }
    }
    return deadline;
}

static void forming_expire(struct engine *engine, struct forming *forming)
{
    char waits_for[MESSAGE_TEXT_MAX / 2];
    struct rank_set missing;
    struct job_end end;
    struct text text;

    rank_set_clear(&missing);
    for (uint32_t rank = 0; rank < forming->world_size; rank++) {
        if (forming->rank_nodes[rank] == FORMING_ABSENT) {
            rank_set_add(&missing, rank);
        }
    }
    if (forming->deposed) {
        fail_conductor_lost(&end, engine->config.node_names, engine->config.node, ENGINE_DEPOSED);
    } else if (regroup_is_pending(engine, forming) ||
               (forming->min_ranks != 0 && rank_set_count(&missing) == 0)) {
        text_init(&text, waits_for, sizeof(waits_for));
        regroup_explain(engine, forming, &text);
        fail_regroup_pending(&end, forming->name, waits_for);
    } else {
        fail_join_timeout(&end, forming->name, forming->world_size, &missing,
                          timeout_ns(engine, forming));
    }
    forming_refuse(engine, forming, /* survivors= */ false, &end);
}

/* One a tick: each may refuse as many as there can be ranks. */
void forming_tick(struct engine *engine)
{
    for (uint32_t i = 0; i < engine->slots; i++) {
        struct forming *forming = &engine->formings.items[i];
        if (!forming->used || forming->proposed) {
            continue;
        }
        if (!forming->deposed && forming->contest_ns != UINT64_MAX &&
            engine->now_ns >= engine_earlier(forming->contest_ns, deadline_ns(engine, forming))) {
            contest_expire(engine, forming);
            return;
        }
        if (engine->now_ns >= deadline_ns(engine, forming)) {
            forming_expire(engine, forming);
            return;
        }
        if (engine->now_ns >= forming->regroup_ns) {
            forming->regroup_ns = UINT64_MAX;
            forming_propose(engine, forming);
            return;
        }
    }
}
