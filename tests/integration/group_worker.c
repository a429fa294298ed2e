/*
 * A worker that does collectives over groups, and compares every result with what one loop over all
 * members gives.
 *
 * usage: group_worker table MEMORY [NODES]
 *                                         every kind over every group of the ranks, every type and
 *                                         operation, counts that are uneven, zero and large.
 *                                         MEMORY: private, shared. NODES: a digit for each rank,
 *                                         the node that it is on; not given: all on one
 *        group_worker whole MEMORY [NODES]
 *                                         the same over the group of all ranks only
 *        group_worker brief MEMORY [NODES]
 *                                         that of f32, and little of it
 *        group_worker long MEMORY NODES   more than fits a receiver's window
 *        group_worker async               16 at once, over groups that ranks begin in other orders
 *        group_worker flights [NODES]     likewise all kinds, with counts of 0 and strided views
 *        group_worker switch              heads and sequence, space and time, and back
 *        group_worker gather              along the last axis
 *        group_worker late                results that come with the wait
 *        group_worker misuse              what is refused
 *        group_worker counted             an all-to-all in a step, then nothing until SIGUSR1
 *        group_worker endless RANK        large ones, until RANK is killed
 *        group_worker step RANK           likewise, all in one step
 *        group_worker FAULT RANK          see fault() below
 *
 * Prints "rank R done". An error is printed as "rank R failed CODE: TEXT", exit status 3; a wrong
 * value is 4.
 */
#include "tests/integration/worker.h"

#include <sched.h>
#include <seqsync/collective.h>
#include <seqsync/exchange.h>
#include <seqsync/plan.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define RANKS_MAX 24
#define AREA ((size_t)16 << 20) /* bytes of each of from and to */

static int32_t ranks;
static uint8_t *from_memory, *to_memory;
static const char *rank_nodes = "000000000000000000000000";

static void wrong(const char *what, int64_t at)
{
    printf("rank %d: %s is wrong at %lld\n", rank, what, (long long)at);
    exit(4);
}

/* ---- values ---- */

static uint64_t mix(uint64_t x)
{
    x = (x ^ x >> 31) * UINT64_C(0x9E3779B97F4A7C15);
    x = (x ^ x >> 29) * UINT64_C(0xBF58476D1CE4E5B9);
    return x ^ x >> 32;
}

static size_t size_of(enum seqsync_dtype dtype)
{
    static const size_t sizes[] = {0, 4, 8, 8, 2, 2, 4};

    return sizes[dtype];
}

/* Element @i of a rank's source: floats of very different sizes, so that the order of additions
 * shows; halves are small integers, whose sums are exact. */
static inline double value_of(enum seqsync_dtype dtype, int32_t owner, uint64_t seed, int64_t i)
{
    const uint64_t random = mix(mix(seed * 64 + (uint64_t)owner) + (uint64_t)i);
    const double scale = 0x1p-39 * (double)(INT64_C(1) << (random >> 58) % 40);

    switch (dtype) {
    case SEQSYNC_F32:
        return (double)(float)((double)(int32_t)random * scale);
    case SEQSYNC_F64:
        return (double)(int32_t)random * scale;
    case SEQSYNC_BF16:
    case SEQSYNC_F16:
        return (double)(random % 9) - 4;
    default:
        return (double)(int32_t)(random % 2000001) - 1000000;
    }
}

/* A small integer as f16: sign, exponent, and the bits below the highest. */
static uint16_t half_of(double value)
{
    const uint32_t n = (uint32_t)(value < 0 ? -value : value);
    uint32_t e = 0;

    if (n == 0) {
        return 0;
    }
    while (n >> (e + 1) != 0) {
        e++;
    }
    return (uint16_t)((value < 0 ? 0x8000u : 0) | (e + 15) << 10 | ((n << (10 - e)) & 0x3ffu));
}

static void put(enum seqsync_dtype dtype, void *memory, int64_t i, double value)
{
    const float narrow = (float)value;
    uint32_t bits;

    switch (dtype) {
    case SEQSYNC_F32:
        ((float *)memory)[i] = narrow;
        break;
    case SEQSYNC_F64:
        ((double *)memory)[i] = value;
        break;
    case SEQSYNC_I64:
        ((int64_t *)memory)[i] = (int64_t)value;
        break;
    case SEQSYNC_I32:
        ((int32_t *)memory)[i] = (int32_t)value;
        break;
    case SEQSYNC_F16:
        ((uint16_t *)memory)[i] = half_of(value);
        break;
    case SEQSYNC_BF16:
        memcpy(&bits, &narrow, sizeof(bits));
        ((uint16_t *)memory)[i] = (uint16_t)(bits >> 16);
        break;
    default:
        abort();
    }
}

static bool is(enum seqsync_dtype dtype, const void *memory, int64_t i, double value)
{
    uint64_t wanted = 0;

    put(dtype, &wanted, 0, value);
    switch (size_of(dtype)) {
    case 8:
        return ((const uint64_t *)memory)[i] == wanted;
    case 4:
        return ((const uint32_t *)memory)[i] == wanted;
    default:
        return ((const uint16_t *)memory)[i] == wanted;
    }
}

static void fill(enum seqsync_dtype dtype, void *memory, uint64_t seed, int64_t count)
{
    for (int64_t i = 0; i < count; i++) {
        put(dtype, memory, i, value_of(dtype, rank, seed, i));
    }
}

static double combined(enum seqsync_op op, double a, double b)
{
    if (op == SEQSYNC_SUM) {
        return a + b;
    }
    return (op == SEQSYNC_MIN) == (b < a) ? b : a;
}

/* Each node's members first, then the nodes in the order of their first members. */
static double reduced(const struct seqsync_group *group, enum seqsync_dtype dtype,
                      enum seqsync_op op, uint64_t seed, int64_t i)
{
    uint32_t seen = 0; /* nodes, as bits */
    double all = 0;

    for (int32_t first = 0; first < group->count; first++) {
        const char node = rank_nodes[group->ranks[first]];
        if ((seen >> (node - '0') & 1) != 0) {
            continue;
        }
        seen |= 1u << (node - '0');
        double sum = value_of(dtype, group->ranks[first], seed, i);
        for (int32_t m = first + 1; m < group->count; m++) {
            if (rank_nodes[group->ranks[m]] == node) {
                sum = combined(op, sum, value_of(dtype, group->ranks[m], seed, i));
            }
        }
        sum = dtype == SEQSYNC_F32 ? (double)(float)sum : sum;
        all = first == 0 ? sum : combined(op, all, sum);
    }
    return all;
}

/* ---- one of each kind ---- */

static void one_all_reduce(const struct seqsync_group *group, enum seqsync_dtype dtype,
                           enum seqsync_op op, uint64_t seed, int64_t count, bool in_place)
{
    void *to = in_place ? from_memory : to_memory;

    fill(dtype, from_memory, seed, count);
    check(seqsync_all_reduce_among(session, group, from_memory, to, count, dtype, op));
    for (int64_t i = 0; i < count; i++) {
        if (!is(dtype, to, i, reduced(group, dtype, op, seed, i))) {
            wrong("an all-reduce", i);
        }
    }
}

/* The call for all ranks, when it is too much for the short way, or of a type that that lacks. */
static void one_plain(const struct seqsync_group *all, enum seqsync_dtype dtype, uint64_t seed,
                      int64_t count)
{
    fill(dtype, from_memory, seed, count);
    check(seqsync_all_reduce(session, from_memory, (size_t)count, dtype, SEQSYNC_SUM));
    for (int64_t i = 0; i < count; i++) {
        if (!is(dtype, from_memory, i, reduced(all, dtype, SEQSYNC_SUM, seed, i))) {
            wrong("an all-reduce of all ranks", i);
        }
    }
}

static void one_reduce_scatter(const struct seqsync_group *group, int32_t place,
                               enum seqsync_dtype dtype, enum seqsync_op op, uint64_t seed,
                               const int64_t *counts)
{
    int64_t first = 0, all = 0;

    for (int32_t m = 0; m < group->count; m++) {
        first = m == place ? all : first;
        all += counts[m];
    }
    fill(dtype, from_memory, seed, all);
    check(seqsync_reduce_scatter(session, group, from_memory, to_memory, counts, dtype, op));
    memset(from_memory, 0xff, (size_t)all * size_of(dtype)); /* nobody may read it any more */
    for (int64_t i = 0; i < counts[place]; i++) {
        if (!is(dtype, to_memory, i, reduced(group, dtype, op, seed, first + i))) {
            wrong("a reduce-scatter", i);
        }
    }
}

static void one_all_gather(const struct seqsync_group *group, int32_t place,
                           enum seqsync_dtype dtype, uint64_t seed, const int64_t *counts)
{
    int64_t at = 0;

    fill(dtype, from_memory, seed, counts[place]);
    check(seqsync_all_gather(session, group, from_memory, to_memory, counts, NULL, dtype));
    memset(from_memory, 0xff, (size_t)counts[place] * size_of(dtype)); /* likewise */
    for (int32_t m = 0; m < group->count; m++) {
        for (int64_t i = 0; i < counts[m]; i++, at++) {
            if (!is(dtype, to_memory, at, value_of(dtype, group->ranks[m], seed, i))) {
                wrong("an all-gather", at);
            }
        }
    }
}

/* Elements from one member to another; uneven, and 0 for some. */
static int64_t pair_count(int32_t from, int32_t to, uint64_t seed)
{
    return (int64_t)(mix(seed * 4096 + (uint64_t)from * 64 + (uint64_t)to) % 7) * 33;
}

static void one_all_to_all(const struct seqsync_group *group, enum seqsync_dtype dtype,
                           uint64_t seed)
{
    struct seqsync_view from[RANKS_MAX], to[RANKS_MAX];
    int64_t given = 0, taken = 0;

    for (int32_t m = 0; m < group->count; m++) {
        from[m] = seqsync_view_range(given, pair_count(rank, group->ranks[m], seed));
        to[m] = seqsync_view_range(taken, pair_count(group->ranks[m], rank, seed));
        given += from[m].count[2];
        taken += to[m].count[2];
    }
    fill(dtype, from_memory, seed, given);
    check(seqsync_all_to_all(session, group, from_memory, from, to_memory, to, dtype));
    for (int32_t m = 0; m < group->count; m++) {
        int64_t at = 0; /* where the member's run for us begins in its source */
        for (int32_t k = 0; group->ranks[k] != rank; k++) {
            at += pair_count(group->ranks[m], group->ranks[k], seed);
        }
        for (int64_t i = 0; i < to[m].count[2]; i++) {
            if (!is(dtype, to_memory, to[m].offset + i,
                    value_of(dtype, group->ranks[m], seed, at + i))) {
                wrong("an all-to-all", i);
            }
        }
    }
}

static void one_broadcast(const struct seqsync_group *group, int32_t root, enum seqsync_dtype dtype,
                          uint64_t seed, int64_t count)
{
    fill(dtype, from_memory, seed, count);
    check(seqsync_broadcast(session, group, root, from_memory, count, dtype));
    for (int64_t i = 0; i < count; i++) {
        if (!is(dtype, from_memory, i, value_of(dtype, root, seed, i))) {
            wrong("a broadcast", i);
        }
    }
}

/* ---- groups ---- */

/* The group whose members are the bits; this rank's place, or -1. */
static int32_t group_of(uint32_t bits, int32_t members[RANKS_MAX], struct seqsync_group *ret)
{
    int32_t place = -1;

    *ret = (struct seqsync_group){.ranks = members};
    for (int32_t r = 0; r < ranks; r++) {
        if ((bits >> r & 1) != 0) {
            place = r == rank ? ret->count : place;
            members[ret->count++] = r;
        }
    }
    return place;
}

static void counts_of(uint64_t seed, int32_t count, int64_t scale, int64_t *ret)
{
    for (int32_t m = 0; m < count; m++) {
        ret[m] = (int64_t)(mix(seed + (uint64_t)m) % 5) * scale; /* every fifth is 0 */
    }
}

static void table_of(const struct seqsync_group *group, int32_t place, enum seqsync_dtype dtype,
                     uint64_t seed)
{
    static const int64_t sizes[] = {0, 1, 17, 4099};
    int64_t counts[RANKS_MAX];

    for (enum seqsync_op op = SEQSYNC_SUM; op <= SEQSYNC_MAX; op++) {
        for (size_t i = 0; i < sizeof(sizes) / sizeof(sizes[0]); i++) {
            one_all_reduce(group, dtype, op, ++seed, sizes[i], i % 2 == 0);
            counts_of(seed, group->count, sizes[i], counts);
            one_reduce_scatter(group, place, dtype, op, ++seed, counts);
        }
    }
    for (size_t i = 0; i < sizeof(sizes) / sizeof(sizes[0]); i++) {
        counts_of(seed, group->count, sizes[i], counts);
        one_all_gather(group, place, dtype, ++seed, counts);
        one_all_to_all(group, dtype, ++seed);
        ++seed;
        one_broadcast(group, group->ranks[(int32_t)seed % group->count], dtype, seed, sizes[i]);
        check(seqsync_barrier_among(session, group));
    }
}

/* @first: bits of the first group. */
static void table(uint32_t first)
{
    int32_t members[RANKS_MAX];
    struct seqsync_group group;
    int64_t counts[RANKS_MAX];

    for (uint32_t bits = first; bits < 1u << ranks; bits++) {
        const int32_t place = group_of(bits, members, &group);
        for (enum seqsync_dtype dtype = SEQSYNC_F32; place >= 0 && dtype <= SEQSYNC_I32; dtype++) {
            table_of(&group, place, dtype, (uint64_t)bits * 1000 + dtype * 100);
        }
    }
    /* Several units of several lanes. */
    const int32_t place = group_of((1u << ranks) - 1, members, &group);
    one_all_reduce(&group, SEQSYNC_F32, SEQSYNC_SUM, 1, 1500001, true);
    one_all_reduce(&group, SEQSYNC_F64, SEQSYNC_SUM, 2, 1500001, false);
    counts_of(3, group.count, 1000000 / ranks + 1, counts);
    one_reduce_scatter(&group, place, SEQSYNC_F32, SEQSYNC_SUM, 4, counts);
    one_all_gather(&group, place, SEQSYNC_F32, 5, counts);
    one_broadcast(&group, ranks - 1, SEQSYNC_BF16, 6, 3000001);
    one_plain(&group, SEQSYNC_F32, 7, 100003);
    one_plain(&group, SEQSYNC_I32, 8, 5);
    one_plain(&group, SEQSYNC_BF16, 9, 700001);
}

static void brief(void)
{
    int32_t members[RANKS_MAX];
    struct seqsync_group group;
    const int32_t place = group_of((1u << ranks) - 1, members, &group);

    table_of(&group, place, SEQSYNC_F32, 1);
}

/* Daemons send such pieces straight from the ranks' buffers, and receive them there. */
static void long_streams(void)
{
    const int64_t count = (int64_t)(AREA / sizeof(double)) - 3;
    int32_t members[RANKS_MAX];
    struct seqsync_group group;
    int64_t counts[RANKS_MAX];
    const int32_t place = group_of((1u << ranks) - 1, members, &group);

    for (int32_t m = 0; m < group.count; m++) {
        counts[m] = count / group.count - m;
    }
    one_all_reduce(&group, SEQSYNC_F64, SEQSYNC_SUM, 1, count, true);
    one_reduce_scatter(&group, place, SEQSYNC_F64, SEQSYNC_SUM, 2, counts);
    one_all_gather(&group, place, SEQSYNC_F64, 3, counts);
    one_broadcast(&group, ranks - 1, SEQSYNC_F64, 4, count);
}

/* ---- several at once ---- */

/* Pairs of neighbours in a ring, each begun by one end first and by the other last; all over all
 * ranks besides. */
static void async(void)
{
    struct seqsync_collective *begun[SEQSYNC_COLLECTIVES_MAX];
    int64_t values[SEQSYNC_COLLECTIVES_MAX];

    for (int round = 0; round < 50; round++) {
        int n = 0;
        for (int i = 0; i < 4; i++) {
            for (int side = 0; side < (ranks > 2 ? 2 : ranks - 1); side++) {
                const bool up = (side == 0) == (rank % 2 == 0);
                const int32_t other = (rank + (up ? 1 : ranks - 1)) % ranks;
                const int32_t pair[2] = {rank < other ? rank : other, rank < other ? other : rank};
                const struct seqsync_group group = {.ranks = pair, .count = 2};
                values[n] = 1000 * i + rank;
                check(seqsync_all_reduce_begin(session, &group, &values[n], &values[n], 1,
                                               SEQSYNC_I64, SEQSYNC_SUM, &begun[n]));
                n++;
            }
            values[n] = rank + round;
            check(seqsync_all_reduce_begin(session, NULL, &values[n], &values[n], 1, SEQSYNC_I64,
                                           SEQSYNC_MAX, &begun[n]));
            n++;
        }
        for (int i = n - 1; i >= 0; i--) {
            check(seqsync_collective_wait(begun[i], NULL));
        }
        n = 0;
        for (int i = 0; i < 4; i++) {
            for (int side = 0; side < (ranks > 2 ? 2 : ranks - 1); side++, n++) {
                const bool up = (side == 0) == (rank % 2 == 0);
                const int32_t other = (rank + (up ? 1 : ranks - 1)) % ranks;
                if (values[n] != 2000 * i + rank + other) {
                    wrong("a pair's sum", n);
                }
            }
            if (values[n++] != ranks - 1 + round) {
                wrong("the largest of all", n);
            }
        }
    }
}

/* ---- all kinds at once ---- */

#define FLIGHTS 12
#define FLIGHT_BYTES (AREA / FLIGHTS / 64 * 64)
#define ROWS 7

enum kind { ALL_REDUCE, REDUCE_SCATTER, ALL_GATHER, ALL_TO_ALL, BROADCAST, BARRIER, KINDS_N };

/* A collective over a group of its own. */
struct flight {
    struct seqsync_group group;
    int32_t members[RANKS_MAX];
    int32_t place;
    enum kind kind;
    enum seqsync_dtype dtype;
    uint64_t seed;
    int64_t counts[RANKS_MAX]; /* by place; of an all-to-all, columns */
    int64_t count;             /* of all */
    int64_t before;            /* counts of the places before ours */
    void *from, *to;
    struct seqsync_collective *begun;
};

/* @number among those of @round; its group is no other one's, so that the order is free. False if
 * this rank is no member. */
static bool flight_init(struct flight *flight, uint64_t round, uint32_t number)
{
    const uint64_t seed = round * FLIGHTS + number;
    const uint32_t groups = (1u << ranks) - 1;

    *flight = (struct flight){.kind = (enum kind)(mix(seed) % KINDS_N),
                              .dtype = (enum seqsync_dtype)(1 + mix(seed + 7) % SEQSYNC_I32),
                              .seed = seed,
                              .from = from_memory + number * FLIGHT_BYTES,
                              .to = to_memory + number * FLIGHT_BYTES};
    flight->place =
        group_of(1 + (uint32_t)((mix(round) + number) % groups), flight->members, &flight->group);
    counts_of(seed, flight->group.count, flight->kind == ALL_TO_ALL ? 3 : 1201, flight->counts);
    for (int32_t m = 0; m < flight->group.count; m++) {
        flight->before += m < flight->place ? flight->counts[m] : 0;
        flight->count += flight->counts[m];
    }
    return flight->place >= 0;
}

/* Each member has rows of columns for all, which are not side by side, and gets its own of all. */
static int flight_switch(struct flight *flight)
{
    const int64_t shape[] = {ROWS, flight->count}, own = flight->counts[flight->place];
    struct seqsync_view from[RANKS_MAX], to[RANKS_MAX];
    int64_t first = 0;

    for (int32_t m = 0; m < flight->group.count; m++) {
        from[m] = seqsync_view_axis(shape, 2, 1, first, flight->counts[m]);
        to[m] = seqsync_view_range(m * ROWS * own, ROWS * own);
        first += flight->counts[m];
    }
    fill(flight->dtype, flight->from, flight->seed, ROWS * flight->count);
    return seqsync_all_to_all_begin(session, &flight->group, flight->from, from, flight->to, to,
                                    flight->dtype, &flight->begun);
}

static int flight_begin(struct flight *flight)
{
    const struct seqsync_group *group = &flight->group;
    const int64_t own = flight->counts[flight->place];

    switch (flight->kind) {
    case ALL_REDUCE:
        fill(flight->dtype, flight->from, flight->seed, flight->count);
        return seqsync_all_reduce_begin(session, group, flight->from, flight->to, flight->count,
                                        flight->dtype, SEQSYNC_SUM, &flight->begun);
    case REDUCE_SCATTER:
        fill(flight->dtype, flight->from, flight->seed, flight->count);
        return seqsync_reduce_scatter_begin(session, group, flight->from, flight->to,
                                            flight->counts, flight->dtype, SEQSYNC_SUM,
                                            &flight->begun);
    case ALL_GATHER:
        fill(flight->dtype, flight->from, flight->seed, own);
        return seqsync_all_gather_begin(session, group, flight->from, flight->to, flight->counts,
                                        NULL, flight->dtype, &flight->begun);
    case ALL_TO_ALL:
        return flight_switch(flight);
    case BROADCAST:
        fill(flight->dtype, flight->to, flight->seed, flight->count);
        return seqsync_broadcast_begin(session, group, group->ranks[0], flight->to, flight->count,
                                       flight->dtype, &flight->begun);
    default:
        return seqsync_barrier_begin(session, group, &flight->begun);
    }
}

/* Element @i of the result. */
static double flight_value(const struct flight *flight, int64_t i)
{
    const struct seqsync_group *group = &flight->group;
    const int64_t own = flight->counts[flight->place];
    int32_t m = 0;

    switch (flight->kind) {
    case ALL_REDUCE:
        return reduced(group, flight->dtype, SEQSYNC_SUM, flight->seed, i);
    case REDUCE_SCATTER:
        return reduced(group, flight->dtype, SEQSYNC_SUM, flight->seed, flight->before + i);
    case ALL_GATHER:
        while (i >= flight->counts[m]) {
            i -= flight->counts[m++];
        }
        return value_of(flight->dtype, group->ranks[m], flight->seed, i);
    case ALL_TO_ALL:
        return value_of(flight->dtype, group->ranks[i / (ROWS * own)], flight->seed,
                        i / own % ROWS * flight->count + flight->before + i % own);
    default:
        return value_of(flight->dtype, group->ranks[0], flight->seed, i);
    }
}

static void flight_compare(const struct flight *flight)
{
    const int64_t own = flight->counts[flight->place];
    const int64_t count = flight->kind == BARRIER          ? 0
                          : flight->kind == REDUCE_SCATTER ? own
                          : flight->kind == ALL_TO_ALL     ? flight->group.count * ROWS * own
                                                           : flight->count;

    for (int64_t i = 0; i < count; i++) {
        if (!is(flight->dtype, flight->to, i, flight_value(flight, i))) {
            printf("rank %d: kind %d of %d ranks, type %d\n", rank, (int)flight->kind,
                   flight->group.count, (int)flight->dtype);
            wrong("one of many", i);
        }
    }
}

/* Ranks begin them in other orders, and wait for the last one first. */
static void flights(void)
{
    static struct flight all[FLIGHTS];
    const uint32_t groups = (1u << ranks) - 1, count = groups < FLIGHTS ? groups : FLIGHTS;

    for (uint64_t round = 0; round < 60; round++) {
        bool member[FLIGHTS];
        for (uint32_t i = 0; i < count; i++) {
            const uint32_t at = (i + (uint32_t)rank * 5) % count;
            member[at] = flight_init(&all[at], round, at);
            if (member[at]) {
                check(flight_begin(&all[at]));
            }
        }
        for (uint32_t i = count; i-- > 0;) {
            if (member[i]) {
                check(seqsync_collective_wait(all[i].begun, NULL));
                flight_compare(&all[i]);
            }
        }
    }
}

/* ---- views ---- */

/* How many of @n things the ranks before @r have; rank r's share is up to uneven, and may be 0. */
static int64_t share_begin(int32_t r, int64_t n)
{
    return n * r * r / (ranks * ranks);
}

static int64_t share(int32_t r, int64_t n)
{
    return share_begin(r + 1, n) - share_begin(r, n);
}

/*
 * From [outer, own A, B, inner] to [outer, A, own B, inner] and back: heads and sequence, or space
 * and time. An element is its own index in the whole array.
 */
static void one_switch(int64_t outer, int64_t a, int64_t b, int64_t inner)
{
    const int64_t own_a = share(rank, a), own_b = share(rank, b);
    const int64_t before[] = {outer, own_a, b, inner}, after[] = {outer, a, own_b, inner};
    struct seqsync_view from[RANKS_MAX], to[RANKS_MAX];
    int32_t *x = (int32_t *)(void *)from_memory, *y = (int32_t *)(void *)to_memory;

    for (int64_t i = 0; i < outer * own_a * b * inner; i++) {
        const int64_t line = i / inner / b, at_a = line % own_a + share_begin(rank, a);
        x[i] = (int32_t)(((line / own_a * a + at_a) * b + i / inner % b) * inner + i % inner);
    }
    for (int32_t r = 0; r < ranks; r++) {
        from[r] = seqsync_view_axis(before, 4, 2, share_begin(r, b), share(r, b));
        to[r] = seqsync_view_axis(after, 4, 1, share_begin(r, a), share(r, a));
    }
    check(seqsync_all_to_all(session, NULL, x, from, y, to, SEQSYNC_I32));
    for (int64_t i = 0; i < outer * a * own_b * inner; i++) {
        const int64_t at_b = i / inner % own_b + share_begin(rank, b);
        if (y[i] != (int32_t)((i / inner / own_b * b + at_b) * inner + i % inner)) {
            wrong("a switch", i);
        }
    }
    memset(x, 0xff, (size_t)(outer * own_a * b * inner) * sizeof(*x));
    check(seqsync_all_to_all(session, NULL, y, to, x, from, SEQSYNC_I32));
    for (int64_t i = 0; i < outer * own_a * b * inner; i++) {
        const int64_t line = i / inner / b, at_a = line % own_a + share_begin(rank, a);
        if (x[i] !=
            (int32_t)(((line / own_a * a + at_a) * b + i / inner % b) * inner + i % inner)) {
            wrong("a switch back", i);
        }
    }
}

/* An all-to-all whose views turn rows into columns, element by element. */
static void transpose(void)
{
    const int64_t n = 5;
    int32_t *x = (int32_t *)(void *)from_memory, *y = (int32_t *)(void *)to_memory;
    struct seqsync_view from[RANKS_MAX], to[RANKS_MAX];

    for (int64_t i = 0; i < ranks * n * n; i++) {
        x[i] = (int32_t)(rank * 10000 + i);
    }
    for (int32_t r = 0; r < ranks; r++) {
        from[r] = (struct seqsync_view){r * n * n, {1, n, n}, {0, 1, n}}; /* by columns */
        to[r] = seqsync_view_range(r * n * n, n * n);
    }
    check(seqsync_all_to_all(session, NULL, x, from, y, to, SEQSYNC_I32));
    for (int64_t i = 0; i < ranks * n * n; i++) {
        const int64_t r = i / (n * n), row = i / n % n, column = i % n;
        if (y[i] != (int32_t)(r * 10000 + rank * n * n + column * n + row)) {
            wrong("a transposition", i);
        }
    }
}

/* From the first plane of [tokens][2][width] to the second: side by side, though each of them
 * begins before the other one ends. */
static void planes(void)
{
    const int64_t width = 3, own = 5, row = 2 * width;
    int32_t *x = (int32_t *)(void *)from_memory;
    struct seqsync_view views[RANKS_MAX];

    for (int64_t i = 0; i < ranks * own * row; i++) {
        x[i] = (int32_t)(rank * 10000 + i);
    }
    for (int32_t r = 0; r < ranks; r++) {
        views[r] = (struct seqsync_view){r * own * row, {1, own, width}, {0, row, 1}};
    }
    check(seqsync_all_to_all(session, NULL, x, views, x + width, views, SEQSYNC_I32));
    for (int64_t i = 0; i < ranks * own * row; i++) {
        const int64_t r = i / (own * row), at = i % (own * row);
        const bool came = i % row >= width;
        if (x[i] != (came ? r * 10000 + rank * own * row + at - width : rank * 10000 + i)) {
            wrong("a plane", i);
        }
    }
}

static void gather(void)
{
    const int64_t rows = 7, columns = 37, shape[] = {rows, columns};
    const int64_t own = share(rank, columns);
    struct seqsync_view views[RANKS_MAX];
    int64_t counts[RANKS_MAX];
    int32_t *x = (int32_t *)(void *)from_memory, *y = (int32_t *)(void *)to_memory;

    for (int32_t r = 0; r < ranks; r++) {
        counts[r] = rows * share(r, columns);
        views[r] = seqsync_view_axis(shape, 2, 1, share_begin(r, columns), share(r, columns));
    }
    for (int64_t i = 0; i < rows * own; i++) {
        x[i] = (int32_t)(i / own * columns + share_begin(rank, columns) + i % own);
    }
    check(seqsync_all_gather(session, NULL, x, y, counts, views, SEQSYNC_I32));
    for (int64_t i = 0; i < rows * columns; i++) {
        if (y[i] != i) {
            wrong("a gathered column", i);
        }
    }
}

/* ---- results that come with the wait ---- */

static void late(void)
{
    struct seqsync_collective *collective, *empty;
    struct seqsync_buffer *result, *sum;
    double value = rank + 1;
    int64_t counts[RANKS_MAX] = {0};

    if (rank != 0) {
        check(seqsync_barrier(session)); /* rank 0 has begun, and looked */
    }
    check(seqsync_all_reduce_begin(session, NULL, &value, NULL, 1, SEQSYNC_F64, SEQSYNC_SUM,
                                   &collective));
    if (rank == 0) {
        if (ranks > 1 && seqsync_collective_test(collective) != 0) {
            wrong("the test of what cannot be done", 0);
        }
        check(seqsync_barrier(session));
    }
    check(seqsync_collective_wait(collective, &result));
    if (*(const double *)seqsync_buffer_data(result) != ranks * (ranks + 1) / 2) {
        wrong("a result of the wait", 0);
    }
    /* What was made by one is read in place by the next. */
    check(seqsync_all_reduce_begin(session, NULL, seqsync_buffer_data(result), NULL, 1, SEQSYNC_F64,
                                   SEQSYNC_SUM, &collective));
    check(seqsync_all_gather_begin(session, NULL, NULL, NULL, counts, NULL, SEQSYNC_F32, &empty));
    check(seqsync_collective_wait(collective, &sum));
    if (*(const double *)seqsync_buffer_data(sum) != (double)ranks * ranks * (ranks + 1) / 2) {
        wrong("a second result of the wait", 0);
    }
    seqsync_buffer_free(result);
    seqsync_buffer_free(sum);
    check(seqsync_collective_wait(empty, &result));
    if (result != NULL) {
        wrong("a result without elements", 0);
    }
}

/* ---- what is counted ---- */

/* Member m gets 1000 (m + 1) elements of f32 from each. */
static void counted(void)
{
    const struct seqsync_sequence sequence = {.tokens = ranks, .mask = SEQSYNC_MASK_FULL};
    const struct seqsync_batch batch = {
        .size = sizeof(batch), .sequences = &sequence, .sequence_count = 1};
    struct seqsync_view from[RANKS_MAX], to[RANKS_MAX];
    struct seqsync_step *step;
    sigset_t signals;
    int received;

    sigemptyset(&signals);
    sigaddset(&signals, SIGUSR1);
    sigprocmask(SIG_BLOCK, &signals, NULL);
    for (int32_t m = 0; m < ranks; m++) {
        from[m] = seqsync_view_range(500 * m * (m + 1), 1000 * (m + 1));
        to[m] = seqsync_view_range(1000 * (rank + 1) * m, 1000 * (rank + 1));
    }
    /* What is between steps is no part of them. */
    check(seqsync_all_to_all(session, NULL, from_memory, from, to_memory, to, SEQSYNC_F32));
    check(seqsync_step_begin(session, &batch, &step));
    check(seqsync_all_to_all(session, NULL, from_memory, from, to_memory, to, SEQSYNC_F32));
    check(seqsync_step_commit(step, NULL, NULL));
    printf("rank %d counted\n", rank);
    fflush(stdout);
    (void)sigwait(&signals, &received);
}

/* ---- what is refused ---- */

static void refused(int r, const char *what)
{
    if (r != SEQSYNC_ERR_INVALID || strstr(seqsync_session_error(session), what) == NULL) {
        printf("rank %d: %d \"%s\" and not \"%s\"\n", rank, r, seqsync_session_error(session),
               what);
        exit(4);
    }
}

static void misuse(void)
{
    static const int32_t twice[] = {0, 0}, beyond[] = {0, 99}, falling[] = {1, 0};
    const int32_t others[] = {rank == 0 ? 1 : 0};
    const struct seqsync_group none = {.ranks = others, .count = 0};
    const struct seqsync_view bad = seqsync_view_axis((const int64_t[]){3, 4}, 2, 1, 2, 3);
    struct seqsync_view same[RANKS_MAX], views[RANKS_MAX];
    struct seqsync_collective *begun[SEQSYNC_COLLECTIVES_MAX + 1];
    int64_t counts[RANKS_MAX] = {-1};
    float *x = (float *)(void *)from_memory;

    refused(seqsync_barrier_among(session, &(struct seqsync_group){twice, 2}), "must be ascending");
    refused(seqsync_barrier_among(session, &(struct seqsync_group){beyond, 2}), "ranks[1] is 99");
    refused(seqsync_barrier_among(session, &(struct seqsync_group){falling, 2}),
            "must be ascending");
    refused(seqsync_barrier_among(session, &(struct seqsync_group){others, 1}), "not in the group");
    refused(seqsync_barrier_among(session, &none), "group.count is 0");
    refused(seqsync_all_reduce_among(session, NULL, x, x, -1, SEQSYNC_F32, SEQSYNC_SUM),
            "count is -1");
    refused(seqsync_all_reduce_among(session, NULL, x, x, INT64_MAX, SEQSYNC_F32, SEQSYNC_SUM),
            "not in 0 to 68719476736");
    refused(seqsync_all_reduce_among(session, NULL, NULL, x, 1, SEQSYNC_F32, SEQSYNC_SUM),
            "is NULL");
    refused(seqsync_all_reduce_among(session, NULL, x, NULL, 1, SEQSYNC_F32, SEQSYNC_SUM),
            "is NULL");
    refused(seqsync_all_reduce_among(session, NULL, x, x, 1, (enum seqsync_dtype)99, SEQSYNC_SUM),
            "dtype is 99");
    refused(seqsync_all_reduce_among(session, NULL, x, x, 1, SEQSYNC_F32, (enum seqsync_op)99),
            "op is 99");
    refused(seqsync_all_reduce_among(session, NULL, x, x + 1, 2, SEQSYNC_F32, SEQSYNC_SUM),
            "overlap");
    refused(seqsync_all_reduce_among(session, NULL, x, x, 2 * AREA / sizeof(*x) + 1, SEQSYNC_F32,
                                     SEQSYNC_SUM),
            "end of its shared buffer");
    refused(seqsync_broadcast(session, NULL, ranks, x, 1, SEQSYNC_F32), "root");
    refused(seqsync_all_gather(session, NULL, x, to_memory, counts, NULL, SEQSYNC_F32), "counts");
    for (int32_t r = 0; r < ranks; r++) {
        views[r] = seqsync_view_range(r * 4, 4);
        same[r] = (struct seqsync_view){r * 4, {1, 2, 2}, {0, 1, 1}};
    }
    refused(seqsync_all_to_all(session, NULL, x, views, to_memory, same, SEQSYNC_F32), "twice");
    refused(seqsync_all_to_all(session, NULL, x, views, x, views, SEQSYNC_F32), "overlap");
    for (int32_t r = 0; r < ranks; r++) {
        same[r] = seqsync_view_range(r * 3, 4);
    }
    if (ranks > 1) {
        refused(seqsync_all_to_all(session, NULL, x, views, to_memory, same, SEQSYNC_F32),
                "two of to_views");
    }
    for (int32_t r = 0; r < ranks; r++) { /* in each other, and yet apart */
        same[r] = (struct seqsync_view){(1 << r) - 1, {1, 1, 4}, {0, 0, 2 << r}};
    }
    check(seqsync_all_to_all(session, NULL, x, views, to_memory, same, SEQSYNC_F32));
    views[rank] = (struct seqsync_view){0, {1, 1 << 20, 1 << 20}, {0, 0, 0}};
    refused(seqsync_all_to_all(session, NULL, x, views, to_memory, views, SEQSYNC_F32),
            "elements or more");
    views[rank] = bad;
    refused(seqsync_all_to_all(session, NULL, x, views, to_memory, views, SEQSYNC_F32), "negative");
    /* What was refused did not count: all go on. */
    for (int i = 0; i < SEQSYNC_COLLECTIVES_MAX; i++) {
        check(seqsync_barrier_begin(session, NULL, &begun[i]));
    }
    refused(seqsync_barrier_begin(session, NULL, &begun[SEQSYNC_COLLECTIVES_MAX]), "under way");
    for (int i = 0; i < SEQSYNC_COLLECTIVES_MAX; i++) {
        check(seqsync_collective_wait(begun[i], NULL));
        if (seqsync_collective_wait(begun[i], NULL) != SEQSYNC_ERR_INVALID) {
            wrong("a second wait", i);
        }
    }
    /* What is not on an element's border is copied. */
    uint8_t *odd = from_memory + 1;
    const float one = 1;
    float sum;
    memcpy(odd, &one, sizeof(one));
    check(seqsync_all_reduce_among(session, NULL, odd, odd, 1, SEQSYNC_F32, SEQSYNC_SUM));
    memcpy(&sum, odd, sizeof(sum));
    if (sum != (float)ranks) {
        wrong("an odd address", 0);
    }
}

/* ---- faults: all but @culprit do the same all-to-all of pairs of ranks 0, 2 and 3 ---- */

static void fault(const char *what, int32_t culprit)
{
    static const int32_t members[] = {0, 2, 3};
    const struct seqsync_group group = {.ranks = members, .count = 3};
    struct seqsync_view from[3], to[3];
    int32_t large[3] = {INT32_MAX, 0, 0};

    for (int m = 0; m < 3; m++) {
        from[m] = to[m] = seqsync_view_range(m * 1000, 1000);
    }
    check(seqsync_barrier(session));
    if (rank == 1) {
        check(seqsync_barrier(session)); /* not a member; waits for the end of the job */
    }
    if (rank == culprit) {
        printf("rank %d did %s\n", rank, what);
        fflush(stdout);
        if (strcmp(what, "differ") == 0) {
            check(seqsync_all_reduce_among(session, &group, from_memory, to_memory, 5, SEQSYNC_F32,
                                           SEQSYNC_SUM));
        } else if (strcmp(what, "counts") == 0) {
            from[0].count[2] = 999;
        } else if (strcmp(what, "idle") == 0) {
            kill(getpid(), SIGSTOP);
        } else if (strcmp(what, "kill") == 0) {
            kill(getpid(), SIGKILL);
        } else if (strcmp(what, "leave") == 0) {
            seqsync_session_close(session);
            exit(0);
        }
    }
    if (strcmp(what, "overflow") == 0) {
        check(seqsync_all_reduce_among(session, &group, large, large, 3, SEQSYNC_I32, SEQSYNC_SUM));
    }
    if (strcmp(what, "kill") == 0) { /* who only asks hears of it, too */
        struct seqsync_collective *begun;
        check(seqsync_barrier_begin(session, &group, &begun));
        while (seqsync_collective_test(begun) == 0) {
            sched_yield();
        }
        check(seqsync_collective_wait(begun, NULL));
    }
    check(seqsync_all_to_all(session, &group, from_memory, from, to_memory, to, SEQSYNC_F32));
}

/* Large ones, back to back, until the test kills @culprit in one of them. */
static void endless(int32_t culprit)
{
    for (int i = 0;; i++) {
        if (rank == culprit && i == 5) {
            printf("rank %d did endless\n", rank);
            fflush(stdout);
        }
        check(seqsync_all_reduce_among(session, NULL, from_memory, to_memory, 1 << 20, SEQSYNC_F32,
                                       SEQSYNC_SUM));
    }
}

static void endless_step(int32_t culprit)
{
    const struct seqsync_sequence sequence = {.tokens = ranks, .mask = SEQSYNC_MASK_FULL};
    const struct seqsync_batch batch = {
        .size = sizeof(batch), .sequences = &sequence, .sequence_count = 1};
    struct seqsync_step *step;

    check(seqsync_step_begin(session, &batch, &step));
    endless(culprit);
}

static void take_memory(bool shared)
{
    struct seqsync_buffer *buffer;

    if (shared) {
        check(seqsync_buffer_create(session, 2 * AREA, &buffer));
        from_memory = seqsync_buffer_data(buffer);
    } else {
        from_memory = calloc(1, 2 * AREA);
    }
    to_memory = from_memory + AREA;
}

int main(int argc, char **argv)
{
    const char *what = argc > 1 ? argv[1] : "";
    const char *arg = argc > 2 ? argv[2] : "";
    rank_nodes = argc > 3 ? argv[3] : rank_nodes;
    const int r = seqsync_session_open(NULL, &session);

    rank = seqsync_session_rank(session);
    ranks = seqsync_session_world_size(session);
    check(r);
    check(seqsync_session_register(session, NULL, 0, NULL, 0));
    take_memory(strcmp(arg, "private") != 0);
    if (strcmp(what, "table") == 0) {
        table(1);
    } else if (strcmp(what, "whole") == 0) {
        table((1u << ranks) - 1);
    } else if (strcmp(what, "brief") == 0) {
        brief();
    } else if (strcmp(what, "long") == 0) {
        long_streams();
    } else if (strcmp(what, "async") == 0) {
        async();
    } else if (strcmp(what, "flights") == 0) {
        flights();
    } else if (strcmp(what, "switch") == 0) {
        one_switch(1, 97, 6, 8);
        one_switch(2, 8, 29, 5);
        one_switch(3, 5, 3, 1);
        one_switch(1, 4096, 16, 32);
        transpose();
        planes();
    } else if (strcmp(what, "gather") == 0) {
        gather();
    } else if (strcmp(what, "late") == 0) {
        late();
    } else if (strcmp(what, "misuse") == 0) {
        misuse();
    } else if (strcmp(what, "counted") == 0) {
        counted();
    } else if (strcmp(what, "endless") == 0) {
        endless((int32_t)strtol(arg, NULL, 10));
    } else if (strcmp(what, "step") == 0) {
        endless_step((int32_t)strtol(arg, NULL, 10));
    } else {
        fault(what, (int32_t)strtol(arg, NULL, 10));
    }
    check(seqsync_barrier(session));
    printf("rank %d done\n", rank);
    seqsync_session_close(session);
    return 0;
}
