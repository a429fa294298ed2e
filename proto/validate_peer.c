#include "proto/duration.h"
#include "proto/frame.h"
#include "proto/report.h"
#include "proto/validate.h"

#include <seqsync/collective.h>
#include <seqsync/session.h>
#include <seqsync/status.h>

#define PAYLOAD_BYTES_MAX (116u * 1024u) /* more than the longest agreed commit carries */
#define ENDPOINT_BYTES_MAX 256u          /* with its NUL */

static const char *hello_check(const Seqsync__Peer__Hello *hello)
{
    if (!validate_text(hello->version, VALIDATE_VERSION_MAX)) {
        return "hello: the version is no text";
    }
    if (hello->protocol != WIRE_PROTOCOL) {
        return NULL; /* what else it says cannot be judged; the port refuses it by name */
    }
    if (!frame_name_ok(hello->name) || !validate_text(hello->bulk_endpoint, ENDPOINT_BYTES_MAX)) {
        return "hello: name or endpoint is none";
    }
    return hello->since >= 1 && hello->since <= hello->connection &&
                   (hello->hears != 0 || hello->hears_on == 0)
               ? NULL
               : "hello: its connections cannot be";
}

static const char *join_check(const Seqsync__Peer__Join *join)
{
    if (!frame_name_ok(join->job) || !validate_text(join->slurm_name, SEQSYNC_NAME_MAX + 1)) {
        return "join: the job's name is none";
    }
    if (join->step_timeout_ms > DURATION_TIMEOUT_MS_MAX ||
        join->join_timeout_ms > DURATION_TIMEOUT_MS_MAX) {
        return "join: a timeout is out of its limits";
    }
    return join->world_size >= 1 && join->world_size <= SEQSYNC_RANKS_MAX &&
                   join->rank < join->world_size && join->min_ranks <= join->world_size &&
                   join->nonfinite <= SEQSYNC_NONFINITE_PASS
               ? NULL
               : "join: rank, world size or policy is out of its limits";
}

static bool gather_kind_ok(Seqsync__Peer__GatherKind kind)
{
    return kind >= SEQSYNC__PEER__GATHER_KIND__GATHER_REGISTER &&
           kind <= SEQSYNC__PEER__GATHER_KIND__GATHER_LEAVE;
}

static const char *gather_check(const Seqsync__Peer__Gather *gather)
{
    const bool reduce = gather->kind == SEQSYNC__PEER__GATHER_KIND__GATHER_REDUCE;
    const bool barrier = gather->dtype == 0 && gather->op == 0 && gather->payload.len == 0;
    const bool nodes = gather->kind == SEQSYNC__PEER__GATHER_KIND__GATHER_PLAN;

    if (!gather_kind_ok(gather->kind) ||
        gather->member >= (nodes ? SEQSYNC_NODES_MAX : SEQSYNC_RANKS_MAX)) {
        return "gather: kind or member is out of its limits";
    }
    if (gather->payload.len > SEQSYNC_ALL_REDUCE_BYTES_MAX) {
        return "gather: the payload is too long";
    }
    return !reduce || barrier || validate_operation(gather->dtype, gather->op)
               ? NULL
               : "gather: no such type or operation";
}

static const char *agreed_check(const Seqsync__Peer__Agreed *agreed)
{
    /* A commit carries every rank's report, a reduction its result, a registration every rank's
     * budget. */
    _Static_assert(SEQSYNC_RANKS_MAX * sizeof(uint64_t) <= SEQSYNC_ALL_REDUCE_BYTES_MAX,
                   "budgets are no longer than a result");
    const size_t payload_max = agreed->kind == SEQSYNC__PEER__GATHER_KIND__GATHER_COMMIT
                                   ? PAYLOAD_BYTES_MAX
                                   : SEQSYNC_ALL_REDUCE_BYTES_MAX;

    return gather_kind_ok(agreed->kind) && agreed->payload.len <= payload_max
               ? NULL
               : "agreed: kind or payload is out of its limits";
}

/* Whether the sender may speak of the rank, and the rank is in the group, is the engine's to say.
 */
static const char *collect_begin_check(const Seqsync__Peer__Collect *collect)
{
    return collect->rank < SEQSYNC_RANKS_MAX && collect->id != 0 && collect->group.len > 0 &&
                   collect->group.len <= SEQSYNC_RANKS_MAX / 8
               ? NULL
               : "collect: rank, number or group is out of its limits";
}

static const char *collect_go_check(const Seqsync__Peer__CollectGo *go)
{
    return go->n_ids >= 1 && go->n_ids <= SEQSYNC_NODES_MAX
               ? NULL
               : "collect: it goes on on no nodes, or beyond all nodes";
}

static const char *end_check(int32_t code, int32_t rank, int32_t node, const char *text,
                             const char *hint)
{
    if (code > 0 || code < SEQSYNC_STATUS_LAST || rank < -1 || rank >= SEQSYNC_RANKS_MAX ||
        node < -1 || node >= SEQSYNC_NODES_MAX) {
        return "an end's code, rank or node is out of its limits";
    }
    return validate_text(text, WIRE_TEXT_MAX) && validate_text(hint, WIRE_TEXT_MAX)
               ? NULL
               : "an end without a text";
}

static bool seats_ok(const Seqsync__Peer__JobFormed *formed)
{
    for (size_t i = 0; i < formed->n_seats; i++) {
        if (formed->seats[i] >= formed->wanted_ranks ||
            (i > 0 && formed->seats[i] <= formed->seats[i - 1])) {
            return false;
        }
    }
    return formed->n_seats == (formed->min_ranks != 0 ? formed->n_rank_nodes : 0) &&
           formed->wanted_ranks <= SEQSYNC_RANKS_MAX &&
           validate_text(formed->reason, WIRE_TEXT_MAX);
}

static const char *entry_check(const Seqsync__Peer__Entry *entry)
{
    if (entry->index == 0) {
        return "an entry without an index";
    }
    switch (entry->body_case) {
    case SEQSYNC__PEER__ENTRY__BODY_JOB_FORMED:
        if (!frame_name_ok(entry->job_formed->name) ||
            !validate_text(entry->job_formed->slurm_name, SEQSYNC_NAME_MAX + 1) ||
            entry->job_formed->n_rank_nodes < 1 ||
            entry->job_formed->n_rank_nodes > SEQSYNC_RANKS_MAX ||
            entry->job_formed->nonfinite > SEQSYNC_NONFINITE_PASS ||
            entry->job_formed->direct_nodes > WIRE_DIRECT_NODES_MAX ||
            entry->job_formed->bulk_stripes > WIRE_BULK_STRIPES_MAX) {
            return "job formed: name, ranks, policy, direct nodes or stripes is out of its limits";
        }
        if (!seats_ok(entry->job_formed)) {
            return "job formed: its seats do not fit its ranks";
        }
        if (entry->job_formed->step_timeout_ms > DURATION_TIMEOUT_MS_MAX) {
            return "job formed: the step timeout is out of its limits";
        }
        for (size_t i = 0; i < entry->job_formed->n_rank_nodes; i++) {
            if (entry->job_formed->rank_nodes[i] >= SEQSYNC_NODES_MAX) {
                return "job formed: a rank's node is out of its limits";
            }
        }
        return NULL;
    case SEQSYNC__PEER__ENTRY__BODY_JOB_ENDED:
        return end_check(entry->job_ended->code, entry->job_ended->rank, entry->job_ended->node,
                         entry->job_ended->text, entry->job_ended->hint);
    default:
        return "an entry without a body";
    }
}

static bool run_ok(const Seqsync__Peer__RunNote *run)
{
    struct seqsync_report report;

    for (size_t i = 0; i < run->n_ranks; i++) {
        const Seqsync__Peer__RankNote *note = run->ranks[i];
        if (note->rank >= SEQSYNC_RANKS_MAX || note->silent_ns > INT64_MAX ||
            note->shard_tokens < 0 || !validate_text(note->strategy, WIRE_STRATEGY_MAX)) {
            return false;
        }
        if (note->figures.len > 0 &&
            report_decode(note->figures.data, note->figures.len, &report) != NULL) {
            return false;
        }
    }
    return run->job != 0 && run->n_ranks <= WIRE_NOTES_MAX;
}

static const char *notes_check(const Seqsync__Peer__Notes *notes)
{
    if (notes->run != NULL && !run_ok(notes->run)) {
        return "notes: the reports of a run are out of their limits";
    }
    if (notes->data_secret.len != 0 && notes->data_secret.len != WIRE_DATA_SECRET_BYTES) {
        return "notes: a secret of another size";
    }
    if (notes->cancel != NULL && !frame_name_ok(notes->cancel->job)) {
        return "cancel: the job's name is invalid";
    }
    for (size_t i = 0; i < notes->n_jobs; i++) {
        const Seqsync__Peer__JobNote *note = notes->jobs[i];
        if (!validate_text(note->text, WIRE_TEXT_MAX) ||
            !validate_text(note->reason, WIRE_TEXT_MAX) ||
            !validate_text(note->name, SEQSYNC_NAME_MAX + 1) ||
            !validate_text(note->slurm_name, SEQSYNC_NAME_MAX + 1) ||
            note->world_size > SEQSYNC_RANKS_MAX || note->node_count > SEQSYNC_NODES_MAX ||
            note->missing.len > SEQSYNC_RANKS_MAX / 8 || note->suspended_ns > INT64_MAX) {
            return "notes: a text or size is out of its limits";
        }
    }
    return notes->n_jobs <= WIRE_NOTES_MAX && notes->unreachable >> WIRE_BULK_STRIPES_MAX == 0
               ? NULL
               : "notes: too many jobs or stripes";
}

const char *validate_peer_message(const Seqsync__Peer__PeerMessage *message)
{
    if (message->node >= SEQSYNC_NODES_MAX) {
        return "the sender's node is out of its limits";
    }
    switch (message->body_case) {
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_HELLO:
        return hello_check(message->hello);
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_ENTRY:
        return entry_check(message->entry);
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_JOIN:
        return join_check(message->join);
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_GATHER:
        return gather_check(message->gather);
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_AGREED:
        return agreed_check(message->agreed);
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_COLLECT:
        return collect_begin_check(message->collect);
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_COLLECT_GO:
        return collect_go_check(message->collect_go);
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_REPORTS:
        if (message->reports->pause > 3) {
            return "reports: unknown state of a pause";
        }
        return message->reports->payload.len <= PAYLOAD_BYTES_MAX ? NULL
                                                                  : "reports: they are too long";
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_FAIL:
        return end_check(message->fail->code, message->fail->rank, message->fail->node,
                         message->fail->text, message->fail->hint);
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_NOTES:
        return notes_check(message->notes);
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_BYE:
        return validate_text(message->bye->reason, WIRE_TEXT_MAX) ? NULL : "bye: no text";
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_PING:
    case SEQSYNC__PEER__PEER_MESSAGE__BODY_PONG:
        return NULL;
    default:
        return "a message without a body";
    }
}
