#include "daemon/plan/shares.h"

#include <math.h>

struct division {
    const struct seqsync_device *devices;
    uint32_t count;
    double share_bytes; /* that a share of 1 needs; infinite if that is unknown */
};

/* What a rank has to bear. A load that fits is less than any that does not. */
struct load {
    bool overflows;
    double amount; /* the time if it fits, and otherwise how full the memory is */
};

static struct load load_of(const struct division *division, uint32_t rank, uint32_t share)
{
    const struct seqsync_device *device = &division->devices[rank];
    const bool overflows = share * division->share_bytes > (double)device->free_bytes;
    const uint64_t capacity = overflows ? device->free_bytes : device->rate;

    return (struct load){overflows, share / (capacity > 0 ? (double)capacity : 1)};
}

static bool is_less(struct load a, struct load b)
{
    return a.overflows != b.overflows ? b.overflows : a.amount < b.amount;
}

/* @shares is NULL for equal ones. */
static struct load largest_load(const struct division *division, const uint32_t *shares)
{
    struct load largest = {};

    for (uint32_t rank = 0; rank < division->count; rank++) {
        const struct load load = load_of(division, rank, shares ? shares[rank] : SHARES_PER_RANK);

        largest = is_less(largest, load) ? load : largest;
    }
    return largest;
}

/* The rank that has the least load with one more share. */
static uint32_t next_rank(const struct division *division, const uint32_t *shares)
{
    uint32_t best = 0;

    for (uint32_t rank = 1; rank < division->count; rank++) {
        const struct load load = load_of(division, rank, shares[rank] + 1);

        best = is_less(load, load_of(division, best, shares[best] + 1)) ? rank : best;
    }
    return best;
}

static void fill(uint32_t *shares, uint32_t count, uint32_t share)
{
    for (uint32_t rank = 0; rank < count; rank++) {
        shares[rank] = share;
    }
}

void shares_plan(const struct seqsync_device *devices, uint32_t count, uint64_t whole_bytes,
                 uint32_t *ret)
{
    const uint32_t total = SHARES_PER_RANK * count;
    const struct division division = {devices, count,
                                      whole_bytes > 0 ? (double)whole_bytes / total : HUGE_VAL};

    fill(ret, count, 1);
    for (uint32_t dealt = count; dealt < total; dealt++) {
        ret[next_rank(&division, ret)]++;
    }
    struct load needed = largest_load(&division, ret);

    needed.amount *= SHARES_GAIN;
    if (!is_less(needed, largest_load(&division, nullptr))) {
        fill(ret, count, SHARES_PER_RANK);
    }
}
