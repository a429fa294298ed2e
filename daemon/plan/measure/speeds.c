#include "daemon/plan/measure/speeds.h"

#include <string.h>

#include "daemon/base/err.h"
#include "daemon/base/vec.h"
#include "daemon/plan/measure/median.h"
#include "daemon/plan/measure/speeds_change.h"
#include "daemon/plan/model/plan.h"

#define RECENT 3  /* steps that show where those are that did not change */
#define SETTLED 5 /* steps whose median says something of a rank */

#define UNIT_STEPS 9 /* that say what a pair takes; forecast.h follows a change of load sooner */

#define GAIN_LEAST 0.10 /* of a step's time; placements are uneven by up to a half of that */
#define GAIN_STILL 0.03 /* while a rank settles */

/* What new plans cost: made once, they serve for some time. */
#define REPLAN_NS 20e6
#define REPLAN_STEPS 1000

#define TRUST 0.3 /* of a step, in the token_work that is known, beside what other shapes tell */

#define RATIO_MOST 64.0F

#define NOISE_AT_FIRST 0.15 /* until there is something to tell it from */

int speeds_init(struct speeds *speeds, uint32_t rank_count, double token_work)
{
    *speeds = (struct speeds){.rank_count = rank_count,
                              .token_work = token_work,
                              .plan_token_work = (int64_t)token_work,
                              .noise = NOISE_AT_FIRST,
                              .ratios = vec_new((size_t)SPEEDS_WINDOW * rank_count, sizeof(float)),
                              .slowness = vec_new(rank_count, sizeof(double)),
                              .changed = vec_new(rank_count, sizeof(int8_t)),
                              .rank_speeds = vec_new(rank_count, sizeof(uint32_t))};
    if (!speeds->changed || !speeds->ratios || !speeds->slowness || !speeds->rank_speeds) {
        return err_origin(-ENOMEM);
    }
    for (uint32_t r = 0; r < rank_count; r++) {
        speeds->slowness[r] = 1;
        speeds->rank_speeds[r] = SPEEDS_FULL;
    }
    return 0;
}

void speeds_deinit(struct speeds *speeds)
{
    free(speeds->ratios);
    free(speeds->slowness);
    free(speeds->changed);
    free(speeds->rank_speeds);
    *speeds = (struct speeds){0};
}

static double work_of(const struct speeds_sample *sample, double token_work)
{
    return (double)sample->pairs + token_work * (double)sample->tokens;
}

/* ---- the job: what a pair takes, and how many pairs a token is worth ---- */

/*
 * What the middle half of the ranks did, by how long they took for their work. Where ranks share
 * processors, one that has its own for a while is done in half of the time; and one that has become
 * slow says nothing about the others.
 */
static struct speeds_total middle_half(const struct speeds *speeds,
                                       const struct speeds_sample *samples)
{
    struct speeds_total total = {0};
    double times[SEQSYNC_RANKS_MAX], sorted[SEQSYNC_RANKS_MAX];
    uint32_t count = 0;

    for (uint32_t r = 0; r < speeds->rank_count; r++) {
        const double work = speeds->slowness[r] * work_of(&samples[r], speeds->token_work);
        /* Who had nothing to do says nothing. */
        times[r] = work > 0 ? (double)samples[r].compute_ns / work : 0;
        if (times[r] > 0) {
            sorted[count++] = times[r];
        }
    }
    if (count == 0) {
        return total;
    }
    const uint32_t beside = (count + 1) / 4;
    const double least = median_select(sorted, count, beside);
    const double most = median_select(sorted, count, count - 1 - beside);
    for (uint32_t r = 0; r < speeds->rank_count; r++) {
        if (times[r] > 0 && times[r] >= least && times[r] <= most) {
            total.ns += (double)samples[r].compute_ns;
            total.pairs += speeds->slowness[r] * (double)samples[r].pairs;
            total.tokens += speeds->slowness[r] * (double)samples[r].tokens;
        }
    }
    return total;
}

static void totals_add(struct speeds *speeds, const struct speeds_total *total)
{
    if (total->pairs <= 0) {
        return;
    }
    if (speeds->total_count == SPEEDS_TOTALS) {
        memmove(speeds->totals, speeds->totals + 1, (SPEEDS_TOTALS - 1) * sizeof(*total));
        speeds->total_count--;
    }
    speeds->totals[speeds->total_count++] = *total;
}

/*
 * Least squares of the relative errors of  pair x pairs + token x tokens  over the steps. Steps of
 * one shape say nothing about the two alone: then the ratio that is known stays.
 */
static void fit_token_work(struct speeds *speeds)
{
    double pp = 0, pt = 0, tt = 0, p = 0, t = 0;

    if (speeds->total_count == 0) {
        return;
    }
    for (uint32_t i = 0; i < speeds->total_count; i++) {
        const struct speeds_total *total = &speeds->totals[i];
        const double pairs = total->pairs / total->ns, tokens = total->tokens / total->ns;
        pp += pairs * pairs;
        pt += pairs * tokens;
        tt += tokens * tokens;
        p += pairs;
        t += tokens;
    }
    const double known = speeds->token_work, trust = TRUST * tt / speeds->total_count;
    const double a = pp + trust * known * known, b = pt - trust * known, c = tt + trust;
    const double pair = p * c - t * b, token = t * a - p * b; /* times the determinant */
    if (a * c - b * b <= 0 || (pair <= 0 && token <= 0)) {
        return;
    }
    speeds->token_work = token <= 0                            ? 0
                         : pair * PLAN_TOKEN_WORK_MAX <= token ? PLAN_TOKEN_WORK_MAX
                                                               : token / pair;
}

static void fit_unit(struct speeds *speeds)
{
    double units[SPEEDS_TOTALS];

    for (uint32_t i = 0; i < speeds->total_count; i++) {
        const struct speeds_total *total = &speeds->totals[i];
        units[i] = total->ns / (total->pairs + speeds->token_work * total->tokens);
    }
    if (speeds->total_count > 0) {
        const uint32_t skip =
            speeds->total_count > UNIT_STEPS ? speeds->total_count - UNIT_STEPS : 0;
        speeds->unit_ns = median_of(units + skip, speeds->total_count - skip);
    }
}

/* ---- the ranks, relative to each other ---- */

static void ratios_add(struct speeds *speeds, const struct speeds_sample *samples,
                       const struct speeds_total *usual)
{
    const uint32_t ranks = speeds->rank_count;
    const double usual_ns = usual->ns / (usual->pairs + speeds->token_work * usual->tokens);

    if (!(usual_ns > 0)) {
        return;
    }
    memmove(speeds->ratios + ranks, speeds->ratios,
            (size_t)(SPEEDS_WINDOW - 1) * ranks * sizeof(float));
    for (uint32_t r = 0; r < ranks; r++) {
        const double work = speeds->slowness[r] * work_of(&samples[r], speeds->token_work);
        const double ratio = (double)samples[r].compute_ns / (work * usual_ns);
        /* Who had nothing to do says nothing. */
        speeds->ratios[r] = !(work > 0) || samples[r].compute_ns == 0 ? 1
                            : ratio < 1 / RATIO_MOST                  ? 1 / RATIO_MOST
                            : ratio > RATIO_MOST                      ? RATIO_MOST
                                                                      : (float)ratio;
    }
    speeds->step_count += speeds->step_count < SPEEDS_WINDOW;
}

/* What the ranks are like now. */
struct change {
    double slowness[SEQSYNC_RANKS_MAX];
    int8_t direction[SEQSYNC_RANKS_MAX]; /* as speeds.changed */
};

/* False if that is what is adopted. */
static bool deviate(const struct speeds *speeds, struct change *ret)
{
    const uint32_t recent = speeds->step_count < RECENT ? speeds->step_count : RECENT;
    double others = 0;
    uint32_t other_count = 0;

    for (uint32_t r = 0; r < speeds->rank_count; r++) {
        const double by = speeds_deviation(speeds, r);
        ret->direction[r] = (int8_t)(by > 1 ? 1 : by > 0 ? -1 : 0);
        ret->slowness[r] = speeds->slowness[r] * by;
        if (by <= 0) {
            others += speeds_ratio(speeds, r, recent);
            other_count++;
        }
    }
    /* One of two ranks is half of the middle: who did not change says where it was. */
    for (uint32_t r = 0; r < speeds->rank_count; r++) {
        if (ret->direction[r] == 0) {
            ret->slowness[r] = speeds->slowness[r] * others / other_count;
        }
    }
    return other_count < speeds->rank_count;
}

/* ---- what plans use ---- */

/* Whether the step that was is so much longer than one that is placed by the new figures. */
static bool is_worth_it(const struct speeds *speeds, const struct speeds_sample *samples,
                        const double *slowness)
{
    double longest = 0, work = 0, speed = 0, least = GAIN_LEAST;

    for (uint32_t r = 0; r < speeds->rank_count; r++) {
        least = speeds_settling(speeds, r) != 0 ? GAIN_STILL : least;
        const double own = work_of(&samples[r], speeds->token_work);
        longest = own * slowness[r] > longest ? own * slowness[r] : longest;
        work += own;
        speed += 1 / slowness[r];
    }
    const double gain = longest - work / speed;
    return gain > least * longest && gain * speeds->unit_ns * REPLAN_STEPS > REPLAN_NS;
}

static void adopt(struct speeds *speeds, const struct change *change)
{
    double fastest = change->slowness[0];

    for (uint32_t r = 1; r < speeds->rank_count; r++) {
        fastest = change->slowness[r] < fastest ? change->slowness[r] : fastest;
    }
    for (uint32_t r = 0; r < speeds->rank_count; r++) {
        const double slow = change->slowness[r] / fastest;
        speeds->changed[r] = change->direction[r];
        speeds->slowness[r] = slow < SPEEDS_SLOWEST ? slow : SPEEDS_SLOWEST;
        speeds->rank_speeds[r] = (uint32_t)(SPEEDS_FULL / speeds->slowness[r] + 0.5);
    }
    speeds->plan_token_work = (int64_t)(speeds->token_work + 0.5);
    speeds->unit_ns *= fastest;
    /* All of these were relative to what was adopted before. */
    speeds->step_count = 0;
    speeds->total_count = 0;
}

bool speeds_observe(struct speeds *speeds, const struct speeds_sample *samples, uint64_t kind)
{
    struct change change;

    if (kind != speeds->kind) {
        speeds->kind = kind;
        speeds->total_count = 0;
    }
    const struct speeds_total usual = middle_half(speeds, samples);
    totals_add(speeds, &usual);
    fit_token_work(speeds);
    fit_unit(speeds);
    ratios_add(speeds, samples, &usual);
    speeds_follow_noise(speeds);
    if (speeds->step_count == 0) {
        return false;
    }
    /* Where tokens are even within some percent, what they are worth matters little. */
    const double known = (double)speeds->plan_token_work;
    const bool is_changed = deviate(speeds, &change) || speeds->token_work > 2 * known ||
                            speeds->token_work < known / 2;
    if (!is_changed || !is_worth_it(speeds, samples, change.slowness)) {
        return false;
    }
    adopt(speeds, &change);
    return true;
}

/* By the newest figures, adopted or not. */
static double slowness_now(const struct speeds *speeds, uint32_t rank)
{
    return speeds->slowness[rank] *
           (speeds->step_count < SETTLED ? 1 : speeds_ratio(speeds, rank, speeds->step_count));
}

double speeds_predict(const struct speeds *speeds, uint32_t rank, int64_t pairs, int64_t tokens)
{
    const struct speeds_sample sample = {.pairs = pairs, .tokens = tokens};

    return speeds->unit_ns * slowness_now(speeds, rank) * work_of(&sample, speeds->token_work);
}

double speeds_of(const struct speeds *speeds, uint32_t rank)
{
    return 1 / slowness_now(speeds, rank);
}
