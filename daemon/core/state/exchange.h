/*
 * One K/V exchange on one node in one step: which local ranks have published, which remote holders'
 * rows are here, how far dK/dV are. K/V and dK/dV are used and finished apart: an evaluation has
 * only the former, and what nobody uses in a step is no part of it.
 *
 * A transient exchange goes through this several times in a step: see work_round.c.
 */
#ifndef SEQSYNC_CORE_EXCHANGE_H
#define SEQSYNC_CORE_EXCHANGE_H

#include "daemon/core/state/returns.h"
#include "daemon/core/types/rank_set.h"

enum exchange_outcome {
    EXCHANGE_DUPLICATE = 1,
    EXCHANGE_UNEXPECTED,
};

enum use {
    USE_NONE = 0, /* nobody has used it in this step */
    USE_OPEN,
    USE_DONE,
};

/* What a space's exchanges have in common in a step, made from its shape. */
struct exchange_plan {
    const struct step_send *sends; /* by ascending holder */
    uint32_t send_count;
    uint32_t receive_count;
    const struct step_receive *visits; /* [receive_count], in the order of use */
    struct rank_set receives;          /* remote holders whose rows come here */
    struct rank_set neighbours; /* nodes that read rows of this one, or whose rows it reads */
    struct return_plan returns;
};

/* Whether another node wants rows that are in no berth there yet. */
enum ask {
    ASK_NONE = 0,
    ASK_FORWARD,
    ASK_BACKWARD, /* and will return dK/dV for them */
};

struct exchange {
    uint8_t space;
    bool forward_only;
    bool in_berths;            /* rows of other nodes come a few holders at a time, see berths.h */
    uint32_t passes;           /* likewise: that local ranks have begun */
    uint64_t turned;           /* likewise: local ranks that have begun the backward pass */
    uint8_t *asks;             /* likewise: enum ask of each send; [ask_count] */
    uint32_t ask_count;        /* the most that there can be */
    uint64_t kv_row_bytes;     /* of one row of K and V together */
    uint64_t return_row_bytes; /* of dK and dV */
    uint32_t kv_turn;     /* place of the first local publication among the step's; 0 = none yet */
    uint32_t return_turn; /* likewise, of the backward pass */
    enum use kv;
    enum use returning;
    uint64_t published; /* local ranks by local index */
    uint64_t returned;
    uint32_t received_count;
    uint64_t *received; /* set of remote holders; [words] */
    uint32_t words;
    uint64_t kv_bytes;     /* that have come from other nodes */
    uint64_t return_bytes; /* likewise, of dK/dV partials */
    struct returns returns;

    bool transient;
    bool is_alias;     /* a transient layer without memory: never used */
    uint32_t round;    /* from 0 in each step */
    uint32_t layer;    /* that uses the round, once published */
    uint64_t released; /* local ranks */
    /* By round % 2, for the round before and this one: */
    struct rank_set freed[2]; /* neighbours that have finished it */
    int64_t signatures[2];    /* what the first node to finish it did; -1 = none has */
    bool awaits_frees;        /* of the round before */
};

/* Allocates the tables of an exchange that can have @sends sends. -ENOMEM; deinit in any case. */
int exchange_init(struct exchange *exchange, uint32_t world_size, uint32_t sends);
void exchange_deinit(struct exchange *exchange);

/* What all nodes must have done alike in a round. */
static inline int64_t exchange_signature(const struct exchange *exchange)
{
    return 2 * (int64_t)exchange->layer + (exchange->returning != USE_NONE ? 1 : 0);
}

/* The number by which users know what exchange @id holds. */
static inline uint32_t exchange_name(const struct exchange *exchange, uint32_t id)
{
    return exchange->transient && exchange->published != 0 ? exchange->layer : id;
}

/* Forgets the round, and with it the step of an exchange that is not transient. */
void exchange_reset(struct exchange *exchange);

/* dK/dV are in use from now on. */
void exchange_open_returns(struct exchange *exchange, const struct exchange_plan *plan);

/* A local rank's K/V, or return buffer, is complete. 0 or EXCHANGE_DUPLICATE, which changes
 * nothing. */
int exchange_publish(struct exchange *exchange, uint32_t local);
int exchange_return(struct exchange *exchange, const struct exchange_plan *plan, uint32_t local);

/* A remote holder's rows are here, in @bytes. 0, or an outcome that changes nothing. */
int exchange_receive(struct exchange *exchange, const struct exchange_plan *plan, uint32_t holder,
                     uint64_t bytes);

/* Partial dK/dV of @node for the local @holder are here. Likewise. */
int exchange_receive_return(struct exchange *exchange, const struct exchange_plan *plan,
                            uint32_t holder, uint32_t node, uint64_t bytes);

/* True once, when K/V (or dK/dV) have become complete on this node: @locals have published (or
 * returned) and everything has come (or is summed). */
bool exchange_settle_kv(struct exchange *exchange, const struct exchange_plan *plan,
                        uint64_t locals);
bool exchange_settle_returns(struct exchange *exchange, uint64_t locals);

/* Remote holders whose rows are awaited. */
void exchange_missing(const struct exchange *exchange, const struct exchange_plan *plan,
                      struct rank_set *ret);

/* First send of @holder, or send_count. */
uint32_t exchange_first_send(const struct exchange_plan *plan, uint32_t holder);

/* The send of @holder to @node, or send_count. */
uint32_t exchange_find_send(const struct exchange_plan *plan, uint32_t holder, uint32_t node);

#endif
