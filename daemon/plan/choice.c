#include "daemon/plan/choice.h"

#include <string.h>

#include "daemon/base/err.h"
#include "daemon/base/vec.h"
#include "daemon/plan/cost/cost.h"
#include "daemon/plan/model/geometry.h"
#include "daemon/plan/planner.h"
#include "daemon/plan/search/search.h"

/* Pieces that a zigzag cut may have, for each rank, to be worth a look: with more, sequences are so
 * many that others are mostly as even, and read less. */
#define ZIGZAG_PIECES 24
#define ZIGZAG_PIECES_OF_LONG 128 /* where others are not: the step is longer than it need be */
#define STEP_LONG 1.1             /* by the least that it can take */
#define ZIGZAG_PIECES_OF_NODE 48  /* worth more: they cost no traffic between nodes */
#define ZIGZAG_PIECES_OF_4 128    /* groups of four cut short sequences into few */

/* Work, see choice.h: at least; else for each sequence and each rank; of a price, for each piece.
 * And runs of rows that may go to another node, which are told in one look. */
#define WORK_LEAST 100000
#define WORK_PER_SEQUENCE 50
#define WORK_PER_RANK 800
#define PRICE_WORK 16
#define RUNS_OF_LOOK 4

/* How much of it goes to the choice that would be made if links were alike. */
#define BLIND_PART 2

/* All that may be done for @input. */
static int64_t work_of(const struct plan_input *input)
{
    const int64_t work = WORK_PER_SEQUENCE * (int64_t)input->batch->sequence_count +
                         WORK_PER_RANK * (int64_t)input->rank_count;

    return (work > WORK_LEAST ? work : WORK_LEAST) + SEARCH_MOVE_WORK * (int64_t)input->moves;
}

static int choice_init(struct choice *ret, const struct plan_input *input, int64_t work)
{
    const struct seqsync_batch *batch = input->batch;

    *ret = (struct choice){.input = input,
                           .work = work,
                           .offsets =
                               vec_new((size_t)batch->sequence_count + 1, sizeof(*ret->offsets))};
    if (!ret->offsets) {
        return err_origin(-ENOMEM);
    }
    for (uint32_t s = 0; s < batch->sequence_count; s++) {
        ret->offsets[s + 1] = ret->offsets[s] + batch->sequences[s].tokens;
    }
    return 0;
}

static void choice_deinit(struct choice *choice)
{
    free(choice->offsets);
    placement_deinit(&choice->best);
}

/* ---- prices ---- */

/* No fewer than the tiles of a plan with this cut. */
static int64_t count_tiles(const struct choice *choice, const struct placement *cut)
{
    int64_t tiles = 0;

    for (uint32_t s = 0; s < choice->input->batch->sequence_count; s++) {
        const int64_t pieces = cut->sequence_first[s + 1] - cut->sequence_first[s];
        for (uint32_t space = 0; space < SEQSYNC_SPACES_N; space++) {
            if (geometry_has(choice->input->batch, space)) {
                /* The context is cut into as many pieces. */
                const struct sight sight = geometry_sight(choice->input->batch, space, s);
                tiles += geometry_tiles(&sight, pieces, pieces);
            }
        }
    }
    return tiles;
}

/* What ranks hold beyond their memory and their shares. */
static void price_tokens(const struct choice *choice, const struct cost_rank *ranks,
                         struct choice_price *ret)
{
    const struct plan_input *input = choice->input;
    const uint32_t permille = input->token_permille ? input->token_permille : PLAN_TOKEN_PERMILLE;
    const double total = (double)choice->offsets[input->batch->sequence_count];
    double speed = 0;

    for (uint32_t r = 0; r < input->rank_count; r++) {
        speed += 1 / cost_slowness(input, r);
    }
    for (uint32_t r = 0; r < input->rank_count; r++) {
        const double share = total / cost_slowness(input, r) / speed;
        const int64_t most = 1 + (int64_t)(share * permille * 1e-3), has = ranks[r].tokens;
        ret->excess += has > most ? has - most : 0;
        if (input->rank_tokens && has > input->rank_tokens[r]) {
            ret->lacking += has - input->rank_tokens[r];
        }
    }
}

static bool has_links(const struct plan_input *input)
{
    return input->node_count > 1 && input->model &&
           (input->model->bandwidth > 0 || input->model->bandwidths);
}

static int price_cut(struct choice *choice, const struct placement *cut, struct choice_price *ret)
{
    struct cost_rank *ranks = vec_new(choice->input->rank_count, sizeof(*ranks));
    struct plan *draft = NULL;
    struct cost cost;

    int r = ranks ? plan_draft(choice->input, cut, &draft) : err_origin(-ENOMEM);
    if (r == 0) {
        r = cost_plan(draft, choice->input, ranks, &cost);
    }
    if (r == 0) {
        *ret = (struct choice_price){.seconds = cost.step_seconds,
                                     .rows = SEARCH_SLICE_ROWS * (int64_t)cut->piece_count};
        choice->bound = cost.lower_bound_seconds;
        for (uint32_t i = 0; i < choice->input->rank_count; i++) {
            ret->rows += ranks[i].rows_in;
            ret->sent += has_links(choice->input) ? ranks[i].bytes_out : 0;
        }
        price_tokens(choice, ranks, ret);
    }
    plan_free(draft);
    free(ranks);
    return err_trace(r);
}

/* ---- the best ---- */

static bool is_short(double seconds, double shortest)
{
    return seconds <= shortest * (1 + PLAN_STEP_PERMILLE * 1e-3);
}

bool choice_is_settled(const struct choice *choice)
{
    return choice->price.lacking == 0 && choice->price.excess == 0 &&
           is_short(choice->price.seconds, choice->bound);
}

/* Whether @a is better than the best, if the shortest step takes @shortest. */
static bool is_better(const struct choice_price *a, const struct choice_price *best,
                      double shortest, bool keeps_nodes)
{
    if (a->lacking != best->lacking) {
        return a->lacking < best->lacking;
    }
    if (keeps_nodes && (a->sent == 0) != (best->sent == 0) &&
        (a->sent == 0 ? a : best)->seconds < PLAN_KEEP_NODES * shortest) {
        return a->sent == 0;
    }
    if (!is_short(a->seconds, shortest) || !is_short(best->seconds, shortest)) {
        return a->seconds < best->seconds;
    }
    if (a->excess != best->excess || a->sent != best->sent) {
        return a->excess != best->excess ? a->excess < best->excess : a->sent < best->sent;
    }
    return a->rows < best->rows;
}

/* What it takes to price @cut. */
static int64_t price_work(const struct choice *choice, const struct placement *cut)
{
    const int64_t nodes = choice->input->node_count;
    int64_t work = PRICE_WORK * (int64_t)cut->piece_count;

    for (uint32_t s = 0; s < choice->input->batch->sequence_count; s++) {
        const int64_t pieces = cut->sequence_first[s + 1] - cut->sequence_first[s];
        work += pieces > 1 ? pieces * (pieces < nodes ? pieces : nodes) / RUNS_OF_LOOK : 0;
    }
    return work;
}

int choice_offer(struct choice *choice, struct placement *cut)
{
    const bool is_first = choice->best.piece_count == 0;
    struct choice_price price = {0};

    if (!is_first && count_tiles(choice, cut) > PLAN_TILES_MAX) {
        return 0;
    }
    choice->work -= price_work(choice, cut);
    int r = price_cut(choice, cut, &price);
    if (r < 0) {
        return err_trace(r);
    }
    choice->offered = price.seconds;
    if (is_first || price.lacking < choice->price.lacking ||
        (price.lacking == choice->price.lacking && price.seconds < choice->shortest)) {
        choice->shortest = price.seconds;
    }
    if (!is_first &&
        !is_better(&price, &choice->price, choice->shortest, choice->input->keeps_nodes)) {
        return 0;
    }
    const struct placement before = choice->best;
    choice->best = *cut;
    choice->price = price;
    *cut = before;
    return 1;
}

/* ---- what comes into question ---- */

/* Offers @cut if it could be made, as @r says, and closes it. */
static int offer_made(struct choice *choice, struct placement *cut, int r)
{
    if (r == 0) {
        r = choice_offer(choice, cut);
    }
    placement_deinit(cut);
    return err_trace(r < 0 ? r : 0);
}

static int offer_cut(struct choice *choice, uint32_t how)
{
    struct placement cut;

    int r = placement_open(&cut, choice->input->batch->sequence_count);
    if (r == 0) {
        r = placement_cut(&cut, choice->input, choice->offsets, how);
    }
    return err_trace(offer_made(choice, &cut, r));
}

/* Puts the best that @work finds into @ret, and what is left of that into @ret_left. @is_blind: for
 * another choice, which looks at all that does not depend on links itself. */
static int make(const struct plan_input *input, int64_t work, bool is_blind, struct placement *ret,
                int64_t *ret_left);

static int offer_blind(struct choice *choice)
{
    const int64_t work = choice->work / BLIND_PART;
    struct plan_input input = *choice->input;
    struct plan_model model = *input.model;
    struct placement cut;

    input.model = &model;
    model.bandwidths = model.latencies = NULL;
    int r = placement_open(&cut, input.batch->sequence_count);
    if (r == 0) {
        int64_t left = 0;
        r = make(&input, work, /* is_blind= */ true, &cut, &left);
        choice->work -= work - left;
    }
    return err_trace(offer_made(choice, &cut, r));
}

static int offer_searched(struct choice *choice)
{
    struct search search;

    int r = search_init(&search, choice->input);
    search.work = &choice->work;
    if (r == 0) {
        r = search_run(&search, choice);
    }
    search_deinit(&search);
    return err_trace(r);
}

/* Whether sequences that are cut in zigzag over @ranks ranks each are at most @pieces_of_rank
 * pieces for each rank. */
static bool is_zigzag_small(const struct plan_input *input, uint32_t ranks, int64_t pieces_of_rank)
{
    const int64_t most = 2 * (int64_t)ranks;
    int64_t pieces = 0;

    for (uint32_t s = 0; s < input->batch->sequence_count; s++) {
        const int64_t tokens = input->batch->sequences[s].tokens;
        pieces += tokens < most ? tokens : most;
    }
    return pieces <= pieces_of_rank * (int64_t)input->rank_count;
}

/* How many ranks in a row are on one node, if that is the same everywhere; else 0. */
static uint32_t ranks_in_row(const struct plan_input *input)
{
    const uint32_t *nodes = input->rank_nodes;
    uint32_t size = 1;

    while (size < input->rank_count && nodes[size] == nodes[0]) {
        size++;
    }
    for (uint32_t r = 0; r < input->rank_count; r++) {
        if (nodes[r] != nodes[r - r % size]) {
            return 0;
        }
    }
    return input->rank_count % size == 0 ? size : 0;
}

int choice_offer_nodes(struct choice *choice, uint32_t node_count, double load)
{
    struct placement cut;

    int r = placement_open(&cut, choice->input->batch->sequence_count);
    if (r == 0) {
        r = placement_by_nodes(&cut, choice->input, choice->offsets, node_count, load);
    }
    return err_trace(offer_made(choice, &cut, r));
}

/* Sequences for nodes, early and late tokens of each together, so that ranks hold as many. */
static int offer_groups(struct choice *choice)
{
    const struct plan_input *input = choice->input;
    const uint32_t size = ranks_in_row(input);
    struct placement cut;

    if (size < 2 || size == input->rank_count ||
        !is_zigzag_small(input, size, ZIGZAG_PIECES_OF_NODE)) {
        return 0;
    }
    int r = placement_open(&cut, input->batch->sequence_count);
    if (r == 0) {
        r = placement_by_groups(&cut, input, choice->offsets, size);
    }
    return err_trace(offer_made(choice, &cut, r));
}

/* A step that is short enough may do with less from node to node. */
static bool may_send_less(const struct choice *choice)
{
    return !choice_is_settled(choice) || choice->price.sent > 0;
}

/* Also when all work is used up: it is looked at once, and the search may have found nothing good.
 */
static int offer_zigzag(struct choice *choice)
{
    const bool is_long = choice->shortest > STEP_LONG * choice->bound;
    const int64_t pieces = is_long ? ZIGZAG_PIECES_OF_LONG : ZIGZAG_PIECES;

    return !choice_is_settled(choice) &&
                   is_zigzag_small(choice->input, choice->input->rank_count, pieces)
               ? err_trace(offer_cut(choice, SEQSYNC_PLACE_ZIGZAG))
               : 0;
}

/* What links have no part in. */
static int offer_simple(struct choice *choice)
{
    int r = 0;

    if (may_send_less(choice)) {
        r = offer_groups(choice);
    }
    if (r == 0 && may_send_less(choice) && choice->input->rank_count > 4 &&
        is_zigzag_small(choice->input, 4, ZIGZAG_PIECES_OF_4)) {
        r = offer_cut(choice, SEQSYNC_PLACE_GROUPS_OF_4);
    }
    if (r == 0 && may_send_less(choice) && choice->input->node_count > 1) {
        r = choice_offer_nodes(choice, choice->input->node_count, 0);
    }
    if (r == 0 && !choice_is_settled(choice) && choice->work > 0) {
        r = choice_offer_nodes(choice, 1, 0);
    }
    if (r == 0) {
        r = offer_zigzag(choice);
    }
    return err_trace(r);
}

static int offer_all(struct choice *choice)
{
    const struct plan_model *model = choice->input->model;

    int r = offer_cut(choice, SEQSYNC_PLACE_CONTIGUOUS);
    if (r == 0 && choice->input->rank_count > 1) {
        r = offer_cut(choice, SEQSYNC_PLACE_WHOLE);
    }
    if (r < 0 || choice->input->rank_count == 1 ||
        (choice_is_settled(choice) && choice->price.rows == 0)) {
        return err_trace(r);
    }
    if (model && (model->bandwidths || model->latencies)) {
        r = offer_blind(choice);
        if (r < 0 || choice_is_settled(choice)) {
            return err_trace(r);
        }
    }
    r = offer_searched(choice);
    if (r == 0 && !choice->is_blind) {
        r = offer_simple(choice);
    }
    if (r == 0 && !choice_is_settled(choice) && choice->input->node_count > 1 && model) {
        r = choice_load_nodes(choice);
    }
    return err_trace(r);
}

static int make(const struct plan_input *input, int64_t work, bool is_blind, struct placement *ret,
                int64_t *ret_left)
{
    struct choice choice;

    int r = choice_init(&choice, input, work);
    choice.is_blind = is_blind;
    if (r == 0) {
        r = offer_all(&choice);
    }
    if (r == 0) {
        const struct placement before = *ret;
        *ret = choice.best;
        choice.best = before;
    }
    *ret_left = choice.work;
    choice_deinit(&choice);
    return err_trace(r);
}

int choice_make(const struct plan_input *input, struct placement *ret)
{
    int64_t left;

    return err_trace(make(input, work_of(input), /* is_blind= */ false, ret, &left));
}
