/*
 * Beginning and ending a collective over a group. Memory that is in a shared buffer of the session
 * is named as it is; any other is packed into a buffer that belongs to the collective's slot, and
 * unpacked when the wait returns. The daemon sees no address, only buffers and views.
 */
#include "client/lib/collect.h"

#include "proto/view.h"

#include <linux/futex.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define STAGING_STEP ((uint64_t)64 * 1024) /* staging buffers grow by whole ones of these */
#define STAGING_SLOTS (SEQSYNC_COLLECTIVES_MAX + 8) /* later slots do not keep theirs */

/* ---- describing ---- */

static const char *group_set(const struct seqsync_session *session,
                             const struct seqsync_group *group, struct seqsync__collect *ret)
{
    const int32_t count = group != NULL ? group->count : session->world_size;
    bool own = false;

    if (group != NULL && (count < 1 || count > session->world_size || group->ranks == NULL)) {
        return "a group of no ranks, or of more than there are";
    }
    for (int32_t i = 0; i < count; i++) {
        const int32_t rank = group != NULL ? group->ranks[i] : i;
        if (rank < 0 || rank >= session->world_size ||
            (i > 0 && group != NULL && rank <= group->ranks[i - 1])) {
            return "the ranks of a group are not ascending, or beyond the last one";
        }
        if (rank == session->rank) {
            own = true;
            ret->place = (uint32_t)i;
        }
        ret->group[rank / 8] |= (uint8_t)(1u << rank % 8);
    }
    ret->member_count = (uint32_t)count;
    return own ? NULL : "this rank is not in the group";
}

static void collect_deinit(struct seqsync__collect *collect)
{
    free(collect->from_views);
    free(collect->to_views);
    collect->from_views = NULL;
    collect->to_views = NULL;
}

int seqsync__collect_refuse(struct seqsync__collect *collect, const char *why)
{
    collect_deinit(collect);
    return seqsync__fail(collect->session, SEQSYNC_ERR_INVALID, "%s", why);
}

int seqsync__collect_init(struct seqsync__collect *collect, struct seqsync_session *session,
                          const struct seqsync_group *group)
{
    const int r = seqsync__check(session);

    if (r != 0) {
        return r;
    }
    *collect = (struct seqsync__collect){
        .session = session, .tag = session->collective_tag, .what = "all members of a collective"};
    if (!session->registered) {
        return seqsync__fail_unregistered(session);
    }
    const char *why = group_set(session, group, collect);
    if (why != NULL) {
        return seqsync__collect_refuse(collect, why);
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
    struct seqsync_view *views; /* [count]; offsets become those in the buffer */
    uint32_t count;
    uint64_t elements; /* of all views */
    uint64_t first;    /* element of the memory that is named first, and behind the last */
    uint64_t end;
    const struct seqsync_buffer *buffer; /* that it lies in; NULL = not in a shared one */
};

static const char *side_measure(struct side *side, bool written)
{
    side->first = UINT64_MAX;
    for (uint32_t i = 0; i < side->count; i++) {
        const struct seqsync_view *view = &side->views[i];
        uint64_t count, end;
        if (!view_measure(view, &count, &end)) {
            return "a view or a count is negative, or larger than memory can be";
        }
        if (written && !view_is_distinct(view)) {
            return "a view that is written to names an element twice";
        }
        if (count > 0) {
            side->first =
                (uint64_t)view->offset < side->first ? (uint64_t)view->offset : side->first;
            side->end = end > side->end ? end : side->end;
        }
        if (__builtin_add_overflow(side->elements, count, &side->elements)) {
            return "views of more elements than memory can hold";
        }
    }
    if (side->end > (uint64_t)INT64_MAX / 8) {
        return "views of more elements than memory can hold";
    }
    return side->elements > COLLECT_ELEMENTS_MAX
               ? "views of more elements than a collective can have"
               : NULL;
}

/*
 * Whether @memory is in a shared buffer of the session, as whole elements: offsets become those in
 * there. Or an error: it begins in one and does not end there.
 */
static int side_find(struct seqsync_session *session, struct side *side, const void *memory,
                     size_t element_bytes, bool *ret_found)
{
    const uintptr_t at = (uintptr_t)memory;
    const struct seqsync_buffer *buffer = session->buffers;

    while (buffer != NULL && (at < (uintptr_t)buffer->map.data ||
                              at - (uintptr_t)buffer->map.data >= buffer->bytes)) {
        buffer = buffer->next;
    }
    *ret_found = false;
    if (buffer == NULL) {
        return 0;
    }
    const uintptr_t first = at - (uintptr_t)buffer->map.data;
    if (side->end > (buffer->bytes - first) / element_bytes) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "a view reaches beyond the end of its shared buffer");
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
    r = side_find(collect->session, side, collect->from, element_bytes, &found);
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
        view_copy(side->buffer->map.data, &side->views[i], collect->from, &given[i], element_bytes,
                  0, (uint64_t)side->views[i].count[2]);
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
    r = side_find(collect->session, side, collect->to, element_bytes, &found);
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
    return overlap ? seqsync__fail(collect->session, SEQSYNC_ERR_INVALID,
                                   "the views of two members that are written to have an element "
                                   "in common: is an offset missing?")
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
                                   "what is read and what is written overlap")
                   : 0;
}

static int begin_send(struct seqsync__collect *collect, struct seqsync__slot *slot,
                      const struct side *from, const struct side *to)
{
    Seqsync__Worker__WorkerMessage message = SEQSYNC__WORKER__WORKER_MESSAGE__INIT;
    Seqsync__Worker__Collect body = SEQSYNC__WORKER__COLLECT__INIT;
    struct seqsync_session *session = collect->session;

    slot->number = ++session->collective_number;
    body.slot = (uint32_t)(slot - session->collectives);
    body.number = slot->number;
    body.kind = collect->kind;
    body.dtype = collect->dtype;
    body.op = collect->op;
    body.root = collect->root;
    body.tag = collect->tag;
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

static const char *begin_check(const struct seqsync__collect *collect, struct side *from,
                               struct side *to)
{
    const bool barrier = collect->kind == SEQSYNC__WORKER__COLLECT_KIND__COLLECT_BARRIER;
    const char *why = side_measure(from, false);

    why = why != NULL ? why : side_measure(to, true);
    if (why != NULL) {
        return why;
    }
    if (!barrier && seqsync_dtype_bytes(collect->dtype) == 0) {
        return "no such type";
    }
    why = collect_reduces(collect->kind) ? collect_check_op(collect->dtype, collect->op) : NULL;
    if (why != NULL) {
        return why;
    }
    if ((from->elements > 0 && collect->from == NULL) ||
        (to->elements > 0 && collect->to == NULL && collect->must_have_to)) {
        return "elements are counted, but their memory is not given";
    }
    if (from->count > 0 && to->count > 0) {
        uint64_t given = 0, taken = 0, end;
        (void)view_measure(&from->views[from->count > 1 ? collect->place : 0], &given, &end);
        (void)view_measure(&to->views[to->count > 1 ? collect->place : 0], &taken, &end);
        if (given != taken) {
            return "this rank gives itself another number of elements than it takes";
        }
    }
    return NULL;
}

int seqsync__collect_begin(struct seqsync__collect *collect, struct seqsync_collective **ret)
{
    struct side from = {.views = collect->from_views, .count = collect->from_count};
    struct side to = {.views = collect->to_views, .count = collect->to_count};
    const char *why = begin_check(collect, &from, &to);

    if (why != NULL || ret == NULL) {
        return seqsync__collect_refuse(collect, why != NULL ? why : "nobody to wait for it");
    }
    struct seqsync__slot *slot = slot_take(collect->session, collect->pool);
    if (slot == NULL) {
        return seqsync__collect_refuse(collect,
                                       collect->pool == SEQSYNC__POOL_TRANSFERS
                                           ? "SEQSYNC_TRANSFERS_MAX are under way: wait for one"
                                           : "SEQSYNC_COLLECTIVES_MAX are under way: wait for one");
    }
    slot->what = collect->what;
    int r = begin_distinct(collect, &to);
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
        *ret = (struct seqsync_collective *)slot;
    }
    collect_deinit(collect);
    return r;
}

int seqsync__collect_run(struct seqsync__collect *collect)
{
    struct seqsync_collective *collective;

    collect->must_have_to = true;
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

int seqsync_collective_test(const struct seqsync_collective *handle)
{
    const struct seqsync__slot *collective = (const struct seqsync__slot *)handle;
    const struct seqsync_session *session = collective->session;

    return seqsync__word_is(slot_word(collective), collective->number) || session->failed != 0 ||
                   seqsync__job_state(session) != 0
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

int seqsync_collective_wait(struct seqsync_collective *handle, struct seqsync_buffer **ret_buffer)
{
    struct seqsync__slot *collective = (struct seqsync__slot *)handle;

    if (collective == NULL || !collective->used) {
        return SEQSYNC_ERR_INVALID;
    }
    struct seqsync_session *session = collective->session;
    int r = seqsync__check(session);

    if (r == 0) {
        r = seqsync__wait_word(session, SEQSYNC__WAIT_OTHER, slot_word(collective),
                               collective->number, "%s", collective->what);
    }
    const struct seqsync_buffer *packed = collective->staging[collective->to_in_place ? 0 : 1];
    for (uint32_t i = 0; r == 0 && collective->to_views != NULL && i < collective->to_count; i++) {
        view_copy(collective->to, &collective->to_views[i], packed->map.data,
                  &collective->packed_views[i], collective->element_bytes, 0,
                  (uint64_t)collective->packed_views[i].count[2]);
    }
    if (ret_buffer != NULL) {
        *ret_buffer = r == 0 ? collective->result : NULL;
    }
    if (r != 0 || ret_buffer == NULL) {
        seqsync_buffer_free(collective->result);
    }
    if (collective - session->collectives >= STAGING_SLOTS) {
        collective->staging[0] = seqsync_buffer_free(collective->staging[0]);
        collective->staging[1] = seqsync_buffer_free(collective->staging[1]);
    }
    slot_release(collective);
    return r;
}

void seqsync__collect_close(struct seqsync_session *session)
{
    for (uint32_t i = 0; i < WIRE_COLLECT_SLOTS; i++) {
        slot_release(&session->collectives[i]);
    }
}
