/*
 * What a loss does to a run. A dead worker or daemon is restarted at once, while --restart lasts.
 * An elastic job takes it in. Any other job fails on its remaining workers, and then all of them
 * start again, as part of the same restart. Only the daemons know which kind the job is.
 */
#include "client/ctl/common/ask.h"
#include "client/ctl/run/guard_private.h"

#include <inttypes.h>
#include <string.h>
#include <sys/wait.h>

#define ASK_NS 1000000000U
#define CHECK_NS 100000000U
#define LAST_WORDS_NS 1000000000U /* for a worker that was about to exit with status 0 */

/* Also as a shell reports it. SIGINT and SIGPIPE are requests to end. */
static bool is_crash(const struct child *child)
{
    const int number = child_exit_status(child) - 128;

    if (WIFSIGNALED(child->status)) {
        return number != SIGINT && number != SIGPIPE;
    }
    return number == SIGKILL || number == SIGSEGV || number == SIGABRT || number == SIGBUS ||
           number == SIGILL || number == SIGFPE;
}

static bool is_supervised(const struct guard *guard)
{
    return !guard->request->is_bench && !guard->interrupted;
}

/* Learns about the job. Returns how many workers wait to join it, or -1 if no daemon answers. */
static int job_ask(struct guard *guard)
{
    struct guard_restarts *restarts = &guard->restarts;
    struct ctl ctl = *guard->request->ctl;
    char path[RUNDIR_PATH_MAX];
    bool found = false;
    int waiting = -1;

    ctl.timeout_ns = ASK_NS;
    for (uint32_t node = 0; node < guard->daemon_count && !found; node++) {
        struct ask ask = ASK_NULL;
        struct error error;

        ctl.admin = rundir_file(guard->request->dir, path, node, "admin");
        if (child_is_running(&guard->daemons[node].child) && guard->daemons[node].ready &&
            ask_daemon(&ask, &ctl, SEQSYNC__ADMIN__QUESTION__QUESTION_JOBS, NULL, &error) == 0) {
            waiting = 0;
        }
        for (size_t i = 0; ask.answer && i < ask.answer->n_jobs; i++) {
            const Seqsync__Admin__Job *job = ask.answer->jobs[i];

            found = restarts->is_known = true;
            restarts->min_ranks = job->min_ranks ? job->min_ranks : restarts->min_ranks;
            restarts->is_cancelled |= strstr(job->reason, " was cancelled ") != NULL;
            waiting += strcmp(job->state, "forming") == 0 ? (int)job->present_ranks : 0;
        }
        ask_deinit(&ask);
    }
    return waiting;
}

/* Rank 0 counts as idle while it is alive and writes the results. */
static struct progress worker_progress(const struct guard *guard, uint32_t rank)
{
    struct progress progress = progress_read(guard->request->dir, rank);

    if (progress.phase == PROGRESS_SAVING && child_is_running(&guard->workers[rank].child)) {
        progress.phase = PROGRESS_IDLE;
    }
    return progress;
}

static struct progress furthest(const struct guard *guard)
{
    struct progress most = guard->restarts.begun;

    for (uint32_t rank = 0; rank < guard->worker_count; rank++) {
        most = progress_max(most, worker_progress(guard, rank));
    }
    return most;
}

/* Whether a worker goes on beyond those that have exited with status 0. */
static bool is_training(const struct guard *guard)
{
    for (uint32_t rank = 0; rank < guard->worker_count; rank++) {
        if (child_is_running(&guard->workers[rank].child) &&
            progress_is_before(guard->restarts.finished, worker_progress(guard, rank))) {
            return true;
        }
    }
    return false;
}

/* Whether a worker's status 0 stands for the whole job. If the job is known not to be elastic, it
 * does not: rank 0 may have been lost while it wrote the results. */
static bool is_complete(struct guard *guard)
{
    const struct guard_restarts *restarts = &guard->restarts;

    if (!restarts->success_ns || progress_is_before(restarts->finished, furthest(guard))) {
        return false;
    }
    if (!restarts->is_known) {
        job_ask(guard);
    }
    if (restarts->is_known) {
        return restarts->min_ranks > 0;
    }
    return restarts->finished.steps > 0 || (restarts->was_daemon_lost && guard->run->restarts > 0);
}

static void loss_note(struct guard *guard)
{
    guard->restarts.loss_ns = guard_now_ns();
    guard->restarts.check_ns = guard->restarts.success_ns;
}

static bool restart_take(struct guard *guard, const struct error *error)
{
    struct guard_restarts *restarts = &guard->restarts;

    restarts->is_counted = restarts->used < guard->run->restarts;
    if (restarts->is_counted) {
        guard_say(guard, "%s; restarting it (restart %u of %u)", error->message, ++restarts->used,
                  guard->run->restarts);
    } else if (restarts->used > 0) {
        guard_say(guard, "no restart is left of --restart %u", restarts->used);
    }
    progress_allow_restart(guard->request->dir, restarts->used < guard->run->restarts);
    return restarts->is_counted;
}

static uint32_t workers_left(const struct guard *guard)
{
    uint32_t left = 0;

    for (uint32_t rank = 0; rank < guard->worker_count; rank++) {
        left += child_is_running(&guard->workers[rank].child) &&
                child_is_running(&guard->daemons[guard->workers[rank].node].child);
    }
    return left;
}

/* After a loss that no restart makes good: an elastic job goes on if it can form again. */
static bool go_on_without(struct guard *guard, const struct error *error)
{
    const uint32_t left = workers_left(guard);

    job_ask(guard);
    if (guard->restarts.min_ranks == 0) {
        return false;
    }
    const bool has_coordinator = child_is_running(&guard->daemons[0].child);
    if (has_coordinator && left >= guard->restarts.min_ranks) {
        guard_say(guard, "%s; the job goes on with %u of %u workers", error->message, left,
                  guard->worker_count);
        return true;
    }
    if (has_coordinator) {
        guard_say(guard, "%s; the job needs %u workers and has %u (see --restart)", error->message,
                  guard->restarts.min_ranks, left);
    } else {
        guard_say(guard, "%s; the job cannot go on without its coordinator", error->message);
    }
    struct error failure = *error;
    failure.exit_status = error->rank >= 0 ? error->exit_status : EX_UNAVAILABLE;
    guard_fail(guard, &failure);
    guard->restarts.is_excused = true;
    guard->deadline_ns = guard_now_ns() + LAST_WORDS_NS; /* they would wait out the grace */
    return true;
}

static bool may_restart_all(struct guard *guard)
{
    const struct guard_restarts *restarts = &guard->restarts;

    if (!is_supervised(guard) || !guard->run->restarts || !restarts->loss_ns ||
        !restarts->is_excused || guard->output_lost) {
        return false;
    }
    job_ask(guard);
    return restarts->min_ranks == 0 && !restarts->is_cancelled;
}

static void worker_kill(struct guard_worker *worker)
{
    worker->reported = true;
    child_signal_group(&worker->child, SIGKILL);
}

static bool worker_replace(struct guard *guard, uint32_t rank)
{
    struct guard_worker *worker = &guard->workers[rank];
    struct error error;

    /* A wrapper script may have died before its program, and a seat must not run twice. */
    if (!child_end_group(&worker->child)) {
        guard_say(guard, "cannot restart rank %u: some of its processes do not end", rank);
        return false;
    }
    guard->restarts.begun =
        progress_max(guard->restarts.begun, progress_read(guard->request->dir, rank));
    progress_remove(guard->request->dir, rank);
    if (guard_start_worker(guard, rank, &error)) {
        guard_say(guard, "%s: %s", error.message, error.cause);
        return false;
    }
    worker->is_replacement = true;
    return true;
}

/* A job that a worker has left for good cannot form again from new workers alone. */
static bool can_go_on(const struct guard *guard)
{
    if (guard->restarts.success_ns) {
        return is_training(guard);
    }
    return !guard->restarts.was_preempted || workers_left(guard) > 0;
}

bool guard_survive_worker(struct guard *guard, uint32_t rank, const struct error *error)
{
    struct guard_restarts *restarts = &guard->restarts;
    const int status = error->exit_status;
    const uint64_t phase = progress_read(guard->request->dir, rank).phase;
    const bool crash = is_crash(&guard->workers[rank].child) || phase == PROGRESS_RAISED;
    const bool lost_other = status == EX_TEMPFAIL || status == EX_UNAVAILABLE;
    /* Programs that do not follow sysexits.h, as in Python, have one status for all errors. */
    const bool unclear = status < EX__BASE;

    if (crash) {
        loss_note(guard);
    }
    if (!is_supervised(guard) || guard->state != GUARD_RUNNING) {
        return false;
    }
    if (restarts->loss_ns &&
        (crash || lost_other ||
         (unclear && guard_now_ns() - restarts->loss_ns < guard->run->grace_ns)) &&
        is_complete(guard)) {
        guard_say(guard, "%s after the job was complete", error->message);
        return true;
    }
    if (phase == PROGRESS_PREEMPTED && status == 128 + SIGTERM && is_complete(guard)) {
        guard_say(guard, "%s; the others have completed the job", error->message);
        return true;
    }
    /* A preempted worker. If too few are left, they all stop. */
    if (!crash && status == 128 + SIGTERM && job_ask(guard) >= 0 && restarts->min_ranks > 0 &&
        workers_left(guard) >= restarts->min_ranks) {
        loss_note(guard);
        restarts->was_preempted = true;
        return go_on_without(guard, error);
    }
    if (crash && can_go_on(guard)) {
        if ((restart_take(guard, error) && worker_replace(guard, rank)) ||
            go_on_without(guard, error)) {
            return true;
        }
    }
    restarts->is_counted &= !crash;
    restarts->is_excused = crash || lost_other || unclear;
    if (may_restart_all(guard)) {
        for (uint32_t i = 0; i < guard->worker_count; i++) {
            if (guard->workers[i].is_replacement) {
                worker_kill(&guard->workers[i]); /* it would wait out the grace */
            }
        }
    }
    return false;
}

bool guard_survive_daemon(struct guard *guard, uint32_t node, const struct error *error)
{
    struct guard_daemon *daemon = &guard->daemons[node];
    struct error failure;

    guard_read_notify(daemon);
    if (!is_supervised(guard) || !(daemon->ready || is_crash(&daemon->child))) {
        return false; /* one that refuses to start would do so again */
    }
    if (guard->state > GUARD_ENDING) {
        return (guard->run->restarts || guard->restarts.min_ranks) &&
               child_exit_status(&daemon->child) == 128 + SIGKILL;
    }
    if (guard->state != GUARD_STARTING) {
        loss_note(guard);
        guard->restarts.was_daemon_lost = true;
    }
    if (guard->state == GUARD_ENDING) {
        return false;
    }
    if (restart_take(guard, error)) {
        if (guard_start_daemon(guard, node, &failure) == EX_OK) {
            return true;
        }
        guard_say(guard, "%s: %s", failure.message, failure.cause);
    }
    if (is_complete(guard)) {
        guard_say(guard, "%s after the job was complete", error->message);
        return true;
    }
    return guard->state == GUARD_RUNNING && go_on_without(guard, error);
}

static void failure_forget(struct guard *guard)
{
    guard->exit_status = EX_OK;
    guard->first = (struct error){.exit_status = EX_OK};
    guard->daemon_lost = false;
}

static void success_note(struct guard *guard)
{
    struct guard_restarts *restarts = &guard->restarts;

    /* Workers may answer our SIGTERM with status 0. */
    if (!is_supervised(guard) || (guard->state != GUARD_RUNNING && guard->stage > 0)) {
        return;
    }
    restarts->success_ns = restarts->success_ns ? restarts->success_ns : guard_now_ns();
    restarts->check_ns = restarts->success_ns;
    /* A worker that missed the final barrier may have failed before this one had exited. */
    if (guard->state == GUARD_ENDING && restarts->loss_ns && restarts->is_excused &&
        !guard->output_lost && is_complete(guard)) {
        failure_forget(guard);
        guard->state = GUARD_RUNNING;
    }
}

void guard_on_exit(struct guard *guard, uint32_t rank)
{
    struct guard_worker *worker = &guard->workers[rank];
    const struct progress progress = progress_read(guard->request->dir, rank);

    if (progress.phase == PROGRESS_RAISED) {
        worker->child.status = W_EXITCODE(1, 0);
    } else if (progress.phase == PROGRESS_PREEMPTED) {
        worker->child.status = W_EXITCODE(128 + SIGTERM, 0);
    } else {
        worker->reported = true;
        guard->restarts.finished = progress_max(guard->restarts.finished, progress);
        success_note(guard);
    }
}

void guard_check_finished(struct guard *guard)
{
    const struct progress begun = furthest(guard);
    struct error error;

    if (progress_is_before(guard->restarts.finished, begun)) {
        error_set(&error, EX_TEMPFAIL, "WORKER_FAILED",
                  "a worker was lost after %" PRIu64 " steps, and the job has not finished",
                  begun.steps);
        guard_say(guard, "%s", error.message);
        guard_fail(guard, &error);
    }
}

void guard_end_waiting(struct guard *guard, uint64_t now_ns)
{
    struct guard_restarts *restarts = &guard->restarts;
    int running = 0;
    int stuck = 0;

    if (!restarts->check_ns || now_ns < restarts->check_ns) {
        return;
    }
    for (uint32_t rank = 0; rank < guard->worker_count; rank++) {
        running += child_is_running(&guard->workers[rank].child);
        stuck += child_is_stopped(&guard->workers[rank].child);
    }
    /* A stopped worker is a loss, too, if an elastic job has finished without it. */
    if (!restarts->loss_ns && !(stuck && is_complete(guard))) {
        restarts->check_ns = 0;
        return;
    }
    /* A worker that does not wait may be writing results, for however long that takes. Without its
     * daemons, only the grace tells the two apart. */
    const int waiting = job_ask(guard);
    for (uint32_t rank = 0; rank < guard->worker_count; rank++) {
        const struct guard_worker *worker = &guard->workers[rank];
        stuck += child_is_running(&worker->child) &&
                 now_ns - restarts->success_ns >= guard->run->grace_ns &&
                 (waiting < 0 || !child_is_running(&guard->daemons[0].child) ||
                  !child_is_running(&guard->daemons[worker->node].child));
    }
    restarts->check_ns = guard_now_ns() + CHECK_NS;
    if (stuck + (waiting > 0 ? waiting : 0) < running || is_training(guard)) {
        return;
    }
    restarts->check_ns = 0;
    for (uint32_t rank = 0; rank < guard->worker_count; rank++) {
        worker_kill(&guard->workers[rank]);
    }
    if (is_complete(guard)) {
        guard_say(guard, "the job is complete; ending %d worker%s that could not rejoin it",
                  running, running == 1 ? "" : "s");
        return;
    }
    struct error error;
    error_set(&error, EX_TEMPFAIL, "WORKER_FAILED", "a worker was lost at the end of the job");
    guard_say(guard, "%s", error.message);
    guard_fail(guard, &error);
    restarts->is_excused = true;
}

bool guard_restart_all(struct guard *guard)
{
    uint32_t cost = 0;

    if (!may_restart_all(guard)) {
        return false;
    }
    for (uint32_t node = 0; node < guard->daemon_count; node++) {
        cost += !child_is_running(&guard->daemons[node].child);
    }
    const uint32_t used = guard->restarts.used + (cost ? cost : !guard->restarts.is_counted);
    if (used > guard->run->restarts) {
        guard_say(guard, "the job is not restarted: --restart %u is used up", guard->run->restarts);
        return false;
    }
    for (uint32_t rank = 0; rank < guard->worker_count; rank++) {
        if (!child_end_group(&guard->workers[rank].child)) {
            guard_say(guard, "cannot restart rank %u: some of its processes do not end", rank);
            return false;
        }
        guard_end_streams(guard, &guard->workers[rank]);
    }
    guard_say(guard, "the job is not elastic; restarting all workers (restart %u of %u)", used,
              guard->run->restarts);
    guard->restarts = (struct guard_restarts){.used = used};
    failure_forget(guard);
    guard_start(guard);
    return true;
}
