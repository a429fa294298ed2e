/*
 * The last plans, found again by a digest of all that they follow from: steps that differ in data
 * and not in geometry, and batches that come around again, are not planned twice. Plans that are
 * kept have been validated by whoever adds them. A cache and its plans belong to one thread at a
 * time.
 */
#ifndef SEQSYNC_PLAN_CACHE_H
#define SEQSYNC_PLAN_CACHE_H

#include <stdbool.h>

#include "daemon/plan/model/plan.h"

#define PLAN_CACHE_MAX 64

struct plan_cache {
    struct plan_cache_entry {
        uint64_t key;
        uint64_t used; /* when last, counted in uses */
        uint64_t bytes;
        struct plan *plan; /* a reference; NULL: free */
    } entries[PLAN_CACHE_MAX];
    uint64_t uses;
    uint64_t bytes; /* of all plans, for whoever charges them */
    uint32_t capacity;
};

/* XXH3-64 of everything in @input that plan_new() depends on, and of @batch_digest. The input must
 * be legal. */
uint64_t plan_input_digest(const struct plan_input *input, uint64_t batch_digest);

/* @capacity: plans that are kept, 1 .. PLAN_CACHE_MAX. */
void plan_cache_init(struct plan_cache *cache, uint32_t capacity);
void plan_cache_deinit(struct plan_cache *cache);

bool plan_cache_has(const struct plan_cache *cache, uint64_t key);

/* A plan of that key, with a reference of the caller's own, or NULL. */
struct plan *plan_cache_find(struct plan_cache *cache, uint64_t key);

/* The same, but the cache keeps it no longer: its reference is the caller's. */
struct plan *plan_cache_take(struct plan_cache *cache, uint64_t key);

/* Keeps @plan, with a reference of the cache's own, in the place of the one that was not used for
 * longest. */
void plan_cache_add(struct plan_cache *cache, uint64_t key, struct plan *plan);

/* Drops all plans. */
void plan_cache_clear(struct plan_cache *cache);

#endif
