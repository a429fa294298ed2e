/* Searches with work that may be more or less uneven, for the shortest step. */
#include "daemon/base/err.h"
#include "daemon/plan/bracket.h"
#include "daemon/plan/choice.h"
#include "daemon/plan/search/search.h"

/* Moves for each slice, and in all, where the input does not say how many. A move looks at all
 * slices of a rank or two: where they have more than some, there are fewer moves. */
#define MOVES_PER_SLICE 40
#define MOVES_MOST 20000
#define SLICES_OF_RANK 8

/* Many moves are used to start anew rather than to go on, and the best end counts. */
#define MOVES_PER_START 100000
#define STARTS_MOST 8

/* Loads that are tried: so many that it takes some milliseconds. */
#define LOAD_EASY 1.03
#define LOADS_MOST 8
#define LOADS_SLICES 1500
#define LOADS_REFINED 2

static uint64_t moves_of(const struct search *search)
{
    const uint64_t moves = MOVES_PER_SLICE * (uint64_t)search->slice_count;

    if (search->input->moves > 0) {
        return search->input->moves;
    }
    const uint64_t slices_of_rank = search->slice_count / search->rank_count;
    const uint64_t most =
        slices_of_rank > SLICES_OF_RANK ? MOVES_MOST * SLICES_OF_RANK / slices_of_rank : MOVES_MOST;
    /* What they leave beyond budgets takes as much work to repair. */
    const uint64_t left = *search->work > 0 ? (uint64_t)*search->work / 2 / SEARCH_MOVE_WORK : 0;
    const uint64_t least = moves < most ? moves : most;
    return least < left ? least : left;
}

/* 1 if what @search has is the best so far, 0, -ENOMEM. */
static int offer(struct search *search, struct choice *choice)
{
    struct placement cut;

    int r = placement_open(&cut, search->sequence_count);
    for (uint32_t s = 0; r == 0 && s < search->sequence_count; s++) {
        cut.sequence_first[s] = cut.piece_count;
        for (uint32_t at = search->firsts[s]; r == 0 && at != SLICE_NONE;
             at = search->slices[at].after) {
            const struct slice *slice = &search->slices[at];
            r = placement_push(&cut, choice->offsets[s] + slice->first, slice->end - slice->first,
                               s, slice->rank);
        }
    }
    if (r == 0) {
        cut.sequence_first[search->sequence_count] = cut.piece_count;
        r = choice_offer(choice, &cut);
    }
    placement_deinit(&cut);
    return err_trace(r);
}

/* 0, -ENOMEM. */
static int build(struct search *search, double load)
{
    search_set_budgets(search, load);
    int r = search_build(search);
    if (r == 0) {
        search_repair(search);
        search_align(search);
    }
    return err_trace(r);
}

static uint32_t loads_of(const struct search *search)
{
    const uint32_t loads = 1 + LOADS_SLICES / (search->sequence_count + 3 * search->rank_count);

    return loads < LOADS_MOST ? loads : LOADS_MOST;
}

/* As even as can be; but where only one load is tried, on many ranks, one that is easily had: a
 * share is not many of the costliest queries then. */
static double first_load(const struct search *search)
{
    const struct profile *profile = &search->profiles[search->by_work[0]];
    const double query = (double)profile_cost(profile, profile->tokens - 1, profile->tokens);

    const double easy = 1 + 4 * query * search->rank_count / (double)search->cost;

    if (loads_of(search) > 1) {
        return BRACKET_LEAST;
    }
    return easy > LOAD_EASY ? easy : LOAD_EASY;
}

/* Where nothing is faster, less may be read: the first time from where the search is. */
static int refine(struct search *search, struct choice *choice)
{
    uint64_t starts = 1;
    int r = 0;

    for (uint64_t start = 1; r >= 0 && start <= starts; start++) {
        r = start > 1 ? build(search, first_load(search)) : 0;
        if (r < 0) {
            break;
        }
        const uint64_t moves = moves_of(search);
        starts = moves / MOVES_PER_START < STARTS_MOST ? moves / MOVES_PER_START : STARTS_MOST;
        search_refine(search, starts > 1 ? moves / starts : moves, start);
        search_align(search);
        r = offer(search, choice);
    }
    return err_trace(r < 0 ? r : 0);
}

/* Builds only; gives the best load. */
static int find_load(struct search *search, struct choice *choice, double *ret)
{
    struct bracket bracket = bracket_of_all();
    const uint32_t loads = loads_of(search);
    double load = first_load(search);
    int r = 0;

    *ret = load;
    if (loads == 1) {
        return err_trace(build(search, load)); /* it is offered when it is refined */
    }
    for (uint32_t i = 0; r >= 0 && i < loads; i++) {
        const int64_t before = choice->work;
        r = build(search, load);
        r = r == 0 ? offer(search, choice) : r;
        *ret = r > 0 ? load : *ret;
        /* The next one takes about as much; and so does refining. */
        if (r < 0 || choice_is_settled(choice) || choice->work < 2 * (before - choice->work)) {
            break;
        }
        bracket_narrow(&bracket, choice, load);
        if (bracket_is_narrow(&bracket)) {
            break;
        }
        load = bracket_middle(&bracket);
    }
    return err_trace(r < 0 ? r : 0);
}

/* What is refined reads less, so that work may be more even again. */
static int refine_loads(struct search *search, struct choice *choice, double load)
{
    struct bracket bracket = bracket_of_all();
    int r = 0;

    for (uint32_t i = 0;
         r >= 0 && i < LOADS_REFINED && choice->work > 0 && !choice_is_settled(choice); i++) {
        r = build(search, load);
        if (r == 0) {
            search_refine(search, moves_of(search) / LOADS_REFINED, i + 1);
            search_align(search);
            r = offer(search, choice);
        }
        if (r >= 0) {
            bracket_narrow(&bracket, choice, load);
            load = bracket_middle(&bracket);
        }
    }
    return err_trace(r < 0 ? r : 0);
}

/*
 * How uneven work may be: the more it is, the less is read from others, and a step is as long as
 * the longer of the two takes. So the best load is where they meet, which is found by halving.
 */
int search_run(struct search *search, struct choice *choice)
{
    double load;

    int r = find_load(search, choice, &load);
    if (r == 0) {
        r = choice_is_settled(choice) || loads_of(search) == 1 ? refine(search, choice)
                                                               : refine_loads(search, choice, load);
    }
    if (r == 0 && choice->price.lacking > 0) {
        search_build_within_memory(search);
        r = offer(search, choice);
    }
    return err_trace(r < 0 ? r : 0);
}
