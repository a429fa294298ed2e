/*
 * The cluster's state in etcd, served by one thread. Keys below [cluster] prefix:
 *
 *     coordinator        a node's name, with its lease; the creation revision is the term
 *     last-coordinator   the same without a lease, for daemons that start during a vacancy
 *     takeover           the number of nodes that a node hears, which does not hear the coordinator
 *     members            the [peers] section
 *     jobs/UID/NAME      the record of an elastic job
 *
 * All functions are for the loop's thread, and so are the callbacks, which never come inside a
 * call.
 */
#ifndef SEQSYNC_CLUSTER_ETCD_STORE_H
#define SEQSYNC_CLUSTER_ETCD_STORE_H

#include "daemon/cluster/etcd/gateway.h"
#include "daemon/cluster/etcd/values.h"

#include <uv.h>

#define STORE_WHY_MAX (GATEWAY_WHY_MAX + 64)

struct store;

struct store_view {
    uint32_t coordinator; /* the last one that is a member */
    uint64_t term; /* 0 until one is known; of this node only if its own lease held the key */
    bool vacant;
    uint32_t restores;            /* how often etcd has gone back to an earlier state */
    char outage[GATEWAY_WHY_MAX]; /* why no URL answers; "" = one does */
    char full[GATEWAY_WHY_MAX];   /* etcd's refusal of writes for lack of space; "" = none */
};

struct store_ops {
    void (*on_view)(void *ctx, const struct store_view *view);
    void (*on_members)(void *ctx, const char *text, int64_t revision);
    /* As EVENT_STORED. */
    void (*on_record)(void *ctx, uint64_t request, const struct job_record *record);
};

/*
 * Before the loop runs: takes the members and the coordinator of @config from etcd, where the first
 * daemon stores its own. Blocks for up to a second per URL. -EAGAIN: try again later;
 * -EINVAL: that will not help. The reason is in @ret_why.
 */
int store_join(struct config *config, char ret_why[STORE_WHY_MAX]);

/* Starts the thread, and borrows @config. NULL without resources. */
struct store *store_open(uv_loop_t *loop, const struct config *config, const struct store_ops *ops,
                         void *ctx);

/* Performs ACTION_STORE; requests are numbered consecutively. Each gets one on_record.
 * A record is changed only if the member list still has @members_revision. */
void store_request(struct store *store, const struct action *action, int64_t members_revision);

/* Replaces the member list by @text, which it takes, if etcd still has @revision. */
void store_write_members(struct store *store, char *text, int64_t revision);

/* @coordinator was lost, or is heard again. Only a node that cannot hear it competes with it. */
void store_set_heard(struct store *store, uint32_t coordinator, bool heard);

/* This node hears so many @nodes, itself included. A coordinator gives way to a node that hears
 * more, but not the coordinator. */
void store_set_reach(struct store *store, uint32_t nodes);

/* No callback follows. The thread finishes the requests and revokes its lease. Accepts NULL. */
void store_stop(struct store *store);

/* After store_stop(): waits for the thread. Memory goes in the next loop turn. Accepts NULL. */
void store_free(struct store *store);

#endif
