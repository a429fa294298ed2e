#include "daemon/math/checksum.h"

#include "daemon/math/kernel.h"

uint64_t checksum_xxh3(const void *data, size_t bytes)
{
    return kernel_chosen(KERNEL_BESIDE_TCP)->checksum(bytes > 0 ? data : "", bytes);
}
