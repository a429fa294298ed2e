#include "daemon/runtime/segment.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

static void segment_is_zeroed_and_rounded_to_pages(void **state)
{
    struct segment segment = SEGMENT_NULL;
    (void)state;

    assert_int_equal(segment_init(&segment, "test", 5000), 0);
    assert_int_equal(segment.bytes, 8192);
    for (size_t i = 0; i < segment.bytes; i++) {
        assert_int_equal(segment.data[i], 0);
    }
    segment_deinit(&segment);
    assert_null(segment.data);
}

static void segment_can_neither_shrink_nor_grow(void **state)
{
    struct segment segment = SEGMENT_NULL;
    (void)state;

    assert_int_equal(segment_init(&segment, "test", 4096), 0);
    assert_int_equal(ftruncate(segment.fd, 0), -1);
    assert_int_equal(errno, EPERM);
    assert_int_equal(ftruncate(segment.fd, 8192), -1);
    assert_int_equal(errno, EPERM);
    segment_deinit(&segment);
}

static void segment_reader_cannot_map_it_for_writing(void **state)
{
    struct segment segment = SEGMENT_NULL;
    char path[64];
    struct stat st;
    (void)state;

    assert_int_equal(segment_init(&segment, "test", 4096), 0);
    assert_ptr_equal(mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, segment.read_fd, 0),
                     MAP_FAILED);
    assert_int_equal(errno, EACCES);
    assert_int_equal(fstat(segment.read_fd, &st), 0);
    assert_int_equal(st.st_mode & 0777,
                     0); /* so that another user cannot reopen it through /proc */
    snprintf(path, sizeof(path), "/proc/self/fd/%d", segment.read_fd);
    if (geteuid() != 0) {
        assert_int_equal(open(path, O_RDWR | O_CLOEXEC), -1);
    }
    strcpy((char *)segment.data, "seen");
    const char *read = mmap(NULL, 4096, PROT_READ, MAP_SHARED, segment.read_fd, 0);
    assert_string_equal(read, "seen");
    munmap((void *)(uintptr_t)read, 4096);
    segment_deinit(&segment);
}

/* A worker may keep a descriptor and a mapping; the memory behind them goes all the same. */
static void segment_is_drained_under_who_keeps_it_mapped(void **state)
{
    struct segment segment = SEGMENT_NULL;
    struct stat st;
    (void)state;

    assert_int_equal(segment_init(&segment, "test", 1 << 20), 0);
    memset(segment.data, 7, segment.bytes);
    const int kept_fd = dup(segment.read_fd);
    const uint8_t *kept = mmap(NULL, segment.bytes, PROT_READ, MAP_SHARED, kept_fd, 0);
    assert_ptr_not_equal(kept, MAP_FAILED);
    assert_int_equal(kept[12345], 7);
    assert_int_equal(fstat(kept_fd, &st), 0);
    assert_int_equal(st.st_blocks, (1 << 20) / 512);
    segment_close_fds(&segment);
    segment_drain(&segment);
    segment_deinit(&segment);
    assert_int_equal(fstat(kept_fd, &st), 0);
    assert_int_equal(st.st_blocks, 0);
    assert_int_equal(st.st_size, 1 << 20); /* so that touching it is legal for ever */
    assert_int_equal(kept[12345], 0);
    munmap((void *)(uintptr_t)kept, 1 << 20);
    close(kept_fd);
}

/* Without a sanitizer, whose own memory for what is touched would count as well. */
__attribute__((no_sanitize("address", "thread"))) static void touch_pages(struct segment *segment)
{
    for (size_t at = 0; at < segment->bytes; at += 4096) {
        segment->data[at] = 1;
    }
}

static void segment_has_all_its_pages(void **state)
{
    struct segment segment = SEGMENT_NULL;
    struct rusage before, after;
    (void)state;

    assert_int_equal(segment_init(&segment, "test", 16 << 20), 0);
    getrusage(RUSAGE_THREAD, &before);
    touch_pages(&segment);
    getrusage(RUSAGE_THREAD, &after);
    assert_in_range(after.ru_minflt - before.ru_minflt, 0, 64); /* of 4096 */
    segment_deinit(&segment);
}

static void segment_refuses_impossible_sizes(void **state)
{
    struct segment segment = SEGMENT_NULL;
    (void)state;

    assert_int_equal(segment_init(&segment, "test", 0), -EINVAL);
    assert_int_equal(segment_init(&segment, "test", SIZE_MAX), -EINVAL);
    /* More than the machine has: refused before the kernel fills it, which would end some process.
     */
    assert_int_equal(segment_init(&segment, "test", (size_t)1 << 46), -ENOMEM);
    assert_null(segment.data);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(segment_is_zeroed_and_rounded_to_pages),
        cmocka_unit_test(segment_can_neither_shrink_nor_grow),
        cmocka_unit_test(segment_reader_cannot_map_it_for_writing),
        cmocka_unit_test(segment_is_drained_under_who_keeps_it_mapped),
        cmocka_unit_test(segment_has_all_its_pages),
        cmocka_unit_test(segment_refuses_impossible_sizes),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
