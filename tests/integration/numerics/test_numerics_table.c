/*
 * The table of invariant 2: lengths 1, 2, 3, 5, 127, 1021, 4093, 4096, on 1, 2, 3, 4, 5, 7, 8
 * ranks, on 1, 2, 3 nodes, and once more with keys between three nodes. Short lengths meet every
 * layout of masks in every cell; long ones one each, so that every length meets every layout on
 * every number of nodes, and on each number of ranks another one by number of nodes.
 * numerics_worker compares with a naive reference, which is made once, with what one rank computes,
 * and with a repetition.
 */
#include "tests/integration/numerics/numerics_jobs.h"
#include "tests/support/thorough.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static const uint32_t rank_counts[] = {1, 2, 3, 4, 5, 7, 8};
#define RANK_COUNTS (sizeof(rank_counts) / sizeof(rank_counts[0]))

#define SMALL 0
#define LONG 1
static const char *const models[] = {"small", "long"};

static struct cluster cluster;
static struct tmp folder; /* what workers of several jobs and clusters compare with */

/* ---- what the cells are compared with ---- */

/* Two processes at once: the long ones take seconds. */
static void make_references(const char *model)
{
    char program[TMP_PATH_MAX];
    struct proc *procs[2];

    for (uint32_t i = 0; i < 2; i++) {
        const char *const argv[] = {cluster_program("numerics_worker", program),
                                    "reference",
                                    folder.path,
                                    model,
                                    i == 0 ? "0" : "1",
                                    "2",
                                    NULL};
        procs[i] = proc_start_argv(argv);
    }
    for (uint32_t i = 0; i < 2; i++) {
        int status;
        assert_true(proc_wait_exit(procs[i], NUMERICS_JOB_MS, &status));
        assert_int_equal(status, 0);
        procs[i] = proc_free(procs[i]);
    }
}

/* Once for all clusters, on whichever of them is the first. */
static void make_expectations(void)
{
    static bool made;

    if (made) {
        return;
    }
    for (size_t i = 0; i < sizeof(models) / sizeof(models[0]); i++) {
        const char *const argv[] = {"numerics_worker", "one", folder.path, models[i], NULL};
        make_references(models[i]);
        numerics_start(&cluster, "one-rank", argv, 1);
        numerics_expect_success(&cluster, 1);
    }
    made = true;
}

static int start(uint32_t nodes, bool keys)
{
    const struct cluster_options options = {
        .nodes = nodes, .keys = keys, .step_timeout = NUMERICS_STEP_TIMEOUT};

    cluster_start(&cluster, &options);
    make_expectations();
    return 0;
}

static int start_1(void **state)
{
    (void)state;
    return start(1, false);
}

static int start_2(void **state)
{
    (void)state;
    return start(2, false);
}

static int start_3(void **state)
{
    (void)state;
    return start(3, false);
}

static int start_3_keys(void **state)
{
    (void)state;
    return start(3, true);
}

static int stop(void **state)
{
    (void)state;
    return cluster_stop(&cluster) == 0 ? 0 : -1;
}

/* ---- cells ---- */

/* UINT64_MAX: not there. */
static uint64_t json_number(const char *text, const char *key)
{
    char quoted[64];

    snprintf(quoted, sizeof(quoted), "\"%s\": ", key);
    const char *at = text == NULL ? NULL : strstr(text, quoted);
    return at == NULL ? UINT64_MAX : strtoull(at + strlen(quoted), NULL, 10);
}

/* Of the last step: what came to each node is what its plan says, and with ranks on several nodes
 * that is not nothing everywhere. */
static bool bytes_are_as_planned(const char *job, uint32_t ranks)
{
    uint32_t nodes[CLUSTER_WORKERS_MAX], nodes_used = 0;
    uint64_t total = 0;
    bool same = true;

    numerics_deal(&cluster, ranks, nodes);
    for (uint32_t rank = 0; rank < ranks; rank++) {
        const char *const args[] = {"shards", job, "--json", NULL};
        char *out = NULL;
        if (rank > 0 && nodes[rank] == nodes[rank - 1]) {
            continue;
        }
        same = cluster_ctl(&cluster, nodes[rank], args, &out) == 0 && same;
        const uint64_t planned = json_number(out, "kv_planned_bytes");
        const uint64_t moved = json_number(out, "kv_moved_bytes");
        if (planned != moved || planned == UINT64_MAX) {
            fprintf(stderr, "job %s, node %u: planned %" PRIu64 " bytes, moved %" PRIu64 ":\n%s\n",
                    job, nodes[rank], planned, moved, out != NULL ? out : "");
            same = false;
        }
        nodes_used++;
        total += planned;
        free(out);
    }
    return same && (total > 0) == (nodes_used > 1);
}

static void run_cell(const char *model, uint32_t index, bool again)
{
    const uint32_t ranks = rank_counts[index];
    char turn[16], job[64], hold[TMP_PATH_MAX];

    snprintf(turn, sizeof(turn), "%zu", (cluster.nodes - 1) * RANK_COUNTS + index);
    snprintf(job, sizeof(job), "%s-%u", model, ranks);
    const char *const argv[] = {"numerics_worker",      "table", folder.path, model, turn,
                                again ? "again" : NULL, NULL};
    /* Both ends, so that it opens whether rank 0 is there or not. */
    const int fd = open(tmp_file(&folder, hold, "hold"), O_RDWR | O_CLOEXEC);
    assert_true(fd >= 0);
    numerics_start(&cluster, job, argv, ranks);
    const bool holds = proc_wait_line(cluster.workers[0], "numerics: holds", NULL, NUMERICS_JOB_MS);
    const bool as_planned = holds && bytes_are_as_planned(job, ranks);
    assert_int_equal(write(fd, "", 1), 1);
    numerics_expect_success(&cluster, ranks);
    close(fd);
    assert_true(as_planned);
}

static bool ran[2][CLUSTER_NODES_MAX][RANK_COUNTS]; /* by number of nodes less one */

static void run_first(uint32_t model, uint32_t index)
{
    ran[model][cluster.nodes - 1][index] = true;
    run_cell(models[model], index, false);
}

/* Expects the bits of the first run of as many ranks on as many nodes. */
static void run_again(uint32_t model, uint32_t index)
{
    if (!ran[model][cluster.nodes - 1][index]) {
        run_first(model, index);
    }
    run_cell(models[model], index, true);
}

static void short_lengths_keep_the_numbers_on_every_rank_count(void **state)
{
    (void)state;
    for (uint32_t i = 0; i < RANK_COUNTS; i++) {
        run_first(SMALL, i);
    }
}

static void long_lengths_keep_the_numbers_on_every_rank_count(void **state)
{
    (void)state;
    for (uint32_t i = 0; i < RANK_COUNTS; i++) {
        /* A thorough run takes every rank count on every number of nodes. */
        if (thorough() || i % 3 == cluster.nodes % 3) {
            run_first(LONG, i);
        }
    }
}

/* Of ranks 3, 5, 8: another job, after others have come and gone. */
static void another_run_has_equal_bits(void **state)
{
    (void)state;
    for (uint32_t i = 2; i < RANK_COUNTS; i += 2) {
        run_again(SMALL, i);
    }
    run_again(LONG, 3);
}

/* Encryption changes no bit: the last runs were without. */
static void keys_between_nodes_keep_the_bits(void **state)
{
    (void)state;
    for (uint32_t i = 0; i < RANK_COUNTS; i++) {
        run_again(SMALL, i);
    }
    run_again(LONG, 4);
    run_again(LONG, 6);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest table[] = {
        cmocka_unit_test(short_lengths_keep_the_numbers_on_every_rank_count),
        cmocka_unit_test(long_lengths_keep_the_numbers_on_every_rank_count),
        cmocka_unit_test(another_run_has_equal_bits),
    };
    const struct CMUnitTest keys[] = {cmocka_unit_test(keys_between_nodes_keep_the_bits)};
    char hold[TMP_PATH_MAX];

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    tmp_make(&folder);
    if (mkfifo(tmp_file(&folder, hold, "hold"), 0600) != 0) {
        perror(hold);
        return 1;
    }
    const int failed =
        cmocka_run_group_tests_name("one node", table, start_1, stop) +
        cmocka_run_group_tests_name("two nodes", table, start_2, stop) +
        cmocka_run_group_tests_name("three nodes", table, start_3, stop) +
        cmocka_run_group_tests_name("three nodes with keys", keys, start_3_keys, stop);
    tmp_remove(&folder);
    return failed;
}
