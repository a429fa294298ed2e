#include "daemon/net/data/bulk_message.h"

#include <stdlib.h>

struct bulk_message *bulk_message_new(void)
{
    return calloc(1, sizeof(struct bulk_message));
}

void bulk_message_keep(struct bulk_message *message, zmq_msg_t *payload, atomic_uint *kept)
{
    zmq_msg_init(&message->payload);
    zmq_msg_move(&message->payload, payload);
    message->kept = kept;
    atomic_fetch_add(kept, 1);
}

void bulk_message_free(struct bulk_message *message)
{
    if (message != NULL && message->kept != NULL) {
        zmq_msg_close(&message->payload);
        atomic_fetch_sub(message->kept, 1);
    }
    free(message);
}
