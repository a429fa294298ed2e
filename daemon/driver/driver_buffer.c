/* Shared buffers that workers ask for, besides what their jobs have. */
#include "daemon/base/err.h"
#include "daemon/driver/driver_private.h"

#include <assert.h>
#include <seqsync/status.h>
#include <stdio.h>
#include <stdlib.h>

/* @drain: the worker has no claim to it any more, though it may keep it mapped. */
static void buffer_give_back(struct buffer *buffer, bool drain)
{
    buffer->drain = drain;
    buffer_unref(buffer);
}

void driver_buffers_free(struct driver_worker *worker)
{
    for (struct buffer *buffer = worker->buffers, *next; buffer != NULL; buffer = next) {
        next = buffer->next;
        buffer_give_back(buffer, !worker->failed);
    }
    worker->buffers = NULL;
}

struct buffer *driver_buffer_find(const struct driver_worker *worker, uint32_t id)
{
    struct buffer *buffer = worker->buffers;

    while (buffer != NULL && buffer->id != id) {
        buffer = buffer->next;
    }
    return buffer;
}

struct buffer_job {
    struct lane_job lane;
    struct driver *driver;
    struct buffer *buffer;
    uint32_t handle;
    size_t bytes;
    int r;
};

static void buffer_run(struct lane_job *lane)
{
    struct buffer_job *work = (struct buffer_job *)(void *)lane;

    work->r = segment_init(&work->buffer->segment, "seqsync-buffer", work->bytes);
}

static int send_buffer(struct driver *driver, struct driver_worker *worker, struct buffer *buffer)
{
    Seqsync__Worker__DaemonMessage message = SEQSYNC__WORKER__DAEMON_MESSAGE__INIT;
    Seqsync__Worker__Buffer answer = SEQSYNC__WORKER__BUFFER__INIT;

    answer.buffer = buffer->id;
    answer.bytes = buffer->segment.bytes;
    message.body_case = SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_BUFFER;
    message.buffer = &answer;
    const int r = driver_worker_try_send(driver, worker, &message, &buffer->segment.fd, 1);
    segment_close_fds(&buffer->segment);
    return err_trace(r);
}

/* There will be no buffer; the worker, if it is still there, may ask for another one. */
static void buffer_fail(const struct buffer_job *work, int32_t code, const char *text,
                        const char *hint)
{
    struct driver_worker *worker = driver_worker_find(work->driver, work->handle);

    buffer_unref(work->buffer);
    if (worker != NULL) {
        worker->buffer_pending = false;
        worker->buffer_count--;
        driver_worker_refuse(work->driver, worker, code, text, hint);
    }
}

static void buffer_done(struct lane_job *lane)
{
    struct buffer_job *work = (struct buffer_job *)(void *)lane;
    struct driver *driver = work->driver;
    struct driver_worker *worker = driver_worker_find(driver, work->handle);
    struct buffer *buffer = work->buffer;

    if (work->r == 0 && worker != NULL) {
        work->r = send_buffer(driver, worker, buffer);
    }
    if (work->r < 0 || worker == NULL) {
        const char *why;
        const int32_t code = segment_refusal(work->r, &why);
        char text[MESSAGE_TEXT_MAX];
        snprintf(text, sizeof(text), "cannot make the buffer: %s", why);
        buffer_fail(work, code, text, "ask for less, or try again later");
    } else {
        assert(buffer->segment.bytes == buffer->charged);
        buffer->next = worker->buffers;
        worker->buffers = buffer;
        worker->buffer_pending = false;
    }
    free(work);
}

/* Why there may not be one buffer more; NULL = there may. */
static const char *buffer_limit(const struct driver *driver, const struct driver_worker *worker)
{
    uint32_t of_user = 0, of_all = 0;

    for (uint32_t i = 0; i < DRIVER_WORKERS_MAX; i++) {
        const struct driver_worker *other = &driver->workers[i];
        of_all += other->used ? other->buffer_count : 0;
        of_user += other->used && other->uid == worker->uid ? other->buffer_count : 0;
    }
    _Static_assert(DRIVER_WORKER_BUFFERS_MAX == 256 && DRIVER_USER_BUFFERS_MAX == 2048 &&
                       DRIVER_BUFFERS_MAX == 16384,
                   "the texts say so");
    if (worker->buffer_count >= DRIVER_WORKER_BUFFERS_MAX) {
        return "this worker has 256 shared buffers already";
    }
    if (of_user >= DRIVER_USER_BUFFERS_MAX) {
        return "this user's workers have 2048 shared buffers already";
    }
    return of_all >= DRIVER_BUFFERS_MAX ? "the daemon has 16384 shared buffers already" : NULL;
}

static const char *quota_text(int outcome)
{
    switch (outcome) {
    case 0:
        return NULL;
    case QUOTA_FULL:
        return "the daemon's shared memory is used up ([arena] limit)";
    case QUOTA_USER_FULL:
        return "this user's shared memory is used up ([arena] per-user-limit)";
    default:
        return "too many users have shared memory here";
    }
}

static int buffer_charge(const struct driver_worker *worker, const struct buffer *buffer,
                         size_t bytes)
{
    const int outcome = quota_charge(buffer->quota, buffer->uid, bytes);

    if (outcome == 0 || worker->job == NULL) {
        return outcome;
    }
    job_drop_kept(worker->job);
    return quota_charge(buffer->quota, buffer->uid, bytes);
}

/* The quota has room, or no more is to be released. */
static void room_done(struct lane_job *lane)
{
    struct buffer_job *work = (struct buffer_job *)(void *)lane;
    struct buffer *buffer = work->buffer;
    const struct driver_worker *worker = driver_worker_find(work->driver, work->handle);
    const char *why = worker != NULL ? quota_text(buffer_charge(worker, buffer, work->bytes))
                                     : "its worker is gone";

    if (why != NULL) {
        buffer_fail(work, SEQSYNC_ERR_NO_CAPACITY, why,
                    "ask for less, free other buffers, or raise [arena] limit");
        free(work);
        return;
    }
    buffer->charged = work->bytes;
    work->lane = (struct lane_job){.run = buffer_run, .done = buffer_done};
    lanes_submit_allocation(work->driver->lanes, &work->lane, work->bytes);
}

void driver_buffer_create(struct driver *driver, struct driver_worker *worker,
                          const Seqsync__Worker__BufferCreate *message)
{
    const uint64_t bytes = (message->bytes + ARENA_PAGE - 1) / ARENA_PAGE * ARENA_PAGE;

    if (worker->buffer_pending) {
        driver_worker_violation(driver, worker, SEQSYNC_ERR_PROTOCOL,
                                "it asks for a buffer before the last one is there");
        return;
    }
    assert(bytes >= message->bytes); /* the frame decoder lets no larger size pass, and not 0 */
    const char *why = buffer_limit(driver, worker);
    if (why != NULL) {
        driver_worker_refuse(driver, worker, SEQSYNC_ERR_NO_CAPACITY, why, "free other buffers");
        return;
    }
    struct buffer *buffer =
        buffer_new(driver->lanes, &driver->quota, worker->buffer_last_id + 1, worker->uid);
    struct buffer_job *work = calloc(1, sizeof(*work));
    if (buffer == NULL || work == NULL) {
        free(buffer);
        free(work);
        driver_worker_refuse(driver, worker, SEQSYNC_ERR_NO_MEMORY, "out of memory",
                             "free memory on this node");
        return;
    }
    worker->buffer_pending = true;
    worker->buffer_count++;
    worker->buffer_last_id++;
    *work = (struct buffer_job){.lane = {.run = lanes_turn, .done = room_done},
                                .driver = driver,
                                .buffer = buffer,
                                .handle = worker->handle,
                                .bytes = (size_t)bytes};
    if (bytes <= quota_room(&driver->quota, worker->uid)) {
        room_done(&work->lane);
    } else {
        lanes_submit_turn(driver->lanes, &work->lane);
    }
}

void driver_buffer_free(struct driver *driver, struct driver_worker *worker,
                        const Seqsync__Worker__BufferFree *message)
{
    Seqsync__Worker__DaemonMessage answer = SEQSYNC__WORKER__DAEMON_MESSAGE__INIT;
    Seqsync__Worker__Freed freed = SEQSYNC__WORKER__FREED__INIT;

    for (struct buffer **at = &worker->buffers; *at != NULL; at = &(*at)->next) {
        struct buffer *buffer = *at;
        if (buffer->id == message->buffer) {
            *at = buffer->next;
            worker->buffer_count--;
            buffer_give_back(buffer, true);
            answer.body_case = SEQSYNC__WORKER__DAEMON_MESSAGE__BODY_FREED;
            answer.freed = &freed;
            driver_worker_send(driver, worker, &answer, NULL, 0);
            return;
        }
    }
    driver_worker_violation(driver, worker, SEQSYNC_ERR_PROTOCOL,
                            "it frees a buffer that it does not have");
}
