#include "daemon/plan/measure/forecast.h"

#include <string.h>

#include "daemon/plan/measure/median.h"

static double longest_rank(const struct speeds *speeds, const struct speeds_sample *samples)
{
    double longest = 0;

    for (uint32_t r = 0; r < speeds->rank_count; r++) {
        const double ns = speeds_predict(speeds, r, samples[r].pairs, samples[r].tokens);
        longest = ns > longest ? ns : longest;
    }
    return longest;
}

void forecast_observe(struct forecast *forecast, const struct speeds *speeds,
                      const struct speeds_sample *samples, uint64_t step_ns)
{
    const double longest = longest_rank(speeds, samples);

    if (longest > 0) {
        forecast->beside_ns[forecast->count++ % FORECAST_STEPS] = (double)step_ns - longest;
    }
}

double forecast_step(const struct forecast *forecast, const struct speeds *speeds,
                     const struct speeds_sample *samples)
{
    const uint32_t count = forecast->count < FORECAST_STEPS ? forecast->count : FORECAST_STEPS;
    const double longest = longest_rank(speeds, samples);
    double beside[FORECAST_STEPS];

    if (!(longest > 0) || count == 0) {
        return longest;
    }
    memcpy(beside, forecast->beside_ns, sizeof(beside));
    const double ns = longest + median_of(beside, count);
    return ns > 0 ? ns : longest;
}
