/*
 * The payload of a transfer that is read only once: it stays in the message that brought it. Made
 * when the transfer is expected, so that nothing is wanting when it comes.
 *
 * How many may be kept at a time is for who receives them to see to: libzmq has no bound of its
 * own for messages that were taken from it.
 */
#ifndef SEQSYNC_IO_BULK_MESSAGE_H
#define SEQSYNC_IO_BULK_MESSAGE_H

#include "daemon/net/data/bulk.h"

#include <stdatomic.h>
#include <zmq.h>

struct bulk_message {
    struct bulk_message *next; /* its owner's */
    struct bulk_key key;
    uint64_t step;
    zmq_msg_t payload;
    atomic_uint *kept; /* counts messages with a payload; NULL = this one has none yet */
};

/* NULL without memory. */
struct bulk_message *bulk_message_new(void);

/* Takes over @payload, which is empty then. */
void bulk_message_keep(struct bulk_message *message, zmq_msg_t *payload, atomic_uint *kept);

/* Any thread; accepts NULL. */
void bulk_message_free(struct bulk_message *message);

#endif
