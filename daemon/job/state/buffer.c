#include "daemon/job/state/buffer.h"

#include <assert.h>
#include <stdlib.h>

struct buffer *buffer_new(struct lanes *lanes, struct quota *quota, uint32_t id, uint32_t uid)
{
    struct buffer *buffer = calloc(1, sizeof(*buffer));

    if (buffer != NULL) {
        *buffer = (struct buffer){.segment = SEGMENT_NULL,
                                  .lanes = lanes,
                                  .quota = quota,
                                  .id = id,
                                  .uid = uid,
                                  .refs = 1};
    }
    return buffer;
}

struct buffer *buffer_ref(struct buffer *buffer)
{
    buffer->refs++;
    return buffer;
}

static void leave_run(struct lane_job *lane)
{
    struct buffer *buffer = (struct buffer *)(void *)lane;

    if (buffer->drain) {
        segment_drain(&buffer->segment);
    }
    segment_deinit(&buffer->segment);
}

static void leave_done(struct lane_job *lane)
{
    struct buffer *buffer = (struct buffer *)(void *)lane;

    free(buffer);
}

struct buffer *buffer_unref(struct buffer *buffer)
{
    if (buffer == NULL) {
        return NULL;
    }
    assert(buffer->refs > 0);
    if (--buffer->refs == 0) {
        quota_release(buffer->quota, buffer->uid, buffer->charged);
        buffer->lane = (struct lane_job){.run = leave_run, .done = leave_done};
        lanes_submit_last(buffer->lanes, &buffer->lane);
    }
    return NULL;
}
