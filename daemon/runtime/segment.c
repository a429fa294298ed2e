#include "daemon/runtime/segment.h"

#include "daemon/base/err.h"
#include "daemon/base/num.h"
#include "daemon/host/descriptor.h"
#include "daemon/host/memory.h"
#include "daemon/host/numa.h"
#include "daemon/runtime/lanes.h"

#include <fcntl.h>
#include <seqsync/status.h>
#include <stdatomic.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#ifndef MADV_POPULATE_WRITE /* the headers may be older than the kernel */
#define MADV_POPULATE_WRITE 23
#endif

/* Mapped or unmapped at once. Meanwhile no other thread of the daemon can map memory. */
#define SEGMENT_PIECE ((size_t)2 << 20)
/* Sizes are rounded as the worker protocol does (ARENA_PAGE), whatever the kernel's page size. */
#define SEGMENT_UNIT ((size_t)4096)
/* Smaller ones, as a step's plan, do not fill a machine; to ask for room reads a dozen files. */
#define ASKS_FROM ((size_t)1 << 20)
/*
 * Mapped behind each segment, where no memory is. Without it segments of the same size lie at equal
 * distances, and if that is a multiple of 256 MiB, AMD's processors take lines at the same place of
 * them for one another when they look for them in the first cache: sums took twice as long.
 */
#define GAP (3 * (size_t)sysconf(_SC_PAGESIZE))

/* Of segments that lanes are allocating: the machine's free memory does not show them yet. */
static _Atomic uint64_t reserved_bytes;

static int segment_fail(struct segment *segment, int r)
{
    segment_deinit(segment);
    return err_origin(r);
}

void segment_close_fds(struct segment *segment)
{
    if (segment->fd >= 0) {
        close(segment->fd);
    }
    if (segment->read_fd >= 0) {
        close(segment->read_fd);
    }
    segment->fd = -1;
    segment->read_fd = -1;
}

bool segment_memory_has_room(uint64_t bytes)
{
    const uint64_t reserved = atomic_load(&reserved_bytes);
    const uint64_t room = memory_room_bytes(&memory_tree_of_machine);

    return reserved < room && bytes < room - reserved;
}

/* fallocate sets the size as well, and fails here where writing would fail later. Of much memory it
 * takes seconds: a piece at a time, so that the watchdog sees that it gets on. */
static int segment_allocate(const struct segment *segment, size_t *reserved)
{
    for (size_t at = 0; at < segment->bytes; at += SEGMENT_PIECE) {
        const size_t left = segment->bytes - at;
        const size_t piece = left < SEGMENT_PIECE ? left : SEGMENT_PIECE;
        if (fallocate(segment->fd, 0, (off_t)at, (off_t)piece) < 0) {
            return errno == ENOSPC ? -ENOMEM : -errno;
        }
        /* Linux before 5.14 does not know it: there the first step maps the pages. */
        (void)madvise(segment->data + at, piece, MADV_POPULATE_WRITE);
        atomic_fetch_sub(&reserved_bytes, piece);
        *reserved -= piece;
        lanes_progress();
    }
    return 0;
}

/* Adds @bytes to the reserved ones, if the machine has room for all of these. */
static bool segment_reserve(size_t bytes)
{
    const uint64_t room =
        bytes < ASKS_FROM ? UINT64_MAX : memory_room_bytes(&memory_tree_of_machine);
    uint64_t reserved = atomic_load(&reserved_bytes);

    while (reserved < room && bytes < room - reserved) {
        if (atomic_compare_exchange_weak(&reserved_bytes, &reserved, reserved + bytes)) {
            return true;
        }
    }
    return false;
}

int segment_init(struct segment *segment, const char *label, size_t bytes)
{
    return err_trace(segment_init_near(segment, label, bytes, NUMA_SPREAD));
}

/* Makes a segment of *reserved bytes, and counts them down as it gets its pages. */
static int segment_make(struct segment *segment, const char *label, size_t *reserved, int numa_node)
{
    struct segment made = SEGMENT_NULL;
    char path[64];

    made.bytes = *reserved;
    int fd = descriptor_for_worker(memfd_create(label, MFD_CLOEXEC | MFD_ALLOW_SEALING));
    if (fd < 0) {
        return err_origin(fd);
    }
    made.fd = fd;
    /* Mapped before it has pages, which then come from where they should. */
    void *data = mmap(NULL, made.bytes + GAP, PROT_READ | PROT_WRITE, MAP_SHARED, made.fd, 0);
    if (data == MAP_FAILED) {
        return segment_fail(&made, -errno);
    }
    made.data = data;
    numa_place(numa_tree_of_machine, data, made.bytes, numa_node);
    const int r = segment_allocate(&made, reserved);
    if (r < 0) {
        return segment_fail(&made, r);
    }
    if (fcntl(made.fd, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL) < 0) {
        return segment_fail(&made, -errno);
    }
    snprintf(path, sizeof(path), "/proc/self/fd/%d", made.fd);
    fd = descriptor_for_worker(open(path, O_RDONLY | O_CLOEXEC));
    if (fd < 0) {
        return segment_fail(&made, fd);
    }
    made.read_fd = fd;
    /* Another user who holds read_fd must not be able to reopen it for writing by way of /proc. */
    if (fchmod(made.fd, 0) < 0) {
        return segment_fail(&made, -errno);
    }
    *segment = made;
    return 0;
}

int segment_init_near(struct segment *segment, const char *label, size_t bytes, int numa_node)
{
    size_t reserved;

    if (bytes == 0 || !num_round_up(&reserved, bytes, SEGMENT_UNIT) ||
        reserved > (size_t)INT64_MAX - GAP) {
        return err_origin(-EINVAL);
    }
    if (!segment_reserve(reserved)) {
        return err_origin(-ENOMEM);
    }
    const int r = segment_make(segment, label, &reserved, numa_node);
    atomic_fetch_sub(&reserved_bytes, reserved);
    return err_trace(r);
}

int32_t segment_refusal(int r, const char **ret_why)
{
    switch (r) {
    case -EMFILE:
        *ret_why = "the daemon may open no more files (LimitNOFILE of its unit)";
        return SEQSYNC_ERR_NO_CAPACITY;
    case -ENFILE:
        *ret_why = "the machine may open no more files (fs.file-max)";
        return SEQSYNC_ERR_NO_CAPACITY;
    case -EFBIG:
        *ret_why = "it exceeds the daemon's file size limit (raise ulimit -f, or LimitFSIZE of its "
                   "unit)";
        return SEQSYNC_ERR_NO_CAPACITY;
    case -ENOMEM:
        *ret_why = "there is not enough memory on this node";
        return SEQSYNC_ERR_NO_MEMORY;
    default:
        *ret_why = strerror(-r);
        return SEQSYNC_ERR_NO_MEMORY;
    }
}

void segment_drain(const struct segment *segment)
{
    for (size_t at = 0; segment->data != NULL && at < segment->bytes; at += SEGMENT_PIECE) {
        const size_t left = segment->bytes - at;
        /* Should it fail, the pages go when the last process unmaps them. */
        (void)madvise(segment->data + at, left < SEGMENT_PIECE ? left : SEGMENT_PIECE, MADV_REMOVE);
        lanes_progress();
    }
}

void segment_deinit(struct segment *segment)
{
    const size_t mapped = segment->data != NULL ? segment->bytes + GAP : 0;

    /* Who maps other memory meanwhile, as the loop does, waits for a piece and not for all. */
    for (size_t at = 0; at < mapped; at += SEGMENT_PIECE) {
        const size_t left = mapped - at;
        munmap(segment->data + at, left < SEGMENT_PIECE ? left : SEGMENT_PIECE);
        lanes_progress();
    }
    segment_close_fds(segment);
    *segment = (struct segment)SEGMENT_NULL;
}
