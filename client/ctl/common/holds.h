/* Which tokens a rank holds, as `shards` and `plan` show it. */
#ifndef SEQSYNC_CTL_HOLDS_H
#define SEQSYNC_CTL_HOLDS_H

#include "client/ctl/common/table.h"

#include <jansson.h>
#include <seqsync/types.h>

/* The chunks of one rank, wherever they are kept: @at makes the one of an index, of which it fills
 * what says where in the batch it lies. */
struct holds {
    const void *of;
    struct seqsync_chunk (*at)(const void *of, size_t index);
    size_t known;
    uint32_t count; /* with those that are not known */
};

/* Adds the cell "0:0..143 0:432..575 +2 more": positions within each sequence, of @few chunks. With
 * -o wide and in CSV, it has all that are known. */
void holds_cell(struct table *table, const struct ctl *ctl, const struct holds *holds, size_t few);

json_t *holds_json(const struct holds *holds);

#endif
