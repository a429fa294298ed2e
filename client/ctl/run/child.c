#include "client/ctl/run/child.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define LEFT_GRACE_MS 2000   /* for those to end by themselves that SIGKILL does not end */
#define DYING_GRACE_MS 10000 /* in all, as those that got it may have much memory to give back */

extern char **environ;

/* Removes "NAME", or every variable that begins with the text before '*'. */
static void environment_unset(const char *pattern)
{
    size_t length = strcspn(pattern, "*");
    if (!pattern[length]) {
        unsetenv(pattern);
        return;
    }
    for (size_t i = 0; environ && environ[i];) {
        char name[256];
        if (strncmp(environ[i], pattern, length) == 0) {
            snprintf(name, sizeof(name), "%.*s", (int)strcspn(environ[i], "="), environ[i]);
            if (unsetenv(name) == 0 && environ[i] && strncmp(environ[i], name, strlen(name)) == 0) {
                i++; /* a name that unsetenv() cannot remove */
            }
        } else {
            i++;
        }
    }
}

static void environment_apply(const struct child_request *request)
{
    for (size_t i = 0; i < CHILD_ENVIRONMENT_MAX && request->unset[i]; i++) {
        environment_unset(request->unset[i]);
    }
    for (size_t i = 0; i < CHILD_ENVIRONMENT_MAX && request->set[i]; i++) {
        putenv((char *)request->set[i]);
    }
    for (size_t i = 0; i < CHILD_ENVIRONMENT_MAX && request->fallback[i]; i++) {
        char name[64];
        snprintf(name, sizeof(name), "%.*s", (int)strcspn(request->fallback[i], "="),
                 request->fallback[i]);
        if (!getenv(name)) {
            putenv((char *)request->fallback[i]);
        }
    }
}

/* In the child. Never returns. */
static void child_become(const struct child_request *request, pid_t parent, int report)
{
    int null = open("/dev/null", O_RDONLY | O_CLOEXEC);
    setpgid(0, 0);
    if (prctl(PR_SET_PDEATHSIG, SIGKILL) == 0 && getppid() == parent && null >= 0 &&
        dup2(null, 0) == 0 && dup2(request->out, 1) == 1 && dup2(request->err, 2) == 2) {
        signal(SIGPIPE, SIG_DFL);
        sigprocmask(SIG_SETMASK, request->mask, NULL);
        setrlimit(RLIMIT_NOFILE, request->files);
        environment_apply(request);
        execvp(request->argv[0], request->argv);
    }
    int number = errno;
    ssize_t written = write(report, &number, sizeof(number));
    _exit(written == (ssize_t)sizeof(number) ? 127 : 126);
}

int child_start(struct child *child, const struct child_request *request)
{
    int report[2]; /* closed by a successful exec, else it carries the errno */
    *child = (struct child){.pid = 0};
    if (pipe2(report, O_CLOEXEC)) {
        return -errno;
    }
    pid_t parent = getpid();
    pid_t pid = fork();
    if (pid == 0) {
        child_become(request, parent, report[1]);
    }
    int number = pid < 0 ? errno : 0;
    close(report[1]);
    if (pid > 0) {
        ssize_t length;
        setpgid(pid, pid); /* both do it, so that it is done for whoever comes first */
        do {
            length = read(report[0], &number, sizeof(number));
        } while (length < 0 && errno == EINTR);
        if (length == (ssize_t)sizeof(number)) {
            waitpid(pid, NULL, 0);
        } else {
            child->pid = pid;
        }
    }
    close(report[0]);
    return -number;
}

bool child_is_running(const struct child *child)
{
    return child->pid > 0 && !child->ended;
}

void child_signal(const struct child *child, int signum)
{
    if (child_is_running(child)) {
        kill(child->pid, signum);
    }
}

void child_signal_group(const struct child *child, int signum)
{
    if (child_is_running(child)) {
        kill(-child->pid, signum);
    }
}

int child_exit_status(const struct child *child)
{
    return WIFSIGNALED(child->status) ? 128 + WTERMSIG(child->status) : WEXITSTATUS(child->status);
}

struct process {
    pid_t parent; /* 0 = it is gone */
    char state;   /* 'Z': it has ended, and was not collected */
    struct child_birth birth;
    char name[32];
};

static struct process process_of(pid_t pid)
{
    struct process process = {.parent = 0};
    char path[64];
    char text[512];
    snprintf(path, sizeof(path), "/proc/%d/stat", (int)pid);
    FILE *file = fopen(path, "re");
    if (!file) {
        return process;
    }
    size_t length = fread(text, 1, sizeof(text) - 1, file);
    fclose(file);
    text[length] = '\0';
    /* "PID (NAME) STATE PARENT ..": the name may hold anything, also parentheses. */
    const char *name = strchr(text, '(');
    const char *end = strrchr(text, ')');
    int parent = 0;
    char state = 0;
    unsigned long long ticks = 0;
    if (name && end &&
        sscanf(end + 1,
               " %c %d %*s %*s %*s %*s %*s %*s %*s %*s %*s"
               " %*s %*s %*s %*s %*s %*s %*s %*s %llu",
               &state, &parent, &ticks) == 3) {
        process.parent = parent;
        process.state = state;
        process.birth = (struct child_birth){.ticks = ticks, .pid = pid};
        snprintf(process.name, sizeof(process.name), "%.*s", (int)(end - name - 1), name + 1);
    }
    return process;
}

struct child_birth child_birth(pid_t pid)
{
    return process_of(pid).birth;
}

/* Within one tick, pids tell who is older. */
static bool is_older(struct child_birth a, struct child_birth b)
{
    return a.ticks != b.ticks ? a.ticks < b.ticks : a.pid < b.pid;
}

/*
 * Sends SIGKILL to each process whose parent we are; @left has them. Returns how many of them will
 * end by it: not those that we may not kill, nor those that a debugger holds when they have ended,
 * which only it can collect.
 */
static uint32_t kill_children(struct child_birth first, char left[CHILD_LEFT_MAX])
{
    DIR *processes = opendir("/proc");
    struct dirent *entry;
    uint32_t dying = 0;
    size_t used = 0;
    left[0] = '\0';
    while (processes && (entry = readdir(processes))) {
        pid_t pid = (pid_t)strtol(entry->d_name, NULL, 10);
        struct process process = {.parent = 0};
        if (pid > 0) {
            process = process_of(pid);
        }
        if (process.parent != getpid() || is_older(process.birth, first)) {
            continue;
        }
        dying += kill(pid, SIGKILL) == 0 && process.state != 'Z';
        if (used < CHILD_LEFT_MAX) {
            used += (size_t)snprintf(left + used, CHILD_LEFT_MAX - used, "%s%d (%s)",
                                     used ? ", " : "", (int)pid, process.name);
        }
    }
    if (processes) {
        closedir(processes);
    }
    return dying;
}

static uint64_t now_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000 + (uint64_t)now.tv_nsec / 1000000;
}

bool child_is_stopped(const struct child *child)
{
    return child_is_running(child) && process_of(child->pid).state == 'T';
}

bool child_end_group(const struct child *child)
{
    const struct timespec turn = {.tv_nsec = 1000000};
    const uint64_t begin_ms = now_ms();
    while (kill(-child->pid, SIGKILL) == 0 && now_ms() - begin_ms < LEFT_GRACE_MS) {
        if (waitpid(-child->pid, NULL, WNOHANG) <= 0) {
            nanosleep(&turn, NULL);
        }
    }
    return kill(-child->pid, 0) != 0 && errno == ESRCH;
}

void child_kill_all(struct child_birth first, char left[CHILD_LEFT_MAX])
{
    const struct timespec turn = {.tv_nsec = 100000000}; /* the end of a child cuts it short */
    const uint64_t begin_ms = now_ms();
    uint64_t dying_ms = begin_ms; /* when somebody last was */
    sigset_t ends;
    sigemptyset(&ends);
    sigaddset(&ends, SIGCHLD);
    for (;;) {
        while (waitpid(-1, NULL, WNOHANG) > 0) {
        }
        /* Whoever lives descends from a child of ours, which stays in /proc until we collect it. */
        if (kill_children(first, left)) {
            dying_ms = now_ms();
        }
        if (!left[0] || now_ms() - dying_ms >= LEFT_GRACE_MS ||
            now_ms() - begin_ms >= DYING_GRACE_MS) {
            return;
        }
        sigtimedwait(&ends, NULL, &turn);
    }
}
