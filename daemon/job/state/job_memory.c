/*
 * Memory that a plan sizes: arenas and inbox, which workers share, and the private dK/dV partials.
 * It is kept while it is large enough. If not, the old goes before the new is charged: between two
 * steps nobody needs it, so that a job may grow to all that its user is allowed.
 */
#include "daemon/base/err.h"
#include "daemon/base/num.h"
#include "daemon/host/numa.h"
#include "daemon/job/state/job_state.h"

#include <assert.h>
#include <seqsync/status.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#define PRIVATE_PIECE ((size_t)64 << 20) /* made or given back between two signs of progress */
#define PLACED_BYTES ((size_t)4 << 20)   /* less may be of malloc()'s own pages, see main.c */

/* ---- layouts ---- */

void job_layouts_free(struct job_layouts *layouts)
{
    for (uint32_t s = 0; s < SEQSYNC_SPACES_N; s++) {
        free(layouts->move_rows[s]);
        layouts->move_rows[s] = NULL;
    }
    free(layouts->cuts);
    layouts->cuts = NULL;
    free(layouts->planes);
    layouts->planes = NULL;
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
    return memory->exchange_count == job->schema.exchange_count && memory->inbox.data != NULL &&
           memory->inbox.bytes >= layouts->inbox.bytes &&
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
    const size_t page = (size_t)sysconf(_SC_PAGESIZE);
    void *data = NULL;

    if (posix_memalign(&data, page, bytes == 0 ? page : bytes) != 0) {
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
    /* madvise() rounds up to the kernel's pages, and would zero what follows in the heap. */
    const size_t page = (size_t)sysconf(_SC_PAGESIZE);
    const size_t whole = data != NULL ? bytes / page * page : 0;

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

    ret->exchange_count = job->schema.exchange_count;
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
        job->resume_waiting(job);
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

void job_drop_kept(struct job *job)
{
    const uint64_t before = job->kept_plans.bytes;

    plan_cache_clear(&job->kept_plans);
    job_discharge(job, before - job->kept_plans.bytes);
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
