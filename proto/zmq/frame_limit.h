/*
 * Bounds the memory of an unfinished message, on every TCP and Unix connection of libzmq in this
 * process. ZMQ_MAXMSGSIZE limits one frame, and ZMQ_RCVHWM counts only whole messages. libzmq keeps
 * any number of frames until the last one has come, and has no option or event for them.
 *
 * So a program that links this file has its own recv(), which follows the ZMTP frame headers in
 * what libzmq reads. It fails the read of a connection that is over a limit, and libzmq then closes
 * that connection and frees its frames. Other callers get a plain recv().
 */
#ifndef SEQSYNC_PROTO_ZMQ_FRAME_LIMIT_H
#define SEQSYNC_PROTO_ZMQ_FRAME_LIMIT_H

#include <errno.h>
#include <zmq.h>

/* Frames in one message. */
#define FRAME_LIMIT_PARTS 8

/*
 * CURVE encrypts the flag that ends a message. There, a message must have one frame, and the limit
 * is on the frames that were read but not passed to frame_limit_taken(). A full queue stops libzmq
 * from reading, so a sender of whole messages stays below it if ZMQ_RCVHWM is at most this.
 */
#define FRAME_LIMIT_CURVE_HWM 256

/* The value of ZMQ_EVENT_HANDSHAKE_FAILED_NO_DETAIL if the other end does not speak ZMTP 3. Older
 * versions have other frame headers, and are refused. */
#define FRAME_LIMIT_NOT_ZMTP EPROTONOSUPPORT

/* Reports a received message by its last frame. Required for CURVE sockets. Any thread. */
void frame_limit_taken(const zmq_msg_t *last);

/* @tell gets a line about a connection that is closed for too many frames, at most once a minute,
 * on a thread of libzmq. */
void frame_limit_on_drop(void (*tell)(const char *text));

#endif
