/*
 * A segment: shared memory of fixed size in a sealed memfd that the daemon made. The owner gets @fd
 * (read-write), everyone else @read_fd, which cannot be mapped for writing.
 *
 * The seals forbid to shrink and to grow it: all of it stays inside the file, and no access of the
 * daemon (or of a zero-copy send) can meet the file's end, whatever a worker does. They do not
 * forbid its owner to punch holes: a page that was given up is made anew, zeroed, by who touches it
 * next, which may be the daemon, at the price of that one page.
 *
 * A process may keep a descriptor or a mapping after its quota was given back. segment_drain()
 * takes the pages away from it; what it writes afterwards are new pages, which the kernel accounts
 * to that process's own control group.
 */
#ifndef SEQSYNC_IO_SEGMENT_H
#define SEQSYNC_IO_SEGMENT_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct segment {
    uint8_t *data; /* the daemon's mapping, read-write; NULL = no segment */
    size_t bytes;  /* a multiple of ARENA_PAGE */
    int fd;        /* read-write, -1 = closed */
    int read_fd;   /* read-only description of the same file, likewise */
};

#define SEGMENT_NULL                                                                               \
    {                                                                                              \
        .data = NULL, .bytes = 0, .fd = -1, .read_fd = -1                                          \
    }

/* Closes both descriptors, when those who need them have their own; the mapping stays. */
void segment_close_fds(struct segment *segment);

/*
 * Makes @bytes (rounded up to ARENA_PAGE) of zeroed, allocated memory. Pages are there and mapped
 * when it returns: a full machine is met here and not as SIGBUS in a step, and no step waits for a
 * page.
 * @label shows in /proc/PID/maps. -ENOMEM, -EMFILE, -EINVAL. Any thread.
 *
 * For what all processors read, spread over the machine's nodes of memory; or on one of them, or
 * NUMA_SPREAD, for what one worker writes (host/numa.h).
 */
int segment_init(struct segment *segment, const char *label, size_t bytes);
int segment_init_near(struct segment *segment, const char *label, size_t bytes, int numa_node);

/*
 * Whether the machine, and the control groups that we are in, have @bytes to give, as far as they
 * say. A memfd has no size limit of its own: the kernel would fill the machine page by page, and
 * end some process, before fallocate() fails. What is made of several pieces asks for all of them
 * at once, before it makes the first. Any thread.
 */
bool segment_memory_has_room(uint64_t bytes);

/*
 * Gives the pages back, even while other processes map them: who still reads there reads zeros. Not
 * for memory of a worker that may still need what it holds. Needs no descriptor. Accepts
 * SEGMENT_NULL, as does segment_deinit(), which comes next. Of much memory either takes seconds, as
 * making it does: on a lane. Any thread.
 */
void segment_drain(const struct segment *segment);

/* What a negative errno of segment_init() is for who asked: an enum seqsync_status, and why, in
 * words. */
int32_t segment_refusal(int r, const char **ret_why);

/* Accepts SEGMENT_NULL. The memory lives on while another process maps it. */
void segment_deinit(struct segment *segment);

#endif
