/*
 * Rows of other nodes' ranks that come a few at a time, in one step: where those that this node
 * reads do not fit into its memory, each of them takes a berth when the one before it has left.
 *
 * Local ranks go through the sources of an exchange in passes, forward or backward. All make the
 * same passes in the same order, and in a pass visit the same holders in the same order, but for
 * those whose rows they do not read. So the node asks for one holder after the other, the v-th of a
 * pass when berth v % count is free; a berth is free again when all readers have released it, and
 * after a backward pass, when dK/dV have left by it as well.
 *
 * Nobody can wait in a circle: what is asked for is always of the earliest pass that lacks
 * something, and its rows depend on earlier passes only, on every node.
 *
 * Local ranks are bits by local index.
 */
#ifndef SEQSYNC_CORE_BERTHS_H
#define SEQSYNC_CORE_BERTHS_H

#include "daemon/core/state/exchange.h"

/* A rank has read something in a pass before it begins the next, and what is read there waits for
 * the pass before that: so they are spread over three passes at most. */
#define BERTHS_PASSES_MAX 4u

enum berth_state {
    BERTH_FREE = 0,
    BERTH_ASKED,
    BERTH_HERE,
    BERTH_LEAVING, /* released after a backward pass: dK/dV are summed and sent */
};

/* One way through the sources of an exchange. */
struct berth_pass {
    uint32_t exchange;
    uint32_t number; /* among those over this exchange in the step, from 1 */
    bool backward;
};

struct berth {
    enum berth_state state;
    struct berth_pass pass;
    uint32_t holder;
    uint64_t readers; /* that have not released it */
};

struct berths {
    struct berth *items;                         /* [count], capacity world_size */
    uint32_t count;                              /* 0: no exchange of the step needs any */
    struct berth_pass passes[BERTHS_PASSES_MAX]; /* the last ones */
    uint32_t begun;                              /* passes, by the rank that is furthest */
    uint32_t current;                            /* pass whose holders are being asked for */
    uint32_t visits;                             /* of them, those that have been */
    uint32_t begun_by[SEQSYNC_LOCAL_RANKS_MAX];
};

enum berths_outcome {
    BERTHS_NEW = 1, /* the rank is the first in this pass */
    BERTHS_OTHER,   /* others made another pass at this point */
    BERTHS_AHEAD,   /* it cannot have read what it needs in the pass before */
};

/* A new step, with @count berths. */
void berths_reset(struct berths *berths, uint32_t count);

/* Rank @local begins its next pass. 0, or an outcome. @number: if it is new. */
int berths_begin(struct berths *berths, uint32_t local, uint32_t exchange, bool backward,
                 uint32_t number);

/* Takes a berth for the next holder of @plan to be asked for; NULL if there is none, or no berth.
 */
const struct berth *berths_ask(struct berths *berths, const struct exchange_plan *plan);

/* The berth that has @holder's rows of an exchange, or awaits them; NULL if none is in @state. */
struct berth *berths_find(const struct berths *berths, uint32_t exchange, uint32_t holder,
                          enum berth_state state);

/* The holder whose rows @local has not released; NULL = none. */
const struct berth *berths_held(const struct berths *berths, uint32_t local);

/* Who keeps the next holder from being asked for, if nothing is awaited of other nodes. */
uint64_t berths_blockers(const struct berths *berths, const struct exchange_plan *plan);

/* Adds holders whose rows of the exchange are awaited; whether there are any. */
bool berths_missing(const struct berths *berths, uint32_t exchange, struct rank_set *ret);

#endif
