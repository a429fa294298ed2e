/* Layers with every dtype and option, transient layers, and batches from several data loaders, in
 * real jobs. The checks are in the modes of api_worker. */
#include "tests/integration/api/api_disorder.h"
#include "tests/integration/api/api_jobs.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <seqsync/exchange.h>
#include <stdlib.h>
#include <string.h>

#define NODES 3

static struct cluster roomy;
static struct cluster narrow;

static int start(void **state)
{
    static const char *const extra[] = {"arena.limit=16MiB", "arena.per-user-limit=16MiB", NULL};

    (void)state;
    cluster_start(&roomy, &(struct cluster_options){.nodes = NODES, .step_timeout = "200s"});
    cluster_start(
        &narrow, &(struct cluster_options){.nodes = NODES, .step_timeout = "200s", .extra = extra});
    return 0;
}

static int stop(void **state)
{
    (void)state;
    const uint32_t wrong = cluster_stop(&roomy);
    return wrong + cluster_stop(&narrow) == 0 ? 0 : -1;
}

/* Rank 0 must print @text. */
static void run(struct cluster *cluster, struct api_job job, const char *text)
{
    assert_true(proc_wait_until(cluster_memory_is_gone, cluster, API_JOB_MS));
    api_job_start(cluster, &job);
    const bool ok = api_job_wait(cluster) && strstr(proc_out(cluster->workers[0]), text) != NULL;
    if (!ok) {
        print_error("%s %d on %u ranks must print \"%s\": %s\n", job.mode, (int)job.args[0],
                    job.ranks, text, proc_out(cluster->workers[0]));
    }
    cluster_clear_workers(cluster);
    assert_true(ok);
}

static void options_under_every_split(uint32_t ranks)
{
    static const char *const plans[] = {
        [SEQSYNC_SPLIT_AUTO] = "10 layers: ",
        [SEQSYNC_SPLIT_KEYS] = "10 layers: ulysses 0, queries 0, streamed 0",
        [SEQSYNC_SPLIT_HEADS] = "10 layers: ulysses 7, queries 0, streamed 0",
        [SEQSYNC_SPLIT_QUERIES] = "10 layers: ulysses 0, queries 1, streamed 0"};

    for (int split = 0; split <= SEQSYNC_SPLIT_QUERIES; split++) {
        run(&roomy, (struct api_job){"options", ranks, ranks > 1 ? NODES : 1, {split}},
            plans[ranks > 1 ? split : SEQSYNC_SPLIT_AUTO]);
    }
}

static void options_with_streaming(uint32_t ranks)
{
    run(&narrow, (struct api_job){"options", ranks, NODES, {SEQSYNC_SPLIT_KEYS, 1}},
        "10 layers: ulysses 0, queries 0, streamed 7");
    run(&narrow, (struct api_job){"options", ranks, NODES, {SEQSYNC_SPLIT_QUERIES, 1}},
        "10 layers: ulysses 0, queries 1, streamed 7");
}

static void options_match_the_reference_on_one_rank(void **state)
{
    (void)state;
    options_under_every_split(1);
}

static void options_match_the_reference_on_three_ranks(void **state)
{
    (void)state;
    options_under_every_split(3);
}

static void options_match_the_reference_on_eight_ranks(void **state)
{
    (void)state;
    options_under_every_split(8);
}

static void streamed_layers_match_the_reference_on_three_ranks(void **state)
{
    (void)state;
    options_with_streaming(3);
}

static void streamed_layers_match_the_reference_on_eight_ranks(void **state)
{
    (void)state;
    options_with_streaming(8);
}

static void a_layer_is_used_several_times_in_a_step(void **state)
{
    (void)state;
    for (int split = 0; split <= SEQSYNC_SPLIT_QUERIES; split++) {
        run(&roomy, (struct api_job){"reuse", 4, 2, {split}}, "");
    }
}

static void a_step_has_hundreds_of_layers(void **state)
{
    (void)state;
    for (int split = 0; split <= SEQSYNC_SPLIT_QUERIES; split++) {
        run(&roomy, (struct api_job){"many", 2, 2, {split, 320, split % 2}}, "");
    }
}

static void a_step_has_4096_layers(void **state)
{
    (void)state;
    run(&roomy, (struct api_job){"many", 2, 2, {SEQSYNC_SPLIT_KEYS, 4096, 0}}, "");
    run(&roomy, (struct api_job){"many", 2, 1, {SEQSYNC_SPLIT_KEYS, 4096, 1}}, "");
}

static void ulysses_takes_65536_sequences(void **state)
{
    (void)state;
    run(&roomy, (struct api_job){"documents", 3, 2, {65536}}, "");
}

static struct api_memory memory_of(int64_t layers, int64_t forward_only, int64_t dtype)
{
    const struct api_job job = {"memory", 3, NODES, {layers, forward_only, dtype, 768, 2, 64}};
    struct api_memory memory;

    assert_true(api_job_memory(&roomy, &job, &memory));
    return memory;
}

static void shared_memory_does_not_grow_with_transient_layers(void **state)
{
    (void)state;
    for (int forward_only = 0; forward_only <= 1; forward_only++) {
        const struct api_memory few = memory_of(4, forward_only, SEQSYNC_F32);
        const struct api_memory many = memory_of(32, forward_only, SEQSYNC_F32);
        assert_in_range(many.session_bytes, 1, few.session_bytes * 5 / 4);
        assert_in_range(many.daemon_bytes, 1, few.daemon_bytes * 5 / 4);
    }
}

static void bf16_halves_the_bytes_between_nodes(void **state)
{
    (void)state;
    const struct api_memory f32 = memory_of(4, 1, SEQSYNC_F32);
    const struct api_memory bf16 = memory_of(4, 1, SEQSYNC_BF16);

    assert_int_equal(bf16.kv_remote_bytes, 4 * (NODES - 1) * 768 * 2 * (2 * 64) * 2);
    assert_int_equal(f32.kv_remote_bytes, 2 * bf16.kv_remote_bytes);
    assert_in_range(bf16.sent_bytes, bf16.kv_remote_bytes, f32.sent_bytes * 51 / 100);
}

static void samples_of_all_loaders_become_one_batch(void **state)
{
    (void)state;
    run(&roomy, (struct api_job){"loaders", 4, 2, {0}}, "");
}

static void transient_layers_follow_a_random_schedule_on_three_ranks_and_more(void **state)
{
    (void)state;
    run(&roomy, (struct api_job){"rounds", 3, 1, {0}}, "");
    run(&roomy, (struct api_job){"rounds", 5, NODES, {0}}, "");
}

/* The last of three ranks errs; rank 0 must print both texts. */
static void disorder(enum disorder fault, uint32_t nodes, const char *first, const char *second)
{
    api_job_start(&roomy, &(struct api_job){"disorder", 3, nodes, {fault}});
    const bool failed = proc_wait_line(roomy.workers[0], "failed: ", NULL, API_JOB_MS);
    const char *out = proc_out(roomy.workers[0]);
    const bool ok = failed && strstr(out, first) != NULL && strstr(out, second) != NULL;
    if (!ok) {
        print_error("fault %d on %u nodes must print \"%s\" and \"%s\": %s\n", fault, nodes, first,
                    second, out);
    }
    cluster_clear_workers(&roomy);
    assert_true(ok);
    assert_true(proc_wait_until(cluster_memory_is_gone, &roomy, API_JOB_MS));
}

static void ranks_that_disagree_on_layers_fail_the_job(void **state)
{
    (void)state;
    for (uint32_t nodes = 1; nodes <= NODES; nodes += NODES - 1) {
        disorder(DISORDER_OTHER_LAYER, nodes, "layer 0", "layer 2");
        disorder(DISORDER_NO_BACKWARD, nodes, "backward pass", "layer 2");
        disorder(DISORDER_COMMITS, nodes, "rank 2", "committed step 1 without");
    }
}

static void a_timeout_names_the_rank_that_keeps_a_layer_waiting(void **state)
{
    (void)state;
    assert_int_equal(setenv("SEQSYNC_STEP_TIMEOUT", "2s", 1), 0);
    for (uint32_t nodes = 1; nodes <= NODES; nodes += NODES - 1) {
        disorder(DISORDER_STALLS, nodes, "TIMEOUT", "rank 2");
        disorder(DISORDER_HOLDS, nodes, "TIMEOUT", "rank 2");
    }
    assert_int_equal(unsetenv("SEQSYNC_STEP_TIMEOUT"), 0);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(options_match_the_reference_on_one_rank),
        cmocka_unit_test(options_match_the_reference_on_three_ranks),
        cmocka_unit_test(options_match_the_reference_on_eight_ranks),
        cmocka_unit_test(streamed_layers_match_the_reference_on_three_ranks),
        cmocka_unit_test(streamed_layers_match_the_reference_on_eight_ranks),
        cmocka_unit_test(a_layer_is_used_several_times_in_a_step),
        cmocka_unit_test(a_step_has_hundreds_of_layers),
        cmocka_unit_test(a_step_has_4096_layers),
        cmocka_unit_test(ulysses_takes_65536_sequences),
        cmocka_unit_test(shared_memory_does_not_grow_with_transient_layers),
        cmocka_unit_test(bf16_halves_the_bytes_between_nodes),
        cmocka_unit_test(transient_layers_follow_a_random_schedule_on_three_ranks_and_more),
        cmocka_unit_test(ranks_that_disagree_on_layers_fail_the_job),
        cmocka_unit_test(a_timeout_names_the_rank_that_keeps_a_layer_waiting),
        cmocka_unit_test(samples_of_all_loaders_become_one_batch),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests_name("api", tests, start, stop);
}
