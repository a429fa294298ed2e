/* Collectives over groups: what a worker wants of one is checked against its buffers, and kept. */
#include "daemon/driver/driver_private.h"
#include "daemon/job/collective/collective.h"
#include "proto/collect.h"

#include <seqsync/status.h>
#include <stdlib.h>

/* Whether there is something to read or write. */
static bool views_have_elements(const ProtobufCBinaryData *views)
{
    for (uint32_t i = 0; i < collect_view_count(views); i++) {
        const struct seqsync_view view = collect_view(views, i);
        if (view.count[0] != 0 && view.count[1] != 0 && view.count[2] != 0) {
            return true;
        }
    }
    return false;
}

/* References the buffer that @views lie in, if they have elements: NULL, or what is wrong. */
static const char *take_buffer(const struct driver_worker *worker,
                               const Seqsync__Worker__Collect *message, uint32_t id,
                               const ProtobufCBinaryData *views, struct buffer **ret)
{
    struct buffer *buffer = id != 0 ? driver_buffer_find(worker, id) : NULL;
    const char *why =
        collect_check_views(message, views, buffer != NULL ? buffer->segment.bytes : 0);

    if (id != 0 && buffer == NULL) {
        return "it names a buffer for a collective that it does not have";
    }
    if (why == NULL && views_have_elements(views)) {
        *ret = buffer_ref(buffer);
    }
    return why;
}

/* Takes what an encoded sum has besides: NULL, or what is wrong. */
static const char *take_codec(const struct driver_worker *worker,
                              const Seqsync__Worker__Collect *message, struct collect_part *part)
{
    part->wire = message->wire;
    if (message->wire != SEQSYNC_WIRE_EXACT && !teams_is_direct(&worker->job->teams)) {
        return "it begins an encoded sum in a job on more nodes than direct-nodes";
    }
    if (message->residual == 0) {
        return NULL;
    }
    struct buffer *buffer = driver_buffer_find(worker, message->residual);
    const uint64_t room = buffer != NULL ? buffer->segment.bytes / sizeof(float) : 0;
    if (buffer == NULL || message->residual_offset > room ||
        collect_all_reduce_count(message) > room - message->residual_offset) {
        return "the residual of its sum is not inside one of its buffers";
    }
    part->residual = buffer_ref(buffer);
    part->residual_offset = message->residual_offset;
    return NULL;
}

/* NULL and the part, or what is wrong; NULL and NULL: out of memory. */
static const char *make_part(const struct driver_worker *worker,
                             const Seqsync__Worker__Collect *message, struct collect_part **ret)
{
    const uint32_t from = collect_view_count(&message->from_views);
    const uint32_t to = collect_view_count(&message->to_views);
    struct collect_part *part =
        calloc(1, sizeof(*part) + (from + to) * sizeof(struct seqsync_view));

    *ret = NULL;
    if (part == NULL) {
        return NULL;
    }
    part->kind = (uint32_t)message->kind;
    part->dtype = message->dtype;
    part->op = message->op;
    part->root = message->root;
    part->from_count = from;
    part->to_count = to;
    for (uint32_t i = 0; i < from; i++) {
        part->views[i] = collect_view(&message->from_views, i);
    }
    for (uint32_t i = 0; i < to; i++) {
        part->views[from + i] = collect_view(&message->to_views, i);
    }
    const char *why = collect_check_rank(message, worker->rank);
    if (why == NULL) {
        why = take_buffer(worker, message, message->from, &message->from_views, &part->from);
    }
    if (why == NULL) {
        why = take_buffer(worker, message, message->to, &message->to_views, &part->to);
    }
    if (why == NULL) {
        why = take_codec(worker, message, part);
    }
    if (why != NULL) {
        collect_part_free(part);
        return why;
    }
    *ret = part;
    return NULL;
}

void driver_collect(struct driver *driver, struct driver_worker *worker,
                    const Seqsync__Worker__Collect *message)
{
    struct job *job = worker->job;
    struct collect_part *part = NULL;
    struct rank_set group;

    if (job == NULL) {
        driver_worker_violation(driver, worker, SEQSYNC_ERR_PROTOCOL,
                                "it begins a collective before it has joined a job");
        return;
    }
    const char *why = make_part(worker, message, &part);
    if (why != NULL) {
        driver_worker_violation(driver, worker, SEQSYNC_ERR_INVALID, why);
        return;
    }
    if (part == NULL) {
        driver_break_job(driver, job->id, SEQSYNC_ERR_NO_MEMORY, (int32_t)driver->node,
                         "out of memory for a collective", "free memory on this node");
        return;
    }
    const int32_t local = job_local_index(job, worker->rank);
    if (!job_collect_keep(job, (uint32_t)local, message->slot, part)) {
        collect_part_free(part);
        driver_worker_violation(driver, worker, SEQSYNC_ERR_DUPLICATE,
                                "it begins a collective in the place of one that is under way");
        return;
    }
    rank_set_clear(&group);
    for (uint32_t rank = 0; rank < SEQSYNC_RANKS_MAX; rank++) {
        if (collect_has_rank(message, rank)) {
            rank_set_add(&group, rank);
        }
    }
    driver_feed(driver,
                &(struct event){.kind = EVENT_WORKER_COLLECT,
                                .now_ns = driver_now(driver),
                                .collect = {.worker = worker->handle,
                                            .slot = message->slot,
                                            .number = message->number,
                                            .digest = collect_digest(message, worker->rank),
                                            .balance = collect_balance(message, worker->rank),
                                            .tag = message->tag,
                                            .count = collect_all_reduce_count(message),
                                            .blocking = message->blocking,
                                            .group = &group}});
}
