/*
 * A shared buffer that a worker asked for: counted, since a collective may still read or write it
 * when its worker has given it back or is gone. With the last reference its charge goes, and its
 * memory on a lane (see job.h). Loop thread.
 */
#ifndef SEQSYNC_IO_BUFFER_H
#define SEQSYNC_IO_BUFFER_H

#include "daemon/core/state/quota.h"
#include "daemon/runtime/lanes.h"
#include "daemon/runtime/segment.h"

struct buffer {
    struct lane_job lane; /* gives the memory back, at last */
    struct buffer *next;  /* of its worker */
    struct segment segment;
    struct lanes *lanes;
    struct quota *quota;
    uint64_t charged; /* bytes, for @uid */
    uint32_t id;
    uint32_t uid;
    uint32_t refs;
    bool drain; /* with the last reference its pages go, too, though processes may map it */
};

/* With one reference and no segment. NULL = out of memory. Lanes and quota are borrowed for life.
 */
struct buffer *buffer_new(struct lanes *lanes, struct quota *quota, uint32_t id, uint32_t uid);

struct buffer *buffer_ref(struct buffer *buffer);

/* Accepts NULL; returns NULL. */
struct buffer *buffer_unref(struct buffer *buffer);

#endif
