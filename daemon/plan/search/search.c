#include "daemon/plan/search/search.h"

#include <assert.h>
#include <string.h>

#include "daemon/base/err.h"
#include "daemon/base/sort.h"
#include "daemon/base/vec.h"

/* A token beyond a budget is worth this many rows, at least. */
#define OVER_ROWS 8

static int64_t share_of(int64_t total, uint64_t part, uint64_t whole)
{
    return (int64_t)((unsigned __int128)(uint64_t)total * part / whole);
}

/* Sequences by the work of their last query, most first; equal ones by length, then as given. */
static int order_sequences(struct search *search)
{
    const uint32_t count = search->sequence_count;
    struct sort_item *items = vec_new(count, sizeof(*items));
    struct sort_item *scratch = vec_new(count, sizeof(*scratch));

    if (items && scratch) {
        for (uint32_t s = 0; s < count; s++) {
            items[s] = (struct sort_item){.key = -search->profiles[s].tokens, .value = s};
        }
        sort_items(items, scratch, count);
        for (uint32_t s = 0; s < count; s++) {
            const struct profile *profile = &search->profiles[items[s].value];
            items[s].key = -profile_cost(profile, profile->tokens - 1, profile->tokens);
        }
        sort_items(items, scratch, count);
        for (uint32_t s = 0; s < count; s++) {
            search->by_work[s] = (uint32_t)items[s].value;
        }
    }
    const int r = items && scratch ? 0 : err_origin(-ENOMEM);
    free(items);
    free(scratch);
    return r;
}

static void order_ranks(struct search *search)
{
    uint32_t nodes[SEQSYNC_NODES_MAX], next = 0;
    const uint32_t node_count = search_order_nodes(search->input, nodes);

    for (uint32_t n = 0; n < node_count; n++) {
        for (uint32_t r = 0; r < search->rank_count; r++) {
            if (search->input->rank_nodes[r] == nodes[n]) {
                search->rank_order[next++] = r;
            }
        }
    }
}

static void share_out(struct search *search)
{
    const uint32_t *speeds = search->input->rank_speeds;
    uint64_t whole = 0;

    for (uint32_t r = 0; r < search->rank_count; r++) {
        whole += speeds ? speeds[r] : 1;
    }
    for (uint32_t r = 0; r < search->rank_count; r++) {
        const uint64_t part = speeds ? speeds[r] : 1;
        search->ranks[r].cost_share = share_of(search->cost, part, whole);
        search->ranks[r].token_share = share_of(search->tokens, part, whole);
    }
}

/* Makes the rectangles of all masks quick to look up. */
static int make_steps(struct search *search)
{
    uint64_t count = 0;

    for (uint32_t s = 0; s < search->sequence_count; s++) {
        for (uint32_t i = 0; i < search->profiles[s].sight_count; i++) {
            count += profile_steps_at_most(&search->profiles[s].sights[i].sight);
        }
    }
    if (count == 0) {
        return 0;
    }
    search->steps = vec_new(count, sizeof(*search->steps));
    if (!search->steps) {
        return err_origin(-ENOMEM);
    }
    struct profile_step *room = search->steps;
    for (uint32_t s = 0; s < search->sequence_count; s++) {
        for (uint32_t i = 0; i < search->profiles[s].sight_count; i++) {
            struct profile_sight *at = &search->profiles[s].sights[i];
            room += at->sight.rectangle_count > 0 ? profile_make_steps(at, room) : 0;
        }
    }
    return 0;
}

int search_init(struct search *ret, const struct plan_input *input)
{
    const uint32_t count = input->batch->sequence_count;

    memset(ret, 0, sizeof(*ret));
    ret->input = input;
    ret->sequence_count = count;
    ret->rank_count = input->rank_count;
    ret->slice_capacity = count + 8 * input->rank_count + 64;
    ret->profiles = vec_new(count, sizeof(*ret->profiles));
    ret->ranks = vec_new(input->rank_count, sizeof(*ret->ranks));
    ret->slices = vec_new(ret->slice_capacity, sizeof(*ret->slices));
    ret->firsts = vec_new(count, sizeof(*ret->firsts));
    ret->counts = vec_new(count, sizeof(*ret->counts));
    ret->by_work = vec_new(count, sizeof(*ret->by_work));
    ret->rank_order = vec_new(input->rank_count, sizeof(*ret->rank_order));
    if (!ret->profiles || !ret->ranks || !ret->slices || !ret->firsts || !ret->counts ||
        !ret->by_work || !ret->rank_order) {
        return err_origin(-ENOMEM);
    }
    ret->weights = weights_of(input);
    for (uint32_t s = 0; s < count; s++) {
        ret->profiles[s] = profile_of(input, &ret->weights, s);
    }
    if (make_steps(ret) < 0) {
        return err_origin(-ENOMEM);
    }
    int64_t longest = 0;
    for (uint32_t s = 0; s < count; s++) {
        const int64_t tokens = ret->profiles[s].tokens;
        ret->tokens += tokens;
        ret->cost += profile_cost(&ret->profiles[s], 0, tokens);
        longest = tokens > longest ? tokens : longest;
    }
    const int64_t mean = ret->tokens / ret->rank_count;
    ret->token_weight = ret->cost / ret->tokens > 0 ? ret->cost / ret->tokens : 1;
    ret->over_weight = OVER_ROWS * (1 + longest / (mean > 0 ? mean : 1));
    order_ranks(ret);
    share_out(ret);
    search_clear(ret);
    return err_trace(order_sequences(ret));
}

void search_deinit(struct search *search)
{
    free(search->profiles);
    free(search->steps);
    free(search->ranks);
    free(search->slices);
    free(search->firsts);
    free(search->counts);
    free(search->by_work);
    free(search->rank_order);
    memset(search, 0, sizeof(*search));
}

/* What ranks may hold if it is @load times their shares, within their memory. */
static int64_t limit_tokens(struct search *search, double load)
{
    const int64_t *tokens = search->input->rank_tokens;
    int64_t sum = 0;

    for (uint32_t r = 0; r < search->rank_count; r++) {
        struct search_rank *rank = &search->ranks[r];
        rank->token_most =
            (int64_t)((double)(rank->token_share > 0 ? rank->token_share : 1) * load);
        /* Shares are rounded down, and somebody has to hold what is left. */
        rank->token_most += rank->token_most < rank->token_share + 1;
        if (tokens && tokens[r] < rank->token_most) {
            rank->token_most = tokens[r];
        }
        sum += rank->token_most;
    }
    return sum;
}

void search_set_budgets(struct search *search, double load)
{
    const uint32_t permille = search->input->token_permille;
    double token_load = permille                            ? permille * 1e-3
                        : load > PLAN_TOKEN_PERMILLE * 1e-3 ? load
                                                            : PLAN_TOKEN_PERMILLE * 1e-3;

    for (uint32_t r = 0; r < search->rank_count; r++) {
        struct search_rank *rank = &search->ranks[r];
        rank->cost_most = (int64_t)((double)rank->cost_share * load);
    }
    /* Who has memory holds what others have no memory for. */
    while (limit_tokens(search, token_load) < search->tokens && token_load < 1e9) {
        token_load *= 1.1;
    }
}

void search_clear(struct search *search)
{
    search->slice_count = 0;
    search->free_slice = SLICE_NONE;
    for (uint32_t s = 0; s < search->sequence_count; s++) {
        search->firsts[s] = SLICE_NONE;
        search->counts[s] = 0;
    }
    for (uint32_t r = 0; r < search->rank_count; r++) {
        search->ranks[r].first_slice = SLICE_NONE;
        search->ranks[r].slice_count = 0;
        search->ranks[r].cost = 0;
        search->ranks[r].tokens = 0;
    }
}

static void rank_link(struct search *search, uint32_t at, uint32_t rank_index)
{
    struct slice *slice = &search->slices[at];
    struct search_rank *rank = &search->ranks[rank_index];

    slice->rank = rank_index;
    slice->rank_before = SLICE_NONE;
    slice->rank_after = rank->first_slice;
    if (rank->first_slice != SLICE_NONE) {
        search->slices[rank->first_slice].rank_before = at;
    }
    rank->first_slice = at;
    rank->slice_count++;
    rank->cost += slice->cost;
    rank->tokens += slice->end - slice->first;
}

static void rank_unlink(struct search *search, uint32_t at)
{
    struct slice *slice = &search->slices[at];
    struct search_rank *rank = &search->ranks[slice->rank];

    if (slice->rank_before != SLICE_NONE) {
        search->slices[slice->rank_before].rank_after = slice->rank_after;
    } else {
        rank->first_slice = slice->rank_after;
    }
    if (slice->rank_after != SLICE_NONE) {
        search->slices[slice->rank_after].rank_before = slice->rank_before;
    }
    rank->slice_count--;
    rank->cost -= slice->cost;
    rank->tokens -= slice->end - slice->first;
}

void search_resize(struct search *search, uint32_t at, int64_t first, int64_t end)
{
    struct slice *slice = &search->slices[at];
    struct search_rank *rank = &search->ranks[slice->rank];
    const int64_t cost = profile_cost(&search->profiles[slice->sequence], first, end);

    rank->cost += cost - slice->cost;
    rank->tokens += (end - first) - (slice->end - slice->first);
    slice->first = first;
    slice->end = end;
    slice->cost = cost;
}

void search_move(struct search *search, uint32_t slice, uint32_t rank)
{
    rank_unlink(search, slice);
    rank_link(search, slice, rank);
}

void search_remove(struct search *search, uint32_t at)
{
    struct slice *slice = &search->slices[at];

    rank_unlink(search, at);
    if (slice->before != SLICE_NONE) {
        search->slices[slice->before].after = slice->after;
    } else {
        search->firsts[slice->sequence] = slice->after;
    }
    if (slice->after != SLICE_NONE) {
        search->slices[slice->after].before = slice->before;
    }
    search->counts[slice->sequence]--;
    slice->sequence = SLICE_NONE;
    slice->after = search->free_slice;
    search->free_slice = at;
}

/* True, with @at and the one behind it become one, if they are of one rank and touch. */
static bool join_after(struct search *search, uint32_t at)
{
    const uint32_t next = search->slices[at].after;

    if (next == SLICE_NONE || search->slices[next].rank != search->slices[at].rank ||
        search->slices[next].first != search->slices[at].end) {
        return false;
    }
    const int64_t end = search->slices[next].end;
    search_remove(search, next);
    search_resize(search, at, search->slices[at].first, end);
    return true;
}

void search_join(struct search *search, uint32_t at)
{
    const uint32_t before = search->slices[at].before;

    (void)join_after(search, at);
    if (before != SLICE_NONE) {
        (void)join_after(search, before);
    }
}

uint32_t search_add(struct search *search, uint32_t sequence, int64_t first, int64_t end,
                    uint32_t rank, uint32_t before)
{
    uint32_t at = search->free_slice;

    if (at != SLICE_NONE) {
        search->free_slice = search->slices[at].after;
    } else if (search->slice_count < search->slice_capacity) {
        at = search->slice_count++;
    } else {
        return SLICE_NONE;
    }
    const uint32_t after =
        before != SLICE_NONE ? search->slices[before].after : search->firsts[sequence];
    search->slices[at] =
        (struct slice){.first = first,
                       .end = end,
                       .cost = profile_cost(&search->profiles[sequence], first, end),
                       .sequence = sequence,
                       .before = before,
                       .after = after};
    if (before != SLICE_NONE) {
        search->slices[before].after = at;
    } else {
        search->firsts[sequence] = at;
    }
    if (after != SLICE_NONE) {
        search->slices[after].before = at;
    }
    search->counts[sequence]++;
    rank_link(search, at, rank);
    return at;
}

/* Slices of one sequence on one rank that are looked at together; more are judged in groups. */
#define GROUP_MAX 8

/* Puts @slice among the @count ascending runs of @group. */
static void add_run(struct span *group, uint32_t count, const struct slice *slice)
{
    for (; count > 0 && group[count - 1].first > slice->first; count--) {
        group[count] = group[count - 1];
    }
    group[count] = (struct span){.first = slice->first, .end = slice->end};
}

/* Rows that a group of runs reads and does not hold itself, in one layer. */
static int64_t sight_rows(const struct profile_sight *sight, const struct span *group,
                          uint32_t count)
{
    int64_t rows = 0, end = 0;

    /* Key ranges ascend with the queries, at both ends, so that their union grows by the end. Of
     * rectangles this is a guess. */
    for (uint32_t i = 0; i < count; i++) {
        const struct span keys = profile_keys(sight, group[i].first, group[i].end);
        const int64_t first = keys.first > end ? keys.first : end;
        rows += keys.end > first ? keys.end - first : 0;
        end = keys.end > end ? keys.end : end;
        rows -= group[i].end - group[i].first;
    }
    return rows > 0 ? rows : 0;
}

static int64_t group_rows(const struct search *search, const struct profile *profile,
                          const struct span *group, uint32_t count)
{
    int64_t rows = 0;

    for (uint32_t i = 0; i < profile->sight_count; i++) {
        rows += profile->sights[i].weight * sight_rows(&profile->sights[i], group, count);
    }
    return profile->sight_count > 1 ? rows / search->weights.layers : rows;
}

/* Frames that are spread change places for temporal layers: to one such layer and back, the hidden
 * state of a token is as much as its keys and values are. */
static int64_t temporal_rows(const struct profile *profile, int64_t held)
{
    const struct seqsync_mask_shape *shape = &profile->sights[0].sight.shape;

    return shape->mask == SEQSYNC_MASK_SPATIAL && shape->block_tokens < profile->tokens
               ? held * (profile->tokens - held) / profile->tokens
               : 0;
}

int64_t search_rows(const struct search *search, uint32_t rank, uint32_t sequence)
{
    const struct profile *profile = &search->profiles[sequence];
    struct span group[GROUP_MAX];
    /* They are in both lists: the shorter one is looked through. */
    const bool is_by_rank = search->ranks[rank].slice_count < search->counts[sequence];
    uint32_t at = is_by_rank ? search->ranks[rank].first_slice : search->firsts[sequence];
    uint32_t count = 0, slices = 0;
    int64_t rows = 0, held = 0;

    while (at != SLICE_NONE) {
        const struct slice *slice = &search->slices[at];
        at = is_by_rank ? slice->rank_after : slice->after;
        if (slice->sequence != sequence || slice->rank != rank) {
            continue;
        }
        add_run(group, count++, slice);
        slices++;
        held += slice->end - slice->first;
        if (count == GROUP_MAX) {
            rows += group_rows(search, profile, group, count);
            count = 0;
        }
    }
    if (slices == 0) {
        return 0;
    }
    rows += group_rows(search, profile, group, count);
    return rows + temporal_rows(profile, held) + SEARCH_SLICE_ROWS * (int64_t)slices;
}

int64_t search_over(const struct search *search, uint32_t rank_index, int64_t cost, int64_t tokens)
{
    const struct search_rank *rank = &search->ranks[rank_index];
    int64_t over = 0;

    cost += rank->cost - rank->cost_most;
    tokens += rank->tokens - rank->token_most;
    if (cost > 0) {
        over += (cost - 1) / search->token_weight + 1;
    }
    if (tokens > 0) {
        over += tokens;
    }
    return over;
}
