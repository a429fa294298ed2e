#include "daemon/job/step/step.h"
#include "daemon/job/step/sum_job.h"
#include "daemon/math/half.h"
#include "daemon/math/reduce.h"
#include "daemon/net/data/bulk_message.h"

#include <assert.h>
#include <math.h>
#include <string.h>

#define HALVES ((size_t)4096) /* of a bucket of bf16 or f16, in f32 at a time; whole blocks */

_Static_assert(HALVES % CODEC_BLOCK == 0, "what is encoded is cut between blocks");

/* Integers are added only, whatever was counted, and there is none that is no number: a sum beyond
 * the type is one modulo its range, in partials and results alike. */
static void sum_elements(struct sum_job *sum, void *to, const void *const *sources,
                         uint32_t source_count, size_t n, int64_t divisor, int32_t *ret_source)
{
    const enum seqsync_dtype dtype = job_dtype(sum->job, sum->order.id);
    const bool integers = dtype == SEQSYNC_I32 || dtype == SEQSYNC_I64;
    /* Alone, all pieces are results: the caches must hold them together. Else a piece goes on at
     * once, to other nodes. */
    const bool stream = sum->job->member_count == 1 &&
                        reduce_streams(job_bucket_bytes(sum->job, sum->order.id), source_count);
    const struct reduce what = {.dtype = dtype,
                                .op = SEQSYNC_SUM,
                                .src = sources,
                                .source_count = source_count,
                                .store = stream ? REDUCE_STORE_STREAM : REDUCE_STORE_AUTO,
                                .dst = to,
                                .n = n,
                                .divisor = integers ? 1 : divisor,
                                .beside_tcp = sum->job->member_count > 1};
    int32_t source = -1;
    const bool bad = reduce(&what, &source);

    sum->nonfinite = bad && !integers;
    *ret_source = sum->nonfinite ? source : -1;
}

/* Elements of a partial, as they go to another node. @rank: who contributed them as they are, -1 =
 * they are a sum. */
static void encode_partial(struct sum_job *sum, const float *from, struct job_span span,
                           int32_t rank)
{
    const struct job *job = sum->job;
    const uint32_t bucket = sum->order.id;
    const enum codec codec = job_codec(job, bucket);
    uint8_t *wire =
        job->wire_partials + job->wire_offsets[bucket] + job_wire_bytes(job, bucket, span.first);
    size_t element;
    float *residual;
    const float *before = job_residual(job, bucket, span.first, &residual);
    const float scale = job_residual_scale(
        sum->order.kind == SUM_TEAM ? &job->team_counts[bucket] : &job->partial_counts[bucket],
        sum->order.count);

    const bool bad =
        codec_encode_scaled(codec, from, before, scale, residual, span.count, wire, &element);
    sum->nonfinite |= bad;
    if (bad && !isfinite(from[element])) {
        sum->rank = sum->rank >= 0 ? sum->rank : rank;
    }
}

/* What our mates get of this node's sum. */
static void encode_partials(struct sum_job *sum)
{
    const struct job *job = sum->job;
    const uint32_t bucket = sum->order.id;
    const int32_t rank = job_makes_partial(job, bucket) ? -1 : (int32_t)job->local_ranks[0];
    struct job_span spans[TEAMS_RUNS_MAX];

    for (uint32_t place = 0; place < job->links.mate_count; place++) {
        const uint32_t mate = job->links.mates[place];
        const uint32_t count = job_cover(job, bucket, sum->order.piece, mate, spans);
        for (uint32_t i = 0; i < count && mate != job->member; i++) {
            encode_partial(
                sum, (const float *)(const void *)job_bucket_partial(job, bucket, spans[i].first),
                spans[i], rank);
        }
    }
}

static void add_contributions(struct sum_job *sum)
{
    const struct job *job = sum->job;
    const uint32_t bucket = sum->order.id;
    const bool replicated = job->buckets[bucket].role == SEQSYNC_REPLICATED;
    const bool alone = job->member_count == 1;
    const void *sources[SEQSYNC_LOCAL_RANKS_MAX];
    uint32_t source_ranks[SEQSYNC_LOCAL_RANKS_MAX];
    size_t first, count;
    uint32_t n = 0;

    job_piece(job, bucket, sum->order.piece, &first, &count);
    for (uint32_t i = 0; i < job->local_count; i++) {
        /* What every rank holds in whole counts once: rank 0's. */
        if (!replicated || job->local_ranks[i] == 0) {
            source_ranks[n] = job->local_ranks[i];
            sources[n++] = job_bucket_data(job, job->gradients[i].data, bucket, first);
        }
    }
    int32_t culprit = -1;
    if (!alone && job_is_half(job, bucket)) {
        float *to = (float *)(void *)job_bucket_partial(job, bucket, first);
        sum->nonfinite = half_sum(to, job_dtype(job, bucket), sources, n, count, &culprit);
    } else {
        void *to = alone ? job_bucket_data(job, job->result.data, bucket, first)
                         : job_bucket_partial(job, bucket, first);
        sum_elements(sum, to, sources, n, count, alone ? sum->order.count : 1, &culprit);
    }
    sum->rank = culprit >= 0 ? (int32_t)source_ranks[culprit] : -1;
    sum->read_bytes = n * count * job_element_bytes(job, bucket);
}

bool sum_adds_contributions(const struct job *job, uint32_t bucket)
{
    return job->member_count == 1 || job_makes_partial(job, bucket);
}

void sum_contributions(struct sum_job *sum)
{
    if (sum_adds_contributions(sum->job, sum->order.id)) {
        add_contributions(sum);
    }
    if (job_is_encoded(sum->job, sum->order.id)) {
        encode_partials(sum);
    }
}

/* ---- partials of several nodes ---- */

/* What one node, or team, has for a span. */
struct term {
    bool own;     /* as this node summed it; else as it came */
    int32_t node; /* whose it is, -1 = a team's */
    const void *data;
};

/* The rank whose contribution a partial of @node is as it lies, -1 = it is a sum, or encoded. */
static int32_t contributor(const struct job *job, uint32_t bucket, int32_t node)
{
    int32_t found = -1;

    if (node < 0 || job_is_half(job, bucket) || job_is_encoded(job, bucket)) {
        return -1;
    }
    if (job->buckets[bucket].role == SEQSYNC_REPLICATED) {
        return 0;
    }
    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        if (job->rank_nodes[rank] != (uint32_t)node) {
            continue;
        }
        if (found >= 0) {
            return -1;
        }
        found = (int32_t)rank;
    }
    return found;
}

/* What a mate has sent for the piece. */
static const uint8_t *received(const struct sum_job *sum, uint32_t mate)
{
    const struct job *job = sum->job;

    for (struct bulk_message *message = sum->messages; message != NULL; message = message->next) {
        if (message->key.node == job->members[mate]) {
            return zmq_msg_data(&message->payload);
        }
    }
    return job_received_partial(job, sum->order.id, sum->order.piece, mate);
}

/* Partials of this node's team for a span that it covers, which lies @before elements into what
 * mates send, by place. */
static uint32_t team_terms(const struct sum_job *sum, struct job_span span, size_t before,
                           struct term *ret)
{
    const struct job *job = sum->job;
    const uint32_t bucket = sum->order.id;
    const bool replicated = job->buckets[bucket].role == SEQSYNC_REPLICATED;
    uint32_t n = 0;

    for (uint32_t place = 0; place < job->links.mate_count; place++) {
        const uint32_t mate = job->links.mates[place];
        const bool own = mate == job->member;
        /* What every rank holds in whole counts once: rank 0's. */
        if (!replicated || job->members[mate] == job->rank_nodes[0]) {
            ret[n++] =
                (struct term){own, (int32_t)job->members[mate],
                              own ? job_bucket_partial(job, bucket, span.first)
                                  : received(sum, mate) + job_wire_bytes(job, bucket, before)};
        }
    }
    return n;
}

/* Partials of all teams for the slice that this node owns, by team; of all nodes if there are no
 * teams. */
static uint32_t owned_terms(const struct sum_job *sum, struct job_span slice, struct term *ret)
{
    const struct job *job = sum->job;
    const uint32_t bucket = sum->order.id, piece = sum->order.piece;
    const bool replicated = job->buckets[bucket].role == SEQSYNC_REPLICATED;
    uint32_t n = 0;

    if (teams_is_direct(&job->teams)) {
        return team_terms(sum, slice, 0, ret);
    }
    const int32_t root = job_member_of(job, job->rank_nodes[0]);
    const uint32_t root_team = teams_team_of(&job->teams, (uint32_t)root);
    for (uint32_t team = 0; team < job->links.coverer_count; team++) {
        const uint32_t coverer = job->links.coverers[team];
        const bool own = coverer == job->member;
        if (!replicated || team == root_team) {
            ret[n++] = (struct term){own, -1,
                                     own ? job_team_partial(job, bucket, piece, slice.first)
                                         : job_received_partial(job, bucket, piece, coverer)};
        }
    }
    return n;
}

/* Their sum, in the order of the terms. */
static void sum_terms(struct sum_job *sum, void *to, const struct term *terms, uint32_t n,
                      size_t count, int64_t divisor)
{
    const struct job *job = sum->job;
    const uint32_t bucket = sum->order.id;
    const bool partial = sum->order.kind == SUM_TEAM;
    const void *sources[TEAMS_LINKS_MAX];
    bool nonfinite = false;
    int32_t culprit = -1;

    if (job_is_encoded(job, bucket)) {
        struct codec_source encoded[TEAMS_LINKS_MAX];
        for (uint32_t i = 0; i < n; i++) {
            encoded[i] = (struct codec_source){terms[i].own ? CODEC_F32 : job_codec(job, bucket),
                                               terms[i].data};
        }
        nonfinite = codec_sum(to, encoded, n, count, divisor, &culprit);
        if (culprit >= 0 && terms[culprit].own && terms[culprit].node >= 0 &&
            !job_makes_partial(job, bucket)) {
            sum->rank = (int32_t)job->local_ranks[0];
        }
    } else {
        for (uint32_t i = 0; i < n; i++) {
            sources[i] = terms[i].data;
        }
        if (!job_is_half(job, bucket)) {
            sum_elements(sum, to, sources, n, count, divisor, &culprit);
            sum->rank = culprit >= 0 ? contributor(job, bucket, terms[culprit].node) : sum->rank;
            return;
        }
        const float *const *wide = (const float *const *)(const void *)sources;
        nonfinite = partial
                        ? reduce_sum_f32(to, wide, n, count, 1, &culprit)
                        : half_mean(to, job_dtype(job, bucket), wide, n, count, divisor, &culprit);
    }
    sum->nonfinite = nonfinite;
}

/* What the owners of the other slices that this node covers get of its team's sum. */
static void encode_team_partials(struct sum_job *sum)
{
    const struct job *job = sum->job;
    const uint32_t bucket = sum->order.id, piece = sum->order.piece;

    for (uint32_t i = 0; i < job->links.owner_count; i++) {
        const uint32_t owner = job->links.owners[i];
        const struct job_span slice = job_slice(job, bucket, piece, owner);
        if (owner != job->member) {
            encode_partial(
                sum, (const float *)(const void *)job_team_partial(job, bucket, piece, slice.first),
                slice, -1);
        }
    }
}

void sum_team(struct sum_job *sum)
{
    const struct job *job = sum->job;
    const uint32_t bucket = sum->order.id, piece = sum->order.piece;
    struct job_span spans[TEAMS_RUNS_MAX];
    struct term terms[TEAMS_LINKS_MAX];
    const uint32_t span_count = job_cover(job, bucket, piece, job->member, spans);
    bool nonfinite = false;
    size_t before = 0;

    for (uint32_t i = 0; i < span_count; i++) {
        const uint32_t n = team_terms(sum, spans[i], before, terms);
        sum_terms(sum, job_team_partial(job, bucket, piece, spans[i].first), terms, n,
                  spans[i].count, 1);
        nonfinite |= sum->nonfinite;
        before += spans[i].count;
        sum->read_bytes += n * job_wire_bytes(job, bucket, spans[i].count);
    }
    sum->nonfinite = nonfinite;
    if (job_is_encoded(job, bucket)) {
        encode_team_partials(sum);
    }
}

/* ---- results ---- */

/* @count means, in the place of @element and on: to their type, at the very end. True if one rounds
 * to what is not finite. */
static bool round_halves(const struct job *job, uint32_t bucket, size_t element, const float *means,
                         size_t count)
{
    int32_t source;

    return half_mean(job_bucket_data(job, job->result.data, bucket, element),
                     job_dtype(job, bucket), &means, 1, count, 1, &source);
}

static uint8_t *wire_result(const struct job *job, uint32_t bucket, size_t element)
{
    return job->wire_results + job->wire_offsets[bucket] + job_wire_bytes(job, bucket, element);
}

bool sum_decode(const struct job *job, uint32_t bucket, struct job_span span)
{
    const enum codec codec = job_codec(job, bucket);
    float values[HALVES];
    bool bad = false;

    if (!job_is_half(job, bucket)) {
        codec_decode(codec, wire_result(job, bucket, span.first), span.count,
                     (float *)(void *)job_bucket_data(job, job->result.data, bucket, span.first));
        return false;
    }
    for (size_t at = span.first, end = span.first + span.count; at < end; at += HALVES) {
        const size_t count = end - at < HALVES ? end - at : HALVES;
        codec_decode(codec, wire_result(job, bucket, at), count, values);
        bad |= round_halves(job, bucket, at, values, count);
    }
    return bad;
}

/* Means are encoded for the other nodes, and this one decodes them, too, so that all have the same.
 */
static void encode_result(struct sum_job *sum, const float *means, struct job_span span)
{
    const struct job *job = sum->job;
    const uint32_t bucket = sum->order.id;
    float *residual;
    size_t element;
    const float *before = job_residual(job, bucket, span.first, &residual);

    sum->nonfinite |= codec_encode(job_codec(job, bucket), means, before, residual, span.count,
                                   wire_result(job, bucket, span.first), &element);
}

/* Of bf16 or f16, from partials that came encoded. */
static void own_halves(struct sum_job *sum, const struct term *terms, uint32_t n,
                       struct job_span slice)
{
    const struct job *job = sum->job;
    const uint32_t bucket = sum->order.id;
    struct term here[TEAMS_LINKS_MAX];
    float means[HALVES];
    bool bad = false;

    for (size_t at = 0; at < slice.count; at += HALVES) {
        const size_t count = slice.count - at < HALVES ? slice.count - at : HALVES;
        for (uint32_t i = 0; i < n; i++) {
            here[i] = terms[i];
            here[i].data = (const uint8_t *)terms[i].data +
                           (terms[i].own ? at * sizeof(float) : job_wire_bytes(job, bucket, at));
        }
        sum_terms(sum, means, here, n, count, sum->order.count);
        if (job_result_is_encoded(job, bucket)) {
            encode_result(sum, means, (struct job_span){slice.first + at, count});
        } else {
            bad |= round_halves(job, bucket, slice.first + at, means, count);
        }
        bad |= sum->nonfinite;
    }
    sum->nonfinite = bad;
}

void sum_owned(struct sum_job *sum)
{
    const struct job *job = sum->job;
    const uint32_t bucket = sum->order.id;
    const struct job_span slice = job_slice(job, bucket, sum->order.piece, job->member);
    struct term terms[TEAMS_LINKS_MAX];
    const uint32_t n = owned_terms(sum, slice, terms);
    uint8_t *to = job_bucket_data(job, job->result.data, bucket, slice.first);

    if (job_is_encoded(job, bucket) && job_is_half(job, bucket)) {
        own_halves(sum, terms, n, slice);
    } else {
        sum_terms(sum, to, terms, n, slice.count, sum->order.count);
        if (job_is_encoded(job, bucket)) {
            encode_result(sum, (const float *)(const void *)to, slice);
        }
    }
    if (job_result_is_encoded(job, bucket)) {
        sum->nonfinite |= sum_decode(job, bucket, slice);
    }
    sum->read_bytes = n * job_wire_bytes(job, bucket, slice.count);
}
