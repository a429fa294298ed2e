/*
 * Things that go wrong in a job: every survivor gets an error that names what, who and where,
 * within the deadline; the daemons keep nothing of the job and serve the next one.
 */
#include "tests/support/cluster.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define RANKS 4
#define FAULTY_RANK 2
#define FAULTY "2"
/* Far below the timeout of workers, and below the step timeout except in tests of that timeout. */
#define TOLD_MS 60000

static struct cluster cluster;
static const uint32_t one_node[RANKS] = {0, 0, 0, 0};
/* The one at fault is alone: its contribution is read by others first. */
static const uint32_t two_nodes[RANKS] = {0, 0, 1, 0};

static const uint32_t *rank_nodes(void)
{
    return cluster.nodes == 1 ? one_node : two_nodes;
}

static int start(uint32_t nodes, const char *step_timeout)
{
    const struct cluster_options options = {.nodes = nodes, .step_timeout = step_timeout};

    cluster_start(&cluster, &options);
    return 0;
}

static int start_1(void **state)
{
    (void)state;
    return start(1, "1h");
}

static int start_2(void **state)
{
    (void)state;
    return start(2, "1h");
}

static int start_1_with_deadline(void **state)
{
    (void)state;
    return start(1, "8s");
}

static int start_2_with_deadline(void **state)
{
    (void)state;
    return start(2, "8s");
}

static int stop(void **state)
{
    (void)state;
    return cluster_stop(&cluster) == 0 ? 0 : -1;
}

/* A job without faults: the daemons are fit, and give back all memory afterwards. */
static void run_a_good_job(void)
{
    static const char *const argv[] = {"scenario_worker", "5", NULL};
    int statuses[RANKS];

    cluster_run(&cluster, "good", argv, RANKS, rank_nodes());
    assert_true(cluster_wait(&cluster, 20000, statuses));
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        if (statuses[rank] != 0) {
            fprintf(stderr, "rank %u: %s\n", rank, proc_out(cluster.workers[rank]));
        }
        assert_int_equal(statuses[rank], 0);
        assert_non_null(strstr(proc_out(cluster.workers[rank]), "step 5"));
    }
    cluster_clear_workers(&cluster);
    assert_true(proc_wait_until(cluster_memory_is_gone, &cluster, 10000));
}

struct scenario {
    const char *fault;
    const char *code;  /* what survivors get */
    const char *names; /* what the text must contain */
    bool faulty_too;   /* the rank at fault gets an error as well */
    bool lives_on;     /* it never ends by itself: stopped, or idle */
};

static bool survivors_have_ended(void *ctx)
{
    (void)ctx;
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        if (rank != FAULTY_RANK && proc_is_running(cluster.workers[rank])) {
            return false;
        }
    }
    return true;
}

static void expect_failure(uint32_t rank, const struct scenario *scenario)
{
    char wanted[64];
    int status;

    assert_true(proc_wait_exit(cluster.workers[rank], TOLD_MS, &status));
    const char *out = proc_out(cluster.workers[rank]);
    snprintf(wanted, sizeof(wanted), "failed %s:", scenario->code);
    const char *at = strstr(out, wanted);
    if (status != 3 || at == NULL || strstr(at, scenario->names) == NULL) {
        fprintf(stderr, "%s: rank %u ended with %d, not with %s naming \"%s\":\n%s\n",
                scenario->fault, rank, status, scenario->code, scenario->names, out);
        fail();
    }
}

static void run_scenario(const struct scenario *scenario, const char *step)
{
    const char *const argv[] = {"scenario_worker", "20", scenario->fault, FAULTY, step, NULL};
    char did[64];

    cluster_run(&cluster, scenario->fault, argv, RANKS, rank_nodes());
    snprintf(did, sizeof(did), "rank " FAULTY " did %s", scenario->fault);
    assert_true(proc_wait_line(cluster.workers[FAULTY_RANK], did, NULL, 20000));
    assert_true(proc_wait_until(survivors_have_ended, NULL, TOLD_MS));
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        if (rank != FAULTY_RANK || scenario->faulty_too) {
            expect_failure(rank, scenario);
        }
    }
    cluster_clear_workers(&cluster);
    assert_true(proc_wait_until(cluster_memory_is_gone, &cluster, 10000));
    run_a_good_job();
}

static void a_job_without_faults_succeeds(void **state)
{
    (void)state;
    run_a_good_job();
}

static void a_worker_that_is_killed_is_named_at_once(void **state)
{
    (void)state;
    run_scenario(&(struct scenario){"kill", "WORKER_LOST", "rank 2", false, false}, "3");
}

static void a_worker_that_exits_is_named_at_once(void **state)
{
    (void)state;
    run_scenario(&(struct scenario){"exit", "WORKER_LOST", "rank 2", false, false}, "3");
}

static void a_worker_that_leaves_in_mid_job_is_named(void **state)
{
    (void)state;
    run_scenario(&(struct scenario){"leave", "WORKER_LOST", "rank 2", false, false}, "3");
}

static void a_worker_that_stops_is_named_at_the_deadline(void **state)
{
    (void)state;
    run_scenario(&(struct scenario){"stop", "TIMEOUT", "rank 2", false, true}, "3");
}

static void case_s15_a_worker_that_never_contributes_is_named_at_the_deadline(void **state)
{
    (void)state;
    run_scenario(&(struct scenario){"idle", "TIMEOUT", "rank 2", false, true}, "3");
}

static void case_s53_another_batch_is_found_and_its_rank_named(void **state)
{
    (void)state;
    run_scenario(&(struct scenario){"batch", "BATCH_MISMATCH", "rank 2", true, false}, "3");
}

static void another_schema_is_found_and_its_rank_named(void **state)
{
    (void)state;
    run_scenario(&(struct scenario){"schema", "SCHEMA_MISMATCH", "rank 2", true, false}, "0");
}

static void case_d31_a_nan_fails_the_step_on_all_ranks(void **state)
{
    (void)state;
    run_scenario(&(struct scenario){"nan", "NONFINITE", "rank 2", true, false}, "3");
    run_scenario(&(struct scenario){"nankv", "NONFINITE", "rank 2 on", true, false}, "3");
}

/* The library refuses it already; the rank then gives up, and the others hear of that. */
static void a_duplicate_contribution_is_refused(void **state)
{
    (void)state;
    run_scenario(&(struct scenario){"duplicate", "WORKER_LOST", "rank 2", false, false}, "3");
}

static void case_s66_an_attestation_that_differs_from_the_plan_fails_the_step(void **state)
{
    (void)state;
    run_scenario(&(struct scenario){"tokens", "ATTESTATION", "rank 2", true, false}, "3");
    run_scenario(&(struct scenario){"area", "ATTESTATION", "rank 2", true, false}, "3");
}

/* The library counts what it gave out: who reads less than its need-set has other sums. */
static void case_s66_a_need_set_that_is_not_read_fails_the_step(void **state)
{
    (void)state;
    run_scenario(&(struct scenario){"skip", "ATTESTATION", "but the plan has it move", true, false},
                 "3");
    run_scenario(&(struct scenario){"half", "ATTESTATION", "rank 2", true, false}, "2");
}

static void parameters_that_differ_are_found_at_commit(void **state)
{
    (void)state;
    run_scenario(&(struct scenario){"parameters", "PARAMETER_MISMATCH", "rank 2", true, false},
                 "3");
}

/*
 * A lie in one's own memory spoils at most the own job: either nothing is noticed, or a frame was
 * on its way between two nodes and its checksum does not fit any more. Nobody else is disturbed.
 */
static void a_worker_that_scribbles_over_its_arena_disturbs_nobody(void **state)
{
    static const char *const argv[] = {"scenario_worker", "5", "scribble", FAULTY, "2", NULL};
    int statuses[RANKS];
    (void)state;

    cluster_run(&cluster, "scribble", argv, RANKS, rank_nodes());
    assert_true(cluster_wait(&cluster, 20000, statuses));
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        const bool told = strstr(proc_out(cluster.workers[rank]), "failed CHECKSUM:") != NULL;
        assert_int_equal(statuses[rank], cluster.nodes > 1 && told ? 3 : 0);
    }
    cluster_clear_workers(&cluster);
    run_a_good_job();
}

/* What the ranks of a job with a liar among them may end with. */
struct lie {
    const char *fault;
    const char *codes[4]; /* of errors; NULL-ended */
};

static void expect_end_of_lie(uint32_t rank, int status, const struct lie *lie)
{
    const char *out = proc_out(cluster.workers[rank]);
    char wanted[64];
    bool named = false;

    for (size_t i = 0; status == 3 && lie->codes[i] != NULL; i++) {
        snprintf(wanted, sizeof(wanted), "failed %s: ", lie->codes[i]);
        const char *at = strstr(out, wanted);
        /* Which of a node's ranks it was, cannot be told from a frame. */
        const char *who = strcmp(lie->codes[i], "CHECKSUM") == 0 ? "from node-b" : "rank ";
        named = named || (at != NULL && strstr(at, who) != NULL);
    }
    if (!named) {
        fprintf(stderr, "%s: rank %u ended with %d:\n%s\n", lie->fault, rank, status, out);
        fail();
    }
}

/* It depends on who looked first whether a lie is noticed; then all ranks hear of it, else none. */
static void run_lie(const struct lie *lie)
{
    const char *const argv[] = {"scenario_worker", "5", lie->fault, FAULTY, "2", NULL};
    int statuses[RANKS];
    uint32_t good = 0;

    cluster_run(&cluster, lie->fault, argv, RANKS, rank_nodes());
    assert_true(cluster_wait(&cluster, 30000, statuses));
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        good += statuses[rank] == 0;
    }
    for (uint32_t rank = 0; rank < RANKS && good < RANKS; rank++) {
        expect_end_of_lie(rank, statuses[rank], lie);
    }
    assert_non_null(strstr(proc_out(cluster.workers[FAULTY_RANK]), "rank " FAULTY " did "));
    cluster_clear_workers(&cluster);
    run_a_good_job();
}

/* Who goes on too early reads rows that are not written, and nobody else's. */
static void ready_words_that_lie_disturb_nobody(void **state)
{
    (void)state;
    run_lie(&(struct lie){.fault = "forge"});
    run_lie(&(struct lie){.fault = "words", .codes = {"TIMEOUT"}});
}

/* NaN, so that a sum of it is either noticed or was made before. */
static void what_is_overwritten_after_it_was_given_disturbs_nobody(void **state)
{
    (void)state;
    run_lie(&(struct lie){.fault = "gradient", .codes = {"NONFINITE", "CHECKSUM"}});
    run_lie(&(struct lie){.fault = "returns", .codes = {"NONFINITE", "CHECKSUM"}});
}

/* The daemon reads and sends what it has mapped itself, and nobody can shrink it. */
static void case_d5_what_a_worker_unmaps_is_summed_and_sent_all_the_same(void **state)
{
    static const char *const argv[] = {"scenario_worker", "3", "unmap", FAULTY, "3", NULL};
    int statuses[RANKS];
    (void)state;

    cluster_run(&cluster, "unmap", argv, RANKS, rank_nodes());
    assert_true(cluster_wait(&cluster, 20000, statuses));
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        if (statuses[rank] != 0) {
            fail_msg("rank %u: %s", rank, proc_out(cluster.workers[rank]));
        }
    }
    assert_non_null(strstr(proc_out(cluster.workers[FAULTY_RANK]), "rank " FAULTY " did unmap"));
    cluster_clear_workers(&cluster);
    run_a_good_job();
}

/* D45: whatever is killed leaves no memory. */
static void case_d45_killed_workers_leave_no_memory(void **state)
{
    static const char *const argv[] = {"scenario_worker", "1000000", NULL};
    (void)state;

    for (int round = 0; round < 10; round++) {
        cluster_run(&cluster, "doomed", argv, RANKS, rank_nodes());
        assert_true(proc_wait_line(cluster.workers[0], "step 2", NULL, 20000));
        for (uint32_t rank = 0; rank < RANKS; rank++) {
            proc_signal(cluster.workers[rank], SIGKILL);
        }
        cluster_clear_workers(&cluster);
        assert_true(proc_wait_until(cluster_memory_is_gone, &cluster, 10000));
    }
}

static int start_2_with_long_silence(void **state)
{
    const struct cluster_options options = {
        .nodes = 2, .step_timeout = "1h", .peer_silence = "120s"};
    (void)state;

    cluster_start(&cluster, &options);
    return 0;
}

/* Only the answers to the coordinator's pings can refuse it before the join timeout of 20 s. */
static void a_duplicate_of_an_idle_rank_is_refused(void **state)
{
    static const char *const argv[] = {"scenario_worker", "5", "idle", "0", "1", NULL};
    (void)state;

    cluster_run(&cluster, "twice", argv, 1, (const uint32_t[]){1});
    struct proc *first = cluster.workers[0];
    assert_true(proc_wait_line(first, "rank 0 did idle", NULL, 20000));
    cluster.worker_count = 0;
    cluster_run(&cluster, "twice", argv, 1, (const uint32_t[]){0});
    assert_true(proc_wait_line(cluster.workers[0], "has joined already", NULL, 15000));
    assert_true(proc_is_running(first));
    proc_free(first);
    cluster_clear_workers(&cluster);
}

#define SCENARIOS                                                                                  \
    cmocka_unit_test(a_job_without_faults_succeeds),                                               \
        cmocka_unit_test(a_worker_that_is_killed_is_named_at_once),                                \
        cmocka_unit_test(a_worker_that_exits_is_named_at_once),                                    \
        cmocka_unit_test(a_worker_that_leaves_in_mid_job_is_named),                                \
        cmocka_unit_test(case_s53_another_batch_is_found_and_its_rank_named),                      \
        cmocka_unit_test(another_schema_is_found_and_its_rank_named),                              \
        cmocka_unit_test(case_d31_a_nan_fails_the_step_on_all_ranks),                              \
        cmocka_unit_test(a_duplicate_contribution_is_refused),                                     \
        cmocka_unit_test(case_s66_an_attestation_that_differs_from_the_plan_fails_the_step),       \
        cmocka_unit_test(case_s66_a_need_set_that_is_not_read_fails_the_step),                     \
        cmocka_unit_test(parameters_that_differ_are_found_at_commit),                              \
        cmocka_unit_test(a_worker_that_scribbles_over_its_arena_disturbs_nobody),                  \
        cmocka_unit_test(what_is_overwritten_after_it_was_given_disturbs_nobody),                  \
        cmocka_unit_test(case_d5_what_a_worker_unmaps_is_summed_and_sent_all_the_same),            \
        cmocka_unit_test(case_d45_killed_workers_leave_no_memory)

int main(void)
{
    const struct CMUnitTest one[] = {SCENARIOS};
    const struct CMUnitTest two[] = {SCENARIOS};
    const struct CMUnitTest late[] = {
        cmocka_unit_test(a_worker_that_stops_is_named_at_the_deadline),
        cmocka_unit_test(case_s15_a_worker_that_never_contributes_is_named_at_the_deadline),
        cmocka_unit_test(ready_words_that_lie_disturb_nobody),
    };
    const struct CMUnitTest joins[] = {cmocka_unit_test(a_duplicate_of_an_idle_rank_is_refused)};

    return cmocka_run_group_tests_name("joins", joins, start_2_with_long_silence, stop) +
           cmocka_run_group_tests_name("one node", one, start_1, stop) +
           cmocka_run_group_tests_name("two nodes", two, start_2, stop) +
           cmocka_run_group_tests_name("deadlines on one node", late, start_1_with_deadline, stop) +
           cmocka_run_group_tests_name("deadlines on two nodes", late, start_2_with_deadline, stop);
}
