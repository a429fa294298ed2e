/*
 * Makes engines cheap for tests that create thousands of them. An engine reserves over 400 MB for
 * its worst case and touches little of it, but allocators do work in proportion to that size.
 */
#include "daemon/core/types/outbox.h"

#include <assert.h>
#include <malloc.h>
#include <sys/mman.h>

/* By default glibc moves large blocks to the heap once one was freed, where calloc() must clear
 * them. A fixed threshold keeps them in fresh mappings. */
__attribute__((constructor)) static void map_large_blocks(void)
{
    mallopt(M_MMAP_THRESHOLD, 1 << 20);
    mallopt(M_TRIM_THRESHOLD, 128 << 20);
}

/* AddressSanitizer would write 50 MB of shadow memory for each outbox, so these replacements bypass
 * it. The outbox asserts its own bounds, and a use after munmap() faults. */
int __wrap_outbox_init(struct outbox *outbox);
void __wrap_outbox_deinit(struct outbox *outbox);

struct outbox_arrays {
    struct action actions[OUTBOX_ACTIONS_MAX]; /* first, so it is the address of the mapping */
    struct message messages[OUTBOX_MESSAGES_MAX];
    struct entry entries[OUTBOX_ENTRIES_MAX];
    struct job_end ends[OUTBOX_ENDS_MAX];
};

int __wrap_outbox_init(struct outbox *outbox)
{
    struct outbox_arrays *arrays = mmap(NULL, sizeof(*arrays), PROT_READ | PROT_WRITE,
                                        MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);

    assert(arrays != MAP_FAILED);
    *outbox = (struct outbox){.actions = arrays->actions,
                              .messages = arrays->messages,
                              .entries = arrays->entries,
                              .ends = arrays->ends};
    return 0;
}

void __wrap_outbox_deinit(struct outbox *outbox)
{
    munmap(outbox->actions, sizeof(struct outbox_arrays));
    *outbox = (struct outbox){.actions = NULL};
}
