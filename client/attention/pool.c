#include "client/attention/pool.h"

#include <fenv.h>
#include <pthread.h>
#include <signal.h>
#include <stdbool.h>
#include <stdlib.h>

/* One call of pool_run(), on the caller's stack. */
struct job {
    struct job *next;
    pool_work *work;
    void *shared;
    size_t bytes;
    fenv_t float_mode;
    int32_t wanted;  /* threads that may still join */
    int32_t running; /* threads that have joined and not yet returned */
    pthread_cond_t finished;
};

static pthread_once_t fork_once = PTHREAD_ONCE_INIT;
static bool survives_fork;

/* Guards the rest, and the counts of all jobs. */
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t posted = PTHREAD_COND_INITIALIZER;
static struct job *jobs;
static int32_t thread_count;

static void before_fork(void)
{
    pthread_mutex_lock(&lock);
}

static void after_fork_in_parent(void)
{
    pthread_mutex_unlock(&lock);
}

static void after_fork_in_child(void)
{
    jobs = NULL;
    thread_count = 0;
    pthread_cond_init(&posted, NULL);
    pthread_mutex_unlock(&lock);
}

static void watch_forks(void)
{
    survives_fork = pthread_atfork(before_fork, after_fork_in_parent, after_fork_in_child) == 0;
}

static struct job *job_join(void)
{
    for (;;) {
        for (struct job *job = jobs; job; job = job->next) {
            if (job->wanted > 0) {
                job->wanted--;
                job->running++;
                return job;
            }
        }
        pthread_cond_wait(&posted, &lock);
    }
}

static void *thread_main(void *unused)
{
    void *memory = NULL;
    size_t bytes = 0;

    (void)unused;
    (void)pthread_setname_np(pthread_self(), "seqsync-attn");
    pthread_mutex_lock(&lock);
    for (;;) {
        struct job *job = job_join();

        pthread_mutex_unlock(&lock);
        if (bytes < job->bytes) {
            free(memory);
            memory = aligned_alloc(POOL_ALIGNMENT, job->bytes);
            bytes = memory ? job->bytes : 0;
        }
        if (memory && fesetenv(&job->float_mode) == 0) {
            job->work(job->shared, memory);
        }
        pthread_mutex_lock(&lock);
        if (--job->running == 0) {
            pthread_cond_signal(&job->finished);
        }
    }
    return NULL;
}

static void start_threads(int32_t count)
{
    sigset_t all;
    sigset_t before;
    pthread_t thread;

    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    while (thread_count < count && pthread_create(&thread, NULL, thread_main, NULL) == 0) {
        pthread_detach(thread);
        thread_count++;
    }
    pthread_sigmask(SIG_SETMASK, &before, NULL);
}

static void job_post(struct job *job)
{
    const int32_t wanted = job->wanted;

    pthread_mutex_lock(&lock);
    if (thread_count < wanted) {
        start_threads(wanted);
    }
    job->next = jobs;
    jobs = job;
    pthread_mutex_unlock(&lock);
    for (int32_t i = 0; i < wanted; i++) {
        pthread_cond_signal(&posted);
    }
}

/* The wait needs no deadline: a thread that has joined only computes. */
static void job_finish(struct job *job)
{
    struct job **link = &jobs;

    pthread_mutex_lock(&lock);
    while (*link != job) {
        link = &(*link)->next;
    }
    *link = job->next;
    while (job->running > 0) {
        pthread_cond_wait(&job->finished, &lock);
    }
    pthread_mutex_unlock(&lock);
    pthread_cond_destroy(&job->finished);
}

void pool_run(int32_t threads, pool_work *work, void *shared, void *memory, size_t bytes)
{
    if (threads < 2 || pthread_once(&fork_once, watch_forks) != 0 || !survives_fork) {
        work(shared, memory);
        return;
    }
    struct job job = {.work = work,
                      .shared = shared,
                      .bytes = bytes,
                      .wanted = threads - 1,
                      .finished = PTHREAD_COND_INITIALIZER};

    (void)fegetenv(&job.float_mode);
    job_post(&job);
    work(shared, memory);
    job_finish(&job);
}
