// The data types and the arithmetic of NCCL.
#pragma once

#include <nccl.h>

#include <cstddef>

namespace mock
{

size_t size_of(ncclDataType_t type);
const char *name_of(ncclDataType_t type);
double load(const char *element, ncclDataType_t type);

struct Reduction {
    ncclDataType_t type;
    ncclRedOp_t op;
    double factor; // of a sum
};

// `parts` has `count` arrays of `bytes` each. It combines them in their order, in 64 bits.
void reduce(const Reduction &reduction, const char *parts, int count, size_t bytes, char *result);

} // namespace mock
