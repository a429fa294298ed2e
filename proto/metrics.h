/* Admin answers in Prometheus' text format 0.0.4, for the daemon's endpoint and for seqctl. */
#ifndef SEQSYNC_PROTO_METRICS_H
#define SEQSYNC_PROTO_METRICS_H

#include "proto/admin.pb-c.h"

#include <stdio.h>

#define METRICS_QUESTIONS 3

/* The questions whose answers make up one scrape. */
extern const Seqsync__Admin__Question metrics_questions[METRICS_QUESTIONS];

/* Writes the metrics of the status, nodes and jobs in @answer. The caller checks ferror(). */
void metrics_write(FILE *out, const Seqsync__Admin__Answer *answer);

/* The run among the jobs of @answer of which @job is a running part, or else @job. */
const Seqsync__Admin__Job *metrics_run_of(const Seqsync__Admin__Answer *answer,
                                          const Seqsync__Admin__Job *job);

#endif
