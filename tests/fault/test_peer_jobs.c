/*
 * Jobs over two real daemons whose connections, for control and for data, run through cables that
 * are cut, or go dead. The workers check every sum.
 */
#include "proto/wire.h"
#include "tests/support/cluster.h"
#include "tests/support/relay.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define RANKS 4
#define SOON_MS 20000
#define JOB_MS 120000
#define FLIPS 40

enum plane { CONTROL, DATA, PLANES };

static const struct {
    const char *suffix;     /* of its sockets */
    uint64_t cuts;          /* that jobs must outlive */
    uint64_t cut_after_max; /* bytes: some steps of a job, or the midst of one */
} planes[PLANES] = {
    [CONTROL] = {"peer", 100, 6000}, [DATA] = {"peer.bulk", 50, 16 * WIRE_BULK_CHUNK_BYTES}};

static struct cluster cluster;
static struct relay *relays[PLANES]; /* cable i leads to node i */
static const uint32_t two_nodes[RANKS] = {0, 0, 1, 1};

struct socket_file {
    char known[TMP_PATH_MAX]; /* where others look for the node */
    char real[TMP_PATH_MAX];  /* where it listens */
};

static struct socket_file socket_of(uint32_t node, enum plane plane)
{
    struct socket_file file;
    snprintf(file.known, sizeof(file.known), "%.200s/node-%c.%s", cluster.tmp.path, 'a' + (int)node,
             planes[plane].suffix);
    snprintf(file.real, sizeof(file.real), "%.200s/behind-%c.%s", cluster.tmp.path, 'a' + (int)node,
             planes[plane].suffix);
    return file;
}

static bool listens(void *ctx)
{
    return access(((const struct socket_file *)ctx)->known, F_OK) == 0;
}

/* Whoever connects to @node from here on gets a cable to it. */
static void lay_cable(uint32_t node, enum plane plane)
{
    struct socket_file file = socket_of(node, plane);
    assert_true(proc_wait_until(listens, &file, SOON_MS));
    assert_int_equal(rename(file.known, file.real), 0);
    relay_cable(relays[plane], file.known, file.real);
}

static void lay_cables(uint32_t node)
{
    for (int plane = 0; plane < PLANES; plane++) {
        lay_cable(node, plane);
    }
}

static void wait_until_connected(void)
{
    assert_true(cluster_wait_peers(&cluster, 0, 1, SOON_MS));
    assert_true(cluster_wait_peers(&cluster, 1, 1, SOON_MS));
}

/* Node 1 stands still while node 0 begins anew, so that neither finds the other without a cable. */
static int start(const char *step_timeout)
{
    int status = -1;
    cluster_start(&cluster, &(struct cluster_options){.nodes = 2, .step_timeout = step_timeout});
    proc_signal(cluster.daemons[1], SIGSTOP);
    proc_signal(cluster.daemons[0], SIGTERM);
    assert_true(proc_wait_exit(cluster.daemons[0], SOON_MS, &status));
    assert_int_equal(status, 0);
    for (int plane = 0; plane < PLANES; plane++) {
        relays[plane] = relay_new(1 + (uint64_t)plane);
    }
    lay_cables(1);
    cluster_start_daemon(&cluster, 0);
    lay_cables(0);
    for (int plane = 0; plane < PLANES; plane++) {
        relay_start(relays[plane]);
    }
    proc_signal(cluster.daemons[1], SIGCONT);
    wait_until_connected();
    return 0;
}

static int setup(void **state)
{
    (void)state;
    return start("60s");
}

static int setup_impatient(void **state)
{
    (void)state;
    return start("5s");
}

static int teardown(void **state)
{
    (void)state;
    for (int plane = 0; plane < PLANES; plane++) {
        relays[plane] = relay_free(relays[plane]);
        for (uint32_t node = 0; node < 2; node++) {
            const struct socket_file file = socket_of(node, plane);
            assert_int_equal(rename(file.real, file.known), 0); /* for the daemon to remove */
        }
    }
    return (int)cluster_stop(&cluster);
}

static void await_job(int want)
{
    int statuses[RANKS];
    assert_true(cluster_wait(&cluster, JOB_MS, statuses));
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        if (statuses[rank] != want) {
            fail_msg("rank %u: %d\n%s", rank, statuses[rank], proc_out(cluster.workers[rank]));
        }
    }
    cluster_clear_workers(&cluster);
}

static void run_job(const char *steps, int want)
{
    const char *const argv[] = {"scenario_worker", steps, NULL};
    cluster_run(&cluster, "cut", argv, RANKS, two_nodes);
    await_job(want);
}

static bool are_cut_enough(void)
{
    return relay_cuts(relays[CONTROL]) >= planes[CONTROL].cuts &&
           relay_cuts(relays[DATA]) >= planes[DATA].cuts;
}

static void jobs_outlive_cut_connections(void **state)
{
    size_t said[2];
    uint32_t jobs = 0;
    (void)state;
    for (uint32_t node = 0; node < 2; node++) {
        said[node] = strlen(proc_err(cluster.daemons[node]));
    }
    for (int plane = 0; plane < PLANES; plane++) {
        atomic_store(&relay_faults(relays[plane])->cut_after_max, planes[plane].cut_after_max);
    }
    for (; !are_cut_enough(); jobs++) {
        run_job("50", 0);
    }
    for (int plane = 0; plane < PLANES; plane++) {
        atomic_store(&relay_faults(relays[plane])->cut_after_max, 0);
    }
    for (uint32_t node = 0; node < 2; node++) {
        const char *log = proc_err(cluster.daemons[node]) + said[node];
        assert_non_null(strstr(log, "connected again"));
        assert_null(strstr(log, "is lost"));
    }
    printf("%llu cuts of control, %llu of data, %u jobs of 50 steps\n",
           (unsigned long long)relay_cuts(relays[CONTROL]),
           (unsigned long long)relay_cuts(relays[DATA]), jobs);
}

static void jobs_stay_exact_while_bits_of_their_data_flip(void **state)
{
    (void)state;
    atomic_store(&relay_faults(relays[DATA])->flip_after_max, 16 * WIRE_BULK_CHUNK_BYTES);
    while (relay_flips(relays[DATA]) < FLIPS) {
        run_job("50", 0);
    }
    const uint64_t found = cluster_counter(&cluster, 0, "checksum_errors") +
                           cluster_counter(&cluster, 1, "checksum_errors");
    /* Two may hit one frame, and one what libzmq puts around it. */
    assert_in_range(found, relay_flips(relays[DATA]) / 2, UINT64_MAX);
}

static void stall(enum plane plane, bool stalled)
{
    relay_stall(relays[plane], 0, stalled);
    relay_stall(relays[plane], 1, stalled);
}

/* Longer than [timeouts] peer-silence, though no connection ends. */
static void a_dead_line_ends_the_job_and_the_next_one_runs_when_it_lives(void **state)
{
    static const char *const argv[] = {"scenario_worker", "1000000", NULL};
    int statuses[RANKS];
    (void)state;
    cluster_run(&cluster, "dead", argv, RANKS, two_nodes);
    assert_true(proc_wait_line(cluster.workers[0], "step 2", NULL, SOON_MS));
    stall(CONTROL, true);
    assert_true(cluster_wait(&cluster, SOON_MS, statuses));
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        assert_int_equal(statuses[rank], 3);
        assert_non_null(strstr(proc_out(cluster.workers[rank]), "it has been silent for"));
    }
    cluster_clear_workers(&cluster);
    stall(CONTROL, false);
    wait_until_connected();
    run_job("5", 0);
}

/* Whether the job has waited for twice as long as [timeouts] peer-silence. */
static bool has_waited(void *ctx)
{
    static const char *const words[] = {"shards", "slow", "--json", NULL};
    static const char key[] = "\"waits_seconds\":";
    char *out = NULL;
    (void)ctx;
    const int status = cluster_ctl(&cluster, 0, words, &out);
    const char *found = strstr(out, key);
    const bool waited = status == 0 && found != NULL && strtod(found + strlen(key), NULL) > 4;
    free(out);
    return waited;
}

static void a_job_goes_on_when_data_that_stood_still_moves_again(void **state)
{
    static const char *const argv[] = {"scenario_worker", "200", NULL};
    (void)state;
    cluster_run(&cluster, "slow", argv, RANKS, two_nodes);
    assert_true(proc_wait_line(cluster.workers[0], "step 2", NULL, SOON_MS));
    stall(DATA, true);
    assert_true(proc_wait_until(has_waited, NULL, SOON_MS));
    stall(DATA, false);
    await_job(0);
}

/* Which node speaks first is chance. What it waits for is not: all give the first keys before they
 * need any. */
static void all_are_told_what_a_step_without_data_waits_for(void **state)
{
    static const char *const argv[] = {"scenario_worker", "5", NULL};
    static const char *const texts[] = {
        "failed TIMEOUT: step 1 is not complete within 5 s: node-a waits for the keys and values "
        "of exchange 0 from ranks 2,3 on node-b",
        "failed TIMEOUT: step 1 is not complete within 5 s: node-b waits for the keys and values "
        "of exchange 0 from ranks 0,1 on node-a"};
    int statuses[RANKS];
    (void)state;
    run_job("5", 0);
    stall(DATA, true);
    cluster_run(&cluster, "stuck", argv, RANKS, two_nodes);
    assert_true(cluster_wait(&cluster, SOON_MS, statuses));
    const bool is_a = strstr(proc_out(cluster.workers[0]), texts[0]) != NULL;
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        assert_int_equal(statuses[rank], 3);
        assert_non_null(strstr(proc_out(cluster.workers[rank]), texts[is_a ? 0 : 1]));
    }
    cluster_clear_workers(&cluster);
    stall(DATA, false);
    run_job("5", 0);
}

/* ---- three nodes, with a cable for what the second has for the third ---- */

/* Node-b begins anew when the cable lies there; node-a is connected without one. */
static int setup_three(void **state)
{
    int status = -1;
    (void)state;
    cluster_start(&cluster, &(struct cluster_options){.nodes = 3});
    relays[DATA] = relay_new(1);
    lay_cable(2, DATA);
    relay_start(relays[DATA]);
    proc_signal(cluster.daemons[1], SIGTERM);
    assert_true(proc_wait_exit(cluster.daemons[1], SOON_MS, &status));
    assert_int_equal(status, 0);
    cluster_start_daemon(&cluster, 1);
    for (uint32_t node = 0; node < 3; node++) {
        assert_true(cluster_wait_peers(&cluster, node, 2, SOON_MS));
    }
    return 0;
}

static int teardown_three(void **state)
{
    const struct socket_file file = socket_of(2, DATA);
    (void)state;
    relays[DATA] = relay_free(relays[DATA]);
    assert_int_equal(rename(file.real, file.known), 0); /* for the daemon to remove */
    return (int)cluster_stop(&cluster);
}

static bool is_past(void *ctx)
{
    return proc_now_ms() >= *(const uint64_t *)ctx;
}

/* Node-a, which conducts, has all that it sums, and lacks only what node-c cannot sum. The line
 * dies @later_ms after the sums began. */
static void expect_who_waits(const char *what, uint32_t later_ms)
{
    const char *const argv[] = {"group_worker", what, "0", NULL};
    static const uint32_t nodes[] = {0, 1, 2};
    int statuses[3];
    cluster_run(&cluster, "sums", argv, 3, nodes);
    assert_true(proc_wait_line(cluster.workers[0], "did endless", NULL, SOON_MS));
    uint64_t end_ms = proc_now_ms() + later_ms;
    assert_true(proc_wait_until(is_past, &end_ms, SOON_MS));
    relay_stall(relays[DATA], 0, true);
    assert_true(cluster_wait(&cluster, SOON_MS, statuses));
    for (uint32_t rank = 0; rank < 3; rank++) {
        const char *out = proc_out(cluster.workers[rank]);
        if (statuses[rank] != 3 || strstr(out, "node-c still waits for node-b") == NULL) {
            fail_msg("rank %u: %d\n%s", rank, statuses[rank], out);
        }
    }
}

static void who_waits_at_a_dead_line_says_so_for_all(void **state)
{
    (void)state;
    expect_who_waits("endless", 0);
}

/* The time of the step began long before that of its last collective. */
static void who_waits_at_a_dead_line_in_a_step_says_so_for_all(void **state)
{
    (void)state;
    expect_who_waits("step", 2000);
}

/* One collective or other is moving when its time is over, and no link is to blame. */
static void a_step_of_many_collectives_that_lasts_too_long_blames_no_link(void **state)
{
    static const char *const argv[] = {"group_worker", "step", "0", NULL};
    static const uint32_t nodes[] = {0, 1, 2};
    int statuses[3];
    (void)state;
    cluster_run(&cluster, "sums", argv, 3, nodes);
    assert_true(cluster_wait(&cluster, SOON_MS, statuses));
    for (uint32_t rank = 0; rank < 3; rank++) {
        const char *out = proc_out(cluster.workers[rank]);
        if (statuses[rank] != 3 || strstr(out, "has not committed step 1") == NULL) {
            fail_msg("rank %u: %d\n%s", rank, statuses[rank], out);
        }
    }
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(jobs_outlive_cut_connections, setup, teardown),
        cmocka_unit_test_setup_teardown(jobs_stay_exact_while_bits_of_their_data_flip, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(
            a_dead_line_ends_the_job_and_the_next_one_runs_when_it_lives, setup, teardown),
        cmocka_unit_test_setup_teardown(a_job_goes_on_when_data_that_stood_still_moves_again, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(all_are_told_what_a_step_without_data_waits_for,
                                        setup_impatient, teardown),
        cmocka_unit_test_setup_teardown(who_waits_at_a_dead_line_says_so_for_all, setup_three,
                                        teardown_three),
        cmocka_unit_test_setup_teardown(who_waits_at_a_dead_line_in_a_step_says_so_for_all,
                                        setup_three, teardown_three),
        cmocka_unit_test_setup_teardown(
            a_step_of_many_collectives_that_lasts_too_long_blames_no_link, setup_three,
            teardown_three),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
