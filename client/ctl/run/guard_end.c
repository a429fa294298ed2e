/* Noticing ends, and making them. */
#include "client/ctl/common/text.h"
#include "client/ctl/run/guard_private.h"

#include <errno.h>
#include <stdarg.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#define NS_PER_S 1000000000u
#define TERM_GRACE_NS (2 * (uint64_t)NS_PER_S)    /* from SIGTERM to SIGKILL of workers */
#define DAEMON_GRACE_NS (10 * (uint64_t)NS_PER_S) /* the same of daemons, which tell each other */
#define LOG_TAIL_BYTES 4096
#define LOG_TAIL_LINES 8

void guard_say(struct guard *guard, const char *format, ...)
{
    char text[1024];
    char shown[4 * sizeof(text)];
    va_list list;
    va_start(list, format);
    vsnprintf(text, sizeof(text), format, list);
    va_end(list);
    text_clean(shown, sizeof(shown), text);
    output_line(&guard->output, OUTPUT_ERR, "seqctl: ", shown, strlen(shown));
}

void guard_note(struct guard *guard, const struct error *error)
{
    if (!guard->first.code[0]) {
        guard->first = *error;
    }
}

/* The others may end by themselves until the grace is over. */
static void guard_end_job(struct guard *guard)
{
    if (guard->state == GUARD_STARTING || guard->state == GUARD_RUNNING) {
        guard->state = GUARD_ENDING;
        guard->stage = 0;
        guard->deadline_ns = guard_now_ns() + guard->run->grace_ns;
    }
}

void guard_fail(struct guard *guard, const struct error *error)
{
    guard_note(guard, error);
    if (guard->exit_status == 0) {
        guard->exit_status = error->exit_status;
    }
    guard_end_job(guard);
}

/* The last lines of a daemon's log, which usually say why it went; the very last is the cause. */
static void guard_tell_log(struct guard *guard, uint32_t node, struct error *error)
{
    char path[RUNDIR_PATH_MAX];
    char letter[4];
    char text[LOG_TAIL_BYTES + 1];
    char prefix[32];
    FILE *log = fopen(rundir_log(guard->request->dir, guard->run, path, node), "re");
    if (!log) {
        return;
    }
    if (fseek(log, -LOG_TAIL_BYTES, SEEK_END)) {
        rewind(log);
    }
    size_t length = fread(text, 1, LOG_TAIL_BYTES, log);
    fclose(log);
    while (length && text[length - 1] == '\n') {
        length--;
    }
    size_t first = length;
    for (uint32_t lines = 0; first > 0; first--) {
        if (text[first - 1] == '\n' && ++lines == LOG_TAIL_LINES) {
            break;
        }
    }
    snprintf(prefix, sizeof(prefix), "  node-%s: ", rundir_node_letter(letter, node));
    while (first < length) {
        text[length] = '\0';
        size_t count = strcspn(text + first, "\n");
        output_line(&guard->output, OUTPUT_ERR, prefix, text + first, count);
        error_cause(error, "%.*s", (int)count, text + first);
        first += count + 1;
    }
}

/* "@who ended with status 3", with that as exit status. */
static void guard_describe_end(struct error *error, const struct child *child, const char *code,
                               const char *who, const char *node)
{
    int status = child_exit_status(child);
    if (WIFSIGNALED(child->status)) {
        error_set(error, status, code, "%s was ended by signal %d (%s)", who,
                  WTERMSIG(child->status), strsignal(WTERMSIG(child->status)));
    } else {
        error_set(error, status, code, "%s ended with status %d", who, status);
    }
    snprintf(error->node, sizeof(error->node), "%s", node);
}

static void guard_on_daemon_end(struct guard *guard, uint32_t node)
{
    struct guard_daemon *daemon = &guard->daemons[node];
    struct error error;
    char letter[4];
    char name[16];
    char who[32];
    int status = child_exit_status(&daemon->child);
    bool in_time = guard->state == GUARD_DRAINING || guard->state == GUARD_DONE;
    bool by_us = status == 128 + SIGTERM && !daemon->ready; /* before it could take the signal */
    if (daemon->reported || (in_time && (status == 0 || by_us))) {
        return;
    }
    daemon->reported = true;
    snprintf(name, sizeof(name), "node-%s", rundir_node_letter(letter, node));
    snprintf(who, sizeof(who), "the daemon %s", name);
    guard_describe_end(&error, &daemon->child, "DAEMON_LOST", who, name);
    if (guard_survive_daemon(guard, node, &error)) {
        return;
    }
    guard_say(guard, "%s%s", error.message,
              in_time || WIFSIGNALED(daemon->child.status) ? "" : " before the job did");
    guard_tell_log(guard, node, &error);
    if (guard->state == GUARD_STARTING) {
        error.exit_status = status == EX_CONFIG ? EX_CONFIG : EX_UNAVAILABLE;
        guard_fail(guard, &error);
    } else if (in_time && guard->exit_status == 0 && !guard->interrupted) {
        guard_note(guard, &error);
        guard->exit_status = EX_SOFTWARE; /* work was done, but a daemon cannot end properly */
    } else if (guard->state == GUARD_RUNNING) {
        /* The workers notice and fail, and theirs is the better status. */
        guard_note(guard, &error);
        guard->daemon_lost = true;
        guard_end_job(guard);
    }
}

static void guard_on_worker_end(struct guard *guard, uint32_t rank)
{
    struct guard_worker *worker = &guard->workers[rank];
    struct error error;
    char letter[4];
    char node[16] = ""; /* not known where the daemon is not ours */
    char who[48];
    if (child_exit_status(&worker->child) == 0 || worker->reported) {
        return;
    }
    worker->reported = true;
    if (guard->state > GUARD_ENDING || (guard->state == GUARD_ENDING && guard->stage > 0)) {
        return; /* by our force, so it is not what went wrong */
    }
    if (guard->request->launched) {
        snprintf(who, sizeof(who), "the worker");
    } else if (guard->request->socket) {
        snprintf(who, sizeof(who), "rank %u", rank);
    } else {
        snprintf(node, sizeof(node), "node-%s", rundir_node_letter(letter, worker->node));
        snprintf(who, sizeof(who), "rank %u on %s", rank, node);
    }
    guard_describe_end(&error, &worker->child, "WORKER_FAILED", who, node);
    error.rank = guard->request->launched ? -1 : (int)rank;
    if (guard_survive_worker(guard, rank, &error)) {
        return;
    }
    /* Who fails because another did, or because it was told to end, is no news. */
    if (guard->exit_status == 0 && !guard->interrupted) {
        guard_say(guard, "%s", error.message);
    }
    guard_fail(guard, &error);
}

/*
 * How much the end of a worker looks like the cause of others' ends: nobody is ended by a signal
 * because another was lost, and who only lost another says so, as far as it follows sysexits.h.
 */
static uint32_t guard_guilt(const struct child *child)
{
    int status = child_exit_status(child);
    if (WIFSIGNALED(child->status)) {
        return 3;
    }
    return status == 0 ? 0 : status == EX_TEMPFAIL || status == EX_UNAVAILABLE ? 1 : 2;
}

/* Collects whoever has ended; the ends are told afterwards, since their order is not known. */
static void guard_collect(struct guard *guard)
{
    int status;
    pid_t pid;
    while ((pid = waitpid(-1, &status, WNOHANG)) > 0) {
        for (uint32_t i = 0; i < guard->daemon_count + guard->worker_count; i++) {
            struct child *child = i < guard->daemon_count
                                      ? &guard->daemons[i].child
                                      : &guard->workers[i - guard->daemon_count].child;
            if (child->pid == pid && !child->ended) {
                child->ended = true;
                child->status = status;
            }
        }
    }
}

void guard_reap(struct guard *guard)
{
    guard_collect(guard);
    for (uint32_t i = 0; i < guard->worker_count; i++) {
        struct guard_worker *worker = &guard->workers[i];
        if (worker->child.ended && !worker->reported && child_exit_status(&worker->child) == 0) {
            guard_on_exit(guard, i);
        }
    }
    for (uint32_t i = 0; i < guard->daemon_count; i++) {
        if (guard->daemons[i].child.ended) {
            guard_on_daemon_end(guard, i);
        }
    }
    for (uint32_t guilt = 3; guilt > 0; guilt--) {
        for (uint32_t i = 0; i < guard->worker_count; i++) {
            const struct child *child = &guard->workers[i].child;
            if (child->ended && guard_guilt(child) == guilt) {
                guard_on_worker_end(guard, i);
            }
        }
    }
}

static bool guard_workers_are_running(const struct guard *guard)
{
    for (uint32_t i = 0; i < guard->worker_count; i++) {
        if (child_is_running(&guard->workers[i].child)) {
            return true;
        }
    }
    return false;
}

static bool guard_daemons_are_running(const struct guard *guard)
{
    for (uint32_t i = 0; i < guard->daemon_count; i++) {
        if (child_is_running(&guard->daemons[i].child)) {
            return true;
        }
    }
    return false;
}

static void guard_signal_workers(struct guard *guard, int signum)
{
    for (uint32_t i = 0; i < guard->worker_count; i++) {
        child_signal_group(&guard->workers[i].child, signum);
    }
}

static void guard_signal_daemons(struct guard *guard, int signum)
{
    for (uint32_t i = 0; i < guard->daemon_count; i++) {
        child_signal(&guard->daemons[i].child, signum);
    }
}

static void guard_drain(struct guard *guard, uint64_t now_ns)
{
    if (!guard_daemons_are_running(guard)) {
        guard->state = GUARD_DONE; /* no end of theirs would wake us */
        return;
    }
    guard->state = GUARD_DRAINING;
    guard->stage = 0;
    guard->deadline_ns = now_ns + DAEMON_GRACE_NS;
    guard_signal_daemons(guard, SIGTERM);
}

/* The grace is over: SIGTERM; after that SIGKILL; and who outlives that is not ours to end. */
static void guard_force_workers(struct guard *guard, uint64_t now_ns)
{
    if (guard->stage == 0) {
        guard_say(guard, "ending the workers that are left");
        guard_signal_workers(guard, SIGTERM);
    } else if (guard->stage == 1) {
        guard_signal_workers(guard, SIGKILL);
    } else {
        guard_drain(guard, now_ns);
        return;
    }
    guard->stage++;
    guard->deadline_ns = now_ns + TERM_GRACE_NS;
}

static void guard_give_up_starting(struct guard *guard)
{
    struct error error;
    error_set(&error, EX_UNAVAILABLE, "TIMEOUT", "the daemons are not ready in time");
    guard_say(guard, "%s", error.message);
    for (uint32_t i = 0; i < guard->daemon_count; i++) {
        if (!guard->daemons[i].ready) {
            guard_tell_log(guard, i, &error);
        }
    }
    guard_fail(guard, &error);
}

void guard_advance(struct guard *guard, uint64_t now_ns)
{
    bool late = now_ns >= guard->deadline_ns;
    switch (guard->state) {
    case GUARD_STARTING:
        if (late) {
            guard_give_up_starting(guard);
        }
        return;
    case GUARD_RUNNING:
        if (!guard_workers_are_running(guard)) {
            guard_check_finished(guard);
            guard_drain(guard, now_ns);
        } else {
            guard_end_waiting(guard, now_ns);
        }
        return;
    case GUARD_ENDING:
        if (!guard_workers_are_running(guard)) {
            if (!guard_restart_all(guard)) {
                guard_drain(guard, now_ns);
            }
        } else if (late) {
            guard_force_workers(guard, now_ns);
        }
        return;
    case GUARD_DRAINING:
        if (!guard_daemons_are_running(guard) || (late && guard->stage > 0)) {
            guard->state = GUARD_DONE; /* who outlives SIGKILL is not ours to end */
        } else if (late) {
            guard_say(guard, "a daemon does not end: killing it");
            guard_signal_daemons(guard, SIGKILL);
            guard->stage++;
            guard->deadline_ns = now_ns + DAEMON_GRACE_NS;
        }
        return;
    case GUARD_DONE:
        return;
    }
}

void guard_interrupt(struct guard *guard, int signum, bool again)
{
    struct error error;
    error_set(&error, 128 + signum, "INTERRUPTED", "the job was ended by signal %d (%s)", signum,
              strsignal(signum));
    guard_note(guard, &error);
    if (!guard->interrupted) {
        guard->interrupted = signum;
    }
    if (guard->state == GUARD_DRAINING || guard->state == GUARD_DONE) {
        guard_signal_daemons(guard, again ? SIGKILL : SIGTERM);
        guard->output.broken = guard->output.broken || again;
        return;
    }
    guard_signal_workers(guard, again ? SIGKILL : signum);
    guard_fail(guard, &error);
    if (again) {
        guard->stage = 2;
        guard->deadline_ns = guard_now_ns() + TERM_GRACE_NS;
    }
}
