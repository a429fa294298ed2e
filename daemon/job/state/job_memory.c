/*
 * Memory that a plan sizes: arenas and inbox, which workers share, and the private dK/dV partials.
 * It is kept while it is large enough. If not, the old goes before the new is charged: between two
 * steps nobody needs it, so that a job may grow to all that its user is allowed.
 */
#include "daemon/base/err.h"
#include "daemon/base/num.h"
#include "daemon/host/numa.h"
#include "daemon/job/state/job_private.h"
#include "daemon/plan/cost/heads.h"

#include <assert.h>
#include <seqsync/status.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

#define PRIVATE_PIECE ((size_t)64 << 20) /* made or given back between two signs of progress */
#define PLACED_BYTES ((size_t)4 << 20)   /* less may be of malloc()'s own pages, see main.c */

/* ---- layouts ---- */

/* Numbers the rows of partials that come to this node, or else those that go from it. */
static void number_partials(const struct job *job, const struct plan *plan, uint32_t s,
                            bool incoming, struct job_layouts *ret)
{
    const struct plan_space *space = &plan->spaces[s];

    for (uint32_t m = 0; m < space->move_count; m++) {
        const struct plan_move *move = &space->moves[m];
        const uint32_t to = incoming ? job->rank_nodes[move->holder] : move->node;
        if (to == job->host->node) {
            ret->move_rows[s][m] = ret->partial_rows[s];
            ret->partial_rows[s] += move->rows;
        }
    }
}

/* Of exchanges in berths, partials come to one place after the other, and go from the berths. */
static bool layout_partials(const struct job *job, const struct plan *plan, struct job_layouts *ret)
{
    int64_t incoming[SEQSYNC_SPACES_N];
    size_t shared = 0;

    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        const struct plan_space *space = &plan->spaces[s];
        ret->move_rows[s] = malloc((space->move_count + 1) * sizeof(int64_t));
        if (ret->move_rows[s] == NULL) {
            return false;
        }
        memset(ret->move_rows[s], -1, space->move_count * sizeof(int64_t));
        number_partials(job, plan, s, /* incoming= */ true, ret);
        incoming[s] = ret->partial_rows[s];
        number_partials(job, plan, s, /* incoming= */ false, ret);
    }
    for (uint32_t e = 0; e < job->schema.exchange_count; e++) {
        size_t bytes;
        const struct seqsync_exchange_shape *shape = &job->exchanges[e];
        const int64_t rows =
            ret->in_berths[e] ? incoming[shape->space] : ret->partial_rows[shape->space];
        ret->partial_offsets[e] = ret->in_berths[e] ? 0 : ret->partial_bytes;
        if (shape->forward_only != 0 || ret->by_heads[e]) {
            continue;
        }
        if (!num_mul_size(&bytes, 2 * (size_t)rows, job_row_bytes(job, e)) ||
            !num_round_up(&bytes, bytes, ARENA_ALIGN)) {
            return false;
        }
        if (ret->in_berths[e]) {
            shared = bytes > shared ? bytes : shared;
        } else if (!num_add_size(&ret->partial_bytes, ret->partial_bytes, bytes)) {
            return false;
        }
    }
    for (uint32_t e = 0; e < job->schema.exchange_count; e++) {
        ret->partial_offsets[e] += ret->in_berths[e] ? ret->partial_bytes : 0;
    }
    return num_add_size(&ret->partial_bytes, ret->partial_bytes, shared);
}

bool job_layout(const struct plan_order *order, struct job_layouts *ret)
{
    const struct job *job = order->job;
    const struct plan *plan = order->plan;
    struct arena_schema schema = job->schema;
    int64_t inbox_rows[SEQSYNC_SPACES_N];

    ret->cuts = malloc(((size_t)job->world_size + 1) * sizeof(*ret->cuts));
    if (ret->cuts == NULL) {
        return false;
    }
    heads_cut(plan, ret->cuts);
    memcpy(ret->by_heads, order->by_heads, sizeof(ret->by_heads));
    memcpy(ret->in_berths, order->in_berths, sizeof(ret->in_berths));
    if (order->berth_count > 0) {
        ret->berths = plan_order_berths(order, job->host->node, order->berth_count);
    }
    ret->berths.exchanges = ret->in_berths;
    schema.by_heads = ret->by_heads;
    schema.berths = ret->berths;
    for (uint32_t i = 0; i < job->local_count; i++) {
        for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
            ret->rows[i][s] = plan->spaces[s].parts[job->local_ranks[i]].rows;
        }
    }
    for (uint32_t i = 0; i < job->local_count; i++) {
        struct arena_rows rows = {.near_rows =
                                      arena_near_rows((const int64_t(*)[SEQSYNC_SPACES_N])ret->rows,
                                                      job->local_count, i)};
        for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
            const struct plan_part *part = &plan->spaces[s].parts[job->local_ranks[i]];
            rows.rows[s] = part->rows;
            rows.return_rows[s] = ret->return_rows[i][s] = part->return_rows;
        }
        if (!arena_rank_layout(&schema, &rows, &ret->ranks[i])) {
            return false;
        }
    }
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        inbox_rows[s] = plan->spaces[s].inbox_rows[job->host->node];
    }
    return arena_inbox_layout(&schema, inbox_rows, (const int64_t(*)[SEQSYNC_SPACES_N])ret->rows,
                              &ret->inbox) &&
           layout_partials(job, plan, ret);
}

void job_layouts_free(struct job_layouts *layouts)
{
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        free(layouts->move_rows[s]);
        layouts->move_rows[s] = NULL;
    }
    free(layouts->cuts);
    layouts->cuts = NULL;
}

struct job_sizes job_layouts_sizes(const struct job *job, const struct job_layouts *layouts)
{
    struct job_sizes sizes = {.inbox = layouts->inbox.bytes, .partials = layouts->partial_bytes};

    for (uint32_t i = 0; i < job->local_count; i++) {
        sizes.arenas[i] = layouts->ranks[i].bytes;
    }
    return sizes;
}

uint64_t job_sizes_bytes(const struct job *job, const struct job_sizes *sizes)
{
    uint64_t bytes = sizes->inbox + sizes->partials;

    for (uint32_t i = 0; i < job->local_count; i++) {
        bytes += sizes->arenas[i];
    }
    return bytes;
}

static void grow_to(size_t *size, size_t least)
{
    *size = *size < least ? least : *size;
}

void job_sizes_keep(const struct job *job, struct job_sizes *sizes)
{
    const struct job_step_memory *memory = &job->step_memory;

    grow_to(&sizes->inbox, memory->inbox.bytes);
    grow_to(&sizes->partials, memory->partial_bytes);
    for (uint32_t i = 0; i < job->local_count; i++) {
        grow_to(&sizes->arenas[i], memory->arenas[i].bytes);
    }
}

/* ---- making and giving back ---- */

bool job_memory_is_enough(const struct job *job, const struct job_layouts *layouts)
{
    const struct job_step_memory *memory = &job->step_memory;

    for (uint32_t i = 0; i < job->local_count; i++) {
        if (memory->arenas[i].data == NULL || memory->arenas[i].bytes < layouts->ranks[i].bytes) {
            return false;
        }
    }
    return memory->inbox.data != NULL && memory->inbox.bytes >= layouts->inbox.bytes &&
           memory->partial_bytes >= layouts->partial_bytes;
}

void job_step_memory_init(struct job_step_memory *memory)
{
    *memory = (struct job_step_memory){.inbox = SEGMENT_NULL};
    for (uint32_t i = 0; i < SEQSYNC_LOCAL_RANKS_MAX; i++) {
        memory->arenas[i] = (struct segment)SEGMENT_NULL;
    }
}

void *job_private_memory(size_t bytes, int numa_node)
{
    void *data = NULL;

    if (posix_memalign(&data, ARENA_PAGE, bytes == 0 ? ARENA_PAGE : bytes) != 0) {
        return NULL;
    }
    if (bytes >= PLACED_BYTES) {
        numa_place(numa_tree_of_machine, data, bytes, numa_node);
    }
    for (size_t at = 0; at < bytes; at += PRIVATE_PIECE) {
        memset((char *)data + at, 0, bytes - at < PRIVATE_PIECE ? bytes - at : PRIVATE_PIECE);
        lanes_progress();
    }
    return data;
}

void job_private_free(void *data, size_t bytes)
{
    const size_t whole = data != NULL ? bytes / ARENA_PAGE * ARENA_PAGE : 0;

    /* free() would unmap all at once: see segment_deinit(). */
    for (size_t at = 0; at < whole; at += PRIVATE_PIECE) {
        (void)madvise((char *)data + at, whole - at < PRIVATE_PIECE ? whole - at : PRIVATE_PIECE,
                      MADV_DONTNEED);
        lanes_progress();
    }
    free(data);
}

int job_step_memory_make(const struct job *job, const struct job_sizes *sizes,
                         struct job_step_memory *ret)
{
    const int near = job_numa_node(job);
    int r = segment_init_near(&ret->inbox, "seqsync-inbox", sizes->inbox, near);

    for (uint32_t i = 0; i < job->local_count && r == 0; i++) {
        r = segment_init_near(&ret->arenas[i], "seqsync-arena", sizes->arenas[i],
                              job->numa_nodes[i]);
    }
    if (r < 0 || sizes->partials == 0) {
        return err_trace(r);
    }
    ret->partials = job_private_memory(sizes->partials, near);
    if (ret->partials == NULL) {
        return err_origin(-ENOMEM);
    }
    ret->partial_bytes = sizes->partials;
    return 0;
}

void job_step_memory_deinit(struct job_step_memory *memory)
{
    for (uint32_t i = 0; i < SEQSYNC_LOCAL_RANKS_MAX; i++) {
        segment_deinit(&memory->arenas[i]);
    }
    segment_deinit(&memory->inbox);
    job_private_free(memory->partials, memory->partial_bytes);
    memory->partials = NULL;
    memory->partial_bytes = 0;
}

void job_step_memory_drain(const struct job_step_memory *memory)
{
    for (uint32_t i = 0; i < SEQSYNC_LOCAL_RANKS_MAX; i++) {
        segment_drain(&memory->arenas[i]);
    }
    segment_drain(&memory->inbox);
}

uint64_t job_step_memory_take(struct job *job, struct job_step_memory *ret)
{
    struct job_step_memory *memory = &job->step_memory;
    uint64_t bytes = memory->inbox.bytes + memory->partial_bytes;

    assert(job->step_users == 0);
    /* Afterwards no late frame of an earlier plan finds memory to go to. */
    bulk_forget_steps(job->host->bulk, job->id);
    for (uint32_t i = 0; i < job->local_count; i++) {
        bytes += memory->arenas[i].bytes;
    }
    *ret = *memory;
    job_step_memory_init(memory);
    return bytes;
}

void job_step_use(struct job *job)
{
    job->step_users++;
}

void job_step_unuse(struct job *job)
{
    assert(job->step_users > 0);
    job->step_users--;
    if (job->step_users == 0 && job->waiting != NULL) {
        job_plan_resume(job);
    }
}

/* ---- charges ---- */

struct amount {
    char text[32];
};

static struct amount amount_of(uint64_t bytes)
{
    const bool small = bytes < 1 << 20;
    struct amount ret;

    snprintf(ret.text, sizeof(ret.text), "%.1f %s", (double)bytes / (small ? 1 << 10 : 1 << 20),
             small ? "KiB" : "MiB");
    return ret;
}

/* Why @bytes cannot be charged; what could be is said as well. */
static void charge_explain(struct job *job, int outcome, const char *what, uint64_t bytes)
{
    if (outcome == QUOTA_MANY_USERS) {
        snprintf(job->error, sizeof(job->error), "too many users have shared memory here");
        return;
    }
    snprintf(job->error, sizeof(job->error), "%s %s, but only %s of %s are free", what,
             amount_of(bytes).text, amount_of(quota_room(job->host->quota, job->uid)).text,
             outcome == QUOTA_FULL ? "the daemon's shared memory ([arena] limit)"
                                   : "this user's shared memory ([arena] per-user-limit)");
}

/* A step goes before plans that might be used again. */
static int charge(struct job *job, uint64_t bytes)
{
    int outcome = quota_charge(job->host->quota, job->uid, bytes);

    if (outcome != 0 && job->kept_plans.bytes > 0) {
        job_drop_kept(job);
        outcome = quota_charge(job->host->quota, job->uid, bytes);
    }
    return outcome;
}

int job_charge(struct job *job, uint64_t bytes, const char *what)
{
    const int outcome = charge(job, bytes);

    if (outcome != 0) {
        charge_explain(job, outcome, what, bytes);
        return SEQSYNC_ERR_NO_CAPACITY;
    }
    job->charged_bytes += bytes;
    return 0;
}

int job_charge_step(struct job *job, uint64_t bytes, int64_t tokens)
{
    const int outcome = charge(job, bytes);
    const uint64_t room = quota_room(job->host->quota, job->uid);

    if (outcome == 0) {
        job->charged_bytes += bytes;
        return 0;
    }
    charge_explain(job, outcome, "the step needs", bytes);
    if (outcome != QUOTA_MANY_USERS) {
        /* Rows are what takes memory, and a rank's rows grow as the batch does. */
        const size_t length = strlen(job->error);
        snprintf(job->error + length, sizeof(job->error) - length,
                 ": of the batch's %lld tokens about %lld would fit", (long long)tokens,
                 (long long)((double)tokens * (double)room / (double)bytes));
    }
    return SEQSYNC_ERR_NO_CAPACITY;
}

void job_discharge(struct job *job, uint64_t bytes)
{
    assert(job->charged_bytes >= bytes);
    quota_release(job->host->quota, job->uid, bytes);
    job->charged_bytes -= bytes;
}
