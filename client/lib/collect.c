/*
 * Beginning and ending a collective over a group. Memory that is in a shared buffer of the session
 * is named as it is; any other is packed into a buffer that belongs to the collective's slot, and
 * unpacked when the wait returns. The daemon sees no address, only buffers and views.
 */
#include "client/lib/collect.h"

#include "client/lib/handle.h"
#include "proto/view.h"

#include <linux/futex.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#ifdef __SSE2__
#include <emmintrin.h>
#endif

#define STAGING_STEP ((uint64_t)64 * 1024) /* staging buffers grow by whole ones of these */
#define STAGING_SLOTS (SEQSYNC_COLLECTIVES_MAX + 8) /* later slots do not keep theirs */
#define STREAM_BYTES_MIN ((size_t)8 << 20)          /* a smaller copy may stay in the caches */
#define STREAM_AHEAD_BYTES 4096
#define LINE_BYTES ((size_t)64)

/* ---- copies to and from staging buffers ---- */

/* With stores past the caches, which read no line only to overwrite it. memcpy() does that only
 * beyond the size of the last cache, which other ranks and the daemon use too. */
static void copy_streaming(uint8_t *to, const uint8_t *from, size_t bytes)
{
    size_t at = 0;

#ifdef __SSE2__
    at = -(uintptr_t)to % LINE_BYTES;
    memcpy(to, from, at);
    for (; at + STREAM_AHEAD_BYTES <= bytes; at += LINE_BYTES) {
        __builtin_prefetch(from + at + STREAM_AHEAD_BYTES);
        for (size_t i = at; i < at + LINE_BYTES; i += sizeof(__m128i)) {
            _mm_stream_si128((void *)(to + i), _mm_loadu_si128((const void *)(from + i)));
        }
    }
    _mm_sfence();
#endif
    memcpy(to + at, from + at, bytes - at);
}

static void stage_copy(void *to, const struct seqsync_view *to_view, const void *from,
                       const struct seqsync_view *from_view, size_t element_bytes, uint64_t count)
{
    if (count * element_bytes < STREAM_BYTES_MIN || !view_is_range(to_view) ||
        !view_is_range(from_view)) {
        view_copy(to, to_view, from, from_view, element_bytes, 0, count);
        return;
    }
    copy_streaming((uint8_t *)to + (size_t)to_view->offset * element_bytes,
                   (const uint8_t *)from + (size_t)from_view->offset * element_bytes,
                   count * element_bytes);
}

/* ---- describing ---- */

static int group_set(struct seqsync__collect *collect, const struct seqsync_group *group)
{
    const struct seqsync_session *session = collect->session;
    const int32_t count = group != NULL ? group->count : session->world_size;
    int32_t least = 0;
    bool own = false;

    if (count < 1 || count > session->world_size) {
        return seqsync__collect_refuse(collect, "group.count is %d, not in 1 to %d", count,
                                       session->world_size);
    }
    if (group != NULL && group->ranks == NULL) {
        return seqsync__collect_refuse(collect, "group.ranks is NULL");
    }
    for (int32_t i = 0; i < count; i++) {
        const int32_t rank = group != NULL ? group->ranks[i] : i;
        if (rank < 0 || rank >= session->world_size) {
            return seqsync__collect_refuse(collect, "group.ranks[%d] is %d, not in 0 to %d", i,
                                           rank, session->world_size - 1);
        }
        if (rank < least) {
            return seqsync__collect_refuse(
                collect, "group.ranks[%d] is %d after %d; the ranks must be ascending", i, rank,
                least - 1);
        }
        if (rank == session->rank) {
            own = true;
            collect->place = (uint32_t)i;
        }
        collect->group[rank / 8] |= (uint8_t)(1u << rank % 8);
        least = rank + 1;
    }
    collect->member_count = (uint32_t)count;
    return own ? 0
               : seqsync__collect_refuse(collect, "this rank, %d, is not in the group",
                                         session->rank);
}

static void collect_deinit(struct seqsync__collect *collect)
{
    free(collect->from_views);
    free(collect->to_views);
    collect->from_views = NULL;
    collect->to_views = NULL;
}

int seqsync__collect_refuse(struct seqsync__collect *collect, const char *format, ...)
{
    char why[512];
    va_list args;

    va_start(args, format);
    vsnprintf(why, sizeof(why), format, args);
    va_end(args);
    collect_deinit(collect);
    return seqsync__fail(collect->session, SEQSYNC_ERR_INVALID, "%s: %s", collect->call, why);
}

int seqsync__collect_init(struct seqsync__collect *collect, const char *call,
                          struct seqsync_session *session, const struct seqsync_group *group)
{
    const int r = seqsync__check(session);

    if (r != 0) {
        return r;
    }
    *collect = (struct seqsync__collect){.session = session,
                                         .call = call,
                                         .tag = session->collective_tag,
                                         .what = "all members of a collective"};
    if (!session->registered) {
        return seqsync__fail_unregistered(session);
    }
    if (group_set(collect, group) != 0) {
        return SEQSYNC_ERR_INVALID;
    }
    collect->from_views = calloc(collect->member_count, sizeof(*collect->from_views));
    collect->to_views = calloc(collect->member_count, sizeof(*collect->to_views));
    if (collect->from_views == NULL || collect->to_views == NULL) {
        collect_deinit(collect);
        return seqsync__fail(session, SEQSYNC_ERR_NO_MEMORY, "out of memory");
    }
    return 0;
}

/* ---- one side of it: what is read, or what is written ---- */

struct side {
    const char *name;           /* "from" or "to" */
    struct seqsync_view *views; /* [count]; offsets become those in the buffer */
    uint32_t count;
    uint64_t elements; /* of all views */
    uint64_t first;    /* element of the memory that is named first, and behind the last */
    uint64_t end;
    const struct seqsync_buffer *buffer; /* that it lies in; NULL = not in a shared one */
};

static int view_refuse(struct seqsync__collect *collect, const struct side *side, uint32_t i,
                       const char *why)
{
    const struct seqsync_view view = side->views[i];

    return seqsync__collect_refuse(collect,
                                   "%s_views[%u] has offset %lld, counts {%lld, %lld, %lld} and "
                                   "strides {%lld, %lld, %lld}; %s",
                                   side->name, i, (long long)view.offset, (long long)view.count[0],
                                   (long long)view.count[1], (long long)view.count[2],
                                   (long long)view.stride[0], (long long)view.stride[1],
                                   (long long)view.stride[2], why);
}

static int side_measure(struct seqsync__collect *collect, struct side *side, bool written)
{
    side->first = UINT64_MAX;
    for (uint32_t i = 0; i < side->count; i++) {
        const struct seqsync_view *view = &side->views[i];
        uint64_t count, end;
        if (!view_measure(view, &count, &end) || end > (uint64_t)INT64_MAX / 8) {
            return view_refuse(collect, side, i,
                               "none may be negative, and the view must end below element 2^60");
        }
        if (written && !view_is_distinct(view)) {
            return view_refuse(collect, side, i,
                               "a view that is written to must not name an element twice");
        }
        if (count > 0) {
            side->first =
                (uint64_t)view->offset < side->first ? (uint64_t)view->offset : side->first;
            side->end = end > side->end ? end : side->end;
        }
        side->elements += count;
        if (side->elements > COLLECT_ELEMENTS_MAX) {
            return seqsync__collect_refuse(collect, "%s has %llu elements or more, not 0 to %llu",
                                           side->name, (unsigned long long)side->elements,
                                           (unsigned long long)COLLECT_ELEMENTS_MAX);
        }
    }
    return 0;
}

const struct seqsync_buffer *seqsync__buffer_at(const struct seqsync_session *session,
                                                const void *memory)
{
    const uintptr_t at = (uintptr_t)memory;
    const struct seqsync_buffer *buffer = session->buffers;

    while (buffer != NULL && (at < (uintptr_t)buffer->map.data ||
                              at - (uintptr_t)buffer->map.data >= buffer->bytes)) {
        buffer = buffer->next;
    }
    return buffer;
}

/*
 * Whether @memory is in a shared buffer of the session, as whole elements: offsets become those in
 * there. Or an error: it begins in one and does not end there.
 */
static int side_find(const struct seqsync__collect *collect, struct side *side, const void *memory,
                     size_t element_bytes, bool *ret_found)
{
    struct seqsync_session *session = collect->session;
    const uintptr_t at = (uintptr_t)memory;
    const struct seqsync_buffer *buffer = seqsync__buffer_at(session, memory);

    *ret_found = false;
    if (buffer == NULL) {
        return 0;
    }
    const uintptr_t first = at - (uintptr_t)buffer->map.data;
    if (side->end > (buffer->bytes - first) / element_bytes) {
        return seqsync__fail(
            session, SEQSYNC_ERR_INVALID,
            "%s: %s spans %llu elements, but only %zu lie before the end of its shared buffer",
            collect->call, side->name, (unsigned long long)side->end,
            (buffer->bytes - first) / element_bytes);
    }
    if (first % element_bytes != 0) {
        return 0; /* it can be copied, but not be named */
    }
    for (uint32_t i = 0; i < side->count; i++) {
        side->views[i].offset += (int64_t)(first / element_bytes);
    }
    side->first += first / element_bytes;
    side->end += first / element_bytes;
    side->buffer = buffer;
    *ret_found = true;
    return 0;
}

int seqsync__buffer_fit(struct seqsync_session *session, struct seqsync_buffer **buffer,
                        uint64_t bytes)
{
    if (*buffer != NULL && (*buffer)->bytes < bytes) {
        *buffer = seqsync_buffer_free(*buffer);
    }
    return *buffer != NULL || bytes == 0
               ? 0
               : seqsync_buffer_create(
                     session, (bytes + STAGING_STEP - 1) / STAGING_STEP * STAGING_STEP, buffer);
}

/* Puts all views one after the other into a staging buffer, made large enough. */
static int side_stage(struct seqsync_session *session, struct side *side,
                      struct seqsync_buffer **staging, size_t element_bytes)
{
    const int r = seqsync__buffer_fit(session, staging, side->elements * element_bytes);
    int64_t at = 0;

    if (r != 0) {
        return r;
    }
    side->buffer = *staging;
    for (uint32_t i = 0; i < side->count; i++) {
        uint64_t count = 0, end;
        (void)view_measure(&side->views[i], &count, &end);
        side->views[i] = seqsync_view_range(at, (int64_t)count);
        at += (int64_t)count;
    }
    return 0;
}

/* ---- beginning ---- */

static struct seqsync__slot *slot_take(struct seqsync_session *session, enum seqsync__pool pool)
{
    static const uint32_t first[] = {0, SEQSYNC_COLLECTIVES_MAX,
                                     SEQSYNC_COLLECTIVES_MAX + SEQSYNC_TRANSFERS_MAX,
                                     WIRE_COLLECT_SLOTS};

    for (uint32_t i = first[pool]; i < first[pool + 1]; i++) {
        struct seqsync__slot *slot = &session->collectives[i];
        if (!slot->used) {
            slot->used = true;
            slot->session = session;
            return slot;
        }
    }
    return NULL;
}

static void slot_release(struct seqsync__slot *slot)
{
    free(slot->to_views);
    free(slot->packed_views);
    slot->to_views = NULL;
    slot->packed_views = NULL;
    slot->result = NULL;
    slot->used = false;
}

static int begin_from(const struct seqsync__collect *collect, struct seqsync__slot *slot,
                      struct side *side)
{
    const size_t element_bytes = seqsync_dtype_bytes(collect->dtype);
    struct seqsync_view *given = NULL;
    bool found;
    int r;

    if (side->elements == 0) {
        return 0;
    }
    r = side_find(collect, side, collect->from, element_bytes, &found);
    if (r != 0 || found) {
        return r;
    }
    given = malloc(side->count * sizeof(*given));
    if (given == NULL) {
        return seqsync__fail(collect->session, SEQSYNC_ERR_NO_MEMORY, "out of memory");
    }
    memcpy(given, side->views, side->count * sizeof(*given));
    r = side_stage(collect->session, side, &slot->staging[0], element_bytes);
    for (uint32_t i = 0; i < side->count && r == 0; i++) {
        stage_copy(side->buffer->map.data, &side->views[i], collect->from, &given[i], element_bytes,
                   (uint64_t)side->views[i].count[2]);
    }
    free(given);
    return r;
}

static int begin_to(const struct seqsync__collect *collect, struct seqsync__slot *slot,
                    struct side *side)
{
    const size_t element_bytes = seqsync_dtype_bytes(collect->dtype);
    bool found;
    int r;

    if (side->elements == 0) {
        return 0;
    }
    if (collect->to == NULL) {
        r = seqsync_buffer_create(collect->session, side->end * element_bytes, &slot->result);
        side->buffer = slot->result;
        return r;
    }
    r = side_find(collect, side, collect->to, element_bytes, &found);
    if (r != 0 || found) {
        return r;
    }
    const size_t bytes = side->count * sizeof(*side->views);
    slot->to = collect->to;
    slot->to_count = side->count;
    slot->element_bytes = element_bytes;
    slot->to_views = malloc(bytes);
    slot->packed_views = malloc(bytes);
    if (slot->to_views == NULL || slot->packed_views == NULL) {
        return seqsync__fail(collect->session, SEQSYNC_ERR_NO_MEMORY, "out of memory");
    }
    memcpy(slot->to_views, side->views, bytes);
    /* In place, what is read and what is written are one in the staging buffer, too. */
    slot->to_in_place = collect->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_REDUCE &&
                        collect->to == collect->from;
    r = side_stage(collect->session, side, &slot->staging[slot->to_in_place ? 0 : 1],
                   element_bytes);
    memcpy(slot->packed_views, side->views, bytes);
    return r;
}

/* Marks the elements of a side, by their distance from @first; or looks whether one is marked. */
static bool side_mark(const struct side *side, uint64_t first, uint8_t *marks, bool look)
{
    bool found = false;

    for (uint32_t v = 0; v < side->count; v++) {
        const struct seqsync_view *view = &side->views[v];
        const int64_t run = view->stride[2] == 1 ? view->count[2] : 1;
        for (int64_t i = 0; i < view->count[0]; i++) {
            for (int64_t j = 0; j < view->count[1]; j++) {
                const int64_t line =
                    view->offset + i * view->stride[0] + j * view->stride[1] - (int64_t)first;
                for (int64_t k = 0; k < view->count[2]; k += run) {
                    uint8_t *at = marks + line + k * view->stride[2];
                    if (look) {
                        found = found || memchr(at, 1, (size_t)run) != NULL;
                    } else {
                        memset(at, 1, (size_t)run);
                    }
                }
            }
        }
    }
    return found;
}

/* Element by element: for views that lie in each other in an unusual way. */
static int side_overlaps(const struct side *side, bool *ret)
{
    uint8_t *marks = calloc(side->end - side->first, 1);

    if (marks == NULL) {
        return SEQSYNC_ERR_NO_MEMORY;
    }
    for (uint32_t i = 0; i < side->count && !*ret; i++) {
        const struct side one = {.views = &side->views[i], .count = 1};
        *ret = side_mark(&one, side->first, marks, /* look= */ true);
        (void)side_mark(&one, side->first, marks, /* look= */ false);
    }
    free(marks);
    return 0;
}

/* Where two members write to one element, it would have that of whoever comes last. */
static int begin_distinct(const struct seqsync__collect *collect, const struct side *to)
{
    const size_t bytes = to->count * sizeof(*to->views);
    bool overlap = false;

    if (to->count < 2) {
        return 0;
    }
    struct seqsync_view *views = malloc(bytes);
    int r = views == NULL ? SEQSYNC_ERR_NO_MEMORY : 0;
    if (r == 0 && !view_all_apart(memcpy(views, to->views, bytes), to->count)) {
        r = side_overlaps(to, &overlap);
    }
    free(views);
    if (r != 0) {
        return seqsync__fail(collect->session, r, "out of memory");
    }
    return overlap ? seqsync__fail(
                         collect->session, SEQSYNC_ERR_INVALID,
                         "%s: two of to_views have an element in common: is an offset missing?",
                         collect->call)
                   : 0;
}

/* Whether one side has elements between the first and the last of the other, in one buffer. */
static bool sides_meet(const struct seqsync__collect *collect, const struct side *from,
                       const struct side *to)
{
    const bool in_place = collect->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_ALL_REDUCE &&
                          from->first == to->first;

    /* Staged memory is each side's own, but for what is staged in place. */
    return from->buffer != NULL && from->buffer == to->buffer && !in_place &&
           from->first < to->end && to->first < from->end;
}

/* What is read must not be written; but planes of one array, for example, may lie in each other. */
static int begin_apart(const struct seqsync__collect *collect, const struct side *from,
                       const struct side *to)
{
    const uint64_t first = from->first < to->first ? from->first : to->first;
    const uint64_t end = from->end > to->end ? from->end : to->end;
    uint8_t *marks = NULL;

    if (!sides_meet(collect, from, to)) {
        return 0;
    }
    marks = calloc(end - first, 1);
    if (marks == NULL) {
        return seqsync__fail(collect->session, SEQSYNC_ERR_NO_MEMORY, "out of memory");
    }
    (void)side_mark(to, first, marks, /* look= */ false);
    const bool overlap = side_mark(from, first, marks, /* look= */ true);
    free(marks);
    return overlap ? seqsync__fail(collect->session, SEQSYNC_ERR_INVALID,
                                   "%s: from and to overlap: they span elements %llu to %llu and "
                                   "%llu to %llu of one shared buffer",
                                   collect->call, (unsigned long long)from->first,
                                   (unsigned long long)from->end - 1, (unsigned long long)to->first,
                                   (unsigned long long)to->end - 1)
                   : 0;
}

static int begin_send(struct seqsync__collect *collect, struct seqsync__slot *slot,
                      const struct side *from, const struct side *to)
{
    Seqsync__Worker__WorkerMessage message = SEQSYNC__WORKER__WORKER_MESSAGE__INIT;
    Seqsync__Worker__Collect body = SEQSYNC__WORKER__COLLECT__INIT;
    struct seqsync_session *session = collect->session;

    body.slot = (uint32_t)(slot - session->collectives);
    body.number = slot->number;
    body.kind = collect->kind;
    body.dtype = collect->dtype;
    body.op = collect->op;
    body.root = collect->root;
    body.wire = collect->wire;
    body.residual = collect->residual;
    body.residual_offset = collect->residual_offset;
    body.tag = collect->tag;
    body.blocking = collect->blocking;
    body.group =
        (ProtobufCBinaryData){.len = ((size_t)session->world_size + 7) / 8, .data = collect->group};
    body.from = from->buffer != NULL ? from->buffer->id : 0;
    body.to = to->buffer != NULL ? to->buffer->id : 0;
    body.from_views = (ProtobufCBinaryData){.len = from->count * sizeof(*from->views),
                                            .data = (uint8_t *)from->views};
    body.to_views =
        (ProtobufCBinaryData){.len = to->count * sizeof(*to->views), .data = (uint8_t *)to->views};
    message.body_case = SEQSYNC__WORKER__WORKER_MESSAGE__BODY_COLLECT;
    message.collect = &body;
    return seqsync__send(session, &message);
}

int seqsync__type_check(struct seqsync_session *session, const char *call, uint32_t dtype,
                        bool reduces, uint32_t op)
{
    if (seqsync_dtype_bytes(dtype) == 0) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "%s: dtype is %d, not in %d to %d (enum seqsync_dtype)", call,
                             (int)dtype, SEQSYNC_F32, SEQSYNC_I16);
    }
    if (reduces && (op < SEQSYNC_SUM || op > SEQSYNC_BXOR)) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "%s: op is %d, not in %d to %d (enum seqsync_op)", call, (int)op,
                             SEQSYNC_SUM, SEQSYNC_BXOR);
    }
    const char *why = reduces ? collect_check_op(dtype, op) : NULL;
    return why == NULL
               ? 0
               : seqsync__fail(session, SEQSYNC_ERR_INVALID, "%s: op is %u and dtype is %u, but %s",
                               call, op, dtype, why);
}

static int begin_check(struct seqsync__collect *collect, struct side *from, struct side *to)
{
    const bool barrier = collect->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_BARRIER;
    const bool broadcast = collect->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_BROADCAST;
    int r = side_measure(collect, from, false);

    r = r != 0 ? r : side_measure(collect, to, true);
    if (r == 0 && !barrier) {
        r = seqsync__type_check(collect->session, collect->call, collect->dtype,
                                collect_reduces(collect->kind), collect->op);
    }
    if (r != 0) {
        return r;
    }
    const struct side *absent = from->elements > 0 && collect->from == NULL ? from
                                : to->elements > 0 && collect->to == NULL && collect->must_have_to
                                    ? to
                                    : NULL;
    if (absent != NULL) {
        return seqsync__collect_refuse(
            collect, "%s is NULL, but the number of its elements is %llu",
            broadcast ? "data" : absent->name, (unsigned long long)absent->elements);
    }
    if (from->count > 0 && to->count > 0) {
        uint64_t given = 0, taken = 0, end;
        (void)view_measure(&from->views[from->count > 1 ? collect->place : 0], &given, &end);
        (void)view_measure(&to->views[to->count > 1 ? collect->place : 0], &taken, &end);
        if (given != taken) {
            return seqsync__collect_refuse(collect,
                                           "from_views[%u] has %llu elements and to_views[%u] has "
                                           "%llu, but this rank must take what it gives itself",
                                           collect->place, (unsigned long long)given,
                                           collect->place, (unsigned long long)taken);
        }
    }
    return 0;
}

int seqsync__collect_begin(struct seqsync__collect *collect, struct seqsync_collective **ret)
{
    struct side from = {.name = "from", .views = collect->from_views, .count = collect->from_count};
    struct side to = {.name = "to", .views = collect->to_views, .count = collect->to_count};
    int r = begin_check(collect, &from, &to);

    if (r != 0) {
        collect_deinit(collect);
        return r;
    }
    if (ret == NULL) {
        return seqsync__collect_refuse(collect, "ret is NULL");
    }
    struct seqsync__slot *slot = slot_take(collect->session, collect->pool);
    if (slot == NULL) {
        const bool transfer = collect->pool == SEQSYNC__POOL_TRANSFERS;
        return seqsync__collect_refuse(collect, "%d (%s) are under way: wait for one",
                                       transfer ? SEQSYNC_TRANSFERS_MAX : SEQSYNC_COLLECTIVES_MAX,
                                       transfer ? "SEQSYNC_TRANSFERS_MAX"
                                                : "SEQSYNC_COLLECTIVES_MAX");
    }
    slot->what = collect->what;
    slot->number = ++collect->session->collective_number;
    struct seqsync_collective *handle = NULL;
    r = seqsync__handle_make(slot, slot->number, &handle);
    if (r == 0) {
        r = begin_distinct(collect, &to);
    }
    if (r == 0) {
        r = begin_from(collect, slot, &from);
    }
    if (r == 0) {
        r = begin_to(collect, slot, &to);
    }
    if (r == 0) {
        r = begin_apart(collect, &from, &to);
    }
    if (r == 0) {
        r = begin_send(collect, slot, &from, &to);
    }
    if (r != 0) {
        seqsync_buffer_free(slot->result);
        slot_release(slot);
    } else {
        *ret = handle;
    }
    collect_deinit(collect);
    return r;
}

int seqsync__collect_run(struct seqsync__collect *collect)
{
    struct seqsync_collective *collective;

    collect->must_have_to = true;
    collect->blocking = true;
    const int r = seqsync__collect_begin(collect, &collective);
    return r != 0 ? r : seqsync_collective_wait(collective, NULL);
}

/* ---- ending ---- */

static const void *slot_word(const struct seqsync__slot *slot)
{
    const struct seqsync_session *session = slot->session;

    return session->page.data + session->page_layout.collective_ready +
           4 * ((size_t)session->local_rank * WIRE_COLLECT_SLOTS +
                (size_t)(slot - session->collectives));
}

int seqsync_collective_test(const struct seqsync_collective *collective)
{
    struct seqsync_session *session;
    const struct seqsync__slot *slot = seqsync__handle_find(collective, &session);

    return slot == NULL || seqsync__word_is(slot_word(slot), slot->number) ||
                   session->failed != 0 || seqsync__job_state(session) != 0
               ? 1
               : 0;
}

uint32_t seqsync_collective_sleep(const struct seqsync_session *session, uint32_t seen,
                                  uint32_t timeout_ms)
{
    const struct timespec timeout = {.tv_sec = timeout_ms / 1000,
                                     .tv_nsec = timeout_ms % 1000 * 1000000L};

    if (session == NULL || !session->registered) {
        return seen;
    }
    const void *word =
        session->page.data + session->page_layout.collective_last + 4 * (size_t)session->local_rank;
    syscall(SYS_futex, word, FUTEX_WAIT, seen, &timeout, NULL, 0);
    return atomic_load_explicit((const _Atomic uint32_t *)word, memory_order_acquire);
}

int seqsync_collective_check(struct seqsync_session *session)
{
    const int r = seqsync__check(session);

    return r != 0 ? r : seqsync__poll_failure(session, 0);
}

int seqsync_collective_wait(struct seqsync_collective *collective,
                            struct seqsync_buffer **ret_buffer)
{
    struct seqsync_session *session;
    struct seqsync__slot *slot = seqsync__handle_find(collective, &session);

    if (slot == NULL) {
        return session == NULL || session->failed != 0
                   ? SEQSYNC_ERR_INVALID
                   : seqsync__fail(
                         session, SEQSYNC_ERR_INVALID,
                         "seqsync_collective_wait: collective has been waited for already");
    }
    int r = seqsync__check(session);

    if (r == 0) {
        r = seqsync__wait_word(session, SEQSYNC__WAIT_OTHER, slot_word(slot), slot->number, "%s",
                               slot->what);
    }
    const struct seqsync_buffer *packed = slot->staging[slot->to_in_place ? 0 : 1];
    for (uint32_t i = 0; r == 0 && slot->to_views != NULL && i < slot->to_count; i++) {
        stage_copy(slot->to, &slot->to_views[i], packed->map.data, &slot->packed_views[i],
                   slot->element_bytes, (uint64_t)slot->packed_views[i].count[2]);
    }
    if (ret_buffer != NULL) {
        *ret_buffer = r == 0 ? slot->result : NULL;
    }
    if (r != 0 || ret_buffer == NULL) {
        seqsync_buffer_free(slot->result);
    }
    if (slot - session->collectives >= STAGING_SLOTS) {
        slot->staging[0] = seqsync_buffer_free(slot->staging[0]);
        slot->staging[1] = seqsync_buffer_free(slot->staging[1]);
    }
    slot_release(slot);
    return r;
}

void seqsync__collect_close(struct seqsync_session *session)
{
    seqsync__handles_close(session);
    for (uint32_t i = 0; i < WIRE_COLLECT_SLOTS; i++) {
        slot_release(&session->collectives[i]);
    }
}
