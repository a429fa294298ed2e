/* Finds a daemon to ask when none is named. */
#ifndef SEQSYNC_CTL_FIND_H
#define SEQSYNC_CTL_FIND_H

#include "client/ctl/common/ctl.h"

#include <time.h>

#define FIND_PATH_SIZE 108 /* of a socket */

struct found_daemon {
    char path[FIND_PATH_SIZE]; /* of its admin socket */
    time_t since;
};

/* This user's private daemons, the newest first. The caller frees @items. */
struct found_daemons {
    struct found_daemon *items;
    size_t count;
    bool failed; /* out of memory */
};

/*
 * Looks in TMPDIR or /tmp, and in XDG_RUNTIME_DIR. A scheduler may give each job its own TMPDIR, so
 * @widely adds the folders below TMPDIR, or all folders if it is not set.
 */
struct found_daemons find_private(bool widely);

/* Whether the service at ctl->admin runs, or waits to start. */
bool find_service(const struct ctl *ctl);

/*
 * Returns ctl->admin, the service's endpoint, unless no service runs and this user has a private
 * daemon. Then it returns the socket of the newest one, in static memory, and prints a note.
 */
const char *find_daemon(const struct ctl *ctl);

/* Whether the daemon of @endpoint waits to start, as for etcd. Its reason is in @ret[size]. */
bool find_reason_to_wait(const char *endpoint, char *ret, size_t size);

#endif
