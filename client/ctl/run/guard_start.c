/* Starting daemons and workers. */
#include "client/ctl/run/guard_private.h"

#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <sched.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#define VARIABLE_MAX (RUNDIR_PATH_MAX + 64)

/* Settings that would reach every daemon and make them all the same node. */
#define DAEMON_UNSET                                                                               \
    "SEQSYNC_NODE_*", "SEQSYNC_PEERS_*", "SEQSYNC_SECURITY_*", "LISTEN_*", "WATCHDOG_*"

/* The other ways in which a launcher tells rank and world size, which would win over ours. */
#define WORKER_UNSET "SEQSYNC_RANK", "SEQSYNC_WORLD_SIZE", "NOTIFY_SOCKET", "LISTEN_*", "WATCHDOG_*"

static int notify_open(const char *path)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    snprintf(address.sun_path, sizeof(address.sun_path), "%s", path);
    int fd = socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    if (fd >= 0 && bind(fd, (const struct sockaddr *)&address, sizeof(address))) {
        int number = errno;
        close(fd);
        errno = number;
        return -1;
    }
    return fd;
}

#define OWN_SETTINGS 4 /* options of ours that are settings of the daemon */

/* The command line of one daemon. The texts live as long as it. */
struct daemon_words {
    const char *argv[3 + 2 * (OWN_SETTINGS + CTL_SETTINGS_MAX) + 1];
    size_t count;
    char texts[OWN_SETTINGS][VARIABLE_MAX];
};

static void daemon_words_set(struct daemon_words *words, const char *setting)
{
    words->argv[words->count++] = "--set";
    words->argv[words->count++] = setting;
}

/* What the user typed goes here, because the environment wins over the configuration file. */
static void daemon_words_fill(struct daemon_words *words, const struct guard *guard,
                              const char *config)
{
    const struct ctl_run *run = guard->run;
    const struct {
        const char *key;
        uint64_t ns;
    } timeouts[] = {{"join", run->join_timeout_ns},
                    {"step", run->step_timeout_ns},
                    {"peer-silence", run->peer_silence_ns}};
    *words = (struct daemon_words){.argv = {guard->request->daemon, "--config", config}};
    words->count = 3;
    for (size_t i = 0; i < sizeof(timeouts) / sizeof(timeouts[0]); i++) {
        if (timeouts[i].ns) {
            snprintf(words->texts[i], VARIABLE_MAX, "timeouts.%s=%lluns", timeouts[i].key,
                     (unsigned long long)timeouts[i].ns);
            daemon_words_set(words, words->texts[i]);
        }
    }
    if (run->log_level) {
        snprintf(words->texts[OWN_SETTINGS - 1], VARIABLE_MAX, "log.level=%s", run->log_level);
        daemon_words_set(words, words->texts[OWN_SETTINGS - 1]);
    }
    for (uint32_t i = 0; i < run->setting_count; i++) {
        daemon_words_set(words, run->settings[i]);
    }
}

int guard_start_daemon(struct guard *guard, uint32_t node, struct error *error)
{
    const struct rundir *dir = guard->request->dir;
    struct guard_daemon *daemon = &guard->daemons[node];
    char config[RUNDIR_PATH_MAX];
    char log[RUNDIR_PATH_MAX];
    char state[RUNDIR_PATH_MAX];
    char notify[RUNDIR_PATH_MAX];
    char variable[VARIABLE_MAX];
    const bool again = daemon->notify_fd >= 0;
    int status = again ? EX_OK : rundir_write_config(dir, guard->run, node, error);
    if (status) {
        return status;
    }
    mkdir(rundir_file(dir, state, node, "d"), 0700);
    int log_fd = open(rundir_log(dir, guard->run, log, node),
                      O_WRONLY | O_CREAT | (again ? 0 : O_TRUNC) | O_APPEND | O_CLOEXEC, 0600);
    const char *notify_path = rundir_file(dir, notify, node, "notify");
    if (again) {
        guard_read_notify(daemon); /* of its predecessor */
    } else {
        daemon->notify_fd = notify_open(notify_path);
    }
    daemon->ready = daemon->reported = false;
    if (log_fd < 0 || daemon->notify_fd < 0) {
        error_set(error, EX_CANTCREAT, "NO_FILE", "cannot make the daemons' files");
        error_cause(error, "%s: %s", log_fd < 0 ? log : notify, strerror(errno));
        if (log_fd >= 0) {
            close(log_fd);
        }
        return error->exit_status;
    }
    snprintf(variable, sizeof(variable), "NOTIFY_SOCKET=%s", notify);
    struct daemon_words words;
    daemon_words_fill(&words, guard, rundir_config(dir, guard->run, config, node));
    const struct child_request request = {
        .argv = (char *const *)words.argv,
        .out = log_fd,
        .err = log_fd,
        .set = {variable},
        .unset = {DAEMON_UNSET},
        .mask = guard->request->mask,
        .files = guard->request->files,
    };
    int r = child_start(&daemon->child, &request);
    close(log_fd);
    if (r) {
        error_set(error, EX_UNAVAILABLE, "NO_DAEMON", "cannot start %s", guard->request->daemon);
        return error_cause(error, "%s", strerror(-r));
    }
    return EX_OK;
}

void guard_read_notify(struct guard_daemon *daemon)
{
    char text[1024];
    for (;;) {
        ssize_t length = recv(daemon->notify_fd, text, sizeof(text) - 1, 0);
        if (length < 0) {
            return;
        }
        text[length] = '\0';
        for (char *line = strtok(text, "\n"); line; line = strtok(NULL, "\n")) {
            daemon->ready = daemon->ready || strcmp(line, "READY=1") == 0;
        }
    }
}

/* Blocks of consecutive ranks, whose sizes differ by at most one. */
static void guard_place(struct guard *guard)
{
    uint32_t rank = 0;
    for (uint32_t local = 0; guard->daemon_count == 0 && local < guard->worker_count; local++) {
        guard->workers[local].local_rank = local;
    }
    for (uint32_t node = 0; node < guard->daemon_count; node++) {
        uint32_t more = node < guard->worker_count % guard->daemon_count ? 1 : 0;
        uint32_t count = guard->worker_count / guard->daemon_count + more;
        for (uint32_t local = 0; local < count; local++, rank++) {
            guard->workers[rank].node = node;
            guard->workers[rank].local_rank = local;
        }
    }
}

static uint32_t guard_local_count(const struct guard *guard, uint32_t node)
{
    if (guard->daemon_count == 0) {
        return guard->worker_count;
    }
    uint32_t more = node < guard->worker_count % guard->daemon_count ? 1 : 0;
    return guard->worker_count / guard->daemon_count + more;
}

/* The variables of one worker. The texts live as long as the array. */
struct variables {
    char texts[11][VARIABLE_MAX];
    size_t count; /* where a launcher has told the rank, only those before it are set */
};

static void variables_fill(struct variables *variables, const struct guard *guard, uint32_t rank)
{
    const struct guard_worker *worker = &guard->workers[rank];
    const struct rundir *dir = guard->request->dir;
    char path[RUNDIR_PATH_MAX];
    char(*texts)[VARIABLE_MAX] = variables->texts;
    bool shows_progress = rank == 0 && (guard->output.is_terminal[OUTPUT_OUT] ||
                                        guard->output.is_terminal[OUTPUT_ERR]);
    if (guard->request->socket) {
        snprintf(texts[0], VARIABLE_MAX, "SEQSYNC_SOCKET=%s", guard->request->socket);
        snprintf(texts[1], VARIABLE_MAX, "SEQSYNC_ADMIN=%s", guard->request->ctl->admin);
    } else {
        snprintf(texts[0], VARIABLE_MAX, "SEQSYNC_SOCKET=%s",
                 rundir_file(dir, path, worker->node, "sock"));
        snprintf(texts[1], VARIABLE_MAX, "SEQSYNC_ADMIN=ipc://%s",
                 rundir_file(dir, path, worker->node, "admin"));
    }
    snprintf(texts[2], VARIABLE_MAX, "SEQSYNC_JOB=%s", guard->request->job);
    snprintf(texts[3], VARIABLE_MAX, "SEQSYNC_PROGRESS=%d", shows_progress);
    snprintf(texts[4], VARIABLE_MAX, "RANK=%u", rank);
    snprintf(texts[5], VARIABLE_MAX, "WORLD_SIZE=%u", guard->worker_count);
    snprintf(texts[6], VARIABLE_MAX, "LOCAL_RANK=%u", worker->local_rank);
    snprintf(texts[7], VARIABLE_MAX, "LOCAL_WORLD_SIZE=%u", guard_local_count(guard, worker->node));
    snprintf(texts[8], VARIABLE_MAX, "GROUP_RANK=%u", worker->node);
    snprintf(texts[9], VARIABLE_MAX, RUNDIR_OUTER "=%s", dir->path);
    snprintf(texts[10], VARIABLE_MAX, PROGRESS_VARIABLE "=%s", dir->path);
    variables->count = guard->request->launched ? 4 : dir->path[0] ? 11 : 9;
}

/* Variables that all workers get unless they are set already. */
struct defaults {
    char threads[32];
    char port[32];
    char timeouts[2][48]; /* of the flags; they keep a worker's own default from replacing them */
    size_t timeout_count;
};

/* A TCP port that is free now, or else the default port of torch.distributed. */
static unsigned port_choose(void)
{
    struct sockaddr_in address = {.sin_family = AF_INET};
    socklen_t length = sizeof(address);
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    bool found = fd >= 0 && bind(fd, (const struct sockaddr *)&address, length) == 0 &&
                 getsockname(fd, (struct sockaddr *)&address, &length) == 0;
    if (fd >= 0) {
        close(fd);
    }
    return found ? ntohs(address.sin_port) : 29500;
}

static void defaults_add_timeout(struct defaults *defaults, const char *name, uint64_t ns)
{
    if (ns != 0) {
        snprintf(defaults->timeouts[defaults->timeout_count++], sizeof(defaults->timeouts[0]),
                 "%s=%llums", name, (unsigned long long)(ns / 1000000));
    }
}

static void defaults_fill(struct defaults *defaults, const struct guard *guard)
{
    cpu_set_t cpus;
    uint32_t count = sched_getaffinity(0, sizeof(cpus), &cpus) ? 1 : (uint32_t)CPU_COUNT(&cpus);
    snprintf(defaults->threads, sizeof(defaults->threads), "OMP_NUM_THREADS=%u",
             count > guard->worker_count ? count / guard->worker_count : 1);
    snprintf(defaults->port, sizeof(defaults->port), "MASTER_PORT=%u", guard->port);
    defaults->timeout_count = 0;
    defaults_add_timeout(defaults, "SEQSYNC_JOIN_TIMEOUT", guard->run->join_timeout_ns);
    defaults_add_timeout(defaults, "SEQSYNC_STEP_TIMEOUT", guard->run->step_timeout_ns);
}

int guard_start_worker(struct guard *guard, uint32_t rank, struct error *error)
{
    struct guard_worker *worker = &guard->workers[rank];
    struct variables variables;
    struct defaults defaults;
    char prefix[32] = "";
    int out[2];
    int err[2];
    if (guard->run->prefix == CTL_PREFIX_ALWAYS ||
        (guard->run->prefix == CTL_PREFIX_AUTO && guard->worker_count > 1)) {
        snprintf(prefix, sizeof(prefix), "[rank %u] ", rank);
    }
    guard_end_streams(guard, worker); /* of its predecessor */
    for (int i = 0; i < 2; i++) {
        lines_init(&worker->lines[i], &guard->output, i == 0 ? OUTPUT_OUT : OUTPUT_ERR, prefix,
                   /* may_progress= */ rank == 0);
    }
    worker->reported = worker->is_replacement = false;
    if (pipe2(out, O_CLOEXEC)) {
        return error_set(error, EX_OSERR, "NO_FILE", "no pipe for rank %u: %s", rank,
                         strerror(errno));
    }
    if (pipe2(err, O_CLOEXEC)) {
        close(out[0]);
        close(out[1]);
        return error_set(error, EX_OSERR, "NO_FILE", "no pipe for rank %u: %s", rank,
                         strerror(errno));
    }
    variables_fill(&variables, guard, rank);
    defaults_fill(&defaults, guard);
    struct child_request request = {
        .argv = guard->request->ctl->words,
        .out = out[1],
        .err = err[1],
        .fallback = {"OPENBLAS_NUM_THREADS=1", "PYTHONUNBUFFERED=1", defaults.threads,
                     "MASTER_ADDR=127.0.0.1", defaults.port,
                     defaults.timeout_count > 0 ? defaults.timeouts[0] : NULL,
                     defaults.timeout_count > 1 ? defaults.timeouts[1] : NULL},
        .mask = guard->request->mask,
        .files = guard->request->files,
    };
    for (size_t i = 0; i < variables.count; i++) {
        request.set[i] = variables.texts[i];
    }
    static const char *const unset[] = {WORKER_UNSET};
    for (size_t i = 0; !guard->request->launched && i < sizeof(unset) / sizeof(unset[0]); i++) {
        request.unset[i] = unset[i];
    }
    int r = child_start(&worker->child, &request);
    close(out[1]);
    close(err[1]);
    worker->fds[0] = out[0];
    worker->fds[1] = err[0];
    fcntl(out[0], F_SETFL, O_NONBLOCK);
    fcntl(err[0], F_SETFL, O_NONBLOCK);
    if (r) {
        /* As a shell has it: 127 not found, 126 found but not to be run. */
        error_set(error, r == -ENOENT ? 127 : 126, "NO_COMMAND", "cannot run %s", request.argv[0]);
        return error_cause(error, "%s", strerror(-r));
    }
    return EX_OK;
}

int guard_start_workers(struct guard *guard, struct error *error)
{
    guard->port = guard->port ? guard->port : port_choose();
    guard_place(guard);
    progress_allow_restart(guard->request->dir, guard->restarts.used < guard->run->restarts);
    for (uint32_t rank = 0; rank < guard->worker_count; rank++) {
        int status = guard_start_worker(guard, rank, error);
        if (status) {
            return status;
        }
    }
    return EX_OK;
}
