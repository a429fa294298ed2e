/*
 * What a run of queries of one sequence costs and which keys it reads, as arithmetic: the search
 * asks this some hundred thousand times a plan. Costs are in query-key pairs; work outside
 * attention is counted as the pairs that would take as long. Layers that see the sequence through
 * different masks count by how many they are.
 */
#ifndef SEQSYNC_PLAN_PROFILE_H
#define SEQSYNC_PLAN_PROFILE_H

#include "daemon/plan/model/geometry.h"
#include "daemon/plan/model/plan.h"

/* How much a pair of each space counts: layers, in the smallest whole numbers that have about their
 * ratio. */
struct weights {
    int64_t spaces[SEQSYNC_SPACES_N];
    int64_t layers; /* of self-attention together, >= 1: what work outside attention counts, and
                       how many layers a cost is of */
};

struct weights weights_of(const struct plan_input *input);

/* Queries up to the next step's first, or the sequence's end. Query q sees
 * width + (q - first) * slope keys, which lie from min(keys.first, q + low) to before
 * max(keys.end, q + high + 1). */
struct profile_step {
    int64_t first;
    int64_t width;
    int64_t slope;
    int64_t pairs; /* of all queries before */
    struct span keys;
    int64_t low;
    int64_t high;
};

/* A sequence as the layers of one space see it. */
struct profile_sight {
    struct sight sight;
    int64_t weight;
    const struct profile_step *steps; /* [step_count]; NULL: none were made */
    uint32_t step_count;
};

struct profile {
    int64_t tokens;
    int64_t token_cost; /* of every query beside the pairs of self-attention: its context keys, and
                           the work outside attention */
    struct profile_sight sights[SEQSYNC_SPACES_N - 1]; /* of self-attention */
    uint32_t sight_count;
};

/* Of a sequence of the input's batch, which is borrowed. */
struct profile profile_of(const struct plan_input *input, const struct weights *weights,
                          uint32_t sequence);

/* Rectangles may be many: steps make it quick to find what they cost. @room is borrowed, and has
 * room for profile_steps_at_most(). Returns how many it made. */
uint32_t profile_make_steps(struct profile_sight *at, struct profile_step *room);

static inline uint32_t profile_steps_at_most(const struct sight *sight)
{
    return sight->rectangle_count > 0 ? (sight->bands ? 4 : 2) * sight->rectangle_count + 1 : 0;
}

/* Of queries [first, end), positions in the sequence; 0 if there are none. */
int64_t profile_cost(const struct profile *profile, int64_t first, int64_t end);

/* The smallest range around all keys that queries [first, end), not none, see. */
struct span profile_keys(const struct profile_sight *at, int64_t first, int64_t end);

/* The largest count <= end - first such that queries [first, first + count) cost at most @budget,
 * or, from the other end, [end - count, end). */
int64_t profile_fit_low(const struct profile *profile, int64_t first, int64_t end, int64_t budget);
int64_t profile_fit_high(const struct profile *profile, int64_t first, int64_t end, int64_t budget);

#endif
