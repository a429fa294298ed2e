#include "daemon/plan/model/spans.h"

#include <stdlib.h>

#include "daemon/base/err.h"
#include "daemon/base/vec.h"

int spans_add(struct spans *spans, int64_t first, int64_t end)
{
    if (first >= end) {
        return 0;
    }
    struct sort_item *items =
        vec_grow(spans->items, &spans->capacity, (uint64_t)spans->count + 1, sizeof(*items));
    if (!items) {
        return err_origin(-ENOMEM);
    }
    spans->items = items;
    items[spans->count++] = (struct sort_item){.key = first, .value = (uint64_t)end};
    return 0;
}

int spans_merge(struct spans *spans)
{
    uint32_t count = 0;

    if (spans->count == 0) {
        return 0;
    }
    struct sort_item *scratch =
        vec_grow(spans->scratch, &spans->scratch_capacity, spans->count, sizeof(*scratch));
    if (!scratch) {
        return err_origin(-ENOMEM);
    }
    spans->scratch = scratch;
    sort_items(spans->items, scratch, spans->count);
    for (uint32_t i = 0; i < spans->count; i++) {
        const struct sort_item item = spans->items[i];
        if (count > 0 && item.key <= (int64_t)spans->items[count - 1].value) {
            struct sort_item *last = &spans->items[count - 1];
            last->value = item.value > last->value ? item.value : last->value;
        } else {
            spans->items[count++] = item;
        }
    }
    spans->count = count;
    return 0;
}

uint32_t spans_find(const struct sort_item *items, uint32_t count, int64_t position)
{
    uint32_t low = 0, high = count;

    while (low < high) {
        const uint32_t middle = low + (high - low) / 2;
        if ((int64_t)items[middle].value <= position) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low;
}

int64_t spans_overlap(const struct sort_item *item, int64_t first, int64_t end)
{
    const int64_t from = first > item->key ? first : item->key;
    const int64_t to = end < (int64_t)item->value ? end : (int64_t)item->value;

    return to > from ? to - from : 0;
}

void spans_deinit(struct spans *spans)
{
    free(spans->items);
    free(spans->scratch);
    *spans = (struct spans){0};
}
