/* Dynamic programming over the tree of blocks. Level k has the blocks of 2^k ranks. */
#include "daemon/plan/calls.h"

#include <errno.h>
#include <stdbool.h>
#include <stdlib.h>

struct block {
    uint32_t first;
    uint32_t middle; /* where its second half begins; @end if it has none */
    uint32_t end;
};

/* A call within a block. A level has one for each rank, and within a block the longest is first. */
struct entry {
    uint32_t owner;
    double whole;   /* seconds of the call on its owner alone */
    double seconds; /* likewise on this block */
    double halves;  /* least seconds for it and all shorter calls, if they are left to the halves */
    double best;    /* likewise, if this block may take some */
};

static double longer(double a, double b)
{
    return a > b ? a : b;
}

static double shorter(double a, double b)
{
    return a < b ? a : b;
}

static struct block block_at(const struct calls_input *input, uint32_t level, uint32_t first)
{
    const uint32_t count = input->rank_count;
    const uint32_t middle = first + (1U << level) / 2;
    const uint32_t end = first + (1U << level);

    return (struct block){first, middle < count ? middle : count, end < count ? end : count};
}

uint32_t calls_nodes(const struct calls_input *input, uint32_t first, uint32_t end)
{
    bool seen[SEQSYNC_NODES_MAX] = {false};
    uint32_t count = 0;

    for (uint32_t rank = first; rank < end; rank++) {
        count += !seen[input->rank_nodes[rank]];
        seen[input->rank_nodes[rank]] = true;
    }
    return count;
}

/* Among @peers ranks or nodes, each of which receives @rate bytes per second. */
static double traffic_seconds(const struct seqsync_call_cost *cost, uint32_t peers, uint64_t rate)
{
    if (peers <= 1) {
        return 0;
    }
    const double exchanged = (double)cost->exchanged_bytes * (peers - 1) / peers;
    return (exchanged + (double)cost->copied_bytes) / (double)rate;
}

double calls_traffic_seconds(const struct calls_input *input, const struct seqsync_call_cost *cost,
                             uint32_t ranks, uint32_t nodes)
{
    const double local = traffic_seconds(cost, ranks, input->rates.local_rate);
    const double remote = traffic_seconds(cost, nodes, input->rates.link_rate);

    return longer(local, remote);
}

double calls_whole_seconds(const struct calls_input *input, uint32_t owner)
{
    const struct seqsync_call_cost *cost = &input->costs[owner];

    return ((double)cost->flops + (double)cost->repeated_flops) / (double)input->rates.rank_rate;
}

/* No traffic is assumed to overlap with computation, so that in doubt a call stays whole. */
double calls_split_seconds(const struct calls_input *input, uint32_t owner, uint32_t ranks,
                           uint32_t nodes)
{
    const struct seqsync_call_cost *cost = &input->costs[owner];
    const double share = CALLS_SPLIT_FACTOR * (double)cost->flops / ranks;
    const double compute = (share + (double)cost->repeated_flops) / (double)input->rates.rank_rate;
    const double traffic = calls_traffic_seconds(input, cost, ranks, nodes);

    return compute + traffic + 1e-9 * (double)cost->overhead_ns;
}

/* Merges the entries of the block's halves, from the shortest call to the longest. */
static void block_solve(const struct calls_input *input, struct block block,
                        const struct entry *below, struct entry *entries)
{
    const uint32_t nodes = calls_nodes(input, block.first, block.end);
    uint32_t left = block.middle;
    uint32_t right = block.end;
    double halves = 0;
    double best = 0;

    for (uint32_t at = block.end; at > block.first; at--) {
        const bool from_left =
            right == block.middle ||
            (left > block.first && below[left - 1].whole < below[right - 1].whole);
        const struct entry *call = from_left ? &below[--left] : &below[--right];
        const double seconds =
            calls_split_seconds(input, call->owner, block.end - block.first, nodes);

        halves = longer(halves, call->best);
        best = shorter(halves, seconds + best);
        entries[at - 1] = (struct entry){call->owner, call->whole, seconds, halves, best};
    }
}

/* Gives the block calls until its halves can do the rest in @budget seconds. Returns what is left
 * of those. */
static double block_assign(struct block block, const struct entry *entries, double budget,
                           struct seqsync_call_group *groups)
{
    for (uint32_t at = block.first; at < block.end; at++) {
        const struct entry *call = &entries[at];
        struct seqsync_call_group *group = &groups[call->owner];

        if (group->rank_count > 1) {
            continue; /* a larger block has it */
        }
        if (call->halves <= longer(budget, call->best)) { /* the budget has rounding errors */
            break;
        }
        group->first_rank = block.first;
        group->rank_count = block.end - block.first;
        group->seconds = call->seconds;
        budget -= call->seconds;
    }
    return budget;
}

static void assign(const struct calls_input *input, const struct entry *entries, uint32_t top,
                   struct seqsync_call_group *groups)
{
    const size_t count = input->rank_count;
    const double step = CALLS_SLACK * entries[top * count].best;
    double budgets[SEQSYNC_RANKS_MAX] = {step}; /* by a block's first rank */

    for (uint32_t level = top; level > 0; level--) {
        for (uint32_t first = 0; first < count; first += 1U << level) {
            const struct block block = block_at(input, level, first);

            budgets[first] = block_assign(block, &entries[level * count], budgets[first], groups);
            if (block.middle < block.end) {
                budgets[block.middle] = budgets[first];
            }
        }
    }
}

int calls_plan(const struct calls_input *input, struct seqsync_call_group *ret)
{
    const size_t count = input->rank_count;
    uint32_t top = 0;

    while ((1U << top) < count) {
        top++;
    }
    struct entry *entries = calloc((top + 1) * count, sizeof(*entries));
    if (entries == NULL) {
        return -ENOMEM;
    }
    for (uint32_t rank = 0; rank < count; rank++) {
        const double whole = calls_whole_seconds(input, rank);

        entries[rank] = (struct entry){.owner = rank, .whole = whole, .best = whole};
        ret[rank] = (struct seqsync_call_group){
            .first_rank = rank, .rank_count = 1, .seconds = whole, .whole_seconds = whole};
    }
    for (uint32_t level = 1; level <= top; level++) {
        for (uint32_t first = 0; first < count; first += 1U << level) {
            block_solve(input, block_at(input, level, first), &entries[(level - 1) * count],
                        &entries[level * count]);
        }
    }
    const struct entry *longest = &entries[top * count];
    if (longest->best <= CALLS_STEP_SHARE * longest->whole) {
        assign(input, entries, top, ret);
    }
    free(entries);
    return 0;
}
