#include "daemon/math/reduce_generic.h"

#include <assert.h>
#include <string.h>

#define BLOCK 512 /* elements that are widened to 64 bits at once */

#define EACH(statement)                                                                            \
    for (size_t i = 0; i < n; i++) {                                                               \
        statement;                                                                                 \
    }                                                                                              \
    break

static void widen(int64_t *to, enum seqsync_dtype dtype, const void *from, size_t first, size_t n)
{
    switch (dtype) {
    case SEQSYNC_I8:
        EACH(to[i] = (int64_t)((const int8_t *)from)[first + i]);
    case SEQSYNC_U8:
        EACH(to[i] = ((const uint8_t *)from)[first + i]);
    case SEQSYNC_I16:
        EACH(to[i] = ((const int16_t *)from)[first + i]);
    case SEQSYNC_I32:
        EACH(to[i] = ((const int32_t *)from)[first + i]);
    default:
        assert(dtype == SEQSYNC_I64);
        EACH(to[i] = ((const int64_t *)from)[first + i]);
    }
}

/* Keeps the low bits. */
static void narrow(void *to, size_t element_bytes, const int64_t *from, size_t first, size_t n)
{
    switch (element_bytes) {
    case 1:
        EACH(((uint8_t *)to)[first + i] = (uint8_t)from[i]);
    case 2:
        EACH(((uint16_t *)to)[first + i] = (uint16_t)from[i]);
    case 4:
        EACH(((uint32_t *)to)[first + i] = (uint32_t)from[i]);
    default:
        EACH(((int64_t *)to)[first + i] = from[i]);
    }
}

static void fold(int64_t *a, enum seqsync_op op, const int64_t *b, size_t n)
{
    switch (op) {
    case SEQSYNC_MIN:
        EACH(a[i] = b[i] < a[i] ? b[i] : a[i]);
    case SEQSYNC_MAX:
        EACH(a[i] = b[i] > a[i] ? b[i] : a[i]);
    case SEQSYNC_PRODUCT:
        EACH(a[i] = (int64_t)((uint64_t)a[i] * (uint64_t)b[i]));
    case SEQSYNC_BAND:
        EACH(a[i] &= b[i]);
    case SEQSYNC_BOR:
        EACH(a[i] |= b[i]);
    case SEQSYNC_BXOR:
        EACH(a[i] ^= b[i]);
    default:
        assert(op == SEQSYNC_SUM || op == SEQSYNC_SUM_WRAP);
        EACH(a[i] = (int64_t)((uint64_t)a[i] + (uint64_t)b[i]));
    }
}

static bool reduce_integers(const struct reduce *what, size_t first, size_t n)
{
    int64_t result[BLOCK], next[BLOCK];

    widen(result, what->dtype, what->src[0], first, n);
    for (uint32_t s = 1; s < what->source_count; s++) {
        widen(next, what->dtype, what->src[s], first, n);
        fold(result, what->op, next, n);
    }
    narrow(what->dst, seqsync_dtype_bytes(what->dtype), result, first, n);
    if (what->op != SEQSYNC_SUM) {
        return false;
    }
    widen(next, what->dtype, what->dst, first, n);
    return memcmp(next, result, n * sizeof(*next)) != 0;
}

static void multiply_floats(const struct reduce *what)
{
    const bool single = what->dtype == SEQSYNC_F32;

    assert(what->op == SEQSYNC_PRODUCT);
    for (size_t i = 0; i < what->n; i++) {
        double product = 1;
        for (uint32_t s = 0; s < what->source_count; s++) {
            product *= single ? (double)((const float *)what->src[s])[i]
                              : ((const double *)what->src[s])[i];
        }
        if (single) {
            ((float *)what->dst)[i] = (float)product;
        } else {
            ((double *)what->dst)[i] = product;
        }
    }
}

bool reduce_generic(const struct reduce *what)
{
    bool overflow = false;

    assert(what->source_count > 0 && what->divisor == 1);
    if (what->dtype == SEQSYNC_F32 || what->dtype == SEQSYNC_F64) {
        multiply_floats(what);
        return false;
    }
    for (size_t first = 0; first < what->n; first += BLOCK) {
        overflow |= reduce_integers(what, first, what->n - first < BLOCK ? what->n - first : BLOCK);
    }
    return overflow;
}
