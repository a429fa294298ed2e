/* The middle of values, without sorting them. */
#ifndef SEQSYNC_PLAN_MEDIAN_H
#define SEQSYNC_PLAN_MEDIAN_H

#include <stdint.h>

/* The value that would be at place @at < @count if they were in ascending order. Reorders them. */
double median_select(double *values, uint32_t count, uint32_t at);

/* Of @count >= 1 values, the mean of the middle two if their number is even. Reorders them. */
double median_of(double *values, uint32_t count);

#endif
