/*
 * A worker for sums that travel between nodes in bf16 or int8. Four ranks.
 *
 * usage: coded_worker sums | exact | feedback | nonfinite | arguments | formats | teams
 *
 * Prints "rank R done". An error is printed as "rank R failed CODE: TEXT", exit status 3; a wrong
 * value is 4.
 */
#include "tests/integration/worker.h"

#include <math.h>
#include <seqsync/collective.h>
#include <stdbool.h>
#include <string.h>

#define RANKS 4
#define COUNT 5000003 /* more pieces than a window has, if there are two nodes; and a rest */
#define SOME 1000
#define EXPECT(condition) expect(condition, __LINE__)

static const enum seqsync_wire wires[] = {SEQSYNC_WIRE_BF16, SEQSYNC_WIRE_INT8};
static float *values, *residual; /* [COUNT], in one shared buffer */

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

/* A multiple of 1/128 between -1 and 1, which every type holds exactly. */
static float value_of(int32_t owner, int64_t i)
{
    return (float)((uint32_t)((i + 1) * 2654435761u * (owner + 3)) >> 24) / 128 - 1;
}

static float sum_of(int64_t i)
{
    return value_of(0, i) + value_of(1, i) + value_of(2, i) + value_of(3, i);
}

static void fill(int64_t count)
{
    for (int64_t i = 0; i < count; i++) {
        values[i] = value_of(rank, i);
    }
}

static void sum(void *data, float *lost, int64_t count, enum seqsync_dtype dtype,
                enum seqsync_wire wire)
{
    struct seqsync_collective *begun;

    check(seqsync_coded_sum_begin(session, NULL, data, lost, count, dtype, wire, &begun));
    check(seqsync_collective_wait(begun, NULL));
}

static void expect_equal_on_all_ranks(const void *data, size_t bytes)
{
    void *first = malloc(bytes + 1);

    EXPECT(first != NULL);
    memcpy(first, data, bytes);
    check(seqsync_broadcast(session, NULL, 0, first, (int64_t)bytes, SEQSYNC_U8));
    EXPECT(memcmp(first, data, bytes) == 0);
    free(first);
}

static float worst_error(int64_t count)
{
    float worst = 0;

    for (int64_t i = 0; i < count; i++) {
        EXPECT(isfinite(values[i]));
        worst = fmaxf(worst, fabsf(values[i] - sum_of(i)));
    }
    return worst;
}

/* The other nodes' sums are up to 3 together, and the result up to 4. Each loses a share. */
#define LOSS_MAX(wire) ((wire) == SEQSYNC_WIRE_INT8 ? 0.0165f : 0.004f)
#define ERROR_MAX(wire) (7 * LOSS_MAX(wire))

/* The upper half of a float is a bf16. These values are not in a shared buffer. */
static void sum_of_bf16(enum seqsync_wire wire)
{
    uint16_t halves[SOME];
    uint32_t bits;

    fill(SOME);
    for (int i = 0; i < SOME; i++) {
        memcpy(&bits, &values[i], sizeof(bits));
        halves[i] = (uint16_t)(bits >> 16);
    }
    sum(halves, residual, SOME, SEQSYNC_BF16, wire);
    expect_equal_on_all_ranks(halves, sizeof(halves));
    for (int i = 0; i < SOME; i++) {
        bits = (uint32_t)halves[i] << 16;
        memcpy(&values[i], &bits, sizeof(bits));
    }
    EXPECT(worst_error(SOME) <= ERROR_MAX(wire) + 4.0f / 256);
    memset(residual, 0, SOME * sizeof(*residual));
}

/* With few elements, some nodes own none. */
static void sums(void)
{
    static const int64_t counts[] = {0, 1, 63, 65, 4097, COUNT};

    for (size_t w = 0; w < sizeof(wires) / sizeof(*wires); w++) {
        for (size_t c = 0; c < sizeof(counts) / sizeof(*counts); c++) {
            fill(counts[c]);
            sum(values, NULL, counts[c], SEQSYNC_F32, wires[w]);
            expect_equal_on_all_ranks(values, (size_t)counts[c] * sizeof(*values));
            EXPECT(worst_error(counts[c]) <= ERROR_MAX(wires[w]));
        }
        EXPECT(worst_error(COUNT) > 0);
        sum_of_bf16(wires[w]);
    }
}

static void exact(void)
{
    fill(SOME);
    sum(values, residual, SOME, SEQSYNC_F32, SEQSYNC_WIRE_INT8);
    EXPECT(worst_error(SOME) == 0);
}

/* Many results together are wrong by no more than one may be. */
static void feedback(void)
{
    enum { ROUNDS = 50, OFFSET = 7 };
    double totals[SOME] = {0};

    for (int round = 0; round < ROUNDS; round++) {
        fill(SOME);
        sum(values, residual + OFFSET, SOME, SEQSYNC_F32, SEQSYNC_WIRE_INT8);
        for (int i = 0; i < SOME; i++) {
            totals[i] += values[i] - sum_of(i);
        }
    }
    for (int i = 0; i < SOME; i++) {
        EXPECT(fabs(totals[i]) <= ERROR_MAX(SEQSYNC_WIRE_INT8));
    }
    EXPECT(residual[OFFSET - 1] == 0 && residual[OFFSET + SOME] == 0);
}

/* The first and the last element have different owners. */
static void nonfinite(void)
{
    for (size_t w = 0; w < sizeof(wires) / sizeof(*wires); w++) {
        for (int32_t culprit = 0; culprit < RANKS; culprit++) {
            fill(SOME);
            if (rank == culprit) {
                values[0] = INFINITY;
                values[SOME - 1] = NAN;
            }
            sum(values, residual, SOME, SEQSYNC_F32, wires[w]);
            EXPECT(!isfinite(values[0]) && isnan(values[SOME - 1]) && isfinite(values[SOME / 2]));
            EXPECT(isfinite(residual[0]) && isfinite(residual[SOME - 1]));
        }
    }
}

static int begin(float *lost, int64_t count, enum seqsync_dtype dtype, enum seqsync_wire wire)
{
    struct seqsync_collective *begun;

    return seqsync_coded_sum_begin(session, NULL, values, lost, count, dtype, wire, &begun);
}

static void arguments(void)
{
    const enum seqsync_wire int8 = SEQSYNC_WIRE_INT8;
    float own[1] = {0};

    check(seqsync_coded_sum_check(session));
    EXPECT(refused(begin(NULL, 1, SEQSYNC_F32, SEQSYNC_WIRE_EXACT), "wire is 0, not"));
    EXPECT(refused(begin(NULL, 1, SEQSYNC_F32, (enum seqsync_wire)3), "wire is 3, not"));
    EXPECT(refused(begin(NULL, 1, SEQSYNC_F64, int8), "not SEQSYNC_F32, SEQSYNC_BF16 or"));
    EXPECT(refused(begin(residual, -1, SEQSYNC_F32, int8), "count is -1"));
    EXPECT(refused(begin(own, 1, SEQSYNC_F32, int8), "in a shared buffer"));
    EXPECT(refused(begin(values + 1, 2, SEQSYNC_F32, int8), "residual and values overlap"));
    EXPECT(refused(begin(residual + COUNT - 1, 9999, SEQSYNC_F32, int8), "needs 9999 elements"));
}

static void formats(void)
{
    sum(values, NULL, SOME, SEQSYNC_F32, wires[rank == 1]);
}

static void teams(void)
{
    EXPECT(refused(seqsync_coded_sum_check(session), "direct-nodes"));
    EXPECT(refused(begin(NULL, 1, SEQSYNC_F32, SEQSYNC_WIRE_INT8), "direct-nodes"));
}

int main(int argc, char **argv)
{
    static const struct {
        const char *name;
        void (*run)(void);
    } cases[] = {{"sums", sums},           {"exact", exact},         {"feedback", feedback},
                 {"nonfinite", nonfinite}, {"arguments", arguments}, {"formats", formats},
                 {"teams", teams}};
    const int r = seqsync_session_open(NULL, &session);
    struct seqsync_buffer *buffer;

    rank = seqsync_session_rank(session);
    check(r);
    check(seqsync_session_register(session, NULL, 0, NULL, 0));
    check(seqsync_buffer_create(session, 2 * sizeof(float) * COUNT, &buffer));
    values = seqsync_buffer_data(buffer);
    residual = values + COUNT;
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
