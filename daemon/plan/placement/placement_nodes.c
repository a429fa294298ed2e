/* Whole sequences for nodes, whose ranks share them: where links are slow, what is cut within a
 * node costs nothing. */
#include <assert.h>
#include <math.h>
#include <string.h>

#include "daemon/base/err.h"
#include "daemon/base/sort.h"
#include "daemon/base/vec.h"
#include "daemon/plan/model/profile.h"
#include "daemon/plan/placement/placement.h"

/* By how much ranks may compute more than their shares of what their node does. */
#define LOAD_LEAST 1e-3
#define LOAD_MOST 1e6
#define LOAD_STEP 8
#define LOADS_BETWEEN 4

/* By how much a node may have more than its load, if nothing is cut for that. */
#define WHOLE_MORE 1.01

/* Halvings of the time in which all compute their shares. */
#define SHARE_ROUNDS 30

/* Queries [first, end) of a sequence. */
struct part {
    int64_t first;
    int64_t end;
    uint32_t sequence;
    uint32_t owner; /* a node; of a piece, a rank */
};

struct node {
    int64_t room; /* tokens that its ranks have memory for and do not hold yet */
    double cost;
    double cost_most; /* before sequences are cut */
    double speed;     /* of its ranks together */
    double share;     /* of the batch: what they do while all compute, as far as they have memory */
    uint32_t first_rank;
};

#define RANK_NONE UINT32_MAX
#define NODE_NONE UINT32_MAX

struct dealer {
    const struct plan_input *input;
    struct profile *profiles; /* [sequence_count] */
    double tokens;            /* of the batch */
    double speed;             /* of all ranks */
    double load;              /* see placement.h */
    uint32_t node_count;      /* 1: all ranks are taken for those of one */
    struct node *nodes;
    uint32_t *next_rank; /* [rank_count]: of the same node */
    struct part *parts;  /* in no order; a sequence is cut only where no node may have it, and fills
                            one then */
    struct part *pieces;
    uint32_t part_count;
    uint32_t part_capacity;
    uint32_t piece_count;
    uint32_t piece_capacity;
};

static int64_t cost_of(const struct dealer *dealer, const struct part *part)
{
    return profile_cost(&dealer->profiles[part->sequence], part->first, part->end);
}

static uint32_t node_of(const struct dealer *dealer, uint32_t rank)
{
    return dealer->node_count > 1 ? dealer->input->rank_nodes[rank] : 0;
}

static double speed_of(const struct dealer *dealer, uint32_t rank)
{
    return dealer->input->rank_speeds ? dealer->input->rank_speeds[rank] : 1;
}

/* Tokens: by its memory, or else by what the input lets ranks hold of their shares. */
static int64_t room_of(const struct dealer *dealer, uint32_t rank)
{
    const struct plan_input *input = dealer->input;
    const uint32_t permille = input->token_permille ? input->token_permille : PLAN_TOKEN_PERMILLE;

    if (input->rank_tokens) {
        return input->rank_tokens[rank];
    }
    return dealer->load > 0 && input->token_permille == 0
               ? (int64_t)dealer->tokens
               : 1 + (int64_t)(dealer->tokens * speed_of(dealer, rank) / dealer->speed * permille *
                               1e-3);
}

/* Nodes may do @load times their shares. */
static void limit_nodes(struct dealer *dealer, double load)
{
    for (uint32_t n = 0; n < dealer->node_count; n++) {
        dealer->nodes[n].cost_most =
            load > 0 && load < INFINITY ? load * dealer->nodes[n].share : INFINITY;
    }
}

/* The node that is done first with @cost more, of those that may have it and have room for @tokens;
 * NODE_NONE if there is none. */
static uint32_t pick_node(const struct dealer *dealer, double cost, int64_t tokens)
{
    const struct node *nodes = dealer->nodes;
    uint32_t best = NODE_NONE;

    for (uint32_t n = 0; n < dealer->node_count; n++) {
        const bool fits =
            nodes[n].room >= tokens && nodes[n].cost + cost <= nodes[n].cost_most * WHOLE_MORE;
        if (fits && (best == NODE_NONE || (nodes[n].cost + cost) * nodes[best].share <
                                              (nodes[best].cost + cost) * nodes[n].share)) {
            best = n;
        }
    }
    return best;
}

/* How many of the last queries of @part @node may have. */
static int64_t count_fitting(const struct dealer *dealer, const struct node *node,
                             const struct part *part)
{
    const int64_t tokens = part->end - part->first;
    const int64_t most = node->room < tokens ? node->room : tokens;
    const double cost = node->cost_most - node->cost;

    return cost > 0 ? profile_fit_high(&dealer->profiles[part->sequence], part->end - most,
                                       part->end, cost < 0x1p62 ? (int64_t)cost : INT64_MAX)
                    : 0;
}

/* Fills the node that may have most of the end of @part, which fits into none, and returns how much
 * that is. */
static int64_t fill_node(struct dealer *dealer, const struct part *part, uint32_t *ret_node)
{
    int64_t best = 0;

    for (uint32_t n = 0; n < dealer->node_count; n++) {
        const int64_t count = count_fitting(dealer, &dealer->nodes[n], part);
        if (count > best) {
            best = count;
            *ret_node = n;
        }
    }
    if (best > 0) {
        dealer->nodes[*ret_node].cost_most = 0;
    }
    return best;
}

static void deal_part(struct dealer *dealer, struct part part)
{
    while (part.first < part.end) {
        struct part taken = part;
        taken.owner = pick_node(dealer, (double)cost_of(dealer, &part), part.end - part.first);
        if (taken.owner == NODE_NONE) {
            taken.first = part.end - fill_node(dealer, &part, &taken.owner);
        }
        if (taken.first == part.end) {
            /* All have what they may: the rest goes where there is memory. */
            limit_nodes(dealer, INFINITY);
            continue;
        }
        struct node *node = &dealer->nodes[taken.owner];
        node->room -= taken.end - taken.first;
        node->cost += (double)cost_of(dealer, &taken);
        assert(dealer->part_count < dealer->part_capacity);
        dealer->parts[dealer->part_count++] = taken;
        part.end = taken.first;
    }
}

/* Gives ranks of @node as much as they may compute if it is @load times their shares; who is last
 * gets what is left. False if somebody has no memory for that. */
static bool share_node(struct dealer *dealer, uint32_t node, const struct part *parts,
                       uint32_t count, double load)
{
    const struct node *of = &dealer->nodes[node];
    uint32_t at = 0;
    int64_t first = count > 0 ? parts[0].first : 0;

    for (uint32_t r = of->first_rank; r != RANK_NONE && at < count; r = dealer->next_rank[r]) {
        double cost = of->cost * speed_of(dealer, r) / of->speed * load;
        int64_t room = room_of(dealer, r);
        while (at < count && room > 0) {
            const struct part *part = &parts[at];
            const struct profile *profile = &dealer->profiles[part->sequence];
            const int64_t most = part->end - first < room ? part->end - first : room;
            const int64_t taken = profile_fit_low(profile, first, first + most,
                                                  cost < 0x1p62 ? (int64_t)cost : INT64_MAX);
            if (taken == 0) {
                break;
            }
            assert(dealer->piece_count < dealer->piece_capacity);
            dealer->pieces[dealer->piece_count++] = (struct part){
                .first = first, .end = first + taken, .sequence = part->sequence, .owner = r};
            cost -= (double)profile_cost(profile, first, first + taken);
            room -= taken;
            first += taken;
            if (first < part->end) {
                /* The rank is full. What is left of @cost may be rounding, and do for one more. */
                break;
            }
            at++;
            first = at < count ? parts[at].first : 0;
        }
    }
    return at == count;
}

/* As evenly as memory lets it be: the least load is looked for in steps, and then between two. */
static void share_evenly(struct dealer *dealer, uint32_t node, const struct part *parts,
                         uint32_t count)
{
    const uint32_t before = dealer->piece_count;
    double low = 0, high = LOAD_LEAST;

    while (!share_node(dealer, node, parts, count, 1 + high)) {
        dealer->piece_count = before;
        low = high;
        high = high < LOAD_MOST ? high * LOAD_STEP : INFINITY;
    }
    for (uint32_t i = 0; i < LOADS_BETWEEN && low > 0 && high < INFINITY; i++) {
        const double middle = sqrt(low * high);
        dealer->piece_count = before;
        if (share_node(dealer, node, parts, count, 1 + middle)) {
            high = middle;
        } else {
            low = middle;
        }
    }
    if (low > 0) {
        dealer->piece_count = before;
        (void)share_node(dealer, node, parts, count, 1 + high);
    }
}

/* @parts are sorted by node. */
static void share_nodes(struct dealer *dealer, const struct part *parts)
{
    uint32_t end = 0;

    for (uint32_t first = 0; first < dealer->part_count; first = end) {
        const uint32_t node = parts[first].owner;
        while (end < dealer->part_count && parts[end].owner == node) {
            end++;
        }
        share_evenly(dealer, node, parts + first, end - first);
    }
}

/* Room for sorting, and for what is sorted. */
struct sorter {
    struct sort_item *items;
    struct sort_item *scratch;
    struct part *parts;
};

static void sort_parts(struct sorter *sorter, const struct part *parts, uint32_t count)
{
    sort_items(sorter->items, sorter->scratch, count);
    for (uint32_t i = 0; i < count; i++) {
        sorter->parts[i] = parts[sorter->items[i].value];
    }
}

/* What a rank does in @seconds, if a token costs @token_cost. */
static double done_in(const struct dealer *dealer, uint32_t rank, double seconds, double token_cost)
{
    const double work = speed_of(dealer, rank) * seconds;
    const double most = (double)room_of(dealer, rank) * token_cost;

    return work < most ? work : most;
}

/* Who has little memory does less than he could, and others more. @cost: of the batch. */
static void share_batch(struct dealer *dealer, double cost)
{
    const struct plan_input *input = dealer->input;
    double low = 0, high = cost;

    for (uint32_t i = 0; i < SHARE_ROUNDS; i++) {
        const double middle = low + (high - low) / 2;
        double done = 0;
        for (uint32_t r = 0; r < input->rank_count; r++) {
            done += done_in(dealer, r, middle, cost / dealer->tokens);
        }
        low = done < cost ? middle : low;
        high = done < cost ? high : middle;
    }
    for (uint32_t r = 0; r < input->rank_count; r++) {
        dealer->nodes[node_of(dealer, r)].share += done_in(dealer, r, high, cost / dealer->tokens);
    }
}

/* Whole sequences, the costliest first. */
static void deal(struct dealer *dealer, struct sorter *sorter)
{
    const uint32_t count = dealer->input->batch->sequence_count;
    double cost = 0;

    for (uint32_t s = 0; s < count; s++) {
        const struct part part = {.end = dealer->input->batch->sequences[s].tokens, .sequence = s};
        sorter->items[s] = (struct sort_item){.key = -cost_of(dealer, &part), .value = s};
        cost -= (double)sorter->items[s].key;
    }
    share_batch(dealer, cost);
    limit_nodes(dealer, dealer->load);
    sort_items(sorter->items, sorter->scratch, count);
    for (uint32_t i = 0; i < count; i++) {
        const uint32_t s = (uint32_t)sorter->items[i].value;
        deal_part(dealer,
                  (struct part){.end = dealer->input->batch->sequences[s].tokens, .sequence = s});
    }
    for (uint32_t i = 0; i < dealer->part_count; i++) {
        const struct part *part = &dealer->parts[i];
        sorter->items[i] =
            (struct sort_item){.key = (int64_t)part->owner << 32 | part->sequence, .value = i};
    }
    sort_parts(sorter, dealer->parts, dealer->part_count);
}

static int push_pieces(struct placement *placement, const struct dealer *dealer,
                       struct sorter *sorter, const int64_t *offsets)
{
    const uint32_t count = dealer->input->batch->sequence_count;
    uint32_t next = 0;
    int r = 0;

    for (uint32_t i = 0; i < dealer->piece_count; i++) {
        const struct part *piece = &dealer->pieces[i];
        sorter->items[i] =
            (struct sort_item){.key = offsets[piece->sequence] + piece->first, .value = i};
    }
    sort_parts(sorter, dealer->pieces, dealer->piece_count);
    for (uint32_t s = 0; r == 0 && s < count; s++) {
        placement->sequence_first[s] = placement->piece_count;
        for (; r == 0 && next < dealer->piece_count && sorter->parts[next].sequence == s; next++) {
            const struct part *piece = &sorter->parts[next];
            r = placement_push(placement, offsets[s] + piece->first, piece->end - piece->first, s,
                               piece->owner);
        }
    }
    placement->sequence_first[count] = placement->piece_count;
    return err_trace(r);
}

static void know_nodes(struct dealer *dealer)
{
    const struct plan_input *input = dealer->input;

    for (uint32_t s = 0; s < input->batch->sequence_count; s++) {
        dealer->tokens += (double)input->batch->sequences[s].tokens;
    }
    for (uint32_t r = 0; r < input->rank_count; r++) {
        dealer->speed += speed_of(dealer, r);
    }
    for (uint32_t n = 0; n < dealer->node_count; n++) {
        dealer->nodes[n].first_rank = RANK_NONE;
    }
    for (uint32_t r = input->rank_count; r-- > 0;) {
        struct node *node = &dealer->nodes[node_of(dealer, r)];
        node->room += room_of(dealer, r);
        node->speed += speed_of(dealer, r);
        dealer->next_rank[r] = node->first_rank;
        node->first_rank = r;
    }
}

int placement_by_nodes(struct placement *placement, const struct plan_input *input,
                       const int64_t *offsets, uint32_t node_count, double load)
{
    /* A sequence that is cut fills a node, with work or with tokens, and a piece that ends before
     * its part does, a rank. */
    const uint32_t parts = input->batch->sequence_count + 2 * node_count;
    const uint32_t pieces = parts + input->rank_count;
    struct dealer dealer = {.input = input,
                            .load = load,
                            .profiles =
                                vec_new(input->batch->sequence_count, sizeof(*dealer.profiles)),
                            .node_count = node_count,
                            .nodes = vec_new(node_count, sizeof(*dealer.nodes)),
                            .next_rank = vec_new(input->rank_count, sizeof(*dealer.next_rank)),
                            .parts = vec_new(parts, sizeof(*dealer.parts)),
                            .pieces = vec_new(pieces, sizeof(*dealer.pieces)),
                            .part_capacity = parts,
                            .piece_capacity = pieces};
    struct sorter sorter = {.items = vec_new(pieces, sizeof(*sorter.items)),
                            .scratch = vec_new(pieces, sizeof(*sorter.scratch)),
                            .parts = vec_new(pieces, sizeof(*sorter.parts))};
    const struct weights weights = weights_of(input);
    int r = dealer.profiles && dealer.nodes && dealer.next_rank && dealer.parts && dealer.pieces &&
                    sorter.items && sorter.scratch && sorter.parts
                ? 0
                : err_origin(-ENOMEM);

    for (uint32_t s = 0; r == 0 && s < input->batch->sequence_count; s++) {
        dealer.profiles[s] = profile_of(input, &weights, s);
    }
    if (r == 0) {
        know_nodes(&dealer);
        deal(&dealer, &sorter);
        share_nodes(&dealer, sorter.parts);
        r = push_pieces(placement, &dealer, &sorter, offsets);
    }
    free(dealer.profiles);
    free(dealer.nodes);
    free(dealer.next_rank);
    free(dealer.parts);
    free(dealer.pieces);
    free(sorter.items);
    free(sorter.scratch);
    free(sorter.parts);
    return err_trace(r);
}
