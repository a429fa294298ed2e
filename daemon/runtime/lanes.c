#include "daemon/runtime/lanes.h"

#include "daemon/base/err.h"
#include "daemon/host/numa.h"

#include <assert.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>

/* A queue of jobs. */
struct queue {
    struct lane_job *head;
    struct lane_job **tail;
};

/* One of the two lists, and what its threads tell of themselves. */
struct list {
    pthread_cond_t work;
    struct queue queued;  /* under lock */
    atomic_ullong inside; /* signs of progress within jobs */
    uint32_t pending;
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
 * there. */
static void lane_settle(uint32_t thread)
{
    cpu_set_t processors, share;

    if (sched_getaffinity(0, sizeof(processors), &processors) == 0 &&
        numa_share(numa_tree_of_machine, &processors, thread, &share)) {
        (void)pthread_setaffinity_np(pthread_self(), sizeof(share), &share);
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

    (void)pthread_setname_np(pthread_self(), lane->list == LANE_SUMS ? "sums" : "plans");
    if (lane->list == LANE_SUMS) {
        lane_settle((uint32_t)(lane - lanes->threads));
    }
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
        job->done(job);
    }
}

static void lanes_on_wake(uv_async_t *async)
{
    lanes_report(async->data);
}

int lanes_new(uv_loop_t *loop, uint32_t count, struct lanes **ret)
{
    struct lanes *lanes = calloc(1, sizeof(*lanes) + (count + 1) * sizeof(lanes->threads[0]));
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
    for (; lanes->thread_count < count + 1; lanes->thread_count++) {
        struct lane *lane = &lanes->threads[lanes->thread_count];
        lane->lanes = lanes;
        lane->list = lanes->thread_count < count ? LANE_SUMS : LANE_REST;
        r = pthread_create(&lane->thread, NULL, lane_main, lane);
        if (r != 0) {
            lanes_close(lanes);
            return err_origin(-r);
        }
    }
    *ret = lanes;
    return 0;
}

static void submit(struct lanes *lanes, enum lane_list where, struct lane_job *job)
{
    struct list *list = &lanes->lists[where];

    job->list = where;
    list->pending++;
    pthread_mutex_lock(&lanes->lock);
    assert(!lanes->stopping);
    queue_push(&list->queued, job);
    pthread_mutex_unlock(&lanes->lock);
    pthread_cond_signal(&list->work);
}

void lanes_submit_sum(struct lanes *lanes, struct lane_job *job)
{
    submit(lanes, LANE_SUMS, job);
}

void lanes_submit(struct lanes *lanes, struct lane_job *job)
{
    submit(lanes, LANE_REST, job);
}

void lanes_submit_allocation(struct lanes *lanes, struct lane_job *job, uint64_t bytes)
{
    (void)bytes;
    submit(lanes, LANE_REST, job);
}

void lanes_submit_turn(struct lanes *lanes, struct lane_job *job)
{
    submit(lanes, LANE_REST, job);
}

void lanes_submit_last(struct lanes *lanes, struct lane_job *job)
{
    if (lanes->stopping) {
        job->run(job);
        job->done(job);
    } else {
        submit(lanes, LANE_REST, job);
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
    return lanes->lists[LANE_SUMS].pending + lanes->lists[LANE_REST].pending;
}

struct lane_health lanes_health(const struct lanes *lanes, enum lane_list which)
{
    const struct list *list = &lanes->lists[which];

    return (struct lane_health){.pending = list->pending,
                                .steps = list->completed +
                                         atomic_load_explicit(&list->inside, memory_order_relaxed)};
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
    lanes_report(lanes);
    assert(lanes_pending(lanes) == 0);
    uv_close((uv_handle_t *)&lanes->wake, lanes_on_closed);
}
