/*
 * The address behind an endpoint's name. A name server that does not answer costs seconds, which
 * libzmq would spend in the thread that serves all peers; so it is given numbers only.
 *
 * Each lookup has a thread of its own, which nobody waits for, not even at the end. (libuv has two
 * threads for this, and joins them.)
 */
#ifndef SEQSYNC_IO_LOOKUP_H
#define SEQSYNC_IO_LOOKUP_H

#include "daemon/net/zmq/endpoint.h"

struct lookup;

/* Begins to resolve @endpoint as endpoint_resolve() does. NULL without memory or threads. */
struct lookup *lookup_begin(const char *endpoint);

/* -EAGAIN: it goes on. Else it is over, and freed: 0, or what endpoint_resolve() says. */
int lookup_take(struct lookup *lookup, char ret_address[ENDPOINT_MAX]);

/* Nobody wants to know any more. Accepts NULL. */
void lookup_drop(struct lookup *lookup);

#endif
