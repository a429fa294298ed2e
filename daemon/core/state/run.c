#include "daemon/core/state/run.h"

#include <stdlib.h>

#define STEPS_FACTOR 5 /* times the usual step, before a run counts as stalled; and at least: */
#define LATE_NS (10 * RUN_SECOND_NS)
#define DOUBTFUL_NS (60 * RUN_SECOND_NS) /* if no rank is late, or before the first step */
#define BUSY_NS (600 * RUN_SECOND_NS)    /* if it may be writing a checkpoint, or compiling */

/* The counts that the members of one communicator have reported. */
struct spread {
    bool used;
    uint32_t key;
    uint32_t least;
    uint32_t most;
};

static uint64_t larger(uint64_t a, uint64_t b)
{
    return a > b ? a : b;
}

/* Counts wrap around. */
static bool precedes(uint32_t a, uint32_t b)
{
    return a - b > UINT32_MAX / 2;
}

/* Finds or adds the entry of @counter in a hash table that is never full. */
static struct spread *spread_of(struct spread *table, uint32_t size,
                                struct seqsync_report_counter counter)
{
    uint32_t slot = counter.key % size;

    while (table[slot].used && table[slot].key != counter.key) {
        slot = (slot + 1) % size;
    }
    if (!table[slot].used) {
        table[slot] = (struct spread){true, counter.key, counter.begun, counter.begun};
    }
    return &table[slot];
}

static void find_behind(const struct run_rank *ranks, uint32_t count, struct rank_set *ret)
{
    const uint32_t size = 2 * count * SEQSYNC_REPORT_KEYS_MAX + 1;
    struct spread *table = calloc(size, sizeof(*table));

    if (table == NULL) {
        return;
    }
    for (uint32_t rank = 0; rank < count; rank++) {
        const struct seqsync_report *report = &ranks[rank].report;
        for (uint32_t i = 0; i < report->counter_count; i++) {
            struct spread *spread = spread_of(table, size, report->counters[i]);
            const uint32_t begun = report->counters[i].begun;
            spread->least = precedes(begun, spread->least) ? begun : spread->least;
            spread->most = precedes(spread->most, begun) ? begun : spread->most;
        }
    }
    for (uint32_t rank = 0; rank < count; rank++) {
        const struct seqsync_report *report = &ranks[rank].report;
        bool waits = report->may_wait != 0;
        bool behind = false;
        for (uint32_t i = 0; i < report->counter_count; i++) {
            const struct spread *spread = spread_of(table, size, report->counters[i]);
            waits |= report->counters[i].begun != spread->least;
            behind |= report->counters[i].begun != spread->most;
        }
        /* A silent rank may have begun more than it has reported. */
        if (behind && !waits && ranks[rank].silent_ns < RUN_SILENT_NS) {
            rank_set_add(ret, rank);
        }
    }
    free(table);
}

static enum run_cause find_late(const struct run_rank *ranks, uint32_t count, struct rank_set *ret)
{
    struct rank_set stopped = {{0}}, silent = {{0}};
    uint32_t present = 0;

    for (uint32_t rank = 0; rank < count; rank++) {
        if (ranks[rank].left) {
            continue;
        }
        present++;
        if (ranks[rank].stopped) {
            rank_set_add(&stopped, rank);
        }
        if (ranks[rank].silent_ns >= RUN_SILENT_NS) {
            rank_set_add(&silent, rank);
        }
    }
    if (rank_set_count(&stopped) > 0 && rank_set_count(&stopped) < present) {
        *ret = stopped;
        return RUN_STOPPED;
    }
    if (rank_set_count(&silent) == present) {
        return rank_set_count(&stopped) > 0 ? RUN_ALL_STOPPED : RUN_ALL_SILENT;
    }
    find_behind(ranks, count, ret);
    if (rank_set_count(ret) > 0) {
        return RUN_BEHIND;
    }
    *ret = silent;
    return rank_set_count(ret) > 0 ? RUN_SILENT : RUN_UNKNOWN;
}

static bool is_stalled(const struct run_rank *ranks, uint32_t count,
                       const struct run_verdict *verdict)
{
    uint64_t usual_ns = 0;

    for (uint32_t rank = 0; rank < count; rank++) {
        usual_ns = larger(usual_ns, ranks[rank].report.usual_step_ns);
    }
    if (verdict->cause == RUN_ALL_STOPPED) {
        return false;
    }
    if (verdict->cause == RUN_ALL_SILENT) {
        return verdict->still_ns >= BUSY_NS;
    }
    if (verdict->cause == RUN_STOPPED) {
        return verdict->still_ns >= LATE_NS;
    }
    const bool doubtful = verdict->cause != RUN_BEHIND || usual_ns == 0;
    const uint64_t limit_ns = larger(STEPS_FACTOR * usual_ns, doubtful ? DOUBTFUL_NS : LATE_NS);
    bool busy = false;
    for (uint32_t rank = 0; rank < count; rank++) {
        if (verdict->cause == RUN_UNKNOWN || rank_set_has(&verdict->late, rank)) {
            busy |= ranks[rank].report.idle_ns + ranks[rank].silent_ns < limit_ns;
        }
    }
    return verdict->still_ns >= (busy ? larger(limit_ns, BUSY_NS) : limit_ns);
}

void run_judge(const struct run_rank *ranks, uint32_t count, struct run_verdict *ret)
{
    *ret = (struct run_verdict){.still_ns = UINT64_MAX};
    for (uint32_t rank = 0; rank < count; rank++) {
        const uint64_t still_ns = ranks[rank].report.still_ns + ranks[rank].silent_ns;
        ret->still_ns = still_ns < ret->still_ns ? still_ns : ret->still_ns;
    }
    /* Reports of a run that moves are of different instants, and cannot be compared. */
    if (ret->still_ns >= RUN_SILENT_NS) {
        ret->cause = find_late(ranks, count, &ret->late);
        ret->stalled = is_stalled(ranks, count, ret);
    }
}
