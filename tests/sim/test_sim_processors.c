/*
 * Measured speeds where four ranks share two processors, as on the machine that the benchmarks run
 * on: real plans, and processors in simulated time. Each runs its ranks in turns, and takes one
 * from the other only when it has nothing to do. That is where most noise of real steps comes from:
 * with three ranks on one processor, the fourth is done in half of the time, and the others take
 * longer. Other programs want a processor now and then, too.
 *
 * A slowed rank is stopped for half of the time, as tests/bench/bench_speeds.c does it.
 */
#include "daemon/plan/measure/forecast.h"
#include "daemon/plan/planner.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define RANKS 4
#define PROCESSORS 2
#define TOKENS 3000
#define BATCHES 3
#define DOCUMENTS_MAX 400

/* Milliseconds of a processor, in steps as long as speed_worker's. What is not computed in matrix
 * products takes longer than is registered. */
#define PAIR_MS 0.00019
#define TOKEN_MS 0.075
#define KNOWN_TOKEN_WORK 150 /* pairs; by what is registered */
#define BESIDE_MS 6.0        /* for what comes after computing */

#define EQUAL_SEEDS 30
#define EQUAL_STEPS 100
#define SLOW_SEEDS 200
#define SLOW 2 /* rank */
#define STEPS_MOST 40

#define TICK_MS 0.5
#define TURN_MS 10.0       /* that a slowed rank is stopped, and goes on */
#define THREE_AND_ONE 0.22 /* of steps begin with three ranks on one processor */
#define INTRUSION 0.15     /* of steps have another program on a processor */
#define INTRUSION_MS 80.0  /* at most */
#define VARIATION 0.02     /* of a rank's work */

struct world {
    struct speeds speeds;
    struct forecast forecast;
    uint64_t random;
    int slowed; /* rank, -1 = none */
    uint32_t step;
    uint32_t adoptions;
    /* of the last step */
    double ms[RANKS];
    double work_ms[RANKS];
    double step_ms;
    double forecast_ms;
};

static double random_real(struct world *world)
{
    uint64_t z = (world->random += 0x9e3779b97f4a7c15u);

    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9u;
    z = (z ^ (z >> 27)) * 0x94d049bb133111ebu;
    return ((double)((z ^ (z >> 31)) >> 11) + 0.5) * 0x1p-53;
}

static void world_open(struct world *world, uint64_t seed)
{
    *world = (struct world){.random = seed * 1000003, .slowed = -1};
    assert_int_equal(speeds_init(&world->speeds, RANKS, KNOWN_TOKEN_WORK), 0);
}

/* Packed documents from 16 to 1000 tokens, most of them short; three batches in turns. */
static uint32_t draw_batch(uint32_t number, struct seqsync_sequence *sequences)
{
    struct world draw = {.random = number % BATCHES};
    int64_t left = TOKENS;
    uint32_t count = 0;

    while (left > 0) {
        const int64_t tokens =
            (int64_t)(16 << (int)(6 * random_real(&draw))) + (int64_t)(488 * random_real(&draw));
        sequences[count] = (struct seqsync_sequence){
            .tokens = tokens < left && count < DOCUMENTS_MAX - 1 ? tokens : left,
            .mask = SEQSYNC_MASK_CAUSAL};
        left -= sequences[count++].tokens;
    }
    return count;
}

/* ---- the machine ---- */

struct task {
    double left_ms;
    double end_ms;
    uint32_t processor;
    bool runs;
};

/* Who has nothing to do takes from who has two or more. */
static void pull(struct task *tasks, uint32_t count, uint32_t *load)
{
    for (uint32_t p = 0; p < PROCESSORS; p++) {
        for (uint32_t t = 0; t < count && load[p] == 0; t++) {
            if (tasks[t].runs && load[tasks[t].processor] > 1) {
                load[tasks[t].processor]--;
                tasks[t].processor = p;
                load[p]++;
            }
        }
    }
}

/* Until all ranks are done; the last task is another program. */
static void run_tasks(struct world *world, struct task tasks[RANKS + 1])
{
    const double phase = 2 * TURN_MS * random_real(world);
    uint32_t left = RANKS;

    for (double now = 0; left > 0; now += TICK_MS) {
        const bool is_stopped = fmod(now + phase, 2 * TURN_MS) < TURN_MS;
        uint32_t load[PROCESSORS] = {0};
        for (uint32_t t = 0; t <= RANKS; t++) {
            tasks[t].runs = tasks[t].left_ms > 0 && !((int)t == world->slowed && is_stopped);
            load[tasks[t].processor] += tasks[t].runs;
        }
        pull(tasks, RANKS + 1, load);
        for (uint32_t t = 0; t <= RANKS; t++) {
            if (tasks[t].runs) {
                tasks[t].left_ms -= TICK_MS / load[tasks[t].processor];
                tasks[t].end_ms = now + TICK_MS;
                left -= t < RANKS && tasks[t].left_ms <= 0;
            }
        }
    }
}

static void compute(struct world *world)
{
    const uint32_t alone = random_real(world) < THREE_AND_ONE ? 1 : 2;
    const uint32_t first = (uint32_t)(RANKS * random_real(world));
    const uint32_t second = 1 + (uint32_t)((RANKS - 1) * random_real(world));
    struct task tasks[RANKS + 1] = {0};

    for (uint32_t r = 0; r < RANKS; r++) {
        tasks[r].left_ms = world->work_ms[r] * (1 + VARIATION * (2 * random_real(world) - 1));
    }
    tasks[first].processor = 1;
    tasks[(first + second) % RANKS].processor = alone == 1 ? 0 : 1;
    tasks[RANKS].left_ms = random_real(world) < INTRUSION ? INTRUSION_MS * random_real(world) : 0;
    run_tasks(world, tasks);
    world->step_ms = 0;
    for (uint32_t r = 0; r < RANKS; r++) {
        world->ms[r] = tasks[r].end_ms;
        world->step_ms = fmax(world->step_ms, tasks[r].end_ms);
    }
    world->step_ms += BESIDE_MS * (0.5 + random_real(world));
}

static void world_step(struct world *world)
{
    struct seqsync_sequence sequences[DOCUMENTS_MAX];
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = sequences,
                                        .sequence_count = draw_batch(world->step, sequences),
                                        .context_role = SEQSYNC_SHARDED};
    const uint32_t nodes[RANKS] = {0};
    const struct plan_input input = {.batch = &batch,
                                     .rank_nodes = nodes,
                                     .rank_count = RANKS,
                                     .node_count = 1,
                                     .rank_speeds = world->speeds.rank_speeds,
                                     .token_work = world->speeds.plan_token_work,
                                     .moves = 3000};
    struct speeds_sample samples[RANKS];
    struct plan *plan;

    assert_int_equal(plan_new(&input, 1, &plan), 0);
    for (uint32_t r = 0; r < RANKS; r++) {
        const struct plan_part *part = &plan->spaces[SEQSYNC_SPACE_TOKENS].parts[r];
        samples[r] = (struct speeds_sample){.pairs = part->area, .tokens = part->rows};
        world->work_ms[r] = PAIR_MS * (double)part->area + TOKEN_MS * (double)part->rows;
    }
    plan_free(plan);
    world->forecast_ms = 1e-6 * forecast_step(&world->forecast, &world->speeds, samples);
    compute(world);
    for (uint32_t r = 0; r < RANKS; r++) {
        samples[r].compute_ns = (uint64_t)(1e6 * world->ms[r]);
    }
    world->adoptions += speeds_observe(&world->speeds, samples, 1);
    forecast_observe(&world->forecast, &world->speeds, samples, (uint64_t)(1e6 * world->step_ms));
    world->step++;
}

static double by_mean(const double *values, uint32_t rank)
{
    double sum = 0;

    for (uint32_t r = 0; r < RANKS; r++) {
        sum += values[r];
    }
    return values[rank] * RANKS / sum;
}

static double imbalance(const double *values)
{
    double most = 0;

    for (uint32_t r = 0; r < RANKS; r++) {
        most = fmax(most, by_mean(values, r));
    }
    return most;
}

/* In a thousand steps placements change once at most; work stays even, and steps are foretold. */
static void equal_ranks_stay_equal(void **state)
{
    uint32_t adoptions = 0, uneven = 0, misjudged = 0;
    struct world world;

    (void)state;
    for (uint64_t seed = 1; seed <= EQUAL_SEEDS; seed++) {
        world_open(&world, seed);
        for (uint32_t step = 1; step <= EQUAL_STEPS; step++) {
            world_step(&world);
            uneven += imbalance(world.work_ms) > 1.10;
            misjudged += step > 5 && fabs(world.forecast_ms / world.step_ms - 1) > 0.15;
        }
        adoptions += world.adoptions;
        speeds_deinit(&world.speeds);
    }
    const uint32_t steps = EQUAL_SEEDS * EQUAL_STEPS;
    print_message("%u steps: %u adoptions, %u uneven, forecasts of %u off by more than 15 %%\n",
                  steps, adoptions, uneven, misjudged);
    assert_true(adoptions <= steps / 1000);
    assert_true(uneven <= steps / 100);
    assert_true(misjudged <= steps / 10);
}

/* Steps from now on until @is_over holds for two of the next three. */
static uint32_t steps_until(struct world *world, bool (*is_over)(const struct world *world))
{
    bool last[3] = {false, false, false};
    uint32_t step = 0;

    do {
        world_step(world);
        last[step++ % 3] = is_over(world);
    } while (step < 3 || (last[0] + last[1] + last[2] < 2 && step < STEPS_MOST));
    return step - 3;
}

static bool is_done_with_others(const struct world *world)
{
    return by_mean(world->ms, SLOW) <= 1.15;
}

static bool has_its_share(const struct world *world)
{
    return imbalance(world->work_ms) <= 1.15;
}

/* As the benchmark counts them; and a rank that recovers gets its work back. */
static void a_slowed_rank_is_relieved_within_five_steps(void **state)
{
    uint32_t slowed[STEPS_MOST] = {0}, recovered[STEPS_MOST] = {0}, late = 0, left = 0;
    struct world world;

    (void)state;
    for (uint64_t seed = 1; seed <= SLOW_SEEDS; seed++) {
        world_open(&world, seed);
        for (uint32_t i = 0; i < 11 + seed % BATCHES; i++) {
            world_step(&world);
        }
        world.slowed = SLOW;
        const uint32_t steps = steps_until(&world, is_done_with_others);
        slowed[steps]++;
        late += steps > 5;
        for (uint32_t i = 0; i < 10; i++) {
            world_step(&world);
        }
        world.slowed = -1;
        const uint32_t more = steps_until(&world, has_its_share);
        recovered[more]++;
        left += more > 10;
        speeds_deinit(&world.speeds);
    }
    for (uint32_t i = 0; i < STEPS_MOST; i++) {
        if (slowed[i] + recovered[i] > 0) {
            print_message("%2u steps: slowed %u, recovered %u\n", i, slowed[i], recovered[i]);
        }
    }
    /* Of 600 seeds 11 are late, by a step or two, and 47 left: to believe in less made ranks change
     * that had not. */
    assert_true(late <= SLOW_SEEDS * 4 / 100);
    /* What a rank could do more costs a fourth as much as what it cannot do. */
    assert_true(left <= SLOW_SEEDS * 12 / 100);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(equal_ranks_stay_equal),
        cmocka_unit_test(a_slowed_rank_is_relieved_within_five_steps),
    };

    return cmocka_run_group_tests_name("processors", tests, NULL, NULL);
}
