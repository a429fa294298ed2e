/* Tiles on several threads: the same bits, and the behavior of the pool. */
#include "tests/unit/attention/test_attention_operands.h"

#include <fenv.h>
#include <pthread.h>
#include <setjmp.h>
#include <signal.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stddef.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cmocka.h>

#include "client/attention/pool.h"

#define THREADS 3
#define CHILD_SECONDS 120

static const float slopes[] = {0.02f, 0.01f, 0.005f, 0, 0.001f};

static struct example example_of(int32_t heads, int32_t heads_kv, int64_t queries, int64_t keys,
                                 int64_t low, int64_t high)
{
    return (struct example){
        .shape = {.heads = heads,
                  .heads_kv = heads_kv,
                  .head_dim = 16,
                  .value_dim = 16,
                  .dtype = SEQSYNC_F32,
                  .threads = 1},
        .tile = {.q_count = queries, .k_count = keys, .band_low = low, .band_high = high}};
}

static void any_number_of_threads_gives_the_same_bits(void **state)
{
    static const int32_t counts[] = {2, 3, 8};
    struct example examples[] = {
        example_of(1, 1, 800, 800, SEQSYNC_BAND_NONE_LOW, SEQSYNC_BAND_NONE_HIGH),
        example_of(1, 1, 1100, 1100, SEQSYNC_BAND_NONE_LOW, 0),
        example_of(1, 1, 2500, 2500, -100, 3),
        example_of(5, 1, 600, 200, SEQSYNC_BAND_NONE_LOW, SEQSYNC_BAND_NONE_HIGH),
        example_of(5, 2, 400, 900, -50, 133),
    };
    struct example *with_options = &examples[4];

    (void)state;
    with_options->shape.dtype = SEQSYNC_BF16;
    with_options->shape.value_dim = 21;
    with_options->shape.softcap = 3;
    with_options->shape.alibi_slopes = slopes;
    with_options->dropout = 0.2f;
    with_options->second_tile = 41;
    for (size_t i = 0; i < sizeof(examples) / sizeof(examples[0]); i++) {
        struct example *example = &examples[i];

        example_init(example, 2);
        struct results one = results_compute(example);

        for (size_t c = 0; c < sizeof(counts) / sizeof(counts[0]); c++) {
            example->shape.threads = counts[c];
            struct results many = results_compute(example);

            assert_true(results_equal(example, &one, &many));
            results_free(&many);
        }
        results_free(&one);
        example_deinit(example);
    }
}

struct caller {
    const struct example *example;
    struct results results;
};

static void *caller_run(void *argument)
{
    struct caller *caller = argument;

    caller->results = results_compute(caller->example);
    return NULL;
}

static void several_callers_share_the_pool(void **state)
{
    struct example example = example_of(2, 1, 600, 600, SEQSYNC_BAND_NONE_LOW, 0);
    struct caller callers[THREADS];
    pthread_t threads[THREADS];

    (void)state;
    example_init(&example, 2);
    struct results one = results_compute(&example);

    example.shape.threads = THREADS;
    for (int i = 0; i < THREADS; i++) {
        callers[i].example = &example;
        assert_int_equal(pthread_create(&threads[i], NULL, caller_run, &callers[i]), 0);
    }
    for (int i = 0; i < THREADS; i++) {
        assert_int_equal(pthread_join(threads[i], NULL), 0);
        assert_true(results_equal(&example, &one, &callers[i].results));
        results_free(&callers[i].results);
    }
    results_free(&one);
    example_deinit(&example);
}

struct census {
    pthread_barrier_t all_present;
    atomic_int rounding_up;
    atomic_int blocking_signals;
};

static void census_work(void *shared, void *memory)
{
    struct census *census = shared;
    volatile float tiny = 0x1p-30f;
    sigset_t blocked;

    (void)memory;
    pthread_sigmask(SIG_BLOCK, NULL, &blocked);
    census->rounding_up += 1 + tiny > 1;
    census->blocking_signals += sigismember(&blocked, SIGTERM);
    pthread_barrier_wait(&census->all_present);
}

/* Returns only if THREADS threads take part. */
static bool census_is_right(int rounding)
{
    struct census census = {.rounding_up = 0};

    pthread_barrier_init(&census.all_present, NULL, THREADS);
    fesetround(rounding);
    pool_run(THREADS, census_work, &census, NULL, POOL_ALIGNMENT);
    fesetround(FE_TONEAREST);
    pthread_barrier_destroy(&census.all_present);
    return census.rounding_up == (rounding == FE_UPWARD ? THREADS : 0) &&
           census.blocking_signals == THREADS - 1;
}

static void threads_take_the_callers_float_mode_and_no_signals(void **state)
{
    (void)state;
    assert_true(census_is_right(FE_TONEAREST));
    assert_true(census_is_right(FE_UPWARD));
    assert_true(census_is_right(FE_TONEAREST));
}

static void the_child_of_a_fork_has_threads_too(void **state)
{
    int status = 0;

    (void)state;
#if defined(__SANITIZE_THREAD__) || defined(__SANITIZE_ADDRESS__)
    print_message(
        "skipped: the sanitizers do not support new threads after a multi-threaded fork\n");
    skip();
#endif
    assert_true(census_is_right(FE_TONEAREST));
    const pid_t child = fork();

    if (child == 0) {
        alarm(CHILD_SECONDS);
        _exit(census_is_right(FE_UPWARD) ? EXIT_SUCCESS : EXIT_FAILURE);
    }
    assert_true(census_is_right(FE_TONEAREST));
    assert_int_equal(waitpid(child, &status, 0), child);
    assert_int_equal(status, 0);
}

static int32_t threads_with(const char *variable, int32_t asked)
{
    const struct seqsync_attention_shape shape = {
        .size = sizeof(shape), .heads = 1, .heads_kv = 1, .head_dim = 1, .threads = asked};
    struct seqsync_attention *attention = NULL;

    assert_int_equal(
        variable ? setenv("OMP_NUM_THREADS", variable, 1) : unsetenv("OMP_NUM_THREADS"), 0);
    assert_int_equal(seqsync_attention_new(&shape, &attention), SEQSYNC_OK);
    const int32_t threads = attention->threads;

    seqsync_attention_free(attention);
    return threads;
}

static void the_default_count_comes_from_the_environment(void **state)
{
    (void)state;
    assert_int_equal(threads_with("6", 0), 6);
    assert_int_equal(threads_with("4,2", 0), 4);
    assert_int_equal(threads_with("6", 2), 2);
    assert_int_equal(threads_with("", 0), 1);
    assert_int_equal(threads_with("-3", 0), 1);
    assert_int_equal(threads_with(NULL, 0), 1);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(the_default_count_comes_from_the_environment),
        cmocka_unit_test(any_number_of_threads_gives_the_same_bits),
        cmocka_unit_test(several_callers_share_the_pool),
        cmocka_unit_test(threads_take_the_callers_float_mode_and_no_signals),
        cmocka_unit_test(the_child_of_a_fork_has_threads_too),
    };

    seqsync_attention_init();
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
