/*
 * What a job's layers and machines are to the planner; which layers go by keys and which by heads,
 * and whether queries go to the keys of other nodes: what it predicts to be faster, on the machines
 * as they are taken to be. That is the same in each run, as sums are to have the same bits in each,
 * unless the batch wants ranks to be placed by what was measured: then links count as they were
 * adopted (plan/measure/links.h), and processors by the fastest that was seen of them, to a power
 * of two, so that the choice settles soon. All nodes are told the same reports at the same step.
 */
#include "daemon/base/hash.h"
#include "daemon/job/planning/planning.h"
#include "daemon/plan/cost/heads.h"
#include "daemon/plan/planner.h"
#include "daemon/plan/travel.h"

#include <string.h>

#define STRIPE_RATE 1.25e9  /* bytes a second: what [peers] bulk-stripes has one connection for */
#define LATENCY 1e-4        /* seconds, of a message from daemon to daemon */
#define RANK_RATE 50e9      /* operations a second */
#define DEVICE_LATENCY 1e-5 /* seconds, of a transfer that the caller makes */

uint32_t job_head_dim(const struct job *job, uint32_t exchange)
{
    const int32_t k = job->exchanges[exchange].head_dim, v = job->formats[exchange].value_dim;

    return (uint32_t)(k > v ? k : v);
}

/* Operations of a pair, in both passes. */
static double pair_operations(const struct job *job, uint32_t exchange)
{
    const struct seqsync_exchange_shape *shape = &job->exchanges[exchange];
    const double heads = shape->heads > 0 ? shape->heads : (double)shape->heads_kv;

    return 3.5 * 4 * heads * job_head_dim(job, exchange);
}

struct job_machine job_machine(const struct job *job, const struct seqsync_batch *batch)
{
    struct job_machine machine = {
        .link_rate = STRIPE_RATE * job->bulk_stripes, .rank_rate = RANK_RATE, .latency = LATENCY};

    if (batch->placement == SEQSYNC_PLACE_MEASURED) {
        machine.link_rate = job->seen.link_rate > 0 ? job->seen.link_rate : machine.link_rate;
        machine.rank_rate = job->seen.rank_rate > 0 ? job->seen.rank_rate : machine.rank_rate;
        machine.latency = job->seen.latency > 0 ? job->seen.latency : machine.latency;
        machine.links = job->seen.links;
    }
    if (batch->workload.rank_rate > 0) {
        machine.rank_rate = (double)batch->workload.rank_rate;
    }
    if (batch->workload.link_rate > 0) {
        machine.link_rate = (double)batch->workload.link_rate;
        machine.links = 0;
    }
    return machine;
}

/* The largest power of two that is not above @rate, unless @seen is more. */
static double fastest(double seen, double rate)
{
    double power = 1;

    while (2 * power <= rate) {
        power *= 2;
    }
    return rate >= 1 && power > seen ? power : seen;
}

void job_machine_observe(struct job *job)
{
    double operations = 0;

    for (uint32_t e = 0; e < job->schema.exchange_count; e++) {
        operations += pair_operations(job, e);
    }
    if (job->speeds.unit_ns > 0) {
        job->seen.rank_rate = fastest(job->seen.rank_rate, 1e9 * operations / job->speeds.unit_ns);
    }
}

uint64_t job_machine_digest(const struct job_machine *machine, uint64_t key)
{
    struct hash hash;

    hash_init(&hash);
    hash_u64(&hash, key);
    hash_bytes(&hash, machine, sizeof(*machine));
    return hash_end(&hash);
}

bool job_layers_are_alike(const struct job *job, uint32_t a, uint32_t b)
{
    const struct seqsync_exchange_shape *x = &job->exchanges[a], *y = &job->exchanges[b];

    return x->heads == y->heads && x->heads_kv == y->heads_kv && x->split == y->split &&
           job_head_dim(job, a) == job_head_dim(job, b);
}

/* The machines, and no layers. */
static struct plan_model machine_model(const struct plan_order *order)
{
    return (struct plan_model){.element_bytes = sizeof(float),
                               .bandwidth = order->machine.link_rate,
                               .latency = order->machine.latency,
                               .bandwidths = order->bandwidths,
                               .latencies = order->latencies};
}

/* The layers whose keys the caller moves, in both passes. */
static struct plan_model workload_model(const struct plan_order *order)
{
    const struct seqsync_workload *workload = &order->batch.workload;
    const int64_t layers =
        batch_own_layers(&order->batch) - workload->layers[SEQSYNC_SPACE_CONTEXT];
    struct plan_model model = machine_model(order);

    model.layers = layers > 0 ? (uint32_t)layers : 1;
    model.heads = workload->heads;
    model.heads_kv = workload->heads_kv;
    model.head_dim = workload->head_dim;
    model.element_bytes = workload->element_bytes;
    model.transient = true;
    model.latency = DEVICE_LATENCY;
    model.pair_seconds = 3.5 * 4 * model.heads * model.head_dim / order->machine.rank_rate;
    return model;
}

struct plan_model plan_order_model(const struct plan_order *order)
{
    if (batch_own_layers(&order->batch) > 0) {
        return workload_model(order);
    }
    const struct job *job = order->job;
    struct plan_model model = machine_model(order);
    const struct seqsync_exchange_shape *first = NULL;
    bool are_alike = true;
    uint32_t head_dim = 0;
    double elements = 0, operations = 0;

    for (uint32_t e = 0; e < order->schema.exchange_count; e++) {
        const struct seqsync_exchange_shape *shape = &job->exchanges[e];
        if (shape->space != SEQSYNC_SPACE_CONTEXT && !order->by_heads[e]) {
            model.layers++;
            first = first != NULL ? first : shape;
            are_alike &= job_layers_are_alike(job, (uint32_t)(first - job->exchanges), e);
            head_dim = job_head_dim(job, e);
            elements += (double)shape->heads_kv * head_dim;
            operations += pair_operations(job, e);
        }
    }
    if (model.layers > 0 && are_alike && first->heads > 0 && first->heads <= PLAN_HEADS_MAX &&
        head_dim <= PLAN_HEADS_MAX) {
        model.heads = first->heads;
        model.heads_kv = (uint32_t)first->heads_kv;
        model.head_dim = head_dim;
    } else if (model.layers > 0) {
        /* Of keys and values, all that is known of some of them, only the product counts. */
        elements /= model.layers;
        model.head_dim = elements > PLAN_HEADS_MAX ? 64 : 1;
        elements /= model.head_dim;
        model.heads = elements < PLAN_HEADS_MAX ? (uint32_t)(elements + 0.5) : PLAN_HEADS_MAX;
        model.heads_kv = model.heads;
    }
    if (model.layers > 0) {
        const struct arena_format *format = &job->formats[first - job->exchanges];
        model.pair_seconds = operations / model.layers / order->machine.rank_rate;
        if (format->transient && order->batch.workload.rank_rate > 0 && job->member_count > 1) {
            model.transient = model.waits_in_layers = true;
            model.element_bytes = format->dtype > SEQSYNC_F32 ? 2 : sizeof(float);
        }
    }
    return model;
}

struct plan_model plan_order_layer(const struct plan_order *order, uint32_t exchange)
{
    const struct seqsync_exchange_shape *shape = &order->job->exchanges[exchange];
    struct plan_model model = machine_model(order);

    model.layers = 1;
    model.heads = shape->heads > 0 ? shape->heads : (uint32_t)shape->heads_kv;
    model.heads_kv = (uint32_t)shape->heads_kv;
    model.head_dim = job_head_dim(order->job, exchange);
    model.pair_seconds = pair_operations(order->job, exchange) / order->machine.rank_rate;
    return model;
}

/* There may be as many shapes as layers, and a large job takes long for each. */
static struct heads_price price_layer(const struct plan_order *order, uint32_t exchange)
{
    const struct plan_model model = plan_order_layer(order, exchange);

    lanes_progress();
    return heads_price(order->plan, &order->input, &model);
}

/* The first exchange that takes as long as the @e-th: layers of two shapes may take turns. */
static uint32_t first_alike(const struct job *job, uint32_t e)
{
    uint32_t first = 0;

    while (job->exchanges[first].space != job->exchanges[e].space ||
           !job_layers_are_alike(job, first, e)) {
        first++;
    }
    return first;
}

static bool goes_by_heads(const struct plan_order *order, uint32_t e, enum order_split split)
{
    const struct seqsync_exchange_shape *shape = &order->job->exchanges[e];

    if (shape->heads == 0 || shape->split == SEQSYNC_SPLIT_KEYS ||
        shape->split == SEQSYNC_SPLIT_QUERIES) {
        return false;
    }
    if (shape->split == SEQSYNC_SPLIT_HEADS) {
        return true;
    }
    if (split != ORDER_SPLIT_BY_PRICE) {
        return split == ORDER_SPLIT_BY_HEADS;
    }
    const struct heads_price price = price_layer(order, e);
    return heads_pay(&price);
}

void plan_order_split(struct plan_order *order, enum order_split split)
{
    memset(order->by_heads, 0, sizeof(order->by_heads));
    for (uint32_t e = 0; heads_can(order->plan) && e < order->schema.exchange_count; e++) {
        const uint32_t first = first_alike(order->job, e);
        order->by_heads[e] = first < e ? order->by_heads[first] : goes_by_heads(order, e, split);
    }
}

double plan_order_seconds(const struct plan_order *order)
{
    double seconds = 0;

    /* Shape by shape, so that each is priced once. */
    for (uint32_t first = 0; first < order->schema.exchange_count; first++) {
        const struct job *job = order->job;
        if (job->exchanges[first].space != SEQSYNC_SPACE_TOKENS ||
            first_alike(job, first) < first) {
            continue;
        }
        const struct heads_price price = price_layer(order, first);
        for (uint32_t e = first; e < order->schema.exchange_count; e++) {
            if (job->exchanges[e].space == SEQSYNC_SPACE_TOKENS &&
                job_layers_are_alike(job, first, e)) {
                seconds += order->by_heads[e]    ? price.heads_seconds
                           : order->in_berths[e] ? price.apart_seconds
                                                 : price.keys_seconds;
            }
        }
    }
    return seconds;
}

bool plan_order_must_lend(const struct plan_order *order)
{
    for (uint32_t e = 0; e < order->schema.exchange_count; e++) {
        if (order->schema.exchanges[e].split == SEQSYNC_SPLIT_QUERIES) {
            return true;
        }
    }
    return false;
}

/* The order has a plan without loans. Those are about the layers that go by keys under it. */
static int try_lending(struct plan_order *order)
{
    const struct plan_model model = plan_order_model(order);
    const int r = model.layers > 0 ? travel_try(&order->plan, &order->input, &model) : 0;

    if (r > 0) {
        plan_order_split(order, ORDER_SPLIT_BY_PRICE);
    }
    return r < 0 ? r : 0;
}

int plan_order_make(struct plan_order *order)
{
    struct plan_input input = order->input;
    const bool is_open = input.query_bytes > 0 && !plan_order_must_lend(order);

    lanes_progress();
    input.query_bytes = is_open ? 0 : input.query_bytes;
    int r = plan_new(&input, order->geometry_digest, &order->plan);
    if (r == 0) {
        plan_order_split(order, ORDER_SPLIT_BY_PRICE);
        r = is_open ? try_lending(order) : 0;
    }
    return r;
}
