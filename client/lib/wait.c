/* Waiting for words in shared memory. */
#include "client/lib/intranode/spin.h"
#include "client/lib/session_private.h"

#include <errno.h>
#include <limits.h>
#include <linux/futex.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define WAIT_SPINS 200 /* about 10 us: shorter than putting a thread to sleep and waking it */
#define WAIT_WORDS_MS 200
/* A futex sleeps so long at most, then the daemon is looked at: the first time, and at last. */
#define WAIT_SLICE_NS 10000000

uint64_t seqsync__now_ns(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000000000 + (uint64_t)now.tv_nsec;
}

struct seqsync__limit seqsync__limit(uint64_t ms)
{
    const uint64_t now = seqsync__now_ns();

    return (struct seqsync__limit){.end_ns = now + ms * 1000000, .seen_ns = now};
}

uint64_t seqsync__limit_ms(const struct seqsync_session *session)
{
    const uint32_t quarter = session->timeout_ms / 4;

    return (uint64_t)session->timeout_ms +
           (quarter < SEQSYNC__GRACE_MS_MAX ? quarter : SEQSYNC__GRACE_MS_MAX);
}

uint64_t seqsync__limit_left_ns(struct seqsync__limit *limit)
{
    const uint64_t now = seqsync__now_ns(), passed = now - limit->seen_ns;

    limit->seen_ns = now;
    if (passed > SEQSYNC__SLICE_NS_MAX) {
        limit->end_ns += passed - SEQSYNC__SLICE_NS_MAX;
    }
    return now < limit->end_ns ? limit->end_ns - now : 0;
}

int seqsync__poll_interrupt(struct seqsync_session *session)
{
    if (session->interrupted == NULL || session->interrupted(session->interrupted_context) == 0) {
        return 0;
    }
    session->was_interrupted = session->failed == 0;
    return seqsync__end(session, SEQSYNC_ERR_JOB_FAILED, "a wait of rank %d was interrupted",
                        session->rank);
}

static uint32_t word_load(const void *word)
{
    return atomic_load_explicit((const _Atomic uint32_t *)word, memory_order_acquire);
}

bool seqsync__word_is(const void *word, uint32_t value)
{
    return word_load(word) == value;
}

void seqsync__raise_word(void *word, uint32_t value)
{
    atomic_store_explicit((_Atomic uint32_t *)word, value, memory_order_release);
    syscall(SYS_futex, word, FUTEX_WAKE, INT_MAX, NULL, NULL, 0);
}

/* For @slice_ns at most, less than a second. */
static void word_sleep(const void *word, uint32_t seen, uint64_t slice_ns)
{
    const struct timespec slice = {.tv_nsec = (long)slice_ns};

    /* Not private: the daemon and other workers wake it. A wrong return only means another look. */
    syscall(SYS_futex, word, FUTEX_WAIT, seen, &slice, NULL, 0);
}

int32_t seqsync__job_state(const struct seqsync_session *session)
{
    return (int32_t)word_load(session->page.data + session->page_layout.state);
}

/* Whether the job is over: the state word is quick, the socket says why. */
static int wait_check(struct seqsync_session *session)
{
    int r = seqsync__poll_failure(session, 0);

    if (r != 0) {
        return r;
    }
    const int32_t state = seqsync__job_state(session);
    if (state != 0) {
        /* The words come with the message, which is on its way. */
        r = seqsync__poll_failure(session, WAIT_WORDS_MS);
        if (r != 0) {
            return r;
        }
        return seqsync__end(
            session, state < 0 && state >= SEQSYNC_STATUS_LAST ? state : SEQSYNC_ERR_JOB_FAILED,
            "the job has failed; see seqctl jobs");
    }
    return 0;
}

typedef void observer_fn(void);

/* A key in place of _Thread_local, which would link the library to the dynamic loader. */
static pthread_once_t observer_once = PTHREAD_ONCE_INIT;
static pthread_key_t observer_key;
static atomic_bool has_observer_key;

static void make_observer_key(void)
{
    atomic_store(&has_observer_key, pthread_key_create(&observer_key, NULL) == 0);
}

void seqsync_observe_waits(observer_fn *observer)
{
    void *address;

    memcpy(&address, &observer, sizeof(address));
    if (pthread_once(&observer_once, make_observer_key) == 0 && atomic_load(&has_observer_key)) {
        (void)pthread_setspecific(observer_key, address);
    }
}

void seqsync__tell_observer(void)
{
    void *address = atomic_load(&has_observer_key) ? pthread_getspecific(observer_key) : NULL;
    observer_fn *observer;

    if (address != NULL) {
        memcpy(&observer, &address, sizeof(observer));
        observer();
    }
}

int seqsync__wait_word(struct seqsync_session *session, enum seqsync__wait kind, const void *word,
                       uint32_t value, const char *format, ...)
{
    char what[256];
    va_list args;

    for (int i = 0; i < WAIT_SPINS; i++) {
        if (word_load(word) == value) {
            return 0;
        }
        spin_pause();
    }
    seqsync__tell_observer();
    struct seqsync__limit limit = seqsync__limit(seqsync__limit_ms(session));
    const uint64_t start = limit.seen_ns;
    uint64_t slice_ns = WAIT_SLICE_NS;
    int r = 0;
    for (;;) {
        const uint64_t left_ns = seqsync__limit_left_ns(&limit);
        const uint32_t seen = word_load(word);
        if (seen == value) {
            break;
        }
        word_sleep(word, seen, slice_ns < left_ns ? slice_ns : left_ns);
        slice_ns = slice_ns < SEQSYNC__SLICE_NS_MAX ? 2 * slice_ns : slice_ns;
        if (word_load(word) == value) {
            break;
        }
        r = seqsync__poll_interrupt(session);
        r = r != 0 ? r : wait_check(session);
        if (r != 0) {
            break;
        }
        if (left_ns == 0) {
            va_start(args, format);
            vsnprintf(what, sizeof(what), format, args);
            va_end(args);
            r = seqsync__end(session, SEQSYNC_ERR_TIMEOUT,
                             "rank %d waited %llu ms for %s; seqctl shards %s shows who is behind; "
                             "raise %s to wait longer",
                             session->rank,
                             (unsigned long long)((seqsync__now_ns() - start) / 1000000), what,
                             session->job, session->timeout_setting);
            break;
        }
    }
    const uint64_t waited = seqsync__now_ns() - start;
    session->counters.wait_ns += waited;
    session->step.wait_ns += waited;
    session->step.waits_ns[kind] += waited;
    seqsync__tell_observer();
    return r;
}
