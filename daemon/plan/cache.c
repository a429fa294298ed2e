#include "daemon/plan/cache.h"

#include <assert.h>
#include <string.h>

#include "daemon/base/hash.h"
#include "daemon/plan/explain.h"
#include "daemon/plan/planner.h"

static void hash_double(struct hash *hash, double value)
{
    hash_bytes(hash, &value, sizeof(value));
}

static void hash_doubles(struct hash *hash, const double *values, uint32_t count)
{
    hash_u32(hash, values ? count : 0);
    hash_bytes(hash, values, values ? count * sizeof(*values) : 0);
}

static void hash_model(struct hash *hash, const struct plan_model *model, uint32_t node_count)
{
    hash_u32(hash, model != NULL);
    if (!model) {
        return;
    }
    hash_u32(hash, model->layers);
    hash_u32(hash, model->heads);
    hash_u32(hash, model->heads_kv);
    hash_u32(hash, model->head_dim);
    hash_u32(hash, model->element_bytes);
    hash_u32(hash, model->transient);
    hash_u32(hash, model->waits_in_layers);
    hash_double(hash, model->pair_seconds);
    hash_double(hash, model->bandwidth);
    hash_double(hash, model->latency);
    hash_doubles(hash, model->bandwidths, node_count * node_count);
    hash_doubles(hash, model->latencies, node_count * node_count);
}

uint64_t plan_input_digest(const struct plan_input *input, uint64_t batch_digest)
{
    const struct seqsync_batch *batch = input->batch;
    const uint32_t ranks = input->rank_count;
    struct hash hash;

    _Static_assert(sizeof(struct seqsync_sequence) == 48, "sequence has no padding");
    _Static_assert(sizeof(struct seqsync_mask_shape) == 24, "shape has no padding");
    _Static_assert(sizeof(struct seqsync_rectangle) == 32, "rectangle has no padding");
    hash_init(&hash);
    hash_u64(&hash, batch_digest);
    hash_u32(&hash, batch->sequence_count);
    hash_bytes(&hash, batch->sequences, batch->sequence_count * sizeof(*batch->sequences));
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        hash_u32(&hash, batch->masks[s] != NULL);
        hash_bytes(&hash, batch->masks[s],
                   batch->masks[s] ? batch->sequence_count * sizeof(*batch->masks[s]) : 0);
    }
    hash_u32(&hash, batch->rectangle_count);
    hash_bytes(&hash, batch->rectangles, batch->rectangle_count * sizeof(*batch->rectangles));
    hash_u32(&hash, batch->bands != NULL);
    hash_bytes(&hash, batch->bands,
               batch->bands ? batch->rectangle_count * sizeof(*batch->bands) : 0);
    hash_u32(&hash, batch->share_count);
    hash_bytes(&hash, batch->shares, batch->share_count * sizeof(*batch->shares));
    hash_u32(&hash, batch->placement);
    hash_u32(&hash, batch->context_role);
    hash_u64(&hash, batch->seed);
    hash_u32(&hash, ranks);
    hash_u32(&hash, input->node_count);
    hash_bytes(&hash, input->rank_nodes, ranks * sizeof(*input->rank_nodes));
    hash_u32(&hash, input->token_permille);
    hash_u32(&hash, input->rank_speeds != NULL);
    hash_bytes(&hash, input->rank_speeds,
               input->rank_speeds ? ranks * sizeof(*input->rank_speeds) : 0);
    hash_u32(&hash, input->rank_tokens != NULL);
    hash_bytes(&hash, input->rank_tokens,
               input->rank_tokens ? ranks * sizeof(*input->rank_tokens) : 0);
    hash_i64(&hash, input->token_work);
    hash_model(&hash, input->model, input->node_count);
    hash_bytes(&hash, input->layers, sizeof(input->layers));
    hash_i64(&hash, input->query_bytes);
    hash_i64(&hash, input->key_bytes);
    hash_u64(&hash, input->moves);
    hash_u32(&hash, input->node ? *input->node : PLAN_NODE_ALL);
    return hash_end(&hash);
}

void plan_cache_init(struct plan_cache *cache, uint32_t capacity)
{
    assert(capacity >= 1 && capacity <= PLAN_CACHE_MAX);
    memset(cache, 0, sizeof(*cache));
    cache->capacity = capacity;
}

void plan_cache_deinit(struct plan_cache *cache)
{
    plan_cache_clear(cache);
}

static struct plan *entry_take(struct plan_cache *cache, struct plan_cache_entry *entry)
{
    struct plan *plan = entry->plan;

    cache->bytes -= entry->bytes;
    *entry = (struct plan_cache_entry){0};
    return plan;
}

void plan_cache_clear(struct plan_cache *cache)
{
    for (uint32_t i = 0; i < cache->capacity; i++) {
        plan_free(entry_take(cache, &cache->entries[i]));
    }
}

static struct plan_cache_entry *entry_find(struct plan_cache *cache, uint64_t key)
{
    for (uint32_t i = 0; i < cache->capacity; i++) {
        if (cache->entries[i].plan && cache->entries[i].key == key) {
            return &cache->entries[i];
        }
    }
    return NULL;
}

bool plan_cache_has(const struct plan_cache *cache, uint64_t key)
{
    return entry_find((struct plan_cache *)(uintptr_t)cache, key) != NULL;
}

struct plan *plan_cache_find(struct plan_cache *cache, uint64_t key)
{
    struct plan_cache_entry *entry = entry_find(cache, key);

    if (!entry) {
        return NULL;
    }
    entry->used = ++cache->uses;
    return plan_ref(entry->plan);
}

struct plan *plan_cache_take(struct plan_cache *cache, uint64_t key)
{
    struct plan_cache_entry *entry = entry_find(cache, key);

    return entry ? entry_take(cache, entry) : NULL;
}

void plan_cache_add(struct plan_cache *cache, uint64_t key, struct plan *plan)
{
    struct plan_cache_entry *entry = entry_find(cache, key);

    if (!entry) {
        entry = &cache->entries[0];
        for (uint32_t i = 1; i < cache->capacity; i++) {
            /* A free entry was never used. */
            entry = cache->entries[i].used < entry->used ? &cache->entries[i] : entry;
        }
    }
    (void)plan_ref(plan);
    plan_free(entry_take(cache, entry));
    *entry = (struct plan_cache_entry){
        .key = key, .used = ++cache->uses, .bytes = explain_bytes(plan), .plan = plan};
    cache->bytes += entry->bytes;
}
