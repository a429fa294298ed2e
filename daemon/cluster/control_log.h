/*
 * The control log: what all nodes must see in one order. The engine proposes entries and acts on
 * committed ones only.
 *
 * The conductor proposes all entries and orders them by itself. An entry is committed when the
 * conductor has given it its index; the other nodes learn of it over the peer control plane, in
 * order. If the conductor is lost, nothing can be committed any more, and the engines end their
 * jobs by themselves. Entries of former conductors are dropped.
 */
#ifndef SEQSYNC_CLUSTER_CONTROL_LOG_H
#define SEQSYNC_CLUSTER_CONTROL_LOG_H

#include "daemon/core/types/message.h"

struct control_log_ops {
    /* Sends a committed entry to a member. */
    void (*send)(void *ctx, uint32_t node, const struct entry *entry);
    /* An entry is committed here, in the order of indices. May come inside control_log_propose():
     * the callee queues it. */
    void (*committed)(void *ctx, const struct entry *entry);
};

struct control_log {
    struct control_log_ops ops;
    void *ctx;
    uint32_t node;
    uint32_t node_count;
    uint32_t conductor;  /* 0 until control_log_follow() */
    uint64_t last_given; /* never reset: a peer may miss that another node conducted meanwhile */
    uint64_t last_index; /* seen */
    uint64_t gaps;       /* entries that were committed while this node was cut off */
};

void control_log_init(struct control_log *log, uint32_t node, uint32_t node_count,
                      const struct control_log_ops *ops, void *ctx);

/* Proposes; borrows @entry during the call. */
void control_log_propose(struct control_log *log, const struct entry *entry);

/* Tells @node, which may have missed it, what was committed before. Borrows @entry during the call.
 */
void control_log_tell(struct control_log *log, uint32_t node, const struct entry *entry);

enum control_log_outcome {
    CONTROL_LOG_NOT_FROM_CONDUCTOR = 1,
    CONTROL_LOG_NOT_COMMITTED = 2, /* no index */
    CONTROL_LOG_OLD = 3,           /* an index that was seen already: dropped */
};

/* An entry arrived from @node. 0, or an outcome that changes nothing. */
int control_log_receive(struct control_log *log, uint32_t node, const struct entry *entry);

/* @conductor conducts from now on. Call it after the engine has handled EVENT_CONDUCTOR. */
void control_log_follow(struct control_log *log, uint32_t conductor);

/* The conductor came back as a new incarnation: its indices start anew. */
void control_log_restart(struct control_log *log);

#endif
