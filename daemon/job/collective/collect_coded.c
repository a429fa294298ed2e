/*
 * Pieces of a sum that travels between nodes in bf16 or int8 (seqsync_coded_sum_begin()).
 *
 * A node encodes each element once: its own sum if another node owns the element, and else the
 * result. So one residual serves both. The owner keeps the encoded result, sends those bytes, and
 * decodes them for its own members, so that all members get equal bits.
 *
 * Such a stream has one span, and all cuts lie at multiples of CODEC_BLOCK.
 */
#include "daemon/job/collective/collect_work.h"
#include "daemon/math/half.h"

#include <string.h>

#define STEP (COLLECT_BLOCK_BYTES / sizeof(float) / 2) /* elements at a time */

_Static_assert(STEP % CODEC_BLOCK == 0, "a step ends with a block of the codec");

/* Some elements of a piece. */
struct run {
    uint64_t first; /* in the members' arrays */
    size_t count;
    size_t offset; /* bytes into the encoded piece */
};

/* Moves a zeroed @run through a piece. False at its end. */
static bool run_next(const struct collect_stream *stream, uint32_t piece, struct run *run)
{
    const uint64_t start = stream->spans[0].first + piece * stream->piece_elements;
    const uint64_t done = run->count == 0 ? 0 : run->first + run->count - start;
    const uint64_t left = collect_piece_elements(stream, piece) - done;

    run->first = start + done;
    run->count = left < STEP ? left : STEP;
    run->offset = codec_bytes(stream->codec, done);
    return left > 0;
}

/* The sum of this node's members in f32: in @room, or where it already is. */
static const float *node_sum(const struct collect_work *work, const struct run *run, float *room)
{
    const enum seqsync_dtype dtype = (enum seqsync_dtype)work->parts[0]->dtype;
    const void *values[SEQSYNC_LOCAL_RANKS_MAX] = {NULL};
    struct codec_source sources[SEQSYNC_LOCAL_RANKS_MAX];
    int32_t culprit;

    for (uint32_t m = 0; m < work->member_count; m++) {
        const struct collect_part *part = work->parts[m];
        values[m] = collect_range_at(work, part->from, collect_gives(part, 0), run->first);
        sources[m] = (struct codec_source){CODEC_F32, values[m]};
    }
    if (dtype != SEQSYNC_F32) {
        (void)half_sum(room, dtype, values, work->member_count, run->count, &culprit);
    } else if (work->member_count > 1) {
        (void)codec_sum(room, sources, work->member_count, run->count, 1, &culprit);
    } else {
        return values[0];
    }
    return room;
}

/* Values that are not finite travel too, and leave their residual as it is. */
static void encode(const struct collect_work *work, enum codec codec, const struct run *run,
                   const float *from, uint8_t *to)
{
    const struct collect_part *part = work->parts[0];
    float *residual = NULL;
    size_t element;

    if (part->residual != NULL) {
        residual = (float *)(void *)part->residual->segment.data;
        residual += part->residual_offset + run->first;
    }
    (void)codec_encode(codec, from, residual, residual, run->count, to, &element);
}

static void *result_of(const struct collect_work *work, uint32_t member, const struct run *run)
{
    const struct collect_part *part = work->parts[member];

    return collect_range_at(work, part->to, collect_takes(part, 0), run->first);
}

static void decode_to_members(const struct collect_work *work, enum codec codec,
                              const struct run *run, const uint8_t *from)
{
    _Alignas(64) float values[STEP];
    const enum seqsync_dtype dtype = (enum seqsync_dtype)work->parts[0]->dtype;
    void *result = result_of(work, 0, run);
    int32_t culprit;

    if (dtype == SEQSYNC_F32) {
        codec_decode(codec, from, run->count, result);
    } else {
        codec_decode(codec, from, run->count, values);
        (void)half_mean(result, dtype, (const float *const[]){values}, 1, run->count, 1, &culprit);
    }
    for (uint32_t m = 1; m < work->member_count; m++) {
        memcpy(result_of(work, m, run), result, run->count * work->element_bytes);
    }
}

uint8_t *collect_coded_result(const struct collect_work *work, const struct collect_stream *stream,
                              uint32_t piece)
{
    return work->coded_result + codec_bytes(stream->codec, piece * stream->piece_elements);
}

void collect_coded_pack(const struct collect_work *work, const struct collect_stream *stream,
                        uint32_t piece, uint8_t *to)
{
    _Alignas(64) float own[STEP];

    for (struct run run = {0}; run_next(stream, piece, &run);) {
        encode(work, stream->codec, &run, node_sum(work, &run, own), to + run.offset);
    }
}

void collect_coded_sum(const struct collect_work *work, const struct collect_stream *stream,
                       uint32_t piece, const uint8_t *const *froms, uint32_t node_count)
{
    _Alignas(64) float own[STEP], result[STEP];
    struct codec_source sources[SEQSYNC_NODES_MAX];
    uint8_t *coded = collect_coded_result(work, stream, piece);
    int32_t culprit;

    for (struct run run = {0}; run_next(stream, piece, &run);) {
        for (uint32_t i = 0; i < node_count; i++) {
            sources[i] = froms[i] != NULL
                             ? (struct codec_source){stream->codec, froms[i] + run.offset}
                             : (struct codec_source){CODEC_F32, node_sum(work, &run, own)};
        }
        (void)codec_sum(result, sources, node_count, run.count, 1, &culprit);
        encode(work, stream->codec, &run, result, coded + run.offset);
        decode_to_members(work, stream->codec, &run, coded + run.offset);
    }
}

void collect_coded_take(const struct collect_work *work, const struct collect_stream *stream,
                        uint32_t piece, const uint8_t *from)
{
    for (struct run run = {0}; run_next(stream, piece, &run);) {
        decode_to_members(work, stream->codec, &run, from + run.offset);
    }
}
