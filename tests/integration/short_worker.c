/*
 * A worker that does small collectives and nothing else.
 *
 * usage: short_worker table [RANK]        every type, operation and many sizes; prints a digest of
 *                                         all results. RANK asks the daemon each time.
 *        short_worker many COUNT          COUNT in a row
 *        short_worker full COUNT          likewise, of as many bytes as the short way takes
 *        short_worker endless             barriers, until one fails
 *        short_worker again               gives up a job that never forms, and joins again at once
 *        short_worker FAULT RANK          barriers, of which on RANK the 101st is another one:
 *          differ     it calls an all-reduce
 *          overflow   all call one whose sum has no i64
 *          idle       it stops itself (SIGSTOP)
 *          kill       it kills itself
 *          leave      it closes the session
 *          scribble   it writes garbage over all of the short way's memory, again and again
 *
 * Prints "rank R digest D short S of N" when it is done, "rank R runs" after 100 barriers, "rank R
 * did FAULT" before it does it. An error is printed as "rank R failed CODE: TEXT" and the exit
 * status is 3; a wrong value is 4.
 */
#include <inttypes.h>
#include <seqsync/collective.h>
#include <seqsync/exchange.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#define FIRST_BARRIERS 100

static struct seqsync_session *session;
static int32_t rank, ranks;
static uint64_t calls;
static uint64_t digest = UINT64_C(14695981039346656037);

static void check(int r)
{
    calls++;
    if (r != 0) {
        printf("rank %d failed %s: %s\n", rank, seqsync_status_name(r),
               seqsync_session_error(session));
        fflush(stdout);
        seqsync_session_close(session);
        exit(3);
    }
}

static uint64_t mix(uint64_t x)
{
    x = (x ^ x >> 31) * UINT64_C(0x9E3779B97F4A7C15);
    x = (x ^ x >> 29) * UINT64_C(0xBF58476D1CE4E5B9);
    return x ^ x >> 32;
}

static void digest_add(const void *bytes, size_t count)
{
    const uint8_t *at = bytes;

    for (size_t i = 0; i < count; i++) {
        digest = (digest ^ at[i]) * UINT64_C(1099511628211); /* FNV-1a */
    }
}

/* Numbers of very different sizes: the order in which they are added shows. */
static void fill(void *values, size_t count, enum seqsync_dtype dtype, uint64_t seed)
{
    for (size_t i = 0; i < count; i++) {
        const uint64_t random = mix(seed + i);
        const double scale = (double)(UINT64_C(1) << (random >> 58) % 40);
        const double value = (double)(int32_t)random / scale;
        if (dtype == SEQSYNC_F32) {
            ((float *)values)[i] = (float)value;
        } else if (dtype == SEQSYNC_F64) {
            ((double *)values)[i] = value;
        } else {
            ((int64_t *)values)[i] = (int64_t)random >> 12;
        }
    }
}

static void table(void)
{
    static const size_t sizes[] = {0, 8, 16, 56, 64, 520, 1024, 4096, 8200, 16384};
    static uint8_t values[SEQSYNC_ALL_REDUCE_BYTES_MAX] __attribute__((aligned(8)));
    uint64_t seed = 0;

    for (size_t i = 0; i < sizeof(sizes) / sizeof(sizes[0]); i++) {
        for (enum seqsync_dtype dtype = SEQSYNC_F32; dtype <= SEQSYNC_I64; dtype++) {
            for (enum seqsync_op op = SEQSYNC_SUM; op <= SEQSYNC_MAX; op++) {
                const size_t count = sizes[i] / (dtype == SEQSYNC_F32 ? 4 : 8);
                fill(values, count, dtype, ++seed << 20 | (uint64_t)rank << 14);
                check(seqsync_all_reduce(session, values, count, dtype, op));
                digest_add(values, sizes[i]);
            }
        }
    }
}

static void many(uint64_t count)
{
    for (uint64_t i = 0; i < count; i++) {
        int64_t value = (int64_t)(i << 8) + rank;
        check(seqsync_all_reduce(session, &value, 1, SEQSYNC_I64, SEQSYNC_SUM));
        if (value != ranks * (int64_t)(i << 8) + (int64_t)ranks * (ranks - 1) / 2) {
            printf("rank %d: collective %" PRIu64 " gave %" PRId64 "\n", rank, i + 1, value);
            exit(4);
        }
    }
}

static void full(uint64_t count)
{
    static int64_t values[SEQSYNC_ALL_REDUCE_BYTES_MAX / sizeof(int64_t)];
    const int64_t n = sizeof(values) / sizeof(values[0]);

    for (uint64_t call = 0; call < count; call++) {
        for (int64_t i = 0; i < n; i++) {
            values[i] = i * (rank + 1);
        }
        check(seqsync_all_reduce(session, values, (size_t)n, SEQSYNC_I64, SEQSYNC_SUM));
        for (int64_t i = 0; i < n; i++) {
            if (values[i] != i * ranks * (ranks + 1) / 2) {
                printf("rank %d: element %" PRId64 " is %" PRId64 "\n", rank, i, values[i]);
                exit(4);
            }
        }
    }
}

/* Where the short way is mapped, as the kernel says: this is nothing that a worker is told. */
static void scribble(void)
{
    FILE *file = fopen("/proc/self/maps", "re");
    char line[512];
    uintptr_t begin = 0, end = 0;

    while (file != NULL && begin == 0 && fgets(line, sizeof(line), file) != NULL) {
        if (strstr(line, "memfd:seqsync-short") != NULL &&
            sscanf(line, "%" SCNxPTR "-%" SCNxPTR, &begin, &end) != 2) {
            begin = 0;
        }
    }
    if (begin == 0) {
        printf("rank %d has no short way\n", rank);
        exit(5);
    }
    for (uint64_t i = 0;; i++) {
        const size_t words = (end - begin) / sizeof(uint64_t);
        uint64_t *word = (uint64_t *)begin; /* NOLINT(performance-no-int-to-ptr) */
        for (size_t at = 0; at < words; at++) {
            *(volatile uint64_t *)&word[at] = mix(i + at);
        }
    }
}

#define ATTEMPTS 3

/* Children keep the connections open, as those that load data would. */
static void again(void)
{
    struct seqsync_session_options options;
    int results[ATTEMPTS];
    pid_t children[ATTEMPTS];

    seqsync_session_options_init(&options);
    options.job = "never-forms";
    options.rank = 0;
    options.world_size = 2;
    options.timeout_ms = 100;
    for (int i = 0; i < ATTEMPTS; i++) {
        struct seqsync_session *waiting;
        results[i] = seqsync_session_open(&options, &waiting);
        children[i] = fork();
        if (children[i] == 0) {
            pause();
            _exit(0);
        }
        seqsync_session_close(waiting);
    }
    for (int i = 0; i < ATTEMPTS; i++) {
        kill(children[i], SIGKILL);
        waitpid(children[i], NULL, 0);
    }
    for (int i = 0; i < ATTEMPTS; i++) {
        if (results[i] != SEQSYNC_ERR_TIMEOUT) {
            printf("rank %d: attempt %d ends with %s\n", rank, i, seqsync_status_name(results[i]));
            exit(4);
        }
    }
}

static bool misbehave(const char *fault)
{
    double value = 1;

    printf("rank %d did %s\n", rank, fault);
    fflush(stdout);
    if (strcmp(fault, "differ") == 0) {
        check(seqsync_all_reduce(session, &value, 1, SEQSYNC_F64, SEQSYNC_SUM));
    } else if (strcmp(fault, "idle") == 0) {
        kill(getpid(), SIGSTOP);
    } else if (strcmp(fault, "kill") == 0) {
        kill(getpid(), SIGKILL);
    } else if (strcmp(fault, "leave") == 0) {
        seqsync_session_close(session);
        exit(0);
    } else if (strcmp(fault, "scribble") == 0) {
        scribble();
    } else {
        return false;
    }
    return true;
}

static void barriers(const char *fault, int32_t culprit)
{
    int64_t large = INT64_MAX;

    for (int i = 0; i < FIRST_BARRIERS; i++) {
        check(seqsync_barrier(session));
    }
    printf("rank %d runs\n", rank);
    fflush(stdout);
    if (strcmp(fault, "overflow") == 0) {
        check(seqsync_all_reduce(session, &large, 1, SEQSYNC_I64, SEQSYNC_SUM));
    }
    if (rank == culprit && !misbehave(fault)) {
        exit(2);
    }
    for (;;) {
        check(seqsync_barrier(session));
    }
}

int main(int argc, char **argv)
{
    const char *what = argc > 1 ? argv[1] : "";
    const char *arg = argc > 2 ? argv[2] : "-1";
    const char *own = getenv("RANK");
    struct seqsync_session_counters counters;

    if (strcmp(what, "table") == 0 && own != NULL &&
        (strcmp(own, arg) == 0 || strcmp(arg, "all") == 0)) {
        setenv("SEQSYNC_COLLECTIVES", "daemon", 1);
    }
    const int r = seqsync_session_open(NULL, &session);
    rank = seqsync_session_rank(session);
    ranks = seqsync_session_world_size(session);
    check(r);
    check(seqsync_session_register(session, NULL, 0, NULL, 0));
    calls = 0;
    if (strcmp(what, "table") == 0) {
        table();
    } else if (strcmp(what, "many") == 0) {
        many(strtoull(arg, NULL, 10));
    } else if (strcmp(what, "full") == 0) {
        full(strtoull(arg, NULL, 10));
    } else if (strcmp(what, "again") == 0) {
        again();
    } else {
        barriers(what, (int32_t)strtol(arg, NULL, 10));
    }
    seqsync_session_counters(session, &counters);
    printf("rank %d digest %016" PRIx64 " short %" PRIu64 " of %" PRIu64 "\n", rank, digest,
           counters.short_collectives, calls);
    seqsync_session_close(session);
    return 0;
}
