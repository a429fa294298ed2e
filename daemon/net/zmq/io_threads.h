/*
 * Which of libzmq's own threads carry a socket's bytes: the first one serves control and admin, the
 * others bulk data, so that a ping never waits behind the megabytes of a step. Half of those
 * receive and half send, since a link does both at once and each takes a copy in the kernel; an odd
 * one does both. With one thread only, as in some tests, it carries everything.
 */
#ifndef SEQSYNC_IO_IO_THREADS_H
#define SEQSYNC_IO_IO_THREADS_H

/* Before bind and connect, in the socket's thread. 0 or negative errno. */
int io_threads_control(void *socket);
int io_threads_bulk(void *zmq, void *socket); /* a ZMQ_PULL receives, any other sends */

#endif
