#include "daemon/host/memory.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/sysinfo.h>

#define GIB (UINT64_C(1) << 30)

/* A tree as the kernel would show it. */
struct fixture {
    char dir[128];
    char proc[192];
    char cgroup[192];
    struct memory_tree tree;
};

static void put(const struct fixture *f, const char *path, const char *text)
{
    char full[512];
    snprintf(full, sizeof(full), "%s/%s", f->dir, path);
    for (char *slash = strchr(full + 1, '/'); slash != NULL; slash = strchr(slash + 1, '/')) {
        *slash = '\0';
        (void)mkdir(full, 0700);
        *slash = '/';
    }
    FILE *file = fopen(full, "w");
    assert_non_null(file);
    assert_true(fputs(text, file) >= 0);
    assert_int_equal(fclose(file), 0);
}

static int setup(void **state)
{
    struct fixture *f = calloc(1, sizeof(*f));
    const char *tmp = getenv("TMPDIR");
    snprintf(f->dir, sizeof(f->dir), "%.60s/seqsync-memory-XXXXXX", tmp != NULL ? tmp : "/tmp");
    if (mkdtemp(f->dir) == NULL) {
        return -1;
    }
    snprintf(f->proc, sizeof(f->proc), "%s/proc", f->dir);
    snprintf(f->cgroup, sizeof(f->cgroup), "%s/cgroup", f->dir);
    f->tree = (struct memory_tree){.proc = f->proc, .cgroup = f->cgroup};
    /* 16 GiB, of which 12 are available. */
    put(f, "proc/meminfo",
        "MemTotal:       16777216 kB\nMemFree:  1 kB\nMemAvailable:   12582912 kB\n");
    *state = f;
    return 0;
}

static int teardown(void **state)
{
    struct fixture *f = *state;
    char command[200];
    snprintf(command, sizeof(command), "rm -rf '%s'", f->dir);
    const int r = system(command);
    free(f);
    return r;
}

static void without_groups_it_is_the_machine_s(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(memory_limit_bytes(&f->tree), 16 * GIB);
    assert_int_equal(memory_room_bytes(&f->tree), 12 * GIB);
    put(f, "proc/self/cgroup", "0::/\n"); /* the root has no files for memory */
    assert_int_equal(memory_limit_bytes(&f->tree), 16 * GIB);
}

static void a_unit_has_what_its_limit_says(void **state)
{
    struct fixture *f = *state;
    put(f, "proc/self/cgroup", "0::/a.slice/b.service\n");
    put(f, "cgroup/a.slice/memory.max", "max\n");
    put(f, "cgroup/a.slice/b.service/memory.max", "4294967296\n");
    put(f, "cgroup/a.slice/b.service/memory.current", "3221225472\n");
    put(f, "cgroup/a.slice/b.service/memory.stat", "anon 5\ninactive_file 1073741824\nfile 7\n");
    assert_int_equal(memory_limit_bytes(&f->tree), 4 * GIB);
    assert_int_equal(memory_room_bytes(&f->tree), 2 * GIB); /* a GiB of files would go */
}

/* A data set that was read twice is on the active list. Shared memory is on neither list. */
static void active_page_cache_is_room_but_shared_memory_is_not(void **state)
{
    struct fixture *f = *state;
    put(f, "proc/self/cgroup", "0::/\n");
    put(f, "cgroup/memory.max", "4294967296\n");
    put(f, "cgroup/memory.current", "4294967296\n");
    put(f, "cgroup/memory.stat",
        "file 4294967296\nshmem 1073741824\ninactive_file 1073741824\nactive_file 2147483648\n");
    assert_int_equal(memory_room_bytes(&f->tree), 3 * GIB);
}

static void the_least_on_the_way_up_counts(void **state)
{
    struct fixture *f = *state;
    put(f, "proc/self/cgroup", "0::/a.slice/b.slice/c.service\n");
    put(f, "cgroup/a.slice/b.slice/c.service/memory.max", "8589934592\n");
    put(f, "cgroup/a.slice/b.slice/c.service/memory.current", "0\n");
    put(f, "cgroup/a.slice/memory.max", "2147483648\n"); /* shared with others, who use most */
    put(f, "cgroup/a.slice/memory.current", "2013265920\n");
    assert_int_equal(memory_limit_bytes(&f->tree), 2 * GIB);
    assert_int_equal(memory_room_bytes(&f->tree), 2147483648u - 2013265920u);
}

/* In a container with a namespace of its own its group is the root. */
static void a_container_s_root_has_a_limit(void **state)
{
    struct fixture *f = *state;
    put(f, "proc/self/cgroup", "0::/\n");
    put(f, "cgroup/memory.max", "1073741824\n");
    put(f, "cgroup/memory.current", "2147483648\n"); /* lowered below what is used */
    assert_int_equal(memory_limit_bytes(&f->tree), GIB);
    assert_int_equal(memory_room_bytes(&f->tree), 0);
}

static void groups_of_the_first_version_are_understood(void **state)
{
    struct fixture *f = *state;
    put(f, "proc/self/cgroup", "12:cpu,cpuacct:/x\n5:memory:/docker/y\n0::/\n");
    put(f, "cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"); /* none */
    put(f, "cgroup/memory/docker/y/memory.limit_in_bytes", "3221225472\n");
    put(f, "cgroup/memory/docker/y/memory.usage_in_bytes", "1073741824\n");
    put(f, "cgroup/memory/docker/y/memory.stat",
        "inactive_file 9\nactive_file 7\ntotal_inactive_file 1000\ntotal_active_file 24\n");
    assert_int_equal(memory_limit_bytes(&f->tree), 3 * GIB);
    assert_int_equal(memory_room_bytes(&f->tree), 2 * GIB + 1024);
}

static void files_that_are_missing_or_odd_limit_nothing(void **state)
{
    struct fixture *f = *state;
    put(f, "proc/meminfo", "nothing\n");
    put(f, "proc/self/cgroup", "\n:\n::\n0:\n0::/gone\n5:memory:/gone\n");
    put(f, "cgroup/memory.max", "many\n");
    assert_true(memory_limit_bytes(&f->tree) == UINT64_MAX);
    assert_true(memory_room_bytes(&f->tree) == UINT64_MAX);
}

static void this_machine_has_some(void **state)
{
    struct sysinfo info;
    (void)state;
    assert_int_equal(sysinfo(&info), 0);
    const uint64_t limit = memory_limit_bytes(&memory_tree_of_machine);
    assert_true(limit > 0);
    assert_true(limit <= (uint64_t)info.totalram * info.mem_unit);
    assert_true(memory_room_bytes(&memory_tree_of_machine) <= limit);
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
    const struct CMUnitTest tests[] = {
        TEST(without_groups_it_is_the_machine_s),
        TEST(a_unit_has_what_its_limit_says),
        TEST(the_least_on_the_way_up_counts),
        TEST(active_page_cache_is_room_but_shared_memory_is_not),
        TEST(a_container_s_root_has_a_limit),
        TEST(groups_of_the_first_version_are_understood),
        TEST(files_that_are_missing_or_odd_limit_nothing),
        TEST(this_machine_has_some),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
