#include "daemon/host/notify.h"

#include "daemon/base/err.h"
#include "daemon/host/datagram.h"
#include "daemon/host/log.h"
#include "proto/wire.h"

#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define STATUS_MAX 512
#define LISTEN_FD 3 /* the first descriptor that systemd passes */

static char waiting_path[PATH_MAX];
static int waiting_fd = -1;

/* Without libsystemd: `seqctl run` and the Python package wait for READY=1 where it is missing,
 * too. */
static int notify_send(const char *state)
{
    const char *path = getenv("NOTIFY_SOCKET");
    int r = path != NULL ? datagram_send(path, state) : 0;
    return r < 0 ? err_origin(r) : 0;
}

int notify_ready(void)
{
    return err_trace(notify_send("READY=1"));
}

int notify_reloading(void)
{
    struct timespec now;
    char state[96];
    clock_gettime(CLOCK_MONOTONIC, &now);
    /* The time is asked for by Type=notify-reload of later versions, and harmless before. */
    snprintf(state, sizeof(state), "RELOADING=1\nMONOTONIC_USEC=%llu",
             (unsigned long long)now.tv_sec * 1000000ull +
                 (unsigned long long)now.tv_nsec / 1000ull);
    return err_trace(notify_send(state));
}

int notify_stopping(void)
{
    return err_trace(notify_send("STOPPING=1"));
}

int notify_status(const char *format, ...)
{
    char state[STATUS_MAX] = "STATUS=";
    va_list args;
    va_start(args, format);
    int n = vsnprintf(state + 7, sizeof(state) - 7, format, args);
    va_end(args);
    if (n < 0) {
        return err_origin(-EINVAL);
    }
    /* A newline would begin another assignment. */
    for (char *c = state; *c != '\0'; c++) {
        if (*c == '\n') {
            *c = ' ';
        }
    }
    return err_trace(notify_send(state));
}

int notify_watchdog(void)
{
    return err_trace(notify_send("WATCHDOG=1"));
}

int notify_extend_ns(uint64_t ns)
{
    char state[64];
    snprintf(state, sizeof(state), "EXTEND_TIMEOUT_USEC=%llu", (unsigned long long)(ns / 1000));
    return err_trace(notify_send(state));
}

void notify_waiting(const char *admin_endpoint, const char *why)
{
    if (waiting_fd < 0 && strncmp(admin_endpoint, "ipc://", 6) == 0) {
        snprintf(waiting_path, sizeof(waiting_path), "%s" WIRE_ADMIN_WAITING_SUFFIX,
                 admin_endpoint + 6);
        waiting_fd = open(waiting_path, O_WRONLY | O_CREAT | O_CLOEXEC | O_NOFOLLOW, 0644);
    }
    if (waiting_fd >= 0 &&
        (fchmod(waiting_fd, 0644) != 0 || pwrite(waiting_fd, why, strlen(why) + 1, 0) < 0 ||
         flock(waiting_fd, LOCK_SH) != 0)) {
        log_msg(LOG_LEVEL_NOTICE, "cannot write %s: %s", waiting_path, strerror(errno));
    }
}

void notify_waiting_end(void)
{
    if (waiting_fd >= 0) {
        (void)unlink(waiting_path);
        close(waiting_fd);
        waiting_fd = -1;
    }
}

/* The number in the environment variable @name; @unset without it, and negative if it is invalid.
 */
static long long number_from(const char *name, long long unset)
{
    const char *text = getenv(name);
    char *end;
    if (text == NULL) {
        return unset;
    }
    errno = 0;
    const long long number = strtoll(text, &end, 10);
    return errno == 0 && end != text && *end == '\0' ? number : -1;
}

uint64_t notify_watchdog_interval_ns(void)
{
    const long long usec = number_from("WATCHDOG_USEC", 0);
    if (usec <= 0 || number_from("WATCHDOG_PID", getpid()) != getpid()) {
        return 0;
    }
    return (uint64_t)usec * 1000 / 2;
}

static bool listen_fd_has(int option, int expected)
{
    int value;
    socklen_t size = sizeof(value);
    return getsockopt(LISTEN_FD, SOL_SOCKET, option, &value, &size) == 0 && value == expected;
}

int notify_take_listen_fd(int *ret_fd)
{
    const bool is_ours = number_from("LISTEN_PID", 0) == getpid();
    const long long count = is_ours ? number_from("LISTEN_FDS", 0) : 0;
    unsetenv("LISTEN_PID");
    unsetenv("LISTEN_FDS");
    unsetenv("LISTEN_FDNAMES");
    if (count == 0) {
        *ret_fd = -1;
        return 0;
    }
    /* More than one, or another kind, is a wrong socket unit: better said than half obeyed. */
    if (count != 1 || !listen_fd_has(SO_DOMAIN, AF_UNIX) ||
        !listen_fd_has(SO_TYPE, SOCK_SEQPACKET) || !listen_fd_has(SO_ACCEPTCONN, 1) ||
        fcntl(LISTEN_FD, F_SETFD, FD_CLOEXEC) != 0) {
        return err_origin(-EINVAL);
    }
    *ret_fd = LISTEN_FD;
    return 0;
}

void notify_pass_listen_fd(int fd)
{
    char pid[16];
    snprintf(pid, sizeof(pid), "%d", (int)getpid());
    if (dup2(fd, LISTEN_FD) >= 0 && setenv("LISTEN_PID", pid, 1) == 0) {
        (void)setenv("LISTEN_FDS", "1", 1);
    }
}
