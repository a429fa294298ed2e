/*
 * Views of arrays, as worker and daemon understand them alike: whether one fits its memory, and
 * copies from one to another. Pure; any thread.
 */
#ifndef SEQSYNC_PROTO_VIEW_H
#define SEQSYNC_PROTO_VIEW_H

#include <seqsync/collective.h>
#include <stdbool.h>

/*
 * Whether no field is negative and nothing overflows. *ret_count: elements; *ret_end: behind the
 * last of them, 0 if there is none.
 */
bool view_measure(const struct seqsync_view *view, uint64_t *ret_count, uint64_t *ret_end);

/* Whether a measured view surely names no element twice: each stride reaches beyond all that lies
 * under it. */
bool view_is_distinct(const struct seqsync_view *view);

/*
 * Whether measured views surely have no element in common: they lie one after the other, or do so
 * within each step of a stride, as those along one axis of an array. In time that does not depend
 * on their sizes. @views[count] are overwritten.
 */
bool view_all_apart(struct seqsync_view *views, uint32_t count);

/* Whether the elements lie side by side. */
bool view_is_range(const struct seqsync_view *view);

/*
 * Copies elements [first, first + count) of @from_view to the same ones of @to_view, in the views'
 * order. Both are measured, with the same number of elements, and do not overlap in memory.
 * @element_bytes: 1, 2, 4 or 8.
 */
void view_copy(void *to, const struct seqsync_view *to_view, const void *from,
               const struct seqsync_view *from_view, size_t element_bytes, uint64_t first,
               uint64_t count);

/* The same between a view and a packed array, whose element 0 is the view's element @first. */
void view_pack(void *to, const void *from, const struct seqsync_view *from_view,
               size_t element_bytes, uint64_t first, uint64_t count);
void view_unpack(void *to, const struct seqsync_view *to_view, const void *from,
                 size_t element_bytes, uint64_t first, uint64_t count);

#endif
