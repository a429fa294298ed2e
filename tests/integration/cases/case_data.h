/*
 * Values that cases are made of, by global index: workers sum them in pieces, tests sum them in one
 * loop. Small integers and binary fractions, so that every sum of a few thousand is exact in f32
 * and in f64, and equal numbers are equal bits.
 */
#ifndef SEQSYNC_TESTS_INTEGRATION_CASE_DATA_H
#define SEQSYNC_TESTS_INTEGRATION_CASE_DATA_H

#include <stdint.h>

#define CASE_ELEMENTS 8 /* of the bucket that is a sum over tokens */
#define CASE_WHOLE 4    /* of the bucket that every rank has in whole: the first of those */
#define CASE_INPUTS 3   /* of the weight matrix whose gradient is the third bucket */
#define CASE_OUTPUTS 5
#define CASE_FINE 6 /* 1 and a fraction that 8 bits of mantissa would lose */
#define CASE_ONE 7

#define CASE_SEED 77
#define CASE_STREAM_SIGMA 9
#define CASE_STREAM_DROPOUT 16 /* of layer 0; the next layer has the next */

static inline double case_loss(int64_t token)
{
    return 1 + (double)(token % 7) / 8;
}

static inline double case_gradient(int64_t token, int element)
{
    switch (element) {
    case CASE_ONE:
        return 1;
    case CASE_FINE:
        return 1 + (double)(token % 64) / 1024;
    default:
        return (double)(token * (2 * element + 3) % 17 - 8);
    }
}

/* Of weight [input][output]: the input times what comes back to the output. */
static inline double case_weight_gradient(int64_t token, int input, int output)
{
    return (double)(((token + input) % 5 + 1) * ((token * 3 + output) % 7 - 3));
}

/* What a sequence's score sums up. */
static inline double case_score(int64_t token)
{
    return (double)(token % 3 - 1);
}

#endif
