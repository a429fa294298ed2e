/*
 * How long a step takes, by what its ranks compute and what the last steps took beside that: for
 * waits, for sums, and because the longest rank takes longer in a step than it does in the median.
 */
#ifndef SEQSYNC_PLAN_FORECAST_H
#define SEQSYNC_PLAN_FORECAST_H

#include "daemon/plan/measure/speeds.h"

#define FORECAST_STEPS 3 /* an odd number: one that is out of line is passed over */

struct forecast {
    double beside_ns[FORECAST_STEPS];
    uint32_t count; /* of all steps */
};

/* A step is over that @speeds have observed: what its ranks had to do, and how long it took. */
void forecast_observe(struct forecast *forecast, const struct speeds *speeds,
                      const struct speeds_sample *samples, uint64_t step_ns);

/* Nanoseconds of a step; 0 before the first one. Of @samples, compute_ns is not looked at. */
double forecast_step(const struct forecast *forecast, const struct speeds *speeds,
                     const struct speeds_sample *samples);

#endif
