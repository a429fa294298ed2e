#include "tests/bench/bench_speeds.h"

#include <inttypes.h>
#include <math.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "tests/support/cluster.h"

#define RANKS 4
#define ROUNDS 6
#define STEPS 14
#define FIRST_STEP 6 /* that counts */
#define SLOWED_ROUNDS 3
#define SLOWED_STEPS 24
#define SLOW_FROM 12
#define SLOW_RANK 2
#define EVEN 1.15
#define RUN_TIMEOUT_MS 300000
#define TURN_MS 10

static struct cluster cluster;
static const uint32_t nodes[RANKS];

static void give_up(const char *what)
{
    (void)fprintf(stderr, "bench_speeds: %s\n", what);
    (void)cluster_stop(&cluster);
    exit(EXIT_FAILURE);
}

static void start(const char *placement, const char *steps)
{
    const char *const argv[] = {"speed_worker", "real", placement, steps, NULL};

    cluster_run(&cluster, placement, argv, RANKS, nodes);
}

static void end(void)
{
    int statuses[RANKS];

    for (uint32_t r = 0; r < RANKS; r++) {
        proc_signal(cluster.workers[r], SIGUSR1);
    }
    if (!cluster_wait(&cluster, RUN_TIMEOUT_MS, statuses)) {
        give_up("a worker does not end");
    }
    cluster_clear_workers(&cluster);
}

struct done {
    double pairs;
    double tokens;
    double ns;
    double cpu_ns;
    double predicted_ns; /* of the step */
    double took_ns;
};

/* What @rank did in @step; ns is 0 if it has not said yet. */
static struct done done_of(uint32_t rank, uint32_t step)
{
    struct done done = {0};
    char key[64];

    (void)snprintf(key, sizeof(key), "step %" PRIu32 " rank %" PRIu32 " ", step, rank);
    const char *at = strstr(proc_out(cluster.workers[rank]), key);
    if (at == NULL || strchr(at, '\n') == NULL ||
        sscanf(at + strlen(key), "pairs %lf tokens %lf ns %lf cpu %lf predicted %lf took %lf",
               &done.pairs, &done.tokens, &done.ns, &done.cpu_ns, &done.predicted_ns,
               &done.took_ns) != 6) {
        return (struct done){0};
    }
    return done;
}

/* Of all ranks: the longest by the mean. */
static double imbalance(uint32_t step, bool by_clock)
{
    double longest = 0, sum = 0;

    for (uint32_t r = 0; r < RANKS; r++) {
        const struct done done = done_of(r, step);
        const double ns = by_clock ? done.ns : done.cpu_ns;
        longest = fmax(longest, ns);
        sum += ns;
    }
    return longest * RANKS / sum;
}

static void wait_for_all(void)
{
    for (uint32_t r = 0; r < RANKS; r++) {
        if (!proc_wait_line(cluster.workers[r], " digest ", NULL, RUN_TIMEOUT_MS)) {
            give_up("a worker does not get to its last step");
        }
    }
}

static void bench_forecasts(struct bench_report *report)
{
    static const char *const placements[] = {"measured", "auto"};
    double errors[2][ROUNDS * STEPS], uneven[2][ROUNDS * STEPS], by_clock[2][ROUNDS * STEPS];
    size_t count[2] = {0, 0};
    char name[64];

    for (int round = 0; round < ROUNDS; round++) {
        for (int p = 0; p < 2; p++) {
            start(placements[p], "14");
            wait_for_all();
            for (uint32_t step = FIRST_STEP; step <= STEPS; step++) {
                const struct done done = done_of(0, step);
                errors[p][count[p]] = fabs(done.predicted_ns / done.took_ns - 1);
                uneven[p][count[p]] = imbalance(step, /* by_clock= */ false);
                by_clock[p][count[p]++] = imbalance(step, /* by_clock= */ true);
            }
            end();
        }
    }
    for (int p = 0; p < 2; p++) {
        (void)snprintf(name, sizeof(name), "step_forecast_error_%s", placements[p]);
        bench_report_add(report, name, "", errors[p], count[p], BENCH_TIME_AT_MOST, 0.15);
        (void)snprintf(name, sizeof(name), "compute_max_over_mean_%s", placements[p]);
        bench_report_add(report, name, "", uneven[p], count[p], BENCH_TIME_AT_MOST, 1.10);
        (void)snprintf(name, sizeof(name), "clock_max_over_mean_%s", placements[p]);
        bench_report_add(report, name, "", by_clock[p], count[p], BENCH_NO_TARGET, 0);
    }
}

static void turn(int signum)
{
    const uint64_t end = proc_now_ms() + TURN_MS;

    proc_signal(cluster.workers[SLOW_RANK], signum);
    for (uint64_t now = proc_now_ms(); now < end; now = proc_now_ms()) {
        proc_pump((uint32_t)(end - now));
    }
}

/* Stops a rank for half of the time until it has said what the last step took. */
static void slow_down(void)
{
    while (done_of(SLOW_RANK, SLOWED_STEPS).ns <= 0) {
        turn(SIGSTOP);
        turn(SIGCONT);
        if (!proc_is_running(cluster.workers[SLOW_RANK])) {
            give_up("the slowed worker has ended");
        }
    }
}

/* How long the slowed rank takes for its part of the work, by what all ranks take for all of it:
 * the median of some steps. */
static double slowness(uint32_t from, uint32_t end)
{
    double values[SLOWED_STEPS];
    uint32_t count = 0;

    for (uint32_t step = from; step < end; step++) {
        struct done all = {0};
        for (uint32_t r = 0; r < RANKS; r++) {
            const struct done done = done_of(r, step);
            all.tokens += done.tokens;
            all.ns += done.ns;
        }
        const struct done slow = done_of(SLOW_RANK, step);
        const double others = (all.ns - slow.ns) / (all.tokens - slow.tokens);
        values[count++] = slow.ns / slow.tokens / others;
    }
    return bench_median(values, count);
}

/* Time of the slowed rank in a step, by the mean of all. */
static double by_mean(uint32_t step)
{
    double sum = 0;

    for (uint32_t r = 0; r < RANKS; r++) {
        sum += done_of(r, step).ns;
    }
    return done_of(SLOW_RANK, step).ns * RANKS / sum;
}

/* Steps from the first slowed one until the rank is done with the others again. */
static uint32_t steps_slowed(void)
{
    uint32_t step = SLOW_FROM;

    for (; step + 2 <= SLOWED_STEPS; step++) {
        double three[3] = {by_mean(step), by_mean(step + 1), by_mean(step + 2)};
        if (bench_median(three, 3) <= EVEN) {
            break;
        }
    }
    return step - SLOW_FROM;
}

static void bench_slowed(struct bench_report *report)
{
    double steps[SLOWED_ROUNDS], slowed[SLOWED_ROUNDS], after[SLOWED_ROUNDS * SLOWED_STEPS];
    size_t count = 0;
    char key[32];

    (void)snprintf(key, sizeof(key), "step %d rank", SLOW_FROM - 1);
    for (int round = 0; round < SLOWED_ROUNDS; round++) {
        start("measured", "24");
        if (!proc_wait_line(cluster.workers[SLOW_RANK], key, NULL, RUN_TIMEOUT_MS)) {
            give_up("a worker does not get on");
        }
        slow_down();
        wait_for_all();
        steps[round] = steps_slowed();
        slowed[round] = slowness(SLOW_FROM, SLOWED_STEPS + 1) / slowness(3, SLOW_FROM);
        for (uint32_t step = SLOW_FROM + 5; step <= SLOWED_STEPS; step++) {
            after[count++] = by_mean(step);
        }
        end();
    }
    bench_report_add(report, "slowed_by", "x", slowed, SLOWED_ROUNDS, BENCH_NO_TARGET, 0);
    bench_report_add(report, "slowed_steps", "", steps, SLOWED_ROUNDS, BENCH_TIME_AT_MOST, 5);
    bench_report_add(report, "slowed_by_mean", "", after, count, BENCH_NO_TARGET, 0);
}

void bench_speeds(struct bench_report *report)
{
    const struct cluster_options options = {.nodes = 1, .step_timeout = "120s"};

    cluster_start(&cluster, &options);
    bench_forecasts(report);
    bench_slowed(report);
    (void)cluster_stop(&cluster);
}
