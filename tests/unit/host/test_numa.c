#include "daemon/host/numa.h"

#include "tests/support/tmp.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <inttypes.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>

#define BYTES ((size_t)1 << 20)

/* Two nodes with memory and four processors each, and one with processors only. */
static int setup(void **state)
{
    static const char *const processors[] = {"0-1,4-5\n", "2-3,6-7\n", "8\n"};
    struct tmp *tmp = calloc(1, sizeof(*tmp));
    char path[TMP_PATH_MAX], name[32];

    tmp_make(tmp);
    tmp_write(tmp, path, "has_memory", "0-1\n");
    for (int node = 0; node < 3; node++) {
        snprintf(name, sizeof(name), "node%d", node);
        if (mkdir(tmp_file(tmp, path, name), 0700) != 0) {
            return -1;
        }
        snprintf(name, sizeof(name), "node%d/cpulist", node);
        tmp_write(tmp, path, name, processors[node]);
    }
    *state = tmp;
    return 0;
}

static int teardown(void **state)
{
    tmp_remove(*state);
    free(*state);
    return 0;
}

static cpu_set_t set_of(uint32_t bits)
{
    cpu_set_t set;

    CPU_ZERO(&set);
    for (size_t i = 0; i < 32; i++) {
        if ((bits >> i & 1) != 0) {
            CPU_SET(i, &set);
        }
    }
    return set;
}

static void processors_of_one_node_have_a_node(void **state)
{
    const struct tmp *tmp = *state;
    static const struct {
        uint32_t processors;
        int node;
    } rows[] = {{0x01, 0},           {0x33, 0},           {0x88, 1}, {0x03 | 0x04, NUMA_SPREAD},
                {0xff, NUMA_SPREAD}, {0x100, NUMA_SPREAD}};

    for (size_t i = 0; i < sizeof(rows) / sizeof(rows[0]); i++) {
        const cpu_set_t set = set_of(rows[i].processors);
        assert_int_equal(numa_node_of(tmp->path, &set), rows[i].node);
    }
}

static void threads_take_turns_with_the_nodes_that_they_may_run_on(void **state)
{
    const struct tmp *tmp = *state;
    const cpu_set_t all = set_of(0x1ff), some = set_of(0xfe), of_one = set_of(0x33);
    const cpu_set_t first = set_of(0x33), second = set_of(0xcc), rest = set_of(0x32);
    cpu_set_t share;

    for (uint32_t thread = 0; thread < 4; thread++) {
        assert_true(numa_share(tmp->path, &all, thread, &share));
        assert_true(CPU_EQUAL(&share, thread % 2 == 0 ? &first : &second));
        assert_true(numa_share(tmp->path, &some, thread, &share));
        assert_true(CPU_EQUAL(&share, thread % 2 == 0 ? &rest : &second));
        assert_false(numa_share(tmp->path, &of_one, thread, &share));
    }
}

static void a_machine_with_one_node_has_no_choice(void **state)
{
    const struct tmp *tmp = *state;
    const cpu_set_t set = set_of(1);
    cpu_set_t share;
    char path[TMP_PATH_MAX];

    tmp_write(tmp, path, "has_memory", "0\n");
    assert_int_equal(numa_node_of(tmp->path, &set), NUMA_SPREAD);
    assert_int_equal(numa_node_of("/nonexistent", &set), NUMA_SPREAD);
    assert_false(numa_share(tmp->path, &set, 0, &share));
    assert_false(numa_share("/nonexistent", &set, 0, &share));
}

/* What the kernel says of a mapping, "" if it says nothing. */
static void policy_of(const void *data, char ret[32])
{
    char line[512], wanted[32];
    FILE *file = fopen("/proc/self/numa_maps", "re");

    ret[0] = '\0';
    snprintf(wanted, sizeof(wanted), "%" PRIxPTR " ", (uintptr_t)data);
    while (file != NULL && fgets(line, sizeof(line), file) != NULL) {
        if (strncmp(line, wanted, strlen(wanted)) == 0) {
            (void)sscanf(line + strlen(wanted), "%31s", ret);
        }
    }
    if (file != NULL) {
        fclose(file);
    }
}

/* The kernel leaves out nodes that the machine does not have: it has node 0. */
static void pages_are_placed_as_wanted(void **state)
{
    const struct tmp *tmp = *state;
    char policy[32];
    void *data = mmap(NULL, BYTES, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);

    assert_ptr_not_equal(data, MAP_FAILED);
    numa_place(numa_tree_of_machine, data, 0, 0); /* nothing, on any machine */
    policy_of(data, policy);
    if (policy[0] == '\0') {
        print_message("skipped: this kernel knows no nodes of memory\n");
        munmap(data, BYTES);
        skip();
    }
    assert_string_equal(policy, "default");
    numa_place(tmp->path, data, BYTES, NUMA_SPREAD);
    policy_of(data, policy);
    assert_memory_equal(policy, "interleave:0", strlen("interleave:0"));
    numa_place(tmp->path, data, BYTES, 0);
    policy_of(data, policy);
    assert_string_equal(policy, "prefer:0");
    munmap(data, BYTES);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(processors_of_one_node_have_a_node, setup, teardown),
        cmocka_unit_test_setup_teardown(threads_take_turns_with_the_nodes_that_they_may_run_on,
                                        setup, teardown),
        cmocka_unit_test_setup_teardown(a_machine_with_one_node_has_no_choice, setup, teardown),
        cmocka_unit_test_setup_teardown(pages_are_placed_as_wanted, setup, teardown),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
