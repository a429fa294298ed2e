/*
 * Small changes of a placement. Each returns true if it pleased: if nothing more is beyond a budget
 * than before (or the search is soft), and if the rows that are read, together with what tokens
 * beyond a budget are worth, grow by no more than a threshold. Otherwise everything is as before.
 * Slices may have been joined then, so that their numbers are to be looked up again.
 */
#ifndef SEQSYNC_PLAN_SEARCH_CHANGE_H
#define SEQSYNC_PLAN_SEARCH_CHANGE_H

#include "daemon/plan/search/search.h"

/* A threshold: whatever it reads, if less is beyond a budget. */
#define CHANGE_ANY_ROWS INT64_MAX

/* A slice goes to another rank. */
bool change_move(struct search *search, uint32_t slice, uint32_t rank, int64_t threshold);

/* Two slices of different ranks change places. */
bool change_swap(struct search *search, uint32_t slice, uint32_t other, int64_t threshold);

/* The border between @slice and the one after it, of another rank, goes to @border; beyond an end
 * of the two, one of them vanishes. */
bool change_shift(struct search *search, uint32_t slice, int64_t border, int64_t threshold);

/* The first or last @count queries of a longer slice go to another rank. */
bool change_split(struct search *search, uint32_t slice, uint32_t rank, int64_t count, bool is_high,
                  int64_t threshold);

/* Queries of the high ends of two longer slices of different ranks change places. */
bool change_exchange(struct search *search, uint32_t slice, int64_t count, uint32_t other,
                     int64_t other_count, int64_t threshold);

#endif
