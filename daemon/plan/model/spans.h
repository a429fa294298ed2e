/* A set of positions as a list of ranges: what some queries see, put together. */
#ifndef SEQSYNC_PLAN_SPANS_H
#define SEQSYNC_PLAN_SPANS_H

#include "daemon/base/sort.h"

struct spans {
    struct sort_item *items; /* key = first, value = end */
    struct sort_item *scratch;
    uint32_t count;
    uint32_t capacity;
    uint32_t scratch_capacity;
};

/* Adds [first, end), which may be empty. -ENOMEM. */
int spans_add(struct spans *spans, int64_t first, int64_t end);

/* After the last one was added: puts them in order, those that overlap or touch as one. -ENOMEM. */
int spans_merge(struct spans *spans);

/* Of @count ranges in order, the first that ends after @position; @count if none does. */
uint32_t spans_find(const struct sort_item *items, uint32_t count, int64_t position);

/* How much of [first, end) a range has. */
int64_t spans_overlap(const struct sort_item *item, int64_t first, int64_t end);

void spans_deinit(struct spans *spans);

#endif
