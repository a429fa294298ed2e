/*
 * The arithmetic of the short way, value for value that of daemon/core/state/allreduce.c: in rank
 * order, f32 accumulated in f64 and rounded once, i64 checked, a NaN in a MIN or MAX stays. It goes
 * over a block of values at a time, so that compilers make vectors of it. Each value of a slot is
 * read once: its rank may change it meanwhile.
 */
#include "client/lib/intranode/float_mode.h"
#include "client/lib/intranode/short.h"

#include <string.h>

#define BLOCK 128u /* values; their accumulators stay in the first cache */

static double joined(double a, double b, uint32_t op)
{
    if (op == SEQSYNC_SUM) {
        return a + b;
    }
    if (a != a || b != b) {
        return a + b;
    }
    return (op == SEQSYNC_MIN) == (b < a) && a != b ? b : a;
}

static void load_block(double *ret, const uint8_t *from, uint32_t count, uint32_t dtype)
{
    float narrow[BLOCK];

    if (dtype == SEQSYNC_F64) {
        memcpy(ret, from, count * sizeof(double));
        return;
    }
    memcpy(narrow, from, count * sizeof(float));
    for (uint32_t i = 0; i < count; i++) {
        ret[i] = (double)narrow[i];
    }
}

static void store_block(uint8_t *to, const double *from, uint32_t count, uint32_t dtype)
{
    float narrow[BLOCK];

    if (dtype == SEQSYNC_F64) {
        memcpy(to, from, count * sizeof(double));
        return;
    }
    for (uint32_t i = 0; i < count; i++) {
        narrow[i] = (float)from[i];
    }
    memcpy(to, narrow, count * sizeof(float));
}

static __attribute__((noinline)) void float_block(const uint8_t *slots, size_t stride,
                                                  uint32_t rank_count, uint32_t count,
                                                  const struct seqsync__short_call *call,
                                                  uint8_t *ret)
{
    double sums[BLOCK], values[BLOCK];

    load_block(sums, slots, count, call->dtype);
    for (uint32_t rank = 1; rank < rank_count; rank++) {
        load_block(values, slots + rank * stride, count, call->dtype);
        if (call->op == SEQSYNC_SUM) {
            for (uint32_t i = 0; i < count; i++) {
                sums[i] += values[i];
            }
            continue;
        }
        for (uint32_t i = 0; i < count; i++) {
            sums[i] = joined(sums[i], values[i], call->op);
        }
    }
    store_block(ret, sums, count, call->dtype);
}

static bool int_block(const uint8_t *slots, size_t stride, uint32_t rank_count, uint32_t count,
                      const struct seqsync__short_call *call, uint8_t *ret)
{
    int64_t sums[BLOCK], values[BLOCK];
    bool fits = true;

    memcpy(sums, slots, count * sizeof(int64_t));
    for (uint32_t rank = 1; rank < rank_count; rank++) {
        memcpy(values, slots + rank * stride, count * sizeof(int64_t));
        for (uint32_t i = 0; i < count; i++) {
            if (call->op == SEQSYNC_SUM) {
                fits &= !__builtin_add_overflow(sums[i], values[i], &sums[i]);
            } else if (call->op == SEQSYNC_MIN ? values[i] < sums[i] : values[i] > sums[i]) {
                sums[i] = values[i];
            }
        }
    }
    memcpy(ret, sums, count * sizeof(int64_t));
    return fits;
}

bool seqsync__short_compute(const uint8_t *slots, size_t stride, uint32_t rank_count,
                            const struct seqsync__short_call *call, uint8_t *ret)
{
    const uint32_t size = call->dtype == SEQSYNC_F32 ? 4 : 8;
    const unsigned mode = seqsync__float_mode_begin();
    bool fits = true;

    for (uint32_t at = 0; at < call->bytes; at += BLOCK * size) {
        const uint32_t left = (call->bytes - at) / size;
        const uint32_t count = left < BLOCK ? left : BLOCK;
        if (call->dtype == SEQSYNC_I64) {
            fits &= int_block(slots + at, stride, rank_count, count, call, ret + at);
        } else {
            float_block(slots + at, stride, rank_count, count, call, ret + at);
        }
    }
    seqsync__float_mode_end(mode);
    return fits;
}
