#include "client/ctl/common/holds.h"

void holds_cell(struct table *table, const struct ctl *ctl, const struct holds *holds, size_t few)
{
    const bool all = ctl->format == CTL_WIDE || ctl->format == CTL_CSV;
    const size_t shown = all || holds->known < few ? holds->known : few;

    table_cell(table, "%s", holds->count > 0 ? "" : "nothing");
    for (size_t i = 0; i < shown; i++) {
        const struct seqsync_chunk chunk = holds->at(holds->of, i);
        table_more(table, "%s%u:%lld..%lld", i > 0 ? " " : "", chunk.sequence,
                   (long long)chunk.position, (long long)(chunk.position + chunk.count - 1));
    }
    if (shown < holds->count) {
        table_more(table, " +%u more", holds->count - (uint32_t)shown);
    }
}

json_t *holds_json(const struct holds *holds)
{
    json_t *chunks = json_array();

    for (size_t i = 0; i < holds->known; i++) {
        const struct seqsync_chunk chunk = holds->at(holds->of, i);
        json_array_append_new(
            chunks, json_pack("{s:I, s:I, s:I, s:I}", "sequence", (json_int_t)chunk.sequence,
                              "position", (json_int_t)chunk.position, "first",
                              (json_int_t)chunk.first, "count", (json_int_t)chunk.count));
    }
    return chunks;
}
