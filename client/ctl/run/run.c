/* The front of `seqctl run`. */
#include "client/ctl/run/run.h"

#include "client/ctl/run/child.h"
#include "client/ctl/run/guard.h"
#include "client/ctl/run/rundir.h"

#include "proto/frame.h"

#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

/* Side by side, installed, in a build tree. */
static const char *const daemon_folders[] = {"", "../sbin/", "../../daemon/", NULL};
const struct program program_daemon = {
    .name = "seqsyncd",
    .variable = "SEQSYNCD",
    .folders = daemon_folders,
    .system = "/usr/sbin/seqsyncd",
    .places = "beside seqctl, in ../sbin, in the build tree and in /usr/sbin"};

static const char *const worker_folders[] = {"", "../libexec/seqsync/", "../bench/", NULL};
const struct program program_bench_worker = {
    .name = "seqsync-bench-worker",
    .folders = worker_folders,
    .system = "/usr/libexec/seqsync/seqsync-bench-worker",
    .places =
        "beside seqctl, in ../libexec/seqsync, in the build tree and in /usr/libexec/seqsync"};

static bool program_is(const char *path)
{
    struct stat status;
    return stat(path, &status) == 0 && S_ISREG(status.st_mode) && access(path, X_OK) == 0;
}

static bool program_beside(char out[PATH_MAX], const struct program *program)
{
    char self[PATH_MAX];
    ssize_t length = readlink("/proc/self/exe", self, sizeof(self) - 1);
    if (length <= 0) {
        return false;
    }
    self[length] = '\0';
    const char *folder = dirname(self);
    for (size_t i = 0; program->folders[i]; i++) {
        int used = snprintf(out, PATH_MAX, "%s/%s%s", folder, program->folders[i], program->name);
        if (used < PATH_MAX && program_is(out)) {
            return true;
        }
    }
    return false;
}

int program_find(char out[PATH_MAX], const struct program *program, struct error *error)
{
    const char *chosen = program->variable ? getenv(program->variable) : NULL;
    const char *code = program == &program_daemon ? "NO_DAEMON" : "NO_PROGRAM";
    if (chosen && chosen[0]) {
        snprintf(out, PATH_MAX, "%s", chosen);
        if (program_is(out)) {
            return EX_OK;
        }
        error_set(error, EX_UNAVAILABLE, code, "%s=%s is no program", program->variable, chosen);
        return error_hint(error, "unset %s", program->variable);
    }
    if (program_beside(out, program)) {
        return EX_OK;
    }
    snprintf(out, PATH_MAX, "%s", program->system);
    if (program_is(out)) {
        return EX_OK;
    }
    error_set(error, EX_UNAVAILABLE, code, "there is no %s to start", program->name);
    error_cause(error, "looked %s", program->places);
    return program->variable ? error_hint(error, "%s=/path/to/%s seqctl run ...", program->variable,
                                          program->name)
                             : error->exit_status;
}

/* The job's name: what was asked for, or the command's, with what a name cannot have replaced. */
static int job_name(char out[SEQSYNC_NAME_MAX + 1], const struct ctl *ctl, struct error *error)
{
    if (ctl->run.job) {
        if (!frame_name_ok(ctl->run.job)) {
            error_set(error, EX_USAGE, "USAGE", "--job cannot be \"%s\"", ctl->run.job);
            return error_cause(error, "a name has 1 to %d of A-Z a-z 0-9 . _ -", SEQSYNC_NAME_MAX);
        }
        snprintf(out, SEQSYNC_NAME_MAX + 1, "%s", ctl->run.job);
        return EX_OK;
    }
    const char *slash = strrchr(ctl->words[0], '/');
    snprintf(out, SEQSYNC_NAME_MAX + 1, "%.*s", SEQSYNC_NAME_MAX,
             slash ? slash + 1 : ctl->words[0]);
    for (char *c = out; *c; c++) {
        bool legal = (*c >= 'A' && *c <= 'Z') || (*c >= 'a' && *c <= 'z') ||
                     (*c >= '0' && *c <= '9') || *c == '.' || *c == '_' || *c == '-';
        *c = legal ? *c : '_';
    }
    if (!frame_name_ok(out)) {
        snprintf(out, SEQSYNC_NAME_MAX + 1, "job");
    }
    return EX_OK;
}

static int keep_logs_make(const struct ctl *ctl, struct error *error)
{
    const char *path = ctl->run.keep_logs;
    if (!path) {
        return EX_OK;
    }
    if (strlen(path) + 32 > RUNDIR_PATH_MAX) {
        return error_set(error, EX_USAGE, "USAGE", "--keep-logs: the path is too long");
    }
    if (mkdir(path, 0777) && errno != EEXIST) {
        error_set(error, EX_CANTCREAT, "NO_DIRECTORY", "cannot make %s", path);
        return error_cause(error, "%s", strerror(errno));
    }
    return EX_OK;
}

/* Every worker costs us three descriptors. */
static void raise_file_limit(struct rlimit *ret_before)
{
    getrlimit(RLIMIT_NOFILE, ret_before);
    struct rlimit all = {.rlim_cur = ret_before->rlim_max, .rlim_max = ret_before->rlim_max};
    setrlimit(RLIMIT_NOFILE, &all);
}

/*
 * Waits for the guard and passes signals on to it. Returns its exit status. If it was killed, its
 * children are ours now, and are ended. Older ones are not the job's: whoever became seqctl by exec
 * had started them, as a shell does for `exec > >(tee log)`.
 */
static int front_wait(pid_t guard, const sigset_t *signals, struct error *error)
{
    const struct child_birth birth = child_birth(guard);
    for (;;) {
        int status;
        int signum = sigwaitinfo(signals, NULL);
        if (signum > 0 && signum != SIGCHLD) {
            kill(guard, signum);
            continue;
        }
        /* Adopted children of a guard that is gone are collected below. */
        pid_t pid = waitpid(guard, &status, WNOHANG);
        if (pid == guard) {
            char left[CHILD_LEFT_MAX];
            if (!WIFSIGNALED(status)) {
                return WEXITSTATUS(status); /* it has ended all, and told what went wrong */
            }
            child_kill_all(birth, left);
            error_set(error, 128 + WTERMSIG(status), "GUARD_LOST",
                      "what watched the job was ended by signal %d (%s)", WTERMSIG(status),
                      strsignal(WTERMSIG(status)));
            return left[0]
                       ? error_cause(error, "left are processes which cannot be ended: %s", left)
                       : error->exit_status;
        }
    }
}

/*
 * SIGCHLD, and the signals that end a job: those that our parent did not have ignored, as nohup has
 * SIGHUP, and a shell SIGINT and SIGQUIT for what it starts with &. A blocked signal would come to
 * sigwaitinfo() all the same, so it must not be among them.
 */
static void signals_fill(sigset_t *signals)
{
    static const int wanted[] = {SIGINT, SIGTERM, SIGHUP, SIGQUIT};
    sigemptyset(signals);
    sigaddset(signals, SIGCHLD);
    for (size_t i = 0; i < sizeof(wanted) / sizeof(wanted[0]); i++) {
        struct sigaction action;
        if (sigaction(wanted[i], NULL, &action) == 0 && action.sa_handler != SIG_IGN) {
            sigaddset(signals, wanted[i]);
        }
    }
}

static int front_run(struct guard_request *request, struct error *error)
{
    sigset_t signals;
    sigset_t before;
    struct rlimit files;
    int lifeline[2];
    signals_fill(&signals);
    raise_file_limit(&files);
    sigprocmask(SIG_BLOCK, &signals, &before);
    prctl(PR_SET_CHILD_SUBREAPER, 1);
    request->signals = &signals;
    request->mask = &before;
    request->files = &files;
    fflush(NULL);
    pid_t guard = pipe2(lifeline, O_CLOEXEC) == 0 ? fork() : -1;
    if (guard < 0) {
        error_set(error, EX_OSERR, "NO_PROCESS", "cannot start the job");
        return error_cause(error, "%s", strerror(errno));
    }
    if (guard == 0) {
        close(lifeline[1]);
        request->front_fd = lifeline[0];
        setsid(); /* Ctrl-C reaches the front only, which passes it on */
        int status = guard_run(request);
        rundir_remove(request->dir);
        fflush(NULL); /* _exit() does not */
        _exit(status);
    }
    close(lifeline[0]);
    int status = front_wait(guard, &signals, error);
    close(lifeline[1]);
    return status;
}

/* A job that no daemon would admit is refused before any process starts. */
static int workers_check(const struct guard_request *request, struct error *error)
{
    const struct ctl_run *run = &request->ctl->run;
    const uint32_t nodes = request->socket ? 1 : run->nodes;
    const uint32_t needed = (run->workers + SEQSYNC_LOCAL_RANKS_MAX - 1) / SEQSYNC_LOCAL_RANKS_MAX;
    if (nodes >= needed) {
        return EX_OK;
    }
    error_set(error, EX_USAGE, "USAGE", "%u workers do not fit on %u node%s", run->workers, nodes,
              nodes == 1 ? "" : "s");
    error_cause(error, "the limit is %d ranks of a job per node", SEQSYNC_LOCAL_RANKS_MAX);
    return error_hint(error, "use --nodes %u or more, or fewer --workers", needed);
}

int run_job(struct guard_request *request, struct error *error)
{
    char daemon[PATH_MAX];
    struct rundir dir = {.path = ""};
    int status = workers_check(request, error);
    request->dir = &dir;
    signal(SIGCHLD, SIG_DFL); /* ignored, as some parents leave it, nobody's end would be told */
    if (!status && !request->socket) {
        request->daemon = daemon;
        status = program_find(daemon, &program_daemon, error);
        status = status ? status : keep_logs_make(request->ctl, error);
        status = status ? status : rundir_make(&dir, error);
    }
    if (status) {
        return status;
    }
    status = front_run(request, error);
    rundir_remove(&dir);
    return status;
}

/* 0 if execvp() would find @name, or its errno. A PATH that is not set is left to execvp(). */
static int command_check(const char *name)
{
    const char *path = getenv("PATH");
    int number = ENOENT;
    if (strchr(name, '/')) {
        struct stat status;
        if (stat(name, &status)) {
            return errno;
        }
        return program_is(name) ? 0 : EACCES;
    }
    for (const char *at = path; at; at = strchr(at, ':') ? strchr(at, ':') + 1 : NULL) {
        char file[PATH_MAX];
        int length = (int)strcspn(at, ":");
        int used = snprintf(file, sizeof(file), "%.*s%s%s", length, at, length ? "/" : "", name);
        if (used < 0 || (size_t)used >= sizeof(file)) {
            continue;
        }
        if (program_is(file)) {
            return 0;
        }
        number = access(file, F_OK) == 0 ? EACCES : number;
    }
    return path ? number : 0;
}

int run_run(struct ctl *ctl, struct error *error)
{
    char job[SEQSYNC_NAME_MAX + 1];
    struct guard_request request = {.ctl = ctl, .job = job, .out_fd = STDOUT_FILENO};
    int status = job_name(job, ctl, error);
    int number = status ? 0 : command_check(ctl->words[0]);
    if (number) { /* told before daemons are started in vain; with the guard's words */
        status = error_set(error, number == ENOENT ? 127 : 126, "NO_COMMAND", "cannot run %s",
                           ctl->words[0]);
        error_cause(error, "%s", strerror(number));
    }
    return status ? status : run_job(&request, error);
}
