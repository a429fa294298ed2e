/*
 * A step's plan and the memory that it sizes. What may take long runs on a lane, in three goes:
 * plan and layouts are made; the old memory goes; and, after the charge in the loop, the new is
 * made. A plan of a batch with the same geometry (lengths, masks, placement) is used again, unless
 * ranks keep larger buffers by now: that of the last step, or a kept one, or one that was begun
 * when the batch was announced. If the memory is large enough, and leaves room for the buffers of
 * layers by heads, it is used again as well. If not, the old goes first: a plan comes when the step
 * before is committed on all nodes, so at most a zero-copy send is not quite done with it, which is
 * waited for.
 */
#include "daemon/base/err.h"
#include "daemon/base/hash.h"
#include "daemon/job/planning/planning.h"
#include "daemon/job/step/step.h"
#include "daemon/plan/explain.h"
#include "daemon/plan/planner.h"
#include "daemon/plan/strategy.h"

#include <assert.h>
#include <seqsync/status.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

struct plan_job {
    struct lane_job lane;
    struct job *job;
    uint64_t step; /* 0 = not begun yet: the batch was announced */
    struct plan_order order;
    struct job_layouts layouts;
    struct plan *old; /* of the step before, until the new one has its memory */
    uint64_t old_key;
    struct job_sizes sizes;        /* of new memory */
    struct job_step_memory memory; /* the old until it is gone, the new until the job has it */
    uint64_t charged;              /* for memory, likewise */
    int32_t code;                  /* enum seqsync_status */
    const char *error;
    char text[160]; /* of an error that names numbers */
};

static void plan_fail(struct plan_job *work, int32_t code, const char *error)
{
    work->code = code;
    work->error = error;
}

/* ---- the lane's three goes ---- */

static void plan_run(struct lane_job *lane)
{
    struct plan_job *work = (struct plan_job *)(void *)lane;
    const struct plan_order *order = &work->order;

    if (work->job->ending) {
        return; /* others wait for the lane */
    }
    plan_order_run(&work->order);
    if (order->error != NULL) {
        plan_fail(work, order->code, order->error);
    } else if (!job_layout(order, &work->layouts)) {
        plan_fail(work, SEQSYNC_ERR_NO_CAPACITY,
                  "the batch needs more memory than can be addressed");
    }
}

static void release_run(struct lane_job *lane)
{
    struct plan_job *work = (struct plan_job *)(void *)lane;

    job_step_memory_drain(&work->memory);
    job_step_memory_deinit(&work->memory);
}

static void memory_run(struct lane_job *lane)
{
    struct plan_job *work = (struct plan_job *)(void *)lane;

    if (work->job->ending) {
        return;
    }
    if (!segment_memory_has_room(work->charged)) {
        snprintf(work->text, sizeof(work->text),
                 "the step needs %.1f MiB of memory, and the machine has less than that available",
                 (double)work->charged / (1 << 20));
        plan_fail(work, SEQSYNC_ERR_NO_MEMORY, work->text);
        return;
    }
    const int r = job_step_memory_make(work->job, &work->sizes, &work->memory);
    if (r < 0) {
        const char *why;
        const int32_t code = segment_refusal(r, &why);
        snprintf(work->text, sizeof(work->text), "cannot make the shared memory of the step: %s",
                 why);
        plan_fail(work, code, work->text);
        job_step_memory_deinit(&work->memory);
    }
}

/* ---- taking over what the lane made ---- */

static void take_layouts(struct job *job, struct job_layouts *layouts)
{
    memcpy(job->rank_layouts, layouts->ranks, sizeof(job->rank_layouts));
    job->inbox_layout = layouts->inbox;
    free(job->planes);
    job->planes = layouts->planes;
    layouts->planes = NULL;
    memcpy(job->local_rows, layouts->rows, sizeof(job->local_rows));
    memcpy(job->local_return_rows, layouts->return_rows, sizeof(job->local_return_rows));
    memcpy(job->partial_offsets, layouts->partial_offsets, sizeof(job->partial_offsets));
    memcpy(job->by_heads, layouts->by_heads, sizeof(job->by_heads));
    memcpy(job->in_berths, layouts->in_berths, sizeof(job->in_berths));
    job->berths = layouts->berths;
    job->berths.exchanges = job->in_berths;
    free(job->cuts);
    job->cuts = layouts->cuts;
    layouts->cuts = NULL;
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        free(job->move_rows[s]);
        job->move_rows[s] = layouts->move_rows[s];
        layouts->move_rows[s] = NULL;
        job->partial_rows[s] = layouts->partial_rows[s];
    }
}

/* Of keys that layers read which do not go by heads. */
static uint64_t planned_kv_bytes(const struct job *job)
{
    uint64_t bytes = 0;

    for (uint32_t e = 0; e < job->schema.exchange_count; e++) {
        if (job->by_heads[e]) {
            continue;
        }
        bytes += job_times(job, e) *
                 (uint64_t)job->plan->spaces[job->exchanges[e].space].inbox_rows[job->host->node] *
                 job_kv_row_bytes(job, e);
    }
    return bytes;
}

static double mean_pairs(const struct job *job)
{
    const struct plan_space *space = &job->plan->spaces[SEQSYNC_SPACE_TOKENS];
    double pairs = 0;

    for (uint32_t rank = 0; rank < job->world_size; rank++) {
        pairs += (double)space->parts[rank].area;
    }
    return pairs / job->world_size;
}

/* Which exchanges go by heads is known. */
static void describe_plan(struct job *job)
{
    bool by_heads = false;

    for (uint32_t e = 0; e < job->schema.exchange_count; e++) {
        by_heads |= job->by_heads[e];
    }
    (void)snprintf(job->strategy, sizeof(job->strategy), "%s%s", strategy_name(job->plan),
                   by_heads ? ", attention by heads" : "");
}

/* What comes to this node because queries travel, in a forward and a backward pass, and what does
 * not. */
static void plan_queries(struct job *job)
{
    const struct plan *plan = job->plan;
    const uint32_t node = job->host->node;
    uint64_t lent = 0, guests = 0;

    job->query_planned_bytes = 0;
    job->kv_spared_bytes = 0;
    for (uint32_t i = 0; i < plan->loan_count; i++) {
        const struct seqsync_loan *loan = &plan->loans[i];
        lent += plan->rank_nodes[loan->from] == node ? (uint64_t)loan->count : 0;
        guests += plan->rank_nodes[loan->to] == node ? (uint64_t)loan->count : 0;
    }
    for (uint32_t e = 0; e < job->schema.exchange_count; e++) {
        const struct seqsync_exchange_shape *shape = &job->exchanges[e];
        if (shape->space != SEQSYNC_SPACE_TOKENS || job->by_heads[e]) {
            continue;
        }
        const struct seqsync_layer layer = arena_layer(&job->schema, e);
        const uint64_t q = (uint64_t)shape->head_dim, o = (uint64_t)layer.value_dim;
        const uint64_t element = seqsync_dtype_bytes(layer.dtype), f32 = sizeof(float);
        /* Q, and O with the log-sum-exp; Q and dO with that and delta, and dQ. */
        uint64_t bytes = guests * q * element + lent * (o + 1) * f32;
        bytes += shape->forward_only ? 0 : guests * ((q + o) * element + 2 * f32) + lent * q * f32;
        job->query_planned_bytes += bytes * shape->heads;
        job->kv_spared_bytes += (uint64_t)plan->spared_rows[node] * job_kv_row_bytes(job, e);
    }
}

/* Of all that every node must have chosen alike. */
static uint64_t choice_digest(const struct job *job)
{
    struct hash hash;

    hash_init(&hash);
    hash_u64(&hash, job->plan->digest);
    hash_u64(&hash, job->layers_digest);
    hash_bytes(&hash, job->by_heads, sizeof(job->by_heads));
    hash_bytes(&hash, job->in_berths, sizeof(job->in_berths));
    return hash_end(&hash);
}

static int take_plan(struct plan_job *work)
{
    struct job *job = work->job;
    struct step_shape shape;
    void *memory = NULL;
    const int r = job_shape_make(job, work->order.plan, &memory, &shape);

    if (r < 0) {
        return err_trace(r);
    }
    /* Afterwards no late frame of an earlier plan finds memory to go to. */
    bulk_forget_steps(job->host->bulk, job->id);
    free(job->shape_memory);
    job->shape_memory = memory;
    job->shape = shape;
    work->old = job->plan;
    work->old_key = job->plan_key;
    job->plan = work->order.plan;
    job->plan_key = work->order.key;
    job->planned_link_rate = job->member_count > 1 ? (uint64_t)work->order.machine.link_rate : 0;
    job->is_by_speed = work->order.input.rank_speeds != NULL;
    work->order.plan = NULL;
    take_layouts(job, &work->layouts);
    job->shape.by_heads = job->by_heads;
    job->shape.in_berths = job->in_berths;
    job->shape.berths = job->berths.count;
    job->shape.plan_digest = choice_digest(job);
    job->kv_planned_bytes = planned_kv_bytes(job);
    job->heads_pairs = mean_pairs(job);
    describe_plan(job);
    plan_queries(job);
    return 0;
}

static void plan_work_free(struct plan_job *work)
{
    struct job *job = work->job;

    job_layouts_free(&work->layouts);
    plan_order_deinit(&work->order);
    job_discharge(job, work->charged);
    if (job->ending) {
        plan_free(work->old);
    } else {
        job_keep_plan(job, work->old_key, work->old);
    }
    free(work);
    job_unref(job);
}

static void plan_finish(struct job *job, uint64_t step, int32_t code, const char *error)
{
    if (job->ending) {
        return;
    }
    if (code == 0 && job_expect_step(job, step) < 0) {
        code = SEQSYNC_ERR_NO_MEMORY;
        error = "out of memory for the step's transfers";
    }
    if (code == 0) {
        job_predict(job);
    }
    job->step = step;
    job->kv_moved_bytes = 0;
    job->query_moved_bytes = 0;
    job->parts_made = false;
    if (code == 0 && job_parts_are_large(job)) {
        code = job_make_parts(job);
        if (code == 0) {
            return; /* it tells when they are there */
        }
        error = job->error;
    }
    job->host->ops.on_planned(job->host->ctx, job, step, code, error);
}

static void plan_end(struct plan_job *work)
{
    struct job *job = work->job;

    if (work->error == NULL) {
        job_keep_buffers(job, &work->order);
    }
    plan_finish(work->job, work->step, work->code, work->error);
    plan_work_free(work);
}

static void memory_done(struct lane_job *lane)
{
    struct plan_job *work = (struct plan_job *)(void *)lane;
    struct job *job = work->job;

    if (work->error == NULL) { /* if the job is ending, it goes with the rest */
        job->step_memory = work->memory;
        work->charged = 0; /* the job's from now on */
        job->memory_version++;
        job->planned = true;
    }
    plan_end(work);
}

/* Charges the new plan in the place of the old one, which goes next. */
static bool charge_plan(const struct plan_job *work)
{
    struct job *job = work->job;
    const uint64_t bytes = explain_bytes(work->order.plan);

    job_discharge(job, job->plan_bytes);
    job->plan_bytes = 0;
    if (job_charge(job, bytes, "the plan of the batch needs") != 0) {
        return false;
    }
    job->plan_bytes = bytes;
    return true;
}

/* Charges new memory of the work's sizes if there is room for @later bytes besides. */
static bool charge_sizes(struct plan_job *work, uint64_t later)
{
    struct job *job = work->job;
    const uint64_t bytes = job_sizes_bytes(job, &work->sizes);

    if (job_charge_step(job, bytes + later, job->shape.total_tokens) != 0) {
        return false;
    }
    job_discharge(job, later);
    work->charged = bytes;
    return true;
}

/* What ranks will ask for because of layers by heads and queries that travel, besides the buffers
 * that they have: it is refused before the step begins. */
static uint64_t lacking_heads(const struct plan_job *work)
{
    return (uint64_t)work->order.lacking_bytes[work->job->host->node];
}

/* Whether the job's memory is enough for the plan, and leaves room for that, its parts, and what
 * ranks will ask for. Else what is larger than it has to be must go. */
static bool may_keep_memory(struct plan_job *work)
{
    struct job *job = work->job;
    const struct plan *plan = work->order.plan;
    const uint64_t bytes = explain_bytes(plan);
    const uint64_t later = lacking_heads(work) + job_parts_growth(job, plan) +
                           (bytes > job->plan_bytes ? bytes - job->plan_bytes : 0);

    if (!job_memory_is_enough(job, &work->layouts) ||
        job_charge(job, later, "the batch needs") != 0) {
        return false;
    }
    job_discharge(job, later);
    return true;
}

/* As much as the plan needs, and no less than there was if that can be. */
static bool charge_memory(struct plan_job *work)
{
    struct job *job = work->job;
    const uint64_t later = lacking_heads(work) + job_parts_growth(job, job->plan);

    if (segment_memory_has_room(job_sizes_bytes(job, &work->sizes) + later) &&
        charge_sizes(work, later)) {
        return true;
    }
    work->sizes = job_layouts_sizes(job, &work->layouts);
    return charge_sizes(work, later);
}

/* False if the work has failed. */
static bool charge_and_take_plan(struct plan_job *work)
{
    if (!charge_plan(work)) {
        plan_fail(work, SEQSYNC_ERR_NO_CAPACITY, work->job->error);
    } else if (take_plan(work) < 0) {
        plan_fail(work, SEQSYNC_ERR_NO_MEMORY, "out of memory for the plan");
    }
    return work->error == NULL;
}

static void release_done(struct lane_job *lane)
{
    struct plan_job *work = (struct plan_job *)(void *)lane;
    struct job *job = work->job;

    job_discharge(job, work->charged);
    work->charged = 0;
    if (!job->ending && charge_and_take_plan(work)) {
        if (charge_memory(work)) {
            work->lane = (struct lane_job){.run = memory_run, .done = memory_done};
            lanes_submit_allocation(job->host->lanes, &work->lane, work->charged);
            return;
        }
        plan_fail(work, SEQSYNC_ERR_NO_CAPACITY, job->error);
    }
    plan_end(work);
}

/* Nobody uses the old memory, or it stays. */
static void plan_proceed(struct plan_job *work)
{
    struct job *job = work->job;

    if (may_keep_memory(work)) {
        job->planned |= charge_and_take_plan(work);
        plan_end(work);
        return;
    }
    work->sizes = job_layouts_sizes(job, &work->layouts);
    job_sizes_keep(job, &work->sizes);
    job->planned = false;
    /* Also if there is none yet: others' memory may be going, whose room is free afterwards. */
    work->charged = job_step_memory_take(job, &work->memory);
    work->lane = (struct lane_job){.run = release_run, .done = release_done};
    const uint64_t need = job_sizes_bytes(job, &work->sizes) + explain_bytes(work->order.plan) +
                          lacking_heads(work) + job_parts_growth(job, work->order.plan);
    if (need <= quota_room(job->host->quota, job->uid) + work->charged) {
        lanes_submit(job->host->lanes, &work->lane);
    } else {
        lanes_submit_turn(job->host->lanes, &work->lane);
    }
}

/* Nobody has begun the step yet. If its plan could not be made, the step itself will say so. */
static void plan_keep(struct plan_job *work)
{
    struct plan *plan = work->error == NULL && !work->job->ending ? work->order.plan : NULL;

    if (plan != NULL) {
        work->order.plan = NULL;
        job_keep_plan(work->job, work->order.key, plan);
    }
    plan_work_free(work);
}

/* The old memory is no longer in use, or the job ends. */
static void job_plan_resume(struct job *job)
{
    struct plan_job *work = job->waiting;

    job->waiting = NULL;
    if (job->ending) {
        plan_work_free(work);
    } else {
        plan_proceed(work);
    }
}

static void plan_done(struct lane_job *lane)
{
    struct plan_job *work = (struct plan_job *)(void *)lane;
    struct job *job = work->job;

    job->ahead = job->ahead == work ? NULL : job->ahead;
    if (work->step == 0) {
        plan_keep(work);
    } else if (work->error != NULL || job->ending) {
        plan_end(work);
    } else if (job->step_users > 0 && !may_keep_memory(work)) {
        assert(job->waiting == NULL);
        job->waiting = work;
        job->resume_waiting = job_plan_resume;
    } else {
        plan_proceed(work);
    }
}

static struct plan_job *plan_work_new(struct job *job, const uint8_t *batch, size_t length)
{
    struct plan_job *work = calloc(1, sizeof(*work));

    if (work != NULL) {
        work->job = job;
        work->lane = (struct lane_job){.run = plan_run, .done = plan_done};
        plan_order_init(&work->order, job, batch, length);
        job_step_memory_init(&work->memory);
        job_ref(job);
    }
    return work;
}

/* Layers that were added count from the same step on all nodes. */
static void take_added_layers(struct job *job)
{
    if (job->schema.exchange_count < job->added_count) {
        job->schema.exchange_count = job->added_count;
        job->layers_digest = arena_schema_digest(&job->schema);
        job_speeds_follow_schema(job);
    }
}

void job_plan(struct job *job, uint64_t step)
{
    take_added_layers(job);
    struct plan_job *work = plan_work_new(job, job->batch, job->batch_length);

    assert(!job->ending && job->admitted);
    job_residuals_turn(job);
    if (work == NULL) {
        plan_finish(job, step, SEQSYNC_ERR_NO_MEMORY, "out of memory for the plan");
        return;
    }
    job->seed = work->order.seed;
    if (job->planned && job->plan_key == work->order.key) {
        plan_work_free(work);
        plan_finish(job, step, 0, NULL);
    } else if (job->ahead != NULL && job->ahead->order.key == work->order.key) {
        plan_work_free(work);
        job->ahead->step = step; /* the lane does not look at it */
    } else {
        work->step = step;
        work->order.plan = job_take_kept(job, work->order.key);
        lanes_submit(job->host->lanes, &work->lane);
    }
}

const char *job_announce(struct job *job, const uint8_t *bytes, size_t length)
{
    const uint64_t digest = batch_digest(bytes, length);

    /* All ranks of the node may say it. */
    if (digest == job->announced) {
        return NULL;
    }
    const char *why = job_check_batch(job, bytes, length, job->schema.exchange_count);
    if (why != NULL || job->ending || job->ahead != NULL) {
        return why != batch_no_memory ? why : NULL; /* the step will plan for itself */
    }
    struct plan_job *work = plan_work_new(job, bytes, length);
    if (work == NULL) {
        return NULL; /* the step will plan for itself, and say if it cannot */
    }
    job->announced = digest;
    if (work->order.key == job->plan_key || plan_cache_has(&job->kept_plans, work->order.key)) {
        plan_work_free(work);
    } else {
        job->ahead = work;
        lanes_submit(job->host->lanes, &work->lane);
    }
    return NULL;
}
