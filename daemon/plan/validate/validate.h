/*
 * What the parts of the validator share. Nothing of this is used by the planner, and the validator
 * uses nothing of the planner's but the structs of plan.h: an error of arithmetic would have to be
 * made twice to pass. Every index found in a plan is checked before it is followed, so that a
 * damaged plan is refused, not read out of bounds.
 */
#ifndef SEQSYNC_PLAN_VALIDATE_H
#define SEQSYNC_PLAN_VALIDATE_H

#include <stdbool.h>

#include "daemon/base/sort.h"
#include "daemon/plan/model/plan.h"

/* A run of a part's needs that are of one holder. */
struct need_run {
    uint32_t first;
    uint32_t count;
};

/* One space under examination. */
struct validation {
    const struct plan *plan;
    const struct plan_input *input;
    const struct plan_space *space;
    const int64_t *offsets;   /* of the space, recomputed from the batch */
    struct need_run *runs;    /* [rank_count * rank_count]: of rank, of holder */
    int64_t *loan_pairs;      /* [plan->loan_count]: that each loan has computed elsewhere */
    struct sort_item *lent;   /* [plan->loan_count]: by lender, node and query; value = loan */
    struct sort_item *guests; /* likewise by who borrows, then as they are */
    int64_t *open_rows;       /* [rank_count * node_count]: rows x contributors of holder, of node,
                                 that are needed and not yet summed */
    uint32_t index;           /* enum seqsync_space */
    bool is_replicated;
};

/* The mask of one sequence in the space. */
struct validate_mask {
    int64_t queries;
    int64_t keys;
    struct seqsync_mask_shape shape;
    const struct seqsync_rectangle *rectangles; /* [shape.rectangle_count] */
    const struct seqsync_band *bands;           /* likewise, or NULL */
};

/* Queries and keys as positions in their sequence. */
struct validate_rows {
    int64_t q;
    int64_t k;
    int64_t q_count;
    int64_t k_count;
};

struct validate_mask validate_mask_of(const struct validation *v, uint32_t sequence);

/* Smallest and largest k - q that the mask shows, out of [lowest, highest], to the rows that
 * validate_mask_shows() gave @order. */
void validate_mask_band(const struct validate_mask *mask, int64_t order, int64_t lowest,
                        int64_t highest, int64_t *ret_low, int64_t *ret_high);

/* True if all pairs, but for those outside the band, are shown, in one rectangle if there are some.
 * *ret_order: that rectangle, or the first query: what tiles of the same chunks ascend by. */
bool validate_mask_shows(const struct validate_mask *mask, const struct validate_rows *rows,
                         int64_t *ret_order);

/* Pairs of @rows on the diagonals low .. high, all of which cross it. */
int64_t validate_band_pairs(const struct validate_rows *rows, int64_t low, int64_t high);

/* Pairs that the mask shows to the first @count queries. */
int64_t validate_mask_pairs(const struct validate_mask *mask, int64_t count);

/* Chunks hold every token once (or, replicated, everywhere), in rows without gaps, and in all
 * spaces of tokens alike. */
const char *validate_chunks(const struct validation *v);

/* The keys that query @q sees. Not for rectangles and SEQSYNC_MASK_SPATIAL. */
void validate_mask_keys(const struct validate_mask *mask, int64_t q, int64_t *ret_first,
                        int64_t *ret_end);

/* Loans are of queries that are there, to another node, and once to each. Fills what @v
 * knows of them. */
const char *validate_loans(const struct validation *v);

/* Of @rank's pairs, what it computes for others, less what others compute for it. */
int64_t validate_loan_balance(const struct validation *v, uint32_t rank);

/* True if some of queries [first, first + count) of @rank are lent to @node. */
bool validate_is_lent(const struct validation *v, uint32_t rank, int64_t first, int64_t count,
                      uint32_t node);

/* The loan that has row @guest_row of what @rank has of others, or NULL. */
const struct seqsync_loan *validate_find_guest(const struct validation *v, uint32_t rank,
                                               int64_t guest_row);

/* The first chunk of @part that ends after @first, or their count. Chunks ascend. */
uint32_t validate_chunk_from(const struct plan_part *part, int64_t first);

/* The chunk of @part that holds all of [first, first + count), or -1. Likewise. */
int64_t validate_find_chunk(const struct plan_part *part, int64_t first, int64_t count);

/* Areas are the mask's; tiles show exactly its pairs, each once, and sources are in order. */
const char *validate_tiles(const struct validation *v);

/* Needs are what tiles read; tiles return where needs say. Fills v->runs and v->open_rows. */
const char *validate_needs(const struct validation *v);

/* Moves are sorted, fill the inboxes without gaps, and hold what tiles read from them. */
const char *validate_moves(const struct validation *v);

/* Sums cover all rows once, and their terms are all needs and moves, each once and in order. */
const char *validate_sums(const struct validation *v);

/* True if [first, first + count) is not empty and lies in [begin, end). */
static inline bool validate_within(int64_t first, int64_t count, int64_t begin, int64_t end)
{
    return count >= 1 && first >= begin && first < end && count <= end - first;
}

/* The one of ascending, disjoint @ranges that holds all of the holder's rows [row, row + count), or
 * NULL. */
const struct plan_range *validate_find(const struct plan_range *ranges, uint32_t range_count,
                                       int64_t row, int64_t count);

/* The move of @holder's rows to @node, or NULL. Moves must be sorted. */
const struct plan_move *validate_find_move(const struct plan_space *space, uint32_t holder,
                                           uint32_t node);

/* The holder's row of a tile's first key, by its source's view; -1 if the view has no such row. */
int64_t validate_holder_row(const struct validation *v, uint32_t rank,
                            const struct seqsync_tile *tile);

#endif
