#include "client/ctl/run/guard_private.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/signalfd.h>
#include <time.h>
#include <unistd.h>

#define START_TIMEOUT_NS 30000000000u /* until all daemons are ready */
#define READ_BYTES (64 * 1024)
#define SAME_REQUEST_NS 200000000u /* nobody presses Ctrl-C twice in less */

uint64_t guard_now_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000000000u + (uint64_t)now.tv_nsec;
}

/* --- output of the workers --- */

static void guard_close_stream(struct guard_worker *worker, int i)
{
    if (worker->fds[i] >= 0) {
        lines_end(&worker->lines[i]);
        close(worker->fds[i]);
        worker->fds[i] = -1;
    }
}

/* Reads what is there, one buffer at most; false if the pipe is empty or there is no room for it.
 */
static bool guard_read_stream(struct guard *guard, struct guard_worker *worker, int i)
{
    static char bytes[READ_BYTES]; /* one thread, and too large for a stack */
    ssize_t count = read(worker->fds[i], bytes, sizeof(bytes));
    if (count > 0) {
        lines_feed(&worker->lines[i], bytes, (size_t)count);
        return !output_is_full(&guard->output);
    }
    if (count == 0 || (errno != EAGAIN && errno != EINTR)) {
        guard_close_stream(worker, i);
    }
    return false;
}

/* Reads all that is in the pipes, as far as there is room; false if there was not. */
static bool guard_read_streams(struct guard *guard)
{
    for (uint32_t rank = 0; rank < guard->worker_count; rank++) {
        for (int i = 0; i < 2; i++) {
            while (guard->workers[rank].fds[i] >= 0 && !output_is_full(&guard->output) &&
                   guard_read_stream(guard, &guard->workers[rank], i)) {
            }
        }
    }
    return !output_is_full(&guard->output);
}

void guard_end_streams(struct guard *guard, struct guard_worker *worker)
{
    for (int i = 0; i < 2; i++) {
        if (worker->fds[i] >= 0) {
            guard_read_stream(guard, worker, i); /* one buffer holds a full pipe */
        }
        guard_close_stream(worker, i);
        lines_deinit(&worker->lines[i]);
    }
}

/* --- the poll loop --- */

/*
 * One request to end may come several times: to the front and to us, if a whole group or unit is
 * signalled; once more through timeout(1) above us; from the shell and from the kernel, when a
 * terminal closes. Only what the front passes on later is asked for again. False for a mere copy.
 */
static bool guard_on_request(struct guard *guard, const struct signalfd_siginfo *info)
{
    const uint64_t now_ns = guard_now_ns();
    bool repeats = info->ssi_pid == (uint32_t)getppid() && info->ssi_signo != SIGHUP;
    bool first = repeats && !guard->asked_ns;
    bool again = repeats && !first && now_ns - guard->asked_ns >= SAME_REQUEST_NS;
    if (first) {
        guard->asked_ns = now_ns;
    }
    /* Ctrl-C also ends who reads our output, and we may have noticed that before. */
    if (guard->interrupted && !again && !(first && guard->output_lost)) {
        return false;
    }
    guard_interrupt(guard, (int)info->ssi_signo, again);
    return true;
}

static void guard_on_signals(struct guard *guard)
{
    struct signalfd_siginfo info;
    while (read(guard->signal_fd, &info, sizeof(info)) == (ssize_t)sizeof(info)) {
        if (info.ssi_signo != SIGCHLD) {
            guard_on_request(guard, &info);
        }
    }
    guard_reap(guard);
}

/* The front was killed: nobody reads our status, but everything must end. */
static void guard_on_front_end(struct guard *guard)
{
    if (!guard->front_lost) {
        guard->front_lost = true;
        guard_interrupt(guard, SIGHUP, /* again= */ guard->interrupted != 0);
        guard->deadline_ns = guard_now_ns(); /* without grace */
    }
}

/* Tells what cannot be started; as JSON only when all output is through. */
static void guard_fail_to_start(struct guard *guard, const struct error *error)
{
    if (!guard->request->ctl->json) {
        error_print(guard->request->ctl, error);
    }
    guard_fail(guard, error);
}

static void guard_go_on(struct guard *guard)
{
    struct error error = {.exit_status = EX_OK};
    for (uint32_t i = 0; i < guard->daemon_count; i++) {
        if (!guard->daemons[i].ready) {
            return;
        }
    }
    guard->state = GUARD_RUNNING;
    if (!guard->request->ctl->quiet && !guard->request->is_bench && !guard->restarts.used) {
        guard_say(guard, "%u daemon%s ready; seqctl --admin %s/a.admin status", guard->daemon_count,
                  guard->daemon_count == 1 ? " is" : "s are", guard->request->dir->path);
    }
    if (guard_start_workers(guard, &error)) {
        guard_fail_to_start(guard, &error);
        guard->deadline_ns = guard_now_ns(); /* what has started need not wait for the rest */
    }
}

/* How long poll() may wait, in ms; -1 = for ever. */
static int guard_timeout(const struct guard *guard, uint64_t now_ns)
{
    uint64_t until_ns =
        guard->state == GUARD_RUNNING ? guard->restarts.check_ns : guard->deadline_ns;
    if (guard->state == GUARD_RUNNING && until_ns == 0) {
        return -1;
    }
    uint64_t left = until_ns > now_ns ? until_ns - now_ns : 0;
    return (int)((left + 999999) / 1000000);
}

/* Whom poll() found ready. */
enum guard_source {
    SOURCE_SIGNAL,
    SOURCE_FRONT,
    SOURCE_OUTPUT,
    SOURCE_NOTIFY, /* index: node */
    SOURCE_STREAM, /* index: 2 * rank + stream */
};

struct guard_poll {
    struct pollfd *entries;
    struct {
        enum guard_source source;
        uint32_t index;
    } * owners;
    nfds_t count;
};

static void guard_poll_add(struct guard_poll *polls, int fd, enum guard_source source,
                           uint32_t index)
{
    polls->entries[polls->count] = (struct pollfd){.fd = fd, .events = POLLIN};
    polls->owners[polls->count].source = source;
    polls->owners[polls->count].index = index;
    polls->count++;
}

static void guard_poll_fill(struct guard_poll *polls, const struct guard *guard)
{
    struct pollfd output;
    polls->count = 0;
    guard_poll_add(polls, guard->signal_fd, SOURCE_SIGNAL, 0);
    if (!guard->front_lost) {
        guard_poll_add(polls, guard->request->front_fd, SOURCE_FRONT, 0);
    }
    if (output_poll(&guard->output, &output)) {
        guard_poll_add(polls, output.fd, SOURCE_OUTPUT, 0);
        polls->entries[polls->count - 1].events = POLLOUT;
    }
    for (uint32_t i = 0; i < guard->daemon_count; i++) {
        if (guard->daemons[i].notify_fd >= 0) {
            guard_poll_add(polls, guard->daemons[i].notify_fd, SOURCE_NOTIFY, i);
        }
    }
    for (uint32_t i = 0; i < 2 * guard->worker_count && !output_is_full(&guard->output); i++) {
        if (guard->workers[i / 2].fds[i % 2] >= 0) {
            guard_poll_add(polls, guard->workers[i / 2].fds[i % 2], SOURCE_STREAM, i);
        }
    }
}

static void guard_dispatch(struct guard *guard, const struct guard_poll *polls)
{
    for (nfds_t i = 0; i < polls->count; i++) {
        uint32_t index = polls->owners[i].index;
        if (polls->entries[i].revents == 0) {
            continue;
        }
        switch (polls->owners[i].source) {
        case SOURCE_SIGNAL:
            guard_on_signals(guard);
            break;
        case SOURCE_FRONT:
            guard_on_front_end(guard);
            break;
        case SOURCE_OUTPUT:
            break; /* flushed every turn */
        case SOURCE_NOTIFY:
            guard_read_notify(&guard->daemons[index]);
            break;
        case SOURCE_STREAM:
            if (guard->workers[index / 2].fds[index % 2] >= 0) {
                guard_read_stream(guard, &guard->workers[index / 2], (int)(index % 2));
            }
            break;
        }
    }
}

/* An output that cannot be written ends the job, as SIGPIPE would have ended a plain program. */
static void guard_check_output(struct guard *guard)
{
    output_flush(&guard->output);
    int number = guard->output.error;
    if (number == 0 || guard->exit_status || guard->interrupted) {
        return;
    }
    guard->output_lost = true;
    guard->exit_status = number == EPIPE ? 128 + SIGPIPE : EX_IOERR;
    if (guard->state < GUARD_DRAINING) {
        guard_interrupt(guard, number == EPIPE ? SIGPIPE : SIGTERM, /* again= */ false);
    }
}

static void guard_loop(struct guard *guard, struct guard_poll *polls)
{
    while (guard->state != GUARD_DONE) {
        guard_poll_fill(polls, guard);
        int r = poll(polls->entries, polls->count, guard_timeout(guard, guard_now_ns()));
        if (r > 0) {
            guard_dispatch(guard, polls);
        }
        guard_advance(guard, guard_now_ns());
        if (guard->state == GUARD_STARTING) {
            guard_go_on(guard);
        }
        guard_check_output(guard);
    }
}

/* Waits until some of what is queued is written; false if there is nothing, or nobody to see it. */
static bool guard_flush_some(struct guard *guard)
{
    struct pollfd entries[3] = {{.fd = guard->signal_fd, .events = POLLIN},
                                {.fd = guard->request->front_fd, .events = POLLIN}};
    if (guard->unheard || guard->front_lost || !output_poll(&guard->output, &entries[2])) {
        return false;
    }
    if (poll(entries, 3, -1) > 0) {
        struct signalfd_siginfo info;
        while (entries[0].revents &&
               read(guard->signal_fd, &info, sizeof(info)) == (ssize_t)sizeof(info)) {
            if (info.ssi_signo != SIGCHLD && guard_on_request(guard, &info)) {
                guard->unheard = true;
                return false;
            }
        }
        if (entries[1].revents) {
            guard->front_lost = true;
            return false;
        }
        guard_check_output(guard);
    }
    return true;
}

static void guard_queue_json(struct guard *guard)
{
    char *text = guard->first.code[0] ? error_json(&guard->first) : NULL;
    if (text) {
        output_line(&guard->output, OUTPUT_OUT, "", text, strlen(text));
        free(text);
    }
}

/*
 * Everything has ended, but what was written last is still in the pipes and in the queue, and its
 * reader may be slow. Only a signal or the front's end cuts that short. Where somebody could not be
 * ended, who might write for ever, the pipes are read @once.
 */
static void guard_finish_output(struct guard *guard, bool once)
{
    while (!guard_read_streams(guard) && !once && guard_flush_some(guard)) {
    }
    for (uint32_t rank = 0; rank < guard->worker_count; rank++) {
        guard_end_streams(guard, &guard->workers[rank]);
    }
    if (guard->request->ctl->json) {
        guard_queue_json(guard);
    }
    while (guard_flush_some(guard)) {
    }
}

/* The exit status of it all. */
static int guard_conclude(struct guard *guard)
{
    if (guard->output.error) {
        struct error error;
        error_set_output(
            &error, guard->output.error_stream == OUTPUT_OUT ? "standard output" : "standard error",
            guard->output.error);
        error_print_output(guard->request->ctl, &error);
    }
    if (guard->interrupted && !guard->output_lost) {
        return 128 + guard->interrupted;
    }
    return guard->exit_status == 0 && guard->daemon_lost ? EX_UNAVAILABLE : guard->exit_status;
}

static bool guard_open(struct guard *guard, struct guard_poll *polls)
{
    size_t entries = 3 + guard->daemon_count + 2 * (size_t)guard->worker_count;
    guard->signal_fd = signalfd(-1, guard->request->signals, SFD_CLOEXEC | SFD_NONBLOCK);
    guard->workers = calloc(guard->worker_count, sizeof(guard->workers[0]));
    polls->entries = calloc(entries, sizeof(polls->entries[0]));
    polls->owners = calloc(entries, sizeof(polls->owners[0]));
    if (guard->signal_fd < 0 || !guard->workers || !polls->entries || !polls->owners) {
        return false;
    }
    for (uint32_t i = 0; i < guard->worker_count; i++) {
        guard->workers[i].fds[0] = guard->workers[i].fds[1] = -1;
    }
    for (uint32_t i = 0; i < guard->daemon_count; i++) {
        guard->daemons[i].notify_fd = -1;
    }
    return true;
}

void guard_start(struct guard *guard)
{
    struct error error = {.exit_status = EX_OK};
    guard->state = GUARD_STARTING;
    guard->deadline_ns = guard_now_ns() + START_TIMEOUT_NS;
    for (uint32_t i = 0; i < guard->daemon_count; i++) {
        if (!child_is_running(&guard->daemons[i].child) && guard_start_daemon(guard, i, &error)) {
            guard_fail_to_start(guard, &error);
            return;
        }
    }
    if (guard->daemon_count == 0) {
        guard_go_on(guard); /* nobody will say that he is ready */
    }
}

int guard_run(const struct guard_request *request)
{
    /* Static, because it is large; there is one guard in a process. */
    static struct guard guard;
    struct guard_poll polls = {.count = 0};
    guard.request = request;
    guard.run = &request->ctl->run;
    guard.daemon_count = guard.run->nodes;
    guard.worker_count = guard.run->workers;
    output_init(&guard.output, request->out_fd, STDERR_FILENO);
    signal(SIGPIPE, SIG_IGN);
    prctl(PR_SET_CHILD_SUBREAPER, 1);
    if (guard_open(&guard, &polls)) {
        guard_start(&guard);
        guard_loop(&guard, &polls);
        char left[CHILD_LEFT_MAX];
        /* What workers left behind may write for ever. */
        child_kill_all((struct child_birth){.pid = 0}, left);
        if (left[0]) {
            guard_say(&guard, "left are processes which cannot be ended: %s", left);
        }
        guard_finish_output(&guard, /* once= */ left[0] != '\0');
        guard.exit_status = guard_conclude(&guard);
    } else {
        struct error error;
        guard.exit_status = error_set(&error, EX_OSERR, "NO_MEMORY", "cannot watch the job");
        error_cause(&error, "%s", strerror(errno));
        error_print(request->ctl, &error);
    }
    for (uint32_t i = 0; i < guard.daemon_count; i++) {
        if (guard.daemons[i].notify_fd >= 0) {
            close(guard.daemons[i].notify_fd);
        }
    }
    output_deinit(&guard.output);
    free(guard.workers);
    free(polls.entries);
    free(polls.owners);
    if (guard.signal_fd >= 0) {
        close(guard.signal_fd);
    }
    return guard.exit_status;
}
