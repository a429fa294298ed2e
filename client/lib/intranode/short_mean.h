/*
 * The arithmetic of small buckets that ranks sum themselves: bit for bit that of the daemon's
 * reduce() with SEQSYNC_F32 and SEQSYNC_SUM.
 */
#ifndef SEQSYNC_LIB_SHORT_MEAN_H
#define SEQSYNC_LIB_SHORT_MEAN_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define SEQSYNC__MEAN_GROUP 16u /* elements: arrays are read and written up to a multiple of it */

/* Their bits are the same. */
enum seqsync__mean_kernel {
    SEQSYNC__MEAN_PLAIN,
    SEQSYNC__MEAN_AVX2,
    SEQSYNC__MEAN_AVX512,
};

/* The fastest that this processor runs; it runs those before it, too. */
enum seqsync__mean_kernel seqsync__mean_widest(void);

/*
 * to[i] = (from[0][i] + from[1][i] + ...) / divisor, in f64, in that order, rounded once; zeros if
 * the divisor is 0. False if a mean is not finite: what is at @to then means nothing.
 */
bool seqsync__short_mean(float *to, const float *const *from, uint32_t rank_count, size_t n,
                         int64_t divisor, enum seqsync__mean_kernel kernel);

#endif
