/*
 * How long a job waits, and who is named when that was too long. The step's own waits are in
 * step_wait.c, the conductor's in conduct.c; here are those of registration and of collectives: a
 * node names its own workers that are missing; if all of its workers wait, the conductor must
 * speak. And that of a new job for its nodes to reach each other.
 */
#include "daemon/core/engine/engine_state.h"
#include "daemon/core/engine/fail.h"
#include "daemon/core/engine/work.h"

void engine_job_last(const struct engine_job *job, const struct rank_set *ranks, char *ret,
                     size_t size)
{
    const bool one = rank_set_count(ranks) == 1;
    char phase[64];
    struct text text;
    const char *comma = "";

    text_init(&text, ret, size);
    for (uint32_t i = 0; i < job->local_count; i++) {
        const struct local_rank *local = &job->locals[i];
        if (!rank_set_has(ranks, local->rank)) {
            continue;
        }
        activity_text(&local->last, phase, sizeof(phase));
        if (one) {
            text_add(&text, "%s", phase);
        } else {
            text_add(&text, "%srank %u %s", comma, local->rank, phase);
        }
        comma = ", ";
    }
}

bool engine_job_is_held_up(const struct engine_job *job, uint32_t local)
{
    return job->step.state == STEP_OPEN ? work_is_held_up(job, local)
                                        : collective_is_waited(job, job->locals[local].rank);
}

uint32_t engine_job_laggards(const struct engine_job *job, enum gather_kind kind,
                             struct rank_set *ret)
{
    uint32_t count = 0;

    rank_set_clear(ret);
    for (uint32_t i = 0; i < job->local_count; i++) {
        if (job->locals[i].waiting != kind && !engine_job_is_held_up(job, i)) {
            rank_set_add(ret, job->locals[i].rank);
            count++;
        }
    }
    return count;
}

uint32_t engine_job_absent(const struct engine *engine, const struct engine_job *job)
{
    const bool concerned = job->local_count > 0 || engine_conducts(engine);

    for (uint32_t node = rank_set_next(&job->peers, 0); concerned && node != RANK_SET_END;
         node = rank_set_next(&job->peers, node + 1)) {
        if (!liveness_is_up(&engine->liveness, node)) {
            return node;
        }
    }
    return RANK_SET_END;
}

/* Two nodes of a job that do not reach each other: neither would lose the other, having never had
 * it. */
static void links_tick(struct engine *engine, struct engine_job *job)
{
    const uint32_t absent = engine_job_absent(engine, job);
    struct job_end end;

    if (engine->now_ns < job->links_deadline_ns) {
        return;
    }
    job->links_deadline_ns = UINT64_MAX;
    if (absent != RANK_SET_END) {
        fail_peer_lost(&end, &job->roster, absent, engine->liveness.peers[absent].reason);
        engine_job_fail(engine, job, &end);
    }
}

struct job_wait {
    enum gather_kind kind;
    uint64_t sequence;
    uint64_t since_ns;
    bool open;
};

static void job_waits(const struct engine_job *job, struct job_wait ret[2])
{
    ret[0] = (struct job_wait){GATHER_REGISTER, 1, job->registering_ns, job->registering};
    ret[1] =
        (struct job_wait){GATHER_REDUCE, job->collectives + 1, job->collecting_ns, job->collecting};
}

static uint64_t wait_deadline_ns(const struct engine *engine, const struct engine_job *job,
                                 const struct job_wait *wait)
{
    const uint64_t timeout = job->step_timeout_ns;
    const uint64_t soonest_ns = engine_after(wait->since_ns, timeout);
    struct rank_set laggards;

    if (!wait->open) {
        return UINT64_MAX;
    }
    if (engine->now_ns < soonest_ns) {
        return soonest_ns; /* as in step_deadline_ns() */
    }
    return engine_after(wait->since_ns, engine_job_laggards(job, wait->kind, &laggards) > 0
                                            ? timeout
                                            : 2 * (timeout + engine_grace_ns(job)));
}

static void wait_tick(struct engine *engine, struct engine_job *job, const struct job_wait *wait)
{
    char last[MESSAGE_TEXT_MAX / 2];
    struct rank_set laggards;
    struct job_end end;

    if (engine->now_ns < wait_deadline_ns(engine, job, wait)) {
        return;
    }
    if (engine_job_laggards(job, wait->kind, &laggards) > 0) {
        engine_job_last(job, &laggards, last, sizeof(last));
        fail_missing(&end, &job->roster, wait->kind, wait->sequence, &laggards,
                     job->step_timeout_ns, last);
    } else {
        fail_no_answer(&end, engine->config.node_names, engine->conductor,
                       engine->now_ns - wait->since_ns, FAIL_RAISE_STEP);
    }
    engine_job_fail(engine, job, &end);
}

uint64_t engine_job_explain(const struct engine *engine, const struct engine_job *job, char *ret,
                            size_t size)
{
    char last[MESSAGE_TEXT_MAX / 2];
    struct job_wait waits[2];
    struct rank_set laggards;
    struct text text;

    text_init(&text, ret, size);
    if (!engine_job_is_live(job) || job->local_count == 0) {
        return 0;
    }
    job_waits(job, waits);
    for (int i = 0; i < 2; i++) {
        if (waits[i].open && engine_job_laggards(job, waits[i].kind, &laggards) > 0) {
            engine_job_last(job, &laggards, last, sizeof(last));
            text_ranks_at(&text, &laggards, &job->roster);
            text_add(&text, "; last: %s", last);
            return engine->now_ns - waits[i].since_ns;
        }
        if (waits[i].open) {
            conduct_explain(engine, job, waits[i].kind, &text);
            return engine->now_ns - waits[i].since_ns;
        }
    }
    const uint64_t waited_ns = collective_explain(engine, job, &text);
    return text.used > 0 ? waited_ns : step_explain(engine, job, &text);
}

uint64_t engine_job_deadline_ns(const struct engine *engine, const struct engine_job *job)
{
    struct job_wait waits[2];

    if (job->state != JOB_RUNNING) {
        return UINT64_MAX;
    }
    if (job->failing) {
        return job->fail_deadline_ns;
    }
    uint64_t deadline = engine_earlier(step_deadline_ns(engine, job), job->links_deadline_ns);
    deadline = engine_earlier(deadline, collective_deadline_ns(engine, job));
    if (job->conduct != NULL) {
        deadline = engine_earlier(deadline, conduct_deadline_ns(job->conduct));
    }
    job_waits(job, waits);
    for (int i = 0; i < 2; i++) {
        deadline = engine_earlier(deadline, wait_deadline_ns(engine, job, &waits[i]));
    }
    return deadline;
}

/* Moves an instant by @ns, but not beyond @latest_ns. UINT64_MAX stands for never. */
static void postpone(uint64_t *at_ns, uint64_t ns, uint64_t latest_ns)
{
    if (*at_ns != UINT64_MAX) {
        *at_ns = engine_earlier(engine_after(*at_ns, ns), latest_ns);
    }
}

void engine_job_suspended(const struct engine *engine, struct engine_job *job, uint64_t ns)
{
    const uint64_t now_ns = engine->now_ns;
    const uint64_t latest_ns = engine_after(now_ns, job->step_timeout_ns + engine_grace_ns(job));
    struct conduct *conduct = job->conduct;

    job->suspended_ns += ns;
    postpone(&job->registering_ns, ns, now_ns);
    postpone(&job->collecting_ns, ns, now_ns);
    postpone(&job->step.entered_ns, ns, now_ns);
    postpone(&job->stall.active_ns, ns, now_ns);
    for (uint32_t i = 0; i < job->collectives_open.count; i++) {
        postpone(&job->collectives_open.items[i].begun_ns, ns, now_ns);
        postpone(&job->collectives_open.items[i].since_ns, ns, now_ns);
    }
    if (conduct == NULL) {
        return;
    }
    for (uint32_t kind = 0; kind < GATHER_KINDS_N; kind++) {
        postpone(&conduct->gathers[kind].deadline_ns, ns, latest_ns);
    }
    for (uint32_t i = 0; i < conduct->meetings.count; i++) {
        postpone(&conduct->meetings.items[i].deadline_ns, ns, latest_ns);
    }
}

void engine_job_tick(struct engine *engine, struct engine_job *job)
{
    struct job_wait waits[2];

    if (job->state != JOB_RUNNING) {
        return;
    }
    if (job->failing) {
        /* Nobody commits the end: better a local end than none. */
        if (engine->now_ns >= job->fail_deadline_ns) {
            engine_job_end(engine, job, &job->end);
        }
        return;
    }
    links_tick(engine, job);
    job_waits(job, waits);
    for (int i = 0; i < 2 && engine_job_is_live(job); i++) {
        wait_tick(engine, job, &waits[i]);
    }
    if (engine_job_is_live(job)) {
        collective_tick(engine, job);
    }
    if (engine_job_is_live(job)) {
        step_tick(engine, job);
    }
    if (job->conduct != NULL && engine_job_is_live(job)) {
        conduct_tick(engine, job);
    }
}
