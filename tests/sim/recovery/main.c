/*
 * Runs an elastic job under seeded faults, under a kill at each event of four windows, and in
 * directed scenarios; then checks that the job splits without the fencing rule or the term.
 *
 * The engines are real, and the workers, etcd and the time are simulated. The faults kill and stop
 * processes, cut links, and make the store slow or unreachable. Every run must end with the state
 * of an undisturbed one, and at most one side of a partition may train.
 *
 * usage: sim_recovery [--seeds N] [--stride N] [--json] [--trace RUN]
 *
 * --stride N takes every N-th kill. --trace prints the log of one run, named as in a failure.
 */
#include "tests/sim/recovery/world.h"
#include "tests/support/bench.h"

#include <malloc.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define COUNT(array) (sizeof(array) / sizeof((array)[0]))

struct tally {
    uint32_t runs;
    uint32_t violations;
    uint32_t splits;
    uint32_t generations;
    uint32_t stranded;
    uint32_t rolled_back;
};

static const char *traced;

static void run(struct scenario scenario, const char *name, struct tally *tally)
{
    if (traced != NULL && (strcmp(traced, name) != 0 || scenario.mutation != INTACT)) {
        return;
    }
    scenario.trace = traced != NULL;
    const struct outcome outcome = world_run(&scenario);
    if (outcome.violations != 0 && scenario.mutation == INTACT) {
        (void)fprintf(stderr, "%s: %s\n", name, outcome.text);
    }
    tally->runs++;
    tally->violations += outcome.violations != 0;
    tally->splits += (outcome.violations & SPLIT) != 0;
    tally->generations += outcome.generations;
    tally->stranded += outcome.stranded;
    tally->rolled_back += outcome.rolled_back;
}

/* ---- seeds ---- */

static struct fault random_fault(const struct scenario *scenario, uint64_t *random, uint32_t at_ms)
{
    struct fault fault = {.at_ms = at_ms};

    do {
        fault.kind = draw(random, scenario->has_store ? FAULT_KINDS_N : STORE_CUT);
    } while (fault.kind == CANCEL && draw(random, 8) != 0);
    const bool mask = fault.kind == PARTITION || fault.kind == STORE_CUT;
    fault.a = mask ? 1 + draw(random, (1U << scenario->nodes) - 1)
                   : draw(random, fault.kind <= STOP_WORKER ? scenario->seats : scenario->nodes);
    fault.b = draw(random, scenario->nodes);
    fault.for_ms = draw(random, draw(random, 3) == 0 ? 300 : 8000);
    return fault;
}

static struct scenario random_scenario(uint64_t seed)
{
    uint64_t random = mix(~seed);
    struct scenario scenario = {
        .seed = seed, .has_store = seed % 4 != 0, .steps = 25, .step_timeout_ms = 4000};

    scenario.nodes = 2 + draw(&random, NODES_MAX - 1);
    scenario.seats = 2 + draw(&random, SEATS_MAX - 1);
    scenario.per_node = 1 + draw(&random, 2);
    scenario.min_ranks = 1 + draw(&random, draw(&random, 2) == 0 ? 2 : scenario.seats);
    const uint32_t count = 1 + draw(&random, FAULTS_MAX - 2);
    for (uint32_t at_ms = draw(&random, 2000); scenario.fault_count < count && at_ms < 25000;) {
        const struct fault fault = random_fault(&scenario, &random, at_ms);
        scenario.faults[scenario.fault_count++] = fault;
        if (fault.kind == PARTITION && scenario.has_store && draw(&random, 2) == 0) {
            /* The store is on one side. */
            scenario.faults[scenario.fault_count] = fault;
            scenario.faults[scenario.fault_count++].kind = STORE_CUT;
        }
        at_ms += draw(&random, draw(&random, 3) == 0 ? 30 : 3000);
    }
    return scenario;
}

static struct tally run_seeds(uint32_t seeds)
{
    struct tally tally = {0};
    char name[32];

    for (uint32_t seed = 1; seed <= seeds; seed++) {
        struct scenario scenario = random_scenario(seed);
        (void)snprintf(name, sizeof(name), "seed-%u", seed);
        run(scenario, name, &tally);
    }
    return tally;
}

/* ---- a fault at each event ---- */

/* Seat 3 is replaced after the second commit, which causes a rendezvous and a state transfer. */
static struct scenario windows_scenario(uint32_t variant)
{
    return (struct scenario){.seed = variant,
                             .has_store = variant % 2 != 0,
                             .nodes = 3,
                             .seats = 6,
                             .per_node = 2,
                             .min_ranks = variant / 2 != 0 ? 6 : 3,
                             .steps = 6,
                             .step_timeout_ms = 4000,
                             .fault_count = 1,
                             .faults = {{1000, KILL_WORKER, 3, 0, 100}}};
}

/* Kills each worker and each daemon, or cancels the job, after each event of a window. */
static struct tally run_window(enum window window, bool cancel, uint32_t stride)
{
    struct tally tally = {0};
    uint32_t number = 0;
    char name[64];

    for (uint32_t variant = 0; variant < 4; variant++) {
        struct scenario scenario = windows_scenario(variant);
        const struct outcome base = world_run(&scenario);
        const uint32_t victims = cancel ? 1 : scenario.seats + scenario.nodes;
        if (base.violations != 0 || base.record_left || base.windows[window].first == 0) {
            (void)fprintf(stderr, "variant %u fails, keeps its record or has no window %u: %s\n",
                          variant, window, base.text);
            tally.violations++;
            continue;
        }
        for (uint64_t at = base.windows[window].first; at <= base.windows[window].last; at++) {
            for (uint32_t victim = 0; victim < victims; victim++) {
                const bool worker = victim < scenario.seats;
                scenario.at_event = at;
                scenario.event_fault =
                    (struct fault){.kind = cancel   ? CANCEL
                                           : worker ? KILL_WORKER
                                                    : KILL_DAEMON,
                                   .a = worker ? victim : victim - scenario.seats,
                                   .for_ms = cancel        ? 0
                                             : at % 2 == 0 ? 100
                                                           : 5000};
                (void)snprintf(name, sizeof(name), "%s-%u-%llu-%u", cancel ? "cancel" : "kill",
                               variant, (unsigned long long)at, victim);
                if (number++ % stride == 0) {
                    run(scenario, name, &tally);
                }
            }
        }
    }
    return tally;
}

/* ---- directed scenarios: seats 0 and 1 are on node 0, the first coordinator; 2 and 3 on node 1 */

static const struct {
    const char *name;
    struct fault faults[10];
} directed[] = {
    /* Node 1 takes over, and trains on its side. */
    {"partition",
     {{1000, STORE_CUT, 1, 0, 6000},
      {1000, PARTITION, 1, 0, 12000},
      {7000, STORE_CUT, 2, 0, 6000},
      {7000, STORE_EXPIRE, 0, 0, 1}}},
    /* Node 0 does not know that it is deposed, and holds joins of seats that train under node 1. */
    {"deposed",
     {{1000, STORE_CUT, 1, 0, 3600},
      {1000, STORE_LATE_POLL, 0, 0, 12000},
      {1000, KILL_WORKER, 1, 0, 100},
      {1050, CUT, 0, 1, 12000},
      {3900, CUT, 1, 0, 9000}}},
    /* Likewise, but node 0 is elected again without having seen the term of node 1. */
    {"elected-again",
     {{1000, STORE_CUT, 1, 0, 3700},
      {1000, KILL_WORKER, 1, 0, 100},
      {1050, CUT, 0, 1, 12000},
      {3900, CUT, 1, 0, 9000},
      {4600, STORE_CUT, 2, 0, 9000},
      {4600, STORE_EXPIRE, 0, 0, 1}}},
    /* Likewise, but those joins reach node 0 only in its second term. */
    {"late-joins",
     {{1000, STORE_CUT, 1, 0, 3700},
      {1000, CUT, 1, 0, 5000},
      {1000, KILL_WORKER, 1, 0, 100},
      {1050, CUT, 0, 1, 12000},
      {4600, STORE_CUT, 2, 0, 9000},
      {4600, STORE_EXPIRE, 0, 0, 1}}},
    /* Node 1 hears of a generation of node 0 only after it has formed a later one itself. */
    {"late-announcement",
     {{1000, STORE_CUT, 1, 0, 50},
      {1000, KILL_WORKER, 1, 0, 100},
      {1050, CUT, 0, 1, 7000},
      {2000, STORE_CUT, 1, 0, 3100},
      {5000, STORE_CUT, 2, 0, 1000},
      {5000, STORE_EXPIRE, 0, 0, 1}}},
};

static struct tally run_directed(enum mutation mutation)
{
    struct tally tally = {0};

    for (size_t i = 0; i < COUNT(directed); i++) {
        struct scenario scenario = {.has_store = true,
                                    .nodes = 2,
                                    .seats = 4,
                                    .per_node = 2,
                                    .min_ranks = 2,
                                    .steps = 60,
                                    .step_timeout_ms = 20000,
                                    .mutation = mutation};
        for (const struct fault *fault = directed[i].faults; fault->at_ms != 0; fault++) {
            scenario.faults[scenario.fault_count++] = *fault;
        }
        run(scenario, directed[i].name, &tally);
    }
    return tally;
}

/* ---- the report ---- */

static void add(struct bench_report *report, const char *name, const char *what, double value,
                enum bench_target target)
{
    char full[64];

    (void)snprintf(full, sizeof(full), "%s_%s", name, what);
    bench_report_add(report, full, "count", &value, 1, target, target == BENCH_AT_LEAST ? 1 : 0);
}

static void add_tally(struct bench_report *report, const char *name, struct tally tally)
{
    add(report, name, "runs", tally.runs, BENCH_AT_LEAST);
    add(report, name, "violations", tally.violations, BENCH_AT_MOST);
}

static bool parse_count(const char *text, uint32_t *ret)
{
    char *end = NULL;
    const long value = strtol(text, &end, 10);

    *ret = (uint32_t)value;
    return *end == '\0' && value >= 1 && value <= INT32_MAX;
}

int main(int argc, char **argv)
{
    static const char *const windows[WINDOWS_N] = {"kill_in_commit", "kill_in_rendezvous",
                                                   "kill_in_transfer", "kill_in_final_step"};
    uint32_t seeds = 3000, stride = 1;
    bool json = false, valid = true;

    for (int i = 1; i < argc && valid; i++) {
        if (strcmp(argv[i], "--json") == 0) {
            json = true;
        } else if (strcmp(argv[i], "--trace") == 0 && i + 1 < argc) {
            traced = argv[++i];
        } else if (strcmp(argv[i], "--seeds") == 0 && i + 1 < argc) {
            valid = parse_count(argv[++i], &seeds);
        } else {
            valid =
                strcmp(argv[i], "--stride") == 0 && i + 1 < argc && parse_count(argv[++i], &stride);
        }
    }
    if (!valid) {
        (void)fprintf(stderr, "usage: %s [--seeds N] [--stride N] [--json] [--trace RUN]\n",
                      argv[0]);
        return 2;
    }
#ifdef M_MMAP_MAX
    /* Engines are large, and mapping each anew would take most of the time. */
    (void)mallopt(M_MMAP_MAX, 0);
    (void)mallopt(M_TRIM_THRESHOLD, INT32_MAX);
#endif

    struct bench_report *report = bench_report_new();
    const struct tally seeded = run_seeds(seeds);
    add_tally(report, "seeds", seeded);
    add(report, "seeds", "generations", seeded.generations, BENCH_NO_TARGET);
    add(report, "seeds", "with_rollback", seeded.rolled_back, BENCH_NO_TARGET);
    add(report, "seeds", "with_worker_missing_end", seeded.stranded, BENCH_NO_TARGET);
    for (uint32_t window = 0; window < WINDOWS_N; window++) {
        add_tally(report, windows[window], run_window(window, /* cancel= */ false, stride));
    }
    add_tally(report, "cancel_in_rendezvous",
              run_window(WINDOW_RENDEZVOUS, /* cancel= */ true, (stride + 3) / 4));
    add_tally(report, "directed", run_directed(INTACT));
    add(report, "no_fencing", "splits", run_directed(NO_FENCING).splits, BENCH_AT_LEAST);
    add(report, "no_term", "splits", run_directed(NO_TERM).splits, BENCH_AT_LEAST);
    const bool ok = traced != NULL || bench_report_print(report, json);
    (void)bench_report_free(report);
    return ok ? 0 : 1;
}
