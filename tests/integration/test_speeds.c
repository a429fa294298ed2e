/*
 * Ranks whose speeds daemons measure: real daemons and workers, whose workers say how long they
 * computed. tests/sim/test_sim_speeds.c has the policy, tests/bench/bench_speeds.c real work.
 */
#include "tests/support/cluster.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <inttypes.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define RANKS 4
#define STEPS 20
#define SLOW 2
#define SLOW_FROM 11
#define JOB_MS 120000

static struct cluster cluster;
static const uint32_t nodes[RANKS] = {0, 0, 1, 1};

struct step {
    double ns[RANKS];
};

static int start(void **state)
{
    const struct cluster_options options = {.nodes = 2, .step_timeout = "60s"};

    (void)state;
    cluster_start(&cluster, &options);
    return 0;
}

static int stop(void **state)
{
    (void)state;
    return cluster_stop(&cluster) == 0 ? 0 : -1;
}

/* Runs all steps; the workers then wait. The digest of the plans, which all ranks have. */
static uint64_t run(const char *placement, const char *slow, struct step *ret_steps)
{
    const char *const argv[] = {"speed_worker", "told", placement, "20", slow, "11", NULL};
    uint64_t first = 0;

    cluster_run(&cluster, placement, argv, RANKS, nodes);
    for (uint32_t r = 0; r < RANKS; r++) {
        uint64_t digest = 0, step, ns;
        int64_t pairs, tokens;
        uint32_t rank;
        assert_true(proc_wait_line(cluster.workers[r], " digest ", NULL, JOB_MS));
        for (const char *at = proc_out(cluster.workers[r]); at != NULL;
             at = strchr(at, '\n') != NULL ? strchr(at, '\n') + 1 : NULL) {
            if (sscanf(at,
                       "step %" SCNu64 " rank %" SCNu32 " pairs %" SCNd64 " tokens %" SCNd64
                       " ns %" SCNu64,
                       &step, &rank, &pairs, &tokens, &ns) == 5) {
                assert_true(step >= 1 && step <= STEPS && rank == r);
                ret_steps[step].ns[r] = (double)ns;
            }
        }
        const char *at = strstr(proc_out(cluster.workers[r]), " digest ");
        assert_int_equal(sscanf(at, " digest %" SCNx64, &digest), 1);
        first = r == 0 ? digest : first;
        assert_int_equal(digest, first);
    }
    return first;
}

static void end(void)
{
    int statuses[RANKS];

    for (uint32_t r = 0; r < RANKS; r++) {
        proc_signal(cluster.workers[r], SIGUSR1);
    }
    assert_true(cluster_wait(&cluster, JOB_MS, statuses));
    for (uint32_t r = 0; r < RANKS; r++) {
        assert_int_equal(statuses[r], 0);
    }
    cluster_clear_workers(&cluster);
}

/* Longest by mean. */
static double imbalance(const double *values)
{
    double longest = 0, sum = 0;

    for (uint32_t r = 0; r < RANKS; r++) {
        longest = values[r] > longest ? values[r] : longest;
        sum += values[r];
    }
    return longest * RANKS / sum;
}

/* The number behind the next @key; *at then stands behind it. */
static double number_of(const char **at, const char *key)
{
    double value = 0;

    *at = strstr(*at, key);
    assert_non_null(*at);
    *at += strlen(key);
    assert_int_equal(sscanf(*at, " %lf", &value), 1);
    return value;
}

/* Of the last step, for each rank: what was expected beside what was measured. */
static void shards_show_both(uint32_t node)
{
    static const char *const args[] = {"shards", "measured", "--json", NULL};
    static const char *const table[] = {"shards", "measured", NULL};
    char *out;

    assert_int_equal(cluster_ctl(&cluster, node, args, &out), 0);
    const char *at = out;
    assert_true(number_of(&at, "\"predicted_step_seconds\":") > 0);
    const double predicted_imbalance = number_of(&at, "\"predicted_imbalance\":");
    assert_true(predicted_imbalance >= 1 && predicted_imbalance < 1.1);
    for (uint32_t r = 0; r < RANKS; r++) {
        const double predicted = number_of(&at, "\"predicted_seconds\":");
        const double measured = number_of(&at, "\"compute_seconds\":");
        const double speed = number_of(&at, "\"speed\":");
        if (!(predicted > 0.85 * measured && predicted < 1.15 * measured)) {
            fail_msg("rank %u: predicted %g s, measured %g s", r, predicted, measured);
        }
        assert_true(r == SLOW ? speed > 0.4 && speed < 0.6 : speed > 0.85 && speed < 1.15);
    }
    free(out);
    assert_int_equal(cluster_ctl(&cluster, node, table, &out), 0);
    assert_non_null(strstr(out, "COMPUTE"));
    assert_non_null(strstr(out, ", predicted "));
    free(out);
}

static void a_slowed_rank_gets_half_the_work_within_five_steps(void **state)
{
    static struct step steps[STEPS + 1];

    (void)state;
    run("measured", "2", steps);
    for (uint32_t s = 1; s <= STEPS; s++) {
        print_message("step %2u: imbalance %.2f\n", s, imbalance(steps[s].ns));
    }
    assert_true(imbalance(steps[SLOW_FROM - 1].ns) < 1.1);
    assert_true(imbalance(steps[SLOW_FROM].ns) > 1.5);
    for (uint32_t s = SLOW_FROM + 5; s <= STEPS; s++) {
        /* It takes twice as long for the same. */
        const double share =
            steps[s].ns[SLOW] / 2 * 3 / (steps[s].ns[0] + steps[s].ns[1] + steps[s].ns[3]);
        assert_true(imbalance(steps[s].ns) < 1.15);
        assert_true(share > 0.4 && share < 0.6);
    }
    for (uint32_t node = 0; node < 2; node++) {
        shards_show_both(node);
    }
    end();
}

/* Speeds are for those who ask for them: else a run that is repeated has the same plans, and bits.
 */
static void a_repeated_run_has_the_same_plans_whatever_the_speeds(void **state)
{
    static struct step steps[STEPS + 1];

    (void)state;
    const uint64_t digest = run("auto", "-1", steps);
    end();
    assert_int_equal(run("auto", "1", steps), digest);
    end();
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_slowed_rank_gets_half_the_work_within_five_steps),
        cmocka_unit_test(a_repeated_run_has_the_same_plans_whatever_the_speeds),
    };

    return cmocka_run_group_tests_name("speeds", tests, start, stop);
}
