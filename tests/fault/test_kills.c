/* Many workers are killed, wherever they are; the daemons have as much as before. */
#include "tests/support/cluster.h"
#include "tests/support/thorough.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <dirent.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define KILLS (SANITIZED ? "100" : thorough() ? "2500" : "500") /* of each pair of ranks */
#define WARM_UP "250" /* caches, and the list of jobs that have ended, have their size then */
#define NODES 2
#define RANKS 4
#define JOBS_MS 500000
#define SETTLED_MS 10000
#define QUIET_MS 1000   /* five of the cluster's pings */
#define GROWTH_KIB 1024 /* about 1 KiB of each, and a fifth of that in a thorough run */

static struct cluster cluster;

static void run(const char *kills)
{
    static const uint32_t nodes[RANKS] = {0, 1, 0, 1};
    const char *const argv[] = {"killed_worker", kills, NULL};
    int statuses[RANKS];

    cluster_run(&cluster, "doomed", argv, RANKS, nodes);
    assert_true(cluster_wait(&cluster, JOBS_MS, statuses));
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        if (statuses[rank] != 0) {
            fail_msg("rank %u: %s", rank, proc_out(cluster.workers[rank]));
        }
    }
    cluster_clear_workers(&cluster);
    assert_true(proc_wait_until(cluster_memory_is_gone, &cluster, 10000));
}

/* Resident memory would not do: the daemon keeps up to 64 MiB of freed memory for reuse. */
static long heap_kib(uint32_t node)
{
    static const char report[] = "heap in use: ";
    static size_t read_to[NODES];
    struct proc *daemon = cluster.daemons[node];
    const size_t from = read_to[node];

    proc_signal(daemon, SIGRTMIN);
    assert_true(proc_wait_line(daemon, report, &read_to[node], SETTLED_MS));
    const long kib = strtol(strstr(proc_err(daemon) + from, report) + strlen(report), NULL, 10);
    assert_true(kib > 0);
    return kib;
}

struct heap {
    uint32_t node;
    long limit_kib;
    long least_kib;
    uint64_t fell_ms;
};

static bool heap_has_settled(void *of)
{
    struct heap *heap = of;
    const uint64_t now_ms = proc_now_ms();
    const long kib = heap_kib(heap->node);

    if (kib < heap->least_kib) {
        heap->least_kib = kib;
        heap->fell_ms = proc_now_ms();
    }
    return heap->least_kib < heap->limit_kib && now_ms >= heap->fell_ms + QUIET_MS;
}

/*
 * The last jobs have some MiB of heap for longer than their shared memory: the engine frees their
 * tables at its next event, which may be a ping away. Counted afterwards, that would look like a
 * leak; counted before, it would hide one. Waits longer while the heap is not below @limit_kib.
 */
static long settled_heap_kib(uint32_t node, long limit_kib)
{
    struct heap heap = {.node = node, .limit_kib = limit_kib, .least_kib = LONG_MAX};

    if (SANITIZED) { /* another allocator, which reports leaks when the daemon exits */
        return 0;
    }
    (void)proc_wait_until(heap_has_settled, &heap, SETTLED_MS);
    return heap.least_kib;
}

static uint32_t descriptors(uint32_t node)
{
    char path[64];
    uint32_t count = 0;

    snprintf(path, sizeof(path), "/proc/%d/fd", (int)proc_pid(cluster.daemons[node]));
    DIR *folder = opendir(path);
    assert_non_null(folder);
    while (readdir(folder) != NULL) {
        count++;
    }
    closedir(folder);
    return count;
}

struct most {
    uint32_t node;
    uint32_t count;
};

static bool has_no_more_descriptors(void *of)
{
    const struct most *most = of;

    return descriptors(most->node) <= most->count;
}

static void case_d45_many_killed_workers_leave_nothing(void **state)
{
    long before_kib[NODES];
    uint32_t before[NODES];

    (void)state;
    if (!SANITIZED) {
        setenv("LD_PRELOAD", HEAP_REPORT, 1);
    }
    cluster_start(&cluster, &(struct cluster_options){.nodes = NODES, .step_timeout = "60s"});
    unsetenv("LD_PRELOAD");
    run(WARM_UP);
    for (uint32_t node = 0; node < NODES; node++) {
        before_kib[node] = settled_heap_kib(node, LONG_MAX);
        before[node] = descriptors(node);
    }
    run(KILLS);
    for (uint32_t node = 0; node < NODES; node++) {
        const long after_kib = settled_heap_kib(node, before_kib[node] + GROWTH_KIB);
        const long growth_kib = after_kib - before_kib[node];
        print_message("node %u: %ld KiB more\n", node, growth_kib);
        /* The last ones are closed when the daemon hears of it. */
        if (!proc_wait_until(has_no_more_descriptors, &(struct most){node, before[node]},
                             SETTLED_MS)) {
            assert_int_equal(descriptors(node), before[node]);
        }
        if (growth_kib >= GROWTH_KIB) {
            fail_msg("node %u: the heap grew by %ld KiB, from %ld to %ld; the limit is %d", node,
                     growth_kib, before_kib[node], after_kib, GROWTH_KIB);
        }
    }
    assert_int_equal(cluster_stop(&cluster), 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(case_d45_many_killed_workers_leave_nothing),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
