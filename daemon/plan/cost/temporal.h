/*
 * What temporal layers add to a step: those that attend from frame to frame, between spatial ones,
 * whose mask is SEQSYNC_MASK_SPATIAL. No plan is made for them: the ranks that hold a sequence
 * change their frames for as much of the places in them, and read nobody's keys there. Each switch
 * moves the hidden state, and nothing can be computed meanwhile: a rank that has one of P equal
 * shares of S tokens takes h S/P (P-1)/P.
 */
#ifndef SEQSYNC_PLAN_TEMPORAL_H
#define SEQSYNC_PLAN_TEMPORAL_H

#include "daemon/plan/model/plan.h"

/* Temporal layers of the input's model: every second switch ends one. 0 if it has no switches, or a
 * sequence of the batch another mask. */
uint32_t temporal_layers(const struct plan_input *input);

/* How many of @layers, 0 .. those of the model, are none: of each mask the same part, rounded up.
 * Of a legal input. */
uint32_t temporal_others(const struct plan_input *input, uint32_t layers);

/* Work of one of them on @rank: pairs, and the worth of its tokens. */
double temporal_work(const struct plan *plan, const struct plan_input *input, uint32_t rank);

/* Tokens that one rank, or all of a node's, take from others in one switch. */
double temporal_tokens(const struct plan *plan, uint32_t index, bool is_node);

/* Seconds that a node's links are busy in all switches, forward and backward, if what it takes
 * comes from all other nodes alike. */
double temporal_seconds(const struct plan *plan, const struct plan_input *input, uint32_t node);

#endif
