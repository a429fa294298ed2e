/* Finds a daemon to ask when none is named. */
#ifndef SEQSYNC_CTL_FIND_H
#define SEQSYNC_CTL_FIND_H

#include "client/ctl/common/ctl.h"

/*
 * Returns ctl->admin, the service's endpoint, unless no service runs and this user has a private
 * daemon. Then it returns the socket of the newest one, in static memory, and prints a note.
 */
const char *find_daemon(const struct ctl *ctl);

/* Whether the daemon of @endpoint waits to start, as for etcd. Its reason is in @ret[size]. */
bool find_reason_to_wait(const char *endpoint, char *ret, size_t size);

#endif
