/* Preloaded into a daemon: on SIGRTMIN, prints "heap in use: N KiB" to standard error. */
#include <malloc.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>

static sigset_t request;

static void *report(void *unused)
{
    int signum;

    while (sigwait(&request, &signum) == 0) {
        const struct mallinfo2 heap = mallinfo2();
        (void)fprintf(stderr, "heap in use: %zu KiB\n", (heap.uordblks + heap.hblkhd) / 1024);
    }
    return unused;
}

__attribute__((constructor)) static void start(void)
{
    sigset_t all;
    sigset_t before;
    pthread_t thread;

    sigemptyset(&request);
    sigaddset(&request, SIGRTMIN);
    pthread_sigmask(SIG_BLOCK, &request, NULL);
    /* The new thread must not take the daemon's signals. */
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    if (pthread_create(&thread, NULL, report, NULL) != 0) {
        abort();
    }
    pthread_sigmask(SIG_SETMASK, &before, NULL);
}
