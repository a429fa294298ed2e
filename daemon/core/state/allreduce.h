/* Small values reduced over all ranks. The arithmetic is in proto/allreduce.h. */
#ifndef SEQSYNC_CORE_ALLREDUCE_H
#define SEQSYNC_CORE_ALLREDUCE_H

#include <seqsync/types.h>
#include <stdbool.h>

#define ALLREDUCE_BYTES_MAX 16384u /* SEQSYNC_ALL_REDUCE_BYTES_MAX of the public header */

enum allreduce_outcome {
    ALLREDUCE_OVERFLOW = 1, /* a sum of i64 has no i64 */
};

/* Whether @bytes of @dtype can be reduced by @op; no bytes at all are a barrier and always can. */
bool allreduce_is_legal(uint32_t dtype, uint32_t op, uint32_t bytes);

/* What all ranks must agree on: type, operation and size. Never 0. */
uint64_t allreduce_digest(uint32_t dtype, uint32_t op, uint32_t bytes);

/*
 * @values: rank r's at r * ALLREDUCE_BYTES_MAX, aligned for 8-byte values. Writes @ret[bytes], also
 * on an outcome. Legal arguments only.
 */
int allreduce_compute(const uint8_t *values, uint32_t rank_count, uint32_t dtype, uint32_t op,
                      uint32_t bytes, uint8_t *ret);

/* The number of values in @bytes. */
static inline uint32_t allreduce_count(uint32_t dtype, uint32_t bytes)
{
    return bytes / (dtype == SEQSYNC_F32 ? 4 : 8);
}

#endif
