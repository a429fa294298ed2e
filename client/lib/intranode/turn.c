#include "client/lib/intranode/turn.h"
#include "client/lib/intranode/spin.h"
#include "proto/arena.h"

#include <limits.h>
#include <linux/futex.h>
#include <sched.h>
#include <seqsync/types.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/*
 * The state of a turn: the number of what its ranks do above, and below who is in and how it went.
 * DONE and DAEMON are never both set and never taken back, so that all ranks go the same way.
 */
#define STATE_SHIFT ARENA_TURN_SHIFT
#define STATE_COUNT UINT64_C(0x0fff)  /* ranks that are in */
#define STATE_SLEEP UINT64_C(0x1000)  /* somebody sleeps, and must be woken */
#define STATE_DONE UINT64_C(0x2000)   /* the result is there */
#define STATE_DAEMON UINT64_C(0x4000) /* closed: ask the daemon */
#define STATE_OPEN UINT64_C(0x8000)   /* all are in: who waits can help */

/* More changes of a state than honest ranks make while one of them looks at it: each counts itself
 * in, says that it sleeps, twice, opens the turn and settles it, once at most. */
#define STATE_TRIES (6 * SEQSYNC_LOCAL_RANKS_MAX)

/*
 * Ranks that come at the same pace meet within a microsecond: that long it pays to keep still, if
 * there is a processor for each of them. Then the processor is offered to whoever else wants it:
 * with more ranks than processors that is who we wait for, and two of them that share one meet
 * sooner than by way of sleep and wake-up. On an idle machine it is a spin of some 30 us.
 */
#define TURN_SPINS 32
#define TURN_YIELDS 100
/*
 * On a busy machine each offer costs a time slice, whereas a sleeper runs as soon as it is woken.
 * So once the offers of a wait have taken TURN_YIELD_NS, the process makes none for
 * TURN_BACKOFF_FACTOR times as long as they took. That bounds their share of its time.
 */
#define TURN_YIELD_NS 500000
#define TURN_BACKOFF_FACTOR 16
#define TURN_BACKOFF_MAX_NS 1000000000

static _Atomic int64_t backoff_until_ns;

_Static_assert(SEQSYNC_LOCAL_RANKS_MAX <= STATE_COUNT, "the count of ranks has its bits");
/* A futex has 32 bits: it is the lower half of the state, where all that may change is. */
_Static_assert(__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "the lower half comes first");

void seqsync__patience_init(struct seqsync__patience *patience, uint32_t rank_count)
{
    const long processors = sysconf(_SC_NPROCESSORS_ONLN);

    *patience = (struct seqsync__patience){.yields = TURN_YIELDS, .ms = SEQSYNC__PATIENCE_MS};
    if (processors >= (long)rank_count) {
        patience->spins = TURN_SPINS;
    }
}

static bool state_is_of(uint64_t state, uint64_t number)
{
    return state >> STATE_SHIFT == number;
}

/* Whether there is nothing more to wait for. */
static bool state_is_settled(uint64_t state, uint64_t number)
{
    return !state_is_of(state, number) || (state & (STATE_DONE | STATE_DAEMON)) != 0;
}

static int state_outcome(uint64_t state, uint64_t number)
{
    return state_is_of(state, number) && (state & STATE_DONE) != 0 ? 0 : SEQSYNC__TURN_DAEMON;
}

static void state_wake(_Atomic uint64_t *state)
{
    /* Not private: other processes sleep there. */
    syscall(SYS_futex, (void *)state, FUTEX_WAKE, INT_MAX, NULL, NULL, 0);
}

uint32_t seqsync__turn_enter(_Atomic uint64_t *state, uint64_t number, uint32_t rank_count)
{
    uint64_t seen = atomic_load_explicit(state, memory_order_acquire);

    for (uint32_t tries = 0; tries < STATE_TRIES; tries++) {
        const bool first = seen >> STATE_SHIFT < number;
        const uint64_t next = first ? number << STATE_SHIFT | 1 : seen + 1;
        if (!first && (state_is_settled(seen, number) || (seen & STATE_COUNT) >= rank_count)) {
            return 0;
        }
        if (atomic_compare_exchange_strong_explicit(state, &seen, next, memory_order_acq_rel,
                                                    memory_order_acquire)) {
            return (uint32_t)(next & STATE_COUNT);
        }
    }
    return 0;
}

/* Sets @flag, unless the turn has ended, and wakes all. Returns how it ended, if it has. */
static int state_settle(_Atomic uint64_t *state, uint64_t number, uint64_t flag)
{
    uint64_t seen = atomic_load_explicit(state, memory_order_acquire);

    for (uint32_t tries = 0; tries < STATE_TRIES; tries++) {
        const uint64_t next = (seen & ~STATE_SLEEP) | flag;
        if (state_is_settled(seen, number)) {
            return state_outcome(seen, number);
        }
        if (atomic_compare_exchange_strong_explicit(state, &seen, next, memory_order_acq_rel,
                                                    memory_order_acquire)) {
            if ((seen & STATE_SLEEP) != 0) {
                state_wake(state);
            }
            return state_outcome(next, number);
        }
    }
    return SEQSYNC__TURN_DAEMON;
}

/* ---- waiting ---- */

static bool is_before(const struct timespec *a, const struct timespec *b)
{
    return a->tv_sec < b->tv_sec || (a->tv_sec == b->tv_sec && a->tv_nsec < b->tv_nsec);
}

/* Sleeps until the turn is settled or patience ends; then settles it. */
static int state_sleep(_Atomic uint64_t *state, uint64_t number, uint32_t patience_ms, bool help)
{
    struct timespec now, deadline;

    clock_gettime(CLOCK_MONOTONIC, &now);
    deadline = now;
    deadline.tv_sec += patience_ms / 1000;
    deadline.tv_nsec += (long)(patience_ms % 1000) * 1000000;
    deadline.tv_sec += deadline.tv_nsec / 1000000000;
    deadline.tv_nsec %= 1000000000;
    while (is_before(&now, &deadline)) {
        uint64_t seen = atomic_load_explicit(state, memory_order_acquire);
        if (state_is_settled(seen, number)) {
            return state_outcome(seen, number);
        }
        if (help && (seen & STATE_OPEN) != 0) {
            return SEQSYNC__TURN_OPEN;
        }
        if ((seen & STATE_SLEEP) != 0 ||
            atomic_compare_exchange_strong_explicit(state, &seen, seen | STATE_SLEEP,
                                                    memory_order_acq_rel, memory_order_acquire)) {
            syscall(SYS_futex, (void *)state, FUTEX_WAIT_BITSET, (uint32_t)(seen | STATE_SLEEP),
                    &deadline, NULL, FUTEX_BITSET_MATCH_ANY);
        }
        clock_gettime(CLOCK_MONOTONIC, &now);
    }
    return state_settle(state, number, STATE_DAEMON);
}

static int64_t monotonic_ns(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000000000 + now.tv_nsec;
}

/* Offers the processor to others, in a wait whose offers began at @first_ns. Returns false without
 * doing so if sleeping is cheaper. */
static bool try_yield(int64_t first_ns)
{
    if (first_ns < atomic_load_explicit(&backoff_until_ns, memory_order_relaxed)) {
        return false;
    }
    sched_yield();
    const int64_t now_ns = monotonic_ns();
    if (now_ns - first_ns > TURN_YIELD_NS) {
        int64_t backoff_ns = TURN_BACKOFF_FACTOR * (now_ns - first_ns);
        backoff_ns = backoff_ns < TURN_BACKOFF_MAX_NS ? backoff_ns : TURN_BACKOFF_MAX_NS;
        atomic_store_explicit(&backoff_until_ns, now_ns + backoff_ns, memory_order_relaxed);
    }
    return true;
}

int seqsync__turn_wait(_Atomic uint64_t *state, uint64_t number,
                       const struct seqsync__patience *patience, bool help)
{
    int64_t first_ns = 0;

    for (uint32_t i = 0; i < patience->spins + patience->yields; i++) {
        const uint64_t seen = atomic_load_explicit(state, memory_order_acquire);
        if (state_is_settled(seen, number)) {
            return state_outcome(seen, number);
        }
        if (help && (seen & STATE_OPEN) != 0) {
            return SEQSYNC__TURN_OPEN;
        }
        if (i < patience->spins) {
            spin_pause();
            continue;
        }
        first_ns = i == patience->spins ? monotonic_ns() : first_ns;
        if (!try_yield(first_ns)) {
            break;
        }
    }
    return state_sleep(state, number, patience->ms, help);
}

void seqsync__turn_open(_Atomic uint64_t *state, uint64_t number)
{
    (void)state_settle(state, number, STATE_OPEN);
}

int seqsync__turn_end(_Atomic uint64_t *state, uint64_t number, bool done)
{
    return state_settle(state, number, done ? STATE_DONE : STATE_DAEMON);
}
