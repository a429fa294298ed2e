#include "daemon/plan/turns.h"

#include <errno.h>
#include <math.h>
#include <stdbool.h>
#include <stdlib.h>

/* A call. Within a group, they are sorted in the order in which they get a turn. */
struct entry {
    uint32_t owner;
    bool fits_whole;
    double whole; /* seconds on its owner alone */
    double turn;  /* seconds on its group */
};

static double longer(double a, double b)
{
    return a > b ? a : b;
}

static int entry_compare(const void *left, const void *right)
{
    const struct entry *a = left;
    const struct entry *b = right;

    if (a->fits_whole != b->fits_whole) {
        return a->fits_whole ? 1 : -1;
    }
    if (a->whole != b->whole) {
        return a->whole < b->whole ? 1 : -1;
    }
    return a->owner > b->owner ? 1 : -1;
}

static void entries_fill(const struct turns_input *input, struct entry *entries)
{
    const struct calls_input *calls = &input->calls;
    const uint32_t size = input->group_size;

    for (uint32_t first = 0; first < calls->rank_count; first += size) {
        const uint32_t nodes = calls_nodes(calls, first, first + size);

        for (uint32_t owner = first; owner < first + size; owner++) {
            entries[owner] = (struct entry){.owner = owner,
                                            .fits_whole = input->fits_whole[owner] != 0,
                                            .whole = calls_whole_seconds(calls, owner),
                                            .turn = calls_split_seconds(calls, owner, size, nodes)};
        }
        qsort(&entries[first], size, sizeof(*entries), entry_compare);
    }
}

/* The calls that have the same @position in their groups run at once, so the slowest counts. */
static struct entry slowest_at(const struct turns_input *input, const struct entry *entries,
                               uint32_t position)
{
    struct entry slowest = {.fits_whole = true};

    for (uint32_t at = position; at < input->calls.rank_count; at += input->group_size) {
        slowest.fits_whole &= entries[at].fits_whole;
        slowest.whole = longer(slowest.whole, entries[at].whole);
        slowest.turn = longer(slowest.turn, entries[at].turn);
    }
    return slowest;
}

/* Fills @steps, [group_size + 1], with the seconds of a step by its number of turns. */
static void steps_fill(const struct turns_input *input, const struct entry *entries, double *steps)
{
    const struct calls_input *calls = &input->calls;
    const struct seqsync_call_cost weights = {.exchanged_bytes = input->weight_bytes};
    const uint32_t nodes = calls_nodes(calls, 0, calls->rank_count);
    const double least_pass = calls_traffic_seconds(calls, &weights, calls->rank_count, nodes);
    double earlier = 0; /* the turns so far */

    for (uint32_t turns = 0; turns < input->group_size; turns++) {
        const struct entry next = slowest_at(input, entries, turns);

        steps[turns] = next.fits_whole ? earlier + longer(next.whole, least_pass) : HUGE_VAL;
        earlier += longer(next.turn, least_pass);
    }
    steps[input->group_size] = earlier;
}

static uint32_t turns_choose(const double *steps, uint32_t most)
{
    double best = HUGE_VAL;
    uint32_t turns = 0;

    for (uint32_t count = 0; count <= most; count++) {
        best = steps[count] < best ? steps[count] : best;
    }
    if (best > CALLS_STEP_SHARE * steps[0]) {
        return 0;
    }
    while (turns < most && steps[turns] > CALLS_SLACK * best) {
        turns++;
    }
    return turns;
}

static void groups_fill(const struct turns_input *input, const struct entry *entries,
                        uint32_t turns, struct seqsync_call_group *ret)
{
    const uint32_t size = input->group_size;

    for (uint32_t at = 0; at < input->calls.rank_count; at++) {
        const struct entry *call = &entries[at];
        const bool has_turn = at % size < turns;

        ret[call->owner] =
            (struct seqsync_call_group){.first_rank = has_turn ? at - at % size : call->owner,
                                        .rank_count = has_turn ? size : 1,
                                        .seconds = has_turn ? call->turn : call->whole,
                                        .whole_seconds = call->whole};
    }
}

/* The largest power of two below @size that divides it. */
static uint32_t next_size(uint32_t size)
{
    const uint32_t lowest_bit = size & (~size + 1);

    return lowest_bit == size ? size / 2 : lowest_bit;
}

int turns_plan(const struct turns_input *input, struct seqsync_call_group *ret)
{
    const uint32_t least = input->least_size > 0 ? input->least_size : input->group_size;
    struct entry *entries = calloc(input->calls.rank_count, sizeof(*entries));
    struct turns_input sized = *input;
    double steps[SEQSYNC_RANKS_MAX + 1] = {0};
    double best = HUGE_VAL;

    if (entries == NULL) {
        return -ENOMEM;
    }
    do {
        entries_fill(&sized, entries);
        steps_fill(&sized, entries, steps);
        const uint32_t turns = turns_choose(steps, sized.group_size);

        if (steps[turns] < CALLS_STEP_SHARE * best) {
            best = steps[turns];
            groups_fill(&sized, entries, turns, ret);
        }
        sized.group_size = next_size(sized.group_size);
    } while (sized.group_size >= least && sized.group_size > 1);
    free(entries);
    return 0;
}
