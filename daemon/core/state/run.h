/*
 * Finds the ranks for which a run waits, from the reports of its ranks.
 *
 * A run's ranks also wait in Gloo and NCCL, which no daemon sees. So each reports how many
 * collectives it has begun in each of its communicators. A rank that has begun more than another
 * member waits. A rank that has begun fewer, and waits nowhere, is late.
 */
#ifndef SEQSYNC_CORE_RUN_H
#define SEQSYNC_CORE_RUN_H

#include "daemon/core/types/rank_set.h"

#define RUN_SECOND_NS UINT64_C(1000000000)
#define RUN_SILENT_NS (2 * RUN_SECOND_NS) /* ranks report several times a second */

struct run_rank {
    struct seqsync_report report; /* the latest; zero before the first */
    uint64_t silent_ns;           /* since then */
    bool stopped;                 /* by a signal or a debugger */
    bool left;                    /* its script has ended */
};

enum run_cause {
    RUN_UNKNOWN = 0, /* no rank is known to be late */
    RUN_BEHIND,
    RUN_SILENT, /* as while a rank holds Python's interpreter lock */
    RUN_STOPPED,
    RUN_ALL_SILENT, /* as in a frozen cgroup */
    RUN_ALL_STOPPED,
};

struct run_verdict {
    enum run_cause cause;
    struct rank_set late;
    uint64_t still_ns; /* since any rank made progress */
    bool stalled;      /* that is worth an alert */
};

/* Judges @ranks[count]. Without memory, it finds no rank behind. */
void run_judge(const struct run_rank *ranks, uint32_t count, struct run_verdict *ret);

#endif
