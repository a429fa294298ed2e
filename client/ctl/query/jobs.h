/* A job of an answer, as `jobs` and `shards` show it. */
#ifndef SEQSYNC_CTL_JOBS_H
#define SEQSYNC_CTL_JOBS_H

#include "client/ctl/common/table.h"
#include "proto/admin.pb-c.h"

#include <jansson.h>

/* NULL if out of memory. */
json_t *job_json(const Seqsync__Admin__Job *job);

/* Whether it is running or forming. */
bool job_is_live(const Seqsync__Admin__Job *job);

/* For people: "stalled", "suspended", or the state. */
const char *job_state(const Seqsync__Admin__Job *job);

/* Of an answer's seconds; 0 if they are out of range. */
uint64_t job_ns(double seconds);

enum table_mood job_mood(const Seqsync__Admin__Job *job);

#endif
