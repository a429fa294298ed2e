/* Shows a run: a job whose ranks report the progress of their script. */
#ifndef SEQSYNC_CTL_RUNS_H
#define SEQSYNC_CTL_RUNS_H

#include "client/ctl/common/table.h"
#include "proto/admin.pb-c.h"

#include <jansson.h>

/* JSON's null if @job is no run. */
json_t *runs_json(const Seqsync__Admin__Job *job);

/* Adds the cells SPLIT, SUMMED and PEAK of any job. */
void runs_cells(struct table *table, const Seqsync__Admin__Job *job);

/* Writes a run's rate, share of split batches, summed bytes and peak as one line. Returns @out. */
const char *runs_summary(char *out, size_t size, const Seqsync__Admin__Job *job);

/* Writes the bytes that the node has sent for a run as one line. Returns @out. */
const char *runs_sent(char *out, size_t size, const Seqsync__Admin__Job *job);

/* Prints the table of a run's ranks. */
int runs_print(const struct ctl *ctl, const Seqsync__Admin__Job *job, struct error *error);

#endif
