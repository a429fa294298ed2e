/*
 * When systemd's watchdog is due its next sign of life. That the loop turns is shown by asking at
 * all; the lanes must have got on with what they have, or nothing is given and systemd restarts the
 * daemon. Pure: time and health are arguments.
 */
#ifndef SEQSYNC_IO_WATCHDOG_H
#define SEQSYNC_IO_WATCHDOG_H

#include "daemon/runtime/lanes.h"

/* Zeroed but for the interval: the first sign is due at once. */
struct watchdog {
    uint64_t interval_ns; /* how often a sign is wanted at the latest; 0 = never */
    uint64_t last_ns;
    uint64_t steps[LANE_LISTS_N]; /* of the lanes, at the last sign */
};

/* Whether a sign of life is to be given now. If so, it counts as given. */
bool watchdog_is_due(struct watchdog *watchdog, const struct lane_health lanes[LANE_LISTS_N],
                     uint64_t now_ns);

#endif
