/* What seqctl and error texts say about a job: what each rank did last, losses, durations. */
#ifndef SEQSYNC_CORE_REPORT_H
#define SEQSYNC_CORE_REPORT_H

#include "daemon/core/types/engine.h"

enum activity_kind {
    ACTIVITY_JOINED = 0,
    ACTIVITY_REGISTER,
    ACTIVITY_BEGIN,
    ACTIVITY_START, /* the step is open */
    ACTIVITY_KV,
    ACTIVITY_PASS, /* through the sources of an exchange in berths */
    ACTIVITY_RETURN,
    ACTIVITY_FREE, /* it has released a transient layer */
    ACTIVITY_GRADIENT,
    ACTIVITY_COLLECTIVE,
    ACTIVITY_GROUP_COLLECTIVE, /* sequence: of the group collectives of this node */
    ACTIVITY_COMMIT,
    ACTIVITY_COMMITTED,
    ACTIVITY_LEFT,
};

/* What a rank did last. */
struct activity {
    enum activity_kind kind;
    uint32_t id;
    uint64_t sequence;
};

/* "kv 3 of step 18". Writes at most @size bytes. */
void activity_text(const struct activity *activity, char *ret, size_t size);

struct report {
    struct rank_view *views;          /* [world_size], filled when asked */
    struct rank_report *ranks;        /* [world_size], of the last committed step */
    double losses[ENGINE_LOSSES_MAX]; /* oldest first */
    uint32_t loss_count;
    uint64_t step_ns;
    int64_t total_tokens;
    struct verdict verdict; /* the last one that a local rank told */
};

/* -ENOMEM. */
int report_init(struct report *report, uint32_t world_size);
void report_deinit(struct report *report);

/* Of a step that is committed, or is about to be; @payload: world_size rank reports, possibly
 * unaligned. */
void report_commit(struct report *report, const void *payload, uint32_t world_size);

struct engine_job;
struct forming;
struct join;

/* Views for seqctl; they point into the object and its views. */
void report_view_job(const struct engine_job *job, uint64_t now_ns, struct job_view *ret);
void report_view_forming(const struct forming *forming, uint64_t now_ns, struct job_view *ret);
void report_view_join(const struct join *join, uint32_t node, uint64_t now_ns,
                      struct job_view *ret);

#endif
