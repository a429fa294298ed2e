#include "client/ctl/query/calls.h"

#include "client/ctl/common/table.h"
#include "client/ctl/common/text.h"
#include "client/ctl/query/hidden.h"

static const struct table_column columns[] = {
    {"CALL OF", TABLE_RIGHT},
    {"RUNS ON", TABLE_RIGHT},
    {"PREDICTED", TABLE_RIGHT},
    {"IF WHOLE", TABLE_RIGHT},
    {"RUNS", 0},
};

json_t *calls_json(const Seqsync__Admin__Shards *shards)
{
    json_t *list = json_array();

    for (size_t owner = 0; owner < shards->n_calls; owner++) {
        const Seqsync__Admin__Call *call = shards->calls[owner];
        json_array_append_new(list,
                              json_pack("{s:I, s:I, s:I, s:o, s:o}", "owner", (json_int_t)owner,
                                        "first_rank", (json_int_t)call->first_rank, "rank_count",
                                        (json_int_t)call->rank_count, "predicted_seconds",
                                        text_json_number(call->seconds), "whole_seconds",
                                        text_json_number(call->whole_seconds)));
    }
    return list;
}

int calls_print(const struct ctl *ctl, const Seqsync__Admin__Shards *shards, struct error *error)
{
    struct table *table = table_new(columns, sizeof(columns) / sizeof(columns[0]));

    for (size_t owner = 0; owner < shards->n_calls; owner++) {
        const Seqsync__Admin__Call *call = shards->calls[owner];
        table_row(table);
        table_cell(table, "%zu", owner);
        if (call->rank_count > 1) {
            table_cell(table, "%u-%u", call->first_rank, call->first_rank + call->rank_count - 1);
        } else {
            table_cell(table, "%u", call->first_rank);
        }
        hidden_seconds(table, call->seconds);
        hidden_seconds(table, call->whole_seconds);
        table_cell(table, "%s", call->rank_count > 1 ? "split" : "whole");
    }
    const int status = table_print(table, ctl, error);
    table_free(table);
    return status;
}
