#include "client/ctl/query/hidden.h"

#include "client/ctl/common/text.h"

json_t *hidden_json(const Seqsync__Admin__Hidden *hidden)
{
    if (hidden == NULL) {
        return json_null();
    }
    return json_pack("{s:I, s:o, s:o}", "bytes", (json_int_t)hidden->bytes, "busy_seconds",
                     text_json_number(hidden->busy_seconds), "wait_seconds",
                     text_json_number(hidden->wait_seconds));
}

void hidden_seconds(struct table *table, double seconds)
{
    if (seconds > 0 && seconds < 1e9) { /* 0 and NaN: not measured */
        table_duration(table, (uint64_t)(seconds * 1e9));
    } else {
        table_cell(table, "-");
    }
}

void hidden_cells(struct table *table, const Seqsync__Admin__Hidden *hidden)
{
    if (hidden != NULL) {
        table_bytes(table, hidden->bytes);
    } else {
        table_cell(table, "-");
    }
    hidden_seconds(table, hidden != NULL ? hidden->busy_seconds : 0);
    hidden_seconds(table, hidden != NULL ? hidden->wait_seconds : 0);
}
