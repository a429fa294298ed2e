/*
 * What a step waits for: for seqctl at any time, and at its deadline to name who is to blame. A
 * node knows what its own ranks lack, and what has not come from others.
 */
#include "daemon/core/engine/collective.h"
#include "daemon/core/engine/engine_state.h"
#include "daemon/core/engine/fail.h"
#include "daemon/core/engine/work.h"

#include <seqsync/status.h>

/* Local ranks that have not begun the step, or not committed it once it is open: those that nobody
 * holds up, or else, of an open step, all. */
static uint32_t step_laggards(const struct engine_job *job, struct rank_set *ret)
{
    const struct step *step = &job->step;
    const bool is_open = step->state == STEP_OPEN;
    const uint64_t done = is_open ? step->committed : step->begun;
    struct rank_set held;

    rank_set_clear(ret);
    rank_set_clear(&held);
    for (uint32_t i = 0; i < job->local_count; i++) {
        if ((done >> i & 1) == 0) {
            const bool waits = (is_open && job->locals[i].waiting == GATHER_REDUCE) ||
                               engine_job_is_held_up(job, i);
            rank_set_add(waits ? &held : ret, job->locals[i].rank);
        }
    }
    if (is_open && rank_set_next(ret, 0) == RANK_SET_END) {
        *ret = held;
    }
    return rank_set_count(ret);
}

/*
 * Who waits only for its own workers speaks at the deadline; who has something to wait for from
 * another node as well, and so may be a victim, later.
 */
static uint64_t step_patience_ns(const struct engine_job *job)
{
    const uint64_t timeout = job->step_timeout_ns, grace = engine_grace_ns(job);
    struct rank_set laggards;

    switch (job->step.state) {
    case STEP_BEGINNING:
        return step_laggards(job, &laggards) > 0 ? timeout : 2 * (timeout + grace);
    case STEP_OPEN:
        if (!work_awaits_peers(job)) {
            return timeout;
        }
        if (work_behind(job, &laggards) > 0) {
            return timeout + grace / 4;
        }
        if (collective_across(job, COLLECTIVE_RUNNING) != NULL) {
            return timeout + grace; /* io knows what that waits for, and speaks before */
        }
        /* The conductor knows who is late for a collective, and speaks after one grace. */
        return timeout + (work_awaits_agreement(job) ? 2 * grace : grace / 2);
    default:
        return 2 * (timeout + grace); /* the conductor speaks before */
    }
}

uint64_t step_deadline_ns(const struct engine *engine, const struct engine_job *job)
{
    const uint64_t soonest_ns = engine_after(job->step.entered_ns, job->step_timeout_ns);

    if (job->step.state == STEP_IDLE || job->step.stuck) {
        return UINT64_MAX;
    }
    if (engine->now_ns < soonest_ns) {
        return soonest_ns; /* asked after every event: who is late is worked out only then */
    }
    return engine_after(job->step.entered_ns, step_patience_ns(job));
}

/*
 * Local ranks that a step waits for that begins or is open, and in @words what each did last and
 * lacks. 0: none, or only such that may be late because another node is.
 */
static uint32_t step_blames(const struct engine_job *job, struct rank_set *ret, char *words,
                            size_t size)
{
    const bool is_open = job->step.state == STEP_OPEN;
    struct text text;

    text_init(&text, words, size);
    if (!is_open && job->step.state != STEP_BEGINNING) {
        return 0;
    }
    if (is_open && work_behind(job, ret) > 0) {
        work_explain_behind(job, ret, &text);
    } else if ((is_open && work_awaits_peers(job)) || step_laggards(job, ret) == 0) {
        return 0;
    } else {
        engine_job_last(job, ret, words, size);
    }
    return rank_set_count(ret);
}

uint64_t step_explain(const struct engine *engine, const struct engine_job *job, struct text *text)
{
    static const enum gather_kind kinds[STEP_STATES_N] = {[STEP_BEGINNING] = GATHER_BATCH,
                                                          [STEP_PLANNED] = GATHER_PLAN,
                                                          [STEP_PREPARED] = GATHER_COMMIT};
    const struct step *step = &job->step;
    char words[MESSAGE_TEXT_MAX / 2];
    struct rank_set blamed;
    int32_t rank, node;

    if (step->state == STEP_IDLE) {
        return 0;
    }
    if (step->state == STEP_OPEN && !work_awaits_peers(job) && work_behind(job, &blamed) == 0) {
        if (step->committed == 0) {
            return 0; /* all compute */
        }
        if (step_laggards(job, &blamed) == 0) {
            text_add(text, "its sums");
            return engine->now_ns - step->entered_ns;
        }
    }
    if (step_blames(job, &blamed, words, sizeof(words)) > 0) {
        text_ranks_at(text, &blamed, &job->roster);
        text_add(text, "; last: %s", words);
    } else if (step->state == STEP_OPEN) {
        work_explain(engine, job, words, sizeof(words), &rank, &node);
        text_add(text, "%s", words);
    } else if (step->state == STEP_PLANNING || step->batch_agreed) {
        text_add(text, "its plan");
    } else {
        conduct_explain(engine, job, kinds[step->state], text);
    }
    return engine->now_ns - step->entered_ns;
}

/* The step was open for too long, and no local rank is to blame, as far as this node knows. */
static void step_fail_open(struct engine *engine, struct engine_job *job)
{
    char words[MESSAGE_TEXT_MAX / 2];
    struct job_end end;
    int32_t rank, node;

    if (work_awaits_peers(job)) {
        work_explain(engine, job, words, sizeof(words), &rank, &node);
        fail_step_stuck(&end, engine->config.node_names[engine->config.node],
                        step_number(&job->step), words, rank, node, job->step_timeout_ns);
        end.progress = work_progress(job, /* names_one= */ node >= 0);
        job->step.stuck = true;
    } else {
        /* All have committed and nothing of others is missing: a sum does not end here. */
        fail_daemon(&end, engine->config.node_names, engine->config.node, SEQSYNC_ERR_TIMEOUT,
                    "complete its sums", "they take longer than the step may");
    }
    engine_job_fail(engine, job, &end);
}

void step_tick(struct engine *engine, struct engine_job *job)
{
    const struct step *step = &job->step;
    char last[MESSAGE_TEXT_MAX / 2];
    struct rank_set blamed;
    struct job_end end;

    if (engine->now_ns < step_deadline_ns(engine, job)) {
        return;
    }
    if (step_blames(job, &blamed, last, sizeof(last)) > 0) {
        fail_missing(&end, &job->roster, step->state == STEP_OPEN ? GATHER_COMMIT : GATHER_BATCH,
                     step_number(step), &blamed, job->step_timeout_ns, last);
    } else if (step->state == STEP_OPEN) {
        step_fail_open(engine, job);
        return;
    } else {
        fail_no_answer(&end, engine->config.node_names, engine->conductor,
                       engine->now_ns - step->entered_ns, FAIL_RAISE_STEP);
    }
    engine_job_fail(engine, job, &end);
}
