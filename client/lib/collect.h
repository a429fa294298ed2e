/* Collectives over groups, from the side of one rank: what it wants, on its way to the daemon. */
#ifndef SEQSYNC_LIB_COLLECT_H
#define SEQSYNC_LIB_COLLECT_H

#include "client/lib/session_private.h"
#include "proto/collect.h"

#include <seqsync/collective.h>

/* Bits of a tag on the wire above SEQSYNC_TAG_MAX: a transfer, and one to a higher rank. */
#define SEQSYNC__TAG_TRANSFER (UINT64_C(1) << 63)
#define SEQSYNC__TAG_UPWARD (UINT64_C(1) << 62)
/* Of the parameter broadcast. No transfer and no caller's collective has it. */
#define SEQSYNC__TAG_PARAMETERS SEQSYNC__TAG_UPWARD

/* The slots of a session, in this order. */
enum seqsync__pool {
    SEQSYNC__POOL_COLLECTIVES = 0,
    SEQSYNC__POOL_TRANSFERS,
    SEQSYNC__POOL_PARAMETERS, /* one slot, so that the caller's pending operations leave room */
};

/* Made by seqsync__collect_init(), given to seqsync__collect_begin() once, which frees it. */
struct seqsync__collect {
    struct seqsync_session *session;
    const char *call; /* the public function, for errors */
    bool blocking;    /* the caller waits at once */
    Seqsync__Worker__CollectKind kind;
    uint32_t dtype;
    uint32_t op;
    uint32_t root;
    uint32_t wire;            /* enum seqsync_wire */
    uint32_t residual;        /* the id of its buffer; 0 = none */
    uint64_t residual_offset; /* in elements */
    uint64_t tag;
    enum seqsync__pool pool;
    const char *what;                       /* is waited for; borrowed until the wait returns */
    uint8_t group[COLLECT_GROUP_BYTES_MAX]; /* bits */
    uint32_t member_count;
    uint32_t place; /* this rank's among the members */
    const void *from;
    void *to;
    bool must_have_to;               /* nobody could be given a result that is made by the wait */
    struct seqsync_view *from_views; /* [member_count], of which from_count are used */
    struct seqsync_view *to_views;   /* likewise */
    uint32_t from_count;
    uint32_t to_count;
};

/* The shared buffer of the session in which @memory begins, or NULL. */
const struct seqsync_buffer *seqsync__buffer_at(const struct seqsync_session *session,
                                                const void *memory);

/* 0 and an empty one; or an error, and nothing to free. */
int seqsync__collect_init(struct seqsync__collect *collect, const char *call,
                          struct seqsync_session *session, const struct seqsync_group *group);

/* Frees what was not begun, and fails the call with INVALID. */
int seqsync__collect_refuse(struct seqsync__collect *collect, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* INVALID unless @dtype is a type and, if the call @reduces, @op an operation for it. */
int seqsync__type_check(struct seqsync_session *session, const char *call, uint32_t dtype,
                        bool reduces, uint32_t op);

/* INVALID unless @bucket is registered. */
int seqsync__bucket_check(struct seqsync_session *session, const char *call, uint32_t bucket);

int seqsync__collect_begin(struct seqsync__collect *collect, struct seqsync_collective **ret);

/* Begins it and waits. */
int seqsync__collect_run(struct seqsync__collect *collect);

/* The largest all-reduce that needs no shared memory. The same on all ranks. */
size_t seqsync__small_bytes_max(const struct seqsync_session *session);

/* Broadcasts @bytes of @data to all ranks, independently of the caller's collectives. */
int seqsync__broadcast_parameters(struct seqsync_session *session, int32_t root, void *data,
                                  size_t bytes, const char *what);

#endif
