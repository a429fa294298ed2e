/*
 * Pieces of what goes from one node to another: where their elements lie, and sums over nodes.
 *
 * Each node sums its own members, in ascending order, to an array of the type itself (of f32 for
 * bf16 and f16, unless every node has one member); the owner adds the nodes' sums in the order of
 * their first members. So no element is rounded more than twice, and if every node has one member
 * only once, with the bits that one node would give.
 */
#include "daemon/job/collective/collect_work.h"
#include "daemon/math/half.h"
#include "daemon/math/reduce.h"
#include "proto/collect.h"
#include "proto/view.h"

#include <assert.h>
#include <string.h>

uint64_t collect_piece_elements(const struct collect_stream *stream, uint32_t piece)
{
    const uint64_t left = stream->elements - piece * stream->piece_elements;

    return left < stream->piece_elements ? left : stream->piece_elements;
}

size_t collect_piece_bytes(const struct collect_stream *stream, uint32_t piece)
{
    const uint64_t elements = collect_piece_elements(stream, piece);

    return stream->codec == CODEC_F32 ? elements * stream->element_bytes
                                      : codec_bytes(stream->codec, elements);
}

/* Goes through the spans that a piece covers. */
struct walk {
    const struct collect_stream *stream;
    uint32_t next;
    uint64_t skip; /* elements before the piece, from the next span on */
    uint64_t left; /* of the piece */
    /* what the last call found */
    const struct collect_span *span;
    uint64_t first; /* element of the view */
    uint64_t count;
    size_t offset; /* bytes into the piece */
    uint64_t before;
};

static struct walk walk_piece(const struct collect_stream *stream, uint32_t piece)
{
    return (struct walk){.stream = stream,
                         .skip = piece * stream->piece_elements,
                         .left = collect_piece_elements(stream, piece)};
}

static bool walk_next(struct walk *walk)
{
    while (walk->left > 0 && walk->next < walk->stream->span_count) {
        const struct collect_span *span = &walk->stream->spans[walk->next++];
        if (walk->skip >= span->count) {
            walk->skip -= span->count;
            continue;
        }
        walk->span = span;
        walk->first = span->first + walk->skip;
        walk->count = span->count - walk->skip < walk->left ? span->count - walk->skip : walk->left;
        walk->offset = walk->before * walk->stream->element_bytes;
        walk->before += walk->count;
        walk->left -= walk->count;
        walk->skip = 0;
        return true;
    }
    return false;
}

/* Finds the span of a piece that has only one. */
static bool walk_whole(struct walk *walk)
{
    return walk_next(walk) && walk->left == 0;
}

static bool member_takes(const struct collect_work *work, uint32_t member,
                         const struct collect_span *span)
{
    return span->to == COLLECT_ALL || span->to == work->places[member];
}

/* ---- sums ---- */

static bool is_wide(const struct collect_work *work, const struct collect_stream *stream)
{
    return stream->element_bytes != work->element_bytes;
}

static void note_overflow(struct collect_work *work, bool unusual)
{
    const uint32_t dtype = work->parts[0]->dtype;

    if (unusual && collect_is_integer(dtype)) {
        atomic_store_explicit(&work->overflow, true, memory_order_relaxed);
    }
}

static void sum_plain(struct collect_work *work, void *to, const void *const *sources,
                      uint32_t source_count, size_t n, int64_t divisor)
{
    const struct collect_part *part = work->parts[0];
    const struct reduce what = {.dtype = (enum seqsync_dtype)part->dtype,
                                .op = collect_op(part),
                                .src = sources,
                                .source_count = source_count,
                                .store = REDUCE_STORE_CACHED,
                                .dst = to,
                                .n = n,
                                .divisor = divisor};
    int32_t culprit;

    note_overflow(work, reduce(&what, &culprit));
}

/* @member's contribution to a sum, from element @first on. */
static uint8_t *contribution(const struct collect_work *work, uint32_t member,
                             const struct collect_span *span, uint64_t first)
{
    const struct collect_part *part = work->parts[member];

    return collect_range_at(work, part->from,
                            collect_gives(part, span->to == COLLECT_ALL ? 0 : span->to), first);
}

/* Whether this node's sum is the contribution of its only member. */
static bool is_alone(const struct collect_work *work, const struct collect_stream *stream)
{
    return work->member_count == 1 && !is_wide(work, stream);
}

/* The sum of this node's members, @n elements from @first on. */
static void sum_members(struct collect_work *work, const struct collect_stream *stream,
                        const struct collect_span *span, uint64_t first, size_t n, uint8_t *to)
{
    const void *sources[SEQSYNC_LOCAL_RANKS_MAX];
    int32_t culprit;

    for (uint32_t m = 0; m < work->member_count; m++) {
        sources[m] = contribution(work, m, span, first);
    }
    if (is_wide(work, stream)) {
        (void)half_sum((float *)(void *)to, (enum seqsync_dtype)work->parts[0]->dtype, sources,
                       work->member_count, n, &culprit);
    } else if (work->member_count == 1) {
        memcpy(to, sources[0], n * work->element_bytes);
    } else {
        sum_plain(work, to, sources, work->member_count, n, 1);
    }
}

/* Block by block: a result may lie where a member's contribution does. */
static void sum_span(struct collect_work *work, const struct walk *walk,
                     const uint8_t *const *froms, uint32_t node_count)
{
    _Alignas(64) uint8_t own[COLLECT_BLOCK_BYTES], result[COLLECT_BLOCK_BYTES];
    const size_t step = COLLECT_BLOCK_BYTES / walk->stream->element_bytes;
    const void *sources[SEQSYNC_NODES_MAX];
    int32_t culprit;

    for (uint64_t at = 0, n = 0; at < walk->count; at += n) {
        n = walk->count - at < step ? walk->count - at : step;
        const uint8_t *ours = own;
        if (is_alone(work, walk->stream)) {
            ours = contribution(work, 0, walk->span, walk->first + at);
        } else {
            sum_members(work, walk->stream, walk->span, walk->first + at, n, own);
        }
        for (uint32_t i = 0; i < node_count; i++) {
            sources[i] = froms[i] == NULL
                             ? ours
                             : froms[i] + walk->offset + at * walk->stream->element_bytes;
        }
        if (is_wide(work, walk->stream)) {
            (void)half_mean(result, (enum seqsync_dtype)work->parts[0]->dtype,
                            (const float *const *)(const void *)sources, node_count, n,
                            work->divisor, &culprit);
        } else {
            sum_plain(work, result, sources, node_count, n, work->divisor);
        }
        for (uint32_t m = 0; m < work->member_count; m++) {
            const struct collect_part *part = work->parts[m];
            if (member_takes(work, m, walk->span)) {
                memcpy(collect_range_at(work, part->to, collect_takes(part, 0), walk->first + at),
                       result, n * work->element_bytes);
            }
        }
    }
}

void collect_piece_sum(struct collect_work *work, const struct collect_stream *stream,
                       uint32_t piece, const uint8_t *const *froms, uint32_t node_count)
{
    if (stream->codec != CODEC_F32) {
        collect_coded_sum(work, stream, piece, froms, node_count);
        return;
    }
    for (struct walk walk = walk_piece(stream, piece); walk_next(&walk);) {
        sum_span(work, &walk, froms, node_count);
    }
}

/* ---- moves ---- */

/* Where the elements of a span lie on this node: with the member that gives them, or with any that
 * has got them. */
static void find_source(const struct collect_work *work, const struct collect_span *span,
                        struct buffer **ret_buffer, const struct seqsync_view **ret_view)
{
    for (uint32_t m = 0; m < work->member_count; m++) {
        if (work->places[m] == span->from) {
            *ret_buffer = work->parts[m]->from;
            *ret_view = collect_gives(work->parts[m], span->to == COLLECT_ALL ? 0 : span->to);
            return;
        }
    }
    *ret_buffer = work->parts[0]->to;
    *ret_view = collect_takes(work->parts[0], span->from);
}

uint8_t *collect_piece_source(const struct collect_work *work, const struct collect_stream *stream,
                              uint32_t piece, struct buffer **ret_buffer)
{
    struct walk walk = walk_piece(stream, piece);
    const struct seqsync_view *view;

    if (stream->codec != CODEC_F32 || !walk_whole(&walk)) {
        return NULL;
    }
    if (stream->kind == COLLECT_SUM) {
        *ret_buffer = work->parts[0]->from;
        return is_alone(work, stream) ? contribution(work, 0, walk.span, walk.first) : NULL;
    }
    find_source(work, walk.span, ret_buffer, &view);
    return view_is_range(view) ? collect_range_at(work, *ret_buffer, view, walk.first) : NULL;
}

static const struct seqsync_view *target_view(const struct collect_part *part,
                                              const struct collect_span *span)
{
    return collect_takes(part, span->from == COLLECT_ALL ? 0 : span->from);
}

/* Where @part takes the span that @walk has found; NULL if that is not contiguous. */
static uint8_t *target_range(const struct collect_work *work, const struct collect_part *part,
                             const struct walk *walk)
{
    const struct seqsync_view *view = target_view(part, walk->span);

    return view_is_range(view) ? collect_range_at(work, part->to, view, walk->first) : NULL;
}

uint8_t *collect_piece_target(const struct collect_work *work, const struct collect_stream *stream,
                              uint32_t piece)
{
    struct walk walk = walk_piece(stream, piece);

    if (stream->kind == COLLECT_SUM || stream->codec != CODEC_F32 || !walk_whole(&walk)) {
        return NULL;
    }
    for (uint32_t m = 0; m < work->member_count; m++) {
        if (member_takes(work, m, walk.span)) {
            return target_range(work, work->parts[m], &walk);
        }
    }
    return NULL;
}

void collect_piece_pack(struct collect_work *work, const struct collect_stream *stream,
                        uint32_t piece, uint8_t *to)
{
    const struct seqsync_view *view;
    struct buffer *buffer;

    if (stream->codec != CODEC_F32) {
        collect_coded_pack(work, stream, piece, to);
        return;
    }
    for (struct walk walk = walk_piece(stream, piece); walk_next(&walk);) {
        if (stream->kind == COLLECT_SUM) {
            sum_members(work, stream, walk.span, walk.first, walk.count, to + walk.offset);
            continue;
        }
        find_source(work, walk.span, &buffer, &view);
        view_pack(to + walk.offset, buffer->segment.data, view, work->element_bytes, walk.first,
                  walk.count);
    }
}

void collect_piece_take(struct collect_work *work, const struct collect_stream *stream,
                        uint32_t piece, const uint8_t *from)
{
    if (stream->codec != CODEC_F32) {
        collect_coded_take(work, stream, piece, from);
        return;
    }
    for (struct walk walk = walk_piece(stream, piece); walk_next(&walk);) {
        for (uint32_t m = 0; m < work->member_count; m++) {
            const struct collect_part *part = work->parts[m];
            if (member_takes(work, m, walk.span) &&
                target_range(work, part, &walk) != from + walk.offset) {
                view_unpack(part->to->segment.data, target_view(part, walk.span),
                            from + walk.offset, work->element_bytes, walk.first, walk.count);
            }
        }
    }
}
