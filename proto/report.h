/* A struct seqsync_report in a message: its bytes, of any release's size. */
#ifndef SEQSYNC_PROTO_REPORT_H
#define SEQSYNC_PROTO_REPORT_H

#include <seqsync/types.h>
#include <stddef.h>

/* Copies a report to @ret and checks it. Returns NULL, or what is wrong with it. */
const char *report_decode(const void *bytes, size_t length, struct seqsync_report *ret);

/* See seqsync_report_key(). It is a part of the worker protocol. */
uint32_t report_key(const char *name);

#endif
