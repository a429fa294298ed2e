/*
 * The short way of small buckets, its ranks being threads: that all of them go the same way, that
 * means have the bits that the daemon would give, and that a bucket which is left to the daemon has
 * the shares of all who contributed. What goes wrong in a thread is told by meeting_run(), since
 * cmocka fails by longjmp.
 */
#include "client/lib/intranode/short_bucket.h"
#include "client/lib/intranode/short_mean.h"
#include "daemon/math/reduce.h"
#include "tests/support/float_mode.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <math.h>
#include <pthread.h>
#include <sched.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

#define RANKS_MAX 8
#define ELEMENTS 50003 /* several parts, and no multiple of anything */
#define STEPS 200
#define STATE_DAEMON 0x4000u
#define LONG_MS 600000u /* never, for a test that passes */

struct meeting;

struct rank {
    struct meeting *meeting;
    struct seqsync__short_bucket bucket;
    uint32_t number;
    int outcomes[STEPS + 1];
    pthread_t thread;
};

struct meeting {
    uint8_t *data;
    struct seqsync_bucket_shape shape;
    struct arena_schema schema;
    struct arena_sums layout;
    struct seqsync__patience patience;
    pthread_barrier_t commit; /* of a step, as the daemon makes it */
    float *contributions[RANKS_MAX];
    struct rank list[RANKS_MAX];
};

static uint64_t mix(uint64_t x)
{
    x = (x ^ x >> 31) * UINT64_C(0x9E3779B97F4A7C15);
    x = (x ^ x >> 29) * UINT64_C(0xBF58476D1CE4E5B9);
    return x ^ x >> 32;
}

static void meeting_open(struct meeting *meeting, uint32_t ranks, uint32_t patience_ms)
{
    memset(meeting, 0, sizeof(*meeting));
    meeting->shape = (struct seqsync_bucket_shape){.elements = ELEMENTS, .role = SEQSYNC_PARTIAL};
    meeting->schema = (struct arena_schema){
        .buckets = &meeting->shape, .bucket_count = 1, .world_size = ranks, .local_count = ranks};
    assert_true(arena_sums_layout(&meeting->schema, &meeting->layout));
    assert_true(meeting->layout.bytes > 0 && meeting->layout.buckets[0].result > 0);
    meeting->data = mmap(NULL, meeting->layout.bytes, PROT_READ | PROT_WRITE,
                         MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    assert_ptr_not_equal(meeting->data, MAP_FAILED);
    assert_int_equal(pthread_barrier_init(&meeting->commit, NULL, ranks), 0);
    seqsync__patience_init(&meeting->patience, ranks);
    meeting->patience.ms = patience_ms;
    for (uint32_t i = 0; i < ranks; i++) {
        meeting->contributions[i] = aligned_alloc(64, (ELEMENTS * sizeof(float) + 63) / 64 * 64);
        memset(meeting->contributions[i], 0, (ELEMENTS * sizeof(float) + 63) / 64 * 64);
    }
    for (uint32_t i = 0; i < ranks; i++) {
        struct rank *rank = &meeting->list[i];
        rank->meeting = meeting;
        rank->number = i;
        rank->bucket = (struct seqsync__short_bucket){.data = meeting->data,
                                                      .at = &meeting->layout.buckets[0],
                                                      .elements = ELEMENTS,
                                                      .local = i,
                                                      .local_count = ranks};
        for (uint32_t k = 0; k < ranks; k++) {
            rank->bucket.contributions[k] = meeting->contributions[k];
        }
    }
}

static void meeting_run(struct meeting *meeting, void *(*work)(void *rank))
{
    const uint32_t ranks = meeting->schema.local_count;

    for (uint32_t i = 0; i < ranks; i++) {
        assert_int_equal(pthread_create(&meeting->list[i].thread, NULL, work, &meeting->list[i]),
                         0);
    }
    for (uint32_t i = 0; i < ranks; i++) {
        assert_int_equal(pthread_join(meeting->list[i].thread, NULL), 0);
    }
    for (uint32_t step = 0; step <= STEPS; step++) {
        for (uint32_t i = 1; i < ranks; i++) {
            assert_int_equal(meeting->list[i].outcomes[step], meeting->list[0].outcomes[step]);
        }
    }
}

static void meeting_close(struct meeting *meeting)
{
    for (uint32_t i = 0; i < meeting->schema.local_count; i++) {
        free(meeting->contributions[i]);
    }
    pthread_barrier_destroy(&meeting->commit);
    munmap(meeting->data, meeting->layout.bytes);
}

static const struct arena_share *share_of(const struct meeting *meeting, uint32_t place)
{
    return (const struct arena_share *)(const void *)(meeting->data +
                                                      meeting->layout.buckets[0].shares) +
           place;
}

/* ---- arithmetic ---- */

static void means_have_the_bits_of_the_daemons(void **state)
{
    static const int64_t divisors[] = {1,
                                       2,
                                       3,
                                       7,
                                       1000003,
                                       (INT64_C(1) << 50) - 1,
                                       INT64_C(1) << 50,
                                       (INT64_C(1) << 50) + 1,
                                       INT64_MAX,
                                       0};
    static float from[RANKS_MAX][ELEMENTS + SEQSYNC__MEAN_GROUP], wanted[ELEMENTS],
        given[ELEMENTS + SEQSYNC__MEAN_GROUP];
    const float *sources[RANKS_MAX];
    int32_t culprit;

    (void)state;
    for (uint32_t ranks = 1; ranks <= RANKS_MAX; ranks++) {
        for (size_t d = 0; d < sizeof(divisors) / sizeof(divisors[0]); d++) {
            for (uint32_t r = 0; r < ranks; r++) {
                sources[r] = from[r];
                for (size_t i = 0; i < ELEMENTS; i++) {
                    const uint64_t random = mix(i * 64 + r + 1000000 * d);
                    const int exponent = (int)(random >> 40) % 250 - 140; /* subnormal, too */
                    from[r][i] = random >> 58 == 0
                                     ? -0.0f
                                     : ldexpf((float)(int32_t)random * 0x1p-31f, exponent);
                }
            }
            assert_false(reduce_sum_f32(wanted, sources, ranks, ELEMENTS, divisors[d], &culprit));
            for (int kernel = 0; kernel <= (int)seqsync__mean_widest(); kernel++) {
                const unsigned mode = flush_subnormals((ranks + d) % 2 == 0);
                const bool finite =
                    seqsync__short_mean(given, sources, ranks, ELEMENTS, divisors[d],
                                        (enum seqsync__mean_kernel)kernel);
                set_float_mode(mode);
                assert_true(finite);
                assert_memory_equal(given, wanted, sizeof(wanted));
            }
        }
    }
}

static void find_what_is_not_finite(enum seqsync__mean_kernel kernel)
{
    static const float odd[] = {NAN, INFINITY, -INFINITY, 3e38f};
    static float from[2][64], to[64];
    const float *const sources[] = {from[0], from[1]};

    for (size_t i = 0; i < 64; i++) {
        for (size_t k = 0; k < 4; k++) {
            from[0][i] = from[1][i] = odd[k]; /* the last ones overflow, unless divided */
            assert_false(seqsync__short_mean(to, sources, 2, 64, 1, kernel));
            assert_int_equal(seqsync__short_mean(to, sources, 2, 64, 2, kernel), k == 3);
        }
        from[0][i] = from[1][i] = 0;
        assert_true(seqsync__short_mean(to, sources, 2, 64, 3, kernel));
    }
}

static void a_mean_that_is_not_finite_is_found_wherever_it_is(void **state)
{
    (void)state;
    for (int kernel = 0; kernel <= (int)seqsync__mean_widest(); kernel++) {
        find_what_is_not_finite((enum seqsync__mean_kernel)kernel);
    }
}

/* ---- ranks that meet ---- */

static float value_of(uint64_t step, uint32_t rank, size_t i)
{
    return (float)(mix(step * 8 + rank + i) % 1000);
}

/* What a rank does in a step: it contributes, waits, looks, and commits. */
static void *work_steps(void *arg)
{
    struct rank *rank = arg;
    struct meeting *meeting = rank->meeting;
    const uint32_t ranks = meeting->schema.local_count;
    const float *mean = (const float *)(void *)(meeting->data + meeting->layout.buckets[0].result);
    const int64_t *count =
        (const int64_t *)(void *)(meeting->data + meeting->layout.buckets[0].count);

    for (uint64_t step = 1; step <= STEPS; step++) {
        for (size_t i = 0; i < ELEMENTS; i++) {
            meeting->contributions[rank->number][i] = value_of(step, rank->number, i);
        }
        int r = seqsync__short_bucket_add(&rank->bucket, step, rank->number);
        r = r != 0 ? r : seqsync__short_bucket_wait(&rank->bucket, step, &meeting->patience);
        for (size_t i = step % 7; r == 0 && i < ELEMENTS; i += 7) {
            double sum = 0;
            for (uint32_t k = 0; k < ranks; k++) {
                sum += (double)value_of(step, k, i);
            }
            r = mean[i] == (float)(sum / (double)*count) ? 0 : -1;
        }
        rank->outcomes[step] = *count == (int64_t)ranks * (ranks - 1) / 2 ? r : -2;
        pthread_barrier_wait(&meeting->commit);
    }
    return NULL;
}

static void step_after_step_has_its_mean(void **state)
{
    struct meeting meeting;

    (void)state;
    for (uint32_t ranks = 2; ranks <= 5; ranks += 3) {
        meeting_open(&meeting, ranks, LONG_MS);
        meeting_run(&meeting, work_steps);
        for (uint64_t step = 1; step <= STEPS; step++) {
            assert_int_equal(meeting.list[0].outcomes[step], 0);
        }
        meeting_close(&meeting);
    }
}

/* ---- what the daemon must see ---- */

/* Of eight steps one is good; in the others somebody is late, refuses, or gives what has no mean.
 * After its own way has ended, each rank must find all shares. */
static void *work_faults(void *arg)
{
    struct rank *rank = arg;
    struct meeting *meeting = rank->meeting;
    _Atomic uint64_t *turn =
        (_Atomic uint64_t *)(void *)(meeting->data + meeting->layout.buckets[0].state);

    for (uint64_t step = 1; step <= 80; step++) {
        const bool odd = step % meeting->schema.local_count == rank->number;
        const uint32_t fault = step % 8;
        int64_t count = 1;
        int r;
        meeting->contributions[rank->number][17] = odd && fault == 1 ? NAN : 1;
        if (fault == 2) {
            count = INT64_MAX;
        }
        if (odd && fault == 3) {
            (void)seqsync__turn_end(turn, step - 1, false); /* nothing: that turn is over */
            r = seqsync__short_bucket_refuse(&rank->bucket, step, count);
        } else if (odd && fault == 4) {
            while (atomic_load(turn) >> 16 != step || (atomic_load(turn) & STATE_DAEMON) == 0) {
                sched_yield(); /* the others lose patience */
            }
            r = seqsync__short_bucket_add(&rank->bucket, step, count);
        } else {
            r = seqsync__short_bucket_add(&rank->bucket, step, count);
        }
        r = r != 0 ? r : seqsync__short_bucket_wait(&rank->bucket, step, &meeting->patience);
        pthread_barrier_wait(&meeting->commit);
        for (uint32_t i = 0; i < meeting->schema.local_count; i++) {
            const struct arena_share *share = share_of(meeting, i);
            r = share->step == step && share->count == count ? r : -1; /* of all */
        }
        rank->outcomes[step] = r;
        pthread_barrier_wait(&meeting->commit);
    }
    return NULL;
}

static void what_goes_wrong_is_left_to_the_daemon_by_all_ranks(void **state)
{
    struct meeting meeting;

    (void)state;
    meeting_open(&meeting, 3, 1);
    meeting_run(&meeting, work_faults);
    for (uint64_t step = 1; step <= 80; step++) {
        const uint32_t fault = step % 8;
        const int r = meeting.list[0].outcomes[step];
        /* On a busy machine a good one may end by patience. */
        assert_true(r == SEQSYNC__TURN_DAEMON || (r == 0 && (fault == 0 || fault > 4)));
    }
    meeting_close(&meeting);
}

/* ---- which buckets ---- */

static void only_small_partial_buckets_of_f32_on_one_node_go_that_way(void **state)
{
    const uint64_t most = ARENA_SUM_BYTES_MAX / sizeof(float);
    const struct seqsync_bucket_shape shapes[] = {
        {.elements = most, .role = SEQSYNC_PARTIAL},
        {.elements = most + 1, .role = SEQSYNC_PARTIAL},
        {.elements = 1, .role = SEQSYNC_REPLICATED},
        {.elements = 1, .role = SEQSYNC_PARTIAL, .dtype = SEQSYNC_F64},
        {.elements = 1, .role = SEQSYNC_PARTIAL, .dtype = SEQSYNC_F32},
    };
    struct arena_schema schema = {
        .buckets = shapes, .bucket_count = 5, .world_size = 2, .local_count = 2};
    struct arena_sums layout;

    (void)state;
    assert_true(arena_sums_layout(&schema, &layout));
    assert_true(layout.buckets[0].result >=
                layout.buckets[0].shares + 2 * sizeof(struct arena_share));
    assert_true(layout.buckets[4].state >= layout.buckets[0].result + most * sizeof(float));
    assert_true(layout.bytes >= layout.buckets[4].result + sizeof(float));
    for (uint32_t i = 1; i < 4; i++) {
        assert_int_equal(layout.buckets[i].result, 0);
    }
    schema.world_size = 3;
    assert_true(arena_sums_layout(&schema, &layout));
    assert_int_equal(layout.bytes, 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(means_have_the_bits_of_the_daemons),
        cmocka_unit_test(a_mean_that_is_not_finite_is_found_wherever_it_is),
        cmocka_unit_test(step_after_step_has_its_mean),
        cmocka_unit_test(what_goes_wrong_is_left_to_the_daemon_by_all_ranks),
        cmocka_unit_test(only_small_partial_buckets_of_f32_on_one_node_go_that_way),
    };

    return cmocka_run_group_tests_name("lib_short_bucket", tests, NULL, NULL);
}
