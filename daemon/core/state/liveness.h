/*
 * Which peers are there. A peer is up from its Hello until it is lost or has been silent for too
 * long; one that was only silent is pinged on, and up again as soon as it is heard. That its
 * connection broke is no loss, but silence until another one stands.
 */
#ifndef SEQSYNC_CORE_LIVENESS_H
#define SEQSYNC_CORE_LIVENESS_H

#include <seqsync/types.h>
#include <stdbool.h>

#define LIVENESS_REASON_MAX 160

struct liveness_peer {
    bool up;
    bool known;  /* has been up before */
    bool silent; /* it is down because it was silent; its connection may still be there */
    uint64_t heard_ns;
    uint64_t awaited_ns; /* a silent one expires once more at this time; 0 = it does not */
    uint64_t ping_ns;    /* when the next ping is due */
    char reason[LIVENESS_REASON_MAX];
};

struct liveness {
    uint64_t silence_ns;
    uint64_t interval_ns;
    uint32_t node; /* this one: always up */
    uint32_t node_count;
    uint32_t ping_from; /* where the next peer to ping is looked for */
    uint64_t next_ns;   /* before it nothing is due, so that an event costs the same with any number
                           of peers */
    struct liveness_peer peers[SEQSYNC_NODES_MAX];
};

#define LIVENESS_NONE UINT32_MAX

void liveness_init(struct liveness *liveness, uint32_t node, uint32_t node_count,
                   uint64_t silence_ns, uint64_t interval_ns);

/* A Hello of @node arrived. */
void liveness_up(struct liveness *liveness, uint32_t node, uint64_t now_ns);

/* A message of @node arrived. True if that brings a silent peer back. */
bool liveness_heard(struct liveness *liveness, uint32_t node, uint64_t now_ns);

/* The peer is gone, or begins anew. True if it was up or awaited until now. Copies @how. */
bool liveness_lost(struct liveness *liveness, uint32_t node, const char *how);

/* Takes down one peer that has been silent for too long and returns it, or LIVENESS_NONE. */
uint32_t liveness_expire(struct liveness *liveness, uint64_t now_ns);

/* Lets a peer that has just expired do so again after a silence of @ns, unless it is heard. */
void liveness_await(struct liveness *liveness, uint32_t node, uint64_t ns);

/* A peer whose ping is due, once; or LIVENESS_NONE. */
uint32_t liveness_ping(struct liveness *liveness, uint64_t now_ns);

bool liveness_is_up(const struct liveness *liveness, uint32_t node);

/* When to look again at the latest; UINT64_MAX if there is nothing to watch. */
uint64_t liveness_deadline_ns(const struct liveness *liveness);

#endif
