/* Buckets: performs what piece.h says is next. */
#include "daemon/core/engine/work_private.h"

#include <seqsync/status.h>
#include <stdio.h>

#define SLICES_AHEAD 14 /* to be sent, see pieces_ahead() */

/* The last contribution may set every piece of a bucket going. */
_Static_assert(OUTBOX_STEP_ACTIONS >= BUCKET_PIECES_MAX + 2 * TEAMS_LINKS_MAX,
               "the pieces of a bucket fit the outbox");

/* To each peer of a list. */
static void send_to(struct engine *engine, const struct engine_job *job, enum transfer_kind kind,
                    uint32_t id, uint32_t index, const uint16_t *links, uint32_t link_count)
{
    const struct piece *piece = &job->buckets[id].pieces[index];
    const bool partial = kind == TRANSFER_PARTIAL;
    const bool of_team = partial && links == job->links.owners;
    uint32_t own = 0; /* each list has this node in it */

    while (own < link_count && links[own] != engine->config.node) {
        own++;
    }

    /* Each node begins with the one after it, or all would send to the same one. */
    for (uint32_t i = 1; i < link_count; i++) {
        const uint32_t node = links[(own + i) % link_count];
        struct action *action =
            work_emit_send(engine, job, kind, id, partial ? node : engine->config.node, node);
        action->send.piece = index;
        if (!partial) {
            action->send.count = piece->count;
            action->send.nonfinite = piece->nonfinite;
        } else {
            action->send.count = of_team ? piece->team_count : piece->local_count;
            action->send.nonfinite = of_team ? piece->team_nonfinite : piece->local_nonfinite;
        }
    }
}

static void emit_sum(struct engine *engine, const struct engine_job *job, enum sum_kind kind,
                     uint32_t id, uint32_t index, uint32_t part, int64_t count)
{
    struct action *action = work_emit_sum(engine, job, kind, id, part, count);

    action->sum.piece = index;
}

static void fail_counts(struct engine *engine, struct engine_job *job, uint32_t id, int64_t count,
                        int64_t other)
{
    struct job_end end;

    fail_node(&end, &job->roster, engine->config.node, SEQSYNC_ERR_INTERNAL,
              "counted %lld contributions to bucket %u, another node %lld", (long long)count, id,
              (long long)other);
    engine_job_fail(engine, job, &end);
}

static void finish_piece(struct engine *engine, struct engine_job *job, uint32_t id,
                         const struct piece *piece)
{
    struct bucket *bucket = &job->buckets[id];
    const int r = bucket_piece_ready(bucket, piece);

    if (r < 0) {
        fail_counts(engine, job, id, piece->count, bucket->count);
        return;
    }
    if (r == 0) {
        return;
    }
    struct action *action = work_emit_raise(engine, job, WORD_BUCKET_READY, id, 0);
    action->raise.count = bucket->count;
    action->raise.skip = bucket->nonfinite;
    job->step.skip |= bucket->nonfinite && job->nonfinite == POLICY_SKIP;
    work_end_use(engine, job); /* may end the step, which resets the bucket */
}

/*
 * Pieces whose local sums are begun before others' partials of the first ones have come: what keeps
 * the wire busy meanwhile. All at once would take the processors from what sends the first ones,
 * and their sums would be gone from the caches before they are sent. In teams partials take a
 * longer way, and nothing is held back.
 */
static uint32_t pieces_ahead(const struct engine_job *job)
{
    const bool direct = job->node_count > 1 && job->members.links[PIECE_COVERER] == 0;

    return direct ? 2 + SLICES_AHEAD / (job->links.mate_count - 1) : BUCKET_PIECES_MAX;
}

/* The loop ends: each round changes the piece's state, which never goes back. */
static void run_piece(struct engine *engine, struct engine_job *job, uint32_t id, uint32_t index)
{
    const uint32_t later = index + pieces_ahead(job);
    struct piece *piece = &job->buckets[id].pieces[index];
    const struct teams_links *links = &job->links;

    for (;;) {
        switch (piece_next(piece, &job->members)) {
        case PIECE_WAIT:
            return;
        case PIECE_SUM_LOCAL:
            emit_sum(engine, job, SUM_LOCAL, id, index, 0, piece->local_count);
            break;
        case PIECE_SEND_PARTIALS:
            send_to(engine, job, TRANSFER_PARTIAL, id, index, links->mates, links->mate_count);
            break;
        case PIECE_SUM_TEAM:
            emit_sum(engine, job, SUM_TEAM, id, index, engine->config.node, piece->team_count);
            break;
        case PIECE_SEND_TEAM_PARTIALS:
            send_to(engine, job, TRANSFER_PARTIAL, id, index, links->owners, links->owner_count);
            break;
        case PIECE_SUM_OWNED:
            emit_sum(engine, job, SUM_OWNED, id, index, engine->config.node, piece->count);
            if (later < job->buckets[id].piece_count) {
                run_piece(engine, job, id, later);
            }
            break;
        case PIECE_SEND_RESULTS:
            send_to(engine, job, TRANSFER_RESULT, id, index, links->mates, links->mate_count);
            break;
        case PIECE_SEND_TEAM_RESULTS:
            send_to(engine, job, TRANSFER_RESULT, id, index, links->coverers, links->coverer_count);
            break;
        case PIECE_RAISE:
            finish_piece(engine, job, id, piece);
            return;
        }
    }
}

/* Notes the first use in a step. False if the job has failed by it. */
static bool use_bucket(struct engine *engine, struct engine_job *job, uint32_t id)
{
    struct bucket *bucket = &job->buckets[id];

    if (bucket->used) {
        return true;
    }
    bucket->used = true;
    return work_begin_use(engine, job, bucket_contributed(bucket), work_bucket, id);
}

static void fail_bucket_rank(struct engine *engine, struct engine_job *job, uint32_t rank,
                             uint32_t id, int outcome, int64_t count)
{
    const unsigned long long step = step_number(&job->step);
    struct job_end end;

    if (outcome == PIECE_DUPLICATE) {
        fail_rank(&end, &job->roster, rank, SEQSYNC_ERR_DUPLICATE,
                  "contributes to bucket %u twice in step %llu", id, step);
    } else {
        fail_rank(&end, &job->roster, rank, SEQSYNC_ERR_INVALID,
                  "contributes to bucket %u with a count of %lld in step %llu, %s", id,
                  (long long)count, step,
                  outcome == PIECE_NEGATIVE ? "which is negative"
                                            : "which makes the sum exceed 64 bits");
    }
    engine_job_fail(engine, job, &end);
}

void work_ready_gradient(struct engine *engine, struct engine_job *job, uint32_t local, uint32_t id,
                         int64_t count)
{
    struct bucket *bucket = &job->buckets[id];
    const uint32_t ahead = pieces_ahead(job);
    const uint32_t first_count = ahead < bucket->piece_count ? ahead : bucket->piece_count;
    const int r = bucket_contribute(bucket, &job->members, local, count);

    if (r != 0) {
        fail_bucket_rank(engine, job, job->locals[local].rank, id, r, count);
        return;
    }
    if (use_bucket(engine, job, id)) {
        /* The last piece may end the step; before that nothing but a failure can. */
        for (uint32_t i = 0; i < first_count && engine_job_is_live(job); i++) {
            run_piece(engine, job, id, i);
        }
    }
}

/* Whether the piece goes no further, since it is not finite here or elsewhere. */
static bool piece_fails(struct engine *engine, struct engine_job *job, uint32_t id,
                        const struct piece *piece)
{
    const enum piece_verdict verdict = piece_judge(piece);
    struct job_end end;
    char what[32];

    if (verdict == PIECE_BAD) {
        snprintf(what, sizeof(what), "bucket %u", id);
        const int32_t node = piece->culprit >= 0 ? job->roster.rank_nodes[piece->culprit]
                                                 : (int32_t)engine->config.node;
        fail_nonfinite(&end, &job->roster, piece->culprit, node, step_number(&job->step), what);
        engine_job_fail(engine, job, &end);
    }
    return verdict != PIECE_FINE;
}

void work_summed_bucket(struct engine *engine, struct engine_job *job, const struct event *event)
{
    const uint32_t id = event->summed.id;
    struct bucket *bucket = &job->buckets[id];
    const int32_t culprit =
        event->summed.rank < (int32_t)job->roster.world_size ? event->summed.rank : -1;

    if (event->summed.piece >= bucket->piece_count) {
        engine_drop(engine, "a sum of a piece that is not there");
        return;
    }
    struct piece *piece = &bucket->pieces[event->summed.piece];
    int r;
    if (event->summed.kind == SUM_LOCAL) {
        r = piece_summed_local(piece, event->summed.nonfinite, culprit);
    } else if (event->summed.kind == SUM_TEAM) {
        r = piece_summed_team(piece, event->summed.nonfinite, culprit);
    } else {
        r = piece_summed_owned(piece, event->summed.nonfinite, culprit);
    }
    if (r == PIECE_UNEXPECTED) {
        engine_drop(engine, "a sum of a bucket that nobody asked for");
        return;
    }
    if (r == PIECE_COUNTS_DIFFER) {
        fail_counts(engine, job, id, piece->count, piece->peer_count);
        return;
    }
    if (job->nonfinite != POLICY_FAIL || !piece_fails(engine, job, id, piece)) {
        run_piece(engine, job, id, event->summed.piece);
    }
}

/* Notes what has come; not 0: it does not fit. */
static int receive(const struct engine_job *job, struct piece *piece, const struct event *event)
{
    const bool partial = event->received.kind == TRANSFER_PARTIAL;
    const uint32_t node = event->received.node;
    const struct teams_links *links = &job->links;
    enum piece_link link = PIECE_MATE;
    int32_t place = teams_find(links->mates, links->mate_count, node);

    if (place < 0) {
        link = partial ? PIECE_COVERER : PIECE_OWNER;
        place = partial ? teams_find(links->coverers, links->coverer_count, node)
                        : teams_find(links->owners, links->owner_count, node);
    }
    if (place < 0) {
        return PIECE_UNEXPECTED;
    }
    return partial ? piece_receive_partial(piece, &job->members, link, (uint32_t)place,
                                           event->received.count, event->received.nonfinite)
                   : piece_receive_result(piece, &job->members, link, (uint32_t)place,
                                          event->received.count, event->received.nonfinite);
}

void work_received_bucket(struct engine *engine, struct engine_job *job, const struct event *event)
{
    const uint32_t id = event->received.id;
    const bool partial = event->received.kind == TRANSFER_PARTIAL;
    const uint32_t part = partial ? engine->config.node : event->received.node;
    struct bucket *bucket = &job->buckets[id];

    const int r = event->received.part != part || event->received.piece >= bucket->piece_count
                      ? PIECE_UNEXPECTED
                      : receive(job, &bucket->pieces[event->received.piece], event);
    if (r == PIECE_OVERFLOW) {
        struct job_end end;
        char what[64];
        snprintf(what, sizeof(what), "the count of bucket %u in step", id);
        fail_overflow(&end, step_number(&job->step), what);
        engine_job_fail(engine, job, &end);
        return;
    }
    if (r != 0) {
        work_fail_transfer(engine, job, event,
                           partial ? "a partial sum that does not fit"
                                   : "a result that does not fit");
        return;
    }
    if (use_bucket(engine, job, id)) {
        run_piece(engine, job, id, event->received.piece);
    }
}
