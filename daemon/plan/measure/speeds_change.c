#include "daemon/plan/measure/speeds_change.h"

#include <stddef.h>

#include "daemon/plan/measure/median.h"

/*
 * A deviation is believed if each of the last steps shows it, by so many times the noise and never
 * by less than a least one: a large one soon, a small one when it lasts.
 */
struct evidence {
    uint32_t steps;
    double noises;
    double least;
};

static const struct evidence slower[] = {{2, 4.0, 0.20}, {3, 3.0, 0.15}, {5, 2.0, 0.10}};

/* Where ranks share processors, one that has its own for a while is done in half of the time, and
 * may be so again in the next steps. */
static const struct evidence faster = {4, 2.5, 0.35};

/* A slow rank that shares its processor gets more of it as soon as the others are done; once it has
 * less work, they are not. So who has just been found to have changed is likely to have changed by
 * more. */
static const struct evidence slower_still = {2, 0.8, 0.06};
static const struct evidence faster_still = {4, 1.0, 0.10};
#define SETTLING 6 /* steps */

/* In the median of all steps. */
static const struct evidence slower_at_length = {SPEEDS_WINDOW, 2.5, 0.05};
static const struct evidence faster_at_length = {SPEEDS_WINDOW, 3.0, 0.35};

#define NOISE_STEPS 5
#define NOISE_SLOTS 128
#define NOISE_SLOT (1.0 / 256)

double speeds_ratio(const struct speeds *speeds, uint32_t rank, uint32_t count)
{
    double values[SPEEDS_WINDOW];

    for (uint32_t i = 0; i < count; i++) {
        values[i] = speeds->ratios[(size_t)i * speeds->rank_count + rank];
    }
    return count > 0 ? median_of(values, count) : 1;
}

/* The median over ranks and steps of the difference to the step before: a rank that changes for
 * good does so once. */
void speeds_follow_noise(struct speeds *speeds)
{
    const uint32_t ranks = speeds->rank_count;
    const uint32_t count = (speeds->step_count - 1) * ranks;
    uint32_t slots[NOISE_SLOTS] = {0};
    uint32_t seen = 0, slot = 0;

    if (speeds->step_count < NOISE_STEPS) {
        return;
    }
    for (uint32_t i = 0; i < count; i++) {
        const double change = speeds->ratios[i] - speeds->ratios[i + ranks];
        const double size = (change < 0 ? -change : change) / NOISE_SLOT;
        slots[size < NOISE_SLOTS - 1 ? (uint32_t)size : NOISE_SLOTS - 1]++;
    }
    while ((seen += slots[slot]) * 2 < count) {
        slot++;
    }
    /* Two values of a normal distribution are apart by as much as it is wide, in the median. */
    const double noise = (slot + 0.5) * NOISE_SLOT;
    speeds->noise = noise > speeds->noise ? noise : speeds->noise + (noise - speeds->noise) / 8;
}

static bool is_beyond(const struct speeds *speeds, const struct evidence *evidence, bool is_slower,
                      double ratio)
{
    const double noises = evidence->noises * speeds->noise;
    const double by = 1 + (noises > evidence->least ? noises : evidence->least);

    return is_slower ? ratio > by : ratio < 1 / by;
}

/*
 * By how much a rank takes longer, or shorter, if each of the last steps shows it; else 0. The
 * longest time counts: who has less to do than it could costs its own part of a step, who has more
 * everybody's.
 */
static double agreed(const struct speeds *speeds, uint32_t rank, const struct evidence *evidence,
                     bool is_slower)
{
    double longest = 0;

    if (speeds->step_count < evidence->steps) {
        return 0;
    }
    for (uint32_t i = 0; i < evidence->steps; i++) {
        const double ratio = speeds->ratios[(size_t)i * speeds->rank_count + rank];
        if (!is_beyond(speeds, evidence, is_slower, ratio)) {
            return 0;
        }
        longest = ratio > longest ? ratio : longest;
    }
    return longest;
}

int speeds_settling(const struct speeds *speeds, uint32_t rank)
{
    return speeds->step_count <= SETTLING ? speeds->changed[rank] : 0;
}

double speeds_deviation(const struct speeds *speeds, uint32_t rank)
{
    const int settling = speeds_settling(speeds, rank);
    double by = settling > 0   ? agreed(speeds, rank, &slower_still, /* is_slower= */ true)
                : settling < 0 ? agreed(speeds, rank, &faster_still, /* is_slower= */ false)
                               : 0;

    for (size_t i = 0; i < sizeof(slower) / sizeof(slower[0]) && by <= 0; i++) {
        by = agreed(speeds, rank, &slower[i], /* is_slower= */ true);
    }
    if (by <= 0) {
        by = agreed(speeds, rank, &faster, /* is_slower= */ false);
    }
    if (by > 0 || speeds->step_count < SPEEDS_WINDOW) {
        return by;
    }
    const double all = speeds_ratio(speeds, rank, SPEEDS_WINDOW);
    return is_beyond(speeds, &slower_at_length, /* is_slower= */ true, all) ||
                   is_beyond(speeds, &faster_at_length, /* is_slower= */ false, all)
               ? all
               : 0;
}
