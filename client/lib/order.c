/* Rows of all ranks in the order of the batch. They arrive rank after rank, in a buffer of their
 * own, and are copied from there run by run. */
#include "client/lib/session_private.h"

#include <stdlib.h>
#include <string.h>

/* Of the rows of a rank. */
static int64_t rows_of(const struct seqsync__holders *holders, int32_t rank)
{
    int64_t rows = 0;

    for (uint32_t i = holders->first[rank]; i < holders->first[rank + 1]; i++) {
        rows += holders->runs[i].count;
    }
    return rows;
}

int seqsync_step_order(struct seqsync_step *step, int64_t *ret)
{
    int r = seqsync__step_check(step);
    int64_t place = 0;

    if (r == 0 && ret == NULL) {
        r = seqsync__fail(step->session, SEQSYNC_ERR_INVALID, "no memory for the order is given");
    }
    r = r != 0 ? r : seqsync__holders_ask(step);
    if (r != 0) {
        return r;
    }
    const struct seqsync__holders *holders = &step->holders;
    for (uint32_t i = 0; i < holders->first[step->session->world_size]; i++) {
        for (int64_t k = 0; k < holders->runs[i].count; k++) {
            ret[holders->runs[i].first + k] = place++;
        }
    }
    return 0;
}

/* What one rank has of it. */
struct gathering {
    struct seqsync_step *step;
    int32_t root; /* -1 = all ranks */
    const void *rows;
    int64_t width;
    enum seqsync_dtype dtype;
    int64_t *counts; /* [world_size], elements */
};

/* To the root alone: everybody else gets nothing of anybody. */
static int begin_to_root(const struct gathering *gathering, struct seqsync_collective **ret)
{
    struct seqsync_session *session = gathering->step->session;
    const size_t ranks = (size_t)session->world_size;
    struct seqsync_view *views = calloc(2 * ranks, sizeof(*views));
    int64_t at = 0;

    if (views == NULL) {
        return seqsync__fail(session, SEQSYNC_ERR_NO_MEMORY, "out of memory");
    }
    views[gathering->root] = seqsync_view_range(0, gathering->counts[session->rank]);
    for (size_t rank = 0; session->rank == gathering->root && rank < ranks; rank++) {
        views[ranks + rank] = seqsync_view_range(at, gathering->counts[rank]);
        at += gathering->counts[rank];
    }
    const int r = seqsync_all_to_all_begin(session, NULL, gathering->rows, views, NULL,
                                           views + ranks, gathering->dtype, ret);
    free(views);
    return r;
}

static void put_in_order(const struct gathering *gathering, const char *from, char *to)
{
    const struct seqsync__holders *holders = &gathering->step->holders;
    const size_t row = (size_t)gathering->width * seqsync_dtype_bytes((uint32_t)gathering->dtype);

    for (uint32_t i = 0; i < holders->first[gathering->step->session->world_size]; i++) {
        const size_t bytes = (size_t)holders->runs[i].count * row;
        memcpy(to + (size_t)holders->runs[i].first * row, from, bytes);
        from += bytes;
    }
}

static int gather(const struct gathering *gathering, void *ret)
{
    struct seqsync_session *session = gathering->step->session;
    struct seqsync_collective *collective;
    struct seqsync_buffer *buffer = NULL;
    int r;

    for (int32_t rank = 0; rank < session->world_size; rank++) {
        gathering->counts[rank] = rows_of(&gathering->step->holders, rank) * gathering->width;
    }
    r = gathering->root >= 0
            ? begin_to_root(gathering, &collective)
            : seqsync_all_gather_begin(session, NULL, gathering->rows, NULL, gathering->counts,
                                       NULL, gathering->dtype, &collective);
    r = r != 0 ? r : seqsync_collective_wait(collective, &buffer);
    if (buffer != NULL) {
        put_in_order(gathering, seqsync_buffer_data(buffer), ret);
        seqsync_buffer_free(buffer);
    }
    return r;
}

static int gathering_check(const struct gathering *gathering, const void *ret)
{
    struct seqsync_session *session = gathering->step->session;

    if (gathering->width < 1 || gathering->width > INT32_MAX) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "width is %lld, but must be from 1 to %d", (long long)gathering->width,
                             INT32_MAX);
    }
    if (gathering->root < -1 || gathering->root >= session->world_size) {
        return seqsync__fail(session, SEQSYNC_ERR_INVALID,
                             "root is %d, but must be from 0 to %d, or -1 for all ranks",
                             gathering->root, session->world_size - 1);
    }
    return ret == NULL && (gathering->root < 0 || gathering->root == session->rank)
               ? seqsync__fail(session, SEQSYNC_ERR_INVALID,
                               "ret is NULL, but this rank receives the rows of all ranks")
               : 0;
}

int seqsync_step_gather(struct seqsync_step *step, int32_t root, const void *rows, int64_t width,
                        enum seqsync_dtype dtype, void *ret)
{
    struct gathering gathering = {step, root, rows, width, dtype, NULL};
    int r = seqsync__step_check(step);

    r = r != 0 ? r : gathering_check(&gathering, ret);
    r = r != 0 ? r : seqsync__holders_ask(step);
    if (r != 0) {
        return r;
    }
    gathering.counts = calloc((size_t)step->session->world_size, sizeof(*gathering.counts));
    r = gathering.counts != NULL
            ? gather(&gathering, ret)
            : seqsync__fail(step->session, SEQSYNC_ERR_NO_MEMORY, "out of memory");
    free(gathering.counts);
    return r;
}
