/*
 * The short way of small collectives, its ranks being threads: that all of them go the same way,
 * and get the bits that the daemon would give. What goes wrong in a thread is kept and told by
 * meeting_join(), since cmocka fails by longjmp.
 */
#include "client/lib/intranode/short.h"
#include "daemon/core/state/allreduce.h"
#include "tests/support/float_mode.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stddef.h>

#include <cmocka.h>
#include <math.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define RANKS_MAX 8
#define LONG_MS 600000u /* never, for a test that passes */
#define STATE_SLEEP 0x1000u

struct meeting;

struct rank {
    struct meeting *meeting;
    struct seqsync__short shortway;
    uint32_t number;
    void (*work)(struct rank *rank);
    int outcome;
    uint32_t ways[2];  /* how often the short one, the daemon's */
    char problem[128]; /* first one, "" = none */
    pthread_t thread;
};

struct meeting {
    uint8_t *data;
    size_t bytes;
    uint32_t ranks;
    pthread_barrier_t daemon; /* what it does for ranks that ask it: they all wait */
    struct rank list[RANKS_MAX];
};

static void meeting_open(struct meeting *meeting, uint32_t ranks, uint32_t patience_ms)
{
    struct arena_short layout;

    memset(meeting, 0, sizeof(*meeting));
    assert_true(arena_short_layout(ranks, &layout));
    assert_int_equal(pthread_barrier_init(&meeting->daemon, NULL, ranks), 0);
    meeting->ranks = ranks;
    meeting->bytes = layout.bytes;
    meeting->data =
        mmap(NULL, layout.bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    assert_ptr_not_equal(meeting->data, MAP_FAILED);
    for (uint32_t i = 0; i < ranks; i++) {
        struct rank *rank = &meeting->list[i];
        rank->meeting = meeting;
        rank->number = i;
        seqsync__short_init(&rank->shortway, meeting->data, i, ranks);
        rank->shortway.patience.ms = patience_ms;
    }
}

static void meeting_close(struct meeting *meeting)
{
    pthread_barrier_destroy(&meeting->daemon);
    munmap(meeting->data, meeting->bytes);
}

static void *rank_main(void *arg)
{
    struct rank *rank = arg;

    rank->work(rank);
    return NULL;
}

static void rank_start(struct rank *rank, void (*work)(struct rank *rank))
{
    rank->work = work;
    assert_int_equal(pthread_create(&rank->thread, NULL, rank_main, rank), 0);
}

static void rank_join(struct rank *rank)
{
    assert_int_equal(pthread_join(rank->thread, NULL), 0);
    if (rank->problem[0] != '\0') {
        fail_msg("rank %u of %u: %s", rank->number, rank->meeting->ranks, rank->problem);
    }
}

static void meeting_run(struct meeting *meeting, void (*work)(struct rank *rank))
{
    for (uint32_t i = 0; i < meeting->ranks; i++) {
        rank_start(&meeting->list[i], work);
    }
    for (uint32_t i = 0; i < meeting->ranks; i++) {
        rank_join(&meeting->list[i]);
    }
}

static void rank_must(struct rank *rank, bool ok, const char *what, uint64_t number)
{
    if (!ok && rank->problem[0] == '\0') {
        snprintf(rank->problem, sizeof(rank->problem), "%s in collective %llu", what,
                 (unsigned long long)number);
    }
}

static double seconds(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + 1e-9 * (double)now.tv_nsec;
}

static uint64_t mix(uint64_t x)
{
    x = (x ^ x >> 31) * UINT64_C(0x9E3779B97F4A7C15);
    x = (x ^ x >> 29) * UINT64_C(0xBF58476D1CE4E5B9);
    return x ^ x >> 32;
}

/* ---- arithmetic ---- */

/* Values that rounding, signs, infinities and NaN can go wrong with. */
static void fill(uint8_t *values, uint32_t dtype, uint32_t bytes, uint64_t seed)
{
    static const double odd[] = {0.0, -0.0, INFINITY, -INFINITY, 1e-310, -1e-40, 3e38, 1e300};
    const uint32_t size = dtype == SEQSYNC_F32 ? 4 : 8;

    for (uint32_t at = 0; at < bytes; at += size) {
        const uint64_t random = mix(seed + at);
        const double plain = ldexp((double)(int32_t)random, (int)(random >> 40) % 40 - 20);
        const double wide = random >> 60 == 0   ? odd[random >> 56 & 7]
                            : random >> 57 == 8 ? (double)NAN
                                                : plain;
        const float narrow = (float)wide;
        const int64_t whole = (int64_t)random >> 4;
        memcpy(values + at,
               dtype == SEQSYNC_F32   ? (const void *)&narrow
               : dtype == SEQSYNC_F64 ? (const void *)&wide
                                      : (const void *)&whole,
               size);
    }
}

static void results_have_the_bits_of_the_daemons(void **state)
{
    static uint8_t values[RANKS_MAX * ALLREDUCE_BYTES_MAX] __attribute__((aligned(8)));
    static uint8_t wanted[ALLREDUCE_BYTES_MAX], given[ALLREDUCE_BYTES_MAX];
    static const uint32_t counts[] = {1, 2, 3, 127, 128, 129, 255, 2048};

    (void)state;
    for (uint32_t ranks = 1; ranks <= RANKS_MAX; ranks++) {
        for (uint32_t i = 0; i < 9 * sizeof(counts) / sizeof(counts[0]); i++) {
            const uint32_t dtype = 1 + i % 3, op = 1 + i / 3 % 3;
            const struct seqsync__short_call call = {
                .dtype = dtype, .op = op, .bytes = counts[i / 9] * (dtype == SEQSYNC_F32 ? 4 : 8)};
            for (uint32_t rank = 0; rank < ranks; rank++) {
                fill(values + rank * ALLREDUCE_BYTES_MAX, dtype, call.bytes, mix(1000 * i + rank));
            }
            assert_int_equal(allreduce_compute(values, ranks, dtype, op, call.bytes, wanted), 0);
            const unsigned mode = flush_subnormals(ranks % 2 == 0);
            const bool fits =
                seqsync__short_compute(values, ALLREDUCE_BYTES_MAX, ranks, &call, given);
            set_float_mode(mode);
            assert_true(fits);
            assert_memory_equal(given, wanted, call.bytes);
        }
    }
}

static void a_sum_that_has_no_i64_is_found(void **state)
{
    const struct seqsync__short_call call = {.dtype = SEQSYNC_I64, .op = SEQSYNC_SUM, .bytes = 16};
    int64_t values[4] = {1, INT64_MAX, 1, 1}, sum[2];

    (void)state;
    assert_false(seqsync__short_compute((const uint8_t *)values, 16, 2, &call, (uint8_t *)sum));
    values[3] = 0;
    assert_true(seqsync__short_compute((const uint8_t *)values, 16, 2, &call, (uint8_t *)sum));
    assert_true(sum[0] == 2 && sum[1] == INT64_MAX);
}

/* ---- ranks that meet ---- */

/* All sizes from none to all, all types and operations; each rank computes what it should be. */
static void work_many(struct rank *rank)
{
    static _Thread_local uint8_t values[ALLREDUCE_BYTES_MAX],
        all[RANKS_MAX * ALLREDUCE_BYTES_MAX] __attribute__((aligned(8))),
        wanted[ALLREDUCE_BYTES_MAX];

    for (uint64_t number = 1; number <= 600; number++) {
        const uint32_t dtype = 1 + (uint32_t)(number % 3), op = 1 + (uint32_t)(number / 3 % 3);
        const uint32_t size = dtype == SEQSYNC_F32 ? 4 : 8;
        const uint64_t most = number % 10 == 0 ? ALLREDUCE_BYTES_MAX / size : 40;
        const uint32_t bytes = (uint32_t)(mix(number) % (most + 1)) * size;
        for (uint32_t other = 0; other < rank->meeting->ranks; other++) {
            fill(all + other * ALLREDUCE_BYTES_MAX, dtype, bytes, mix(number * 64 + other));
        }
        memcpy(values, all + rank->number * ALLREDUCE_BYTES_MAX, bytes);
        (void)allreduce_compute(all, rank->meeting->ranks, dtype, op, bytes, wanted);
        const struct seqsync__short_call call = {
            .number = number, .dtype = dtype, .op = op, .bytes = bytes};
        rank_must(rank, seqsync__short_reduce(&rank->shortway, &call, values) == 0, "no result",
                  number);
        rank_must(rank, memcmp(values, wanted, bytes) == 0, "a wrong value", number);
    }
}

static void every_type_operation_and_size_is_reduced_on_any_ranks(void **state)
{
    struct meeting meeting;

    (void)state;
    for (uint32_t ranks = 1; ranks <= RANKS_MAX; ranks++) {
        meeting_open(&meeting, ranks, LONG_MS);
        meeting_run(&meeting, work_many);
        meeting_close(&meeting);
    }
}

#define IN_A_ROW 100000

/* Some are of the kind that the daemon must know of, and pass the short way by. */
static void work_in_a_row(struct rank *rank)
{
    const int64_t ranks = rank->meeting->ranks;

    for (uint64_t number = 1; number <= IN_A_ROW; number++) {
        if (mix(number) % 100 < 2) {
            pthread_barrier_wait(&rank->meeting->daemon);
            continue;
        }
        int64_t value = (int64_t)(number << 8) + rank->number;
        const struct seqsync__short_call call = {
            .number = number, .dtype = SEQSYNC_I64, .op = SEQSYNC_SUM, .bytes = sizeof(value)};
        rank_must(rank, seqsync__short_reduce(&rank->shortway, &call, &value) == 0, "no result",
                  number);
        rank_must(rank, value == ranks * (int64_t)(number << 8) + ranks * (ranks - 1) / 2,
                  "a wrong value", number);
    }
}

static void a_hundred_thousand_in_a_row_are_right(void **state)
{
    struct meeting meeting;

    (void)state;
    for (uint32_t ranks = 2; ranks <= 3; ranks++) {
        meeting_open(&meeting, ranks, LONG_MS);
        meeting_run(&meeting, work_in_a_row);
        meeting_close(&meeting);
    }
}

/* ---- ranks that wait ---- */

static void work_once(struct rank *rank)
{
    const struct seqsync__short_call call = {
        .number = 1, .dtype = SEQSYNC_F64, .op = SEQSYNC_SUM, .bytes = sizeof(double)};
    double value = rank->number + 1;

    rank->shortway.patience.spins = 0;
    rank->shortway.patience.yields = 0;
    rank->outcome = seqsync__short_reduce(&rank->shortway, &call, &value);
    const double wanted = rank->outcome == 0 ? 6 : rank->number + 1;
    rank_must(rank, value == wanted, "a wrong value", 1);
}

/* The state's lower half is what a futex sleeps on. */
static void await_sleepers(const struct meeting *meeting, uint32_t entered)
{
    const _Atomic uint64_t *word =
        (const _Atomic uint64_t *)(const void *)(meeting->data +
                                                 meeting->list[0].shortway.layout.state[1]);

    while ((uint32_t)atomic_load(word) != ((1u << 16) | STATE_SLEEP | entered)) {
        sched_yield();
    }
}

static void who_sleeps_is_woken_by_the_last_to_come(void **state)
{
    struct meeting meeting;

    (void)state;
    meeting_open(&meeting, 3, LONG_MS);
    rank_start(&meeting.list[2], work_once);
    await_sleepers(&meeting, 1);
    rank_start(&meeting.list[0], work_once);
    await_sleepers(&meeting, 2);
    rank_start(&meeting.list[1], work_once);
    for (uint32_t i = 0; i < 3; i++) {
        rank_join(&meeting.list[i]);
        assert_int_equal(meeting.list[i].outcome, 0);
    }
    meeting_close(&meeting);
}

/* Ranks that were sent to the daemon meet there; if some of them were not, the test hangs. */
static int reduce_or_ask(struct rank *rank, const struct seqsync__short_call *call, void *value)
{
    const int r = seqsync__short_reduce(&rank->shortway, call, value);

    if (r != 0) {
        pthread_barrier_wait(&rank->meeting->daemon);
    }
    return r;
}

static void who_comes_too_late_goes_the_way_of_the_others(void **state)
{
    struct meeting meeting;

    (void)state;
    meeting_open(&meeting, 3, 20);
    rank_start(&meeting.list[0], work_once);
    rank_start(&meeting.list[1], work_once);
    rank_join(&meeting.list[0]);
    rank_join(&meeting.list[1]);
    rank_start(&meeting.list[2], work_once);
    rank_join(&meeting.list[2]);
    for (uint32_t i = 0; i < 3; i++) {
        assert_int_equal(meeting.list[i].outcome, SEQSYNC__SHORT_DAEMON);
    }
    meeting_close(&meeting);
}

static double race_late = 1e-3;

/* Rank 0 comes about when the patience of the others ends. */
static void work_race(struct rank *rank)
{
    for (uint64_t number = 1; number <= 500; number++) {
        const struct seqsync__short_call call = {
            .number = number, .dtype = SEQSYNC_I64, .op = SEQSYNC_SUM, .bytes = sizeof(int64_t)};
        const double until = seconds() + race_late + 1e-6 * (double)(mix(number) % 200);
        int64_t value = 1;
        while (rank->number == 0 && seconds() < until) {
            sched_yield();
        }
        const int r = reduce_or_ask(rank, &call, &value);
        rank_must(rank, value == (r == 0 ? rank->meeting->ranks : 1), "a wrong value", number);
        rank->ways[r != 0]++;
    }
}

/* On a busy machine the others may not have run meanwhile, and are patient for longer. */
static void all_go_the_same_way_when_patience_ends_just_then(void **state)
{
    uint64_t asked = 0;

    (void)state;
    for (race_late = 1e-3; asked == 0 && race_late < 0.1; race_late *= 2) {
        struct meeting meeting;
        meeting_open(&meeting, 3, 1);
        meeting_run(&meeting, work_race);
        for (uint32_t i = 1; i < 3; i++) {
            assert_int_equal(meeting.list[i].ways[0], meeting.list[0].ways[0]);
            assert_int_equal(meeting.list[i].ways[1], meeting.list[0].ways[1]);
        }
        asked = meeting.list[0].ways[1];
        meeting_close(&meeting);
    }
    assert_true(asked > 0);
}

/* ---- what the daemon must see ---- */

static void work_differing(struct rank *rank)
{
    static const struct seqsync__short_call odd[] = {
        {.dtype = SEQSYNC_F32, .op = SEQSYNC_SUM, .bytes = 8},
        {.dtype = SEQSYNC_I64, .op = SEQSYNC_MIN, .bytes = 8},
        {.dtype = SEQSYNC_I64, .op = SEQSYNC_SUM, .bytes = 16},
        {.dtype = SEQSYNC_I64, .op = SEQSYNC_SUM, .bytes = 0},
    };

    for (uint64_t number = 1; number <= 200; number++) {
        struct seqsync__short_call call = {.dtype = SEQSYNC_I64, .op = SEQSYNC_SUM, .bytes = 8};
        int64_t values[2] = {number % 8 == 7 ? INT64_MAX : rank->number, 7};
        const int64_t mine = values[0];
        const bool good = number % 2 == 0;
        if (!good && number % 8 != 7 && number % rank->meeting->ranks == rank->number) {
            call = odd[number / 2 % 4];
        }
        call.number = number;
        const int r = reduce_or_ask(rank, &call, values);
        rank_must(rank, r == (good ? 0 : SEQSYNC__SHORT_DAEMON), "the wrong way", number);
        rank_must(rank, good || values[0] == mine, "values are lost", number);
        rank_must(rank, values[1] == 7, "values behind the last are touched", number);
    }
}

static void ranks_that_differ_and_sums_that_overflow_are_left_to_the_daemon(void **state)
{
    struct meeting meeting;

    (void)state;
    meeting_open(&meeting, 3, LONG_MS);
    meeting_run(&meeting, work_differing);
    meeting_close(&meeting);
}

/* ---- a liar ---- */

/* Writes everywhere it can: mostly garbage, sometimes a state that could be true. */
static void lie(struct meeting *meeting)
{
    _Atomic uint64_t *words = (_Atomic uint64_t *)(void *)meeting->data;
    const size_t states[] = {meeting->list[0].shortway.layout.state[0] / 8,
                             meeting->list[0].shortway.layout.state[1] / 8};

    for (uint64_t i = 1;; i++) {
        const uint64_t at = mix(i) % 4 != 0 ? states[i % 2] : mix(i + 1) % (meeting->bytes / 8);
        const uint64_t number = atomic_load(&words[states[i % 2]]) >> 16;
        const bool near = mix(i) % 8 < 6;
        atomic_store(&words[at],
                     near ? (number + mix(i + 2) % 3) << 16 | (mix(i + 3) & 0x7fff) : mix(i + 4));
    }
}

static void work_among_liars(struct rank *rank)
{
    for (uint64_t number = 1; number <= 2000; number++) {
        const struct seqsync__short_call call = {.number = number,
                                                 .dtype = 1 + (uint32_t)(number % 3),
                                                 .op = SEQSYNC_SUM,
                                                 .bytes = 8 * (uint32_t)(mix(number) % 200)};
        uint8_t values[8 * 200] = {0};
        const double start = seconds();
        rank->ways[seqsync__short_reduce(&rank->shortway, &call, values) != 0]++;
        /* Patience is 1 ms; the rest is for a busy machine. */
        rank_must(rank, seconds() - start < 10, "no end", number);
    }
}

static void a_liar_keeps_nobody_waiting(void **state)
{
    struct meeting meeting;
    int status;

    (void)state;
#ifdef __SANITIZE_THREAD__
    print_message("skipped: honest ranks race for what a liar has said to them\n");
    skip();
#endif
    meeting_open(&meeting, 2, 1);
    const pid_t liar = fork();
    assert_true(liar >= 0);
    if (liar == 0) {
        lie(&meeting);
    }
    meeting_run(&meeting, work_among_liars);
    kill(liar, SIGKILL);
    assert_int_equal(waitpid(liar, &status, 0), liar);
    assert_true(WIFSIGNALED(status) && WTERMSIG(status) == SIGKILL);
    meeting_close(&meeting);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(results_have_the_bits_of_the_daemons),
        cmocka_unit_test(a_sum_that_has_no_i64_is_found),
        cmocka_unit_test(every_type_operation_and_size_is_reduced_on_any_ranks),
        cmocka_unit_test(a_hundred_thousand_in_a_row_are_right),
        cmocka_unit_test(who_sleeps_is_woken_by_the_last_to_come),
        cmocka_unit_test(who_comes_too_late_goes_the_way_of_the_others),
        cmocka_unit_test(all_go_the_same_way_when_patience_ends_just_then),
        cmocka_unit_test(ranks_that_differ_and_sums_that_overflow_are_left_to_the_daemon),
        cmocka_unit_test(a_liar_keeps_nobody_waiting),
    };

    return cmocka_run_group_tests_name("lib_short", tests, NULL, NULL);
}
