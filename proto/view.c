#include "proto/view.h"

#include <stdlib.h>
#include <string.h>

bool view_measure(const struct seqsync_view *view, uint64_t *ret_count, uint64_t *ret_end)
{
    int64_t count = 1, last = view->offset, step;
    bool empty = false;

    if (view->offset < 0) {
        return false;
    }
    for (int d = 0; d < SEQSYNC_VIEW_DIMS; d++) {
        if (view->count[d] < 0 || view->stride[d] < 0) {
            return false;
        }
        empty |= view->count[d] == 0;
    }
    for (int d = 0; d < SEQSYNC_VIEW_DIMS && !empty; d++) {
        if (__builtin_mul_overflow(count, view->count[d], &count) ||
            __builtin_mul_overflow(view->count[d] - 1, view->stride[d], &step) ||
            __builtin_add_overflow(last, step, &last)) {
            return false;
        }
    }
    if (!empty && last == INT64_MAX) {
        return false;
    }
    *ret_count = empty ? 0 : (uint64_t)count;
    *ret_end = empty ? 0 : (uint64_t)last + 1;
    return true;
}

bool view_is_distinct(const struct seqsync_view *view)
{
    int64_t reach = 1; /* of the dimensions that were taken, smallest stride first */
    bool taken[SEQSYNC_VIEW_DIMS] = {false};

    for (int n = 0; n < SEQSYNC_VIEW_DIMS; n++) {
        int least = -1;
        for (int d = 0; d < SEQSYNC_VIEW_DIMS; d++) {
            if (view->count[d] == 0) {
                return true;
            }
            if (!taken[d] && view->count[d] > 1 &&
                (least < 0 || view->stride[d] < view->stride[least])) {
                least = d;
            }
        }
        if (least < 0) {
            return true;
        }
        if (view->stride[least] < reach) {
            return false;
        }
        taken[least] = true;
        reach += (view->count[least] - 1) * view->stride[least];
    }
    return true;
}

/* Behind the last element of a measured view, 0 if there is none. */
static uint64_t view_end(const struct seqsync_view *view)
{
    uint64_t count, end = 0;

    (void)view_measure(view, &count, &end);
    return end;
}

static int by_offset(const void *a, const void *b)
{
    const struct seqsync_view *one = a, *other = b;

    return (one->offset > other->offset) - (one->offset < other->offset);
}

static bool views_follow_each_other(struct seqsync_view *views, uint32_t count)
{
    qsort(views, count, sizeof(*views), by_offset);
    for (uint32_t i = 1; i < count; i++) {
        if (view_end(&views[i - 1]) > (uint64_t)views[i].offset) {
            return false;
        }
    }
    return true;
}

/* Makes each element its remainder by the longest stride: where remainders differ, so do the
 * elements. False if there is no stride left, or a view's remainders are no view. */
static bool views_fold(struct seqsync_view *views, uint32_t count)
{
    int64_t period = 0;

    for (uint32_t i = 0; i < count; i++) {
        for (int d = 0; d < SEQSYNC_VIEW_DIMS; d++) {
            if (views[i].count[d] > 1 && views[i].stride[d] > period) {
                period = views[i].stride[d];
            }
        }
    }
    for (uint32_t i = 0; i < count && period > 0; i++) {
        views[i].offset %= period;
        for (int d = 0; d < SEQSYNC_VIEW_DIMS; d++) {
            views[i].count[d] = views[i].stride[d] == period ? 1 : views[i].count[d];
        }
        if (view_end(&views[i]) > (uint64_t)period) {
            return false;
        }
    }
    return period > 0;
}

bool view_all_apart(struct seqsync_view *views, uint32_t count)
{
    uint32_t filled = 0;

    for (uint32_t i = 0; i < count; i++) {
        if (view_end(&views[i]) > 0) {
            views[filled++] = views[i];
        }
    }
    /* Views that are cut along one axis have no more strides than one of them. */
    for (int folds = 0; !views_follow_each_other(views, filled); folds++) {
        if (folds == SEQSYNC_VIEW_DIMS || !views_fold(views, filled)) {
            return false;
        }
    }
    return true;
}

/*
 * The same elements with as few, as long dimensions as can be: those of one element go, and one
 * whose stride is the length of the next joins it.
 */
static struct seqsync_view view_simplify(const struct seqsync_view *view)
{
    struct seqsync_view ret = {.offset = view->offset, .count = {1, 1, 1}, .stride = {0, 0, 1}};
    int at = SEQSYNC_VIEW_DIMS; /* the outermost dimension that is filled */

    for (int d = SEQSYNC_VIEW_DIMS - 1; d >= 0; d--) {
        if (view->count[d] == 1) {
            continue;
        }
        if (at < SEQSYNC_VIEW_DIMS && ret.count[at] > 0 &&
            (uint64_t)view->stride[d] == (uint64_t)ret.stride[at] * (uint64_t)ret.count[at]) {
            ret.count[at] *= view->count[d];
            continue;
        }
        at--;
        ret.count[at] = view->count[d];
        ret.stride[at] = view->stride[d];
    }
    return ret;
}

bool view_is_range(const struct seqsync_view *view)
{
    const struct seqsync_view simple = view_simplify(view);

    return simple.count[0] == 1 && simple.count[1] == 1 && simple.stride[2] == 1;
}

/* Goes through a view, one run of its last dimension after another. */
struct cursor {
    const struct seqsync_view *view;
    uint64_t i, j, k;
};

static struct cursor cursor_at(const struct seqsync_view *view, uint64_t element)
{
    const uint64_t inner = (uint64_t)view->count[2], middle = (uint64_t)view->count[1];

    return (struct cursor){.view = view,
                           .i = element / inner / middle,
                           .j = element / inner % middle,
                           .k = element % inner};
}

static uint64_t cursor_left(const struct cursor *cursor)
{
    return (uint64_t)cursor->view->count[2] - cursor->k;
}

static size_t cursor_place(const struct cursor *cursor)
{
    const struct seqsync_view *view = cursor->view;

    return (size_t)view->offset + cursor->i * (size_t)view->stride[0] +
           cursor->j * (size_t)view->stride[1] + cursor->k * (size_t)view->stride[2];
}

/* @count <= cursor_left() */
static void cursor_advance(struct cursor *cursor, uint64_t count)
{
    cursor->k += count;
    if (cursor->k == (uint64_t)cursor->view->count[2]) {
        cursor->k = 0;
        if (++cursor->j == (uint64_t)cursor->view->count[1]) {
            cursor->j = 0;
            cursor->i++;
        }
    }
}

/* to[n * to_stride] = from[n * from_stride], n < count */
static void copy_run(uint8_t *to, size_t to_stride, const uint8_t *from, size_t from_stride,
                     size_t element_bytes, uint64_t count)
{
    if (count == 1 || (to_stride == 1 && from_stride == 1)) {
        memcpy(to, from, count * element_bytes);
        return;
    }
    to_stride *= element_bytes;
    from_stride *= element_bytes;
    /* Of a constant size a copy is one load and one store. */
    for (uint64_t n = 0; n < count; n++, to += to_stride, from += from_stride) {
        switch (element_bytes) {
        case 1:
            *to = *from;
            break;
        case 2:
            memcpy(to, from, 2);
            break;
        case 4:
            memcpy(to, from, 4);
            break;
        default:
            memcpy(to, from, 8);
            break;
        }
    }
}

/* Elements from @to_first on = those from @from_first on. */
static void copy_elements(void *to, const struct seqsync_view *to_view, uint64_t to_first,
                          const void *from, const struct seqsync_view *from_view,
                          uint64_t from_first, size_t element_bytes, uint64_t count)
{
    const struct seqsync_view to_simple = view_simplify(to_view);
    const struct seqsync_view from_simple = view_simplify(from_view);

    if (count == 0) {
        return;
    }
    struct cursor to_at = cursor_at(&to_simple, to_first);
    struct cursor from_at = cursor_at(&from_simple, from_first);
    while (count > 0) {
        uint64_t run = cursor_left(&to_at);
        run = cursor_left(&from_at) < run ? cursor_left(&from_at) : run;
        run = count < run ? count : run;
        copy_run((uint8_t *)to + cursor_place(&to_at) * element_bytes, (size_t)to_simple.stride[2],
                 (const uint8_t *)from + cursor_place(&from_at) * element_bytes,
                 (size_t)from_simple.stride[2], element_bytes, run);
        cursor_advance(&to_at, run);
        cursor_advance(&from_at, run);
        count -= run;
    }
}

void view_copy(void *to, const struct seqsync_view *to_view, const void *from,
               const struct seqsync_view *from_view, size_t element_bytes, uint64_t first,
               uint64_t count)
{
    copy_elements(to, to_view, first, from, from_view, first, element_bytes, count);
}

static struct seqsync_view packed(uint64_t count)
{
    return (struct seqsync_view){.count = {1, 1, (int64_t)count}, .stride = {0, 0, 1}};
}

void view_pack(void *to, const void *from, const struct seqsync_view *from_view,
               size_t element_bytes, uint64_t first, uint64_t count)
{
    const struct seqsync_view to_view = packed(count);

    copy_elements(to, &to_view, 0, from, from_view, first, element_bytes, count);
}

void view_unpack(void *to, const struct seqsync_view *to_view, const void *from,
                 size_t element_bytes, uint64_t first, uint64_t count)
{
    const struct seqsync_view from_view = packed(count);

    copy_elements(to, to_view, first, from, &from_view, 0, element_bytes, count);
}
