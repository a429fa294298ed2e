/*
 *   IDLE -> FILLING -> SUMMING -> SUMMED -> READY                               one node
 *                                 SUMMED -> PARTIAL -> OWNING -> OWNED -> SHARED -> READY
 *                  teams:  PARTIAL -> TEAM_SUMMING -> TEAM_SUMMED -> TEAM_PARTIAL -> OWNING
 *                          OWNED -> TEAM_RESULT -> SHARED
 *   IDLE or FILLING or SUMMED may see peers' partials and results; they are noted and used later.
 *   FILLING -> SUMMED   a replicated piece on a node without rank 0 has nothing to sum.
 *   PARTIAL -> TEAM_SUMMED   likewise in a team without rank 0.
 *   READY or IDLE -> IDLE at the step's end.
 */
#include "daemon/core/state/piece.h"

#include "daemon/base/num.h"

#include <assert.h>

static const bool moves[PIECE_STATES_N][PIECE_STATES_N] = {
    [PIECE_IDLE] = {[PIECE_IDLE] = true, [PIECE_FILLING] = true},
    [PIECE_FILLING] = {[PIECE_SUMMING] = true, [PIECE_SUMMED] = true},
    [PIECE_SUMMING] = {[PIECE_SUMMED] = true},
    [PIECE_SUMMED] = {[PIECE_PARTIAL] = true, [PIECE_READY] = true},
    [PIECE_PARTIAL] =
        {[PIECE_TEAM_SUMMING] = true, [PIECE_TEAM_SUMMED] = true, [PIECE_OWNING] = true},
    [PIECE_TEAM_SUMMING] = {[PIECE_TEAM_SUMMED] = true},
    [PIECE_TEAM_SUMMED] = {[PIECE_TEAM_PARTIAL] = true},
    [PIECE_TEAM_PARTIAL] = {[PIECE_OWNING] = true},
    [PIECE_OWNING] = {[PIECE_OWNED] = true},
    [PIECE_OWNED] = {[PIECE_TEAM_RESULT] = true, [PIECE_SHARED] = true},
    [PIECE_TEAM_RESULT] = {[PIECE_SHARED] = true},
    [PIECE_SHARED] = {[PIECE_READY] = true},
    [PIECE_READY] = {[PIECE_IDLE] = true},
};

bool piece_may_move(enum piece_state from, enum piece_state to)
{
    return moves[from][to];
}

static void piece_set_state(struct piece *piece, enum piece_state state)
{
    assert(piece_may_move(piece->state, state));
    piece->state = state;
}

void piece_init(struct piece *piece, bool replicated)
{
    *piece = (struct piece){.state = PIECE_IDLE, .replicated = replicated, .culprit = -1};
}

void piece_reset(struct piece *piece)
{
    piece_set_state(piece, PIECE_IDLE);
    piece_init(piece, piece->replicated);
}

/* The first use in a step. */
static void piece_open(struct piece *piece)
{
    if (piece->state == PIECE_IDLE) {
        piece_set_state(piece, PIECE_FILLING);
    }
}

/* Whether this node has a share of its own in the sum. */
static bool piece_has_share(const struct piece *piece, const struct piece_members *members)
{
    return !piece->replicated || members->root == members->self;
}

static bool team_has_share(const struct piece *piece, const struct piece_members *members)
{
    return !piece->replicated || members->root != 0;
}

/* Nodes whose partials come. */
static uint64_t partial_senders(const struct piece *piece, const struct piece_members *members,
                                enum piece_link link)
{
    if (link == PIECE_OWNER || !piece->replicated) {
        return link == PIECE_OWNER ? 0 : members->links[link];
    }
    return link == PIECE_MATE ? members->root & ~members->self : members->root_coverer;
}

/* Nodes whose results come. */
static uint64_t result_senders(const struct piece_members *members, enum piece_link link)
{
    return link == PIECE_COVERER ? 0 : members->links[link];
}

int piece_contribute(struct piece *piece, const struct piece_members *members, uint32_t rank,
                     int64_t count)
{
    const uint64_t bit = UINT64_C(1) << rank;
    const bool counts =
        !piece->replicated || (members->root == members->self && rank == members->root_rank);
    int64_t local_count = piece->local_count;

    assert((members->ranks & bit) != 0);
    if (count < 0) {
        return PIECE_NEGATIVE;
    }
    if ((piece->contributed & bit) != 0) {
        return PIECE_DUPLICATE;
    }
    if (counts && (!num_add_i64(&local_count, local_count, count) ||
                   !num_add_i64(&piece->count, piece->count, count))) {
        return PIECE_OVERFLOW;
    }
    piece_open(piece);
    piece->team_count += counts ? count : 0; /* at most the global count, which fits */
    piece->local_count = local_count;
    piece->contributed |= bit;
    return 0;
}

int piece_receive_partial(struct piece *piece, const struct piece_members *members,
                          enum piece_link link, uint32_t place, int64_t count, bool nonfinite)
{
    const uint64_t bit = UINT64_C(1) << place;

    if ((partial_senders(piece, members, link) & bit) == 0) {
        return PIECE_UNEXPECTED;
    }
    if ((piece->partials[link] & bit) != 0) {
        return PIECE_DUPLICATE;
    }
    if (count < 0) {
        return PIECE_NEGATIVE;
    }
    if (!num_add_i64(&piece->count, piece->count, count)) {
        return PIECE_OVERFLOW;
    }
    /* All partials precede the sum that reads them, so one that is not here yet finds it not begun.
     */
    assert(piece->state < (link == PIECE_MATE ? PIECE_TEAM_SUMMING : PIECE_OWNING));
    piece_open(piece);
    piece->partials[link] |= bit;
    piece->suspected |= nonfinite;
    piece->nonfinite |= nonfinite;
    if (link == PIECE_MATE) {
        piece->team_count += count;
        piece->team_nonfinite |= nonfinite;
    }
    return 0;
}

int piece_receive_result(struct piece *piece, const struct piece_members *members,
                         enum piece_link link, uint32_t place, int64_t count, bool nonfinite)
{
    const uint64_t bit = UINT64_C(1) << place;

    if ((result_senders(members, link) & bit) == 0) {
        return PIECE_UNEXPECTED;
    }
    if ((piece->results[link] & bit) != 0) {
        return PIECE_DUPLICATE;
    }
    if (count < 0) {
        return PIECE_NEGATIVE;
    }
    if ((piece->counted && piece->peer_count != count) ||
        (piece->state >= PIECE_OWNING && piece->count != count)) {
        return PIECE_COUNTS_DIFFER;
    }
    piece_open(piece);
    piece->counted = true;
    piece->peer_count = count;
    piece->results[link] |= bit;
    piece->nonfinite |= nonfinite;
    return 0;
}

int piece_summed_local(struct piece *piece, bool nonfinite, int32_t culprit)
{
    if (piece->state != PIECE_SUMMING) {
        return PIECE_UNEXPECTED;
    }
    piece->nonfinite |= nonfinite;
    piece->local_nonfinite = nonfinite;
    piece->team_nonfinite |= nonfinite;
    piece->blamed = nonfinite;
    piece->culprit = culprit;
    piece_set_state(piece, PIECE_SUMMED);
    return 0;
}

int piece_summed_team(struct piece *piece, bool nonfinite, int32_t culprit)
{
    if (piece->state != PIECE_TEAM_SUMMING) {
        return PIECE_UNEXPECTED;
    }
    /* Finite values overflowed, or a node sent what its only rank contributed. */
    piece->blamed |= nonfinite && !piece->team_nonfinite;
    piece->culprit = piece->culprit >= 0 ? piece->culprit : culprit;
    piece->team_nonfinite |= nonfinite;
    piece->nonfinite |= nonfinite;
    piece_set_state(piece, PIECE_TEAM_SUMMED);
    return 0;
}

int piece_summed_owned(struct piece *piece, bool nonfinite, int32_t culprit)
{
    if (piece->state != PIECE_OWNING) {
        return PIECE_UNEXPECTED;
    }
    if (piece->counted && piece->peer_count != piece->count) {
        return PIECE_COUNTS_DIFFER;
    }
    piece->nonfinite = (piece->nonfinite || nonfinite) && piece->count > 0;
    piece->culprit = piece->culprit >= 0 ? piece->culprit : culprit;
    piece_set_state(piece, PIECE_OWNED);
    return 0;
}

enum piece_verdict piece_judge(const struct piece *piece)
{
    if (piece->state == PIECE_SUMMED) {
        return piece->local_nonfinite && piece->local_count > 0 ? PIECE_BAD : PIECE_FINE;
    }
    if (piece->state != PIECE_OWNED || !piece->nonfinite) {
        return PIECE_FINE;
    }
    return !piece->blamed && piece->suspected ? PIECE_BAD_ELSEWHERE : PIECE_BAD;
}

static enum piece_todo next_filling(struct piece *piece, const struct piece_members *members)
{
    if (piece->contributed != members->ranks) {
        return PIECE_WAIT;
    }
    if (!piece_has_share(piece, members)) {
        piece_set_state(piece, PIECE_SUMMED);
        return piece_next(piece, members);
    }
    piece_set_state(piece, PIECE_SUMMING);
    return PIECE_SUM_LOCAL;
}

static enum piece_todo next_summed(struct piece *piece, const struct piece_members *members)
{
    if (members->links[PIECE_MATE] == 0 && members->links[PIECE_COVERER] == 0) {
        piece_set_state(piece, PIECE_READY);
        return PIECE_RAISE;
    }
    piece_set_state(piece, PIECE_PARTIAL);
    return piece_has_share(piece, members) ? PIECE_SEND_PARTIALS : piece_next(piece, members);
}

static enum piece_todo next_partial(struct piece *piece, const struct piece_members *members)
{
    if (piece->partials[PIECE_MATE] != partial_senders(piece, members, PIECE_MATE)) {
        return PIECE_WAIT;
    }
    if (members->links[PIECE_COVERER] == 0) {
        piece_set_state(piece, PIECE_OWNING);
        return PIECE_SUM_OWNED;
    }
    if (!team_has_share(piece, members)) {
        piece_set_state(piece, PIECE_TEAM_SUMMED);
        return piece_next(piece, members);
    }
    piece_set_state(piece, PIECE_TEAM_SUMMING);
    return PIECE_SUM_TEAM;
}

static enum piece_todo next_team_partial(struct piece *piece, const struct piece_members *members)
{
    if (piece->partials[PIECE_COVERER] != partial_senders(piece, members, PIECE_COVERER)) {
        return PIECE_WAIT;
    }
    piece_set_state(piece, PIECE_OWNING);
    return PIECE_SUM_OWNED;
}

static enum piece_todo next_team_result(struct piece *piece, const struct piece_members *members)
{
    if (piece->results[PIECE_OWNER] != result_senders(members, PIECE_OWNER)) {
        return PIECE_WAIT;
    }
    piece_set_state(piece, PIECE_SHARED);
    return PIECE_SEND_RESULTS;
}

static enum piece_todo next_shared(struct piece *piece, const struct piece_members *members)
{
    if (piece->results[PIECE_MATE] != result_senders(members, PIECE_MATE)) {
        return PIECE_WAIT;
    }
    piece_set_state(piece, PIECE_READY);
    return PIECE_RAISE;
}

enum piece_todo piece_next(struct piece *piece, const struct piece_members *members)
{
    switch (piece->state) {
    case PIECE_FILLING:
        return next_filling(piece, members);
    case PIECE_SUMMED:
        return next_summed(piece, members);
    case PIECE_PARTIAL:
        return next_partial(piece, members);
    case PIECE_TEAM_SUMMED:
        piece_set_state(piece, PIECE_TEAM_PARTIAL);
        return team_has_share(piece, members) ? PIECE_SEND_TEAM_PARTIALS
                                              : piece_next(piece, members);
    case PIECE_TEAM_PARTIAL:
        return next_team_partial(piece, members);
    case PIECE_OWNED:
        if (members->links[PIECE_COVERER] != 0) {
            piece_set_state(piece, PIECE_TEAM_RESULT);
            return PIECE_SEND_TEAM_RESULTS;
        }
        piece_set_state(piece, PIECE_SHARED);
        return PIECE_SEND_RESULTS;
    case PIECE_TEAM_RESULT:
        return next_team_result(piece, members);
    case PIECE_SHARED:
        return next_shared(piece, members);
    case PIECE_IDLE:
    case PIECE_SUMMING:
    case PIECE_TEAM_SUMMING:
    case PIECE_OWNING:
    case PIECE_READY:
    case PIECE_STATES_N:
        break;
    }
    return PIECE_WAIT;
}

struct piece_wait piece_awaits(const struct piece *piece, const struct piece_members *members)
{
    struct piece_wait wait;

    switch (piece->state) {
    case PIECE_PARTIAL:
        wait = (struct piece_wait){.hop = PIECE_HOP_PARTIAL, .link = PIECE_MATE};
        break;
    case PIECE_TEAM_PARTIAL:
        wait = (struct piece_wait){.hop = PIECE_HOP_TEAM_PARTIAL, .link = PIECE_COVERER};
        break;
    case PIECE_TEAM_RESULT:
        wait = (struct piece_wait){.hop = PIECE_HOP_TEAM_RESULT, .link = PIECE_OWNER};
        break;
    case PIECE_SHARED:
        wait = (struct piece_wait){.hop = PIECE_HOP_RESULT, .link = PIECE_MATE};
        break;
    default:
        return (struct piece_wait){.hop = PIECE_HOPS_N};
    }
    wait.nodes = wait.hop <= PIECE_HOP_TEAM_PARTIAL
                     ? partial_senders(piece, members, wait.link) & ~piece->partials[wait.link]
                     : result_senders(members, wait.link) & ~piece->results[wait.link];
    return wait.nodes != 0 ? wait : (struct piece_wait){.hop = PIECE_HOPS_N};
}
