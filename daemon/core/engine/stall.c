#include "daemon/core/engine/stall.h"

#include "daemon/core/engine/engine_state.h"
#include "daemon/core/engine/work.h"

#define STALL_FACTOR 5 /* times the usual step */
#define PAUSE_NS (2000 * ENGINE_MS)
/* Until a job has a step or so many events, it may be loading its model or data. */
#define STARTED_EVENTS 32
#define STARTING_NS (60000 * ENGINE_MS)

void stall_progress(struct stall *stall, uint64_t events, uint64_t now_ns)
{
    if (now_ns - stall->active_ns >= PAUSE_NS) {
        stall->pauses_ns[1] = stall->pauses_ns[0];
        stall->pauses_ns[0] = now_ns - stall->active_ns;
        stall->paused_ns = now_ns;
    }
    stall->events += events;
    stall->active_ns = now_ns;
}

void stall_commit(struct stall *stall, uint64_t step, uint64_t opened_ns, uint64_t now_ns)
{
    stall->steps_ns[(step - 1) % STALL_STEPS] =
        now_ns - (step == 1 ? opened_ns : stall->committed_ns);
    stall->committed_ns = now_ns;
    if (step == 2 || now_ns - opened_ns > stall->longest_step_ns) {
        stall->longest_step_ns = now_ns - opened_ns;
    }
}

/* The lower median: the first step is often the slowest. */
static uint64_t usual_step_ns(const struct stall *stall, uint64_t steps)
{
    const uint64_t count = steps < STALL_STEPS ? steps : STALL_STEPS;
    uint64_t median = 0;

    for (uint64_t i = 0; i < count; i++) {
        uint64_t shorter = 0;
        for (uint64_t k = 0; k < count; k++) {
            shorter += stall->steps_ns[k] < stall->steps_ns[i];
        }
        if (shorter <= (count - 1) / 2 && stall->steps_ns[i] > median) {
            median = stall->steps_ns[i];
        }
    }
    return median;
}

static uint64_t limit_ns(const struct engine_job *job, bool waits)
{
    const struct stall *stall = &job->stall;

    if (job->step.last > 0) {
        /* Short evaluation steps may have displaced the training steps from the median. */
        const bool computes = !waits && job->step.state == STEP_OPEN;
        const uint64_t limit = STALL_FACTOR * usual_step_ns(stall, job->step.last);
        return computes && 2 * stall->longest_step_ns > limit ? 2 * stall->longest_step_ns : limit;
    }
    if (stall->events < STARTED_EVENTS) {
        return STARTING_NS;
    }
    const uint64_t limit = STALL_FACTOR * engine_earlier(stall->pauses_ns[0], stall->pauses_ns[1]);
    return stall->active_ns - stall->paused_ns < limit ? limit : 0;
}

/* Finds the local ranks that wait for nothing, or that other local ranks wait for. Returns whether
 * any local rank waits. */
static bool find_late(const struct engine_job *job, struct rank_set *ret)
{
    bool waits = false;

    if (job->registering || job->collecting) {
        (void)engine_job_laggards(job, job->registering ? GATHER_REGISTER : GATHER_REDUCE, ret);
        return true;
    }
    if (job->step.state == STEP_OPEN && (work_behind(job, ret) > 0 || work_awaits_peers(job))) {
        return true;
    }
    for (uint32_t i = 0; i < job->local_count; i++) {
        const struct local_rank *local = &job->locals[i];
        if (local->waiting != 0 || engine_job_is_held_up(job, i)) {
            waits = true;
        } else if (!local->left) {
            rank_set_add(ret, local->rank);
        }
    }
    return waits;
}

void stall_view(const struct engine *engine, const struct engine_job *job, struct stall_view *ret)
{
    char last[sizeof(ret->text) / 2];
    struct rank_set late;
    struct text text;

    rank_set_clear(&late);
    const bool waits = find_late(job, &late);
    *ret = (struct stall_view){.still_ns = engine->now_ns - job->stall.active_ns,
                               .rank = rank_set_count(&late) == 1 ? (int32_t)rank_set_next(&late, 0)
                                                                  : -1};
    ret->idle = !waits && job->step.state == STEP_IDLE;
    /* Without steps, ranks that all compute or sleep cannot be told from ranks that hang. */
    ret->overdue = ret->still_ns >= limit_ns(job, waits) && (waits || job->step.last > 0);
    if (rank_set_count(&late) > 0) {
        engine_job_last(job, &late, last, sizeof(last));
        text_init(&text, ret->text, sizeof(ret->text));
        text_ranks_at(&text, &late, &job->roster);
        text_add(&text, " (last: %s)", last);
        return;
    }
    const bool open = job->step.state == STEP_OPEN && work_awaits_peers(job);
    (void)engine_job_explain(engine, job, ret->text, sizeof(ret->text));
    ret->progress = open ? work_progress(job, /* names_one= */ true) : UINT32_MAX;
    if (ret->text[0] == '\0') {
        text_init(&text, ret->text, sizeof(ret->text));
        text_add(&text, "the data of a collective");
    }
}
