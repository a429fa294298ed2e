/*
 * A worker for sends and receives, tags, and the reductions that PyTorch needs. Three ranks.
 *
 * usage: transfer_worker transfers | tags | operations | overflow | counts | stale | orders |
 *                        arguments | reduce COUNT LAST_COUNT
 *
 * Prints "rank R done". An error is printed as "rank R failed CODE: TEXT", exit status 3; a wrong
 * value is 4.
 */
#include "tests/integration/worker.h"

#include <seqsync/collective.h>
#include <seqsync/exchange.h>
#include <stdbool.h>
#include <string.h>

#define RANKS 3
#define COUNT 1501 /* elements of a reduction: several blocks, and a rest */
#define EXPECT(condition) expect(condition, __LINE__)

static void expect(bool condition, int line)
{
    if (!condition) {
        printf("rank %d: line %d is wrong: %s\n", rank, line, seqsync_session_error(session));
        exit(4);
    }
}

static bool refused(int r, const char *text)
{
    return r == SEQSYNC_ERR_INVALID && strstr(seqsync_session_error(session), text) != NULL;
}

/* Every rank sends first and receives in the opposite order of tags, with all slots in use. */
static void transfers(void)
{
    enum { HALF = SEQSYNC_TRANSFERS_MAX / 2 };
    const int32_t next = (rank + 1) % RANKS, previous = (rank + RANKS - 1) % RANKS;
    struct seqsync_collective *begun[2][HALF], *extra;
    int32_t sent[HALF] = {0}, got[HALF];
    uint32_t seen = 0;

    EXPECT(refused(seqsync_send_begin(session, rank, 0, sent, 1, SEQSYNC_I32, &extra), "peer"));
    EXPECT(refused(seqsync_receive_begin(session, RANKS, 0, got, 1, SEQSYNC_I32, &extra), "peer"));
    EXPECT(refused(seqsync_receive_begin(session, next, 0, NULL, 1, SEQSYNC_I32, &extra),
                   "data is NULL"));
    EXPECT(refused(seqsync_send_begin(session, next, UINT64_MAX, sent, 1, SEQSYNC_I32, &extra),
                   "tag"));
    for (int i = 0; i < HALF; i++) {
        sent[i] = 1000 * rank + i;
        check(
            seqsync_send_begin(session, next, (uint64_t)i, &sent[i], 1, SEQSYNC_I32, &begun[0][i]));
    }
    EXPECT(seqsync_collective_test(begun[0][0]) == 0);
    check(seqsync_barrier_among(session, NULL));
    for (int i = HALF - 1; i >= 0; i--) {
        check(seqsync_receive_begin(session, previous, (uint64_t)i, &got[i], 1, SEQSYNC_I32,
                                    &begun[1][i]));
    }
    EXPECT(refused(seqsync_send_begin(session, next, 0, sent, 1, SEQSYNC_I32, &extra),
                   "TRANSFERS_MAX"));
    for (int i = 0; i < HALF; i++) {
        while (seqsync_collective_test(begun[1][i]) == 0) {
            seen = seqsync_collective_sleep(session, seen, UINT32_MAX);
            check(seqsync_collective_check(session));
        }
        check(seqsync_collective_wait(begun[1][i], NULL));
        check(seqsync_collective_wait(begun[0][i], NULL));
        EXPECT(got[i] == 1000 * previous + i);
    }
    /* Both directions of a pair with one tag, and a broadcast over the pair in between. */
    if (rank < 2) {
        const struct seqsync_group pair = {(const int32_t[]){0, 1}, 2};
        check(seqsync_send_begin(session, 1 - rank, 0, sent, HALF, SEQSYNC_I32, &begun[0][0]));
        got[0] = rank + 7;
        check(seqsync_broadcast(session, &pair, 0, got, 1, SEQSYNC_I32));
        EXPECT(got[0] == 7);
        check(seqsync_receive_begin(session, 1 - rank, 0, got, HALF, SEQSYNC_I32, &begun[1][0]));
        check(seqsync_collective_wait(begun[0][0], NULL));
        check(seqsync_collective_wait(begun[1][0], NULL));
        EXPECT(got[HALF - 1] == 1000 * (1 - rank) + HALF - 1);
    }
}

static void tags(void)
{
    struct seqsync_collective *begun[RANKS];
    int64_t values[RANKS];

    EXPECT(refused(seqsync_collective_tag(session, SEQSYNC_TAG_MAX + 1), "tag"));
    for (int i = 0; i < RANKS; i++) {
        const int k = (i + rank) % RANKS;
        values[k] = k;
        check(seqsync_collective_tag(session, SEQSYNC_TAG_MAX - (uint64_t)k));
        check(seqsync_all_reduce_begin(session, NULL, &values[k], &values[k], 1, SEQSYNC_I64,
                                       SEQSYNC_SUM, &begun[k]));
    }
    for (int64_t k = 0; k < RANKS; k++) {
        check(seqsync_collective_wait(begun[k], NULL));
        EXPECT(values[k] == RANKS * k);
    }
}

/* The low @bytes of an arbitrary number, sign-extended if @is_signed. */
static int64_t integer(int32_t owner, size_t i, size_t bytes, bool is_signed)
{
    const uint64_t bits = (i * RANKS + (uint64_t)owner + 1) * UINT64_C(0x9E3779B97F4A7C15);
    const size_t shift = 64 - 8 * bytes;

    return is_signed ? (int64_t)bits >> shift : (int64_t)(bits >> shift);
}

static int64_t fold(enum seqsync_op op, int64_t a, int64_t b)
{
    switch (op) {
    case SEQSYNC_MIN:
        return a < b ? a : b;
    case SEQSYNC_MAX:
        return a > b ? a : b;
    case SEQSYNC_PRODUCT:
        return (int64_t)((uint64_t)a * (uint64_t)b);
    case SEQSYNC_BAND:
        return a & b;
    case SEQSYNC_BOR:
        return a | b;
    case SEQSYNC_BXOR:
        return a ^ b;
    default:
        return (int64_t)((uint64_t)a + (uint64_t)b);
    }
}

static void integers(enum seqsync_dtype dtype, enum seqsync_op op)
{
    const size_t bytes = seqsync_dtype_bytes(dtype);
    uint8_t values[COUNT * sizeof(int64_t)];

    for (size_t i = 0; i < COUNT; i++) {
        const int64_t value = integer(rank, i, bytes, dtype != SEQSYNC_U8);
        memcpy(values + i * bytes, &value, bytes);
    }
    check(seqsync_all_reduce(session, values, COUNT, dtype, op));
    for (size_t i = 0; i < COUNT; i++) {
        int64_t expected = integer(0, i, bytes, dtype != SEQSYNC_U8);
        for (int32_t owner = 1; owner < RANKS; owner++) {
            expected = fold(op, expected, integer(owner, i, bytes, dtype != SEQSYNC_U8));
        }
        EXPECT(memcmp(values + i * bytes, &expected, bytes) == 0);
    }
}

static void operations(void)
{
    static const enum seqsync_dtype dtypes[] = {SEQSYNC_I8, SEQSYNC_U8, SEQSYNC_I16, SEQSYNC_I32,
                                                SEQSYNC_I64};
    static const enum seqsync_op ops[] = {SEQSYNC_MIN,     SEQSYNC_MAX,  SEQSYNC_SUM_WRAP,
                                          SEQSYNC_PRODUCT, SEQSYNC_BAND, SEQSYNC_BOR,
                                          SEQSYNC_BXOR};
    float single = (float)rank + 2;
    uint16_t largest_half = 0x7BFF;
    int16_t small = -1000;

    for (size_t d = 0; d < sizeof(dtypes) / sizeof(*dtypes); d++) {
        for (size_t o = 0; o < sizeof(ops) / sizeof(*ops); o++) {
            integers(dtypes[d], ops[o]);
        }
    }
    EXPECT(refused(seqsync_all_reduce(session, &small, 1, SEQSYNC_I16, SEQSYNC_AVG), "AVG"));
    EXPECT(refused(seqsync_all_reduce(session, &small, 1, SEQSYNC_F16, SEQSYNC_PRODUCT), "f32"));
    EXPECT(refused(seqsync_all_reduce(session, &single, 1, SEQSYNC_F32, SEQSYNC_BOR), "integer"));
    check(seqsync_all_reduce(session, &small, 1, SEQSYNC_I16, SEQSYNC_SUM));
    check(seqsync_all_reduce(session, &largest_half, 1, SEQSYNC_F16, SEQSYNC_AVG));
    check(seqsync_all_reduce(session, &single, 1, SEQSYNC_F32, SEQSYNC_AVG));
    check(seqsync_all_reduce(session, &single, 1, SEQSYNC_F32, SEQSYNC_PRODUCT));
    EXPECT(small == -3000 && largest_half == 0x7BFF && (int)single == 27);

    /* Bytes that are not side by side. */
    const uint8_t own[2] = {(uint8_t)rank, (uint8_t)(rank + RANKS)};
    uint8_t all[2 * RANKS];
    struct seqsync_view columns[RANKS];
    for (int64_t r = 0; r < RANKS; r++) {
        columns[r] = seqsync_view_axis((const int64_t[]){2, RANKS}, 2, 1, r, 1);
    }
    check(seqsync_all_gather(session, NULL, own, all, (const int64_t[]){2, 2, 2}, columns,
                             SEQSYNC_U8));
    EXPECT(memcmp(all, (const uint8_t[]){0, 1, 2, 3, 4, 5}, sizeof(all)) == 0);
}

static void overflow(void)
{
    int8_t value = 50;

    check(seqsync_all_reduce(session, &value, 1, SEQSYNC_I8, SEQSYNC_SUM));
}

static void counts(void)
{
    struct seqsync_collective *begun;
    float values[2] = {0};

    if (rank < 2) {
        check(rank == 0 ? seqsync_send_begin(session, 1, 0, values, 2, SEQSYNC_F32, &begun)
                        : seqsync_receive_begin(session, 0, 0, values, 1, SEQSYNC_F32, &begun));
    }
    for (uint32_t seen = 0;; seen = seqsync_collective_sleep(session, seen, 10)) {
        check(seqsync_collective_check(session));
    }
}

/* The second collective gets the slot of the first, whose handle must not reach it. */
static void stale(void)
{
    struct seqsync_collective *old, *newer;
    int32_t first = 1, second = 2;

    check(
        seqsync_all_reduce_begin(session, NULL, &first, &first, 1, SEQSYNC_I32, SEQSYNC_SUM, &old));
    check(seqsync_collective_wait(old, NULL));
    if (rank != 0) {
        check(seqsync_barrier(session)); /* rank 0's stays pending until then */
    }
    check(seqsync_all_reduce_begin(session, NULL, &second, &second, 1, SEQSYNC_I32, SEQSYNC_SUM,
                                   &newer));
    EXPECT(seqsync_collective_test(old) == 1 && seqsync_collective_test(NULL) == 1);
    EXPECT(refused(seqsync_collective_wait(old, NULL), "has been waited for already"));
    if (rank == 0) {
        EXPECT(seqsync_collective_test(newer) == 0);
        check(seqsync_barrier(session));
    }
    check(seqsync_collective_wait(newer, NULL));
    EXPECT(first == RANKS && second == 2 * RANKS);

    /* The next session's first collective has the same slot and number as this one's. */
    const struct seqsync_session_options options = {.size = sizeof(options), .job = "stale-next"};
    check(seqsync_barrier(session));
    seqsync_session_close(session);
    check(seqsync_session_open(&options, &session));
    check(seqsync_session_register(session, NULL, 0, NULL, 0));
    check(seqsync_barrier_begin(session, NULL, &newer));
    EXPECT(seqsync_collective_wait(old, NULL) == SEQSYNC_ERR_INVALID);
    check(seqsync_collective_wait(newer, NULL));
}

/* Legal orders in which a collective over a group and a small one are open at the same time. */
static void orders(void)
{
    static float values[5000];
    static const int32_t pair[] = {0, 1};
    struct seqsync_collective *begun = NULL;

    for (int i = 0; i < 20; i++) {
        if (rank == i % RANKS) {
            check(seqsync_all_reduce_begin(session, NULL, values, values, 5000, SEQSYNC_F32,
                                           SEQSYNC_SUM, &begun));
        }
        check(seqsync_barrier(session));
        check(rank == i % RANKS
                  ? seqsync_collective_wait(begun, NULL)
                  : seqsync_all_reduce(session, values, 5000, SEQSYNC_F32, SEQSYNC_SUM));
        if (rank < 2) {
            check(seqsync_barrier_among(session, &(struct seqsync_group){pair, 2}));
        }
        check(seqsync_barrier(session));
    }
}

static void arguments(void)
{
    const struct seqsync_view views[RANKS] = {[1] = {.offset = -4}};
    const int64_t counts[RANKS] = {1, 1, -2};
    struct seqsync_buffer *buffer;
    float values[RANKS];

    EXPECT(refused(seqsync_all_reduce(session, values, 1, 12, SEQSYNC_SUM),
                   "seqsync_all_reduce: dtype is 12, not in 1 to 9"));
    EXPECT(
        refused(seqsync_all_reduce(session, values, 1, SEQSYNC_F32, 0), "op is 0, not in 1 to 9"));
    EXPECT(refused(seqsync_all_reduce(session, NULL, 7, SEQSYNC_F32, SEQSYNC_SUM),
                   "values is NULL, but count is 7"));
    EXPECT(refused(seqsync_broadcast(session, NULL, 3, values, 1, SEQSYNC_F32),
                   "seqsync_broadcast: root is 3, not in 0 to 2"));
    EXPECT(refused(seqsync_broadcast(session, NULL, 0, values, -1, SEQSYNC_F32),
                   "count is -1, not in 0 to 68719476736"));
    EXPECT(refused(seqsync_barrier_among(session, &(struct seqsync_group){(int32_t[]){0, 5}, 2}),
                   "group.ranks[1] is 5, not in 0 to 2"));
    EXPECT(refused(seqsync_barrier_among(session, &(struct seqsync_group){NULL, 4}),
                   "group.count is 4, not in 1 to 3"));
    EXPECT(refused(seqsync_all_gather(session, NULL, values, values, counts, NULL, SEQSYNC_F32),
                   "counts[2] is -2, not in 0 to"));
    EXPECT(refused(seqsync_all_to_all(session, NULL, values, views, values, views, SEQSYNC_F32),
                   "from_views[1] has offset -4"));
    EXPECT(refused(seqsync_buffer_create(session, 0, &buffer),
                   "seqsync_buffer_create: bytes is 0, not in 1 to"));
}

static void reduce(const char *count)
{
    static float values[8192];

    check(seqsync_all_reduce(session, values, strtoul(count, NULL, 10), SEQSYNC_F32, SEQSYNC_SUM));
}

int main(int argc, char **argv)
{
    static const struct {
        const char *name;
        void (*run)(void);
    } cases[] = {{"transfers", transfers}, {"tags", tags},          {"operations", operations},
                 {"overflow", overflow},   {"counts", counts},      {"stale", stale},
                 {"orders", orders},       {"arguments", arguments}};
    const int r = seqsync_session_open(NULL, &session);

    rank = seqsync_session_rank(session);
    check(r);
    check(seqsync_session_register(session, NULL, 0, NULL, 0));
    if (argc == 4) {
        reduce(argv[rank == RANKS - 1 ? 3 : 2]);
    }
    for (size_t i = 0; i < sizeof(cases) / sizeof(*cases); i++) {
        if (argc == 2 && strcmp(argv[1], cases[i].name) == 0) {
            cases[i].run();
            check(seqsync_barrier(session));
            printf("rank %d done\n", rank);
        }
    }
    seqsync_session_close(session);
    return 0;
}
