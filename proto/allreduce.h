/*
 * The arithmetic of the small all-reduce. The daemon and the library both compile it, so a result
 * has the same bits whichever of them computes it. It is a header, since the daemon's core links
 * nothing of this folder.
 *
 * Ranks are taken in ascending order. f32 is accumulated in f64 and rounded once, f64 is plain, and
 * i64 is exact. A NaN in a MIN or MAX stays one. Each input is read once, because a rank may change
 * its shared memory meanwhile.
 */
#ifndef SEQSYNC_PROTO_ALLREDUCE_H
#define SEQSYNC_PROTO_ALLREDUCE_H

#include <seqsync/types.h>
#include <stdbool.h>
#include <string.h>

#define ALLREDUCE_BLOCK 16u /* floats that are reduced together, as vectors */

struct allreduce {
    const uint8_t *values; /* rank r's at r * stride */
    size_t stride;
    uint32_t rank_count; /* >= 1 */
    uint32_t dtype;      /* SEQSYNC_F32, _F64 or _I64 */
    uint32_t op;         /* SEQSYNC_SUM, _MIN or _MAX */
    uint32_t bytes;      /* of each rank; whole values */
};

/* Of two NaNs the first one stays, also if the compiler swaps the operands. */
static inline double allreduce_add(double a, double b)
{
    return a + (a != a ? a : b);
}

static inline double allreduce_extreme(double a, double b, uint32_t op)
{
    if (a != a || b != b) {
        return allreduce_add(a, b);
    }
    return (op == SEQSYNC_MIN) == (b < a) && a != b ? b : a;
}

static inline double allreduce_load(const uint8_t *from, size_t i, bool is_f64)
{
    double wide;
    float narrow;

    if (is_f64) {
        memcpy(&wide, from + i * sizeof(wide), sizeof(wide));
        return wide;
    }
    memcpy(&narrow, from + i * sizeof(narrow), sizeof(narrow));
    return (double)narrow;
}

static inline void allreduce_store(uint8_t *to, size_t i, bool is_f64, double wide)
{
    const float narrow = (float)wide;

    if (is_f64) {
        memcpy(to + i * sizeof(wide), &wide, sizeof(wide));
    } else {
        memcpy(to + i * sizeof(narrow), &narrow, sizeof(narrow));
    }
}

/* @count values from @first on. @count must be a constant, for the loops to unroll and vectorize.
 */
static inline __attribute__((always_inline)) void allreduce_floats(const struct allreduce *call,
                                                                   size_t first, size_t count,
                                                                   bool is_f64, uint8_t *ret)
{
    double sums[ALLREDUCE_BLOCK];

    for (size_t i = 0; i < count; i++) {
        sums[i] = allreduce_load(call->values, first + i, is_f64);
    }
    for (uint32_t rank = 1; rank < call->rank_count; rank++) {
        const uint8_t *from = call->values + rank * call->stride;
        for (size_t i = 0; i < count; i++) {
            const double value = allreduce_load(from, first + i, is_f64);
            sums[i] = call->op == SEQSYNC_SUM ? allreduce_add(sums[i], value)
                                              : allreduce_extreme(sums[i], value, call->op);
        }
    }
    for (size_t i = 0; i < count; i++) {
        allreduce_store(ret, first + i, is_f64, sums[i]);
    }
}

/* Only the final sum has to fit into an i64. */
static inline bool allreduce_integers(const struct allreduce *call, uint8_t *ret)
{
    bool fits = true;

    for (size_t at = 0; at < call->bytes; at += sizeof(int64_t)) {
        int64_t value;
        memcpy(&value, call->values + at, sizeof(value));
        __int128 result = value;
        for (uint32_t rank = 1; rank < call->rank_count; rank++) {
            memcpy(&value, call->values + rank * call->stride + at, sizeof(value));
            if (call->op == SEQSYNC_SUM) {
                result += value;
            } else if ((call->op == SEQSYNC_MIN) == (value < result)) {
                result = value;
            }
        }
        value = (int64_t)result;
        memcpy(ret + at, &value, sizeof(value));
        fits &= value == result;
    }
    return fits;
}

/* Writes @ret[call->bytes] in any case. False if a sum of i64 overflows. */
static inline bool allreduce_run(const struct allreduce *call, uint8_t *ret)
{
    if (call->dtype == SEQSYNC_I64) {
        return allreduce_integers(call, ret);
    }
    const bool is_f64 = call->dtype == SEQSYNC_F64;
    const size_t count = call->bytes / (is_f64 ? sizeof(double) : sizeof(float));
    size_t at = 0;
    for (; at + ALLREDUCE_BLOCK <= count; at += ALLREDUCE_BLOCK) {
        allreduce_floats(call, at, ALLREDUCE_BLOCK, is_f64, ret);
    }
    for (; at < count; at++) {
        allreduce_floats(call, at, 1, is_f64, ret);
    }
    return true;
}

#endif
