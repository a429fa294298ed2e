/*
 * Why an address takes no connection. libzmq tries again and again, and keeps the reason to itself;
 * so after a try of its own that failed, one of ours asks the kernel, and hangs up.
 *
 * Nothing here waits: a look begins a try, and a later look finds its outcome.
 */
#ifndef SEQSYNC_IO_PEER_PROBE_H
#define SEQSYNC_IO_PEER_PROBE_H

#include <stdint.h>

struct peer_probe {
    int fd; /* of a try that is under way; -1 = none */
    uint64_t begun_ns;
};

void peer_probe_init(struct peer_probe *probe);
void peer_probe_deinit(struct peer_probe *probe);

/*
 * Looks at @endpoint, ipc or tcp with a number. 0: it accepts connections, or nothing is known yet;
 * else the errno of a try.
 */
int peer_probe_look(struct peer_probe *probe, const char *endpoint);

#endif
