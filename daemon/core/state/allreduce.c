#include "daemon/core/state/allreduce.h"

#include "proto/allreduce.h"

#include <assert.h>

bool allreduce_is_legal(uint32_t dtype, uint32_t op, uint32_t bytes)
{
    if (bytes == 0) {
        return true;
    }
    if (dtype < SEQSYNC_F32 || dtype > SEQSYNC_I64 || op < SEQSYNC_SUM || op > SEQSYNC_MAX) {
        return false;
    }
    return bytes <= ALLREDUCE_BYTES_MAX && bytes % (dtype == SEQSYNC_F32 ? 4 : 8) == 0;
}

#define DIGEST_BARRIER (UINT64_C(1) << 63) /* has neither type nor operation */

uint64_t allreduce_digest(uint32_t dtype, uint32_t op, uint32_t bytes)
{
    if (bytes == 0) {
        return DIGEST_BARRIER;
    }
    return (uint64_t)dtype << 48 | (uint64_t)op << 40 | bytes;
}

int allreduce_compute(const uint8_t *values, uint32_t rank_count, uint32_t dtype, uint32_t op,
                      uint32_t bytes, uint8_t *ret)
{
    const struct allreduce call = {.values = values,
                                   .stride = ALLREDUCE_BYTES_MAX,
                                   .rank_count = rank_count,
                                   .dtype = dtype,
                                   .op = op,
                                   .bytes = bytes};

    assert(rank_count > 0);
    assert(allreduce_is_legal(dtype, op, bytes));
    return allreduce_run(&call, ret) ? 0 : ALLREDUCE_OVERFLOW;
}
