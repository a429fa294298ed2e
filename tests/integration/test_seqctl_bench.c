/*
 * seqctl bench with real daemons and workers: its figures are there and bear each other out, other
 * jobs go on, errors say what went wrong, and nothing is left.
 */
#include "tests/support/cluster.h"
#include "tests/support/run_place.h"

// clang-format off
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <cmocka.h>
// clang-format on
#include <jansson.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define SOON_MS 60000
#define WORDS_MAX 32
#define KIB 1024

/* seqctl with the words of @line; "seqctl" and "scenario_worker" among them are our own. */
static void start(struct run_place *f, const char *line)
{
    static char programs[WORDS_MAX][TMP_PATH_MAX];
    const char *words[WORDS_MAX + 1] = {cluster_program("seqctl", programs[0])};
    char text[512];
    size_t count = 1;

    snprintf(text, sizeof(text), "%s", line);
    for (char *word = strtok(text, " "); word && count < WORDS_MAX; word = strtok(NULL, " ")) {
        bool is_ours = strcmp(word, "seqctl") == 0;
        words[count] = is_ours ? cluster_program(word, programs[count]) : word;
        count++;
    }
    words[count] = NULL;
    /* What this test was started by must not be taken for a launcher. */
    f->proc = proc_start(&(struct proc_options){
        .argv = words,
        .environment = (const char *const[]){f->runtime, f->marker, "RANK", "SLURM_PROCID",
                                             "PMIX_RANK", "SEQSYNC_RANK", "PMI_RANK",
                                             "OMPI_COMM_WORLD_RANK", "SEQSYNC_SOCKET", NULL},
    });
}

/* What it answers, ended with @status; the caller frees it. */
static json_t *answer(struct run_place *f, const char *line, int status)
{
    start(f, line);
    int ended = run_place_end(f);
    json_error_t error;
    json_t *root = json_loads(proc_out(f->proc), 0, &error);

    if (ended != status || !root) {
        fail_msg("seqctl %s: status %d, %s%s", line, ended, proc_out(f->proc), proc_err(f->proc));
    }
    f->proc = proc_free(f->proc);
    assert_true(proc_wait_until(run_place_is_empty, f, SOON_MS));
    return root;
}

static const char *text_of(const json_t *object, const char *key)
{
    const char *text = json_string_value(json_object_get(object, key));

    if (!text) {
        fail_msg("%s is no text", key);
    }
    return text;
}

static double number_of(const json_t *object, const char *key)
{
    const json_t *value = json_object_get(object, key);

    if (!json_is_number(value)) {
        fail_msg("%s is no number", key);
    }
    return json_number_value(value);
}

/* The row of that name, which has all its keys, in that unit. */
static const json_t *row_of(const json_t *root, const char *name, const char *unit)
{
    const json_t *rows = json_object_get(root, "rows");
    const json_t *row;
    size_t i;

    json_array_foreach(rows, i, row)
    {
        if (strcmp(text_of(row, "name"), name) == 0) {
            assert_string_equal(text_of(row, "unit"), unit);
            assert_true(number_of(row, "samples") >= 1);
            assert_true(number_of(row, "least") <= number_of(row, "value"));
            assert_true(number_of(row, "value") <= number_of(row, "most"));
            return row;
        }
    }
    fail_msg("there is no row %s", name);
    return NULL;
}

static double value_of(const json_t *root, const char *name, const char *unit)
{
    return number_of(row_of(root, name, unit), "value");
}

static void expect_head(const json_t *root, const char *kind, const char *nodes,
                        const char *workers)
{
    const json_t *machine = json_object_get(root, "machine");
    const json_t *facts = json_object_get(root, "facts");

    assert_string_equal(text_of(root, "schema"), "seqctl.bench/1");
    assert_string_equal(text_of(root, "bench"), kind);
    assert_true(strlen(text_of(machine, "cpu")) > 0);
    assert_true(number_of(machine, "cores") >= 1);
    assert_string_equal(text_of(facts, "nodes"), nodes);
    assert_string_equal(text_of(facts, "workers"), workers);
    assert_true(json_is_array(json_object_get(root, "notes")));
}

static void expect_no_note(const json_t *root)
{
    assert_int_equal(json_array_size(json_object_get(root, "notes")), 0);
}

/* ---- what is measured ---- */

static void exchange_between_nodes_moves_what_was_planned(void **state)
{
    json_t *root =
        answer(*state, "bench exchange --nodes 2 --from 8KiB --to 32KiB --rounds 3 --json", 0);

    expect_head(root, "exchange", "2", "2");
    expect_no_note(root);
    assert_string_equal(text_of(root, "cluster"), "private daemons");
    assert_int_equal(json_array_size(json_object_get(root, "rows")), 2 * 6);
    /* Each of the two needs all that the other one holds, and nothing is in place. */
    assert_true(value_of(root, "exchange_8KiB_need", "B") == 2 * 8 * KIB);
    assert_true(value_of(root, "exchange_32KiB_need", "B") == 2 * 32 * KIB);
    assert_true(value_of(root, "exchange_32KiB_in_place", "B") == 0);
    assert_true(value_of(root, "exchange_32KiB_planned", "B") == 2 * 32 * KIB);
    assert_true(value_of(root, "exchange_32KiB_moved", "B") == 2 * 32 * KIB);
    assert_true(number_of(row_of(root, "exchange_32KiB_time", "ms"), "samples") == 3);
    /* Rate and time are of the same samples: the median of three is the same one's. */
    double bytes = 1e6 * value_of(root, "exchange_32KiB_rate", "GB/s") *
                   value_of(root, "exchange_32KiB_time", "ms");
    assert_true(bytes > 0.999 * 2 * 32 * KIB && bytes < 1.001 * 2 * 32 * KIB);
    json_decref(root);
}

static void exchange_inside_a_node_moves_nothing(void **state)
{
    json_t *root = answer(*state, "bench exchange -w 3 --to 16KiB --rounds 1 --json", 0);

    expect_head(root, "exchange", "1", "3");
    assert_true(value_of(root, "exchange_16KiB_need", "B") == 3 * 2 * 16 * KIB);
    assert_true(value_of(root, "exchange_16KiB_in_place", "B") == 3 * 2 * 16 * KIB);
    assert_true(value_of(root, "exchange_16KiB_planned", "B") == 0);
    assert_true(value_of(root, "exchange_16KiB_moved", "B") == 0);
    json_decref(root);
}

static void exchange_brings_a_key_to_a_node_once(void **state)
{
    json_t *root = answer(*state, "bench exchange -n 2 -w 4 --to 16KiB --rounds 1 --json", 0);

    /* Four read from three each; into a node come the keys of the other node's two. */
    assert_true(value_of(root, "exchange_16KiB_need", "B") == 4 * 3 * 16 * KIB);
    assert_true(value_of(root, "exchange_16KiB_in_place", "B") == 4 * 16 * KIB);
    assert_true(value_of(root, "exchange_16KiB_moved", "B") == 2 * 2 * 16 * KIB);
    json_decref(root);
}

static void net_measures_both_ways_of_each_pair(void **state)
{
    static const char *const nodes[] = {"node-a", "node-b", "node-c"};
    json_t *root = answer(*state, "bench net --nodes 3 --to 64KiB --rounds 3 --json", 0);
    char name[64];

    expect_head(root, "net", "3", "3");
    expect_no_note(root);
    for (int from = 0; from < 3; from++) {
        for (int to = 0; to < 3; to++) {
            if (from == to) {
                continue;
            }
            snprintf(name, sizeof(name), "net_%s_%s_rate", nodes[from], nodes[to]);
            assert_true(value_of(root, name, "Gbit/s") > 0);
            snprintf(name, sizeof(name), "net_%s_%s_round_trip", nodes[from], nodes[to]);
            assert_true(value_of(root, name, "ms") > 0);
            snprintf(name, sizeof(name), "net_%s_%s_moved", nodes[from], nodes[to]);
            assert_true(value_of(root, name, "B") == 64 * KIB);
            snprintf(name, sizeof(name), "net_%s_%s_planned", nodes[from], nodes[to]);
            assert_true(value_of(root, name, "B") == 64 * KIB);
        }
    }
    /* A transfer takes longer than the barrier before it. */
    for (int to = 1; to < 3; to++) {
        snprintf(name, sizeof(name), "net_node-a_%s_barrier", nodes[to]);
        double barrier_ms = value_of(root, name, "ms");
        snprintf(name, sizeof(name), "net_node-a_%s_rate", nodes[to]);
        double transfer_ms = 8e-6 * 64 * KIB / value_of(root, name, "Gbit/s");
        assert_true(barrier_ms > 0 && transfer_ms > 0.999 * barrier_ms);
    }
    json_decref(root);
}

static void reduce_goes_from_size_to_size(void **state)
{
    static const char *const sizes[] = {"4KiB", "16KiB", "64KiB", "256KiB"};
    json_t *root = answer(*state, "bench reduce -n 2 --to 1000KiB --rounds 2 --json", 0);
    char name[64];

    expect_head(root, "reduce", "2", "2");
    assert_int_equal(json_array_size(json_object_get(root, "rows")), 2 * 4);
    for (int i = 0; i < 4; i++) {
        snprintf(name, sizeof(name), "reduce_%s_time", sizes[i]);
        assert_true(value_of(root, name, "ms") > 0);
        snprintf(name, sizeof(name), "reduce_%s_rate", sizes[i]);
        assert_true(value_of(root, name, "GB/s") > 0);
    }
    json_decref(root);
}

static void attention_is_set_against_the_matrix_product(void **state)
{
    static const char *const cases[] = {
        "forward_d64",        "backward_d64",        "forward_d128",        "backward_d128",
        "forward_d64_causal", "backward_d64_causal", "forward_d128_causal", "backward_d128_causal"};
    json_t *root = answer(*state, "bench attention --tokens 64 --rounds 1 --json", 0);
    double sgemm = value_of(root, "attention_sgemm", "GFLOP/s");
    char name[96];

    expect_head(root, "attention", "1", "2");
    assert_true(strlen(text_of(json_object_get(root, "facts"), "kernels")) > 0);
    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        snprintf(name, sizeof(name), "attention_%s", cases[i]);
        double rate = value_of(root, name, "GFLOP/s");
        snprintf(name, sizeof(name), "attention_%s_of_sgemm", cases[i]);
        double fraction = value_of(root, name, "fraction");
        assert_true(rate > 0 && fraction > 0.999 * rate / sgemm && fraction < 1.001 * rate / sgemm);
    }
    double slowest = value_of(root, "attention_sgemm_slowest_of_mean", "fraction");
    assert_true(slowest > 0 && slowest <= 1);
    json_decref(root);
}

static void tables_and_csv_have_the_same_rows(void **state)
{
    struct run_place *f = *state;
    start(f, "bench exchange -w 1 --to 4KiB --rounds 1 -o csv");
    assert_int_equal(run_place_end(f), 0);
    assert_non_null(strstr(proc_out(f->proc), "NAME,MEDIAN,UNIT,LEAST,MOST,SPREAD,SAMPLES\n"));
    assert_non_null(strstr(proc_out(f->proc), "exchange_4KiB_moved,0,B,0,0,,1\n"));
    f->proc = proc_free(f->proc);
    start(f, "bench exchange -w 1 --to 4KiB --rounds 1");
    assert_int_equal(run_place_end(f), 0);
    assert_non_null(strstr(proc_out(f->proc), "on private daemons, nodes 1, workers 1"));
    assert_non_null(strstr(proc_out(f->proc), "exchange_4KiB_moved"));
    f->proc = proc_free(f->proc);
    start(f, "bench exchange -w 1 --to 4KiB --rounds 1 -q");
    assert_int_equal(run_place_end(f), 0);
    assert_string_equal(proc_out(f->proc), "");
}

/* ---- where ---- */

/* Each rank that the launcher started is a seqctl, and only that of rank 0 answers. */
static void launched_ranks_measure_together(void **state)
{
    json_t *root = answer(*state,
                          "run -q -n 2 -w 4 --prefix never -- "
                          "seqctl bench exchange --to 16KiB --rounds 1 --json",
                          0);

    expect_head(root, "exchange", "2", "4");
    expect_no_note(root);
    assert_true(value_of(root, "exchange_16KiB_moved", "B") == 2 * 2 * 16 * KIB);
    json_decref(root);
}

/* The same, but rank 0 cannot ask the daemons: it says so, and has all other figures. */
static void daemons_that_do_not_say_cost_their_figures_only(void **state)
{
    json_t *root = answer(*state,
                          "run -q -n 2 -w 2 --prefix never -- "
                          "seqctl -a /nonexistent bench exchange --to 16KiB --rounds 1 --json",
                          0);

    assert_true(value_of(root, "exchange_16KiB_need", "B") == 2 * 16 * KIB);
    assert_int_equal(json_array_size(json_object_get(root, "rows")), 4);
    assert_int_equal(json_array_size(json_object_get(root, "notes")), 1);
    json_decref(root);
}

/* torchrun calls every run "none" that nobody has named: Slurm's name tells them apart. */
static void unnamed_runs_of_torchrun_have_the_name_of_slurm(void **state)
{
    struct run_place *f = *state;

    start(f, "run -q -n 1 -w 1 --prefix never -- env -u SEQSYNC_JOB TORCHELASTIC_RUN_ID=none "
             "MASTER_PORT=29500 "
             "SLURM_JOB_ID=7 SEQSYNC_LOG=debug seqctl bench exchange --to 4KiB --rounds 1 --json");
    assert_int_equal(run_place_end(f), 0);
    assert_non_null(strstr(proc_err(f->proc), "job bench-exchange-7.0.29500;"));
    f->proc = proc_free(f->proc);
}

static void a_slurm_batch_script_starts_its_own_workers(void **state)
{
    struct run_place *f = *state;

    start(f, "run -q -n 1 -w 1 --prefix never -- env -u RANK -u SLURM_STEP_ID SLURM_PROCID=0 "
             "SLURM_NTASKS=4 SEQSYNC_LOG=debug seqctl bench exchange --to 4KiB --rounds 1");
    assert_int_equal(run_place_end(f), 0);
    assert_non_null(strstr(proc_err(f->proc), "rank 1 of 2"));
    f->proc = proc_free(f->proc);
}

static void more_workers_than_the_nodes_take_are_refused_at_once(void **state)
{
    static const char *const cases[][2] = {{"run -w 65 -- echo started", "--nodes 2 "},
                                           {"run -n 2 -w 129 -- echo started", "--nodes 3 "},
                                           {"bench exchange -n 1 -w 65", "--nodes 2 "}};
    struct run_place *f = *state;

    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        start(f, cases[i][0]);
        assert_int_equal(run_place_end(f), 64);
        assert_string_equal(proc_out(f->proc), "");
        assert_non_null(strstr(proc_err(f->proc), "the limit is 64 ranks of a job per node"));
        assert_non_null(strstr(proc_err(f->proc), cases[i][1]));
        f->proc = proc_free(f->proc);
    }
    start(f, "run -w 64 -- true");
    assert_int_equal(run_place_end(f), 0);
    f->proc = proc_free(f->proc);
}

static void job_on_the_same_daemons_goes_on(void **state)
{
    static const char *const argv[] = {"scenario_worker", "200", NULL};
    static const uint32_t nodes[] = {0, 0, 1, 1};
    struct run_place *f = *state;
    struct cluster cluster;
    char line[3 * TMP_PATH_MAX];
    int statuses[4];

    cluster_start(&cluster, &(struct cluster_options){.nodes = 2});
    cluster_run(&cluster, "other", argv, 4, nodes);
    assert_true(proc_wait_line(cluster.workers[0], "step 1", NULL, SOON_MS));
    snprintf(line, sizeof(line),
             "-a %s/node-a.admin bench exchange --socket %s/node-a.sock --to 64KiB --rounds 5 "
             "--json",
             cluster.tmp.path, cluster.tmp.path);
    json_t *root = answer(f, line, 0);
    expect_head(root, "exchange", "1", "2"); /* the other node has no worker of it */
    expect_no_note(root);
    assert_non_null(strstr(text_of(root, "cluster"), "node-a.sock"));
    assert_true(value_of(root, "exchange_64KiB_in_place", "B") == 2 * 64 * KIB);
    json_decref(root);
    for (int step = 20; step <= 200; step += 20) { /* a busy machine may take any time for all */
        snprintf(line, sizeof(line), "step %d", step);
        assert_true(proc_wait_line(cluster.workers[0], line, NULL, SOON_MS));
    }
    assert_true(cluster_wait(&cluster, SOON_MS, statuses));
    for (uint32_t rank = 0; rank < 4; rank++) {
        assert_int_equal(statuses[rank], 0);
        assert_non_null(strstr(proc_out(cluster.workers[rank]), "step 200"));
    }
    cluster_clear_workers(&cluster);
    assert_int_equal(cluster_stop(&cluster), 0);
}

/* ---- what goes wrong ---- */

static void errors_say_what_went_wrong(void **state)
{
    static const struct {
        const char *line;
        int status;
        const char *code;
    } cases[] = {
        {"bench nothing --json", 64, "USAGE"},
        {"bench net --from 8KiB --json", 64, "USAGE"},
        {"bench reduce --tokens 64 --json", 64, "USAGE"},
        {"bench reduce --from 64KiB --to 8KiB --json", 64, "USAGE"},
        {"bench reduce --socket /nonexistent --nodes 1 --json", 64, "USAGE"},
        {"bench reduce --socket /nonexistent --set lanes.count=1 --json", 64, "USAGE"},
        {"bench net --nodes 1 --json", 65, "NO_PEER"},
        {"bench reduce --socket /nonexistent --json", 69, "UNREACHABLE"},
        {"bench reduce --from 4MiB --to 4MiB --set arena.limit=8MiB --json", 75, "NO_CAPACITY"},
        {"bench reduce --set lanes.cuont=1 --json", 78, "DAEMON_LOST"},
    };
    struct run_place *f = *state;

    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        json_t *root = answer(f, cases[i].line, cases[i].status);
        const json_t *error = json_object_get(root, "error");
        assert_string_equal(text_of(root, "schema"), "seqctl.error/1");
        if (strcmp(text_of(error, "code"), cases[i].code) != 0) {
            fail_msg("%s: %s", cases[i].line, text_of(error, "code"));
        }
        json_decref(root);
    }
}

static void size_without_memory_ends_the_sizes(void **state)
{
    json_t *root = answer(
        *state, "bench reduce --from 1MiB --to 16MiB --rounds 1 --set arena.limit=8MiB --json", 0);

    assert_int_equal(json_array_size(json_object_get(root, "rows")), 2);
    assert_true(value_of(root, "reduce_1MiB_rate", "GB/s") > 0);
    const json_t *notes = json_object_get(root, "notes");
    assert_int_equal(json_array_size(notes), 1);
    assert_non_null(strstr(json_string_value(json_array_get(notes, 0)), "4MiB and more"));
    json_decref(root);
}

/* Front, guard, daemon and two workers. */
static bool all_are_there(void *ctx)
{
    return proc_count_matching(((const struct run_place *)ctx)->marker) == 5;
}

static void interrupt_ends_everything(void **state)
{
    struct run_place *f = *state;
    start(f, "bench reduce --from 4MiB --to 4MiB --rounds 100 -w 2");
    assert_true(proc_wait_until(all_are_there, f, SOON_MS));
    proc_signal(f->proc, SIGINT);
    assert_int_equal(run_place_end(f), 128 + SIGINT);
    assert_string_equal(proc_out(f->proc), "");
    assert_true(proc_wait_until(run_place_is_empty, f, SOON_MS));
}

static void killed_seqctl_leaves_nothing(void **state)
{
    struct run_place *f = *state;
    start(f, "bench reduce --from 4MiB --to 4MiB --rounds 100 -w 2");
    assert_true(proc_wait_until(all_are_there, f, SOON_MS));
    proc_signal(f->proc, SIGKILL);
    assert_int_equal(run_place_end(f), 128 + SIGKILL);
    assert_true(proc_wait_until(run_place_is_empty, f, SOON_MS));
}

int main(int argc, char **argv)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, run_place_setup, run_place_teardown)
    const struct CMUnitTest tests[] = {
        TEST(exchange_between_nodes_moves_what_was_planned),
        TEST(exchange_inside_a_node_moves_nothing),
        TEST(exchange_brings_a_key_to_a_node_once),
        TEST(net_measures_both_ways_of_each_pair),
        TEST(reduce_goes_from_size_to_size),
        TEST(attention_is_set_against_the_matrix_product),
        TEST(tables_and_csv_have_the_same_rows),
        TEST(launched_ranks_measure_together),
        TEST(daemons_that_do_not_say_cost_their_figures_only),
        TEST(unnamed_runs_of_torchrun_have_the_name_of_slurm),
        TEST(a_slurm_batch_script_starts_its_own_workers),
        TEST(more_workers_than_the_nodes_take_are_refused_at_once),
        TEST(job_on_the_same_daemons_goes_on),
        TEST(errors_say_what_went_wrong),
        TEST(size_without_memory_ends_the_sizes),
        TEST(interrupt_ends_everything),
        TEST(killed_seqctl_leaves_nothing),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
