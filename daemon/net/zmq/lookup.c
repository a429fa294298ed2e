#include "daemon/net/zmq/lookup.h"

#include "daemon/base/err.h"

#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

struct lookup {
    atomic_uint holders; /* the thread, and who asked */
    atomic_bool done;
    int outcome;
    char endpoint[ENDPOINT_MAX];
    char address[ENDPOINT_MAX];
};

void lookup_drop(struct lookup *lookup)
{
    if (lookup != NULL && atomic_fetch_sub(&lookup->holders, 1) == 1) {
        free(lookup);
    }
}

static void *lookup_main(void *arg)
{
    struct lookup *lookup = arg;
    const char *why;
    bool local;

    lookup->outcome = endpoint_resolve(lookup->endpoint, lookup->address, &local, &why);
    atomic_store(&lookup->done, true);
    lookup_drop(lookup);
    return NULL;
}

struct lookup *lookup_begin(const char *endpoint)
{
    struct lookup *lookup = calloc(1, sizeof(*lookup));
    pthread_t thread;
    sigset_t all, before;

    if (lookup == NULL) {
        return NULL;
    }
    atomic_init(&lookup->holders, 2);
    snprintf(lookup->endpoint, sizeof(lookup->endpoint), "%s", endpoint);
    /* Signals are the loop's. */
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    const int r = pthread_create(&thread, NULL, lookup_main, lookup);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (r != 0) {
        free(lookup);
        return NULL;
    }
    pthread_detach(thread);
    return lookup;
}

int lookup_take(struct lookup *lookup, char ret_address[ENDPOINT_MAX])
{
    if (!atomic_load(&lookup->done)) {
        return -EAGAIN;
    }
    const int r = lookup->outcome;
    memcpy(ret_address, lookup->address, ENDPOINT_MAX);
    lookup_drop(lookup);
    return err_trace(r);
}
