/* The types and operations of reduce.h that have no SIMD kernel. */
#ifndef SEQSYNC_MATH_REDUCE_GENERIC_H
#define SEQSYNC_MATH_REDUCE_GENERIC_H

#include "daemon/math/reduce.h"

/* True if a SEQSYNC_SUM is out of the range of its type. */
bool reduce_generic(const struct reduce *what);

#endif
