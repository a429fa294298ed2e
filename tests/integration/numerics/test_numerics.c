/*
 * Invariant 2 for real: whatever the number of ranks and nodes, lengths, masks and heads, what the
 * ranks hold together is what one process would compute. numerics_worker does the comparing. Random
 * batches here; test_numerics_table has the long ones, and all numbers of ranks and nodes.
 */
#include "tests/integration/numerics/numerics_jobs.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <stdio.h>

static struct cluster cluster;

static int start(void **state, uint32_t nodes)
{
    const struct cluster_options options = {.nodes = nodes, .step_timeout = NUMERICS_STEP_TIMEOUT};

    (void)state;
    cluster_start(&cluster, &options);
    return 0;
}

static int start_1(void **state)
{
    return start(state, 1);
}

static int start_2(void **state)
{
    return start(state, 2);
}

static int start_3(void **state)
{
    return start(state, 3);
}

static int stop(void **state)
{
    (void)state;
    return cluster_stop(&cluster) == 0 ? 0 : -1;
}

static void run(uint32_t ranks, uint64_t first_seed, uint64_t count, uint32_t tokens_max,
                const char *loss_mask)
{
    char texts[3][32], job[64];

    snprintf(texts[0], sizeof(texts[0]), "%llu", (unsigned long long)first_seed);
    snprintf(texts[1], sizeof(texts[1]), "%llu", (unsigned long long)count);
    snprintf(texts[2], sizeof(texts[2]), "%u", tokens_max);
    snprintf(job, sizeof(job), "numerics-%u-%u", ranks, tokens_max);
    const char *const argv[] = {"numerics_worker", texts[0], texts[1], texts[2], loss_mask, NULL};
    numerics_start(&cluster, job, argv, ranks);
    numerics_expect_success(&cluster, ranks);
}

static const uint32_t rank_counts[] = {1, 2, 3, 4, 5, 7, 8};

static void every_rank_count_gives_the_numbers_of_one_process(void **state)
{
    (void)state;
    for (size_t i = 0; i < sizeof(rank_counts) / sizeof(rank_counts[0]); i++) {
        run(rank_counts[i], 1000 * cluster.nodes + 100 * i, 16, 150, NULL);
    }
}

static void case_s1_one_valid_token_gives_the_same_gradient_on_every_rank_count(void **state)
{
    (void)state;
    run(2, 40, 3, 60, "one");
    run(4, 40, 3, 60, "one");
}

static void case_s2_no_valid_token_gives_zeros_and_not_nan(void **state)
{
    (void)state;
    run(2, 40, 3, 60, "none");
    run(5, 40, 3, 60, "none");
}

/* Fewer tokens than ranks, lengths that nothing divides: some ranks hold nothing and take part. */
static void case_s43_sequences_shorter_than_the_ranks_keep_the_numbers(void **state)
{
    (void)state;
    run(8, 60, 8, 5, NULL);
    run(7, 70, 8, 1, NULL);
}

/* Long enough for shards of several blocks, with lengths that nothing divides. */
static void longer_sequences_keep_the_numbers_on_every_rank_count(void **state)
{
    (void)state;
    for (size_t i = 0; i < sizeof(rank_counts) / sizeof(rank_counts[0]); i++) {
        run(rank_counts[i], 300 + i, 1, 617, NULL);
    }
}

int main(int argc, char **argv)
{
    const struct CMUnitTest one[] = {
        cmocka_unit_test(every_rank_count_gives_the_numbers_of_one_process),
        cmocka_unit_test(longer_sequences_keep_the_numbers_on_every_rank_count)};
    const struct CMUnitTest two[] = {
        cmocka_unit_test(every_rank_count_gives_the_numbers_of_one_process),
        cmocka_unit_test(case_s1_one_valid_token_gives_the_same_gradient_on_every_rank_count),
        cmocka_unit_test(case_s2_no_valid_token_gives_zeros_and_not_nan),
        cmocka_unit_test(case_s43_sequences_shorter_than_the_ranks_keep_the_numbers),
        cmocka_unit_test(longer_sequences_keep_the_numbers_on_every_rank_count)};
    const struct CMUnitTest three[] = {
        cmocka_unit_test(every_rank_count_gives_the_numbers_of_one_process),
        cmocka_unit_test(longer_sequences_keep_the_numbers_on_every_rank_count)};

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("one node", one, start_1, stop) +
           cmocka_run_group_tests_name("two nodes", two, start_2, stop) +
           cmocka_run_group_tests_name("three nodes", three, start_3, stop);
}
