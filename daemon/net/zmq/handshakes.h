/*
 * Bounds the TCP connections that have not proved their key. libzmq accepts every connection and
 * lets it send one message of the socket's largest size, so each counts with that size. A new
 * connection is shut down if its address, or all together, would be over the limit. Addresses that
 * are no member's share one limit, which leaves the rest to the members.
 *
 * For the loop's thread, unless noted. Every function accepts NULL, and then does nothing.
 */
#ifndef SEQSYNC_NET_ZMQ_HANDSHAKES_H
#define SEQSYNC_NET_ZMQ_HANDSHAKES_H

#include <uv.h>

struct handshakes;

/* NULL without memory. */
struct handshakes *handshakes_new(uv_loop_t *loop, void *zmq);

/* Counts the connections of a server @socket that has its options but is not bound yet. Negative
 * errno. */
int handshakes_watch(struct handshakes *handshakes, void *socket);

/* Before @socket is closed, and before handshakes_close(). */
void handshakes_unwatch(void *socket);

/* A member is at @endpoint. Anything but tcp://ADDRESS:PORT is ignored. */
void handshakes_expect(struct handshakes *handshakes, const char *endpoint);

/* A connection from @address[length] has proved its key, so that is a member's too. Any thread. */
void handshakes_succeeded(struct handshakes *handshakes, const char *address, size_t length);

/* Closes its sockets in the next turns of the loop. */
void handshakes_close(struct handshakes *handshakes);

/* After those turns, and after the ZAP handler has stopped. */
void handshakes_free(struct handshakes *handshakes);

#endif
