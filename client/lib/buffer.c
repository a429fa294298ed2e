#include "client/lib/session_private.h"

#include <stdlib.h>
#include <unistd.h>

/* If it fails, the session has failed, and the daemon frees everything with it. */
static int buffer_give_back(struct seqsync_session *session, uint32_t id)
{
    Seqsync__Worker__WorkerMessage message = SEQSYNC__WORKER__WORKER_MESSAGE__INIT;
    Seqsync__Worker__BufferFree body = SEQSYNC__WORKER__BUFFER_FREE__INIT;
    Seqsync__Worker__DaemonMessage *answer;

    body.buffer = id;
    message.body_case = SEQSYNC__WORKER__WORKER_MESSAGE__BODY_BUFFER_FREE;
    message.buffer_free = &body;
    return seqsync__call(session, &message, SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_FREED, false,
                         &answer, NULL);
}

/* It was lent, but cannot be used. That this process has no room for it ends nothing. */
static int buffer_refuse(struct seqsync_session *session, uint32_t id, const char *why)
{
    if (why != seqsync__out_of_memory && why != seqsync__out_of_files) {
        return seqsync__end_answer(session, "a shared buffer", why);
    }
    const int r = buffer_give_back(session, id);
    return r != 0 ? r
                  : seqsync__fail(session, SEQSYNC_ERR_NO_MEMORY, "rank %d, a shared buffer: %s",
                                  session->rank, why);
}

int seqsync_buffer_create(struct seqsync_session *session, size_t bytes,
                          struct seqsync_buffer **ret)
{
    Seqsync__Worker__WorkerMessage message = SEQSYNC__WORKER__WORKER_MESSAGE__INIT;
    Seqsync__Worker__BufferCreate create = SEQSYNC__WORKER__BUFFER_CREATE__INIT;
    Seqsync__Worker__DaemonMessage *answer;
    struct seqsync__fds fds;
    int r = seqsync__check(session);

    if (r != 0) {
        return r;
    }
    if (bytes == 0 || bytes > INT64_MAX) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID, "%s: bytes is %zu, not in 1 to %lld",
                             __func__, bytes, (long long)INT64_MAX);
    }
    if (ret == NULL) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID, "%s: ret is NULL", __func__);
    }
    struct seqsync_buffer *buffer = calloc(1, sizeof(*buffer));
    if (buffer == NULL) {
        return seqsync__fail(session, SEQSYNC_ERR_NO_MEMORY, "out of memory");
    }
    create.bytes = bytes;
    message.body_case = SEQSYNC__WORKER__WORKER_MESSAGE__BODY_BUFFER_CREATE;
    message.buffer_create = &create;
    r = seqsync__call(session, &message, SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_BUFFER, true,
                      &answer, &fds);
    if (r != 0) {
        free(buffer);
        return r;
    }
    const uint32_t id = answer->buffer->buffer;
    const char *why = fds.used_up ? seqsync__out_of_files : "the answer has not one descriptor";
    if (fds.count == 1) {
        why = seqsync__map_open(&buffer->map, fds.fds[0], bytes, true);
    }
    seqsync__fds_close(&fds);
    if (why != NULL) {
        free(buffer);
        return buffer_refuse(session, id, why);
    }
    seqsync__map_fetch(&buffer->map, true);
    buffer->session = session;
    buffer->bytes = bytes;
    buffer->id = id;
    buffer->next = session->buffers;
    session->buffers = buffer;
    *ret = buffer;
    return 0;
}

void *seqsync_buffer_data(const struct seqsync_buffer *buffer)
{
    return buffer->map.data;
}

size_t seqsync_buffer_size(const struct seqsync_buffer *buffer)
{
    return buffer->bytes;
}

struct seqsync_buffer *seqsync_buffer_free(struct seqsync_buffer *buffer)
{
    if (buffer == NULL) {
        return NULL;
    }
    struct seqsync_session *session = buffer->session;
    for (struct seqsync_buffer **at = &session->buffers; *at != NULL; at = &(*at)->next) {
        if (*at == buffer) {
            *at = buffer->next;
            break;
        }
    }
    if (seqsync__check(session) == 0) {
        (void)buffer_give_back(session, buffer->id);
    }
    seqsync__map_close(&buffer->map);
    free(buffer);
    return NULL;
}
