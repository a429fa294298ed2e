/* The part of `shards` that shows which ranks compute each rank's call. */
#ifndef SEQSYNC_CTL_QUERY_CALLS_H
#define SEQSYNC_CTL_QUERY_CALLS_H

#include "client/ctl/common/ask.h"

#include <jansson.h>

json_t *calls_json(const Seqsync__Admin__Shards *shards);

/* Prints a row for each call. Returns an exit status. */
int calls_print(const struct ctl *ctl, const Seqsync__Admin__Shards *shards, struct error *error);

#endif
