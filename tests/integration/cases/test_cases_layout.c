/*
 * Cases about indices, layouts and what may be read when, on real daemons and workers. Whatever the
 * number of ranks, numbers are those of the formula by global index.
 */
#include "tests/integration/cases/test_cases_fixture.h"

#include "tests/integration/cases/case_data.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <dirent.h>
#include <seqsync/plan.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define VIDEO 24 /* tokens of 2 frames of 3 x 4 */
#define VIDEOS 2
#define TOKENS (VIDEO * VIDEOS)
#define LAYERS 2

/* A check of what the ranks print for two videos, on every number of ranks and both placements. */
static void check_numbers(void (*check)(const char *text))
{
    for (uint32_t ranks = 1; ranks <= 8; ranks *= 2) {
        char *contiguous = cases_run(ranks, CASE("numbers", "lengths=24,24"));
        char *zigzag = cases_run(ranks, CASE("numbers", "lengths=24,24", "placement=2"));
        check(contiguous);
        check(zigzag);
        free(contiguous);
        free(zigzag);
    }
}

static void check_held(const char *text)
{
    int64_t held[TOKENS];

    for (int i = 0; i < TOKENS; i++) {
        held[i] = 1;
    }
    cases_expect_all(text, "held", held, TOKENS);
}

static void case_s40_each_token_that_went_in_is_held_once(void **state)
{
    (void)state;
    check_numbers(check_held);
}

/* Ids are [3][batch][sequence]: the last axis is the one that is sharded. */
static void check_axes(const char *text)
{
    int64_t ids[3][VIDEOS][VIDEO];

    for (int video = 0; video < VIDEOS; video++) {
        for (int i = 0; i < VIDEO; i++) {
            ids[0][video][i] = i / 12;
            ids[1][video][i] = i / 4 % 3;
            ids[2][video][i] = i % 4;
        }
    }
    cases_expect_all(text, "axes", &ids[0][0][0], (int64_t)3 * TOKENS);
}

static void case_s48_positions_of_three_axes_are_sharded_along_the_sequence(void **state)
{
    (void)state;
    check_numbers(check_axes);
}

static void check_positions(const char *text)
{
    int64_t position[TOKENS], sequence[TOKENS];

    for (int i = 0; i < TOKENS; i++) {
        position[i] = i % VIDEO;
        sequence[i] = i / VIDEO;
    }
    cases_expect_all(text, "position", position, TOKENS);
    cases_expect_all(text, "sequence", sequence, TOKENS);
}

static void case_s49_positions_do_not_start_again_on_every_rank(void **state)
{
    (void)state;
    check_numbers(check_positions);
}

static void check_labels(const char *text)
{
    int64_t label[TOKENS];

    for (int i = 0; i < TOKENS; i++) {
        label[i] = i % VIDEO == VIDEO - 1 ? -1 : i + 1;
    }
    cases_expect_all(text, "label", label, TOKENS);
}

static void case_s51_labels_are_shifted_by_one_and_none_is_dropped(void **state)
{
    (void)state;
    check_numbers(check_labels);
}

/* Forward and recomputed, the mask is that of (seed, layer, global index). */
static void check_dropout(const char *text)
{
    int64_t dropped[LAYERS * TOKENS];

    for (int i = 0; i < LAYERS * TOKENS; i++) {
        dropped[i] =
            (int64_t)(seqsync_random_u64(CASE_SEED, (uint64_t)(CASE_STREAM_DROPOUT + i / TOKENS),
                                         (uint64_t)(i % TOKENS)) >>
                      63);
    }
    cases_expect_all(text, "dropped", dropped, LAYERS * TOKENS);
    cases_expect_all(text, "dropped again", dropped, LAYERS * TOKENS);
}

static void case_s52_dropout_is_the_same_on_any_ranks_and_when_recomputed(void **state)
{
    (void)state;
    check_numbers(check_dropout);
}

static void check_sigma(const char *text)
{
    int64_t sigma[TOKENS];

    for (int i = 0; i < TOKENS; i++) {
        sigma[i] =
            (int64_t)(seqsync_random_u64(CASE_SEED, CASE_STREAM_SIGMA, (uint64_t)(i / VIDEO)) >>
                      32);
    }
    assert_true(sigma[0] != sigma[TOKENS - 1]);
    cases_expect_all(text, "sigma", sigma, TOKENS);
}

static void case_s55_all_ranks_of_a_sample_use_one_sigma(void **state)
{
    (void)state;
    check_numbers(check_sigma);
}

/* More ranks than tokens, and sequences that are cut into pairs of chunks: rank after rank is no
 * order then. */
static void rows_come_back_in_the_order_of_the_caller(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= 8; ranks++) {
        free(cases_run(ranks, CASE("order", "lengths=3")));
        char *text = cases_run(ranks, CASE("order", "lengths=41,1,30", "placement=2"));
        assert_true((cases_value(text, "in order without it", 0) > 0) == (ranks == 1));
        free(text);
    }
    free(cases_run(8, CASE("order", "lengths=57826"))); /* as many as went in: case S40 */
}

/* ---- keys and values there and back ---- */

/* Every rank holds a piece of every sequence, so that each of the others reads each token. */
static void expect_round_trip(uint32_t ranks, const char *const *argv, int64_t tokens)
{
    char *text = cases_run(ranks, argv);
    int64_t readers[256];

    for (int64_t i = 0; i < tokens; i++) {
        readers[i] = ranks - 1;
    }
    cases_expect_all(text, "readers", readers, tokens);
    free(text);
}

static void case_s25_what_is_sent_comes_back_element_by_element(void **state)
{
    (void)state;
    for (uint32_t ranks = 1; ranks <= 8; ranks *= 2) {
        expect_round_trip(
            ranks, CASE("exchange", "lengths=53", "heads=3", "head_dim=5", "placement=2"), 53);
    }
}

static void case_s26_keys_of_several_sequences_arrive_in_their_places(void **state)
{
    static const char *const lengths[] = {"lengths=19", "lengths=19,19", "lengths=19,19,19"};

    (void)state;
    for (int batch = 1; batch <= 3; batch++) {
        expect_round_trip(4, CASE("exchange", lengths[batch - 1], "placement=2"), 19 * batch);
    }
}

/* As many tokens as heads as dimensions: any wrong order has the right number of elements. */
static void case_s27_an_order_of_the_right_size_is_still_checked(void **state)
{
    (void)state;
    expect_round_trip(2, CASE("exchange", "lengths=6", "heads=6", "head_dim=6", "placement=2"), 6);
}

static void case_s23_keys_with_transposed_heads_are_refused(void **state)
{
    (void)state;
    cases_run_failing(4, CASE("transposed", "lengths=9", "heads=2", "head_dim=8", "rank=2"),
                      "SCHEMA_MISMATCH", "rank 2");
}

static void halos_of_different_widths_are_refused(void **state)
{
    (void)state;
    cases_run_failing(4, CASE("halo", "lengths=9", "rank=2"), "SCHEMA_MISMATCH", "rank 2");
}

/* Lengths of structures, as a program built with another header would give them. */
static void case_s30_structures_of_another_version_are_refused(void **state)
{
    (void)state;
    free(cases_run(2, CASE("versions", "lengths=9")));
}

/* Four ranks on two nodes, each with 16 tokens that see 5 before them: 5 keys and values of 2 x 4
 * f32 go over each of the three borders, the middle one of which is between the nodes. */
static void case_s70_only_keys_within_the_window_move(void **state)
{
    static const int64_t border = 5 * 2 * 8 * 4;
    int64_t readers[64] = {0};

    (void)state;
    for (int64_t i = 11; i < 48; i++) {
        readers[i] = i % 16 >= 11;
    }
    char *text = cases_run(4, CASE("exchange", "lengths=64", "mask=3", "placement=1"));
    cases_expect_all(text, "readers", readers, 64);
    cases_expect_all(text, "bytes of own and other nodes", (const int64_t[]){2 * border, border},
                     2);
    free(text);
}

static void case_s70_a_rank_that_ignores_the_window_is_refused(void **state)
{
    (void)state;
    cases_run_failing(4, CASE("window", "lengths=64", "rank=1"), "BATCH_MISMATCH", "rank 1");
}

/* ---- what stops in mid-step ---- */

#define LATE_RANKS 4
#define LATE_RANK 3

static char state_of(const struct proc *proc)
{
    char path[64], line[256] = "";

    snprintf(path, sizeof(path), "/proc/%d/stat", (int)proc_pid(proc));
    FILE *file = fopen(path, "r");
    if (file != NULL) {
        (void)fgets(line, sizeof(line), file);
        fclose(file);
    }
    const char *at = strrchr(line, ')');
    return at != NULL && at[1] == ' ' ? at[2] : '?';
}

static bool is_stopped(void *ctx)
{
    return state_of(ctx) == 'T';
}

static bool is_asleep(void *ctx)
{
    return state_of(ctx) == 'S';
}

/* The memory holds the keys of the step before: nobody gets them for those of this step. */
static void case_s24_keys_cannot_be_read_before_they_are_written(void **state)
{
    struct cluster *cluster = cases_cluster();
    int statuses[CLUSTER_WORKERS_MAX];
    (void)state;

    cases_begin(LATE_RANKS, CASE("late", "lengths=40", "rank=3"));
    assert_true(proc_wait_line(cluster->workers[LATE_RANK], "stops", NULL, 20000));
    assert_true(proc_wait_until(is_stopped, cluster->workers[LATE_RANK], 20000));
    for (uint32_t rank = 0; rank < LATE_RANK; rank++) {
        assert_true(proc_wait_line(cluster->workers[rank], "waits", NULL, 20000));
        assert_true(proc_wait_until(is_asleep, cluster->workers[rank], 20000));
    }
    proc_pump(0);
    for (uint32_t rank = 0; rank < LATE_RANK; rank++) {
        assert_null(strstr(strstr(proc_out(cluster->workers[rank]), "waits"), "has read"));
    }
    proc_signal(cluster->workers[LATE_RANK], SIGCONT);
    assert_true(cluster_wait(cluster, 20000, statuses));
    for (uint32_t rank = 0; rank < LATE_RANKS; rank++) {
        if (statuses[rank] != 0) {
            fail_msg("rank %u: %s", rank, proc_out(cluster->workers[rank]));
        }
    }
    cluster_clear_workers(cluster);
}

struct descriptors {
    uint32_t sockets, memfds;
};

/* Of the daemon of a node: connections and shared memory. */
static struct descriptors descriptors_of(uint32_t node)
{
    struct descriptors found = {0, cluster_memfds(cases_cluster(), node)};
    char folder[64], link[PATH_MAX], target[64];

    snprintf(folder, sizeof(folder), "/proc/%d/fd", (int)proc_pid(cases_cluster()->daemons[node]));
    DIR *dir = opendir(folder);
    assert_non_null(dir);
    for (struct dirent *entry; (entry = readdir(dir)) != NULL;) {
        snprintf(link, sizeof(link), "%s/%.16s", folder, entry->d_name);
        const ssize_t length = readlink(link, target, sizeof(target) - 1);
        target[length > 0 ? length : 0] = '\0';
        found.sockets += strncmp(target, "socket:", 7) == 0;
    }
    closedir(dir);
    return found;
}

/* Stops all workers of a job with so many layers in mid-step, and looks. */
static void look_at_layers(const char *layers, struct descriptors *ret)
{
    struct cluster *cluster = cases_cluster();

    cases_begin(4, CASE("links", "lengths=40", layers));
    for (uint32_t rank = 0; rank < 4; rank++) {
        assert_true(proc_wait_line(cluster->workers[rank], "stops", NULL, 30000));
        assert_true(proc_wait_until(is_stopped, cluster->workers[rank], 20000));
    }
    for (uint32_t node = 0; node < CASES_NODES; node++) {
        ret[node] = descriptors_of(node);
    }
    for (uint32_t rank = 0; rank < 4; rank++) {
        proc_signal(cluster->workers[rank], SIGCONT);
    }
    free(cases_end());
}

static void case_s67_links_and_memories_do_not_grow_with_the_layers(void **state)
{
    struct descriptors one[CASES_NODES], many[CASES_NODES];

    (void)state;
    look_at_layers("exchanges=1", one);
    look_at_layers("exchanges=64", many);
    for (uint32_t node = 0; node < CASES_NODES; node++) {
        assert_true(one[node].sockets > 0 && one[node].memfds > 0);
        assert_int_equal(many[node].sockets, one[node].sockets);
        assert_int_equal(many[node].memfds, one[node].memfds);
    }
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(case_s23_keys_with_transposed_heads_are_refused),
        cmocka_unit_test(halos_of_different_widths_are_refused),
        cmocka_unit_test(case_s24_keys_cannot_be_read_before_they_are_written),
        cmocka_unit_test(case_s25_what_is_sent_comes_back_element_by_element),
        cmocka_unit_test(case_s26_keys_of_several_sequences_arrive_in_their_places),
        cmocka_unit_test(case_s27_an_order_of_the_right_size_is_still_checked),
        cmocka_unit_test(case_s30_structures_of_another_version_are_refused),
        cmocka_unit_test(case_s40_each_token_that_went_in_is_held_once),
        cmocka_unit_test(case_s48_positions_of_three_axes_are_sharded_along_the_sequence),
        cmocka_unit_test(case_s49_positions_do_not_start_again_on_every_rank),
        cmocka_unit_test(case_s51_labels_are_shifted_by_one_and_none_is_dropped),
        cmocka_unit_test(case_s52_dropout_is_the_same_on_any_ranks_and_when_recomputed),
        cmocka_unit_test(case_s55_all_ranks_of_a_sample_use_one_sigma),
        cmocka_unit_test(rows_come_back_in_the_order_of_the_caller),
        cmocka_unit_test(case_s67_links_and_memories_do_not_grow_with_the_layers),
        cmocka_unit_test(case_s70_only_keys_within_the_window_move),
        cmocka_unit_test(case_s70_a_rank_that_ignores_the_window_is_refused),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("cases of layouts", tests, cases_start, cases_stop);
}
