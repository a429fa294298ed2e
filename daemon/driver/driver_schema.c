/* The exchanges and buckets that a worker registers, and the layers that it adds later. */
#include "daemon/driver/driver_private.h"
#include "daemon/host/numa.h"

#include <seqsync/status.h>
#include <stdlib.h>

/* Too large for the stack. Only the pages that are used get memory. */
struct registration {
    struct seqsync_exchange_shape exchanges[SEQSYNC_EXCHANGES_MAX];
    struct seqsync_bucket_shape buckets[SEQSYNC_BUCKETS_MAX];
    uint64_t row_bytes[SEQSYNC_EXCHANGES_MAX];
    uint32_t pieces[SEQSYNC_BUCKETS_MAX];
    uint8_t spaces[SEQSYNC_EXCHANGES_MAX];
    uint8_t forward_only[SEQSYNC_EXCHANGES_MAX];
    uint8_t roles[SEQSYNC_BUCKETS_MAX];
};

static struct seqsync_exchange_shape shape_of(const Seqsync__Worker__ExchangeShape *from)
{
    return (struct seqsync_exchange_shape){.space = from->space,
                                           .heads_kv = (int32_t)from->heads_kv,
                                           .head_dim = (int32_t)from->head_dim,
                                           .forward_only = from->forward_only,
                                           .heads = from->heads,
                                           .split = from->split,
                                           .window_left = from->window_left,
                                           .window_right = from->window_right};
}

static void register_with(struct driver *driver, struct driver_worker *worker,
                          const Seqsync__Worker__Register *message, struct registration *to)
{
    struct job *job = worker->job;
    const struct arena_schema schema = {.exchanges = to->exchanges,
                                        .buckets = to->buckets,
                                        .exchange_count = (uint32_t)message->n_exchanges,
                                        .bucket_count = (uint32_t)message->n_buckets,
                                        .world_size = job->world_size,
                                        .local_count = job->local_count};
    char why[ARENA_WHY_MAX];

    for (uint32_t i = 0; i < schema.exchange_count; i++) {
        to->exchanges[i] = shape_of(message->exchanges[i]);
        to->spaces[i] = (uint8_t)to->exchanges[i].space;
        to->forward_only[i] = (uint8_t)to->exchanges[i].forward_only;
        to->row_bytes[i] = arena_row(&schema, i).k;
    }
    for (uint32_t i = 0; i < schema.bucket_count; i++) {
        const Seqsync__Worker__BucketShape *from = message->buckets[i];
        to->buckets[i] = (struct seqsync_bucket_shape){.elements = from->elements,
                                                       .role = from->role,
                                                       .dtype = (uint16_t)from->dtype,
                                                       .wire = (uint16_t)from->wire};
        to->roles[i] = (uint8_t)from->role;
    }
    if (!arena_schema_check(&schema, why)) {
        driver_worker_violation(driver, worker, SEQSYNC_ERR_INVALID, why);
        return;
    }
    job_set_schema(job, &schema);
    job->numa_nodes[job_local_index(job, worker->rank)] = numa_node_of_process(worker->pid);
    for (uint32_t i = 0; i < schema.bucket_count; i++) {
        to->pieces[i] = job_piece_count(job, i);
    }
    driver_feed(driver, &(struct event){.kind = EVENT_WORKER_REGISTER,
                                        .now_ns = driver_now(driver),
                                        .reg = {.worker = worker->handle,
                                                .digest = arena_schema_digest(&schema),
                                                .exchange_count = schema.exchange_count,
                                                .bucket_count = schema.bucket_count,
                                                .exchange_spaces = to->spaces,
                                                .exchange_forward_only = to->forward_only,
                                                .exchange_row_bytes = to->row_bytes,
                                                .bucket_roles = to->roles,
                                                .bucket_pieces = to->pieces}});
}

void driver_register(struct driver *driver, struct driver_worker *worker,
                     const Seqsync__Worker__Register *message)
{
    if (worker->job == NULL) {
        driver_worker_violation(driver, worker, SEQSYNC_ERR_PROTOCOL,
                                "it registers before it has joined a job");
        return;
    }
    struct registration *registration = malloc(sizeof(*registration));
    if (registration == NULL) {
        driver_break_job(driver, worker->job->id, SEQSYNC_ERR_NO_MEMORY, (int32_t)driver->node,
                         "out of memory for a registration", "free memory on this node");
        return;
    }
    register_with(driver, worker, message, registration);
    free(registration);
}

void driver_add_layers(struct driver *driver, struct driver_worker *worker,
                       const Seqsync__Worker__AddLayers *message)
{
    const struct seqsync_layer layer = {.shape = shape_of(message->shape),
                                        .dtype = message->dtype,
                                        .value_dim = (int32_t)message->value_dim,
                                        .transient = message->transient ? 1 : 0};
    const uint32_t first = message->first;
    struct job *job = worker->job;
    char why[ARENA_WHY_MAX];
    uint32_t slots = 0;

    if (job == NULL || !job->admitted) {
        driver_worker_violation(driver, worker, SEQSYNC_ERR_PROTOCOL,
                                "it adds layers before it has registered");
        return;
    }
    const int code = job_add_layers(job, first, &layer, message->count, why);
    if (code != 0) {
        driver_worker_violation(driver, worker, code, why);
        return;
    }
    while (slots < message->count && !job->formats[first + slots].is_alias) {
        slots++;
    }
    driver_feed(driver,
                &(struct event){.kind = EVENT_WORKER_LAYERS,
                                .now_ns = driver_now(driver),
                                .layers = {.worker = worker->handle,
                                           .first = first,
                                           .count = message->count,
                                           .slots = slots,
                                           .space = (uint8_t)layer.shape.space,
                                           .forward_only = layer.shape.forward_only != 0,
                                           .transient = layer.transient != 0,
                                           .kv_row_bytes = job_kv_row_bytes(job, first),
                                           .return_row_bytes = job_return_row_bytes(job, first)}});
}
