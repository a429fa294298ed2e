/*
 * Ranks whose speeds are measured: real plans, simulated time. Each step a batch is placed by what
 * was adopted, every rank takes the time that its work takes on it, with noise, and says so.
 */
#include "daemon/plan/measure/speeds.h"
#include "daemon/plan/planner.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <math.h>
#include <stdio.h>
#include <string.h>

#define RANKS_MOST 64
#define TOKENS_OF_RANK 1024
#define PAIR_NS 0.9
#define TOKEN_NS 700.0

struct world {
    struct speeds speeds;
    double slowness[RANKS_MOST]; /* true */
    double fixed_ns;             /* of each rank in each step, whatever it does */
    double noise;                /* standard deviation of the logarithm of a time */
    uint64_t random;
    uint32_t ranks;
    uint32_t adoptions;
    /* of the last step, without noise */
    double imbalance; /* longest by mean */
    double work[RANKS_MOST];
    double forecast_error; /* of the longest rank's time, with noise */
};

static double random_real(struct world *world)
{
    uint64_t z = (world->random += 0x9e3779b97f4a7c15u);

    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9u;
    z = (z ^ (z >> 27)) * 0x94d049bb133111ebu;
    return ((double)((z ^ (z >> 31)) >> 11) + 0.5) * 0x1p-53;
}

static double random_normal(struct world *world)
{
    const double u = random_real(world), v = random_real(world);

    return sqrt(-2 * log(u)) * cos(2 * 3.14159265358979 * v);
}

static void world_open(struct world *world, uint32_t ranks, double noise, uint64_t seed)
{
    *world = (struct world){.ranks = ranks, .noise = noise, .random = seed};
    for (uint32_t r = 0; r < ranks; r++) {
        world->slowness[r] = 1;
    }
    assert_int_equal(speeds_init(&world->speeds, ranks, 0), 0);
}

/* Sequences of mixed lengths, half of them causal, that are TOKENS_OF_RANK for each rank in all. */
static uint32_t draw_batch(struct world *world, struct seqsync_sequence *sequences)
{
    int64_t left = (int64_t)world->ranks * TOKENS_OF_RANK;
    uint32_t count = 0;

    while (left > 0) {
        const int64_t tokens = (int64_t)(64 * pow(64, random_real(world)));
        sequences[count] = (struct seqsync_sequence){
            .tokens = tokens < left && count < SEQSYNC_SEQUENCES_MAX - 1 ? tokens : left,
            .mask = count % 2 != 0 ? SEQSYNC_MASK_CAUSAL : SEQSYNC_MASK_FULL};
        left -= sequences[count++].tokens;
    }
    return count;
}

static double spread(const double *times, uint32_t ranks)
{
    double longest = 0, sum = 0;

    for (uint32_t r = 0; r < ranks; r++) {
        longest = fmax(longest, times[r]);
        sum += times[r];
    }
    return longest * ranks / sum;
}

/* True if other speeds are adopted after it. */
static bool world_step(struct world *world)
{
    static struct seqsync_sequence sequences[SEQSYNC_SEQUENCES_MAX];
    const struct seqsync_batch batch = {.size = sizeof(batch),
                                        .sequences = sequences,
                                        .sequence_count = draw_batch(world, sequences),
                                        .context_role = SEQSYNC_SHARDED};
    const uint32_t nodes[RANKS_MOST] = {0};
    const struct plan_input input = {.batch = &batch,
                                     .rank_nodes = nodes,
                                     .rank_count = world->ranks,
                                     .node_count = 1,
                                     .rank_speeds = world->speeds.rank_speeds,
                                     .token_work = world->speeds.plan_token_work,
                                     .moves = 3000};
    struct speeds_sample samples[RANKS_MOST];
    double times[RANKS_MOST], forecast = 0, longest = 0;
    struct plan *plan;

    assert_null(plan_input_check(&input));
    assert_int_equal(plan_new(&input, 1, &plan), 0);
    for (uint32_t r = 0; r < world->ranks; r++) {
        const struct plan_part *part = &plan->spaces[SEQSYNC_SPACE_TOKENS].parts[r];
        world->work[r] = PAIR_NS * (double)part->area + TOKEN_NS * (double)part->rows;
        times[r] = world->fixed_ns + world->slowness[r] * world->work[r];
        samples[r] = (struct speeds_sample){
            .pairs = part->area,
            .tokens = part->rows,
            .compute_ns = (uint64_t)(times[r] * exp(world->noise * random_normal(world)))};
        forecast = fmax(forecast, speeds_predict(&world->speeds, r, part->area, part->rows));
        longest = fmax(longest, (double)samples[r].compute_ns);
    }
    world->imbalance = spread(times, world->ranks);
    world->forecast_error = fabs(forecast / longest - 1);
    plan_free(plan);
    const bool adopted = speeds_observe(&world->speeds, samples, 1);
    world->adoptions += adopted;
    return adopted;
}

static void world_run(struct world *world, uint32_t steps)
{
    for (uint32_t i = 0; i < steps; i++) {
        world_step(world);
    }
}

/* Of @rank, by the mean of the others. */
static double share(const struct world *world, uint32_t rank)
{
    double others = 0;

    for (uint32_t r = 0; r < world->ranks; r++) {
        others += r != rank ? world->work[r] : 0;
    }
    return world->work[rank] * (world->ranks - 1) / others;
}

/* Over the last step and the next ones: a batch may not be cut just so. */
static double mean_share(struct world *world, uint32_t rank, uint32_t steps)
{
    double sum = share(world, rank);

    for (uint32_t i = 1; i < steps; i++) {
        world_step(world);
        sum += share(world, rank);
    }
    return sum / steps;
}

/* What a token is worth is learnt once; then equal ranks stay equal, whatever the noise. */
static void noise_changes_nothing(void **state)
{
    static const double noises[] = {0, 0.02, 0.05, 0.1, 0.2};
    static const uint32_t ranks[] = {2, 4, 16, RANKS_MOST};
    struct world world;

    (void)state;
    for (size_t n = 0; n < sizeof(noises) / sizeof(noises[0]); n++) {
        for (size_t r = 0; r < sizeof(ranks) / sizeof(ranks[0]); r++) {
            world_open(&world, ranks[r], noises[n], 17 * n + r);
            const uint32_t steps = ranks[r] < RANKS_MOST ? 200 : 50; /* plans take their time */
            world_run(&world, steps);
            print_message("noise %.2f, %2u ranks: adopted %u times in %u steps\n", noises[n],
                          ranks[r], world.adoptions, steps);
            assert_true(world.adoptions <= 2);
            speeds_deinit(&world.speeds);
        }
    }
}

/* A rank falls to half its speed, and later comes back. */
static void a_change_is_followed_within_five_steps(void **state)
{
    static const uint32_t ranks[] = {2, 4, 16};
    struct world world;

    (void)state;
    for (size_t i = 0; i < sizeof(ranks) / sizeof(ranks[0]); i++) {
        for (uint64_t seed = 1; seed <= 4; seed++) {
            world_open(&world, ranks[i], 0.05, seed);
            world_run(&world, 20 + (uint32_t)seed);
            for (int slow = 1; slow >= 0; slow--) {
                world.slowness[1] = 1 + slow;
                world_run(&world, 5);
                const uint32_t adoptions = world.adoptions;
                world_step(&world);
                if (world.imbalance > 1.15) {
                    fail_msg("%u ranks, seed %d, %s: imbalance %.2f after 5 steps", ranks[i],
                             (int)seed, slow != 0 ? "slowed" : "recovered", world.imbalance);
                }
                const double part = mean_share(&world, 1, 5), due = slow != 0 ? 0.5 : 1;
                /* Of many ranks, one that could do more would change little, and is left alone. */
                if ((part < 0.75 * due && ranks[i] <= 4) || (part > 1.3 * due)) {
                    fail_msg("%u ranks, seed %d, %s: %.2f of others' work after 5 steps", ranks[i],
                             (int)seed, slow != 0 ? "slowed" : "recovered", part);
                }
                world_run(&world, 25);
                assert_true(world.adoptions <= adoptions + 3);
            }
            speeds_deinit(&world.speeds);
        }
    }
}

static void one_slow_step_changes_nothing(void **state)
{
    struct world world;

    (void)state;
    world_open(&world, 4, 0.03, 5);
    world_run(&world, 20);
    const uint32_t adoptions = world.adoptions;
    for (uint32_t i = 0; i < 10; i++) {
        world.slowness[i % 4] = 10;
        world_step(&world);
        world.slowness[i % 4] = 1;
        world_run(&world, 6);
    }
    assert_int_equal(world.adoptions, adoptions);
    speeds_deinit(&world.speeds);
}

/* Time that does not follow the work must not starve a rank that takes longer. */
static void a_fixed_part_does_not_run_away(void **state)
{
    struct world world;

    (void)state;
    world_open(&world, 4, 0.03, 6);
    world.fixed_ns = 3 * (PAIR_NS * TOKENS_OF_RANK + TOKEN_NS) * TOKENS_OF_RANK;
    world.slowness[2] = 1.6;
    world_run(&world, 60);
    const uint32_t adoptions = world.adoptions;
    world_run(&world, 100);
    assert_true(world.adoptions <= adoptions + 1);
    assert_true(world.imbalance < 1.15);
    assert_true(share(&world, 2) > 0.5);
    speeds_deinit(&world.speeds);
}

static void times_are_predicted(void **state)
{
    struct world world;
    uint32_t off = 0;

    (void)state;
    world_open(&world, 4, 0.03, 7);
    world.slowness[3] = 2;
    assert_true(speeds_predict(&world.speeds, 0, 1000, 10) == 0);
    world_run(&world, 15);
    for (uint32_t i = 0; i < 100; i++) {
        world_step(&world);
        off += world.forecast_error > 0.15;
    }
    assert_true(off <= 3);
    speeds_deinit(&world.speeds);
}

static void all_nodes_adopt_the_same(void **state)
{
    struct world one, other;

    (void)state;
    world_open(&one, 16, 0.1, 8);
    world_open(&other, 16, 0.1, 8);
    one.slowness[5] = other.slowness[5] = 3;
    for (uint32_t i = 0; i < 30; i++) {
        assert_int_equal(world_step(&one), world_step(&other));
        assert_memory_equal(one.speeds.rank_speeds, other.speeds.rank_speeds,
                            16 * sizeof(uint32_t));
        assert_int_equal(one.speeds.plan_token_work, other.speeds.plan_token_work);
    }
    assert_true(one.adoptions > 0);
    speeds_deinit(&one.speeds);
    speeds_deinit(&other.speeds);
}

/* A rank may hold nothing, and times may not be given. */
static void what_says_nothing_is_passed_over(void **state)
{
    const struct speeds_sample idle[2] = {{0}, {0}};
    struct speeds_sample samples[2] = {{.pairs = 100, .tokens = 10, .compute_ns = 1000000}, {0}};
    struct speeds speeds;

    (void)state;
    assert_int_equal(speeds_init(&speeds, 2, 0), 0);
    for (uint32_t i = 0; i < 20; i++) {
        assert_false(speeds_observe(&speeds, i % 2 != 0 ? idle : samples, 1));
    }
    assert_int_equal(speeds.rank_speeds[0], SPEEDS_FULL);
    assert_int_equal(speeds.rank_speeds[1], SPEEDS_FULL);
    samples[1] = (struct speeds_sample){.pairs = INT64_MAX, .tokens = 1, .compute_ns = UINT64_MAX};
    for (uint32_t i = 0; i < 20; i++) {
        speeds_observe(&speeds, samples, 1);
        for (uint32_t r = 0; r < 2; r++) {
            assert_in_range(speeds.rank_speeds[r], 1, PLAN_SPEED_MAX);
        }
        assert_in_range(speeds.plan_token_work, 0, PLAN_TOKEN_WORK_MAX);
    }
    speeds_deinit(&speeds);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(noise_changes_nothing),
        cmocka_unit_test(a_change_is_followed_within_five_steps),
        cmocka_unit_test(one_slow_step_changes_nothing),
        cmocka_unit_test(a_fixed_part_does_not_run_away),
        cmocka_unit_test(times_are_predicted),
        cmocka_unit_test(all_nodes_adopt_the_same),
        cmocka_unit_test(what_says_nothing_is_passed_over),
    };

    return cmocka_run_group_tests_name("speeds", tests, NULL, NULL);
}
