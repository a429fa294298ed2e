/* How well an exchange hid behind computing, as `jobs` and `shards` show it. */
#ifndef SEQSYNC_CTL_HIDDEN_H
#define SEQSYNC_CTL_HIDDEN_H

#include "client/ctl/common/table.h"
#include "proto/admin.pb-c.h"

#include <jansson.h>

/* @hidden NULL: the daemon told nothing. NULL if out of memory. */
json_t *hidden_json(const Seqsync__Admin__Hidden *hidden);

/* Adds three cells to a row: bytes, time under way, time that somebody waited. */
void hidden_cells(struct table *table, const Seqsync__Admin__Hidden *hidden);

/* One cell: a duration, "-" if nothing was measured. */
void hidden_seconds(struct table *table, double seconds);

#endif
