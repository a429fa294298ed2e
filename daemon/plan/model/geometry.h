/*
 * Which keys a query sees, as arithmetic on rectangles of the attention matrix. The queries of a
 * sequence fall into strips; in each, the mask is a band around the diagonal, cut off at one key:
 * query q sees the keys q - before .. q + after of its own sequence that come before that one. Most
 * masks are one strip. With blocks, the prefix is a strip, and each block is, but for blocks of one
 * token, which are a strip together; where a block sees only itself, keys are cut off before it,
 * too. Rectangles given by the caller each have a band of their own, which may miss the diagonal.
 */
#ifndef SEQSYNC_PLAN_GEOMETRY_H
#define SEQSYNC_PLAN_GEOMETRY_H

#include <seqsync/types.h>
#include <stdbool.h>

/* Keys seen before and after the query; SEQSYNC_TOKENS_MAX stands for all of them. */
struct reach {
    int64_t before;
    int64_t after;
};

/* Queries [q_first, q_end) by keys [k_first, k_end), global indices, none empty. */
struct rect {
    int64_t q_first;
    int64_t q_end;
    int64_t k_first;
    int64_t k_end;
};

/* One sequence as the layers of one space see it. */
struct sight {
    int64_t tokens;                             /* its queries */
    int64_t keys;                               /* as many, or its context tokens */
    struct seqsync_mask_shape shape;            /* SEQSYNC_MASK_FULL to context */
    const struct seqsync_rectangle *rectangles; /* [rectangle_count], of SEQSYNC_MASK_RECTANGLES */
    const struct seqsync_band *bands;           /* theirs, or NULL */
    uint32_t rectangle_count;
};

/* Queries up to @q_end, a position in the sequence, see what @reach has of keys [k_first, k_end).
 */
struct strip {
    int64_t q_end;
    int64_t k_first;
    int64_t k_end;
    struct reach reach;
};

/* Keys [first, end) as positions in the sequence. */
struct span {
    int64_t first;
    int64_t end;
};

/* Sequence @index of @batch in @space, which the batch has. Borrows the rectangles. */
struct sight geometry_sight(const struct seqsync_batch *batch, uint32_t space, uint32_t index);

/* True if @batch has layers of @space. */
bool geometry_has(const struct seqsync_batch *batch, uint32_t space);

/* The strip of the query at position @q. Keys that one strip sees, later ones do, too, if the mask
 * has several, but for SEQSYNC_MASK_SPATIAL. Not for rectangles, which are no strips. */
struct strip geometry_strip(const struct sight *sight, int64_t q);

/* The same as far as keys before position @k_end go: of several strips, those behind one that sees
 * all of these are like it. */
struct strip geometry_strip_over(const struct sight *sight, int64_t q, int64_t k_end);

/* The first query, by position, that sees key @k or one after it; 0 for rectangles. */
int64_t geometry_first_query(const struct sight *sight, int64_t k);

/* Strips of a mask of blocks, of more than one token each; no fewer than there are. */
int64_t geometry_blocks(const struct sight *sight);

/* No fewer than the tiles of a sequence whose queries are cut into @chunks, and its keys into
 * @pieces. */
int64_t geometry_tiles(const struct sight *sight, int64_t chunks, int64_t pieces);

/* Pairs that queries [first, end), positions in the sequence, see; 0 if there are none. */
int64_t geometry_pairs(const struct sight *sight, int64_t first, int64_t end);

/* What rectangle @index shows to queries [first, end): the smallest rect around those pairs, in
 * positions, and its band. False, with both unspecified, if there are none. */
bool geometry_rectangle(const struct sight *sight, uint32_t index, int64_t first, int64_t end,
                        struct rect *ret_rect, struct reach *ret_reach);

/* Pairs of @rect that are seen. Not for rectangles. */
int64_t geometry_shown(const struct sight *sight, const struct rect *rect);

/* The smallest range around all keys that queries [first, end), not none, see: they see all of it,
 * but for rectangles, where it may be empty besides. */
struct span geometry_keys(const struct sight *sight, int64_t first, int64_t end);

/* Of a mask that is one strip; for others no less than what is seen. */
struct reach geometry_reach(const struct sight *sight);

/* Shrinks @rect to the smallest one around the pairs that are seen. False, with @rect unspecified,
 * if there is none. */
bool geometry_trim(const struct reach *reach, struct rect *rect);

/* The band to compute @rect with; a side that cuts nothing off is SEQSYNC_BAND_NONE_*. */
void geometry_band(const struct reach *reach, const struct rect *rect, int64_t *ret_low,
                   int64_t *ret_high);

/* Pairs of @rect with low <= k - q <= high, in constant time. */
int64_t geometry_area(const struct rect *rect, int64_t low, int64_t high);

#endif
