#include "daemon/runtime/watchdog.h"

bool watchdog_is_due(struct watchdog *watchdog, const struct lane_health lanes[LANE_LISTS_N],
                     uint64_t now_ns)
{
    if (watchdog->interval_ns == 0 || now_ns - watchdog->last_ns < watchdog->interval_ns / 2) {
        return false;
    }
    for (int list = 0; list < LANE_LISTS_N; list++) {
        if (lanes[list].pending != 0 && lanes[list].steps == watchdog->steps[list]) {
            return false;
        }
    }
    watchdog->last_ns = now_ns;
    for (int list = 0; list < LANE_LISTS_N; list++) {
        watchdog->steps[list] = lanes[list].steps;
    }
    return true;
}
