/*
 * Handles of collectives. A session reuses its slots, so a handle is not a slot's address: it
 * encodes the session, the slot and the collective's number, and is never dereferenced. A stale one
 * therefore matches nothing, also after its session was closed.
 */
#ifndef SEQSYNC_LIB_HANDLE_H
#define SEQSYNC_LIB_HANDLE_H

#include "client/lib/session_private.h"

/* The handle for collective @number in @slot. NO_CAPACITY if too many sessions have handles. */
int seqsync__handle_make(const struct seqsync__slot *slot, uint32_t number,
                         struct seqsync_collective **ret);

/* The slot of a collective that has not been waited for, else NULL. @ret_session: its session if
 * that is still open, else NULL. */
struct seqsync__slot *seqsync__handle_find(const struct seqsync_collective *handle,
                                           struct seqsync_session **ret_session);

/* Invalidates all handles of a session that is being closed. */
void seqsync__handles_close(struct seqsync_session *session);

#endif
