/*
 * Memory that a plan sizes: a job may use all that its user is allowed for one step, whatever the
 * steps before used; what is too much is refused with what would fit.
 */
#include "daemon/job/job_life.h"
#include "daemon/job/planning/planning.h"
#include "daemon/plan/explain.h"
#include "tests/unit/job/test_job_fixture.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <seqsync/status.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#define SHORT 1000
#define LONG 1900
#define NODES_N 2

/* Calls that give shared memory back, which takes seconds if there is much of it. */
static atomic_uint given_in_loop, given_beside;

int __real_madvise(void *data, size_t bytes, int advice);
int __wrap_madvise(void *data, size_t bytes, int advice);
int __real_munmap(void *data, size_t bytes);
int __wrap_munmap(void *data, size_t bytes);

static void count_giver(void)
{
    atomic_fetch_add(gettid() == getpid() ? &given_in_loop : &given_beside, 1);
}

int __wrap_madvise(void *data, size_t bytes, int advice)
{
    if (advice == MADV_REMOVE) {
        count_giver();
    }
    return __real_madvise(data, bytes, advice);
}

int __wrap_munmap(void *data, size_t bytes)
{
    count_giver();
    return __real_munmap(data, bytes);
}

/* What a job has charged in all when a batch of @tokens is planned. */
static uint64_t bytes_of(uint32_t nodes, int64_t tokens)
{
    struct job_fixture f;

    job_fixture_start(&f, UINT64_MAX, nodes);
    assert_true(job_fixture_plan(&f, 1, tokens));
    const uint64_t bytes = f.quota.used_bytes;
    job_fixture_close(&f);
    return bytes;
}

/* Old and new together would be far beyond the limit, which the new alone takes to the last byte.
 */
static void a_batch_may_grow_to_the_whole_limit(void **state)
{
    (void)state;
    for (uint32_t nodes = 1; nodes <= NODES_N; nodes++) {
        struct job_fixture f;
        job_fixture_start(&f, bytes_of(nodes, LONG), nodes);
        assert_true(job_fixture_plan(&f, 1, SHORT));
        assert_true(job_fixture_plan(&f, 2, LONG));
        assert_int_equal(f.quota.used_bytes, f.quota.limit_bytes);
        assert_true(f.job->planned);
        assert_int_equal(f.job->memory_version, 2);
        /* A shorter one keeps what is there. */
        assert_true(job_fixture_plan(&f, 3, SHORT));
        assert_int_equal(f.job->memory_version, 2);
        job_fixture_close(&f);
    }
}

/* By turns one long sequence, of which more rows come from the other node, and many short ones, of
 * which a rank has more of its own. */
static bool plan_in_turn(struct job_fixture *f, uint64_t step)
{
    return step % 2 == 0 ? job_fixture_plan_many(f, step, 16 * LONG, 16)
                         : job_fixture_plan(f, step, 16 * SHORT);
}

static void batches_that_take_turns_make_no_memory_anew(void **state)
{
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    for (uint64_t step = 1; step <= 6; step++) {
        assert_true(plan_in_turn(&f, step));
        assert_int_equal(f.job->memory_version, step == 1 ? 1 : 2);
    }
    job_fixture_close(&f);
}

static void batches_that_take_turns_at_the_limit_get_what_they_need(void **state)
{
    struct job_fixture f;
    uint64_t limit = 0;

    (void)state;
    for (uint64_t step = 1; step <= 2; step++) {
        job_fixture_start(&f, UINT64_MAX, 2);
        assert_true(plan_in_turn(&f, step));
        limit = f.quota.used_bytes > limit ? f.quota.used_bytes : limit;
        job_fixture_close(&f);
    }
    job_fixture_start(&f, limit, 2);
    for (uint64_t step = 1; step <= 6; step++) {
        assert_true(plan_in_turn(&f, step));
    }
    assert_int_equal(f.job->memory_version, 6);
    job_fixture_close(&f);
}

/* A long sequence has much memory, and many short ones have a larger plan. */
static void memory_that_is_larger_than_needed_gives_way_to_a_plan(void **state)
{
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    assert_true(job_fixture_plan(&f, 1, 16 * LONG));
    f.quota.limit_bytes = f.quota.used_bytes;
    assert_true(job_fixture_plan_many(&f, 2, 16 * SHORT, 16));
    job_fixture_close(&f);
}

/* What workers of this node have asked for in the steps that were planned. */
static uint64_t buffer_bytes(const struct job *job)
{
    double bytes = 0;

    for (uint32_t i = 0; i < job->local_count; i++) {
        const struct rank_buffers *kept = &job->kept_buffers[job->local_ranks[i]];
        bytes += kept->heads + kept->queries;
    }
    return (uint64_t)bytes;
}

/* Memory of a step by keys takes all there is, and would be enough for one by heads, but workers
 * ask for buffers then. */
static void layers_by_heads_find_room_for_their_buffers(void **state)
{
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 1);
    f.job->schema.exchange_count = 1;
    f.job->exchanges[0] = (struct seqsync_exchange_shape){
        .heads = 4, .heads_kv = 4, .head_dim = 64, .split = SEQSYNC_SPLIT_KEYS};
    assert_true(job_fixture_plan(&f, 1, 16 * SHORT));
    f.quota.limit_bytes = f.quota.used_bytes;
    f.job->exchanges[0].split = SEQSYNC_SPLIT_HEADS;
    job_step_use(f.job);
    job_fixture_plan_start(&f, 2, SHORT);
    assert_int_equal(f.planned.count, 1);
    job_step_unuse(f.job);
    while (f.planned.count == 1) {
        assert_true(lanes_pending(f.lanes) > 0);
        uv_run(&f.loop, UV_RUN_ONCE);
    }
    assert_string_equal(f.planned.error, "");
    const uint64_t bytes = buffer_bytes(f.job);
    assert_true(bytes > 0);
    assert_int_equal(quota_charge(&f.quota, f.job->uid, bytes), 0);
    /* Now they are there, and serve other steps, too. */
    f.quota.limit_bytes = f.quota.used_bytes;
    const uint32_t version = f.job->memory_version;
    assert_true(job_fixture_plan(&f, 3, SHORT - 100));
    assert_int_equal(f.job->memory_version, version);
    quota_release(&f.quota, f.job->uid, bytes);
    job_fixture_close(&f);
}

/* Starts a job of two nodes with eight layers that go as @split says. */
static void start_layers(struct job_fixture *f, uint32_t split)
{
    job_fixture_start(f, UINT64_MAX, 2);
    f->job->schema.exchange_count = 8;
    for (uint32_t e = 0; e < 8; e++) {
        f->job->exchanges[e] = (struct seqsync_exchange_shape){
            .heads = 4, .heads_kv = 4, .head_dim = 64, .split = split};
    }
}

/* A step by keys would have room for all of them at once but for what ranks keep of one by heads.
 * It has fewer at a time then. */
static void buffers_that_ranks_keep_leave_less_for_the_next_step(void **state)
{
    uint64_t budgets[JOB_LOCAL_RANKS + 1];
    struct job_fixture f;

    (void)state;
    start_layers(&f, SEQSYNC_SPLIT_KEYS);
    const uint64_t admitted = f.quota.used_bytes;
    assert_true(job_fixture_plan(&f, 1, 4 * SHORT));
    const uint64_t all_at_once = f.quota.used_bytes - admitted;
    job_fixture_close(&f);

    start_layers(&f, SEQSYNC_SPLIT_HEADS);
    for (uint32_t rank = 0; rank <= JOB_LOCAL_RANKS; rank++) {
        budgets[rank] = all_at_once + all_at_once / 16;
    }
    f.quota.limit_bytes = f.quota.user_limit_bytes = admitted + budgets[0];
    job_set_budgets(f.job, budgets);
    assert_true(job_fixture_plan(&f, 1, 4 * SHORT));
    const uint64_t kept = buffer_bytes(f.job);
    assert_true(kept > all_at_once / 16);
    assert_int_equal(quota_charge(&f.quota, f.job->uid, kept), 0);
    for (uint32_t e = 0; e < 8; e++) {
        f.job->exchanges[e].split = SEQSYNC_SPLIT_KEYS;
    }
    assert_true(job_fixture_plan(&f, 2, 4 * SHORT));
    assert_true(f.job->berths.count > 0);
    quota_release(&f.quota, f.job->uid, kept);
    job_fixture_close(&f);
}

static void a_batch_beyond_the_limit_is_told_what_would_fit(void **state)
{
    (void)state;
    for (uint32_t nodes = 1; nodes <= NODES_N; nodes++) {
        struct job_fixture f;
        long long fits = 0;
        const char *at;
        job_fixture_start(&f, bytes_of(nodes, LONG) - 1, nodes);
        assert_true(job_fixture_plan(&f, 1, SHORT));
        assert_false(job_fixture_plan(&f, 2, LONG));
        assert_int_equal(f.planned.code, SEQSYNC_ERR_NO_CAPACITY);
        assert_non_null(strstr(f.planned.error, "the step needs "));
        assert_non_null(strstr(f.planned.error, "([arena] limit) are free"));
        at = strstr(f.planned.error, "of the batch's 1900 tokens about ");
        assert_non_null(at);
        assert_int_equal(sscanf(at, "of the batch's 1900 tokens about %lld would fit", &fits), 1);
        /* One byte is lacking: nearly all would fit, and the word holds, but for page rounding. */
        assert_true(fits >= LONG * 99 / 100 && fits < LONG);
        assert_true(job_fixture_plan(&f, 2, fits * 98 / 100));
        job_fixture_close(&f);
    }
}

static void a_user_at_the_own_limit_is_told_of_it(void **state)
{
    struct job_fixture f;

    (void)state;
    job_fixture_open(&f, UINT64_MAX);
    f.quota.user_limit_bytes = bytes_of(1, SHORT);
    assert_int_equal(job_fixture_new(&f, 1), 0);
    assert_true(job_fixture_admit(&f));
    assert_false(job_fixture_plan(&f, 1, LONG));
    assert_non_null(strstr(f.planned.error, "([arena] per-user-limit) are free"));
    job_fixture_close(&f);
}

static void buckets_beyond_the_limit_are_refused_with_what_is_free(void **state)
{
    struct job_fixture f;

    (void)state;
    job_fixture_open(&f, 4096);
    assert_int_equal(job_fixture_new(&f, 2), 0);
    assert_false(job_fixture_admit(&f));
    assert_int_equal(f.admitted.code, SEQSYNC_ERR_NO_CAPACITY);
    assert_non_null(strstr(f.admitted.error, "the registered buckets need "));
    assert_non_null(strstr(f.admitted.error,
                           ", but only 4.0 KiB of the daemon's shared memory ([arena] limit)"));
    job_fixture_close(&f);
}

static uint64_t bucket_charge(uint64_t elements, enum seqsync_wire wire)
{
    struct job_fixture f;

    job_fixture_open(&f, UINT64_MAX);
    assert_int_equal(job_fixture_new(&f, 2), 0);
    f.job->buckets[0].elements = elements;
    f.job->buckets[0].wire = (uint16_t)wire;
    assert_true(job_fixture_admit(&f));
    const uint64_t bytes = f.quota.used_bytes;
    job_fixture_close(&f);
    return bytes;
}

/* It is two f32 an element; what lies ready for the wire is some 2.4 bytes less than in bf16. */
static void the_residual_of_int8_is_charged(void **state)
{
    const uint64_t elements = 1 << 20;

    (void)state;
    assert_in_range(bucket_charge(elements, SEQSYNC_WIRE_INT8) -
                        bucket_charge(elements, SEQSYNC_WIRE_BF16),
                    5 * elements, 6 * elements);
}

/* libzmq may hold the old memory a little longer than the step takes. */
static void more_memory_waits_for_those_who_use_the_old(void **state)
{
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, bytes_of(2, LONG), 2);
    assert_true(job_fixture_plan(&f, 1, SHORT));
    job_step_use(f.job);
    job_step_use(f.job);
    const uint8_t *old = f.job->step_memory.inbox.data;
    job_fixture_plan_start(&f, 2, LONG);
    assert_int_equal(f.planned.count, 1);
    assert_ptr_equal(f.job->step_memory.inbox.data, old);
    assert_int_equal(f.job->plan->spaces[SEQSYNC_SPACE_TOKENS].total, SHORT);
    job_step_unuse(f.job);
    assert_int_equal(lanes_pending(f.lanes), 0);
    job_step_unuse(f.job);
    while (f.planned.count == 1) {
        assert_true(lanes_pending(f.lanes) > 0);
        uv_run(&f.loop, UV_RUN_ONCE);
    }
    assert_string_equal(f.planned.error, "");
    assert_int_equal(f.planned.step, 2);
    assert_int_equal(f.quota.used_bytes, f.quota.limit_bytes);
    job_fixture_close(&f);
}

static void a_plan_that_fits_waits_for_nobody(void **state)
{
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 1);
    assert_true(job_fixture_plan(&f, 1, LONG));
    job_step_use(f.job);
    assert_true(job_fixture_plan(&f, 2, SHORT));
    job_step_unuse(f.job);
    job_fixture_close(&f);
}

static void a_job_that_ends_takes_its_waiting_plan_with_it(void **state)
{
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 1);
    assert_true(job_fixture_plan(&f, 1, SHORT));
    job_step_use(f.job);
    job_ref(f.job); /* as what is in flight has */
    job_fixture_plan_start(&f, 2, LONG);
    assert_non_null(f.job->waiting);
    job_end(f.job, false);
    assert_null(f.job->waiting);
    job_step_unuse(f.job);
    job_unref(f.job);
    job_fixture_wait_gone(&f);
    assert_int_equal(f.planned.count, 1);
    job_fixture_close(&f);
}

/* A worker maps the old arena until it hears of the new one: its pages must not count twice. */
static void old_pages_go_although_a_worker_still_maps_them(void **state)
{
    struct job_fixture f;
    struct stat st;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 1);
    assert_true(job_fixture_plan(&f, 1, SHORT));
    const int fd = dup(f.job->step_memory.arenas[0].read_fd);
    assert_int_equal(fstat(fd, &st), 0);
    assert_true(st.st_blocks > 0);
    assert_true(job_fixture_plan(&f, 2, LONG));
    assert_int_equal(fstat(fd, &st), 0);
    assert_int_equal(st.st_blocks, 0);
    close(fd);
    job_fixture_close(&f);
}

/* Peers take a node for dead whose loop does not answer for some seconds. */
static void the_loop_gives_no_memory_back_itself(void **state)
{
    (void)state;
    for (int drain = 0; drain <= 1; drain++) {
        struct job_fixture f;
        job_fixture_start(&f, UINT64_MAX, 2);
        atomic_store(&given_in_loop, 0);
        atomic_store(&given_beside, 0);
        assert_true(job_fixture_plan(&f, 1, SHORT));
        assert_int_equal(atomic_load(&given_beside), 0);
        job_fixture_plan_start(&f, 2, LONG); /* small parts are the loop's, and come later */
        assert_int_equal(f.planned.count, 2);
        const uint32_t of_step = atomic_load(&given_beside);
        assert_true(of_step > 0);
        job_end(f.job, drain != 0);
        assert_int_equal(f.quota.used_bytes, 0); /* others may be charged, and wait for it */
        job_fixture_wait_gone(&f);
        assert_true(atomic_load(&given_beside) > of_step);
        assert_int_equal(atomic_load(&given_in_loop), 0);
        job_fixture_close(&f);
    }
}

static void a_daemon_may_stop_while_memory_is_given_back(void **state)
{
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    assert_true(job_fixture_plan(&f, 1, LONG));
    job_end(f.job, true);
    f.job = NULL; /* nobody waits for its end */
    job_fixture_close(&f);
}

/* The next job is there before the last one's memory is gone, and needs the same room. */
static void a_job_waits_for_the_room_of_one_that_ended(void **state)
{
    struct job_fixture f;

    (void)state;
    job_fixture_start(&f, bytes_of(2, LONG), 2);
    assert_true(job_fixture_plan(&f, 1, LONG));
    assert_int_equal(f.quota.used_bytes, f.quota.limit_bytes);
    job_end(f.job, true);
    assert_int_equal(job_fixture_new(&f, 2), 0);
    assert_true(job_fixture_admit(&f));
    assert_true(job_fixture_plan(&f, 1, LONG));
    assert_int_equal(f.quota.used_bytes, f.quota.limit_bytes);
    job_fixture_close(&f);
}

/* While the old memory goes, and while the new is made. */
static void a_job_may_end_while_its_memory_is_replaced(void **state)
{
    (void)state;
    for (int making = 0; making <= 1; making++) {
        struct job_fixture f;
        job_fixture_start(&f, UINT64_MAX, 2);
        assert_true(job_fixture_plan(&f, 1, SHORT));
        job_step_use(f.job);
        job_fixture_plan_start(&f, 2, LONG);
        atomic_store(&given_in_loop, 0);
        job_step_unuse(f.job);
        while (making != 0 && f.job->plan->spaces[SEQSYNC_SPACE_TOKENS].total != LONG) {
            uv_run(&f.loop, UV_RUN_ONCE);
        }
        assert_null(f.job->step_memory.inbox.data);
        job_fixture_end(&f);
        assert_int_equal(f.planned.count, 1);
        assert_int_equal(f.quota.used_bytes, 0);
        assert_int_equal(atomic_load(&given_in_loop), 0);
        job_fixture_close(&f);
    }
}

/* What a worker makes the daemon keep for it is charged as what it is lent: also the plan. */
static void a_plan_is_charged(void **state)
{
    struct job_fixture f;
    uint64_t lent = 0;

    (void)state;
    job_fixture_start(&f, UINT64_MAX, 2);
    const uint64_t admitted = f.quota.used_bytes;
    for (uint64_t step = 1; step <= 2; step++) {
        assert_true(job_fixture_plan(&f, step, step == 1 ? SHORT : LONG));
        lent = f.job->step_memory.inbox.bytes + f.job->step_memory.partial_bytes;
        for (uint32_t i = 0; i < JOB_LOCAL_RANKS; i++) {
            lent += f.job->step_memory.arenas[i].bytes + f.job->parts[i].bytes;
        }
        assert_int_equal(f.quota.used_bytes,
                         admitted + lent + explain_bytes(f.job->plan) + f.job->kept_plans.bytes);
        assert_int_equal(f.job->kept_plans.bytes > 0, step > 1);
    }
    const uint64_t plan = explain_bytes(f.job->plan);
    job_fixture_close(&f);

    job_fixture_start(&f, admitted + plan - 1, 2);
    assert_false(job_fixture_plan(&f, 1, LONG));
    assert_int_equal(f.planned.code, SEQSYNC_ERR_NO_CAPACITY);
    assert_non_null(strstr(f.planned.error, "the plan of the batch needs "));
    job_fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_plan_is_charged),
        cmocka_unit_test(the_residual_of_int8_is_charged),
        cmocka_unit_test(a_batch_may_grow_to_the_whole_limit),
        cmocka_unit_test(batches_that_take_turns_make_no_memory_anew),
        cmocka_unit_test(batches_that_take_turns_at_the_limit_get_what_they_need),
        cmocka_unit_test(memory_that_is_larger_than_needed_gives_way_to_a_plan),
        cmocka_unit_test(layers_by_heads_find_room_for_their_buffers),
        cmocka_unit_test(buffers_that_ranks_keep_leave_less_for_the_next_step),
        cmocka_unit_test(a_batch_beyond_the_limit_is_told_what_would_fit),
        cmocka_unit_test(a_user_at_the_own_limit_is_told_of_it),
        cmocka_unit_test(buckets_beyond_the_limit_are_refused_with_what_is_free),
        cmocka_unit_test(more_memory_waits_for_those_who_use_the_old),
        cmocka_unit_test(a_plan_that_fits_waits_for_nobody),
        cmocka_unit_test(a_job_that_ends_takes_its_waiting_plan_with_it),
        cmocka_unit_test(old_pages_go_although_a_worker_still_maps_them),
        cmocka_unit_test(the_loop_gives_no_memory_back_itself),
        cmocka_unit_test(a_daemon_may_stop_while_memory_is_given_back),
        cmocka_unit_test(a_job_waits_for_the_room_of_one_that_ended),
        cmocka_unit_test(a_job_may_end_while_its_memory_is_replaced),
    };

    return cmocka_run_group_tests_name("job_memory", tests, NULL, NULL);
}
