#include "client/lib/handle.h"

#include <stdatomic.h>

/* Bits of a handle, from the lowest: slot + 1, table entry, the entry's generation, number. */
#define ENTRY_SHIFT 8
#define GENERATION_SHIFT 20
#define NUMBER_SHIFT 32
#define ENTRIES (1U << (GENERATION_SHIFT - ENTRY_SHIFT))
#define GENERATIONS (1U << (NUMBER_SHIFT - GENERATION_SHIFT))

_Static_assert(sizeof(uintptr_t) == 8 && WIRE_COLLECT_SLOTS < 1U << ENTRY_SHIFT, "a handle fits");

/* The sessions of this process that have begun a collective. */
static struct {
    _Atomic(struct seqsync_session *) session;
    atomic_uint generation;
} table[ENTRIES];
static atomic_uint table_used; /* entries from here on have never had a session */

/* ENTRIES if it has none. */
static uint32_t entry_find(const struct seqsync_session *session)
{
    const uint32_t used = atomic_load(&table_used);

    for (uint32_t i = 0; i < used; i++) {
        if (atomic_load(&table[i].session) == session) {
            return i;
        }
    }
    return ENTRIES;
}

static uint32_t entry_take(struct seqsync_session *session)
{
    for (uint32_t i = 0; i < ENTRIES; i++) {
        struct seqsync_session *none = NULL;
        unsigned used = i;
        (void)atomic_compare_exchange_strong(&table_used, &used, i + 1);
        if (atomic_compare_exchange_strong(&table[i].session, &none, session)) {
            return i;
        }
    }
    return ENTRIES;
}

int seqsync__handle_make(const struct seqsync__slot *slot, uint32_t number,
                         struct seqsync_collective **ret)
{
    struct seqsync_session *session = slot->session;
    uint32_t entry = entry_find(session);

    entry = entry < ENTRIES ? entry : entry_take(session);
    if (entry == ENTRIES) {
        return seqsync__fail(session, SEQSYNC_ERR_NO_CAPACITY,
                             "%u sessions of this process use collectives already; close one",
                             ENTRIES);
    }
    const uintptr_t generation = atomic_load(&table[entry].generation) % GENERATIONS;
    const uintptr_t bits = (uintptr_t)number << NUMBER_SHIFT | generation << GENERATION_SHIFT |
                           (uintptr_t)entry << ENTRY_SHIFT |
                           (uintptr_t)(slot - session->collectives + 1);
    *ret = (struct seqsync_collective *)bits; /* NOLINT(performance-no-int-to-ptr) */
    return 0;
}

struct seqsync__slot *seqsync__handle_find(const struct seqsync_collective *handle,
                                           struct seqsync_session **ret_session)
{
    const uintptr_t bits = (uintptr_t)handle;
    const uintptr_t index = bits % (1U << ENTRY_SHIFT) - 1;
    const uintptr_t entry = (bits >> ENTRY_SHIFT) % ENTRIES;
    const bool is_open =
        index < WIRE_COLLECT_SLOTS && (bits >> GENERATION_SHIFT) % GENERATIONS ==
                                          atomic_load(&table[entry].generation) % GENERATIONS;

    *ret_session = is_open ? atomic_load(&table[entry].session) : NULL;
    if (*ret_session == NULL) {
        return NULL;
    }
    struct seqsync__slot *slot = &(*ret_session)->collectives[index];
    return slot->used && slot->number == bits >> NUMBER_SHIFT ? slot : NULL;
}

void seqsync__handles_close(struct seqsync_session *session)
{
    const uint32_t entry = entry_find(session);

    if (entry < ENTRIES) {
        atomic_fetch_add(&table[entry].generation, 1);
        atomic_store(&table[entry].session, NULL);
    }
}
