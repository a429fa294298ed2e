#include "daemon/runtime/lanes.h"

#include "daemon/base/err.h"
#include "daemon/host/numa.h"

#include <assert.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>

#define LARGE_BYTES (UINT64_C(1) << 20)

/* A queue of jobs. */
struct queue {
    struct lane_job *head;
    struct lane_job **tail;
};

/* One of the lists, and what its threads tell of themselves. */
struct list {
    pthread_cond_t work;
    struct queue queued;  /* under lock */
    atomic_ullong inside; /* signs of progress within jobs */
    uint32_t pending;     /* with those that are held back */
    uint64_t completed;
};

struct lane {
    struct lanes *lanes;
    enum lane_list list;
    pthread_t thread;
};

static _Thread_local struct list *own_list; /* of this thread, NULL = it is no lane */

struct lanes {
    uv_async_t wake; /* from lanes to the loop: something is finished */
    pthread_mutex_t lock;
    struct list lists[LANE_LISTS_N];
    struct queue finished; /* under lock */
    bool stopping;         /* under lock; only the loop's thread writes it */
    struct lane_job *held; /* of the rest, newest first; loop thread */
    uint32_t held_count;
    uint64_t last_number;
    uint32_t rest_threads;
    uint32_t thread_count;
    struct lane threads[];
};

static void queue_init(struct queue *queue)
{
    queue->head = NULL;
    queue->tail = &queue->head;
}

static void queue_push(struct queue *queue, struct lane_job *job)
{
    job->next = NULL;
    *queue->tail = job;
    queue->tail = &job->next;
}

static struct lane_job *queue_pop(struct queue *queue)
{
    struct lane_job *job = queue->head;
    if (job != NULL) {
        queue->head = job->next;
        if (queue->head == NULL) {
            queue->tail = &queue->head;
        }
    }
    return job;
}

/* The scheduler may otherwise put all of them on one node of a machine's memory, and leave them
 * there. This reads files, so the loop's thread does it: an idle lane holds no descriptor. */
static void lane_settle(const struct lanes *lanes, uint32_t thread)
{
    cpu_set_t processors, share;

    if (sched_getaffinity(0, sizeof(processors), &processors) == 0 &&
        numa_share(numa_tree_of_machine, &processors, thread, &share)) {
        (void)pthread_setaffinity_np(lanes->threads[thread].thread, sizeof(share), &share);
    }
}

/* Nobody is woken under the lock: it would take our processor, only to wait for us. */
static void lanes_finish(struct lanes *lanes, struct lane_job *job)
{
    pthread_mutex_lock(&lanes->lock);
    queue_push(&lanes->finished, job);
    pthread_mutex_unlock(&lanes->lock);
    uv_async_send(&lanes->wake);
}

static void *lane_main(void *arg)
{
    const struct lane *lane = arg;
    struct lanes *lanes = lane->lanes;
    struct list *list = &lanes->lists[lane->list];
    static const char *const names[LANE_LISTS_N] = {"sums", "plans", "frees"};

    (void)pthread_setname_np(pthread_self(), names[lane->list]);
    own_list = list;
    pthread_mutex_lock(&lanes->lock);
    for (;;) {
        struct lane_job *job = queue_pop(&list->queued);
        if (job == NULL) {
            if (lanes->stopping) {
                break;
            }
            pthread_cond_wait(&list->work, &lanes->lock);
            continue;
        }
        pthread_mutex_unlock(&lanes->lock);
        job->run(job);
        lanes_finish(lanes, job);
        pthread_mutex_lock(&lanes->lock);
    }
    pthread_mutex_unlock(&lanes->lock);
    return NULL;
}

static int lane_start(struct lanes *lanes, enum lane_list list)
{
    struct lane *lane = &lanes->threads[lanes->thread_count];

    lane->lanes = lanes;
    lane->list = list;
    const int r = pthread_create(&lane->thread, NULL, lane_main, lane);
    if (r == 0) {
        lanes->thread_count++;
        lanes->rest_threads += list == LANE_REST;
    }
    return -r;
}

/* Hands a job that waits for no other to the threads of its list. */
static void lanes_enqueue(struct lanes *lanes, struct lane_job *job)
{
    struct list *list = &lanes->lists[job->list];

    if (lanes->stopping) { /* it was held back until the threads had ended */
        job->run(job);
        lanes_finish(lanes, job);
        return;
    }
    if (job->list == LANE_REST && list->pending - lanes->held_count > lanes->rest_threads &&
        lanes->rest_threads < LANES_REST_MAX) {
        (void)lane_start(lanes, LANE_REST); /* if that fails, it waits for a busy thread */
    }
    pthread_mutex_lock(&lanes->lock);
    queue_push(&list->queued, job);
    pthread_mutex_unlock(&lanes->lock);
    pthread_cond_signal(&list->work);
}

/* Starts the jobs for which @done was the last one to wait for. */
static void lanes_release(struct lanes *lanes, const struct lane_job *done)
{
    struct lane_job **at = &lanes->held;

    while (*at != NULL && (*at)->number > done->number) {
        struct lane_job *job = *at;
        if ((job->awaited_lists >> done->list & 1) != 0 && --job->awaited == 0) {
            *at = job->next;
            lanes->held_count--;
            lanes_enqueue(lanes, job);
        } else {
            at = &job->next;
        }
    }
}

/* Completions are moved to a list of their own first: done() may submit more. */
static void lanes_report(struct lanes *lanes)
{
    struct queue ready;

    queue_init(&ready);
    pthread_mutex_lock(&lanes->lock);
    if (lanes->finished.head != NULL) {
        ready.head = lanes->finished.head;
        ready.tail = lanes->finished.tail;
        queue_init(&lanes->finished);
    }
    pthread_mutex_unlock(&lanes->lock);

    for (struct lane_job *job = ready.head, *next; job != NULL; job = next) {
        next = job->next;
        struct list *list = &lanes->lists[job->list];
        assert(list->pending > 0);
        list->pending--;
        list->completed++;
        if (job->list != LANE_SUMS) {
            lanes_release(lanes, job);
        }
        job->done(job);
    }
}

static void lanes_on_wake(uv_async_t *async)
{
    lanes_report(async->data);
}

int lanes_new(uv_loop_t *loop, uint32_t count, struct lanes **ret)
{
    struct lanes *lanes =
        calloc(1, sizeof(*lanes) + (count + 1 + LANES_REST_MAX) * sizeof(lanes->threads[0]));
    int r;

    if (lanes == NULL) {
        return err_origin(-ENOMEM);
    }
    pthread_mutex_init(&lanes->lock, NULL);
    for (int i = 0; i < LANE_LISTS_N; i++) {
        pthread_cond_init(&lanes->lists[i].work, NULL);
        queue_init(&lanes->lists[i].queued);
    }
    queue_init(&lanes->finished);
    r = uv_async_init(loop, &lanes->wake, lanes_on_wake);
    if (r < 0) {
        free(lanes);
        return err_origin(r);
    }
    lanes->wake.data = lanes;
    for (uint32_t i = 0; i < count + 2; i++) {
        r = lane_start(lanes, i < count ? LANE_SUMS : i == count ? LANE_REST : LANE_FREES);
        if (r < 0) {
            lanes_close(lanes);
            return err_origin(r);
        }
    }
    for (uint32_t i = 0; i < count; i++) {
        lane_settle(lanes, i);
    }
    *ret = lanes;
    return 0;
}

/* The job starts when the jobs that are now pending in @awaited_lists are done. */
static void submit(struct lanes *lanes, enum lane_list where, struct lane_job *job,
                   uint32_t awaited_lists)
{
    assert(!lanes->stopping);
    job->list = where;
    job->number = ++lanes->last_number;
    job->awaited_lists = awaited_lists;
    job->awaited = 0;
    for (uint32_t i = 0; i < LANE_LISTS_N; i++) {
        job->awaited += (awaited_lists >> i & 1) * lanes->lists[i].pending;
    }
    lanes->lists[where].pending++;
    if (job->awaited == 0) {
        lanes_enqueue(lanes, job);
        return;
    }
    job->next = lanes->held;
    lanes->held = job;
    lanes->held_count++;
}

void lanes_submit_sum(struct lanes *lanes, struct lane_job *job)
{
    submit(lanes, LANE_SUMS, job, 0);
}

void lanes_submit(struct lanes *lanes, struct lane_job *job)
{
    submit(lanes, LANE_REST, job, 0);
}

void lanes_submit_allocation(struct lanes *lanes, struct lane_job *job, uint64_t bytes)
{
    submit(lanes, LANE_REST, job, bytes >= LARGE_BYTES ? 1U << LANE_FREES : 0);
}

void lanes_submit_turn(struct lanes *lanes, struct lane_job *job)
{
    submit(lanes, LANE_REST, job, 1U << LANE_REST | 1U << LANE_FREES);
}

void lanes_submit_last(struct lanes *lanes, struct lane_job *job)
{
    if (lanes->stopping) {
        job->run(job);
        job->done(job);
    } else {
        submit(lanes, LANE_FREES, job, 0);
    }
}

void lanes_turn(struct lane_job *job)
{
    (void)job;
}

void lanes_run_sum(struct lanes *lanes, struct lane_job *job)
{
    job->list = LANE_SUMS;
    lanes->lists[LANE_SUMS].pending++;
    job->run(job);
    lanes_finish(lanes, job);
}

void lanes_progress(void)
{
    if (own_list != NULL) {
        atomic_fetch_add_explicit(&own_list->inside, 1, memory_order_relaxed);
    }
}

uint32_t lanes_pending(const struct lanes *lanes)
{
    return lanes->lists[LANE_SUMS].pending + lanes->lists[LANE_REST].pending +
           lanes->lists[LANE_FREES].pending;
}

struct lane_health lanes_health(const struct lanes *lanes, enum lane_list which)
{
    const struct list *list = &lanes->lists[which];

    return (struct lane_health){
        .pending = list->pending - (which == LANE_REST ? lanes->held_count : 0),
        .steps = list->completed + atomic_load_explicit(&list->inside, memory_order_relaxed)};
}

static void lanes_on_closed(uv_handle_t *handle)
{
    struct lanes *lanes = handle->data;

    for (int i = 0; i < LANE_LISTS_N; i++) {
        pthread_cond_destroy(&lanes->lists[i].work);
    }
    pthread_mutex_destroy(&lanes->lock);
    free(lanes);
}

void lanes_close(struct lanes *lanes)
{
    if (lanes == NULL) {
        return;
    }
    pthread_mutex_lock(&lanes->lock);
    lanes->stopping = true;
    for (int i = 0; i < LANE_LISTS_N; i++) {
        pthread_cond_broadcast(&lanes->lists[i].work);
    }
    pthread_mutex_unlock(&lanes->lock);
    for (uint32_t i = 0; i < lanes->thread_count; i++) {
        pthread_join(lanes->threads[i].thread, NULL);
    }
    while (lanes_pending(lanes) > 0) {
        lanes_report(lanes);
    }
    uv_close((uv_handle_t *)&lanes->wake, lanes_on_closed);
}
