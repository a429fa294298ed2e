#include "daemon/core/state/drain.h"

#include <stddef.h>
#include <sys/param.h>

#define PAUSE_NS UINT64_C(2000000000) /* that any job waits for the others */
#define DOUBLINGS_MAX 10U

/* Another daemon may have asked the job before this one wanted to stop. */
static uint64_t since_ns(const struct drain *drain, const struct drain_job *job)
{
    return MAX(job->pause.since_ns, drain->begun_ns);
}

const struct drain_job *drain_awaited(const struct drain *drain, const struct drain_job *jobs,
                                      uint32_t count, uint64_t now_ns)
{
    const struct drain_job *first = NULL;

    for (uint32_t i = 0; i < count; i++) {
        const uint64_t asked_ns = since_ns(drain, &jobs[i]);
        const bool has_time = asked_ns > drain->forced_ns && now_ns < asked_ns + drain->limit_ns;
        if (jobs[i].pause.state == PAUSE_ASKED && has_time &&
            (first == NULL || asked_ns < since_ns(drain, first))) {
            first = &jobs[i];
        }
    }
    return first;
}

/* Returns whether there is any such job to ask. */
static bool ask(struct drain *drain, struct drain_job *jobs, uint32_t count, bool only_stuck)
{
    bool any = false;

    for (uint32_t i = 0; i < count; i++) {
        if (jobs[i].pause.state == PAUSE_ABLE && (jobs[i].stuck || !only_stuck)) {
            jobs[i].action = DRAIN_ASK;
            drain->retries += drain->has_resumed;
            drain->has_resumed = false;
            any = true;
        }
    }
    return any;
}

/*
 * A resumed job needs up to a step to pause again, so it first waits for that long. The time
 * doubles with each retry, or two slow jobs could take turns at being late.
 */
static void resume(struct drain *drain, struct drain_job *job, const struct drain_job *late,
                   uint64_t now_ns)
{
    const uint64_t first_ns = PAUSE_NS + MIN(job->step_ns, drain->limit_ns);
    const uint64_t wait_ns =
        late->stuck ? PAUSE_NS : first_ns << MIN(drain->retries, DOUBLINGS_MAX);

    if (job->pause.state == PAUSE_DONE && !job->silent &&
        now_ns >= MAX(since_ns(drain, job), since_ns(drain, late)) + wait_ns) {
        job->action = DRAIN_RESUME;
        drain->has_resumed = true;
    }
}

bool drain_decide(struct drain *drain, struct drain_job *jobs, uint32_t count, uint64_t now_ns)
{
    const struct drain_job *late = drain_awaited(drain, jobs, count, now_ns);
    const uint64_t asked_ns = late != NULL ? since_ns(drain, late) : now_ns;

    for (uint32_t i = 0; i < count; i++) {
        jobs[i].action = DRAIN_NOTHING;
    }
    if (now_ns >= drain->begun_ns + DRAIN_LIMITS * drain->limit_ns) {
        return true;
    }
    if (drain->forced_ns != 0 ||
        asked_ns >= drain->begun_ns + (DRAIN_LIMITS - 2) * drain->limit_ns) {
        return !ask(drain, jobs, count, /* only_stuck= */ false) && late == NULL;
    }
    if (late == NULL) {
        return !ask(drain, jobs, count, /* only_stuck= */ true) &&
               !ask(drain, jobs, count, /* only_stuck= */ false);
    }
    for (uint32_t i = 0; i < count; i++) {
        resume(drain, &jobs[i], late, now_ns);
    }
    return false;
}
