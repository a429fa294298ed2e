/*
 * The verb `bench`: how fast sums, exchanges, links and attention are here. The workers are those
 * of client/bench, a program of its own, since seqctl links neither libseqsync nor OpenBLAS. They
 * are a job like any other: on daemons that were started for it, or on those that run, whose other
 * jobs do not see it.
 */
#ifndef SEQSYNC_CTL_BENCH_H
#define SEQSYNC_CTL_BENCH_H

#include "client/ctl/common/ctl.h"
#include "client/ctl/common/error.h"

#define BENCH_BYTES_LEAST (4 * 1024)
#define BENCH_BYTES_MOST (1024 * 1024 * 1024)

int bench_run(struct ctl *ctl, struct error *error);

#endif
