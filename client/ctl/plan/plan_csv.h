/* Reads a CSV file (RFC 4180, with , ; tab or | between cells) as one JSON object per row. */
#ifndef SEQSYNC_CTL_PLAN_CSV_H
#define SEQSYNC_CTL_PLAN_CSV_H

#include "client/ctl/plan/plan_keys.h"

struct plan_csv {
    json_t *header; /* an array of column names, which the caller releases */
    char separator;
};

/* Skips title rows and reads the header: the first row that names one of the set @required of
 * @keys. Returns false if there is none. */
bool plan_csv_begin(struct plan_csv *csv, struct plan_reader *reader, const struct plan_key *keys,
                    uint32_t required);

/* The next row, which the caller releases. Its values are strings, or null for empty cells. NULL at
 * the end, or if the file is refused. */
json_t *plan_csv_next(const struct plan_csv *csv, struct plan_reader *reader);

#endif
