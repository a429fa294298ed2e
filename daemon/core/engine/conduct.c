#include "daemon/core/engine/conduct.h"

#include "daemon/base/err.h"
#include "daemon/core/engine/engine_state.h"
#include "daemon/core/engine/fail.h"
#include "daemon/core/engine/regroup.h"
#include "daemon/core/state/allreduce.h"

#include <assert.h>
#include <seqsync/status.h>
#include <stdlib.h>

/* What each kind of gather is called when a peer breaks its rules. */
static const char *const kind_names[GATHER_KINDS_N] = {
    [GATHER_REGISTER] = "registration", [GATHER_BATCH] = "batch",   [GATHER_PLAN] = "plan",
    [GATHER_REDUCE] = "collective",     [GATHER_COMMIT] = "commit", [GATHER_LEAVE] = "good-bye",
};

int conduct_new(const struct engine_job *job, struct conduct **ret)
{
    struct conduct *conduct = calloc(1, sizeof(*conduct));
    const size_t size = job->world_size > SEQSYNC_NODES_MAX ? job->world_size : SEQSYNC_NODES_MAX;
    struct rank_set ranks, nodes;

    if (conduct == NULL) {
        return err_origin(-ENOMEM);
    }
    conduct->digests = calloc(size * GATHER_KINDS_N, sizeof(uint64_t));
    /* Not cleared: only the pages that collectives really use are ever touched. */
    conduct->values = malloc((size_t)job->world_size * ALLREDUCE_BYTES_MAX);
    conduct->result = malloc(ALLREDUCE_BYTES_MAX);
    conduct->reports = calloc(job->world_size, sizeof(struct rank_report));
    conduct->used = calloc(job->world_size, sizeof(uint64_t));
    conduct->step_bytes = calloc(job->world_size, sizeof(uint64_t));
    if (conduct->digests == NULL || conduct->values == NULL || conduct->result == NULL ||
        conduct->reports == NULL || conduct->used == NULL || conduct->step_bytes == NULL ||
        meetings_init(&conduct->meetings, job->world_size) < 0) {
        conduct_free(conduct);
        return err_origin(-ENOMEM);
    }
    conduct->suspicion_ns = UINT64_MAX;
    rank_set_clear(&ranks);
    rank_set_clear(&nodes);
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        rank_set_add(&ranks, rank);
        rank_set_add(&nodes, job->rank_nodes[rank]);
    }
    for (uint32_t kind = GATHER_REGISTER; kind < GATHER_KINDS_N; kind++) {
        gather_init(&conduct->gathers[kind], (enum gather_kind)kind,
                    kind == GATHER_PLAN ? &nodes : &ranks, conduct->digests + kind * size);
    }
    *ret = conduct;
    return 0;
}

struct conduct *conduct_free(struct conduct *conduct)
{
    if (conduct != NULL) {
        free(conduct->digests);
        free(conduct->values);
        free(conduct->result);
        free(conduct->reports);
        free(conduct->used);
        meetings_deinit(&conduct->meetings);
        free(conduct->step_bytes);
        free(conduct);
    }
    return NULL;
}

void conduct_end(struct engine *engine, struct engine_job *job, const struct job_end *end)
{
    if (job->conduct->ending) {
        engine_drop(engine, "another end of a job that is ending");
        return;
    }
    job->conduct->ending = true;
    struct entry *entry = outbox_entry(&engine->out, ENTRY_JOB_ENDED);
    entry->job = job->id;
    entry->generation = job->generation;
    entry->ended = *end;
}

void conduct_suspect(struct engine *engine, struct engine_job *job, const struct job_end *end)
{
    struct conduct *conduct = job->conduct;
    const bool is_first = conduct->suspicion.progress == 0;

    if (is_first) {
        conduct->suspicion_ns = engine_after(engine->now_ns, engine_grace_ns(job) / 4);
    }
    if (is_first || end->progress < conduct->suspicion.progress) {
        conduct->suspicion = *end;
    }
}

/* ---- taking in ---- */

/* Whether @node may speak for the member. */
static bool speaks_for(const struct engine_job *job, uint32_t node,
                       const struct message_gather *message)
{
    if (message->kind == GATHER_PLAN) {
        return message->member == node && rank_set_has(&job->nodes, node);
    }
    return message->member < job->world_size && job->rank_nodes[message->member] == node;
}

static void fail_gather(struct engine *engine, struct engine_job *job, uint32_t node,
                        const struct message_gather *message, const char *what)
{
    struct job_end end;

    fail_node(&end, &job->roster, node, SEQSYNC_ERR_PROTOCOL, "sent %s %llu of member %u %s",
              kind_names[message->kind], (unsigned long long)message->sequence, message->member,
              what);
    engine_job_fail(engine, job, &end);
}

/* A rank that has left cannot take part any more: whoever waits for it must know at once. */
static bool left_is_missed(struct engine *engine, struct engine_job *job)
{
    struct conduct *conduct = job->conduct;
    const uint32_t gone = rank_set_next(&conduct->left, 0);
    struct job_end end;

    if (gone == RANK_SET_END) {
        return false;
    }
    for (uint32_t kind = GATHER_REGISTER; kind < GATHER_LEAVE; kind++) {
        if (conduct->gathers[kind].arrived_count > 0) {
            fail_worker_left(&end, &job->roster, gone, "while others go on");
            engine_job_fail(engine, job, &end);
            return true;
        }
    }
    return false;
}

/* Keeps what comes beside the digest. False if it does not have the right size. */
static bool keep_payload(struct engine_job *job, const struct message_gather *message)
{
    struct conduct *conduct = job->conduct;
    const struct gather *gather = &conduct->gathers[message->kind];

    switch (message->kind) {
    case GATHER_REGISTER:
        if (message->payload_bytes != sizeof(uint64_t)) {
            return false;
        }
        memcpy(&conduct->step_bytes[message->member], message->payload, sizeof(uint64_t));
        return true;
    case GATHER_REDUCE:
        if (!allreduce_is_legal(message->dtype, message->op, message->payload_bytes)) {
            return false;
        }
        if (gather->arrived_count == 0) {
            conduct->dtype = message->dtype;
            conduct->op = message->op;
            conduct->bytes = message->payload_bytes;
        }
        conduct->counts[message->member] = allreduce_count(message->dtype, message->payload_bytes);
        if (message->payload_bytes > 0) {
            memcpy(conduct->values + (size_t)message->member * ALLREDUCE_BYTES_MAX,
                   message->payload, message->payload_bytes);
        }
        return true;
    case GATHER_COMMIT:
        if (message->payload_bytes != sizeof(struct rank_report)) {
            return false;
        }
        memcpy(&conduct->reports[message->member], message->payload, sizeof(struct rank_report));
        conduct->used[message->member] = conduct->reports[message->member].used;
        return true;
    default:
        return message->payload_bytes == 0;
    }
}

static void conduct_agree(struct engine *engine, struct engine_job *job, struct gather *gather);

/* The member is one of the sender's, the job goes on. */
static void take_in(struct engine *engine, struct engine_job *job, uint32_t node,
                    const struct message_gather *message)
{
    struct conduct *conduct = job->conduct;
    struct gather *gather = &conduct->gathers[message->kind];
    const uint64_t digest =
        message->kind == GATHER_REDUCE
            ? allreduce_digest(message->dtype, message->op, message->payload_bytes)
            : message->digest;

    if (message->kind == GATHER_REDUCE && job->node_count == 1) {
        gather_pass_over(gather, message->sequence);
    }
    if (message->sequence != gather->sequence || rank_set_has(&gather->arrived, message->member)) {
        fail_gather(engine, job, node, message, "out of order");
        return;
    }
    if (!keep_payload(job, message)) {
        fail_gather(engine, job, node, message, "of a wrong size");
        return;
    }
    const int r = gather_add(gather, message->sequence, message->member, digest, message->skip);
    assert(r == 0);
    if (message->kind != GATHER_LEAVE && message->kind != GATHER_PLAN) {
        forming_rank_active(engine, job->name, message->member);
    }
    if (message->kind == GATHER_LEAVE) {
        rank_set_add(&conduct->left, message->member);
        if (meeting_misses(engine, job, message->member)) {
            return;
        }
    } else if (gather->deadline_ns == UINT64_MAX) {
        gather->deadline_ns =
            engine_after(engine->now_ns, job->step_timeout_ns + engine_grace_ns(job));
    }
    if (message->kind == GATHER_REDUCE && meetings_are_crossed(engine, job)) {
        return;
    }
    if (!left_is_missed(engine, job) && gather_is_complete(gather)) {
        conduct_agree(engine, job, gather);
    }
}

void conduct_gather(struct engine *engine, struct engine_job *job, uint32_t node,
                    const struct message_gather *message)
{
    if (job->conduct == NULL || job->conduct->ending || job->conduct->suspicion.progress != 0 ||
        !engine_job_is_live(job)) {
        engine_drop(engine, "a gather of a job that is ending");
    } else if (message->kind < GATHER_REGISTER || message->kind >= GATHER_KINDS_N ||
               !speaks_for(job, node, message)) {
        engine_drop(engine, "a gather for a member of another node");
    } else {
        take_in(engine, job, node, message);
    }
}

/* ---- agreeing ---- */

/*
 * Fails the job if some ranks used an exchange or a bucket that others did not. Ranks of one node
 * cannot differ, since it is prepared; and when the data of one node reach another is a matter of
 * luck: too late, and nobody would miss it there.
 */
static bool uses_differ(struct engine *engine, struct engine_job *job, const struct gather *gather)
{
    struct gather uses = *gather;
    struct rank_set odd, others;
    struct job_end end;

    uses.digests = job->conduct->used;
    if (!gather_differs(&uses, /* ignore_zero= */ false, &odd, &others)) {
        return false;
    }
    fail_uses_differ(&end, &job->roster, gather->sequence, &odd, &others);
    engine_job_fail(engine, job, &end);
    return true;
}

/* Fails the job if members differ. */
static bool members_differ(struct engine *engine, struct engine_job *job,
                           const struct gather *gather)
{
    struct rank_set odd, others;
    struct job_end end;

    if (!gather_differs(gather, /* ignore_zero= */ gather->kind == GATHER_COMMIT, &odd, &others)) {
        return false;
    }
    if (gather->kind == GATHER_PLAN) {
        fail_nodes_differ(&end, &job->roster, gather->sequence, &odd, &others);
    } else {
        fail_differ(&end, &job->roster, gather->kind, gather->sequence, &odd, &others);
    }
    if (gather->kind == GATHER_REDUCE) {
        fail_add_counts(&end, &gather->members, job->conduct->counts);
    }
    engine_job_fail(engine, job, &end);
    return true;
}

/* Fills in what goes with the agreement. False if the job fails instead. */
static bool agreed_payload(struct engine *engine, struct engine_job *job,
                           const struct gather *gather, struct message_agreed *ret)
{
    struct conduct *conduct = job->conduct;
    struct job_end end;

    if (gather->kind == GATHER_COMMIT) {
        ret->payload = conduct->reports;
        ret->payload_bytes = job->world_size * (uint32_t)sizeof(struct rank_report);
    } else if (gather->kind == GATHER_REGISTER) {
        ret->payload = conduct->step_bytes;
        ret->payload_bytes = job->world_size * (uint32_t)sizeof(uint64_t);
    } else if (gather->kind == GATHER_REDUCE && conduct->bytes > 0) {
        if (allreduce_compute(conduct->values, job->world_size, conduct->dtype, conduct->op,
                              conduct->bytes, conduct->result) != 0) {
            fail_overflow(&end, gather->sequence, "collective");
            engine_job_fail(engine, job, &end);
            return false;
        }
        ret->payload = conduct->result;
        ret->payload_bytes = conduct->bytes;
    }
    return true;
}

/* What must come next is waited for from now on. */
static void conduct_await(const struct engine *engine, struct engine_job *job,
                          enum gather_kind agreed)
{
    struct conduct *conduct = job->conduct;
    const uint64_t deadline =
        engine_after(engine->now_ns, job->step_timeout_ns + engine_grace_ns(job));

    if (agreed == GATHER_BATCH) {
        conduct->gathers[GATHER_PLAN].deadline_ns = deadline;
    } else if (agreed == GATHER_PLAN) {
        conduct->gathers[GATHER_COMMIT].deadline_ns = deadline;
    }
}

/* Tells every other node of the job. */
static void tell_agreed(struct engine *engine, const struct engine_job *job,
                        const struct message_agreed *agreed)
{
    const bool apart = job->in_teams && agreed->kind == GATHER_COMMIT;
    struct message *message = outbox_message(&engine->out, MESSAGE_AGREED);

    message->job = job->id;
    message->generation = job->generation;
    message->agreed = *agreed;
    if (apart) {
        message->agreed.payload = NULL;
        message->agreed.payload_bytes = 0;
    }
    for (uint32_t node = rank_set_next(&job->peers, 0); node != RANK_SET_END;
         node = rank_set_next(&job->peers, node + 1)) {
        outbox_send(&engine->out, node, message);
    }
    if (apart) {
        engine_job_pass_reports(engine, job,
                                &(struct message_reports){.step = agreed->sequence,
                                                          .payload = agreed->payload,
                                                          .payload_bytes = agreed->payload_bytes});
    }
}

/* All have come: compares, and tells every node of the job. */
static void conduct_agree(struct engine *engine, struct engine_job *job, struct gather *gather)
{
    struct job_end end;

    if (gather->kind == GATHER_LEAVE) {
        fail_left(&end, job->name);
        conduct_end(engine, job, &end);
        return;
    }
    /* Uses first: who skips a call ends up with other parameters, too. */
    if ((gather->kind == GATHER_COMMIT && uses_differ(engine, job, gather)) ||
        members_differ(engine, job, gather)) {
        return;
    }
    struct message_agreed agreed = {.kind = gather->kind,
                                    .sequence = gather->sequence,
                                    .digest = gather->digests[rank_set_next(&gather->members, 0)],
                                    .skip = gather->skip};
    if (!agreed_payload(engine, job, gather, &agreed)) {
        return;
    }
    gather_next(gather);
    conduct_await(engine, job, gather->kind);
    tell_agreed(engine, job, &agreed);
    engine_job_agreed(engine, job, &agreed);
    if (agreed.kind == GATHER_COMMIT && job->min_ranks != 0) {
        regroup_after_commit(engine, job);
    }
}

/* ---- deadlines ---- */

void conduct_explain(const struct engine *engine, const struct engine_job *job,
                     enum gather_kind kind, struct text *text)
{
    struct rank_set missing;

    if (job->conduct == NULL) {
        text_add(text, "other nodes");
        return;
    }
    gather_missing(&job->conduct->gathers[kind], &missing);
    if (kind == GATHER_PLAN) {
        text_nodes(text, &missing, engine->config.node_names);
    } else {
        meetings_excuse(&job->conduct->meetings, &missing);
        text_ranks_at(text, &missing, &job->roster);
    }
}

void conduct_explain_group(const struct engine_job *job, const struct rank_set *group,
                           struct text *text)
{
    struct rank_set missing;

    if (job->conduct != NULL && meetings_missing(&job->conduct->meetings, group, &missing)) {
        text_ranks_at(text, &missing, &job->roster);
    } else {
        text_add(text, "other nodes");
    }
}

uint64_t conduct_deadline_ns(const struct conduct *conduct)
{
    if (conduct->ending) {
        return UINT64_MAX;
    }
    uint64_t deadline =
        engine_earlier(meetings_deadline_ns(&conduct->meetings), conduct->suspicion_ns);
    for (uint32_t kind = GATHER_REGISTER; kind < GATHER_KINDS_N; kind++) {
        deadline = engine_earlier(deadline, conduct->gathers[kind].deadline_ns);
    }
    return deadline;
}

void conduct_tick(struct engine *engine, struct engine_job *job)
{
    struct conduct *conduct = job->conduct;
    char last[MESSAGE_TEXT_MAX / 2] = "";
    struct rank_set missing;
    struct job_end end;

    if (!conduct->ending && engine->now_ns >= conduct->suspicion_ns) {
        end = conduct->suspicion;
        end.progress = 0;
        engine_job_fail(engine, job, &end);
    }
    for (uint32_t kind = GATHER_REGISTER; kind < GATHER_KINDS_N; kind++) {
        const struct gather *gather = &conduct->gathers[kind];
        if (conduct->ending || engine->now_ns < gather->deadline_ns) {
            continue;
        }
        gather_missing(gather, &missing);
        if (kind != GATHER_PLAN) {
            meetings_excuse(&conduct->meetings, &missing);
            engine_job_last(job, &missing, last, sizeof(last));
        }
        fail_missing(&end, &job->roster, gather->kind, gather->sequence, &missing,
                     job->step_timeout_ns, last);
        engine_job_fail(engine, job, &end);
    }
    if (!conduct->ending) {
        meetings_tick(engine, job);
    }
}
